"""gRPC as a transport: compression, authorities, and responses that are streamed."""

from __future__ import annotations

import gzip
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any

import grpc
import grpc.aio
import pytest

from raftkv.api.etcd import messages_pb2 as etcd
from raftkv.api.etcd.api import etcd_api
from raftkv.api.etcd.encoding import LargeMessage
from raftkv.api.etcd.errors import Code
from raftkv.api.etcd.methods import OBSERVE, PUT, RANGE, WATCH, methods
from raftkv.api.etcd.transport import gateway
from raftkv.api.wire.grpc import PREFIX, framed, split_messages
from raftkv.config.limits import Limits
from raftkv.errors import Compacted
from tests.contract.conftest import Node, start_node
from tests.contract.http2 import Client, grpc_headers
from tests.etcd.peers import Caller
from tests.support.waiting import until

CHUNK = bytes(40_000)


@pytest.fixture
async def node() -> AsyncIterator[Node]:
    node = await start_node(Limits(), other=etcd_api())
    yield node
    await node.close()


async def test_a_client_that_compresses_with_gzip_is_served(node: Node) -> None:
    value = b"compressible " * 50_000
    async with grpc.aio.insecure_channel(
        f"127.0.0.1:{node.api.port}", compression=grpc.Compression.Gzip
    ) as channel:
        await channel.unary_unary(PUT)(etcd.PutRequest(key=b"a", value=value).SerializeToString())
        create = etcd.WatchCreateRequest(key=b"a", range_end=b"z" * 2000)
        watch = channel.stream_stream(WATCH)()
        await watch.write(etcd.WatchRequest(create_request=create).SerializeToString())
        assert etcd.WatchResponse.FromString(await watch.read()).created
        watch.cancel()
    assert node.api.bytes_received < len(value) / 10
    assert node.consensus.machine.get(b"a").value == value


@pytest.mark.parametrize(
    ("encoding", "message", "code", "text"),
    [
        ("gzip", gzip.compress(bytes(5 << 20), mtime=0), Code.INVALID_ARGUMENT, "request is too large"),
        ("gzip", gzip.compress(b"\x0a\x01a", mtime=0)[:-3], Code.INVALID_ARGUMENT, "complete gzip stream"),
        ("gzip", b"plain text", Code.INVALID_ARGUMENT, "not valid gzip"),
        ("identity", b"", Code.INVALID_ARGUMENT, "marked as compressed"),
        ("snappy", b"", Code.UNIMPLEMENTED, "must be gzip or identity"),
    ],
    ids=["too large", "truncated", "not gzip", "no encoding", "unknown encoding"],
)
async def test_a_message_that_cannot_be_decompressed_is_rejected(
    node: Node, encoding: str, message: bytes, code: Code, text: str
) -> None:
    async with Client("127.0.0.1", node.api.port) as client:
        headers = [*grpc_headers(PUT), ("grpc-encoding", encoding)]
        response = await client.request(headers, PREFIX.pack(1, len(message)) + message)
    assert response.trailers["grpc-status"] == str(int(code))
    assert text in response.trailers["grpc-message"]
    assert node.consensus.proposed == []


@pytest.mark.parametrize("authority", ["etcd.example.com:2379", "#initially=[10.0.0.1:2379;10.0.0.2:2379]"])
@pytest.mark.parametrize("range_end", [b"", b"b"])
async def test_any_authority_is_served(node: Node, authority: str, range_end: bytes) -> None:
    headers = [(name, authority if name == ":authority" else value) for name, value in grpc_headers(RANGE)]
    request = etcd.RangeRequest(key=b"a", range_end=range_end)
    async with Client("127.0.0.1", node.api.port) as client:
        response = await client.request(headers, framed(request.SerializeToString()))
    assert response.trailers == {"grpc-status": "0"}


@pytest.mark.parametrize("path", [WATCH, OBSERVE])
async def test_a_malformed_message_on_a_stream_is_an_invalid_argument(node: Node, path: str) -> None:
    async with grpc.aio.insecure_channel(f"127.0.0.1:{node.api.port}") as channel:
        with pytest.raises(grpc.aio.AioRpcError, match="a message of the stream is not a") as raised:
            await channel.stream_stream(path)(iter([b"\xff"]), timeout=20).read()
    assert raised.value.code() is grpc.StatusCode.INVALID_ARGUMENT


async def test_etcd_clients_are_never_redirected(node: Node) -> None:
    follower = await start_node(Limits(), "n2", other=etcd_api(), route="redirect")
    follower.consensus.follow("n1", f"http://127.0.0.1:{node.api.port}")
    caller = Caller(follower.api.port)
    assert (await caller.call(PUT, etcd.PutRequest(key=b"a"), etcd.PutResponse)).header.revision == 2
    assert await caller.call_json("/v3/kv/put", etcd.PutRequest(key=b"a")) == {"header": {"revision": "3"}}
    await caller.close()
    await follower.close()


async def node_with_range_handler(monkeypatch: pytest.MonkeyPatch, **fields: Any) -> Node:
    table = [replace(method, plan=None, **fields) if method.path == RANGE else method for method in methods()]
    monkeypatch.setattr(gateway, "methods", lambda: table)
    return await start_node(Limits(), other=etcd_api())


@pytest.mark.parametrize("single", [False, True], ids=["many messages", "one large message"])
async def test_a_streamed_response_is_made_only_as_fast_as_it_is_read(
    monkeypatch: pytest.MonkeyPatch, single: bool
) -> None:
    produced = 0

    async def chunks(*_: object) -> AsyncIterator[bytes]:
        nonlocal produced
        for _ in range(20):
            produced += 1
            yield CHUNK

    async def large(*_: object) -> LargeMessage:
        return LargeMessage(20 * len(CHUNK), chunks())

    node = await node_with_range_handler(
        monkeypatch, **({"handler": large} if single else {"responses": chunks})
    )
    async with Client("127.0.0.1", node.api.port) as client:
        stream = client.open(grpc_headers(RANGE))
        await client.send(stream, framed(b""), ends=True)
        await until(lambda: node.api.memory.taken)  # the client's window of 64 KiB is full
        assert produced == 2
        response = await client.response(stream)
    messages, rest = split_messages(response.body, 1 << 20)
    assert [message for message, _ in messages] == ([CHUNK * 20] if single else [CHUNK] * 20)
    assert (rest, response.trailers) == (b"", {"grpc-status": "0"})
    assert node.api.memory.taken == 0
    await node.close()


@pytest.mark.parametrize("sent", [0, 2])
@pytest.mark.parametrize(
    ("error", "code"), [(Compacted(1, oldest_revision=2), Code.OUT_OF_RANGE), (KeyError(), Code.INTERNAL)]
)
async def test_an_error_in_a_stream_of_responses_becomes_its_status(
    monkeypatch: pytest.MonkeyPatch, sent: int, error: Exception, code: Code
) -> None:
    async def responses(*_: object) -> AsyncIterator[bytes]:
        for _ in range(sent):
            yield b"message"
        raise error

    node = await node_with_range_handler(monkeypatch, responses=responses)
    async with Client("127.0.0.1", node.api.port) as client:
        response = await client.grpc(RANGE, framed(b""))
    assert (response.body, response.trailers["grpc-status"]) == (framed(b"message") * sent, str(int(code)))
    await node.close()
