"""Claims for locks in a cluster that lacks today's commands for them.

Level 5 has `ClaimLock`, which does not recognize its own repetition. Below that there is no command for
locks at all, so a claim is built from a lease and a conditional write. The level may rise while a request
waits, so each step checks it again.
"""

from __future__ import annotations

from functools import partial

from raftkv.kv import record
from raftkv.kv.operations import (
    ClaimLock,
    Command,
    Compare,
    Condition,
    Delete,
    EndLease,
    GrantLease,
    LeasedPut,
    RepeatableClaim,
    Transaction,
)
from raftkv.levels import WITH_LOCK_CLAIMS, WITH_REPEATABLE_CLAIMS
from raftkv.model import Result
from raftkv.service.kv_service import KVService
from raftkv.service.lock_claims import Claim, ClaimState, LockRequest


def claim_for(service: KVService, request: LockRequest) -> Claim:
    """Returns a claim that every member understands."""
    is_upgraded = (
        service.machine.level >= WITH_LOCK_CLAIMS and service.leadership.level >= WITH_REPEATABLE_CLAIMS
    )
    return Claim(service, request) if is_upgraded else _OlderClaim(service, request)


class _OlderClaim(Claim):
    def __init__(self, service: KVService, request: LockRequest) -> None:
        super().__init__(service, request)
        self._used_lock_command = False  # in any of its attempts

    @property
    def renews_lease(self) -> bool:
        return self._used_lock_command

    @property
    def _retries_removal(self) -> bool:
        """Below level 5, a late removal could hit the claim of a newer request."""
        return self._service.machine.level >= WITH_LOCK_CLAIMS

    async def _write(self) -> Result | None:
        if self._service.machine.level < WITH_LOCK_CLAIMS:
            return await self._write_plain_key()
        self._used_lock_command = True
        kind = RepeatableClaim if self._service.leadership.level >= RepeatableClaim.since else ClaimLock
        return await self._send(self._command(kind))

    async def _write_plain_key(self) -> Result | None:
        """Grants the lease and writes the key, unless an earlier request has. Returns None if it has."""
        request, machine = self._request, self._service.machine
        self._service.check_leads()  # only the leader can renew
        if request.manages_lease and machine.leases.get(request.lease) is None:
            await self._send(GrantLease(request.ttl_ms, request.lease))
        put = partial(LeasedPut, request.key, request.value, lease=request.lease)
        old = machine.lookup(request.key)
        if old is None:
            return await self._send(put(condition=Condition(exists=False)))
        self.state = ClaimState.IN_DOUBT
        if request.replaces_value and not record.has_value(old, request.value):
            await self._send(put())
        return None

    def _removal(self) -> Command:
        if self._used_lock_command:
            return super()._removal()
        request = self._request
        if request.manages_lease:
            return EndLease(request.lease)
        is_same_claim = (Compare(request.key, "create_revision", "==", self.token),) if self.token else ()
        return Transaction(compare=is_same_claim, success=(Delete(request.key),), failure=())
