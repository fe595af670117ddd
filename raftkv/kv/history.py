"""The store's recent changes, in order, for watches, reads at a past revision and `/v1/history`.

A change is `(revision, key, old record, new record)`. It shares its records with the table of items, and
keeps alive what was replaced or deleted. Changes are stored by column, in segments (`segment.py`).

`floor` is the oldest revision that can be read: the state at it, and every change after it, are here. The
`Window` is bounded by count, bytes and log time, which are the same on every replica. When it is full, a 64th
of it is dropped at once, in whole revisions. So the history depends only on the log, and not on whether a
node replayed it or loaded a snapshot.

etcd's clients expect the history to last until they compact it. Once one of them has written or watched, a
second, much larger window takes the place of the first (`lasts`).

A single large write can overflow the whole window. Its changes then leave the history at once, but this node
holds on to them for a moment (`overflow`), so that watchers that were up to date still get them.

No history is kept until a log entry enables it (`begin`), for the sake of older releases: see
`raft/protocol.py`.

`bounds.py` has what is stored beside the changes, `eviction.py` decides which changes leave, and
`history_pages.py` puts them into a snapshot.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, repeat
from typing import Final, NamedTuple

from raftkv.kv.bounds import Bounds, ClockMark, Window
from raftkv.kv.changes import Changed, Changes, DeletedRun
from raftkv.kv.eviction import last_evicted
from raftkv.kv.record import Key, Record
from raftkv.kv.segment import Segment

EXPIRED: Final = b"x"  # in place of a change's new record, if the key's lease ended

# A segment is sealed when it reaches either limit. Readers take one segment in each step.
SEGMENT_CHANGES: Final = 1_024
SEGMENT_BYTES: Final = 1 << 20
SEGMENTS_FREED_AT_ONCE: Final = 8  # That takes about 2 ms.
_SEGMENTS_FREED_PER_SEAL: Final = 2  # A replay has no ticks, and must still free more than it adds.
_ABOVE_ALL_REVISIONS: Final = 1 << 64


class Change(NamedTuple):
    """`old` is None for a new key. For a removed one, `new` is DELETED or EXPIRED (`changes.is_gone`)."""

    revision: int
    key: Key
    old: Record | None
    new: Record


@dataclass(frozen=True, slots=True)
class Overflow:
    """Changes that left the history before this node's watchers had heard of all of them."""

    floor: int  # It has the changes after this revision, up to the history's own floor.
    segments: list[Segment]  # oldest first; never empty

    def copy(self) -> Overflow:
        return Overflow(self.floor, self.segments.copy())


class History(Bounds):
    """The changes after `floor`, oldest first.

    The machine appends changes to `new`, and `settle` moves them into the history at the end of each log
    entry. Read the changes only between entries. Commands may use `begin` and the methods of `Bounds` within
    one. A history belongs to the thread of its machine, so it has no lock.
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
        self.announced: int | None = None  # Watchers know of this revision. With None, no overflow is kept.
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
        self.set_window(window, revision)
        # A mark that dates no change is replaced, so that elections in an idle cluster add none.
        is_last_unused = len(self.clock) > 0 and not self._has_change_since(self.clock[-1].log_time_ms)
        self.add_clock_mark(ClockMark(log_time_ms, time_ms), replaces_last=is_last_unused)

    def _has_change_since(self, log_time_ms: int) -> bool:
        for segment in reversed(self._segments):
            if segment.times:
                return segment.times[-1] >= log_time_ms
        return False

    def settle(self, log_time_ms: int) -> None:
        """Ends a log entry: adds its changes, and drops those that have left the window."""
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
            evicted = last_evicted(self._segments, self.window, self._count, self._bytes, log_time_ms)
            if evicted is not None and evicted > self.floor:
                self.raise_floor(evicted)
        if self._dropped_to < self.floor:
            self._drop_to(self.floor)
            self.free_some()

    def note_announced(self, revision: int) -> None:
        """Notes that this node's watchers have heard of `revision`, so only later changes can overflow."""
        self.announced = revision

    def note_snapshot_begun(self) -> None:
        self.unsaved_writes = 0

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
        for piece in self.new.pieces():
            if not isinstance(piece, DeletedRun):
                self._absorb(piece, log_time_ms)
            elif len(piece.keys) < SEGMENT_CHANGES // 2:  # Many small segments would slow readers down.
                self._absorb(list(piece.changes()), log_time_ms)
            else:
                self._seal_tail()
                segment = Segment.of_run(piece, log_time_ms)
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
        # An earlier overflow is continued only if the watchers have yet to hear of it.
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
        """Completes a copy of the other's table. Sealed segments are shared, since they never change."""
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
