"""`txn`: applies one of two lists of operations atomically, in one revision, depending on comparisons."""

from __future__ import annotations

import math
from collections.abc import Iterable
from itertools import chain, islice
from typing import Any, ClassVar, Final, Literal, Self, assert_never

import msgspec

from raftkv.kv import operations, record
from raftkv.kv.columns import Field, Heads, Items
from raftkv.kv.machine import Machine
from raftkv.kv.operations.append import Append
from raftkv.kv.operations.delete import RangeDeleted
from raftkv.kv.operations.get import GotRange
from raftkv.kv.operations.operation import (
    RANGE_KEYS_MAX,
    Idempotency,
    Incoming,
    KeyOperation,
    Operation,
    Rights,
    Sizes,
    references,
)
from raftkv.kv.operations.put import Written
from raftkv.kv.record import Key, Record
from raftkv.kv.table import Block, Table
from raftkv.levels import WITH_RANGES, WITH_UNLIMITED_KEYS
from raftkv.model import Reference, Refused, Result

CompareTarget = Literal["value", "mod_revision", "create_revision", "version", "exists"]
RangeTarget = Literal["value", "mod_revision", "create_revision", "version", "exists", "lease"]
CompareOperator = Literal["==", "!=", "<", ">"]

RESPONSE_BYTES_MAX: Final = 256 << 20  # the total size of the values in one response
VALUE_BYTES_MAX_BEFORE: Final = 1 << 20  # the default in releases of level 1
NUMBERS_COMPARED_PER_KEY: Final = 5  # Comparing so many revisions takes as long as reading or deleting a key.

Plan = tuple[bool, list[Any]]  # (succeeded, operations and the plans of nested transactions)


class Compare(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """`value` is bytes for `value`, bool for `exists`, int for the others. Absent keys: numbers are 0,
    and every comparison of `value` with an absent key is false except `!=`."""

    key: Key
    target: CompareTarget
    operator: CompareOperator
    value: bytes | bool | int


class RangeCompare(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Holds if it holds for every key in [start, end). An empty range compares like an absent key."""

    start: Key
    end: Key | None
    target: RangeTarget
    operator: CompareOperator
    value: bytes | bool | int

    def holds(self, blocks: Iterable[Block], machine: Machine, extremes: Extremes) -> bool:
        """`blocks` are those of its range. It reads them only until the result is known."""
        is_empty = True
        for block in blocks:
            is_empty = False
            for stored in self._deciding(block, extremes):
                if not _compares(self, stored, machine):
                    return False
        return not is_empty or _compares(self, None, machine)

    def range_keys(self, machine: Machine) -> int:
        return self.weighted(machine.items.count_within(self.start, self.end))

    def weighted(self, keys: int) -> int:
        """Returns how many keys could be read in the time that it takes to compare this many."""
        return keys if self.target in ("value", "lease") else math.ceil(keys / NUMBERS_COMPARED_PER_KEY)

    def _deciding(self, block: Block, extremes: Extremes) -> Iterable[Record]:
        """Returns some of the block's records. If the comparison holds for them, it holds for all."""
        target, records = self.target, block.values()
        if target == "value" or len(block) <= 2:  # Two records are their own extremes.
            return records
        if target == "exists":
            return islice(records, 1)
        if target == "lease":
            return islice(records, 1) if Heads(records).are_plain else records
        if self.operator == "!=":
            return records if self.value in Heads(records).column(target) else ()
        return extremes.of(block, target)


class Extremes:
    """Finds the two records of a block with the lowest and the highest value of a field. It remembers them,
    so further comparisons of a range cost a step for each block. It is valid until the table changes."""

    def __init__(self, items: Table) -> None:
        self._items = items
        self._known: dict[tuple[int, Field], tuple[Record, Record]] = {}

    def of(self, block: Block, field: Field) -> tuple[Record, Record]:
        found = self._known.get((id(block), field))
        if found is None:
            records = tuple(block.values())
            numbers = Heads(records).column(field).tolist()
            found = records[numbers.index(min(numbers))], records[numbers.index(max(numbers))]
            # The partial blocks at the ends of a range are temporary, so their ids are used again.
            if self._items.locate(next(iter(block))) is block:
                self._known[id(block), field] = found
        return found


class TransactionDone(Result, frozen=True, gc=False, tag="t"):
    """`responses` has one result per operation of the branch that ran, in order.

    A branch in which an operation failed (`NotANumber`, `ResultTooLarge`) was not applied at all: the
    transaction's result is then that failure itself, not a `TransactionDone`.
    """

    succeeded: bool
    revision: int
    responses: tuple[Result, ...]


class TooMuchToRead(Refused, frozen=True, gc=False, tag="m!"):
    """The transaction would scan or delete more than `limit` keys, or return more than `limit` bytes."""

    what: Literal["keys", "bytes"]
    limit: int


class Transaction(Operation, frozen=True, tag="t"):
    """Most transactions have one or two operations. The methods that run for each request use plain loops and
    comparisons, since a generator or `max` would cost more than the work."""

    compare: tuple[Compare, ...]
    success: tuple[operations.Step, ...]
    failure: tuple[operations.Step, ...]
    idempotency: Idempotency | None = None

    def apply(self, machine: Machine, revision: int) -> Result:
        """Chooses every branch, including nested ones, before applying any operation."""
        level = machine.level
        if level < WITH_UNLIMITED_KEYS and self.searched(machine) > RANGE_KEYS_MAX:
            return TooMuchToRead("keys", RANGE_KEYS_MAX)
        succeeded = self.holds(machine)
        branch = self.success if succeeded else self.failure
        # An operation on one key is atomic by itself, so it needs no undo log. Below level 5 it gets one all
        # the same: that changes the order in which a lease's changes enter the state hash.
        if len(branch) == 1 and isinstance(branch[0], KeyOperation) and level >= WITH_UNLIMITED_KEYS:
            result = branch[0].apply(machine, revision)
            if result.failed:
                return result
            return TransactionDone(succeeded, machine.revision, (result,))
        plan = succeeded, _planned(branch, machine)
        return machine.atomically(lambda: _apply_plan(plan, machine, revision))

    def plan(self, machine: Machine) -> Plan:
        succeeded = self.holds(machine)
        return succeeded, _planned(self.success if succeeded else self.failure, machine)

    def holds(self, machine: Machine) -> bool:
        for compare in self.compare:  # noqa: SIM110  # a loop avoids a generator on the hot path
            if not _compares(compare, machine.lookup(compare.key), machine):
                return False
        return True

    def permit(self, caller: Rights) -> None:
        for compare in self.compare:
            caller.check_key("read", compare.key)
        for operation in chain(self.success, self.failure):
            operation.permit(caller)

    def needs(self, machine: Machine) -> list[Reference]:
        """Covers both branches."""
        needed: list[Reference] = []
        for compare in self.compare:
            if compare.target == "value" and _orders_values(compare):
                needed += references([machine.lookup(compare.key)])
        for step in self.success + self.failure:
            needed += step.needs(machine)
        return needed

    def growth(self, sizes: Sizes) -> int:
        success, failure = sizes.for_branch(), sizes.for_branch()
        branches = ((self.success, success), (self.failure, failure))
        branch_growth = max(
            sum(step.growth(branch_sizes) for step in branch) for branch, branch_sizes in branches
        )
        for key in {**success, **failure}:  # an outer transaction may continue from either branch
            sizes[key] = min(success[key], failure[key], key=lambda size: -1 if size is None else size)
        return branch_growth

    def response_bytes(self, incoming: Incoming) -> int:
        success = failure = 0
        for step in self.success:
            success += step.response_bytes(incoming)
        for step in self.failure:
            failure += step.response_bytes(incoming)
        return success if success > failure else failure

    @property
    def only_reads(self) -> bool:
        for step in self.success + self.failure:  # noqa: SIM110  # a loop avoids a generator on the hot path
            if not step.only_reads:
                return False
        return True

    def searched(self, machine: Machine) -> int:
        return max(sum(step.searched(machine) for step in branch) for branch in (self.success, self.failure))

    def range_keys(self, machine: Machine) -> int:
        success = failure = 0
        for step in self.success:
            success += step.range_keys(machine)
        for step in self.failure:
            failure += step.range_keys(machine)
        return success if success > failure else failure

    def as_requested(self) -> Self:
        success, failure = (tuple(map(_as_requested, branch)) for branch in (self.success, self.failure))
        return msgspec.structs.replace(self, success=success, failure=failure)

    def leases(self) -> Iterable[int]:
        return [lease for step in self.success + self.failure for lease in step.leases()]

    @property
    def level(self) -> int:
        level = self.since
        for step in self.success + self.failure:
            if (needed := step.level) > level:
                level = needed
        return level

    @property
    def size_bytes(self) -> int:
        """Its encoded size, since comparisons and reads carry keys and values too."""
        return len(msgspec.msgpack.encode(self))


class RangeTransaction(Transaction, frozen=True, tag="T"):
    """A transaction that can also compare ranges."""

    since: ClassVar[int] = WITH_RANGES

    ranges: tuple[RangeCompare, ...] = ()

    def holds(self, machine: Machine) -> bool:
        if not super().holds(machine):
            return False
        if not self.ranges:
            return True
        blocks, extremes = machine.items.blocks, Extremes(machine.items)
        return all(each.holds(blocks(each.start, each.end), machine, extremes) for each in self.ranges)

    def needs(self, machine: Machine) -> list[Reference]:
        needed, items = super().needs(machine), machine.items
        for key_range in self.ranges:
            if _orders_values(key_range):
                _, records, _ = items.read(key_range.start, key_range.end, items.count)
                needed += references(records)
        return needed

    def searched(self, machine: Machine) -> int:
        count = machine.items.count_within
        compared = sum(count(key_range.start, key_range.end) for key_range in self.ranges)
        return compared + super().searched(machine)

    def range_keys(self, machine: Machine) -> int:
        keys = super().range_keys(machine)
        for key_range in self.ranges:
            keys += key_range.range_keys(machine)
        return keys

    def permit(self, caller: Rights) -> None:
        super().permit(caller)
        for key_range in self.ranges:
            caller.check_between("read", key_range.start, key_range.end)


def _as_requested(step: operations.Step) -> operations.Step:
    """Releases of level 1 included an append's limit in the fingerprint. Using their default keeps a request
    that is retried after an upgrade the same request.
    """
    if isinstance(step, Append):
        return msgspec.structs.replace(step, value_bytes_max=VALUE_BYTES_MAX_BEFORE)
    return step.as_requested()


def _planned(branch: tuple[operations.Step, ...], machine: Machine) -> list[Any]:
    return [step.plan(machine) if isinstance(step, Transaction) else step for step in branch]


def _apply_plan(plan: Plan, machine: Machine, revision: int) -> Result:
    """Stops at the first refusal. The caller then rolls back the steps before it."""
    succeeded, steps = plan
    responses: list[Result] = []
    size = 0
    for step in steps:
        is_nested = isinstance(step, tuple)
        response = _apply_plan(step, machine, revision) if is_nested else step.apply(machine, revision)
        if isinstance(response, Refused):
            return response
        responses.append(response)
        if type(response) is not Written:
            size += _size_of(response)
            if size > RESPONSE_BYTES_MAX:
                return TooMuchToRead("bytes", RESPONSE_BYTES_MAX)
    return TransactionDone(succeeded, machine.revision, tuple(responses))


def _size_of(response: Result) -> int:
    """Returns the total size of the values in the response."""
    match response:
        case GotRange(items=items) | RangeDeleted(previous=items):
            assert isinstance(items, Items)
            return items.value_bytes()
        case TransactionDone(responses=responses):
            return sum(map(_size_of, responses))
        case _:
            return 0  # at most one value per operation, and their number is limited


def _orders_values(compare: Compare | RangeCompare) -> bool:
    """Only such a comparison needs the bytes of a cold value. Its digest is enough to test equality."""
    return compare.target == "value" and compare.operator in ("<", ">") and type(compare.value) is bytes


def _compares(compare: Compare | RangeCompare, stored: Record | None, machine: Machine) -> bool:
    expected, operator = compare.value, compare.operator
    actual: bytes | bool | int
    match compare.target:
        case "value":
            if stored is None or not isinstance(expected, bytes):
                return operator == "!="
            if operator in ("==", "!="):
                return record.has_value(stored, expected) == (operator == "==")
            actual = machine.value(stored)
        case "exists":
            actual = stored is not None
        case "create_revision":
            actual = 0 if stored is None else record.create_revision(stored)
        case "mod_revision":
            actual = 0 if stored is None else record.mod_revision(stored)
        case "version":
            actual = 0 if stored is None else record.version(stored)
        case "lease":
            actual = 0 if stored is None else record.lease(stored)
        case _:
            assert_never(compare.target)
    if type(expected) is not type(actual):
        return operator == "!="  # values of different types are unequal and unordered
    match operator:
        case "==":
            return actual == expected
        case "!=":
            return actual != expected
        case "<":
            return actual < expected  # type: ignore[operator]  # of one type, as checked above
        case ">":
            return actual > expected  # type: ignore[operator]  # likewise
        case _:
            assert_never(operator)
