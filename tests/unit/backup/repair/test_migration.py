"""A cluster moves to another store. `tests/sim/program/store_operator.py` does that under load and faults."""

from __future__ import annotations

from dataclasses import replace as replace_field
from pathlib import Path

import pytest
from msgspec.structs import replace

from cluster.commands.backups import status as backup_status
from raftkv.backup.layout.markers import Loss, MoveRecord, load_move, save_move, successor_of
from raftkv.backup.layout.snapshots import PublishedSnapshots
from raftkv.backup.reading.recovery import Target, recover
from raftkv.backup.reading.survey import read_survey
from raftkv.backup.repair import migration
from raftkv.backup.repair.maintenance import POLL_S
from raftkv.backup.status import MoveStatus
from raftkv.backup.tiered.objects import PART_BYTES, Objects
from raftkv.errors import StoreUnavailable
from raftkv.kv.operations import Delete, Put
from raftkv.kv.operations.values import NominateStore, ReserveObject
from raftkv.model import StoreList
from tests.unit.leader import MIRROR, NEW, OLD, Leader
from tests.unit.snapshot_samples import CLUSTER

WAITING = MoveStatus(store=OLD, wanted=NEW, needed=(), error="")
FINISHING = MoveStatus(store=NEW, wanted=NEW, needed=(OLD,), error="")


@pytest.fixture(autouse=True)
def no_polling(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(migration, "POLL_S", 0)


@pytest.fixture
def leader(tmp_path: Path) -> Leader:
    return Leader(tmp_path)


async def status_after_round(leader: Leader) -> MoveStatus | None:
    await leader.run("switch_store")
    return leader.maintenance.migration.status()


def record_in(leader: Leader, url: str) -> MoveRecord:
    return load_move(leader.store(url), CLUSTER)[0]


async def test_a_move_copies_values_and_backups_and_marks_the_old_store(leader: Leader, caplog) -> None:
    caplog.set_level("INFO", "raftkv.values")
    value, old = bytes(PART_BYTES + 1), leader.membership.store
    number, snapshot = leader.upload(b"a", value), leader.take_snapshot()
    assert await leader.run("switch_store") == POLL_S
    leader.restart(NEW)
    assert leader.maintenance.migration.status() == WAITING

    assert await status_after_round(leader) == FINISHING
    assert record_in(leader, NEW) == MoveRecord(
        previous=(old,), took_backups=True, inherited_below=number + 1
    )
    assert successor_of(leader.store(OLD), CLUSTER) is None
    assert await status_after_round(leader) is None

    assert record_in(leader, NEW).finished_ms
    assert (successor_of(leader.store(OLD), CLUSTER), record_in(leader, NEW).needed) == (NEW, ())
    assert leader.objects(NEW).read(number, 0, len(value)) == value
    restored = recover(leader.store(NEW), Target())
    assert (restored.snapshot.id, restored.machine.state_hash) == (snapshot, leader.machine.state_hash)
    assert caplog.messages == [
        f"store_adopted store={NEW} previous={OLD}",
        f"store_move_finished store={NEW} previous={OLD}",
    ]


async def test_pins_move_although_no_value_has_left_memory_yet(leader: Leader) -> None:
    PublishedSnapshots(leader.store(OLD), CLUSTER).pin(leader.take_snapshot(), "audit")
    leader.restart(NEW)
    await leader.run("switch_store")

    assert [each.pinned for each in leader.store(NEW).catalogue(CLUSTER).snapshots] == ["audit"]


async def test_a_move_names_a_restored_cluster_that_has_only_values_in_the_old_store(leader: Leader) -> None:
    restored = "b" * 32
    Objects(leader.buckets[OLD], restored).write(1, b"value")
    leader.restart(NEW)
    assert [await status_after_round(leader) for _ in range(2)] == [FINISHING, None]

    assert record_in(leader, NEW).left_behind == (restored,)


async def test_a_cluster_can_move_back(leader: Leader) -> None:
    numbers = []
    for here, there in ((OLD, NEW), (NEW, OLD)):
        numbers.append(leader.upload(here.encode(), url=here))
        leader.restart(there)
        assert await status_after_round(leader) == MoveStatus(there, there, (here,), "")
        assert await status_after_round(leader) is None

    assert leader.numbers_in(OLD) == numbers
    assert [successor_of(leader.store(url), CLUSTER) for url in (OLD, NEW)] == [None, OLD]


async def test_at_the_switch_the_new_store_has_what_was_backed_up_during_the_copy(leader: Leader) -> None:
    def restorable(url: str) -> int:
        return recover(leader.store(url), Target()).machine.revision

    def write_meanwhile(_name: str) -> None:
        leader.apply(Put(b"late", b""))
        leader.back_up()

    leader.upload(b"a")
    leader.take_snapshot()
    leader.restart(NEW)
    before = restorable(OLD)
    leader.buckets[NEW].before_write = write_meanwhile
    await leader.jobs["switch_store"]()  # After `run`, the leader's journal would have filled the gap.
    assert restorable(NEW) == restorable(OLD) > before


async def test_only_the_leader_moves_and_only_with_a_majority_of_the_voters(tmp_path: Path) -> None:
    leader = Leader(tmp_path, voters=("n1", "n2", "n3", "n4"))
    leader.upload(b"a")
    leader.restart(NEW)
    for member, url in (("n2", NEW), ("n3", MIRROR), ("removed", NEW)):
        leader.apply(NominateStore(member, url))
    assert await status_after_round(leader) == WAITING

    leader.apply(NominateStore("n4", NEW))
    leader.term = None
    assert await status_after_round(leader) == WAITING
    assert (leader.buckets[NEW].names(""), await leader.read(b"a")) == ([], b"value")
    leader.term = 2
    leader.back_up()
    await leader.run("switch_store")
    for member, store_id in (("n2", leader.store(NEW).id()), ("n4", "a directory of its own")):
        leader.apply(NominateStore(member, NEW, store_id))
    status = await status_after_round(leader)
    assert (status.store, status.error.startswith("n3 and n4 can't find the backup store")) == (OLD, True)

    leader.apply(NominateStore("n4", NEW, leader.store(NEW).id()))
    assert await status_after_round(leader) == FINISHING
    leader.term = None
    assert leader.maintenance.migration.status() is None


async def test_without_values_an_empty_store_is_a_fresh_start(leader: Leader) -> None:
    leader.machine.objects.table.delete(b"mode")
    leader.apply(Put(b"a", b""))
    first = leader.take_snapshot()
    leader.apply(Put(b"b", b""))
    second = leader.take_snapshot()
    leader.restart(NEW)

    assert [await status_after_round(leader) for _ in range(2)] == [FINISHING, None]
    assert [
        [each.snapshot for each in leader.store(url).catalogue(CLUSTER).snapshots] for url in (OLD, NEW)
    ] == [
        [first, second],
        [second],
    ]


@pytest.mark.parametrize("upload", ["finishes", "expires"])
async def test_a_move_waits_for_an_upload_that_began_before_it(leader: Leader, upload: str) -> None:
    early = leader.apply(ReserveObject(5, 60_000)).object
    leader.restart(NEW)
    assert [await status_after_round(leader) for _ in range(2)] == [FINISHING] * 2
    leader.apply(ReserveObject(5, 1 << 40))  # This one knows about the new store.

    if upload == "finishes":
        leader.upload(b"a", number=early, url=OLD)
        assert await leader.read(b"a") == b"value"
        await leader.run("scrub")
        assert leader.maintenance.scrub.status().lost == 0
    else:
        leader.now_s += 60
    assert await status_after_round(leader) is None
    assert leader.numbers_in(NEW) == ([early] if upload == "finishes" else [])


@pytest.mark.parametrize("leader_changes", [False, True])
async def test_a_new_store_that_is_lost_at_the_switch_is_filled_from_the_old_one(
    leader: Leader, leader_changes: bool
) -> None:
    early = leader.apply(ReserveObject(5, 60_000)).object
    leader.restart(NEW)
    assert await status_after_round(leader) == FINISHING
    leader.buckets[NEW].intact.objects.clear()
    leader.upload(b"a", number=early, url=OLD)
    leader.store(NEW).create(leader.membership.store.id)
    if leader_changes:
        leader.term = 2
        leader.restart(NEW)
    assert await leader.read(b"a") == b"value"

    assert (await status_after_round(leader), leader.numbers_in(NEW)) == (None, [early])


async def test_a_second_move_remembers_the_store_that_the_first_still_needed(leader: Leader) -> None:
    early = leader.apply(ReserveObject(5, 1 << 40)).object
    leader.restart(NEW)
    await leader.run("switch_store")
    leader.upload(b"a", number=early, url=OLD)
    leader.restart(MIRROR)

    assert await status_after_round(leader) == MoveStatus(MIRROR, MIRROR, (NEW, OLD), "")
    assert (leader.numbers_in(MIRROR), await status_after_round(leader)) == ([early], None)
    assert [successor_of(leader.store(url), CLUSTER) for url in (OLD, NEW)] == [MIRROR, MIRROR]


@pytest.mark.parametrize("flags", [(NEW, MIRROR), (MIRROR, None)], ids=["from the mirror", "to the mirror"])
async def test_the_mirror_stands_in_for_a_lost_store(tmp_path: Path, flags: tuple[str, str | None]) -> None:
    leader = Leader(tmp_path, mirror=MIRROR)
    number, target = leader.upload(b"a"), flags[0]
    await leader.run("mirror")
    leader.buckets[OLD].reachable = False
    leader.restart(*flags)

    assert await status_after_round(leader) == MoveStatus(target, target, (OLD,), "")
    assert (await status_after_round(leader), leader.numbers_in(target)) == (None, [number])
    assert successor_of(leader.store(MIRROR), CLUSTER) is None


@pytest.mark.parametrize("flags", [(NEW, MIRROR), (MIRROR, None)], ids=["from the copy", "to the copy"])
@pytest.mark.parametrize("is_complete", [True, False])
async def test_a_copy_that_has_only_values_so_far_stands_in_for_a_lost_store(
    leader: Leader, flags: tuple[str, str | None], is_complete: bool
) -> None:
    number, target = leader.upload(b"a"), flags[0]
    leader.store(MIRROR).identify(CLUSTER, None)
    leader.objects(MIRROR).write(number, b"value")
    if not is_complete:
        leader.upload(b"not copied")
    leader.buckets[OLD].reachable = False
    leader.restart(*flags)

    status = await status_after_round(leader)

    assert (status.store, leader.numbers_in(target)) == (target if is_complete else OLD, [number])
    assert ("raftkv backup accept-loss" in status.error) != is_complete


@pytest.mark.parametrize("copy", ["move", "mirror"])
async def test_a_pin_of_a_former_mirror_is_copied_with_the_values_that_the_cluster_has_forgotten(
    tmp_path: Path, copy: str
) -> None:
    leader = Leader(tmp_path, mirror=MIRROR)
    number, snapshot = leader.upload(b"a"), leader.take_snapshot()
    await leader.run("mirror")
    PublishedSnapshots(leader.store(MIRROR), CLUSTER).pin(snapshot, "only here")
    leader.delete(b"a", forget=True)
    leader.restart(MIRROR)
    assert [await status_after_round(leader) for _ in range(2)][-1] is None

    leader.restart(*((NEW,) if copy == "move" else (MIRROR, NEW)))
    await leader.run("switch_store" if copy == "move" else "mirror")

    assert [each.pinned for each in leader.store(NEW).catalogue(CLUSTER).snapshots] == ["only here"]
    assert leader.numbers_in(NEW) == [number]


async def test_a_cluster_does_not_leave_its_values_behind_and_says_why(leader: Leader) -> None:
    leader.upload(b"a")
    leader.buckets[OLD].reachable = False
    leader.restart(NEW, MIRROR)
    failing = leader.values.backup.status()
    assert leader.maintenance.explained(failing) == replace_field(failing, state="publishing", error="")

    status = await status_after_round(leader)

    assert status.error.startswith(f"{NEW} does not have this cluster's values")
    assert (status.store, f"They are in {OLD}:" in status.error) == (OLD, True)
    assert leader.maintenance.explained(failing) == replace_field(failing, error=status.error)
    idle = replace_field(failing, state="idle", error="")
    assert (leader.maintenance.explained(idle), leader.buckets[NEW].names("")) == (idle, [])


@pytest.mark.parametrize("remedy", ["accept", "delete", "bring back"])
async def test_a_missing_value_stops_the_move_until_it_is_dealt_with(
    leader: Leader, monkeypatch, remedy
) -> None:
    monkeypatch.setattr(migration, "KEYS_LISTED_MAX", 1)
    lost = leader.upload(b"b"), leader.upload(b"a")
    leader.upload(b"intact")
    leader.buckets[OLD].lost |= {leader.objects(OLD).part_name(number, 0) for number in lost}
    leader.restart(NEW)

    for _ in range(2):
        status = await status_after_round(leader)
        assert status.error.startswith(
            f"{NEW} is missing the values of 2 keys, and they can't be read from {OLD}."
        )
        assert status.error.endswith(f"raftkv backup accept-loss --from {NEW} --cluster {CLUSTER}")
    record, version = load_move(leader.store(NEW), CLUSTER)
    assert (status.store, record.loss) == (OLD, Loss(lost, (b"a",), 2))
    leader.apply(Put(b"meanwhile", b""))
    leader.back_up()
    assert leader.values.backup.archived() == leader.machine.applied_index

    if remedy == "accept":
        save_move(leader.store(NEW), CLUSTER, replace(record, accepted=lost), version)
    elif remedy == "delete":
        for key in (b"a", b"b"):
            leader.apply(Delete(key))
    else:
        leader.buckets[OLD].heal()
    assert await status_after_round(leader) == FINISHING
    assert record_in(leader, NEW).loss == Loss()
    assert (await status_after_round(leader), record_in(leader, NEW).accepted) == (None, ())
    recorded = {each.number for each in leader.store(NEW).catalogue(CLUSTER).damage}
    assert recorded == (set() if remedy == "bring back" else set(lost))


async def test_a_new_store_that_is_emptied_while_the_move_waits_is_filled_again(leader: Leader) -> None:
    numbers = [leader.upload(b"intact"), leader.upload(b"missing")]
    leader.buckets[OLD].lost.add(leader.objects(OLD).part_name(numbers[1], 0))
    leader.restart(NEW)
    assert "is missing the values of 1 keys" in (await status_after_round(leader)).error

    leader.buckets[NEW].intact.objects.clear()
    leader.buckets[OLD].heal()

    assert [await status_after_round(leader) for _ in range(2)] == [FINISHING, None]
    assert leader.numbers_in(NEW) == numbers


@pytest.mark.parametrize("kind", ["renamed", "a second path", "a copy"])
async def test_a_store_with_the_same_id_is_superseded_only_if_it_is_a_copy(leader: Leader, kind: str) -> None:
    leader.upload(b"a")
    leader.back_up()
    files, store_id = leader.buckets[OLD].intact.objects, leader.membership.store.id
    leader.buckets[NEW].intact.objects = files.copy() if kind == "a copy" else files
    leader.buckets[OLD].reachable = kind != "renamed"
    leader.restart(NEW)

    for _ in range(2):
        status = await status_after_round(leader)

    leader.buckets[OLD].heal()
    assert (status, leader.membership.store.url, leader.membership.store.id) == (None, NEW, store_id)
    assert successor_of(leader.store(OLD), CLUSTER) == (NEW if kind == "a copy" else None)
    assert record_in(leader, NEW).former_url == (OLD if kind == "a second path" else "")


async def test_a_node_that_has_the_store_only_under_another_url_needs_no_vote(tmp_path: Path) -> None:
    leader = Leader(tmp_path, voters=("n1", "n2", "n3"))
    leader.buckets[NEW].intact.objects = leader.buckets[OLD].intact.objects
    leader.restart(NEW)
    assert await status_after_round(leader) == WAITING

    leader.buckets[OLD].reachable = False
    await leader.run("switch_store")
    assert leader.membership.store.url == NEW


async def test_a_long_upload_postpones_the_switch_and_backups_go_on(leader: Leader, monkeypatch) -> None:
    leader.upload(b"a")
    leader.restart(NEW)
    with monkeypatch.context() as patch:
        patch.setattr(type(leader.values.backup), "is_idle", False)
        assert (await status_after_round(leader)).error == f"a backup to {OLD} is still running"
    leader.apply(Put(b"meanwhile", b""))
    leader.back_up()

    assert leader.values.backup.archived() == leader.machine.applied_index
    assert await status_after_round(leader) == FINISHING


def test_the_record_of_a_move_is_not_overwritten_blindly(leader: Leader) -> None:
    save_move(leader.store(NEW), CLUSTER, MoveRecord(accepted=(1,)), None)

    with pytest.raises(StoreUnavailable, match="has just changed") as raised:
        save_move(leader.store(NEW), CLUSTER, MoveRecord(), None)
    assert (raised.value.reason, record_in(leader, NEW).accepted) == ("contended", (1,))


@pytest.mark.parametrize("copying", ["values.", CLUSTER])
async def test_a_deposed_leader_stops_copying_and_does_not_switch(leader: Leader, copying: str) -> None:
    for key in (b"a", b"b"):
        leader.upload(key)
        leader.take_snapshot()
    leader.restart(NEW)
    written = []

    def depose(name: str) -> None:
        if name.startswith(copying):
            written.append(name)
            leader.term = None

    leader.buckets[NEW].before_write = depose

    assert (await status_after_round(leader), len(written)) == (WAITING, 1)


async def test_a_store_cannot_be_its_own_mirror(leader: Leader) -> None:
    leader.buckets[MIRROR].intact.objects = leader.buckets[OLD].intact.objects
    for flags, message in (
        ((NEW, OLD), "is the cluster's backup store"),
        ((OLD, MIRROR), "is the same store as"),
    ):
        leader.restart(*flags)
        with pytest.raises(StoreUnavailable, match=message) as raised:
            await leader.values.mirror.check(lambda: leader.machine.applied_index)
        assert raised.value.reason == "other_store"


async def test_without_a_source_a_move_switches_on_a_listing_but_finishes_only_after_reading(
    tmp_path: Path,
) -> None:
    leader = Leader(tmp_path, mirror=MIRROR)
    number = leader.upload(b"a")
    await leader.run("mirror")
    leader.buckets[OLD].reachable = False
    files, name = leader.buckets[MIRROR].intact.objects, leader.objects(MIRROR).part_name(number, 0)
    files[name] = files[name][:-1]
    leader.restart(MIRROR)

    assert (await status_after_round(leader)).store == MIRROR
    status = await status_after_round(leader)
    assert (status.needed, record_in(leader, MIRROR).loss.keys) == ((OLD,), (b"a",))
    assert "accept-loss" in status.error

    leader.buckets[OLD].heal()
    assert await status_after_round(leader) is None
    assert leader.objects(MIRROR).read(number, 0, 5) == b"value"


async def test_the_membership_lists_each_store_with_its_role(tmp_path: Path) -> None:
    leader, lists = Leader(tmp_path, mirror=MIRROR), []
    await leader.run("mirror")
    old, mirror = (leader.store(url).identify(CLUSTER, None) for url in (OLD, MIRROR))
    leader.restart(MIRROR, OLD)
    for job in ("scrub", "switch_store", "switch_store", "mirror"):
        await leader.run(job)
        lists.append(leader.membership.stores)

    assert lists == [
        StoreList(old, (mirror,)),
        StoreList(mirror, leaving=(old,)),
        StoreList(mirror),
        StoreList(mirror, (old,)),
    ]


@pytest.mark.parametrize("found", ["nothing", "a stranger's store", "the mirror"])
async def test_at_the_stores_own_url_only_a_copy_can_take_its_place(tmp_path: Path, found: str) -> None:
    leader = Leader(tmp_path, mirror=MIRROR)
    leader.upload(b"a")
    await leader.run("mirror")
    recorded = leader.membership.store.id
    if found == "a stranger's store":
        leader.store(NEW).identify("b" * 32, None)
    files = leader.buckets[MIRROR if found == "the mirror" else NEW].intact.objects
    leader.buckets[OLD].intact.objects, before = files, dict(files)
    leader.restart(OLD)
    for _ in range(3):
        await leader.run("switch_store")

    if found == "the mirror":
        assert (leader.membership.store.id, await leader.read(b"a")) == (leader.store(MIRROR).id(), b"value")
    else:
        assert (leader.membership.store.id, files) == (recorded, before)
    assert leader.maintenance.migration.status() is None


@pytest.mark.parametrize("is_known", [False, True])
@pytest.mark.parametrize("mirror", [None, MIRROR])
async def test_a_damaged_snapshot_moves_from_the_mirror_or_is_named(tmp_path: Path, mirror, is_known) -> None:
    leader = Leader(tmp_path, mirror=mirror)
    snapshots, pinned = PublishedSnapshots(leader.store(OLD), CLUSTER), leader.take_snapshot()
    snapshots.pin(pinned, "audit")
    leader.upload(b"a")
    leader.take_snapshot()
    if mirror:
        await leader.run("mirror")
    leader.buckets[OLD].lost.update(snapshots.catalogue().snapshot(pinned).objects())
    if is_known:
        assert snapshots.verify(pinned)
    leader.restart(NEW, mirror)

    assert [await status_after_round(leader) for _ in range(2)] == [FINISHING, None]

    record, pins = (
        record_in(leader, NEW),
        [each.pinned for each in leader.store(NEW).catalogue(CLUSTER).intact],
    )
    expected = (["audit", ""], True, ()) if mirror else ([""], False, (f"pinned snapshot {pinned}",))
    assert (pins, record.took_backups, record.unreadable) == expected


@pytest.mark.parametrize("kind", ["renamed", "an outdated copy", "the mirror", "empty"])
async def test_the_status_says_which_backups_a_store_has_of_an_unreachable_one(
    tmp_path, capsys, kind
) -> None:
    leader = Leader(tmp_path, mirror=NEW if kind == "the mirror" else None)
    leader.take_snapshot()
    if kind == "the mirror":
        await leader.run("mirror")
    elif kind != "empty":
        files = leader.buckets[OLD].intact.objects
        leader.buckets[NEW].intact.objects = files if kind == "renamed" else files.copy()
    leader.apply(Put(b"later", b""))
    leader.back_up()
    leader.compact()
    leader.buckets[OLD].reachable = False
    leader.restart(NEW)
    for _ in range(2):
        await leader.run("switch_store")

    document = backup_status._describe(leader.store(NEW), CLUSTER, read_survey(leader.store(NEW)))
    backup_status._print_summary(document, NEW)

    assert (document["moved_from"], document["move_took_backups"]) == ([OLD], kind == "renamed")
    assert ("were not copied" in capsys.readouterr().out) == (kind == "empty")
