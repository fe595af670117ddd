"""Decides when the leader sends the committed log to the store. Sans-IO.

The leader sends new entries every `interval_s`, which is about what losing all disks would cost, or sooner if
there are many. It runs one job at a time on a dedicated thread, so snapshot uploads don't delay it. If the
store is unreachable or slow, the archive lags and later catches up; nothing else waits. Compaction keeps
entries in the journal until the store has them, up to a limit. Beyond that limit the archive has a gap, which
raises an alarm until a newer snapshot is in the store.

A new leader reads where the stored log ends, and continues from there. Two concurrent leaders do no harm
(`stored_log.py`). Followers poll every `FOLLOWER_POLL_S`, because they must not drop unarchived entries
either.

A node that reads the end of the stored log compares it with its own log (`history_check.py`). If the two
differ, it sends nothing, and keeps its journal, which is the evidence.

`log_additions.py` decides what each write contains.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from enum import Enum, auto
from functools import partial
from typing import Any, Final, Literal, NamedTuple

from raftkv.backup.failures import CONFLICTS_MAX, LONG_AGO, Failures
from raftkv.backup.history_check import HistoryCheck
from raftkv.backup.log_additions import Additions
from raftkv.backup.log_reader import Newest
from raftkv.backup.position import Position
from raftkv.backup.ranges import COMMANDS
from raftkv.backup.replay import FOUNDED_INDEX
from raftkv.backup.status import LogArchiveStatus
from raftkv.backup.stored_log import StoredLog
from raftkv.backup.uploads import Upload
from raftkv.errors import RaftkvError, StoreFenced, StoreUnavailable
from raftkv.kv.command import log_time_of

log = logging.getLogger("raftkv.backup")

WAITING_BYTES_MAX: Final = 1 << 20  # A small node retains only about ten times this for the store.
RETRY_S: Final = (0.5, 10.0)  # the initial and the maximum backoff
FOLLOWER_POLL_S: Final = 10.0  # how often a follower reads the end of the stored log
LAGGING_INTERVALS: Final = 5  # the archive counts as lagging once it is this many intervals behind
STALL_TIMEOUT_S: Final = 30.0  # longer than any store's own timeout

# Runs a job on the store's thread, and passes its result or its exception to the callback on this thread.
Run = Callable[[Callable[[], Any], Callable[[Any], None]], None]


class _Stage(Enum):
    """What a leader knows about the end of the stored log. A new term or a failed job resets it."""

    UNREAD = auto()  # The next job reads the end.
    READ = auto()  # The next tick compares the end with the journal.
    MATCHED = auto()  # The leader may add entries.


class _Poll(NamedTuple):
    """The end of the stored log as a follower has read it."""

    newest: Newest | None
    started_at: float


class LogShipper:
    """Follows the end of the log in one store, and on the leader, extends it.

    `clock` is monotonic and `wall_clock` is Unix time, in seconds. `lease_s` is an election timeout.
    """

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
        self._run = run
        self._clock = clock
        self._additions = Additions(lease_s=lease_s, clock=clock, wall_clock=wall_clock)
        self._history = HistoryCheck(archived.url)

        # The node as of the previous tick. `_term` is None on a follower.
        self._term: int | None = None
        self._applied = 0

        # The end of the stored log. A leader has it in `_newest`, which is outdated in stage UNREAD, and is
        # None if the store has no log. A follower keeps it in `_poll` until it has applied that far.
        self._stage = _Stage.UNREAD
        self._newest: Newest | None = None
        self._poll: _Poll | None = None

        self._due_at = LONG_AGO  # No job starts earlier, unless it is urgent.
        self._job_started_at: float | None = None  # None while no job runs.
        # Since when the store has lacked an applied entry. A follower may be elected during an outage, so it
        # tracks this too.
        self._behind_since: float | None = None
        self._conflicts = 0  # The writes in a row that another writer has preempted.
        self._stopped = False

        self.archived = 0  # The store was seen to have the log up to this index. It never decreases.
        self.gap = 0  # A snapshot at or after this index is needed to cover a gap. It is 0 without a gap.
        self.setbacks = 0  # How often the stored log was found to end before `archived`.
        self.failures = Failures(archived.url, RETRY_S, self._log_failure)
        # Totals since this node started, for `status`.
        self.gaps = 0
        self.ranges = 0
        self.bytes = 0

    @property
    def is_confirmed(self) -> bool:
        """Whether the stored log was found to be this cluster's."""
        return self._history.is_confirmed

    @property
    def divergence(self) -> StoreUnavailable | None:
        """The error to report while the stored log has another history."""
        return self._history.divergence

    @property
    def running(self) -> bool:
        return self._job_started_at is not None

    def restate(self) -> None:
        """Writes the newest range even in an idle cluster, which reveals whether the store still has it."""
        self._additions.make_statement_due()

    def stop(self) -> None:
        self._stopped = True

    def advance(self, now: Position, *, may_send: bool = True, snapshot: Upload | None = None) -> None:
        """Starts any job that is due, if `may_send`. Call this on every tick. `snapshot` is the newest one
        in the store."""
        self._note(now)
        if not may_send or self._job_started_at is not None or self._stopped:
            return
        if now.term is None:
            self._advance_as_follower(now)
        else:
            self._advance_as_leader(now, snapshot)

    def _note(self, now: Position) -> None:
        """Records what has changed since the previous tick. This also runs while no job may start."""
        if now.applied > self._applied:
            self._additions.on_applied(now)
        if now.term != self._term:
            self._change_term(now)
        elif now.term is not None:
            self._history.on_applied(now.applied)
            self._additions.observe_clock(now, in_flight=range(self._applied + 1, now.last_index + 1))
        stored = self.archived if self._newest is None else self._newest.last
        if now.applied <= stored:
            self._behind_since = None
        elif self._behind_since is None:
            self._behind_since = self._clock()
        self._applied = now.applied

    def _change_term(self, now: Position) -> None:
        self._stage = _Stage.UNREAD
        self._history.on_new_term()
        if now.term is None:
            self.failures.clear()  # The next leader sends now.
            self._history.on_deposed()
            self._newest = None
        else:
            if self._term is None:
                self._due_at = LONG_AGO  # A new leader doesn't wait for its next poll.
                self._poll = None
            self._additions.on_elected(now.term, now)
        self._term = now.term

    def _advance_as_follower(self, now: Position) -> None:
        """Compares the last poll with the journal as soon as that is possible, and starts the next one."""
        if self._poll is not None:
            newest, started_at = self._poll
            if newest is not None and newest.last > now.applied:
                return  # An entry that is not yet committed here might rightly differ from the store's.
            self._poll = None
            self._history.compare(newest, now)
            if self.is_confirmed and newest is not None and newest.last > self.archived:
                self.archived, self._behind_since = newest.last, started_at
        if self._clock() >= self._due_at and now.applied > self.archived:
            self._due_at = self._clock() + FOLLOWER_POLL_S
            self._start(self._log.newest, partial(self._on_polled, self._clock()))

    def _on_polled(self, started_at: float, newest: Newest | None) -> None:
        self.failures.clear()
        self._poll = _Poll(newest, started_at)

    def _advance_as_leader(self, now: Position, snapshot: Upload | None) -> None:
        if self._stage is _Stage.READ:
            self._history.compare(self._newest, now)
            if self.divergence is not None:
                self._failed(self.divergence)
                return
            self._on_matched()
        if self._clock() < self._due_at and not self._is_urgent(now):
            return
        if self._stage is _Stage.UNREAD:
            self._read_end(now.term)
        elif self._newest is None or self._newest.last < now.first_index:
            self._begin(self._newest, now)
        elif self._additions.is_needed(self._newest, now, snapshot):
            self._send(self._newest, now, snapshot)

    def _is_urgent(self, now: Position) -> bool:
        """Whether so much is waiting that compaction might drop it before the interval ends. This never
        shortens the backoff after a failure, which resets the stage."""
        is_sending = self._stage is _Stage.MATCHED and self._newest is not None
        return is_sending and self.archived < min(now.urgent_index, now.applied)

    def _read_end(self, term: int | None) -> None:
        self._start(
            job=lambda: (self._log.newest(), self._log.begins()),
            on_done=lambda found: self._on_read(term, *found),
        )

    def _on_read(self, term: int | None, newest: Newest | None, begins: int) -> None:
        """`begins` is the index from which the stored log has no gap, and `term` is when the job started."""
        if self._term != term:
            return  # Another leader may have written since.
        # A complete log begins right after the entry that founded the cluster.
        self.gap = begins - 1 if begins > FOUNDED_INDEX + 1 else 0
        self._stage, self._newest = _Stage.READ, newest
        if newest is not None:
            self._additions.on_read(newest)

    def _on_matched(self) -> None:
        """The stored log is this cluster's. It may still have lost its end, like an older copy of itself."""
        self._stage = _Stage.MATCHED
        last = 0 if self._newest is None else self._newest.last
        if last < self.archived:
            self.setbacks += 1
        self.archived = max(self.archived, last)

    def _begin(self, newest: Newest | None, now: Position) -> None:
        """Starts the stored log after the journal's first entry, even if the store lost an earlier log."""
        index = now.first_index
        archived = self.archived if newest is None else newest.last

        def on_started(first_range: Newest) -> None:
            if archived:  # There was a log before, which the new one does not connect to.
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
            self._on_read(now.term, first_range, begins=index + 1)

        begin = partial(self._log.begin, newest, index, now.entry(index).term, _log_time_at_start(now))
        self._start(begin, on_started)

    def _send(self, newest: Newest, now: Position, snapshot: Upload | None) -> None:
        addition = self._additions.cut(newest, now, snapshot)
        cut_at = self._clock()
        has_backlog = newest.last + len(addition.entries) < now.applied
        self._due_at = cut_at if has_backlog else cut_at + self._interval_s
        self._start(lambda: self._log.add(newest, addition), lambda sent: self._sent(sent, cut_at))

    def _sent(self, sent: Newest, cut_at: float) -> None:
        self.failures.clear()
        self._conflicts = 0
        self.ranges += 1
        self.bytes += sent.range.bytes + sent.sealed_bytes
        self.archived = max(self.archived, sent.last)
        self._additions.on_sent(sent)
        if self._stage is _Stage.MATCHED:  # Otherwise the term has ended during the job.
            self._newest = sent
            self._behind_since = cut_at if self._applied > sent.last else None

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
        self._stage = _Stage.UNREAD
        self.restate()
        if isinstance(error, StoreFenced) and self._conflicts < CONFLICTS_MAX:  # We may be deposed.
            self._conflicts += 1
            self._due_at = self._clock() + self._interval_s
            return
        self._due_at = self._clock() + self.failures.add(error)

    def _log_failure(self, delay_s: float, error: RaftkvError) -> None:
        log.error("log_archive_failed node=%s retry_s=%g error=%s", self._node, delay_s, error)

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
    if now.first_index <= FOUNDED_INDEX:
        return 0
    payloads = (now.entry(index).payload for index in range(now.first_index + 1, now.last_index + 1))
    return next((log_time_of(each[1:]) for each in payloads if each[:1] == COMMANDS), now.log_time_ms)
