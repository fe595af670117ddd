"""The sending half of an HTTP/1.1 connection: writes responses in the order of their requests, and closes.

Requests may complete in any order, but only the oldest one may respond (RFC 9112 §9.3.2). A response is sent
in one of two ways:

- A complete one is stored in its request, and `flush` writes it when it is next.
- A streamed one is written by its task, as fast as the client reads. Its request is the oldest throughout.

Afterwards the connection continues with the next request, closes, or is handed over to another protocol.
"""

from __future__ import annotations

import asyncio
from collections import deque
from functools import partial
from time import monotonic
from typing import Final

from raftkv.api.request import Request, Streamed
from raftkv.http.connection import Server, Stall, send_streamed
from raftkv.http.http1_socket import JOINED_BYTES_MAX, ClientSocket
from raftkv.http.http1_states import (
    CLOSED,
    LINGERING,
    MAY_FOLLOW,
    PARSING,
    READY,
    SKIPPING,
    TASK,
    WAITING,
    State,
)
from raftkv.wire.body import Body
from raftkv.wire.pause_detector import reset
from raftkv.wire.request_head import CLOSES, PERSISTENT
from raftkv.wire.responses import Response, fields_of

CONTINUE: Final = b"HTTP/1.1 100 Continue\r\n\r\n"


class Responder(ClientSocket):
    """The middle layer of a connection. The layer above appends to `pending`, and implements `_resume` and
    `_leave_to`."""

    __slots__ = (
        "_body",
        "_client_ended",
        "_in_deferred_step",
        "_ops",
        "_pipeline",
        "_task",
        "_unparsed_since",
        "pending",
        "state",
    )

    def __init__(self, server: Server, *, ops: bool) -> None:
        super().__init__(server)
        self.state = READY  # Only `_enter` changes it.
        # The requests whose responses are not written yet, oldest first. The server's `requests_in_flight`
        # counts each of them. There are none in CLOSED.
        self.pending: deque[Request] = deque()
        self._ops = ops
        self._pipeline = server.pipeline
        # The task that serves the oldest request, if that needs one.
        self._task: asyncio.Task[None] | None = None
        # The body that gets the incoming bytes in TASK, SKIPPING and LINGERING.
        self._body: Body | None = None
        # Since when the client owes the rest of a request: of the one in `_unparsed`, or of a skipped body.
        self._unparsed_since = 0.0
        # Whether the client has sent EOF. It may still be reading.
        self._client_ended = False
        # Keeps a response from calling `flush` while `flush` itself is producing that response.
        self._in_deferred_step = False

    def _resume(self) -> None:
        """Continues with the requests that have waited."""
        raise NotImplementedError

    def _leave_to(self, protocol: asyncio.Protocol) -> None:
        """Hands the connection over to `protocol`."""
        raise NotImplementedError

    def _enter(self, state: State) -> None:
        assert state in MAY_FOLLOW[self.state], f"{self.state.name} -> {state.name}"
        self.state = state

    def responded(self, request: Request) -> None:
        requests = self.pending
        if self.state is PARSING or self._in_deferred_step:
            return  # A caller further up the stack will flush.
        if not requests or requests[0].response is None:
            return  # The connection is closed, or an earlier request must respond first.
        if len(requests) == 1:
            self.flush()
        else:
            self.server.flush_soon(self)  # the other responses may follow at once

    def flush(self) -> None:
        """Writes the responses that are ready, in order. Small ones share a write.

        The write is bounded, so that backpressure takes effect before further responses are produced."""
        server, requests = self.server, self.pending
        now = monotonic()
        out: list[bytes] = []
        size = count = 0
        ending = PERSISTENT
        if requests and self._stalled is None:
            no_more_follow = self._has_last_request()
            while requests and ending is not CLOSES and size < JOINED_BYTES_MAX:
                response = requests[0].response or self._run_deferred(requests[0])
                if response is None:
                    break
                request = requests.popleft()
                count += 1
                is_last = no_more_follow and not requests
                ending = CLOSES if response.close or is_last else request.ending
                fields = response.fields or fields_of(response)
                out.append(server.response_heads.http1(request, response, fields, ending, now))
                if response.status != 304 and request.endpoint.method != "HEAD":
                    out.append(response.body)
                    size += len(response.body)
                self._pipeline.measure(request, response, now)
        if count:
            self._active_at = now
            joined = b"".join(out)
            server.bytes_sent += len(joined)
            server.requests_in_flight -= count
            self._transport.write(joined)
            if size >= JOINED_BYTES_MAX:
                self._note_long_response(size)
            if ending is CLOSES:
                self._close_after_body()
            elif self.state is TASK:
                self._end_task()
            elif size >= JOINED_BYTES_MAX:
                server.flush_soon(self)
        if self.state is WAITING:
            self._loop.call_soon(self._resume)

    def _has_last_request(self) -> bool:
        """Returns whether no more requests will follow those already started."""
        return not self.server.keeps_alive or (self._client_ended and not self._unparsed)

    def _run_deferred(self, request: Request) -> Response | None:
        """Runs the step that was deferred until this request is first in line. Returns the response, if
        any."""
        step, request.deferred = request.deferred, None
        if step is not None:
            self._in_deferred_step = True
            try:
                step(request)
            finally:
                self._in_deferred_step = False
        return request.response

    def is_next(self, request: Request) -> bool:
        return bool(self.pending) and self.pending[0] is request

    def resume_writing(self) -> None:
        if self.state is CLOSED:
            return  # `check_timeouts` monitors the rest of the shutdown
        if self._stalled is not None:  # The time that the client took to read does not count.
            for request in self.pending:
                request.base_deadline += monotonic() - self._active_at
        super().resume_writing()
        self.flush()

    def send_continue(self) -> None:
        self._write(CONTINUE)

    def restart_in_task(self, request: Request) -> None:
        """Only a task can stream a large value. The reads that are pipelined behind this one keep their
        places, and are looked up when their responses are next."""
        if self.is_next(request):  # or else the connection is closed
            request.extra_headers = ""
            self._task = self._pipeline.spawn(self._respond(request, None, request.body, chunked=True))

    async def _respond(self, request: Request, method: bytes | None, body: Body, *, chunked: bool) -> None:
        """The task of a request. `method` is None if the request has been routed already, and `chunked` says
        whether the client understands chunks."""
        try:
            response = await self._pipeline.serve(request, method, ops=self._ops)
            if body.failed or body.is_awaited:
                request.ending = CLOSES  # the rest of the body would look like the next request
            if isinstance(response, Response):
                request.reply(response)
            else:
                await self._stream(request, response, chunked=chunked)
        except ConnectionError:  # the client is gone
            if self.state is not CLOSED:
                self.abort()
        finally:
            body.release()
            # An error's traceback refers to the request. If the request kept its error as well, both would
            # stay in memory until the next garbage collection.
            request.body_reader = request.head.refusal = None
            if self._task is asyncio.current_task():  # The response may have started the next task.
                self._task = None

    async def _stream(self, request: Request, response: Streamed, *, chunked: bool) -> None:
        """Streams a body. With `then`, that protocol takes the connection over afterwards."""
        chunked = chunked and not response.has_content_length
        is_last = len(self.pending) == 1 and self._has_last_request()
        ends_by_closing = not (chunked or response.has_content_length)  # as for an HTTP/1.0 client
        if is_last or ends_by_closing or response.then is not None:
            request.ending = CLOSES
        self._stream_bytes = response.holds
        try:
            send = partial(self._send_chunks, request, response, chunked=chunked)
            await send_streamed(self._pipeline, request, response, send)
        finally:
            self._stream_bytes = 0
        if self.state is not CLOSED:
            self._end_stream(request, response, chunked=chunked)

    def _end_stream(self, request: Request, response: Streamed, *, chunked: bool) -> None:
        """Continues after a streamed response, as `flush` does after others."""
        self.pending.popleft()
        self.server.requests_in_flight -= 1
        if response.then is not None and request.method != "HEAD":
            self._leave_to(response.then(chunked))
        elif request.ending is CLOSES or (not self.pending and self._has_last_request()):
            self._close_after_body()
        elif self.state is TASK:
            self._end_task()
            self._loop.call_soon(self._resume)
        else:  # See `restart_in_task`. The transfer does not count against the reads that have waited for it.
            self._active_at = monotonic()
            for later in self.pending:
                later.restart_deadline(later.timeout_s)
            self.flush()

    async def _send_chunks(self, request: Request, response: Streamed, *, chunked: bool) -> None:
        self._write(self._stream_head(request, response.head, chunked=chunked))
        await self._drain()  # the next protocol would not learn that writing is paused
        if request.method != "HEAD":
            async for chunk in response.chunks:
                if chunk:
                    self._stream_bytes = max(0, self._stream_bytes - len(chunk))
                    self._write(*(_framed(chunk) if chunked else (chunk,)))
                    await self._drain()
            if chunked and response.then is None:
                self._write(b"0\r\n\r\n")

    def _stream_head(self, request: Request, response: Response, *, chunked: bool) -> bytes:
        fields = fields_of(response, chunked=chunked)
        return self.server.response_heads.http1(request, response, fields, request.ending, monotonic())

    def _end_task(self) -> None:
        """Called after a task's response. The rest of the request's body may still arrive."""
        body = self._body
        assert body is not None
        self._active_at = self._unparsed_since = monotonic()
        if body.ended:
            self._body = None
            self._enter(WAITING)
            if body.failed:  # a streamed response may have sent its head without `Connection: close`
                self._close()
        else:
            body.skip()
            self._enter(SKIPPING)
            self._transport.resume_reading()

    def _close_after_body(self) -> None:
        """Called after the last response. Closing while a body still arrives would reset the connection,
        which could destroy that response (RFC 9112 §9.6)."""
        if self.state is TASK:
            self._end_task()
        if self.state is SKIPPING:
            self._enter(LINGERING)
        else:
            self._close()

    @property
    def gone(self) -> bool:
        return self.state is CLOSED or self._transport.is_closing()

    def leave(self) -> None:
        """Does nothing, because HTTP/1.1 can announce the end of a connection only in a response."""

    def close_if_idle(self) -> None:
        if not self.pending and self.state is not CLOSED:
            self._close()

    def _close(self) -> None:
        """Closes gracefully: buffered data is still delivered as long as the client keeps reading."""
        if not self._transport.is_closing():  # after a second `close`, a TLS transport ignores `abort`
            self._transport.close()
        self._end()
        self._stalled = Stall()

    def drop(self) -> None:
        """Resets the connection. Its requests may be too old to execute: see `pause_detector.py`."""
        self._end()
        if self._task is not None:
            self._task.cancel()
            self._task = None
        reset(self._transport)

    def _end(self) -> None:
        """Enters CLOSED, and abandons the pending requests. The transport is left to the caller."""
        if self.state is CLOSED:
            return
        self._enter(CLOSED)
        self.server.requests_in_flight -= len(self.pending)
        self.pending.clear()
        self._unparsed = b""
        if self._body is not None:
            self._body.fail(ConnectionResetError("the client is gone"))
        self._wake_stream()


def _framed(chunk: bytes) -> tuple[bytes, ...]:
    """Frames one chunk. A large chunk is not copied, since a stalled client would pin both copies."""
    if len(chunk) < JOINED_BYTES_MAX:
        return (b"%x\r\n%b\r\n" % (len(chunk), chunk),)
    return b"%x\r\n" % len(chunk), chunk, b"\r\n"
