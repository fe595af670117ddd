"""What etcd's streams do when their node stops or starts, or leadership moves. The Go client resumes a stream
after UNAVAILABLE, unless its message is "no leader". It takes OK and a cancelled watch as final."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any

import aiohttp
import grpc
import pytest

from raftkv.api.etcd import messages_pb2 as etcd
from raftkv.api.etcd.api import etcd_api
from raftkv.api.etcd.errors import NO_LEADER, STALE_MEMBER, Code
from raftkv.api.etcd.methods import OBSERVE, RANGE, WATCH
from raftkv.api.etcd.services import watch
from raftkv.api.etcd.transport import grpc_streams
from raftkv.api.pipeline import pipeline
from raftkv.config.limits import Limits
from raftkv.errors import NoLeader
from raftkv.kv.operations import Delete, GrantLease, LeasedPut, Put
from raftkv.system.clock import deadline_in
from tests.contract.conftest import Node, start_node
from tests.etcd.peers import Caller
from tests.support.waiting import HANG_S, until

CREATE = etcd.WatchRequest(create_request={"key": b"a"})
STOPPED = (Code.UNAVAILABLE, "etcdserver: server stopped")


@pytest.fixture
async def node() -> AsyncIterator[Node]:
    node = await start_node(Limits(), other=etcd_api())
    yield node
    await node.close()


@pytest.fixture
async def caller(node: Node) -> AsyncIterator[Caller]:
    caller = Caller(node.api.port)
    yield caller
    await caller.close()


def lose_leader(node: Node, *, just_now: bool) -> None:
    node.consensus.follow(None, None)
    node.consensus.is_between_leaders = just_now
    node.consensus.read_error = NoLeader("no leader is known")


async def end_of(call: Any) -> tuple[int, str]:
    async with asyncio.timeout(HANG_S):
        with pytest.raises(grpc.aio.AioRpcError) as ended:
            await call.read()
    return ended.value.code().value[0], ended.value.details()


async def test_a_stopping_node_ends_a_watch_with_a_status_that_is_retried(node: Node, caller: Caller) -> None:
    call = caller.stream(WATCH, etcd.WatchRequest, etcd.WatchResponse)
    await call.write(CREATE)
    assert (await call.read()).created
    await node.http("PUT", "/v1/kv/a", b"last")
    node.api.retire()
    assert (await call.read()).events[0].kv.value == b"last"
    assert await end_of(call) == STOPPED


async def test_a_stopping_node_ends_an_observer_with_a_status_that_is_retried(
    node: Node, caller: Caller
) -> None:
    call = caller.stream(OBSERVE, etcd.LeaderRequest, etcd.LeaderResponse)
    await call.write(etcd.LeaderRequest(name=b"election"))
    await call.done_writing()
    await until(lambda: node.service.watches.count == 1)
    node.api.retire()
    assert await end_of(call) == STOPPED


@pytest.mark.parametrize(
    ("path", "body"),
    [("/v3/watch", '{"create_request": {"key": "YQ=="}}'), ("/v3/election/observe", '{"name": "YQ=="}')],
)
async def test_a_stopping_node_ends_a_stream_of_the_gateway_with_an_error(
    node: Node, path: str, body: str
) -> None:
    async with aiohttp.ClientSession() as session:
        posting = asyncio.ensure_future(session.post(f"http://127.0.0.1:{node.api.port}{path}", data=body))
        await until(lambda: node.service.watches.count == 1)
        node.api.retire()
        async with await posting as response:
            error = json.loads((await response.read()).splitlines()[-1])["error"]
    assert (error["code"], error["message"]) == STOPPED


async def test_a_new_watch_waits_for_the_next_leader(
    node: Node, caller: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Until its first leader has committed an entry, a restarted node has not even applied its history."""
    node.consensus.forget_state()
    monkeypatch.setattr(watch, "LEADER_WAIT_S", HANG_S)
    lose_leader(node, just_now=True)
    caller.require_leader()
    barriers = []
    monkeypatch.setattr(node.consensus, "check_formed", lambda: barriers.append(1))
    creating = asyncio.create_task(caller.first(WATCH, CREATE, etcd.WatchResponse))
    await until(lambda: len(barriers) > 4 or creating.done())
    node.consensus.keep_history()
    node.consensus.follow("n2", "http://n2:8400")
    node.consensus.read_error = None
    created = await creating
    assert (created.created, created.canceled) == (True, False)


async def test_a_node_that_lost_its_leader_long_ago_rejects_only_what_requires_one(
    node: Node, caller: Caller
) -> None:
    lose_leader(node, just_now=False)
    assert (await caller.first(WATCH, CREATE, etcd.WatchResponse)).created
    caller.require_leader()
    call = caller.stream(WATCH, etcd.WatchRequest, etcd.WatchResponse)
    assert await end_of(call) == (Code.UNAVAILABLE, NO_LEADER)
    read = etcd.RangeRequest(key=b"a", serializable=True)
    assert await caller.call(RANGE, read, etcd.RangeResponse) == (Code.UNAVAILABLE, NO_LEADER)
    node.consensus.is_between_leaders = True
    assert (await caller.call(RANGE, read, etcd.RangeResponse)).count == 0


@pytest.mark.parametrize("method", ["Lease/LeaseGrant", "KV/Txn"])
@pytest.mark.interpreted
async def test_a_write_waits_for_a_node_that_has_not_applied_its_log(
    node: Node, caller: Caller, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    node.consensus.forget_state()
    polls = []
    monkeypatch.setattr(pipeline, "seconds_until", lambda deadline: polls.append(1) or 1.0)
    message, kind = {
        "Lease/LeaseGrant": (etcd.LeaseGrantRequest(TTL=60), etcd.LeaseGrantResponse),
        "KV/Txn": (etcd.TxnRequest(success=[{"request_put": {"key": b"a"}}]), etcd.TxnResponse),
    }[method]
    writing = asyncio.create_task(caller.call(f"/etcdserverpb.{method}", message, kind))
    await until(lambda: polls or writing.done())
    node.consensus.keep_history()
    assert isinstance(await writing, kind)


async def test_ids_are_final_before_a_node_has_applied_its_log(node: Node, caller: Caller) -> None:
    async def ids() -> tuple[int, int, int]:
        status = await caller.call(
            "/etcdserverpb.Maintenance/Status", etcd.StatusRequest(), etcd.StatusResponse
        )
        return status.header.cluster_id, status.header.member_id, status.leader

    node.consensus.leadership = replace(node.consensus.leadership, cluster="c" * 32)
    node.consensus.forget_state()
    before = await ids()
    node.consensus.keep_history()
    assert await ids() == before


async def test_a_node_that_has_not_applied_its_log_sends_a_watch_elsewhere(
    node: Node, caller: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.consensus.forget_state()
    monkeypatch.setattr(watch, "LEADER_WAIT_S", 0)
    lose_leader(node, just_now=True)
    call = caller.stream(WATCH, etcd.WatchRequest, etcd.WatchResponse)
    assert await end_of(call) == (Code.UNAVAILABLE, STALE_MEMBER)


@pytest.mark.parametrize("keeps_up", [True, False])
async def test_a_watch_waits_for_the_history_of_a_new_cluster(
    node: Node, caller: Caller, monkeypatch: pytest.MonkeyPatch, keeps_up: bool
) -> None:
    """Reads work once the first leader's no-op is applied, but only its next entry begins the history."""
    node.consensus.forget_state()
    node.consensus.ready = keeps_up
    barriers = []

    async def read_barrier(*arguments: Any, **options: Any) -> None:
        barriers.append(arguments)
        if len(barriers) == 2:
            node.consensus.keep_history()

    monkeypatch.setattr(node.service, "read_barrier", read_barrier)
    monkeypatch.setattr(watch, "LEADER_WAIT_S", HANG_S)
    response = await caller.first(WATCH, CREATE, etcd.WatchResponse)
    assert (response.created, response.canceled) == (True, False)


async def test_a_watch_stays_until_load_balancers_have_noticed(node: Node, caller: Caller) -> None:
    call = caller.stream(WATCH, etcd.WatchRequest, etcd.WatchResponse)
    await call.write(CREATE)
    await call.read()
    node.api.announce_stop()
    assert (await node.http("GET", "/readyz")).status == 503
    for value in (b"1", b"2"):
        assert (await node.http("PUT", "/v1/kv/a", value)).headers["connection"] == "close"
        assert (await call.read()).events[0].kv.value == value
    await node.api.see_off(HANG_S)
    assert await end_of(call) == STOPPED


async def test_a_connection_with_a_stream_of_keepalives_is_told_to_leave_before_it_is_cut(
    node: Node, caller: Caller
) -> None:
    """Such a connection is never idle, and carries the client's other calls too."""
    keepalives = caller.stream(
        "/etcdserverpb.Lease/LeaseKeepAlive", etcd.LeaseKeepAliveRequest, etcd.LeaseKeepAliveResponse
    )
    await keepalives.write(etcd.LeaseKeepAliveRequest(ID=1))
    await keepalives.read()
    node.consensus.hold()
    put = asyncio.create_task(
        caller.call("/etcdserverpb.KV/Put", etcd.PutRequest(key=b"a"), etcd.PutResponse)
    )
    await until(lambda: node.service.writes.in_flight)
    (connection,) = node.api.connections
    seeing_off = asyncio.create_task(node.api.see_off(HANG_S))
    await until(lambda: connection._goaway_sent)
    assert not seeing_off.done()
    node.consensus.release()
    assert isinstance(await put, etcd.PutResponse)
    await seeing_off
    keepalives.cancel()


@pytest.mark.parametrize("keeps_up", [True, False])
async def test_a_new_watch_waits_for_a_barrier_only_on_a_node_that_is_behind(
    node: Node, caller: Caller, monkeypatch: pytest.MonkeyPatch, keeps_up: bool
) -> None:
    """The write that its client sends next could overtake the barrier."""
    node.consensus.ready = keeps_up
    barriers = []

    async def read_barrier(*arguments: Any, **options: Any) -> None:
        barriers.append(arguments)

    monkeypatch.setattr(node.service, "read_barrier", read_barrier)
    assert (await caller.first(WATCH, CREATE, etcd.WatchResponse)).created
    assert len(barriers) == (0 if keeps_up else 1)


async def test_a_watch_begins_where_its_request_arrived_although_it_is_read_later(
    node: Node, caller: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    read_requests = grpc_streams._read_requests

    async def with_the_first_request(service: Any, **options: Any) -> None:
        await until(lambda: any(each.has_unread for each in opened))

    async def after_a_write(*arguments: Any) -> None:
        await node.service.write(Put(b"a", b"next"), deadline=deadline_in(HANG_S))
        await read_requests(*arguments)

    opened, open_stream = [], grpc_streams.StreamingCalls._open
    monkeypatch.setattr(
        grpc_streams.StreamingCalls,
        "_open",
        lambda calls, each: opened.append(each) or open_stream(calls, each),
    )
    monkeypatch.setattr(grpc_streams, "wait_until_current", with_the_first_request)
    monkeypatch.setattr(grpc_streams, "_read_requests", after_a_write)
    before = node.service.machine.revision
    call = caller.stream(WATCH, etcd.WatchRequest, etcd.WatchResponse)
    await call.write(CREATE)
    assert (await call.read()).header.revision == before
    assert [event.kv.value for event in (await call.read()).events] == [b"next"]
    await call.write(CREATE)  # A later watch of the stream begins at the present.
    assert (await call.read()).header.revision == before + 1
    call.cancel()


async def test_an_observer_gets_leaders_and_values_that_last_for_one_revision(
    node: Node, caller: Caller
) -> None:

    async def write(*commands: Any) -> None:  # The observer has no turn in between.
        deadline = deadline_in(HANG_S)
        await asyncio.gather(*(node.service.write(command, deadline=deadline) for command in commands))

    await write(*(GrantLease(60_000, lease) for lease in (1, 2, 3)), LeasedPut(b"e/3", b"first", lease=3))
    call = caller.stream(OBSERVE, etcd.LeaderRequest, etcd.LeaderResponse)
    await call.write(etcd.LeaderRequest(name=b"e"))
    await call.done_writing()
    assert (await call.read()).kv.value == b"first"
    values = [b"%d" % number for number in range(20)]
    await write(
        LeasedPut(b"e/2", b"brief", lease=2),
        LeasedPut(b"e/1", b"never leads", lease=1),
        Put(b"e/0", b"has no lease"),
        *(LeasedPut(b"e/3", value, lease=3) for value in values),
        Delete(b"e/3"),
        Delete(b"e/1"),
        Delete(b"e/2"),
        LeasedPut(b"e/1", b"last", lease=1),
    )
    async with asyncio.timeout(HANG_S):
        assert [(await call.read()).kv.value for _ in range(22)] == [*values, b"brief", b"last"]
