"""Decides when the leader sends the committed log to the store. Sans-IO.

The leader sends new entries every `interval_s`, which is about what losing all disks would cost, or sooner if
there are many. It runs one job at a time on a dedicated thread, so snapshot uploads don't delay it. If the
store is unreachable or slow, the archive lags and later catches up; nothing else waits. Compaction keeps
entries in the journal until the store has them, up to a limit. Beyond that limit the archive has a gap, which
raises an alarm until a newer snapshot is in the store.

A new leader reads where the stored log ends, and continues from there. Two concurrent leaders do no harm
(`stored_log.py`). Followers poll every `FOLLOWER_POLL_S`, because they must not drop unarchived entries
either.

Whoever reads the end of the stored log compares it with their own. If the two differ, the disks were rolled
back or cloned. The node then sends nothing, and keeps its journal, which is the evidence.

Each job also records a time up to which the stored log is complete. That time is one election timeout ago:
before it, no other leader can have committed anything that this one doesn't know.
"""

from __future__ import annotations

import logging
import time
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Literal, Protocol

from raftkv.backup.catalogue import Upload
from raftkv.backup.failures import CONFLICTS_MAX, Failures
from raftkv.backup.ranges import COMMANDS, Clock, Entry
from raftkv.backup.replay import FOUNDED_INDEX
from raftkv.backup.status import LogArchiveStatus
from raftkv.backup.stored_log import Addition, Newest, StoredLog, clocks_from, other_history
from raftkv.errors import RaftkvError, StoreFenced, StoreUnavailable
from raftkv.kv.command import log_time_of

log = logging.getLogger("raftkv.backup")

SLICE_BYTES_MAX: Final = 8 << 20  # payload bytes per job; a larger entry gets a job of its own
WAITING_BYTES_MAX: Final = 1 << 20  # A small node retains only about ten times this for the store.
SLICE_ENTRIES_MAX: Final = 4_000  # so that collecting them blocks any thread for at most 2 ms
RETRY_S: Final = (0.5, 10.0)  # the initial and the maximum backoff
STATEMENT_S: Final = 10.0  # how often an idle leader confirms that the stored log is complete
# Every write to a store may cost money. So that pause grows to this share of the idle time, up to a maximum.
STATEMENT_IDLE_SHARE: Final = 0.1
STATEMENT_S_MAX: Final = 300.0
FOLLOWER_POLL_S: Final = 10.0  # how often a follower reads the end of the stored log
CLOCK_STEP_MS: Final = 20  # a larger step of the wall clock relative to log time is recorded
UNKNOWN_MS: Final = -(1 << 52)  # the lower bound of an unknown clock
REVISIONS_MAX: Final = 10_000
LEADERS_MAX: Final = 8
LAGGING_INTERVALS: Final = 5  # the archive counts as lagging once it is this many intervals behind
STALL_TIMEOUT_S: Final = 30.0  # longer than any store's own timeout

Run = Callable[[Callable[[], Any], Callable[[Any], None]], None]


class Journal(Protocol):
    """The in-memory log: consecutive (payload, index, term) tuples. The first only marks the start."""

    def __len__(self) -> int: ...
    def __getitem__(self, item: Any) -> Any: ...


@dataclass(frozen=True, slots=True)
class Position:
    """The node's position in the log. `term` is None unless the node is the leader and has applied its no-op.
    Only a leader knows `log_time_ms`. `urgent_index` is the first entry that is followed by at most
    `WAITING_BYTES_MAX` of entries.
    """

    term: int | None
    journal: Journal
    applied: int
    revision: int
    log_time_ms: int = 0
    urgent_index: int = 0


class LogShipper:
    """`clock` is monotonic and `wall_clock` is Unix time, in seconds. `lease_s` is an election timeout."""

    def __init__(
        self,
        archived: StoredLog,
        *,
        node: str,
        interval_s: float,
        lease_s: float,
        run: Run,
        clock: Callable[[], float] = time.monotonic,
        wall_clock: Callable[[], float] = time.time,
    ) -> None:
        self._log = archived
        self._node = node
        self._interval_s = interval_s
        self._lease_s = lease_s
        self._run = run
        self._clock = clock
        self._wall_clock = wall_clock
        self._revisions: deque[tuple[int, int]] = deque(maxlen=REVISIONS_MAX)  # (index, revision after it)
        self._clocks: list[Clock] = []  # for this node's current term as leader
        self._leaders: dict[int, tuple[int, int]] = {}  # by term: the bounds of `Head.leaders`
        self._term: int | None = None
        self._checked_term: int | None = None  # the term in which `_newest` was read from the store
        self._newest: Newest | None = None
        self._is_compared = False  # whether `_newest` was compared with the journal
        self._polled: tuple[Newest | None, float] | None = (
            None  # a follower's last poll, until it is compared
        )
        self._conflict = ""  # describes a committed entry that the store has differently
        # An index that the store had before this leader did. Only a deposed leader never commits it.
        self._taken_index: int | None = None
        self._applied = 0
        self._applied_at = clock()
        self._behind_since: float | None = None  # tracked on followers too: one may be elected mid-outage
        self._due_at = float("-inf")
        self._stated_at = float("-inf")
        self._job_started_at: float | None = None  # when the running job began
        self._conflicts = 0  # the writes in a row that another writer has preempted
        self._stopped = False
        self.archived = 0  # the store has the log up to this index, as far as this node knows
        self.is_confirmed = False  # whether the stored log was found to be this cluster's
        self.divergence: StoreUnavailable | None = None  # set while it is known not to be
        self.gap = 0  # a snapshot at or after this index is needed to cover a gap; 0 if there is none
        self.gaps = 0
        self.setbacks = 0  # how often the stored log was found to end before `archived`
        self.ranges = 0
        self.bytes = 0
        self.failures = Failures(archived.url, RETRY_S, self._log_failure)

    @property
    def running(self) -> bool:
        return self._job_started_at is not None

    def restate(self) -> None:
        """Writes the newest range even in an idle cluster, which reveals whether the store still has it."""
        self._stated_at = float("-inf")

    def stop(self) -> None:
        self._stopped = True

    def advance(self, now: Position, *, may_send: bool = True, snapshot: Upload | None = None) -> None:
        """Starts any job that is due, if `may_send`. Call this on every tick. `snapshot` is the newest one
        in the store."""
        self._note(now)
        if not may_send or self._job_started_at is not None or self._stopped:
            return
        if now.term is None:
            self._compare_polled(now)
        elif self._checked_term == now.term and not self._is_compared and not self._compare_fetched(now):
            return
        if self._clock() < self._due_at and not self._is_urgent(now):
            return
        if now.term is None:
            self._poll_as_follower()
        elif self._checked_term != now.term:
            term = now.term
            self._start(lambda: (self._log.newest(), self._log.begins()), partial(self._on_fetched, term))
        elif self._newest is None or self._newest.last < now.journal[0][1]:
            self._begin(self._newest, now)
        elif (
            now.applied > self._newest.last
            or self._newest.is_sealed_by(snapshot)
            or self._clock() - self._stated_at >= self._statement_s
        ):
            self._send(self._newest, now, snapshot)

    @property
    def _statement_s(self) -> float:
        idle_s = self._clock() - self._applied_at
        return min(max(STATEMENT_S, idle_s * STATEMENT_IDLE_SHARE), STATEMENT_S_MAX)

    def _is_urgent(self, now: Position) -> bool:
        """Whether so much is waiting that compaction might drop it before the interval ends. This never
        shortens the backoff after a failure."""
        is_working = now.term is not None and self._checked_term == now.term and self._newest is not None
        return is_working and self.archived < min(now.urgent_index, now.applied)

    # --- revisions and clocks ----------------------------------------------------------------------

    def _note(self, now: Position) -> None:
        if now.applied > self._applied:
            self._revisions.append((now.applied, now.revision))
            self._applied_at = self._clock()
        if now.term != self._term:
            self._taken_index = None
        elif self._taken_index is not None and now.applied >= self._taken_index:
            self._conflict, self._taken_index = _different_entry(self._taken_index), None
        if now.term is None:
            if self._term is not None:
                self.failures.clear()  # the next leader sends now
                if not self._conflict:  # A deposed leader is behind the store without having diverged.
                    self.divergence = None
            self._checked_term = self._newest = None
        else:
            if self._term is None:
                self._due_at = float("-inf")  # a new leader sends at once
                self._polled = None
            self._note_clock(now)
        if now.applied <= (self.archived if self._newest is None else self._newest.last):
            self._behind_since = None
        elif self._behind_since is None:
            self._behind_since = self._clock()
        self._term, self._applied = now.term, now.applied

    def _note_clock(self, now: Position) -> None:
        distance_ms = int(self._wall_clock() * 1000) - now.log_time_ms
        if self._term != now.term:
            self._clocks = [Clock(0, distance_ms, distance_ms)]
            return
        before_ms = self._clocks[-1].latest_ms
        if abs(distance_ms - before_ms) > CLOCK_STEP_MS:
            # An entry in flight may have been created before or after the step. The clock may step several
            # times while it is in flight, so its bounds widen each time.
            first, end = self._applied + 1, now.journal[-1][1] + 1
            in_flight = [
                Clock(clock.index, min(clock.earliest_ms, distance_ms), max(clock.latest_ms, distance_ms))
                for clock in clocks_from(self._clocks, first)
                if clock.index < end
            ]
            before = [clock for clock in self._clocks if clock.index < first]
            self._clocks = [*before, *in_flight, Clock(end, distance_ms, distance_ms)]

    # --- steps -------------------------------------------------------------------------------------

    def _poll_as_follower(self) -> None:
        if self._applied <= self.archived or self._polled is not None:
            return
        polled_at = self._clock()
        self._due_at = polled_at + FOLLOWER_POLL_S

        def on_fetched(newest: Newest | None) -> None:
            self.failures.clear()
            self._polled = newest, polled_at

        self._start(self._log.newest, on_fetched)

    def _compare_polled(self, now: Position) -> None:
        """A follower can compare an entry only once it has applied it."""
        if self._polled is None:
            return
        newest, polled_at = self._polled
        if newest is None or newest.last <= now.applied:
            self._polled = None
            if self._compare(newest, now.journal) and newest is not None and newest.last > self.archived:
                self.archived, self._behind_since = newest.last, polled_at

    def _compare_fetched(self, now: Position) -> bool:
        """Returns whether the leader may continue the stored log."""
        if not self._compare(self._newest, now.journal):
            assert self.divergence is not None
            self._failed(self.divergence)
            return False
        self._is_compared = True
        last = 0 if self._newest is None else self._newest.last
        if last < self.archived:
            self.setbacks += 1
        self.archived = max(self.archived, last)
        return True

    def _compare(self, newest: Newest | None, journal: Journal) -> bool:
        """Returns whether the stored log is this cluster's. If the journal begins after its end, there is
        nothing to compare, and an earlier conflict still counts."""
        first, last = journal[0][1], journal[-1][1]
        if newest is None:
            self._conflict, self._taken_index = "", None
        elif first <= newest.last <= last:
            payload, _, term = journal[newest.last - first]
            has_payload = newest.last > first  # See `Journal`.
            if not newest.ends_with(term, payload if has_payload else None):
                self._conflict = _different_entry(newest.last)
            elif has_payload and payload[:1] == COMMANDS:  # Other entries can be alike in two histories.
                self._conflict = ""
        problem = self._conflict
        if newest is not None and newest.last > last:  # A leader has every committed entry.
            problem = f"has entries up to {newest.last}, and this cluster's log ends at {last}"
            self._taken_index = last + 1
        self.divergence = other_history(self._log.url, problem) if problem else None
        self.is_confirmed = not problem
        return self.is_confirmed

    def _on_fetched(self, term: int, result: tuple[Newest | None, int]) -> None:
        newest, begins = result
        if self._term == term:
            self.gap = begins - 1 if begins > FOUNDED_INDEX + 1 else 0
            self._checked_term, self._newest, self._is_compared = term, newest, False
            if newest is not None:
                self._leaders = {**_bounds(newest.range.head.leaders), **self._leaders}

    def _begin(self, newest: Newest | None, now: Position) -> None:
        """Starts the stored log after the journal's first entry, even if the store lost an earlier log."""
        term, (_, index, index_term) = now.term or 0, now.journal[0]
        archived = self.archived if newest is None else newest.last

        def on_started(first_range: Newest) -> None:
            if archived:
                self.gaps += 1
                log.error(
                    "log_archive_gap node=%s archived_index=%d journal_begins=%d: the entries in between "
                    "can only be restored from a later snapshot, which is being taken now. The store was "
                    "down, or slower than the writes, for longer than the journal retains entries: see "
                    "--archive-backlog-bytes-max",
                    self._node,
                    archived,
                    index,
                )
            log.info("log_archive_begins node=%s after_index=%d", self._node, index)
            self.failures.clear()
            self._on_fetched(term, (first_range, index + 1))

        self._start(partial(self._log.begin, newest, index, index_term, _log_time_at_start(now)), on_started)

    def _send(self, newest: Newest, now: Position, snapshot: Upload | None) -> None:
        journal = now.journal
        at = newest.last - journal[0][1]
        entries, last = self._slice(journal, at + 1, newest.last, now.applied)
        complete = last >= now.applied
        cut_at = self._stated_at = self._clock()
        as_of_s = self._wall_clock() - self._lease_s
        addition = Addition(
            entries,
            self._clocks_of(newest, entries),
            self._leaders_now(now.term or 0, last),
            revision=dict(self._revisions).get(last, 0) if not complete else now.revision,
            as_of_ms=int(as_of_s * 1000) if complete else 0,
            snapshot=snapshot,
        )
        self._due_at = cut_at + self._interval_s if complete else cut_at
        self._start(lambda: self._log.add(newest, addition), lambda sent: self._sent(sent, cut_at))

    def _slice(self, journal: Journal, at: int, after: int, applied: int) -> tuple[list[Entry], int]:
        entries: list[Entry] = []
        size = 0
        for payload, _, term in journal[at : at + min(max(applied - after, 0), SLICE_ENTRIES_MAX)]:
            if entries and size + len(payload) > SLICE_BYTES_MAX:
                break
            size += len(payload)
            entries.append((term, payload))
        last = after + len(entries)
        if last < applied:  # prefer to end at an entry whose revision is known
            noted = [index for index, _ in self._revisions]
            position = bisect_right(noted, last)
            if position and noted[position - 1] > after:
                last = noted[position - 1]
        return entries[: last - after], last

    def _leaders_now(self, term: int, last: int) -> tuple[tuple[int, int], ...]:
        """Returns `Head.leaders` for the case that this leader sends nothing after `last`."""
        clocks = clocks_from(self._clocks, last + 1)
        self._leaders[term] = (
            min(clock.earliest_ms for clock in clocks),
            max(clock.latest_ms for clock in clocks),
        )
        known = sorted(self._leaders.items())[-LEADERS_MAX:]
        return tuple((term, offset) for term, bounds in known for offset in sorted(set(bounds)))

    def _clocks_of(self, newest: Newest, entries: Sequence[Entry]) -> tuple[Clock, ...]:
        """Returns the entries' clocks: this leader's for its own term, and earlier leaders' for theirs."""
        first = newest.last + 1
        terms = [term for term, _ in entries]
        earlier = bisect_left(terms, self._term or 0)  # terms never decrease in a log
        term_clocks = [
            self._clock_of(term, first + terms.index(term)) for term in dict.fromkeys(terms[:earlier])
        ]
        own = clocks_from(self._clocks, first + earlier) if earlier < len(entries) else ()
        return (*term_clocks, *(clock for clock in own if clock.index < first + len(entries)))

    def _clock_of(self, term: int, index: int) -> Clock:
        """Returns the clock of an earlier term. If its leader never wrote to the store, it is assumed to lie
        between those of the leaders before and after it."""
        before = max((leader_term for leader_term in self._leaders if leader_term <= term), default=None)
        after = min(
            leader_term for leader_term in (*self._leaders, self._term or term) if leader_term >= term
        )
        bounds = (
            *((UNKNOWN_MS,) if before is None else self._leaders[before]),
            *self._leaders.get(after, (self._clocks[0].latest_ms,)),
        )
        return Clock(index, min(bounds), max(bounds))

    def _sent(self, sent: Newest, cut_at: float) -> None:
        self.failures.clear()
        self._conflicts = 0
        self.ranges += 1
        self.bytes += sent.range.bytes + sent.sealed_bytes
        self.archived = max(self.archived, sent.last)
        while self._revisions and self._revisions[0][0] <= sent.last:
            self._revisions.popleft()
        if self._checked_term is not None and self._checked_term == self._term:
            self._newest = sent
            self._behind_since = cut_at if self._applied > sent.last else None

    # --- jobs --------------------------------------------------------------------------------------

    def _start(self, job: Callable[[], Any], on_done: Callable[[Any], None]) -> None:
        self._job_started_at = self._clock()

        def done(result: Any) -> None:
            self._job_started_at = None
            if isinstance(result, BaseException):
                self._failed(result)
            else:
                on_done(result)

        self._run(job, done)

    def _failed(self, error: BaseException) -> None:
        """Counts the failure, and logs it if it is new. The store's state is then read again, because a write
        that timed out may have succeeded. A full store is still readable, so only a write clears the error.
        """
        self._checked_term, self._stated_at = None, float("-inf")
        if isinstance(error, StoreFenced) and self._conflicts < CONFLICTS_MAX:  # We may be deposed.
            self._conflicts += 1
            self._due_at = self._clock() + self._interval_s
            return
        self._due_at = self._clock() + self.failures.add(error)

    def _log_failure(self, delay_s: float, error: RaftkvError) -> None:
        log.error("log_archive_failed node=%s retry_s=%g error=%s", self._node, delay_s, error)

    # --- status ------------------------------------------------------------------------------------

    def status(self) -> LogArchiveStatus:
        leads = self._term is not None
        now = self._clock()
        behind_s = 0.0 if self._behind_since is None else now - self._behind_since
        stalled_s = 0.0 if self._job_started_at is None else now - self._job_started_at
        is_stalled = stalled_s > STALL_TIMEOUT_S
        state: Literal["standby", "current", "lagging", "failing"]
        if is_stalled or (leads and self.failures.in_row):
            state = "failing"
        elif not leads:
            state = "standby"
        else:
            state = "lagging" if behind_s > LAGGING_INTERVALS * max(self._interval_s, 1.0) else "current"
        return LogArchiveStatus(
            state=state,
            index=self.archived,
            lag_entries=max(0, self._applied - self.archived) if leads else 0,
            lag_s=round(behind_s, 3) if leads else 0.0,
            ranges=self.ranges,
            bytes=self.bytes,
            gaps=self.gaps,
            failures=self.failures.total,
            failures_in_row=self.failures.in_row,
            error=self.failures.describe(stalled_s if is_stalled else 0),
        )


def _log_time_at_start(now: Position) -> int:
    """Returns a log time by which the journal's first entry was written. It dates the entries before the
    first command. If it were too early, a restore to a time before the journal would end with one of them."""
    if now.journal[0][1] <= FOUNDED_INDEX:
        return 0
    payloads = (now.journal[at][0] for at in range(1, len(now.journal)))
    return next((log_time_of(each[1:]) for each in payloads if each[:1] == COMMANDS), now.log_time_ms)


def _bounds(leaders: Sequence[tuple[int, int]]) -> dict[int, tuple[int, int]]:
    bounds: dict[int, tuple[int, int]] = {}
    for term, offset in leaders:
        lowest, highest = bounds.get(term, (offset, offset))
        bounds[term] = min(lowest, offset), max(highest, offset)
    return bounds


def _different_entry(index: int) -> str:
    return f"has a different entry {index} than this cluster's log"
