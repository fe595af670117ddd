"""The cache of cold values: what it keeps, how it groups and bounds its reads, and who reads through it."""

import asyncio
import hashlib
import random
from functools import partial

import pytest
from msgspec.structs import replace

from raftkv.backup.tiered import cache
from raftkv.backup.tiered.cache import (
    ENTRY_BYTES,
    GAP_BYTES_MAX,
    READ_BYTES_MAX,
    READS_AT_ONCE,
    Cache,
    when_read,
)
from raftkv.backup.tiered.resolver import Resolver, batches, blank
from raftkv.backup.tiered.status import CacheStatus, ValuesStatus, values_samples, values_status
from raftkv.errors import InternalErrorOnWrite, ResultUnavailable, StoreUnavailable
from raftkv.kv import record
from raftkv.kv.history.history import EXPIRED, Change
from raftkv.kv.operations import Delete
from raftkv.kv.operations.get import Got
from raftkv.model import Applied, Reference
from raftkv.system.clock import deadline_in
from tests.contract.garbage import assert_freed
from tests.support.waiting import HANG_S, until
from tests.unit.kv.stored_log import Log


def reference(number, offset=0, length=100):
    return Reference(number, offset, length, hashlib.sha256(b"%d %d" % (number, offset)).digest())


class Store:
    """Has every value, as zeros. While it is `paused`, reads wait for `resume`."""

    def __init__(self, values=1000):
        self.cache = Cache(self._submit, values * (100 + ENTRY_BYTES))
        self.reads = []
        self.paused = False
        self._waiting = []

    def _submit(self, job, part):
        future = asyncio.get_running_loop().create_future()
        self._waiting.append((future, job(self)))
        if not self.paused:
            self.resume()
        return future

    def read_values(self, references):
        self.reads.append(list(references))
        return [bytes(each.length) for each in references]

    def resume(self, error=None):
        self.paused = False
        while self._waiting:
            future, values = self._waiting.pop()
            future.set_exception(error) if error else future.set_result(values)

    async def fetch(self, *references, **options):
        values = await self.cache.fetch(references, deadline=deadline_in(HANG_S), **options)
        await asyncio.sleep(0)  # A finished read fills the cache in a callback.
        assert values == {each.digest: bytes(each.length) for each in references}

    def cached(self, *references):
        return [self.cache.get(each.digest) is not None for each in references]


async def test_the_least_recently_used_value_leaves_first():
    store, (first, second, third) = Store(values=2), map(reference, (1, 2, 3))
    for each in (first, second, first, third):
        await store.fetch(each)

    assert (store.cache.hits, store.cache.misses, store.cache.bytes) == (1, 3, store.cache.bytes_max)
    assert store.cached(first, second, third) == [True, False, True]


async def test_neither_a_scan_nor_an_oversized_value_evicts_the_working_set():
    store, used = Store(values=1), reference(1)
    await store.fetch(used)
    await store.fetch(reference(2), keep=False)
    await store.fetch(reference(3, length=101))

    assert store.cached(used, reference(2), reference(3)) == [True, False, False]


@pytest.mark.parametrize(
    ("second", "together"),
    [
        (reference(1, 1100), True),
        (reference(2, 1100), False),
        (reference(1, 1100 + GAP_BYTES_MAX), True),
        (reference(1, 1101 + GAP_BYTES_MAX), False),
        (reference(1, 1100, READ_BYTES_MAX - 100), True),
        (reference(1, 1100, READ_BYTES_MAX - 99), False),
    ],
)
async def test_values_share_a_read_if_they_are_close_and_small(second, together):
    store, first = Store(), reference(1, 1000)
    await store.fetch(second, first, first)

    assert store.reads == ([[first, second]] if together else [[first], [second]])
    assert store.cache.misses == 2


async def test_long_fetches_take_turns_and_do_not_delay_a_short_one():
    store, expected = Store(), (cache.LONG_FETCHES_MAX + 1) * READS_AT_ONCE
    store.paused = True
    lengths = [READS_AT_ONCE + 1] * (cache.LONG_FETCHES_MAX + 1) + [READS_AT_ONCE]
    wanted = [[reference(100 * fetch + n) for n in range(length)] for fetch, length in enumerate(lengths)]
    fetches = asyncio.gather(*(store.fetch(*references) for references in wanted))

    await until(lambda: len(store.reads) >= expected)
    assert (len(store.reads), store.reads[-1]) == (expected, wanted[-1][-1:])
    store.resume()
    await fetches


async def test_a_hung_store_has_a_bounded_number_of_values_waiting(monkeypatch):
    monkeypatch.setattr(cache, "PENDING_MAX", 2)
    store = Store()
    store.paused = True
    first, again, second, third = (store.cache.start_read(reference(number)) for number in (1, 1, 2, 3))

    assert (first is again, third, len(store.reads), store.cache.misses) == (True, None, 2, 3)
    with pytest.raises(StoreUnavailable, match="too many values") as raised:
        await store.fetch(reference(3))
    assert raised.value.reason == "overloaded"
    store.resume()
    await asyncio.wait([first, second])  # Unlike `gather`, this always lets their callbacks run first.
    await store.fetch(reference(3))
    assert store.cache.start_read(reference(1)) is None, "it is cached"


async def test_a_failed_read_is_reported_once_and_is_not_remembered():
    store, outcomes, error = Store(), [], StoreUnavailable("the store is down", reason="unreachable")
    store.paused = True
    read = store.cache.start_read(reference(1))
    when_read(read, outcomes.append, deadline_in(0))
    when_read(read, outcomes.append, deadline_in(HANG_S))
    await until(lambda: outcomes)
    store.resume(error)
    await until(lambda: len(outcomes) > 1)
    when_read(read, outcomes.append, deadline_in(0))

    assert [outcome.reason for outcome in outcomes] == ["timed_out", "unreachable", "unreachable"]
    await store.fetch(reference(1))


async def test_a_read_that_times_out_frees_its_request():
    read, outcomes = asyncio.get_running_loop().create_future(), []
    with assert_freed(b"the request"):
        when_read(read, partial(lambda _, outcome: outcomes.append(outcome), b"the request"), deadline_in(0))
        await until(lambda: outcomes)


COLD = record.with_reference(record.pack(1, 1, 1, "a/b", b""), reference(1))
RESULT = Applied(1, Got(record.item(b"key", COLD)))
RESOLVERS = {
    "records": lambda resolver, deadline: resolver.records([COLD], deadline),
    "changes": lambda resolver, deadline: resolver.changes(
        [Change(1, b"key", None, COLD)], deadline, previous=False
    ),
    "items": lambda resolver, deadline: resolver.items(RESULT.result, deadline),
    "ranks": lambda resolver, deadline: resolver.ranks([COLD], deadline),
}


@pytest.mark.parametrize("kind", RESOLVERS)
async def test_resolving_ends_at_the_deadline_and_only_a_sort_bypasses_the_cache(kind):
    store, resolve = Store(), RESOLVERS[kind]
    await resolve(Resolver(store.cache), deadline_in(HANG_S))
    await asyncio.sleep(0)
    assert store.cached(reference(1)) == [kind != "ranks"]

    store = Store()
    store.paused = True
    for resolver, reason in ((Resolver(store.cache), "timed_out"), (Resolver(), "no_store")):
        with pytest.raises(StoreUnavailable) as raised:
            await resolve(resolver, deadline_in(0))
        assert raised.value.reason == reason


@pytest.mark.parametrize(
    ("error", "reported"),
    [
        (None, tuple),
        (StoreUnavailable("down", reason="io"), ResultUnavailable),
        (KeyError(), InternalErrorOnWrite),
    ],
)
async def test_the_result_of_a_committed_write_is_always_reported(caplog, error, reported):
    store, outcomes = Store(), []
    store.paused = True
    Resolver(store.cache).committed_soon(RESULT, outcomes.append, deadline_in(HANG_S))
    await until(lambda: store.reads)
    store.resume(error)
    await until(lambda: outcomes)

    assert [type(outcome) for outcome in outcomes] == [reported]
    assert caplog.messages == (["internal_error resolving=Got"] if isinstance(error, KeyError) else [])


async def test_the_fast_path_takes_only_values_up_to_its_limit():
    resolver = Resolver(Store().cache)

    assert resolver.start_read(COLD, 99) is resolver.cached(COLD, 100) is None
    await resolver.start_read(COLD, 100)
    await asyncio.sleep(0)
    assert (resolver.cached(COLD, 99), record.value(resolver.cached(COLD, 100))) == (None, bytes(100))


async def test_status_and_metrics_have_each_figure_in_its_place():
    store, log = Store(), Log()
    log.cold(b"a", b"b", b"c")
    log(Delete(b"a"))
    for number in (1, 2, 1):
        await store.fetch(reference(number))
    cached, memory = 2 * (100 + ENTRY_BYTES), log.machine.bytes

    cache_status = CacheStatus(bytes=cached, bytes_max=store.cache.bytes_max, hits=1, misses=2)
    assert values_status(log.machine, store.cache) == ValuesStatus(
        True, "on", memory, 4000, 2000, 1, cache_status
    )
    assert values_status(log.machine, None).cache == CacheStatus(0, 0, 0, 0)
    samples = list(values_samples(log.machine, store.cache))
    assert {each.name: (each.value, each.counter) for each in samples} == {
        "values_memory_bytes": (memory, False),
        "values_store_bytes": (4000, False),
        "values_garbage_bytes": (2000, False),
        "values_objects": (1, False),
        "values_cache_bytes": (cached, False),
        "values_cache_hits": (1, True),
        "values_cache_misses": (2, True),
    }
    assert all(each.help and each.labels == {} for each in samples)


async def test_the_values_of_each_object_share_a_read_however_they_interleave():
    store, wanted = Store(), [reference(number, offset) for number in (1, 2) for offset in (0, 100)]
    await store.fetch(*wanted)

    assert store.reads == [wanted[:2], wanted[2:]]


def leased(value):
    return record.successor(record.pack(2, 3, 4, "text/csv", b""), 9, "text/csv", value, 7)


@pytest.mark.parametrize("is_large", [False, True])
async def test_every_way_of_resolving_replaces_only_a_cold_value_and_keeps_the_other_fields(is_large):
    resolver, deadline, whole = Resolver(Store().cache), deadline_in(HANG_S), leased(bytes(100))
    stored = record.with_reference(whole, replace(reference(1), large=is_large))
    expected = stored if is_large else whole
    item, expected_item = record.item(b"key", stored), record.item(b"key", expected)

    assert await resolver.records([stored, EXPIRED, whole], deadline) == [expected, EXPIRED, whole]
    assert await resolver.items([(Got(item),), item, 5], deadline) == [
        (Got(expected_item),),
        expected_item,
        5,
    ]
    applied = Applied(**dict.fromkeys(Applied.__struct_fields__, 1) | {"result": Got(item)})
    assert await resolver.committed(applied, deadline) == replace(applied, result=Got(expected_item))
    change = Change(*range(len(Change._fields)))._replace(old=stored, new=EXPIRED)
    assert await resolver.changes([change], deadline, previous=True) == [change._replace(old=expected)]
    assert await resolver.changes([change], deadline, previous=False) == [change]
    created = change._replace(old=None, new=stored)
    assert await resolver.changes([created], deadline, previous=True) == [created._replace(new=expected)]
    await asyncio.sleep(0)
    assert (resolver.cached(stored, 100), blank(stored), blank(whole)) == (expected, expected, whole)


@pytest.mark.parametrize("held_bytes", [1, 60, 1 << 20])
async def test_a_sort_in_several_passes_orders_as_the_whole_values_do(held_bytes, monkeypatch):
    for name, value in {"HELD_BYTES_MAX": held_bytes, "SORT_WIDTH_MIN": 2, "BATCH_BYTES": 200}.items():
        monkeypatch.setattr(f"raftkv.backup.tiered.resolver.{name}", value)
    rng = random.Random(1)
    values = [bytes(rng.choices(b"\0\0a", k=rng.randrange(7))) for _ in range(40)]
    cold = [record.with_reference(leased(b""), reference(size, length=size)) for size in (5, 2)]

    ranks = await Resolver(Store().cache).ranks([*map(leased, values), *cold], deadline_in(HANG_S))

    values += [bytes(5), bytes(2)]
    assert ranks == list(map(sorted(values).index, values))


def test_a_batch_counts_cold_values_as_if_they_were_resolved(monkeypatch):
    monkeypatch.setattr("raftkv.backup.tiered.resolver.BATCH_BYTES", 2000)
    cold = record.with_reference(leased(b""), reference(1, length=1000))

    assert list(batches([cold] * 5)) == [[cold, cold], [cold, cold], [cold]]
