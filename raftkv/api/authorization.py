"""Authorizes what a request does, and records it in the audit log. `admission.py` has the rules.

The two belong together, because authorization finds the keys that the audit log names:

    authorize_route   checks the route and the query, and sets `Request.touched` if keys are audited
    permit            checks one operation from the body, and adds its keys to `Request.touched`
    audit_keys        records those keys once the status is known, and clears `Request.touched`

A request that was relayed is audited by the leader. A denial is audited by `Admission.audit_denial`.
"""

from __future__ import annotations

from typing import Final

from raftkv.access.audit import Touched
from raftkv.api.inputs import key_of
from raftkv.api.request import Request
from raftkv.kv.operations import Command, Get, GetRange

DENIED: Final = frozenset({401, 403, 429})  # These statuses have an audit event of their own.
ONE_KEY: Final = frozenset({"read_key", "write_key", "read_lock"})  # values of `Route.access`


def authorize_route(request: Request) -> None:
    """Authorizes the route and the query. `permit` authorizes the operations in the body."""
    admission, route = request.pipeline.admission, request.route
    key = key_of(request) if route.access in ONE_KEY and admission.guard is not None else None
    admission.admit(request.caller, route, key, request.query)
    request.touched = admission.begin_audit(route, key, request.query)


def permit(request: Request, operation: Command | Get | GetRange) -> None:
    """Authorizes an operation, and notes its keys for the audit log. Raises Forbidden, Unauthenticated or
    NotAudited."""
    admission, touched = request.pipeline.admission, request.touched
    if admission.guard is not None:
        admission.check_operation(request.caller, operation)
    if touched is not None and request.route.access == "operations":  # Other routes name their own keys.
        request.touched = None  # Nothing is recorded if the audit log refuses these keys.
        operation.permit(touched)
        admission.audit.check_touched(touched)
        request.touched = touched


def audit_request(request: Request, status: int) -> None:
    """Records an administrator's action, unless the leader has done so, and the keys that were used."""
    route = request.endpoint.route
    if route is not None and route.audited and not request.went_to_leader and status not in DENIED:
        request.admission.audit.done(
            request.caller.who,
            request.log_name,
            status=status,
            revision=request.service.machine.revision,
            request_id=request.request_id,
            target=request.audit_target or (request.path_argument or b"").decode("ascii", "replace"),
        )
    audit_keys(request, status)


def audit_keys(request: Request, status: int) -> None:
    """Records which keys the request has used."""
    touched, request.touched = request.touched, None
    if touched is not None:
        _record(request, touched, status)


def check_auditable(request: Request, operation: Command | Get) -> None:
    """Raises NotAudited if `audit_operation` would have to record the operation, and could not."""
    request.admission.audit.check_touched(_keys_of(operation))


def audit_operation(request: Request, operation: Command | Get, status: int) -> None:
    """Records an operation that has a status of its own, such as a line of a batch."""
    if request.admission.audit.writes:
        _record(request, _keys_of(operation), status)


def _keys_of(operation: Command | Get) -> Touched:
    touched = Touched()
    operation.permit(touched)
    return touched


def _record(request: Request, touched: Touched, status: int) -> None:
    if request.went_to_leader or status in DENIED:
        return
    request.admission.audit.touched(
        request.caller.who,
        request.log_name,
        touched,
        status=status,
        revision=request.service.machine.revision,
        request_id=request.request_id,
    )
