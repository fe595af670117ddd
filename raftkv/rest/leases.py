"""`/v1/leases`, `/v1/locks` and `/v1/elections`. `service/leases.py` and `service/locks.py` do the work.

Requests that report how much time a lease has left go to the leader, which runs the timers.
"""

from __future__ import annotations

import asyncio
import hashlib
import secrets
from functools import partial
from typing import Final

import msgspec
from msgspec import UNSET, UnsetType

from raftkv.api.leases import visible_keys, visible_leases
from raftkv.api.reads import read_barrier
from raftkv.api.request import Request, bounded, no_body, read_body
from raftkv.api.writes import permit_lease, permit_renewal, write
from raftkv.errors import BadRequest, LockHeld, NoSuchLease, ValueNotInline
from raftkv.kv import record
from raftkv.kv.leases import Lease
from raftkv.kv.operations import Condition, Delete, EndLease, Fenced, GrantLease, Put
from raftkv.kv.operations.delete import Deleted
from raftkv.kv.operations.leases import LeaseEnded, LeaseGranted
from raftkv.model import Item
from raftkv.rest import schemas
from raftkv.service.coordination import (
    claim_of,
    claims,
    lock_prefix,
    was_released,
)
from raftkv.service.locks import Client, LockRequest, acquire
from raftkv.service.past import check_kept
from raftkv.service.reads import LINEARIZABLE
from raftkv.wire.parsing import check_key, check_value, decoded, lease_of, parse_ttl_ms, parse_wait_s, quoted
from raftkv.wire.problems import idempotency_mismatch
from raftkv.wire.responses import Response, json_response, key_lists

LEASE_DIGITS_MAX: Final = 16  # of the lease id at the end of a lock's key


class LeaseBody(msgspec.Struct, forbid_unknown_fields=True):
    ttl: str | int | float
    id: str | UnsetType = UNSET


class LockBody(msgspec.Struct, forbid_unknown_fields=True):
    """`ttl`: time to live of the lock's lease. `wait`: how long to wait for the lock at most. `value`: what
    others see. `lease`: an id that the caller chooses. A caller that asks again with the same id keeps its
    place, for as long as `ttl`."""

    ttl: str | int | float = "10s"
    wait: str | int | float = 0
    value: str = ""
    lease: str | UnsetType = UNSET


# --- leases ----------------------------------------------------------------------------------------------


async def grant_lease(request: Request) -> Response:
    request.permit(GrantLease(0))  # before the body is read
    body = await read_body(request, LeaseBody, '{"ttl": "30s"}')
    ttl_ms = parse_ttl_ms(body.ttl, "body.ttl")
    requested_id = 0 if isinstance(body.id, UnsetType) else lease_of(body.id, "body.id")
    # The id is random, because anyone who guesses the id of an empty lease could revoke it.
    drawn = requested_id or secrets.randbits(63) or 1
    result = await write(request, GrantLease(ttl_ms, drawn), requested=GrantLease(ttl_ms, requested_id))
    assert isinstance(result, LeaseGranted)
    return json_response(201, schemas.LeaseGranted(id=f"{result.lease:x}", ttl_ms=result.ttl_ms))


async def keep_lease(request: Request) -> Response:
    await no_body(request)
    lease = _lease_id(request)
    permit_renewal(request, (lease,))
    ttl_ms = await request.service.leases.renew(lease, timeout_s=request.timeout_s)
    return json_response(200, schemas.LeaseRenewed(ttl_ms=ttl_ms))


async def end_lease(request: Request) -> Response:
    await no_body(request)
    lease = _lease_id(request)
    request.permit(EndLease(lease))  # a first check; the leader knows which keys the lease has
    request.service.check_leads()
    await request.service.read_barrier(LINEARIZABLE, timeout_s=request.timeout_s)
    permit_lease(request, lease, ends=True)
    result = await write(request, EndLease(lease))
    assert isinstance(result, LeaseEnded)
    return json_response(200, schemas.LeaseRevoked(revision=result.revision, deleted=result.deleted))


async def get_lease(request: Request) -> Response:
    """Shows only those keys that the caller may read."""
    await no_body(request)
    lease = _lease_id(request)
    request.service.check_leads()
    await read_barrier(request)
    entry = request.service.machine.leases.get(lease)
    if entry is None:
        raise NoSuchLease(f"there is no lease {lease:x}; it may have expired or been revoked")
    described = _described(request, entry)
    return json_response(200, {**described, **key_lists(await visible_keys(request, lease), "keys")})


async def list_leases(request: Request) -> Response:
    """Returns a page of leases, ordered by id."""
    limit = bounded(request, "limit", "list_items_max")
    await no_body(request)
    request.service.check_leads()
    await read_barrier(request)
    leases = await visible_leases(request, request.query.get("cursor", 0), limit)
    following = f"{leases[-1].id:x}" if len(leases) == limit else None
    return json_response(
        200, schemas.LeasePage(leases=[_described(request, lease) for lease in leases], next_cursor=following)
    )


def _described(request: Request, lease: Lease) -> schemas.Lease:
    remaining_ms = request.service.consensus.lease_left_ms(lease.id)
    return {
        "id": f"{lease.id:x}",
        "ttl_ms": lease.ttl_ms,
        "expires_in_ms": remaining_ms or 0,
        "keys_total": lease.keys,
    }


def _lease_id(request: Request) -> int:
    assert request.rest is not None
    return lease_of(request.rest.decode("ascii", "replace"), "path: id")


# --- locks and elections ---------------------------------------------------------------------------------


async def take_lock(current: Request) -> Response:
    prefix = _lock_prefix(current)
    current.permit(Put(prefix, b""))
    body = await read_body(current, LockBody, '{"ttl": "10s", "wait": "30s", "value": "who I am"}')
    ttl_ms = parse_ttl_ms(body.ttl, "body.ttl")
    wait_s = parse_wait_s(body.wait, "body.wait", current.limits)
    value = check_value(body.value.encode("utf-8", "surrogateescape"), "body.value", current.limits)
    has_lease = not isinstance(body.lease, UnsetType)
    repeats = has_lease or "Idempotency-Key" in current.headers
    # After a leader change, the request continues there and finds its claim by this key.
    if "Idempotency-Key" not in current.headers:
        current.head = current.head.under_key(secrets.token_hex(16))
    lease = lease_of(str(body.lease), "body.lease") if has_lease else _implicit_lease(current, prefix)
    if not repeats:  # the client can't return to its claim
        current.lease = lease
    await _check_present(current)
    timeout_s = current.timeout_s
    current.timeout_s = wait_s + timeout_s  # leaves time for the response if the request is relayed
    permit_renewal(current, (lease,))
    check_kept(current.service.machine)
    await _lock_turn(current, prefix)
    before = None if has_lease else current.service.machine.lookup(prefix + b"%x" % lease)
    if before is not None:  # from an earlier request under this idempotency key
        if not record.has_value(before, value):
            raise idempotency_mismatch()
        current.add_header("Raftkv-Replayed", "true")
    request = LockRequest(
        prefix,
        prefix + b"%x" % lease,
        lease,
        value,
        timeout_s,
        wait_s,
        ttl_ms,
        returns=has_lease,
        repeats=repeats,
        owner=current.caller.id,
        forwards=current.may_forward,
    )
    client = Client(
        current.body.abandoned, partial(current.admission.recheck_token, current.caller), current.waited
    )
    try:
        item, _, ttl_ms = await acquire(current.service, request, client)
    except LockHeld as error:
        if not current.caller.may_all("read", prefix):
            error.holder = ""
        raise
    return json_response(
        200, schemas.LockAcquired(token=item.create_revision, lease=f"{lease:x}", ttl_ms=ttl_ms)
    )


async def _check_present(request: Request) -> None:
    """Raises ConnectionResetError if the client is gone. While this node was paused, the client may have
    acquired and released the lock through another. Granting it again would block the other waiters."""
    for _ in range(2):  # the loop sees the connection close only after the request
        await asyncio.sleep(0)
    if request.body.abandoned():
        raise ConnectionResetError("the client is gone")


async def _lock_turn(request: Request, prefix: bytes) -> None:
    """Waits for a turn to scan all keys under the lock's prefix, as a fenced write does."""
    request.wrote(0, await request.range_turn(Fenced(prefix, 0, Put(prefix, b""))))


def _implicit_lease(request: Request, prefix: bytes) -> int:
    """Derives the lease id from the idempotency key, so that a retry finds its claim."""
    key = request.headers["Idempotency-Key"]
    requested = b"\0".join((request.caller.id.encode(), key.encode(), prefix))
    return int.from_bytes(hashlib.blake2b(requested, digest_size=8).digest(), "big") >> 1 or 1


async def get_lock(request: Request) -> Response:
    prefix = _lock_prefix(request)
    await no_body(request)
    await read_barrier(request)
    queue = [claim.item for claim in claims(request.service.machine, prefix)]
    if sum(entry.size for entry in queue if entry.reference is not None) > request.service.list_bytes_max:
        raise ValueNotInline("the values of this lock's keys are too large to show; list its keys instead")
    order = await request.service.resolver.items(queue, request.timeout_s)
    holder, waiting = (order[0], order[1:]) if order else (None, [])
    body = {"token": None, "value": None, "lease": None} if holder is None else _claim(holder)
    return json_response(200, {**body, "waiting": [_claim(entry) for entry in waiting]})


async def release_lock(request: Request) -> Response:
    """Removes the claim with this token, whether it holds the lock or waits for it."""
    prefix = _lock_prefix(request)
    token = request.query.get("token")
    if token is None:
        raise BadRequest("query parameter token: missing; expected the token that was returned with the lock")
    # Authorize first, since the response reveals whether the claim exists, and its lease.
    request.admission.operation(request.caller, Put(prefix, b""))
    await no_body(request)
    request.check_writable()
    await request.service.read_barrier(LINEARIZABLE, timeout_s=request.timeout_s)
    await _lock_turn(request, prefix)
    machine = request.service.machine
    claim = claim_of(machine, prefix, token)
    if claim is None:  # this may be a retry after a lost response
        released = await was_released(machine, prefix, token)
        return json_response(200, schemas.LockReleased(revision=machine.revision, released=released))
    item = claim.item
    lease = machine.leases.get(item.lease)
    request.permit(Put(item.key, b""))
    is_only_key = lease is not None and lease.keys == 1 and item.key == prefix + b"%x" % item.lease
    result = await write(
        request,
        EndLease(item.lease) if is_only_key else Delete(item.key, Condition(revision=item.mod_revision)),
    )
    assert isinstance(result, LeaseEnded | Deleted)
    return json_response(200, schemas.LockReleased(revision=result.revision, released=True))


def _claim(item: Item) -> schemas.Claim:
    return {
        "token": item.create_revision,
        "value": item.value.decode(errors="replace"),
        "lease": f"{item.lease:x}" if item.lease else None,
    }


def _lock_prefix(request: Request) -> bytes:
    assert request.rest is not None
    name = decoded(request.rest, "path: name")
    if name.endswith(b"/"):
        raise BadRequest(f"path: name: {quoted(name)} must not end with a slash")
    prefix = lock_prefix(check_key(name, "path: name", request.limits))
    check_key(prefix + b"f" * LEASE_DIGITS_MAX, "path: name, with the id of a lease after it", request.limits)
    return prefix
