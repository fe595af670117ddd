"""`get`: reads one key, or items of a range, within a transaction.

A range is read in three stages: filter by revision, sort, and cut at the limits. `service/scans.py` uses the
first two for ranges outside of transactions too.

A long range is read on a thread, which must not keep the event loop waiting for the interpreter's lock. So no
single call of a built-in function gets all keys, and long lists are hidden from the garbage collector and
freed in steps (`kv/collector.py`).
"""

from __future__ import annotations

import heapq
from array import array
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from itertools import accumulate, compress, islice
from operator import add
from typing import Any, ClassVar, Final, Literal, Self, get_args

import msgspec

from raftkv.kv import record
from raftkv.kv.collector import release, untracked
from raftkv.kv.columns import Field, Heads, Items
from raftkv.kv.image import PAGE_RECORDS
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
from raftkv.kv.table import Block
from raftkv.levels import WITH_RANGES
from raftkv.model import Item, Reference, Result

Order = Literal["key", "value", "version", "create_revision", "mod_revision"]

ANY_REVISION: Final = (0, 0)  # the bounds that filter out nothing
_ABOVE_ALL_REVISIONS: Final = 1 << 64
SORTED_AT_ONCE: Final = 50_000  # One call of `sorted` holds the GIL, for about 15 ms with this many.


class Got(Result, frozen=True, gc=False, tag="g"):
    """The result of a `get` in a transaction, which sees the writes of the preceding operations."""

    item: Item | None


class GotRange(Result, frozen=True, gc=False, tag="g*"):
    """`count` is the number of items in the whole range, even if fewer are returned."""

    items: Sequence[Item]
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
        return incoming.key_bytes(self.key)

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
    since: ClassVar[int] = WITH_RANGES

    bytes_max: int
    order: Order = "key"
    descending: bool = False
    keys_only: bool = False
    create_revisions: tuple[int, int] = ANY_REVISION  # the minimum and the maximum, both inclusive
    mod_revisions: tuple[int, int] = ANY_REVISION

    @classmethod
    def of(cls, start: Key, end: Key | None, given: Given, settings: Settings) -> Self:
        return cls(
            start,
            end,
            limit=given["limit"],
            bytes_max=settings.list_bytes_max,
            order=given["order"],
            descending=given["descending"],
            keys_only=given["keys_only"],
        )

    def apply(self, machine: Machine, revision: int) -> GotRange:
        items, start, end = machine.items, self.start, self.end
        if self.takes_first_keys:
            bytes_max = None if self.keys_only else self.bytes_max
            keys, records, _ = items.read(start, end, max(self.limit, 0), bytes_max)
            return GotRange(self._fitting(keys, records), items.count_within(start, end))
        blocks = self.matching(items.blocks(start, end))
        if self.order == "value" and machine.attached:  # Sorting needs the cold values in their records.
            blocks = [
                {key: record.with_value(row, machine.value(row)) for key, row in block.items()}
                for block in blocks
            ]
        return GotRange(self._fitting(*self.first(blocks)), sum(map(len, blocks)))

    def permit(self, caller: Rights) -> None:
        caller.check_between("read", self.start, self.end)

    def needs(self, machine: Machine) -> list[Reference]:
        if self.order != "value":
            return []
        records = machine.items.read(self.start, self.end, machine.items.count).values
        return references(records)

    def response_bytes(self, incoming: Incoming) -> int:
        limit = self.limit if self.takes_first_keys else incoming.machine.items.count
        return incoming.range_bytes(self.start, self.end, limit, self.bytes_max, keys_only=self.keys_only)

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
        return self.order == "key" and not self.descending and not self.has_filters

    @property
    def has_filters(self) -> bool:
        return self.create_revisions != ANY_REVISION or self.mod_revisions != ANY_REVISION

    def matching(self, blocks: Iterable[Block]) -> list[Block]:
        """Returns the pairs whose revisions are within the bounds. See `Table.blocks`."""
        blocks = _within(blocks, "create_revision", *self.create_revisions)
        return _within(blocks, "mod_revision", *self.mod_revisions)

    def first(self, blocks: list[Block]) -> tuple[list[Key], list[Record]]:
        """Returns the first `limit` keys in `order`, and their records. Ties are in key order."""
        return self._first_by_key(blocks) if self.order == "key" else self._first_by_rank(blocks)

    def _first_by_key(self, blocks: list[Block]) -> tuple[list[Key], list[Record]]:
        """The blocks are in key order already, so only those that are returned need sorting."""
        limit = max(self.limit, 0)
        keys: list[Key] = []
        records: list[Record] = []
        if len(blocks) > 1:
            keys, records = untracked(keys), untracked(records)
        for block in reversed(blocks) if self.descending else blocks:
            if len(keys) == limit:
                break
            ordered = sorted(block, reverse=self.descending)[: limit - len(keys)]
            keys += ordered
            records += map(block.__getitem__, ordered)
        return keys, records

    def _first_by_rank(self, blocks: list[Block]) -> tuple[list[Key], list[Record]]:
        """A key's rank is the field that it is sorted by."""
        keys: list[Key] = []
        records: list[Record] = []
        ranks: list[Any] = []
        if len(blocks) > 1:
            keys, records, ranks = untracked(keys), untracked(records), untracked(ranks)
        if self.limit < len(blocks):
            # Order the blocks by their best rank. The first n keys can only be in the first n blocks.
            best = max if self.descending else min
            chosen = self._positions([best(self._ranks(block.values())) for block in blocks])
            blocks = [blocks[at] for at in sorted(chosen)]
        for block in blocks:
            ordered = sorted(block)
            keys += ordered
            records += map(block.__getitem__, ordered)
            ranks += self._ranks(records[-len(block) :])
        return self.ranked(keys, records, ranks)

    def ranked(
        self, keys: list[Key], records: list[Record], ranks: list[Any]
    ) -> tuple[list[Key], list[Record]]:
        """Returns the first `limit` rows by rank. The caller must not use its three lists again."""
        first_keys: list[Key] = []
        first_records: list[Record] = []
        if len(ranks) > SORTED_AT_ONCE:
            first_keys, first_records = untracked(first_keys), untracked(first_records)
        for at in self._positions(ranks):
            first_keys.append(keys[at])
            first_records.append(records[at])
        for column in keys, records, ranks:
            release(column, len(column))
        return first_keys, first_records

    def _positions(self, ranks: Sequence[Any]) -> Iterable[int]:
        """Returns where the first `limit` ranks are, in this query's direction. Ties keep their order."""
        limit, rank, positions = max(self.limit, 0), ranks.__getitem__, range(len(ranks))
        if len(ranks) <= SORTED_AT_ONCE:
            return sorted(positions, key=rank, reverse=self.descending)[:limit]
        runs = [
            array("I", sorted(positions[at : at + SORTED_AT_ONCE], key=rank, reverse=self.descending))
            for at in positions[::SORTED_AT_ONCE]
        ]
        return islice(heapq.merge(*runs, key=rank, reverse=self.descending), min(limit, len(ranks)))

    def _ranks(self, records: Iterable[Record]) -> Iterable[Any]:
        assert self.order != "key"
        return map(record.value, records) if self.order == "value" else Heads(records).column(self.order)

    def _fitting(self, keys: list[Key], records: list[Record]) -> Items:
        """Returns the items up to the one that reaches `bytes_max`."""
        size = 0
        for at in range(0, len(keys), PAGE_RECORDS):
            sizes: Iterable[int] = map(len, keys[at : at + PAGE_RECORDS])
            if not self.keys_only:
                page = records[at : at + PAGE_RECORDS]
                sizes = map(add, sizes, map(len, page))
                if not Heads(page).are_plain:
                    sizes = map(add, sizes, map(record.cold_bytes, page))
            totals = list(accumulate(sizes, initial=size))
            size = totals[-1]
            if size >= self.bytes_max:
                end = at + bisect_left(totals, self.bytes_max, lo=1)  # `totals[n]` includes n of this page
                keys, records = keys[:end], records[:end]
                break
        return Items(keys, records, keys_only=self.keys_only)


def _within(blocks: Iterable[Block], field: Field, minimum: int, maximum: int) -> list[Block]:
    """Keeps the pairs whose `field` is within the bounds, and drops empty blocks. A `maximum` of 0 is
    unbounded."""
    if not minimum and not maximum:
        return list(blocks)
    maximum = maximum or _ABOVE_ALL_REVISIONS
    matching = []
    for block in blocks:
        revisions = Heads(block.values()).column(field)
        if max(revisions) >= minimum and min(revisions) <= maximum:
            fits = [minimum <= revision <= maximum for revision in revisions]
            if any(fits):
                matching.append(block if all(fits) else dict(compress(block.items(), fits)))
    return matching
