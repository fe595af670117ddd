"""`POST /v1/multiplex`: carries independent requests, for clients to which HTTP is expensive.

A request either addresses one key, or adds or completes one job. A completion may also claim the next job.

Each one becomes a `Request` of its own on the fast path (`api/pipeline/pipeline.py`). So it is authorized,
rate limited, audited and measured exactly as if it had arrived alone. Unlike the lines of a batch, the
requests have no order, and each response is sent as soon as it is ready. Only `/v1/queues/next` has several
steps, and so runs in a task.

A request that the fast path can't serve, or whose response would delay the others, is *declined*: it has no
effect, and the client sends it alone. That includes invalid requests, so errors are reported in one place.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import Annotated, Final, Literal, Protocol, get_args

import msgspec

from raftkv.api.pipeline.pipeline import Pipeline
from raftkv.api.pipeline.reader import Reader
from raftkv.api.pipeline.request import (
    Endpoint,
    Request,
    Streamed,
    check_media_type,
    key_of,
    reject_conditions,
)
from raftkv.api.pipeline.routes import CONDITION_HEADERS
from raftkv.api.rest.keyspace.queues import next_job, without_value
from raftkv.api.wire.body import Body
from raftkv.api.wire.content import INTEGRITY_HEADERS
from raftkv.api.wire.parsing import body_too_large
from raftkv.api.wire.request_head import PERSISTENT, REQUEST_LINE, Head
from raftkv.api.wire.responses import JSON, NDJSON, Response, encode_lines, fields_of
from raftkv.config.limits import Limits
from raftkv.errors import BadRequest, Overloaded, RaftkvError, RateLimited
from raftkv.service.kv_service import LONG_BYTES

REQUESTS_MAX: Final = 64  # They start in one iteration of the event loop, which they must not block.
BYTES_MAX: Final = 512 << 10  # This limits the body, and separately the values that are returned.

HeaderName = Literal[
    "Accept-Encoding", "Content-Type", "Idempotency-Key", "If-Match", "If-None-Match", "Raftkv-Acknowledged"
]
# Inner requests don't inherit these. `INTEGRITY_HEADERS` are the digest and range headers of the outer body.
_NOT_INHERITED: Final = frozenset({*get_args(HeaderName), *INTEGRITY_HEADERS, "Content-Encoding", "Expect"})


class InnerRequest(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """A request addresses one key, or adds or completes a job."""

    method: Literal["GET", "PUT", "POST", "DELETE"]
    """Its method."""
    target: str
    """Its path and query."""
    headers: dict[HeaderName, str] = {}
    """Its own headers, such as Content-Type, Idempotency-Key and If-Match. Others, such as Authorization, are
    those of the outer request."""
    body: bytes = b""
    """Its body, in base64."""


class MultiplexBody(msgspec.Struct, forbid_unknown_fields=True):
    requests: Annotated[list[InnerRequest], msgspec.Meta(max_length=REQUESTS_MAX)]
    """The requests, which run in any order."""


class _Line(msgspec.Struct, omit_defaults=True, gc=False):
    index: int
    status: int = 0  # A declined request has none.
    headers: str = ""
    body: bytes = b""


_decode = msgspec.json.Decoder(MultiplexBody).decode


class Server(Protocol):
    """What this route needs of `http.app.ApiServer`."""

    pipeline: Pipeline
    planned: dict[tuple[bytes, bytes | None], Endpoint]
    last_client: str | None


async def multiplex(server: Server, request: Request) -> Response | Streamed:
    check_media_type(request, JSON)
    limits = request.limits
    data = await request.body.read(min(BYTES_MAX, limits.body_bytes_max), partial(_too_large, limits))
    try:
        body = _decode(data)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise BadRequest(f"body: {error}; expected requests with method, target, headers and body") from error
    _reject_ignored_headers(request, body.requests)
    request.recheck_rights()
    connection = _InnerConnection(server, request)
    connection.start_all(body.requests)
    # From here on nothing may fail with a status, which would claim that no request has run.
    first = await connection.take_lines()
    if connection.is_done:
        return Response(200, first, NDJSON)
    return Streamed(Response(200, content_type=NDJSON), connection.lines_from(first))


def _reject_ignored_headers(outer: Request, requests: list[InnerRequest]) -> None:
    """Rejects a condition or an idempotency key on the outer request, because inner requests don't inherit
    it. Deriving their idempotency keys would not help: a declined request is sent again alone, without that
    key."""
    needs_key = (each.method != "GET" and "Idempotency-Key" not in each.headers for each in requests)
    for name in (*CONDITION_HEADERS, "Idempotency-Key"):
        if name in outer.headers and (name in CONDITION_HEADERS or any(needs_key)):
            raise BadRequest(
                f"header {name}: it does not apply to the requests in the body; set it in the headers of "
                "each request instead"
            )


def _too_large(limits: Limits, size: int | None) -> RaftkvError:
    if limits.body_bytes_max < BYTES_MAX:
        return body_too_large(limits, size)
    return BadRequest(f"body: it has more than {BYTES_MAX} bytes; send large values in their own requests")


class _InnerBody(Body):
    """Tells a handler that the outer request's client has left, so that it gives its new job back."""

    _connection: _InnerConnection

    def abandoned(self) -> bool:
        return self._connection.outer_body.abandoned()


class _InnerConnection:
    """Stands in for the connection of the inner requests, and collects their responses."""

    def __init__(self, server: Server, outer: Request) -> None:
        self._api = server
        self._outer = outer
        self._reader = Reader(outer)
        self.outer_body = outer.body
        self._connection = connection = outer.connection
        self.server = connection.server
        self.who = connection.who
        self.caller = outer.caller
        self.certificate = connection.certificate
        self.slot_use = connection.slot_use
        self._inherited = {name: text for name, text in outer.headers.items() if name not in _NOT_INHERITED}
        self._last_head: tuple[object, Head] | None = None  # Consecutive reads have the same headers.
        self._value_bytes = 0  # The started requests are expected to return this much.
        self._running: dict[Request, int] = {}  # Each maps to its index in the body.
        self._ready: list[_Line] = []
        self._has_lines = asyncio.Event()
        self._is_abandoned = False  # A request has ended without a response, because the client has left.

    @property
    def is_done(self) -> bool:
        return not (self._running or self._ready or self._is_abandoned)

    def start_all(self, requests: list[InnerRequest]) -> None:
        """The outer request counts against the rate limit only if none of the inner ones does."""
        bucket, now, started = self.caller.bucket, monotonic(), 0
        if bucket is not None:
            bucket.give_back()
        for index, inner in enumerate(requests):
            try:
                request = self._request(inner, index, now)
            except RaftkvError:
                request = None
            if request is not None:
                self._running[request] = index  # It may get its response during `start`.
                if self._start(request):
                    started += 1
                    continue
                del self._running[request]
            self._ready.append(_Line(index))
        self._api.last_client = self.who
        if bucket is not None and not started:
            with suppress(RateLimited):
                bucket.take(now)

    def _start(self, request: Request) -> bool:
        if request.endpoint.handler is not next_job:
            return self._api.pipeline.start(request)
        request.body_reader = _InnerBody.from_bytes(request.whole_body, self)
        self._api.pipeline.spawn(self._serve_next_job(request))
        return True

    async def _serve_next_job(self, request: Request) -> None:
        try:
            response = await self._api.pipeline.serve(request)
        except ConnectionError:
            del self._running[request]
            self._is_abandoned = True
            self._has_lines.set()
            return
        assert isinstance(response, Response)
        # The job is claimed by now, so it is too late to decline. The worker reads the value from its key.
        if response.status == 200 and self._value_bytes + len(response.body) > BYTES_MAX:
            response = without_value(response)
        self._value_bytes += len(response.body)
        request.reply(response)

    async def take_lines(self) -> bytes:
        """Waits for the next responses. Raises ConnectionResetError if one will never come."""
        if self._running and not self._ready and not self._is_abandoned:
            began = monotonic()
            self._has_lines.clear()
            await self._has_lines.wait()
            # The inner requests report this time as their own latency.
            self._outer.exclude_from_latency(monotonic() - began)
        if self._is_abandoned:
            raise ConnectionResetError("the client is gone")
        ready, self._ready = self._ready, []
        return encode_lines(ready)

    async def lines_from(self, first: bytes) -> AsyncIterator[bytes]:
        # Charge the values to the memory budget, since they pile up if the client doesn't read.
        self.outer_body.keep(self._value_bytes)
        yield first
        while not self.is_done:
            lines = await self.take_lines()
            self.outer_body.keep(self._value_bytes)
            yield lines

    def _request(self, inner: InnerRequest, index: int, now: float) -> Request | None:
        """Returns None or raises if the request must be declined."""
        outer, pipeline = self._outer, self._api.pipeline
        line = REQUEST_LINE.fullmatch(f"{inner.method} {inner.target} HTTP/1.1\r\n".encode())
        if (
            line is None
            or line.end() > pipeline.limits.request_line_bytes_max
            or len(inner.body) > LONG_BYTES
        ):
            return None
        method, target, key, query = line.group(1, 2, 3, 4)
        endpoint, router = self._api.planned.get((method, None)) if key else None, pipeline.router
        if target.startswith(b"/v1/kv?"):
            endpoint, _ = router.find(inner.method, b"/v1/kv", query, ops=False)
        elif target.startswith((b"/v1/queues/add?", b"/v1/queues/complete?")):
            endpoint = self._api.planned.get((method, target.partition(b"?")[0]))
        elif target.startswith(b"/v1/queues/next?"):
            endpoint, _ = router.find(inner.method, b"/v1/queues/next", query, ops=False)
        if endpoint is None or (head := self._head(inner)) is None:
            return None
        if endpoint.decode is None and endpoint.handler is not next_job:
            return None
        parsed = router.query(endpoint, query) if query else router.no_query
        request_id, timeout_s = head.request_id or f"{outer.request_id}.{index}", parsed.timeout_s
        request = Request(
            pipeline, self, endpoint, head, target, parsed, request_id, now, timeout_s, now + timeout_s,
            inner.body, key,
        )  # fmt: skip
        if endpoint.handler is next_job:  # For a request of its own, routing and reading would check these.
            reject_conditions(request)
            if inner.body:
                check_media_type(request, JSON)
        elif method == b"GET" or parsed.values.get("prev"):
            size = self._reader.value_bytes(key_of(request))
            if size > LONG_BYTES or self._value_bytes + size > BYTES_MAX:
                return None
            self._value_bytes += size
        return request

    def _head(self, inner: InnerRequest) -> Head | None:
        if self._last_head is not None and self._last_head[0] == inner.headers:
            return self._last_head[1]
        headers = self._inherited.copy()
        for name, text in inner.headers.items():
            if not (text.isascii() and text.isprintable()):
                return None
            headers[name] = text.strip()
        head = Head(headers, 0, PERSISTENT, None, self._api.pipeline.limits)
        # Only requests with `plain` headers can take the fast path.
        if not head.plain:
            return None
        head.caller = self._outer.head.caller
        self._last_head = inner.headers, head
        return head

    def responded(self, request: Request) -> None:
        response, pipeline = request.response, self._api.pipeline
        assert response is not None
        if len(response.body) > BYTES_MAX // 4 and request.method == "GET":  # The value has grown meanwhile.
            self.restart_in_task(request)
            return
        revision = pipeline.service.machine.revision if request.revision is None else request.revision
        headers = (
            f"Raftkv-Revision: {revision}\r\nRequest-Id: {request.request_id}\r\n"
            f"{request.extra_headers}{response.fields or fields_of(response)}"
        )
        self._ready.append(_Line(self._running.pop(request), response.status, headers, response.body))
        self._has_lines.set()
        pipeline.measure(request, response, monotonic())

    def restart_in_task(self, request: Request) -> None:
        """Declines a read whose response would have to be streamed."""
        self._ready.append(_Line(self._running.pop(request)))
        self._has_lines.set()

    def is_next(self, request: Request) -> bool:
        return True

    @property
    def gone(self) -> bool:
        return self._connection.gone

    @property
    def is_idle(self) -> bool:
        return self._connection.is_idle

    def evict(self) -> bool:
        return self._connection.evict()

    def overload_error(self) -> Overloaded:
        return self._connection.overload_error()

    def throttle(self) -> None:
        self._connection.throttle()

    def identified(self, request: Request) -> None:
        """The outer request has identified the connection."""

    def send_continue(self) -> None:
        """An inner request arrives with its whole body, so this and the next method have nothing to do."""

    def resume_body(self) -> None:
        pass
