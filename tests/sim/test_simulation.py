"""The simulation finds no violation in raftkv, finds some in unmodified PySyncObj, and detects every mutant.

`scripts/soak` runs more seeds.
"""

from __future__ import annotations

import re
from collections import Counter
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest

from raftkv.kv.command import encode_entry
from tests.sim.backups import WINDOW_S, BackupWorld
from tests.sim.launcher import simulate, simulate_in_new_interpreter
from tests.sim.mutants import MUTANTS


@pytest.mark.parametrize(
    ("nodes", "seeds"), [(3, 30), pytest.param(5, 12, marks=pytest.mark.pre_release), (1, 5)]
)
def test_no_seed_violates_an_invariant(nodes: int, seeds: int) -> None:
    result = simulate("--nodes", str(nodes), "--seeds", str(seeds))

    assert result.returncode == 0, result.stdout + result.stderr
    assert f"{seeds} seeds, 0 violations" in result.stdout
    if nodes > 1:  # Make sure that the runs actually had faults.
        for event in ("elections", "kill", "power cut", "disk failed", "snapshots installed"):
            assert re.search(rf"[1-9]\d* {event}", result.stdout), f"{event}: never in {result.stdout}"


@pytest.mark.parametrize(("nodes", "start", "seeds"), [(3, 29, 20), (5, 26, 10)])
def test_no_seed_violates_an_invariant_during_membership_changes(nodes: int, start: int, seeds: int) -> None:
    result = simulate("--members", "--nodes", str(nodes), "--start", str(start), "--seeds", str(seeds))

    assert result.returncode == 0, result.stdout + result.stderr
    assert f"{seeds} seeds, 0 violations" in result.stdout
    for event in ("add", "promote", "remove", "replace", "wipe", "excluded"):
        assert re.search(rf"[1-9]\d* {event}", result.stdout), f"{event}: never in {result.stdout}"


@pytest.mark.pre_release
def test_members_that_need_three_snapshots_in_a_row_catch_up() -> None:
    result = simulate("--members", "--nodes", "5", "--start", "764998185", "--seeds", "1")

    assert result.returncode == 0, result.stdout + result.stderr


def test_no_read_under_a_lease_is_stale() -> None:
    result = simulate("--read-lease", "--seeds", "20")

    assert result.returncode == 0, result.stdout + result.stderr
    assert re.search(r"[1-9]\d* reads under a lease", result.stdout)


def test_no_commit_delay_stalls_or_loses_a_write() -> None:
    result = simulate("--busy-writers", "--seeds", "4")

    assert result.returncode == 0, result.stdout + result.stderr
    assert re.search(r"[1-9]\d* faults during a delay", result.stdout)


def test_no_seed_violates_an_invariant_when_the_state_outgrows_the_log() -> None:
    result = simulate("--large-state", "--seeds", "15")

    assert result.returncode == 0, result.stdout + result.stderr
    for event in ("snapshots at startup", "states discarded", "journal reads"):
        assert re.search(rf"[1-9]\d* {event}", result.stdout), f"{event}: never in {result.stdout}"


def test_a_leader_that_fails_just_after_its_clock_stepped_back_is_dated_by_its_earlier_clock() -> None:
    result = simulate("--backups", "--start", "380", "--seeds", "1")

    assert result.returncode == 0, result.stdout + result.stderr
    assert re.search(r"[1-9]\d* entries dated by an earlier clock", result.stdout), "find a new seed"


def test_a_restore_warns_if_the_leader_died_while_it_sent_a_destroyed_register_again() -> None:
    result = simulate("--backups", "--start", "94", "--seeds", "1")

    assert result.returncode == 0, result.stdout + result.stderr
    assert "1 restores of a half-repaired log" in result.stdout, "find a new seed"


@pytest.mark.parametrize(("begins_at", "is_excused"), [(20, True), (21, False)])
def test_a_gap_that_an_earlier_snapshot_covers_costs_only_its_own_restore_points(
    begins_at: int, is_excused: bool
) -> None:
    """Such a gap is never an open one. The window begins at entry 5, and the backlog overflowed up to 20."""
    span = SimpleNamespace(begin=SimpleNamespace(index=begins_at), end=SimpleNamespace(index=30))
    world = Mock(damaged=[], claimed=30, had_gap=False, overflowed_index=20, counts=Counter())
    world.spans.return_value, world._last_before_window.return_value = [span], 5

    with patch("tests.sim.backups.BackupStore") as store:
        store.return_value.catalogue.return_value.log = ["one chain"]
        BackupWorld.check_window(world)

    assert world._require.call_args.args[0] == is_excused


@pytest.mark.parametrize(("idle_ms", "window_begins_at"), [(-1, 1), (0, 2)])
def test_restore_points_expire_while_no_entry_is_committed(idle_ms: int, window_begins_at: int) -> None:
    """The oracle must count the window back from the leader's log time, and not from the last entry."""
    committed = [SimpleNamespace(payload=b"\0" + encode_entry(time_ms, [])) for time_ms in (1000, 2000)]
    world = SimpleNamespace(
        log_time_ms=2000 + int(WINDOW_S * 1000) + idle_ms,
        invariants=SimpleNamespace(committed=committed, last_committed=2),
    )

    assert BackupWorld._last_before_window(world) == window_begins_at


def test_restore_reaches_the_target_or_reports_what_is_available() -> None:
    """Every disk is lost after a run in which the store had faults too."""
    result = simulate("--backups", "--start", "16", "--seeds", "24")

    assert result.returncode == 0, result.stdout + result.stderr
    assert "24 seeds, 0 violations" in result.stdout
    for event in ("restored", "refused", "windows checked", "store responses lost", "chunks shared"):
        assert re.search(rf"[1-9]\d* {event}", result.stdout), f"{event}: never in {result.stdout}"


def test_same_seed_gives_the_same_run() -> None:
    arguments = ("--seeds", "6", "--start", "20", "--hashes")
    first, second = simulate(*arguments).stdout, simulate_in_new_interpreter(*arguments).stdout

    hashes = [line for line in first.splitlines() if line.startswith("seed ")]
    assert len(hashes) == 6
    assert hashes == [line for line in second.splitlines() if line.startswith("seed ")]


@pytest.mark.soak
def test_stock_pysyncobj_violates_state_machine_safety() -> None:
    result = simulate("--stock", "--seeds", "40")

    assert result.returncode == 0, result.stdout + result.stderr
    assert "state-machine safety" in result.stdout


@pytest.fixture(scope="module")
def mutant_outcomes() -> dict[str, str]:
    """Returns each mutant's outcome. All share one process, since startup takes as long as most searches."""
    lines = simulate("--mutant", "all").stdout.splitlines()
    return {line.split()[0]: line for line in lines}


@pytest.mark.soak
@pytest.mark.parametrize("mutant", [mutant.name for mutant in MUTANTS])
def test_a_planted_bug_is_found(mutant: str, mutant_outcomes: dict[str, str]) -> None:
    """The search tries up to 1,000 seeds. If a bug needs hundreds, add a fault that provokes it."""
    assert re.search(r" s  seed +\d+ \(", mutant_outcomes[mutant]), mutant_outcomes[mutant]
