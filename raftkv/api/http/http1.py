"""One HTTP/1.1 connection (RFC 9112): finds its requests, starts them, and writes their responses in order.

**Requests.** A small, complete request starts on the fast path (`api/pipeline/pipeline.py`) if it can. Any
other gets a task, which reads its body as that arrives. Complete single-key requests run concurrently if all
of them are reads or all are writes (§9.3.2). So writes reach the log in their order, and a read sees the
writes before it. Any other request runs alone. One that has to wait is kept as bytes, and parsed afterwards
as if it had just arrived. Nothing more is read meanwhile, which bounds those bytes.

**Responses.** Requests may complete in any order, but only the oldest one may respond. A complete response is
stored in its request, and `flush` writes it when it is next. A streamed one is written by its task, no faster
than the client reads, and its request is the oldest throughout. Afterwards the connection continues with the
next request, closes, or is handed over to another protocol.

**Limits.** A connection uses a connection slot, and memory for incomplete requests and for responses that the
client has not read. Both come from budgets that all clients share (`raftkv/budget.py`), so it may be evicted
to make space for another client's. Requests have no timers of their own. The Raft engine enforces their
deadlines, and the server checks every connection once a second.

A connection that begins with HTTP/2's preface, or that has negotiated HTTP/2 in the TLS handshake, is handed
over to `http2.py` immediately.
"""

from __future__ import annotations

import asyncio
import re
from collections import deque
from enum import IntEnum, auto
from functools import partial
from time import monotonic, time
from typing import Final, cast

from raftkv.access.caller import ANYONE
from raftkv.access.certificates import Certificate
from raftkv.api.http.connection import (
    EVICTION_S,
    LINGER_S,
    SERVING,
    Server,
    Stall,
    address_of,
    certificate_of,
    may_write,
    outcome_unknown,
    send_streamed,
)
from raftkv.api.pipeline.request import Endpoint, Request, Streamed
from raftkv.api.wire.body import Body, overload_error
from raftkv.api.wire.http2.frames import PREFACE
from raftkv.api.wire.pause_detector import reset, waited_s
from raftkv.api.wire.problems import RequestTimeout
from raftkv.api.wire.request_head import (
    CLOSES,
    NO_HEAD,
    NO_LINE,
    PERSISTENT,
    REQUEST_LINE,
    Head,
    check_unfinished,
)
from raftkv.api.wire.responses import Response, fields_of, streamed_fields_of
from raftkv.budget import CONNECTION, Allocation
from raftkv.errors import BadRequest, Overloaded, RaftkvError
from raftkv.net.tls.transports import bytes_acknowledged, chosen_protocol, secured, send_progress
from raftkv.system.futures import wake

# The limit on pipelined requests in progress. It lets one client fill a batch of writes, but not crowd out
# other clients.
PENDING_MAX: Final = 64
# The largest request that is served without a task. For larger ones the cost of a task hardly matters.
PLAIN_BYTES_MAX: Final = 48 << 10
# How long the rest of such a small request may take to arrive. After that, a task reads it, with a deadline
# of its own.
UNFINISHED_S = 1.0
# How long the server does not read from a throttled client, whatever Retry-After says. It is short, because
# others may share the connection.
THROTTLE_S = 0.1
JOINED_BYTES_MAX: Final = 64 << 10  # the total size of responses that are joined into one write
# This many bytes may stay unparsed without being charged to the memory budget: enough for a typical request's
# head.
FREE_BYTES: Final = 4 << 10

CONTINUE: Final = b"HTTP/1.1 100 Continue\r\n\r\n"
LAST_CHUNK: Final = b"0\r\n\r\n"


class State(IntEnum):  # A plain Enum is hashed in Python, and each request looks up two transitions.
    """The state of a connection says what happens to incoming bytes.

    state       incoming bytes are                                  until
    READY       parsed into requests; an incomplete one is kept
    PARSING     being parsed; responses are written afterwards      the last of these bytes
    WAITING     kept, since the next request may not start yet      earlier responses have been read
    THROTTLED   kept, since the client sends too many requests      THROTTLE_S has passed
    TASK        the body of the request that a task serves; any     its response
                after the body are kept
    SKIPPING    discarded, since the response preceded the body     the body ends, or LINGER_S has passed
    LINGERING   discarded likewise, but no request may follow       the body ends, or LINGER_S has passed
    CLOSING     ignored, since a request was malformed or rejected  the response that says so
    CLOSED      not received: it is closed or has another protocol

    The client's EOF is not a separate state. It can arrive in any state, and the requests before it are
    served.
    """

    READY = auto()
    PARSING = auto()
    WAITING = auto()
    THROTTLED = auto()
    TASK = auto()
    SKIPPING = auto()
    LINGERING = auto()
    CLOSING = auto()
    CLOSED = auto()


READY, PARSING, WAITING, THROTTLED, TASK, SKIPPING, LINGERING, CLOSING, CLOSED = State

MAY_FOLLOW: dict[State, frozenset[State]] = {
    READY: frozenset({PARSING, THROTTLED, CLOSING, CLOSED}),
    PARSING: frozenset({READY, WAITING, THROTTLED, TASK, CLOSING, CLOSED}),
    WAITING: frozenset({PARSING, THROTTLED, CLOSED}),
    THROTTLED: frozenset({WAITING, CLOSED}),
    TASK: frozenset({WAITING, SKIPPING, CLOSED}),
    SKIPPING: frozenset({WAITING, LINGERING, CLOSED}),
    LINGERING: frozenset({CLOSED}),
    CLOSING: frozenset({CLOSED}),
    CLOSED: frozenset(),
}


class Http1Connection:
    """The `asyncio.Protocol` of one connection. The server calls it to check timeouts and to shut down,
    requests call it to deliver their responses, and a full budget may evict it.

    It is re-entered: a request may call `responded` while `_parse` or `flush` is still on the stack.
    """

    __slots__ = (
        "_active_at",
        "_address",
        "_body",
        "_client_ended",
        "_delivered",
        "_drained",
        "_find_head",
        "_head_bytes_max",
        "_idle_seconds_max",
        "_in_deferred_step",
        "_is_leaving",
        "_is_streaming",
        "_long_response_bytes",
        "_loop",
        "_memory",
        "_needed_bytes",
        "_ops",
        "_parsed_bytes",
        "_pending",
        "_period",
        "_pipeline",
        "_planned",
        "_slot",
        "_stalled",
        "_state",
        "_stream_bytes",
        "_task",
        "_transport",
        "_unparsed",
        "_unparsed_since",
        "_unsent_bytes",
        "caller",
        "certificate",
        "leaves_after_error",
        "server",
        "who",
    )

    def __init__(self, server: Server, *, ops: bool = False) -> None:
        """`ops` is set for connections to the probe and metrics listener."""
        self.server = server
        self._ops = ops
        self._pipeline = server.pipeline
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport  # asyncio provides it only after it has created the connection
        self._state = READY  # Only `_enter` changes it.
        self._active_at = monotonic()  # when the last bytes arrived, or the last response left
        self._idle_seconds_max = server.limits.idle_seconds_max

        # The client.
        self.certificate: Certificate | None = None  # None unless the client has presented a verified one
        self.caller = ANYONE  # the caller of the last request whose token was checked
        self._address = ""
        self.who = ""  # whom the budgets charge: that token's id, or else the client's address
        self._slot: Allocation | None = None  # None if the connection has not been admitted
        # The memory charged for `_unparsed` and `_unsent_bytes`, if any.
        self._memory: Allocation | None = None

        # Input.
        self._unparsed = b""  # received, but not yet part of a request
        # Since when the client owes the rest of a request: of the one in `_unparsed`, or of a skipped body.
        # The time in which the server did not read does not count.
        self._unparsed_since = 0.0
        # The incomplete request in `_unparsed` has at least this length. Waiting for that many bytes saves
        # parsing the head again for each part of the body.
        self._needed_bytes = 0
        # How much `_parse` has consumed. HTTP/2's preface is recognized only while this is 0.
        self._parsed_bytes = 0
        self._client_ended = False  # The client has sent EOF. It may still be reading.
        self._is_leaving = False  # The connection ends once it has responded to all that it has received.
        self._is_streaming = False  # The first pending request has begun a streamed response.
        self.leaves_after_error = False  # The next 503 or 504 response ends the connection.
        self._planned = {} if ops else server.planned  # the endpoints that can do without a task
        self._find_head = server.heads.find
        # A head up to this length can break neither limit, so it needs no closer check.
        self._head_bytes_max = min(server.limits.request_line_bytes_max, server.limits.header_bytes_max)

        # The requests whose responses are not written yet, oldest first. The server's `requests_in_flight`
        # counts each of them. There are none in CLOSED.
        self._pending: deque[Request] = deque()
        # The task that serves the oldest request, if that needs one.
        self._task: asyncio.Task[None] | None = None
        # The body that gets the incoming bytes in TASK, SKIPPING and LINGERING.
        self._body: Body | None = None
        # Keeps a response from calling `flush` while `flush` itself is producing that response.
        self._in_deferred_step = False

        # Output.
        self._stalled: Stall | None = None  # set while the write buffer is full, and after `_close`
        # The memory that the handler holds to produce the rest of a streamed response. It is charged only
        # while the client is slow to read.
        self._stream_bytes = 0
        self._unsent_bytes = 0  # the bytes that the client has not read, including `_stream_bytes`
        self._drained: asyncio.Future[None] | None = None  # wakes `_drain`
        # With TLS, a second buffer absorbs writes, so `pause_writing` does not reveal a slow client. The
        # periodic check has to look for one.
        self._delivered = 0  # how many bytes the client had acknowledged at the last check
        # The size of a response that may still be in that buffer, or 0 if none is.
        self._long_response_bytes = 0

        # `pauses.period()` changes whenever the process has been suspended for a long time. The connection is
        # then reset, because its client may have retried elsewhere (`api/wire/pause_detector.py`).
        self._period = server.pauses.period()

    def _enter(self, state: State) -> None:
        assert state in MAY_FOLLOW[self._state], f"{self._state.name} -> {state.name}"
        self._state = state

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        server = self.server
        self._transport = cast(asyncio.Transport, transport)
        server.connections.add(self)
        self.who = self._address = address_of(transport)
        self.certificate = certificate_of(transport)
        # A TLS 1.2 client can resume a session two hours later, which skips the expiry check.
        expired = self.certificate is not None and self.certificate.expires_s <= time()
        if expired or server.pauses.missed(waited_s(transport)):
            self.drop()
            return
        if chosen_protocol(transport) == "h2":
            self._speak_http2(b"")
            return
        slots = server.ops_slots if self._ops else server.slots
        self._slot = slots.take(self.who, self, use=CONNECTION)
        if self._slot is None:
            self._reject(
                Overloaded(
                    f"{slots.capacity} connections are open already, most of them from this address "
                    f"({server.limits.flag('connections_max')}); try again, or try another node"
                )
            )

    def data_received(self, data: bytes) -> None:
        # Not the loop's time, which uvloop keeps in whole milliseconds: most requests take less than one.
        now = monotonic()
        # Requests that arrive after the idle timeout, or after a pause, may be too old to execute.
        late = now - self._active_at > self._idle_seconds_max and self._check_idle_timeout(now)
        if late or self.server.pauses.period() != self._period:
            self.drop()
            return
        self._active_at = now
        self.server.bytes_received += len(data)
        if self._state is READY:
            if self._unparsed:
                data = self._unparsed + data
                if len(data) < self._needed_bytes:
                    self._unparsed = data
                    return
            self._parse(data)
        elif self._state is not CLOSING and self._state is not CLOSED:
            self._keep(data)

    def _keep(self, data: bytes) -> None:
        """Feeds the current body, and buffers any bytes that follow it."""
        body = self._body
        if body is not None:
            data = body.feed(data)
        if data:
            self._unparsed += data
            self._account_memory()
        if data or (body is not None and body.is_full):
            self._transport.pause_reading()
        if self._state in (SKIPPING, LINGERING) and body is not None and body.ended:
            self._end_skipping()

    def eof_received(self) -> bool:
        """Handles EOF. Returns True to keep the write side open for pending responses. That is impossible
        with TLS, where asyncio closes both directions at once."""
        self._client_ended = True
        if self._state is TASK and self._body is not None:
            self._body.feed_eof()
        elif self._state is READY and self._unparsed:
            self._parse(self._unparsed)
        elif self._state in (SKIPPING, LINGERING):
            return False
        return bool(self._pending or self._unparsed) and not secured(self._transport)

    def _resume(self) -> None:
        """Retries the buffered requests, unless they predate a process pause."""
        now = monotonic()
        self.server.pauses.period()  # After a pause, this drops every connection.
        if self._state is not WAITING or self._stalled is not None:
            return
        if len(self._pending) > PENDING_MAX // 2:
            # Wait until half have finished, so that the next requests start together and share a batch.
            return
        unparsed, self._unparsed = self._unparsed, b""
        self._parse(unparsed)
        self._unparsed_since = now
        if self._state is READY or (self._state is TASK and not self._unparsed):
            self._transport.resume_reading()

    def _parse(self, data: bytes) -> None:
        """Starts the requests that may run concurrently, and buffers the rest."""
        at, end = 0, len(data)
        self._enter(PARSING)
        while at < end and self._state is PARSING:
            if self._stalled is not None or len(self._pending) >= PENDING_MAX:
                self._enter(WAITING)
                break
            consumed = self._parse_one(data, at)
            if not consumed:
                break
            at += consumed
        self._parsed_bytes += at
        if self._state is PARSING:
            self._enter(READY)
        if at < end or self._unparsed or self._memory is not None:
            self._buffer_rest(data, at)
        # Responses were held back during PARSING, so that they can share a write.
        if self._pending and self._pending[0].response is not None:
            if self._state is READY:
                self.server.flusher.flush_immediate_response(self)
            else:
                self.flush()

    def _buffer_rest(self, data: bytes, at: int) -> None:
        """Replaces the buffered bytes with those from `at` on."""
        state = self._state
        rest = b"" if state in (CLOSING, CLOSED) else data[at:]
        if rest and state is not READY:
            self._transport.pause_reading()
        if at > 0 or not self._unparsed:  # Each request has its own time to become complete.
            self._unparsed_since = self._active_at
        self._unparsed = rest
        if len(rest) > FREE_BYTES or self._memory is not None:
            self._account_memory()

    def _parse_one(self, data: bytes, at: int) -> int:
        """Starts the request at `at` and returns its length, or 0 if it is incomplete, must wait, or is
        malformed."""
        line = REQUEST_LINE.match(data, at)
        if line is None:
            return self._parse_unfinished(data, at)
        headers_at = line.end()
        headers_end = data.find(b"\r\n\r\n", headers_at - 2)  # Without headers, the line's own CRLF counts.
        if headers_end < 0:
            return self._parse_unfinished(data, at)
        # Parsed heads are cached under their raw bytes, from the last digit of the HTTP version to the last
        # header's CRLF.
        lines, body_at = data[headers_at - 3 : headers_end + 2], headers_end + 4
        try:
            if body_at - at > self._head_bytes_max:
                check_unfinished(data[at:headers_end], self.server.limits)
            head = self._find_head(lines) or self.server.heads.read(lines)
        except RaftkvError as error:
            self._reject(error)
            return 0
        method, target, key, query = line.group(1, 2, 3, 4)
        # The key is not part of a route, so the single-key routes are found by their method alone.
        endpoint = self._planned.get((method, None if key else target.partition(b"?")[0]))
        # `head.plain` means that no header rules out the fast path.
        if endpoint is not None and head.plain:
            end = body_at + head.length  # type: ignore[operator]  # a plain one has a length
            is_small, is_complete = end - at <= PLAIN_BYTES_MAX, end <= len(data)
            if is_small and is_complete:
                if self._start_fast(endpoint, head, target, key, query, data[body_at:end]):
                    return end - at
            elif is_small and not self._is_overdue(at, UNFINISHED_S):
                self._needed_bytes = end - at
                return 0
        if self._state is not PARSING:  # The request has to wait for earlier ones.
            return 0
        return self._start_task(line, head, data, at, body_at)

    def _start_fast(
        self,
        endpoint: Endpoint,
        head: Head,
        target: bytes,
        key: bytes | None,
        query: bytes | None,
        body: bytes,
    ) -> bool:
        """Starts a complete request without a task. Returns False if it needs one, or has to wait."""
        server, requests, pipeline = self.server, self._pending, self._pipeline
        if requests and not self._may_overlap(endpoint, key):
            self._enter(WAITING)
            return False
        try:
            parsed = pipeline.router.query(endpoint, query) if query else pipeline.router.no_query
        except RaftkvError:  # the task reports it
            return False
        request_id = head.request_id or server.new_request_id()
        request = Request(  # Keywords would be slower.
            pipeline,
            self,
            endpoint,
            head,
            target,
            parsed,
            request_id,
            self._active_at,
            parsed.timeout_s,
            self._active_at + parsed.timeout_s,
            body,
            key,
        )
        # The request must be pending first, because it may get its response during `start`.
        requests.append(request)
        server.requests_in_flight += 1
        if pipeline.start(request):
            # This follows `start`, which may change `who` from the address to the token's id.
            server.last_client = self.who
            return True
        requests.pop()
        server.requests_in_flight -= 1
        return False

    def _may_overlap(self, endpoint: Endpoint, key: bytes | None) -> bool:
        """Whether a request may start before the earlier ones have their responses. A transaction runs alone,
        since its response can be large."""
        last = self._pending[-1]
        if key is None or last.path_argument is None or last.endpoint.effect != endpoint.effect:
            return False
        # A write that this node proposes or forwards itself could overtake an earlier request that it is
        # relaying to the leader.
        return not (last.queued_for_relay and self._pipeline.service.accepts_writes)

    def _start_task(self, line: re.Match[bytes], head: Head, data: bytes, at: int, body_at: int) -> int:
        """Starts a task that serves the request, with the part of the body that has arrived. Returns how many
        bytes that consumed, or 0 if the request has to wait."""
        if self._pending:
            self._enter(WAITING)
            return 0
        request = self._add_request(line, head)
        body = Body(head.length, self, awaits_continue=head.expects_continue)
        rest = body.feed(data[body_at:])
        if self._client_ended:
            body.feed_eof()
        # The task must not keep `line`, which refers to all of `data`. No budget would account for that.
        method, minor_version = line.group(1, 5)
        request.body_reader = self._body = body
        self._enter(TASK)
        self._task = self._pipeline.spawn(self._respond(request, method, body, chunked=minor_version == b"1"))
        return len(data) - len(rest) - at

    def _parse_unfinished(self, data: bytes, at: int) -> int:
        """Handles input that is not a complete head: empty lines, HTTP/2's preface, a partial head, or
        garbage. Returns how many bytes it consumed."""
        part = data[at:].lstrip(b"\r\n")
        skipped = len(data) - at - len(part)
        if skipped:  # Empty lines may precede a request (§2.2).
            return skipped
        limits = self.server.limits
        if not self._parsed_bytes and part.startswith(PREFACE):
            self._speak_http2(part)
            return len(data) - at
        try:
            may_become_preface = not self._parsed_bytes and PREFACE.startswith(part)
            if not may_become_preface:
                check_unfinished(part, limits)
            if self._client_ended:
                raise BadRequest("the request is incomplete: it ends inside its headers")
            if self._is_overdue(at, limits.header_seconds_max):
                raise RequestTimeout(
                    f"the headers were not complete within {limits.header_seconds_max} s of the first byte "
                    f"({limits.flag('header_seconds_max')})"
                )
        except RaftkvError as error:
            self._reject(error)
            return 0
        self._needed_bytes = 0
        return 0

    def _is_overdue(self, at: int, seconds: float) -> bool:
        """Returns whether the incomplete request at `at` has hit EOF, or began more than `seconds` ago."""
        if self._client_ended:
            return True
        began_earlier = at == 0 and bool(self._unparsed)  # or else it began in the bytes that just arrived
        return began_earlier and monotonic() - self._unparsed_since > seconds

    def _add_request(self, line: re.Match[bytes], head: Head) -> Request:
        """Adds a request whose route is not known yet."""
        server = self.server
        request_id = head.request_id or server.new_request_id()
        pipeline = self._pipeline
        method, target = line.group(1, 2)
        endpoint, query = pipeline.router.unmatched(method), pipeline.router.no_query
        request = Request(pipeline, self, endpoint, head, target, query, request_id, self._active_at)
        request.ending = head.ending
        self._pending.append(request)
        server.requests_in_flight += 1
        return request

    def _reject(self, error: RaftkvError) -> None:
        """Responds with an error instead of parsing a request, and closes the connection afterwards."""
        request = self._add_request(NO_LINE, NO_HEAD)
        self._enter(CLOSING)
        self._pipeline.fail(request, error)

    def restart_in_task(self, request: Request) -> None:
        """Serves a fast-path read again in a task, because only a task can stream a large value. The reads
        that are pipelined behind it keep their places, and are looked up when their responses are next."""
        if self.is_next(request):  # Otherwise the connection is closed.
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
            if self._state is not CLOSED:
                self._transport.abort()
        finally:
            body.release()
            # An error's traceback refers to the request. If the request kept its error as well, both would
            # stay in memory until the next garbage collection.
            request.body_reader = request.head.rejection = None
            if self._task is asyncio.current_task():  # The response may have started the next task.
                self._task = None

    def identified(self, request: Request) -> None:
        """Charges the connection to the request's token from now on, unless it comes from a node that
        forwards for many clients."""
        self.caller = request.caller
        owner = request.caller.id or self._address
        if "Raftkv-Forwarded-By" not in request.headers and owner != self.who:
            self.who = owner
            for part in (self._slot, self._memory):
                if part is not None:
                    part.move(self.who)
        elif self._slot is not None:
            # The connection keeps its owner, which is no longer just a guess from its address.
            self._slot.is_provisional = False

    @property
    def slot_use(self) -> str:
        return CONNECTION

    def throttle(self) -> None:
        """Briefly stops reading from a client that sends too many requests. Does nothing while a task's body
        is being read or skipped, or once the connection is closing."""
        if self._state in (READY, PARSING, WAITING):
            self._enter(THROTTLED)
            self._transport.pause_reading()
            self._loop.call_later(THROTTLE_S, self._unthrottle)

    def _unthrottle(self) -> None:
        if self._state is THROTTLED:
            self._enter(WAITING)
            self._resume()

    def send_continue(self) -> None:
        self._write(CONTINUE)

    def resume_body(self) -> None:
        if self._state is TASK and not self._unparsed:
            self._transport.resume_reading()

    def is_next(self, request: Request) -> bool:
        return bool(self._pending) and self._pending[0] is request

    def responded(self, request: Request) -> None:
        """Writes the response, unless it has to wait for an earlier one, or can share a write."""
        requests = self._pending
        if self._state is PARSING or self._in_deferred_step:
            return  # A caller further up the stack will flush.
        if not requests or requests[0].response is None:
            return  # The connection is closed, or an earlier request must respond first.
        if len(requests) == 1:
            self.flush()
        else:
            self.server.flusher.flush_soon(self)  # the other responses may follow immediately

    def flush(self) -> None:
        """Writes the responses that are ready, in order. Small ones share a write.

        The write is bounded, so that backpressure takes effect before further responses are produced."""
        server, requests = self.server, self._pending
        now = monotonic()
        out: list[bytes] = []
        body_bytes = 0
        ending = PERSISTENT
        while requests and self._stalled is None and ending is not CLOSES and body_bytes < JOINED_BYTES_MAX:
            response = requests[0].response or self._run_deferred(requests[0])
            if response is None:
                break
            request = requests.popleft()
            server.requests_in_flight -= 1
            # Closing before the pipelined requests have their responses would leave their outcomes unknown.
            closes = response.close or (self.leaves_after_error and response.status in (503, 504))
            is_last = not requests and (self._has_last_request() or (closes and not self._unparsed))
            ending = CLOSES if is_last else request.ending
            fields = response.fields or fields_of(response)
            out.append(server.response_heads.http1(request, response, fields, ending, now))
            if response.status != 304 and request.endpoint.method != "HEAD":
                out.append(response.body)
                body_bytes += len(response.body)
            self._pipeline.measure(request, response, now)
        if out:
            self._active_at = now
            joined = b"".join(out)
            server.bytes_sent += len(joined)
            self._transport.write(joined)
            if ending is CLOSES or self._state is TASK or body_bytes >= JOINED_BYTES_MAX:
                self._after_write(body_bytes, closes=ending is CLOSES)
        if self._state is WAITING:
            self._loop.call_soon(self._resume)

    def _after_write(self, body_bytes: int, *, closes: bool) -> None:
        """Continues after a write that ended the connection's last response or a task's response, or that
        reached `JOINED_BYTES_MAX`."""
        if body_bytes >= JOINED_BYTES_MAX:
            self._note_long_response(body_bytes)
        if closes:
            self._close_after_body()
        elif self._state is TASK:
            self._end_task()
        else:
            self.server.flusher.flush_soon(self)

    def _has_last_request(self) -> bool:
        """Returns whether no more requests will follow those already started."""
        return self.server.phase is not SERVING or (
            (self._client_ended or self._is_leaving) and not self._unparsed
        )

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

    async def _stream(self, request: Request, response: Streamed, *, chunked: bool) -> None:
        """Streams a body. If the response has a `then`, as a watch does, the protocol that it returns takes
        the connection over afterwards. Raises ConnectionError if the response is cut off."""
        chunked = chunked and not response.has_content_length
        is_last = len(self._pending) == 1 and self._has_last_request()
        ends_by_closing = not (chunked or response.has_content_length)  # as for an HTTP/1.0 client
        if is_last or ends_by_closing or response.then is not None:
            request.ending = CLOSES
        self._is_streaming, self._stream_bytes = True, response.held_bytes
        try:
            send = partial(self._send_chunks, request, response, chunked=chunked)
            await send_streamed(self._pipeline, request, response, send)
        finally:
            self._is_streaming, self._stream_bytes = False, 0
        if self._state is not CLOSED:
            self._end_stream(request, response, chunked=chunked)

    async def _send_chunks(self, request: Request, response: Streamed, *, chunked: bool) -> None:
        """Writes the head and the body. With `chunked`, the body is framed as in §7.1, but not ended if
        another protocol will continue it."""
        fields = streamed_fields_of(response.head, chunked=chunked)
        heads = self.server.response_heads
        self._write(heads.http1(request, response.head, fields, request.ending, monotonic()))
        await self._drain()  # A protocol that takes over would not learn that writing is already paused.
        if request.method == "HEAD":
            return
        async for chunk in response.chunks:
            if chunk:  # An empty one would end the body.
                self._stream_bytes = max(0, self._stream_bytes - len(chunk))
                self._write(*(_framed(chunk) if chunked else (chunk,)))
                await self._drain()
        if chunked and response.then is None:
            self._write(LAST_CHUNK)

    def _end_stream(self, request: Request, response: Streamed, *, chunked: bool) -> None:
        """Continues after a streamed response, as `flush` does after others."""
        self._pending.popleft()
        self.server.requests_in_flight -= 1
        if response.then is not None and request.method != "HEAD":
            self._switch_protocol(response.then(chunked))
        elif request.ending is CLOSES or (not self._pending and self._has_last_request()):
            self._close_after_body()
        elif self._state is TASK:
            self._end_task()
            self._loop.call_soon(self._resume)
        # This request came from `restart_in_task`. The reads behind it get a new timeout, since they had to
        # wait for its transfer.
        else:
            self._active_at = monotonic()
            for later in self._pending:
                later.restart_deadline(later.timeout_s)
            self.flush()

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

    def _end_skipping(self) -> None:
        """Closes, or continues with the next request, now that an unread body has been discarded."""
        body, self._body = self._body, None
        assert body is not None
        if self._state is LINGERING or self._client_ended or body.failed:
            self._close()
        else:
            self._enter(WAITING)
            self._resume()

    def _write(self, *parts: bytes) -> None:
        """Writes without waiting. Raises ConnectionResetError if the client is gone."""
        if self.gone:
            raise ConnectionResetError("the client is gone")
        size = sum(map(len, parts))
        self.server.bytes_sent += size
        self._transport.writelines(parts)
        if size >= JOINED_BYTES_MAX:
            self._note_long_response(size)

    async def _drain(self) -> None:
        """Returns once the client has read enough to continue, or is gone."""
        while self._stalled is not None and not self.gone:
            self._drained = self._loop.create_future()
            await self._drained

    def pause_writing(self) -> None:
        self._stalled = Stall(send_progress(self._transport))
        self._unsent_bytes = self._transport.get_write_buffer_size() + self._stream_bytes
        self._loop.call_soon(self._account_memory)  # not now, since the transport is in the middle of a write

    def resume_writing(self) -> None:
        if self._state is CLOSED:
            return  # `check_timeouts` monitors the rest of the shutdown
        if self._stalled is not None:  # The time that the client took to read does not count.
            for request in self._pending:
                request.extend_deadline(monotonic() - self._active_at)
        self._stalled = None
        self._unsent_bytes = 0
        if self._memory is not None:
            self._account_memory()
        self._active_at = monotonic()
        wake(self._drained)
        self.flush()

    def _account_memory(self) -> None:
        """Updates the memory that this connection is charged for, and evicts it if there is no space."""
        size = len(self._unparsed) + self._unsent_bytes
        if self._memory is None:
            self._memory = Allocation(self.server.memory, self.who, self)
        if not self._memory.resize(size):
            self.evict()
        elif not size:
            self._memory = None

    def _note_long_response(self, size: int) -> None:
        """Remembers a long response on a TLS connection. It waits in a buffer below the TLS layer, and only
        the next write would cause `pause_writing`, so its memory has to be charged separately."""
        if secured(self._transport):
            self._long_response_bytes = size

    def _account_long_response(self) -> None:
        """Charges for the response of `_note_long_response` until the client has received it."""
        if not self._long_response_bytes:
            return
        if bytes_acknowledged(self._transport) is None:  # Nothing is in flight, or the system can't tell.
            self._unsent_bytes = self._long_response_bytes = 0
        else:
            self._unsent_bytes = self._long_response_bytes + self._stream_bytes
        self._account_memory()

    def check_timeouts(self, now: float) -> None:
        """Called once a second. Closes the connection if it has timed out."""
        self._account_long_response()
        if self._stalled is not None:
            self._stalled.check(self._transport, now, self.server.limits.write_stall_seconds_max)
        elif self._state is READY and self._unparsed:
            self._parse(self._unparsed)  # Parsing it again notices if the request is overdue.
        elif self._state in (SKIPPING, LINGERING) and now - self._unparsed_since > LINGER_S:
            self._close()
        elif self._check_idle_timeout(now):
            if bytes_acknowledged(self._transport) is None:
                self._close()
            else:  # A graceful close would wait for a client that has stopped reading.
                self.abort()

    def _check_idle_timeout(self, now: float) -> bool:
        """Returns whether the idle timeout has passed, after a last look for activity. It compares
        timestamps, since the periodic check may run late."""
        if now - self._active_at <= self._idle_seconds_max or self._pending or self._unparsed:
            return False
        delivered = bytes_acknowledged(self._transport)
        if delivered is not None and delivered != self._delivered:  # A client with TLS has read more.
            self._delivered, self._active_at = delivered, now
        return now - self._active_at > self._idle_seconds_max

    @property
    def is_idle(self) -> bool:
        """Whether the connection is waiting for a request, for the rest of one, or for the client to read.

        A read whose client has sent EOF also counts as idle. EOF is the only sign of an abandoned long poll,
        which would otherwise keep its slot until its timeout."""
        if self._stalled is not None:
            return self._stalled.allows_eviction
        if not self._pending:
            return True
        if self._client_ended and self._state is TASK and self._pending[0].method == "GET":
            return True
        return self._body is not None and self._body.is_stalled

    def evict(self) -> bool:
        """Evicts the connection. An incomplete request is rejected, and pending responses are aborted."""
        if self._stalled is not None:  # The client would not read an error.
            self.abort()
        elif self._body is not None and self._body.reject(self.overload_error()):
            pass  # The request's task responds with that error.
        elif self._state is not READY or self._pending:
            self.fail_writes()
            self.abort()
        elif self._unparsed:
            self._reject(self.overload_error())
        else:
            self._close()
        self._loop.call_later(EVICTION_S, self._transport.abort)
        return True

    def overload_error(self) -> Overloaded:
        return overload_error(self.server)

    def leave(self) -> None:
        """Waits for the next response, because only there can HTTP/1.1 announce the end of a connection."""
        self._is_leaving = True

    def close_if_idle(self) -> None:
        if not self._pending and self._state is not CLOSED:
            self._close()

    def _close_after_body(self) -> None:
        """Called after the last response. Closing while a body still arrives would reset the connection,
        which could destroy that response (§9.6)."""
        if self._state is TASK:
            self._end_task()
        if self._state is SKIPPING:
            self._enter(LINGERING)
        else:
            self._close()

    def _close(self) -> None:
        """Closes gracefully. What has been written is still delivered, as long as the client reads."""
        if not self._transport.is_closing():  # after a second `close`, a TLS transport ignores `abort`
            self._transport.close()
        self._stalled = Stall()
        self._end()

    def fail_writes(self) -> None:
        if self._is_streaming or (self._body is not None and not self._body.ended):
            return
        for request in self._pending:
            if self.gone or not may_write(request):
                return  # Responses must keep their order.
            response, now = request.response or outcome_unknown(request), monotonic()
            ending = CLOSES if request is self._pending[-1] else PERSISTENT
            head = self.server.response_heads.http1(request, response, fields_of(response), ending, now)
            self._write(head, response.body)
            self._pipeline.measure(request, response, now)

    def abort(self) -> None:
        self._transport.abort()

    def drop(self) -> None:
        """Resets the connection, whose requests may be too old to execute safely
        (`api/wire/pause_detector.py`)."""
        self._end()
        if self._task is not None:
            self._task.cancel()
            self._task = None
        reset(self._transport)

    def connection_lost(self, error: Exception | None) -> None:
        self._end()
        self._unregister()

    def _speak_http2(self, data: bytes) -> None:
        protocol = self.server.speak_http2(ops=self._ops)
        self._switch_protocol(protocol)
        protocol.data_received(data)

    def _switch_protocol(self, protocol: asyncio.Protocol) -> None:
        """Hands the connection over to `protocol`."""
        if self.gone:
            raise ConnectionResetError("the client is gone")
        self._end()
        self._unregister()
        self._transport.set_protocol(protocol)
        protocol.connection_made(self._transport)
        self._transport.resume_reading()

    def _end(self) -> None:
        """Enters CLOSED, and abandons the pending requests. The transport may get another protocol."""
        if self._state is CLOSED:
            return
        self._enter(CLOSED)
        self.server.requests_in_flight -= len(self._pending)
        self._pending.clear()
        if self._body is not None:
            self._body.fail(ConnectionResetError("the client is gone"))
            self._body = None  # It refers back to this connection.
        self._unparsed = b""
        wake(self._drained)

    @property
    def gone(self) -> bool:
        return self._state is CLOSED or self._transport.is_closing()

    def _unregister(self) -> None:
        """Call this only once nothing is left to send, since an unread response still takes up memory."""
        self.server.connections.discard(self)
        self._unsent_bytes = 0
        for part in (self._slot, self._memory):
            if part is not None:
                part.release()


def _framed(chunk: bytes) -> tuple[bytes, ...]:
    """Frames one chunk. A large chunk is not copied, since a stalled client would pin both copies."""
    if len(chunk) < JOINED_BYTES_MAX:
        return (b"%x\r\n%b\r\n" % (len(chunk), chunk),)
    return b"%x\r\n" % len(chunk), chunk, b"\r\n"
