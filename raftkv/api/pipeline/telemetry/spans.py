"""Exports requests as OpenTelemetry spans over OTLP/HTTP. Requires the extra `otel`.

Each request is one span, a child of the caller's if it sent a `traceparent`. A request that is relayed to the
leader has a span here and a child span at the leader. Spans are queued when a request ends, and the library's
thread sends them. If its queue is full, spans are dropped; nothing blocks. The library's environment
variables apply, such as OTEL_TRACES_SAMPLER, OTEL_EXPORTER_OTLP_HEADERS and OTEL_RESOURCE_ATTRIBUTES.
"""

from __future__ import annotations

import logging
import os
import ssl
import threading
import time
from collections.abc import Callable
from typing import Any
from urllib.parse import urlsplit

from opentelemetry import trace
from opentelemetry.context import Context
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.trace import NonRecordingSpan, Span, SpanContext, SpanKind, Status, StatusCode, TraceFlags
from opentelemetry.trace.span import TraceState
from requests import Session
from requests.adapters import HTTPAdapter

from raftkv.api.pipeline.telemetry.request_log import CompletedRequest
from raftkv.api.pipeline.telemetry.trace import TraceContext, trace_context

TRACES_PATH = "/v1/traces"
CLOSE_S = 2.0  # how long shutdown waits for the last spans
_SPAN_LOG = logging.getLogger("opentelemetry.trace.span")


class OtlpSpans:
    """Sends spans to a collector.

    `endpoint` is the collector's base URL, or the full URL if it has a path. `situation` returns this node's
    role and applied index, and is called when a request ends.
    """

    def __init__(
        self, endpoint: str, *, node: str, version: str, situation: Callable[[], tuple[str, int]]
    ) -> None:
        self._node_thread = threading.get_ident()
        _SPAN_LOG.addFilter(self._from_other_thread)
        self._node = node
        self._situation = situation
        resource = Resource.create(
            {"service.name": "raftkv", "service.instance.id": node, "service.version": version}
        )
        self._provider = TracerProvider(resource=resource, shutdown_on_exit=False)
        url = endpoint if urlsplit(endpoint).path.strip("/") else endpoint.rstrip("/") + TRACES_PATH
        self._provider.add_span_processor(
            BatchSpanProcessor(OTLPSpanExporter(endpoint=url, session=_session()))
        )
        self._tracer = self._provider.get_tracer("raftkv", version)

    def _from_other_thread(self, record: logging.LogRecord) -> bool:
        """A log filter. The library warns of each invalid `tracestate`, so any client could fill the log. An
        application that embeds the node still gets the warnings of its own threads."""
        return threading.get_ident() != self._node_thread

    def begin(self, method: str, route: str, parent: TraceContext | None) -> tuple[Span, TraceContext]:
        """Starts the span of a request that may be relayed. Also returns the context to send with it."""
        span = self._tracer.start_span(f"{method} {route}", context=_context(parent), kind=SpanKind.SERVER)
        context = span.get_span_context()
        return span, TraceContext(
            trace.format_trace_id(context.trace_id),
            trace.format_span_id(context.span_id),
            int(context.trace_flags),
            context.trace_state.to_header(),
        )

    def end(self, span: Span | None, request: CompletedRequest) -> None:
        now_ns = time.time_ns()
        if span is None:
            span = self._tracer.start_span(
                f"{request.method} {request.route}",
                context=_context(trace_context(request.headers)),
                kind=SpanKind.SERVER,
                start_time=now_ns - int(request.seconds * 1e9),
            )
        if not span.is_recording():
            return
        role, applied_index = self._situation()
        span.set_attributes(
            {
                "http.request.method": request.method,
                "http.route": request.route,
                "http.response.status_code": request.status,
                "raftkv.request_id": request.request_id,
                "raftkv.node": self._node,
                "raftkv.role": role,
                "raftkv.applied_index": applied_index,
            }
        )
        if request.status >= 500:
            span.set_status(Status(StatusCode.ERROR))
        span.end(now_ns)

    def close(self) -> None:
        """Sends the remaining spans, for at most `CLOSE_S`. Blocks."""
        _SPAN_LOG.removeFilter(self._from_other_thread)
        closing = threading.Thread(target=self._provider.shutdown, name="raftkv-spans", daemon=True)
        closing.start()
        closing.join(CLOSE_S)


def _session() -> Session | None:
    """Returns None if a plugin of the library is to provide the session."""
    if any(name.startswith("OTEL_") and name.endswith("_CREDENTIAL_PROVIDER") for name in os.environ):
        return None
    session = Session()
    session.mount("https://", _OwnTlsContext())
    return session


class _OwnTlsContext(HTTPAdapter):
    """Verifies certificates as the rest of raftkv does. From Python 3.13 on, urllib3's default TLS context
    rejects some private CAs, such as one without a key usage extension. The exporter still chooses which CAs
    to trust."""

    def init_poolmanager(self, *arguments: Any, **options: Any) -> None:
        super().init_poolmanager(*arguments, **options, ssl_context=ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))


def _context(parent: TraceContext | None) -> Context:
    """Returns the caller's context. The thread's ambient context must never become a span's parent."""
    if parent is None:
        return Context()
    remote = SpanContext(
        trace_id=int(parent.trace_id, 16),
        span_id=int(parent.span_id, 16),
        is_remote=True,
        trace_flags=TraceFlags(parent.flags),
        trace_state=TraceState.from_header([parent.state]) if parent.state else TraceState(),
    )
    return trace.set_span_in_context(NonRecordingSpan(remote), Context())
