"""The sending half of an HTTP/1.1 connection: writes responses in the order of their requests, and closes.

Requests may complete in any order, but only the oldest one may respond (RFC 9112 §9.3.2). A response is sent
in one of two ways:

- A complete one is stored in its request, and `flush` writes it when it is next.
- A streamed one is written by its task (`http1_streaming.py`). Its request is the oldest throughout.

Afterwards the connection continues with the next request, closes, or is handed over to another protocol.
"""

from __future__ import annotations

import asyncio
import re
from collections import deque
from time import monotonic
from typing import Final, Protocol

from raftkv.access.caller import ANYONE
from raftkv.access.certificates import Certificate
from raftkv.api.request import Request, Streamed
from raftkv.budget import Holder
from raftkv.errors import Overloaded, RaftkvError
from raftkv.http.connection import SERVING, Server
from raftkv.http.http1_socket import JOINED_BYTES_MAX, ClientSocket
from raftkv.http.http1_states import (
    CLOSED,
    CLOSING,
    LINGERING,
    MAY_FOLLOW,
    PARSING,
    READY,
    SKIPPING,
    TASK,
    THROTTLED,
    WAITING,
    State,
)
from raftkv.http.http1_streaming import write_streamed
from raftkv.wire.body import Body, no_room
from raftkv.wire.pause_detector import reset
from raftkv.wire.request_head import CLOSES, NO_HEAD, NO_LINE, PERSISTENT, Head
from raftkv.wire.responses import Response, fields_of

CONTINUE: Final = b"HTTP/1.1 100 Continue\r\n\r\n"
# How long the server does not read from a throttled client, whatever Retry-After says. Short,
# because others may share the connection.
THROTTLE_S = 0.1


class Owner(Holder, Protocol):
    """What a responder needs of its `http1_connection.Connection`."""

    def resume(self) -> None:
        """Continues with the requests that have waited."""

    def leave_to(self, protocol: asyncio.Protocol) -> None:
        """Hands the connection over to `protocol`."""


class Responder:
    """The requests in progress on a connection, and its state. It is their `RequestConnection`.

    It runs on the event loop, so it needs no lock. But it is re-entered: a request may call `responded` while
    the parser or `flush` is still on the stack.
    """

    __slots__ = (
        "_in_deferred_step",
        "_loop",
        "_ops",
        "_owner",
        "_pipeline",
        "_socket",
        "_task",
        "body",
        "caller",
        "certificate",
        "pending",
        "server",
        "state",
        "who",
    )

    def __init__(self, server: Server, socket: ClientSocket, owner: Owner, *, ops: bool) -> None:
        self.server = server
        self._socket = socket
        self._owner = owner
        self._ops = ops
        self._pipeline = server.pipeline
        self._loop = asyncio.get_running_loop()

        self.certificate: Certificate | None = None  # None unless the client has presented a verified one
        self.caller = ANYONE  # of the last request whose token was checked
        self.who = ""  # whom the budgets charge: that token's id, or else the client's address

        self.state = READY  # Only `enter` changes it.
        # The requests whose responses are not written yet, oldest first. The server's `requests_in_flight`
        # counts each of them. There are none in CLOSED.
        self.pending: deque[Request] = deque()
        # The task that serves the oldest request, if that needs one.
        self._task: asyncio.Task[None] | None = None
        # The body that gets the incoming bytes in TASK, SKIPPING and LINGERING.
        self.body: Body | None = None
        # Keeps a response from calling `flush` while `flush` itself is producing that response.
        self._in_deferred_step = False

    def connected(self, address: str, certificate: Certificate | None) -> None:
        self.who = address
        self.certificate = certificate

    def enter(self, state: State) -> None:
        assert state in MAY_FOLLOW[self.state], f"{self.state.name} -> {state.name}"
        self.state = state

    def add_request(self, line: re.Match[bytes], head: Head) -> Request:
        """Adds a request whose route is not known yet."""
        server = self.server
        request_id = head.request_id or server.new_request_id()
        pipeline = self._pipeline
        method, target = line.group(1, 2)
        endpoint, query = pipeline.router.unmatched(method), pipeline.router.no_query
        request = Request(pipeline, self, endpoint, head, target, query, request_id, self._socket.active_at)
        request.ending = head.ending
        self.pending.append(request)
        server.requests_in_flight += 1
        return request

    def refuse(self, error: RaftkvError) -> None:
        """Responds with an error instead of parsing a request, and closes the connection afterwards."""
        request = self.add_request(NO_LINE, NO_HEAD)
        self.enter(CLOSING)
        self._pipeline.fail(request, error)

    def responded(self, request: Request) -> None:
        """Writes the response, unless it has to wait for an earlier one, or can share a write."""
        requests = self.pending
        if self.state is PARSING or self._in_deferred_step:
            return  # A caller further up the stack will flush.
        if not requests or requests[0].response is None:
            return  # The connection is closed, or an earlier request must respond first.
        if len(requests) == 1:
            self.flush()
        else:
            self.server.flusher.flush_soon(self)  # the other responses may follow at once

    def flush(self) -> None:
        """Writes the responses that are ready, in order. Small ones share a write.

        The write is bounded, so that backpressure takes effect before further responses are produced."""
        socket, server, requests = self._socket, self.server, self.pending
        now = monotonic()
        out: list[bytes] = []
        body_bytes = 0
        ending = PERSISTENT
        while requests and socket.stalled is None and ending is not CLOSES and body_bytes < JOINED_BYTES_MAX:
            response = requests[0].response or self._run_deferred(requests[0])
            if response is None:
                break
            request = requests.popleft()
            server.requests_in_flight -= 1
            is_last = not requests and self._has_last_request()
            ending = CLOSES if response.close or is_last else request.ending
            fields = response.fields or fields_of(response)
            out.append(server.response_heads.http1(request, response, fields, ending, now))
            if response.status != 304 and request.endpoint.method != "HEAD":
                out.append(response.body)
                body_bytes += len(response.body)
            self._pipeline.measure(request, response, now)
        if out:
            socket.active_at = now
            joined = b"".join(out)
            server.bytes_sent += len(joined)
            socket.transport.write(joined)
            if ending is CLOSES or self.state is TASK or body_bytes >= JOINED_BYTES_MAX:
                self._after_write(body_bytes, closes=ending is CLOSES)
        if self.state is WAITING:
            self._loop.call_soon(self._owner.resume)

    def _after_write(self, body_bytes: int, *, closes: bool) -> None:
        """Continues after the last response, after that of a task, or after a write that was full."""
        if body_bytes >= JOINED_BYTES_MAX:
            self._socket.note_long_response(body_bytes)
        if closes:
            self._close_after_body()
        elif self.state is TASK:
            self._end_task()
        else:
            self.server.flusher.flush_soon(self)

    def _has_last_request(self) -> bool:
        """Returns whether no more requests will follow those already started."""
        return self.server.phase is not SERVING or (self._socket.client_ended and not self._socket.unparsed)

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
        socket = self._socket
        if self.state is CLOSED:
            return  # `Connection.check_timeouts` monitors the rest of the shutdown
        if socket.stalled is not None:  # The time that the client took to read does not count.
            for request in self.pending:
                request.extend_deadline(monotonic() - socket.active_at)
        socket.resume_writing()
        self.flush()

    def start_task(self, request: Request, method: bytes, body: Body, *, chunked: bool) -> None:
        """Serves the only pending request in a task. Incoming bytes go to its `body` from now on."""
        request.body_reader = self.body = body
        self.enter(TASK)
        self._task = self._pipeline.spawn(self._respond(request, method, body, chunked=chunked))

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
            if body.failed or body.needs_continue:
                request.ending = CLOSES  # the rest of the body would look like the next request
            if isinstance(response, Response):
                request.reply(response)
            else:
                await self._stream(request, response, chunked=chunked)
        except ConnectionError:  # the client is gone
            if self.state is not CLOSED:
                self._socket.transport.abort()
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
        await write_streamed(self.server, self._socket, request, response, chunked=chunked)
        if self.state is not CLOSED:
            self._end_stream(request, response, chunked=chunked)

    def _end_stream(self, request: Request, response: Streamed, *, chunked: bool) -> None:
        """Continues after a streamed response, as `flush` does after others."""
        self.pending.popleft()
        self.server.requests_in_flight -= 1
        if response.then is not None and request.method != "HEAD":
            self._owner.leave_to(response.then(chunked))
        elif request.ending is CLOSES or (not self.pending and self._has_last_request()):
            self._close_after_body()
        elif self.state is TASK:
            self._end_task()
            self._loop.call_soon(self._owner.resume)
        else:  # See `restart_in_task`. The transfer does not count against the reads that have waited for it.
            self._socket.note_activity()
            for later in self.pending:
                later.restart_deadline(later.timeout_s)
            self.flush()

    def _end_task(self) -> None:
        """Called after a task's response. The rest of the request's body may still arrive."""
        socket = self._socket
        body = self.body
        assert body is not None
        socket.note_activity()
        socket.restart_input_timer(socket.active_at)
        if body.ended:
            self.body = None
            self.enter(WAITING)
            if body.failed:  # a streamed response may have sent its head without `Connection: close`
                self.close()
        else:
            body.skip()
            self.enter(SKIPPING)
            socket.transport.resume_reading()

    def end_skipping(self) -> None:
        """Closes, or continues with the next request, now that an unread body has been discarded."""
        body, self.body = self.body, None
        assert body is not None
        if self.state is LINGERING or self._socket.client_ended or body.failed:
            self.close()
        else:
            self.enter(WAITING)
            self._owner.resume()

    def _close_after_body(self) -> None:
        """Called after the last response. Closing while a body still arrives would reset the connection,
        which could destroy that response (RFC 9112 §9.6)."""
        if self.state is TASK:
            self._end_task()
        if self.state is SKIPPING:
            self.enter(LINGERING)
        else:
            self.close()

    def close(self) -> None:
        """Closes gracefully. Responses that have been written are still delivered."""
        self._socket.close()
        self.end()

    def drop(self) -> None:
        """Resets the connection. Its requests may be too old to execute: see `pause_detector.py`."""
        self.end()
        if self._task is not None:
            self._task.cancel()
            self._task = None
        reset(self._socket.transport)

    def end(self) -> None:
        """Enters CLOSED, and abandons the pending requests. The transport is left to the caller."""
        if self.state is CLOSED:
            return
        self.enter(CLOSED)
        self.server.requests_in_flight -= len(self.pending)
        self.pending.clear()
        if self.body is not None:
            self.body.fail(ConnectionResetError("the client is gone"))
        self._socket.abandon()

    @property
    def gone(self) -> bool:
        return self.state is CLOSED or self._socket.transport.is_closing()

    def identified(self, request: Request) -> None:
        """Charges the connection to the request's token from now on, unless it comes from a node that
        forwards for many clients."""
        self.caller = request.caller
        if "Raftkv-Forwarded-By" not in request.headers and request.caller.id != self.who:
            self.who = request.caller.id
            self._socket.charge_to(self.who)

    def throttle(self) -> None:
        """Briefly stops reading from a client that sends too many requests. Does nothing while a task's body
        is being read or skipped, or once the connection is closing."""
        if self.state in (READY, PARSING, WAITING):
            self.enter(THROTTLED)
            self._socket.transport.pause_reading()
            self._loop.call_later(THROTTLE_S, self.unthrottle)

    def unthrottle(self) -> None:
        if self.state is THROTTLED:
            self.enter(WAITING)
            self._owner.resume()

    def send_continue(self) -> None:
        self._socket.write(CONTINUE)

    def resume_body(self) -> None:
        if self.state is TASK and not self._socket.unparsed:
            self._socket.transport.resume_reading()

    def no_room(self) -> Overloaded:
        return no_room(self.server)

    @property
    def is_idle(self) -> bool:
        return self._owner.is_idle

    def evict(self) -> bool:
        return self._owner.evict()
