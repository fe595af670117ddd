"""Tells the wall time at which each entry was written, so that a restore can stop at a given time. Sans-IO.

An entry carries only its log time, which never goes back and has no date. The stored log therefore records
the offset between wall time and log time, as a `Clock` for each run of entries. Only the leader that created
an entry knows its offset. Where the offset is uncertain, the `Clock` gives a lower and an upper bound.

A leader may die before it has sent its last entries. So each write to the store also records the offsets of
the latest leaders, in `Head.leaders`, and the next leader dates those entries with them.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from typing import Final, NamedTuple

from raftkv.backup.ranges import Clock, clocks_from

CLOCK_STEP_MS: Final = 20  # A smaller change of the offset is taken for jitter, and is not recorded.
UNKNOWN_MS: Final = -(1 << 52)  # The lower bound of an offset about which nothing is known.
LEADERS_MAX: Final = 8  # Every write to the store repeats these offsets, so older terms are dropped.


class _Bounds(NamedTuple):
    earliest_ms: int
    latest_ms: int


class LeaderClocks:
    """The offsets of this node while it leads, and of the leaders before it. Call `begin_term` first."""

    def __init__(self) -> None:
        # The latest term in which this node has led.
        self._term = 0
        # The offsets in that term, ordered by index. The last one is exact, and is the current offset.
        self._clocks: list[Clock] = []
        # For each term whose leader is known to the store, the offset of the entries that it did not send.
        self._bounds_by_term: dict[int, _Bounds] = {}

    def begin_term(self, term: int, offset_ms: int) -> None:
        self._term = term
        self._clocks = [Clock(index=0, earliest_ms=offset_ms, latest_ms=offset_ms)]  # for every entry

    def observe(self, offset_ms: int, *, in_flight: range) -> None:
        """Records a step of the wall clock, if there was one.

        The entries `in_flight` are those that were not yet applied at the previous observation. They may have
        been created before or after the step, so their bounds widen to include both offsets.
        """
        if abs(offset_ms - self._clocks[-1].latest_ms) <= CLOCK_STEP_MS:
            return
        settled = [clock for clock in self._clocks if clock.index < in_flight.start]
        widened = [
            Clock(clock.index, min(clock.earliest_ms, offset_ms), max(clock.latest_ms, offset_ms))
            for clock in clocks_from(self._clocks, in_flight.start)
            if clock.index < in_flight.stop
        ]
        self._clocks = [*settled, *widened, Clock(in_flight.stop, offset_ms, offset_ms)]

    def learn(self, leaders: Sequence[tuple[int, int]]) -> None:
        """Adds the terms in the store's `Head.leaders` that this node doesn't know yet."""
        offsets_by_term: dict[int, list[int]] = {}
        for term, offset_ms in leaders:
            offsets_by_term.setdefault(term, []).append(offset_ms)
        for term, offsets_ms in offsets_by_term.items():
            self._bounds_by_term.setdefault(term, _Bounds(min(offsets_ms), max(offsets_ms)))

    def record_unsent(self, first_unsent: int) -> tuple[tuple[int, int], ...]:
        """Notes the offset of this leader's entries from `first_unsent` on, and returns `Head.leaders`."""
        clocks = clocks_from(self._clocks, first_unsent)
        self._bounds_by_term[self._term] = _Bounds(
            min(clock.earliest_ms for clock in clocks), max(clock.latest_ms for clock in clocks)
        )
        latest = sorted(self._bounds_by_term.items())[-LEADERS_MAX:]
        return tuple((term, offset_ms) for term, bounds in latest for offset_ms in sorted(set(bounds)))

    def of_entries(self, first: int, terms: Sequence[int]) -> tuple[Clock, ...]:
        """Returns the clocks of consecutive entries, given the first one's index and each one's term."""
        inherited = bisect_left(terms, self._term)  # Terms never decrease in a log.
        clocks = [
            Clock(first + terms.index(term), *self._bounds_of(term))
            for term in sorted(set(terms[:inherited]))
        ]
        if inherited < len(terms):
            end = first + len(terms)
            clocks += [clock for clock in clocks_from(self._clocks, first + inherited) if clock.index < end]
        return tuple(clocks)

    def _bounds_of(self, term: int) -> _Bounds:
        """Returns the offset of an earlier term. If its leader never wrote to the store, the offset is
        assumed to lie between those of the leaders before and after it."""
        first_own_ms = self._clocks[0].latest_ms
        known = {self._term: _Bounds(first_own_ms, first_own_ms), **self._bounds_by_term}
        before = max((other for other in known if other <= term), default=None)
        after = min(other for other in known if other >= term)
        offsets_ms = [UNKNOWN_MS] if before is None else list(known[before])
        offsets_ms += known[after]
        return _Bounds(min(offsets_ms), max(offsets_ms))
