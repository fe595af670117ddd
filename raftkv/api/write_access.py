"""The checks of a write's permission that depend on replicated state.

A lease has no owner. Whoever may write all of its keys may use it, so its checks look those keys up.

A follower authorizes a write against its own state, which may be behind. So the leader checks each forwarded
write again (`authorize_forwarded`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial

from raftkv.access.caller import Caller
from raftkv.access.guard import Guard
from raftkv.api.admission import Admission
from raftkv.api.authorization import permit
from raftkv.api.request import Request
from raftkv.errors import Forbidden
from raftkv.kv.operations import Command, EndLease, Put
from raftkv.service.kv_service import KVService


def permit_lease(request: Request, lease: int, *, ends: bool = False) -> None:
    """Checks that the caller may write all keys of a lease, as attaching, renewing and revoking require.

    Otherwise anyone who may write some key could hold others' locks forever, or keep their holders from
    renewing them. `ends` means that the keys are deleted with the lease. Raises Forbidden without naming a
    key, since the caller may not be allowed to know it.

    This does nothing on a follower, whose write the leader will check.
    """
    if request.admission.guard is None or not request.service.leads:
        return  # the leader checks again, with the newest state
    check = partial(permit, request) if ends else partial(request.admission.check_operation, request.caller)
    audits_each_key = ends and request.touched is not None  # `permit` notes the keys for the audit log.
    _check_lease_keys(request.service, request.caller, lease, check, per_key=audits_each_key)


def permit_renewal(request: Request, ids: Iterable[int]) -> None:
    """Like `permit_lease`, for writes that the node makes on the caller's behalf, which the leader does not
    check again. Raises NotLeader if the request must not be forwarded."""
    if not request.may_forward:
        request.service.check_leads()
    if request.admission.guard is not None:
        for lease in ids:
            _check_lease_keys(
                request.service,
                request.caller,
                lease,
                partial(request.admission.check_operation, request.caller),
            )


def _check_lease_keys(
    service: KVService, caller: Caller, lease: int, check: Callable[[Put], None], *, per_key: bool = False
) -> None:
    """Checks the lease's keys. Unless `per_key` is set, permission on their common prefix is enough."""
    leases = service.machine.leases
    entry = leases.get(lease)
    if entry is None:  # A missing lease has no keys to protect.
        return
    if not per_key and entry.keys > 1 and caller.may_all("write", leases.common_prefix(lease)):
        return
    try:
        for key in leases.keys_of(lease, entry.keys):
            check(Put(key, b""))
    except Forbidden:
        raise Forbidden(f"token {caller.who} has no write for all keys of the lease {lease:x}") from None


def forwarded_check(service: KVService, admission: Admission) -> Callable[[str, Command], None] | None:
    """Returns the check for forwarded writes, or None while they need no token."""
    guard = admission.guard
    return None if guard is None else partial(authorize_forwarded, service, guard)


def authorize_forwarded(service: KVService, guard: Guard, owner: str, command: Command) -> None:
    """The leader's check of a forwarded write. The follower's tokens and leases may have been out of date."""
    caller = guard.by_id(owner)
    guard.check_time(caller)
    command.permit(caller)
    leases = (command.lease,) if isinstance(command, EndLease) else command.leases()
    for lease in leases:
        _check_lease_keys(service, caller, lease, lambda put: put.permit(caller))
