"""The images for tests of procedures: raftkv's image with the uncompiled source, and the pause image.

Compiling takes minutes, and `tests/cluster/test_container.py` tests that build.
"""

import shutil
from pathlib import Path

from scripts.image_build import __main__ as build
from scripts.image_build import debian, python
from scripts.image_build.archive import Image, write_image, write_layer
from tests.kubernetes.machines import PAUSE_IMAGE


def save_uncompiled_images(directory: Path) -> list[Path]:
    return add_source(unpack_dependencies(directory / "dependencies"), directory)


def unpack_dependencies(root: Path) -> Path:
    machine = build.this_machine()
    root.mkdir()
    # The test of the compiled image may be using the shared package cache.
    packages = debian.Packages(debian.CACHE.with_name("debian-pods"), machine, None)
    debian.unpack(packages.download(*debian.WANTED), root)
    debian.finish(root)
    python.install_dependencies(root, build.MACHINES[machine])
    python.compile_all(root, root)
    write_layer(root, root.with_suffix(".tar"), owners={}, modified=0)
    return root


def add_source(
    dependencies: Path, directory: Path, source: Path = build.ROOT, version: str = build.VERSION
) -> list[Path]:
    root = directory / "source"
    site = root / python.site_of(python.version_in(dependencies))
    for package in ("raftkv", "cluster"):
        shutil.copytree(source / package, site / package, ignore=shutil.ignore_patterns("__pycache__"))
    for file, text in (
        (site / f"raftkv-{version}.dist-info/METADATA", f"Name: raftkv\nVersion: {version}\n"),
        (root / "usr/local/bin/raftkv", python.COMMAND),
    ):
        file.parent.mkdir()
        file.write_text(text)
    python.compile_all(root, dependencies)
    for volume in build.OWNERS:  # Docker gives a new volume the owner of its mount point.
        (root / volume).mkdir(parents=True)
    for path in root.rglob("*"):
        path.chmod(0o755)  # The pods do not run as root.
    layers = [dependencies.with_suffix(".tar"), root.with_suffix(".tar")]
    write_layer(root, layers[1], owners=build.OWNERS, modified=0)
    (node,) = build.images({build.this_machine(): layers})
    pause = Image(node.machine, {"Entrypoint": ["/usr/bin/sleep", "infinity"]}, layers[:1])
    files = [directory / "raftkv.tar", directory / "pause.tar"]
    for file, name, image in zip(files, (f"raftkv:{version}", PAUSE_IMAGE), (node, pause), strict=True):
        write_image(file, name, [image], created=build.created(), compressed=False)
    return files
