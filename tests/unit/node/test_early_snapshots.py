"""A node takes an early snapshot after many small writes, and much later if they go on."""

from __future__ import annotations

import pytest

from raftkv.raft.snapshots.compaction import SnapshotSchedule
from raftkv.raft.snapshots.retention import CompactionLimits
from raftkv.storage.snapshot import replay_cost
from tests.unit.raft.bench import Trio


@pytest.mark.parametrize(
    ("writes", "records", "state_bytes", "expected"),
    [
        pytest.param(500_000, 1_000_000, 300 << 20, True, id="an import of small keys"),
        pytest.param(50_000, 100_000, 30 << 20, False, id="a short import"),
        pytest.param(200_000, 5_000_000, 1 << 30, False, id="a few of many keys"),
        pytest.param(200_000, 5_000_000, 100 << 20, False, id="a few of many tiny keys"),
        pytest.param(200_000, 200_000, 4 << 30, False, id="large values"),
    ],
)
def test_a_snapshot_is_worth_it_if_replay_takes_longer(writes, records, state_bytes, expected) -> None:
    assert (replay_cost.replay_in_loads(writes, records, state_bytes) >= 1) == expected


def test_a_period_is_idle_if_it_runs_to_its_end_with_few_writes() -> None:
    detector = replay_cost.IdleDetector()
    detector.was_idle(0, 0)
    for now_s, writes, was_idle in (
        (4, 10, False),
        (5, 5_000, True),
        (6, 10_001, False),  # One write too many begins the next period.
        (10, 10_001, False),
        (11, 10_001, True),
        (16, 3, False),  # The counter was reset, so the rate is unknown.
        (21, 3, True),
    ):
        assert detector.was_idle(now_s, writes) == was_idle, now_s


def test_an_import_is_followed_by_one_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"WRITES_MIN": 50, "IDLE_S": 0.5, "IDLE_WRITES_PER_S": 10}.items():
        monkeypatch.setattr(replay_cost, name, value)
    trio = Trio()
    leader = trio.elect()
    compaction = leader.engine.compaction
    for number in range(100):
        leader.put(b"%d" % number)
        trio.wait(0.02)
    assert compaction.snapshots_taken == 0
    trio.wait(1.5)
    assert compaction.snapshots_taken == 1

    for _ in range(10):
        leader.put(bytes(200))
    trio.wait(1.5)
    assert compaction.snapshots_taken == 1


def test_members_take_turns_after_an_import(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"WRITES_MIN": 20, "IDLE_S": 0.2, "IDLE_WRITES_PER_S": 10}.items():
        monkeypatch.setattr(replay_cost, name, value)
    for name, value in {"PAGE_RECORDS": 1, "RECORDS_PER_TICK": 8}.items():
        monkeypatch.setattr(f"raftkv.raft.snapshots.compaction.{name}", value)
    trio = Trio()
    leader = trio.elect()
    for number in range(40):
        leader.put(b"%d" % number)
        trio.settle()
    members = [node.engine.compaction for node in trio.nodes.values()]
    writing = []
    for _ in range(55):
        trio.wait(0.02)
        writing.append(sum(member.running for member in members))
    assert [member.snapshots_taken for member in members] == [1, 1, 1]
    # A turn's length is an estimate, so the next one may begin a tick early.
    assert writing.count(1) >= 25
    assert sum(count > 1 for count in writing) <= 2


@pytest.mark.parametrize("started_at", range(5))
def test_the_quiet_period_counts_from_the_import_whenever_a_member_has_started(started_at: int) -> None:
    detector = replay_cost.IdleDetector()
    for now in range(started_at, 20):
        detector.was_idle(now, writes=0)
    assert [now for now in range(20, 30) if detector.was_idle(now, writes=10**6)] == [25]


def test_writes_without_a_pause_cause_a_snapshot_before_the_journal_is_full(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name, value in {"WRITES_MIN": 5, "RECORDS_PER_WRITE": 1_000, "IDLE_S": 1e9}.items():
        monkeypatch.setattr(replay_cost, name, value)
    trio = Trio()
    leader = trio.elect()
    compaction = leader.engine.compaction
    compaction._trimmer._limits = compaction._schedule._limits = CompactionLimits(log_bytes_max=1_000)
    monkeypatch.setattr(SnapshotSchedule, "_scale", 1_000)  # as with a large state
    for expected in 0, 1:  # The three members take it after 67 to 100 writes.
        for _ in range(55):
            leader.put(b"value")
            trio.wait(0.02)
        assert compaction.snapshots_taken == expected
