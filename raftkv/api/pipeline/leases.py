"""The steps of lease and lock requests that both APIs share."""

from __future__ import annotations

import secrets
from typing import Final

from raftkv.api.pipeline.authorization import permit, permit_lease, permit_renewal
from raftkv.api.pipeline.reader import View
from raftkv.api.pipeline.reads import leader_read
from raftkv.api.pipeline.request import Request
from raftkv.api.pipeline.writes import write
from raftkv.errors import LockHeld
from raftkv.kv.operations import EndLease, GrantLease, GrantOwnedLease, Put
from raftkv.kv.operations.leases import LeaseEnded, LeaseGranted
from raftkv.kv.prefixes import prefix_end
from raftkv.service.locks import Acquired, LockRequest, WaitingClient, acquire

NO_SUCH_INDEX: Final = (1 << 63) - 1  # No lease is granted at this index of the log.


def random_lease_id() -> int:
    """Ids are random, because anyone who guesses the id of an empty lease could revoke it."""
    return secrets.randbits(63) or 1  # positive as etcd's int64, where 0 means no lease


async def grant(request: Request, ttl_ms: int, requested_id: int) -> LeaseGranted:
    """Grants a lease, with a random id if `requested_id` is 0."""
    lease, owner = requested_id or random_lease_id(), request.caller.id
    command = GrantOwnedLease(ttl_ms, lease, owner=owner) if owner else GrantLease(ttl_ms, lease)
    # A retry under an idempotency key is recognized by comparing `requested`, which omits the random id.
    result = await write(request, command, requested=GrantLease(ttl_ms, requested_id))
    assert isinstance(result, LeaseGranted)
    return result


async def revoke(request: Request, lease: int) -> LeaseEnded:
    """Revokes a lease. With authentication on, only the leader can serve this, because it must authorize and
    audit the lease's current keys. With authentication off, it is a write like any other."""
    command = requested = EndLease(lease)
    if request.access_control.guard is not None:
        permit(request, requested)
        entry = (await leader_read(request)).leases.get(lease)
        permit_lease(request, lease, ends=True)
        # Another client's write in flight may create a new lease with this id, whose keys were not checked.
        # So the command names the log index at which the checked lease was granted. The command is proposed
        # even for a missing lease, because it may be a retry with a stored outcome.
        command = EndLease(lease, granted=NO_SUCH_INDEX if entry is None else entry.granted)
    result = await write(request, command, requested=requested)
    assert isinstance(result, LeaseEnded)
    return result


async def acquire_lock(request: Request, lock: View, wanted: LockRequest) -> Acquired:
    """Authorizes the write of the caller's lock key, and returns once it holds the lock. Waiting reads the
    other contenders' keys, so `lock` must be the authorized view (`reader.py`) of their prefix. Raises like
    `service.locks.acquire`."""
    if (lock.start, lock.end) != (wanted.prefix, prefix_end(wanted.prefix)):
        raise ValueError("the view belongs to another lock")
    permit(request, Put(wanted.key, wanted.value))
    permit_renewal(request, (wanted.lease,))
    client = WaitingClient(
        is_gone=request.body.abandoned,
        hangup=request.body.hangup(),
        recheck_token=lock.recheck,
        waited=request.exclude_from_latency,
    )
    claim_before = lock.machine.lookup(wanted.key)
    try:
        with request.pipeline.accounting.waiting(request.client):
            return await acquire(request.service, wanted, client)
    except LockHeld as error:
        # Joining or leaving the lock's queue changes a key, which counts like any other write.
        if claim_before is not None and claim_before == lock.machine.lookup(wanted.key):
            request.refund_if_waited()
        if not request.caller.may_all("read", wanted.prefix):
            error.holder = ""  # It is the value of a key that the caller may not read.
        raise
