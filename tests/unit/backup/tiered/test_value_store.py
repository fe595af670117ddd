"""What a node's access to the stores does before the cluster has formed, and when a store fails."""

from __future__ import annotations

import asyncio
import hashlib
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from raftkv.backup.buckets.timeouts import BLOCKED
from raftkv.backup.tiered import copying
from raftkv.backup.tiered.cache import ENTRY_BYTES, Cache
from raftkv.backup.tiered.pool import Pool
from raftkv.backup.tiered.resolver import Resolver, filled
from raftkv.backup.tiered.status import values_samples, values_status
from raftkv.backup.tiered.transfer import READS_IN_FLIGHT, SecondCopy, _discard, read_range, write_object
from raftkv.errors import NotReady, StoreUnavailable, ValueLost
from raftkv.kv.machine import Machine
from raftkv.model import Applied, Item, Reference, StoreIdentity
from raftkv.system.clock import deadline_in
from tests.unit.backup.tiered.offloading import SIZE, Node
from tests.unit.leader import MIRROR, OLD, Leader


@pytest.fixture
def leader(tmp_path: Path) -> Leader:
    return Leader(tmp_path)


async def test_no_store_is_used_before_the_cluster_has_formed(leader: Leader) -> None:
    leader.membership, mirror = None, leader.values.mirror

    assert (mirror.takes_uploads, mirror.named_only_by_others(leader.machine.objects)) == (False, {})
    with pytest.raises(NotReady):
        await leader.values.reads.submit(Mock())


def test_objects_need_a_recorded_store(leader: Leader) -> None:
    assert leader.values.ready

    leader.membership = replace(leader.membership, store=None)

    assert not leader.values.ready


def test_only_the_recorded_store_is_searched_while_the_cluster_has_no_other(leader: Leader) -> None:
    for membership in (leader.membership, replace(leader.membership, store=None)):
        assert list(leader.values._other_buckets(membership)) == []


@pytest.mark.parametrize("has_mirror", [False, True])
@pytest.mark.parametrize("is_listed", [False, True])
def test_uploads_go_to_a_mirror_that_both_the_node_and_the_cluster_name(
    leader, has_mirror, is_listed
) -> None:
    leader.restart(OLD, MIRROR if has_mirror else None)
    leader.membership = replace(leader.membership, copies=(StoreIdentity(MIRROR, "1"),) * is_listed)

    assert leader.values.mirror.takes_uploads == (has_mirror and is_listed)


async def test_no_pack_is_mirrored_into_the_clusters_own_store(leader: Leader) -> None:
    leader.restart(MIRROR, OLD)

    with pytest.raises(StoreUnavailable, match="is the cluster's backup store"):
        await leader.values.mirror.write_pack(1, b"pack")

    assert (leader.values.mirror.is_failing, leader.numbers_in(OLD)) == (True, [])
    leader.values.mirror.on_not_leading()
    assert not leader.values.mirror.is_failing


async def test_no_pack_is_written_to_a_mirror_that_is_not_mounted(leader: Leader) -> None:
    leader.restart(OLD, MIRROR)
    await leader.run("mirror")
    leader.buckets[MIRROR].objects.clear()

    with pytest.raises(StoreUnavailable, match="mounted"):
        await leader.values.mirror.write_pack(1, b"pack")

    assert leader.buckets[MIRROR].objects == {}


async def test_a_mirror_is_a_source_only_with_data_and_within_reach(leader: Leader) -> None:
    leader.restart(OLD, MIRROR)
    mirror, cluster = leader.values.mirror, leader.membership.cluster
    assert await mirror.as_source(cluster) is None
    await leader.run("mirror")
    assert (await mirror.as_source(cluster)).url == MIRROR
    leader.buckets[MIRROR].reachable = False
    assert await mirror.as_source(cluster) is None


@pytest.mark.parametrize(
    ("reason", "raised"),
    [("other_key", StoreUnavailable), (BLOCKED, StoreUnavailable), ("damaged", ValueLost)],
)
async def test_a_value_that_may_be_intact_is_not_reported_as_lost(leader: Leader, reason, raised) -> None:
    with pytest.raises(raised):
        await leader.values.reads.submit(Mock(side_effect=leader.objects(OLD).lost(1, 0, reason, "fails")))


async def test_a_missing_value_is_suspect_only_in_the_right_store(leader: Leader) -> None:
    number = leader.upload(b"key")
    objects = leader.buckets[OLD].objects
    leader.objects(OLD).remove(number, 5)
    mounted = objects.copy()
    objects.clear()
    with pytest.raises(StoreUnavailable, match="mounted"):
        await leader.read(b"key")
    assert leader.values.suspects == set()

    objects.update(mounted)
    with pytest.raises(ValueLost):
        await leader.read(b"key")
    assert leader.values.suspects == {number}


def test_a_cluster_that_never_had_values_reports_nothing_about_them(leader: Leader) -> None:
    assert (values_status(Machine(), None), list(values_samples(Machine(), None))) == (None, [])
    names = {each.name for each in values_samples(leader.machine, None)}
    assert {"values_objects", "values_cache_hits", "values_cache_misses"} <= names


async def test_a_job_that_ends_in_the_queue_never_starts_and_leaves_nothing_behind() -> None:
    pool = Pool("test", 1, run := Mock(), bind=lambda job: job)
    first, second, third, fourth = (pool.submit(name) for name in ("first", "second", "third", "fourth"))
    second.cancel()
    await asyncio.sleep(0)
    assert list(pool._queue) == [third, fourth]
    third.cancel()

    for result in range(2):
        run.call_args.args[2](result)

    assert [call.args[1] for call in run.call_args_list] == ["first", "fourth"]
    assert (await first, await fourth) == (0, 1)


async def test_the_writes_of_an_upload_that_has_ended_are_cancelled() -> None:
    write = asyncio.get_running_loop().create_future()
    values = Mock(**{"mirror.write_part.return_value": write})
    copy = SecondCopy(values, 1, left_s=1)
    copy.write(0, bytearray(1))

    copy.close()
    copy.write(1, bytearray(1))
    _discard([write])

    assert (write.cancelled(), values.mirror.write_part.call_count) == (True, 1)


async def test_a_large_value_beside_a_cold_one_stays_a_reference() -> None:
    async def fetch(references, **_: object) -> dict[bytes, bytes]:
        return {each.digest: b"value" for each in references}

    cold, large = (
        Item(b"key", b"", "", 1, 1, 1, reference=Reference(1, 0, 5, digest, large=digest == b"large"))
        for digest in (b"cold", b"large")
    )

    resolved = await Resolver(Mock(fetch=fetch)).items([cold, large], deadline_in(5))

    assert (resolved[0].value, resolved[1]) == (b"value", large)


async def test_a_result_that_is_cancelled_at_shutdown_is_dropped_quietly(caplog) -> None:
    resolver = Resolver()
    resolver.committed_soon(Mock(Applied), done := Mock(), deadline_in(5))
    (task,) = resolver._tasks

    task.cancel()
    await asyncio.wait([task])

    assert (done.called, resolver._tasks, caplog.messages) == (False, set(), [])


async def test_a_read_that_was_cancelled_caches_nothing_and_a_value_counts_once(caplog) -> None:
    read = asyncio.get_running_loop().create_future()
    cache = Cache(lambda *_: read, 1 << 20)
    cache.start_read(Reference(1, 0, 5, b"digest"))
    read.cancel()
    await asyncio.sleep(0)
    assert (cache.bytes, caplog.messages) == (0, [])

    for _ in range(2):
        cache._add(b"digest", b"value")
    assert cache.bytes == len(b"value") + ENTRY_BYTES


async def test_a_node_without_a_store_has_no_cold_value_at_hand(tmp_path: Path) -> None:
    node = Node(tmp_path)
    node.forget_history()
    await node.move()
    _, (found,), _ = node.machine.items.read(b"", None, 1)

    assert Resolver().cached(found, SIZE) is Resolver().start_read(found, SIZE) is None


@pytest.mark.parametrize("has_mirror", [False, True])
def test_only_a_node_without_a_mirror_misses_that_of_the_others(leader: Leader, has_mirror: bool) -> None:
    leader.restart(OLD, MIRROR if has_mirror else None)

    assert bool(leader.values.mirror.named_only_by_others(Mock(mirror=lambda _: MIRROR))) != has_mirror


@pytest.mark.parametrize(("content", "match"), [(b"ab--cd", True), (b"ab--cx", False), (b"xb--cd", False)])
def test_each_value_of_an_object_is_checked_across_pieces(monkeypatch, content: bytes, match: bool) -> None:
    monkeypatch.setattr(copying.record, "reference", lambda each: each)
    digests = copying.Digests(
        Reference(1, offset, 2, hashlib.sha256(value).digest()) for offset, value in ((0, b"ab"), (4, b"cd"))
    )

    for byte in content:
        digests.update(bytes([byte]))

    assert digests.match == match


def test_a_large_value_is_never_read_into_its_record(leader: Leader) -> None:
    leader.upload(b"key")
    _, (found,), _ = leader.machine.items.read(b"key", None, 1)

    assert Resolver(Mock()).start_read(found, 99) is None
    assert filled(found, {hashlib.sha256(b"value").digest(): b"value"}) == found


def test_a_store_that_was_found_is_not_looked_for_again(leader: Leader, monkeypatch) -> None:
    stores = leader.values.stores
    stores.read_own_id(leader.membership.cluster, leader.membership.store)
    monkeypatch.setattr(stores, "source", source := Mock())

    assert (list(leader.values._other_buckets(leader.membership)), source.called) == ([], False)


def test_another_history_is_an_error_and_an_undecided_one_only_stops_deletions(leader: Leader) -> None:
    leader.backup = Mock(log_shipper=Mock(is_confirmed=False, divergence=None))
    assert not leader.values.may_delete()

    leader.backup.log_shipper.divergence = StoreUnavailable("it has diverged", reason="other_history")
    with pytest.raises(StoreUnavailable, match="diverged"):
        leader.values.may_delete()


@pytest.mark.parametrize("direction", ["upload", "download"])
async def test_a_failed_transfer_cancels_its_other_requests(direction: str) -> None:
    async def parts():
        for _ in range(9):
            yield bytearray(1)

    failed, *others = jobs = [asyncio.get_running_loop().create_future() for _ in range(READS_IN_FLIGHT)]
    failed.set_exception(StoreUnavailable("no response", reason="timed_out"))
    pool, copy = Mock(**{"submit.side_effect": jobs}), Mock()
    if direction == "upload":
        transfer = write_object(pool, 1, parts(), copy)
    else:
        transfer = anext(read_range(pool, Reference(1, 0, 1 << 30, b""), range(1 << 29)))

    with pytest.raises(StoreUnavailable):
        await transfer

    assert (others[0].cancelled(), copy.close.called) == (True, direction == "upload")


async def test_an_upload_goes_on_without_a_mirror_that_has_failed_once() -> None:
    write = asyncio.get_running_loop().create_future()
    write.set_exception(StoreUnavailable("the mirror is full", reason="full"))
    values = Mock(**{"mirror.write_part.return_value": write})
    copy = SecondCopy(values, 1, left_s=1)

    for part in range(2):
        copy.write(part, bytearray(1))
        await copy.wait()

    assert values.mirror.write_part.call_count == 1
