"""Writes a streamed response over HTTP/1.1, no faster than the client reads."""

from __future__ import annotations

from functools import partial
from time import monotonic
from typing import Final

from raftkv.api.request import Request, Streamed
from raftkv.http.connection import Server, send_streamed
from raftkv.http.http1_socket import JOINED_BYTES_MAX, ClientSocket
from raftkv.wire.responses import streamed_fields_of

LAST_CHUNK: Final = b"0\r\n\r\n"


async def write_streamed(
    server: Server, socket: ClientSocket, request: Request, response: Streamed, *, chunked: bool
) -> None:
    """Writes the head and the body. With `chunked`, the body is framed as in RFC 9112 §7.1, but not ended if
    another protocol will continue it. Raises ConnectionError if the response is cut off."""
    socket.hold_for_stream(response.held_bytes)
    try:
        send = partial(_send, server, socket, request, response, chunked=chunked)
        await send_streamed(server.pipeline, request, response, send)
    finally:
        socket.release_for_stream(response.held_bytes)


async def _send(
    server: Server, socket: ClientSocket, request: Request, response: Streamed, *, chunked: bool
) -> None:
    fields = streamed_fields_of(response.head, chunked=chunked)
    socket.write(server.response_heads.http1(request, response.head, fields, request.ending, monotonic()))
    await socket.drain()  # the next protocol would not learn that writing is paused
    if request.method == "HEAD":
        return
    async for chunk in response.chunks:
        if chunk:  # An empty one would end the body.
            socket.release_for_stream(len(chunk))
            socket.write(*(_framed(chunk) if chunked else (chunk,)))
            await socket.drain()
    if chunked and response.then is None:
        socket.write(LAST_CHUNK)


def _framed(chunk: bytes) -> tuple[bytes, ...]:
    """Frames one chunk. A large chunk is not copied, since a stalled client would pin both copies."""
    if len(chunk) < JOINED_BYTES_MAX:
        return (b"%x\r\n%b\r\n" % (len(chunk), chunk),)
    return b"%x\r\n" % len(chunk), chunk, b"\r\n"
