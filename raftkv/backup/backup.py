"""Coordinates a node's uploads of snapshots and the log. Sans-IO.

Nothing is uploaded until the cluster has recorded the store. The leader finds or creates it, and its
`identity` becomes part of the membership. Each job then verifies that identity, so nothing is written to the
mount point of an unmounted file system.

Protocol level 1 is the exception. The first release has no identities and only store format 1, so a cluster
at that level keeps using format 1.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, Final

from raftkv.backup.log_shipper import LogShipper
from raftkv.backup.markers import check_has_values
from raftkv.backup.older import format_1
from raftkv.backup.older.format_1_log import CompatibleLog
from raftkv.backup.position import Position
from raftkv.backup.restorable import Restorable
from raftkv.backup.retention import Retention
from raftkv.backup.snapshot_schedule import ArchivePolicy, ShipperInput
from raftkv.backup.snapshot_shipper import SnapshotShipper
from raftkv.backup.snapshots import PublishedSnapshots
from raftkv.backup.status import ArchiveStatus, LogArchiveStatus
from raftkv.backup.store import BackupStore
from raftkv.backup.stored_log import other_history
from raftkv.errors import StoreUnavailable
from raftkv.model import StoreIdentity, StoreList
from raftkv.snapshot.codec import Manifest
from raftkv.snapshot.directory import DirectoryStore

EVERYTHING: Final = 1 << 62  # above every log index
# A new cluster is at level 1 until its leader has reached every member. It waits this long for a higher level
# before it creates a store in format 1, which it would have to convert a moment later.
LEVEL_WAIT_S: Final = 5.0

Job = Callable[[], Any]
Done = Callable[[Any], None]
Run = Callable[[str, Job, Done], None]  # (thread name, blocking job, callback for its result)


@dataclass(frozen=True, slots=True)
class _Committed:
    """What `Backup.advance` was last told about the cluster. Jobs read it from their threads."""

    store: StoreIdentity | None = None
    level_1: bool = False
    has_values: bool = False


class Backup:
    """The two shippers to one store. When the cluster moves to another store, a new `Backup` takes over:

        running -> `pause` -> `switch_to` -> the cluster records `successor` -> `hand_over`

    `resume` or a change of term leads back to running, until the cluster has recorded the new store.

    `run` uses two independent executor threads, "archive" and "log-archive". An `interval_s` of 0 disables
    log archiving. `lease_s` is an election timeout. `clock` is monotonic, and `wall_clock` is Unix time.
    """

    def __init__(
        self,
        store: BackupStore,
        cluster: str,
        local: DirectoryStore,
        *,
        node: str,
        policy: ArchivePolicy,
        interval_s: float,
        lease_s: float,
        run: Run,
        keep: Callable[[], Retention] | None = None,
        clock: Callable[[], float] = time.monotonic,
        wall_clock: Callable[[], float] = time.time,
    ) -> None:
        self.store = store
        self._cluster = cluster
        self._clock = clock
        self._committed = _Committed()
        self._level_due_at = clock() + LEVEL_WAIT_S
        self._uses_format_1 = False  # as the last job found at level 1
        self._behind_snapshots: StoreUnavailable | None = None  # `divergence`, if there is no log shipper
        self._paused_term: int | None = None  # None while running
        self.successor: StoreList | None = None  # what the cluster is to record next; set only while paused
        self.released_index = 0  # See `release_before`. It never decreases.
        self.identity: StoreIdentity | None = None  # as the last job found it, for the cluster to record
        stored_log = CompatibleLog(store, cluster)
        self._snapshot_shipper = SnapshotShipper(
            PublishedSnapshots(store, cluster),
            stored_log,
            local,
            node=node,
            policy=policy,
            run=lambda job, done: run("archive", job, done),
            prepare=self._prepare,
            keep=keep,
            clock=clock,
        )
        self._snapshot_schedule = self._snapshot_shipper.schedule
        self._log_shipper: LogShipper | None = None
        if interval_s:
            self._log_shipper = LogShipper(
                stored_log,
                node=node,
                interval_s=interval_s,
                lease_s=lease_s,
                run=lambda job, done: run("log-archive", self._with_identity_check(job), done),
                clock=clock,
                wall_clock=wall_clock,
            )

    def archived(self) -> int:
        """Returns the index up to which the store has the log, so that the journal may drop it."""
        return EVERYTHING if self._log_shipper is None else self._log_shipper.archived

    @property
    def restorable(self) -> Restorable:
        """The moments whose values must be kept. It advances only while `advance` gets a `retired_index`."""
        return self._snapshot_shipper.restorable

    @property
    def divergence(self) -> StoreUnavailable | None:
        """The error to report while the store is known to have another history than this node."""
        return self._behind_snapshots if self._log_shipper is None else self._log_shipper.divergence

    @property
    def is_confirmed(self) -> bool:
        """Whether the store was found to have this node's history. Until then, nothing is deleted there."""
        if self._log_shipper is None:
            return self._snapshot_schedule.has_checked and self._behind_snapshots is None
        return self._log_shipper.is_confirmed

    @property
    def setbacks(self) -> int:
        """How often the store was found to lack entries that it once had, like an older copy of itself."""
        return 0 if self._log_shipper is None else self._log_shipper.setbacks

    @property
    def chunks_done(self) -> int:
        return self._snapshot_shipper.chunks_done

    @property
    def is_idle(self) -> bool:
        is_shipping_log = self._log_shipper is not None and self._log_shipper.running
        return not (is_shipping_log or self._snapshot_shipper.running)

    def pause(self, term: int) -> None:
        """Starts no more jobs in this term, because the cluster is about to switch stores."""
        self._paused_term = term

    def resume(self) -> None:
        self._paused_term = self.successor = None

    def switch_to(self, stores: StoreList) -> None:
        """Has the cluster record `stores`, unless another leader may have written here since the `pause`."""
        if self._paused_term is not None:
            self.successor = stores

    def hand_over(self, successor: Backup) -> None:
        """Stops, because the cluster has recorded the store of `successor`."""
        self._snapshot_shipper.hand_over(successor._snapshot_shipper)
        self.stop()

    def request(self, manifest: Manifest, done: Done) -> None:
        """See `SnapshotShipper.request`."""
        self._snapshot_shipper.request(manifest, done)
        self.check_log()

    def check_log(self) -> None:
        """Finds out soon whether the store still has the end of the log, even in an idle cluster."""
        if self._log_shipper is not None:
            self._log_shipper.restate()

    def release_before(self, index: int) -> None:
        """Gives up restores to the moments before this log index, because one of their values is deleted."""
        self.released_index = max(self.released_index, index)

    def note_losses(self, losses: tuple[str, ...]) -> None:
        """Takes `Catalogue.losses`, which other processes may have changed."""
        if losses != self._snapshot_schedule.catalogue.losses:
            self._snapshot_shipper.recheck_store()

    def stop(self) -> None:
        self._snapshot_shipper.stop()
        if self._log_shipper is not None:
            self._log_shipper.stop()

    def advance(
        self,
        now: Position,
        newest: Manifest | None,
        recorded: StoreIdentity | None,
        *,
        level_1: bool = False,
        retired_index: int = 0,
        has_values: bool = False,
    ) -> bool:
        """Call this on every tick. Returns True if a new local snapshot is needed. `recorded` and `level_1`
        describe the committed membership: its store, and whether its protocol level is 1. See `ShipperInput`
        for `retired_index`. A restored cluster that `has_values` records only the store that they are in."""
        if self._uses_format_1 and not level_1:
            self._uses_format_1 = False
            self._snapshot_shipper.recheck_store()
        self._committed = _Committed(recorded, level_1, has_values)
        if now.term != self._paused_term:
            self.resume()
        gap = 0
        if self._log_shipper is not None:
            self._log_shipper.advance(
                now, may_send=self._may_ship_log(now), snapshot=self._snapshot_schedule.published
            )
            gap = self._log_shipper.gap
        elif now.term is None:  # A deposed leader is behind the store without having diverged.
            self._behind_snapshots = None
        else:
            self._compare_snapshots(now.applied)
        if self._paused_term is not None:
            return False
        shipper_input = ShipperInput(
            term=now.term,
            newest=newest,
            revision=now.revision,
            log_time_ms=now.log_time_ms,
            gap=gap,
            retired_index=retired_index,
            released_index=self.released_index,
        )
        return self._snapshot_shipper.advance(shipper_input)

    def _may_ship_log(self, now: Position) -> bool:
        if self._paused_term is not None:
            return False
        if self._committed.store is not None:
            return True
        # Level 1 records no store. Followers only read there, to learn what their journals may drop.
        return self._committed.level_1 and (self._uses_format_1 or now.term is None)

    def _compare_snapshots(self, applied: int) -> None:
        """Without an archived log, a rolled-back leader is recognized only by a snapshot from its future."""
        published = self._snapshot_schedule.published
        if self._behind_snapshots is None and published is not None and published.index > applied:
            detail = f"has entries up to {published.index}, and this cluster's log ends at {applied}"
            self._behind_snapshots = other_history(self.store.url, detail)
            self._snapshot_shipper.recheck_store()

    def _prepare(self) -> bool:
        """Returns False until the cluster has recorded the store. Runs on an executor thread.

        Raises StoreUnavailable if the store's log has diverged: a restore would mix it with our snapshots.
        """
        if (error := self.divergence) is not None:
            raise error
        recorded = self._committed.store
        if self._committed.level_1 and recorded is None:
            if self.store.is_new():
                if self._clock() < self._level_due_at:
                    return False
                format_1.create(self.store.bucket, self._cluster)
            self._uses_format_1 = self.store.has_format_1()
            if self._uses_format_1:
                return True
        if self._committed.has_values and recorded is None:
            check_has_values(self.store, self._cluster, recorded)
        self.identity = self.store.identify(self._cluster, recorded)
        return self.identity == recorded and not self._awaits_comparison

    @property
    def _awaits_comparison(self) -> bool:
        """Whether the log shipper is about to find out if the store has this node's history. Snapshots wait
        for that, but not for a shipper that fails."""
        shipper = self._log_shipper
        return shipper is not None and not shipper.is_confirmed and not shipper.failures.in_row

    def _with_identity_check(self, job: Job) -> Job:
        """Returns a job that first verifies the store's identity, if the cluster has recorded one."""
        recorded = self._committed.store
        if recorded is None:
            return job

        def checked() -> Any:
            self.store.ensure_identity(self._cluster, recorded)
            return job()

        return checked

    def status(self) -> ArchiveStatus:
        return self._snapshot_shipper.status()

    def log_status(self) -> LogArchiveStatus | None:
        if self._log_shipper is None:
            return None
        return replace(
            self._log_shipper.status(),
            open_gap=self._snapshot_schedule.open_gap and self._snapshot_schedule.has_checked,
        )
