"""Encodes the response to one line of a batch: a JSON object with a `status`, and a newline."""

from __future__ import annotations

import logging
from typing import Any

from raftkv.api.request import Request
from raftkv.errors import InternalErrorOnWrite, RaftkvError
from raftkv.kv.operations.put import Written
from raftkv.model import Applied
from raftkv.rest.batch_lines import Line
from raftkv.wire.problems import problem, refusal
from raftkv.wire.responses import encode_json, result_body

log = logging.getLogger("raftkv.http")


def result_line(request: Request, line: Line, applied: Applied) -> bytes:
    """Returns the response to a write that has gone through the log, and may have been refused there."""
    result = applied.result
    if isinstance(result, Written) and not line.prev and not applied.replayed:
        # Most lines are plain puts, which are formatted without the JSON encoder.
        return b'{"status":%d,"revision":%d}\n' % (201 if result.created else 200, result.revision)
    replayed = {"replayed": True} if applied.replayed else {}
    error = refusal(result)
    if error is not None:
        return error_line(request, error, **replayed)
    status = 201 if isinstance(result, Written) and result.created else 200
    body = result_body(result, prev=line.prev)
    assert body is not None
    return encode_line({"status": status, **body, **replayed})


def bug_line(request: Request, bug: Exception, number: int) -> bytes:
    """Logs an unexpected exception in the line of this number, and returns its response."""
    request_id = request.request_id
    log.error("internal_error request_id=%s route=/v1/batch line=%d", request_id, number, exc_info=bug)
    return error_line(
        request, InternalErrorOnWrite(f"internal error; see request id {request_id} in this node's log")
    )


def error_line(request: Request, error: RaftkvError, **more: Any) -> bytes:
    """Returns a short form of the error's problem document, with `more` as further members."""
    body = problem(
        error,
        request_id=request.request_id,
        leader_url=request.service.leadership.leader_url,
        write=True,
    )
    fields: dict[str, Any] = {
        "status": body.status,
        "code": body.code,
        "outcome": body.outcome,
        "retryable": body.retryable,
        "detail": body.detail,
    }
    for name in ("settled", "limit", "size", "flag", "current", "token"):
        if getattr(body, name) is not None:
            fields[name] = getattr(body, name)
    return encode_line({**fields, **more})


def encode_line(body: dict[str, Any]) -> bytes:
    return encode_json(body) + b"\n"
