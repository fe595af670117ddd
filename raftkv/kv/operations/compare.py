"""The comparisons that choose the branch of a transaction.

A comparison tests one field of a key, its **target**, against a constant. An absent key has 0 for each of its
numbers. It has no value, so every comparison of its value is false, except `!=`.

The target `value` compares bytes. The target `number` reads the value as a decimal integer of any length. If
the key is absent or holds anything else, a comparison with an int is false, even `!=`. A comparison with an
integer's digits then compares bytes, as `value` does.

A range may have millions of keys. Its comparison therefore works on the blocks of the table (`kv/table.py`),
and tests only those records of a block that can decide the result.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable
from decimal import Decimal
from itertools import islice
from typing import Final, Literal, assert_never

import msgspec

from raftkv.kv import record
from raftkv.kv.machine import Machine
from raftkv.kv.record import Field, Heads, Key, Record
from raftkv.kv.table import Block, Table

CompareTarget = Literal["value", "number", "mod_revision", "create_revision", "version", "exists"]
RangeTarget = Literal["value", "number", "mod_revision", "create_revision", "version", "exists", "lease"]
CompareOperator = Literal["==", "!=", "<", ">"]

NUMBERS_COMPARED_PER_KEY: Final = 5  # Comparing so many revisions takes as long as reading or deleting a key.

INTEGER: Final = re.compile(rb"-?[0-9]+")


class Compare(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Compares one key. `value` is bytes for the target "value", a bool for "exists", and else an int. For
    "number", it may also be bytes that match `INTEGER`."""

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
        """`blocks` has the keys of the range, and is read only until the result is known."""
        is_empty = True
        for block in blocks:
            is_empty = False
            for stored in self._deciding(block, extremes):
                if not holds_for(self, stored, machine):
                    return False
        return not is_empty or holds_for(self, None, machine)

    def range_keys(self, machine: Machine) -> int:
        return self.weighted(machine.items.count_within(self.start, self.end))

    def weighted(self, keys: int) -> int:
        """Returns how many keys could be read in the time that it takes to compare this many."""
        return (
            keys
            if self.target in ("value", "number", "lease")
            else math.ceil(keys / NUMBERS_COMPARED_PER_KEY)
        )

    def _deciding(self, block: Block, extremes: Extremes) -> Iterable[Record]:
        """Returns some of the block's records. If the comparison holds for them, it holds for all."""
        target, records = self.target, block.values()
        if target == "value" or target == "number" or len(block) <= 2:  # Two records are their own extremes.
            return records
        if target == "exists":
            return islice(records, 1)
        if target == "lease":  # If `are_plain`, no record has a lease, so testing one is enough.
            return islice(records, 1) if Heads(records).are_plain else records
        if self.operator == "!=":
            return records if self.value in Heads(records).column(target) else ()
        return extremes.of(block, target)  # If ==, < or > holds for both, it holds in between.


class Extremes:
    """Finds the two records of a block with the lowest and the highest value of a field. It remembers them,
    so further comparisons of a range cost a step for each block. It is valid until the table changes."""

    def __init__(self, items: Table) -> None:
        self._items = items
        self._known: dict[tuple[int, Field], tuple[Record, Record]] = {}  # by the block's `id`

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


def reads_values(compare: Compare | RangeCompare) -> bool:
    """Whether it needs the bytes of an offloaded value. The digest is enough to test bytes for equality."""
    if compare.target == "number":
        return True
    return compare.target == "value" and compare.operator in ("<", ">") and type(compare.value) is bytes


def holds_for(compare: Compare | RangeCompare, stored: Record | None, machine: Machine) -> bool:
    """Evaluates the comparison for one record. None stands for an absent key."""
    operator = compare.operator
    expected: bytes | bool | int | Decimal = compare.value
    actual: bytes | bool | int | Decimal
    match compare.target:
        case "mod_revision":  # the most common one
            actual = 0 if stored is None else record.mod_revision(stored)
        case "value":
            if stored is None or not isinstance(expected, bytes):
                return operator == "!="
            if operator in ("==", "!="):
                return record.has_value(stored, expected) == (operator == "==")
            actual = machine.value(stored)
        case "number":
            if stored is None:
                return False
            actual = machine.value(stored)
            digits = expected if isinstance(expected, bytes) else str(expected).encode()
            if INTEGER.fullmatch(actual) and INTEGER.fullmatch(digits):
                actual, expected = Decimal(actual.decode()), Decimal(digits.decode())  # `int` has a limit.
            elif not isinstance(expected, bytes):
                return False
        case "exists":
            actual = stored is not None
        case "create_revision":
            actual = 0 if stored is None else record.create_revision(stored)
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
            return actual < expected  # type: ignore[operator]  # Both have the same type, as checked above.
        case ">":
            return actual > expected  # type: ignore[operator]  # likewise
        case _:
            assert_never(operator)
