"""`/v1/locks` and `/v1/elections`, which differ only in their names. `service/locks.py` does the waiting.

A request that is repeated must find its earlier claim, or it would queue behind itself. A claim is named
after its lease, so the lease id is either the client's own, or derived from the idempotency key.
"""

from __future__ import annotations

import asyncio
import hashlib
import secrets
from typing import Final, cast

import msgspec
from msgspec import UNSET, UnsetType

from raftkv.api.pipeline.authorization import permit
from raftkv.api.pipeline.leases import acquire_lock
from raftkv.api.pipeline.parameters import LIMIT
from raftkv.api.pipeline.reader import LockView, Reader
from raftkv.api.pipeline.reads import linearizable_read, name_cluster, read_barrier
from raftkv.api.pipeline.request import Request, no_body, path_parameter, read_body
from raftkv.api.pipeline.writes import write
from raftkv.api.rest.keyspace.ranges import ListedRange
from raftkv.api.rest.schemas import leases as schemas
from raftkv.api.wire.parsing import check_key, check_value, lease_of, parse_ttl_ms, parse_wait_s, quoted
from raftkv.api.wire.problems import idempotency_mismatch
from raftkv.api.wire.responses import Response, json_response
from raftkv.errors import BadRequest, ValueNotInline
from raftkv.kv import record
from raftkv.kv.operations import Put, ReleaseLock
from raftkv.kv.operations.delete import Deleted
from raftkv.kv.operations.leases import LeaseEnded
from raftkv.model import Item, key_fields
from raftkv.service.lock_queue import lock_prefix
from raftkv.service.locks import LockRequest, ResumePolicy

LEASE_DIGITS_MAX: Final = 16  # A claim's key ends with its lease id in hexadecimal.
# These two keep one lock from filling a page.
LISTED_WAITERS_MAX: Final = 100
LISTED_VALUE_BYTES_MAX: Final = 4_096
CLAIM_BYTES: Final = 64  # A claim takes about this much of a page, without its value.


class LockBody(msgspec.Struct, forbid_unknown_fields=True):
    ttl: str | int | float = "10s"
    """Time to live of the lock's lease."""
    wait: str | int | float = 0
    """How long to wait for the lock. By default, the request does not wait."""
    value: str = ""
    """What other clients see about the holder."""
    lease: str | UnsetType = UNSET
    """A lease ID of your choice. The caller then keeps its place in the queue for `ttl`, and can return to it
    with the same ID."""


async def take_lock(request: Request) -> Response:
    prefix = _lock_prefix(request)
    lock = _open_as_contender(request, prefix)
    body = await read_body(request, LockBody, '{"ttl": "10s", "wait": "30s", "value": "who I am"}')
    ttl_ms = parse_ttl_ms(body.ttl, "body.ttl")
    wait_s = parse_wait_s(body.wait, "body.wait", request.limits)
    value = check_value(body.value.encode("utf-8", "surrogateescape"), "body.value", request.limits)
    lease, resume_policy = _assign_lease(request, body, prefix)
    key = prefix + b"%x" % lease
    await _check_connected(request)
    deadline = request.deadline  # This excludes the wait, which `LockRequest` takes separately.
    request.extend_deadline(wait_s)  # The client has asked to wait that long, beyond its timeout.
    if not request.may_forward:
        request.service.check_leads()
    if body.lease is UNSET:
        _recognize_replay(request, key, value)
    lock_request = LockRequest(
        prefix=prefix,
        key=key,
        lease=lease,
        value=value,
        deadline=deadline,
        timeout_s=request.timeout_s,
        wait_s=wait_s,
        ttl_ms=ttl_ms,
        resume_policy=resume_policy,
        owner=request.caller.id,
        forwards=request.may_forward,
    )
    acquired = await acquire_lock(request, lock, lock_request)
    token = acquired.item.create_revision
    return json_response(200, schemas.LockAcquired(token=token, lease=f"{lease:x}", ttl_ms=acquired.ttl_ms))


def _open_as_contender(request: Request, prefix: bytes) -> LockView:
    """Authorizes a caller that wants to acquire or release the lock, and returns a view of its claims. This
    rejects a read-only caller early. The claim's own key is authorized once it is known."""
    request.caller.check_key("write", prefix)
    return Reader(request).lock(prefix)


def _recognize_replay(request: Request, key: bytes, value: bytes) -> None:
    """Marks the response as replayed if an earlier request under the same idempotency key made the claim.
    Raises if that request had another value."""
    earlier = Reader(request).before_write(key)
    if earlier is None:
        return
    if not record.has_value(earlier, value):
        raise idempotency_mismatch()
    request.add_header("Raftkv-Replayed", "true")


async def _check_connected(request: Request) -> None:
    """Raises ConnectionResetError if the client is gone. If this node was suspended, the client may meanwhile
    have acquired and released the lock through another node. Granting the lock to it again would block the
    other waiters."""
    for _ in range(2):  # The event loop reports a closed connection only after delivering its request.
        await asyncio.sleep(0)
    if request.body.abandoned():
        raise ConnectionResetError("the client is gone")


def _assign_lease(request: Request, body: LockBody, prefix: bytes) -> tuple[int, ResumePolicy]:
    """Returns the claim's lease ID, and the policy for when the client can resume its claim.

    It also prepares the request for being relayed to the leader, which may change during the wait. The
    request gets an idempotency key, from which a new leader derives the same lease and so finds the claim. If
    the client can't resume, `lease_to_revoke` names the lease to revoke when the client disconnects.
    """
    has_key = "Idempotency-Key" in request.headers
    if not has_key:
        request.head = request.head.with_idempotency_key(secrets.token_hex(16))
    if not isinstance(body.lease, UnsetType):
        return lease_of(body.lease, "body.lease"), ResumePolicy.ALWAYS
    lease = implicit_lease(request, prefix)
    # If the handler has run before for this request, the idempotency key is ours and not the client's.
    is_served_again = request.lease_to_revoke is not None
    if has_key and not is_served_again:
        return lease, ResumePolicy.AFTER_ERRORS
    # The client does not know the idempotency key, so it can't find the claim again.
    request.lease_to_revoke = lease
    return lease, ResumePolicy.NEVER


def implicit_lease(request: Request, prefix: bytes) -> int:
    """Derives the lease id from the idempotency key, so that a retry finds its claim."""
    key = request.headers["Idempotency-Key"]
    requested = b"\0".join((request.caller.id.encode(), key.encode(), prefix))
    digest = hashlib.blake2b(requested, digest_size=8).digest()
    return max(1, int.from_bytes(digest, "big") >> 1)  # positive as etcd's int64, where 0 means no lease


async def get_lock(request: Request) -> Response:
    lock = Reader(request).prefix(_lock_prefix(request))
    await no_body(request)
    await read_barrier(request)
    queue = lock.claims()
    if sum(entry.size for entry in queue if entry.reference is not None) > request.service.list_bytes_max:
        raise ValueNotInline("the values of this lock's keys are too large to show; list its keys instead")
    resolved = await request.service.resolver.items(queue, request.deadline)
    lock.recheck()
    if not resolved:
        return json_response(200, schemas.Lock(token=None, value=None, lease=None, waiting=[]))
    holder, *waiting = map(_described, resolved)
    return json_response(200, schemas.Lock(**holder, waiting=waiting))


async def list_locks(request: Request) -> Response:
    listed = ListedRange(request.query.get("prefix", b""))
    keys = Reader(request).prefix(listed.prefix)
    start, _ = listed.bounds(request.query.get("cursor"))
    limit = request.query.get("limit", min(LIMIT.missing, request.limits.list_items_max))
    await no_body(request)
    await read_barrier(request)
    revision = request.revision = request.service.machine.revision
    search = keys.locks()
    page = schemas.LockPage(revision=revision, locks=[], next_cursor=None)
    size = 0
    async for prefix, first, claims in search.locks(start, 1 + LISTED_WAITERS_MAX):
        if len(page["locks"]) == limit or size >= request.service.list_bytes_max:
            page["next_cursor"] = listed.cursor(prefix)
            break
        holder, *waiting = shown = await _listed_claims(request, first)
        size += len(prefix) + sum(CLAIM_BYTES + len(claim["value"] or "") for claim in shown)
        lock = {**key_fields(prefix[:-1], "name"), **holder, "waiting": waiting, "waiters": claims - 1}
        page["locks"].append(cast(schemas.ListedLock, lock))
    request.recheck_rights()
    name_cluster(request)
    return json_response(200, page)


async def _listed_claims(request: Request, claims: list[Item]) -> list[schemas.Claim]:
    small = [claim for claim in claims if claim.size <= LISTED_VALUE_BYTES_MAX]
    resolved = await request.service.resolver.items(small, request.deadline)
    values = {item.key: item.value.decode(errors="replace") for item in resolved}
    return [
        schemas.Claim(token=claim.create_revision, value=values.get(claim.key), lease=f"{claim.lease:x}")
        for claim in claims
    ]


async def release_lock(request: Request) -> Response:
    """Removes the claim with this token, whether it holds the lock or waits for it."""
    prefix = _lock_prefix(request)
    token = request.query.get("token")
    if token is None:
        raise BadRequest("query parameter token: missing; expected the token that was returned with the lock")
    lock = _open_as_contender(request, prefix)
    await no_body(request)
    request.check_writable()
    await linearizable_read(request)
    claim = lock.claim(token)
    if claim is not None:
        permit(request, Put(claim.key, b""))
        result = await write(request, ReleaseLock(claim.key, claim.create_revision))
        assert isinstance(result, LeaseEnded | Deleted)
        if result.deleted:
            return json_response(200, schemas.LockReleased(revision=result.revision, released=True))
    released = await lock.was_released(token)  # This may be a retry after a lost response.
    revision = request.service.machine.revision
    return json_response(200, schemas.LockReleased(revision=revision, released=released))


def _described(item: Item) -> schemas.Claim:
    return {
        "token": item.create_revision,
        "value": item.value.decode(errors="replace"),
        "lease": f"{item.lease:x}" if item.lease else None,
    }


def _lock_prefix(request: Request) -> bytes:
    name = request.query["key"] if request.path_argument is None else path_parameter(request, "name").encode()
    if name.endswith(b"/"):
        raise BadRequest(f"path: name: {quoted(name)} must not end with a slash")
    prefix = lock_prefix(check_key(name, "path: name", request.limits))
    check_key(prefix + b"f" * LEASE_DIGITS_MAX, "path: name, including the lease id suffix", request.limits)
    return prefix
