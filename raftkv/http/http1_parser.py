"""The receiving half of an HTTP/1.1 connection: finds the requests in its bytes, and starts them.

A small, complete request starts on the fast path (`api/pipeline.py`) if it can. Any other gets a task, which
reads its body as that arrives.

Complete single-key requests run concurrently if all of them are reads or all are writes (RFC 9112 §9.3.2). So
writes reach the log in their order, and a read sees the writes before it. Any other request runs alone.

A request that has to wait is kept as bytes, and parsed afterwards as if it had just arrived. Nothing more is
read meanwhile, which bounds those bytes.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from time import monotonic
from typing import Final

from raftkv.api.request import Endpoint, Request
from raftkv.errors import BadRequest, RaftkvError
from raftkv.http.connection import Server
from raftkv.http.http1_responder import Responder
from raftkv.http.http1_socket import ClientSocket
from raftkv.http.http1_states import CLOSED, CLOSING, PARSING, READY, WAITING
from raftkv.wire.body import Body
from raftkv.wire.http2.frames import PREFACE
from raftkv.wire.problems import RequestTimeout
from raftkv.wire.request_head import REQUEST_LINE, Head, check_unfinished

# Enough for one pipelining client to fill a batch, and not enough to crowd out the others.
PENDING_MAX: Final = 64
# The largest request that is served without a task. For larger ones the cost of a task hardly matters.
PLAIN_BYTES_MAX: Final = 48 << 10
# How long the rest of such a request may take to arrive. Then a task reads it, with a deadline of its own.
UNFINISHED_S = 1.0


class Parser:
    """Adds requests to the responder, and leaves the bytes that it can't use yet in `ClientSocket.unparsed`.

    `speak_http2` is called with the connection's first bytes if they are HTTP/2's preface.
    """

    __slots__ = (
        "_find_head",
        "_head_bytes_max",
        "_parsed_bytes",
        "_pipeline",
        "_planned",
        "_responder",
        "_server",
        "_socket",
        "_speak_http2",
        "needed_bytes",
    )

    def __init__(
        self,
        server: Server,
        socket: ClientSocket,
        responder: Responder,
        speak_http2: Callable[[bytes], None],
        *,
        ops: bool,
    ) -> None:
        self._server = server
        self._pipeline = server.pipeline
        self._socket = socket
        self._responder = responder
        self._speak_http2 = speak_http2
        self._planned = {} if ops else server.planned  # the endpoints that can do without a task
        self._find_head = server.heads.find
        # A head up to this length can break neither limit, so it needs no closer check.
        self._head_bytes_max = min(server.limits.request_line_bytes_max, server.limits.header_bytes_max)
        # How much `parse` has consumed. HTTP/2's preface is recognized only while this is 0.
        self._parsed_bytes = 0
        # The incomplete request in the socket's buffer has at least this length. Waiting for that many bytes
        # saves parsing the head again for each part of the body.
        self.needed_bytes = 0

    def parse(self, data: bytes) -> None:
        """Starts the requests that may run concurrently, and buffers the rest."""
        socket, responder = self._socket, self._responder
        at, end = 0, len(data)
        responder.enter(PARSING)
        while at < end and responder.state is PARSING:
            if socket.stalled is not None or len(responder.pending) >= PENDING_MAX:
                responder.enter(WAITING)
                break
            consumed = self._parse_one(data, at)
            if not consumed:
                break
            at += consumed
        self._parsed_bytes += at
        if responder.state is PARSING:
            responder.enter(READY)
        if at < end or socket.unparsed or socket.memory is not None:
            self._buffer_rest(data, at)
        # Responses were held back during PARSING, so that they can share a write.
        if responder.pending and responder.pending[0].response is not None:
            if responder.state is READY:
                self._server.flusher.flush_immediate_response(responder)
            else:
                responder.flush()

    def _buffer_rest(self, data: bytes, at: int) -> None:
        """Replaces the buffered bytes with those from `at` on."""
        socket, state = self._socket, self._responder.state
        rest = b"" if state in (CLOSING, CLOSED) else data[at:]
        if rest and state is not READY:
            socket.transport.pause_reading()
        socket.replace_unparsed(rest, is_new_request=at > 0 or not socket.unparsed)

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
                check_unfinished(data[at:headers_end], self._server.limits)
            head = self._find_head(lines) or self._server.heads.read(lines)
        except RaftkvError as error:
            self._responder.refuse(error)
            return 0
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
                self.needed_bytes = end - at
                return 0
        if self._responder.state is not PARSING:  # The request has to wait for earlier ones.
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
        responder = self._responder
        server, requests, pipeline = self._server, responder.pending, self._pipeline
        if requests and not self._may_overlap(endpoint, key):
            responder.enter(WAITING)
            return False
        try:
            parsed = pipeline.router.query(endpoint, query) if query else pipeline.router.no_query
        except RaftkvError:  # the task reports it
            return False
        request_id = head.request_id or server.new_request_id()
        request = Request(  # Keywords would be slower.
            pipeline,
            responder,
            endpoint,
            head,
            target,
            parsed,
            request_id,
            self._socket.active_at,
            parsed.timeout_s,
            self._socket.active_at + parsed.timeout_s,
            body,
            key,
        )
        # The request must be pending first, because it may get its response during `start`.
        requests.append(request)
        server.requests_in_flight += 1
        server.last_client = responder.who
        if pipeline.start(request):
            return True
        requests.pop()
        server.requests_in_flight -= 1
        return False

    def _may_overlap(self, endpoint: Endpoint, key: bytes | None) -> bool:
        """Whether a request may start before the earlier ones have their responses. A transaction runs alone,
        since its response can be large."""
        last = self._responder.pending[-1]
        if key is None or last.path_argument is None or last.endpoint.effect != endpoint.effect:
            return False
        # A write that this node proposes or forwards itself could overtake one that it has relayed.
        return not (last.queued_for_relay and self._pipeline.service.accepts_writes)

    def _start_task(self, line: re.Match[bytes], head: Head, data: bytes, at: int, body_at: int) -> int:
        """Starts a task that serves the request, with the part of the body that has arrived. Returns how many
        bytes that consumed, or 0 if the request has to wait."""
        responder = self._responder
        if responder.pending:
            responder.enter(WAITING)
            return 0
        request = responder.add_request(line, head)
        body = Body(head.length, responder, awaits_continue=head.expects_continue)
        rest = body.feed(data[body_at:])
        if self._socket.client_ended:
            body.feed_eof()
        # The task must not keep `line`, which refers to all of `data`. No budget would account for that.
        method, minor_version = line.group(1, 5)
        responder.start_task(request, method, body, chunked=minor_version == b"1")
        return len(data) - len(rest) - at

    def _parse_unfinished(self, data: bytes, at: int) -> int:
        """Handles input that is not a complete head: empty lines, HTTP/2's preface, a partial head, or
        garbage. Returns how many bytes it consumed."""
        part = data[at:].lstrip(b"\r\n")
        skipped = len(data) - at - len(part)
        if skipped:  # Empty lines may precede a request (RFC 9112 §2.2).
            return skipped
        limits = self._server.limits
        if not self._parsed_bytes and part.startswith(PREFACE):
            self._speak_http2(part)
            return len(data) - at
        try:
            may_become_preface = not self._parsed_bytes and PREFACE.startswith(part)
            if not may_become_preface:
                check_unfinished(part, limits)
            if self._socket.client_ended:
                raise BadRequest("the request is incomplete: it ends inside its headers")
            if self._is_overdue(at, limits.header_seconds_max):
                raise RequestTimeout(
                    f"the headers were not complete within {limits.header_seconds_max} s of the first byte "
                    f"({limits.flag('header_seconds_max')})"
                )
        except RaftkvError as error:
            self._responder.refuse(error)
            return 0
        self.needed_bytes = 0
        return 0

    def _is_overdue(self, at: int, seconds: float) -> bool:
        """Returns whether the incomplete request at `at` has hit EOF, or began more than `seconds` ago."""
        socket = self._socket
        if socket.client_ended:
            return True
        began_earlier = at == 0 and bool(socket.unparsed)  # or else it began in the bytes that just arrived
        return began_earlier and monotonic() - socket.unparsed_since > seconds
