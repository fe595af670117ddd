"""Starts and stops a cluster with `raftkv up --detach` and `raftkv down`."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from cluster.cli import cli
from cluster.local import find_base_port
from tests.support.waiting import HANG_S

DATA = Path("raftkv-data")
UP = (sys.executable, "-m", "raftkv", "up")


@pytest.fixture
def port(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[int]:
    """The test runs in a folder whose default cluster has one node, on this port."""
    (tmp_path / "a folder" / DATA).mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "a folder")
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    port = find_base_port()
    (DATA / "up.json").write_text(json.dumps({"nodes": 1, "base_port": port}))
    yield port
    for record in Path().glob("*/up.json"):
        down("--data-dir", str(record.parent))


def detach(*arguments: str, code: int = 0) -> str:
    """Reads both pipes to their end, as `$(…)` does."""
    result = subprocess.run([*UP, "--detach", *arguments], capture_output=True, text=True, timeout=HANG_S)
    assert result.returncode == code, result.stdout + result.stderr
    return result.stderr if code else result.stdout


def down(*arguments: str, code: int = 0) -> str:
    result = CliRunner().invoke(cli, ["down", *arguments])
    assert result.exit_code == code, result.output
    return result.output
