"""The scrub, the mirror, and the guard that keeps a cluster on a store that has its values."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from raftkv.backup import stored_log
from raftkv.backup.catalogue import Newest
from raftkv.backup.directory import DirectoryBucket
from raftkv.backup.mirror import BackupMirror
from raftkv.backup.recovery import Target, recover
from raftkv.backup.store import BackupStore
from raftkv.errors import SnapshotDamaged, StoreFenced, StoreUnavailable
from raftkv.values import scrub
from raftkv.values.mirror import Inventory, ValueMirror
from raftkv.values.objects import PART_BYTES, Objects
from raftkv.values.scrub import Scrub
from tests.sim.bucket import MemoryBucket
from tests.unit.backup_samples import Source, same_state
from tests.unit.snapshot_samples import CLUSTER

NOW_MS, WEEK_MS = 1_700_000_000_000, 7 * 86_400_000


def objects_with(sizes: dict[int, int]) -> Objects:
    objects = Objects(MemoryBucket(), CLUSTER)
    for number, size in sizes.items():
        objects.write(number, random.Random(number).randbytes(size))
    return objects


def damage(objects: Objects, number: int, part: int = 0) -> None:
    name = objects.part_name(number, part)
    data = bytearray(objects.bucket.read(name))
    data[20] ^= 1
    objects.bucket.write([(name, bytes(data))])


def test_the_scrub_reads_each_object_once_per_interval_and_evenly_across_leaders() -> None:
    sizes = dict.fromkeys(range(1, 701), 100)
    store = objects_with(sizes)
    assert Scrub(store, None).run(sizes, NOW_MS, WEEK_MS).bytes == 70_000, "everything is due in a new store"
    days = [Scrub(store, None).run(sizes, NOW_MS + day * WEEK_MS // 7, WEEK_MS).bytes for day in range(1, 8)]
    assert sum(days) == 70_000
    assert max(days) < 11_000


def test_a_long_scrub_continues_where_its_last_round_ended(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scrub, "ROUND_BYTES_MAX", 400)
    sizes = dict.fromkeys(range(1, 11), 100)
    store = objects_with(sizes)
    rounds = [Scrub(store, None).run(sizes, NOW_MS, WEEK_MS) for _ in range(3)]
    assert [(report.bytes, report.behind) for report in rounds] == [(400, True), (400, True), (200, False)]


def test_damage_stays_known_until_the_object_is_repaired_or_unused() -> None:
    sizes = {1: 100, 2: 100, 3: 100}
    store = objects_with(sizes)
    damage(store, 1)
    store.remove(2, 100)
    assert sorted(Scrub(store, None).run(sizes, NOW_MS, WEEK_MS).damaged) == [1, 2]
    later = Scrub(store, None).run({1: 100, 3: 100}, NOW_MS + 1, WEEK_MS)
    assert later.damaged == (1,)
    assert store.part_name(1, 0) in later.lost[1]
    repaired = Scrub(store, objects_with(sizes)).run(sizes, NOW_MS + 2, WEEK_MS)
    assert (repaired.repaired, repaired.damaged) == ([1], ())


def test_a_reported_object_is_repaired_part_by_part_in_both_stores() -> None:
    sizes = {1: PART_BYTES + 100}
    store, mirror = objects_with(sizes), objects_with(sizes)
    damage(store, 1, part=0)
    damage(mirror, 1, part=1)
    assert Scrub(store, mirror).run(sizes, NOW_MS, 0).bytes == 0
    assert Scrub(store, None).report([1])
    assert Scrub(store, mirror).run(sizes, NOW_MS, 0).repaired == [1]
    for replica in (store, mirror):
        assert replica.read(1, 0, sizes[1]) == random.Random(1).randbytes(sizes[1])


def test_the_mirror_keeps_what_the_store_has_lost_and_removes_only_forgotten_objects() -> None:
    sizes = dict.fromkeys(range(1, 6), 100)
    store, mirror = objects_with(sizes), objects_with({9: 100})
    damage(store, 5)
    assert ValueMirror(store, mirror).copy(Inventory(sizes, set(), 6)) == [5]
    store.remove(1, 100)
    later, copier = Inventory({1: 100, 2: 100}, {3}, 6), ValueMirror(store, mirror)
    assert copier.copy(later) == []
    copier.prune(later)
    assert mirror.bucket.names("") == [mirror.part_name(number, 0) for number in (1, 2, 3, 9)]


# --- the mirror of the backups -----------------------------------------------------------------------------


def mirror_once(source: Source, target: BackupStore) -> None:
    mirror = BackupMirror(source.store, target, CLUSTER)
    point = mirror.read(source.store.identify(CLUSTER, None))
    catalogue = mirror.copy(point)
    mirror.publish(point, catalogue)
    mirror.prune(catalogue)


def backups_in(store: BackupStore) -> list[str]:
    return [name for name in store.bucket.names(CLUSTER) if not name.endswith(".mirror")]


@pytest.fixture
def source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Source:
    monkeypatch.setattr(stored_log, "SEAL_BYTES", 200)
    monkeypatch.setattr(stored_log, "SECTION_RANGES", 2)
    return Source(tmp_path)


def test_the_mirror_restores_every_moment_and_follows_retention(source: Source) -> None:
    target = BackupStore(MemoryBucket())
    newest = source.archive(*range(3, 16, 3))
    source.publish(10)
    mirror_once(source, target)
    source.archive(*range(18, 31, 3), 31, newest=newest)
    source.snapshots.pin(source.publish(25).id, "audit")
    mirror_once(source, target)
    for index in range(2, 32):
        assert same_state(recover(target, Target(to_index=index)).machine, source.machine(index))

    before = backups_in(target)
    source.archived.enter_sections()
    source.snapshots.prune(Newest(1))
    mirror_once(source, target)
    assert backups_in(target) == backups_in(source.store) != before
    assert same_state(recover(target, Target()).machine, source.machine(31))


def test_a_damaged_snapshot_does_not_replace_the_mirrors_intact_copy(source: Source) -> None:
    target = BackupStore(MemoryBucket())
    source.publish(10)
    mirror_once(source, target)
    source.publish(20)
    source.snapshots.prune(Newest(1))
    source.bucket.write([(source.snapshots.catalogue().snapshots[0].chunk_objects(0)[0], b"damaged")])
    with pytest.raises(SnapshotDamaged, match="can't be mirrored"):
        mirror_once(source, target)
    assert same_state(recover(target, Target()).machine, source.machine(10))


def test_a_deposed_leader_cannot_roll_the_mirror_back(source: Source) -> None:
    target = BackupStore(MemoryBucket())
    newest = source.archive(10)
    mirror_once(source, target)
    deposed = BackupMirror(source.store, target, CLUSTER)
    point = deposed.read(source.store.identify(CLUSTER, None))
    source.archive(20, newest=newest)
    mirror_once(source, target)
    with pytest.raises(StoreFenced):
        deposed.publish(point, deposed.copy(point))
    assert same_state(recover(target, Target()).machine, source.machine(20))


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


def test_a_cluster_with_values_moves_only_to_a_store_that_has_them(source: Source) -> None:
    source.archive(10)
    identity, other = source.store.identify(CLUSTER, None), BackupStore(MemoryBucket())
    other.identify(CLUSTER, None)
    with pytest.raises(StoreUnavailable, match="does not have this cluster's values"):
        other.check_has_values(CLUSTER, identity)
    mirror_once(source, other)
    other.check_has_values(CLUSTER, identity)
