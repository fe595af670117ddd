"""One HTTP/1.1 connection: parses requests from its bytes, and starts them.

This is the top of three layers. `http1_responder.py` writes the responses, and `http1_socket.py` handles
backpressure. They are base classes, so that a request pays for no calls that merely delegate.

`http1_states.py` says what happens to incoming bytes. A request that has to wait is kept as bytes, and parsed
afterwards as if it had just arrived. Nothing more is read meanwhile, which bounds those bytes.

Complete single-key requests run concurrently if all of them are reads or all are writes (RFC 9112 §9.3.2). So
writes reach the log in their order, and a read sees the writes before it. Any other request runs alone.

A connection that begins with HTTP/2's preface, or that has negotiated HTTP/2 in the TLS handshake, is handed
over to `http2_connection.py` at once.

Requests have no timers of their own. The engine keeps their deadlines, and the server checks every connection
once a second.
"""

from __future__ import annotations

import asyncio
import re
from time import monotonic, time
from typing import Final, cast

from raftkv.api.request import Endpoint, Request
from raftkv.errors import BadRequest, Overloaded, RaftkvError
from raftkv.http.connection import EVICTION_S, LINGER_S, Server, address_of, certificate_of
from raftkv.http.http1_responder import Responder
from raftkv.http.http1_states import (
    CLOSED,
    CLOSING,
    LINGERING,
    PARSING,
    READY,
    SKIPPING,
    TASK,
    THROTTLED,
    WAITING,
)
from raftkv.net.tls.transports import bytes_taken, chosen_protocol, secured
from raftkv.wire.body import EVICTION_GRACE_S, Body
from raftkv.wire.http2.frames import PREFACE
from raftkv.wire.pause_detector import waited_s
from raftkv.wire.problems import RequestTimeout
from raftkv.wire.request_head import NO_HEAD, NO_LINE, REQUEST_LINE, Head, check_unfinished

# Enough for one pipelining client to fill a batch, and not enough to crowd out the others.
PENDING_MAX: Final = 64
# The largest request that is served without a task. For larger ones the cost of a task hardly matters.
PLAIN_BYTES_MAX: Final = 48 << 10
# How long the rest of such a request may take to arrive. Then a task reads it, with a deadline of its own.
UNFINISHED_S = 1.0
# How long the server does not read from a throttled client, whatever Retry-After says. Short,
# because others may share the connection.
THROTTLE_S = 0.1
# Memory that a connection is not charged for: enough for the head of a typical request.
FREE_BYTES: Final = 4 << 10


class Connection(Responder):
    """An `asyncio.Protocol`. The server uses it as an `AnyConnection`, and its budgets may evict it."""

    # Without slots, a small request takes a tenth longer.
    __slots__ = (
        "_find_head",
        "_head_bytes_max",
        "_idle_seconds_max",
        "_needed_bytes",
        "_parsed_bytes",
        "_period",
        "_planned",
    )

    def __init__(self, server: Server, *, ops: bool = False) -> None:
        """`ops` is set for connections to the probe and metrics listener."""
        super().__init__(server, ops=ops)
        limits = server.limits
        self._planned = {} if ops else server.planned  # the endpoints that can do without a task
        self._find_head = server.heads.find
        # A head up to this length can break neither limit, so it needs no closer check.
        self._head_bytes_max = min(limits.request_line_bytes_max, limits.header_bytes_max)
        self._idle_seconds_max = limits.idle_seconds_max
        # If the detector's period differs from this one, the process was paused: see `drop`.
        self._period = server.pauses.period()
        # How much `_parse` has consumed. HTTP/2's preface is recognized only while this is 0.
        self._parsed_bytes = 0
        # The length of the incomplete request in `_unparsed`, or 0 if that is unknown. It saves parsing the
        # head again for each part of the body.
        self._needed_bytes = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        server = self.server
        server.connections.add(self)
        self.certificate = certificate_of(transport)
        # A TLS 1.2 client can resume a session two hours later, which skips the expiry check.
        expired = self.certificate is not None and self.certificate.expires_s <= time()
        if expired or server.pauses.missed(waited_s(transport)):
            self.drop()
            return
        if chosen_protocol(transport) == "h2":
            self._speak_http2(b"")
            return
        self.who = address_of(transport)
        slots = server.ops_slots if self._ops else server.slots
        self._slot = slots.take(self.who, self)
        if self._slot is None:
            self._refuse(
                Overloaded(
                    f"{slots.capacity} connections are open already, most of them from this address "
                    f"({server.limits.flag('connections_max')}); try again, or try another node"
                )
            )

    def connection_lost(self, error: Exception | None) -> None:
        self._end()
        self._unregister()

    def _unregister(self) -> None:
        self.server.connections.discard(self)
        self._release_shares()

    def eof_received(self) -> bool:
        """Handles EOF. Returns True to keep the write side open for pending responses. That is impossible
        with TLS, where asyncio closes both directions at once."""
        self._client_ended = True
        if self.state is TASK and self._body is not None:
            self._body.cut()
        elif self.state is READY and self._unparsed:
            self._parse(self._unparsed)
        elif self.state in (SKIPPING, LINGERING):
            return False
        return bool(self.pending or self._unparsed) and not secured(self._transport)

    @property
    def is_idle(self) -> bool:
        """Whether the connection is waiting for a request, for the rest of one, or for the client to read."""
        if self._stalled is not None:
            return self._stalled.allows_eviction
        if not self.pending:
            return True
        return self._body is not None and monotonic() - self._body.waits_since > EVICTION_GRACE_S

    def evict(self) -> bool:
        """Evicts the connection. An incomplete request is rejected, and pending responses are aborted."""
        if self._stalled is None and self._body is not None and self._body.refuse(self.no_room()):
            pass  # The request's task responds with that error.
        elif self.state is READY and not self.pending and self._stalled is None:
            if self._unparsed:
                self._refuse(self.no_room())
            else:
                self._close()
        else:
            self.abort()
        self._loop.call_later(EVICTION_S, self._transport.abort)
        return True

    def check_timeouts(self, now: float) -> None:
        """Called once a second. Closes the connection if it has timed out."""
        if self._long_response_bytes:
            self._account_long_response()
        if self._stalled is not None:
            self._stalled.check(self._transport, now, self.server.limits.write_stall_seconds_max)
        elif self.state is READY and self._unparsed:
            self._parse(self._unparsed)  # Parsing it again notices if the request is overdue.
        elif self.state in (SKIPPING, LINGERING) and now - self._unparsed_since > LINGER_S:
            self._close()
        elif self._check_idle_timeout(now):
            if bytes_taken(self._transport) is None:
                self._close()
            else:  # A graceful close would wait for a client that has stopped reading.
                self.abort()

    def _check_idle_timeout(self, now: float) -> bool:
        """Returns whether the idle timeout has passed, after a last look for activity. It compares
        timestamps, since the periodic check may run late."""
        if now - self._active_at <= self._idle_seconds_max or self.pending or self._unparsed:
            return False
        self._note_tls_progress(now)
        return now - self._active_at > self._idle_seconds_max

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
        if self.state is READY:
            if self._unparsed:
                data = self._unparsed + data
                if len(data) < self._needed_bytes:
                    self._unparsed = data
                    return
            self._parse(data)
        elif self.state is not CLOSING and self.state is not CLOSED:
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
        if self.state in (SKIPPING, LINGERING):
            self._skip()

    def _parse(self, data: bytes) -> None:
        """Starts the requests that may run concurrently, and buffers the rest."""
        at, end = 0, len(data)
        self._enter(PARSING)
        while at < end and self.state is PARSING:
            if self._stalled is not None or len(self.pending) >= PENDING_MAX:
                self._enter(WAITING)
                break
            consumed = self._parse_one(data, at)
            if not consumed:
                break
            at += consumed
        self._parsed_bytes += at
        if self.state is PARSING:
            self._enter(READY)
        if at < end or self._unparsed or self._memory is not None:
            self._buffer_rest(data, at)
        # Responses were held back during PARSING, so that they can share a write.
        if self.pending and self.pending[0].response is not None:
            if self.state is READY:
                self.server.flush_immediate_response(self)
            else:
                self.flush()

    def _buffer_rest(self, data: bytes, at: int) -> None:
        """Replaces the buffered bytes with those from `at` on."""
        if at or not self._unparsed:
            self._unparsed_since = self._active_at  # the held bytes now belong to another request
        self._unparsed = data[at:] if self.state not in (CLOSING, CLOSED) else b""
        if self._unparsed and self.state is not READY:
            self._transport.pause_reading()
        if len(self._unparsed) > FREE_BYTES or self._memory is not None:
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
        # Parsed heads are cached by their lines. These begin with the version's last digit and its CRLF.
        lines, body_at = data[headers_at - 3 : headers_end + 2], headers_end + 4
        try:
            if body_at - at > self._head_bytes_max:
                check_unfinished(data[at:headers_end], self.server.limits)
            head = self._find_head(lines) or self.server.heads.read(lines)
        except RaftkvError as error:
            return self._refuse(error)
        method, target, key, query = line.group(1, 2, 3, 4)
        # The key is no part of a route, so the single-key routes are found by their method alone.
        endpoint = self._planned.get((method, None if key else target.partition(b"?")[0]))
        if endpoint is not None and head.plain:
            end = body_at + head.length  # type: ignore[operator]  # a plain one has a length
            is_small, is_complete = end - at <= PLAIN_BYTES_MAX, end <= len(data)
            if is_small and is_complete:
                if self._start_fast(endpoint, head, target, key, query, data[body_at:end]):
                    return end - at
            elif is_small and not self._is_overdue(at, UNFINISHED_S):
                self._needed_bytes = end - at
                return 0
        if self.state is not PARSING:  # The request has to wait for earlier ones.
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
        server, requests, pipeline = self.server, self.pending, self._pipeline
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
        server.last_client = self.who
        if pipeline.fast_path.start(request):
            return True
        requests.pop()
        server.requests_in_flight -= 1
        return False

    def _may_overlap(self, endpoint: Endpoint, key: bytes | None) -> bool:
        """Whether a request may start before the earlier ones have their responses. A transaction runs alone,
        since its response can be large."""
        last = self.pending[-1]
        if key is None or last.path_argument is None or last.endpoint.effect != endpoint.effect:
            return False
        # A write that this node proposes or forwards itself could overtake one that it has relayed.
        return not (last.queued_for_relay and self._pipeline.service.accepts_writes)

    def _start_task(self, line: re.Match[bytes], head: Head, data: bytes, at: int, body_at: int) -> int:
        """Starts a task that serves the request, with the part of the body that has arrived. Returns how many
        bytes that consumed, or 0 if the request has to wait."""
        if self.pending:
            self._enter(WAITING)
            return 0
        request = self._add_request(line, head)
        body = Body(head.length, self, awaits_continue=head.expects_continue)
        rest = body.feed(data[body_at:])
        if self._client_ended:
            body.cut()
        request.body_reader = self._body = body
        self._enter(TASK)
        # The task must not keep `line`, which refers to all of `data`. No budget would account for that.
        method, minor_version = line.group(1, 5)
        self._task = self._pipeline.spawn(self._respond(request, method, body, chunked=minor_version == b"1"))
        return len(data) - len(rest) - at

    def _parse_unfinished(self, data: bytes, at: int) -> int:
        """Handles input that is not a complete head: empty lines, HTTP/2's preface, a partial head, or
        garbage. Returns how many bytes it consumed."""
        part = data[at:].lstrip(b"\r\n")
        skipped = len(data) - at - len(part)
        if skipped:  # Empty lines may precede a request (RFC 9112 §2.2).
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
            return self._refuse(error)
        self._needed_bytes = 0
        return 0

    def _is_overdue(self, at: int, seconds: float) -> bool:
        """Returns whether the incomplete request at `at` has hit EOF, or began more than `seconds` ago."""
        if self._client_ended:
            return True
        began_earlier = at == 0 and bool(self._unparsed)  # or else it began in the bytes that just arrived
        return began_earlier and monotonic() - self._unparsed_since > seconds

    def _refuse(self, error: RaftkvError) -> int:
        """Responds with an error instead of parsing a request, and closes the connection afterwards.
        Returns 0, the number of bytes that were consumed."""
        request = self._add_request(NO_LINE, NO_HEAD)
        self._enter(CLOSING)
        self._pipeline.fast_path.fail(request, error)
        return 0

    def _add_request(self, line: re.Match[bytes], head: Head) -> Request:
        """Adds a request whose route is not known yet."""
        server = self.server
        request_id = head.request_id or server.new_request_id()
        pipeline = self._pipeline
        method, target = line.group(1, 2)
        endpoint, query = pipeline.router.unmatched(method), pipeline.router.no_query
        request = Request(pipeline, self, endpoint, head, target, query, request_id, self._active_at)
        request.ending = head.ending
        self.pending.append(request)
        server.requests_in_flight += 1
        return request

    def throttle(self) -> None:
        """Briefly stops reading from a client that sends too many requests."""
        if self.state in (READY, PARSING, WAITING):
            self._enter(THROTTLED)
            self._transport.pause_reading()
            self._loop.call_later(THROTTLE_S, self.unthrottle)

    def unthrottle(self) -> None:
        if self.state is THROTTLED:
            self._enter(WAITING)
            self._resume()

    def _resume(self) -> None:
        """Retries the buffered requests, unless they predate a process pause."""
        now = monotonic()
        self.server.pauses.period()  # After a pause, this drops every connection.
        if self.state is not WAITING or self._stalled is not None:
            return
        if len(self.pending) > PENDING_MAX // 2:
            return  # Starting many at once lets them share a batch.
        unparsed, self._unparsed = self._unparsed, b""
        self._parse(unparsed)
        self._unparsed_since = now  # the time until now does not count against the client
        if self.state is READY or (self.state is TASK and not self._unparsed):
            self._transport.resume_reading()

    def _skip(self) -> None:
        """Continues with the next request once the unread body has been discarded."""
        body = self._body
        assert body is not None
        if not body.ended:
            return
        self._body = None
        if self.state is LINGERING or self._client_ended or body.failed:
            self._close()
        else:
            self._enter(WAITING)
            self._resume()

    def _leave_to(self, protocol: asyncio.Protocol) -> None:
        """Hands the connection over to `protocol`."""
        if self.gone:
            raise ConnectionResetError("the client is gone")
        self._end()
        self._unregister()
        self._transport.set_protocol(protocol)
        protocol.connection_made(self._transport)
        self._transport.resume_reading()

    def _speak_http2(self, data: bytes) -> None:
        protocol = self.server.speak_http2(ops=self._ops)
        self._leave_to(protocol)
        protocol.data_received(data)

    def resume_body(self) -> None:
        if self.state is TASK and not self._unparsed:
            self._transport.resume_reading()
