"""Decides which log entries and which snapshots a member keeps, and drops the others. No I/O.

An entry leaves in three steps. It is *released* once this member no longer needs it in memory. It is
*evicted* from memory once the followers and the backup have it too, or have fallen too far behind. It is
*compacted*, and so leaves the disk, once a durable snapshot also covers it.

Entries are released after each snapshot, which `compaction.py` takes. A large state has rare snapshots, so
they are also released in between. The journal is then longer than the log in memory, and is read from disk
for a follower that lacks it (`sending.py`), and at a restart (`node/startup.py`). While
memory is short, the same happens with far lower limits. The backup reads only from memory, so it then gets a
snapshot in place of the entries that it lacks.

A restart begins from the latest snapshot, which is never deleted. An older one stays while a follower fetches
it, or else a leader that takes snapshots quickly would never let a slow transfer finish.
"""

from __future__ import annotations

import logging
import math
from dataclasses import dataclass, replace
from functools import cached_property
from typing import NamedTuple

from raftkv.model import BOOTSTRAP_INDEX
from raftkv.raft.core.core import Core
from raftkv.raft.ports import Hooks, Ports
from raftkv.storage.journal.record import PAYLOAD
from raftkv.storage.journal.wal import Wal
from raftkv.storage.snapshot.codec import Manifest, encode_manifest
from raftkv.storage.snapshot.directory import DirectoryStore

LOG_BYTES_MAX = 64 << 20  # the default
KEPT_SHARE_DIVISOR = 10  # A tenth of the limits stays in memory; see `CompactionLimits`.
DROP_INTERVAL_S = 1.0  # how often to retry dropping the entries that were kept for others

SNAPSHOTS_KEPT = 2
# A snapshot counts as being fetched for this long after a follower last requested a part of it. A follower
# does so every few seconds, unless its connection or its disk is in trouble.
SERVED_S = 60.0


@dataclass(frozen=True)
class CompactionLimits:
    """When to take a snapshot, and how much of the log to keep in memory.

    The log in memory is trimmed when it has grown by `log_entries_max` or `log_bytes_max`. A snapshot is due
    at the same time or, if the state is n times larger than `log_bytes_max`, n times more rarely.

    A tenth of the limits stays in memory, so that a follower that was briefly away needs no snapshot. So do
    the entries that the backup or a reachable follower still lacks, up to `backlog_bytes_max`. Otherwise a
    follower that is slow to install one snapshot would immediately need the next.
    """

    log_entries_max: int = 100_000
    log_bytes_max: int = LOG_BYTES_MAX
    backlog_bytes_max: int = 256 << 20

    @cached_property
    def log_entries_kept(self) -> int:
        return self.log_entries_max // KEPT_SHARE_DIVISOR

    @cached_property
    def log_bytes_kept(self) -> int:
        return self.log_bytes_max // KEPT_SHARE_DIVISOR

    @cached_property
    def when_memory_is_short(self) -> CompactionLimits:
        """The backlog still has room for several uploads to a working store."""
        return replace(
            self,
            log_entries_max=min(self.log_entries_max, 20_000),
            log_bytes_max=min(self.log_bytes_max, 4 << 20),
            backlog_bytes_max=min(self.backlog_bytes_max, 10 << 20),
        )

    def are_reached(self, growth: LogSize, factor: float) -> bool:
        """Whether `growth` reaches `factor` times either limit, less the tenth that stays in memory."""
        entries_max = self.log_entries_max - self.log_entries_kept
        bytes_max = self.log_bytes_max - self.log_bytes_kept
        return growth.entries >= factor * entries_max or growth.bytes >= factor * bytes_max


@dataclass(frozen=True, slots=True)
class LogPoint:
    """The end of an entry. The log can be measured from here even after the entry is evicted."""

    index: int
    offset: int  # a running total of the payloads' bytes, of which only differences mean anything


class LogSize(NamedTuple):
    entries: int
    bytes: int  # the total size of their payloads


class LogTrimmer:
    """Takes entries through the three steps.

    The entries that are kept only for followers and the backup may take half of `headroom_bytes`.
    """

    def __init__(
        self, core: Core, wal: Wal, snapshots: LocalSnapshots, limits: CompactionLimits, hooks: Hooks
    ) -> None:
        self._core = core
        self._wal = wal
        self._snapshots = snapshots
        self._usual_limits = self._limits = limits
        self._hooks = hooks
        self._released_index = 0  # The entries before it are released. It never decreases.
        self._trimmed_index = 0  # how far the log was applied and durable when `trim_memory` last acted
        self._next_drop_at = -math.inf
        self._cached_snapshot_end: LogPoint | None = None  # None until `snapshot_end` looks it up

    @property
    def saves_memory(self) -> bool:
        return self._limits is not self._usual_limits

    def note_memory(self, *, is_short: bool) -> None:
        if is_short != self.saves_memory:
            self._limits = self._usual_limits.when_memory_is_short if is_short else self._usual_limits
            self._next_drop_at = -math.inf

    def point_at(self, index: int) -> LogPoint:
        """Returns the end of the entry in memory that is closest to `index`."""
        index = min(max(index, self._core.first_index), self._core.last_index)
        return LogPoint(index, self._wal.memory.bytes_through(index))

    def snapshot_end(self) -> LogPoint:
        """Returns where the latest snapshot ends. That is remembered, because its entry may be evicted."""
        if self._cached_snapshot_end is None:
            latest = self._snapshots.latest
            self._cached_snapshot_end = self.point_at(BOOTSTRAP_INDEX if latest is None else latest.index)
        return self._cached_snapshot_end

    def continues_latest_snapshot(self) -> bool:
        """Whether there is a snapshot, and all entries after it can be read from memory or the journal."""
        latest = self._snapshots.latest
        return latest is not None and latest.index >= self._wal.memory.readable_index

    def growth(self) -> LogSize:
        """Returns the size of the log after the latest snapshot."""
        return self.size_after(self.snapshot_end())

    def size_after(self, start: LogPoint) -> LogSize:
        last_index = self._core.last_index
        return LogSize(last_index - start.index, self._wal.memory.bytes_through(last_index) - start.offset)

    def tick(self, now: float, headroom_bytes: int) -> None:
        """Drops the released entries that the followers and the backup have received meanwhile."""
        if now >= self._next_drop_at and self._released_index > self._core.first_index:
            self._next_drop_at = now + DROP_INTERVAL_S
            self._drop(headroom_bytes)

    def snapshot_taken(self, end: LogPoint, headroom_bytes: int) -> None:
        """Drops most entries before `end`, up to which this member's latest snapshot covers the log."""
        self._cached_snapshot_end = end
        self._release_most(end.index)
        self._drop(headroom_bytes)

    def snapshot_received(self) -> None:
        """The latest snapshot came from the leader. Its end is looked up later, once the log is aligned."""
        self._cached_snapshot_end = None

    def trim_memory(self, headroom_bytes: int) -> None:
        """Keeps the log in memory within the limits while the journal grows beyond them."""
        start = self.point_at(max(self._trimmed_index, self.snapshot_end().index))
        if self._limits.are_reached(self.size_after(start), factor=1.0):
            self._trimmed_index = min(self._core.last_applied, self._wal.durable_index)
            self._release_most(self._trimmed_index)
            self._drop(headroom_bytes)

    def trim_disk(self, headroom_bytes: int) -> None:
        """Gives up the entries before the latest snapshot that were kept for followers which are away."""
        latest = self._snapshots.latest
        if latest is not None:  # A snapshot from the leader may be ahead of what is applied here.
            self._release(min(latest.index, self._core.last_applied, self._wal.durable_index))
            self._drop(headroom_bytes)

    def _release(self, index: int) -> None:
        """Releases the entries before `index`, which must be applied."""
        self._released_index = max(self._released_index, index)

    def _release_most(self, index: int) -> None:
        """Like `_release`, but keeps the newest of those entries for followers that were briefly away."""
        limits = self._limits
        first_index = self._core.first_index
        kept_from, kept_bytes = index, 0
        while kept_from > first_index and index - kept_from < limits.log_entries_kept:
            kept_bytes += len(self._wal[kept_from - first_index][PAYLOAD])
            if kept_bytes > limits.log_bytes_kept:
                break
            kept_from -= 1
        self._release(kept_from)

    def _drop(self, headroom_bytes: int) -> None:
        """Evicts and compacts as many of the released entries as possible."""
        backlog_bytes_max = min(self._limits.backlog_bytes_max, max(0, headroom_bytes) // 2)
        self._evict(self._needed_index(), backlog_bytes_max)
        if self._snapshots.latest is not None:
            self._compact(self._snapshots.latest)

    def _needed_index(self) -> int:
        """Returns the oldest entry from which the backup or a follower will continue."""
        # A follower that is cut off for a moment resumes its transfer, and then needs the log after it.
        fetched = self._snapshots.being_fetched()
        fetched_indexes = [manifest.index for manifest in self._snapshots.kept if manifest.id in fetched]
        # A follower that has just reconnected may accept a snapshot offer before it counts as reachable or
        # has requested a part, so the log after an offered snapshot is kept too.
        snapshot_indexes = (*fetched_indexes, *self._snapshots.offered_indexes())
        return min(self._hooks.archived(), self._core.replication.matched_by_all, *snapshot_indexes)

    def _evict(self, needed_index: int, backlog_bytes_max: int) -> None:
        """Evicts the released entries. Those from `needed_index` on stay, as far as the backlog allows."""
        kept_for_others = max(needed_index, self._wal.memory.tail_start(backlog_bytes_max))
        index = min(self._released_index, kept_for_others)
        if index > self._core.first_index:
            self._wal.evict(index)

    def _compact(self, snapshot: Manifest) -> None:
        """Drops from the disk what is both evicted and covered by `snapshot`, which must be durable."""
        if snapshot.index < self._core.first_index:
            index, term = snapshot.index, snapshot.term
        else:
            _, index, term = self._wal[0]
        if index > self._wal.base_index:
            self._wal.compact(index, term)


log = logging.getLogger("raftkv.snapshot")


class _Request(NamedTuple):
    snapshot: str
    received_at: float


class _Offered(NamedTuple):
    log_index: int
    sent_at: float


class LocalSnapshots:
    """What the event loop knows about `store`, whose files only executor threads may read."""

    def __init__(
        self, core: Core, store: DirectoryStore, ports: Ports, hooks: Hooks, *, latest: Manifest | None
    ) -> None:
        """`latest` is the snapshot that the member starts from. `Hooks.on_snapshot` is called for it, and for
        each one that replaces it."""
        self.store = store
        self.latest: Manifest | None = None  # None before the first. It is durable; its index never falls.
        self.latest_encoded: bytes | None = None  # the same as a leader offers it
        self.kept: tuple[Manifest, ...] = ()  # as of the last `retain`, oldest first
        self._was_listed = False  # Until the first `retain`, `kept` lacks the snapshots before `latest`.
        self._requests: dict[str, _Request] = {}  # the latest one of each follower
        self._offered: dict[str, _Offered] = {}  # the latest offer to each follower
        self._core = core
        self._ports = ports
        self._hooks = hooks
        if latest is not None:
            self.kept = (latest,)
            self.set_latest(latest)

    def set_latest(self, manifest: Manifest) -> None:
        self.latest, self.latest_encoded = manifest, encode_manifest(manifest)
        self._hooks.on_snapshot()

    def note_offer(self, peer: str) -> None:
        """Records that `peer` is being offered the latest snapshot."""
        assert self.latest is not None
        self._offered[peer] = _Offered(self.latest.index, self._core.clock())

    def note_fetch(self, peer: str, snapshot: str) -> None:
        """Records that `peer` has requested a part of the snapshot with this ID."""
        self._requests[peer] = _Request(snapshot, self._core.clock())

    def end_fetch(self, peer: str) -> None:
        self._requests.pop(peer, None)
        self._offered.pop(peer, None)

    def offered_indexes(self) -> list[int]:
        """Returns where the snapshots end that were offered recently, and are not installed yet."""
        since = self._core.clock() - SERVED_S
        return [offer.log_index for offer in self._offered.values() if offer.sent_at >= since]

    def being_fetched(self) -> set[str]:
        """Returns the IDs of the snapshots that a follower may still be fetching."""
        since = self._core.clock() - SERVED_S
        return {request.snapshot for request in self._requests.values() if request.received_at >= since}

    @property
    def may_have_older(self) -> bool:
        return len(self.kept) > 1 or not self._was_listed

    @property
    def deletable_bytes(self) -> int:
        """The size of the older snapshots that nobody is reading."""
        staying = {*self.being_fetched(), *self.store.held}
        if self.latest is not None:
            staying.add(self.latest.id)
        return sum(manifest.bytes for manifest in self.kept if manifest.id not in staying)

    def retain(self, count: int, *, headroom_bytes: int) -> None:
        """Deletes all but the newest `count` snapshots and those that are being read.

        If the disk has no headroom left, the ones that followers fetch go too. They start over with the
        latest.
        """
        fetched = self.being_fetched() if headroom_bytes > 0 else ()

        def delete_and_list() -> list[Manifest]:
            self.store.retain(count, fetched)
            return self.store.list()

        self._ports.run("snapshot", delete_and_list, self._on_listed)

    def _on_listed(self, result: list[Manifest] | BaseException) -> None:
        if isinstance(result, BaseException):
            log.warning("snapshot_retention_failed node=%s error=%s", self._core.name, result)
        else:
            self.kept, self._was_listed = tuple(result), True
