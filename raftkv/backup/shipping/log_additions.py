"""Decides what the leader's next write adds to the stored log. No I/O; `log_shipper.py` runs the writes.

Each write is an *addition* to the newest range of the stored log. It has a bounded slice of the applied
entries, and what a restore needs to find a restore point among them: the revision after the last one, and the
clocks that date them.

A write that leaves no backlog also states a time up to which the stored log is complete. That time is one
election timeout ago, because until then no other leader can have committed an entry that this one is missing.
An idle leader writes such a *heartbeat* even without any entries, so that a restore to a recent time is known
to be complete.

An entry carries only its log time, which has no date. The stored log therefore records the offset between
wall time and log time, as a `Clock` for each run of entries. Only the leader that created an entry knows its
offset. Where the offset is uncertain, the `Clock` gives a lower and an upper bound.

A leader may die before it has sent its last entries. So each write to the store also records the offsets of
the latest leaders, in the range's header (`Head.leaders`), and the next leader dates those entries with them.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from raftkv.backup.layout.ranges import Clock, Entry, TimeBounds, clocks_from
from raftkv.backup.layout.stored_log import Addition, NewestRange
from raftkv.backup.layout.uploads import Upload
from raftkv.backup.shipping.position import Position
from raftkv.backup.shipping.worker import LONG_AGO

SLICE_BYTES_MAX: Final = 8 << 20  # payload bytes per job; a larger entry gets a job of its own
SLICE_ENTRIES_MAX: Final = 4_000  # so that collecting them blocks any thread for at most 2 ms
HEARTBEAT_S: Final = 10.0  # how often an idle leader confirms that the stored log is complete
# Every write to a store may cost money. So the heartbeat interval grows to this share of the time for which
# the cluster has been idle, up to a maximum.
HEARTBEAT_IDLE_SHARE: Final = 0.1
HEARTBEAT_S_MAX: Final = 300.0
REVISIONS_MAX: Final = 10_000  # Bounds memory in an outage. A range may leave its revision unknown.

CLOCK_STEP_MS: Final = 20  # A smaller change of the offset is taken for jitter, and is not recorded.
UNKNOWN_MS: Final = -(1 << 52)  # The lower bound of an offset about which nothing is known.
LEADERS_MAX: Final = 8  # Every write to the store repeats these offsets, so older terms are dropped.


class _Applied(NamedTuple):
    log_index: int
    revision: int


class Additions:
    """Builds the additions. It remembers the revisions and clock offsets of unsent entries, which the journal
    does not record.

    `clock` is monotonic and `wall_clock` is Unix time, in seconds. `lease_s` is an election timeout.
    """

    def __init__(
        self, *, lease_s: float, clock: Callable[[], float], wall_clock: Callable[[], float]
    ) -> None:
        self._lease_s = lease_s
        self._clock = clock
        self._wall_clock = wall_clock
        self._clocks = LeaderClocks()
        # The last applied entry of each tick, in order, until it is sent. Slices prefer to end at these.
        self._revisions: deque[_Applied] = deque(maxlen=REVISIONS_MAX)
        self._applied_at = clock()  # Since when the cluster has been idle.
        self._heartbeat_at = LONG_AGO  # When the latest addition was built.
        self._led_at = 0.0  # The Unix time of this node's latest tick as the leader.

    def on_applied(self, now: Position) -> None:
        """Call this on each tick with new entries. A follower does too, since it may be elected."""
        self._revisions.append(_Applied(now.applied, now.revision))
        self._applied_at = self._clock()

    def on_elected(self, term: int, now: Position) -> None:
        self._led_at = self._wall_clock()
        self._clocks.begin_term(term, self._offset_ms(now))

    def observe_clock(self, now: Position, *, in_flight: range) -> None:
        """Call this on the leader's later ticks. It detects steps of the wall clock. `in_flight` are the
        indexes of the entries that were not yet applied at the previous tick."""
        self._led_at = self._wall_clock()
        self._clocks.observe(self._offset_ms(now), in_flight=in_flight)

    def _offset_ms(self, now: Position) -> int:
        return int(self._wall_clock() * 1000) - now.log_time_ms

    def on_read(self, newest: NewestRange) -> None:
        """Learns the clocks of earlier leaders, whose last entries this one may have to send."""
        self._clocks.learn(newest.range.head.leaders)

    def on_sent(self, sent: NewestRange) -> None:
        while self._revisions and self._revisions[0].log_index <= sent.last:
            self._revisions.popleft()

    def make_heartbeat_due(self) -> None:
        self._heartbeat_at = LONG_AGO

    def is_needed(self, newest: NewestRange, now: Position, snapshot: Upload | None) -> bool:
        """Whether there are entries to send, a range to close at `snapshot`'s last entry, or a heartbeat to
        send."""
        return now.applied > newest.last or newest.is_sealed_by(snapshot) or self._is_heartbeat_due

    @property
    def _is_heartbeat_due(self) -> bool:
        idle_s = self._clock() - self._applied_at
        pause_s = min(max(HEARTBEAT_S, idle_s * HEARTBEAT_IDLE_SHARE), HEARTBEAT_S_MAX)
        return self._clock() - self._heartbeat_at >= pause_s

    def cut(self, newest: NewestRange, now: Position, snapshot: Upload | None) -> Addition:
        """Returns the addition that follows `newest`, and begins the pause until the next heartbeat."""
        entries = self._next_entries(now, after=newest.last)
        last = newest.last + len(entries)
        self._heartbeat_at = self._clock()
        if last >= now.applied:
            revision, as_of_ms = now.revision, int((self._led_at - self._lease_s) * 1000)
        else:  # A backlog remains. In a stored range, 0 means an unknown revision, and no heartbeat.
            revision, as_of_ms = dict(self._revisions).get(last, 0), 0
        return Addition(
            entries,
            clocks=self._clocks.of_entries(newest.last + 1, [term for term, _ in entries]),
            leaders=self._clocks.record_unsent(last + 1),
            revision=revision,
            as_of_ms=as_of_ms,
            snapshot=snapshot,
        )

    def _next_entries(self, now: Position, after: int) -> list[Entry]:
        """Returns as many applied entries after that index as fit into one job."""
        start = after + 1 - now.first_index
        count = min(max(now.applied - after, 0), SLICE_ENTRIES_MAX)
        entries: list[Entry] = []
        size = 0
        for payload, _, term in now.journal[start : start + count]:
            if entries and size + len(payload) > SLICE_BYTES_MAX:
                break
            size += len(payload)
            entries.append((term, payload))
        last = after + len(entries)
        if last < now.applied:  # Prefer to end at an entry whose revision is known.
            known = (each.log_index for each in self._revisions if after < each.log_index <= last)
            last = max(known, default=last)
        return entries[: last - after]


class LeaderClocks:
    """The offsets of this node while it leads, and of the leaders before it. Call `begin_term` first."""

    def __init__(self) -> None:
        # The latest term in which this node has led.
        self._term = 0
        # The offsets in that term, ordered by index. The last one is exact, and is the current offset.
        self._clocks: list[Clock] = []
        # For each term whose leader is known to the store, the offset of the entries that it did not send.
        self._bounds_by_term: dict[int, TimeBounds] = {}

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
            self._bounds_by_term.setdefault(term, TimeBounds(min(offsets_ms), max(offsets_ms)))

    def record_unsent(self, first_unsent: int) -> tuple[tuple[int, int], ...]:
        """Notes the offset of this leader's entries from `first_unsent` on, and returns `Head.leaders`."""
        clocks = clocks_from(self._clocks, first_unsent)
        self._bounds_by_term[self._term] = TimeBounds(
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

    def _bounds_of(self, term: int) -> TimeBounds:
        """Returns the offset of an earlier term. If its leader never wrote to the store, the offset is
        assumed to lie between those of the leaders before and after it."""
        first_own_ms = self._clocks[0].latest_ms
        known = {self._term: TimeBounds(first_own_ms, first_own_ms), **self._bounds_by_term}
        before = max((other for other in known if other <= term), default=None)
        after = min(other for other in known if other >= term)
        offsets_ms = [UNKNOWN_MS] if before is None else list(known[before])
        offsets_ms += known[after]
        return TimeBounds(min(offsets_ms), max(offsets_ms))
