"""Finds the first items of a range in some order, without sorting more than it must.

A long range is read on a thread, which must not keep the event loop waiting for the interpreter's lock. So no
single call of a built-in function gets all keys, and long lists are hidden from the garbage collector and
freed in steps (`kv/collector.py`).
"""

from __future__ import annotations

import heapq
from array import array
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Any, Final, Literal

import msgspec

from raftkv.kv import record
from raftkv.kv.collector import release, untracked
from raftkv.kv.record import Heads, Key, Record
from raftkv.kv.table import Block

Order = Literal["key", "value", "version", "create_revision", "mod_revision"]

SORTED_AT_ONCE: Final = 50_000  # One call of `sorted` holds the GIL, for about 15 ms with this many.


class Sorting(msgspec.Struct, frozen=True, gc=False):
    """An order of items, and how many are wanted. An item's *rank* is the field that it is sorted by."""

    order: Order
    descending: bool
    limit: int  # not negative

    def first(self, blocks: list[Block]) -> tuple[list[Key], list[Record]]:
        """Returns the first `limit` keys in `order`, and their records. Ties are in key order.
        The blocks must ascend, as those of a table do."""
        return self._first_by_key(blocks) if self.order == "key" else self._first_by_rank(blocks)

    def _first_by_key(self, blocks: list[Block]) -> tuple[list[Key], list[Record]]:
        """The blocks are in key order already, so only those that are returned need sorting."""
        keys: list[Key] = []
        records: list[Record] = []
        if len(blocks) > 1:
            keys, records = untracked(keys), untracked(records)
        for block in reversed(blocks) if self.descending else blocks:
            if len(keys) == self.limit:
                break
            ordered = sorted(block, reverse=self.descending)[: self.limit - len(keys)]
            keys += ordered
            records += map(block.__getitem__, ordered)
        return keys, records

    def _first_by_rank(self, blocks: list[Block]) -> tuple[list[Key], list[Record]]:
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
        """Returns the first `limit` rows by rank. It takes over the three columns, and frees them."""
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
        """Returns where the first `limit` ranks are. Ties keep their order."""
        rank, positions = ranks.__getitem__, range(len(ranks))
        if len(ranks) <= SORTED_AT_ONCE:
            return sorted(positions, key=rank, reverse=self.descending)[: self.limit]
        runs = [
            array("I", sorted(positions[at : at + SORTED_AT_ONCE], key=rank, reverse=self.descending))
            for at in positions[::SORTED_AT_ONCE]
        ]
        return islice(heapq.merge(*runs, key=rank, reverse=self.descending), min(self.limit, len(ranks)))

    def _ranks(self, records: Iterable[Record]) -> Iterable[Any]:
        assert self.order != "key"
        return map(record.value, records) if self.order == "value" else Heads(records).column(self.order)
