"""The format of the objects that hold values, and the thread pools that read and write them."""

import asyncio
import hashlib
import random

import pytest

from raftkv.backup.buckets.encrypted import EncryptedBucket, UnencryptedBucket
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.tiered.objects import BLOCK_BYTES, PART_BYTES, Objects, parse_part_name
from raftkv.backup.tiered.store import READ_THREADS, ValueStore
from raftkv.errors import StoreUnavailable, ValueLost
from raftkv.model import Membership, Reference
from raftkv.storage.encryption import MAGIC
from tests.sim.bucket import MemoryBucket

CLUSTER = "c" * 32
DATA = MAGIC + random.Random(1).randbytes(PART_BYTES + 2 * BLOCK_BYTES)
BOUNDARIES = [0, 1, BLOCK_BYTES - 1, BLOCK_BYTES, BLOCK_BYTES + 1, PART_BYTES - 1, PART_BYTES, len(DATA) - 1]


@pytest.fixture
def raw():
    return MemoryBucket("file:///store")


@pytest.fixture(params=["plain", "encrypted"])
def objects(request, raw):
    bucket = UnencryptedBucket(raw) if request.param == "plain" else EncryptedBucket(raw, [bytes(32)])
    objects = Objects(bucket, CLUSTER)
    objects.write(7, DATA)
    return objects


def digest(data):
    return hashlib.sha256(data).digest()


def test_every_range_reads_back_across_block_and_part_boundaries(objects):
    for offset in BOUNDARIES:
        for length in (0, 1, 2, BLOCK_BYTES - 1, BLOCK_BYTES, BLOCK_BYTES + 2, 3 * BLOCK_BYTES):
            expected = DATA[offset : offset + length]
            assert objects.read(7, offset, len(expected)) == expected
            assert objects.read_values([Reference(7, offset, len(expected), digest(expected))]) == [expected]


def test_an_object_can_be_written_part_by_part_and_removed_without_a_listing(objects, raw):
    objects.write_part(8, 1, DATA[PART_BYTES:])
    objects.write_part(8, 0, DATA[:PART_BYTES])
    assert objects.read(8, 0, len(DATA)) == DATA
    objects.remove(8, 10 * PART_BYTES)
    assert [parse_part_name(name) for name in raw.names("")] == [(CLUSTER, 7, 0), (CLUSTER, 7, 1)]


@pytest.mark.parametrize("damage", ["flipped", "truncated", "emptied", "misplaced", "missing"])
def test_a_damaged_part_is_an_error_and_never_a_wrong_value(objects, raw, damage):
    name = objects.part_name(7, 1)
    stored = raw.read(name)
    if damage == "missing":
        raw.remove([name])
    else:
        changed = {
            "flipped": stored[:100] + bytes([stored[100] ^ 1]) + stored[101:],
            "truncated": stored[:500],
            "emptied": b"",
            "misplaced": raw.read(objects.part_name(7, 0)),
        }
        raw.write([(name, changed[damage])])
    for read in (
        lambda: objects.read(7, PART_BYTES, 1000),
        lambda: objects.read_values([Reference(7, PART_BYTES, 1000, digest(DATA[PART_BYTES:][:1000]))]),
        lambda: objects.read_part(7, 1, len(DATA)),
    ):
        with pytest.raises(ValueLost, match=name) as caught:
            read()
        assert caught.value.reason == ("missing" if damage == "missing" else "damaged")


def value_store(raw, run):
    store = BackupStore(raw)
    membership = Membership(CLUSTER, (), (), level=5, store=store.identify(CLUSTER, None))
    return ValueStore(store, run, lambda: membership)


def run_inline(thread, job, callback):
    try:
        result = job()
    except (ValueLost, StoreUnavailable) as error:
        result = error
    asyncio.get_running_loop().call_soon(callback, result)


async def test_a_store_that_is_not_mounted_is_unavailable_and_has_lost_nothing(raw):
    values = value_store(raw, run_inline)
    with pytest.raises(ValueLost):
        await values.reads.submit(lambda objects: objects.read(7, 0, 1))
    raw.remove(raw.names(""))
    with pytest.raises(StoreUnavailable, match="mounted"):
        await values.reads.submit(lambda objects: objects.read(7, 0, 1))


async def test_a_hung_store_takes_a_bounded_number_of_threads_and_expired_jobs_never_start(raw):
    started = []
    values = value_store(raw, lambda thread, job, callback: started.append(callback))
    jobs = [values.reads.submit(lambda objects: None, timeout_s=0) for _ in range(3 * READ_THREADS)]
    errors = await asyncio.gather(*jobs, return_exceptions=True)
    assert {error.reason for error in errors} == {"timed_out"}
    later = values.reads.submit(lambda objects: None)
    assert len(started) == READ_THREADS
    started[0](None)
    assert len(started) == READ_THREADS + 1
    started[-1]("result")
    assert await later == "result"


def test_a_listing_yields_only_the_clusters_own_parts():
    bucket = MemoryBucket()
    own, other = Objects(bucket, "a" * 32), Objects(bucket, "b" * 32)
    for owner, number, part in ((own, 26, 0), (own, 26, 10), (other, 26, 1), (other, 3, 0)):
        owner.write_part(number, part, b"value")

    assert own.parts_among([*bucket.names(""), "store"]) == own.list_parts() == {26: {0, 10}}
