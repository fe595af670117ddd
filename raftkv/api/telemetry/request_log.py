"""Logs single requests that were slow or failed, and sends spans of all requests to an OpenTelemetry
collector, if there is one.

The server calls it only for a time above `observe_s` or a status of 5xx, so normal requests cost two
comparisons. The number of lines a second is limited; the next line says how many were left out.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Protocol

import msgspec

from raftkv.api.telemetry.trace import TraceContext, trace_context

log = logging.getLogger("raftkv.requests")

LINES_A_SECOND = 20

AnySpan = Any  # the type depends on the library that makes them


@dataclass(frozen=True, slots=True)
class Ended:
    """A request that has its answer. `body` is only read if it is a problem. A stream is never slow, since it
    lasts on purpose. A probe never fails: an error is its normal answer when the node is not well."""

    method: str
    route: str
    status: int
    seconds: float
    request_id: str
    headers: Mapping[str, str]
    body: bytes
    streamed: bool = False
    probe: bool = False


class Spans(Protocol):
    """Where spans go; `spans.py` implements it. Each is a request's span, and a child of its caller's."""

    def begin(self, method: str, route: str, parent: TraceContext | None) -> tuple[AnySpan, TraceContext]:
        """Begins a span before the request is handled, since another node may go on with it. That node's span
        is a child of the second result."""
        ...

    def end(self, span: AnySpan, request: Ended) -> None: ...

    def record(self, request: Ended) -> None:
        """Records a request that has just ended and had no `begin`."""
        ...


class RequestLog:
    """`slow_s`: requests that take longer are logged; infinite for none. `clock` is monotonic, in seconds."""

    def __init__(
        self,
        *,
        slow_s: float = math.inf,
        spans: Spans | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.spans = spans
        self.observe_s = slow_s if spans is None else 0.0  # from this time on, requests go to `ended`
        self.slow = 0
        self._slow_s = slow_s
        self._clock = clock
        self._second = -math.inf
        self._lines = 0
        self._left_out = 0

    def ended(self, request: Ended, span: AnySpan = None) -> None:
        if span is not None and self.spans is not None:
            self.spans.end(span, request)
        elif self.spans is not None:
            self.spans.record(request)
        slow = request.seconds >= self._slow_s and not request.streamed
        self.slow += slow
        if (slow or _failed(request)) and self._may_write():
            self._write(request)

    def _may_write(self) -> bool:
        now = self._clock()
        if now - self._second >= 1.0:
            self._second, self._lines = now, 0
        self._lines += 1
        if self._lines > LINES_A_SECOND:
            self._left_out += 1
            return False
        return True

    def _write(self, request: Ended) -> None:
        context = trace_context(request.headers)
        words = (
            request.request_id,
            request.method,
            request.route,
            request.status,
            "-" if request.status < 400 else code_of(request.body),
            request.seconds * 1000,
            "-" if context is None else context.trace_id,
            self._left_out,
        )
        self._left_out = 0
        text = "request_id=%s method=%s route=%s status=%d code=%s ms=%.1f trace_id=%s left_out=%d"
        if _failed(request):
            log.warning("request_failed " + text, *words)
        else:
            log.warning("request_slow " + text, *words)


def _failed(request: Ended) -> bool:
    """A 500 is logged elsewhere, as a bug; 501 and 505 are not this node's failures."""
    return request.status >= 502 and request.status != 505 and not request.probe


class _Problem(msgspec.Struct):
    code: str = "-"


def code_of(body: bytes) -> str:
    """The code in a problem document."""
    try:
        return msgspec.json.decode(body, type=_Problem).code
    except msgspec.MsgspecError:
        return "-"
