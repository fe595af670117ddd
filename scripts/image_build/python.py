"""Installs the image's Python packages from the lock file, and raftkv itself."""

from __future__ import annotations

import shutil
import subprocess
import sys
import tempfile
import zipfile
from pathlib import Path

ROOT = Path(__file__).parents[2]
VERSION = "3.13"  # as in Debian 13; bytecode is specific to the version
SITE = f"usr/local/lib/python{VERSION}/dist-packages"  # on the default path of Debian's Python
COMPILED = (f"usr/lib/python{VERSION}", "usr/lib/python3", SITE)
UV = (sys.executable, "-m", "uv", "--quiet", "--no-config")

# botocore ships 400 AWS services. raftkv needs only S3 and the credential providers.
SERVICES = ("s3", "sts", "sso", "sso-oidc", "signin")

COMMAND = """\
#!/usr/bin/python3
import sys

from cluster.cli import main

sys.exit(main())
"""


def install_dependencies(root: Path, machine: str) -> None:
    """`machine` is the kernel's name, such as aarch64. Stripping symbols halves the size of the wheels."""
    site = root / SITE
    subprocess.run(
        [
            *(*UV, "pip", "install", "--no-deps", "--require-hashes", "--no-build-isolation"),
            *("--python", sys.executable, "--python-version", VERSION),
            *("--python-platform", f"{machine}-manylinux_2_36", "--target", site, "--link-mode=copy"),
            *("--requirements", ROOT / "scripts/requirements/node.txt"),
        ],
        check=True,
    )
    shutil.rmtree(site / "bin")  # the libraries' console scripts
    for record in site.glob("*.dist-info/RECORD"):
        # The scripts' hashes depend on the path of the build's Python, which is in their first line.
        lines = record.read_text().splitlines(keepends=True)
        record.write_text("".join(line for line in lines if not line.startswith("bin/")))
    (site / ".lock").unlink(missing_ok=True)
    for service in (site / "botocore/data").iterdir():
        if service.is_dir() and service.name not in SERVICES:
            shutil.rmtree(service)
    strip = f"{machine}-linux-gnu-strip"
    if shutil.which(strip) is None:
        sys.exit(f"needs {strip}: apt-get install binutils-{machine.replace('_', '-')}-linux-gnu")
    subprocess.run([strip, "--strip-unneeded", *sorted(site.rglob("*.so"))], check=True)


def install_raftkv(root: Path) -> None:
    """Builds from a copy, because setuptools leaves files in the source tree and reuses stale ones."""
    with tempfile.TemporaryDirectory() as name:
        copy = Path(name)
        for file in ("pyproject.toml", "README.md", "LICENSE"):
            shutil.copy(ROOT / file, copy)
        ignore = shutil.ignore_patterns("__pycache__")
        for folder in ("raftkv", "cluster", "scripts/wheel_build"):
            # cluster/monitoring links to files of the Helm chart, which `docker build` does not have.
            shutil.copytree(ROOT / folder, copy / folder, symlinks=True, ignore=ignore)
        subprocess.run(
            [*UV, "build", "--wheel", "--no-build-isolation", "--python", sys.executable, copy], check=True
        )
        (wheel,) = (copy / "dist").glob("*.whl")
        zipfile.ZipFile(wheel).extractall(root / SITE)
    command = root / "usr/local/bin/raftkv"
    command.parent.mkdir(parents=True, exist_ok=True)
    command.write_text(COMMAND)
    command.chmod(0o755)


def compile_all(root: Path, compiler: Path) -> None:
    """Precompiles all modules. The container's file system is read-only, so Python can't cache them.

    Bytecode depends on Python's version, but not on the processor. So `compiler` is a directory with the
    image's Python, unpacked for the host's architecture. The host's C library may be too old for it, so the
    dynamic loader that was unpacked with it starts it. Unlike chroot, this needs no root. It rules out
    compileall's -j, whose workers would start without that loader.
    """
    (loader,) = (compiler / "usr/lib").glob("*-linux-gnu/ld-linux-*")
    python = (loader, "--library-path", loader.parent, compiler / f"usr/bin/python{VERSION}", "-I", "-S")
    folders = [str(root / folder) for folder in COMPILED if (root / folder).exists()]
    subprocess.run(
        [
            *(*python, "-m", "compileall", "-q", "--invalidation-mode=unchecked-hash"),
            *("-s", str(root), "-p", "/", *folders),
        ],
        check=True,
    )
