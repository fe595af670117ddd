"""The compiled build: how it is made and reported, and its cluster with interpreted members."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import tarfile
import tomllib
import zipfile
from functools import partial
from importlib.metadata import version
from pathlib import Path

import pytest

from raftkv.client import SyncClient
from scripts.wheel_build.environment import compiled_packages
from tests.campaigns.rolling import Rolling
from tests.releases.elections import try_to_elect
from tests.releases.history import ROOT, TODAY, Build, MixedCluster
from tests.support.waiting import wait_until

# These tests start each build themselves.
pytestmark = [pytest.mark.slow, pytest.mark.interpreted]


@pytest.fixture(scope="module")
def compiled() -> Build:
    return Build(compiled_packages(), TODAY.level)


def test_version_names_the_build_on_stderr(compiled: Build) -> None:
    for build, name in ((compiled, "compiled"), (TODAY, "interpreted")):
        result = build.raftkv("--version")
        assert (result.stdout, result.stderr) == (
            f"raftkv, version {version('raftkv')}\n",
            f"build: {name}\n",
        )


def test_every_listed_module_is_compiled_and_keeps_its_source(compiled: Build) -> None:
    for file in tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["raftkv"]["compiled-modules"]:
        source = compiled.root / file
        assert source.exists()
        assert list(source.parent.glob(f"{source.stem}.*.so")), file


def test_assertions_survive_compiling(compiled: Build) -> None:
    program = (
        "from raftkv.raft.requests.proposals import _complete; _complete([], ['a result without a ticket'])"
    )
    result = subprocess.run(compiled.python("-c", program), capture_output=True, text=True, check=False)
    assert "AssertionError" in result.stderr


async def test_compiled_and_interpreted_members_form_one_cluster(compiled: Build, tmp_path: Path) -> None:
    """Under load, a member of each build leads, and then restarts as the other build with the same data."""
    with MixedCluster(tmp_path, TODAY) as cluster:
        cluster.builds["n1"] = compiled
        cluster.start_all()
        cluster.wait_ready()
        status = TODAY.raftkv("status", "--endpoints", cluster.api_url("n1"))
        assert "build: n1 compiled, n2 interpreted, n3 interpreted\n" in status.stderr
        rolling = Rolling(cluster, seed=1, clients=4)
        async with rolling.under_load():
            for leader, next_build in (("n1", TODAY), ("n2", compiled)):
                await asyncio.to_thread(lead_for_a_while, cluster, leader)
                cluster.builds[leader] = next_build
                await rolling.restart(leader, led=True)
        report = await rolling.verdict()
        assert (report.failed, report.violations) == ([], [])
        for name, node in cluster.statuses().items():
            assert "state_diverged" not in [alarm["name"] for alarm in node["alarms"]], name


def lead_for_a_while(cluster: MixedCluster, leader: str) -> None:
    with SyncClient(cluster.api_urls(), timeout_s=100) as client:
        wait_until(partial(try_to_elect, cluster, leader, client))
        revision = client.status()["revision"] + 200
        wait_until(lambda: all(client.status(url)["revision"] >= revision for url in cluster.api_urls()))


@pytest.fixture
def project(tmp_path: Path) -> Path:
    """Returns a copy of the build's inputs, because setuptools writes into its source tree."""
    inputs = ("pyproject.toml", "README.md", "LICENSE", "raftkv", "cluster", "scripts/wheel_build")
    subprocess.run(["cp", "--archive", "--parents", *inputs, tmp_path], cwd=ROOT, check=True)
    return tmp_path


def call_backend(project: Path, call: str, **variables: str) -> subprocess.CompletedProcess[str]:
    """Calls a hook as pip does, with the switch on. The hook's result is the last line of stdout."""
    return subprocess.run(
        [sys.executable, "-c", f"import backend; print(backend.{call})"],
        cwd=project,
        env={**os.environ, "PYTHONPATH": "scripts/wheel_build", "RAFTKV_COMPILE": "1", **variables},
        capture_output=True,
        text=True,
        check=True,
        start_new_session=True,  # keeps the warning off the terminal
    )


def test_only_a_build_that_compiles_requires_mypy(project: Path) -> None:
    def requires_mypy(kind: str, **variables: str) -> bool:
        return "mypy==" in call_backend(project, f"get_requires_for_build_{kind}()", **variables).stdout

    assert requires_mypy("wheel")
    assert not requires_mypy("wheel", RAFTKV_COMPILE="")
    assert requires_mypy("wheel", RAFTKV_COMPILE="true")
    assert not requires_mypy("editable")


def test_a_build_neither_takes_nor_leaves_stale_files(project: Path) -> None:
    """The build of a rollback would pack whatever this one leaves in build/lib."""
    stale = (
        "build/lib/raftkv/stale.py",
        "raftkv/stale.so",
        "raftkv/stale.txt",
        "raftkv/api/console/stale.orig",
    )
    for name in (*stale, "raftkv.egg-info/SOURCES.txt"):
        (project / name).parent.mkdir(parents=True, exist_ok=True)
        (project / name).write_text("\n".join(stale))
    call_backend(project, "build_wheel('dist'), backend.build_sdist('dist')", RAFTKV_COMPILE="0")
    with (
        zipfile.ZipFile(*project.glob("dist/*.whl")) as wheel,
        tarfile.open(*project.glob("dist/*.gz")) as sdist,
    ):
        for names in (wheel.namelist(), sdist.getnames()):
            assert any(name.endswith("raftkv/api/console/main.js") for name in names)
            assert [name for name in names if Path(name).stem == "stale"] == []
    assert list((project / "build").rglob("*.py")) == [project / stale[0]]


def test_an_unknown_value_of_the_switch_is_rejected(project: Path) -> None:
    with pytest.raises(subprocess.CalledProcessError) as failed:
        call_backend(project, "build_wheel('dist')", RAFTKV_COMPILE="please")
    assert "RAFTKV_COMPILE must be 1 or 0, not 'please'" in failed.value.stderr


def test_without_a_compiler_the_build_is_interpreted_and_says_so(project: Path) -> None:
    result = call_backend(project, "build_wheel('dist')", CC="false")
    assert result.stdout.endswith("-py3-none-any.whl\n")
    assert "this build is interpreted" in result.stderr


def test_an_editable_install_does_not_compile(project: Path) -> None:
    assert call_backend(project, "build_editable('dist')").stdout.endswith("-py3-none-any.whl\n")
    assert list(project.rglob("*.so")) == []


def test_an_editable_install_is_found_from_the_directory_above_the_checkout(project: Path) -> None:
    call_backend(project, "build_editable('dist')")
    with zipfile.ZipFile(*project.glob("dist/*.whl")) as wheel:
        wheel.extractall(project / "above/site")
    (project / "above/raftkv").symlink_to(project)
    program = "import site; site.addsitedir('site'); import raftkv; print(raftkv.__file__)"
    found = subprocess.check_output([sys.executable, "-S", "-c", program], cwd=project / "above", text=True)
    assert Path(found.strip()) == project / "raftkv/__init__.py"


THROW_INTO_AN_AWAIT = """
from raftkv.waiter import wait

class Pending:
    def __await__(self): return self
    def __iter__(self): return self
    def __next__(self): return None
    def throw(self, *arguments): print(arguments)

waiting = wait(Pending())
waiting.send(None)
waiting.throw(KeyError())
"""


def test_compiled_code_does_not_use_the_deprecated_signature_of_throw(tmp_path: Path) -> None:
    """It observes the arguments, because Python 3.11 does not warn."""
    for package in ("raftkv", "cluster"):
        (tmp_path / package).mkdir()
    (tmp_path / "raftkv/__init__.py").touch()
    (tmp_path / "raftkv/waiter.py").write_text("async def wait(pending):\n    await pending\n")
    (tmp_path / "pyproject.toml").write_text('tool.raftkv.compiled-modules = ["raftkv/waiter.py"]')
    call_backend(
        tmp_path, "build_compiled_wheel('.')", PYTHONPATH=f"{ROOT}/scripts/wheel_build", CFLAGS="-O0"
    )
    with zipfile.ZipFile(*tmp_path.glob("*.whl")) as wheel:
        wheel.extractall(tmp_path)
    (tmp_path / "raftkv/waiter.py").unlink()
    printed = subprocess.check_output([sys.executable, "-c", THROW_INTO_AN_AWAIT], cwd=tmp_path, text=True)
    assert printed == "(KeyError(),)\n"
