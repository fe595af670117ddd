"""Keeps the log short by writing a snapshot of the state and dropping the entries before it. No I/O.

The order matters: the snapshot is durable (synced, then renamed into place) before the journal drops an
entry. This module decides when to do both. `snapshot_job.py` writes the snapshot, and `log_trimming.py` drops
the entries.

A snapshot rewrites the whole state. So that a write costs the same at any size of data, the journal grows
about as large as the state before the next snapshot is due. Only its end stays in memory. The rest is read
from disk for a follower that lacks it (`raft/log_catch_up.py`), and at a restart (`node/checkpoint.py`).

A snapshot is taken earlier if a restart would spend too long on the journal (`snapshot/lull.py`), if the disk
is nearly full (`save_space`), if a follower needs one (`manifest_to_offer`), or on `request`.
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
from raftkv.raft.log_trimming import LOG_BYTES_MAX, CompactionLimits, LogPoint, LogSize, LogTrimmer
from raftkv.raft.ports import Ports
from raftkv.raft.snapshot_job import SnapshotJob, Throttle
from raftkv.snapshot.codec import Manifest, encode_manifest
from raftkv.snapshot.directory import DirectoryStore
from raftkv.snapshot.lull import BUSY_LOADS_MAX, Lull, replay_in_loads
from raftkv.snapshot.store import HistoryDisagrees, SnapshotWriter

log = logging.getLogger("raftkv.snapshot")

NO_ARCHIVE = 1 << 62  # Without a backup, every index counts as backed up.
DROP_INTERVAL_S = 1.0  # how often to retry dropping the entries that were kept for others
# The delay after a failed snapshot, which usually means that the disk is full.
RETRY_S = 10.0
SNAPSHOTS_KEPT = 2
SHARE_MIN = 0.5  # No member takes a snapshot before this fraction of the limits.
ENTRY_OVERHEAD_BYTES = 64  # roughly what the journal adds to an entry that has a frame of its own

Done = Callable[[Manifest | BaseException], None]


@dataclass(slots=True)
class _Attempt:
    """The snapshot that is being written."""

    job: SnapshotJob
    started_at: float
    requesters: list[Done]  # They get its result.
    follower_waits: bool = False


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
        self._on_adopted = on_adopted  # a new snapshot is durable
        self._journal_waits = journal_waits  # for space

        # When the next snapshot starts, and how it is written.
        self._lull = Lull()
        self._waiting: list[Done] = []  # those who have requested it
        self._suspended = False  # from `suspend` until `resume`
        self._not_before = float("-inf")  # After a failure, only a request starts one before this time.
        self._failed_index: int | None = None  # of the last snapshot that failed
        self._forced_layout: Layout | None = None  # see `HistoryDisagrees`; it lasts until a restart
        self._room_bytes: int | None = None  # see `save_space`
        # This lifts the throttle, since a snapshot keeps the old records of all keys that change before it
        # has read them.
        self.memory_is_tight = False

        self._attempt: _Attempt | None = None  # None unless a snapshot is being written
        self._throttle = Throttle(is_lifted=self._is_urgent)
        self._last_progress = 0.0  # how far the previous attempt came

        # The log.
        self._trimmer = LogTrimmer(core, wal)
        self._covering = LogPoint(0, 0)  # where the latest attempt ends
        self._covered: LogPoint | None = None  # the cached result of `_snapshot_end`
        self._evicted_at = 0  # the applied index at the last eviction
        self._next_drop_at = float("-inf")

        # Statistics since startup.
        self.snapshots_taken = 0
        self.failures = 0
        self.failures_in_row = 0
        self.seconds_last = 0.0

        # The snapshots on this disk.
        self.manifest: Manifest | None = None
        self.manifest_bytes: bytes | None = None  # the same, encoded for offers
        self._has_listed = False  # until then, `kept` may lack an older snapshot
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
        machine = self._machine()
        return machine.items.bytes + machine.open_history.bytes_kept + machine.idempotency_bytes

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
        if len(self.kept) > 1 or not self._has_listed:
            self._retain(1)

    def save_space(self, room_bytes: int | None, *, gain_bytes_min: int = 0) -> None:
        """Tells how much room a nearly full disk has left, or None if it has enough. While it is nearly full,
        the journal keeps little for others, and a snapshot is due as soon as it frees `gain_bytes_min`.
        If the journal waits for space, any gain is worth having."""
        self._room_bytes = room_bytes
        if room_bytes is None:
            return
        if self.manifest is not None:  # A snapshot from the leader may be ahead of what is applied here.
            self._trimmer.release(min(self.manifest.index, self._core.last_applied, self._wal.durable_index))
            self._drop_entries()
        deleted = 0 if self.manifest is None else self.manifest.image_bytes - self._machine().image_bytes
        gain_bytes = self.journal_bytes + max(0, deleted)
        if (gain_bytes >= gain_bytes_min or self._journal_waits()) and self._may_start():
            self.start()

    def tick(self) -> None:
        """Continues the current snapshot, starts one if it is due, and trims the log in memory."""
        self._throttle.tick()
        if self._trimmer.holds_released_entries and self._clock() >= self._next_drop_at:
            self._next_drop_at = self._clock() + DROP_INTERVAL_S
            self._drop_entries()
        if self.failures_in_row and self._may_start():  # Repeat a failed snapshot even if none is due.
            self.start()
        in_lull = self._lull.has_passed(self._clock(), self._machine().open_history.unsaved_writes)
        if in_lull and self._replay_in_loads >= 1:
            self.start_if_idle()
        if self._limits.are_reached(self._growth(), SHARE_MIN):  # The exact checks cost half of a tick.
            self._start_if_due()
            self._evict_if_due()

    @property
    def _scale(self) -> float:
        """The factor by which the journal may exceed the limits: up to the size of the state.

        A limit below the default is meant to keep the journal small. So the history of changes is measured
        against the default at least, or its size alone would undo such a limit.
        """
        limit, history_bytes = self._limits.log_bytes_max, self._machine().open_history.bytes_kept
        data_bytes = self.state_bytes - history_bytes
        return max(1.0, data_bytes / limit + history_bytes / max(limit, LOG_BYTES_MAX))

    def _is_urgent(self) -> bool:
        """Whether finishing the snapshot matters more than the CPU that it takes from clients."""
        assert self._attempt is not None
        disk_is_tight = self._room_bytes is not None
        return self._attempt.follower_waits or self.memory_is_tight or disk_is_tight or self._is_overdue()

    def _is_overdue(self) -> bool:
        """Whether the journal has grown by the limits once more since a snapshot became due."""
        entries, size = self._growth()
        factor = self._scale + 1
        return entries >= factor * self._limits.log_entries_max or size >= factor * self._limits.log_bytes_max

    def _growth(self) -> LogSize:
        """Returns the size of the log after the latest snapshot."""
        return self._trimmer.size_after(self._snapshot_end())

    def _snapshot_end(self) -> LogPoint:
        """Where the latest snapshot ends in the log. It is remembered, because that entry may be evicted."""
        if self._covered is None:
            self._covered = self._trimmer.point_at(1 if self.manifest is None else self.manifest.index)
        return self._covered

    @property
    def _share(self) -> float:
        """The fraction of the limits at which this member takes a snapshot.

        It differs between members. Otherwise all of them would be busy at once, and every write would wait.
        """
        name, voters = self._core.name, self._core.members.voters
        rank = len([voter for voter in voters if voter < name])
        return 1 - (1 - SHARE_MIN) * rank / len(voters)

    def _start_if_due(self) -> None:
        share = self._share
        is_too_slow = self._replay_in_loads >= share * BUSY_LOADS_MAX
        if is_too_slow or self._limits.are_reached(self._growth(), share * self._scale):
            self.start_if_idle()

    @property
    def _replay_in_loads(self) -> float:
        machine = self._machine()
        history = machine.open_history
        return replay_in_loads(history.unsaved_writes, machine.keys + history.count, self.state_bytes)

    def start_if_idle(self) -> None:
        if self._may_start():
            self.start()

    def _is_idle(self) -> bool:
        """Whether no snapshot is being written, and none has failed recently."""
        return not self.running and self._clock() >= self._not_before

    def _may_start(self) -> bool:
        """Whether an unrequested snapshot may start, and would cover any new entries."""
        if self._failed_index == self._core.last_applied and self._journal_waits():
            # The same snapshot would fail again, and the journal would take the reserve that it had released.
            return False
        return self._is_idle() and self._core.last_applied > self._snapshot_end().index

    def _evict_if_due(self) -> None:
        """Keeps the log in memory within the limits while the journal grows beyond them."""
        start = self._trimmer.point_at(max(self._evicted_at, self._snapshot_end().index))
        if self._scale > 1 and self._limits.are_reached(self._trimmer.size_after(start), factor=1.0):
            self._evicted_at = min(self._core.last_applied, self._wal.durable_index)
            self._trimmer.release_most(self._evicted_at, self._limits)
            self._drop_entries()

    def manifest_to_offer(self) -> bytes | None:
        """Returns the latest snapshot if the log continues it. Otherwise starts a newer one."""
        if self.manifest is not None and self.manifest.index >= self._wal.readable_index:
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
        if self._waiting:
            self.start()

    def request(self, done: Done) -> None:
        """Requests a snapshot of the current state or a later one. `done` gets its manifest or the error."""
        if self.manifest is not None and self.manifest.index == self._core.last_applied:
            done(self.manifest)
            return
        self._waiting.append(done)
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
        self._covering = self._trimmer.point_at(index)
        if self._scale > 1:  # the long journal takes the disk space of one snapshot
            self._retain(SNAPSHOTS_KEPT - 1)
        membership = core.members.at(index)
        image = self._machine().image(self._forced_layout or Layout.at(membership.level))
        self._machine().open_history.unsaved_writes = 0
        writer = SnapshotWriter(
            self._store,
            cluster=core.membership.cluster,
            index=index,
            term=term,
            membership=membership,
            image=image,
        )
        job = SnapshotJob(image, writer, ports=self._ports, throttle=self._throttle, done=self._finish)
        self._attempt = _Attempt(job, started_at, requesters=self._waiting)
        self._waiting = []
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
        if self._waiting:
            self.start()

    def _note_failure(self, error: BaseException) -> None:
        self.failures += 1
        self._failed_index = self._covering.index
        self.failures_in_row += 1
        log.error("snapshot_failed node=%s error=%s", self._core.name, error)
        self._not_before = self._clock() + RETRY_S
        if isinstance(error, HistoryDisagrees):
            self._forced_layout = Layout.REPEATED
        if isinstance(error, Fatal):
            self._fail(error)

    def published(self, manifest: Manifest) -> None:
        """Adopts a snapshot that is now durable, and drops older entries and snapshots."""
        if self.manifest is not None and manifest.index < self.manifest.index:
            return
        self._adopt(manifest)
        self._covered = self._covering
        self._trimmer.release_most(manifest.index, self._limits)
        self._drop_entries()
        self._retain()

    def adopt_foreign(self, manifest: Manifest) -> None:
        """Adopts a durable snapshot that came from the leader. The engine aligns the log with it."""
        if self.manifest is None or manifest.index > self.manifest.index:
            self._adopt(manifest)
            self._covered = None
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
            self.kept, self._has_listed = tuple(result), True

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
        if self._room_bytes is not None:
            backlog_bytes = min(backlog_bytes, max(0, self._room_bytes) // 2)
        self._trimmer.evict(needed_index, backlog_bytes)
        if self.manifest is not None:
            self._trimmer.compact(self.manifest)
