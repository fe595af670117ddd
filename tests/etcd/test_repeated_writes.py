"""A write that may have been applied never ends in a way that a standard client repeats.

curl, nginx and gRPC's retry policies repeat a request whose connection closes before the response begins.
The etcd Go client repeats a call whose stream is reset with CANCEL.
"""

from __future__ import annotations

import asyncio
from time import monotonic

import pytest
from h2.errors import ErrorCodes
from h2.events import DataReceived, StreamReset

from raftkv.api.etcd import messages_pb2 as pb
from raftkv.api.etcd.api import etcd_api
from raftkv.api.etcd.methods import PUT, RANGE, WATCH
from raftkv.api.wire.grpc import framed
from raftkv.api.wire.http2 import frames
from raftkv.config.limits import Limits
from tests.contract.conftest import start_node
from tests.contract.http2 import Client, grpc_headers, request_headers
from tests.contract.plain import request
from tests.support.waiting import HANG_S, until

KEY = framed(pb.PutRequest(key=b"a").SerializeToString())
INCREMENT = "/v1/kv/a?op=incr"
CAUSES = ("stop", "eviction", "pause")


@pytest.fixture(params=[False, True], ids=["fast path", "slow path"])
async def node(request):
    node = await start_node(Limits(), other=etcd_api(), tasks_only=request.param)
    await node.http("POST", "/v3/kv/put", b'{"key": "Yg=="}')  # This extends the history's retention.
    await until(lambda: not node.api.connections)
    node.consensus.proposed.clear()
    yield node
    node.consensus.release()
    await node.close()


async def cut(node, cause: str) -> None:
    (connection,) = node.api.connections
    if cause == "stop":
        await node.api.close(timeout_s=0)
    elif cause == "eviction":
        connection.evict()
    elif cause == "pause":
        node.api._on_pause_ended(60.0)
    else:
        connection.data_received(frames.frame(frames.SETTINGS, 0, 1))


@pytest.mark.parametrize("cause", [*CAUSES, "protocol error"])
async def test_pending_http2_writes_get_an_unknown_outcome(node, cause) -> None:
    node.consensus.hold()
    async with Client("127.0.0.1", node.api.port) as client:
        call = client.open(grpc_headers(PUT))
        await client.send(call, KEY, ends=True)
        native = client.open(request_headers("POST", INCREMENT), ends=True)
        await until(lambda: len(node.consensus.proposed) == 2)
        await cut(node, cause)
        response = await client.response(call)
        assert ("grpc-status" in response.headers, response.trailers["grpc-status"]) == (False, "14")
        response = await client.response(native)
        assert (response.status, b'"outcome":"unknown"' in response.body) == (504, True)


@pytest.mark.parametrize("cause", CAUSES)
@pytest.mark.parametrize(
    ("write", "status", "text"),
    [
        (request("POST", INCREMENT), 504, b'"outcome":"unknown"'),
        (request("POST", "/v3/kv/put", [], b'{"key": "YQ=="}'), 503, b"etcdserver: request timed out"),
    ],
    ids=["native", "gateway"],
)
async def test_a_pending_http1_write_gets_an_unknown_outcome(node, cause, write, status, text) -> None:
    node.consensus.hold()
    async with node.http.connect() as connection:
        connection.send(write)
        await until(lambda: node.consensus.proposed)
        await cut(node, cause)
        reply = await connection.reply()
    assert (reply.status, text in reply.body, reply.headers["connection"]) == (status, True, "close")


@pytest.mark.parametrize("node", [False], indirect=True)
async def test_only_the_last_pipelined_write_announces_the_close(node) -> None:
    """A client may repeat the requests that follow `Connection: close` (RFC 9112 §9.6)."""
    node.consensus.hold()
    async with node.http.connect() as connection:
        connection.send(2 * request("PUT", "/v1/kv/a", [], b"v"))
        await until(lambda: node.api.requests_in_flight == 2)
        await cut(node, "stop")
        replies = [await connection.reply() for _ in range(2)]
    assert [(each.status, each.headers.get("connection")) for each in replies] == [
        (504, None),
        (504, "close"),
    ]


async def test_reads_and_incomplete_writes_can_still_be_repeated(node, monkeypatch) -> None:
    monkeypatch.setattr(node.consensus, "read_soon", lambda *arguments, **options: None)
    async with Client("127.0.0.1", node.api.port) as client:
        streams = client.open(grpc_headers(PUT)), client.open(request_headers("PUT", "/v1/kv/a"))
        read = client.open(grpc_headers(RANGE))
        await client.send(read, KEY, ends=True)
        await until(lambda: node.api.requests_in_flight == 3)
        await cut(node, "eviction")
        await client.closed()
        assert not [each for each in client.events if getattr(each, "stream_id", 0) in (*streams, read)]


async def test_an_incomplete_http1_write_can_still_be_repeated(node) -> None:
    async with node.http.connect() as connection:
        connection.send(request("PUT", "/v1/kv/a", [], b"value")[:-1])
        await until(lambda: node.api.requests_in_flight)
        await cut(node, "stop")
        with pytest.raises((ConnectionError, asyncio.IncompleteReadError)):
            await connection.reply()


async def test_a_streamed_response_is_cut_without_a_second_head(node) -> None:
    async with node.http.connect() as connection:
        connection.send(
            request(
                "POST",
                "/v1/batch",
                [("Content-Type", "application/x-ndjson")],
                b'{"key": "a", "value": "1"}\n',
            )
        )
        node.consensus.hold()
        await until(lambda: node.consensus.proposed)
        await cut(node, "eviction")
        assert (await asyncio.wait_for(connection.reader.read(), HANG_S)).count(b"HTTP/1.1 ") == 1


@pytest.mark.parametrize(
    ("path", "message", "code"),
    [
        (PUT, pb.PutRequest(key=b"a", prev_kv=True), ErrorCodes.INTERNAL_ERROR),
        (RANGE, pb.RangeRequest(key=b"a"), ErrorCodes.CANCEL),
        (
            WATCH,
            pb.WatchRequest(create_request={"key": b"a", "start_revision": 2}),
            ErrorCodes.INTERNAL_ERROR,
        ),
    ],
    ids=["write", "read", "watch"],
)
async def test_a_stalled_response_is_canceled_only_for_a_read(node, path, message, code) -> None:
    await node.http("PUT", "/v1/kv/a", bytes(100_000))
    async with Client("127.0.0.1", node.api.port, reads_bodies=False) as client:
        stream = client.open(grpc_headers(path))
        await client.send(stream, framed(message.SerializeToString()), ends=path != WATCH)
        while client.h2.remote_flow_control_window(stream):
            await client.event(DataReceived, stream)
        for connection in list(node.api.connections):
            connection.check_timeouts(monotonic() + node.api.limits.write_stall_seconds_max + 1)
        assert (await client.event(StreamReset, stream)).error_code == code
