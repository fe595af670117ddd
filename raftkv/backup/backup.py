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
from dataclasses import replace
from typing import Any, Final

from raftkv.backup.format_1_log import CompatibleLog
from raftkv.backup.log_shipper import LogShipper, Position
from raftkv.backup.restorable import Restorable
from raftkv.backup.snapshot_shipper import ArchivePolicy, ShipperInput, SnapshotShipper
from raftkv.backup.snapshots import PublishedSnapshots
from raftkv.backup.status import ArchiveStatus, LogArchiveStatus
from raftkv.backup.store import BackupStore
from raftkv.backup.stored_log import OTHER_HISTORY
from raftkv.errors import StoreUnavailable
from raftkv.model import StoreIdentity
from raftkv.snapshot.codec import Manifest
from raftkv.snapshot.directory import DirectoryStore

EVERYTHING: Final = 1 << 62
# A new cluster is at level 1 until its leader has reached every member. It waits this long for a higher level
# before it creates a store in format 1, which it would have to convert a moment later.
LEVEL_WAIT_S: Final = 5.0

Job = Callable[[], Any]
Done = Callable[[Any], None]
Run = Callable[[str, Job, Done], None]  # (thread name, blocking job, callback for its result)


class Backup:
    """`run` uses two independent executor threads, "archive" and "log-archive". An `interval_s` of 0 disables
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
        clock: Callable[[], float] = time.monotonic,
        wall_clock: Callable[[], float] = time.time,
    ) -> None:
        self._store = store
        self._cluster = cluster
        self._run = run
        self._clock = clock
        self._recorded: StoreIdentity | None = None
        self._level_1 = False
        self._has_values = False
        self._level_due_at = clock() + LEVEL_WAIT_S
        self._uses_format_1 = False
        self.identity: StoreIdentity | None = None
        stored_log = CompatibleLog(store, cluster)
        self._snapshot_shipper = SnapshotShipper(
            PublishedSnapshots(store, cluster),
            stored_log,
            local,
            node=node,
            policy=policy,
            run=lambda job, done: run("archive", job, done),
            prepare=self._prepare,
            clock=clock,
        )
        self._log_shipper: LogShipper | None = None
        if interval_s:
            self._log_shipper = LogShipper(
                stored_log,
                node=node,
                interval_s=interval_s,
                lease_s=lease_s,
                run=lambda job, done: run("log-archive", self._checked(job), done),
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

    def request(self, manifest: Manifest, done: Done) -> None:
        """See `SnapshotShipper.request`."""
        self._snapshot_shipper.request(manifest, done)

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
        for `retired_index`. A cluster that `has_values` in its store does not move to one without them."""
        if self._uses_format_1 and not level_1:
            self._uses_format_1 = False
            self._snapshot_shipper.recheck_store()
        self._recorded, self._level_1, self._has_values = recorded, level_1, has_values
        gap = 0
        if self._log_shipper is not None:
            if recorded is None:  # Followers only read, to learn what their journals may drop.
                may_send = level_1 and (self._uses_format_1 or now.term is None)
            else:
                may_send = recorded.url == self._store.url
            self._log_shipper.advance(now, may_send=may_send)
            gap = self._log_shipper.gap
        shipper_input = ShipperInput(now.term, newest, now.revision, now.log_time_ms, gap, retired_index)
        return self._snapshot_shipper.advance(shipper_input)

    def _prepare(self) -> bool:
        """Returns False until the cluster has recorded the store. Runs on an executor thread.

        Raises StoreUnavailable if the store's log has diverged: a restore would mix it with our snapshots.
        """
        error = None if self._log_shipper is None else self._log_shipper.failures.error
        if isinstance(error, StoreUnavailable) and error.reason == OTHER_HISTORY:
            raise error
        recorded = self._recorded
        if self._level_1 and recorded is None:
            if self._store.is_new():
                if self._clock() < self._level_due_at:
                    return False
                self._store.create_format_1(self._cluster)
            self._uses_format_1 = self._store.has_format_1()
            if self._uses_format_1:
                return True
        if self._has_values and (recorded is None or recorded.url != self._store.url):
            self._store.check_has_values(self._cluster, recorded)
        self.identity = self._store.identify(self._cluster, recorded)
        return self.identity == recorded

    def _checked(self, job: Job) -> Job:
        recorded = self._recorded
        if recorded is None:
            return job

        def checked() -> Any:
            self._store.check(self._cluster, recorded)
            return job()

        return checked

    def status(self) -> ArchiveStatus:
        return self._snapshot_shipper.status()

    def log_status(self) -> LogArchiveStatus | None:
        if self._log_shipper is None:
            return None
        return replace(
            self._log_shipper.status(),
            open_gap=self._snapshot_shipper.open_gap and self._snapshot_shipper.has_checked,
        )
