"""After Ctrl-C, the next run of a script repairs what was left.

The installers are stand-ins that press Ctrl-C in the middle of a chosen step. Like the real ones, they then
exit with an ordinary error, and later take the half that they have installed for the whole.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from scripts.wheel_build import environment
from tests.support.ceph import SCRIPT, Ceph
from tests.support.waiting import wait_until

ROOT = Path(__file__).parents[3]
PYTHON = f"""#!/bin/bash
step() {{
    [[ $1 != "${{FAIL:-}}" ]] || exit 1
    [[ ! -e $venv/$1 ]] || exit 0
    echo half >"$venv/$1"
    [[ $1 != "${{INTERRUPT:-}}" ]] || {{ trap '' INT; kill -INT 0; exit 1; }}
    echo whole >"$venv/$1"
}}
venv=$PWD/.venv
case $* in
    "-m venv"*) mkdir -p "$venv/bin"; cp "$0" "$venv/bin/python"; step environment ;;
    *install.txt) step pip ;;
    *k6.txt) step k6 ;;
    *node.txt) step packages ;;
    *--editable*) cp "$0" "$venv/bin/raftkv"; step raftkv ;;
    *flock*) exec {sys.executable} -S "$@" ;;
    *platlib*) echo "$venv" ;;
esac
"""


def start(*command: str | Path, cwd: Path, **variables: str) -> subprocess.Popen[bytes]:
    """Starts a process group that Ctrl-C can interrupt, even if this process ignores it."""
    return subprocess.Popen(
        command,
        cwd=cwd,
        env=os.environ | variables,
        start_new_session=True,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
    )


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    (tmp_path / "scripts").mkdir()
    shutil.copy(ROOT / "scripts/venv", tmp_path / "scripts")
    for name in ("pyproject.toml", "scripts/requirements"):
        (tmp_path / name).symlink_to(ROOT / name)
    (tmp_path / "python").write_text(PYTHON)
    (tmp_path / "python").chmod(0o755)
    return tmp_path


def venv(checkout: Path, *arguments: str, **variables: str) -> int:
    command = ("scripts/venv", *arguments)
    return start(*command, cwd=checkout, PYTHON=str(checkout / "python"), **variables).wait()


def installed(checkout: Path) -> dict[str, str]:
    steps = (checkout / ".venv" / name for name in ("environment", "pip", "packages", "k6", "raftkv"))
    return {step.name: step.read_text().strip() for step in steps if step.exists()}


WHOLE = dict.fromkeys(("environment", "pip", "packages", "raftkv"), "whole")


@pytest.mark.parametrize("step", WHOLE)
@pytest.mark.slow
def test_an_interrupted_installation_starts_over(step: str, checkout: Path) -> None:
    assert venv(checkout, INTERRUPT=step) == 130
    assert installed(checkout)[step] == "half"
    assert venv(checkout) == 0
    assert installed(checkout) == WHOLE


@pytest.mark.slow
def test_an_interrupted_addition_is_repaired_by_a_run_that_does_not_need_it(checkout: Path) -> None:
    assert venv(checkout) == 0
    assert venv(checkout, "--k6", INTERRUPT="k6") == 130
    assert venv(checkout) == 0
    assert installed(checkout) == WHOLE


@pytest.mark.slow
def test_a_failed_download_keeps_what_is_installed(checkout: Path) -> None:
    assert venv(checkout) == 0
    assert venv(checkout, "--k6", FAIL="k6") == 1
    assert venv(checkout, FAIL="pip") == 0
    assert installed(checkout) == WHOLE


def test_the_load_tests_add_only_k6(checkout: Path) -> None:
    assert venv(checkout, "--k6") == 0
    added = (checkout / ".venv/k6.txt").read_text()
    assert re.findall(r"(?m)^\w+", added) == ["k6"]
    assert "--hash=sha256:" in added


def test_an_interrupted_compiled_build_starts_over(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    found: list[list[str]] = []

    def install(wheel: Path, directory: Path) -> None:
        found.append([path.name for path in directory.iterdir()])
        (directory / "lib").mkdir()
        (directory / "lib64").symlink_to("lib")
        wheel.touch()
        if len(found) == 1:
            raise KeyboardInterrupt

    monkeypatch.setattr(environment, "CACHE", tmp_path)
    monkeypatch.setattr(environment, "fingerprint", lambda: "source")
    monkeypatch.setattr(environment, "build", lambda directory: directory / "raftkv.whl")
    monkeypatch.setattr(environment, "install", install)
    with pytest.raises(KeyboardInterrupt):
        environment.compiled_environment()
    for _ in range(2):
        assert (environment.compiled_environment() / "raftkv.whl").exists()
    assert found == [["lock"], ["lock"]]


@pytest.mark.needs("ceph")
def test_a_ceph_whose_first_start_was_interrupted_starts(tmp_path_factory: pytest.TempPathFactory) -> None:
    ceph = Ceph(tmp_path_factory.mktemp("ceph"))
    try:
        with start(SCRIPT, "start", cwd=ceph.directory.parent, CEPH_DIR=str(ceph.directory)) as first:
            wait_until((ceph.directory / "monmap").exists, "the first steps")
            with suppress(ProcessLookupError):
                os.killpg(first.pid, signal.SIGINT)
        assert "up after" in ceph.run("start")
    finally:
        ceph.run("reset")
    assert not ceph.directory.exists()
