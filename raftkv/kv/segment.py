"""Consecutive changes of the history, stored by column, with an index of their keys.

revisions  57      58      58      59
times      8120    8121    8121    8121            log time, in ms
keys       a       b       a       b
olds       None    None    r57     r58             the record before; None: the key was absent
news       r57     r58     r58     DELETED         the record after; DELETED or EXPIRED: the key is gone

In columns, a change takes five words of memory, and no object of its own. The changes are in order of
revision, but readers ask for a range of keys. So a segment that is sealed, and thus final, sorts its keys
when it is first searched. Writes never pay for that index.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate
from typing import Final

from raftkv.kv.changes import DELETED, Changed, DeletedRun, is_gone
from raftkv.kv.collector import untracked
from raftkv.kv.record import Key, Record

OVERHEAD_BYTES: Final = 100  # per change, in addition to its key and records


class Segment:
    """Parallel columns. Only the last segment of a history ever changes; others are replaced."""

    __slots__ = (
        "_growth",
        "_order",
        "_sorted_keys",
        "bytes",
        "keys",
        "news",
        "olds",
        "revisions",
        "sealed",
        "times",
    )

    def __init__(
        self,
        revisions: array[int],
        times: array[int],
        keys: Sequence[Key],
        olds: Sequence[Record | None],
        news: Sequence[Record],
    ) -> None:
        self.revisions = revisions
        self.times = times
        self.keys = keys  # While the segment grows, these three are lists. `seal` turns them into tuples.
        self.olds = olds
        self.news = news
        self.sealed = False  # it is full, and will not change
        self.bytes = 0  # the `size_of` its changes; not counted in the `part` that a reader gets
        # The index of a sealed segment. The first reader that needs a part of it builds that part.
        self._sorted_keys: Sequence[Key] | None = None
        self._order: Sequence[int] = ()  # the position of each of the sorted keys
        self._growth: Sequence[int] = ()  # at n, the `growth` from the first n changes in that order

    @classmethod
    def of_run(cls, run: DeletedRun, log_time_ms: int) -> Segment:
        """Returns a sealed segment for deleted keys. They ascend, so they are their own index."""
        count = len(run.keys)
        revisions, times = array("Q", [run.revision]) * count, array("Q", [log_time_ms]) * count
        segment = cls(revisions, times, run.keys, run.olds, (DELETED,) * count)
        segment.bytes = run.bytes + OVERHEAD_BYTES * count
        segment.seal()
        segment._sorted_keys, segment._order = segment.keys, range(count)
        return segment

    @property
    def is_run(self) -> bool:
        """Whether it is part of a deleted range, so that its keys ascend."""
        return self._sorted_keys is self.keys

    def add(self, change: Changed, log_time_ms: int) -> int:
        """Appends one change to a segment that is not sealed. Returns its `size_of`."""
        assert isinstance(self.keys, list)
        assert isinstance(self.olds, list)
        assert isinstance(self.news, list)
        revision, key, old, new = change
        self.revisions.append(revision)
        self.times.append(log_time_ms)
        self.keys.append(key)
        self.olds.append(old)
        self.news.append(new)
        size = len(key) + len(old or b"") + len(new) + OVERHEAD_BYTES
        self.bytes += size
        return size

    def extend(
        self,
        revisions: Iterable[int],
        times: Iterable[int],
        keys: Sequence[Key],
        olds: Sequence[Record | None],
        news: Sequence[Record],
    ) -> int:
        """Like `add`, for several changes that are given by column."""
        assert isinstance(self.keys, list)
        assert isinstance(self.olds, list)
        assert isinstance(self.news, list)
        self.revisions.extend(revisions)
        self.times.extend(times)
        self.keys += keys
        self.olds += olds
        self.news += news
        size = size_of(keys, olds, news)
        self.bytes += size
        return size

    def seal(self) -> None:
        """Makes the segment final."""
        self.keys = untracked(tuple(self.keys))
        self.olds = untracked(tuple(self.olds))
        self.news = untracked(tuple(self.news))
        self.sealed = True

    def may_have(self, start: Key, end: Key | None) -> bool:
        """Returns False only if no key in `start <= key < end` changed here. This lets readers of a few keys
        skip most of the history."""
        if not self.sealed:
            return True
        keys = self._sorted_keys or self._sort()
        at = bisect_left(keys, start)
        return at < len(keys) and (end is None or keys[at] < end)

    def within(self, start: Key, end: Key | None) -> Sequence[int]:
        """Returns the positions of the changes with `start <= key < end`, oldest first."""
        if not self.sealed:
            return [at for at, key in enumerate(self.keys) if key >= start and (end is None or key < end)]
        first, stop = self._span(start, end)
        if stop - first == len(self.keys):
            return range(len(self.keys))
        return sorted(self._order[first:stop])

    def growth(self, start: Key, end: Key | None) -> int:
        """Returns how many keys the changes have created in the range, less those that they have removed."""
        if not self.sealed:
            return sum(self._growths(self.within(start, end)))
        first, stop = self._span(start, end)
        if first == stop:
            return 0
        if not self._growth:
            self._growth = array("i", accumulate(self._growths(self._order), initial=0))
        return self._growth[stop] - self._growth[first]

    def _growths(self, positions: Iterable[int]) -> Iterator[int]:
        """Yields by how much each of these changes has altered the number of keys."""
        for at in positions:
            before = 0 if self.olds[at] is None else 1
            after = 0 if is_gone(self.news[at]) else 1
            yield after - before

    def _span(self, start: Key, end: Key | None) -> tuple[int, int]:
        """Returns where the range begins and ends among the sorted keys."""
        keys = self._sorted_keys or self._sort()
        first = bisect_left(keys, start)
        return first, len(keys) if end is None else bisect_left(keys, end, first)

    def _sort(self) -> Sequence[Key]:
        """Builds the index, and returns the sorted keys."""
        key_at = list(self.keys).__getitem__  # A tuple's method is slower.
        self._order = array("I", sorted(range(len(self.keys)), key=key_at))
        self._sorted_keys = untracked(tuple(map(key_at, self._order)))
        return self._sorted_keys

    def part(self, begin: int, end: int | None = None) -> Segment:
        """Returns a copy of the changes from `begin` to `end`."""
        return Segment(
            self.revisions[begin:end],
            self.times[begin:end],
            self.keys[begin:end],
            self.olds[begin:end],
            self.news[begin:end],
        )

    def without_first(self, count: int) -> Segment:
        """Returns a copy of the later changes, which can take this segment's place in a history."""
        rest = self.part(count)
        rest.bytes = self.bytes - size_of(self.keys[:count], self.olds[:count], self.news[:count])
        if self.sealed:
            rest.seal()
        return rest


def size_of(keys: Sequence[Key], olds: Sequence[Record | None], news: Sequence[Record]) -> int:
    """Returns what the changes count towards the history's window. All releases must agree on this, because
    it decides when the floor rises."""
    records = sum(map(len, filter(None, olds))) + sum(map(len, news))
    return sum(map(len, keys)) + records + OVERHEAD_BYTES * len(keys)
