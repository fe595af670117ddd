"""The client's cache: the age of its results, the requests that it sends, and read-your-writes."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import ExitStack

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.client import (
    Client,
    Delete,
    NotARaftkv,
    NotFound,
    OutcomeUnknown,
    Put,
    SyncClient,
    Value,
    asynchronous,
)
from raftkv.client.transport.cache import ENTRY_BYTES, Cache
from raftkv.config.limits import Limits
from tests.contract.conftest import Node, start_node
from tests.unit.fake_node import Drop, FakeNode, Reply, Request

MEGABYTE = 1 << 20


class Clock:
    """A manual clock, in seconds."""

    def __init__(self) -> None:
        self.now = 1000.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    virtual_clock = Clock()
    monkeypatch.setattr(asynchronous, "now_s", virtual_clock)
    return virtual_clock


@pytest.fixture
async def node() -> AsyncIterator[Node]:
    """The real HTTP layer over a real state machine."""
    started = await start_node(Limits())
    yield started
    await started.api.close()


def client_of(node: Node, **options: int) -> Client:
    return Client(f"http://127.0.0.1:{node.api.port}", cache_bytes_max=MEGABYTE, **options)


def responses_sent(node: Node) -> int:
    return sum(count for times in node.api.metrics.requests.values() for count in times.statuses.values())


def value(revision: int = 7, data: bytes = b"v") -> Reply:
    return Reply(200, data, {"ETag": f'"{revision}"', "Content-Type": "text/plain"})


# --- requests to a node ------------------------------------------------------------------------------------


async def test_cached_value_is_revalidated_without_transferring_it() -> None:
    async with (
        FakeNode(value(7), Reply(304, b"", {"ETag": '"7"'}), value(8, b"w")) as node,
        Client(node.url, cache_bytes_max=MEGABYTE) as client,
    ):
        assert await client.get("k") == await client.get("k") == Value(b"v", "text/plain", 7)
        assert (await client.get("k")).value == b"w"
        conditions = [request.headers.get("if-none-match") for request in node.requests]
        assert conditions == ['"0"', '"7"', '"7"']
        assert all("consistency" not in request.target for request in node.requests)


async def test_without_a_bound_a_read_is_linearizable_whatever_is_cached(node: Node) -> None:
    async with client_of(node) as client, client_of(node) as other:
        await other.put("k", b"1")
        assert (await client.get("k")).value == b"1"
        await other.put("k", b"2")
        assert (await client.get("k")).value == b"2"
        await other.delete("k")
        with pytest.raises(NotFound):
            await client.get("k")
        with pytest.raises(NotFound):
            await client.get("k", max_staleness_ms=60_000)


async def test_fresh_value_is_served_from_the_cache_with_its_age(node: Node, clock: Clock) -> None:
    async with client_of(node) as client, client_of(node) as other:
        await other.put("k", b"1")
        first = await client.get("k", max_staleness_ms=500)
        assert (first.value, first.age_ms) == (b"1", 0)
        await other.put("k", b"2")
        before = responses_sent(node)
        clock.now += 0.4
        old = await client.get("k", max_staleness_ms=500)
        assert (old.value, round(old.age_ms)) == (b"1", 400)
        assert responses_sent(node) == before
        clock.now += 0.2
        fresh = await client.get("k", max_staleness_ms=500)
        assert (fresh.value, fresh.age_ms) == (b"2", 0)
        clock.now += 0.4
        assert (await client.get("k", max_staleness_ms=500)).value == b"2"
        clock.now += 0.2
        confirmed = await client.get("k", max_staleness_ms=500)  # 304
        assert (confirmed.value, confirmed.age_ms) == (b"2", 0)


async def test_age_counts_from_the_request_not_the_response(clock: Clock) -> None:
    def respond_slowly(_: Request) -> Reply:
        clock.now += 3.0
        return value()

    async with (
        FakeNode(respond_slowly, value(9, b"w")) as node,
        Client(node.url, cache_bytes_max=MEGABYTE) as client,
    ):
        await client.get("k")
        assert (await client.get("k", max_staleness_ms=2_000)).value == b"w"
        assert len(node.requests) == 2


async def test_stale_reads_neither_fill_nor_use_the_cache(node: Node) -> None:
    async with client_of(node) as client, client_of(node) as other:
        await other.put("k", b"1")
        await client.get("k", stale=True)
        before = responses_sent(node)
        await client.get("k", max_staleness_ms=60_000)
        assert responses_sent(node) == before + 1
        await client.get("k", stale=True, max_staleness_ms=60_000)
        assert responses_sent(node) == before + 2


async def test_requested_revision_is_not_served_from_an_older_one(node: Node) -> None:
    async with client_of(node) as client, client_of(node) as other:
        first = await other.put("k", b"1")
        await client.get("k")
        second = await other.put("k", b"2")
        read = await client.get("k", min_revision=first.revision, max_staleness_ms=60_000)
        assert read.value == b"1"
        read = await client.get("k", min_revision=second.revision, max_staleness_ms=60_000)
        assert read.value == b"2"


async def test_unsolicited_304_is_not_a_value() -> None:
    async with FakeNode(Reply(304, b"")) as node, Client(node.url, cache_bytes_max=MEGABYTE) as client:
        with pytest.raises(NotARaftkv):
            await client.get("k")


async def test_without_a_cache_nothing_is_kept(node: Node) -> None:
    async with Client(f"http://127.0.0.1:{node.api.port}") as client:
        await client.put("k", b"1")
        before = responses_sent(node)
        for _ in range(2):
            read = await client.get("k", max_staleness_ms=60_000)
            assert (read.value, read.age_ms) == (b"1", 0)
        assert responses_sent(node) == before + 2


# --- own writes --------------------------------------------------------------------------------------------

WriteCall = Callable[[Client], Awaitable[object]]


async def batch(client: Client) -> None:
    await client.batch([{"op": "put", "key": "k", "value": "2"}], lambda result: None)


WRITES: dict[str, WriteCall] = {
    "put": lambda client: client.put("k", b"2"),
    "append": lambda client: client.append("k", b""),
    "incr": lambda client: client.incr("k"),
    "txn": lambda client: client.txn(success=[{"put": {"key": "k", "value": "2"}}]),
    "batch": batch,
}


@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES.keys())
async def test_own_writes_are_visible_immediately(node: Node, write: WriteCall) -> None:
    async with client_of(node) as client:
        await client.put("k", b"1")
        first = await client.get("k")
        await write(client)
        second = await client.get("k", max_staleness_ms=60_000)
        assert second.revision == first.revision + 1


@pytest.mark.parametrize("delete", [lambda c: c.delete("k"), lambda c: c.delete_prefix("k")])
async def test_own_deletes_are_visible_immediately(node: Node, delete: WriteCall) -> None:
    async with client_of(node) as client:
        await client.put("k", b"1")
        await client.get("k")
        await delete(client)
        with pytest.raises(NotFound):
            await client.get("k", max_staleness_ms=60_000)


async def test_write_with_unknown_outcome_invalidates_the_entry() -> None:
    async with (
        FakeNode(value(7), Drop(), value(8, b"w")) as node,
        Client(node.url, cache_bytes_max=MEGABYTE, idempotent=False) as client,
    ):
        await client.get("k")
        with pytest.raises(OutcomeUnknown):
            await client.put("k", b"w")
        assert (await client.get("k", max_staleness_ms=60_000)).value == b"w"


async def test_read_overtaken_by_a_write_is_not_cached(node: Node) -> None:
    """The read may have been served before the write, although its response arrived after the write's."""
    async with client_of(node) as client:
        await client.put("k", b"1")
        cache = client._requests.cache
        assert cache is not None
        with cache.reading("k") as read:
            await client.put("k", b"2")
            cache.keep(read, Value(b"1", "", 1))
        assert (await client.get("k", max_staleness_ms=60_000)).value == b"2"


async def test_write_invalidates_only_its_own_key(node: Node) -> None:
    async with client_of(node) as client:
        for key in ("a", "b"):
            await client.put(key, b"1")
            await client.get(key)
        await client.put("a", b"2")
        before = responses_sent(node)
        await client.get("b", max_staleness_ms=60_000)
        assert responses_sent(node) == before


# --- transactions of other clients -------------------------------------------------------------------------


@pytest.mark.parametrize("first", [Put("host", "new"), Put("added", "new"), Delete("host")], ids=str)
async def test_no_cached_value_is_older_than_a_transaction_that_was_seen(
    node: Node, first: Put | Delete
) -> None:
    async with client_of(node) as client, client_of(node) as other:
        await other.txn([], [Put("host", "old"), Put("port", "old")])
        for key in ("host", "port"):
            await client.get(key)
        await other.txn([], [first, Put("port", "new")])
        await client.get(first.key, None)
        assert (await client.get("port", max_staleness_ms=60_000)).value == b"new"


async def test_writes_to_other_keys_do_not_empty_the_cache(node: Node) -> None:
    async with client_of(node) as client, client_of(node) as other:
        for key in "abc":
            await other.put(key, "1")
        for key in ("missing", "also missing", *"abc"):
            await client.get(key, None)
        await other.put("unrelated", "1")
        for key in ("missing", "also missing"):
            assert await client.get(key, None) is None
        before = responses_sent(node)
        for key in "abc":
            await client.get(key, max_staleness_ms=60_000)
        assert responses_sent(node) == before


# --- The cache in isolation --------------------------------------------------------------------------------


def read_through(cache: Cache, key: str, cached: Value) -> None:
    with cache.reading(key) as read:
        cache.keep(read, cached, store_revision=10)


def fresh_value(cache: Cache, key: str) -> bytes | None:
    cached = cache.fresh_value(key, age_ms_max=1e9, min_revision=None)
    return None if cached is None else cached.value


def test_memory_is_bounded_by_lru_eviction() -> None:
    cache = Cache(3 * (ENTRY_BYTES + 4 + 1000), Clock())
    for number, key in enumerate("abc"):
        read_through(cache, key, Value(b"x" * 1000, "", number))
    assert fresh_value(cache, "a") is not None
    read_through(cache, "d", Value(b"x" * 1000, "", 9))
    assert [key for key in "abcd" if fresh_value(cache, key)] == ["a", "c", "d"]
    read_through(cache, "e", Value(b"x" * 100_000, "", 10))
    kept = [key for key in "abcde" if fresh_value(cache, key)]
    assert kept == ["a", "c", "d"], "a value that is larger than the cache is not kept, and evicts nothing"


def test_late_response_does_not_replace_a_newer_one() -> None:
    clock = Clock()
    cache = Cache(MEGABYTE, clock)
    with cache.reading("k") as early:
        clock.now += 1
        with cache.reading("k") as respond_slowly:
            cache.keep(respond_slowly, Value(b"2", "", 2))
        cache.keep(early, Value(b"1", "", 1))
    assert fresh_value(cache, "k") == b"2"


STEPS = st.lists(
    st.tuples(
        st.sampled_from(
            ["send", "take", "respond", "lose", "write", "commit", "end", "other", "wait", "read"]
        ),
        st.integers(0, 3),
    ),
    max_size=60,
)


@given(STEPS)
def test_cache_hits_respect_max_age_and_read_your_writes(
    steps: list[tuple[str, int]],
) -> None:
    """Checks the cache against the history of one key.

    A read takes its value at any time between request and response. An own write takes effect at any time
    during its call, or never. Other clients write too.
    """
    clock = Clock()
    cache = Cache(MEGABYTE, clock)
    history: list[tuple[float, int]] = [(clock.now, 0)]  # (since, revision)
    reads: list[list[object]] = []  # [context, read, value taken]
    writes: list[list[object]] = []  # [context, done]
    own_revision = 0  # the lowest revision that a read may return: the last completed own write

    def commit_write() -> None:
        history.append((clock.now, history[-1][1] + 1))

    for action, index in steps:
        clock.now += 0.001
        if action == "send":
            context = cache.reading("k")
            reads.append([context, context.__enter__(), None])
        elif action == "take" and index < len(reads) and reads[index][2] is None:
            reads[index][2] = history[-1][1]
        elif action in ("respond", "lose") and index < len(reads):
            context, read, observed = reads.pop(index)
            if action == "respond" and observed is not None:
                cache.keep(read, Value(b"", "", observed))  # type: ignore[arg-type]
            context.__exit__(None, None, None)  # type: ignore[attr-defined]
        elif action == "write":
            context = cache.writing("k" if index else None)
            context.__enter__()
            writes.append([context, 0])
        elif action == "commit" and index < len(writes) and not writes[index][1]:
            commit_write()
            writes[index][1] = history[-1][1]
        elif action == "end" and index < len(writes):
            context, revision = writes.pop(index)
            context.__exit__(None, None, None)  # type: ignore[attr-defined]
            own_revision = max(own_revision, revision)  # type: ignore[call-overload]
        elif action == "other":
            commit_write()
        elif action == "wait":
            clock.now += index
        elif action == "read":
            cached = cache.fresh_value("k", age_ms_max=1500, min_revision=None)
            if cached is not None:
                assert cached.revision >= own_revision
                assert not writes
                replaced_at = [since for since, revision in history if revision == cached.revision + 1]
                assert cached.age_ms <= 1500
                if replaced_at:
                    assert clock.now - replaced_at[0] <= cached.age_ms / 1000 + 1e-9


def test_synchronous_client_caches_too() -> None:
    with SyncClient("http://127.0.0.1:1", cache_bytes_max=MEGABYTE) as client:
        assert client._asynchronous._requests.cache is not None


def read_into(cache: Cache, key: str, value: bytes = b"") -> None:
    with cache.reading(key) as read:
        cache.keep(read, Value(value, "", 1))


def served(cache: Cache, key: str) -> bytes | None:
    value = cache.fresh_value(key, age_ms_max=1e9, min_revision=None)
    return value and value.value


@pytest.mark.parametrize(("written", "is_affected"), [("a", True), (None, True), ("b", False)])
@pytest.mark.parametrize("read_begins", ["before", "during"])
@pytest.mark.parametrize("read_ends", ["during", "after"])
def test_a_read_that_overlaps_a_write_of_its_key_is_not_kept(written, is_affected, read_begins, read_ends):
    cache = Cache(10_000, lambda: 0)
    with ExitStack() as reading:
        if read_begins == "before":
            read = reading.enter_context(cache.reading("a"))
        with cache.writing(written):
            if read_begins == "during":
                read = reading.enter_context(cache.reading("a"))
            if read_ends == "during":
                cache.keep(read, Value(b"old", "", 1))
                assert len(cache) == (not is_affected)
        if read_ends == "after":
            cache.keep(read, Value(b"old", "", 1))
    assert served(cache, "a") == (None if is_affected else b"old")


def test_replaced_and_invalidated_values_give_their_room_back() -> None:
    cache = Cache(2 * (ENTRY_BYTES + 10), lambda: 0)  # for two entries
    for _ in range(2):
        for key, value in (("a", b"1"), ("b", b"1"), ("b", b"2")):
            read_into(cache, key, value)
        assert (served(cache, "a"), served(cache, "b")) == (b"1", b"2")
        with cache.writing(None):
            assert len(cache) == 0


def test_a_key_that_was_found_missing_is_not_served_even_if_that_read_is_not_kept() -> None:
    now_s = 0
    cache = Cache(10_000, lambda: now_s)
    with cache.reading("a") as slow:
        now_s = 1
        read_into(cache, "a", b"deleted since")
        cache.absent(slow, store_revision=0)
    assert served(cache, "a") is None
