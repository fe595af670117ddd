"""Tests for a state much larger than the log's limits: snapshots are rare and the log stays on disk."""

from __future__ import annotations

import copy
import itertools
import random
from unittest import mock

import pytest

from raftkv.errors import JournalDamaged, NotReady
from raftkv.kv.command import encode, encode_entry
from raftkv.kv.operations import Put
from raftkv.node.startup import bootstrap, open_state, sync
from raftkv.raft.core import flow_control
from raftkv.raft.membership import encode_membership
from raftkv.raft.messages import COMMANDS, SnapshotOffer
from raftkv.raft.snapshots import receiving, sending
from raftkv.raft.snapshots.retention import CompactionLimits
from raftkv.storage.journal.reader import Reader
from raftkv.storage.journal.wal import Wal
from raftkv.storage.snapshot.directory import DirectoryStore
from tests.sim.disk import Crash, MemoryDisk
from tests.unit.core_bench import membership_of
from tests.unit.raft.bench import Node, Trio

VALUE = b"v" * 1000
LIMITS = CompactionLimits(log_bytes_max=10_000, backlog_bytes_max=10_000)


def write(trio: Trio, leader: Node, numbers, value: bytes = VALUE) -> None:
    for number in numbers:
        leader.engine.propose([encode(Put(b"%03d" % number, value))], lambda _: None)
        trio.wait(0.02)


@pytest.mark.parametrize("keys", [20, 200])
@pytest.mark.slow
def test_snapshot_cost_per_write_is_constant_and_the_in_memory_log_stays_short(keys: int) -> None:
    trio = Trio(LIMITS)
    leader = trio.elect()
    write(trio, leader, range(keys))
    before = {node: node.engine.compaction.snapshots_taken for node in trio.nodes.values()}
    writes = 600
    for number in range(writes):
        write(trio, leader, [number % keys])
        assert all(len(node.engine.wal) <= 15 for node in trio.nodes.values())

    for node, snapshots_before in before.items():
        rewritten_keys = (node.engine.compaction.snapshots_taken - snapshots_before) * keys
        assert 0.5 <= rewritten_keys / writes <= 2.0


def test_the_older_snapshot_is_deleted_before_a_new_one_is_written() -> None:
    """Even with a long journal, the disk holds at most three times the data, as with a small state."""
    trio = Trio(LIMITS)
    leader = trio.elect()
    write(trio, leader, range(100))
    leader.engine.compaction.request(lambda _: None)
    write(trio, leader, [0])
    assert len(leader.store.list()) == 2

    leader.engine.compaction.request(lambda _: None)
    _, first_job, _ = leader.jobs[0]
    first_job()
    assert len(leader.store.list()) == 1


def lagging_follower(*, snapshot: bool = True) -> tuple[Trio, Node, Node]:
    """Sets up a follower with stale values and a leader that has evicted the entries that it lacks.

    With `snapshot`, the first of those entries is gone from the leader's journal too.
    """
    trio = Trio(LIMITS)
    leader = trio.elect()
    write(trio, leader, range(100))
    lagging = trio.follower_of(leader)
    leader.engine.compaction.request(lambda _: None)
    trio.wait(1)
    trio.cut = {lagging.name}
    trio.wait(2)
    if snapshot:
        write(trio, leader, range(5))
        leader.engine.compaction.request(lambda _: None)
    write(trio, leader, range(30), VALUE.upper())
    assert (lagging.engine.core.last_index < leader.engine.wal.base_index) == snapshot
    assert leader.engine.compaction.manifest.index < leader.engine.core.first_index
    return trio, leader, lagging


@pytest.mark.parametrize("snapshot", [False, True])
def test_a_follower_gets_evicted_entries_from_the_journal(snapshot: bool) -> None:
    trio, leader, lagging = lagging_follower(snapshot=snapshot)
    snapshots_before = leader.engine.compaction.snapshots_taken
    trio.reconnect()
    trio.wait(2)

    assert (lagging.engine.catch_up.installed, leader.engine.compaction.snapshots_taken) == (
        snapshot,
        snapshots_before,
    )
    assert lagging.engine.machine.state_hash == leader.engine.machine.state_hash


@pytest.mark.slow
def test_writes_beyond_the_backlog_during_a_transfer_do_not_require_another_snapshot() -> None:
    trio, leader, lagging = lagging_follower()
    lagging.held_lanes = {"snapshot"}
    trio.reconnect()
    trio.wait(1)
    assert lagging.engine.catch_up.running
    write(trio, leader, range(25))
    lagging.held_lanes = set()
    trio.wait(2)

    assert lagging.engine.catch_up.installed == 1
    assert lagging.engine.machine.state_hash == leader.engine.machine.state_hash


def test_a_follower_gets_a_fresh_snapshot_if_the_journal_is_unreadable(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    trio, leader, lagging = lagging_follower(snapshot=False)
    monkeypatch.setattr(Reader, "read", mock.Mock(side_effect=OSError("bad sector")))
    trio.reconnect()
    trio.wait(2)

    assert (lagging.engine.catch_up.installed, leader.fatals) == (1, [])
    assert lagging.engine.machine.state_hash == leader.engine.machine.state_hash


@pytest.mark.slow
def test_a_follower_is_not_sent_entries_faster_than_it_applies_them(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(flow_control, "LAN_BYTES_MAX", 3_000)
    trio, leader, lagging = lagging_follower(snapshot=False)
    monkeypatch.setattr(sending, "APPEND_BYTES_MAX", 1)
    monkeypatch.setattr("raftkv.raft.core.follower.UNAPPLIED_BYTES_MAX", 3_000)
    with mock.patch.object(lagging.engine.core, "apply_committed"):
        trio.reconnect()
        trio.wait(2)
        assert 3 <= lagging.engine.core.last_index - lagging.engine.core.last_applied <= 6
    trio.wait(2)

    assert lagging.engine.machine.state_hash == leader.engine.machine.state_hash


def test_the_old_state_is_freed_before_the_new_one_is_loaded(monkeypatch: pytest.MonkeyPatch) -> None:
    trio, _, lagging = lagging_follower()
    old_items, load_machine = lagging.engine.machine.items, receiving.load_machine

    def load(*arguments):
        assert old_items.count == 0
        with pytest.raises(NotReady):
            lagging.engine.machine.get(b"000")
        with pytest.raises(NotReady):
            lagging.engine.machine.scan(b"", None, 10)
        return load_machine(*arguments)

    monkeypatch.setattr(receiving, "DISCARD_FIRST_BYTES", 0)
    monkeypatch.setattr(receiving, "load_machine", load)
    trio.reconnect()
    trio.wait(2)

    assert lagging.fatals == []
    assert lagging.engine.machine.get(b"000").value == VALUE.upper()


@pytest.mark.parametrize("is_short", [False, True])
def test_the_old_history_is_freed_too_only_if_memory_is_short(monkeypatch, is_short: bool) -> None:
    trio, leader, lagging = lagging_follower()
    old, load_machine, found = lagging.engine.machine, receiving.load_machine, []
    state_hash = old.state_hash

    def load(*arguments):
        found.append((old.history.count, old.history.position_for(50, [(b"", None)]), old.state_hash))
        return load_machine(*arguments)

    monkeypatch.setattr(receiving, "DISCARD_FIRST_BYTES", 0)
    monkeypatch.setattr(receiving, "load_machine", load)
    lagging.engine.compaction.note_memory(is_tight=True, is_short=is_short)
    trio.reconnect()
    trio.wait(2)

    assert found == [(0, None, state_hash) if is_short else (100, 50, state_hash)]
    assert lagging.engine.machine.state_hash == leader.engine.machine.state_hash


@pytest.mark.parametrize("is_exhausted", [False, True])
def test_catching_up_waits_for_a_snapshot_only_if_memory_is_exhausted(monkeypatch, is_exhausted) -> None:
    monkeypatch.setattr(flow_control, "LAN_BYTES_MAX", 3_000)
    trio, leader, lagging = lagging_follower(snapshot=False)
    monkeypatch.setattr(sending, "APPEND_BYTES_MAX", 1)
    monkeypatch.setattr("raftkv.raft.core.follower.UNAPPLIED_BYTES_MAX", 3_000)
    lagging.held_lanes = {"snapshot"}
    lagging.engine.compaction.start_if_useful()
    lagging.engine.compaction.note_memory(is_tight=True, is_exhausted=is_exhausted)
    trio.reconnect()
    trio.wait(2)
    assert (lagging.engine.core.last_index < leader.engine.core.last_index) == is_exhausted
    lagging.held_lanes = set()
    trio.wait(2)

    assert lagging.engine.machine.state_hash == leader.engine.machine.state_hash


def test_a_complete_transfer_is_not_abandoned_while_it_waits_for_a_local_snapshot(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """It would still free the state afterwards, beside the transfer that has taken its place."""
    trio, leader, lagging = lagging_follower()
    waiting = []
    monkeypatch.setattr(receiving, "DISCARD_FIRST_BYTES", 0)
    monkeypatch.setattr(lagging.engine.compaction, "suspend", waiting.append)
    trio.reconnect()
    trio.wait(2)
    offer = next(message for _, _, message in reversed(trio.seen) if isinstance(message, SnapshotOffer))
    [next_leader] = trio.nodes.keys() - {leader.name, lagging.name}
    lagging.engine.catch_up.on_offer(next_leader, offer)
    assert not lagging.jobs, "a second transfer has begun"

    [local_snapshot_ended] = waiting
    local_snapshot_ended()
    trio.wait(2)
    assert (lagging.fatals, lagging.engine.catch_up.installed) == ([], 1)
    assert lagging.engine.machine.get(b"000").value == VALUE.upper()


def test_a_node_that_has_freed_its_state_stops_if_the_load_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    def load(*_):
        raise OSError("the disk is gone")

    trio, _, lagging = lagging_follower()
    monkeypatch.setattr(receiving, "DISCARD_FIRST_BYTES", 0)
    monkeypatch.setattr(receiving, "load_machine", load)
    trio.reconnect()
    trio.wait(2)

    [fatal] = lagging.fatals
    assert "the disk is gone" in str(fatal)


# --- restarting ---------------------------------------------------------------------------------------------

WITH_LEARNER = membership_of(("n1",), ("n2",))


def long_journal(committed: int = 50) -> tuple[MemoryDisk, MemoryDisk]:
    """Writes entries 2 to 50 across many segments. Entry 10 changes the membership; the rest are puts."""
    journal = MemoryDisk(random.Random(1))
    wal = Wal.open(journal, 4096)
    bootstrap(wal, membership_of(("n1",)))
    wal.set_hard_state(1, "n1")
    for index in range(2, 51):
        put = encode_entry(index, [encode(Put(b"%03d" % index, VALUE))], COMMANDS)
        wal.add(encode_membership(WITH_LEARNER) if index == 10 else put, index, 1)
        wal.set_commit_hint(min(index - 1, committed))
        sync(wal)
    wal.close()
    return journal, MemoryDisk(random.Random(2))


def start(journal: MemoryDisk, snapshots: MemoryDisk):
    def open_wal(disk, keys, overflow):
        return Wal.open(disk, 4096, keys=keys, overflow=overflow)

    return open_state(journal, lambda: DirectoryStore(snapshots), open_wal, log_bytes_kept=5_000)


def assert_complete(opened) -> None:
    assert opened.wal[0][1] <= opened.snapshot.index == opened.machine.applied_index
    assert opened.wal[-1][1] == 50
    assert opened.machine.keys == opened.snapshot.index - 2
    assert opened.membership == WITH_LEARNER
    assert (opened.wal.term, opened.wal.voted_for) == (1, "n1")


def test_a_restart_keeps_only_the_tail_of_a_long_journal_in_memory() -> None:
    opened = start(*long_journal())

    assert_complete(opened)
    assert 5 <= len(opened.wal) <= 7


@pytest.mark.parametrize(("available", "kept"), [(None, [50]), (1 << 20, [50]), (20_000, [5, 6, 7])])
def test_a_restart_keeps_only_as_much_of_the_journal_as_fits(monkeypatch, available, kept) -> None:
    monkeypatch.setattr("raftkv.storage.journal.replay.FIT_INTERVAL_BYTES", 3_000)
    journal, snapshots = long_journal()
    opened = open_state(journal, lambda: DirectoryStore(snapshots), memory_available=lambda: available)

    assert len(opened.wal) in kept
    if opened.snapshot is not None:
        assert_complete(opened)


def test_a_restart_applies_nothing_that_is_not_known_to_be_committed() -> None:
    opened = start(*long_journal(committed=20))

    assert_complete(opened)
    assert opened.snapshot.index == 20


@pytest.mark.parametrize("victim", [0, 1], ids=["journal", "snapshots"])
def test_power_loss_at_any_step_of_a_restart_loses_nothing(victim: int) -> None:
    original = long_journal()
    for step in itertools.count():
        disks = copy.deepcopy(original)
        disks[victim].crash_at = disks[victim].operations + step + 1
        try:
            start(*disks)
        except Crash:
            for disk in disks:
                disk.power_cut()
            assert_complete(start(*disks))
        else:
            break
    assert step > 3


def test_a_restart_without_space_for_the_snapshot_keeps_the_whole_journal() -> None:
    journal, snapshots = long_journal()
    snapshots.capacity_bytes = 100
    opened = start(journal, snapshots)
    assert (opened.snapshot, opened.machine.applied_index, opened.wal.base_index) == (None, 0, 1)
    opened.wal.close()
    snapshots.capacity_bytes = None

    assert_complete(start(journal, snapshots))


@pytest.mark.parametrize("missing", [0, 3])
def test_a_missing_segment_of_a_long_journal_is_still_detected(missing: int) -> None:
    journal, snapshots = long_journal()
    journal.unlink(journal.names()[missing])

    with pytest.raises(JournalDamaged, match="missing"):
        start(journal, snapshots)
    assert DirectoryStore(snapshots).list() == []
