"""At protocol level 1 a leader writes store format 1. `tests/releases` has the first release read it."""

from __future__ import annotations

from itertools import pairwise
from pathlib import Path

import pytest
from msgspec.structs import replace

from raftkv.backup.comparison import compare
from raftkv.backup.expiry.retention import Newest
from raftkv.backup.layout import ranges
from raftkv.backup.layout.catalogue import Catalogue, Chain
from raftkv.backup.layout.ranges import Clock
from raftkv.backup.layout.snapshots import PublishedSnapshots
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.layout.stored_log import Addition
from raftkv.backup.older import format_1
from raftkv.backup.older.format_1_log import MARK_RANGES, CompatibleLog
from raftkv.backup.restore.moments import NotRestorable
from raftkv.backup.restore.recovery import Target, recover
from raftkv.backup.shipping.registration import LEVEL_WAIT_S
from raftkv.errors import BadRequest, SnapshotDamaged
from tests.sim.bucket import MemoryBucket
from tests.unit.backup.layout.test_catalogue import make_snapshot
from tests.unit.backup.shipping.test_backup import Member
from tests.unit.backup_repair.passes import copy_backups, replica_of
from tests.unit.snapshot_samples import CLUSTER, publish, random_machine


@pytest.fixture
def member(tmp_path: Path) -> Member:
    created = Member(tmp_path, tmp_path / "local")
    created.level_1 = True
    return created


def test_nothing_newer_is_written_until_the_level_rises(member: Member) -> None:
    bucket = member.store.bucket
    member.pass_time(LEVEL_WAIT_S + 1)
    keys = [b"%03d" % number for number in range(MARK_RANGES + 2)]
    for key in keys:
        member.write(key)
        member.pass_time(1.2)

    assert member.remembered is None
    assert {ranges.decode_range(bucket.read(name)).head.format for name in bucket.names("")} == {1}
    (chain,) = format_1.chains(bucket.index_of_format_1(), CLUSTER)
    assert len(chain.marks) == 2
    assert member.restored() == keys

    member.level_1 = False
    member.write(b"after")
    member.pass_time(3)
    assert bucket.index_of_format_1() == format_1.CONVERTED
    assert member.restored() == [*keys, b"after"]
    bucket.remove([f"{CLUSTER}.log"])
    with pytest.raises(NotRestorable, match="the end of the log is unknown"):
        member.restored()


def test_point_in_time_restore_distinguishes_entries_within_a_range(member: Member) -> None:
    member.pass_time(LEVEL_WAIT_S + 1)
    times_ms = []
    for key in (b"a", b"b", b"c"):
        member.write(key)
        times_ms.append(int(member.now * 1000))
        member.now += 0.2
    member.pass_time(2)
    assert recover(member.store, Target(to_time_ms=times_ms[1] + 100)).machine.revision == 2


def test_a_new_cluster_whose_level_rises_immediately_never_writes_format_1(member: Member) -> None:
    member.write(b"a")
    member.pass_time(LEVEL_WAIT_S / 2)
    member.level_1 = False
    member.pass_time(2)
    assert member.store.bucket.index_of_format_1() == {}
    assert member.restored() == [b"a"]


def test_snapshots_are_transferred_without_conversion(member: Member) -> None:
    format_1.create(member.store.bucket, CLUSTER)
    snapshots = PublishedSnapshots(member.store, CLUSTER)
    first, second = (publish(member.local, random_machine(1, keys)).id for keys in (5, 9))
    for manifest in (first, second):
        snapshots.publish(member.local, manifest, term=3, publisher="n1")
    snapshots.delete(first)

    assert set(member.store.bucket.index_of_format_1()) == {f"h/{CLUSTER}", f"s/{second}"}
    assert all(second in name for name in member.store.bucket.names(""))
    with pytest.raises(BadRequest, match="cannot be pinned"):
        snapshots.pin(second, "the first release would delete it")


@pytest.mark.parametrize("ranges_sent", [1, MARK_RANGES, MARK_RANGES + 3])
def test_a_new_leader_finds_the_end_of_the_log_and_continues_it(member: Member, ranges_sent: int) -> None:
    format_1.create(member.store.bucket, CLUSTER)

    def extended(log: CompatibleLog, newest: Newest, count: int) -> Newest:
        for _ in range(count):
            newest = log.add(newest, Addition([(1, b"\1")], (Clock(newest.last + 1, 0, 0),)))
        return newest

    first, second = (CompatibleLog(member.store, CLUSTER) for _ in range(2))
    first.begin(None, 1, 0)
    assert second.newest() is None
    sent = extended(first, first.begin(None, 1, 0), ranges_sent)
    found = second.newest()
    assert (found.last, found.range.head.previous, found.stated) == (
        1 + ranges_sent,
        sent.range.sha256,
        False,
    )
    assert second.add(found, Addition([], ())) == found

    last = extended(second, found, MARK_RANGES).last
    (chain,) = format_1.chains(member.store.bucket.index_of_format_1(), CLUSTER)
    assert max(after - before for before, after in pairwise((*chain.marks, last))) <= MARK_RANGES
    assert recover(member.store, Target()).machine.applied_index == last


def test_the_index_keeps_clusters_apart_and_detects_a_moved_entry() -> None:
    own = Catalogue(cluster=CLUSTER, term=3, publisher="n1", written_by_format=1).with_uploads(
        make_snapshot(1),
        replace(make_snapshot(2), state="uploading"),
        replace(make_snapshot(3), state="gone"),
    )
    other = Catalogue(cluster="0" * 32, written_by_format=1).with_uploads(make_snapshot(4))
    index = format_1.with_catalogue(format_1.with_catalogue({}, other), own)
    index = format_1.with_chain(index, format_1.MarkedChain(CLUSTER, 2, (2, 90)))

    assert format_1.catalogues(index) == {CLUSTER: replace(own, log=(Chain(2),)), other.cluster: other}
    with pytest.raises(SnapshotDamaged, match="'h/moved' doesn't match the checksum"):
        format_1.catalogues({"h/moved": index[f"h/{CLUSTER}"]})


def test_a_mirror_keeps_the_times_of_a_log_in_format_1(member: Member) -> None:
    member.pass_time(LEVEL_WAIT_S + 1)
    times_ms = []
    for key in (b"a", b"b", b"c"):
        member.write(key)
        times_ms.append(int(member.now * 1000))
        member.pass_time(0.5)
    member.level_1 = False
    member.pass_time(15)
    target = BackupStore(MemoryBucket())
    target.identify(CLUSTER, None)

    copy_backups(replica_of(target), compare(member.store, target, CLUSTER, lambda: 99))

    assert [recover(target, Target(to_time_ms=ms + 100)).machine.revision for ms in times_ms] == [1, 2, 3]


def test_a_snapshot_of_the_first_release_without_its_manifest_is_listed_as_damaged(member: Member) -> None:
    member.store.bucket.prepare()
    index = format_1.with_catalogue({}, Catalogue(cluster=CLUSTER).with_uploads(make_snapshot(1)))
    member.store.bucket.swap_format_1(index, {})

    assert [each.damage for each in member.store.catalogue(CLUSTER).snapshots] == ["its manifest is gone"]
    member.store.identify(CLUSTER, None)
    assert member.store.bucket.index_of_format_1() == format_1.CONVERTED
