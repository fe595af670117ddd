"""At protocol level 1 a leader writes store format 1. `tests/releases` has the first release read it."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftkv.backup import format_1, ranges
from raftkv.backup.backup import LEVEL_WAIT_S
from raftkv.backup.format_1_log import MARK_RANGES
from raftkv.backup.moments import NotRestorable
from raftkv.backup.recovery import Target, recover
from raftkv.backup.snapshots import PublishedSnapshots
from raftkv.errors import BadRequest
from tests.unit.snapshot_samples import CLUSTER, publish, random_machine
from tests.unit.test_backup import Member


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
    with pytest.raises(NotRestorable, match="where the log ends"):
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
    member.store.create_format_1(CLUSTER)
    snapshots = PublishedSnapshots(member.store, CLUSTER)
    first, second = (publish(member.local, random_machine(1, keys)).id for keys in (5, 9))
    for manifest in (first, second):
        snapshots.publish(member.local, manifest, term=3, publisher="n1")
    snapshots.delete(first)

    assert set(member.store.bucket.index_of_format_1()) == {f"h/{CLUSTER}", f"s/{second}"}
    assert all(second in name for name in member.store.bucket.names(""))
    with pytest.raises(BadRequest, match="cannot be pinned"):
        snapshots.pin(second, "the first release would delete it")
