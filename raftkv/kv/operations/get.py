"""`get`: reads one key, or items of a range, within a transaction."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, ClassVar, Literal, Self, get_args

import msgspec

from raftkv.kv import record
from raftkv.kv.machine import Machine
from raftkv.kv.operations.operation import (
    Condition,
    Given,
    Incoming,
    KeyOperation,
    RangeOperation,
    Rights,
    Settings,
    references,
)
from raftkv.kv.operations.parameter import Parameter
from raftkv.kv.record import Key, Record
from raftkv.model import Item, Reference, Result

Pair = tuple[Key, Record]
Order = Literal["key", "value", "version", "create_revision", "mod_revision"]

_ORDERS: dict[Order, Callable[[Pair], Any]] = {
    "key": lambda pair: pair[0],
    "value": lambda pair: record.value(pair[1]),
    "create_revision": lambda pair: record.revisions(pair[1])[0],
    "mod_revision": lambda pair: record.revisions(pair[1])[1],
    "version": lambda pair: record.revisions(pair[1])[2],
}


class Got(Result, frozen=True, gc=False, tag="g"):
    """The result of a `get` in a transaction, which sees the writes of the preceding operations."""

    item: Item | None


class GotRange(Result, frozen=True, gc=False, tag="g*"):
    """`count` is the number of items in the whole range, even if fewer are returned."""

    items: tuple[Item, ...]
    count: int


class Get(KeyOperation, frozen=True, tag="g"):
    name: ClassVar[str] = "get"

    @classmethod
    def of(cls, key: Key, condition: Condition | None, given: Given, settings: Settings) -> Self:
        return cls(key)

    def apply(self, machine: Machine, revision: int) -> Got:
        return Got(machine.get(self.key))

    def permit(self, caller: Rights) -> None:
        caller.check_key("read", self.key)

    def response_bytes(self, incoming: Incoming) -> int:
        return incoming.held(self.key)

    @property
    def only_reads(self) -> bool:
        return True


class GetRange(RangeOperation, frozen=True, tag="G"):
    """Reads the first items in `order` whose create and mod revisions are within the bounds (0: unbounded).
    Stops after the item that reaches `bytes_max`.

    This implements etcd's `Range`, which its locks use to find the oldest key under a prefix.
    """

    name: ClassVar[str] = "get"
    takes: ClassVar[tuple[Parameter, ...]] = (
        Parameter("limit", "integer", "Maximum number of items to read.", minimum=1, limit="list_items_max"),
        Parameter("order", "choice", "The field to sort by.", choices=get_args(Order), default="key"),
        Parameter("descending", "boolean", "The highest first."),
        Parameter("keys_only", "boolean", "Omit the values."),
    )
    since: ClassVar[int] = 2

    bytes_max: int
    order: Order = "key"
    descending: bool = False
    keys_only: bool = False
    create_revisions: tuple[int, int] = (0, 0)
    mod_revisions: tuple[int, int] = (0, 0)

    @classmethod
    def of(cls, start: Key, end: Key | None, given: Given, settings: Settings) -> Self:
        options = (given["order"], given["descending"], given["keys_only"])
        return cls(start, end, given["limit"], settings.list_bytes_max, *options)

    def apply(self, machine: Machine, revision: int) -> GotRange:
        items, start, end = machine.items, self.start, self.end
        if not self.takes_first_keys:
            keys, records, _ = items.read(start, end, items.count)
            if self.order == "value" and machine.attached:
                records = [record.with_value(row, machine.value(row)) for row in records]
            return self.select(zip(keys, records, strict=True))
        bytes_max = None if self.keys_only else self.bytes_max
        keys, records, _ = items.read(start, end, max(self.limit, 0), bytes_max)
        selected = self.select(zip(keys, records, strict=True))
        return GotRange(selected.items, items.count_within(start, end))

    def permit(self, caller: Rights) -> None:
        caller.check_between("read", self.start, self.end)

    def needs(self, machine: Machine) -> list[Reference]:
        if self.order != "value":
            return []
        return references(machine.items.read(self.start, self.end, machine.items.count)[1])

    def response_bytes(self, incoming: Incoming) -> int:
        limit = self.limit if self.takes_first_keys else incoming.machine.items.count
        return incoming.first_of(self.start, self.end, limit, self.bytes_max, keys_only=self.keys_only)

    @property
    def only_reads(self) -> bool:
        return True

    def searched(self, machine: Machine) -> int:
        return 0 if self.takes_first_keys else machine.items.count_within(self.start, self.end)

    def range_keys(self, machine: Machine) -> int:
        count = machine.items.count_within(self.start, self.end)
        return min(max(self.limit, 0), count) if self.takes_first_keys else count

    def as_requested(self) -> Self:
        return msgspec.structs.replace(self, limit=0, bytes_max=0)

    @property
    def takes_first_keys(self) -> bool:
        """Whether the result is the start of the range, so that the rest need not be scanned."""
        any_revision = self.create_revisions == self.mod_revisions == (0, 0)
        return self.order == "key" and not self.descending and any_revision

    def matching(self, pairs: Iterable[Pair]) -> list[Pair]:
        """Filters and sorts the pairs. They must come in key order, which breaks ties."""
        matches = [pair for pair in pairs if self._fits(pair[1])]
        if self.order != "key" or self.descending:
            matches.sort(key=_ORDERS[self.order], reverse=self.descending)
        return matches

    def select(self, pairs: Iterable[Pair]) -> GotRange:
        matches = self.matching(pairs)
        items = []
        size = 0
        for key, stored in matches[: max(self.limit, 0)]:
            items.append(record.item(key, record.without_value(stored) if self.keys_only else stored))
            size += len(key) + (0 if self.keys_only else len(stored) + record.cold_bytes(stored))
            if size >= self.bytes_max:
                break
        return GotRange(tuple(items), len(matches))

    def _fits(self, stored: Record) -> bool:
        created, modified, _ = record.revisions(stored)
        return _within(created, self.create_revisions) and _within(modified, self.mod_revisions)


def _within(revision: int, bounds: tuple[int, int]) -> bool:
    minimum, maximum = bounds
    return minimum <= revision and (not maximum or revision <= maximum)
