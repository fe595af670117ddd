"""The k6 scripts run against a cluster that is started for them, and their thresholds hold."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize(
    ("name", "duration", "words"),
    [
        ("smoke", "2s", "smoke: passed"),
        pytest.param("failover", "5s", "killed the leader", marks=pytest.mark.slow),
        pytest.param("cas", "5s", "cas: passed", marks=pytest.mark.soak),
        pytest.param("redirect", "5s", "redirect: passed", marks=pytest.mark.soak),
    ],
)
def test_a_script_passes(name: str, duration: str, words: str, tmp_path: Path) -> None:
    result = subprocess.run(
        [
            sys.executable,
            "-m",
            "loadtest.bench.loadtest",
            name,
            "--duration",
            duration,
            "--output",
            str(tmp_path),
        ],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    assert words in result.stdout
    metrics = json.loads((tmp_path / f"{name}.json").read_text())["metrics"]
    assert metrics["checks"]["passes"] > 0
    assert metrics["checks"]["fails"] == 0
    assert "<html" in (tmp_path / f"{name}.html").read_text()[:1000].lower()
    assert "THRESHOLDS" in (tmp_path / f"{name}.txt").read_text()
    assert not list(tmp_path.glob("data-*"))
