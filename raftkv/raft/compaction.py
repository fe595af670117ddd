"""Keeps the log short by writing a snapshot of the state and dropping the entries before it. No I/O.

The order matters: the snapshot is durable (synced, then renamed into place) before the journal drops an
entry. `Compaction` keeps that order among three parts: `snapshot_schedule.py` says when a snapshot is due,
`snapshot_job.py` writes it, and `log_trimming.py` drops the entries.

A snapshot is taken before it is due if the disk is nearly full (`save_space`), if a follower needs one
(`manifest_to_offer`), if the latest one is damaged (`replace`), or on `request`.

A large state has rare snapshots and a long journal, of which only the end stays in memory. The rest is read
from disk for a follower that lacks it (`raft/log_catch_up.py`), and at a restart (`node/checkpoint.py`).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection
from dataclasses import dataclass

from raftkv.errors import Fatal
from raftkv.journal.wal import Wal
from raftkv.kv.image import Layout
from raftkv.kv.machine import Machine
from raftkv.raft.core import Core
from raftkv.raft.log_trimming import CompactionLimits, LogPoint, LogSize, LogTrimmer
from raftkv.raft.ports import Ports
from raftkv.raft.snapshot_job import SnapshotJob, Throttle
from raftkv.raft.snapshot_schedule import SnapshotSchedule
from raftkv.snapshot.codec import Manifest, encode_manifest
from raftkv.snapshot.directory import DirectoryStore
from raftkv.snapshot.store import HistoryDisagrees, SnapshotWriter

log = logging.getLogger("raftkv.snapshot")

NO_ARCHIVE = 1 << 62  # Without a backup, every index counts as backed up.
DROP_INTERVAL_S = 1.0  # how often to retry dropping the entries that were kept for others
# The delay after a failed snapshot, which usually means that the disk is full.
RETRY_S = 10.0
SNAPSHOTS_KEPT = 2
ENTRY_OVERHEAD_BYTES = 64  # roughly what the journal adds to an entry that has a frame of its own

Done = Callable[[Manifest | BaseException], None]


@dataclass(slots=True)
class _Attempt:
    """The snapshot that is being written."""

    job: SnapshotJob
    started_at: float
    requesters: list[Done]  # They get its result.
    follower_waits: bool = False  # A follower can't catch up without it, so it is not throttled.


class Compaction:
    """Takes one snapshot at a time. `manifest` is the latest durable one, or None before the first."""

    def __init__(
        self,
        core: Core,
        wal: Wal,
        *,
        machine: Callable[[], Machine],
        store: DirectoryStore,
        ports: Ports,
        snapshot: Manifest | None,
        limits: CompactionLimits,
        fail: Callable[[BaseException], None],
        archived: Callable[[], int],
        served: Callable[[], Collection[str]],
        on_adopted: Callable[[], None],
        journal_waits: Callable[[], bool],
    ) -> None:
        """`snapshot` is the latest one on this disk. `fail` stops the node."""
        self._core = core
        self._wal = wal
        self._machine = machine
        self._fail = fail
        self._clock = core.clock
        self._store = store
        self._ports = ports
        self._limits = limits
        self.archived = archived  # the last index that is backed up
        self.served = served  # the snapshots that followers are fetching
        self._on_adopted = on_adopted  # called when `manifest` has changed
        self._journal_waits = journal_waits  # whether a write of the journal is waiting for disk space

        # When the next snapshot starts, and how it is written.
        self._schedule = SnapshotSchedule(core, machine, limits)
        self._next_requesters: list[Done] = []
        self._suspended = False  # from `suspend` until `resume`
        self._retry_at = float("-inf")  # After a failure, only a request starts one before this time.
        self._failed_index: int | None = None  # of the last snapshot that failed
        self._forced_layout: Layout | None = None  # see `HistoryDisagrees`; it lasts until a restart
        self._room_bytes: int | None = None  # what a nearly full disk has left; None if it has enough
        # This lifts the throttle, since a snapshot keeps the old records of all keys that change before it
        # has read them.
        self.memory_is_tight = False

        self._attempt: _Attempt | None = None  # None unless a snapshot is being written
        self._throttle = Throttle(is_lifted=self._is_urgent)
        self._last_progress = 0.0  # how far the previous attempt came

        # The log.
        self._trimmer = LogTrimmer(core, wal)
        self._attempt_end = LogPoint(index=0, offset=0)  # where the latest attempt ends
        self._cached_snapshot_end: LogPoint | None = None  # None until `_snapshot_end` looks it up
        self._eviction_index = 0  # the applied index at the last eviction
        self._next_drop_at = float("-inf")

        # Statistics since startup.
        self.snapshots_taken = 0
        self.failures = 0
        self.failures_in_row = 0
        self.seconds_last = 0.0

        # The snapshots on this disk.
        self.manifest: Manifest | None = None
        self.manifest_bytes: bytes | None = None  # the same, encoded for offers
        self._kept_is_complete = False  # Until the store is first listed, `kept` may lack older snapshots.
        self.kept: tuple[Manifest, ...] = () if snapshot is None else (snapshot,)  # oldest first
        if snapshot is not None:
            self._adopt(snapshot)

    @property
    def running(self) -> bool:
        return self._attempt is not None

    @property
    def progress(self) -> float:
        """The share of the running snapshot that has been written, or else that of the last one."""
        return self._last_progress if self._attempt is None else self._attempt.job.progress

    @property
    def state_bytes(self) -> int:
        """Roughly the size of a snapshot before compression."""
        return self._schedule.state_bytes

    @property
    def replaceable_bytes(self) -> int:
        """Disk space that is available to the next snapshot although it is in use: that of older snapshots
        which nobody reads, and what is written of it already."""
        staying = {*self.served(), *self._store.held}
        if self.manifest is not None:
            staying.add(self.manifest.id)
        older = sum(manifest.bytes for manifest in self.kept if manifest.id not in staying)
        return older + (0 if self._attempt is None else self._attempt.job.written_bytes)

    @property
    def journal_bytes(self) -> int:
        """Roughly the disk space of the entries after the latest snapshot."""
        entries, size = self._growth()
        return size + entries * ENTRY_OVERHEAD_BYTES

    def keep_one_snapshot(self) -> None:
        """Deletes the older snapshots, to save space."""
        if len(self.kept) > 1 or not self._kept_is_complete:
            self._retain(1)

    def save_space(self, room_bytes: int | None, *, gain_bytes_min: int = 0) -> None:
        """Frees space on a nearly full disk that has `room_bytes` left. None says that the disk has enough.

        While the disk is nearly full, fewer entries are kept for followers and the backup. A snapshot starts
        as soon as it would free `gain_bytes_min`, or regardless of the gain if the journal waits for space.
        """
        self._room_bytes = room_bytes
        if room_bytes is None:
            return
        if self.manifest is not None:  # A snapshot from the leader may be ahead of what is applied here.
            self._trimmer.release(min(self.manifest.index, self._core.last_applied, self._wal.durable_index))
            self._drop_entries()
        if (self._gain_bytes() >= gain_bytes_min or self._journal_waits()) and self._may_start():
            self.start()

    def _gain_bytes(self) -> int:
        """Estimates what a new snapshot would free: the journal, and as much as the state has shrunk."""
        shrunk_bytes = 0 if self.manifest is None else self.manifest.image_bytes - self._machine().image_bytes
        return self.journal_bytes + max(0, shrunk_bytes)

    def tick(self) -> None:
        """Continues the current snapshot, starts one if it is due, and trims the log in memory."""
        self._throttle.tick()
        if self._trimmer.holds_released_entries and self._clock() >= self._next_drop_at:
            self._next_drop_at = self._clock() + DROP_INTERVAL_S
            self._drop_entries()
        if self.failures_in_row and self._may_start():  # Repeat a failed snapshot even if none is due.
            self.start()
        if self._schedule.poll_lull(self._clock()):
            self.start_if_idle()
        growth = self._growth()
        if self._schedule.may_be_due(growth):  # The exact checks cost half of a tick.
            if self._schedule.is_due(growth):
                self.start_if_idle()
            self._evict_if_due()

    def _is_urgent(self) -> bool:
        """Whether finishing the snapshot matters more than the CPU that it takes from clients."""
        assert self._attempt is not None
        disk_is_tight = self._room_bytes is not None
        if self._attempt.follower_waits or self.memory_is_tight or disk_is_tight:
            return True
        return self._schedule.is_overdue(self._growth())

    def _growth(self) -> LogSize:
        """Returns the size of the log after the latest snapshot."""
        return self._trimmer.size_after(self._snapshot_end())

    def _snapshot_end(self) -> LogPoint:
        """Where the latest snapshot ends in the log. It is remembered, because that entry may be evicted."""
        if self._cached_snapshot_end is None:
            # Without a snapshot, the log is measured from entry 1, the founding membership.
            index = 1 if self.manifest is None else self.manifest.index
            self._cached_snapshot_end = self._trimmer.point_at(index)
        return self._cached_snapshot_end

    def start_if_idle(self) -> None:
        if self._may_start():
            self.start()

    def _is_idle(self) -> bool:
        """Whether no snapshot is being written, and none has failed recently."""
        return not self.running and self._clock() >= self._retry_at

    def _may_start(self) -> bool:
        """Whether an unrequested snapshot may start, and would cover any new entries."""
        if self._failed_index == self._core.last_applied and self._journal_waits():
            # The same snapshot would fail again, and the journal would take the reserve that it had released.
            return False
        return self._is_idle() and self._core.last_applied > self._snapshot_end().index

    def _evict_if_due(self) -> None:
        """Keeps the log in memory within the limits while the journal grows beyond them."""
        start = self._trimmer.point_at(max(self._eviction_index, self._snapshot_end().index))
        if not self._schedule.allows_long_journal:
            return  # The next snapshot comes soon enough.
        if self._limits.are_reached(self._trimmer.size_after(start), factor=1.0):
            self._eviction_index = min(self._core.last_applied, self._wal.durable_index)
            self._trimmer.release_most(self._eviction_index, self._limits)
            self._drop_entries()

    def manifest_to_offer(self) -> bytes | None:
        """Returns the latest snapshot if the log continues it. Otherwise starts a newer one."""
        if self.manifest is not None and self.manifest.index >= self._wal.memory.readable_index:
            return self.manifest_bytes
        if self._is_idle():
            self.start()
        if self._attempt is not None:
            self._attempt.follower_waits = True
        return None

    def suspend(self, when_idle: Callable[[], None]) -> None:
        """Starts no snapshot until `resume`. Calls `when_idle` as soon as none is being written."""
        self._suspended = True
        if self._attempt is not None:
            self._attempt.requesters.append(lambda _: when_idle())
        else:
            when_idle()

    def resume(self) -> None:
        self._suspended = False
        if self._next_requesters and not self.running:
            self.start()

    def request(self, done: Done) -> None:
        """Requests a snapshot of the current state or a later one. `done` gets its manifest or the error."""
        if self.manifest is not None and self.manifest.index == self._core.last_applied:
            done(self.manifest)
            return
        self._next_requesters.append(done)
        if not self.running:
            self.start()

    def replace(self, damaged: str) -> None:
        """Takes a new snapshot if the `damaged` one is still being offered to followers."""
        offered = self.manifest is not None and self.manifest.id == damaged
        if offered and self._is_idle():
            self.start()

    def start(self) -> None:
        """Starts a snapshot of the applied state. No other may be running."""
        if self._suspended:
            return
        core = self._core
        index = core.last_applied
        term = core.term_at(index)
        assert term is not None, f"the entry at last_applied {index} is not in the log"
        started_at = self._clock()
        self._attempt_end = self._trimmer.point_at(index)
        if self._schedule.allows_long_journal:  # Such a journal takes the disk space of one snapshot.
            self._retain(SNAPSHOTS_KEPT - 1)
        membership = core.members.at(index)
        image = self._machine().image(self._forced_layout or Layout.at(membership.level))
        self._machine().open_history.note_snapshot_begun()
        writer = SnapshotWriter(
            self._store,
            cluster=core.membership.cluster,
            index=index,
            term=term,
            membership=membership,
            image=image,
        )
        job = SnapshotJob(image, writer, ports=self._ports, throttle=self._throttle, done=self._finish)
        self._attempt = _Attempt(job, started_at, requesters=self._next_requesters)
        self._next_requesters = []
        job.start()

    def _finish(self, result: Manifest | BaseException) -> None:
        attempt, self._attempt = self._attempt, None
        assert attempt is not None
        self._last_progress = attempt.job.progress
        if isinstance(result, BaseException):
            self._note_failure(result)
        else:
            self.snapshots_taken += 1
            self.failures_in_row = 0
            self.seconds_last = self._clock() - attempt.started_at
            self.published(result)
        for done in attempt.requesters:
            done(result)
        if self._next_requesters and not self.running:
            self.start()

    def _note_failure(self, error: BaseException) -> None:
        self.failures += 1
        self._failed_index = self._attempt_end.index
        self.failures_in_row += 1
        log.error("snapshot_failed node=%s error=%s", self._core.name, error)
        self._retry_at = self._clock() + RETRY_S
        if isinstance(error, HistoryDisagrees):
            self._forced_layout = Layout.REPEATED
        if isinstance(error, Fatal):
            self._fail(error)

    def published(self, manifest: Manifest) -> None:
        """Adopts a snapshot that is now durable, and drops older entries and snapshots."""
        if self.manifest is not None and manifest.index < self.manifest.index:
            return
        self._adopt(manifest)
        self._cached_snapshot_end = self._attempt_end
        self._trimmer.release_most(manifest.index, self._limits)
        self._drop_entries()
        self._retain()

    def adopt_foreign(self, manifest: Manifest) -> None:
        """Adopts a durable snapshot that came from the leader. The engine aligns the log with it."""
        if self.manifest is None or manifest.index > self.manifest.index:
            self._adopt(manifest)
            self._cached_snapshot_end = None
            self.failures_in_row = 0  # It replaces the ones that failed, so there is nothing to retry.
            self._retain()

    def _retain(self, count: int = SNAPSHOTS_KEPT) -> None:
        """Deletes all but the newest `count` snapshots and those that are being read."""
        has_room = self._room_bytes is None or self._room_bytes > 0
        served = self.served() if has_room else ()  # A follower can start over with the newest one.

        def retain() -> list[Manifest]:
            self._store.retain(count, served)
            return self._store.list()

        self._ports.run("snapshot", retain, self._retained)

    def _retained(self, result: list[Manifest] | BaseException) -> None:
        if isinstance(result, BaseException):
            log.warning("snapshot_retention_failed node=%s error=%s", self._core.name, result)
        else:
            self.kept, self._kept_is_complete = tuple(result), True

    def _adopt(self, manifest: Manifest) -> None:
        self.manifest = manifest
        self.manifest_bytes = encode_manifest(manifest)
        self._on_adopted()

    def _drop_entries(self) -> None:
        """Drops the entries that nobody needs, and those that exceed the backlog limit.

        They leave memory at once, and the disk as far as the latest snapshot covers them.
        """
        # A follower that is cut off for a moment resumes its transfer, and then needs the log after it.
        fetched = [manifest.index for manifest in self.kept if manifest.id in self.served()]
        needed_index = min(self.archived(), self._core.replication.matched_by_all, *fetched)
        backlog_bytes = self._limits.backlog_bytes_max
        if self._room_bytes is not None:  # Entries kept for others may take only half of the room left.
            backlog_bytes = min(backlog_bytes, max(0, self._room_bytes) // 2)
        self._trimmer.evict(needed_index, backlog_bytes)
        if self.manifest is not None:
            self._trimmer.compact(self.manifest)
