"""Puts, deletes, transactions and compaction."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import Final, NamedTuple

import msgspec

from raftkv.api.request import Call, Lookup, Write
from raftkv.api.writes import write
from raftkv.config.limits import Limits
from raftkv.errors import BadRequest, Compacted, Overloaded
from raftkv.etcd.answers import compacted, header, key_value, stored, unsigned
from raftkv.etcd.errors import (
    DUPLICATE_KEY,
    FUTURE_REVISION,
    KEY_NOT_FOUND,
    LEASE_GIVEN,
    NO_KEY,
    TOO_MANY_OPERATIONS,
    VALUE_GIVEN,
    Refused,
)
from raftkv.etcd.messages_pb2 import (
    CompactionRequest,
    CompactionResponse,
    Compare,
    DeleteRangeRequest,
    DeleteRangeResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    RequestOp,
    ResponseHeader,
    ResponseOp,
    TxnRequest,
    TxnResponse,
)
from raftkv.etcd.ranges import ALL, bounds, get_range, range_response, select
from raftkv.etcd.responses import MESSAGE
from raftkv.kv import operations
from raftkv.kv.operations import (
    Command,
    Compact,
    Condition,
    Delete,
    DeleteRange,
    Get,
    GetRange,
    LeasedPut,
    Put,
    RangeCompare,
    RangeTransaction,
)
from raftkv.kv.operations.delete import Deleted, RangeDeleted
from raftkv.kv.operations.get import GotRange
from raftkv.kv.operations.operation import RANGE_KEYS_MAX
from raftkv.kv.operations.put import Written
from raftkv.kv.operations.transaction import ANSWER_BYTES_MAX, CompareOperator, RangeTarget, TransactionDone
from raftkv.kv.record import Key, Record
from raftkv.model import DEFAULT_CONTENT_TYPE, Item, Result
from raftkv.service.reads import LINEARIZABLE, Freshness
from raftkv.service.scans import KEYS_PER_STEP
from raftkv.service.writes import too_much_to_answer
from raftkv.wire.parsing import check_key, value_too_large
from raftkv.wire.problems import ConditionFailed
from raftkv.wire.responses import Answer

ATTEMPTS_MAX: Final = 100  # to write a key that others change at the same time
STALE: Final = Freshness("stale")

Find = Callable[[Key], Item | None]
Past = dict[bytes, GotRange]  # by its request

TARGETS: Final[dict[int, tuple[RangeTarget, str]]] = {  # and the field that has what it is compared with
    Compare.VERSION: ("version", "version"),
    Compare.CREATE: ("create_revision", "create_revision"),
    Compare.MOD: ("mod_revision", "mod_revision"),
    Compare.VALUE: ("value", "value"),
    Compare.LEASE: ("lease", "lease"),
}
OPERATORS: Final[dict[int, CompareOperator]] = {
    Compare.EQUAL: "==",
    Compare.GREATER: ">",
    Compare.LESS: "<",
    Compare.NOT_EQUAL: "!=",
}


def _checked(key: bytes, limits: Limits) -> Key:
    if not key:
        raise Refused(NO_KEY)
    return check_key(key, "key", limits)


def plan_get(call: Call, request: RangeRequest) -> Lookup | None:
    """Plans a range that is one whole key at the current revision."""
    key = request.key
    if not key or len(request.ListFields()) != 1 + request.serializable:
        return None
    return Lookup(key, _encode_get, STALE if request.serializable else LINEARIZABLE, Get(key))


def _encode_get(call: Call, key: Key, found: Record | None) -> Answer:
    kvs = () if found is None else (stored(key, found),)
    return Answer(
        200, RangeResponse(header=header(call.service), kvs=kvs, count=len(kvs)).SerializeToString(), MESSAGE
    )


# --- writes ----------------------------------------------------------------------------------------------


def plan_put(call: Call, request: PutRequest) -> Write | None:
    if _keeps(request):
        return None
    command = _put(request, call.pipeline.limits, _nothing)
    return Write(command, _encode_put, len(command.value))


def _encode_put(call: Call, result: Written) -> Answer:
    return Answer(
        200, _put_response(header(call.service, result.revision), result).SerializeToString(), MESSAGE
    )


async def put_keeping(call: Call, request: PutRequest) -> PutResponse:
    """A put that keeps the key's value or lease."""
    make = partial(_put, request, call.limits)
    result = await _write(call, make, keeps=True, size_bytes=len(request.value))
    assert isinstance(result, Written)
    return _put_response(header(call.service, result.revision), result)


async def _write(call: Call, make: Callable[[Find], Command], *, keeps: bool, size_bytes: int) -> Result:
    """`keeps`: the command keeps something of what a key has (`_put`). If somebody changes that key before
    the command is applied, another one is made."""
    if not keeps:
        return await write(call, make(_nothing), size_bytes=size_bytes)
    service = call.service
    for attempt in range(ATTEMPTS_MAX):
        call.check_writable()
        await service.reach(LINEARIZABLE, timeout_s=call.timeout_s)
        command, asked = make(service.machine.get), make(_nothing)
        try:
            return await write(call, command, size_bytes=size_bytes, asked=asked, attempt=attempt)
        except ConditionFailed as failed:
            if not failed.current:  # the key is not there
                raise
    raise Overloaded("others change the key all the time; nothing was written")


def _nothing(key: Key) -> None:
    return None


def _keeps(asked: PutRequest) -> bool:
    return asked.ignore_value or asked.ignore_lease


def _put(asked: PutRequest, limits: Limits, find: Find) -> Put:
    key = _checked(asked.key, limits)
    if asked.ignore_value and asked.value:
        raise Refused(VALUE_GIVEN)
    if asked.ignore_lease and asked.lease:
        raise Refused(LEASE_GIVEN)
    if len(asked.value) > limits.value_bytes_max:
        raise value_too_large(limits, len(asked.value))
    value, kind, lease, condition = asked.value, DEFAULT_CONTENT_TYPE, unsigned(asked.lease), None
    if _keeps(asked):
        found = find(key)
        condition = Condition(revision=0 if found is None else found.mod_revision, exists=True)
        if found is not None and asked.ignore_value:
            value, kind = found.value, found.content_type
        if found is not None and asked.ignore_lease:
            lease = found.lease
    fields = (key, value, kind, condition, asked.prev_kv)
    return LeasedPut(*fields, lease=lease) if lease else Put(*fields)


def _put_response(header: ResponseHeader, result: Written) -> PutResponse:
    previous = None if result.previous is None else key_value(result.previous)
    return PutResponse(header=header, prev_kv=previous)


def plan_delete(call: Call, request: DeleteRangeRequest) -> Write | None:
    return None if request.range_end else Write(_delete(request), _encode_delete)


def _encode_delete(call: Call, result: Deleted) -> Answer:
    return Answer(200, _deleted(header(call.service, result.revision), result).SerializeToString(), MESSAGE)


async def delete_range(call: Call, asked: DeleteRangeRequest) -> DeleteRangeResponse:
    """Below level 5 a large range is deleted in parts, because each part blocks every node's loop."""
    command = _delete(asked)
    if isinstance(command, DeleteRange) and not call.service.machine.level:
        command = msgspec.structs.replace(command, limit=RANGE_KEYS_MAX)
    result = await write(call, command)
    parts = 1
    while isinstance(result, RangeDeleted) and result.more:
        part = await write(call, command, attempt=parts)
        assert isinstance(part, RangeDeleted)
        result = msgspec.structs.replace(part, deleted=result.deleted + part.deleted)
        parts += 1
    encode = partial(_deleted, header(call.service, _revision(result)), result)
    return await asyncio.to_thread(encode) if _items_in(result) > KEYS_PER_STEP else encode()


def _delete(asked: DeleteRangeRequest) -> Delete | DeleteRange | RangeTransaction:
    """Returns an operation that deletes the whole range.

    For `prev_kv` the range is read first, in the same revision, because `DeleteRange` would stop once its
    result is full."""
    start, end = bounds(asked.key, asked.range_end)
    if not asked.range_end:
        return Delete(start, return_previous=asked.prev_kv)
    if not asked.prev_kv:
        return DeleteRange(start, end, ALL)
    read = GetRange(start, end, ALL, ANSWER_BYTES_MAX + 1)
    return RangeTransaction((), (read, DeleteRange(start, end, ALL)), ())


def _deleted(header: ResponseHeader, result: Result) -> DeleteRangeResponse:
    match result:
        case Deleted(deleted=deleted, previous=previous):
            items = () if previous is None else (previous,)
        case TransactionDone(responses=(GotRange(items=items), RangeDeleted(deleted=deleted))):
            pass
        case RangeDeleted(deleted=deleted):
            items = ()
        case _:
            raise AssertionError(result)
    return DeleteRangeResponse(header=header, deleted=deleted, prev_kvs=map(key_value, items))


def _items_in(result: Result) -> int:
    if isinstance(result, TransactionDone):
        return sum(map(_items_in, result.responses))
    return len(result.items) if isinstance(result, GotRange) else 0


def _revision(result: Result) -> int:
    assert isinstance(result, Deleted | RangeDeleted | TransactionDone)
    return result.revision


async def compact(call: Call, asked: CompactionRequest) -> CompactionResponse:
    """The changes of that revision can still be watched, as with etcd: so ours keeps one revision more."""
    service = call.service
    service.check_leads()
    await service.reach(LINEARIZABLE, timeout_s=call.timeout_s)
    if asked.revision > service.machine.revision:
        raise Refused(FUTURE_REVISION)
    if asked.revision <= compacted(service.machine):
        if service.machine.level and 0 < asked.revision <= service.machine.history.floor:
            with suppress(Compacted):  # the log notes the attempt, for the alarm `history_cut`
                await write(call, Compact(asked.revision - 1))
        raise Compacted(asked.revision, oldest_revision=compacted(service.machine))
    await write(call, Compact(max(asked.revision - 1, service.machine.history.floor)))
    return CompactionResponse(header=header(service))


# --- transactions ----------------------------------------------------------------------------------------


def plan_transaction(call: Call, request: TxnRequest) -> Write | None:
    most = call.limits.transaction_operations_max
    _check_count(request, 3 * most)
    if any(map(_takes_steps, _steps(request))):
        return None
    command = _transaction(request, call.limits, _nothing, most)
    _check_keys(request)
    return Write(command, partial(_encode_transaction, request), request.ByteSize())


def _takes_steps(step: RequestOp) -> bool:
    """Whether the operation needs a read first, or may have a large response."""
    read, delete = step.request_range, step.request_delete_range
    many = (read.range_end and not 0 < read.limit <= KEYS_PER_STEP) or (delete.range_end and delete.prev_kv)
    return _keeps(step.request_put) or read.revision > 0 or bool(many)


def _encode_transaction(request: TxnRequest, call: Call, result: TransactionDone) -> Answer:
    response = _transaction_response(header(call.service, result.revision), request, result, {})
    return Answer(200, response.SerializeToString(), MESSAGE)


async def transact(call: Call, asked: TxnRequest) -> TxnResponse:
    def command(find: Find) -> RangeTransaction:
        made = _transaction(asked, call.limits, find, call.limits.transaction_operations_max)
        _check_keys(asked)
        return made

    _check_count(asked, 3 * call.limits.transaction_operations_max)
    past = await _read_past(call, asked)
    keeps = any(_keeps(each.request_put) for each in _steps(asked))
    result = await _write(call, command, keeps=keeps, size_bytes=asked.ByteSize())
    assert isinstance(result, TransactionDone)
    encode = partial(_transaction_response, header(call.service, result.revision), asked, result, past)
    count = _items_in(result) + sum(map(_items_in, past.values()))
    return await asyncio.to_thread(encode) if count > KEYS_PER_STEP else encode()


async def _read_past(call: Call, asked: TxnRequest) -> Past:
    """What the transaction reads at a revision that it names. That does not change any more, so it need not
    be read together with the writes. etcd's Go client has transactions that read so (`concurrency.STM`)."""
    ranges = [each.request_range for each in _steps(asked) if each.request_range.revision > 0]
    for each in ranges:
        call.permit(get_range(each))
    if ranges:
        call.check_writable()
        await call.service.reach(LINEARIZABLE, timeout_s=call.timeout_s)
    past: Past = {}
    size_bytes, most = 0, call.service.writes.range_answer_bytes_max
    for each in ranges:
        selection = await select(call, each)
        size_bytes += sum(map(len, selection.keys)) + (
            0 if each.keys_only else sum(map(len, selection.records))
        )
        if size_bytes > most:
            raise too_much_to_answer(most)
        items = partial(tuple[Item, ...], selection.items(keys_only=each.keys_only))
        found = await asyncio.to_thread(items) if len(selection.keys) > KEYS_PER_STEP else items()
        past[each.SerializeToString()] = GotRange(found, selection.count)
    return past


def _check_count(asked: TxnRequest, most: int) -> None:
    """With those of the transactions within it, it may have as many compares and operations as one without:
    what follows takes time for each of them. Raises Refused."""
    waiting = [asked]
    while waiting:
        each = waiting.pop()
        most -= len(each.compare) + len(each.success) + len(each.failure)
        if most < 0:
            raise Refused(TOO_MANY_OPERATIONS)
        waiting += [
            step.request_txn for step in (*each.success, *each.failure) if step.HasField("request_txn")
        ]


def _steps(asked: TxnRequest) -> Iterator[RequestOp]:
    """Those of the transactions within it too."""
    for each in chain(asked.success, asked.failure):
        yield each
        if each.HasField("request_txn"):
            yield from _steps(each.request_txn)


def _transaction(asked: TxnRequest, limits: Limits, find: Find, most: int) -> RangeTransaction:
    """`most`: operations in a branch. Transactions within it have what the longest leaves of them."""
    left = most - max(len(asked.compare), len(asked.success), len(asked.failure))
    if left < 0:
        raise Refused(TOO_MANY_OPERATIONS)
    ranges = tuple(chain.from_iterable(map(_compares, asked.compare)))
    success, failure = (
        tuple(_step(each, limits, find, left) for each in branch) for branch in (asked.success, asked.failure)
    )
    return RangeTransaction((), success, failure, ranges=ranges)


def _step(asked: RequestOp, limits: Limits, find: Find, most: int) -> operations.Step:
    match asked.WhichOneof("request"):
        case "request_range":
            return _range(asked.request_range)
        case "request_put":
            return _put(asked.request_put, limits, find)
        case "request_delete_range":
            return _delete(asked.request_delete_range)
        case "request_txn":
            return _transaction(asked.request_txn, limits, find, most)
        case _:
            raise Refused(KEY_NOT_FOUND)


def _range(asked: RangeRequest) -> GetRange | RangeTransaction:
    """etcd always counts the whole range. A `GetRange` counts only what fits."""
    wanted = get_range(asked)
    count = GetRange(wanted.start, wanted.end, 0, 1)
    if asked.count_only or asked.revision > 0:  # then `_read_past` has it
        return count
    if wanted.create_revisions == wanted.mod_revisions == (0, 0):
        return wanted
    return RangeTransaction((), (wanted, count), ())


def _got(result: Result) -> GotRange:
    match result:
        case TransactionDone(responses=(GotRange(items=items), GotRange(count=count))):
            return GotRange(items, count)
        case _:
            assert isinstance(result, GotRange)
            return result


def _compares(asked: Compare) -> Iterator[RangeCompare]:
    """What is compared with a value must be there: `!=` doesn't hold for an absent key."""
    start, end = bounds(asked.key, asked.range_end)
    if asked.target not in TARGETS or asked.result not in OPERATORS:
        raise BadRequest("compare: its target or its result is unknown here; allowed are those of etcd 3.5")
    target, field = TARGETS[asked.target]
    operator = OPERATORS[asked.result]
    if target == "value" and operator == "!=":
        yield RangeCompare(start, end, "exists", "==", True)
    value = getattr(asked, field)
    yield RangeCompare(start, end, target, operator, unsigned(value) if target == "lease" else value)


def _transaction_response(
    header: ResponseHeader, asked: TxnRequest, done: TransactionDone, past: Past
) -> TxnResponse:
    before = done.revision - 1 if _writes(done) else done.revision
    return TxnResponse(
        header=header,
        succeeded=done.succeeded,
        responses=_responses(asked, done, ResponseHeader(revision=before), done.revision, past),
    )


def _responses(
    asked: TxnRequest, done: TransactionDone, header: ResponseHeader, revision: int, past: Past
) -> Iterator[ResponseOp]:
    """Each answer has a header with the revision at that moment: Kubernetes reads it. `header` moves on to
    `revision` with the first write."""
    branch = asked.success if done.succeeded else asked.failure
    for step, result in zip(branch, done.responses, strict=True):
        if step.HasField("request_txn"):
            assert isinstance(result, TransactionDone)
            inner = list(_responses(step.request_txn, result, header, revision, past))
            txn = TxnResponse(header=ResponseHeader(), succeeded=result.succeeded, responses=inner)
            yield ResponseOp(response_txn=txn)
            continue
        if _writes(result):
            header.revision = revision
        if step.HasField("request_range"):
            wanted = step.request_range
            found = past[wanted.SerializeToString()] if wanted.revision > 0 else _got(result)
            yield ResponseOp(response_range=range_response(header, wanted, found))
        elif isinstance(result, Written):
            yield ResponseOp(response_put=_put_response(header, result))
        else:
            yield ResponseOp(response_delete_range=_deleted(header, result))


def _writes(result: Result) -> bool:
    """Whether anything has changed."""
    match result:
        case TransactionDone(responses=responses):
            return any(map(_writes, responses))
        case Deleted(deleted=deleted) | RangeDeleted(deleted=deleted):
            return deleted > 0
        case _:
            return isinstance(result, Written)


class _Touched(NamedTuple):
    """What a branch writes. Deletes without an end don't count here: etcd lets them pass."""

    puts: set[Key]
    deletes: list[tuple[Key, Key | None]]

    def deleted(self, key: Key) -> bool:
        return any(end is not None and start <= key < end for start, end in self.deletes)


def _check_keys(asked: TxnRequest) -> None:
    """No key may be written twice, or both written and deleted. Raises Refused."""
    _touched(asked.success)
    _touched(asked.failure)


def _touched(branch: Sequence[RequestOp]) -> _Touched:
    deletes = [each.request_delete_range for each in branch if each.HasField("request_delete_range")]
    found = _Touched(set(), [bounds(each.key, each.range_end) for each in deletes])
    for each in branch:
        if each.HasField("request_txn"):
            one, other = _touched(each.request_txn.success), _touched(each.request_txn.failure)
            _add(found, one.puts | other.puts)  # only one of the two branches runs
            found.deletes.extend(one.deletes + other.deletes)
    for each in branch:
        if each.HasField("request_put"):
            _add(found, {each.request_put.key})
    return found


def _add(found: _Touched, puts: set[Key]) -> None:
    if not found.puts.isdisjoint(puts) or any(map(found.deleted, puts)):
        raise Refused(DUPLICATE_KEY)
    found.puts.update(puts)
