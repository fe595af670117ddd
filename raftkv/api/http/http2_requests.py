"""A non-gRPC request on an HTTP/2 stream. It becomes the same `Request` as over HTTP/1.1.

Its headers are rewritten in HTTP/1.1 syntax and read by the same parser, so each header rule has a single
implementation.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Coroutine
from functools import lru_cache, partial
from time import monotonic
from typing import Any

from raftkv.access.caller import ANYONE
from raftkv.api.http.connection import RETIRED, Server, may_write, outcome_unknown, send_streamed
from raftkv.api.http.http2_transport import StreamTransport
from raftkv.api.pipeline.request import Request, Streamed
from raftkv.api.wire.body import Body, overload_error
from raftkv.api.wire.http2.frames import INTERNAL_ERROR, PROTOCOL_ERROR, Http2Error, header_frames
from raftkv.api.wire.http2.header_blocks import RequestHeaders, encoded, encoded_once
from raftkv.api.wire.http2.streams import OPEN, Stream, StreamConnection
from raftkv.api.wire.parsing import split_target
from raftkv.api.wire.request_head import NO_HEAD, NO_LINE, REQUEST_LINE, Head, check_unfinished
from raftkv.api.wire.responses import Response, fields_of, streamed_fields_of
from raftkv.budget import STREAM
from raftkv.errors import Overloaded, RaftkvError


class RequestStream(Stream):
    """A stream that also acts as the connection of its `Request`: it supplies the body, and sends the
    response. `link` is the actual HTTP/2 connection."""

    __slots__ = ("_body", "_remaining", "_request", "_unconsumed", "caller", "certificate", "server")

    def __init__(self, link: StreamConnection, number: int, received: RequestHeaders, server: Server) -> None:
        super().__init__(link, number, received)
        self.server = server
        self.caller = ANYONE
        self.certificate = link.certificate
        self._request: Request | None = None  # set while it counts among the requests in flight
        self._body: Body | None = None  # None if the request was rejected immediately
        self._remaining: int | None = None  # body bytes left, if Content-Length was given
        self._unconsumed = 0  # bytes received that the reader has not consumed

    def start(self, *, ops: bool, ends: bool) -> Coroutine[Any, Any, None] | None:
        """Returns the coroutine that serves the request, or None if it was rejected immediately. `ends` means
        that it has no body. Raises Http2Error."""
        try:
            line, head = _read_head(self.received, self.server, ends=ends)
        except RaftkvError as error:
            self.server.pipeline.fail(self._add_request(NO_LINE, NO_HEAD), error)
            return None
        self._remaining = head.length
        self._count_body(0, ends=ends)
        request = self._add_request(line, head)
        # END_STREAM ends the body. Its declared length only lets a handler reject it early.
        body = Body(head.length, self, awaits_continue=head.expects_continue, awaits_frames=not ends)
        request.body_reader = self._body = body
        return self._respond(request, body, ops=ops)

    def _add_request(self, line: re.Match[bytes], head: Head) -> Request:
        server = self.server
        request_id = head.request_id or server.new_request_id()
        router = server.pipeline.router
        method, target = line.group(1, 2)
        endpoint = router.unmatched(method)
        request = Request(
            server.pipeline, self, endpoint, head, target, router.no_query, request_id, self.began
        )
        self._request = request
        server.requests_in_flight += 1
        return request

    async def _respond(self, request: Request, body: Body, *, ops: bool) -> None:
        try:
            response = await self.server.pipeline.serve(request, self.received.method, ops=ops)
            if isinstance(response, Response):
                request.reply(response)
            else:
                await self._stream(request, response)
        except ConnectionError:
            self.reset(INTERNAL_ERROR)
        finally:
            body.release()
            # The error's traceback refers to the request, so a request that kept the error would form a
            # reference cycle.
            request.body_reader = request.head.rejection = None

    @property
    def owes_short_response(self) -> bool:
        """Whether the response is incomplete, and is neither a download nor waiting for another client."""
        request = self._request
        if request is None:
            return False
        if self.state is OPEN:
            return request.endpoint.effect == "write"  # A batch streams the outcomes of its writes.
        return not request.asks_to_wait or self.server.phase is RETIRED  # Retiring ends every wait.

    def responded(self, request: Request) -> None:
        response = request.response
        if self._request is None or response is None:
            return  # the client is gone
        self.server.pipeline.measure(request, response, monotonic())
        if response.status == 503 and request.endpoint.label.endswith("/keepalive"):
            self.link.renewal_failed_at = monotonic()
        if response.body and response.status != 304 and request.method != "HEAD":
            self._begin(request, response, response.fields or fields_of(response), ends=False)
            self.send(response.body, last=True)
        else:
            self._begin(request, response, response.fields or fields_of(response), ends=True)
            self._on_end()

    def fail_write(self) -> None:
        request = self._request
        if request and may_write(request) and self.client_ended and not self.has_begun:
            request.reply(outcome_unknown(request))

    def _begin(self, request: Request, response: Response, fields: str, *, ends: bool) -> None:
        heads = self.server.response_heads
        block = (
            encoded(((":status", str(response.status)),))
            + _encoded_lines(heads.common(request, response, monotonic()))
            + _encoded_lines(heads.own(request, response))
            + _encoded_lines(request.extra_headers + fields)
        )
        self._send_head(block, ends=ends)

    async def _stream(self, request: Request, response: Streamed) -> None:
        """Streams a body. If the response has a `then`, as a watch does, the protocol that it returns sends
        the rest of the body."""
        self.hold(response.held_bytes)
        try:
            send = partial(self._send_chunks, request, response)
            await send_streamed(self.server.pipeline, request, response, send)
        finally:
            self.hold(0)
        if response.then is None or request.method == "HEAD":
            self.end()
        elif not self.ended:
            self._switch_protocol(response.then(False))

    async def _send_chunks(self, request: Request, response: Streamed) -> None:
        self._begin(request, response.head, streamed_fields_of(response.head, chunked=False), ends=False)
        if request.method != "HEAD":
            async for chunk in response.chunks:
                await self.write(chunk)

    def _switch_protocol(self, protocol: asyncio.Protocol) -> None:
        """`protocol` sends the rest of the response, without a task."""
        self._forget()
        transport = StreamTransport(self, protocol)
        protocol.connection_made(transport)

    def _forget(self) -> None:
        if self._request is not None:
            self._request = None
            self.server.requests_in_flight -= 1

    def _on_end(self) -> None:
        self._forget()
        self.resume_body()  # An unread body would otherwise shrink the connection's window permanently.
        self._body = None  # It refers back to this stream.
        super()._on_end()

    def lose(self) -> None:
        if self._body is not None:
            self._body.fail(ConnectionResetError("the client is gone"))
        super().lose()

    def receive(self, data: bytes, *, ends: bool) -> None:
        self._count_body(len(data), ends=ends)
        body = self._body
        if self.ended or body is None:
            super().receive(data, ends=ends)
            return
        self.client_ended = ends
        self._unconsumed += len(data)
        body.feed_frame(data, ends=ends)

    def _count_body(self, size: int, *, ends: bool) -> None:
        """Compares the body with its Content-Length (RFC 9113 §8.1.1). Raises Http2Error."""
        if self._remaining is not None:
            self._remaining -= size
            if self._remaining < 0 or (ends and self._remaining):
                raise Http2Error(
                    PROTOCOL_ERROR, "the body's length does not match Content-Length", self.number
                )

    @property
    def gone(self) -> bool:
        return self.ended

    def send_continue(self) -> None:
        self.link.send(header_frames(self.number, encoded(((":status", "100"),)), ends=False))

    def resume_body(self) -> None:
        """Reopens the receive window once the reader has consumed everything."""
        unconsumed, self._unconsumed = self._unconsumed, 0
        self.give_back(unconsumed)

    def identified(self, request: Request) -> None:
        self.caller = request.caller
        self.charge_to(request.caller.id)

    @property
    def slot_use(self) -> str:
        return STREAM

    @property
    def is_idle(self) -> bool:
        return super().is_idle or (self._body is not None and self._body.is_stalled)

    def evict(self) -> bool:
        return (self._body is not None and self._body.reject(self.overload_error())) or super().evict()

    def overload_error(self) -> Overloaded:
        return overload_error(self.server)

    def throttle(self) -> None:
        """Does nothing, since streams are independent."""

    def is_next(self, request: Request) -> bool:
        return True


def _read_head(received: RequestHeaders, server: Server, *, ends: bool) -> tuple[re.Match[bytes], Head]:
    """Raises the error for a malformed request."""
    first = b"%b %b HTTP/1.1\r\n" % (received.method, received.path)
    lines = [b"%b: %b\r\n" % field for field in received.fields]
    host = _host_to_add(received, server)
    if host is not None:
        lines.insert(0, b"Host: %b\r\n" % host)
    if not ends and "content-length" not in received.headers:
        lines.append(b"Transfer-Encoding: chunked\r\n")  # how HTTP/1.1 says that the length is unknown
    headers = b"".join(lines)
    line = REQUEST_LINE.fullmatch(first)
    limits = server.limits
    may_be_too_long = len(first) + len(headers) > min(limits.request_line_bytes_max, limits.header_bytes_max)
    if line is None or may_be_too_long:
        check_unfinished(first + headers, limits)
    assert line is not None
    # The cache of parsed heads expects the last digit of the HTTP version and its CRLF first.
    read = b"1\r\n" + headers
    return line, server.heads.find(read) or server.heads.read(read)


def _host_to_add(received: RequestHeaders, server: Server) -> bytes | None:
    """The parser requires exactly one Host header. So it rejects a `host` that differs from `:authority`
    (RFC 9113 §8.3.1), and a request with neither. HAProxy's health checks have neither, and are exempt."""
    authority, host = received.authority, received.headers.get("host")
    if authority is None:
        return b"" if host is None and _serves_any_host(received, server) else None
    if host is not None and host.encode("latin-1").lower() == authority.lower():
        return None
    return authority


def _serves_any_host(received: RequestHeaders, server: Server) -> bool:
    try:
        path, query = split_target(received.path)
        endpoint, _ = server.pipeline.router.find(received.method.decode("latin-1"), path, query, ops=False)
    except RaftkvError:
        return False
    route = endpoint.route
    return route is not None and route.serves_any_host


@lru_cache(maxsize=1024)
def _encoded_lines(lines: str) -> bytes:
    """Encodes HTTP/1.1 header lines as part of a header block."""
    pairs = (line.partition(": ") for line in lines.split("\r\n") if line)
    return encoded_once((name.lower(), value) for name, _, value in pairs)
