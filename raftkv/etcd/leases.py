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

GONE: Final = -1  # the TTL of a lease that does not exist
TTL_S_MAX: Final = 9_000_000_000


async def grant(request: Request, asked: LeaseGrantRequest) -> LeaseGrantResponse:
    if asked.TTL > TTL_S_MAX:
        raise Refused(TTL_TOO_LARGE)
    ttl_ms = max(asked.TTL, 1) * 1000
    # The ID is random, because anyone who guesses the ID of an empty lease could revoke it.
    named = unsigned(asked.ID)
    lease = named or secrets.randbits(63) or 1
    result = await write(request, GrantLease(ttl_ms, lease), asked=GrantLease(ttl_ms, named))
    assert isinstance(result, LeaseGranted)
    return LeaseGrantResponse(
        header=header(request.service), ID=signed(result.lease), TTL=result.ttl_ms // 1000
    )


async def revoke(request: Request, asked: LeaseRevokeRequest) -> LeaseRevokeResponse:
    await _barrier_as_leader(request)
    lease = unsigned(asked.ID)
    permit_lease(request, lease, ends=True)
    result = await write(request, EndLease(lease))
    assert isinstance(result, LeaseEnded)
    return LeaseRevokeResponse(header=header(request.service, result.revision))


async def keep(request: Request, asked: LeaseKeepAliveRequest) -> LeaseKeepAliveResponse:
    (response,) = await keep_all(request, (asked,))
    return response


async def keep_all(
    current: Request, requests: Sequence[LeaseKeepAliveRequest]
) -> list[LeaseKeepAliveResponse]:
    """Renews the leases together. The response for a lease that does not exist has no TTL."""
    ids = [unsigned(request.ID) for request in requests]
    permit_renewal(current, ids)
    ttls_ms = await current.service.leases.renew_all(ids, timeout_s=current.timeout_s)
    now = header(current.service)
    return [
        LeaseKeepAliveResponse(header=now, ID=request.ID, TTL=ttl_ms // 1000)
        for request, ttl_ms in zip(requests, ttls_ms, strict=True)
    ]


async def time_to_live(request: Request, asked: LeaseTimeToLiveRequest) -> LeaseTimeToLiveResponse:
    """Shows only those keys that the caller may read."""
    await _barrier_as_leader(request)
    leases, lease = request.service.machine.leases, unsigned(asked.ID)
    found = leases.get(lease)
    if found is None:
        return LeaseTimeToLiveResponse(header=header(request.service), ID=asked.ID, TTL=GONE)
    left_ms = request.service.consensus.lease_left_ms(lease) or 0
    return LeaseTimeToLiveResponse(
        header=header(request.service),
        ID=asked.ID,
        TTL=left_ms // 1000,
        grantedTTL=found.ttl_ms // 1000,
        keys=await visible_keys(request, lease) if asked.keys else (),
    )


async def list_all(request: Request, asked: LeaseLeasesRequest) -> LeaseLeasesResponse:
    await _barrier_as_leader(request)
    shown = await visible_leases(request, 0, LEASES_MAX)
    leases = [LeaseStatus(ID=signed(each.id)) for each in shown]
    return LeaseLeasesResponse(header=header(request.service), leases=leases)


async def _barrier_as_leader(request: Request) -> None:
    """A read barrier on the leader, which alone knows the remaining TTLs. NotLeader relays the request."""
    request.service.check_leads()
    await request.service.read_barrier(LINEARIZABLE, timeout_s=request.timeout_s)
    request.admission.recheck_token(request.caller)
