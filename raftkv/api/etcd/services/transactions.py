"""`Txn`: translates a transaction to one of ours, runs it, and encodes its response.

Most transactions, such as the compare-and-put of Kubernetes, become a plain `Write`: a single command, which
`api/pipeline/pipeline.py` serves on the fast path. The others need work before or after the log, and run in
`_transact`:

- A put that keeps a key's value or lease (`ignore_value`, `ignore_lease`) must read that key first
  (`keys.write_keeping`).
- A range at a past revision is read from the history, outside of the transaction.
- A response with many keys is encoded in a thread.
- A transaction of serializable reads is answered from this node's state, without a leader.

Each operation of the request becomes exactly one step, at the same position in its branch. `_Encoder` relies
on that to pair results with operations. So an operation that takes two of ours becomes a nested transaction,
and one that is served outside of the transaction leaves a placeholder.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from functools import partial
from typing import Final, Literal

from raftkv.api.etcd.conversions import check_readable, unsigned
from raftkv.api.etcd.encoding import MESSAGE, field, header_field, varint
from raftkv.api.etcd.errors import DUPLICATE_KEY, KEY_NOT_FOUND, TOO_MANY_OPERATIONS, EtcdError
from raftkv.api.etcd.messages_pb2 import Compare, RangeRequest, RequestOp, ResponseHeader, TxnRequest
from raftkv.api.etcd.services import keys
from raftkv.api.etcd.services.keys import write_keeping
from raftkv.api.etcd.services.ranges import bounds, get_range, range_response, select
from raftkv.api.pipeline.authorization import permit
from raftkv.api.pipeline.reader import Reader
from raftkv.api.pipeline.request import Request, RequestPlan, Write
from raftkv.api.pipeline.writes import read_only, write
from raftkv.api.wire.responses import Response
from raftkv.config.limits import Limits
from raftkv.errors import BadRequest, Compacted, RaftkvError
from raftkv.kv import operations
from raftkv.kv.machine import Machine
from raftkv.kv.operations import DeleteRange, Get, GetRange, Put, RangeCompare, RangeTransaction, Step
from raftkv.kv.operations.compare import CompareOperator, RangeTarget
from raftkv.kv.operations.delete import Deleted, RangeDeleted
from raftkv.kv.operations.get import Got, GotRange
from raftkv.kv.operations.put import Written
from raftkv.kv.operations.transaction import TransactionDone
from raftkv.kv.record import Key
from raftkv.model import Item, Result
from raftkv.service.reads.barrier import LINEARIZABLE
from raftkv.service.reads.scans import KEYS_PER_STEP
from raftkv.service.writes.admission import response_too_large

_Work = Literal[
    "keys",  # It works only on single keys, and needs no task.
    "ranges",  # It also scans ranges, but returns few keys and needs no task.
    "unknown",  # Only the request shows whether it needs a task.
]

# etcd limits only each path through nested transactions, so a few levels could hold a million operations.
# This many allow 64 nested transactions, each with 64 compares and 64 operations.
NESTED_OPERATIONS_MAX: Final = 10_000

# Our name for each target, which is also the name of the field that holds the value to compare with.
TARGETS: Final[dict[int, RangeTarget]] = {
    Compare.VERSION: "version",
    Compare.CREATE: "create_revision",
    Compare.MOD: "mod_revision",
    Compare.VALUE: "value",
    Compare.LEASE: "lease",
}
OPERATORS: Final[dict[int, CompareOperator]] = {
    Compare.EQUAL: "==",
    Compare.GREATER: ">",
    Compare.LESS: "<",
    Compare.NOT_EQUAL: "!=",
}

# A path names a branch or a step. "/success/2/failure" is a branch of the third step of `success`.
_BranchErrors = dict[str, RaftkvError]  # keyed by the path of each emptied branch

_PastReads = dict[bytes, GotRange]  # what was read at an earlier revision, by its encoded request

# Tags of TxnResponse and ResponseOp; see `encoding.py`.
_SUCCEEDED: Final = b"\x10\x01"
_RESPONSES: Final = b"\x1a"
_RANGE, _PUT, _DELETE, _TXN = b"\x0a", b"\x12", b"\x1a", b"\x22"
_HEADER, _REVISION = b"\x0a", b"\x18"  # the first field of every response, and a field of that header


def plan(request: Request, message: TxnRequest) -> RequestPlan:
    """A transaction that needs no read first, and whose response is small, is a plain write."""
    command = _Translator(request, keys.find_nothing).translate(message)
    only_reads = command.only_reads
    if only_reads and _is_serializable(message):
        return partial(_transact, request, message, command)
    work = _work(command)
    if work == "unknown" and any(map(_needs_task, _operations_in(message))):
        return partial(_transact, request, message, command)
    is_short = work == "keys" and not only_reads
    return Write(command, partial(_encode, message), len(request.whole_body), is_short=is_short)


def _work(command: RangeTransaction) -> _Work:
    """Classifies the common transactions by their command, which is much faster to read than protobuf."""
    work: _Work = "ranges" if command.ranges else "keys"
    for step in command.success + command.failure:
        if isinstance(step, Put):
            if step.condition is not None:  # It keeps a value or a lease.
                return "unknown"
        elif isinstance(step, GetRange):
            if not 0 < step.limit <= KEYS_PER_STEP:  # A limit of 0 may stand for a historical read.
                return "unknown"
            work = "ranges"
        elif isinstance(step, DeleteRange):
            work = "ranges"
        elif isinstance(step, RangeTransaction):
            nested = _work(step)
            if nested == "unknown":
                return "unknown"
            if nested == "ranges":
                work = "ranges"
    return work


def _needs_task(operation: RequestOp) -> bool:
    return _keeps_value_or_lease(operation) or _reads_past(operation) or _may_return_many_keys(operation)


def _keeps_value_or_lease(operation: RequestOp) -> bool:
    put = operation.request_put  # For any other kind of operation, protobuf returns an empty put.
    return put.ignore_value or put.ignore_lease


def _reads_past(operation: RequestOp) -> bool:
    return operation.request_range.revision > 0


def _may_return_many_keys(operation: RequestOp) -> bool:
    read, delete = operation.request_range, operation.request_delete_range
    if read.range_end:
        return not 0 < read.limit <= KEYS_PER_STEP
    return delete.prev_kv and bool(delete.range_end)


def _encode(message: TxnRequest, request: Request, result: TransactionDone) -> Response:
    header = header_field(request.pipeline.service, result.revision)
    return Response(200, _response(header, message, result, {}), MESSAGE)


async def _transact(request: Request, message: TxnRequest, command: RangeTransaction) -> Response:
    """Reads what the transaction needs from the revision history, runs it, and encodes the response."""
    stale = _is_serializable(message)
    errors: _BranchErrors = {}
    past: _PastReads = {}
    if any(map(_reads_past, _operations_in(message))):
        permit(request, command)
        if not stale:
            request.check_writable()
            await request.read_barrier(LINEARIZABLE)
        errors = _empty_unreadable(request.service.machine, message)
        if errors:  # The message has changed.
            command = _Translator(request, keys.find_nothing).translate(message)
        past = await _read_past(request, message)
    if stale:
        result = await read_only(request, command, keys.STALE)
    else:
        result = await _write(request, message, command)
    assert isinstance(result, TransactionDone)
    if errors:
        _raise_if_taken(errors, result)
    encode = partial(_response, header_field(request.service, result.revision), message, result, past)
    count = keys.items_in(result) + sum(map(keys.items_in, past.values()))
    return Response(200, await asyncio.to_thread(encode) if count > KEYS_PER_STEP else encode(), MESSAGE)


async def _write(request: Request, message: TxnRequest, command: RangeTransaction) -> Result:
    """Writes the transaction. If a put keeps a value or a lease, `command` is missing that value or lease, so
    each attempt builds its own command from the current items."""
    size_bytes = message.ByteSize()
    if any(map(_keeps_value_or_lease, _operations_in(message))):
        return await write_keeping(
            request, lambda find: _Translator(request, find).translate(message), size_bytes=size_bytes
        )
    return await write(request, command, size_bytes=size_bytes)


def _is_serializable(message: TxnRequest) -> bool:
    """Whether all operations are serializable ranges, which need no leader. Unlike in etcd, a transaction
    that only compares stays linearizable, because its client did not ask for a stale result."""
    steps = (*message.success, *message.failure)
    return bool(steps) and all(step.request_range.serializable for step in steps)


async def _read_past(request: Request, message: TxnRequest) -> _PastReads:
    """Reads the ranges that name a revision, as etcd's `concurrency.STM` sends them. Earlier revisions don't
    change, so they need not be read together with the writes."""
    past: _PastReads = {}
    size_bytes, bytes_max = 0, request.service.admission.etcd_response_bytes_max
    for operation in filter(_reads_past, _operations_in(message)):
        read = operation.request_range
        view = Reader(request).between(*bounds(read.key, read.range_end))
        selection, count = await select(request, view, read)
        size_bytes += sum(selection.sizes(keys_only=read.keys_only))
        if size_bytes > bytes_max:
            raise response_too_large(bytes_max)
        if not read.keys_only:
            selection = await selection.resolved(request.service.resolver, request.deadline)
        items = partial(tuple[Item, ...], selection.items(keys_only=read.keys_only))
        values = await asyncio.to_thread(items) if len(selection.keys) > KEYS_PER_STEP else items()
        past[read.SerializeToString()] = GotRange(values, count)
    return past


def operations_total_max(limits: Limits) -> int:
    """Returns the limit on all compares and operations of a request. A transaction has three lists."""
    return max(3 * limits.transaction_operations_max, NESTED_OPERATIONS_MAX)


def _operations_in(message: TxnRequest) -> list[RequestOp]:
    """Returns the puts, ranges and deletes of both branches, including those of nested transactions."""
    flat: list[RequestOp] = []
    for operation in message.success[:] + message.failure[:]:
        if operation.HasField("request_txn"):
            flat += _operations_in(operation.request_txn)
        else:
            flat.append(operation)
    return flat


class _Translator:
    """Validates and translates one request. Don't reuse it, since it counts operations against their limit.

    `find` supplies the items whose value or lease a put keeps."""

    __slots__ = ("_find", "_limits", "_may_have_duplicates", "_operations_left", "_prefers_keys")

    def __init__(self, request: Request, find: keys.Find) -> None:
        self._limits = request.pipeline.limits
        self._find = find
        self._operations_left = operations_total_max(self._limits)  # This includes compares, at any depth.
        self._may_have_duplicates = False  # Some branch has two operations, so it may write a key twice.
        # Operations on one key are cheaper than the equivalent ranges. But a retry under an idempotency key
        # is recognized by a digest of its command. The stored digests are those of commands with ranges, so
        # such a request must use ranges too.
        self._prefers_keys = "Idempotency-Key" not in request.head.headers

    def translate(self, message: TxnRequest) -> RangeTransaction:
        """Raises EtcdError, BadRequest, KeyTooLarge or ValueTooLarge."""
        command = self._transaction(message, self._limits.transaction_operations_max)
        if self._may_have_duplicates:
            _reject_duplicates(message.success, command.success)
            _reject_duplicates(message.failure, command.failure)
        return command

    def _transaction(self, message: TxnRequest, length_max: int) -> RangeTransaction:
        """`length_max` limits each of the three lists. As in etcd, the limit for a nested transaction is
        lower by the length of the longest list here."""
        compare, success, failure = message.compare, message.success, message.failure
        compares, successes, failures = len(compare), len(success), len(failure)
        length_max -= max(compares, successes, failures)
        self._operations_left -= compares + successes + failures
        if length_max < 0 or self._operations_left < 0:
            raise EtcdError(TOO_MANY_OPERATIONS)
        if successes > 1 or failures > 1:
            self._may_have_duplicates = True
        by_key: list[operations.Compare] = []
        by_range: list[RangeCompare] = []
        for entry in compare[:]:  # iterating the container itself ends with a slow exception
            self._compare(entry, by_key, by_range)
        on_success = tuple([self._step(entry, length_max) for entry in success[:]])
        on_failure = tuple([self._step(entry, length_max) for entry in failure[:]])
        return RangeTransaction(tuple(by_key), on_success, on_failure, None, tuple(by_range))

    def _compare(
        self, message: Compare, by_key: list[operations.Compare], by_range: list[RangeCompare]
    ) -> None:
        """Appends the translation to one or both lists. Only a `RangeCompare` can test a lease."""
        range_end = message.range_end
        start, end = bounds(message.key, range_end)
        target, operator = TARGETS.get(message.target), OPERATORS.get(message.result)
        if target is None or operator is None:
            raise BadRequest("a compare must have one of the targets and results of etcd 3.5")
        value = getattr(message, target)
        if target == "value" and operator == "!=":  # in etcd, no comparison of an absent key's value holds
            by_range.append(RangeCompare(start, end, "exists", "==", True))
        if target == "lease":
            by_range.append(RangeCompare(start, end, target, operator, unsigned(value)))
        elif range_end or not self._prefers_keys:
            by_range.append(RangeCompare(start, end, target, operator, value))
        else:
            by_key.append(operations.Compare(start, target, operator, value))

    def _step(self, message: RequestOp, length_max: int) -> Step:
        match message.WhichOneof("request"):
            case "request_put":
                return keys.put_command(message.request_put, self._limits, self._find)
            case "request_range":
                return self._range(message.request_range)
            case "request_delete_range":
                return keys.delete_of(message.request_delete_range)
            case "request_txn":
                return self._transaction(message.request_txn, length_max)
            case _:  # etcd has the same error for an empty operation
                raise EtcdError(KEY_NOT_FOUND)

    def _range(self, message: RangeRequest) -> Step:
        key = keys.single_key(message) if self._prefers_keys else None
        if key is not None:
            return Get(key)
        read = get_range(message)
        count = GetRange(read.start, read.end, limit=0, bytes_max=1)
        if message.revision > 0:  # Earlier revisions are read outside of the transaction.
            return count  # a placeholder that needs the same permission
        if message.count_only:
            return count
        if not read.has_filters:
            return read
        # etcd always counts the whole range, while a `GetRange` counts only what passes its filters.
        return RangeTransaction(compare=(), success=(read, count), failure=())


def _reject_duplicates(branch: Sequence[RequestOp], steps: tuple[Step, ...]) -> None:
    """Raises EtcdError if the branch puts a key twice, or both puts and deletes it, which etcd forbids.
    `steps` are the branch as our operations."""
    # Most long branches only put different keys. That is much faster to see in `steps` than in the message.
    put_keys = {step.key for step in steps if isinstance(step, Put)}
    if len(put_keys) < len(steps):
        _branch_writes(branch)


class _BranchWrites:
    """What a branch writes. `deleted` has the start and the end of each deleted range in turn. It is sorted
    and the ranges are disjoint, so a key is deleted if an odd number of these bounds is at or below it."""

    __slots__ = ("deleted", "puts")

    def __init__(self) -> None:
        self.puts: set[Key] = set()
        self.deleted: list[Key] = []

    def add_delete(self, start: Key, end: Key | None) -> None:
        """Like etcd, this ignores a delete that has no end."""
        if end is not None and start < end:
            first, last = bisect_left(self.deleted, start), bisect_right(self.deleted, end)
            # The bounds in between are covered now. One that falls into an existing range merges with it.
            opening = [] if first % 2 else [start]
            closing = [] if last % 2 else [end]
            self.deleted[first:last] = opening + closing

    def add_put(self, key: Key) -> None:
        if key in self.puts or bisect_right(self.deleted, key) % 2:
            raise EtcdError(DUPLICATE_KEY)
        self.puts.add(key)


def _branch_writes(branch: Sequence[RequestOp]) -> _BranchWrites:
    """Returns what the branch may write. Raises EtcdError if a key is put twice, or both put and deleted.

    Only `add_put` detects a conflict. So the branch's own deletes are collected first, and its own puts last.
    """
    written = _BranchWrites()
    for step in branch:
        if step.HasField("request_delete_range"):
            written.add_delete(*bounds(step.request_delete_range.key, step.request_delete_range.range_end))
    for step in branch:
        if step.HasField("request_txn"):
            on_success = _branch_writes(step.request_txn.success)
            on_failure = _branch_writes(step.request_txn.failure)
            for key in on_success.puts | on_failure.puts:  # only one of the two branches runs
                written.add_put(key)
            deleted = on_success.deleted + on_failure.deleted
            for at in range(0, len(deleted), 2):
                written.add_delete(deleted[at], deleted[at + 1])
    for step in branch:
        if step.HasField("request_put"):
            written.add_put(step.request_put.key)
    return written


def _empty_unreadable(machine: Machine, message: TxnRequest, path: str = "") -> _BranchErrors:
    """Empties the branches that read a compacted or a future revision, and returns their errors. `message` is
    the transaction at `path`.

    In etcd such a read fails the whole transaction, but only if the compares choose its branch. That choice
    is made by the state machine, which does not read earlier revisions. So the branch is emptied before the
    transaction runs, and its error is raised if the result shows that it was chosen.

    A transaction that fails must have written nothing. So if a branch has a write next to a nested
    transaction with such a read, that whole outer branch is emptied. Unlike in etcd, the branch then fails
    whatever the nested compares choose.
    """
    errors: _BranchErrors = {}
    for name, branch in (("success", message.success), ("failure", message.failure)):
        writers = {at for at, step in enumerate(branch) if _may_write(step)}
        try:
            for at, step in enumerate(branch):
                if step.HasField("request_txn") and writers <= {at}:  # No other step writes.
                    errors.update(_empty_unreadable(machine, step.request_txn, f"{path}/{name}/{at}"))
                else:
                    for operation in _flattened(step):
                        read = operation.request_range
                        if read.revision:
                            check_readable(machine, read.revision, bounds(read.key, read.range_end))
        except (Compacted, EtcdError) as error:
            errors[f"{path}/{name}"] = error.bare()
            del branch[:]
    return errors


def _raise_if_taken(errors: _BranchErrors, result: TransactionDone, path: str = "") -> None:
    """Raises the error of the first emptied branch that the transaction at `path` has chosen."""
    path += "/success" if result.succeeded else "/failure"
    if path in errors:
        raise errors[path]
    for at, response in enumerate(result.responses):
        if isinstance(response, TransactionDone):
            _raise_if_taken(errors, response, f"{path}/{at}")


def _may_write(step: RequestOp) -> bool:
    return not all(operation.HasField("request_range") for operation in _flattened(step))


def _flattened(step: RequestOp) -> list[RequestOp]:
    return _operations_in(step.request_txn) if step.HasField("request_txn") else [step]


def _response(header: bytes, message: TxnRequest, done: TransactionDone, past: _PastReads) -> bytes:
    """Encodes a `TxnResponse`. `header` is its encoded first field, and `done` the result of `message`.

    A range can have many megabytes, and lies three messages deep. So the pieces are joined only once.
    """
    return b"".join(_Encoder(done, past).pieces(header, message, done))


class _Encoder:
    """Encodes the responses to a transaction's operations.

    Each has a header with the revision at that point in the transaction, which Kubernetes reads. That is the
    previous revision until the first change, and the transaction's own revision from then on.
    """

    __slots__ = ("_final_revision", "_past", "_plain_put", "_revision")

    def __init__(self, done: TransactionDone, past: _PastReads) -> None:
        self._final_revision = done.revision
        self._revision = done.revision - 1 if _has_changed_keys(done) else done.revision
        self._past = past
        # All puts without `prev_kv` have the same response: a `ResponseOp` around a `PutResponse` around a
        # header. Each adds a tag and a length of one byte.
        revision = _REVISION + varint(done.revision)
        size = len(revision)
        self._plain_put = b"%b%c%b%c%b%c%b" % (_RESPONSES, size + 4, _PUT, size + 2, _HEADER, size, revision)

    def pieces(self, header: bytes, message: TxnRequest, done: TransactionDone) -> list[bytes]:
        """Returns the pieces of a `TxnResponse`, for the whole transaction or for a nested one."""
        pieces = [header, _SUCCEEDED] if done.succeeded else [header]
        for at, result in enumerate(done.responses):
            if type(result) is Written and result.previous is None:
                self._revision = self._final_revision
                pieces.append(self._plain_put)
            else:
                step = (message.success if done.succeeded else message.failure)[at]
                pieces += _nested(_RESPONSES, self._operation(step, result))
        return pieces

    def _operation(self, step: RequestOp, result: Result) -> list[bytes]:
        """Returns the pieces of a `ResponseOp`."""
        if step.HasField("request_txn"):
            assert isinstance(result, TransactionDone)
            return _nested(_TXN, self.pieces(field(_HEADER, b""), step.request_txn, result))
        if _has_changed_keys(result):
            self._revision = self._final_revision
        if isinstance(result, Written):
            return [
                field(_PUT, keys.put_response(field(_HEADER, _REVISION + varint(self._revision)), result))
            ]
        header = ResponseHeader(revision=self._revision)
        if step.HasField("request_delete_range"):
            return [field(_DELETE, keys.delete_response(header, result).SerializeToString())]
        read = step.request_range
        selected = self._past[read.SerializeToString()] if read.revision > 0 else _as_range(result)
        return _nested(_RANGE, range_response(header, read, selected))


def _nested(tag: bytes, pieces: list[bytes]) -> list[bytes]:
    """Like `field`, without a copy."""
    return [tag + varint(sum(map(len, pieces))), *pieces]


def _as_range(result: Result) -> GotRange:
    """Returns a range's result in one form, whichever step `_Translator` has chosen for it."""
    match result:
        case Got(item=item):
            return GotRange((), 0) if item is None else GotRange((item,), 1)
        case TransactionDone(responses=(GotRange(items=items), GotRange(count=count))):
            return GotRange(items, count)  # A filtered range is a read, and a count without the filters.
        case _:
            assert isinstance(result, GotRange)
            return result


def _has_changed_keys(result: Result) -> bool:
    if isinstance(result, TransactionDone):
        for response in result.responses:  # noqa: SIM110  # a loop avoids a generator on the hot path
            if type(response) is Written or _has_changed_keys(response):
                return True
        return False
    return isinstance(result, Written) or (isinstance(result, Deleted | RangeDeleted) and result.deleted > 0)
