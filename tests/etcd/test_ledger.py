"""Whatever a node holds for a client is charged to its token, on both APIs.

All clients here have one address, as they do behind a proxy.
"""

from __future__ import annotations

import asyncio

import pytest
from grpc import StatusCode
from grpc.aio import AioRpcError

from raftkv.api.etcd import messages_pb2 as etcd
from raftkv.api.etcd.errors import Code
from raftkv.api.etcd.methods import WATCH
from raftkv.api.pipeline.accounting import (
    COUNTED_OWNERS_MAX,
    WATCH_BYTES,
    ClientAccounting,
    Usage,
    WatchCharge,
)
from raftkv.config.limits import MIB, Limits
from raftkv.errors import Overloaded
from raftkv.kv.quotas import TokenQuota
from tests.contract.conftest import Node
from tests.contract.plain import request
from tests.etcd.ledger import caller, held, is_accepted, limits, node, team, watch_stream
from tests.etcd.peers import Caller
from tests.support.waiting import until
from tests.unit.holders import FakeHolder

__all__ = ["caller", "limits", "node"]

ADDRESS = "127.0.0.1"
ONE_KEY = [(b"a", b"a\0")]


async def test_a_grpc_connection_and_its_watches_belong_to_their_token(node: Node, caller: Caller) -> None:
    token = team(node, b"a/")
    stream = watch_stream(caller, token)
    assert [await is_accepted(stream, key) for key in (b"a/1", b"a/2", b"b/1")] == [True, True, False]
    assert held(node, token.record.id) == Usage(connections=1, streams=1, watches=2)
    assert held(node, ADDRESS) == Usage()
    await stream.write(etcd.WatchRequest(cancel_request={"watch_id": 0}))
    await stream.read()
    assert node.api.accounting.watches_of(token.record.id) == 1
    stream.cancel()
    await until(lambda: held(node, token.record.id) == Usage(connections=1))
    assert node.api.accounting.watch_memory.taken == 0


async def test_a_connection_with_several_tokens_belongs_to_its_address(node: Node, caller: Caller) -> None:
    tokens = {prefix: team(node, prefix) for prefix in (b"a/", b"b/")}
    streams = {prefix: watch_stream(caller, token) for prefix, token in tokens.items()}
    for prefix, token in tokens.items():
        assert await is_accepted(streams[prefix], prefix)
        assert held(node, token.record.id).streams == 1
    assert held(node, ADDRESS) == Usage(connections=1)


async def test_short_grpc_calls_make_the_long_requests_of_others_yield(node: Node, caller: Caller) -> None:
    token = team(node, b"a/")
    caller.use(token.text)
    for _ in range(2):  # The first call takes a task, to verify the token.
        await caller.call("/etcdserverpb.KV/Put", etcd.PutRequest(key=b"a/1"), etcd.PutResponse)
    assert node.api.last_client == token.record.id


async def test_a_new_connection_of_the_same_token_is_no_other_caller(node: Node) -> None:
    token = team(node, b"a/")
    for _ in range(2):
        reader, writer = await asyncio.open_connection(ADDRESS, node.api.port)
        writer.write(
            f"GET /v1/kv/a/1 HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer {token.text}\r\n\r\n".encode()
        )
        assert b" 404 " in await reader.readline()
        writer.close()
        await writer.wait_closed()
    assert node.api.last_client == token.record.id


async def test_native_watches_waiters_and_requests_are_counted(node: Node) -> None:
    token = team(node, b"a/")
    owner, headers = token.record.id, list(token.headers.items())
    assert (await node.http("POST", "/v1/locks/a%2Fjob", b"{}", token.headers)).status == 200
    assert node.api.accounting.usage()[owner].requests == 1
    async with node.http.connect() as watch, node.http.connect() as poll, node.http.connect() as lock:
        watch.send(request("GET", "/v1/watch?prefix=a/", headers))
        poll.send(request("GET", f"/v1/kv/a/k?after={node.service.machine.revision}&timeout=50s", headers))
        lock.send(request("POST", "/v1/locks/a%2Fjob", headers, b'{"wait": "50s"}'))
        await until(lambda: held(node, owner) == Usage(connections=3, watches=1, waiters=2))


@pytest.mark.parametrize("has_quota", [False, True])
async def test_a_token_lists_its_own_empty_leases_and_no_others(node: Node, has_quota: bool) -> None:
    granted = []
    for token in (team(node, b"a/"), team(node, b"a/")):
        if has_quota:
            node.service.machine.quotas.set_token(token.record.id, TokenQuota(leases=1))
        granted.append((token, await node.http("POST", "/v1/leases", b'{"ttl": 600}', token.headers)))
    for token, reply in granted:
        listed = (await node.http("GET", "/v1/leases", None, token.headers)).json["leases"]
        assert [lease["id"] for lease in listed] == [reply.json["id"]]


async def test_a_leak_of_watches_is_refused_and_makes_way_for_others(node: Node, caller: Caller) -> None:
    node.api.accounting.watch_memory.capacity = 4 * WATCH_BYTES
    leaker, other = team(node, b"a/"), team(node, b"b/")
    leaking = watch_stream(caller, leaker)
    assert all([await is_accepted(leaking, b"a/%d" % n) for n in range(3)])
    blame = f"client {leaker.record.id} holds the most"
    await leaking.write(etcd.WatchRequest(create_request={"key": b"a/3"}))
    assert blame in (await leaking.read()).cancel_reason
    reply = await node.http("GET", "/v1/watch?prefix=a/", None, leaker.headers)
    assert (reply.status, blame in reply.json["detail"]) == (429, True)
    assert await is_accepted(watch_stream(caller, other), b"b/1")
    with pytest.raises(AioRpcError, match=blame) as evicted:
        await leaking.read()
    assert evicted.value.code() is StatusCode.RESOURCE_EXHAUSTED
    await until(lambda: held(node, leaker.record.id) == Usage())


@pytest.mark.parametrize("limits", [Limits(connections_max=4)])
async def test_a_leak_of_streams_is_refused_and_makes_way_for_others(node: Node, caller: Caller) -> None:
    leaker, other = team(node, b"a/"), team(node, b"b/")
    leaked = [watch_stream(caller, leaker) for _ in range(3)]
    assert all([await is_accepted(stream, b"a/1") for stream in leaked])
    code, _ = await caller.call(WATCH, etcd.WatchRequest(create_request={"key": b"a/1"}), etcd.WatchResponse)
    assert (code, held(node, leaker.record.id).streams) == (Code.UNAVAILABLE, 3)
    assert await is_accepted(watch_stream(caller, other), b"b/1")
    assert held(node, leaker.record.id).streams == 2


@pytest.mark.parametrize(("limit_bytes", "machine_bytes"), [(256 * MIB, 64 << 30), (0, 256 * MIB)])
def test_watches_fit_into_the_memory_limit(limit_bytes: int, machine_bytes: int) -> None:
    assert (
        ClientAccounting(Limits(memory_bytes_max=limit_bytes), machine_bytes).watch_memory.capacity
        == 40 * MIB
    )


def test_long_keys_count_toward_the_memory_of_watches() -> None:
    ledger = ClientAccounting(Limits(), 1 << 30)
    ledger.watch_memory.capacity = 4 * WATCH_BYTES
    charge = WatchCharge(ledger, "a", FakeHolder(), quota=lambda: None)
    with pytest.raises(Overloaded, match="--memory-bytes-max"):
        charge.add([(b"k" * 2 * WATCH_BYTES, None)])
    charge.add(ONE_KEY)
    charge.release()
    assert (ledger.usage(), ledger.watch_memory.taken) == ({}, 0)


def test_the_busiest_owners_keep_their_count_of_requests() -> None:
    ledger = ClientAccounting(Limits(), 1 << 30)
    ledger.requests["busy"] = 2
    for number in range(2 * COUNTED_OWNERS_MAX):
        ledger.add_owner(str(number))
    assert len(ledger.requests) <= COUNTED_OWNERS_MAX
    assert ledger.requests["busy"] == 2
