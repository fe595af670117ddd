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
from typing import Any, Final, Literal, NamedTuple

from raftkv.backup.catalogue import restorable_since_s
from raftkv.backup.failures import LONG_AGO, Failures
from raftkv.backup.restorable import Restorable
from raftkv.backup.retention import Retention
from raftkv.backup.snapshot_job import Expiry, Outcome, SnapshotJob, Uploaded
from raftkv.backup.snapshot_schedule import ArchivePolicy, ShipperInput, SnapshotSchedule
from raftkv.backup.snapshots import PublishedSnapshots
from raftkv.backup.status import ArchiveStatus
from raftkv.backup.stored_log import StoredLog
from raftkv.errors import RaftkvError, SnapshotMissing, StoreFenced
from raftkv.snapshot.codec import Manifest
from raftkv.snapshot.directory import DirectoryStore

log = logging.getLogger("raftkv.backup")

RETRY_S: Final = (1.0, 60.0)  # the initial and the maximum backoff
NOT_READY_S: Final = 0.25  # the pause after a job that found the store not ready
SUPERSEDED_S: Final = 1.0  # the pause after a job whose local snapshot was deleted
STALL_TIMEOUT_S: Final = 60.0  # without progress; longer than any store's own timeout

Done = Callable[[Manifest | BaseException], None]
Run = Callable[[Callable[[], Any], Callable[[Any], None]], None]


class _Request(NamedTuple):
    """A caller who waits for the store to have this snapshot, or a newer one."""

    manifest: Manifest
    done: Done


@dataclass(slots=True)
class _Totals:
    """What this node has uploaded since it started, to any store."""

    uploads: int = 0
    bytes: int = 0


class SnapshotShipper:
    """Starts the jobs for one store, and passes their results on.

    `prepare` runs on the executor thread before each job. It returns False if the store isn't ready yet,
    which is not a failure. `keep` returns the retention that the members agree on, in any thread.
    `clock` is monotonic, in seconds.
    """

    def __init__(
        self,
        snapshots: PublishedSnapshots,
        archived: StoredLog,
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
        self._log = archived
        self._local = local
        self._node = node
        self._run = run
        self._prepare = prepare
        self._keep = keep or (lambda: policy.keep)
        self._clock = clock
        self.schedule = SnapshotSchedule(snapshots.cluster, policy, self._keep, clock)
        self.restorable = Restorable()  # as the last successful job left it
        self._waiting: list[_Request] = []
        self._stopped = False

        self._check_due = False  # whether to run a job although the schedule has none due
        self._not_before = LONG_AGO  # the end of the backoff
        self._progress_at: float | None = None  # when the running job last made progress; None if none runs
        self.chunks_done = 0  # those that the last or running job has sent or confirmed

        self._totals = _Totals()
        self._upload_seconds_last: float | None = None
        self.failures = Failures(snapshots.url, RETRY_S, self._log_failure)

    @property
    def url(self) -> str:
        return self._snapshots.url

    @property
    def running(self) -> bool:
        return self._progress_at is not None

    def request(self, manifest: Manifest, done: Done) -> None:
        """Publishes `manifest` or a newer snapshot once the running job has ended. `done` receives the
        published manifest, or the error. Only the leader may call this.
        """
        self._waiting.append(_Request(manifest, done))
        self._not_before = LONG_AGO

    def hand_over(self, successor: SnapshotShipper) -> None:
        """Stops, and leaves the open requests and the counters to the next store's shipper."""
        successor._waiting, self._waiting = self._waiting, []
        successor._totals = replace(self._totals)
        successor.failures.total = self.failures.total
        self.stop()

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
        if self._stopped or self.running:
            return False
        if now.term is None:
            schedule.on_not_leading()
            if self._waiting:
                error = StoreFenced("this node is no longer the leader; send the request to the leader")
                self._fail_waiters(error)
            return False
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
            log=self._log,
            local=self._local,
            node=self._node,
            term=term,
            target=max(candidates, key=_recency, default=None),
            is_requested=bool(self._waiting),
            restorable=self.restorable,
            expiry=self._expiry,
            on_chunk=self._on_chunk,
            is_interrupted=partial(self._is_interrupted, term),
            clock=self._clock,
        )
        self._progress_at = self._clock()
        self._check_due = False
        self.chunks_done = 0
        self._run(lambda: job.run() if self._prepare() else None, lambda result: self._ended(term, result))

    def _expiry(self) -> Expiry:
        """Runs on the job's thread."""
        now = self.schedule.now
        return Expiry(self._keep(), now.log_time_ms, now.retired_index, now.released_index)

    def _on_chunk(self) -> None:
        """Runs on the job's thread before each chunk, which also shows that the store responds."""
        self._progress_at = self._clock()
        self.chunks_done += 1

    def _is_interrupted(self, term: int) -> bool:
        return self.schedule.now.term != term or self._stopped

    def _ended(self, term: int, result: Outcome | BaseException | None) -> None:
        """Takes the result of the job that began in `term`. Only some errors are the store's failures."""
        self._progress_at = None
        if result is None:  # The store is not ready.
            self._check_due = True
            self._not_before = self._clock() + NOT_READY_S
            return
        if isinstance(result, Outcome):
            self._succeeded(term, result)
            return
        if isinstance(result, SnapshotMissing) and self.schedule.now.term == term:
            # Local retention deleted the snapshot before `hold`. A newer one is next.
            self._not_before = self._clock() + SUPERSEDED_S
            return
        was_interrupted = self.schedule.now.term != term or self._stopped
        if isinstance(result, StoreFenced) and was_interrupted:
            log.info("snapshot_publish_broken_off node=%s reason=%s", self._node, result)
            self._fail_waiters(result)
            return
        self._not_before = self._clock() + self.failures.add(result)
        assert self.failures.error is not None
        self._fail_waiters(self.failures.error)

    def _succeeded(self, term: int, outcome: Outcome) -> None:
        self.schedule.on_checked(term, outcome)
        self.restorable = outcome.restorable
        if outcome.uploaded is not None:
            self._record_upload(
                outcome.uploaded, 0 if outcome.published is None else outcome.published.sent_bytes
            )
        if outcome.pruned is not None and (outcome.pruned.snapshots or outcome.pruned.unfinished):
            log.info(
                "snapshots_pruned node=%s snapshots=%d unfinished=%d",
                self._node,
                len(outcome.pruned.snapshots),
                len(outcome.pruned.unfinished),
            )
        if outcome.publish_error is not None:
            self._fail_waiters(outcome.publish_error)
        if outcome.error is not None:
            self._not_before = self._clock() + self.failures.add(outcome.error)
        else:
            self.failures.clear()
        if outcome.result is not None:
            self._answer_waiters(outcome.result)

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
            self.url,
        )

    def _answer_waiters(self, published: Manifest) -> None:
        waiting, self._waiting = self._waiting, []
        for manifest, done in waiting:
            if published.index >= manifest.index:
                done(published)
            else:  # requested while the job was running
                self._waiting.append(_Request(manifest, done))

    def _log_failure(self, delay_s: float, error: RaftkvError) -> None:
        log.error("snapshot_publish_failed node=%s retry_s=%g error=%s", self._node, delay_s, error)

    def _fail_waiters(self, error: RaftkvError) -> None:
        waiting, self._waiting = self._waiting, []
        for _, done in waiting:
            done(error)

    def status(self) -> ArchiveStatus:
        leads = self.schedule.now.term is not None
        published = self.schedule.published if leads else None
        since_s = restorable_since_s(self.schedule.catalogue) if leads else None
        stalled_s = 0.0 if self._progress_at is None else self._clock() - self._progress_at
        is_stalled = stalled_s > STALL_TIMEOUT_S
        state: Literal["standby", "idle", "publishing", "failing"]
        if is_stalled or (leads and self.failures.in_row):
            state = "failing"
        elif not leads:
            state = "standby"
        else:
            state = "publishing" if self.running else "idle"
        return ArchiveStatus(
            store=self.url,
            state=state,
            id=None if published is None else published.snapshot,
            index=0 if published is None else published.index,
            age_s=self.schedule.age_s if leads else None,
            restorable_since=since_s,
            uploads=self._totals.uploads,
            bytes=self._totals.bytes,
            seconds_last=self._upload_seconds_last,
            failures=self.failures.total,
            failures_in_row=self.failures.in_row,
            error=self.failures.describe(stalled_s if is_stalled else 0),
            lost=self.schedule.catalogue.losses if leads else (),
            damage=self.schedule.describe_damage(self.url) if leads and self.schedule.has_checked else "",
        )


def _recency(manifest: Manifest) -> tuple[int, int, int]:
    return manifest.index, manifest.term, manifest.time_ms
