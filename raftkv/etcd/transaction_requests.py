"""Validates etcd's `TxnRequest`, and translates it into one of our transactions. No I/O.

Each operation of the request becomes exactly one step, at the same position in its branch.
`transaction_responses.py` relies on that to pair results with operations. So an operation that takes two of
ours becomes a nested transaction, and one that is served outside of the transaction leaves a placeholder.
"""

from __future__ import annotations

from typing import Final

from raftkv.api.request import Request
from raftkv.config.limits import Limits
from raftkv.errors import BadRequest
from raftkv.etcd import keys
from raftkv.etcd.conversions import unsigned
from raftkv.etcd.duplicate_keys import refuse_duplicates
from raftkv.etcd.errors import KEY_NOT_FOUND, TOO_MANY_OPERATIONS, Refused
from raftkv.etcd.messages_pb2 import Compare, RangeRequest, RequestOp, TxnRequest
from raftkv.etcd.ranges import bounds, get_range
from raftkv.kv import operations
from raftkv.kv.operations import Get, GetRange, RangeCompare, RangeTransaction, Step
from raftkv.kv.operations.compare import CompareOperator, RangeTarget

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


def operations_in(message: TxnRequest) -> list[RequestOp]:
    """Returns the puts, ranges and deletes of both branches, including those of nested transactions."""
    flat: list[RequestOp] = []
    for operation in message.success[:] + message.failure[:]:
        if operation.HasField("request_txn"):
            flat += operations_in(operation.request_txn)
        else:
            flat.append(operation)
    return flat


class Translator:
    """Translates one request. Don't reuse it, since it counts the request's operations against their limit.

    `find` supplies the items whose value or lease a put keeps (`keeping_puts.py`)."""

    __slots__ = ("_find", "_limits", "_may_have_duplicates", "_operations_left", "_prefers_keys")

    def __init__(self, request: Request, find: keys.Find) -> None:
        self._limits = request.pipeline.limits
        self._find = find
        self._operations_left = operations_total_max(self._limits)  # including compares, at any depth
        self._may_have_duplicates = False  # Some branch has two operations, so it may write a key twice.
        # Operations on one key are cheaper than the equivalent ranges. But the fingerprint under an
        # idempotency key must stay the one that earlier releases made, and they always used ranges.
        self._prefers_keys = "Idempotency-Key" not in request.head.headers

    def translate(self, message: TxnRequest) -> RangeTransaction:
        """Raises Refused, BadRequest, KeyTooLarge or ValueTooLarge."""
        command = self._transaction(message, self._limits.transaction_operations_max)
        if self._may_have_duplicates:
            refuse_duplicates(message.success, command.success)
            refuse_duplicates(message.failure, command.failure)
        return command

    def _transaction(self, message: TxnRequest, length_max: int) -> RangeTransaction:
        """`length_max` limits each of the three lists. As in etcd, the limit for a nested transaction is
        lower by the length of the longest list here."""
        compare, success, failure = message.compare, message.success, message.failure
        compares, successes, failures = len(compare), len(success), len(failure)
        length_max -= max(compares, successes, failures)
        self._operations_left -= compares + successes + failures
        if length_max < 0 or self._operations_left < 0:
            raise Refused(TOO_MANY_OPERATIONS)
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
                raise Refused(KEY_NOT_FOUND)

    def _range(self, message: RangeRequest) -> Step:
        key = keys.single_key(message) if self._prefers_keys else None
        if key is not None:
            return Get(key)
        read = get_range(message)
        count = GetRange(read.start, read.end, limit=0, bytes_max=1)
        if message.revision > 0:  # The past is read outside of the transaction.
            return count  # a placeholder that needs the same permission
        if message.count_only:
            return count
        if not read.has_filters:
            return read
        # etcd always counts the whole range, while a `GetRange` counts only what passes its filters.
        return RangeTransaction(compare=(), success=(read, count), failure=())
