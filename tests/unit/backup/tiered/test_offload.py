"""Decisions of the mover and the collector. `tests/contract/test_moving_values.py` runs them in a node."""

from __future__ import annotations

import asyncio
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from raftkv.backup.expiry.restorable import Restorable
from raftkv.backup.layout.markers import MoveRecord, save_move
from raftkv.backup.tiered import garbage, objects, offload
from raftkv.backup.tiered.garbage import GRACE_MS
from raftkv.backup.tiered.objects import PART_BYTES
from raftkv.backup.tiered.offload import NO_MARKS, Marks
from raftkv.backup.tiered.pool import CALL_S
from raftkv.errors import StoreUnavailable
from raftkv.kv.operations import Delete, GrantLease, LeasedPut, Put
from raftkv.kv.operations.values import (
    NONCE_BITS,
    AbandonUpload,
    PutReference,
    ReserveObject,
    ReserveUniqueObject,
    RetireObjects,
    SetValueMode,
)
from raftkv.model import Reference
from tests.unit.backup.tiered.offloading import KEYS, PRESSED, SIZE, URGENT, Node, value_of
from tests.unit.leader import MIRROR, OLD
from tests.unit.snapshot_samples import CLUSTER


@pytest.fixture(autouse=True)
def long_rests(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setattr(offload, "REST_S_MIN", 1 << 20)
    caplog.set_level("INFO", "raftkv.values")


@pytest.fixture
def node(tmp_path: Path) -> Node:
    return Node(tmp_path)


def test_the_marks_are_fixed_shares_of_the_quota() -> None:
    marks = Marks.of(1000)

    assert (marks.move, marks.stall, marks.full) == (500, 750, 900)


async def test_values_move_above_the_mark_or_when_memory_is_low(node: Node) -> None:
    node.mover.marks = Marks(node.machine.bytes, 1 << 30)
    assert not node.mover.is_due
    node.memory_is_low = True
    assert node.mover.is_due
    node.memory_is_low, node.mover.marks = False, Marks(node.machine.bytes - 1, 1 << 30)
    assert node.mover.is_due


@pytest.mark.parametrize(
    ("limit", "value"), [("PACK_BYTES", 2 * SIZE), ("PACK_VALUES_MAX", 2), ("ENTRY_BYTES", 2)]
)
async def test_a_pack_ends_at_each_limit_and_the_next_one_goes_on(
    node: Node, monkeypatch, limit, value
) -> None:
    monkeypatch.setattr(offload, limit, value)
    node.forget_history()

    assert (await node.move())[2:] == [None, None]
    assert node.mover.is_due
    a, b, c, d = await node.move()
    assert a == b < c == d
    assert [await node.read(key) for key in KEYS] == list(map(value_of, KEYS))


async def test_a_mover_that_finds_nothing_rests_until_enough_was_written(node: Node) -> None:
    node.apply(Put(b"small", bytes(SIZE - 1)))
    node.mover.marks = Marks(80, 1 << 30)
    node.forget_history()
    assert (await node.move())[-1] is None
    assert (node.mover.is_due, node.mover.is_exhausted) == (False, False)

    await node.move()
    node.apply(Put(b"x", bytes(9)))
    assert (node.mover.is_due, node.mover.is_exhausted) == (False, True)
    node.apply(Put(b"y", b""))
    assert (node.mover.is_due, node.mover.is_exhausted) == (True, False)


async def test_the_history_is_given_up_only_when_urgent_and_half_at_a_time(node: Node, caplog) -> None:
    for _ in range(4):
        node.apply(Put(b"z", b""))  # Revisions 2 to 5 are the values, and 6 to 9 are these.
    assert (any(await node.move()), node.machine.history.floor, node.mover.is_exhausted) == (False, 1, False)

    node.mover.marks = URGENT
    await node.move()
    assert (node.machine.history.floor, caplog.messages) == (
        5,
        ["history_trimmed revision=5 reason=values_in_store"],
    )
    for key in (*KEYS, b"e"):
        node.apply(Put(key, value_of(key)))  # 10 to 14
    await node.move()
    assert node.machine.history.floor == 10


async def test_a_pack_is_rewritten_once_less_than_half_of_it_is_alive(node: Node) -> None:
    node.forget_history()
    first, *_ = await node.move()
    node.mover.marks = offload.NO_MARKS
    for key, is_sparse in zip(KEYS, (False, False, True), strict=False):
        node.apply(Delete(key))
        await node.mover.find_sparse_packs()
        assert (await node.move())[-1] != first if is_sparse else (await node.move())[-1] == first

    assert (await node.read(b"d"), node.machine.objects.get(first).live) == (value_of(b"d"), 0)


async def test_draining_leaves_a_lost_pack_alone_and_ends_once_it_is_back(
    node: Node, monkeypatch, caplog
) -> None:
    monkeypatch.setattr(offload, "PACK_VALUES_MAX", 3)
    node.forget_history()
    await node.move()
    lost, *_ = await node.move()
    node.buckets[OLD].lost.add(node.objects(OLD).part_name(lost, 0))
    node.apply(SetValueMode("draining"))

    for _ in range(3):
        places = await node.move()
    assert (places, node.machine.objects.mode, node.mover.is_due) == ([lost] * 3 + [None], "draining", False)
    (line,) = caplog.messages
    assert line.startswith(f"values_not_moved object={lost} the object ")

    node.buckets[OLD].heal()
    await node.mover.find_sparse_packs()
    for _ in range(2):
        await node.move()
    assert [node.machine.get(key).value for key in KEYS] == list(map(value_of, KEYS))
    assert caplog.messages[-1] == "values_in_store mode=off"


@pytest.mark.parametrize(("harm", "stay"), [("damaged", [b"b"]), ("missing", [b"a", b"b"])])
async def test_the_readable_values_of_a_lost_pack_move_out_and_the_rest_is_left_alone(
    node: Node, monkeypatch, caplog, harm: str, stay: list[bytes]
) -> None:
    for module in (objects, offload):
        monkeypatch.setattr(module, "PART_BYTES", 2 * SIZE)
    node.forget_history()
    lost, *_ = await node.move()
    stored, name = node.buckets[OLD].intact.objects, node.objects(OLD).part_name(lost, 0)
    data = stored.pop(name)
    if harm == "damaged":
        stored[name] = data[:-9] + bytes([data[-9] ^ 1]) + data[-8:]
    await node.run("scrub")
    node.mover.marks, node.buckets[OLD].reads = NO_MARKS, []

    await node.mover.find_sparse_packs()
    places = await node.move()

    assert [key for key, place in zip(KEYS, places, strict=True) if place == lost] == stay
    assert [each for each, _ in node.buckets[OLD].reads].count(name) == (3 if harm == "damaged" else 2)
    assert await node.read(b"d") == value_of(b"d")
    await node.mover.find_sparse_packs()
    monkeypatch.setattr(node.mover, "_pause", offload._Pause())
    assert not node.mover.is_due


async def test_garbage_that_blocks_holds_up_no_other(node: Node) -> None:
    blocked, other = node.upload(b"x"), node.upload(b"y")
    for key in (b"x", b"y"):
        node.delete(key)
    node.buckets[OLD].blocked.add(node.objects(OLD).part_name(blocked, 0))
    node.objects(OLD).write(forgotten := node.upload(b"z"), b"late")
    node.delete(b"z", forget=True)
    node.buckets[OLD].blocked.add(node.objects(OLD).part_name(forgotten, 0))
    node.now_s += garbage.GRACE_MS // 1000 + 1

    await node.collector.collect()

    assert node.numbers_in(OLD) == [blocked, forgotten]
    assert [node.machine.objects.get(each) is None for each in (blocked, other)] == [False, True]


@pytest.mark.parametrize("cause", ["memory is low", "the quota is nearly full"])
async def test_values_wait_for_the_mirror_until_memory_is_nearly_full(tmp_path: Path, cause: str) -> None:
    node = Node(tmp_path, mirror=MIRROR)
    node.forget_history()
    node.buckets[MIRROR].reachable = False
    with pytest.raises(StoreUnavailable):
        await node.move()
    assert (node.mover.is_due, node.mover.is_exhausted, any(await node.move())) == (False, True, False)
    assert node.machine.objects.count == 0

    node.memory_is_low = cause == "memory is low"
    node.mover.marks = PRESSED if node.memory_is_low else URGENT
    assert (all(await node.move()), node.values.mirror.unmirrored_bytes) == (True, 4 * SIZE)

    node.buckets[MIRROR].heal()
    await node.run("mirror")
    node.apply(Put(b"e", value_of(b"e")))
    node.forget_history()
    assert sorted(set(await node.move())) == node.numbers_in(MIRROR)
    assert node.values.mirror.unmirrored_bytes == 0


@pytest.mark.parametrize(("reason", "garbage_bytes"), [("timed_out", 4 * SIZE), ("full", 0)])
async def test_a_pack_that_does_not_reach_the_mirror_is_abandoned(
    tmp_path: Path, reason: str, garbage_bytes: int
) -> None:
    def fail(_: str) -> None:
        raise StoreUnavailable("it fails", reason=reason)

    node = Node(tmp_path, mirror=MIRROR)
    node.forget_history()
    node.buckets[MIRROR].before_write = fail

    with pytest.raises(StoreUnavailable, match="it fails"):
        await node.move()
    assert [(each.state, each.size) for each in node.machine.objects.scan()] == [("retired", garbage_bytes)]
    assert bool(node.numbers_in(OLD)) == bool(garbage_bytes)


async def test_the_mover_fails_until_the_store_takes_its_pack(node: Node, monkeypatch) -> None:
    def fail(_: str) -> None:
        raise StoreUnavailable("it is full", reason="full")

    node.forget_history()
    with monkeypatch.context() as patch:
        patch.setattr(node.buckets[OLD], "before_write", fail)
        for _ in range(3):
            with pytest.raises(StoreUnavailable, match="it is full"):
                await node.move()
    assert None not in await node.move()


def test_object_numbers_jump_to_the_time_and_never_repeat(node: Node) -> None:
    def reserve(unix_ms: int, nonce: int) -> int:
        return node.apply(ReserveUniqueObject(7, 1000, unix_ms=unix_ms, nonce=nonce)).object

    first = (5 << NONCE_BITS) + 3
    assert [reserve(5, 3), reserve(5, 0), reserve(1, 2 + (1 << NONCE_BITS))] == [first, first + 1, first + 4]
    assert reserve(1 << 63, 0) < 1 << 56
    reserved = node.machine.objects.get(first)
    assert (reserved.size, reserved.time_ms) == (7, node.log_time_ms() + 1000)


async def test_garbage_goes_after_the_grace_period_in_batches(node: Node, monkeypatch, caplog) -> None:
    monkeypatch.setattr(garbage, "OBJECTS_AT_ONCE", 2)
    numbers = [node.upload(key, b"12345") for key in KEYS]
    for key in KEYS[:3]:
        node.apply(Delete(key))
    node.forget_history()

    await node.collector.collect()
    assert [each.state for each in node.machine.objects.scan()] == ["retired"] * 3 + ["live"]
    node.now_s += GRACE_MS // 1000 - 1
    await node.collector.collect()
    assert node.numbers_in(OLD) == numbers
    node.now_s += 1
    await node.collector.collect()
    assert (node.numbers_in(OLD), node.machine.objects.count) == (numbers[3:], 1)
    assert caplog.messages == ["garbage_collected objects=2 bytes=10", "garbage_collected objects=1 bytes=5"]


@pytest.mark.parametrize("is_pinned", [False, True])
async def test_a_full_store_gives_up_expired_values_unless_they_are_pinned(
    node: Node, is_pinned: bool
) -> None:
    number = node.upload(b"a")
    first_index = node.machine.applied_index
    node.delete(b"a")
    retired = node.machine.objects.get(number)
    node.now_s += GRACE_MS // 1000
    pinned = (first_index,) if is_pinned else (first_index - 1, retired.retired_index)

    for expired_ms, is_kept in ((retired.time_ms, True), (retired.time_ms + 1, is_pinned)):
        node.restorable = Restorable(pinned=pinned, expired_ms=expired_ms)
        await node.collector.collect()
        assert node.numbers_in(OLD) == ([number] if is_kept else [])
    assert node.values.backup.released_index == (0 if is_pinned else retired.retired_index)


async def test_the_sweep_is_hourly_and_spares_what_a_former_mirror_has_kept(node: Node, caplog) -> None:
    inherited, orphan = node.upload(b"a"), node.upload(b"b")
    for key in (b"a", b"b"):
        node.delete(key, forget=True)
    save_move(node.store(OLD), CLUSTER, MoveRecord(inherited_below=orphan), None)

    await node.collector.collect()
    assert (node.numbers_in(OLD), caplog.messages) == ([inherited], ["garbage_collected orphaned_parts=1"])
    node.objects(OLD).write(orphan, b"late")
    for passed_s, expected in ((garbage.SWEEP_MS // 1000 - 1, [inherited, orphan]), (1, [inherited])):
        node.now_s += passed_s
        await node.collector.collect()
        assert node.numbers_in(OLD) == expected


async def test_a_late_part_of_the_very_first_object_is_swept(node: Node) -> None:
    node.upload(b"a")
    node.delete(b"a", forget=True)

    await node.collector.collect()
    assert node.numbers_in(OLD) == []


async def test_the_deletion_of_a_large_object_gets_time_for_each_part(node: Node, monkeypatch) -> None:
    timeouts_s, submit = [], node.values.background.submit

    def submit_and_note(job, timeout_s: float = CALL_S) -> asyncio.Future:
        timeouts_s.append(timeout_s)
        return submit(job, timeout_s=timeout_s)

    monkeypatch.setattr(node.values.background, "submit", submit_and_note)
    number = node.apply(ReserveObject(100 * PART_BYTES, 0)).object
    node.apply(RetireObjects((number,)))
    node.now_s += GRACE_MS // 1000
    await node.collector.collect()

    assert CALL_S + 100 * garbage.REMOVAL_S in timeouts_s


async def test_the_rest_grows_with_the_number_of_keys(node: Node, monkeypatch) -> None:
    monkeypatch.setattr(offload, "REST_S_MIN", 0)
    monkeypatch.setattr(offload, "REST_S_PER_KEY", 1 << 20)

    await node.move()
    assert not node.mover.is_due


async def test_each_member_renews_a_hold_of_its_own(node: Node) -> None:
    first, second = (garbage.Holds(name, lambda: node.machine, node._propose) for name in ("n1", "n2"))
    node.upload(b"a")
    with first.reading():
        oldest = node.machine.applied_index
        node.upload(b"b")
        with second.reading():
            node.delete(b"a")
            pauses_s = [await holds.renew() for holds in (first, second)]

    assert node.machine.objects.held_index(node.log_time_ms()) == oldest
    assert pauses_s == [30, 30]


async def test_values_stay_in_memory_if_the_pack_reads_back_differently(node: Node, monkeypatch) -> None:
    monkeypatch.setattr(objects.Copies, "read", lambda *_: b"an older pack")
    node.forget_history()

    with pytest.raises(StoreUnavailable, match="other bytes"):
        await node.move()

    assert node.machine.objects.live_bytes == 0


@pytest.mark.parametrize(
    ("is_full", "is_cold", "is_packed"), [(False, False, False), (True, True, False), (True, False, True)]
)
async def test_a_batch_skips_a_mirror_that_has_just_failed_only_to_free_memory(
    tmp_path: Path, is_full: bool, is_cold: bool, is_packed: bool
) -> None:
    node = Node(tmp_path, mirror=MIRROR)
    node.forget_history()
    if is_cold:
        await node.move()
    batch = await offload.Cursor(lambda: node.machine).gather(lambda _: True, offload.PACK_BYTES)
    node.values.mirror.is_failing, node.memory_is_low = True, is_full
    before = node.numbers_in(OLD)

    await node.mover._pack(batch)

    assert (node.numbers_in(OLD) != before) == is_packed
    assert node.values.mirror.unmirrored_bytes == is_packed * len(KEYS) * SIZE


async def test_nothing_is_packed_once_the_mode_has_changed(node: Node) -> None:
    node.forget_history()
    batch = await offload.Cursor(lambda: node.machine).gather(lambda _: True, offload.PACK_BYTES)
    node.apply(SetValueMode("draining"))

    await node.mover._pack(batch)

    assert node.numbers_in(OLD) == []


async def test_a_large_value_is_never_repacked_or_recalled(node: Node) -> None:
    number = node.apply(ReserveObject(5, 60_000)).object
    node.apply(PutReference.of_put(Put(b"large", b""), Reference(number, 0, 5, bytes(32), large=True)))
    node.values.lost = frozenset({number, number + 1})  # The table doesn't know the second one.

    await node.mover.find_sparse_packs()

    _, (found,), _ = node.machine.items.read(b"large", None, 1)
    assert (node.mover._sparse, node.mover._is_offloaded(found)) == (frozenset(), False)


@pytest.mark.parametrize("mode", ["on", "draining"])
async def test_only_draining_gives_up_the_history_for_a_value_in_a_pack(node: Node, mode: str) -> None:
    node.forget_history()
    node.upload(b"recent")
    node.apply(SetValueMode(mode))
    cursor = offload.Cursor(lambda: node.machine)

    await cursor.gather(lambda _: True, offload.PACK_BYTES)

    assert cursor.blocked_revision == (node.machine.revision if mode == "draining" else 0)
    if mode == "draining":
        assert await node.mover._end_draining(cursor), "the next round begins at once"
        assert node.machine.history.floor == node.machine.revision


def test_the_middle_of_the_history_is_found_across_its_segments() -> None:
    segments = [Mock(revisions=revisions) for revisions in ([1, 2], [3, 4, 5], [6])]

    assert offload._middle_revision(Mock(after=lambda _: segments)) == 4


@pytest.mark.parametrize("reason", ["io", "full"])
async def test_only_a_full_store_is_cleaned_up_at_once(reason: str) -> None:
    submit = AsyncMock(side_effect=[StoreUnavailable("the write failed", reason=reason), None])
    store, propose = Mock(background=Mock(submit=submit)), Mock()

    with pytest.raises(StoreUnavailable):
        await offload.write_and_commit(store, propose, 1, 5, [], is_mirrored=False)

    is_full = reason == "full"
    assert (type(propose.call_args.args[0]) is AbandonUpload, submit.call_count) == (is_full, 1 + is_full)


async def test_a_rest_ends_in_time_without_any_write(node: Node) -> None:
    node.mover._pause = offload._Pause(until=asyncio.get_running_loop().time(), until_bytes=1 << 60)

    assert node.mover.is_due


@pytest.mark.parametrize("is_mirror_down", [False, True])
async def test_without_pressure_only_a_sparse_pack_is_rewritten(
    node: Node, monkeypatch, is_mirror_down
) -> None:
    monkeypatch.setattr(offload, "PACK_VALUES_MAX", 1)
    node.forget_history()
    for _ in range(2):
        before = await node.move()
    node.mover._cursor, node.mover.marks = offload.Cursor(lambda: node.machine), NO_MARKS
    node.mover._sparse, node.values.mirror.is_failing = frozenset({before[1]}), is_mirror_down

    after = await node.move()
    assert (after[1] == before[1], node.mover._sparse == frozenset()) == (is_mirror_down, is_mirror_down)
    after = await node.move()
    assert (after[0], after[2:]) == (before[0], [None, None])


async def test_a_lost_pack_that_no_key_needs_is_not_rewritten(node: Node) -> None:
    node.forget_history()
    node.values.lost = frozenset(await node.move())
    for key in KEYS:
        node.apply(Delete(key))

    await node.mover.find_sparse_packs()

    assert node.mover._sparse == frozenset()


@pytest.mark.parametrize(
    ("moved_bytes", "memory_is_low", "goes_on"),
    [(0, False, False), (offload.PACK_BYTES, False, True), (0, True, True)],
)
async def test_the_next_round_begins_at_once_after_a_whole_pack_or_if_memory_is_low(
    node: Node, moved_bytes: int, memory_is_low: bool, goes_on: bool
) -> None:
    node.memory_is_low = memory_is_low

    assert await node.mover._end_packing(Mock(moved_bytes=moved_bytes, blocked_revision=2)) == goes_on


async def test_a_mover_that_has_moved_something_is_no_longer_exhausted(node: Node, monkeypatch) -> None:
    monkeypatch.setattr(offload, "PACK_VALUES_MAX", 1)
    node.forget_history()
    node.mover._found_nothing, node.mover._pause = True, offload._Pause(until_bytes=1 << 60)
    assert node.mover.is_exhausted

    await node.move()
    assert not node.mover.is_exhausted


async def test_draining_goes_on_after_a_recall_and_ends_with_the_history_of_the_packs(node: Node) -> None:
    node.forget_history()
    await node.move()
    node.apply(Delete(b"a"))
    node.apply(SetValueMode("draining"))
    cursor = node.mover._cursor
    asyncio.get_running_loop().call_soon(other_task := Mock())
    batch = await cursor.gather(node.mover._is_offloaded, offload.PACK_BYTES)
    assert other_task.called

    await node.mover._recall(offload.ValueBatch(batch.pairs[:1], value_bytes=SIZE))
    assert await node.mover._end_draining(cursor)
    node.mover._cursor = offload.Cursor(lambda: node.machine)
    await node.move()

    assert (node.machine.objects.mode, node.machine.history.floor) == ("off", node.machine.revision)


@pytest.mark.parametrize("limit", ["KEYS_AT_ONCE", "PACK_VALUES_MAX", "ENTRY_BYTES"])
async def test_every_key_returns_from_the_store_as_it_was_in_steps_of_one(node: Node, monkeypatch, limit):
    monkeypatch.setattr(offload, limit, 1)
    node.apply(GrantLease(600_000, 7))
    for key in (b"a", b"a\0", b"a\0\0"):
        node.apply(LeasedPut(key, value_of(key), "text/csv", lease=7))
    node.forget_history()
    items = node.machine.scan(b"", None, 99)
    steps = 1 if limit == "KEYS_AT_ONCE" else len(items) + 1

    for mode, is_cold in (("on", True), ("draining", False)):
        node.apply(SetValueMode(mode))
        for _ in range(steps):
            numbers = await node.move()
        assert [number is not None for number in numbers] == [is_cold] * len(items)

    assert node.machine.scan(b"", None, 99) == items
