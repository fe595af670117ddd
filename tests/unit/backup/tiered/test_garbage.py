"""What keeps the collector from deleting an object. `test_offload.py` has the way of ordinary garbage."""

from __future__ import annotations

import asyncio
from pathlib import Path
from unittest.mock import AsyncMock, Mock, call

import pytest

from raftkv.backup.expiry.pruning import release_values
from raftkv.backup.layout.catalogue import Catalogue
from raftkv.backup.layout.damage import Extent
from raftkv.backup.layout.markers import MoveRecord, save_move
from raftkv.backup.layout.snapshots import PublishedSnapshots
from raftkv.backup.tiered import garbage
from raftkv.backup.tiered.garbage import GRACE_MS, Collector, Holds, scan_objects
from raftkv.backup.tiered.inventory import BackupReferences, Inventory
from raftkv.errors import SnapshotDamaged, StoreUnavailable
from raftkv.kv.objects import ObjectTable, StoredObject
from raftkv.kv.operations import Delete
from raftkv.kv.operations.values import CondemnObjects, RetireObjects, TrimHistory
from raftkv.model import Item, Reference
from tests.unit.backup.tiered.offloading import Node
from tests.unit.backup_samples import upload_at
from tests.unit.leader import OLD
from tests.unit.snapshot_samples import CLUSTER


@pytest.fixture
def node(tmp_path: Path) -> Node:
    return Node(tmp_path)


def condemn(node: Node, key: bytes) -> int:
    number = node.machine.get(key).reference.object
    node.delete(key)
    node.apply(CondemnObjects((number,), 0))
    return number


@pytest.mark.parametrize("is_pinned", [False, True])
async def test_a_pin_that_is_newer_than_the_verdict_keeps_the_object(node: Node, is_pinned: bool) -> None:
    number = node.upload(b"key")
    snapshot = node.take_snapshot()
    condemn(node, b"key")
    if is_pinned:
        PublishedSnapshots(node.store(OLD), CLUSTER).pin(snapshot, "audit")

    await node.collector.collect()

    assert node.numbers_in(OLD) == [number] * is_pinned
    assert node.machine.objects.has_forgotten(number) != is_pinned


async def test_the_sweep_keeps_a_forgotten_object_while_a_pinned_snapshot_needs_it(node: Node) -> None:
    """A full store deletes the object before the snapshot is pinned, and a repair then copies it back."""
    needed, snapshots = node.upload(b"a"), PublishedSnapshots(node.store(OLD), CLUSTER)
    snapshot = node.take_snapshot()
    node.upload(b"b")
    for key in (b"a", b"b"):
        node.delete(key, forget=True)

    snapshots.pin(snapshot, "audit")
    await node.collector._sweep()
    assert node.numbers_in(OLD) == [needed]

    snapshots.unpin(snapshot)
    await node.collector._sweep()
    assert node.numbers_in(OLD) == []


@pytest.mark.parametrize("is_forgotten", [False, True])
async def test_nothing_is_deleted_in_another_store(node: Node, is_forgotten: bool) -> None:
    number = node.upload(b"key")
    node.delete(b"key", forget=True) if is_forgotten else condemn(node, b"key")
    node.buckets[OLD].remove(["store", f"{CLUSTER}.catalogue"])
    node.store(OLD).create("f" * 32)

    with pytest.raises(StoreUnavailable, match="another store"):
        await node.collector.collect()

    assert node.numbers_in(OLD) == [number]


async def test_nothing_is_deleted_or_written_in_a_store_with_another_history(node: Node) -> None:
    number = node.upload(b"key")
    condemn(node, b"key")
    node.backup = Mock(
        log_shipper=Mock(divergence=StoreUnavailable("it has diverged", reason="other_history"))
    )

    with pytest.raises(StoreUnavailable, match="diverged"):
        await node.collector.collect()
    with pytest.raises(StoreUnavailable, match="diverged"):
        await node.values.background.submit(node.values.check_identity)

    assert node.numbers_in(OLD) == [number]


async def test_an_object_that_was_forgotten_during_the_scan_is_left_to_the_sweep(node: Node) -> None:
    number = node.upload(b"key")
    node.delete(b"key", forget=True)

    await node.collector._delete([StoredObject(number, "condemned", 5)])

    assert node.numbers_in(OLD) == [number]


async def test_an_idle_collector_proposes_nothing_and_lists_no_store(node: Node, caplog) -> None:
    node.buckets[OLD].reads, before = [], node.machine.applied_index
    node.now_s += 10**6

    await node.collector.collect()

    assert (node.machine.applied_index, node.buckets[OLD].reads, caplog.messages) == (before, [], [])


async def test_other_tasks_run_between_two_batches_of_the_table(node: Node, monkeypatch) -> None:
    monkeypatch.setattr(garbage, "OBJECTS_AT_ONCE", 1)
    events, first, second = [], node.upload(b"x"), node.upload(b"y")
    asyncio.get_running_loop().call_soon(events.append, "other task")

    async for (each,) in scan_objects(lambda: node.machine):
        events.append(each.number)

    assert events == [first, "other task", second]


async def test_a_reader_needs_a_hold_only_from_a_later_retirement_to_its_end(node: Node) -> None:
    node.upload(b"key")
    holds = Holds("n1", lambda: node.machine, propose := AsyncMock())
    with holds.reading():
        with holds.reading():
            await holds.renew()
            assert propose.call_count == 0
            node.delete(b"key")
        assert await holds.renew() < GRACE_MS / 1000
        assert propose.call_count == 1

    await holds.renew()
    assert propose.call_count == 1


def test_only_a_reserved_number_that_the_table_lacks_is_forgotten() -> None:
    inventory = Inventory(sizes={1: 5}, optional={2}, next_number=4)

    assert list(filter(inventory.has_forgotten, range(1, 6))) == [3]


def table_of(*objects: StoredObject) -> Mock:
    return Mock(ObjectTable, scan=lambda: objects, next_number=9)


def test_a_damaged_base_keeps_every_object_until_it_is_repaired() -> None:
    snapshots = Mock(**{"object_table.side_effect": [SnapshotDamaged("rotten"), table_of()]})
    backed_up = BackupReferences(snapshots)

    def unneeded(damage: str) -> list[int]:
        catalogue = Catalogue(cluster=CLUSTER, uploads=(upload_at(5, damage=damage),), values_floor=5)
        return backed_up.unneeded([1], catalogue)

    assert [unneeded("rotten"), unneeded("rotten"), unneeded(""), unneeded("")] == [[], [], [1], [1]]
    assert (snapshots.object_table.call_count, snapshots.verify.called) == (2, False)


@pytest.mark.parametrize("table", [SnapshotDamaged("rotten"), table_of(StoredObject(1, "live", 5, live=5))])
@pytest.mark.parametrize(("pinned", "swept"), [("audit", []), ("", [1])])
def test_a_damaged_snapshot_keeps_its_objects_while_it_is_pinned(table, pinned: str, swept) -> None:
    backed_up = BackupReferences(Mock(**{"object_table.side_effect": [table]}))
    catalogue = Catalogue(cluster=CLUSTER, uploads=(upload_at(5, pinned=pinned, damage="rotten"),))

    assert backed_up.unpinned([1], catalogue) == swept


def test_a_table_that_fails_for_a_moment_is_not_taken_for_damaged() -> None:
    error = StoreUnavailable("no response", reason="timed_out")
    snapshots = Mock(
        **{"object_table.side_effect": [error, error, table_of()], "verify.side_effect": ["", "rotten"]}
    )
    backed_up = BackupReferences(snapshots)
    catalogue = Catalogue(cluster=CLUSTER, uploads=(upload_at(5, pinned="audit"),))

    with pytest.raises(StoreUnavailable):
        backed_up.unpinned([1], catalogue)
    assert [backed_up.unpinned([1], catalogue) for _ in range(2)] == [[], [1]]


def test_no_table_is_read_without_a_forgotten_object() -> None:
    catalogue = Catalogue(cluster=CLUSTER, uploads=(upload_at(5),), values_floor=5)

    assert BackupReferences(snapshots := Mock()).unneeded([], catalogue) == snapshots.method_calls == []


@pytest.mark.parametrize(
    ("table", "last_use"),
    [
        (table_of(), 4),
        (table_of(StoredObject(1, "live", 5, live=0)), 4),
        (table_of(StoredObject(1, "live", 5, live=5)), 9),
        (SnapshotDamaged("rotten"), 9),
    ],
)
def test_a_use_ends_before_a_snapshot_in_which_no_key_has_the_object(table, last_use: int) -> None:
    backed_up = BackupReferences(Mock(**{"object_table.side_effect": [table]}))

    assert (
        backed_up.last_use(1, Extent(2, 9), Catalogue(cluster=CLUSTER, uploads=(upload_at(5),))) == last_use
    )


@pytest.mark.parametrize(
    ("state", "live", "age_ms", "is_trimmed"),
    [("live", 0, 11, True), ("live", 0, 10, False), ("live", 5, 11, False), ("retired", 0, 11, False)],
)
async def test_only_an_expired_change_is_trimmed_and_only_for_an_object(
    state, live, age_ms, is_trimmed
) -> None:
    history = Mock(window=Mock(age_ms=10), after=lambda _: iter([Mock(times=[0], revisions=[7])]))
    collector = Collector(
        Mock(),
        lambda: Mock(history=history),
        propose := AsyncMock(),
        restorable=Mock(),
        log_time_ms=lambda: age_ms,
    )

    await collector._age_history([StoredObject(1, state, 5, live)])
    history.window = None
    await collector._age_history([StoredObject(1, state, 5, live)])

    assert propose.call_args_list == [call(TrimHistory(7))] * is_trimmed


@pytest.mark.parametrize(("unused", "due_ms", "retired"), [([1, 2], 0, [(2,)]), ([1], 0, [()]), ([1], 1, [])])
async def test_an_object_stays_while_a_retry_may_read_it(unused: list[int], due_ms: int, retired) -> None:
    outcome = Item(b"key", b"", "", 1, 1, 1, reference=Reference(1, 0, 5, bytes(32)))
    outcomes = Mock(due_ms=due_ms, results_with_references=lambda: ([each] for each in [outcome]))
    collector = Collector(
        Mock(),
        lambda: Mock(idempotency=outcomes),
        propose := AsyncMock(),
        restorable=Mock(),
        log_time_ms=lambda: 0,
    )
    asyncio.get_running_loop().call_soon(other_task := Mock())

    await collector._retire(unused)

    assert propose.call_args_list == [call(RetireObjects(numbers)) for numbers in retired]
    assert other_task.called


async def test_no_live_object_is_proposed_as_garbage(node: Node) -> None:
    node.upload(b"key")
    before = node.machine.applied_index

    await node.collector.collect()

    assert node.machine.applied_index == before


async def test_an_inherited_object_goes_once_no_backup_needs_it(node: Node, monkeypatch) -> None:
    monkeypatch.setattr(garbage, "OBJECTS_AT_ONCE", 1)
    number, store = node.upload(b"key"), node.store(OLD)
    node.delete(b"key", forget=True)
    node.take_snapshot()
    save_move(store, CLUSTER, MoveRecord(inherited_below=number + 1), None)
    asyncio.get_running_loop().call_soon(other_task := Mock())
    await node.collector._sweep()
    assert (node.numbers_in(OLD), other_task.called) == ([number], True)

    release_values(PublishedSnapshots(store, CLUSTER), node.machine.applied_index)
    await node.collector._sweep()

    assert node.numbers_in(OLD) == []


async def test_a_snapshot_whose_value_has_expired_is_no_longer_listed_as_restorable(node: Node) -> None:
    node.take_snapshot()
    number, needy = node.upload(b"key"), node.take_snapshot()
    node.apply(Delete(b"key"))
    node.take_snapshot()  # Only its history refers to the value.
    for command in (
        TrimHistory(node.machine.revision),
        RetireObjects((number,)),
        CondemnObjects((number,), 0),
    ):
        node.apply(command)

    await node.collector.collect()
    await node.run("scrub")

    assert [each.snapshot for each in node.store(OLD).catalogue(CLUSTER).lost_snapshots] == [needy]
