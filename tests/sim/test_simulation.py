"""The simulation finds nothing in raftkv, something in stock PySyncObj, and each planted bug. `scripts/soak`
runs more seeds.

Each test runs `scripts/simulate.py`, as a person would, in a process of its own: the hash seed must be fixed
before Python starts, or a seed that fails here is not the same run there.
"""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.sim.mutants import MUTANTS

SCRIPT = Path(__file__).resolve().parents[2] / "scripts" / "simulate.py"


def simulate(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, str(SCRIPT), *arguments], capture_output=True, text=True, check=False
    )


@pytest.mark.parametrize(("nodes", "seeds"), [(3, 60), (5, 20), (1, 10)])
def test_no_seed_violates_an_invariant(nodes: int, seeds: int) -> None:
    done = simulate("--nodes", str(nodes), "--seeds", str(seeds))

    assert done.returncode == 0, done.stdout + done.stderr
    assert f"{seeds} seeds, 0 violations" in done.stdout
    if nodes > 1:  # a run in which nothing went wrong proves nothing
        for what in ("elections", "kill", "power cut", "disk failed", "snapshots installed"):
            assert re.search(rf"[1-9]\d* {what}", done.stdout), f"{what}: never in {done.stdout}"


@pytest.mark.parametrize(("nodes", "seeds"), [(3, 14), (5, 10)])
def test_no_seed_violates_an_invariant_during_membership_changes(nodes: int, seeds: int) -> None:
    done = simulate("--members", "--nodes", str(nodes), "--seeds", str(seeds))

    assert done.returncode == 0, done.stdout + done.stderr
    assert f"{seeds} seeds, 0 violations" in done.stdout
    for what in ("add", "promote", "remove", "replace", "wipe", "excluded"):
        assert re.search(rf"[1-9]\d* {what}", done.stdout), f"{what}: never in {done.stdout}"


def test_no_read_under_a_lease_is_stale() -> None:
    done = simulate("--read-lease", "--seeds", "20")

    assert done.returncode == 0, done.stdout + done.stderr
    assert re.search(r"[1-9]\d* reads under a lease", done.stdout)


def test_no_seed_violates_an_invariant_when_the_state_outgrows_the_log() -> None:
    done = simulate("--large-state", "--seeds", "15")

    assert done.returncode == 0, done.stdout + done.stderr
    for what in ("snapshots at startup", "states discarded", "journal reads"):
        assert re.search(rf"[1-9]\d* {what}", done.stdout), f"{what}: never in {done.stdout}"


def test_restore_reaches_the_target_or_reports_what_is_available() -> None:
    """Every disk is lost, and the store had faults of its own."""
    done = simulate("--backups", "--start", "16", "--seeds", "24")

    assert done.returncode == 0, done.stdout + done.stderr
    assert "24 seeds, 0 violations" in done.stdout
    for what in ("restored", "refused", "promises checked", "answers of the store lost", "chunks shared"):
        assert re.search(rf"[1-9]\d* {what}", done.stdout), f"{what}: never in {done.stdout}"


def test_same_seed_gives_the_same_run() -> None:
    first, second = (simulate("--seeds", "6", "--start", "20", "--hashes").stdout for _ in range(2))

    hashes = [line for line in first.splitlines() if line.startswith("seed ")]
    assert len(hashes) == 6
    assert hashes == [line for line in second.splitlines() if line.startswith("seed ")]


def test_stock_pysyncobj_violates_state_machine_safety() -> None:
    done = simulate("--stock", "--seeds", "40")

    assert done.returncode == 0, done.stdout + done.stderr
    assert "state-machine safety" in done.stdout


@pytest.fixture(scope="module")
def hunt() -> dict[str, str]:
    """Returns each mutant's outcome. All share one process, since startup takes as long as most searches."""
    lines = simulate("--mutant", "all").stdout.splitlines()
    return {line.split()[0]: line for line in lines}


@pytest.mark.parametrize("mutant", [mutant.name for mutant in MUTANTS])
def test_a_planted_bug_is_found(mutant: str, hunt: dict[str, str]) -> None:
    """The hunt starts at a seed that found it once, and may take 1,000."""
    assert re.search(r" s  seed +\d+ \(", hunt[mutant]), hunt[mutant]


def test_a_long_journal_without_a_snapshot_starts_from_its_carried_first_entry() -> None:
    done = simulate("--large-state", "--seed", "70080")

    assert done.returncode == 0, done.stdout + done.stderr
