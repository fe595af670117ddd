"""The whole-program simulation finds no violation in raftkv, and detects its mutants.

See `tests/sim/program`. `scripts/soak` runs more seeds, and `simulate.py --program --mutant all`
includes the mutants that take longer to detect.
"""

from __future__ import annotations

import itertools
import re
import subprocess
import sys
from collections.abc import Callable

import pytest

from raftkv.server import main  # noqa: F401  # It imports every module that has a threshold.
from tests.sim.launcher import SCRIPT, simulate, simulate_in_new_interpreter
from tests.sim.program import thresholds
from tests.sim.program.mutants import MUTANTS, plot, scenario
from tests.sim.program.shape import SCENARIOS, Shape

# mutant -> the violations that it may cause. Any other violation is a real bug.
EXPECTED_VIOLATIONS = {
    "range-reports-later-revision": "response",
    "range-is-stale": "linearizability|error",  # A stale node also rejects a known revision as a future one.
    "transaction-deletes-part": "response|write",
    "read-lease-never-responds": "deadline",
    "partitioned-node-reports-progress": "stale watch",
    "large-delete-ends-watches": "compaction",
    "watch-crosses-restore": "restore",
    "progress-overtakes-events": "watch",
    "restart-ends-watches": "watch",
    "revision-split": "watch",
    "cached-message-catches-up": "watch",
    "woken-too-late": "watch",
    "half-a-revision": "watch",
    "keepalives-one-by-one": "lease",
    "new-leader-restarts-ttl": "lease",
    "failed-waiter-stays-queued": "lock",
    "restore-revives-lock": "restore",
    "archive-waits-after-an-election": "restore",
    "unknown-reported-not-applied": "write|lock",
    "forwarded-twice": "write",
    "known-key-refused": "idempotency",
    "absence-unnoticed": "write",
    "log-time-by-uptime": "log time",
    "batch-keys-by-part": "error|write|response|revision",
    "late-get-shares-a-barrier": "response|linearizability",
    "full-disk-is-a-dead-end": "recoverability|fitness|fatal",  # A node reports that its journal is stuck.
    "guard-forgets-the-snapshot": "recoverability|fatal",
    "full-leader-stays": "service",
    "slow-leader-stays": "service|fitness",
    "moved-member-gets-no-response": "service",
    "clone-is-admitted": "clone|service|readiness|fatal",
    "removal-fails-requests": "readiness|exception",  # The operator's own request may be the one to fail.
    "old-copy-votes": "leader completeness|state-machine safety|election safety|old copy",
    "leader-overfills-followers": "memory",
    "stalled-voter-is-spare": "tolerance",
    "stalled-voter-keeps-quorum": "membership",
    "cut-link-is-spare": "tolerance",
    "closed-connections-stay": "lifetime",
    "throttle-adds-up": "recovery",
    "neighbour-stops-writes": "service",
    "shortage-never-ends": "alarm",
    "garbage-ignores-backups": "dangling reference",
    "move-overwrites-a-newer-value": "response|write|watch",
}


def first_seed(wanted: Callable[[Shape], object]) -> int:
    return next(seed for seed in itertools.count() if wanted(Shape.of(seed)))


@pytest.mark.parametrize(("nodes", "seeds"), [(3, 6), pytest.param(5, 3, marks=pytest.mark.pre_release)])
def test_no_seed_breaks_a_guarantee(nodes: int, seeds: int) -> None:
    result = simulate("--program", "--nodes", str(nodes), "--seeds", str(seeds))

    assert result.returncode == 0, result.stdout + result.stderr
    assert f"{seeds} seeds, 0 violations" in result.stdout
    for event in ("kill", "power cut", "Rest", "Grpc", "Gateway"):
        assert re.search(rf"[1-9]\d* {event}", result.stdout), f"{event}: never in {result.stdout}"


@pytest.mark.parametrize("name", [name for name in SCENARIOS if name not in ("faults", "members")])
def test_rare_scenario_breaks_no_guarantee(name: str) -> None:
    result = simulate("--program", "--seed", str(first_seed(scenario(name))))

    assert result.returncode == 0, result.stdout + result.stderr


def test_a_slow_pace_and_drifting_clocks_keep_a_deadline() -> None:
    """In this seed, a read times out on a node with a slow clock, for a client with a fast one."""
    result = simulate("--program", "--seed", "1746436745")

    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.parametrize(
    "words",
    [
        ("slow_disk", "leader"),
        ("full_disk", "all"),
        ("blocked_raft", "leader"),
        ("hand_over", "restart_in_turn"),
        ("move_a_needed_one", "start_a_clone"),
        ("start_an_old_copy", "remove_one"),
    ],
    ids=" ".join,
)
def test_unfit_nodes_and_planned_work_break_no_guarantee(words: tuple[str, ...]) -> None:
    result = simulate("--program", "--seed", str(first_seed(plot(*words))))

    assert result.returncode == 0, result.stdout + result.stderr
    assert re.search(r"[1-9]\d* judged probe", result.stdout)


@pytest.mark.parametrize("words", [("hung_disk", "remove"), ("small_memory", "grow")], ids=" ".join)
def test_what_the_cluster_says_about_its_members_holds(words: tuple[str, str]) -> None:
    result = simulate("--program", "--seed", str(first_seed(plot(*words))))

    assert result.returncode == 0, result.stdout + result.stderr
    assert f"1 {' and '.join(words).replace('_', ' ')}" in result.stdout


def test_a_client_is_served_soon_after_its_burst() -> None:
    result = simulate("--program", "--seed", str(first_seed(plot("lists", "alone"))))

    assert result.returncode == 0, result.stdout + result.stderr
    assert "2 recovery" in result.stdout


def test_deleting_keys_is_enough_on_full_volumes() -> None:
    result = simulate("--program", "--seed", str(first_seed(plot("fill", "power cut"))))

    assert result.returncode == 0, result.stdout + result.stderr
    assert "1 full volume" in result.stdout


def test_removing_a_lost_voter_ends_the_retention_alarm() -> None:
    command = [sys.executable, "-m", "tests.sim.program.lost_voter"]
    result = subprocess.run(command, cwd=SCRIPT.parents[2], capture_output=True, text=True, check=False)

    assert result.returncode == 0, result.stdout + result.stderr


def test_same_seed_gives_the_same_run() -> None:
    seed = first_seed(lambda shape: shape.busy and shape.scenario == "faults")
    arguments = ("--program", "--seed", str(seed), "--hashes")
    first, second = simulate(*arguments).stdout, simulate_in_new_interpreter(*arguments).stdout

    assert first.startswith(f"seed {seed} trace ")
    assert first.splitlines()[0] == second.splitlines()[0]


def test_every_threshold_exists() -> None:
    assert [
        name for name in (*thresholds.SMALL, *thresholds.SMALL_VOLUMES) if not thresholds.modules_with(name)
    ] == []


def test_every_planted_bug_has_a_seed_that_can_show_it() -> None:
    assert [mutant.name for mutant in MUTANTS if not any(map(mutant.can_show, range(500)))] == []


def test_a_queue_loses_and_repeats_no_job_through_faults() -> None:
    result = simulate("--program", "--queues", "--seeds", "1")

    assert result.returncode == 0, result.stdout + result.stderr
    assert "idle worker" in result.stdout


@pytest.mark.soak
def test_the_planted_bugs_of_queues_are_found() -> None:
    result = simulate("--program", "--queues", "--mutant", "all")

    assert result.returncode == 0, result.stdout + result.stderr


def test_long_lived_keys_apply_once_through_days_and_a_restore() -> None:
    result = simulate("--program", "--retries", "--seeds", "2")

    assert result.returncode == 0, result.stdout + result.stderr
    for reached in ("replay across the restore", "replay after a day"):
        assert re.search(rf"[1-9][0-9]* {reached}", result.stdout), result.stdout


@pytest.mark.soak
def test_the_planted_bugs_of_long_lived_keys_are_found() -> None:
    result = simulate("--program", "--retries", "--mutant", "all")

    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.soak
def test_the_planted_bugs_of_the_history_check_are_found() -> None:
    result = simulate("--program", "--histories", "--mutant", "all")

    assert result.returncode == 0, result.stdout + result.stderr
    assert result.stdout.count("(other history: ") + result.stdout.count("(invented state: ") == 3
    assert "(no progress: waiting for the backups to resume" in result.stdout


@pytest.mark.soak
def test_the_planted_bugs_of_a_recovery_are_found() -> None:
    result = simulate("--program", "--recovery", "--mutant", "all")

    assert result.returncode == 0, result.stdout + result.stderr
    assert f"{result.stdout.count('(old cluster: ')} found" in result.stdout, (
        "another violation is a real bug"
    )


@pytest.mark.soak
@pytest.mark.parametrize(("mutant", "violations"), EXPECTED_VIOLATIONS.items())
def test_a_planted_bug_is_found_within_500_seeds(mutant: str, violations: str) -> None:
    result = simulate("--program", "--mutant", mutant, "--start", "0", "--seeds", "500")

    assert result.returncode == 0, result.stdout + result.stderr
    assert re.search(rf"seed +\d+ \(({violations}): ", result.stdout), result.stdout
