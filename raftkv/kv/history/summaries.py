"""Remembers the keys of compacted ("dropped") changes, so that a watch of other keys can continue.

All clients share one revision history of limited size, and one of them can fill it in a second. But a watch
of other keys does not need those changes. It only needs proof that none of them was in its range.

The prefixes with a quota divide the keyspace into *intervals*; without quotas, there is only one. Each
interval has a *summary*: the last few keys whose changes were dropped, with the revision of the latest one.
When a key no longer fits, the summary's *floor* rises: the revision after which it is complete. Repeated
changes to one key therefore take one slot, and changes to many keys affect only their own interval.

    "trace:" | the interval's lowest key   -> msgpack of its `Summary`

The rows are stored with the history's other metadata (`bounds.py`). They depend only on the log, but are not
part of the state hash that replicas compare.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate
from typing import Final, NamedTuple

import msgspec

from raftkv.kv.history.changes import DeletedRun
from raftkv.kv.prefixes import prefix_end
from raftkv.kv.record import Key
from raftkv.kv.table import Table

INTERVAL_KEYS_MAX: Final = 256
# This total is divided among the intervals, which bounds the memory and the work of one compaction.
ALL_KEYS_MAX: Final = 4_096
BYTES_PER_KEY: Final = 256  # A summary holds fewer keys if they are longer than this on average.

_ROW: Final = b"trace:"  # Snapshots contain this prefix, so it cannot be renamed.


class Summary(NamedTuple):
    """`latest` has every key of the interval with a dropped change after the revision `floor`."""

    floor: int
    latest: dict[Key, int]


class Dropped(NamedTuple):
    """Consecutive changes, oldest first. There is at least one."""

    keys: Sequence[Key]
    revisions: Sequence[int]


class Summaries:
    """The summaries of all intervals, or of none until the first changes are dropped."""

    __slots__ = ("_starts", "_summaries", "_table")

    def __init__(self, table: Table) -> None:
        """Decodes the table's rows. Raises MsgspecError."""
        names, rows, _ = table.read(_ROW, prefix_end(_ROW), table.count)
        self._table = table
        # Each interval's lowest key, ascending from b"".
        self._starts = [name.removeprefix(_ROW) for name in names]
        self._summaries = [msgspec.msgpack.decode(row, type=Summary) for row in rows]

    def last_within(self, start: Key, end: Key | None) -> int | None:
        """Returns a revision after which no change in [start, end) was dropped, or None without summaries."""
        if not self._starts:
            return None
        floor, latest = self._within(start, end)
        return max([floor, *latest.values()])

    def add(self, newest_first: Iterable[Dropped | DeletedRun], after: int, intervals: Sequence[Key]) -> None:
        """Notes the changes that are dropped next, which follow the revision `after`. `intervals` has the
        lowest key of each interval."""
        if self._starts != intervals:
            self._cut(intervals, after)
        keys_max = max(1, min(INTERVAL_KEYS_MAX, ALL_KEYS_MAX // len(intervals)))
        found: defaultdict[int, dict[Key, int]] = defaultdict(dict)
        overfull: set[int] = set()  # the intervals whose summary is full, so older changes can be skipped
        for dropped in newest_first:
            for interval, latest in self._by_interval(dropped, keys_max, overfull):
                found[interval] = latest | found[interval]
                if len(found[interval]) > keys_max:
                    overfull.add(interval)
            if len(overfull) == len(intervals):
                break
        for interval, latest in found.items():
            floor, older = self._summaries[interval]
            self._store(
                interval, _trimmed(floor, latest if interval in overfull else older | latest, keys_max)
            )

    def clear(self) -> None:
        for start in self._starts:
            self._table.delete(_ROW + start)
        self._starts, self._summaries = [], []

    def _by_interval(
        self, dropped: Dropped | DeletedRun, keys_max: int, skipped: set[int]
    ) -> Iterator[tuple[int, dict[Key, int]]]:
        """Yields each interval's keys with their last revisions, or at least the newest `keys_max + 1`.

        Every write passes through here once. So changes within one interval need no loop in Python, and the
        keys of a large deleted range are not even read."""
        starts = self._starts
        if isinstance(dropped, DeletedRun):
            if skipped.issuperset(self._intervals_of(dropped.start, dropped.end)):
                return
            dropped = Dropped(dropped.keys, [dropped.revision] * dropped.count)
        keys, revisions = dropped
        intervals = self._intervals_of(min(keys), max(keys) + b"\0") if len(starts) > 1 else range(1)
        if len(intervals) > 1:
            found: defaultdict[int, dict[Key, int]] = defaultdict(dict)
            for key, revision in zip(keys, revisions, strict=True):
                found[bisect_right(starts, key) - 1][key] = revision
            yield from (pair for pair in found.items() if pair[0] not in skipped)
        elif intervals[0] not in skipped:
            newest = dict(zip(keys[-keys_max - 1 :], revisions[-keys_max - 1 :], strict=True))
            yield intervals[0], newest if len(newest) > keys_max else dict(zip(keys, revisions, strict=True))

    def _intervals_of(self, start: Key, end: Key | None) -> range:
        starts = self._starts
        return range(
            bisect_right(starts, start) - 1, len(starts) if end is None else bisect_left(starts, end)
        )

    def _within(self, start: Key, end: Key | None) -> Summary:
        summaries = [self._summaries[interval] for interval in self._intervals_of(start, end)]
        latest = {
            key: revision
            for summary in summaries
            for key, revision in summary.latest.items()
            if start <= key and (end is None or key < end)
        }
        return Summary(max((summary.floor for summary in summaries), default=0), latest)

    def _cut(self, starts: Sequence[Key], floor: int) -> None:
        """Changes the intervals, after quotas were added or removed. The first summaries begin at `floor`."""
        if self._starts:
            summaries = list(map(self._within, starts, [*starts[1:], None]))
        else:
            summaries = [Summary(floor, {})] * len(starts)
        self.clear()
        self._starts, self._summaries = list(starts), summaries
        for interval, summary in enumerate(summaries):
            self._store(interval, summary)

    def _store(self, interval: int, summary: Summary) -> None:
        self._summaries[interval] = summary
        self._table.set(_ROW + self._starts[interval], msgspec.msgpack.encode(summary))


def _trimmed(floor: int, latest: dict[Key, int], keys_max: int) -> Summary:
    """Raises the floor until the keys above it fit."""
    keys = sorted(latest, key=latest.__getitem__, reverse=True)
    fitting = bisect_right(list(accumulate(map(len, keys[:keys_max]))), keys_max * BYTES_PER_KEY)
    if fitting < len(keys):
        floor = max(floor, latest[keys[fitting]])
    # In order of the keys, so that a row is the same however the changes were split into segments.
    return Summary(floor, {key: last for key in sorted(keys[:fitting]) if (last := latest[key]) > floor})
