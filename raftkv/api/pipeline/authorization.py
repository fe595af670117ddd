"""Authorizes what a request does, and records it in the audit log. `authentication.py` has the rules.

The two belong together, because authorization finds the keys that the audit log names:

    authorize_route   checks the route and the query, and sets `Request.touched` if keys are audited
    permit            checks a command or a read (`reader.py`), and adds its keys to `Request.touched`
    audit_keys        records those keys once the status is known, and clears `Request.touched`

After a wait, `Request.recheck_rights` repeats the checks of the route and of the latest operation, if the
token's rights have changed.

A request that a follower has relayed to the leader is audited by the leader. A denial is audited by
`audit_denial`.

Two checks depend on replicated state. A lease may be used by whoever may write all of its keys, so
`permit_lease` looks those keys up. And a follower authorizes a write against its own state, which may be
behind, so the leader checks each forwarded write again (`authorize_forwarded`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from raftkv.access.audit import AccessedKeys
from raftkv.access.caller import Caller
from raftkv.access.guard import Guard
from raftkv.api.pipeline.authentication import AccessControl
from raftkv.api.pipeline.request import KeyAccess, Lookup, Request, guarded_key
from raftkv.errors import Forbidden, RaftkvError
from raftkv.kv.operations import Command, EndLease, Get, Put
from raftkv.kv.operations.delete import Delete
from raftkv.kv.operations.transaction import Transaction
from raftkv.model import UNREACHABLE_REVISION
from raftkv.service.kv_service import KVService

# Responses with these statuses are audited by `audit_denial` instead.
DENIED: Final = frozenset({401, 403, 429})


def authorize_route(request: Request) -> None:
    """Authorizes the route and the query. `permit` authorizes what is actually read or written."""
    access_control, route = request.pipeline.access_control, request.route
    key = None if access_control.guard is None else guarded_key(request)
    access_control.admit(request.caller, route, key, request.query)
    request.touched = access_control.begin_audit(route, key, request.query)


def permit(request: Request, operation: KeyAccess) -> None:
    """Authorizes the operation that the request is about to run, and notes its keys for the audit log. Raises
    Forbidden, Unauthenticated or NotAudited."""
    request.permitted = operation
    permit_another(request, operation)


def permit_another(request: Request, operation: KeyAccess) -> None:
    """Like `permit`, but does not replace `Request.permitted`, the operation that is authorized again after a
    wait."""
    if request.pipeline.access_control.guard is not None:
        request.recheck_rights()
        operation.permit(request.caller)
    if request.touched is not None:
        _note_keys(request, request.touched, operation)


def permit_lookup(request: Request, lookup: Lookup) -> None:
    """Like `permit`, for a read on the fast path. Its caller has only just been authenticated, so the token
    need not be checked again."""
    request.permitted = lookup
    lookup.permit(request.caller)
    if request.touched is not None:
        _note_keys(request, request.touched, lookup)


def _note_keys(request: Request, touched: AccessedKeys, operation: KeyAccess) -> None:
    request.touched = None  # It stays None if `check_touched` raises NotAudited, so that nothing is recorded.
    operation.permit(touched)
    request.pipeline.access_control.audit.check_touched(touched)
    request.touched = touched


def is_forbidden(request: Request, command: Command) -> bool:
    """Whether `permit` is going to reject the command."""
    try:
        command.permit(request.caller)
    except Forbidden:
        return True
    return False


def permit_lease(request: Request, lease: int, *, ends: bool = False) -> None:
    """Checks that the caller may write all keys of a lease, as attaching, renewing and revoking require.

    Otherwise anyone who may write some key could keep another client's lock alive forever, or attach a key so
    that the holder may no longer renew its lease. `ends` means that the lease is being revoked, which deletes
    its keys. Raises Forbidden without naming a key, since the caller may not be allowed to know it.

    This does nothing on a follower, whose write the leader will check.
    """
    if request.access_control.guard is None or not request.service.leads:
        return  # the leader checks again, with the newest state
    request.recheck_rights()
    _check_lease_keys(request.service, request.caller, lease)
    leases = request.service.machine.leases
    if ends and request.touched is not None and leases.get(lease) is not None:
        for key in leases.keys_of(lease):
            permit_another(request, Put(key, b""))  # This notes the key for the audit log.


def permit_renewal(request: Request, ids: Iterable[int]) -> None:
    """Like `permit_lease`, for writes that the node makes on the caller's behalf, which the leader does not
    check again. On a follower, raises NotLeader if the request has to be relayed to the leader."""
    if not request.may_forward:
        request.service.check_leads()
    if request.access_control.guard is not None:
        request.recheck_rights()
        for lease in ids:
            _check_lease_keys(request.service, request.caller, lease)


def _check_lease_keys(service: KVService, caller: Caller, lease: int) -> None:
    leases = service.machine.leases
    # A missing lease has no keys to protect.
    if leases.get(lease) is not None and not caller.may_write_each(partial(leases.first_key, lease)):
        raise Forbidden(
            f"token {caller.who} may not write every key of lease {lease:x}, so it may not use that lease"
        )


def forwarded_check(
    service: KVService, access_control: AccessControl
) -> Callable[[str, Command], None] | None:
    """Returns the check for forwarded writes, or None while they need no token."""
    guard = access_control.guard
    return None if guard is None else partial(authorize_forwarded, service, guard)


def authorize_forwarded(service: KVService, guard: Guard, owner: str, command: Command) -> None:
    """The leader's check of a forwarded write. The follower's tokens and leases may have been out of date."""
    caller = guard.by_id(owner)
    guard.check_time(caller)
    command.permit(caller)
    for lease in leases_used_by(command):
        _check_lease_keys(service, caller, lease)


def leases_used_by(command: Command) -> set[int]:
    """Returns the leases that the command ends, renews or attaches keys to."""
    return {command.lease} if isinstance(command, EndLease) else set(command.leases())


def audit_request(request: Request, status: int) -> None:
    """Records an administrator's action, unless the leader has done so, and the keys that were used."""
    route = request.endpoint.route
    if route is not None and route.audited and not request.went_to_leader and status not in DENIED:
        request.access_control.audit.done(
            request.caller.who,
            request.log_name,
            status=status,
            revision=request.service.machine.revision,
            request_id=request.request_id,
            target=request.audit_target or (request.path_argument or b"").decode("ascii", "replace"),
        )
    audit_keys(request, status)


def audit_denial(request: Request, error: RaftkvError) -> None:
    """Records the error if it is a denial. The pipeline does this for an error that becomes the response, so
    a handler must do it for one that it reports within a stream."""
    request.access_control.audit_denial(request.caller, request.log_name, error, request.request_id)


def audit_keys(request: Request, status: int) -> None:
    """Records which keys the request has used."""
    touched, request.touched = request.touched, None
    if touched is not None:
        touched.is_dry_run = _is_dry_run(request.permitted)
        _record(request, touched, status)


def check_auditable(request: Request, operation: Command | Get) -> None:
    """Raises NotAudited if `audit_operation` would have to record the operation, and could not."""
    request.access_control.audit.check_touched(_keys_of(operation))


def audit_operation(request: Request, operation: Command | Get, status: int) -> None:
    """Records an operation that has a status of its own, such as a line of a batch."""
    if request.access_control.audit.writes:
        _record(request, _keys_of(operation), status)


def _keys_of(operation: Command | Get) -> AccessedKeys:
    touched = AccessedKeys()
    operation.permit(touched)
    touched.is_dry_run = _is_dry_run(operation)
    return touched


def _is_dry_run(operation: object) -> bool:
    """Recognizes the impossible conditions with which bulk commands validate their writes. A flag in the
    request would not do, because a client could use it to disguise a real write."""
    if isinstance(operation, Put | Delete):
        return operation.condition is not None and operation.condition.revision == UNREACHABLE_REVISION
    if isinstance(operation, Transaction) and not operation.failure:
        for compare in operation.compare:
            if compare.target == "version" and compare.operator == "<" and compare.value == 0:
                return True
    return False


def _record(request: Request, touched: AccessedKeys, status: int) -> None:
    if request.went_to_leader or status in DENIED:
        return
    request.access_control.audit.touched(
        request.caller.who,
        request.log_name,
        touched,
        status=status,
        revision=request.service.machine.revision,
        request_id=request.request_id,
    )
