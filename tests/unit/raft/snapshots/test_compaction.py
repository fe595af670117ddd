"""When a snapshot is taken, and which entries and snapshots may go afterwards."""

from __future__ import annotations

from unittest import mock

import msgspec
import pytest

from raftkv.errors import Fatal
from raftkv.kv.image import Layout
from raftkv.kv.operations import Delete, Put
from raftkv.raft.ports import Hooks
from raftkv.raft.snapshots import compaction
from raftkv.raft.snapshots.compaction import ENTRY_OVERHEAD_BYTES, RETRY_S
from raftkv.raft.snapshots.retention import (
    DROP_INTERVAL_S,
    LocalSnapshots,
    LogPoint,
    LogSize,
)
from raftkv.storage.snapshot.replay_cost import BUSY_LOADS_MAX, IdleDetector
from raftkv.storage.snapshot.store import HistoryDisagrees, SnapshotWriter
from tests.support.hooks import set_hooks
from tests.unit.raft.snapshots.solo import Solo


def test_no_entry_is_dropped_before_the_snapshot_is_durable() -> None:
    solo = Solo(log_entries_max=20)
    solo.write(30)
    solo.node.held_lanes = {"snapshot"}
    solo.tick()
    solo.tick(after_s=2)
    assert (solo.snapshots.running, solo.wal.base_index) == (True, 1)
    solo.node.held_lanes = set()
    solo.tick()
    assert solo.wal.base_index == solo.core.last_index - 2
    assert (solo.snapshots.snapshots_taken, solo.snapshots.seconds_last) == (1, 2)


@pytest.mark.parametrize(
    ("limits", "indexes"), [({"log_entries_max": 20}, [19, 37]), ({"log_bytes_max": 21_000}, [23, 42])]
)
def test_a_snapshot_is_due_at_nine_tenths_of_a_limit_and_one_tenth_stays(limits: dict, indexes: list) -> None:
    solo = Solo(**limits)
    for _ in range(40):
        solo.write(size=960)
        solo.tick()
    assert [manifest.index for manifest in solo.snapshots._snapshots.kept] == indexes
    assert solo.core.first_index == indexes[-1] - 2


def test_a_request_gets_a_snapshot_with_every_write_before_it() -> None:
    solo = Solo()
    solo.node.held_lanes = {"snapshot"}
    first = solo.request()
    solo.write()
    second = solo.request()
    solo.node.held_lanes = set()
    solo.settle()
    assert [manifest.index for manifest in first + second] == [4, 5]
    assert (solo.request(), solo.snapshots.snapshots_taken) == (second, 2)


def test_requests_from_the_callback_of_a_snapshot_start_one_at_a_time() -> None:
    solo, outcomes = Solo(), []

    def request_twice(_) -> None:
        solo.snapshots.request(outcomes.append)
        solo.snapshots.request(outcomes.append)

    solo.node.held_lanes = {"snapshot"}
    solo.snapshots.request(request_twice)
    solo.write()
    solo.node.held_lanes = set()
    solo.settle()
    assert [manifest.index for manifest in outcomes] == [5, 5]


def test_a_failed_snapshot_drops_nothing_and_is_retried_after_a_pause() -> None:
    solo = Solo(log_entries_max=9)
    solo.write()
    solo.break_next_snapshot()
    assert [isinstance(outcome, Exception) for outcome in solo.request()] == [True]
    solo.break_next_snapshot()
    solo.tick(RETRY_S)
    solo.tick(RETRY_S - 1)
    assert solo.snapshots.prepare_offer() is None
    assert (solo.snapshots.failures_in_row, solo.snapshots.running, solo.wal.base_index) == (2, False, 1)
    solo.tick(1)
    assert (solo.snapshots.failures, solo.snapshots.failures_in_row, solo.wal.base_index) == (2, 0, 5)


def test_the_same_snapshot_is_not_retried_while_the_journal_waits_for_space() -> None:
    solo = Solo()
    solo.break_next_snapshot()
    solo.request()
    solo.engine.syncs.full_journal.wait(lambda: None)
    solo.tick(RETRY_S)
    assert solo.snapshots.manifest is None
    solo.engine.syncs.full_journal.end()
    solo.tick()
    assert solo.snapshots.manifest.index == 4


def test_a_suspension_waits_for_the_current_snapshot_and_postpones_the_next() -> None:
    solo, idle = Solo(), []
    solo.snapshots._start()
    solo.snapshots.suspend(lambda: idle.append(not solo.snapshots.running))
    solo.write()
    postponed = solo.request()
    assert (idle, postponed) == ([True], [])
    solo.snapshots.resume()
    solo.settle()
    assert [manifest.index for manifest in postponed] == [5]


@pytest.mark.parametrize("reason", [None, "follower", "client", "memory", "disk"])
def test_a_snapshot_is_throttled_unless_something_waits_for_it(monkeypatch, reason: str | None) -> None:
    monkeypatch.setattr(compaction, "PAGE_RECORDS", 1)
    monkeypatch.setattr(compaction, "RECORDS_PER_TICK", 2)
    solo = Solo()
    solo.run(*(Put(b"%d" % number, b"") for number in range(6)))
    if reason == "client":
        solo.snapshots.request(lambda _: None, is_urgent=True)
    else:
        solo.snapshots._start()
    if reason == "follower":
        solo.snapshots.prepare_offer()
    elif reason == "memory":
        solo.snapshots.note_memory(is_tight=True)
    elif reason == "disk":
        solo.snapshots.save_space(1000)
    solo.tick()
    assert solo.snapshots.running == (reason is None)
    for _ in range(15):
        solo.tick()
    assert solo.snapshots.snapshots_taken == 1
    solo.snapshots.note_memory(is_tight=False)
    solo.snapshots.stop_saving_space()
    solo.write()
    assert solo.request() == []


@pytest.mark.parametrize(
    ("event", "stays_slow"),
    [
        pytest.param(lambda solo: solo.write(size=1), True, id="few writes"),
        pytest.param(lambda solo: solo.write(size=5000), False, id="many writes"),
        pytest.param(Solo.request, False, id="request"),
        pytest.param(lambda solo: solo.snapshots.suspend(lambda: None), False, id="suspension"),
        pytest.param(lambda solo: solo.snapshots.note_memory(is_tight=True), False, id="memory"),
        pytest.param(lambda solo: solo.snapshots.replace(solo.snapshots.manifest.id), False, id="damage"),
    ],
)
def test_large_values_are_written_slowly_while_there_is_time(monkeypatch, event, stays_slow: bool) -> None:
    monkeypatch.setattr(compaction, "PAGE_RECORDS", 1)
    monkeypatch.setattr(compaction, "BYTES_PER_TICK", 5000)
    solo = Solo()
    solo.request()
    solo.run(*(Put(b"%d" % number, bytes(5000)) for number in range(6)))
    solo.snapshots.start_if_useful()
    event(solo)
    solo.tick()
    assert solo.snapshots.running == stays_slow
    for _ in range(6):
        solo.tick()
    assert (solo.snapshots.running, solo.snapshots.manifest.keys) == (False, 6)


@pytest.mark.parametrize("change", [Put(b"b", bytes(500)), Delete(b"a")], ids=["grown", "shrunk"])
def test_on_a_low_disk_a_snapshot_is_due_once_it_frees_enough(change) -> None:
    solo = Solo()
    solo.write(size=5000)
    [old] = solo.request()
    solo.run(change, change)
    deleted = max(0, old.raw_bytes - solo.engine.machine.image_bytes)
    gain = solo.wal.bytes_after(old.index) + 2 * ENTRY_OVERHEAD_BYTES + deleted
    for room, wanted, starts in ((None, 0, False), (10**6, gain + 1, False), (10**6, gain, True)):
        solo.report_room(room, gain_bytes_min=wanted)
        assert solo.snapshots.running == starts


def test_deleted_records_count_although_the_snapshot_had_shared_them() -> None:
    solo = Solo()
    solo.write(1)
    solo.request()
    solo.snapshots._snapshots.latest = msgspec.structs.replace(
        solo.snapshots.manifest, shared_bytes=2 * 10**6
    )
    solo.write(1)
    solo.snapshots.save_space(10**6, gain_bytes_min=10**6)
    assert solo.snapshots.running


def test_any_gain_is_enough_while_the_journal_waits_for_space() -> None:
    solo = Solo()
    solo.engine.syncs.full_journal.wait(lambda: None)
    solo.snapshots.save_space(0, gain_bytes_min=10**9)
    assert solo.snapshots.running


@pytest.mark.parametrize(("headroom_bytes", "kept"), [(None, 13), (10**6, 8), (6600, 3), (-1, 0)])
def test_on_a_low_disk_entries_for_the_backup_get_half_of_the_room(
    headroom_bytes: int | None, kept: int
) -> None:
    solo = Solo()
    set_hooks(solo.engine, archived=lambda: 6)
    solo.write(10, size=1000)
    solo.request()
    solo.report_room(headroom_bytes)
    assert solo.core.last_index - solo.wal.base_index == kept


def test_entries_are_dropped_as_the_backup_gets_them() -> None:
    solo, archived = Solo(log_entries_max=9), 1
    set_hooks(solo.engine, archived=lambda: archived)
    solo.write(5)
    solo.request()
    for archived in (3, 5, 7):
        solo.tick(DROP_INTERVAL_S)
        assert solo.wal.base_index == archived


@pytest.mark.parametrize(("headroom_bytes", "kept"), [(None, 2), (1, 2), (0, 1)])
def test_a_snapshot_that_a_follower_fetches_stays_unless_there_is_no_room(headroom_bytes, kept: int) -> None:
    solo = Solo()
    [old] = solo.request()
    solo.write()
    [new] = solo.request()
    solo.snapshots._snapshots.note_fetch("n2", old.id)
    solo.report_room(headroom_bytes)
    solo.snapshots.keep_one_snapshot()
    solo.settle()
    assert solo.node.store.list() == list(solo.snapshots._snapshots.kept) == [old, new][-kept:]


def test_an_older_snapshot_never_replaces_a_newer_one() -> None:
    solo = Solo()
    [old] = solo.request()
    solo.write()
    [new] = solo.request()
    solo.snapshots._adopt_own(old, LogPoint(old.index, offset=0))
    solo.snapshots.adopt_received(old)
    solo.snapshots.replace(old.id)
    assert (solo.snapshots.manifest, solo.snapshots.running) == (new, False)


@pytest.mark.parametrize(
    "error", [OSError("no space"), Fatal("a sync has failed"), HistoryDisagrees("differs")]
)
def test_a_failed_snapshot_is_cleaned_up_and_its_cause_decides_what_follows(
    monkeypatch, caplog, error
) -> None:
    solo = Solo()
    solo.write()
    with monkeypatch.context() as patch:
        patch.setattr(SnapshotWriter, "write", mock.Mock(side_effect=error))
        patch.setattr(SnapshotWriter, "abort", abort := mock.Mock())
        assert solo.request() == [error]

    assert (abort.called, solo.engine.machine.items.has_views) == (True, False)
    assert caplog.messages[-1] == f"snapshot_failed node=n1 error={error}"
    assert solo.node.fatals == [error] * isinstance(error, Fatal)
    if not solo.node.fatals:
        (manifest,) = solo.request()
        assert manifest.layout is (Layout.REPEATED if isinstance(error, HistoryDisagrees) else Layout.SHARED)
        assert solo.snapshots.progress == pytest.approx(1)


def test_a_journal_without_space_gets_a_snapshot_of_a_later_state_after_one_has_failed() -> None:
    solo = Solo()
    solo.write()
    solo.break_next_snapshot()
    solo.request()
    solo.write()
    solo.engine.syncs.full_journal.waits = True
    solo.tick(after_s=RETRY_S)
    assert solo.snapshots.snapshots_taken == 1


@pytest.mark.parametrize(
    ("is_idle", "loads", "is_due"), [(True, 1, True), (True, 0.5, False), (False, 1, False)]
)
def test_a_quiet_member_takes_a_snapshot_if_that_would_shorten_a_restart(monkeypatch, is_idle, loads, is_due):
    solo = Solo()
    solo.write()
    monkeypatch.setattr(compaction, "replay_in_loads", lambda *_: loads)
    monkeypatch.setattr(IdleDetector, "was_idle", lambda *_: is_idle)
    solo.tick()
    assert solo.snapshots.snapshots_taken == is_due


@pytest.mark.parametrize(("loads_at_turn", "is_due"), [(1, True), (0.5, False)])
def test_new_writes_do_not_cancel_a_turn_but_another_snapshot_does(monkeypatch, loads_at_turn, is_due):
    schedule = Solo().snapshots._schedule
    for name, value in {"_rank": 2, "_snapshot_duration_s": 10, "_replay_in_loads": 1}.items():
        monkeypatch.setattr(compaction.SnapshotSchedule, name, value)
    monkeypatch.setattr(IdleDetector, "was_idle", lambda _, now, writes: now <= 5)
    assert not any(map(schedule.poll_idle, (0, 5, 19)))
    monkeypatch.setattr(compaction.SnapshotSchedule, "_replay_in_loads", loads_at_turn)
    assert [schedule.poll_idle(20), schedule.poll_idle(21)] == [is_due, False]


def test_a_busy_member_takes_a_snapshot_once_a_restart_would_be_too_slow(monkeypatch) -> None:
    schedule, due = Solo().snapshots._schedule, []
    for loads in (BUSY_LOADS_MAX - 1, BUSY_LOADS_MAX):
        monkeypatch.setattr(compaction, "replay_in_loads", lambda *_, loads=loads: loads)
        due.append(schedule.is_due(LogSize(0, 0)))
    assert due == [False, True]


def test_a_snapshot_is_overdue_at_twice_either_limit() -> None:
    schedule = Solo(log_entries_max=10, log_bytes_max=1000).snapshots._schedule
    sizes = (LogSize(19, 1999), LogSize(20, 0), LogSize(0, 2000))
    assert [schedule.is_overdue(size) for size in sizes] == [False, True, True]


def test_a_member_starts_from_its_latest_snapshot_and_looks_for_older_ones(caplog) -> None:
    solo = Solo()
    (manifest,) = solo.request()
    snapshots = LocalSnapshots(solo.core, solo.node.store, solo.node, Hooks(), latest=manifest)
    assert (snapshots.latest, snapshots.may_have_older) == (manifest, True)

    with mock.patch.object(solo.node.store, "retain", side_effect=OSError("read-only")):
        snapshots.retain(1, headroom_bytes=1)
        solo.settle()
    assert (caplog.messages[-1].split()[0], snapshots.may_have_older) == ("snapshot_retention_failed", True)
    snapshots.retain(1, headroom_bytes=1)
    solo.settle()
    assert not snapshots.may_have_older


@pytest.mark.parametrize("is_short", [False, True])
def test_the_backlog_gives_way_only_while_memory_is_short(is_short: bool) -> None:
    solo = Solo()
    set_hooks(solo.engine, archived=lambda: 1)
    solo.write(20, size=1 << 20)
    solo.snapshots.note_memory(is_tight=True, is_short=is_short)
    solo.tick()
    assert solo.wal.bytes_after(solo.core.first_index) >> 20 == (9 if is_short else 20)
    assert solo.wal.memory.readable_index == 1, "followers still get the entries from the disk"
