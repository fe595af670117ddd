"""The k6 scripts run against a cluster that is started for them.

Beside other tests, a latency says nothing about raftkv. So `scripts/test` checks only the responses, and
`scripts/soak`, which runs one test at a time, also checks the limits on latency.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def run(name: str, duration: str, latency_factor: str, output: Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "loadtest.bench.loadtest", name, "--duration", duration, "--output", output],
        cwd=ROOT,
        env={**os.environ, "LATENCY_FACTOR": latency_factor},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )


def assert_every_response_was_right(name: str, output: Path) -> None:
    checks = json.loads((output / f"{name}.json").read_text())["metrics"]["checks"]
    assert checks["passes"] > 0
    assert checks["fails"] == 0


@pytest.mark.parametrize(
    ("name", "duration", "words"),
    [
        ("smoke", "2s", "smoke: passed"),
        pytest.param("failover", "5s", "killed the leader", marks=pytest.mark.slow),
    ],
)
def test_a_script_gets_right_responses_and_writes_its_reports(
    name: str, duration: str, words: str, tmp_path: Path
) -> None:
    result = run(name, duration, "off", tmp_path)
    assert result.returncode == 0, result.stdout
    assert words in result.stdout
    assert_every_response_was_right(name, tmp_path)
    assert "<html" in (tmp_path / f"{name}.html").read_text()[:1000].lower()
    assert "THRESHOLDS" in (tmp_path / f"{name}.txt").read_text()
    assert not list(tmp_path.glob("data-*"))


@pytest.mark.soak
@pytest.mark.parametrize("name", ["smoke", "mixed", "spike", "soak", "cas", "redirect", "failover"])
def test_a_script_keeps_its_limits_on_latency(name: str, tmp_path: Path) -> None:
    result = run(name, "30s", "1", tmp_path)
    assert result.returncode == 0, result.stdout
    assert_every_response_was_right(name, tmp_path)


@pytest.mark.soak
def test_a_script_fails_if_only_its_latency_is_over_the_limit(tmp_path: Path) -> None:
    result = run("smoke", "2s", "0.00001", tmp_path)
    assert result.returncode == 1, result.stdout
    assert_every_response_was_right("smoke", tmp_path)
