"""The steps that a request takes both in a task (`pipeline.py`) and without one (`fast_path.py`)."""

from __future__ import annotations

import logging

from raftkv.api import turns
from raftkv.api.request import Lookup, Request, Steps
from raftkv.api.telemetry.request_log import Spans
from raftkv.api.telemetry.trace import trace_context
from raftkv.errors import Draining, InternalError, InternalErrorOnWrite, RaftkvError
from raftkv.kv.record import Record
from raftkv.wire.problems import PROBLEM, problem, problem_headers
from raftkv.wire.responses import Response, encode_json

log = logging.getLogger("raftkv.http")


def begin_span(request: Request, spans: Spans | None) -> None:
    """Starts the span of a request in a task, or of one that the fast path relays. If the request is relayed,
    the leader needs the span as the parent of its own.

    Other requests get theirs afterwards, in `Pipeline.measure`. `spans` is None if tracing is off.
    """
    if spans is not None:
        request.span, request.trace = spans.begin(
            request.method, request.endpoint.label, trace_context(request.headers)
        )


async def lookup_in_turn(request: Request, plan: Lookup) -> Response | Steps:
    """Reads the key after the read barrier. It may wait for the caller's turn, and for the store."""
    if request.service.has_long_value(plan.key):
        await turns.take(request)
    if not plan.needs_value:
        return encode_record(request, plan, request.service.machine.lookup(plan.key))
    return encode_record(request, plan, await request.service.queries.lookup(plan.key, request.deadline))


def encode_record(request: Request, plan: Lookup, record: Record | None) -> Response | Steps:
    """Responds with a record, which must be from the revision that this node has applied now."""
    # The token may have been revoked during the wait.
    request.pipeline.admission.recheck_token(request.caller)
    request.revision = request.pipeline.service.consensus.machine.revision
    return plan.encode(request, plan.key, record)


def error_response(request: Request, error: Exception) -> Response:
    """Turns an error into a problem document, and audits it if it is a denial.

    Anything but a `RaftkvError` is a bug. It is logged, and the client gets a 500 without its details.
    """
    write = request.endpoint.effect == "write"
    if not isinstance(error, RaftkvError):
        log.error(
            "internal_error request_id=%s route=%s",
            request.request_id,
            request.endpoint.label,
            exc_info=error,
        )
        kind = InternalErrorOnWrite if write else InternalError
        error = kind(f"internal error; see request id {request.request_id} in this node's log")
    error.bare()  # A frame of its traceback may refer to it, and that cycle would keep the body.
    request.pipeline.admission.audit_denial(request.caller, request.log_name, error, request.request_id)
    leader_url = request.service.leadership.leader_url
    body = problem(error, request_id=request.request_id, leader_url=leader_url, write=write)
    return Response(
        body.status, encode_json(body), PROBLEM, problem_headers(error), close=isinstance(error, Draining)
    )
