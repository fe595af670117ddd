"""Uploads the leader's snapshots to the backup store. Sans-IO.

It runs on the event loop, and passes blocking work to `run`, one job at a time (`snapshot_job.py`). It only
reads finished snapshots, so an unreachable, slow or full store never delays a write or a compaction.

Only the leader publishes. The catalogue records the latest term and rejects a deposed leader
(`publishing.claim`, `publishing.commit`). A new leader first reads the catalogue, and continues from there.

At most every `spacing_s`, it publishes the newest local snapshot if `publishing.is_worth_sending`. It asks
for a new snapshot after `interval_s` with writes but no snapshot, and at once after a gap in the archived log
or damage to the newest backup. Failures are retried with exponential backoff, from 1 s to a minute.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, Final, Literal

from raftkv.backup.catalogue import Catalogue, Upload, restorable_since_ms
from raftkv.backup.failures import Failures
from raftkv.backup.restorable import Restorable
from raftkv.backup.retention import DEFAULT_RETENTION, Retention, Window, horizon_ms
from raftkv.backup.snapshot_job import Expiry, Outcome, SnapshotJob, Uploaded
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
HOUSEKEEPING_S: Final = 600.0  # between clean-ups (retention, abandoned uploads), also without new snapshots
STALL_TIMEOUT_S: Final = 60.0  # without progress; longer than any store's own timeout
_LONG_AGO: Final = float("-inf")  # the time of what has never happened, after which every pause is over

Done = Callable[[Manifest | BaseException], None]
Run = Callable[[Callable[[], Any], Callable[[Any], None]], None]


@dataclass(frozen=True, slots=True)
class ArchivePolicy:
    """With `interval_s` 0, only snapshots that compaction made are published."""

    interval_s: float = 600.0
    spacing_s: float = 60.0
    keep: Retention = DEFAULT_RETENTION  # this node's own setting


@dataclass(frozen=True, slots=True)
class ShipperInput:
    """The node's current state. An index is 0 if there is no such entry."""

    term: int | None  # None unless the node is the leader
    newest: Manifest | None  # durable on the local disk
    revision: int  # applied
    log_time_ms: int
    gap: int = 0  # the last entry that is missing in the archived log
    # The entry that last retired an object of values which still exists. That object can be deleted only
    # after a later snapshot is in the store, so even an idle cluster needs one.
    retired_index: int = 0
    released_index: int = 0  # The moments before it have lost values that expired while the store was full.


class SnapshotShipper:
    """`prepare` runs on the executor thread before each job. It returns False if the store isn't ready yet,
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
        self._policy = policy
        self._run = run
        self._prepare = prepare
        self._keep = keep or (lambda: policy.keep)
        self._clock = clock
        self._input = ShipperInput(term=None, newest=None, revision=0, log_time_ms=0)  # of the last `advance`
        self._waiting: list[tuple[Manifest, Done]] = []  # the calls of `request` that have no result yet
        self._stopped = False

        # What the last successful job found in the store. Other leaders change the store, so this decides
        # nothing unless `_checked_term` is the current term.
        self._catalogue = Catalogue(cluster=snapshots.cluster)
        self.published: Upload | None = None  # the newest intact snapshot
        self.restorable = Restorable()
        self._checked_term: int | None = None
        self._checked_at = _LONG_AGO
        self._first_checked_at = _LONG_AGO  # the first time in that term

        self._check_due = False  # whether to run a job although no snapshot is due
        self._decided_at = _LONG_AGO  # when a new snapshot was last uploaded or skipped
        self._not_before = _LONG_AGO  # the end of the backoff
        self._progress_at: float | None = None  # when the running job last made progress; None if none runs

        self.chunks_done = 0  # those that the last or running job has sent or confirmed
        self.uploads = 0
        self.uploaded_bytes = 0
        self.upload_seconds_last: float | None = None
        self.failures = Failures(snapshots.url, RETRY_S, self._log_failure)

    @property
    def url(self) -> str:
        return self._snapshots.url

    @property
    def running(self) -> bool:
        return self._progress_at is not None

    @property
    def age_s(self) -> float | None:
        """Age of the newest published snapshot, in log time; None if this node knows of none."""
        if self.published is None:
            return None
        return max(0.0, (self._input.log_time_ms - self.published.log_time_ms) / 1000)

    @property
    def open_gap(self) -> bool:
        """Whether no stored snapshot covers the log's last gap yet, so the newest data is not backed up."""
        return self._input.gap > (0 if self.published is None else self.published.index)

    @property
    def _needed_index(self) -> int:
        """The index from which the store needs a snapshot, because of a gap or damage, or else 0."""
        index = max(self._input.gap, self._catalogue.damaged_index)
        return index if self.published is None or index > self.published.index else 0

    @property
    def losses(self) -> tuple[str, ...]:
        return self._catalogue.losses

    @property
    def has_checked(self) -> bool:
        """Whether this node knows which snapshots the store has."""
        return self._checked_at > _LONG_AGO

    def request(self, manifest: Manifest, done: Done) -> None:
        """Publishes `manifest` or a newer snapshot once the running job has ended. `done` receives the
        published manifest, or the error. Only the leader may call this.
        """
        self._waiting.append((manifest, done))
        self._not_before = _LONG_AGO

    def hand_over(self, successor: SnapshotShipper) -> None:
        """Stops, and leaves the open requests and the counters to the next store's shipper."""
        successor._waiting, self._waiting = self._waiting, []
        successor.uploads, successor.uploaded_bytes = self.uploads, self.uploaded_bytes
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
        if now.gap != self._input.gap:  # A store that has lost its log may have lost the snapshots too.
            self.published, self._checked_at = None, _LONG_AGO
        self._input = now
        if self._stopped or self.running:
            return False
        if now.term is None:
            self._checked_term = None
            if self._waiting:
                error = StoreFenced("this node is no longer the leader; send the request to the leader")
                self._fail_waiters(error)
            return False
        needs_replacement = now.newest is not None and self._may_lack_values(now.newest, now.term, now)
        usable = replace(now, newest=None) if needs_replacement else now
        if self._clock() >= self._not_before and self._is_due(usable):
            self._start(now.term, usable.newest)
            return False
        return needs_replacement or self._wants_snapshot(now)

    def _may_lack_values(self, snapshot: Manifest, term: int, now: ShipperInput) -> bool:
        """Whether values of a local snapshot may have expired while it waited for room in a full store. What
        an earlier leader has released is not known, so there the snapshot's age decides."""
        if snapshot.index < now.released_index:
            return True
        has_expired = snapshot.log_time_ms < horizon_ms(self._keep(), now.log_time_ms)
        return has_expired and snapshot.term < term and snapshot.index < now.retired_index

    @property
    def _knows_store(self) -> bool:
        """Whether the last job ran in this term, and succeeded."""
        return self._checked_term == self._input.term and not self.failures.in_row

    def _is_due(self, now: ShipperInput) -> bool:
        """Whether to start a job, once any backoff is over."""
        if self._waiting or self._check_due or not self._knows_store:
            return True
        if self._clock() - self._checked_at >= self._housekeeping_s:
            return True
        if now.newest is None or (self.published is not None and self.published.index >= now.newest.index):
            return False
        if self._needed_index:
            return True
        pause_s = self._policy.spacing_s
        if self._policy.interval_s:
            pause_s = min(pause_s, self._policy.interval_s)
        return self._clock() - self._decided_at >= pause_s

    @property
    def _housekeeping_s(self) -> float:
        """The longest pause between jobs. It is shorter if values or backups may expire sooner than that."""
        if self._input.retired_index and self._policy.interval_s:
            return min(HOUSEKEEPING_S, self._policy.interval_s)
        keep = self._keep()
        return min(HOUSEKEEPING_S, max(keep.seconds, 1.0)) if isinstance(keep, Window) else HOUSEKEEPING_S

    def _wants_snapshot(self, now: ShipperInput) -> bool:
        """Whether the store needs a snapshot that compaction has not made."""
        if not self._knows_store:
            return False
        if self._needed_index:
            return now.newest is None or now.newest.index < self._needed_index
        if not self._policy.interval_s:
            return False
        age_s = self.age_s
        since = self._first_checked_at if age_s is None else self._clock() - age_s
        if self._clock() - max(since, self._decided_at) < self._policy.interval_s:
            return False
        if self.published is None:
            return bool(now.revision or now.retired_index)
        return now.revision > self.published.revision or now.retired_index > self.published.index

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
            target=max(candidates, key=_sort_key, default=None),
            is_requested=bool(self._waiting),
            restorable=self.restorable,
            expiry=self._expiry,
            should_continue=lambda: self._should_continue(term),
            clock=self._clock,
        )
        self._progress_at = self._clock()
        self._check_due = False
        self.chunks_done = 0
        self._run(lambda: job.run() if self._prepare() else None, lambda result: self._ended(term, result))

    def _expiry(self) -> Expiry:
        """Runs on the job's thread."""
        now = self._input
        return Expiry(self._keep(), now.log_time_ms, now.retired_index, now.released_index)

    def _should_continue(self, term: int) -> bool:
        """Runs on the job's thread before each chunk, which also shows that the store responds."""
        self._progress_at = self._clock()
        self.chunks_done += 1
        return self._input.term == term and not self._stopped

    def _ended(self, term: int, result: Outcome | BaseException | None) -> None:
        self._progress_at = None
        if result is None:  # The store is not ready.
            self._check_due = True
            self._not_before = self._clock() + NOT_READY_S
            return
        if isinstance(result, Outcome):
            self._succeeded(term, result)
            return
        if isinstance(result, SnapshotMissing) and self._input.term == term:
            # Local retention deleted the snapshot before `hold`. A newer one is next.
            self._not_before = self._clock() + SUPERSEDED_S
            return
        if isinstance(result, StoreFenced) and (self._input.term != term or self._stopped):
            log.info("snapshot_publish_broken_off node=%s reason=%s", self._node, result)
            self._fail_waiters(result)
            return
        self._not_before = self._clock() + self.failures.add(result)
        assert self.failures.error is not None
        self._fail_waiters(self.failures.error)

    def _succeeded(self, term: int, outcome: Outcome) -> None:
        if self._checked_term != term:
            self._first_checked_at = self._clock()
        self._checked_term, self._checked_at = term, self._clock()
        self.published, self._catalogue = outcome.published, outcome.catalogue
        self.restorable = outcome.restorable
        if outcome.decided:
            self._decided_at = self._clock()
        if outcome.uploaded is not None:
            self._count(outcome.uploaded, 0 if outcome.published is None else outcome.published.sent_bytes)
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

    def _count(self, uploaded: Uploaded, sent_bytes: int) -> None:
        self.uploads += 1
        self.uploaded_bytes += sent_bytes
        self.upload_seconds_last = uploaded.seconds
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
                self._waiting.append((manifest, done))

    def _log_failure(self, delay_s: float, error: RaftkvError) -> None:
        log.error("snapshot_publish_failed node=%s retry_s=%g error=%s", self._node, delay_s, error)

    def _fail_waiters(self, error: RaftkvError) -> None:
        waiting, self._waiting = self._waiting, []
        for _, done in waiting:
            done(error)

    def status(self) -> ArchiveStatus:
        leads = self._input.term is not None
        published = self.published if leads else None
        since_ms = restorable_since_ms(self._catalogue) if leads else 0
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
            age_s=self.age_s if leads else None,
            restorable_since=since_ms / 1000 if since_ms else None,
            uploads=self.uploads,
            bytes=self.uploaded_bytes,
            seconds_last=self.upload_seconds_last,
            failures=self.failures.total,
            failures_in_row=self.failures.in_row,
            error=self.failures.describe(stalled_s if is_stalled else 0),
            lost=self.losses if leads else (),
            damage=self._describe_damage() if leads and self.has_checked else "",
        )

    def _describe_damage(self) -> str:
        if self._needed_index > self._input.gap:  # A gap has an alarm of its own.
            return f"{self.url} has lost {', '.join(self.losses)}, and has no later snapshot yet"
        for snapshot in self._catalogue.snapshots:
            if snapshot.damage and snapshot.pinned:
                return (
                    f"the pinned snapshot {snapshot.snapshot} is damaged. If no copy of it is left, give it "
                    f"up: raftkv backup unpin {snapshot.snapshot} --from {self.url}"
                )
        return ""


def _sort_key(manifest: Manifest) -> tuple[int, int, int]:
    return manifest.index, manifest.term, manifest.time_ms
