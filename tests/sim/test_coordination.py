"""Watches and leases under every fault, and bugs that are planted there to be found."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
# A seed that found each: the hunt starts there, and may go on from it.
FOUND_BY = {
    "leases-go-on-under-a-new-leader": 22,
    "kept-without-a-majority": 5,
    "kept-while-it-ends": 27,
    "pauses-count": 7,
    "whole-when-made": 0,
    "woken-too-late": 0,
    "half-a-revision": 0,
}


def simulate(*arguments: str) -> str:
    done = subprocess.run(
        [sys.executable, "-m", "tests.sim.coordination", *arguments],
        cwd=ROOT,
        env={**os.environ, "PYTHONHASHSEED": "0"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_nothing_is_missed_and_no_lease_ends_early() -> None:
    output = simulate("--seeds", "35")
    assert "35 seeds, 0 violations" in output
    for what in ("fenced writes", "leases ended", "leases kept", "watches", "snapshots installed"):
        assert f" {what}" in output


@pytest.mark.parametrize("mutant", FOUND_BY)
def test_a_planted_bug_is_found(mutant: str) -> None:
    assert "1 mutants, 1 found" in simulate(
        "--mutant", mutant, "--start", str(FOUND_BY[mutant]), "--seeds", "300"
    )
