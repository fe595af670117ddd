"""Uploads the leader's snapshots to the backup store. Sans-IO.

It runs on the event loop, and passes blocking work to `run`, one job at a time (`snapshot_job.py`). It only
reads finished snapshots, so an unreachable, slow or full store never delays a write or a compaction.

Only the leader publishes. The catalogue records the latest term and rejects a deposed leader
(`publishing.claim`, `publishing.commit`). A new leader first reads the catalogue, and continues from there.

A job starts when somebody requests a snapshot, after a failure, and otherwise as `snapshot_schedule.py`
decides. Failures are retried with exponential backoff, from 1 s to a minute.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, Literal, NamedTuple

from raftkv.backup.catalogue import restorable_since_s
from raftkv.backup.failures import LONG_AGO, Failures
from raftkv.backup.pruning import Pruned
from raftkv.backup.restorable import Restorable
from raftkv.backup.retention import Retention
from raftkv.backup.snapshot_job import Expiry, Outcome, SnapshotJob, Uploaded
from raftkv.backup.snapshot_schedule import ArchivePolicy, ShipperInput, SnapshotSchedule
from raftkv.backup.snapshots import PublishedSnapshots
from raftkv.backup.status import ArchiveStatus
from raftkv.backup.stored_log import StoredLog
from raftkv.backup.worker import Run, Worker
from raftkv.errors import RaftkvError, SnapshotMissing, StoreFenced
from raftkv.snapshot.codec import Manifest
from raftkv.snapshot.directory import DirectoryStore

log = logging.getLogger("raftkv.backup")

RETRY_S: Final = (1.0, 60.0)  # the initial and the maximum backoff
NOT_READY_S: Final = 0.25  # the pause after a job that found the store not ready
SUPERSEDED_S: Final = 1.0  # the pause after a job whose local snapshot was deleted
STALL_TIMEOUT_S: Final = 60.0  # without progress; longer than any store's own timeout

Done = Callable[[Manifest | BaseException], None]


class _NotReady:
    """The result of a job that did not begin, because `prepare` returned False. It is no failure."""


class _Request(NamedTuple):
    """A caller who waits for the store to have this snapshot, or a newer one."""

    manifest: Manifest
    done: Done


@dataclass(slots=True)
class _Totals:
    """What this node has uploaded since it started, to any store."""

    uploads: int = 0
    bytes: int = 0
    earlier_failures: int = 0  # of uploads to the stores that the cluster has left


class SnapshotShipper:
    """Starts the jobs for one store, and passes their results on.

    `prepare` runs on the executor thread before each job. It returns False if the store isn't ready yet,
    which is not a failure. `keep` returns the retention that the members agree on, in any thread.
    `clock` is monotonic, in seconds.

    Call the public methods on the event loop. No lock is needed, because a job returns its results as an
    `Outcome`. Meanwhile it reports progress, and reads fields that the loop replaces as a whole.
    """

    def __init__(
        self,
        snapshots: PublishedSnapshots,
        stored_log: StoredLog,
        local: DirectoryStore,
        *,
        node: str,
        policy: ArchivePolicy,
        run: Run,
        prepare: Callable[[], bool] = lambda: True,
        keep: Callable[[], Retention] | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._snapshots = snapshots
        self._stored_log = stored_log
        self._local = local
        self._node = node
        self.worker = Worker(run, clock, stall_timeout_s=STALL_TIMEOUT_S)
        self._prepare = prepare
        self._keep = keep or (lambda: policy.keep)
        self._clock = clock
        self.schedule = SnapshotSchedule(snapshots.cluster, policy, self._keep, clock)
        self.restorable = Restorable()  # as the last successful job left it
        self._waiting: list[_Request] = []
        self._stopped = False

        self._check_due = False  # whether to run a job although the schedule has none due
        self._not_before = LONG_AGO  # the end of the backoff

        self._totals = _Totals()
        self._upload_seconds_last: float | None = None
        self.failures = Failures(snapshots.url, RETRY_S, self._log_failure)

    def request(self, manifest: Manifest, done: Done) -> None:
        """Publishes `manifest` or a newer snapshot once the running job has ended. `done` receives the
        published manifest, or the error. Only the leader may call this.
        """
        self._waiting.append(_Request(manifest, done))
        self._not_before = LONG_AGO

    def hand_over(self, successor: SnapshotShipper) -> None:
        """Stops, and leaves the open requests and the counters to the next store's shipper."""
        waiting, self._waiting = self._waiting, []
        successor.take_over(waiting, replace(self._totals, earlier_failures=self._total_failures))
        self.stop()

    def take_over(self, waiting: list[_Request], totals: _Totals) -> None:
        self._waiting, self._totals = waiting, totals

    @property
    def _total_failures(self) -> int:
        return self._totals.earlier_failures + self.failures.total

    def recheck_store(self) -> None:
        """Reads the store as soon as the running job has ended, as a new leader does."""
        self._check_due = True

    def stop(self) -> None:
        self._stopped = True
        self._fail_waiters(StoreFenced("the node is stopping"))

    def advance(self, now: ShipperInput) -> bool:
        """Starts any job that is due. Returns True if a new local snapshot is needed."""
        schedule = self.schedule
        schedule.observe(now)
        if self._stopped or self.worker.is_busy:
            return False
        if now.term is None:
            schedule.on_not_leading()
            if self._waiting:
                error = StoreFenced("this node is no longer the leader; send the request to the leader")
                self._fail_waiters(error)
            return False
        # A snapshot whose values may be gone must not become a backup.
        needs_replacement = schedule.newest_may_lack_values()
        newest = None if needs_replacement else now.newest
        is_retrying = self.failures.in_row > 0
        is_due = bool(self._waiting) or self._check_due or is_retrying or schedule.is_job_due(newest)
        if is_due and self._clock() >= self._not_before:
            self._start(now.term, newest)
            return False
        return needs_replacement or (not is_retrying and schedule.wants_snapshot())

    def _start(self, term: int, newest: Manifest | None) -> None:
        candidates = [manifest for manifest, _ in self._waiting]
        if newest is not None:
            candidates.append(newest)
        job = SnapshotJob(
            snapshots=self._snapshots,
            log=self._stored_log,
            local=self._local,
            node=self._node,
            term=term,
            target=max(candidates, key=_recency, default=None),
            is_requested=bool(self._waiting),
            restorable=self.restorable,
            expiry=self._expiry,
            on_chunk=self.worker.note_progress,
            is_interrupted=partial(self._is_interrupted, term),
            clock=self._clock,
        )
        self._check_due = False
        self.worker.start(
            partial(self._run_if_ready, job),
            on_done=partial(self._on_done, term),
            on_error=partial(self._on_error, term),
        )

    def _run_if_ready(self, job: SnapshotJob) -> Outcome | _NotReady:
        """Runs on the job's thread."""
        return job.run() if self._prepare() else _NotReady()

    def _expiry(self) -> Expiry:
        """Runs on the job's thread."""
        now = self.schedule.now
        return Expiry(self._keep(), now.log_time_ms, now.retired_index, now.released_index)

    def _is_interrupted(self, term: int) -> bool:
        return self.schedule.now.term != term or self._stopped

    def _on_error(self, term: int, error: BaseException) -> None:
        """Takes the error that ended a job of `term`. Only the last case counts as a failure."""
        match error:
            case SnapshotMissing() if self.schedule.now.term == term:
                # A newer local snapshot has replaced this one before the upload began. That one is next.
                self._pause(SUPERSEDED_S)
            case StoreFenced() if self._is_interrupted(term):
                log.info("snapshot_publish_broken_off node=%s reason=%s", self._node, error)
                self._fail_waiters(error)
            case _:
                self._pause(self.failures.add(error))
                assert self.failures.error is not None
                self._fail_waiters(self.failures.error)

    def _on_done(self, term: int, result: Outcome | _NotReady) -> None:
        if isinstance(result, _NotReady):
            self._check_due = True
            self._pause(NOT_READY_S)
        else:
            self._on_outcome(term, result)

    def _on_outcome(self, term: int, outcome: Outcome) -> None:
        """Takes the outcome of a job that ran to its end, although either half of it may have failed.

        Both failures are retried. Those who wait for a snapshot get only the error of publishing, since a
        failure to prune doesn't affect what they asked for.
        """
        self.schedule.on_checked(term, outcome)
        self.restorable = outcome.restorable
        if outcome.uploaded is not None:
            self._record_upload(outcome.uploaded, outcome.sent_bytes)
        if outcome.pruned is not None:
            self._log_pruned(outcome.pruned)
        if outcome.publish_error is not None:
            self._fail_waiters(outcome.publish_error)
        if outcome.error is None:
            self.failures.clear()
        else:
            self._pause(self.failures.add(outcome.error))
        if outcome.result is not None:
            self._answer_waiters(outcome.result)

    def _pause(self, seconds: float) -> None:
        self._not_before = self._clock() + seconds

    def _record_upload(self, uploaded: Uploaded, sent_bytes: int) -> None:
        self._totals.uploads += 1
        self._totals.bytes += sent_bytes
        self._upload_seconds_last = uploaded.seconds
        log.info(
            "snapshot_published node=%s snapshot=%s bytes=%d sent_bytes=%d seconds=%.3f store=%s",
            self._node,
            uploaded.manifest.id,
            uploaded.manifest.bytes,
            sent_bytes,
            uploaded.seconds,
            self._snapshots.url,
        )

    def _log_pruned(self, pruned: Pruned) -> None:
        snapshots, unfinished = len(pruned.snapshots), len(pruned.unfinished)
        if snapshots or unfinished:
            log.info("snapshots_pruned node=%s snapshots=%d unfinished=%d", self._node, snapshots, unfinished)

    def _log_failure(self, delay_s: float, error: RaftkvError) -> None:
        log.error("snapshot_publish_failed node=%s retry_s=%g error=%s", self._node, delay_s, error)

    def _answer_waiters(self, published: Manifest) -> None:
        waiting, self._waiting = self._waiting, []
        for manifest, done in waiting:
            if published.index >= manifest.index:
                done(published)
            else:  # requested while the job was running
                self._waiting.append(_Request(manifest, done))

    def _fail_waiters(self, error: RaftkvError) -> None:
        waiting, self._waiting = self._waiting, []
        for _, done in waiting:
            done(error)

    def status(self) -> ArchiveStatus:
        """A follower reports only its own uploads, because it does not follow what the store has."""
        schedule, url = self.schedule, self._snapshots.url
        stall = self.worker.describe_stall(url)
        status = ArchiveStatus(
            store=url,
            state="failing" if stall else self._state,
            id=None,
            index=0,
            age_s=None,
            restorable_since=None,
            uploads=self._totals.uploads,
            bytes=self._totals.bytes,
            seconds_last=self._upload_seconds_last,
            failures=self._total_failures,
            failures_in_row=self.failures.in_row,
            error=stall or self.failures.describe(),
        )
        if schedule.now.term is None:
            return status
        if schedule.published is not None:
            status = replace(status, id=schedule.published.snapshot, index=schedule.published.index)
        return replace(
            status,
            age_s=schedule.age_s,
            restorable_since=restorable_since_s(schedule.catalogue),
            lost=schedule.catalogue.losses,
            damage=schedule.describe_damage(url) if schedule.has_checked else "",
        )

    @property
    def _state(self) -> Literal["standby", "idle", "publishing", "failing"]:
        if self.schedule.now.term is None:
            return "standby"
        if self.failures.in_row:
            return "failing"
        return "publishing" if self.worker.is_busy else "idle"


def _recency(manifest: Manifest) -> tuple[int, int, int]:
    return manifest.index, manifest.term, manifest.time_ms
