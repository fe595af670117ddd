"""Watches and leases survive every fault, and the simulation detects their mutants."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
# mutant -> a seed that once detected it, where the search starts
START_SEEDS = {
    "new-leader-keeps-old-deadlines": 22,
    "renewed-without-a-majority": 5,
    "renewed-while-expiring": 27,
    "pauses-count": 7,
    "cached-message-catches-up": 0,
    "woken-too-late": 0,
    "half-a-revision": 0,
}


def simulate(*arguments: str) -> str:
    result = subprocess.run(
        [sys.executable, "-m", "tests.sim.coordination", *arguments],
        cwd=ROOT,
        env={**os.environ, "PYTHONHASHSEED": "0"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def test_nothing_is_missed_and_no_lease_ends_early() -> None:
    output = simulate("--seeds", "35")
    assert "35 seeds, 0 violations" in output
    for event in ("fenced writes", "leases ended", "leases kept", "watches", "snapshots installed"):
        assert f" {event}" in output


@pytest.mark.soak
@pytest.mark.parametrize("mutant", START_SEEDS)
def test_a_planted_bug_is_found(mutant: str) -> None:
    assert "1 mutants, 1 found" in simulate(
        "--mutant", mutant, "--start", str(START_SEEDS[mutant]), "--seeds", "300"
    )
