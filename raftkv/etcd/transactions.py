"""`Txn`: translates the request into one of our transactions, and runs it.

Most transactions, such as the compare-and-put of Kubernetes, become a plain `Write`, which the pipeline
serves without a task. The others need work before or after the log, and run in `_transact`:

- A put that keeps a key's value or lease must read that key first (`keys.write_keeping`).
- A range at a past revision is read from the history, outside of the transaction.
- A response with many keys is encoded in a thread.
- A transaction of serializable reads is answered from this node's state, without a leader.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Final

from raftkv.api.authorization import permit
from raftkv.api.request import Plan, Request, Write
from raftkv.api.writes import read_only, write
from raftkv.config.limits import Limits
from raftkv.errors import BadRequest, Compacted, RaftkvError
from raftkv.etcd import keys
from raftkv.etcd.conversions import check_readable, unsigned
from raftkv.etcd.duplicate_keys import refuse_duplicates
from raftkv.etcd.errors import KEY_NOT_FOUND, TOO_MANY_OPERATIONS, Refused
from raftkv.etcd.messages_pb2 import Compare, RangeRequest, RequestOp, TxnRequest
from raftkv.etcd.ranges import bounds, get_range, select
from raftkv.etcd.responses import MESSAGE, header_field
from raftkv.etcd.transaction_responses import Past, transaction_response
from raftkv.kv import operations
from raftkv.kv.operations import Get, GetRange, RangeCompare, RangeTransaction, Step
from raftkv.kv.operations.compare import CompareOperator, RangeTarget
from raftkv.kv.operations.get import GotRange
from raftkv.kv.operations.transaction import TransactionDone
from raftkv.model import Item
from raftkv.service.admission import response_too_large
from raftkv.service.reads import LINEARIZABLE
from raftkv.service.scans import KEYS_PER_STEP
from raftkv.wire.responses import Response

# etcd limits only each path through nested transactions, so a few levels could hold a million operations.
# This many leave room for 64 nested transactions, each with 64 compares and 64 operations.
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


def operations_total_max(limits: Limits) -> int:
    """Returns the limit on all compares and operations of a request. A transaction has three lists."""
    return max(3 * limits.transaction_operations_max, NESTED_OPERATIONS_MAX)


def plan(request: Request, message: TxnRequest) -> Plan:
    """A transaction that needs no read first, and whose response is small, is a plain write."""
    translation = _Translation(request, message, keys.find_nothing)
    command = translation.command
    only_reads = command.only_reads
    if (
        translation.keeping_puts
        or translation.past_reads
        or translation.long_ranges
        or (only_reads and _is_serializable(message))
    ):
        return partial(_transact, request, message, translation)
    is_short = not (only_reads or translation.ranges)
    return Write(command, partial(_encode, message), len(request.whole_body), is_short=is_short)


def _encode(message: TxnRequest, request: Request, result: TransactionDone) -> Response:
    header = header_field(request.pipeline.service, result.revision)
    return Response(200, transaction_response(header, message, result, {}), MESSAGE)


async def _transact(request: Request, message: TxnRequest, translation: _Translation) -> Response:
    stale = _is_serializable(message)
    errors: dict[bool, RaftkvError] = {}  # of each branch that can't run, by the value of `succeeded`
    if translation.past_reads:
        permit(request, translation.command)
        if not stale:
            request.check_writable()
            await request.service.read_barrier(LINEARIZABLE, deadline=request.deadline)
        errors = _empty_unreadable_branches(request, message)
        if errors:  # The message has changed.
            translation = _Translation(request, message, keys.find_nothing)
    past = await _read_past(request, translation.past_reads)
    size_bytes = message.ByteSize()
    if stale:
        result = await read_only(request, translation.command, keys.STALE)
    elif translation.keeping_puts:
        result = await keys.write_keeping(
            request, lambda find: _Translation(request, message, find).command, size_bytes=size_bytes
        )
    else:
        result = await write(request, translation.command, size_bytes=size_bytes)
    assert isinstance(result, TransactionDone)
    if result.succeeded in errors:
        raise errors[result.succeeded]
    encode = partial(
        transaction_response, header_field(request.service, result.revision), message, result, past
    )
    count = keys.items_in(result) + sum(map(keys.items_in, past.values()))
    return Response(200, await asyncio.to_thread(encode) if count > KEYS_PER_STEP else encode(), MESSAGE)


def _empty_unreadable_branches(request: Request, message: TxnRequest) -> dict[bool, RaftkvError]:
    """Empties each branch that reads a compacted or future revision, and returns its error by the value of
    `succeeded`. As in etcd, the error counts only if the compares choose that branch."""
    errors: dict[bool, RaftkvError] = {}
    for succeeded, branch in ((True, message.success), (False, message.failure)):
        try:
            for step in branch:
                check_readable(request.service.machine, step.request_range.revision)
        except (Compacted, Refused) as error:
            errors[succeeded] = error.bare()
            del branch[:]
    return errors


def _is_serializable(message: TxnRequest) -> bool:
    """Whether all operations are serializable ranges, which need no leader. Unlike in etcd, a transaction
    that only compares stays linearizable, because its client did not ask for a stale result."""
    steps = (*message.success, *message.failure)
    return bool(steps) and all(step.request_range.serializable for step in steps)


async def _read_past(request: Request, reads: Sequence[RangeRequest]) -> Past:
    """Reads the ranges that name a revision, as etcd's `concurrency.STM` sends them. The past doesn't change,
    so they need not be read together with the writes."""
    past: Past = {}
    size_bytes, bytes_max = 0, request.service.admission.etcd_response_bytes_max
    for read in reads:
        selection, count = await select(request, read)
        size_bytes += sum(selection.sizes(keys_only=read.keys_only))
        if size_bytes > bytes_max:
            raise response_too_large(bytes_max)
        if not read.keys_only:
            selection = await selection.resolved(request.service.resolver, request.deadline)
        items = partial(tuple[Item, ...], selection.items(keys_only=read.keys_only))
        values = await asyncio.to_thread(items) if len(selection.keys) > KEYS_PER_STEP else items()
        past[read.SerializeToString()] = GotRange(values, count)
    return past


class _Translation:
    """Translates a request into `command`, and counts the operations that decide how it can be served. One
    pass does both, since each access to a protobuf field is slow. Nothing changes after the constructor."""

    __slots__ = (
        "_by_key",
        "_find",
        "_has_long_branch",
        "_limits",
        "_operations",
        "command",
        "keeping_puts",
        "long_ranges",
        "past_reads",
        "ranges",
    )

    def __init__(self, request: Request, message: TxnRequest, find: keys.Find) -> None:
        """Raises Refused, BadRequest, KeyTooLarge or ValueTooLarge."""
        self.keeping_puts = 0  # puts that keep a key's value or lease, which must be read first
        self.ranges = 0  # compares and operations that scan a range
        self.long_ranges = 0  # operations whose response may have many keys
        self.past_reads: list[RangeRequest] = []  # ranges that name a revision
        self._limits = request.pipeline.limits
        self._find = find
        self._operations = 0  # so far, including compares
        self._has_long_branch = False  # It takes two operations to write a key twice.
        # Operations on one key are cheaper than the equivalent ranges. But the fingerprint under an
        # idempotency key must stay the one that earlier releases made, and they always used ranges.
        self._by_key = "Idempotency-Key" not in request.head.headers
        self.command = self._transaction(message, self._limits.transaction_operations_max)
        if self._has_long_branch:
            refuse_duplicates(message.success, self.command.success)
            refuse_duplicates(message.failure, self.command.failure)

    def _transaction(self, message: TxnRequest, length_max: int) -> RangeTransaction:
        """`length_max` limits each of the three lists. As in etcd, the limit for a nested transaction is
        lower by the length of the longest list here."""
        compare, success, failure = message.compare, message.success, message.failure
        compares, successes, failures = len(compare), len(success), len(failure)
        length_max -= max(compares, successes, failures)
        self._operations += compares + successes + failures
        if length_max < 0 or self._operations > operations_total_max(self._limits):
            raise Refused(TOO_MANY_OPERATIONS)
        self._has_long_branch |= successes > 1 or failures > 1
        by_key: list[operations.Compare] = []
        by_range: list[RangeCompare] = []
        for entry in compare[:]:  # iterating the container itself ends with a slow exception
            self._compare(entry, by_key, by_range)
        self.ranges += len(by_range)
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
        elif range_end or not self._by_key:
            by_range.append(RangeCompare(start, end, target, operator, value))
        else:
            by_key.append(operations.Compare(start, target, operator, value))

    def _step(self, message: RequestOp, length_max: int) -> Step:
        match message.WhichOneof("request"):
            case "request_put":
                put = keys.put_command(message.request_put, self._limits, self._find)
                if put.condition is not None:
                    self.keeping_puts += 1
                return put
            case "request_range":
                return self._range(message.request_range)
            case "request_delete_range":
                delete = keys.delete_of(message.request_delete_range)
                if type(delete) is not operations.Delete:
                    self.ranges += 1
                if type(delete) is RangeTransaction:  # It returns the deleted items.
                    self.long_ranges += 1
                return delete
            case "request_txn":
                return self._transaction(message.request_txn, length_max)
            case _:  # etcd has the same error for an empty operation
                raise Refused(KEY_NOT_FOUND)

    def _range(self, message: RangeRequest) -> Step:
        key = keys.single_key(message) if self._by_key else None
        if key is not None:
            return Get(key)
        self.ranges += 1
        read = get_range(message)
        count = GetRange(read.start, read.end, limit=0, bytes_max=1)
        if message.range_end and not 0 < message.limit <= KEYS_PER_STEP:
            self.long_ranges += 1
        if message.revision > 0:
            self.past_reads.append(message)
            return count  # keeps the step's place, and needs the same permission
        if message.count_only:
            return count
        if not read.has_filters:
            return read
        # etcd always counts the whole range, while a `GetRange` counts only what passes its filters.
        return RangeTransaction((), (read, count), ())
