"""etcd's `Lease` service. Its TTLs are in seconds."""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from typing import Final

from raftkv.api.leases import visible_keys, visible_leases
from raftkv.api.request import Request
from raftkv.api.writes import permit_lease, permit_renewal, write
from raftkv.etcd.conversions import header, signed, unsigned
from raftkv.etcd.errors import TTL_TOO_LARGE, Refused
from raftkv.etcd.messages_pb2 import (
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseLeasesRequest,
    LeaseLeasesResponse,
    LeaseRevokeRequest,
    LeaseRevokeResponse,
    LeaseStatus,
    LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
)
from raftkv.kv.leases import LEASES_MAX
from raftkv.kv.operations import EndLease, GrantLease
from raftkv.kv.operations.leases import LeaseEnded, LeaseGranted
from raftkv.service.reads import LINEARIZABLE

TTL_NOT_FOUND: Final = -1  # the TTL of a lease that does not exist
TTL_S_MAX: Final = 9_000_000_000


async def grant(context: Request, request: LeaseGrantRequest) -> LeaseGrantResponse:
    if request.TTL > TTL_S_MAX:
        raise Refused(TTL_TOO_LARGE)
    ttl_ms = max(request.TTL, 1) * 1000
    # The ID is random, because anyone who guesses the ID of an empty lease could revoke it.
    requested_id = unsigned(request.ID)
    lease = requested_id or secrets.randbits(63) or 1
    result = await write(context, GrantLease(ttl_ms, lease), requested=GrantLease(ttl_ms, requested_id))
    assert isinstance(result, LeaseGranted)
    return LeaseGrantResponse(
        header=header(context.service), ID=signed(result.lease), TTL=result.ttl_ms // 1000
    )


async def revoke(context: Request, request: LeaseRevokeRequest) -> LeaseRevokeResponse:
    await _barrier_as_leader(context)
    lease = unsigned(request.ID)
    permit_lease(context, lease, ends=True)
    result = await write(context, EndLease(lease))
    assert isinstance(result, LeaseEnded)
    return LeaseRevokeResponse(header=header(context.service, result.revision))


async def keep_alive(context: Request, request: LeaseKeepAliveRequest) -> LeaseKeepAliveResponse:
    (response,) = await keep_alive_batch(context, (request,))
    return response


async def keep_alive_batch(
    context: Request, requests: Sequence[LeaseKeepAliveRequest]
) -> list[LeaseKeepAliveResponse]:
    """Renews the leases together. The response for a lease that does not exist has no TTL."""
    ids = [unsigned(request.ID) for request in requests]
    permit_renewal(context, ids)
    ttls_ms = await context.service.leases.renew_all(ids, timeout_s=context.timeout_s)
    now = header(context.service)
    return [
        LeaseKeepAliveResponse(header=now, ID=request.ID, TTL=ttl_ms // 1000)
        for request, ttl_ms in zip(requests, ttls_ms, strict=True)
    ]


async def time_to_live(context: Request, request: LeaseTimeToLiveRequest) -> LeaseTimeToLiveResponse:
    """Shows only those keys that the caller may read."""
    await _barrier_as_leader(context)
    leases, lease = context.service.machine.leases, unsigned(request.ID)
    entry = leases.get(lease)
    if entry is None:
        return LeaseTimeToLiveResponse(header=header(context.service), ID=request.ID, TTL=TTL_NOT_FOUND)
    remaining_ms = context.service.consensus.lease_left_ms(lease) or 0
    return LeaseTimeToLiveResponse(
        header=header(context.service),
        ID=request.ID,
        TTL=remaining_ms // 1000,
        grantedTTL=entry.ttl_ms // 1000,
        keys=await visible_keys(context, lease) if request.keys else (),
    )


async def list_leases(context: Request, request: LeaseLeasesRequest) -> LeaseLeasesResponse:
    await _barrier_as_leader(context)
    visible = await visible_leases(context, 0, LEASES_MAX)
    leases = [LeaseStatus(ID=signed(lease.id)) for lease in visible]
    return LeaseLeasesResponse(header=header(context.service), leases=leases)


async def _barrier_as_leader(context: Request) -> None:
    """A read barrier on the leader, which alone knows the remaining TTLs. NotLeader relays the request."""
    context.service.check_leads()
    await context.service.read_barrier(LINEARIZABLE, timeout_s=context.timeout_s)
    context.admission.recheck_token(context.caller)
