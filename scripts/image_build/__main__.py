"""Builds raftkv's container image. Needs Debian's apt, gcc and Python 3.11 or newer.

    python -m scripts.image_build --output FILE          the image for this architecture
    python -m scripts.image_build --release DIRECTORY    for all architectures, compressed, with SBOMs
    python -m scripts.image_build --files DIRECTORY      only the image's files, for cluster/Dockerfile

Every command takes --newest and --debian: see scripts/image.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path

from scripts.image_build import debian, python
from scripts.image_build.archive import Image, configuration, write_image, write_layer
from scripts.image_build.sbom import DISTRIBUTION, bill_of_materials

ROOT = Path(__file__).parents[2]
VERSION = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
MACHINES = {"amd64": "x86_64", "arm64": "aarch64"}  # Debian's name to the kernel's
VARIANTS = {debian.STABLE: "", debian.TESTING: "-debian-testing"}  # the suffix of a release's tag and files
UPPER_LAYER = "raftkv"
SBOM_PATH = "usr/share/sbom/raftkv.cdx.json"
OWNERS = dict.fromkeys(("var/lib/raftkv", "run/raftkv", "run/ceph-client"), debian.RAFTKV_ID)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        prog="python -m scripts.image_build",
    )
    mode = parser.add_mutually_exclusive_group(required=True)
    for name in ("--output", "--release", "--files"):
        mode.add_argument(name, type=Path)
    parser.add_argument("--machine", choices=MACHINES, default=this_machine())
    parser.add_argument(
        "--newest",
        action="store_true",
        help=f"use Debian's current packages, not the snapshot {debian.SNAPSHOT}",
    )
    parser.add_argument(
        "--debian",
        choices=(debian.STABLE, debian.TESTING),
        default=debian.STABLE,
        help="testing has the library for current Ceph, but no security support. It implies --newest",
    )
    options = parser.parse_args()
    options.newest |= options.debian == debian.TESTING
    os.umask(0o022)
    machines = MACHINES if options.release else [options.machine]
    snapshot = None if options.newest else debian.SNAPSHOT
    with tempfile.TemporaryDirectory(prefix="raftkv-image-") as name:
        try:
            say(f"downloading the Python of Debian {options.debian}")
            compiler = Path(name) / "compiler"
            debian.unpack(
                debian.Packages(debian.CACHE, this_machine(), snapshot, suite=options.debian).download(
                    "python3"
                ),
                compiler,
            )
            layers = {
                machine: make_layers(Path(name) / machine, machine, snapshot, options.debian, compiler)
                for machine in machines
            }
        except debian.AptError as error:
            advice = "" if options.newest else f"\n--newest builds without the snapshot {snapshot}"
            sys.exit(f"{error}{advice}")
        if options.files:
            unpack(layers[options.machine], options.files)
        elif options.output:
            write_image(
                options.output, f"raftkv:{VERSION}", images(layers), created=created(), compressed=False
            )
        else:
            variant = VARIANTS[options.debian]
            file = options.release / f"raftkv-{VERSION}-image{variant}.tar"
            tag = f"raftkv:{VERSION}{variant}"
            write_image(file, tag, images(layers), created=created(), compressed=True)
            for machine in machines:
                sbom = options.release / f"raftkv-{VERSION}-{machine}{variant}.cdx.json"
                shutil.copy(Path(name) / machine / UPPER_LAYER / SBOM_PATH, sbom)


def say(step: str) -> None:
    print(f"raftkv: {step}", file=sys.stderr)


def this_machine() -> str:
    return next(name for name, kernel in MACHINES.items() if kernel == os.uname().machine)


def make_layers(
    directory: Path, machine: str, snapshot: str | None, suite: str, compiler: Path
) -> list[Path]:
    """Puts the files that change with each commit in their own layer, so that upgrades are small."""
    lower, upper = directory / "dependencies", directory / UPPER_LAYER
    lower.mkdir(parents=True)
    say(f"{machine}, step 1 of 4: downloading Debian's packages")
    packages = debian.Packages(debian.CACHE, machine, snapshot, suite=suite)
    debian.unpack(packages.download(*debian.WANTED), lower)
    debian.finish(lower)
    say(f"{machine}, step 2 of 4: installing the Python packages")
    python.install_dependencies(lower, MACHINES[machine])
    python.compile_all(lower, compiler)

    say(f"{machine}, step 3 of 4: compiling raftkv, which takes a few minutes")
    headers, version = directory / "headers", python.version_in(lower)
    debian.unpack(packages.download(f"libpython{version}-dev"), headers)
    python.install_raftkv(upper, MACHINES[machine], compiler=compiler, headers=headers, dependencies=lower)
    python.compile_all(upper, compiler)
    for name in OWNERS:
        (upper / name).mkdir(parents=True, mode=0o700)
    (upper / SBOM_PATH).parent.mkdir(parents=True)
    status = (lower / debian.STATUS).read_text()
    sites = [root / python.site_of(version) for root in (lower, upper)]
    distribution = DISTRIBUTION if suite == debian.STABLE else f"debian-{suite}"
    (upper / SBOM_PATH).write_text(bill_of_materials(status, sites, created(), distribution))

    say(f"{machine}, step 4 of 4: packing the layers")
    layers = []
    for root in (lower, upper):
        layers.append(root.with_suffix(".tar"))
        write_layer(root, layers[-1], owners=OWNERS, modified=0)
    return layers


def unpack(layers: Sequence[Path], directory: Path) -> None:
    directory.mkdir()
    for layer in layers:
        subprocess.run(["tar", "--extract", "--file", layer, "--directory", directory], check=True)


def images(layers: Mapping[str, Sequence[Path]]) -> list[Image]:
    build_arguments = {"VERSION": VERSION, "REVISION": revision(), "CREATED": created()}
    settings = configuration((ROOT / "cluster/Dockerfile").read_text(), build_arguments)
    return [Image(machine, settings, files) for machine, files in layers.items()]


def revision() -> str:
    """Returns the commit, suffixed with -dirty if the tree has changes, or "" outside a git checkout."""
    return git("describe", "--always", "--dirty", "--abbrev=40", "--exclude=*")


def created() -> str:
    """Returns the commit's time, which keeps the build reproducible."""
    return git("log", "-1", "--format=%cI") or datetime.now(UTC).isoformat(timespec="seconds")


def git(*arguments: str) -> str:
    if not (ROOT / ".git").exists():
        return ""
    return subprocess.run(
        ["git", "-C", ROOT, *arguments], stdout=subprocess.PIPE, text=True, check=True
    ).stdout.strip()


if __name__ == "__main__":
    main()
