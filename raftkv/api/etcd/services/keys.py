"""Gets, puts and deletes, and compaction.

Each `plan_` function serves the common form of its request on the fast path, by returning a `Lookup` or a
`Write` for `api/pipeline/pipeline.py` to execute. For any other form it returns None, and the method's
coroutine takes over. For a put, that is `put_keeping`. The translation of a put or delete to an operation,
and of its result to a response, also serves transactions.

With `ignore_value` or `ignore_lease`, etcd's put **keeps** the key's value or lease. The log has no such
command. So the node reads the key, and writes a copy on the condition that the key has not changed since.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from raftkv.api.etcd import messages_pb2 as pb
from raftkv.api.etcd.conversions import compacted_revision, header, inline_value, key_value, unsigned
from raftkv.api.etcd.encoding import MESSAGE, Piece, add_key_value, header_field, varint
from raftkv.api.etcd.errors import FUTURE_REVISION, LEASE_PROVIDED, NO_KEY, VALUE_PROVIDED, EtcdError
from raftkv.api.etcd.services.ranges import bounds
from raftkv.api.pipeline.authorization import permit
from raftkv.api.pipeline.reader import Reader
from raftkv.api.pipeline.reads import leader_read
from raftkv.api.pipeline.request import Lookup, Request, Write
from raftkv.api.pipeline.writes import write
from raftkv.api.wire.parsing import check_key, check_value
from raftkv.api.wire.problems import ConditionFailed
from raftkv.api.wire.responses import Response
from raftkv.config.limits import Limits
from raftkv.errors import Compacted, Overloaded
from raftkv.kv import record
from raftkv.kv.operations import (
    Command,
    Compact,
    Condition,
    Delete,
    DeleteRange,
    GetRange,
    LeasedPut,
    Put,
    RangeTransaction,
)
from raftkv.kv.operations.delete import Deleted, RangeDeleted
from raftkv.kv.operations.get import GotRange
from raftkv.kv.operations.operation import ALL_KEYS
from raftkv.kv.operations.put import Written
from raftkv.kv.operations.transaction import RESPONSE_BYTES_MAX, TransactionDone
from raftkv.kv.record import Key, Record
from raftkv.model import DEFAULT_CONTENT_TYPE, Item, Result
from raftkv.service.reads.barrier import LINEARIZABLE, Freshness
from raftkv.service.reads.scans import KEYS_PER_STEP

STALE: Final = Freshness("stale")
_TAG_BYTES: Final = 1  # the tag size of any field of a RangeRequest
_SMALL_FIELD_BYTES: Final = 2  # a tag, and a boolean or a length below 128
_COUNT_ONE: Final = b"\x20\x01"  # RangeResponse.count

# Looks up the item whose value or lease a put keeps, with `ignore_value` or `ignore_lease`.
Find = Callable[[pb.PutRequest], Item | None]

ATTEMPTS_MAX: Final = 100  # the limit on attempts to write a key that others change concurrently


def plan_get(request: Request, message: pb.RangeRequest) -> Lookup | None:
    """Plans a range that is one whole key at the current revision."""
    key = message.key
    # A shortcut: if the body has only the key's tag, length and bytes, no other field is set.
    if key and len(request.whole_body) == _SMALL_FIELD_BYTES + len(key):
        return Lookup(key, _encode_get, LINEARIZABLE)
    if single_key(message) is None:
        return None
    return Lookup(key, _encode_get, STALE if message.serializable else LINEARIZABLE)


def single_key(message: pb.RangeRequest) -> Key | None:
    """Returns the key of a request that sets no other field, except perhaps `serializable`. Checking its size
    is faster than checking each field."""
    key = message.key
    other_bytes = message.ByteSize() - (_TAG_BYTES + len(varint(len(key))) + len(key))
    sets_nothing_else = other_bytes == 0 or (other_bytes == _SMALL_FIELD_BYTES and message.serializable)
    return key if key and sets_nothing_else else None


def _encode_get(request: Request, key: Key, stored: Record | None) -> Response:
    assert request.revision is not None
    encoded_header = header_field(request.pipeline.service, request.revision)
    if stored is None:
        return Response(200, encoded_header, MESSAGE)
    pieces: list[Piece] = [encoded_header]
    add_key_value(pieces, key, stored)
    pieces.append(_COUNT_ONE)
    return Response(200, b"".join(pieces), MESSAGE)


def plan_put(request: Request, message: pb.PutRequest) -> Write | None:
    """Plans a put that keeps neither the value nor the lease."""
    command = put_command(message, request.pipeline.limits, find_nothing)
    return Write(command, encode_put, len(command.value)) if command.condition is None else None


def encode_put(request: Request, result: Written) -> Response:
    encoded_header = header_field(request.pipeline.service, result.revision)
    return Response(200, put_response(encoded_header, result), MESSAGE)


def find_nothing(put: pb.PutRequest) -> None:
    """A `Find` for building a command that does not depend on the state. A retry under an idempotency key is
    recognized by a digest of that command, which must be the same for every attempt."""


def put_command(message: pb.PutRequest, limits: Limits, find: Find) -> Put:
    """Returns the operation. It has a condition only if it keeps the value or lease that `find` returns."""
    key, value, lease = message.key, message.value, message.lease
    keeps_value, keeps_lease = message.ignore_value, message.ignore_lease
    if not key:
        raise EtcdError(NO_KEY)
    check_key(key, "key", limits)
    if keeps_value and value:
        raise EtcdError(VALUE_PROVIDED)
    if keeps_lease and lease:
        raise EtcdError(LEASE_PROVIDED)
    check_value(value, "value", limits)
    content_type, condition = DEFAULT_CONTENT_TYPE, None
    if keeps_value or keeps_lease:
        existing = find(message)
        condition = Condition(revision=0 if existing is None else existing.mod_revision, exists=True)
        if existing is not None and keeps_value:
            value, content_type = inline_value(existing), existing.content_type
        if existing is not None and keeps_lease:
            lease = existing.lease
    if lease:
        return LeasedPut(key, value, content_type, condition, message.prev_kv, lease=unsigned(lease))
    return Put(key, value, content_type, condition, message.prev_kv)


def put_response(header: bytes, result: Written) -> bytes:
    """Returns a `PutResponse` with this encoded header."""
    if result.previous is None:
        return header
    return header + pb.PutResponse(prev_kv=key_value(result.previous)).SerializeToString()


async def put_keeping(request: Request, message: pb.PutRequest) -> bytes:
    """A put that keeps the key's value or lease."""
    make = partial(put_command, message, request.limits)
    result = await write_keeping(request, make, size_bytes=len(message.value))
    assert isinstance(result, Written)
    return encode_put(request, result).body


async def write_keeping(request: Request, make: Callable[[Find], Command], *, size_bytes: int) -> Result:
    """Writes a command with puts that keep a value or a lease. `make` builds it from the keys' current items,
    and is called again whenever one of them has changed before the write."""
    requested = make(find_nothing)
    permit(request, requested)
    for attempt in range(ATTEMPTS_MAX):
        request.check_writable()
        await request.read_barrier(LINEARIZABLE)
        command = await _make_with_values(request, make)
        try:
            return await write(request, command, size_bytes=size_bytes, requested=requested, attempt=attempt)
        except ConditionFailed as failed:
            if not failed.current:  # the key does not exist
                raise
    raise Overloaded("other clients keep changing the key; nothing was written")


async def _make_with_values(request: Request, make: Callable[[Find], Command]) -> Command:
    """Calls `make` once to learn which keys it copies, and again once their offloaded values are fetched."""
    service = request.service
    puts: list[pb.PutRequest] = []
    make(puts.append)
    records = {put.key: Reader(request).before_write(put.key) for put in puts}
    items = {key: None if stored is None else record.item(key, stored) for key, stored in records.items()}
    copied = {put.key: items[put.key] for put in puts if put.ignore_value}
    resolved = await service.resolver.items(list(copied.values()), request.deadline)
    items.update(zip(copied, resolved, strict=True))
    return make(lambda put: items[put.key])


def plan_delete(request: Request, message: pb.DeleteRangeRequest) -> Write | None:
    """Plans the delete of a single key. A range is left to `delete_range`."""
    return None if message.range_end else Write(delete_of(message), _encode_delete)


def _encode_delete(request: Request, result: Deleted) -> Response:
    response = delete_response(header(request.service, result.revision), result)
    return Response(200, response.SerializeToString(), MESSAGE)


async def delete_range(request: Request, message: pb.DeleteRangeRequest) -> pb.DeleteRangeResponse:
    result = await write(request, delete_of(message))
    assert isinstance(result, Deleted | RangeDeleted | TransactionDone)
    encode = partial(delete_response, header(request.service, result.revision), result)
    return await asyncio.to_thread(encode) if items_in(result) > KEYS_PER_STEP else encode()


def delete_of(message: pb.DeleteRangeRequest) -> Delete | DeleteRange | RangeTransaction:
    """Returns an operation that deletes the whole range.

    For `prev_kv` the range is read first, in the same revision, because `DeleteRange` would stop once its
    result is full."""
    start, end = bounds(message.key, message.range_end)
    if not message.range_end:
        return Delete(start, return_previous=message.prev_kv)
    if not message.prev_kv:
        return DeleteRange(start, end, ALL_KEYS)
    # A response that is too large must fail, and not be truncated.
    read = GetRange(start, end, limit=ALL_KEYS, bytes_max=RESPONSE_BYTES_MAX + 1)
    return RangeTransaction(compare=(), success=(read, DeleteRange(start, end, ALL_KEYS)), failure=())


def delete_response(header: pb.ResponseHeader, result: Result) -> pb.DeleteRangeResponse:
    """`result` is that of any operation that `delete_of` returns."""
    items: Sequence[Item]
    match result:
        case Deleted(deleted=deleted, previous=previous):
            items = () if previous is None else (previous,)
        case TransactionDone(responses=(GotRange(items=items), RangeDeleted(deleted=deleted))):
            pass
        case RangeDeleted(deleted=deleted):
            items = ()
        case _:
            raise AssertionError(result)
    return pb.DeleteRangeResponse(header=header, deleted=deleted, prev_kvs=map(key_value, items))


def items_in(result: Result) -> int:
    """Returns how many items the result's ranges have read, which is what encoding it costs."""
    if isinstance(result, TransactionDone):
        return sum(map(items_in, result.responses))
    return len(result.items) if isinstance(result, GotRange) else 0


async def compact(request: Request, message: pb.CompactionRequest) -> pb.CompactionResponse:
    """Compacts up to the preceding revision, because in etcd the compacted revision can still be watched."""
    service = request.service
    await leader_read(request)
    if message.revision > service.machine.revision:
        raise EtcdError(FUTURE_REVISION)
    history = service.machine.history
    # Compacting to revision 0 is a no-op if nothing was ever compacted (`is_whole`).
    if message.revision == 0 and history.is_whole:
        return pb.CompactionResponse(header=header(service))
    if 1 < message.revision == history.floor == service.machine.revision:  # A restore has left no history.
        return pb.CompactionResponse(header=header(service))
    if message.revision <= compacted_revision(service.machine):
        if 0 < message.revision <= history.floor:
            # The command will fail, but the state machine notes the attempt for the alarm `history_cut`,
            # which reports that automatic compaction got ahead of the client's.
            with suppress(Compacted):
                await write(request, Compact(message.revision - 1))
        raise Compacted(message.revision, oldest_revision=compacted_revision(service.machine))
    # The revision that precedes the first one after a restore's gap is the last one before the gap.
    preceding = next(
        (gap.before for gap in history.gaps if gap.after == message.revision), message.revision - 1
    )
    await write(request, Compact(max(preceding, history.floor)))
    return pb.CompactionResponse(header=header(service))
