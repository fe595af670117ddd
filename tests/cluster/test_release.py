"""Checks that the artifacts of `scripts/release` work when installed: a node on each supported Python, and
the client without the server's dependencies.

`scripts/release` tests every Python on the machine, and `scripts/test` only the newest.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tarfile
import time
import urllib.request
import zipfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any

import pytest

from cluster.local import find_base_port
from raftkv.client import SyncClient
from scripts.image_build.__main__ import VARIANTS
from tests.documentation.walk import NODES, Walk
from tests.support.authorities import download_environment

ROOT = Path(__file__).parents[2]
RELEASED = os.environ.get("RAFTKV_RELEASE")  # where `scripts/release` has built them
MACHINES = {"amd64": "x86_64", "arm64": "aarch64"}
PYTHONS = ("3.11", "3.12", "3.13", "3.14", "3.15")
CLIENT_PACKAGES_MAX = 12
START_SECONDS_MAX = 300.0  # an emulated processor is slow, and the machine may be busy
FIRST_STEPS = """\
```sh
raftkv up --detach
raftkv kv put hello world
raftkv kv get hello
```
```output
revision 2  created true
world
```
"""

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Returns the directory with the packages."""
    if RELEASED is not None:
        return ROOT / RELEASED
    directory = tmp_path_factory.mktemp("release")
    subprocess.run(["scripts/release", "packages", str(directory)], cwd=ROOT, check=True)
    return directory


def python(version: str) -> str | None:
    """Returns the path of that Python version, including inactive pyenv installations."""
    for path in (
        shutil.which(f"python{version}"),
        *Path.home().glob(f".pyenv/versions/{version}.*/bin/python"),
    ):
        works = path and subprocess.run([path, "-c", ""], capture_output=True, check=False).returncode == 0
        if works:
            return str(path)
    return None


def install(wheel: Path, interpreter: str, venv: Path) -> None:
    uv = str(Path(sys.executable).with_name("uv"))
    subprocess.run([uv, "venv", "--quiet", "--python", interpreter, str(venv)], check=True)
    command = [uv, "pip", "install", "--quiet", "--python", str(venv), str(wheel)]
    subprocess.run(command, env=download_environment(), check=True)


@pytest.mark.needs("git history")
def test_the_wheel_has_every_file_that_the_code_needs(release: Path) -> None:
    (wheel,) = release.glob("raftkv-*-py3-none-any.whl")
    tracked = subprocess.run(
        ["git", "ls-files", "raftkv", "cluster/*.py", "cluster/deployment"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=True,
    )
    files = {name for name in zipfile.ZipFile(wheel).namelist() if ".dist-info/" not in name}
    assert files == {name for name in tracked.stdout.split() if not name.endswith((".toml", ".proto"))}


def test_a_cluster_runs_from_the_wheel_alone(release: Path, tmp_path: Path) -> None:
    (wheel,) = release.glob("raftkv-*-py3-none-any.whl")
    installed = {
        version: executable for version in reversed(PYTHONS) if (executable := python(version)) is not None
    }
    assert installed, f"none of Python {', '.join(PYTHONS)} is on this machine"
    for version in list(installed)[: None if RELEASED else 1]:
        directory = tmp_path / version
        directory.mkdir()
        install(wheel, installed[version], directory / "installed")
        path = {"PATH": f"{directory}/installed/bin:{os.environ['PATH']}"}
        with Walk(directory, environment=path, base_port=find_base_port(NODES)) as walk:
            assert walk.run_page(FIRST_STEPS) == 3


def test_a_cluster_runs_from_the_compiled_wheel_alone(release: Path, tmp_path: Path) -> None:
    (wheel,) = release.glob("raftkv-*-cp3*.whl")
    install(wheel, sys.executable, tmp_path / "installed")
    version = subprocess.run(
        [tmp_path / "installed/bin/raftkv", "--version"], capture_output=True, check=True
    )
    assert version.stderr == b"build: compiled\n"
    path = {"PATH": f"{tmp_path}/installed/bin:{os.environ['PATH']}"}
    with Walk(tmp_path, environment=path, base_port=find_base_port(NODES)) as walk:
        assert walk.run_page(FIRST_STEPS) == 3


def test_client_only_install_has_few_dependencies_and_works_as_documented(
    release: Path, tmp_path: Path
) -> None:
    (wheel,) = release.glob("raftkv_client-*.whl")
    venv = tmp_path / ".venv"  # Walk runs a page's commands in this environment.
    install(wheel, sys.executable, venv)
    packages = {path.name.partition("-")[0] for path in venv.glob("lib/*/site-packages/*.dist-info")}
    assert {"raftkv_client", "aiohttp", "msgspec"} <= packages
    assert len(packages) <= CLIENT_PACKAGES_MAX, packages
    path = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    with Walk(tmp_path, environment=path, base_port=find_base_port(NODES)) as walk:
        page = (ROOT / "docs/guide/python-client.md").read_text()
        assert walk.run_page("```sh\nraftkv up --detach\n```\n" + page) > 5


# --- the image -------------------------------------------------------------------------------------------


@pytest.fixture(scope="module", params=VARIANTS)
def image(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Returns the multi-architecture image file."""
    if RELEASED is None:
        directory = tmp_path_factory.mktemp("image")
        command = [sys.executable, "-m", "scripts.image_build", "--newest", "--release", str(directory)]
        command += ["--debian", request.param]
        # Optimizing for two processors could exceed the test's timeout.
        subprocess.run(command, cwd=ROOT, env={**os.environ, "CFLAGS": "-O0"}, check=True)
    else:
        directory = ROOT / RELEASED
    (file,) = directory.glob(f"raftkv-*-image{VARIANTS[request.param]}.tar")
    return file


def unpack(image: Path, machine: str, root: Path) -> None:
    """Unpacks the image as a container engine does."""
    with tarfile.open(image) as tar:

        def blob(descriptor: dict[str, Any]) -> IO[bytes]:
            file = tar.extractfile(f"blobs/{descriptor['digest'].replace(':', '/')}")
            assert file is not None
            return file

        index = tar.extractfile("index.json")
        assert index is not None
        (named,) = json.load(index)["manifests"]
        (manifest,) = (
            manifest
            for manifest in json.load(blob(named))["manifests"]
            if manifest["platform"] == {"architecture": machine, "os": "linux"}
        )
        for layer in json.load(blob(manifest))["layers"]:
            args = ["tar", "--extract", "--gzip", "--directory", str(root)]
            subprocess.run(args, input=blob(layer).read(), check=True)


def wait_ready(url: str) -> None:
    deadline = time.monotonic() + START_SECONDS_MAX
    while True:
        try:
            urllib.request.urlopen(f"{url}/readyz", timeout=5).close()
            return
        except OSError:
            assert time.monotonic() < deadline, f"not ready within {START_SECONDS_MAX:g} s"
            time.sleep(0.1)


def emulators(machine: str) -> list[str]:
    """Returns the emulator that this host needs for `machine`, if any."""
    return [] if MACHINES[machine] == os.uname().machine else [f"qemu-{MACHINES[machine]}-static"]


def python_in(root: Path, machine: str) -> list[str]:
    """Returns the command for Python in the image's root directory, and copies the emulator there."""
    for name in emulators(machine):
        shutil.copy(f"/usr/bin/{name}", root)
    return ["chroot", str(root), *(f"/{name}" for name in emulators(machine)), "/usr/bin/python3"]


@contextmanager
def node(root: Path, machine: str) -> Iterator[SyncClient]:
    port = find_base_port(1)
    url = f"http://127.0.0.1:{port}"
    settings = {
        "RAFTKV_SECRET": "0" * 64,
        "RAFTKV_NAME": "n1",
        "RAFTKV_API": f"127.0.0.1:{port}",
        "RAFTKV_RAFT": f"127.0.0.1:{port + 1}",
        "RAFTKV_MEMBER": f"n1=127.0.0.1:{port + 1},{url}",
        "RAFTKV_DATA_DIR": "/var/lib/raftkv",
    }
    command = [*python_in(root, machine), "/usr/local/bin/raftkv", "serve"]
    with subprocess.Popen(command, env=settings | {"PATH": os.environ["PATH"]}) as process:
        try:
            wait_ready(url)
            with SyncClient(url) as client:
                yield client
        finally:
            process.terminate()
    assert process.returncode == 0


@pytest.mark.soak
@pytest.mark.needs("root", "aarch64-linux-gnu-gcc")
@pytest.mark.parametrize(
    "machine", [pytest.param(each, marks=pytest.mark.needs(*emulators(each))) for each in MACHINES]
)
def test_image_keeps_its_data_on_each_architecture(image: Path, machine: str, tmp_path: Path) -> None:
    unpack(image, machine, tmp_path)
    subprocess.run([*python_in(tmp_path, machine), "-c", "import rados"], check=True)
    with node(tmp_path, machine) as client:
        assert client.status()["build"] == "compiled"
        client.put("hello", machine.encode())
    with node(tmp_path, machine) as client:
        assert client.get("hello").value == machine.encode()
