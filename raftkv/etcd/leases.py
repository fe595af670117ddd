"""etcd's `Lease` service. Its TTLs are in seconds."""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from typing import Final

from raftkv.api.leases import visible_keys, visible_leases
from raftkv.api.request import Call
from raftkv.api.writes import permit_lease, permit_renewal, write
from raftkv.etcd.answers import header, signed, unsigned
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


async def grant(call: Call, asked: LeaseGrantRequest) -> LeaseGrantResponse:
    if asked.TTL > TTL_S_MAX:
        raise Refused(TTL_TOO_LARGE)
    ttl_ms = max(asked.TTL, 1) * 1000
    # The ID is random, because anyone who guesses the ID of an empty lease could revoke it.
    named = unsigned(asked.ID)
    lease = named or secrets.randbits(63) or 1
    result = await write(call, GrantLease(ttl_ms, lease), asked=GrantLease(ttl_ms, named))
    assert isinstance(result, LeaseGranted)
    return LeaseGrantResponse(header=header(call.service), ID=signed(result.lease), TTL=result.ttl_ms // 1000)


async def revoke(call: Call, asked: LeaseRevokeRequest) -> LeaseRevokeResponse:
    await _reach_as_leader(call)
    lease = unsigned(asked.ID)
    permit_lease(call, lease, ends=True)
    result = await write(call, EndLease(lease))
    assert isinstance(result, LeaseEnded)
    return LeaseRevokeResponse(header=header(call.service, result.revision))


async def keep(call: Call, asked: LeaseKeepAliveRequest) -> LeaseKeepAliveResponse:
    (response,) = await keep_all(call, (asked,))
    return response


async def keep_all(call: Call, requests: Sequence[LeaseKeepAliveRequest]) -> list[LeaseKeepAliveResponse]:
    """Renews the leases together. The response for a lease that does not exist has no TTL."""
    ids = [unsigned(request.ID) for request in requests]
    permit_renewal(call, ids)
    ttls_ms = await call.service.leases.renew_all(ids, timeout_s=call.timeout_s)
    now = header(call.service)
    return [
        LeaseKeepAliveResponse(header=now, ID=request.ID, TTL=ttl_ms // 1000)
        for request, ttl_ms in zip(requests, ttls_ms, strict=True)
    ]


async def time_to_live(call: Call, asked: LeaseTimeToLiveRequest) -> LeaseTimeToLiveResponse:
    """Shows only those keys that the caller may read."""
    await _reach_as_leader(call)
    leases, lease = call.service.machine.leases, unsigned(asked.ID)
    found = leases.get(lease)
    if found is None:
        return LeaseTimeToLiveResponse(header=header(call.service), ID=asked.ID, TTL=GONE)
    left_ms = call.service.consensus.lease_left_ms(lease) or 0
    return LeaseTimeToLiveResponse(
        header=header(call.service),
        ID=asked.ID,
        TTL=left_ms // 1000,
        grantedTTL=found.ttl_ms // 1000,
        keys=await visible_keys(call, lease) if asked.keys else (),
    )


async def list_all(call: Call, asked: LeaseLeasesRequest) -> LeaseLeasesResponse:
    await _reach_as_leader(call)
    shown = await visible_leases(call, 0, LEASES_MAX)
    leases = [LeaseStatus(ID=signed(each.id)) for each in shown]
    return LeaseLeasesResponse(header=header(call.service), leases=leases)


async def _reach_as_leader(call: Call) -> None:
    """A read barrier on the leader, which alone knows the remaining TTLs. NotLeader relays the request."""
    call.service.check_leads()
    await call.service.reach(LINEARIZABLE, timeout_s=call.timeout_s)
    call.admission.still(call.caller)
