"""`/v1/leases`.

Requests that report how much time a lease has left go to the leader, which runs the timers.
"""

from __future__ import annotations

import re

import msgspec
from msgspec import UNSET, UnsetType

from raftkv.api.pipeline.authorization import permit, permit_renewal
from raftkv.api.pipeline.leases import grant, revoke
from raftkv.api.pipeline.reader import Reader
from raftkv.api.pipeline.reads import name_cluster, read_barrier
from raftkv.api.pipeline.request import Request, bounded, no_body, read_body
from raftkv.api.rest.schemas import leases as schemas
from raftkv.api.wire.parsing import decoded, lease_of, parse_ttl_ms
from raftkv.api.wire.responses import Response, json_response, key_lists
from raftkv.errors import BadRequest, NoSuchLease
from raftkv.kv.leases import Summary
from raftkv.kv.operations import GrantLease
from raftkv.service.lock_queue import lock_prefix


class LeaseBody(msgspec.Struct, forbid_unknown_fields=True):
    ttl: str | int | float
    """Time to live, such as `30s`."""
    id: str | UnsetType = UNSET
    """A lease ID of your choice, in up to 16 hexadecimal digits."""


async def grant_lease(request: Request) -> Response:
    permit(request, GrantLease(ttl_ms=0))  # The permission does not depend on the body, so it comes first.
    body = await read_body(request, LeaseBody, '{"ttl": "30s"}')
    ttl_ms = parse_ttl_ms(body.ttl, "body.ttl")
    requested_id = 0 if isinstance(body.id, UnsetType) else lease_of(body.id, "body.id")
    result = await grant(request, ttl_ms, requested_id)
    return json_response(201, schemas.LeaseGranted(id=f"{result.lease:x}", ttl_ms=result.ttl_ms))


async def keep_lease(request: Request) -> Response:
    await no_body(request)
    lease = _lease_id(request)
    claim = _claim_to_check(request, lease)
    permit_renewal(request, (lease,))
    ttl_ms = await request.service.leases.renew(lease, deadline=request.deadline)
    renewed = schemas.LeaseRenewed(ttl_ms=ttl_ms)
    # The renewal has brought this node up to date, so this read needs no barrier.
    if claim is not None and (claimed := Reader(request).is_claim(*claim)) is not None:
        renewed["claimed"] = claimed
    return json_response(200, renewed)


def _claim_to_check(request: Request, lease: int) -> tuple[bytes, int] | None:
    """Returns the claim's key and fencing token. A proxy that drops one of their headers must not fail the
    renewal."""
    name, token = request.headers.get("Raftkv-Lock-Name"), request.headers.get("Raftkv-Lock-Token")
    if token is not None and not re.fullmatch(r"[0-9]{1,20}", token):
        raise BadRequest("header Raftkv-Lock-Token: must be a fencing token, such as 57")
    if not name or not token:
        return None
    prefix = lock_prefix(decoded(name.encode(errors="surrogateescape"), "header Raftkv-Lock-Name"))
    return prefix + b"%x" % lease, int(token)


async def end_lease(request: Request) -> Response:
    await no_body(request)
    result = await revoke(request, _lease_id(request))
    return json_response(200, schemas.LeaseRevoked(revision=result.revision, deleted=result.deleted))


async def get_lease(request: Request) -> Response:
    """Shows only those keys that the caller may read."""
    await no_body(request)
    lease = _lease_id(request)
    request.service.check_leads()
    await read_barrier(request)
    reader = Reader(request)
    entry = reader.lease(lease)
    if entry is None:
        raise NoSuchLease(f"there is no lease {lease:x}; it may have expired or been revoked")
    (described,) = _described(request, [(lease, entry.ttl_ms, entry.keys)])
    return json_response(200, {**described, **key_lists(await reader.lease_keys(lease), "keys")})


async def list_leases(request: Request) -> Response:
    """Returns a page of leases, ordered by id."""
    limit = bounded(request, "limit", "list_items_max")
    await no_body(request)
    request.service.check_leads()
    await read_barrier(request)
    leases, last = await Reader(request).leases(request.query.get("cursor", 0), limit)
    cursor = None if last is None else f"{last:x}"
    name_cluster(request)
    return json_response(200, schemas.LeasePage(leases=_described(request, leases), next_cursor=cursor))


def _described(request: Request, leases: list[Summary]) -> list[schemas.Lease]:
    remaining_s = request.service.consensus.leases_left_s([lease for lease, _, _ in leases])
    return [
        {
            "id": f"{lease:x}",
            "ttl_ms": ttl_ms,
            "expires_in_ms": round(left_s * 1000) if left_s > 0 else 0,
            "keys_total": keys,
        }
        for (lease, ttl_ms, keys), left_s in zip(leases, remaining_s, strict=True)
    ]


def _lease_id(request: Request) -> int:
    assert request.path_argument is not None
    return lease_of(request.path_argument.decode("ascii", "replace"), "path: id")
