"""Approximates macOS on Linux by running raftkv without Linux-only features."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from cluster.local import find_base_port
from tests.cluster.foreground import Up

ROOT = Path(__file__).parents[2]


@pytest.mark.pre_release
def test_no_module_needs_a_name_that_python_lacks_on_macos() -> None:
    args = [
        "--platform",
        "darwin",
        "--no-warn-unreachable",
        "--no-warn-unused-ignores",
        "--cache-dir",
        ".mypy_cache/darwin",
        "--package",
        "raftkv",
        "--package",
        "cluster",
    ]
    result = subprocess.run(
        [sys.executable, "-m", "mypy", *args], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr


def test_cluster_runs_without_linux_only_features(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(ROOT / "tests" / "cluster" / "macos"))
    assert run("-c", "import os; print(hasattr(os, 'fdatasync'))") == "False\n"
    port = find_base_port()
    monkeypatch.setenv("RAFTKV_ENDPOINTS", f"127.0.0.1:{port},127.0.0.1:{port + 10}")
    monkeypatch.setenv("RAFTKV_CA_FILE", str(tmp_path / "data" / "tls" / "ca.pem"))
    with Up(tmp_path / "data", "--base-port", str(port), "--tls") as up:
        up.wait_printed("ready: 3 of 3")
        run("-m", "raftkv", "kv", "put", "hello", "world")
        assert run("-m", "raftkv", "kv", "get", "hello") == "world"
        assert "n3" in run("-m", "raftkv", "doctor")
        assert up.interrupt() == 0


def test_the_load_test_runs_without_linux_only_features(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", f"{ROOT / 'tests' / 'cluster' / 'macos'}:{ROOT}")
    monkeypatch.setenv("LATENCY_FACTOR", "off")
    output = run("-m", "loadtest.bench.loadtest", "smoke", "--duration", "1s", "--output", str(tmp_path))
    assert "smoke: passed" in output


def run(*args: str) -> str:
    result = subprocess.run(
        [sys.executable, *args], env=os.environ, capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout
