"""Streams values above `--value-bytes-max` between a client and the backup store (`--values-in-store`).

Any node serves a transfer itself, so the bytes never pass between members. An upload has these steps:

1. The pipeline has authorized the key. Whatever else can be rejected without the body is rejected now.
2. The node reserves an object through the log, and writes the body into it, in the backup store and in its
   mirror, if there is one.
3. It commits a reference to the object, with the client's condition and idempotency key.

Only the last step changes the key, so after any earlier failure the outcome is `not_applied`. The request's
deadline covers everything but the transfer itself.

A download sends its head once the backup store has delivered the first bytes, which must be by the deadline.
If the backup store fails later, the response is cut off before its Content-Length, or its HTTP/2 stream is
reset.
"""

from __future__ import annotations

import asyncio
import base64
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from contextlib import aclosing, contextmanager
from functools import partial
from time import monotonic
from typing import Final, NamedTuple

from raftkv.api.pipeline import writes
from raftkv.api.pipeline.reader import Reader
from raftkv.api.pipeline.request import Request, RequestConnection, Streamed
from raftkv.api.wire.conditions import WriteConditions
from raftkv.api.wire.headers import parse_idempotency_key
from raftkv.api.wire.parsing import over_limit, value_too_large
from raftkv.api.wire.problems import rejection
from raftkv.api.wire.responses import Response, head_only
from raftkv.backup.tiered.cache import store_timed_out
from raftkv.backup.tiered.objects import PART_BYTES
from raftkv.backup.tiered.store import ValueStore
from raftkv.backup.tiered.transfer import (
    DOWNLOAD_BYTES,
    UPLOAD_BYTES,
    Parts,
    SecondCopy,
    read_range,
    write_object,
)
from raftkv.budget import Allocation, Budget
from raftkv.errors import NoLeader, NotLeader, NotReady, Overloaded, ValueTooLarge
from raftkv.kv import record
from raftkv.kv.idempotency import digest_of
from raftkv.kv.operations import Put
from raftkv.kv.operations.leases import LeaseRefused
from raftkv.kv.operations.operation import PreconditionFailed
from raftkv.kv.operations.values import PutReference
from raftkv.model import Applied, IdempotencyMismatch, Reference, Result
from raftkv.service.kv_service import KVService
from raftkv.service.reads.barrier import LINEARIZABLE
from raftkv.service.reservations import Reservation, across_elections, reserve
from raftkv.system.clock import deadline_in, seconds_until

FIRST_RESERVED_BYTES: Final = 4 * PART_BYTES  # For a body of unknown length. It doubles as needed.
# The object ID in a command that is only compared with an earlier one, and never proposed.
_NO_OBJECT: Final = 0


class Uploaded(NamedTuple):
    result: Result
    length: int
    digest: bytes  # SHA-256


async def catch_up_if_large(request: Request) -> None:
    """Makes sure that `accepts_uploads` is up to date before a value is rejected as too large, because
    clients don't retry after that error. It may have to read some of the body to learn its size.

    This matters on a member that was started without `--values-in-store`, and learns the mode from the log.
    """
    service, body, limit = request.service, request.body, request.limits.value_bytes_max
    if service.values is None or accepts_uploads(service):
        return
    if body.length is None:
        request.check_writable(keyed="Idempotency-Key" in request.headers)
        is_large = await body.read_if_within(limit) is None
    else:
        is_large = body.length > limit
    if is_large:
        await request.read_barrier(LINEARIZABLE)


def accepts_uploads(service: KVService) -> bool:
    """Whether tiered storage is enabled, or is about to be. `upload` finds out for certain."""
    return service.machine.objects.mode == "on" or (service.values is not None and service.values.enabled)


async def upload(request: Request, put: Put, conditions: WriteConditions) -> Uploaded:
    """Stores the request's body, and applies `put` with that value. Raises like `writes.write`."""
    request.body.check_length(request.limits.large_value_bytes_max, partial(_too_large, request))
    if request.body.length is None:  # The node has waited for enough of the body to know that it is large.
        request.exclude_from_latency(monotonic() - request.arrived_at - request.excluded_s)
    if request.routing != "forward":
        return await _upload(request, put, conditions)
    # An upload must not be relayed to the leader, because that would buffer its body. A request is relayed if
    # it has a token while authentication is off here, or if it raises NotLeader. So the token is dropped, and
    # that error is converted.
    if not request.may_forward:
        request.head = request.head.without_token()
    try:
        return await _upload(request, put, conditions)
    except NotLeader as error:
        raise NoLeader("this node cannot reach the leader; nothing was written, try another node") from error


async def _upload(request: Request, put: Put, conditions: WriteConditions) -> Uploaded:
    request.check_writable(keyed="Idempotency-Key" in request.headers)
    await request.read_barrier(LINEARIZABLE)
    attempt = _Attempt(request, put, conditions)
    with _transferring(request, min(UPLOAD_BYTES, request.body.length or UPLOAD_BYTES)):
        return await attempt.run()


class _Attempt:
    """One attempt at an upload, which may be the retry of an earlier one.

    The earlier attempt may be committed at any time during this one. The state machine forgets its outcome
    after two minutes, and a transfer may take longer. So this attempt checks for that outcome after each
    piece of the body, and remembers it once found.
    """

    def __init__(self, request: Request, put: Put, conditions: WriteConditions) -> None:
        self._request = request
        self._put = put
        self._conditions = conditions
        self._client_key = parse_idempotency_key(request.headers)
        # None without an idempotency key. Only the key is used. The fingerprint is not final here, because
        # the real one depends on the body.
        self._idempotency = writes.prepare(request, put, self._client_key).idempotency
        self._earlier: writes.StoredOutcome | None = None

    async def run(self) -> Uploaded:
        earlier = self._look_for_earlier()
        if earlier is None:
            return await self._store_and_commit()
        # Nothing is stored, but only the body's digest tells whether this is the same request.
        parts = Parts(self._pieces(reservation=None))
        async for _ in parts:
            pass
        result = self._replay(earlier, self._command(parts, _NO_OBJECT))
        return Uploaded(result, parts.length, parts.digest)

    async def _store_and_commit(self) -> Uploaded:
        request = self._request
        values = _store(request)
        _check_preconditions(request, self._put)
        # Verify that the backup store is reachable and is the one that the cluster uses.
        await values.wait_until_writable(values.transfers, seconds_until(request.deadline))
        size = request.body.length or FIRST_RESERVED_BYTES
        async with reserve(request.service, size, deadline=request.deadline) as reserved:
            parts = Parts(self._pieces(reserved))
            left_s = seconds_until(request.deadline)  # The deadline stands still during the transfer.
            # `SecondCopy` writes the object to the mirror.
            copy = SecondCopy(values, reserved.object, left_s)
            await write_object(values.transfers, reserved.object, parts, copy)
            request.restart_deadline(left_s)
            result = await self._commit(self._command(parts, reserved.object))
        return Uploaded(result, parts.length, parts.digest)

    async def _pieces(self, reservation: Reservation | None) -> AsyncIterator[bytes]:
        """Yields the body, each piece once the reservation covers it. There is no reservation if the body is
        only hashed, and not stored."""
        request, limits = self._request, self._request.limits
        size = 0
        async for piece in request.body.pieces(stall_s=limits.write_stall_seconds_max):
            size += len(piece)
            if size > limits.large_value_bytes_max:
                raise _too_large(request, size=None)
            self._look_for_earlier()
            if reservation is not None:
                if request.body.length is None and self._earlier is None:
                    _check_quota(request, self._put.key, size)
                await reservation.cover(size, deadline_in(request.timeout_s))
                reservation.received = size
            yield piece

    def _command(self, parts: Parts, object_number: int) -> PutReference:
        reference = Reference(object_number, offset=0, length=parts.length, digest=parts.digest)
        return PutReference.of_put(self._put, reference)

    async def _commit(self, command: PutReference) -> Result:
        earlier = self._look_for_earlier()
        if earlier is not None:
            return self._replay(earlier, command)
        write = partial(writes.write, self._request, command, self._conditions, size_bytes=command.size_bytes)
        return await across_elections(write, self._request.deadline)

    def _look_for_earlier(self) -> writes.StoredOutcome | None:
        """Returns the outcome of an earlier attempt, if this call or a previous one has found it."""
        if self._earlier is None and self._idempotency is not None:
            self._earlier = writes.stored_outcome(self._request, self._idempotency)
        return self._earlier

    def _replay(self, earlier: writes.StoredOutcome, command: PutReference) -> Result:
        """Returns the earlier result. Raises its error, or a mismatch if that was another request."""
        request = self._request
        prepared = writes.prepare(request, command, self._client_key, extra=self._conditions.fingerprint)
        assert prepared.idempotency is not None
        if digest_of(prepared.idempotency.fingerprint) != earlier.idempotency.fingerprint:
            return writes.result_of(request, Applied(index=0, result=IdempotencyMismatch()))
        return writes.result_of(request, earlier.outcome)


def _store(request: Request) -> ValueStore:
    """Returns the backup store. Raises unless tiered storage is enabled."""
    values, objects = request.service.values, request.service.machine.objects
    # `is_configured` means that tiered storage has been explicitly set to a mode.
    if objects.mode != "on" and objects.is_configured:
        raise value_too_large(request.limits, request.body.length)
    if values is None:
        raise NotReady("large values require a backup store, but this node was started without --snapshots")
    if objects.mode != "on" or not values.ready:
        raise NotReady("tiered storage is not active yet: all members must be able to reach the backup store")
    return values


def _check_preconditions(request: Request, put: Put) -> None:
    """Saves the client an upload that is bound to fail. The commit checks again."""
    reader = Reader(request)
    current = reader.before_write(put.key)
    if put.condition is not None and not put.condition.holds(current):
        raise _early_rejection(PreconditionFailed(0 if current is None else record.mod_revision(current)))
    if any(reader.lease_ttl_ms(lease) is None for lease in put.leases()):
        raise _early_rejection(LeaseRefused("missing"))
    _check_quota(request, put.key, request.body.length or 0)


def _check_quota(request: Request, key: bytes, value_bytes: int) -> None:
    current = Reader(request).before_write(key)
    if beyond := request.service.machine.quotas.rejection(key, current, value_bytes):
        raise _early_rejection(beyond)


def _early_rejection(result: Result) -> Exception:
    error = rejection(result)
    assert error is not None
    error.settled = False  # The state machine has not stored this outcome, so a retry may get another.
    return error


def _too_large(request: Request, size: int | None) -> ValueTooLarge:
    return over_limit(ValueTooLarge, "body: the value has", size, request.limits, "large_value_bytes_max")


async def download(
    request: Request, response: Response, reference: Reference, offsets: range
) -> Response | Streamed:
    """Returns `response` with a range of a large value as its body. Raises StoreUnavailable, ValueLost or
    Overloaded."""
    digest = f"sha-256=:{base64.b64encode(reference.digest).decode()}:"
    head = head_only(response, len(offsets), ("Accept-Ranges", "bytes"), ("Repr-Digest", digest))
    if request.method == "HEAD":
        return head
    chunks = _chunks(request, reference, offsets)
    try:
        async with asyncio.timeout(seconds_until(request.deadline)):
            await anext(chunks)  # The empty chunk. Until here, an error can still become the status.
    except TimeoutError:
        raise store_timed_out() from None
    return Streamed(head, chunks)


async def _chunks(request: Request, reference: Reference, offsets: range) -> AsyncGenerator[bytes, None]:
    """Yields an empty chunk once the backup store has responded, and then the body."""
    values = request.service.values
    if values is None:
        raise NotReady(
            "the value is offloaded to the backup store, but this node was started without --snapshots"
        )
    downloads = request.connection.server.download_memory
    with (
        _transferring(request, min(DOWNLOAD_BYTES, len(offsets)), downloads),
        request.service.holds.reading(),
    ):
        async with aclosing(read_range(values.downloads, reference, offsets)) as chunks:
            chunk = await anext(chunks)
            yield b""
            while chunk:
                request.recheck_rights()
                yield chunk
                chunk = await anext(chunks, b"")


@contextmanager
def _transferring(request: Request, size: int, *shares: Budget) -> Iterator[None]:
    """Charges a transfer's buffers to the memory budget.

    Transfers get at most half of it, so that they cannot starve small requests. `shares` are further, smaller
    limits that also apply, such as the one for downloads. A single transfer always fits these limits. Raises
    Overloaded.
    """
    connection = request.connection
    share, memory = connection.server.transfer_memory, connection.server.memory
    transfer = _Transfer(connection)
    began = monotonic()
    budgets = (*shares, share, memory)  # the smallest first
    charged_bytes = min(size, budgets[0].capacity)  # so that a single transfer always fits
    parts = [Allocation(budget, request.client, transfer) for budget in budgets]
    try:
        if not all(part.resize(charged_bytes) for part in parts):
            raise Overloaded(
                f"transfers of large values use {share.taken} bytes, and are limited to half of "
                f"{request.limits.flag('buffered_body_bytes_max')} (downloads to three quarters of that "
                "half); try again shortly, or try another node"
            )
        yield
    finally:
        for part in parts:
            part.release()
        request.exclude_from_latency(
            monotonic() - began
        )  # The latency metrics leave out the time of transfers.


class _Transfer:
    """Represents a transfer in the memory budget. Repeating a transfer is expensive, so it never counts as
    idle: it is evicted only in favor of a client that holds less memory."""

    is_idle = False

    def __init__(self, connection: RequestConnection) -> None:
        self._connection = connection

    def evict(self) -> bool:
        return self._connection.evict()
