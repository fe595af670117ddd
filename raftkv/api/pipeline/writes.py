"""The pipeline's steps for a write: fencing, authorization, the idempotency key, and the result.

`prepare` makes the command that is proposed, and `result_of` interprets the outcome. `write` does both for a
handler in a task, while the fast path and batches propose commands themselves.
"""

from __future__ import annotations

import asyncio
from typing import Final, NamedTuple

import msgspec

from raftkv.api.pipeline import time_slices
from raftkv.api.pipeline.authorization import leases_used_by, permit, permit_lease
from raftkv.api.pipeline.request import Request
from raftkv.api.wire.conditions import WriteConditions
from raftkv.api.wire.headers import parse_acknowledged, parse_idempotency_key
from raftkv.api.wire.problems import rejection
from raftkv.errors import BadRequest, NotReady
from raftkv.kv.operations import Command, Condition, Fenced, Idempotency, KeyWrites, Put
from raftkv.kv.operations.values import PutReference
from raftkv.kv.record import Key
from raftkv.levels import LEVEL_MIN, RELEASE_OF_LEVEL
from raftkv.model import Applied, Result
from raftkv.service.lock_queue import lock_prefix
from raftkv.service.reads.barrier import LINEARIZABLE, Freshness
from raftkv.service.writes.idempotency import keyed

# Larger writes are fingerprinted in a thread. This size takes 0.5 ms, and a 4 MiB transaction takes 7 ms.
HASHED_BYTES_MAX: Final = 256 << 10


async def write(
    request: Request,
    command: Command,
    conditions: WriteConditions | None = None,
    *,
    size_bytes: int = 0,
    requested: Command | None = None,
    attempt: int = 0,
) -> Result:
    """Runs one command for the request's caller, on any node, and returns its result. Raises the error if
    the command is rejected or fails, and NotLeader if this node can neither propose nor forward it.

    `requested` is the command without the defaults that this node has filled in. If it is given, the
    fingerprint is computed from it. A handler that writes more than once numbers its writes with `attempt`.
    Each has its own stored outcome under the request's idempotency key, so a repeated request takes the same
    steps.
    """
    key = parse_idempotency_key(request.headers)
    if command.only_reads:
        return await read_only(request, command, LINEARIZABLE)
    if key is not None and attempt:
        key = b"%b\0%d" % (key, attempt)
    extra = b"" if conditions is None else conditions.fingerprint
    checked_in = request.service.machine.applied_index, request.service.leads
    if key is None or size_bytes <= HASHED_BYTES_MAX:
        command = prepare(request, command, key, extra=extra, requested=requested)
    else:
        authorized = prepare(request, command)  # This reads the state, so it must run on the event loop.
        ttl_ms = request.query.get("idempotency_ttl", 0)
        command = await asyncio.to_thread(_under_key, request, authorized, key, extra, requested, ttl_ms)
    if conditions is not None and conditions.revisions:
        command = await choose_revision(request, command, conditions.revisions)
    scanned = await time_slices.take_for_range(request, command)
    request.recheck_rights()  # Any of the steps above may have waited.
    # If the state or this node's role has changed meanwhile, the leases may have keys that were not
    # authorized.
    if (request.service.machine.applied_index, request.service.leads) != checked_in:
        for lease in leases_used_by(command):
            permit_lease(request, lease)
    applied = await request.service.write(
        command,
        deadline=request.deadline,
        size_bytes=size_bytes,
        owner=request.caller.id,
        forward=request.may_forward,
    )
    deleted = getattr(applied.result, "deleted", 0)  # Only some kinds of results have this count.
    time_slices.charge(request, keys=max(scanned, deleted), size_bytes=size_bytes)
    return result_of(request, applied, first=not attempt)


async def read_only(request: Request, command: Command, freshness: Freshness) -> Result:
    """Runs a read-only transaction on this node. It bypasses the log, so it needs no idempotency key."""
    command = prepare(request, command)
    await request.read_barrier(freshness)
    await time_slices.check_work(request, command, time_slices.many_range_keys(request, command), freshness)
    await time_slices.take(request)
    result = await request.service.queries.run(command, request.deadline, request.caller.id)
    request.recheck_rights()
    return result_of(request, Applied(index=0, result=result))


def prepare(
    request: Request,
    command: Command,
    key: bytes | None = None,
    *,
    extra: bytes = b"",
    requested: Command | None = None,
    is_checked: bool = True,
    ttl_ms: int = 0,
) -> Command:
    """Returns the command as it is proposed: fenced, authorized, and under the idempotency `key`, if any.

    The fingerprint covers `extra`, and `requested` in place of the command if that is given. The fast path
    clears `is_checked` if it has just seen that authentication is off and that keys are not audited. Raises
    BadRequest, NotReady and the errors of `permit`. `ttl_ms` overrides how long the idempotency key is kept,
    which each operation of a batch request can choose.

    Lock claims and lease renewals don't pass through here, because `service/` builds their commands.
    """
    if request.parsed.values:
        command = fenced(request, command)
        ttl_ms = ttl_ms or request.parsed.values.get("idempotency_ttl", 0)
    if ttl_ms and key is None and "Idempotency-Key" not in request.headers:
        raise BadRequest("idempotency_ttl: requires an idempotency key. Send one, or omit idempotency_ttl")
    if is_checked:
        permit(request, command)
    if type(command) is not Put:  # Every release supports a plain put, and it names no lease.
        if (level := command.level) > LEVEL_MIN:
            check_level(request, level)
        for lease in set(command.leases()) if is_checked else ():
            permit_lease(request, lease)
    return command if key is None else _under_key(request, command, key, extra, requested, ttl_ms)


def check_level(request: Request, level: int) -> None:
    """Raises NotReady unless every member supports this protocol level."""
    if level > request.service.leadership.level:
        release = f"raftkv {RELEASE_OF_LEVEL[level]}" if level in RELEASE_OF_LEVEL else "a later release"
        message = f"this needs {release} on every member: upgrade all members first"
        raise NotReady(message).with_cause("upgrade_required")


def _under_key(
    request: Request, command: Command, key: bytes, extra: bytes, requested: Command | None, ttl_ms: int
) -> Command:
    """Adds the idempotency key and the fingerprint. For a large write, this runs in a worker thread."""
    if requested is not None:
        requested = fenced(request, requested)
    is_fenced = type(command) is not Put and (type(command) is Fenced or any(command.leases()))
    return keyed(
        command,
        key,
        extra,
        requested,
        owner=request.caller.id,
        ttl_ms=ttl_ms,
        acknowledged=parse_acknowledged(request.headers, key),
        is_fenced=is_fenced,
    )


class StoredOutcome(NamedTuple):
    """What the state machine has stored for an earlier request with the same idempotency key."""

    idempotency: Idempotency
    outcome: Applied


def stored_outcome(request: Request, prepared: Idempotency) -> StoredOutcome | None:
    """Looks up the key that `prepare` has given a command, whatever the earlier request's fingerprint was."""
    machine = request.service.machine
    fingerprint = machine.idempotency.fingerprint(prepared.key)
    if fingerprint is None:
        return None
    stored = Idempotency(prepared.key, fingerprint)
    outcome = machine.outcome(stored)
    return None if outcome is None else StoredOutcome(stored, outcome)


def result_of(request: Request, applied: Applied, *, first: bool = True) -> Result:
    """Returns the command's result, or raises it as an error if nothing was written.

    Only the `first` write of a request marks the response as replayed.
    """
    if applied.replayed and first:
        request.add_header("Raftkv-Replayed", "true")
    result = applied.result
    error = rejection(result, is_replayed=applied.replayed) if result.failed else None
    if error is not None:
        try:
            raise error
        finally:
            error = None  # It refers to this frame, and that cycle would keep the request in memory.
    return result


def fenced(request: Request, command: Command) -> Command:
    """Limits the write to the holder of a lock, if the request asks for that. An operation in a batch may
    have named a lock of its own."""
    fence = fence_of(request)
    if fence is None or isinstance(command, Fenced):
        return command
    prefix, token = fence
    return Fenced(prefix, token, command)


def fence_of(request: Request) -> tuple[Key, int] | None:
    """Returns the prefix of the request's lock and its fencing token, or None if it names no lock."""
    if "lock" not in request.route.by_name:
        return None
    lock, token = request.query.get("lock"), request.query.get("token")
    if lock is None and token is None:
        return None
    if lock is None or token is None:
        raise BadRequest("query parameters lock and token: both must be given, or neither")
    return lock_prefix(lock), token


async def choose_revision(request: Request, command: Command, revisions: tuple[int, ...]) -> Command:
    """Picks one of the revisions in If-Match, since a command's condition takes only one.

    It picks the key's current revision if that is listed, and otherwise one that will fail. The command is
    proposed even then, because it may be a retry of a request that was applied. If this node already has the
    outcome of that request, the command is returned unchanged.
    """
    if command.idempotency is not None and request.service.machine.outcome(command.idempotency) is not None:
        return command
    if isinstance(command, Fenced):
        inner = await choose_revision(request, command.command, revisions)
        return msgspec.structs.replace(command, command=inner)
    assert isinstance(command, KeyWrites | PutReference)
    request.check_writable()
    await request.read_barrier(LINEARIZABLE)
    item = request.service.machine.get(command.key)
    current = 0 if item is None else item.mod_revision
    exists = None if command.condition is None else command.condition.exists
    chosen = Condition(current if current in revisions else revisions[0], exists)
    return msgspec.structs.replace(command, condition=chosen)
