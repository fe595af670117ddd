"""Tests etcd's `Watch`: progress, compaction, fragments, and partitioned members."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from functools import partial
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.api.etcd import encoding
from raftkv.api.etcd import messages_pb2 as etcd
from raftkv.api.etcd.api import etcd_api
from raftkv.api.etcd.conversions import key_value
from raftkv.api.etcd.errors import COMPACTED, DUPLICATE_WATCH, EMPTY_WATCH, STALE_MEMBER, Code, grpc_status
from raftkv.api.etcd.services import watch
from raftkv.config.limits import Limits
from raftkv.errors import NoLeader, RaftkvError
from raftkv.kv import record
from raftkv.kv.history.changes import DELETED
from raftkv.kv.history.history import Change
from raftkv.kv.operations import Adopt, Compact, DeletePrefix, Put, Transaction
from raftkv.service import watches
from raftkv.system.clock import deadline_in
from tests.contract.conftest import Node, start_node
from tests.etcd.watches import any_range, watch_charge
from tests.support.waiting import until
from tests.unit.service.watches import Loop, Reader, prefix, start_watches

PROGRESS = etcd.WatchRequest(progress_request={})


@pytest.fixture
async def node() -> AsyncIterator[Node]:
    node = await start_node(Limits(), other=etcd_api())
    yield node
    await node.close()


class Stream:
    def __init__(self, node: Node, *, wants_leader: bool) -> None:
        self.watching = watch.WatchStream(
            node.service,
            partial(any_range, node),
            lambda: None,
            charge=watch_charge(node),
            wants_leader=wants_leader,
        )
        self.responses: Any = self.watching.responses()

    async def create(self, **options: Any) -> Any:
        self.watching.handle(etcd.WatchRequest(create_request=options))
        return await self.read()

    async def read(self) -> Any:
        async with asyncio.timeout(20):
            return etcd.WatchResponse.FromString(await anext(self.responses))


@asynccontextmanager
async def opened(node: Node, *, wants_leader: bool = False) -> AsyncIterator[Stream]:
    stream = Stream(node, wants_leader=wants_leader)
    async with aclosing(stream.responses):
        yield stream


async def write(node: Node, *commands: Any) -> None:
    for command in commands:
        await node.service.write(command, deadline=deadline_in(20))


def all_caught_up(node: Node) -> bool:
    hub = node.service.watches
    return sum(len(feed.watchers.waiting) for feed in hub._feeds.values()) == hub.count


async def test_a_watch_gets_no_progress_before_its_start_revision(node: Node) -> None:
    async with opened(node) as stream:
        await stream.create(key=b"a", start_revision=3, progress_notify=True)
        await stream.create(key=b"b", progress_notify=True)
        await until(lambda: all_caught_up(node))
        stream.watching.handle(PROGRESS)
        for _ in range(watches.PROGRESS_S):
            node.service.watches.check_freshness()
        assert (await stream.read()).watch_id == 1
        reading = asyncio.create_task(stream.read())
        await write(node, Put(b"a", b"early"), Put(b"a", b"in time"))
        assert [event.kv.value for event in (await reading).events] == [b"in time"]


@pytest.mark.parametrize(("interval_s", "ticks"), [(0.2, [0.2]), (5, [1] * 5), (10, [1] * 9)])
def test_progress_arrives_within_the_configured_interval(interval_s: float, ticks: list[float]) -> None:
    machine, _, _ = start_watches()
    loop, waited = Loop(), []

    def later(seconds: float, callback: Any) -> None:
        waited.append(seconds)
        loop.timers.append(callback)

    hub = watches.Watches(lambda: machine, loop.soon, later, lambda done, _: done(None), None, interval_s)
    reader = Reader(hub, (prefix(b""),), 1)
    loop.settle()
    while not reader.progressed:
        loop.pass_seconds(1)  # fires the timers, whatever their delay
    assert waited[:-1] == ticks


async def test_progress_follows_the_events_of_a_client_that_is_behind(node: Node) -> None:
    async with opened(node) as stream:
        await stream.create(key=b"a")
        await write(node, *[Put(b"a", b"x" * 40_000)] * 5)
        stream.watching.handle(PROGRESS)
        revisions = []
        while (response := await stream.read()).events:
            revisions += [event.kv.mod_revision for event in response.events]
        assert (revisions, response.header.revision) == ([2, 3, 4, 5, 6], 6)


async def test_a_resumed_watch_has_its_events_ready_when_it_is_confirmed(node: Node) -> None:
    """So the two responses share a write to the socket."""
    await write(node, Put(b"key", b""))
    async with opened(node) as stream:

        async def read() -> tuple[bool, bool]:
            return (await stream.read()).created, stream.watching.queue.has_more

        reading = asyncio.create_task(read())
        await asyncio.sleep(0)  # The stream now waits for its first request.
        stream.watching.handle(etcd.WatchRequest(create_request={"key": b"key", "start_revision": 2}))
        assert await reading == (True, True)
        assert [event.kv.key for event in (await stream.read()).events] == [b"key"]


async def test_resumed_watches_take_turns_with_other_work(node: Node) -> None:
    """Each starts at another revision, so they cannot share their search of the history."""
    await write(node, *[Put(b"hot", b"")] * 90)
    await write(node, *[Transaction((), tuple(Put(b"hot/%d" % n, b"") for n in range(100)), ())] * 9)
    async with opened(node) as stream:
        for number in range(90):
            request = {"key": b"quiet/%d" % number, "start_revision": 2 + number}
            stream.watching.handle(etcd.WatchRequest(create_request=request))
        stream.watching.handle(PROGRESS)
        for _ in range(90):
            assert (await stream.read()).created
        reading, turns = asyncio.create_task(stream.read()), 0
        while not all_caught_up(node):
            turns += 1
            await asyncio.sleep(0)
        assert (turns > 3, (await reading).watch_id) == (True, watch.ALL_WATCHES)


@pytest.mark.parametrize(
    ("wants_leader", "message"), [(True, "etcdserver: no leader"), (False, STALE_MEMBER)]
)
async def test_a_stream_ends_on_a_member_that_is_cut_off(
    node: Node, monkeypatch: pytest.MonkeyPatch, wants_leader: bool, message: str
) -> None:
    async with opened(node, wants_leader=wants_leader) as stream:
        await stream.create(key=b"a", progress_notify=True)
        await until(lambda: all_caught_up(node))
        monkeypatch.setattr(watches, "STALE_S", 0)
        node.consensus.read_error = NoLeader("no leader is known")
        node.service.watches.check_freshness()
        with pytest.raises(RaftkvError) as ended:
            await stream.read()
    assert grpc_status(ended.value.code, str(ended.value)) == (Code.UNAVAILABLE, message)
    assert not node.service.watches.count


async def test_a_stream_that_is_never_read_leaves_no_watcher_behind(node: Node) -> None:
    async with opened(node) as stream:
        stream.watching.handle(etcd.WatchRequest(create_request={"key": b"a"}))
    assert not node.service.watches.count


async def test_a_watch_from_a_revision_that_a_restore_took_back_is_compacted(node: Node) -> None:
    async with opened(node) as stream:
        await stream.create(key=b"a", start_revision=9)
        await until(lambda: all_caught_up(node))
        await write(node, Adopt("new", 1), Put(b"a", b""))
        response = await stream.read()
        assert (response.canceled, response.compact_revision, len(response.events)) == (True, 1001, 0)


async def test_a_watch_may_start_at_the_revision_that_a_restored_cluster_began_with(node: Node) -> None:
    await write(node, Adopt("new", 1))
    first = node.service.machine.revision
    await write(node, Put(b"a", b""))
    async with opened(node) as stream:
        await stream.create(key=b"a", start_revision=first)
        assert [event.kv.mod_revision for event in (await stream.read()).events] == [first + 1]


async def test_a_watch_from_a_negative_revision_is_cancelled(node: Node) -> None:
    async with opened(node) as stream:
        response = await stream.create(key=b"a", start_revision=-1)
        assert (response.created, response.canceled, response.cancel_reason) == (True, True, COMPACTED)


async def test_the_event_at_the_compaction_revision_has_no_previous_value(node: Node) -> None:
    await write(node, Put(b"a", b"2"), Put(b"a", b"3"), Put(b"a", b"4"), Compact(2))
    async with opened(node) as stream:
        await stream.create(key=b"a", start_revision=3, prev_kv=True)
        assert [event.prev_kv.value for event in (await stream.read()).events] == [b"", b"3"]


async def test_a_delete_that_overflows_the_history_harms_no_reader(node: Node) -> None:
    await write(node, *(Put(b"big/%d" % number, b"x" * 400_000) for number in range(4)))
    async with opened(node) as stream:
        await stream.create(key=b"other")
        await write(node, DeletePrefix(b"big/", 9))
        assert node.service.machine.history.floor == 6
        assert (await node.http("POST", "/v3/kv/range", b'{"key": "YQ==", "revision": 6}')).status == 200
        await write(node, Put(b"other", b""))
        assert [event.kv.mod_revision for event in (await stream.read()).events] == [7]


async def test_a_large_revision_is_fragmented_on_request(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch, "FRAGMENT_BYTES", 500)
    async with opened(node) as stream:
        await stream.create(key=b"a", range_end=b"b", fragment=True)
        await write(node, Transaction((), tuple(Put(b"a%d" % n, b"x" * 200) for n in range(5)), ()))
        responses = [await stream.read() for _ in range(3)]
    assert [(len(response.events), response.fragment) for response in responses] == [
        (2, True),
        (2, True),
        (1, False),
    ]


REVISIONS = st.integers(1, (1 << 63) - 1)
RECORDS = st.builds(
    record.pack,
    REVISIONS,
    REVISIONS,
    REVISIONS,
    st.sampled_from(["application/octet-stream", "text/plain"]),
    st.binary() | st.integers(0, 20_000).map(bytes),
    st.integers(0, (1 << 64) - 1),
)


@given(st.binary(min_size=1), REVISIONS, RECORDS, RECORDS)
def test_records_are_encoded_as_the_protobuf_library_does(
    key: bytes, revision: int, old: bytes, new: bytes
) -> None:
    before, after = (key_value(record.item(key, each)) for each in (old, new))
    expected: Any = etcd.RangeResponse(kvs=[before, after])
    encoded = b"".join(encoding.key_values([key, key], [old, new]))
    assert etcd.RangeResponse.FromString(encoded) == expected
    put = etcd.Event(kv=after, prev_kv=before)
    delete = etcd.Event(type="DELETE", kv=etcd.KeyValue(key=key, mod_revision=revision))
    encoded = encoding.watch_event(Change(revision, key, old, new), previous=True)
    encoded += encoding.watch_event(Change(revision, key, old, DELETED), previous=False)
    assert etcd.WatchResponse.FromString(encoded) == etcd.WatchResponse(events=[put, delete])


@pytest.mark.parametrize("has_watch", [False, True])
async def test_a_stream_ends_when_it_loses_the_leader_that_it_requires(node: Node, has_watch: bool) -> None:
    async with opened(node, wants_leader=True) as stream:
        if has_watch:
            await stream.create(key=b"a")
        node.consensus.follow(None, None)
        with pytest.raises(NoLeader, match="requires a leader"):
            await stream.read()


@pytest.mark.parametrize("wants_leader", [False, True])
async def test_a_watch_outlasts_a_lost_leader_unless_it_requires_one_and_none_is_expected(
    node: Node, wants_leader: bool
) -> None:
    async with opened(node, wants_leader=wants_leader) as stream:
        await stream.create(key=b"a")
        node.consensus.follow(None, None)
        node.consensus.is_between_leaders = wants_leader
        assert (await stream.create(key=b"b")).created
        assert (await stream.create(key=b"c")).created


async def test_watches_get_distinct_ids_and_only_running_ones_are_charged(node: Node) -> None:
    await write(node, Put(b"a", b""), Put(b"a", b""), Compact(3))
    async with opened(node) as stream:
        assert [(await stream.create(key=b"a", watch_id=chosen)).watch_id for chosen in (1, 0, 0)] == [
            1,
            0,
            2,
        ]
        for fields, reason in (({"watch_id": 2}, DUPLICATE_WATCH), ({"range_end": b"a"}, EMPTY_WATCH)):
            assert (await stream.create(key=b"a", **fields)).cancel_reason == reason
        for unknown_or_running in (9, 2):
            stream.watching.handle(etcd.WatchRequest(cancel_request={"watch_id": unknown_or_running}))
        assert (await stream.read()).watch_id == 2
        assert (await stream.create(key=b"a", start_revision=3)).watch_id == 3
        assert (await stream.read()).compact_revision == 4
        assert node.api.accounting.watches_of("client") == 2
