"""Reads a range of any size at one revision, in steps that keep the event loop responsive.

A `Selection` shares its keys and records with the store. It costs two pointers a key, so a protocol can
encode even a very large one piece by piece without holding a copy of the data.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass
from itertools import accumulate
from operator import add
from typing import Final

from raftkv.kv import record
from raftkv.kv.machine import Machine, prefix_end
from raftkv.kv.operations import Command, Fenced, Get, GetRange, RangeTransaction, Transaction
from raftkv.kv.operations.operation import Operation
from raftkv.kv.record import Key, Record
from raftkv.kv.table import TableView
from raftkv.model import Applied, Item
from raftkv.service.feeds import Range
from raftkv.service.past import count_at, scan_at

KEYS_PER_STEP: Final = 1_001  # a page of 1,000 keys, and the key that shows whether more follow
POINTER_BYTES: Final = 8

Pause = Callable[[], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class Selection:
    """The keys that a read selected, with their records, as they were at `revision`.

    `count` is the number of keys in the whole range, whatever the limit and the filters.
    """

    revision: int
    keys: list[Key]
    records: list[Record]
    count: int

    @property
    def memory_bytes(self) -> int:
        """The memory that the selection takes in addition to the store's."""
        return 2 * POINTER_BYTES * len(self.keys)

    def items(self, *, keys_only: bool) -> Iterator[Item]:
        records = map(record.without_value, self.records) if keys_only else self.records
        return map(record.item, self.keys, records)

    def parts(self, bytes_max: int, *, keys_only: bool) -> Iterator[slice]:
        """Cuts the selection into runs of at most `KEYS_PER_STEP` keys. A run ends with the key that brings
        it to `bytes_max`."""
        at = 0
        while at < len(self.keys):
            step = slice(at, at + KEYS_PER_STEP)
            sizes = map(len, self.keys[step])
            totals = list(accumulate(sizes if keys_only else map(add, sizes, map(len, self.records[step]))))
            count = min(bisect_left(totals, bytes_max) + 1, len(totals))
            yield slice(at, at + count)
            at += count


async def scan(
    machine: Callable[[], Machine], query: GetRange, revision: int | None, pause: Pause
) -> Selection:
    """Selects what `query` asks for at `revision`, or at the current revision if that is None.

    `machine()` returns the node's current state machine, and `pause` is awaited between two steps. Writes
    that are applied meanwhile do not show in the result. `query.bytes_max` is ignored.

    Raises Compacted, BadRequest for a future revision, and NotReady.
    """
    current, start, end = machine(), query.start, query.end
    limit = query.limit if query.takes_first_keys or not query.limit else 1 << 62
    if revision is None or revision == current.revision:
        revision, count = current.revision, current.items.count_within(start, end)
        if min(count, limit) <= KEYS_PER_STEP:
            keys, records, _ = current.items.read(start, end, limit)
        else:
            with closing(current.view(start, end)) as view:
                keys, records = await read_view(view, limit, pause)
    else:
        count = await count_at(machine, revision, start, end)
        keys, records = await scan_at(machine, revision, start, end, limit) if limit else ([], [])
    if not query.takes_first_keys:
        keys, records = await _filter_and_sort(query, keys, records)
    return Selection(revision, keys, records, count)


async def read_view(view: TableView, limit: int, pause: Pause) -> tuple[list[Key], list[Record]]:
    """Returns the first `limit` keys of the view and their records."""
    keys: list[Key] = []
    records: list[Record] = []
    while len(keys) < limit and not view.is_over:
        more_keys, more_records = view.read(min(KEYS_PER_STEP, limit - len(keys)))
        keys += more_keys
        records += more_records
        await pause()
    return keys, records


async def read_transaction(machine: Machine, command: Command) -> Applied:
    """Runs a transaction that only reads, but too many keys to do so on the loop. The ranges that it names
    are copied in steps, as they are now, and it runs on that copy in an executor thread."""
    index, copy = machine.applied_index, Machine()
    copy.revision = machine.revision
    copy.open_history.set_level(machine.level, 0)
    with ExitStack() as stack:
        views = [stack.enter_context(closing(machine.view(*each))) for each in _merged(_ranges_of(command))]
        for view in views:
            while not view.is_over:
                copy.items.extend(*view.read(KEYS_PER_STEP))
                await asyncio.sleep(0)
    return Applied(index, await asyncio.to_thread(command.apply, copy, copy.revision))


def _ranges_of(operation: Operation) -> Iterator[Range]:
    match operation:
        case Get(key=key):
            yield key, key + b"\0"
        case GetRange(start=start, end=end):
            yield start, end
        case Fenced(lock=lock, command=command):
            yield lock, prefix_end(lock)
            yield from _ranges_of(command)
        case Transaction(compare=compares, success=success, failure=failure):
            yield from ((each.key, each.key + b"\0") for each in compares)
            if isinstance(operation, RangeTransaction):
                yield from ((each.start, each.end) for each in operation.ranges)
            for each in (*success, *failure):
                yield from _ranges_of(each)
        case _:
            raise AssertionError(f"{operation} is not a read")


def _merged(ranges: Iterable[Range]) -> list[Range]:
    """Returns ranges that cover the same keys, in order and without overlaps."""
    merged: list[Range] = []
    for start, end in sorted(ranges, key=lambda each: each[0]):
        if end is not None and end <= start:
            continue
        if not merged or (merged[-1][1] is not None and merged[-1][1] < start):
            merged.append((start, end))
        elif merged[-1][1] is not None and (end is None or end > merged[-1][1]):
            merged[-1] = merged[-1][0], end
    return merged


async def _filter_and_sort(
    query: GetRange, keys: list[Key], records: list[Record]
) -> tuple[list[Key], list[Record]]:
    def work() -> tuple[list[Key], list[Record]]:
        pairs = query.matching(zip(keys, records, strict=True))[: query.limit]
        return [key for key, _ in pairs], [found for _, found in pairs]

    # Sorting a million keys takes a second.
    return work() if len(keys) <= KEYS_PER_STEP else await asyncio.to_thread(work)
