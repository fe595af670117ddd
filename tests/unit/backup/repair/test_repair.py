"""Backups repair themselves, expire on time, and never claim more than they hold."""

from __future__ import annotations

from collections import Counter
from contextlib import nullcontext
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from raftkv.backup.comparison import compare
from raftkv.backup.expiry import agreed_retention
from raftkv.backup.expiry.agreed_retention import AgreedRetention
from raftkv.backup.expiry.pruning import prune
from raftkv.backup.expiry.retention import DEFAULT_RETENTION, Newest, Window, longest
from raftkv.backup.layout import stored_log
from raftkv.backup.layout.catalogue import Catalogue, with_lost
from raftkv.backup.layout.damage import Extent
from raftkv.backup.layout.ranges import object_name
from raftkv.backup.layout.snapshots import PublishedSnapshots
from raftkv.backup.reading.moments import NotRestorable
from raftkv.backup.reading.recovery import BackupHistory, Target
from raftkv.backup.repair.backups import StoredBackups
from raftkv.errors import StoreUnavailable
from raftkv.kv.operations import Delete, Put
from raftkv.node.drill import new_losses
from tests.unit.backup.repair.damage import offered, run_jobs, spoil, write_history
from tests.unit.backup.repair.passes import copy_backups, repair_backups, replica_of
from tests.unit.backup.tiered.damage import BadSectors
from tests.unit.backup_samples import CLUSTER, TERM, TIME_MS, Source, same_state
from tests.unit.leader import KEEP, MIRROR, OLD, Leader


@pytest.fixture(autouse=True)
def short_ranges(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stored_log, "SEAL_BYTES", 300)
    monkeypatch.setattr(stored_log, "SECTION_RANGES", 2)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["removed", "altered"])
@pytest.mark.parametrize(("url", "mirror"), [(OLD, None), (OLD, MIRROR), (MIRROR, MIRROR)])
async def test_any_one_object_is_repaired_or_replaced_within_one_scrub(
    tmp_path: Path, url, mirror, how
) -> None:
    kinds, names = Counter(), [""]
    while (number := kinds.total()) < len(names):
        leader = Leader(tmp_path / str(number), mirror=mirror)
        leader.takes_snapshots = True
        states = await write_history(leader)
        objects, store = leader.buckets[url].intact.objects, leader.store(url)
        names = sorted(objects)
        kinds[names[number].rpartition(".")[2]] += 1
        spoil(objects, names[number], how)

        leader.now_s += 100
        for _ in range(2):
            await run_jobs(leader)

        history, status = BackupHistory(store, CLUSTER), leader.values.backup.status()
        assert history.state(Target()).machine.state_hash == leader.machine.state_hash, names[number]
        for index in offered(store) & states.keys():
            assert history.state(Target(to_index=index)).machine.state_hash == states[index], names[number]
        assert offered(store) >= states.keys() or (status.lost and not mirror), names[number]
        assert (status.damage, status.error, history.catalogue.losses if mirror else ()) == ("", "", ()), (
            names[number]
        )
        assert not any(history.snapshots.verify(each.snapshot) for each in history.catalogue.intact)
    assert kinds.keys() >= {"store", "catalogue", "log", "range", "manifest", "0"}


async def test_an_alarm_names_the_loss_until_a_later_snapshot_is_in_the_store(tmp_path: Path) -> None:
    leader = Leader(tmp_path)
    await write_history(leader)
    objects = leader.buckets[OLD].intact.objects
    spoil(objects, max(name for name in objects if name.endswith(".range")), "altered")
    leader.now_s += 100
    await leader.run("scrub")

    assert leader.values.backup.status().damage.startswith(f"{OLD} has lost log entries 12 to 13, and")
    assert max(offered(leader.store(OLD))) == 11
    leader.take_snapshot()
    status = leader.values.backup.status()
    assert (status.damage, status.lost) == ("", ("log entries 12 to 13",))


@pytest.mark.parametrize("how", ["removed", "altered"])
def test_no_new_snapshot_shares_a_lost_chunk(tmp_path: Path, how: str) -> None:
    leader = Leader(tmp_path)
    snapshots = PublishedSnapshots(leader.store(OLD), CLUSTER)

    def back_up() -> str:
        leader.apply(Delete(b"absent"))
        return leader.take_snapshot()

    first, _, third, _ = (back_up() for _ in range(4))
    upload = snapshots.catalogue().snapshot(third)
    spoil(leader.buckets[OLD].intact.objects, upload.chunk_objects(next(upload.runs).first)[0], how)

    assert [snapshots.verify(back_up()) for _ in range(2)] == ["", ""]
    assert snapshots.catalogue().losses == (f"snapshot {first}", f"snapshot {third}")


def test_publishing_a_snapshot_again_replaces_a_damaged_one_and_keeps_its_pin(tmp_path: Path) -> None:
    source = Source(tmp_path)
    name = source.publish(10).id
    source.snapshots.pin(name, "audit")
    spoil(source.memory.objects, source.snapshots.catalogue().snapshot(name).chunk_objects(0)[0], "removed")

    again = source.snapshots.publish(source.local, name, term=TERM, publisher="n1")

    assert (source.snapshots.verify(name), again.pinned, source.bucket.read(again.pin_object)) == (
        "",
        "audit",
        b"audit",
    )


def test_nothing_is_pruned_for_a_snapshot_that_was_sound_only_earlier(tmp_path: Path) -> None:
    source = Source(tmp_path)
    source.archive(*range(3, 32))
    assert not source.snapshots.verify(source.publish(20).id)
    spoil(source.memory.objects, source.snapshots.catalogue().snapshots[0].chunk_objects(0)[0], "removed")

    prune(source.snapshots, Newest(1))

    assert same_state(source.recover().machine, source.machine(31))


@pytest.mark.parametrize("how", ["removed", "altered"])
@pytest.mark.parametrize("position", range(3))
def test_a_lost_range_hinders_neither_later_restores_nor_pruning(
    tmp_path: Path, position: int, how: str
) -> None:
    source = Source(tmp_path)
    source.archive(*range(3, 32))
    source.publish(25)
    names = [name for name in source.bucket.names("") if name.endswith(".range")]
    spoil(source.memory.objects, names[position], how)
    assert source.archived.enter_sections().log[0].sections
    assert same_state(source.recover().machine, source.machine(31))
    StoredBackups(source.store, CLUSTER).verify_state(24)
    assert len(source.snapshots.catalogue().lost) == 1

    prune(source.snapshots, Newest(1))

    assert sum(int(name.split(".")[1]) <= 26 for name in names if name in source.memory.objects) == 1
    assert (source.snapshots.catalogue().lost, offered(source.store)) == ((), set(range(25, 32)))


@pytest.mark.parametrize("how", ["removed", "altered"])
@pytest.mark.parametrize("lost", [10, 17, 24])
def test_the_times_before_a_lost_range_can_be_restored(tmp_path: Path, lost: int, how: str) -> None:
    source = Source(tmp_path)
    source.archive(9, 16, 23, 30, 31)
    source.archived.enter_sections()
    spoil(source.memory.objects, object_name(CLUSTER, lost), how)
    StoredBackups(source.store, CLUSTER).verify_state(31)

    for index in range(6, lost - 1):
        assert source.recover(to_time_ms=TIME_MS + index * 1000).machine.applied_index == index
    with pytest.raises(NotRestorable, match="falls into a gap"):
        source.recover(to_time_ms=TIME_MS + lost * 1000)


@pytest.mark.parametrize(
    ("term", "offset_ms", "is_certain"),
    [
        (TERM - 1, -3_600_000, True),
        (TERM + 1, 3_600_000, True),
        (TERM + 1, -5000, False),
        (TERM, 5000, False),
    ],
)
def test_only_a_clock_that_may_have_gone_back_widens_a_gap(
    tmp_path: Path, term, offset_ms, is_certain
) -> None:
    source, leaders = Source(tmp_path), sorted([(TERM, TIME_MS), (term, TIME_MS + offset_ms)])
    source.add(source.begin(20, source.archive(16)), 31, leaders=tuple(leaders))

    with nullcontext() if is_certain else pytest.raises(NotRestorable, match="clock was behind"):
        assert source.recover(to_time_ms=TIME_MS + 14_000).machine.applied_index == 14


def test_a_span_does_not_end_before_it_begins(tmp_path: Path) -> None:
    source = Source(tmp_path)
    source.archive(31, newest=source.begin(20))
    source.publish(31, TIME_MS / 1000 + 40)
    history = BackupHistory(source.store, CLUSTER)

    (span,) = history.offered

    assert span.begin.time_ms == span.end.time_ms == TIME_MS + 40_000


@pytest.mark.parametrize("comes_back", [False, True])
@pytest.mark.parametrize("gap", [Extent(2, 9), Extent(10, 16)])
def test_a_range_that_was_not_copied_is_named_until_it_is_repaired_or_expires(
    tmp_path: Path, gap, comes_back
) -> None:
    bucket = BadSectors("refused")
    source, target = Source(tmp_path / "old", bucket=bucket), Source(tmp_path / "new")
    source.archive(9, 16, 23, 31)
    source.publish(23)
    bucket.unreadable.add(object_name(CLUSTER, gap.first))
    mirror = replica_of(target.store)

    copy_backups(mirror, compare(source.store, target.store, CLUSTER, lambda: 31))

    assert mirror.backups.left_out(source.store) == (f"log entries {gap.first} to {gap.last}",)
    if comes_back:
        bucket.unreadable.clear()
        repair_backups(replica_of(target.store), [source.store])
        assert same_state(target.recover(to_index=20).machine, source.machine(20))
    else:
        prune(target.snapshots, Newest(1))
    assert target.snapshots.catalogue().lost == ()


@pytest.mark.parametrize("last", [b"11", b"92"])
def test_a_head_with_a_wrong_end_hides_no_later_range(tmp_path: Path, last: bytes) -> None:
    source, name = Source(tmp_path), object_name(CLUSTER, 10)
    source.archive(9, 16, 23, 30, 31)
    source.publish(23)
    source.memory.objects[name] = source.memory.objects[name].replace(b'"last":16', b'"last":' + last)
    assert source.archived.read(10) is None

    assert same_state(source.recover().machine, source.machine(31))
    prune(source.snapshots, Newest(1))
    assert [name for name in source.memory.objects if name.endswith(".range")] == [object_name(CLUSTER, 24)]


@pytest.mark.parametrize(("mirrored", "lost"), [(12, (Extent(10, 16),)), (16, ())])
def test_a_range_that_is_only_inaccessible_is_not_replaced_by_less(tmp_path: Path, mirrored, lost) -> None:
    bucket = BadSectors("refused")
    source, mirror = Source(tmp_path / "store", bucket=bucket), Source(tmp_path / "mirror")
    source.archive(9, 16, 31)
    mirror.archive(9, mirrored)
    bucket.unreadable.add(object_name(CLUSTER, 10))
    StoredBackups(source.store, CLUSTER).verify_state(31)

    repair_backups(replica_of(source.store), [mirror.store])

    bucket.unreadable.clear()
    assert same_state(source.recover().machine, source.machine(31))
    assert source.snapshots.catalogue().lost == lost


async def test_a_pinned_snapshot_keeps_its_values_while_it_is_unreadable(tmp_path: Path) -> None:
    leader = Leader(tmp_path, mirror=MIRROR)
    number, pinned = leader.upload(b"film"), leader.take_snapshot()
    await leader.run("mirror")
    snapshots = PublishedSnapshots(leader.store(MIRROR), CLUSTER)
    snapshots.pin(pinned, "audit")
    leader.delete(b"film", forget=True)

    async def pass_a_window() -> None:
        leader.apply(Put(b"other", b""))
        leader.take_snapshot()
        leader.now_s += 2 * KEEP.seconds
        leader.restart(OLD, MIRROR)
        await leader.run("mirror")

    await pass_a_window()
    leader.buckets[MIRROR].lost.add(snapshots.catalogue().snapshot(pinned).manifest_object)
    await pass_a_window()
    assert (snapshots.catalogue().losses, leader.numbers_in(MIRROR)) == (
        (f"pinned snapshot {pinned}",),
        [number],
    )

    snapshots.unpin(pinned)
    await pass_a_window()
    assert leader.numbers_in(MIRROR) == []


async def test_the_scrub_writes_nothing_to_a_mirror_with_another_history(tmp_path: Path) -> None:
    newer, older = Leader(tmp_path / "newer", mirror=MIRROR), Leader(tmp_path / "older")
    newer.upload(b"film", b"newer")
    await write_history(newer)
    older.upload(b"film", b"older")
    older.buckets[MIRROR] = mirror = newer.buckets[MIRROR]
    before = dict(mirror.intact.objects)

    older.restart(OLD, MIRROR)
    await run_jobs(older)

    assert "a different history" in older.maintenance.mirror_status().error
    assert mirror.intact.objects == before


@pytest.mark.parametrize("base", range(8, 28, 3))
def test_a_time_in_the_pruned_part_of_a_section_is_refused(tmp_path: Path, base: int) -> None:
    source = Source(tmp_path)
    source.archive(*range(3, 32))
    source.publish(base)
    source.archived.enter_sections()
    prune(source.snapshots, Newest(1))

    with pytest.raises(NotRestorable):
        source.recover(to_time_ms=TIME_MS + 1000 * base - 1)
    assert source.recover(to_time_ms=TIME_MS + 1000 * base).machine.applied_index == base


def test_a_store_that_stays_full_still_frees_its_log(tmp_path: Path, monkeypatch) -> None:
    def full(*_: object) -> None:
        raise StoreUnavailable("it is full", reason="full")

    source = Source(tmp_path)
    source.archive(*range(3, 32))
    for index in (10, 31):
        source.publish(index)
    monkeypatch.setattr(source.memory, "swap", full)

    with pytest.raises(StoreUnavailable, match="it is full"):
        prune(source.snapshots, Newest(1))

    assert not [name for name in source.memory.objects if name.endswith(".range")]
    assert same_state(source.recover().machine, source.machine(31))


async def test_a_deleted_key_leaves_both_stores_of_an_idle_cluster_with_the_window(tmp_path: Path) -> None:
    leader = Leader(tmp_path, mirror=MIRROR)
    secret = Target(to_revision=leader.apply(Put(b"password", b"secret")).revision)
    leader.apply(Delete(b"password"))
    await leader.run("mirror")
    leader.take_snapshot()
    await leader.run("mirror")
    for url in (OLD, MIRROR):
        assert BackupHistory(leader.store(url), CLUSTER).state(secret).machine.keys == 1

    leader.now_s += KEEP.seconds
    leader.back_up()
    await leader.run("mirror")

    for url in (OLD, MIRROR):
        history = BackupHistory(leader.store(url), CLUSTER)
        with pytest.raises(NotRestorable):
            history.state(secret)
        for target in (Target(), Target(to_time_ms=(leader.now_s - 500) * 1000)):
            assert history.state(target).machine.state_hash == leader.machine.state_hash


@pytest.mark.parametrize(
    ("own", "other", "agreed"),
    [
        (Window(5), Window(5), Window(5)),
        (Window(5), Window(9), Window(9)),
        (Window(5), DEFAULT_RETENTION, DEFAULT_RETENTION),
        (DEFAULT_RETENTION, Window(5), DEFAULT_RETENTION),
        (Newest(2), Newest(1), Newest(2)),
        (Newest(3), Window(5), Window(5, count=3)),
    ],
)
def test_the_longest_retention_of_the_present_members_applies(
    tmp_path: Path, monkeypatch, own, other, agreed
) -> None:
    monkeypatch.setattr(agreed_retention, "SETTLE_S", 0)
    leader, here = Leader(tmp_path, voters=("n1", "n2")), AgreedRetention(own)
    table, membership = leader.machine.objects, leader.membership
    for setting in (Window(1e9), other):  # The member is restarted with another setting.
        leader.apply(AgreedRetention(setting).announcement("n2", table))
    assert AgreedRetention(other).announcement("n2", table) is None

    here.update("n1", membership, table)
    assert (here.agreed, bool(here.mismatch())) == (agreed, own != other)
    here.update("n1", replace(membership, members=membership.members[:1]), table)
    assert (here.agreed, here.mismatch()) == (own, "")


async def test_the_mirror_applies_the_agreed_window_from_a_leaders_first_round(tmp_path: Path) -> None:
    leader = Leader(tmp_path, voters=("n1", "n2"), mirror=MIRROR)  # n2 has the default of a week.
    states = await write_history(leader)
    leader.now_s += 2 * KEEP.seconds
    leader.restart(OLD, MIRROR)

    await leader.run("mirror")

    assert offered(leader.store(MIRROR)) >= states.keys()


def test_a_window_and_a_count_keep_what_either_keeps(tmp_path: Path) -> None:
    source = Source(tmp_path)
    for index in (10, 15, 20, 25, 30):
        source.publish(index)

    for seconds, left in ((12, 4), (1, 3)):
        prune(source.snapshots, longest([Window(seconds), Newest(3)]))
        assert len(source.snapshots.catalogue().snapshots) == left


@given(st.lists(st.lists(st.integers(1, 20), min_size=4, max_size=4).map(sorted), max_size=6))
def test_the_record_of_lost_entries_equals_a_set(reports: list[list[int]]) -> None:
    catalogue, lost = Catalogue(cluster=CLUSTER), set()
    for low, first, last, high in reports:
        catalogue = with_lost(catalogue, Extent(low, high), [Extent(first, last)])
        lost = lost - set(range(low, high + 1)) | set(range(first, last + 1))

    assert [index for first, last in catalogue.lost for index in range(first, last + 1)] == sorted(lost)


async def test_entries_without_a_time_stay_for_a_whole_window_after_a_quiet_one(tmp_path: Path) -> None:
    leader = Leader(tmp_path, mirror=MIRROR)
    leader.now_s += 2 * KEEP.seconds
    elections = [leader.append_no_op() for _ in range(2)]
    leader.take_snapshot()

    for passed_s, is_kept in ((KEEP.seconds * 9 // 10, True), (KEEP.seconds, False)):
        leader.now_s += passed_s
        leader.restart(OLD, MIRROR)
        await run_jobs(leader)
        assert [elections[0] in offered(leader.store(url)) for url in (OLD, MIRROR)] == [is_kept] * 2


async def test_damage_in_a_full_store_is_reported_at_once_and_repaired_when_there_is_room(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> None:
        raise StoreUnavailable("it is full", reason="full")

    leader = Leader(tmp_path, mirror=MIRROR)
    await write_history(leader)
    bucket, snapshots = leader.buckets[OLD].intact, PublishedSnapshots(leader.store(OLD), CLUSTER)
    older, newest = snapshots.catalogue().snapshots
    for upload in (older, newest):
        spoil(bucket.objects, upload.chunk_objects(0)[0], "removed")
    leader.now_s += 100
    with monkeypatch.context() as patch:
        patch.setattr(bucket, "write", full)
        patch.setattr(bucket, "swap", full)
        await leader.run("scrub")
        assert (newest.snapshot in leader.values.backup.status().damage, snapshots.catalogue().losses) == (
            True,
            (),
        )

    leader.now_s += 100
    leader.back_up()
    await leader.run("scrub")
    assert (leader.values.backup.status().lost, snapshots.verify(older.snapshot)) == ((), "")


@pytest.mark.parametrize("mirror", [None, MIRROR])
async def test_damage_fails_one_drill_unless_it_was_repaired(tmp_path: Path, mirror: str | None) -> None:
    leader = Leader(tmp_path, mirror=mirror)
    await write_history(leader)
    store, is_reported = leader.store(OLD), []
    spoil(leader.buckets[OLD].intact.objects, object_name(CLUSTER, 2), "removed")

    for _ in range(2):
        last_drill_ms = store.now_ms()
        leader.now_s += 100
        await run_jobs(leader)
        is_reported.append("has lost log entries 2 to" in new_losses(store, CLUSTER, last_drill_ms))

    assert is_reported == [mirror is None, False]


async def test_one_finding_makes_the_leader_look_for_other_losses(tmp_path: Path) -> None:
    leader = Leader(tmp_path, scrub_interval_s=0)
    await write_history(leader)
    snapshots = PublishedSnapshots(leader.store(OLD), CLUSTER)
    newest = snapshots.catalogue().snapshots[-1]
    for name in (newest.manifest_object, object_name(CLUSTER, 2)):
        spoil(leader.buckets[OLD].intact.objects, name, "removed")
    await leader.run("scrub")
    assert snapshots.catalogue().losses == ()

    assert snapshots.verify(newest.snapshot)
    await leader.run("scrub")

    assert [extent.first for extent in snapshots.catalogue().lost] == [2]
