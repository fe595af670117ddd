"""The mirror of the backups is a second copy: it follows the store, and outlives the store's losses."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from raftkv.backup.buckets.directory import DirectoryBucket
from raftkv.backup.comparison import StoreContents, compare
from raftkv.backup.expiry.pruning import prune, release_values
from raftkv.backup.expiry.restorable import raise_floor
from raftkv.backup.expiry.retention import Newest, Retention, Window
from raftkv.backup.layout import stored_log
from raftkv.backup.layout.lineage import Fork, automatic_fork
from raftkv.backup.layout.markers import (
    check_has_values,
    copy_mirror_identity,
    identify_mirror,
    mark_superseded,
)
from raftkv.backup.layout.ranges import object_name
from raftkv.backup.layout.snapshots import PublishedSnapshots
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.reading.recovery import BackupHistory, Target, recover
from raftkv.backup.repair.mirroring import has_expired
from raftkv.backup.tiered.inventory import BackupReferences
from raftkv.errors import StoreFenced, StoreUnavailable
from raftkv.kv.objects import StoredObject
from raftkv.model import Membership, StoreList
from raftkv.restore.restore_plan import RestorePlan
from tests.sim.bucket import MemoryBucket
from tests.unit.backup.repair.passes import copy_backups, replica_of
from tests.unit.backup_samples import TERM, TIME_MS, Source, log_time_ms, same_state
from tests.unit.snapshot_samples import CLUSTER, publish

LAST = 31
A_WEEK = Window(7 * 86_400)


@pytest.fixture
def source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Source:
    monkeypatch.setattr(stored_log, "SEAL_BYTES", 200)
    monkeypatch.setattr(stored_log, "SECTION_RANGES", 2)
    return Source(tmp_path)


@pytest.fixture
def target() -> BackupStore:
    return BackupStore(MemoryBucket("memory://mirror"))


def mirror_once(source: Source, target: BackupStore, keep: Retention = A_WEEK, applied: int = LAST) -> None:
    identify_mirror(source.store, StoreList(source.store.identify(CLUSTER, None)), target, CLUSTER)
    mirror, compared = replica_of(target), compare(source.store, target, CLUSTER, lambda: applied)
    copy_backups(mirror, compared)
    mirror.backups.prune(compared.origin.catalogue, keep, log_time_ms(LAST), has_values=True)


def check_restores(source: Source, target: BackupStore, indexes: range) -> None:
    for index in indexes:
        assert same_state(recover(target, Target(to_index=index)).machine, source.machine(index))


def pins(store: BackupStore) -> dict[int, str]:
    return {upload.index: upload.pinned for upload in store.catalogue(CLUSTER).snapshots}


def test_the_mirror_restores_every_moment_by_index_and_by_time(source: Source, target: BackupStore) -> None:
    newest = source.archive(*range(3, 16, 3))
    source.publish(10)
    mirror_once(source, target)
    source.archive(*range(18, 31, 3), 31, newest=newest)
    source.publish(25)
    mirror_once(source, target)

    check_restores(source, target, range(2, LAST + 1))
    times = [TIME_MS + log_time_ms(index) for index in range(6, LAST + 1)]
    assert list(map(BackupHistory(target, CLUSTER).index_at, times)) == list(range(6, LAST + 1))


@pytest.mark.parametrize("plan", ["automatic", "manual", "damaged"])
def test_the_mirror_knows_where_an_automatic_restore_has_come_from(
    source: Source, target: BackupStore, plan: str
) -> None:
    source.archive(3, 6)
    state, members = Target(cluster="old", to_index=9), Membership(CLUSTER, (), ())
    record = RestorePlan(members, state, state, "", is_automatic=plan == "automatic", source_as_of_ms=5)
    source.store.bucket.create(
        f"{CLUSTER}.restore", b"{" if plan == "damaged" else msgspec.json.encode(record)
    )
    for _ in range(2):
        mirror_once(source, target)
        assert automatic_fork(target, CLUSTER) == (Fork("old", 9, 5) if plan == "automatic" else None)
        assert (f"{CLUSTER}.restore" in target.bucket.names("")) == (plan == "automatic")
    check_restores(source, target, range(2, 7))


def test_only_the_mirrors_own_retention_deletes(source: Source, target: BackupStore) -> None:
    source.archive(*range(3, 31, 3), 31)
    for index in (10, 25):
        source.publish(index)
    mirror_once(source, target)
    source.archived.enter_sections()
    prune(source.snapshots, Newest(1))

    mirror_once(source, target)
    check_restores(source, target, range(2, LAST + 1))

    mirror_once(source, target, Window(5))
    assert (pins(target), target.catalogue(CLUSTER).values_floor) == ({25: ""}, 25)
    assert object_name(CLUSTER, 2) not in target.bucket.names("")
    check_restores(source, target, range(25, LAST + 1))


@pytest.mark.parametrize("journal_begins", [8, 15, 20])
def test_a_store_that_was_replaced_adds_to_the_mirror_and_erases_nothing(
    source: Source, target: BackupStore, tmp_path: Path, journal_begins: int
) -> None:
    source.archive(*range(3, 16, 3))
    source.snapshots.pin(source.publish(10).id, "audit")
    mirror_once(source, target)

    replaced = Source(tmp_path / "replaced")
    mirror_once(replaced, target)
    replaced.archive(22, 27, 31, newest=replaced.begin(journal_begins))
    replaced.publish(22)
    mirror_once(replaced, target)

    assert pins(target) == {10: "audit", 22: ""}
    check_restores(source, target, range(2, 16))
    check_restores(source, target, range(16 if journal_begins <= 15 else 22, LAST + 1))


def test_a_store_that_went_back_to_an_older_copy_leaves_no_gap_in_the_mirror(
    source: Source, target: BackupStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stored_log, "SECTION_RANGES", 100)
    mirror = replica_of(target)
    source.archive(6)
    mirror_once(source, target)
    older = source.memory.objects.copy()
    source.archive(*range(9, 22, 3), newest=source.archived.newest())
    copy_backups(mirror, compare(source.store, target, CLUSTER, lambda: LAST))

    source.memory.objects = older
    source.archive(
        LAST - 1, LAST, newest=source.archived.newest()
    )  # The leader cuts the log differently now.
    copy_backups(mirror, compare(source.store, target, CLUSTER, lambda: LAST))

    check_restores(source, target, range(2, LAST + 1))


def test_a_copied_pin_follows_the_store_and_the_mirrors_own_pin_stays(
    source: Source, target: BackupStore
) -> None:
    first, second, _ = (source.publish(index).id for index in (10, 20, 30))
    source.snapshots.pin(first, "audit")
    mirror_once(source, target)
    PublishedSnapshots(target, CLUSTER).pin(second, "mine")
    mirror_once(source, target)
    assert pins(target) == {10: "audit", 20: "mine", 30: ""}

    source.snapshots.unpin(first)
    mirror_once(source, target)
    prune(source.snapshots, Newest(1))
    mirror_once(source, target, Newest(1))
    assert pins(target) == {20: "mine", 30: ""}


def test_a_damaged_snapshot_or_range_blocks_nothing_else(source: Source, target: BackupStore) -> None:
    source.archive(*range(3, 31, 3), 31)
    for index in (12, 20):
        source.publish(index)
    for name in (object_name(CLUSTER, 2), source.snapshots.catalogue().snapshots[-1].chunk_objects(0)[0]):
        source.bucket.write([(name, b"damaged")])

    mirror_once(source, target)
    assert source.snapshots.catalogue().damaged_index == 20

    check_restores(source, target, range(12, LAST + 1))


def test_moments_whose_values_the_store_has_released_are_not_offered(
    source: Source, target: BackupStore
) -> None:
    source.archive(15, 31)
    source.publish(20)
    release_values(source.snapshots, 20)
    mirror_once(source, target)
    assert target.catalogue(CLUSTER).values_floor == 20


def test_a_deposed_leader_cannot_roll_the_mirror_back(source: Source, target: BackupStore) -> None:
    newest = source.archive(10)
    mirror_once(source, target)
    newest = source.archive(11, newest=newest)
    outdated = compare(source.store, target, CLUSTER, lambda: LAST)
    source.archive(20, newest=newest)
    mirror_once(source, target)
    with pytest.raises(StoreFenced):
        copy_backups(replica_of(target), outdated)
    assert same_state(recover(target, Target()).machine, source.machine(20))


@pytest.mark.parametrize("last", [8, 20])
def test_a_mirror_with_another_history_is_left_alone(source, target, tmp_path: Path, last: int) -> None:
    source.archive(10)
    mirror_once(source, target)
    before, other = dict(target.bucket.objects), Source(tmp_path / "other", seed=2)
    other.log[10] = other.log[11]  # It was written at another time.
    other.archive(last)
    other.publish(last)

    with pytest.raises(StoreUnavailable, match="a different history"):
        mirror_once(other, target, applied=last)
    assert target.bucket.objects == before


def test_an_idle_mirror_is_written_each_time_the_pause_has_doubled(
    source: Source, target: BackupStore
) -> None:
    newest, versions = source.archive(8, 9), set()
    for seconds in range(10, 300, 10):
        newest = source.add(newest, 9, as_of_ms=TIME_MS + log_time_ms(9) + seconds * 1000)
        mirror_once(source, target)
        versions.add(target.bucket.load(f"{CLUSTER}.log").version)
    assert len(versions) == 4


def test_a_mirror_has_expired_once_its_newest_moment_has_left_the_window(source, target) -> None:
    source.archive(20)
    source.publish(10)
    mirror_once(source, target)
    mirrored = StoreContents.read(target, CLUSTER)
    assert [has_expired(mirrored, Window(5), log_time_ms(index)) for index in (25, 26)] == [False, True]
    assert not has_expired(mirrored, Newest(1), log_time_ms(1_000))


def test_nothing_is_mirrored_to_an_empty_mount_point_or_into_the_store_itself(
    source: Source, tmp_path: Path
) -> None:
    source.archive(10)
    mount = tmp_path / "mount"
    mirror_once(source, BackupStore(DirectoryBucket(mount)))
    mount.rename(tmp_path / "unmounted")
    with pytest.raises(StoreUnavailable, match="is the right file system mounted"):
        mirror_once(source, BackupStore(DirectoryBucket(mount)))
    assert not mount.exists()
    with pytest.raises(StoreUnavailable, match="is the same store"):
        mirror_once(source, source.store)


def test_a_store_that_the_cluster_moves_to_remembers_the_mirror(source, target, tmp_path: Path) -> None:
    mount = tmp_path / "mount"
    mirror_once(source, BackupStore(DirectoryBucket(mount)))
    identity = target.identify(CLUSTER, None)
    copy_mirror_identity(source.store, target, CLUSTER)
    mount.rename(tmp_path / "unmounted")
    with pytest.raises(StoreUnavailable, match="is the right file system mounted"):
        identify_mirror(target, StoreList(identity), BackupStore(DirectoryBucket(mount)), CLUSTER)


def test_a_store_may_have_the_values_only_if_it_has_backups_of_the_cluster(source, target) -> None:
    source.archive(10)
    identity = source.store.identify(CLUSTER, None)
    target.identify(CLUSTER, None)
    with pytest.raises(StoreUnavailable, match="does not have this cluster's values"):
        check_has_values(target, CLUSTER, identity)
    mirror_once(source, target)
    check_has_values(target, CLUSTER, identity)


def test_a_restore_from_a_superseded_store_warns(source: Source) -> None:
    source.archive(10)
    mark_superseded(source.store, CLUSTER, "memory://new")
    reports: list[str] = []
    recover(source.store, Target(), reports.append)
    assert "WARNING: the cluster has moved to memory://new" in reports[0]


def test_snapshots_decide_which_forgotten_objects_are_still_needed(source: Source) -> None:
    for index, live in ((10, (1, 2)), (20, (2, 3)), (30, (5,))):
        machine = source.machine(index)
        machine.objects.reserve(0, 0, max(live) + 1)
        machine.objects.forget(machine.objects.get(max(live) + 1))
        for number in live:
            machine.objects.set(StoredObject(number, "live", 1))
        source.snapshots.publish(
            source.local, publish(source.local, machine, TERM).id, term=TERM, publisher="n1"
        )
    catalogue, forgotten = source.snapshots.catalogue(), range(1, 8)
    backed_up = BackupReferences(source.snapshots)

    assert backed_up.unneeded(forgotten, catalogue) == []
    assert backed_up.unneeded(forgotten, raise_floor(catalogue, 25)) == [4]
    without_first = replace(catalogue, uploads=catalogue.uploads[1:])
    assert backed_up.unneeded(forgotten, raise_floor(without_first, 25)) == [1, 4]
    pinned = catalogue.with_uploads(replace(catalogue.uploads[0], pinned="audit"))
    assert backed_up.unpinned(forgotten, pinned) == [3, 4, 5, 6, 7]
