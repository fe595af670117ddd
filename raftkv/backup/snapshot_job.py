"""One job of the snapshot shipper: publishes a snapshot if the store needs it, and then applies retention.

It blocks, so it runs on an executor thread. `snapshot_shipper.py` decides when, and gets the `Outcome` on the
event loop. A full store doesn't end the job, because only its second half can make room.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

from raftkv.backup.bucket import Step
from raftkv.backup.catalogue import Catalogue
from raftkv.backup.failures import is_full
from raftkv.backup.pruning import Pruned, prune, release_values
from raftkv.backup.publishing import OLD_MS
from raftkv.backup.restorable import Restorable, raise_floor
from raftkv.backup.retention import Retention, horizon_ms
from raftkv.backup.snapshots import PublishedSnapshots
from raftkv.backup.stored_log import StoredLog
from raftkv.backup.uploads import Upload
from raftkv.errors import RaftkvError, StoreFenced, StoreUnavailable
from raftkv.snapshot.codec import Manifest
from raftkv.snapshot.directory import DirectoryStore


@dataclass(frozen=True, slots=True)
class Expiry:
    """What decides which backups and values have expired. The indexes are as in `ShipperInput`."""

    keep: Retention
    log_time_ms: int
    retired_index: int
    released_index: int

    @property
    def horizon_ms(self) -> int:
        return horizon_ms(self.keep, self.log_time_ms)


@dataclass(frozen=True, slots=True)
class Uploaded:
    manifest: Manifest
    seconds: float


@dataclass(frozen=True, slots=True)
class Outcome:
    """What a job has done and found. Each half can fail while the other succeeds."""

    published: Upload | None  # the newest intact snapshot in the store
    catalogue: Catalogue
    restorable: Restorable
    result: Manifest | None = None  # for those who requested a snapshot
    uploaded: Uploaded | None = None
    decided: bool = False  # a new snapshot was uploaded or deliberately skipped
    publish_error: StoreUnavailable | None = None  # the store is full
    pruned: Pruned | None = None  # None if pruning has failed
    prune_error: RaftkvError | None = None

    @property
    def sent_bytes(self) -> int:
        return 0 if self.published is None else self.published.sent_bytes

    @property
    def error(self) -> RaftkvError | None:
        return self.publish_error or self.prune_error


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotJob:
    """The inputs of one job. It changes nothing in the shipper: its results are all in the `Outcome`."""

    snapshots: PublishedSnapshots
    log: StoredLog
    local: DirectoryStore
    node: str
    term: int  # in which the node leads
    target: Manifest | None  # the local snapshot to publish; with None, the job only prunes
    is_requested: bool  # Somebody waits for `target`, so it is sent even if the log would do.
    restorable: Restorable  # as the previous job left it
    expiry: Callable[[], Expiry]  # asked at each decision, because an upload may take long
    on_chunk: Step  # reports progress
    is_interrupted: Callable[[], bool]  # whether the node has been deposed, or is stopping
    clock: Callable[[], float]

    def run(self) -> Outcome:
        """Raises like `PublishedSnapshots.publish`, unless the store is only full."""
        catalogue, target = self.snapshots.catalogue(), self.target
        if self.is_requested and target is not None:
            # A snapshot that is there already satisfies the request only if it can still be read.
            for stored in catalogue.intact:
                if stored.index >= target.index:
                    catalogue = self.snapshots.confirm(catalogue, stored, self.on_chunk)
        outcome = Outcome(catalogue.newest_intact, catalogue, self.restorable)
        if target is not None:
            try:
                outcome = self._publish(outcome, target)
            except StoreUnavailable as error:
                if not is_full(error):
                    raise
                outcome = replace(outcome, publish_error=error)
        return self._prune(outcome)

    def _publish(self, outcome: Outcome, target: Manifest) -> Outcome:
        """Uploads `target`, unless the store has a snapshot that is as new, or its log serves as well."""
        stored, started_at = outcome.published, self.clock()
        if stored is not None and stored.index >= target.index:
            result = self.snapshots.manifest(stored.snapshot) if self.is_requested else None
            return replace(outcome, result=result)
        if not (self.is_requested or self._is_outdated(stored) or self._is_worth_sending(target)):
            return replace(outcome, decided=True)
        with self.local.hold(target.id):  # Compaction may supersede the snapshot during the upload.
            stored = self.snapshots.publish(
                self.local,
                target.id,
                term=self.term,
                publisher=self.node,
                sent_log_ms=self.expiry().log_time_ms,
                step=partial(self._upload_step, target),
            )
        uploaded = Uploaded(target, self.clock() - started_at)
        return replace(outcome, published=stored, result=target, uploaded=uploaded, decided=True)

    def _upload_step(self, target: Manifest) -> None:
        self.on_chunk()
        if self.is_interrupted():
            raise StoreFenced(f"publishing {target.id} was interrupted")

    def _is_outdated(self, stored: Upload | None) -> bool:
        """Whether the store's newest snapshot has lost values, or is too old. Nothing expires before a later
        snapshot is in the store, so age counts even if the cluster has become idle."""
        if stored is None:
            return False
        expiry = self.expiry()
        due_ms = max(expiry.horizon_ms, expiry.log_time_ms - OLD_MS)
        return stored.index < expiry.released_index or stored.log_time_ms < due_ms

    def _is_worth_sending(self, target: Manifest) -> bool:
        newest = self.log.newest()
        # A log whose end is not known for certain can't stand in for a snapshot.
        log_index = newest.last if newest is not None and newest.stated else 0
        return self.snapshots.is_worth_sending(target, log_index)

    def _prune(self, outcome: Outcome) -> Outcome:
        """Applies retention. If a step fails, the outcome still has the results of those before it."""
        expiry = self.expiry()
        try:
            pruned = prune(
                self.snapshots, expiry.keep, term=self.term, now_log_ms=expiry.log_time_ms, step=self.on_chunk
            )
            outcome = replace(outcome, pruned=pruned)
            outcome = replace(outcome, restorable=self._release_values(pruned))
            catalogue = self.log.enter_sections()
            outcome = replace(outcome, published=catalogue.newest_intact, catalogue=catalogue)
        except RaftkvError as error:
            outcome = replace(outcome, prune_error=error)
        if is_full(outcome.error):  # Values then expire by their age too (`restorable.py`).
            catalogue = raise_floor(self.snapshots.catalogue(), outcome.restorable.floor)
            return replace(outcome, restorable=Restorable.of(catalogue, expiry.horizon_ms))
        return outcome

    def _release_values(self, pruned: Pruned) -> Restorable:
        """Gives up the moments that retention doesn't need, but only if an object of values waits
        for that."""
        expiry = self.expiry()
        if not expiry.retired_index:
            return self.restorable
        return release_values(self.snapshots, max(pruned.log_index, expiry.released_index))
