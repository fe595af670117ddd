"""One HTTP exchange with the leader, on a stream of its own in the Raft connection (`peers/tunnel.py`).

This does without aiohttp, because loading it would delay a node's first relayed request by a quarter of a
second or more, and would cost every follower memory.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable

from raftkv.api.relay.exchange import Exchange, Reply
from raftkv.wire.chunked import Chunks

READ_BYTES = 64 << 10

OpenTunnel = Callable[[str, asyncio.Protocol], Awaitable[asyncio.Transport]]


async def send(exchange: Exchange, open_tunnel: OpenTunnel) -> Reply:
    """Sends the request, and waits for the response. Raises OSError."""
    reader, body = asyncio.StreamReader(), exchange.body
    protocol = asyncio.StreamReaderProtocol(reader)
    # This needs no timeout of its own, because the stream ends with the connection if the leader is silent.
    transport = await open_tunnel(exchange.leader, protocol)
    exchange.on_close(transport.abort)
    exchange.mark_sent()
    transport.write(_encode_request(exchange))
    try:
        status, headers = await _read_head(reader)
        if status == 100 and not isinstance(body, bytes):
            writer = asyncio.StreamWriter(transport, protocol, reader, asyncio.get_running_loop())
            exchange.on_close(_start_upload(body, writer))
            status, headers = await _read_head(reader)
        if "content-length" in headers:
            pieces = _one(await reader.readexactly(int(headers["content-length"])))
        else:
            pieces = _chunks(reader)
    except asyncio.IncompleteReadError as error:
        raise ConnectionResetError("the connection to the leader was closed") from error
    whole = b"" if exchange.streams(status) else b"".join([piece async for piece in pieces])
    return Reply(exchange.response(status, headers, whole), read=lambda: anext(pieces, b""))


def _encode_request(exchange: Exchange) -> bytes:
    """Returns the whole request, or only its head if the body is a stream."""
    head = f"{exchange.method} {exchange.target} HTTP/1.1\r\nHost: localhost\r\n"
    head += "".join(f"{name}: {value}\r\n" for name, value in exchange.headers.items())
    if isinstance(exchange.body, bytes):
        return f"{head}Content-Length: {len(exchange.body)}\r\n\r\n".encode("latin-1") + exchange.body
    return f"{head}Transfer-Encoding: chunked\r\nExpect: 100-continue\r\n\r\n".encode("latin-1")


async def _read_head(reader: asyncio.StreamReader) -> tuple[int, dict[str, str]]:
    """Returns the status, and the headers by lowercase name. It validates nothing, because only the server
    of an authenticated member writes to a tunnel."""
    head = await reader.readuntil(b"\r\n\r\n")
    status_line, *lines = head.decode("latin-1").removesuffix("\r\n\r\n").split("\r\n")
    _version, status, *_reason = status_line.split()
    fields = (line.partition(":") for line in lines)
    return int(status), {name.lower(): value.strip() for name, _, value in fields}


async def _one(body: bytes) -> AsyncIterator[bytes]:
    yield body


async def _chunks(reader: asyncio.StreamReader) -> AsyncIterator[bytes]:
    chunks = Chunks()
    while not chunks.ended:
        if not (data := await reader.read(READ_BYTES)):
            raise ConnectionResetError("the connection to the leader was closed")
        pieces, _ = chunks.take(data)
        if pieces:
            yield b"".join(pieces)


def _start_upload(body: AsyncIterator[bytes], writer: asyncio.StreamWriter) -> Callable[[], None]:
    """Sends the body while the response arrives. Returns a function that stops that. The function also keeps
    `writer` alive, which would close the tunnel if it were collected."""

    async def upload() -> None:
        async for piece in body:
            writer.write(b"%x\r\n%b\r\n" % (len(piece), piece))
            await writer.drain()
        writer.write(b"0\r\n\r\n")

    def abort() -> None:
        task.cancel()
        writer.transport.abort()

    def abort_if_failed(ended: asyncio.Task[None]) -> None:
        """Otherwise the leader would wait for the rest of the body, and this node for its response."""
        if not ended.cancelled() and ended.exception() is not None:
            abort()

    task = asyncio.create_task(upload())
    task.add_done_callback(abort_if_failed)
    return abort
