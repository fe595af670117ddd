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

`history_pages.py` puts the changes into a snapshot. The bounds have a table of their own:

    bounds   "floor"  -> u64 little endian
             "window" -> msgpack [changes, bytes, age_ms]
             "clock"  -> msgpack [[log time, Unix time] at the start of each term, oldest first]
             "gaps"   -> msgpack [[last revision before a restore, first one after it], oldest first]
             "cluster" -> id of the cluster that the state belongs to, or "short": see `allow_short_revisions`
             "compacted" -> present if a client has compacted the history up to its first revision
             "level"  -> msgpack [level, log time from which leases count at the earliest]; from level 5 on
             "compaction" -> msgpack [floor, log time] that a client last requested; from level 5 on
             "lasting" -> msgpack [the window for etcd's clients, whether it is in use]; from level 5 on

A restore creates a new cluster from a state that may be older than what clients have seen. Its revisions
therefore jump to a number that grows with the clock, faster than a cluster writes: see `adoption_point`. No
revision or fencing token is reused, and a revision in the gap is recognized as rolled back.
"""

from __future__ import annotations

import struct
from array import array
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, repeat
from typing import Any, Final, NamedTuple

import msgspec

from raftkv.kv.changes import DELETED as DELETED
from raftkv.kv.changes import Changed, Changes, DeletedRun
from raftkv.kv.changes import is_gone as is_gone
from raftkv.kv.record import Key, Record
from raftkv.kv.segment import OVERHEAD_BYTES, size_of
from raftkv.kv.segment import Segment as Segment
from raftkv.kv.table import Table
from raftkv.levels import WITH_LASTING_HISTORY

EXPIRED: Final = b"x"  # its lease ended

SEGMENT_CHANGES: Final = 1_024
SEGMENT_BYTES: Final = 1 << 20
_SLACK: Final = 64
SEGMENTS_FREED_AT_ONCE: Final = 8  # That takes about 2 ms.

_FLOOR, _WINDOW, _CLOCK, _GAPS, _CLUSTER = b"floor", b"window", b"clock", b"gaps", b"cluster"
_COMPACTED, _LEVEL, _COMPACTION, _LASTING = b"compacted", b"level", b"compaction", b"lasting"
_REVISIONS_PER_POINT = 1_000
_SKIPPED_POINTS = 1 << 26  # as many revisions as a month at 25,000 writes per second
LONG_REVISION: Final = 10**14  # Lua's cjson, and so APISIX, rounds numbers from here on
_SHORT: Final = "short"
_EPOCH_MS = 1_767_225_600_000  # the start of 2026
_POINT_MS = 10  # allows for 100,000 revisions per second, and reaches `LONG_REVISION` in 2057
_COMPACTOR_MS = 86_400_000
_U64 = struct.Struct("<Q")
_encode = msgspec.msgpack.Encoder().encode


class Window(NamedTuple):
    """The limits of the history. `age_ms` is in log time."""

    changes: int
    bytes: int
    age_ms: int


class Change(NamedTuple):
    """If the key was removed, `new` is DELETED or EXPIRED; see `is_gone`."""

    revision: int
    key: Key
    old: Record | None
    new: Record


class History:
    """The machine appends changes to `new`, and `settle` moves them into the history at the end of each log
    entry. Use everything else only between entries.
    """

    __slots__ = (
        "_bytes",
        "_changes",
        "_count",
        "_cut",
        "_dropped",
        "_overflow_floor",
        "_segments",
        "_tail_bytes",
        "announced",
        "bounds",
        "clock",
        "floor",
        "gaps",
        "lasts",
        "leases_since_ms",
        "level",
        "new",
        "overflow",
        "unsaved_writes",
        "window",
    )

    def __init__(self, changes: list[bytes]) -> None:
        """`changes` feeds the state hash. It records the removal of old changes, but not `begin`, because a
        restored cluster has another leader but the same state.
        """
        self._changes = changes
        self.bounds = Table()
        self.window: Window | None = None  # None: nothing is kept
        self.lasts = False  # the window for etcd's clients is in use
        self.level = 0  # see `Machine.level`
        self.leases_since_ms = 0  # see `Machine.lease_end_ms`
        self.floor = 0
        self.gaps: tuple[tuple[int, int], ...] = ()
        self.clock: tuple[tuple[int, int], ...] = ()  # (log time, Unix time) when each leader began
        self.new = Changes()
        self._cut = 0  # changes up to this revision are gone; `settle` raises it to `floor`
        self._count = 0
        self._bytes = 0
        self._tail_bytes = 0
        self._segments: list[Segment] = [_open()]
        # The rest is local to this node, and not part of the replicated state.
        self.announced: int | None = None  # watchers have been notified up to this revision
        self.overflow: list[Segment] = []  # the changes after `_overflow_floor`, up to `floor`
        self._overflow_floor = 0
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

    # --- applying the log ----------- --------------------------------------------------------------

    def begin(self, revision: int, window: Window, log_time_ms: int, time_ms: int) -> None:
        """Starts recording after `revision`. A later call updates the window and the leader's clock."""
        if self.window is None:
            self._note_floor(revision)
        self._set_window(window)
        times = self._segments[-1].times or (self._segments[-2].times if len(self._segments) > 1 else ())
        used = self.clock and times and times[-1] >= self.clock[-1][0]
        self.clock = (*(self.clock if used else self.clock[:-1]), (log_time_ms, time_ms))
        self.bounds.set(_CLOCK, _encode(self.clock))

    def _set_window(self, window: Window) -> None:
        if self.window != window:
            self.window = window
            self.bounds.set(_WINDOW, _encode(window))

    def set_lasting(self, window: Window) -> None:
        """Sets the window that applies once `make_lasting` was called."""
        self.bounds.set(_LASTING, _encode((window, self.lasts)))
        if self.lasts:
            self._set_window(window)

    def make_lasting(self) -> None:
        stored = self.bounds.get(_LASTING)
        if stored is not None:
            self.lasts = True
            self.set_lasting(msgspec.msgpack.decode(stored, type=tuple[Window, bool])[0])

    def set_level(self, level: int, leases_since_ms: int) -> None:
        self.level, self.leases_since_ms = level, leases_since_ms
        self.bounds.set(_LEVEL, _encode((level, leases_since_ms)))

    @property
    def cluster(self) -> str:
        """The id of the cluster that owns this state, or "" if it was never set."""
        return (self.bounds.get(_CLUSTER) or b"").decode()

    def allow_short_revisions(self) -> None:
        """Tells the cluster that adopts this restored state that no other copy of it has long revisions.

        The mark replaces the old owner's id, which only has to differ from the new one. So every release
        can read the state, and the adoption removes the mark."""
        if self.cluster:
            self.bounds.set(_CLUSTER, _SHORT.encode())

    def adoption_point(self, revision: int, clock_ms: int) -> int:
        """Returns where a restored state continues, in thousands of revisions.

        Releases up to 0.3.0 jumped to the Unix time in µs, and may have done so from this very state. So
        that long scale applies unless the restore has ruled it out. If the new host's clock is behind the
        state, it serves only to make several restores differ.
        """
        is_short = self.cluster == _SHORT and revision < LONG_REVISION
        epoch_ms, point_ms = (_EPOCH_MS, _POINT_MS) if is_short else (0, 1)
        known_ms = max((unix_ms for _, unix_ms in self.clock), default=0)
        reached = max((known_ms - epoch_ms) // point_ms, revision // _REVISIONS_PER_POINT + 1)
        now = (clock_ms - epoch_ms) // point_ms
        return now if now >= reached else reached + _SKIPPED_POINTS + now % _SKIPPED_POINTS

    def adopt(self, cluster: str, revision: int, point: int) -> int:
        """Assigns the state to `cluster`, and returns the revision to continue from."""
        before = self.cluster
        self.bounds.set(_CLUSTER, cluster.encode())
        if before in ("", cluster):
            return revision
        following = max(revision + 1, point * _REVISIONS_PER_POINT)
        self.gaps = (*(gap for gap in self.gaps if gap[1] > self.floor), (revision, following))
        self.bounds.set(_GAPS, _encode(self.gaps))
        return following

    def note_compactor(self, revision: int, log_time_ms: int) -> None:
        """Records that a client has asked to compact up to `revision`, whether or not that was possible."""
        if self.level >= WITH_LASTING_HISTORY:
            self.bounds.set(_COMPACTION, _encode((max(revision, self._compaction()[0]), log_time_ms)))

    def _compaction(self) -> tuple[int, int]:
        stored = self.bounds.get(_COMPACTION)
        return (-1, 0) if stored is None else msgspec.msgpack.decode(stored, type=tuple[int, int])

    def compact(self, revision: int) -> None:
        """Removes the changes up to `revision`, which is not below the floor."""
        if revision <= 1:
            self.bounds.set(_COMPACTED, b"1")  # the floor alone does not record this
        self._set_floor(revision)

    def outran_compaction(self, log_time_ms: int) -> bool:
        """Whether a client compacts the history, but the window has cut it first. Such a client expects the
        revisions after its last compaction to be there. One that has been silent for a day is forgotten."""
        floor, time_ms = self._compaction()
        return 0 <= floor < self.floor and log_time_ms - time_ms < _COMPACTOR_MS

    @property
    def is_whole(self) -> bool:
        """Whether the history has every change since the store was empty."""
        return self.floor <= 1 and self.bounds.get(_COMPACTED) is None

    def settle(self, log_time_ms: int) -> None:
        """Ends a log entry: adds its changes, and drops those that have left the window."""
        new = self.new
        self.unsaved_writes += len(new.singles)
        if new.runs:
            self._absorb_runs(log_time_ms)
        elif len(new.singles) == 1:  # as in every entry of a lone writer
            ((revision, key, old, stored),) = new.singles
            self.append((revision,), (log_time_ms,), (key,), (old,), (stored,))
        else:
            self._absorb(new.singles, log_time_ms)
        new.singles.clear()
        due = self._due(log_time_ms)
        if due > self.floor:
            self._set_floor(due)
        if self._cut < self.floor:
            self._drop_to(self.floor)
            self.free_some()

    def free_some(self) -> None:
        """Frees a part of the changes that were dropped. Millions at once would block the loop."""
        del self._dropped[-SEGMENTS_FREED_AT_ONCE:]

    def _absorb(self, changes: list[Changed], log_time_ms: int) -> None:
        """Readers work through one segment at a time, so a large revision is spread over several."""
        for at in range(0, len(changes), SEGMENT_CHANGES):
            revisions, keys, olds, news = zip(*changes[at : at + SEGMENT_CHANGES], strict=True)
            self.append(revisions, repeat(log_time_ms, len(keys)), keys, olds, news)

    def _absorb_runs(self, log_time_ms: int) -> None:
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
        tail: Any = self._segments[-1]  # Its columns are lists, since it is not sealed.
        tail.revisions.extend(revisions)
        tail.times.extend(times)
        tail.keys += keys
        tail.olds += olds
        tail.news += news
        added = size_of(keys, olds, news)
        self._count += len(keys)
        self._bytes += added
        self._tail_bytes += added
        if len(tail.keys) >= SEGMENT_CHANGES or self._tail_bytes >= SEGMENT_BYTES:
            self._seal_tail()

    def _seal_tail(self) -> None:
        if self._segments[-1].keys:
            self._segments[-1].seal(self._tail_bytes)
            self._segments.append(_open())
            self._tail_bytes = 0
        del self._dropped[-2:]  # A replay has no ticks, and must still free more than it adds.

    def _due(self, log_time_ms: int) -> int:
        """Returns the revision up to which changes must be dropped."""
        window, first = self.window, self._segments[0]
        if window is None or not first.times:
            return self.floor
        changes, size, since = self._count - window.changes, self._bytes - window.bytes, -1
        if first.times[0] < log_time_ms - window.age_ms:
            since = log_time_ms - window.age_ms + window.age_ms // _SLACK
        elif changes <= 0 and size <= 0:
            return self.floor
        changes += window.changes // _SLACK if changes > 0 else 0
        size += window.bytes // _SLACK if size > 0 else 0
        floor = self.floor
        for segment in self._segments:
            count = len(segment.keys)
            if segment.sealed and (changes >= count or size >= segment.bytes or segment.times[-1] < since):
                floor, changes, size = segment.revisions[-1], changes - count, size - segment.bytes
                continue
            for revision, time, key, old, new in zip(
                segment.revisions, segment.times, segment.keys, segment.olds, segment.news, strict=True
            ):
                if changes <= 0 and size <= 0 and time >= since:
                    return floor
                floor = revision
                changes -= 1
                size -= len(key) + len(old or b"") + len(new) + OVERHEAD_BYTES
        return floor

    def _drop_to(self, floor: int) -> None:
        self._note_overflow(floor)
        self._cut = floor
        segments = self._segments
        whole = bisect_right(segments, floor, hi=len(segments) - 1, key=_last_revision)
        for segment in segments[:whole]:
            self._count -= len(segment.keys)
            self._bytes -= segment.bytes
        self._dropped += segments[:whole]
        del segments[:whole]
        first = segments[0]
        end = bisect_right(first.revisions, floor)
        size = first.size(end)
        self._count -= end
        self._bytes -= size
        segments[0] = first.part(end)
        if first.sealed:
            segments[0].seal(first.bytes - size)
        else:
            self._tail_bytes -= size
        self._forget_clocks()

    def _note_overflow(self, floor: int) -> None:
        """Retains the changes about to be dropped, if watchers have not been notified of some of them."""
        if self.announced is None or floor <= self.announced:
            self.drop_overflow()
            return
        if not self.overflow or self._cut <= self.announced:
            self.drop_overflow()
            self._overflow_floor = self._cut
        for segment in self._segments:
            end = bisect_right(segment.revisions, floor)
            if not end:
                break
            entire = segment.sealed and end == len(segment.keys)
            self.overflow.append(segment if entire else segment.part(0, end))

    def drop_overflow(self) -> None:
        self._dropped += self.overflow
        self.overflow = []

    def _set_floor(self, floor: int) -> None:
        self._note_floor(floor)
        self._changes += (_FLOOR, _U64.pack(floor))

    def _note_floor(self, floor: int) -> None:
        self.floor = floor
        self.bounds.set(_FLOOR, _U64.pack(floor))

    def _forget_clocks(self) -> None:
        """Removes the clocks that no remaining change was stamped by."""
        times = self._segments[0].times
        passed = bisect_right(self.clock, times[0], key=lambda mark: mark[0]) - 1 if times else 0
        if passed > 0:
            self.clock = self.clock[passed:]
            self.bounds.set(_CLOCK, _encode(self.clock))

    # --- reading -----------------------------------------------------------------------------------

    def has(self, revision: int) -> bool:
        """Whether the revision exists and is in the window."""
        return revision >= self.floor and not self._was_rolled_back(revision)

    def _was_rolled_back(self, revision: int) -> bool:
        return any(last < revision < first for last, first in self.gaps)

    def for_watchers(self, revision: int) -> Iterator[Segment] | None:
        """Like `after`, but includes the overflow. Returns None if some of the changes are gone."""
        if revision < (self._overflow_floor if self.overflow else self.floor):
            return None
        if self._was_rolled_back(revision):
            return None
        if revision >= self.floor:
            return self.after(revision)
        return chain(_after(self.overflow, revision), self.after(revision))

    def after(self, revision: int) -> Iterator[Segment]:
        """Returns the changes after `revision`, oldest first. `revision` must not be below the floor. Later
        writes do not affect the result.
        """
        return _after(self._segments, revision)

    def middle_revision(self) -> int:
        """Returns a revision whose compaction drops roughly half of the history, which must not be empty."""
        segments = [segment for segment in self._segments if segment.revisions]
        revisions = segments[(len(segments) - 1) // 2].revisions
        return revisions[-1 if len(segments) > 1 else len(revisions) // 2]

    def unix_ms(self, log_time_ms: int) -> int:
        """Converts a log time to Unix time, by the clock of the leader at that time."""
        at = bisect_right(self.clock, log_time_ms, key=lambda mark: mark[0]) - 1
        mark = self.clock[max(at, 0)] if self.clock else (0, 0)
        return mark[1] + log_time_ms - mark[0]

    # --- snapshots ---------------------------------------------------------------------------------

    def load_bounds(self) -> None:
        """Call this after loading the table of bounds. Raises ValueError."""
        floor, window, clock = map(self.bounds.get, (_FLOOR, _WINDOW, _CLOCK))
        if floor is None or window is None or clock is None:
            if self.bounds.count:
                raise ValueError("the history's bounds are not complete")
            return
        try:
            self.floor = self._cut = _U64.unpack(floor)[0]
            self.window = Window(*msgspec.msgpack.decode(window, type=tuple[int, int, int]))
            self.clock = msgspec.msgpack.decode(clock, type=tuple[tuple[int, int], ...])
            gaps, level = self.bounds.get(_GAPS), self.bounds.get(_LEVEL)
            if (lasting := self.bounds.get(_LASTING)) is not None:
                self.lasts = msgspec.msgpack.decode(lasting, type=tuple[Window, bool])[1]
            if level is not None:
                self.level, self.leases_since_ms = msgspec.msgpack.decode(level, type=tuple[int, int])
            self.gaps = () if gaps is None else msgspec.msgpack.decode(gaps, type=tuple[tuple[int, int], ...])
        except (struct.error, msgspec.MsgspecError) as error:
            raise ValueError(f"the history's bounds can't be read: {error}") from error

    def copy_from(self, other: History) -> None:
        """Fills this empty history. Full segments are shared, since they never change."""
        self.bounds.copy_from(other.bounds)
        self.load_bounds()
        self._segments = [*other._segments[:-1], other._segments[-1].part(0)]
        self._cut, self._count = other._cut, other._count
        self._bytes, self._tail_bytes = other._bytes, other._tail_bytes
        self.announced, self.unsaved_writes = other.announced, other.unsaved_writes
        self.overflow, self._overflow_floor = list(other.overflow), other._overflow_floor

    def clear(self) -> None:
        """Frees everything, in steps so that other threads can run in between."""
        self.drop_overflow()
        self._dropped += self._segments
        self._segments = [_open()]
        while self._dropped:
            self.free_some()
        self._count = self._bytes = self._tail_bytes = 0


def _after(segments: list[Segment], revision: int) -> Iterator[Segment]:
    later = segments[bisect_right(segments, revision, key=_last_revision) :]
    if not later:
        return iter(())
    begin = bisect_right(later[0].revisions, revision)
    if begin or not later[0].sealed:
        later[0] = later[0].part(begin)
    if len(later) > 1 and not later[-1].sealed:
        later[-1] = later[-1].part(0)
    return (segment for segment in later if segment.keys)


def _open() -> Segment:
    return Segment(array("Q"), array("Q"), [], [], [])


def _last_revision(segment: Segment) -> int:
    """An empty segment is the last one, so it counts as later than every revision."""
    return segment.revisions[-1] if segment.revisions else 1 << 64
