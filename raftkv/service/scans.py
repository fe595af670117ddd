"""Reads a range of any size at one revision, in steps that keep the event loop responsive.

A `Selection` shares its keys and records with the store. It costs two pointers a key, so a protocol can
encode even a very large one piece by piece without holding a copy of the data.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing
from dataclasses import dataclass
from typing import Final

from raftkv.kv import record
from raftkv.kv.machine import Machine
from raftkv.kv.operations import GetRange
from raftkv.kv.record import Key, Record
from raftkv.kv.table import TableView
from raftkv.model import Item
from raftkv.service.past import count_then, everything_then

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


async def scan(
    machine: Callable[[], Machine], query: GetRange, revision: int | None, pause: Pause
) -> Selection:
    """Selects what `query` asks for at `revision`, or at the current revision if that is None.

    `machine()` returns the node's current state machine, and `pause` is awaited between two steps. Writes
    that are applied meanwhile do not show in the result. `query.bytes_max` is ignored.

    Raises Compacted, BadRequest for a future revision, and NotReady.
    """
    current, start, end = machine(), query.start, query.end
    limit = query.limit if query.takes_the_first or not query.limit else 1 << 62
    if revision is None or revision == current.revision:
        revision, count = current.revision, current.items.count_within(start, end)
        if min(count, limit) <= KEYS_PER_STEP:
            keys, records, _ = current.items.read(start, end, limit)
        else:
            with closing(current.view(start, end)) as view:
                keys, records = await read_view(view, limit, pause)
    else:
        count = await count_then(machine, revision, start, end)
        keys, records = await everything_then(machine, revision, start, end, limit) if limit else ([], [])
    if not query.takes_the_first:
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


async def _filter_and_sort(
    query: GetRange, keys: list[Key], records: list[Record]
) -> tuple[list[Key], list[Record]]:
    def work() -> tuple[list[Key], list[Record]]:
        pairs = query.matching(zip(keys, records, strict=True))[: query.limit]
        return [key for key, _ in pairs], [found for _, found in pairs]

    # Sorting a million keys takes a second.
    return work() if len(keys) <= KEYS_PER_STEP else await asyncio.to_thread(work)
