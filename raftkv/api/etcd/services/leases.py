"""etcd's `Lease` service. Its TTLs are in seconds, and only the leader knows how much of one is left."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Sequence
from typing import Final

from raftkv.api.etcd import messages_pb2 as pb
from raftkv.api.etcd.conversions import header, signed, unsigned
from raftkv.api.etcd.encoding import MESSAGE, header_field, keep_alive_response
from raftkv.api.etcd.errors import TTL_TOO_LARGE, EtcdError
from raftkv.api.pipeline import leases, time_slices
from raftkv.api.pipeline.authorization import permit_renewal
from raftkv.api.pipeline.reader import PER_STEP, Reader
from raftkv.api.pipeline.reads import leader_read
from raftkv.api.pipeline.request import Renewal, Request
from raftkv.api.wire.responses import Response

TTL_NOT_FOUND: Final = -1  # the TTL of a lease that does not exist
TTL_S_MAX: Final = 9_000_000_000  # etcd's limit


async def grant(request: Request, message: pb.LeaseGrantRequest) -> pb.LeaseGrantResponse:
    if message.TTL > TTL_S_MAX:
        raise EtcdError(TTL_TOO_LARGE)
    result = await leases.grant(request, max(message.TTL, 1) * 1000, unsigned(message.ID))
    return pb.LeaseGrantResponse(
        header=header(request.service), ID=signed(result.lease), TTL=result.ttl_ms // 1000
    )


async def revoke(request: Request, message: pb.LeaseRevokeRequest) -> pb.LeaseRevokeResponse:
    result = await leases.revoke(request, unsigned(message.ID))
    return pb.LeaseRevokeResponse(header=header(request.service, result.revision))


def plan_keep_alive(request: Request, message: pb.LeaseKeepAliveRequest) -> Renewal:
    return Renewal(unsigned(message.ID), _encode_keep_alive)


def _encode_keep_alive(request: Request, lease: int, ttl_ms: int) -> Response:
    service = request.service
    encoded_header = header_field(service, service.machine.revision)
    return Response(200, keep_alive_response(encoded_header, lease, ttl_ms // 1000), MESSAGE)


async def keep_alive_batch(
    request: Request, messages: Sequence[pb.LeaseKeepAliveRequest]
) -> list[pb.LeaseKeepAliveResponse]:
    """Renews the leases together. The response for a lease that does not exist has no TTL."""
    ids = [unsigned(message.ID) for message in messages]
    permit_renewal(request, ids)
    ttls_ms = await request.service.leases.renew_all(ids, deadline=request.deadline)
    response_header = header(request.service)
    return [
        pb.LeaseKeepAliveResponse(header=response_header, ID=message.ID, TTL=ttl_ms // 1000)
        for message, ttl_ms in zip(messages, ttls_ms, strict=True)
    ]


async def time_to_live(request: Request, message: pb.LeaseTimeToLiveRequest) -> pb.LeaseTimeToLiveResponse:
    """As in etcd, only a request for the keys needs permissions."""
    lease, reader = unsigned(message.ID), Reader(request)
    await leader_read(request)
    ttl_ms = reader.lease_ttl_ms(lease)
    if ttl_ms is None:
        return pb.LeaseTimeToLiveResponse(header=header(request.service), ID=message.ID, TTL=TTL_NOT_FOUND)
    remaining_ms = request.service.consensus.lease_left_ms(lease) or 0
    return pb.LeaseTimeToLiveResponse(
        header=header(request.service),
        ID=message.ID,
        TTL=min(remaining_ms, ttl_ms - 1) // 1000,  # etcd never reports the whole TTL.
        grantedTTL=ttl_ms // 1000,
        keys=await reader.lease_keys(lease) if message.keys else (),
    )


async def list_leases(request: Request, message: pb.LeaseLeasesRequest) -> pb.LeaseLeasesResponse:
    """As in etcd, the lease that expires first comes first."""
    await leader_read(request)
    ids = await Reader(request).lease_ids(0, sys.maxsize)
    ends: list[float] = []
    async for step in _in_steps(request, ids):
        # Time passes between the steps, so only absolute times can be compared.
        now = asyncio.get_running_loop().time()
        ends += [now + left_s for left_s in request.service.consensus.leases_left_s(step)]
    response = pb.LeaseLeasesResponse(header=header(request.service))
    add = response.leases.add
    async for step in _in_steps(request, sorted(range(len(ids)), key=ends.__getitem__)):
        for position in step:
            add().ID = signed(ids[position])
    return response


async def _in_steps(request: Request, numbers: list[int]) -> AsyncIterator[list[int]]:
    """Lets other requests run between the steps."""
    for at in range(0, len(numbers), PER_STEP):
        if at:
            await time_slices.take_next(request)
        yield numbers[at : at + PER_STEP]
