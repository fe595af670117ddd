"""Reads a range of any size at one revision, in steps that keep the event loop responsive.

`scan` serves the lists of both APIs, at the current or an earlier revision. Its `Selection` only points to
the keys and records of the state machine. That costs two pointers per key, so a protocol can encode even a
very large selection part by part without holding a copy of the data.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial
from itertools import accumulate
from operator import add
from typing import Final, NamedTuple, TypeVar

import msgspec

from raftkv.backup.tiered.resolver import Resolver, references
from raftkv.kv import record
from raftkv.kv.collector import untracked
from raftkv.kv.glob import Glob
from raftkv.kv.machine import Machine
from raftkv.kv.operations import GetRange
from raftkv.kv.operations.operation import ALL_KEYS
from raftkv.kv.prefixes import prefix_end
from raftkv.kv.record import Key, Record
from raftkv.kv.table import Table, TableView
from raftkv.model import Item
from raftkv.service.reads.past import count_at, table_at
from raftkv.system.clock import Deadline

KEYS_PER_STEP: Final = 1_001  # a page of 1,000 keys, and the key that shows whether more follow
# A page with a glob examines at most this many keys, and bytes of keys.
EXAMINED_KEYS_MAX: Final = 10_000
EXAMINED_BYTES_MAX: Final = 512 << 10
EXAMINED_BYTES_PER_STEP: Final = 8 << 10
POINTER_BYTES: Final = 8
# The placeholder record of a row that represents all keys with a common prefix, like a directory.
FOLDED: Final = b""

Pause = Callable[[], Awaitable[None]]
# Returns each record's position in the order of values.
Rank = Callable[[Sequence[Record]], Awaitable[list[int]]]
T = TypeVar("T")
Fold = Callable[[Key], Key | None]  # returns the prefix that a key is folded into, if any


class ScanQuery(NamedTuple):
    """The rows of `start <= key < end`, in key order or `descending`, at `revision` or the current one.

    An `end` or a `bytes_max` of None is no limit. A scan stops after `limit` rows, or after the row that
    reaches `bytes_max`. Keys that `fold` maps to the same prefix become one row, which takes one seek however
    many keys it covers.
    """

    start: Key = b""
    end: Key | None = None
    revision: int | None = None
    limit: int = ALL_KEYS
    bytes_max: int | None = None
    fold: Fold | None = None
    descending: bool = False


@dataclass(slots=True)
class Selection:
    """Keys and their records, as they were at `revision`. If a limit ended the scan before the end of its
    range, `following` is where the rest of the range starts, or in descending order, where it ends.

    It is the buffer of one request, which may drop rows from it while it sends them."""

    revision: int
    keys: list[Key]
    records: list[Record]
    following: Key | None = None
    has_references: bool = False  # whether any of its values may be offloaded

    def drop_last(self) -> None:
        del self.keys[-1], self.records[-1]

    def release(self, part: slice) -> None:
        """Blanks rows that are no longer needed. Releasing millions at the end would block the loop."""
        self.keys[part] = self.records[part] = [b""] * (part.stop - part.start)

    @property
    def memory_bytes(self) -> int:
        """The memory that the selection takes in addition to the keys and records that it points to."""
        return 2 * POINTER_BYTES * len(self.keys)

    def sizes(self, part: slice = slice(None), *, keys_only: bool = False) -> Iterator[int]:
        """Returns the size of each key and its record. An offloaded value counts as if it were in memory."""
        sizes: Iterator[int] = map(len, self.keys[part])
        if keys_only:
            return sizes
        records = self.records[part]
        if self.has_references:
            sizes = map(add, sizes, (record.offloaded_bytes(data) if data else 0 for data in records))
        return map(add, sizes, map(len, records))

    def size_bytes(self, part: slice = slice(None)) -> int:
        """Returns the sum of `sizes`."""
        if self.has_references:
            return sum(self.sizes(part))
        return sum(map(len, self.keys[part])) + sum(map(len, self.records[part]))

    async def resolved(self, resolver: Resolver, deadline: Deadline) -> Selection:
        """Returns the selection with its offloaded values fetched. The caller must ensure that they fit into
        memory."""
        if not self.has_references:
            return self
        return replace(self, records=await resolver.records(self.records, deadline))

    def items(self, *, keys_only: bool) -> Iterator[Item]:
        records = map(record.without_value, self.records) if keys_only else self.records
        return map(record.item, self.keys, records)

    def parts(self, bytes_max: int, *, keys_only: bool) -> Iterator[slice]:
        """Cuts the selection into runs of at most `KEYS_PER_STEP` keys. A run ends with the key that brings
        it to `bytes_max`."""
        for first in range(0, len(self.keys), KEYS_PER_STEP):
            step = slice(first, min(first + KEYS_PER_STEP, len(self.keys)))
            # Keys without values usually fit into one run, and a sum is cheaper than the running totals.
            if keys_only and sum(self.sizes(step, keys_only=True)) <= bytes_max:
                yield step
                continue
            sizes = self.sizes(step, keys_only=keys_only)
            offsets = list(accumulate(sizes, initial=0))
            at, count = 0, len(offsets) - 1
            while at < count:
                end = min(bisect_left(offsets, offsets[at] + bytes_max, at + 1), count)
                yield slice(first + at, first + end)
                at = end


async def scan(machine: Callable[[], Machine], query: ScanQuery, pause: Pause) -> Selection:
    """Reads the query's rows. `machine()` returns the node's current state machine, and `pause` is awaited
    between two steps. Writes that are applied meanwhile do not show in the result.

    With a `revision`, raises Compacted, BadRequest if it is in the future, and NotReady.
    """
    start, end, revision, descending = query.start, query.end, query.revision, query.descending
    if revision is None:
        revision, table = machine().revision, machine().items
    else:
        rows = query.limit + 1  # One more row shows whether the range continues.
        table = await table_at(machine, revision, start, end, rows, query.fold, descending=descending)
    # A table without `extra_bytes` has no offloaded values.
    selection = Selection(revision, keys=[], records=[], has_references=table.extra_bytes is not None)
    view = _BackwardView(table, start, end) if descending else table.view(start, end)
    with closing(view):
        await _fill(selection, view, query, pause)
    return selection


async def _fill(
    selection: Selection, view: TableView | _BackwardView, query: ScanQuery, pause: Pause
) -> None:
    """Adds the view's rows until it is exhausted, or a limit is reached."""
    rows_left, bytes_left = query.limit, query.bytes_max
    following = query.end if query.descending else query.start
    while not view.is_over and rows_left > 0 and (bytes_left is None or bytes_left > 0):
        if selection.keys:
            # `untracked` keeps Python's garbage collector from walking through a long selection.
            selection.keys, selection.records = untracked(selection.keys), untracked(selection.records)
            if isinstance(view, _BackwardView):
                view.isolate()
            await pause()
        keys, records, following = _read_step(view, query, rows_left, bytes_left)
        selection.keys += keys
        selection.records += records
        rows_left -= len(keys)
        if bytes_left is not None and rows_left > 0 and not view.is_over:
            bytes_left -= selection.size_bytes(slice(-len(keys), None))
    further_keys, _ = ((), ()) if view.is_over else view.read(1)
    selection.following = following if further_keys else None


def _read_step(
    view: TableView | _BackwardView, query: ScanQuery, rows_max: int, bytes_max: int | None
) -> tuple[list[Key], list[Record], Key | None]:
    """Returns the next rows, and `Selection.following` for a scan that ends with them. There are no rows only
    if the view is exhausted."""
    fold = query.fold
    count = KEYS_PER_STEP if fold is None else 1  # Any key may be folded, which skips those after it.
    keys, records = view.read(min(count, rows_max), bytes_max)
    if not keys:
        return keys, records, None
    prefix = None if fold is None else fold(keys[0])
    following = _beyond(keys[-1], prefix, descending=query.descending)
    if prefix is None:
        return keys, records, following
    view.skip_to(following)
    return [prefix], [FOLDED], following


def _beyond(key: Key, prefix: Key | None, *, descending: bool) -> Key | None:
    """Returns `Selection.following` for a scan that has read `key`, and all keys folded into `prefix`."""
    if descending:
        return key if prefix is None else prefix
    return key + b"\0" if prefix is None else prefix_end(prefix)


class _BackwardView:
    """Like a `TableView`, but reads from the highest key down. Before the table can change, call `isolate`,
    which copies it. Most lists take one step, and so need no copy."""

    def __init__(self, table: Table, start: Key, end: Key | None) -> None:
        self.is_over = False
        self._table = table
        self._is_copy = False
        self._start = start
        self._end = end

    def isolate(self) -> None:
        if not self._is_copy:
            original, self._table, self._is_copy = self._table, Table(), True
            self._table.copy_from(original)

    def read(self, count: int, bytes_max: int | None = None) -> tuple[list[Key], list[Record]]:
        keys, records = self._table.read_backward(self._start, self._end, count, bytes_max)
        if keys:
            self._end = keys[-1]
        self.is_over = not keys or (bytes_max is None and len(keys) < count)
        return keys, records

    def skip_to(self, key: Key | None) -> None:
        self._end = key

    def close(self) -> None:
        self.is_over = True


async def select_matches(
    examined: Selection,
    glob: Glob,
    *,
    pause: Pause,
    limit: int,
    bytes_max: int,
    fold: Fold | None,
    descending: bool,
) -> Selection:
    """Returns the rows of a scan that match the glob, with the limits and the `fold` of a `ScanQuery`. It
    also stops after `EXAMINED_BYTES_MAX` of keys, so it may have no rows although more follow."""
    page = replace(examined, keys=[], records=[], following=None)
    folded: Key | None = None  # the prefix of the last row, while the keys still have it
    examined_bytes = paused_at = 0
    for number, (key, data) in enumerate(zip(examined.keys, examined.records, strict=True), 1):
        examined_bytes += len(key)
        if folded is None or not key.startswith(folded):
            folded = None
            if glob.matches(key):
                folded = None if fold is None else fold(key)
                page.keys.append(key if folded is None else folded)
                page.records.append(data if folded is None else FOLDED)
                bytes_max -= page.size_bytes(slice(-1, None))
        is_last = number == len(examined.keys)
        if is_last and examined.following is None:
            break
        if is_last or len(page.keys) == limit or bytes_max <= 0 or examined_bytes >= EXAMINED_BYTES_MAX:
            page.following = _beyond(key, folded, descending=descending)
            break
        if examined_bytes - paused_at >= EXAMINED_BYTES_PER_STEP:
            paused_at = examined_bytes
            await pause()
    return page


async def select(
    machine: Callable[[], Machine], query: GetRange, revision: int | None, pause: Pause, rank: Rank
) -> tuple[Selection, int]:
    """Like `scan`, with the order and the filters of `query`, whose `bytes_max` is ignored. Also returns the
    number of keys in the whole range, whatever the limit and the filters.

    `rank` orders the records by value, if some of their values are in the backup store.
    """
    start, end = query.start, query.end
    if revision is None or revision == machine().revision:
        revision, count = None, machine().items.count_within(start, end)
    else:
        count = await count_at(machine, revision, start, end)
    if not query.limit:  # Only the count was requested.
        return Selection(revision or machine().revision, keys=[], records=[]), count
    if query.takes_first_keys:
        return await scan(machine, ScanQuery(start, end, revision, query.limit), pause), count
    if revision is None:
        revision, table = machine().revision, machine().items
    else:
        table = await table_at(machine, revision, start, end, ALL_KEYS)
    has_references = table.extra_bytes is not None
    keys, records = await _filter_and_sort(query, table, rank)
    return Selection(revision, untracked(keys), untracked(records), has_references=has_references), count


def copy_of_items(machine: Machine) -> Machine:
    """Returns a machine for another thread that has the same items and claims, but no history or leases."""
    copy = Machine()
    copy.revision = machine.revision
    copy.open_history.raise_level(machine.level, log_time_ms=0)
    copy.items.copy_from(machine.items)
    copy.claims.copy_from(machine.claims)
    return copy


async def _filter_and_sort(query: GetRange, items: Table, rank: Rank) -> tuple[list[Key], list[Record]]:
    """Reads the items as they are now: a short range immediately, and a long one from a copy."""
    is_short = items.count_within(query.start, query.end) <= KEYS_PER_STEP
    table = items
    if not is_short:
        table = Table()
        table.copy_from(items)

    async def run(work: Callable[[], T]) -> T:
        """Keeps a long range off the loop: sorting a million keys takes a second."""
        return work() if is_short else await asyncio.to_thread(work)

    matching = await run(partial(query.matching, table.blocks(query.start, query.end)))

    def has_offloaded_match() -> bool:
        return any(references(list(block.values())) for block in matching)

    may_order_offloaded = query.order == "value" and table.extra_bytes is not None
    if not (may_order_offloaded and await run(has_offloaded_match)):
        return await run(partial(query.sorting.first, matching))
    # `rank` has to read offloaded values from the backup store to order them. So all matches are collected
    # and ranked first, and the limit is applied afterwards.
    by_key = msgspec.structs.replace(query, order="key", descending=False, limit=ALL_KEYS)
    keys, records = await run(partial(by_key.sorting.first, matching))
    return await run(partial(query.sorting.ranked, keys, records, await rank(records)))
