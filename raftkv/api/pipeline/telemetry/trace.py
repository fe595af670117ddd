"""W3C trace context: the trace that a request belongs to. PURE (no I/O).

    traceparent: 00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01
                 version, trace id, id of the caller's span, flags (bit 0: sampled)

An invalid header is ignored (https://www.w3.org/TR/trace-context/). It never makes a request fail.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass

_TRACEPARENT = re.compile(r"([0-9a-f]{2})-([0-9a-f]{32})-([0-9a-f]{16})-([0-9a-f]{2})(-.*)?")


@dataclass(frozen=True, slots=True)
class TraceContext:
    """The ids are lower-case hex and never all zeros. `state` is the `tracestate` header, or ""."""

    trace_id: str
    span_id: str
    flags: int
    state: str = ""

    @property
    def traceparent(self) -> str:
        return f"00-{self.trace_id}-{self.span_id}-{self.flags:02x}"


def trace_context(headers: Mapping[str, str]) -> TraceContext | None:
    """Returns the request's trace context, or None if it is missing or invalid."""
    text = headers.get("Traceparent")
    match = None if text is None else _TRACEPARENT.fullmatch(text)
    if match is None:
        return None
    version, trace_id, span_id, flags, more = match.groups()
    if version == "ff" or (version == "00" and more) or not int(trace_id, 16) or not int(span_id, 16):
        return None
    return TraceContext(trace_id, span_id, int(flags, 16), headers.get("Tracestate", ""))
