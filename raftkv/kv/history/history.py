"""Holds the recent changes, and decides which of them are compacted.

A change is `(revision, key, old record, new record)`. It shares its records with the table of items, and
keeps alive what was replaced or deleted. Changes are stored by column, in *segments* of consecutive changes.

The *floor* is the oldest revision that can be read: the state at it, and every change after it, are here. The
`Window` is bounded by count, bytes and log time, which are the same on every replica. When it is full, its
oldest 64th is compacted ("dropped") in one step, in whole revisions. So the history depends only on the log,
and not on whether a node replayed it or loaded a snapshot.

etcd clients expect the history to last until they compact it. Once one of them has written or watched, a
second, much larger window, the *lasting* one, takes the place of the first (`lasts`).

A single large write can overflow the whole window. Its changes are then compacted immediately, but this node
retains them briefly (`overflow`), so that watchers that were up to date still receive them.

`summaries.py` records the keys of dropped changes, so that a reader of other keys can continue from below the
floor.

No history is kept until a log entry enables it (`begin`), because all replicas must start at the same entry.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from itertools import accumulate, chain, repeat
from typing import Final, NamedTuple

from raftkv.kv.collector import Releaser, untracked
from raftkv.kv.history.bounds import Bounds, ClockMark, Window
from raftkv.kv.history.changes import DELETED, Changed, Changes, DeletedRun, is_gone
from raftkv.kv.history.summaries import Dropped
from raftkv.kv.record import Key, LazyColumn, Record

EXPIRED: Final = b"x"  # in place of a change's new record, if the key's lease ended

# A segment is sealed when it reaches either limit. Readers take one segment in each step.
SEGMENT_CHANGES: Final = 1_024
SEGMENT_BYTES: Final = 1 << 20
SEGMENTS_FREED_AT_ONCE: Final = 8  # Freeing this many takes about 2 ms.
# No timer frees segments while a log is replayed, so each new segment frees more than one old one.
_SEGMENTS_FREED_PER_SEAL: Final = 2
_ABOVE_ALL_REVISIONS: Final = 1 << 64

OVERHEAD_BYTES: Final = 100  # per change, in addition to its key and records

_SLACK: Final = 64  # A full window drops a 64th more than it must, so that most entries drop nothing.


class Change(NamedTuple):
    """`old` is None for a new key. For a removed one, `new` is DELETED or EXPIRED (`changes.is_gone`)."""

    revision: int
    key: Key
    old: Record | None
    new: Record


@dataclass(frozen=True, slots=True)
class Overflow:
    """Changes that were compacted before this node's watchers had been notified of all of them."""

    floor: int  # It has the changes after this revision, up to the history's own floor.
    segments: list[Segment]  # oldest first; never empty

    def copy(self) -> Overflow:
        return Overflow(self.floor, self.segments.copy())


class History(Bounds):
    """The changes after `floor`, oldest first.

    The machine appends changes to `new`, and `settle` moves them into the history at the end of each log
    entry. Read the changes only between entries. Commands may use `begin` and the methods of `Bounds` within
    one.
    """

    __slots__ = (
        "_bytes",
        "_count",
        "_dropped",
        "_dropped_to",
        "_segments",
        "announced",
        "new",
        "overflow",
        "unsaved_writes",
    )

    def __init__(self, hash_input: list[bytes]) -> None:
        """`hash_input` is the list that feeds the state hash."""
        super().__init__(hash_input)
        self.new = Changes()  # those of the entry that is being applied
        # Oldest first. The last segment, the tail, takes new changes. All others are sealed and not empty.
        self._segments: list[Segment] = [_empty_segment()]
        # The changes up to this revision have left `_segments`. It equals `floor` between entries. A
        # compaction raises only `floor`, and `settle` then catches up.
        self._dropped_to = 0
        self._count = 0  # this and `_bytes` are sums over `_segments`
        self._bytes = 0

        # The rest is local to this node, and not part of the replicated state.
        # The last revision that watchers were notified of. If it is None, no overflow is kept.
        self.announced: int | None = None
        self.overflow: Overflow | None = None
        self.unsaved_writes = 0  # the single keys that changed since a snapshot was last loaded or begun
        self._dropped: list[Segment] = []  # no longer needed, but not freed yet

    @property
    def count(self) -> int:
        return self._count

    @property
    def bytes_kept(self) -> int:
        """An upper bound on the history's size. A record shared by two changes counts twice, because it stays
        when one of them is removed.
        """
        return self._bytes

    def begin(self, revision: int, window: Window, log_time_ms: int, time_ms: int) -> None:
        """Starts recording after `revision`. A later call updates the window and the leader's clock."""
        if self.window is None:  # Earlier changes were never recorded, so the summaries must not cover them.
            self._dropped_to = revision
        self.set_window(window, revision)
        # The last clock mark is replaced if no key has changed since it was added. Otherwise, elections in an
        # idle cluster would accumulate marks.
        is_last_unused = len(self.clock) > 0 and not self._has_change_since(self.clock[-1].log_time_ms)
        self.add_clock_mark(ClockMark(log_time_ms, time_ms), replaces_last=is_last_unused)

    def _has_change_since(self, log_time_ms: int) -> bool:
        for segment in reversed(self._segments):
            if segment.times:
                return segment.times[-1] >= log_time_ms
        return False

    def settle(self, log_time_ms: int, intervals: Sequence[Key]) -> None:
        """Ends a log entry: adds its changes, and drops those that have left the window. Dropped changes are
        summarized for each of the key `intervals`."""
        singles = self.new.singles
        self.unsaved_writes += len(singles)
        if self.new.runs:
            self._absorb_runs(log_time_ms)
        elif len(singles) == 1:  # as in every entry of a lone writer
            self._absorb_one(singles[0], log_time_ms)
        else:
            self._absorb(singles, log_time_ms)
        singles.clear()
        if self.window is not None:
            evicted = _last_evicted(self._segments, self.window, self._count, self._bytes, log_time_ms)
            if evicted is not None and evicted > self.floor:
                self.raise_floor(evicted)
        self._drop_compacted(intervals)

    def give_up(self, revision: int, intervals: Sequence[Key]) -> None:
        """Compacts everything up to the current `revision` on this node alone, and leaves the state hash as
        it is. Call it between entries, and only on a state that a snapshot is about to replace."""
        if self.window is not None:
            self._store_floor(revision)
            self._drop_compacted(intervals)

    def _drop_compacted(self, intervals: Sequence[Key]) -> None:
        if self._dropped_to < self.floor:
            if self.isolates:
                self._summarize(intervals)
            self._drop_to(self.floor)
            self.free_some()

    def _summarize(self, intervals: Sequence[Key]) -> None:
        if self.compacted_to >= self.floor:  # Nobody may continue from before a client's compaction.
            self._summaries.clear()
            return
        segments = _up_to(self._segments, self.floor)
        if not segments:  # The floor has risen without a change to a key.
            return
        dropped = (
            each.run if isinstance(each, RunSegment) else Dropped(each.keys, each.revisions)
            for each in reversed(segments)
        )
        self._summaries.add(dropped, self._dropped_to, intervals)

    def note_announced(self, revision: int) -> None:
        """Notes that this node's watchers were notified of `revision`, so only later changes can overflow."""
        self.announced = revision

    def note_snapshot_begun(self) -> None:
        self.unsaved_writes = 0

    @property
    def has_changes_to_free(self) -> bool:
        return bool(self._dropped)

    def free_some(self) -> None:
        """Frees a part of the changes that were dropped. Millions at once would block the loop."""
        del self._dropped[-SEGMENTS_FREED_AT_ONCE:]

    def _absorb_one(self, change: Changed, log_time_ms: int) -> None:
        """Like `_absorb`, without the cost of turning rows into columns."""
        tail = self._segments[-1]
        self._count += 1
        self._bytes += tail.add(change, log_time_ms)
        if len(tail.keys) >= SEGMENT_CHANGES or tail.bytes >= SEGMENT_BYTES:
            self._seal_tail()

    def _absorb(self, changes: list[Changed], log_time_ms: int) -> None:
        """Adds the changes. A large revision is spread over segments, since readers take one in each step."""
        for at in range(0, len(changes), SEGMENT_CHANGES):
            revisions, keys, olds, news = zip(*changes[at : at + SEGMENT_CHANGES], strict=True)
            self.append(revisions, repeat(log_time_ms, len(keys)), keys, olds, news)

    def _absorb_runs(self, log_time_ms: int) -> None:
        """Adds the changes of an entry that has deleted a range. A long run becomes a segment as it is."""
        releasers: defaultdict[int, Releaser] = defaultdict(Releaser)  # A revision is dropped as a whole.

        @cache  # Runs of equal length share these columns, which would take 24 bytes for each key.
        def constants(revision: int, count: int) -> tuple[array[int], array[int], Sequence[Record]]:
            return (
                array("Q", [revision]) * count,
                array("Q", [log_time_ms]) * count,
                untracked((DELETED,) * count),
            )

        for piece in self.new.pieces():
            if not isinstance(piece, DeletedRun):
                self._absorb(piece, log_time_ms)
            elif piece.count < SEGMENT_CHANGES // 2:  # Many small segments would slow readers down.
                self._absorb(list(piece.changes()), log_time_ms)
            else:
                self._seal_tail()
                segment = RunSegment(
                    piece, releasers[piece.revision], *constants(piece.revision, piece.count)
                )
                self._segments.insert(-1, segment)
                self._count += len(segment.keys)
                self._bytes += segment.bytes
        self.new.runs.clear()

    def append(
        self,
        revisions: Iterable[int],
        times: Iterable[int],
        keys: Sequence[Key],
        olds: Sequence[Record | None],
        news: Sequence[Record],
    ) -> None:
        """Adds changes without applying the window, as loading a snapshot must."""
        tail = self._segments[-1]
        self._count += len(keys)
        self._bytes += tail.extend(revisions, times, keys, olds, news)
        if len(tail.keys) >= SEGMENT_CHANGES or tail.bytes >= SEGMENT_BYTES:
            self._seal_tail()

    def _seal_tail(self) -> None:
        """Starts a new tail, unless the current one is empty."""
        if self._segments[-1].keys:
            self._segments[-1].seal()
            self._segments.append(_empty_segment())
        del self._dropped[-_SEGMENTS_FREED_PER_SEAL:]

    def _drop_to(self, floor: int) -> None:
        """Drops the changes up to `floor`: first whole segments, and then the beginning of the next one."""
        self._note_overflow(floor)
        self._dropped_to = floor
        segments = self._segments
        whole = bisect_right(segments, floor, hi=len(segments) - 1, key=_last_revision)
        for segment in segments[:whole]:
            self._count -= len(segment.keys)
            self._bytes -= segment.bytes
        self._dropped += segments[:whole]
        del segments[:whole]
        first = segments[0]
        end = bisect_right(first.revisions, floor)
        rest = segments[0] = first.without_first(end)
        self._count -= end
        self._bytes -= first.bytes - rest.bytes
        if rest.times:
            self.forget_clock_before(rest.times[0])

    def _note_overflow(self, floor: int) -> None:
        """Retains the changes about to be dropped, if watchers have not been notified of some of them."""
        if self.announced is None or floor <= self.announced:
            self.drop_overflow()
            return
        # An earlier overflow is continued only if watchers have not been notified of it yet.
        if self._dropped_to <= self.announced:
            self.drop_overflow()
        leaving = _up_to(self._segments, floor)
        if self.overflow is not None:
            self.overflow.segments.extend(leaving)
        elif leaving:
            self.overflow = Overflow(floor=self._dropped_to, segments=leaving)

    def drop_overflow(self) -> None:
        if self.overflow is not None:
            self._dropped += self.overflow.segments
            self.overflow = None

    def for_watchers(self, revision: int) -> Iterator[Segment] | None:
        """Like `after`, but includes the overflow. Returns None if some of the changes are gone."""
        if self.was_rolled_back(revision):
            return None
        if revision >= self.floor:
            return self.after(revision)
        if self.overflow is None or revision < self.overflow.floor:
            return None
        return chain(_after(self.overflow.segments, revision), self.after(revision))

    def after(self, revision: int) -> Iterator[Segment]:
        """Returns the changes after `revision`, oldest first. `revision` must not be below the floor. Later
        writes do not affect the result.
        """
        return _after(self._segments, revision)

    def middle_revision(self) -> int:
        """Returns a revision whose compaction drops roughly half of the history, which must not be empty."""
        segments = [segment for segment in self._segments if segment.revisions]
        middle = segments[(len(segments) - 1) // 2]
        if len(segments) > 1:
            return middle.revisions[-1]
        return middle.revisions[len(middle.revisions) // 2]

    def load_bounds(self) -> None:
        super().load_bounds()
        self._dropped_to = self.floor

    def copy_changes(self, other: History) -> None:
        """Copies the changes of `other`, whose `table` must have been copied already. Sealed segments are
        shared, since they never change.
        """
        self.load_bounds()
        self._segments = [*other._segments[:-1], other._segments[-1].without_first(0)]
        self._dropped_to = other._dropped_to
        self._count = other._count
        self._bytes = other._bytes
        self.announced, self.unsaved_writes = other.announced, other.unsaved_writes
        self.overflow = None if other.overflow is None else other.overflow.copy()

    def clear(self) -> None:
        """Frees everything, in steps so that other threads can run in between."""
        self.drop_overflow()
        self._dropped += self._segments
        self._segments = [_empty_segment()]
        while self._dropped:
            self.free_some()
        self._count = self._bytes = 0


class Segment:
    """Consecutive changes, stored by column, with an index of their keys.

        revisions  57      58      58      59
        times      8120    8121    8121    8121       log time, in ms
        keys       a       b       a       b
        olds       None    None    r57     r58        the record before; None: the key was absent
        news       r57     r58     r58     DELETED    the record after; DELETED or EXPIRED: the key is gone

    In columns, a change takes five words of memory, and no object of its own. The changes are in order of
    revision, but readers ask for a range of keys. So a segment that is sealed, and thus final, sorts its keys
    when it is first searched. Writes never pay for that index.

    Only the last segment of a history ever changes; others are replaced.
    """

    __slots__ = (
        "_growth",
        "_order",
        "_sorted_keys",
        "bytes",
        "keys",
        "lacks_index",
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
        self.bytes = 0  # the `_size_of` its changes; not counted in the `part` that a reader gets
        # The index of a sealed segment. The first reader that needs a part of it builds that part.
        self.lacks_index = False  # the next search has to sort all keys first
        self._sorted_keys: Sequence[Key] | None = None
        self._order: Sequence[int] = ()  # the position of each of the sorted keys
        self._growth: Sequence[int] = ()  # at n, the `growth` from the first n changes in that order

    def add(self, change: Changed, log_time_ms: int) -> int:
        """Appends one change to a segment that is not sealed. Returns its `_size_of`."""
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
        size = _size_of(keys, olds, news)
        self.bytes += size
        return size

    def seal(self) -> None:
        """Makes the segment final."""
        self.keys = untracked(tuple(self.keys))
        self.olds = untracked(tuple(self.olds))
        self.news = untracked(tuple(self.news))
        self.sealed = self.lacks_index = True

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
        self.lacks_index = False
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
        rest.bytes = self.bytes - _size_of(self.keys[:count], self.olds[:count], self.news[:count])
        if self.sealed:
            rest.seal()
        return rest


class RunSegment(Segment):
    """A sealed segment for a part of a deleted range. Its keys ascend, so they are their own index. They are
    sorted lazily, and not at all for a reader whose range includes all of them or none.

    A slow reader may be the last to hold millions of deleted keys, so the `releaser` frees them in small
    steps on another thread.
    """

    __slots__ = ("_releaser", "run")

    def __init__(
        self,
        run: DeletedRun,
        releaser: Releaser,
        revisions: array[int],
        times: array[int],
        news: Sequence[Record],
    ) -> None:
        keys, olds = LazyColumn(run.count, lambda: run.keys), LazyColumn(run.count, lambda: run.olds)
        super().__init__(revisions, times, keys, olds, news)
        self.run = run
        self.bytes = run.bytes + OVERHEAD_BYTES * run.count
        self.sealed = True
        self._order = range(run.count)
        self._releaser = releaser
        releaser.add(run, run.count)

    def may_have(self, start: Key, end: Key | None) -> bool:
        first, stop = self._span(start, end)
        return first < stop

    def growth(self, start: Key, end: Key | None) -> int:
        first, stop = self._span(start, end)
        return first - stop

    def _span(self, start: Key, end: Key | None) -> tuple[int, int]:
        if not self.run.overlaps(start, end):
            return 0, 0
        if self.run.lies_within(start, end):
            return 0, self.run.count
        return super()._span(start, end)

    def _sort(self) -> Sequence[Key]:
        return self.run.keys


def _size_of(keys: Sequence[Key], olds: Sequence[Record | None], news: Sequence[Record]) -> int:
    """Returns what the changes count towards the history's window. All releases must agree on this, because
    it decides when the floor rises."""
    records = sum(map(len, filter(None, olds))) + sum(map(len, news))
    return sum(map(len, keys)) + records + OVERHEAD_BYTES * len(keys)


def _last_evicted(
    segments: Sequence[Segment], window: Window, count: int, size: int, log_time_ms: int
) -> int | None:
    """Returns the revision up to which changes must be dropped, or None if all fit the window.

    `segments` are oldest first. Together they have `count` changes of `size` bytes.

    The floor is replicated, and enters the state hash. So the result may depend only on the changes, and not
    on where their segments end, which differs between nodes.
    """
    first = segments[0]
    if not first.times:  # The history is empty.
        return None
    excess_changes = count - window.changes
    excess_bytes = size - window.bytes
    oldest_ms = log_time_ms - window.age_ms
    is_too_old = first.times[0] < oldest_ms
    if not is_too_old and excess_changes <= 0 and excess_bytes <= 0:
        return None
    # Only a limit that is exceeded gets the slack.
    keep_since_ms = oldest_ms + window.age_ms // _SLACK if is_too_old else 0
    if excess_changes > 0:
        excess_changes += window.changes // _SLACK
    if excess_bytes > 0:
        excess_bytes += window.bytes // _SLACK
    return _floor_that_drops(segments, excess_changes, excess_bytes, keep_since_ms)


def _floor_that_drops(segments: Sequence[Segment], changes: int, size: int, since_ms: int) -> int | None:
    """Returns the lowest floor that drops at least `changes` changes, `size` bytes, and every change before
    the log time `since_ms`. Returns None if nothing has to go."""
    floor = None
    for segment in segments:
        count = len(segment.keys)
        if segment.sealed and (changes >= count or size >= segment.bytes or segment.times[-1] < since_ms):
            floor = segment.revisions[-1]  # The whole segment goes, so its totals are enough.
            changes -= count
            size -= segment.bytes
            continue
        for revision, time_ms, key, old, new in zip(
            segment.revisions, segment.times, segment.keys, segment.olds, segment.news, strict=True
        ):
            if changes <= 0 and size <= 0 and time_ms >= since_ms:
                return floor
            floor = revision
            changes -= 1
            size -= len(key) + len(old or b"") + len(new) + OVERHEAD_BYTES
    return floor


def _up_to(segments: list[Segment], revision: int) -> list[Segment]:
    """Returns the changes up to and including `revision`. Later writes do not affect the result."""
    earlier = []
    for segment in segments:
        end = bisect_right(segment.revisions, revision)
        if not end:
            break
        entire = segment.sealed and end == len(segment.keys)
        earlier.append(segment if entire else segment.part(0, end))
    return earlier


def _after(segments: list[Segment], revision: int) -> Iterator[Segment]:
    """Returns the changes after `revision`. An unsealed segment is copied, since later writes extend it."""
    later = segments[bisect_right(segments, revision, key=_last_revision) :]
    if not later:
        return iter(())
    begin = bisect_right(later[0].revisions, revision)
    if begin or not later[0].sealed:
        later[0] = later[0].part(begin)
    if len(later) > 1 and not later[-1].sealed:
        later[-1] = later[-1].part(0)
    return (segment for segment in later if segment.keys)


def _empty_segment() -> Segment:
    return Segment(array("Q"), array("Q"), [], [], [])


def _last_revision(segment: Segment) -> int:
    """An empty segment is the last one, so it counts as later than every revision."""
    return segment.revisions[-1] if segment.revisions else _ABOVE_ALL_REVISIONS
