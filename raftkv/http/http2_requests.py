"""A non-gRPC request on an HTTP/2 stream. It becomes the same `Call` as over HTTP/1.1.

Its headers are rewritten in HTTP/1.1 syntax and read by the same parser, so each header rule has a single
implementation.
"""

from __future__ import annotations

import asyncio
import math
import re
from collections.abc import Coroutine
from functools import lru_cache
from time import monotonic
from typing import Any

from raftkv.access.caller import ANYONE
from raftkv.api.request import Call, Streamed
from raftkv.errors import Overloaded, RaftkvError
from raftkv.http.connection import Server, chunks_of
from raftkv.wire.body import PATIENCE_S, Body, no_room
from raftkv.wire.http2.frames import INTERNAL_ERROR, PROTOCOL_ERROR, Broken, header_frames
from raftkv.wire.http2.header_blocks import Request, encoded, encoded_once
from raftkv.wire.http2.streams import Link, Stream
from raftkv.wire.request_head import NO_HEAD, NO_LINE, REQUEST_LINE, Head, check_unfinished
from raftkv.wire.responses import Answer, fields_of


class RequestStream(Stream):
    """A stream that also acts as the connection of its `Call`."""

    __slots__ = ("_body", "_call", "_left", "_untaken", "caller", "certificate", "server")

    def __init__(self, link: Link, number: int, request: Request, server: Server) -> None:
        super().__init__(link, number, request)
        self.server = server
        self.caller = ANYONE
        self.certificate = link.certificate
        self._call: Call | None = None
        self._body: Body | None = None
        self._left: int | None = None  # body bytes left, if Content-Length was given
        self._untaken = 0  # bytes received that the reader has not consumed

    def start(self, *, ops: bool, ends: bool) -> Coroutine[Any, Any, None] | None:
        """Returns the coroutine that serves the request, or None if it was rejected at once. `ends` means
        that it has no body. Raises Broken."""
        try:
            line, head = _read_head(self.request, self.server, ends=ends)
        except RaftkvError as error:
            self.server.pipeline.fail(self._add_call(NO_LINE, NO_HEAD), error)
            return None
        self._left = head.length
        self._count_body(0, ends=ends)
        call = self._add_call(line, head)
        body = Body(0 if ends else None, self, awaits_continue=head.expects_continue)
        body.length = head.length
        call.stream = self._body = body
        return self._answer(call, body, ops=ops)

    def _add_call(self, line: re.Match[bytes], head: Head) -> Call:
        server = self.server
        request_id = head.request_id or server.new_request_id()
        router = server.pipeline.router
        endpoint = router.unmatched(line[1])
        call = Call(server.pipeline, self, endpoint, head, line[2], router.no_query, request_id, self.began)
        self._call = call
        server.requests_in_flight += 1
        return call

    async def _answer(self, call: Call, body: Body, *, ops: bool) -> None:
        try:
            made = await self.server.pipeline.serve(call, self.request.method, ops=ops)
            if isinstance(made, Answer):
                call.reply(made)
            else:
                await self._stream(call, made)
        except ConnectionError:
            self.reset(INTERNAL_ERROR)
        finally:
            body.release()
            call.stream = call.head.refusal = None  # see `http1_connection.py`

    # --- the response ------------------------------------------------------------------------------

    def answered(self, call: Call) -> None:
        answer = call.answer
        if self._call is None or answer is None:
            return  # the client is gone
        self.server.pipeline.measure(call, answer, monotonic())
        if answer.close:
            self.link.leave()
        if answer.body and answer.status != 304 and call.method != "HEAD":
            self._begin(call, answer, answer.fields or fields_of(answer), ends=False)
            self.send(answer.body, last=True)
        else:
            self._begin(call, answer, answer.fields or fields_of(answer), ends=True)
            self._over()

    def _begin(self, call: Call, answer: Answer, fields: str, *, ends: bool) -> None:
        heads = self.server.response_heads
        block = (
            encoded(((":status", str(answer.status)),))
            + _encoded_lines(heads.common(monotonic()))
            + _encoded_lines(heads.own(call, answer))
            + _encoded_lines(call.extra + fields)
        )
        self._begun = True
        self.link.send(header_frames(self.number, block, ends=ends))

    async def _stream(self, call: Call, made: Streamed) -> None:
        """Sends a body of unknown length. With `then`, that protocol sends the rest of the body."""
        self.holds = made.holds
        try:
            async with chunks_of(self.server.pipeline, call, made) as chunks:
                self._begin(call, made.answer, fields_of(made.answer, chunked=False), ends=False)
                if call.method != "HEAD":
                    async for chunk in chunks:
                        self.holds = max(0, self.holds - len(chunk))
                        await self.write(chunk)
        finally:
            self.holds = 0
        if made.then is None or call.method == "HEAD":
            self.end()
        elif not self.ended:
            self._leave_to(made.then(False))

    def _leave_to(self, protocol: asyncio.Protocol) -> None:
        """`protocol` sends the rest of the response, without a task."""
        self._forget()
        transport = StreamTransport(self, protocol)
        protocol.connection_made(transport)

    def _forget(self) -> None:
        if self._call is not None:
            self._call = None
            self.server.requests_in_flight -= 1

    def _over(self) -> None:
        self._forget()
        super()._over()

    def lose(self) -> None:
        if self._body is not None:
            self._body.fail(ConnectionResetError("the client is gone"))
        super().lose()

    # --- the body ----------------------------------------------------------------------------------

    def receive(self, data: bytes, *, ends: bool) -> None:
        self._count_body(len(data), ends=ends)
        body = self._body
        if self.ended or body is None:
            super().receive(data, ends=ends)
            return
        self.client_ended = ends
        self._untaken += len(data)
        body.feed_frame(data, ends=ends)

    def _count_body(self, size: int, *, ends: bool) -> None:
        """Compares the body with its Content-Length (RFC 9113 §8.1.1). Raises Broken."""
        if self._left is not None:
            self._left -= size
            if self._left < 0 or (ends and self._left):
                raise Broken(PROTOCOL_ERROR, "the body is not as long as Content-Length says", self.number)

    # --- what a call needs of its connection -------------------------------------------------------

    @property
    def gone(self) -> bool:
        return self.ended

    def ask_for_body(self) -> None:
        self.link.send(header_frames(self.number, encoded(((":status", "100"),)), ends=False))

    def go_on_reading(self) -> None:
        """Reopens the receive window once the reader has consumed everything."""
        untaken, self._untaken = self._untaken, 0
        self.link.taken(self, untaken)

    def identified(self, call: Call) -> None:
        """See `http1_socket.py`. Each stream of a connection may have another token."""
        self.caller = call.caller
        if "Raftkv-Forwarded-By" not in call.headers:
            self.who = call.caller.id
            for part in (self.place, self._memory):
                if part is not None:
                    part.move(self.who)

    @property
    def is_idle(self) -> bool:
        waits_since = math.inf if self._body is None else self._body.waits_since
        return super().is_idle or monotonic() - waits_since > PATIENCE_S

    def give_way(self) -> bool:
        return (self._body is not None and self._body.refuse(self.no_room())) or super().give_way()

    def no_room(self) -> Overloaded:
        return no_room(self.server)

    def throttle(self) -> None:
        """Does nothing, since streams are independent."""

    def is_next(self, call: Call) -> bool:
        return True


class StreamTransport(asyncio.Transport):
    """Presents a stream as a write-only transport."""

    def __init__(self, stream: RequestStream, protocol: asyncio.Protocol) -> None:
        super().__init__()
        self._stream = stream
        self._protocol = protocol
        self._paused = False
        stream.on_lost = self._lost
        stream.on_sent = self._sent

    def write(self, data: Any) -> None:
        self._stream.send(data)
        if self._stream.waits and not self._paused:
            self._paused = True
            self._protocol.pause_writing()

    def _sent(self) -> None:
        if self._paused:
            self._paused = False
            self._protocol.resume_writing()

    def _lost(self) -> None:
        self._protocol.connection_lost(None)

    def is_closing(self) -> bool:
        return self._stream.ended

    def close(self) -> None:
        self._stream.end()

    def abort(self) -> None:
        self._stream.cut(INTERNAL_ERROR)


def _read_head(request: Request, server: Server, *, ends: bool) -> tuple[re.Match[bytes], Head]:
    """Raises the error for a malformed request."""
    first = b"%b %b HTTP/1.1\r\n" % (request.method, request.path)
    lines = [b"%b: %b\r\n" % field for field in request.fields]
    if request.authority is not None:
        lines.insert(0, b"Host: %b\r\n" % request.authority)
    if not ends and "content-length" not in request.headers:
        lines.append(b"Transfer-Encoding: chunked\r\n")
    headers = b"".join(lines)
    line = REQUEST_LINE.fullmatch(first)
    limits = server.limits
    if line is None or len(first) + len(headers) > min(
        limits.request_line_bytes_max, limits.header_bytes_max
    ):
        check_unfinished(first + headers, limits)
    assert line is not None
    read = b"1\r\n" + headers
    return line, server.heads.find(read) or server.heads.read(read)


@lru_cache(maxsize=1024)
def _encoded_lines(lines: str) -> bytes:
    """Encodes HTTP/1.1 header lines as part of a header block."""
    pairs = (line.partition(": ") for line in lines.split("\r\n") if line)
    return encoded_once((name.lower(), value) for name, _, value in pairs)
