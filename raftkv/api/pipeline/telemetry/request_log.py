"""Logs slow and failed requests, and sends a span for each request if tracing is configured.

The server calls it only for a duration above `observe_s` or a 5xx status, so normal requests cost two
comparisons. The log is rate limited, and the next line reports how many were dropped.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Protocol

import msgspec

from raftkv.api.pipeline.telemetry.trace import TraceContext, trace_context

log = logging.getLogger("raftkv.requests")

LINES_PER_SECOND = 20

AnySpan = Any  # the type depends on the tracing library


@dataclass(frozen=True, slots=True)
class CompletedRequest:
    """A completed request."""

    method: str
    route: str
    status: int
    seconds: float
    request_id: str
    headers: Mapping[str, str]
    body: bytes  # the response body, which is read only for errors
    streamed: bool = False  # A stream is long-lived by design, so it never counts as slow.
    probe: bool = False  # A probe normally fails on an unhealthy node, so it is never logged as failed.


class Spans(Protocol):
    """A sink for spans, implemented by `spans.py`. Each request has one span, a child of its caller's."""

    def begin(self, method: str, route: str, parent: TraceContext | None) -> tuple[AnySpan, TraceContext]:
        """Starts a span before the request is handled, since it may be relayed to the leader. Also returns
        the parent context for the other node's span."""
        ...

    def end(self, span: AnySpan, request: CompletedRequest) -> None:
        """Records a request that has just ended. `span` is None if it had no `begin`."""
        ...


class RequestLog:
    """Logs requests slower than `slow_s`; infinity disables that. `clock` is monotonic, in seconds."""

    def __init__(
        self,
        *,
        slow_s: float = math.inf,
        spans: Spans | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.spans = spans
        self.observe_s = slow_s if spans is None else 0.0  # slower requests are passed to `ended`
        self.slow = 0  # slow requests since startup, logged or not
        self._slow_s = slow_s
        self._clock = clock
        # The rate limit counts the lines that were due in a window of one second.
        self._window_began = -math.inf
        self._lines_in_window = 0
        self._suppressed = 0  # the number of lines dropped since the last line that was written

    def ended(self, request: CompletedRequest, span: AnySpan = None) -> None:
        """Reports a request. `span` is the result of `Spans.begin`, if that was called for it."""
        if self.spans is not None:
            self.spans.end(span, request)
        slow = request.seconds >= self._slow_s and not request.streamed
        if slow:
            self.slow += 1
        if (slow or _failed(request)) and self._count_line():
            self._write(request)

    def _count_line(self) -> bool:
        """Counts a line against the rate limit, and returns whether it may be written."""
        now = self._clock()
        if now - self._window_began >= 1.0:
            self._window_began, self._lines_in_window = now, 0
        self._lines_in_window += 1
        if self._lines_in_window > LINES_PER_SECOND:
            self._suppressed += 1
            return False
        return True

    def _write(self, request: CompletedRequest) -> None:
        context = trace_context(request.headers)
        log.warning(
            ("request_failed" if _failed(request) else "request_slow")
            + " request_id=%s method=%s route=%s status=%d code=%s ms=%.1f trace_id=%s left_out=%d",
            request.request_id,
            request.method,
            request.route,
            request.status,
            "-" if request.status < 400 else code_of(request.body),
            request.seconds * 1000,
            "-" if context is None else context.trace_id,
            self._suppressed,
        )
        self._suppressed = 0


def _failed(request: CompletedRequest) -> bool:
    """Whether to log the request as failed. 501 and 505 are not this node's failures."""
    return request.status >= 500 and request.status not in (501, 505) and not request.probe


class _Problem(msgspec.Struct):
    code: str = "-"


def code_of(body: bytes) -> str:
    """Returns the code in a problem document, or "-"."""
    try:
        return msgspec.json.decode(body, type=_Problem).code
    except msgspec.MsgspecError:
        return "-"
