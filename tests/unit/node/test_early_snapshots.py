"""A node takes an early snapshot after many small writes, and much later if they go on."""

from __future__ import annotations

import pytest

from raftkv.raft.snapshots.compaction import SnapshotSchedule
from raftkv.raft.snapshots.retention import CompactionLimits
from raftkv.snapshot import replay_cost
from tests.unit.raft.test_engine import Trio


@pytest.mark.parametrize(
    ("writes", "records", "state_bytes", "expected"),
    [
        pytest.param(500_000, 1_000_000, 300 << 20, True, id="an import of small keys"),
        pytest.param(50_000, 100_000, 30 << 20, False, id="a short import"),
        pytest.param(200_000, 5_000_000, 1 << 30, False, id="a few of many keys"),
        pytest.param(200_000, 200_000, 4 << 30, False, id="large values"),
    ],
)
def test_a_snapshot_is_worth_it_if_replay_takes_longer(writes, records, state_bytes, expected) -> None:
    assert (replay_cost.replay_in_loads(writes, records, state_bytes) >= 1) == expected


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
