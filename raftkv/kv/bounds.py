"""Which revisions exist and can be read, and what the log has announced about the cluster and its clocks.

All of it is replicated, and is stored in one small table:

    "floor"  -> u64 little endian
    "window" -> msgpack [changes, bytes, age_ms]
    "clock"  -> msgpack [[log time, Unix time] at the start of each term, oldest first]
    "gaps"   -> msgpack [[last revision before a restore, first one after it], oldest first]
    "cluster" -> id of the cluster that the state belongs to, or "short": see `allow_short_revisions`
    "compacted" -> present if a client has compacted the history up to its first revision
    "level"  -> msgpack [level, log time from which leases count at the earliest]; from level 5 on
    "compaction" -> msgpack [floor, log time] that a client last requested; from level 5 on
    "lasting" -> msgpack [the window for etcd's clients, whether it is in use]; from level 5 on

A restore creates a new cluster, which *adopts* a state that may be older than what clients have seen. Its
revisions therefore jump to a number that grows with the clock, faster than a cluster writes. No revision or
fencing token is reused, and a revision in the gap is recognized as rolled back.

The target of the jump is a *point*, which stands for a thousand revisions. There are two scales:

    long    a point for each ms since 1970       The revisions have 16 digits, which some clients round.
    short   a point for each 10 ms since 2026    They stay below `LONG_REVISION`.
"""

from __future__ import annotations

import struct
from bisect import bisect_right
from typing import Final, NamedTuple

import msgspec

from raftkv.kv.table import Table
from raftkv.levels import WITH_LASTING_HISTORY

_FLOOR, _WINDOW, _CLOCK, _GAPS, _CLUSTER = b"floor", b"window", b"clock", b"gaps", b"cluster"
_COMPACTED, _LEVEL, _COMPACTION, _LASTING = b"compacted", b"level", b"compaction", b"lasting"
_REVISIONS_PER_POINT = 1_000
_SKIPPED_POINTS = 1 << 26  # as many revisions as a month at 25,000 writes per second
LONG_REVISION: Final = 10**14  # Lua's cjson, and so APISIX, rounds numbers from here on
_SHORT: Final = "short"
_EPOCH_MS = 1_767_225_600_000  # the start of 2026
_POINT_MS = 10  # allows for 100,000 revisions per second, and reaches `LONG_REVISION` in 2057
_COMPACTOR_MS = 86_400_000  # A client that has not compacted for a day is presumed to have stopped.
_U64 = struct.Struct("<Q")
_encode = msgspec.msgpack.Encoder().encode


class Window(NamedTuple):
    """The limits of the history. `age_ms` is in log time."""

    changes: int
    bytes: int
    age_ms: int


class Gap(NamedTuple):
    """A restore has skipped the revisions strictly between these two."""

    before: int
    after: int


class ClockMark(NamedTuple):
    """One moment, in log time and on the leader's wall clock."""

    log_time_ms: int
    unix_ms: int


class _Compaction(NamedTuple):
    """The highest floor that a client has requested, and the log time of the last request."""

    floor: int
    log_time_ms: int


_NEVER_COMPACTED: Final = _Compaction(floor=-1, log_time_ms=0)


class Bounds:
    """The part of a `History` that needs none of its changes. The attributes are decoded copies of the table
    `bounds`, so only the methods may set them."""

    __slots__ = (
        "_changes",
        "bounds",
        "clock",
        "floor",
        "gaps",
        "lasts",
        "leases_since_ms",
        "level",
        "window",
    )

    def __init__(self, changes: list[bytes]) -> None:
        """`changes` feeds the state hash. It records the removal of old changes, but not the history's start,
        because a restored cluster has another leader but the same state.
        """
        self._changes = changes
        self.bounds = Table()
        self.window: Window | None = None  # None: nothing is kept
        self.lasts = False  # the window for etcd's clients is in use
        self.level = 0  # see `Machine.level`
        self.leases_since_ms = 0  # see `Machine.lease_end_ms`
        self.floor = 0  # the oldest revision that can be read; it never falls
        self.gaps: tuple[Gap, ...] = ()  # oldest first
        self.clock: tuple[ClockMark, ...] = ()  # oldest first; each applies until the next one

    def set_lasting(self, window: Window) -> None:
        """Sets the window that applies once `make_lasting` was called."""
        self.bounds.set(_LASTING, _encode((window, self.lasts)))
        if self.lasts:
            self._set_window(window)

    def make_lasting(self) -> None:
        """Switches to the window for etcd's clients, for good. Does nothing if none was set."""
        stored = self.bounds.get(_LASTING)
        if stored is not None:
            self.lasts = True
            window, _ = msgspec.msgpack.decode(stored, type=tuple[Window, bool])
            self.set_lasting(window)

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
        """Returns the point at which a restored state continues. `clock_ms` is the Unix time.

        Releases up to 0.3.0 used the long scale, and may have restored this very state. So that scale applies
        unless the restore has ruled that out (`allow_short_revisions`).
        """
        is_short = self.cluster == _SHORT and revision < LONG_REVISION
        epoch_ms, point_ms = (_EPOCH_MS, _POINT_MS) if is_short else (0, 1)
        known_ms = max((mark.unix_ms for mark in self.clock), default=0)
        state_point = max((known_ms - epoch_ms) // point_ms, revision // _REVISIONS_PER_POINT + 1)
        clock_point = (clock_ms - epoch_ms) // point_ms
        if clock_point >= state_point:
            return clock_point
        # This host's clock is behind the state, so it can't tell how far the old cluster got. Skip a wide
        # margin, and use the clock only to make several restores differ.
        return state_point + _SKIPPED_POINTS + clock_point % _SKIPPED_POINTS

    def adopt(self, cluster: str, revision: int, point: int) -> int:
        """Assigns the state to `cluster`, and returns the revision to continue from."""
        previous_owner = self.cluster
        self.bounds.set(_CLUSTER, cluster.encode())
        if previous_owner in ("", cluster):  # The state has had no other owner.
            return revision
        following = max(revision + 1, point * _REVISIONS_PER_POINT)
        self.gaps = (*(gap for gap in self.gaps if gap.after > self.floor), Gap(revision, following))
        self.bounds.set(_GAPS, _encode(self.gaps))
        return following

    def note_compactor(self, revision: int, log_time_ms: int) -> None:
        """Records that a client has asked to compact up to `revision`, whether or not that was possible."""
        if self.level >= WITH_LASTING_HISTORY:
            floor = max(revision, self._compaction().floor)
            self.bounds.set(_COMPACTION, _encode(_Compaction(floor, log_time_ms)))

    def _compaction(self) -> _Compaction:
        stored = self.bounds.get(_COMPACTION)
        return _NEVER_COMPACTED if stored is None else msgspec.msgpack.decode(stored, type=_Compaction)

    def compact(self, revision: int) -> None:
        """Removes the changes up to `revision`, which is not below the floor."""
        if revision <= 1:
            self.bounds.set(_COMPACTED, b"1")  # the floor alone does not record this
        self._set_floor(revision)

    def outran_compaction(self, log_time_ms: int) -> bool:
        """Whether a client compacts the history, but the window has cut it first. Such a client expects the
        revisions after its last compaction to be there."""
        last = self._compaction()
        has_compactor = last.floor >= 0 and log_time_ms - last.log_time_ms < _COMPACTOR_MS
        return has_compactor and last.floor < self.floor

    @property
    def is_whole(self) -> bool:
        """Whether the history has every change since the store was empty."""
        return self.floor <= 1 and self.bounds.get(_COMPACTED) is None

    def has(self, revision: int) -> bool:
        """Whether the revision exists and is in the window."""
        return revision >= self.floor and not self._was_rolled_back(revision)

    def _was_rolled_back(self, revision: int) -> bool:
        return any(gap.before < revision < gap.after for gap in self.gaps)

    def unix_ms(self, log_time_ms: int) -> int:
        """Converts a log time to Unix time, by the clock of the leader at that time."""
        mark = self.clock[self._mark_at(log_time_ms)] if self.clock else ClockMark(log_time_ms=0, unix_ms=0)
        return mark.unix_ms + log_time_ms - mark.log_time_ms

    def _mark_at(self, log_time_ms: int) -> int:
        """Returns the position of the mark that applies. The first one also covers all earlier times."""
        return max(bisect_right(self.clock, log_time_ms, key=lambda mark: mark.log_time_ms) - 1, 0)

    def load_bounds(self) -> None:
        """Decodes the attributes from the table, after it was loaded or copied. Raises ValueError."""
        floor, window, clock = map(self.bounds.get, (_FLOOR, _WINDOW, _CLOCK))
        if floor is None or window is None or clock is None:
            if self.bounds.count:
                raise ValueError("the history's bounds are not complete")
            return
        try:
            (self.floor,) = _U64.unpack(floor)
            self.window = Window(*msgspec.msgpack.decode(window, type=tuple[int, int, int]))
            self.clock = msgspec.msgpack.decode(clock, type=tuple[ClockMark, ...])
            gaps, level, lasting = map(self.bounds.get, (_GAPS, _LEVEL, _LASTING))
            if lasting is not None:
                _, self.lasts = msgspec.msgpack.decode(lasting, type=tuple[Window, bool])
            if level is not None:
                self.level, self.leases_since_ms = msgspec.msgpack.decode(level, type=tuple[int, int])
            self.gaps = () if gaps is None else msgspec.msgpack.decode(gaps, type=tuple[Gap, ...])
        except (struct.error, msgspec.MsgspecError) as error:
            raise ValueError(f"the history's bounds can't be read: {error}") from error

    def _set_window(self, window: Window) -> None:
        if self.window != window:
            self.window = window
            self.bounds.set(_WINDOW, _encode(window))

    def _set_floor(self, floor: int) -> None:
        self._note_floor(floor)
        self._changes += (_FLOOR, _U64.pack(floor))

    def _note_floor(self, floor: int) -> None:
        """Unlike `_set_floor`, this does not enter the state hash."""
        self.floor = floor
        self.bounds.set(_FLOOR, _U64.pack(floor))

    def _set_clock(self, clock: tuple[ClockMark, ...]) -> None:
        self.clock = clock
        self.bounds.set(_CLOCK, _encode(clock))
