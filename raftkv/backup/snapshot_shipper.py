"""Uploads the leader's snapshots to the backup store. Sans-IO.

It runs on the event loop, and passes blocking work to `run`, one job at a time. It only reads finished
snapshots, so an unreachable, slow or full store never delays a write or a compaction.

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
from raftkv.backup.failures import Failures, is_full
from raftkv.backup.publishing import OLD_MS
from raftkv.backup.restorable import Restorable, raise_floor
from raftkv.backup.retention import DEFAULT_RETENTION, Retention, Window, horizon_ms
from raftkv.backup.snapshots import Pruned, PublishedSnapshots
from raftkv.backup.status import ArchiveStatus
from raftkv.backup.stored_log import StoredLog
from raftkv.errors import RaftkvError, SnapshotMissing, StoreFenced, StoreUnavailable
from raftkv.snapshot.codec import Manifest
from raftkv.snapshot.directory import DirectoryStore

log = logging.getLogger("raftkv.backup")

RETRY_S: Final = (1.0, 60.0)  # the initial and the maximum backoff
HOUSEKEEPING_S: Final = 600.0  # between clean-ups (retention, abandoned uploads), also without new snapshots
STALL_TIMEOUT_S: Final = 60.0  # without progress; longer than any store's own timeout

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
    """The node's current state. `term` is None unless it is the leader. The archived log has a gap before
    index `gap`, unless that is 0. `retired_index` is the log index at which the newest object of values that
    still exists was retired, or 0. It can be deleted only after a later snapshot, even in an idle cluster.
    The moments before `released_index` have lost values that expired while the store was full.
    """

    term: int | None
    newest: Manifest | None  # durable on the local disk
    revision: int  # applied
    log_time_ms: int
    gap: int = 0
    retired_index: int = 0
    released_index: int = 0


@dataclass(frozen=True, slots=True)
class _Outcome:
    published: Upload | None  # the newest in the store
    catalogue: Catalogue
    restorable: Restorable
    result: Manifest | None = None  # the result for callers of `request`
    uploaded: Manifest | None = None
    decided: bool = False  # a new snapshot was uploaded or deliberately skipped
    seconds: float = 0.0
    publish_error: StoreUnavailable | None = None  # the store is full
    pruned: Pruned | None = None
    prune_error: RaftkvError | None = None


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
        self._waiting: list[tuple[Manifest, Done]] = []
        self._stopped = False
        self._check_due = False
        self._term: int | None = None  # None unless this node is the leader
        self._checked_term: int | None = None  # the term in which the catalogue was last read
        self._checked_at = float("-inf")
        self._first_checked_at = float("-inf")  # the first time in this term
        self._decided_at = float("-inf")  # when a new snapshot was last uploaded or skipped
        self._not_before = float("-inf")
        self._progress_at: float | None = None  # when the running job last made progress; None if none runs
        self._log_time_ms = 0
        self._gap = 0
        self._catalogue = Catalogue(cluster=snapshots.cluster)  # as the last job saw it
        self._retired_index = self._released_index = 0
        self.restorable = Restorable()
        self.published: Upload | None = None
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
        return max(0.0, (self._log_time_ms - self.published.log_time_ms) / 1000)

    @property
    def open_gap(self) -> bool:
        """Whether no stored snapshot covers the log's last gap yet, so the newest data is not backed up."""
        return self._gap > (0 if self.published is None else self.published.index)

    @property
    def _needed_index(self) -> int:
        """The index from which the store needs a snapshot, because of a gap or damage, or else 0."""
        index = max(self._gap, self._catalogue.damaged_index)
        return index if self.published is None or index > self.published.index else 0

    @property
    def losses(self) -> tuple[str, ...]:
        return self._catalogue.losses

    @property
    def has_checked(self) -> bool:
        """Whether this node knows which snapshots the store has."""
        return self._checked_at > float("-inf")

    def request(self, manifest: Manifest, done: Done) -> None:
        """Publishes `manifest` or a newer snapshot once the running job has ended. `done` receives the
        published manifest, or the error. Only the leader may call this.
        """
        self._waiting.append((manifest, done))
        self._not_before = float("-inf")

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
        if now.gap != self._gap:
            self._gap, self.published, self._checked_at = now.gap, None, float("-inf")
        self._term, self._log_time_ms = now.term, now.log_time_ms
        self._retired_index, self._released_index = now.retired_index, now.released_index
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

    # --- deciding what is due ----------------------------------------------------------------------

    def _may_lack_values(self, snapshot: Manifest, term: int, now: ShipperInput) -> bool:
        """Whether values of a local snapshot may have expired while it waited for room in a full store. What
        an earlier leader has released is not known, so there the snapshot's age decides."""
        if snapshot.index < now.released_index:
            return True
        has_expired = snapshot.log_time_ms < horizon_ms(self._keep(), now.log_time_ms)
        return has_expired and snapshot.term < term and snapshot.index < now.retired_index

    def _is_due(self, now: ShipperInput) -> bool:
        if self._waiting or self._check_due or self._checked_term != now.term or self.failures.in_row:
            return True
        if self._clock() - self._checked_at >= self._housekeeping_s:
            return True
        newer = now.newest is not None and (self.published is None or now.newest.index > self.published.index)
        if newer and self._needed_index:
            return True
        pause_s = self._policy.spacing_s
        if self._policy.interval_s:
            pause_s = min(pause_s, self._policy.interval_s)
        return newer and self._clock() - self._decided_at >= pause_s

    @property
    def _housekeeping_s(self) -> float:
        if self._retired_index and self._policy.interval_s:
            return min(HOUSEKEEPING_S, self._policy.interval_s)
        keep = self._keep()
        return min(HOUSEKEEPING_S, max(keep.seconds, 1.0)) if isinstance(keep, Window) else HOUSEKEEPING_S

    def _wants_snapshot(self, now: ShipperInput) -> bool:
        if self._checked_term != now.term or self.failures.in_row:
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

    # --- the job -----------------------------------------------------------------------------------

    def _start(self, term: int, newest: Manifest | None) -> None:
        requested = [manifest for manifest, _ in self._waiting]
        target = max([*requested, *([newest] if newest is not None else [])], key=_sort_key, default=None)
        self._progress_at, self._check_due, self.chunks_done = self._clock(), False, 0
        self._run(lambda: self._work(target, term, bool(requested)), lambda result: self._ended(term, result))

    def _work(self, target: Manifest | None, term: int, requested: bool) -> _Outcome | None:
        """Runs on an executor thread."""
        if not self._prepare():
            return None
        catalogue = self._snapshots.catalogue()
        if requested and target is not None:  # A snapshot that is there already must be confirmed too.
            for stored in catalogue.intact:
                if stored.index >= target.index:
                    catalogue = self._snapshots.confirm(
                        catalogue, stored, lambda: self._should_continue(term)
                    )
        outcome = _Outcome(next(reversed(catalogue.intact), None), catalogue, self.restorable)
        try:
            if target is not None:
                outcome = self._publish(outcome, target, term, requested)
        except StoreUnavailable as error:
            if not is_full(error):
                raise
            outcome = replace(outcome, publish_error=error)  # Only pruning can make room.
        return self._prune(outcome, term)

    def _publish(self, outcome: _Outcome, target: Manifest, term: int, requested: bool) -> _Outcome:
        stored, started_at = outcome.published, self._clock()
        if stored is not None and stored.index >= target.index:
            return replace(outcome, result=self._snapshots.manifest(stored.snapshot) if requested else None)
        # Nothing expires before a later snapshot is in the store, even if the cluster has become idle.
        due_ms = max(horizon_ms(self._keep(), self._log_time_ms), self._log_time_ms - OLD_MS)
        is_outdated = stored is not None and (
            stored.index < self._released_index or stored.log_time_ms < due_ms
        )
        if not (requested or is_outdated or self._is_worth_sending(target)):
            return replace(outcome, decided=True)
        with self._local.hold(target.id):  # Compaction may supersede the snapshot during the upload.
            stored = self._snapshots.publish(
                self._local,
                target.id,
                term=term,
                publisher=self._node,
                sent_log_ms=self._log_time_ms,
                should_continue=lambda: self._should_continue(term),
            )
        seconds = self._clock() - started_at
        return replace(
            outcome, published=stored, result=target, uploaded=target, decided=True, seconds=seconds
        )

    def _prune(self, outcome: _Outcome, term: int) -> _Outcome:
        keep, now_log_ms = self._keep(), self._log_time_ms
        try:
            pruned = self._snapshots.prune(
                keep, term=term, now_log_ms=now_log_ms, step=lambda: self._should_continue(term)
            )
            outcome = replace(outcome, pruned=pruned)
            if self._retired_index:
                floor = max(pruned.log_index, self._released_index)
                outcome = replace(outcome, restorable=self._snapshots.release_values(floor))
            catalogue = self._log.enter_sections()
            outcome = replace(outcome, published=next(reversed(catalogue.intact), None), catalogue=catalogue)
        except RaftkvError as error:
            outcome = replace(outcome, prune_error=error)
        if is_full(outcome.publish_error or outcome.prune_error):
            catalogue = raise_floor(self._snapshots.catalogue(), outcome.restorable.floor)
            return replace(outcome, restorable=Restorable.of(catalogue, horizon_ms(keep, now_log_ms)))
        return outcome

    def _is_worth_sending(self, target: Manifest) -> bool:
        log = self._log.newest()
        return self._snapshots.is_worth_sending(target, log.last if log is not None and log.stated else 0)

    def _should_continue(self, term: int) -> bool:
        self._progress_at = self._clock()
        self.chunks_done += 1
        return self._term == term and not self._stopped

    def _ended(self, term: int, result: _Outcome | BaseException | None) -> None:
        self._progress_at = None
        if result is None:
            self._check_due = True
            self._not_before = self._clock() + RETRY_S[0] / 4
            return
        if isinstance(result, _Outcome):
            self._succeeded(term, result)
            return
        if isinstance(result, SnapshotMissing) and self._term == term:
            # Local retention deleted the snapshot before `hold`. A newer one is next.
            self._not_before = self._clock() + RETRY_S[0]
            return
        if isinstance(result, StoreFenced) and (self._term != term or self._stopped):
            log.info("snapshot_publish_broken_off node=%s reason=%s", self._node, result)
            self._fail_waiters(result)
            return
        self._not_before = self._clock() + self.failures.add(result)
        assert self.failures.error is not None
        self._fail_waiters(self.failures.error)

    def _succeeded(self, term: int, outcome: _Outcome) -> None:
        if self._checked_term != term:
            self._first_checked_at = self._clock()
        self._checked_term, self._checked_at = term, self._clock()
        self.published, self._catalogue = outcome.published, outcome.catalogue
        self.restorable = outcome.restorable
        if outcome.decided:
            self._decided_at = self._clock()
        if outcome.uploaded is not None:
            manifest = outcome.uploaded
            self.uploads += 1
            sent_bytes = 0 if outcome.published is None else outcome.published.sent_bytes
            self.uploaded_bytes += sent_bytes
            self.upload_seconds_last = outcome.seconds
            log.info(
                "snapshot_published node=%s snapshot=%s bytes=%d sent_bytes=%d seconds=%.3f store=%s",
                self._node,
                manifest.id,
                manifest.bytes,
                sent_bytes,
                outcome.seconds,
                self.url,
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
        if (error := outcome.publish_error or outcome.prune_error) is not None:
            self._not_before = self._clock() + self.failures.add(error)
        else:
            self.failures.clear()
        waiting, self._waiting = self._waiting, []
        for manifest, done in waiting:
            if outcome.result is not None and outcome.result.index >= manifest.index:
                done(outcome.result)
            else:  # requested while the job was running
                self._waiting.append((manifest, done))

    def _log_failure(self, delay_s: float, error: RaftkvError) -> None:
        log.error("snapshot_publish_failed node=%s retry_s=%g error=%s", self._node, delay_s, error)

    def _fail_waiters(self, error: RaftkvError) -> None:
        waiting, self._waiting = self._waiting, []
        for _, done in waiting:
            done(error)

    # --- status ------------------------------------------------------------------------------------

    def status(self) -> ArchiveStatus:
        leads = self._term is not None
        published = self.published if leads else None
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
            restorable_since=(restorable_since_ms(self._catalogue) / 1000 or None) if leads else None,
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
        if self._needed_index > self._gap:  # A gap has an alarm of its own.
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
