"""Decides what the leader's next write adds to the stored log. No I/O; `log_shipper.py` runs the writes.

An addition has a bounded slice of the applied entries, and what a restore needs to find a moment among them:
the revision after the last one, and the clocks that date them (`leader_clocks.py`).

A write that leaves no backlog also states a time up to which the stored log is complete. That time is one
election timeout ago: before it, no other leader can have committed anything that this one doesn't know. An
idle leader writes such a *statement* without any entries, so that a restore to a recent time is known to be
complete.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

from raftkv.backup.failures import LONG_AGO
from raftkv.backup.leader_clocks import LeaderClocks
from raftkv.backup.log_reader import Newest
from raftkv.backup.position import Position
from raftkv.backup.ranges import Entry
from raftkv.backup.stored_log import Addition
from raftkv.backup.uploads import Upload

SLICE_BYTES_MAX: Final = 8 << 20  # payload bytes per job; a larger entry gets a job of its own
SLICE_ENTRIES_MAX: Final = 4_000  # so that collecting them blocks any thread for at most 2 ms
STATEMENT_S: Final = 10.0  # how often an idle leader confirms that the stored log is complete
# Every write to a store may cost money. So that pause grows to this share of the idle time, up to a maximum.
STATEMENT_IDLE_SHARE: Final = 0.1
STATEMENT_S_MAX: Final = 300.0
REVISIONS_MAX: Final = 10_000  # Bounds memory in an outage. A range may leave its revision unknown.


class _Applied(NamedTuple):
    log_index: int
    revision: int


class Additions:
    """Remembers what the journal doesn't say about its entries, until they are sent.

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
        self._stated_at = LONG_AGO  # When the latest addition was cut.

    def on_applied(self, now: Position) -> None:
        """Call this on each tick with new entries. A follower does too, since it may be elected."""
        self._revisions.append(_Applied(now.applied, now.revision))
        self._applied_at = self._clock()

    def on_elected(self, term: int, now: Position) -> None:
        self._clocks.begin_term(term, self._offset_ms(now))

    def observe_clock(self, now: Position, *, in_flight: range) -> None:
        """Call this on the leader's later ticks. See `LeaderClocks.observe`."""
        self._clocks.observe(self._offset_ms(now), in_flight=in_flight)

    def _offset_ms(self, now: Position) -> int:
        return int(self._wall_clock() * 1000) - now.log_time_ms

    def on_read(self, newest: Newest) -> None:
        """Learns the clocks of earlier leaders, whose last entries this one may have to send."""
        self._clocks.learn(newest.range.head.leaders)

    def on_sent(self, sent: Newest) -> None:
        while self._revisions and self._revisions[0].log_index <= sent.last:
            self._revisions.popleft()

    def make_statement_due(self) -> None:
        self._stated_at = LONG_AGO

    def is_needed(self, newest: Newest, now: Position, snapshot: Upload | None) -> bool:
        """Whether there are entries to send, a range for `snapshot` to seal, or a statement to make."""
        return now.applied > newest.last or newest.is_sealed_by(snapshot) or self._is_statement_due

    @property
    def _is_statement_due(self) -> bool:
        idle_s = self._clock() - self._applied_at
        pause_s = min(max(STATEMENT_S, idle_s * STATEMENT_IDLE_SHARE), STATEMENT_S_MAX)
        return self._clock() - self._stated_at >= pause_s

    def cut(self, newest: Newest, now: Position, snapshot: Upload | None) -> Addition:
        """Returns the addition that follows `newest`, and begins the pause until the next statement."""
        entries = self._next_entries(now, after=newest.last)
        last = newest.last + len(entries)
        self._stated_at = self._clock()
        if last >= now.applied:
            revision, as_of_ms = now.revision, int((self._wall_clock() - self._lease_s) * 1000)
        else:  # A backlog remains. In a stored range, 0 means an unknown revision, and no statement.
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
