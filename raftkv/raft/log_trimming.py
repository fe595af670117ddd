"""Measures the log against its limits, and drops its oldest entries. No I/O.

An entry leaves in three steps. It is *released* once this member no longer needs it in memory. It is
*evicted* from memory once the followers and the backup have it too, or have fallen too far behind. It is
*compacted*, and so leaves the disk, once a durable snapshot also covers it.

`compaction.py` decides when to release entries, and takes the snapshots.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from raftkv.journal.record import PAYLOAD
from raftkv.journal.wal import Wal
from raftkv.raft.core import Core
from raftkv.snapshot.codec import Manifest

LOG_BYTES_MAX = 64 << 20  # the default
KEPT_SHARE_DIVISOR = 10  # This share of the limits stays in memory; see `CompactionLimits`.


@dataclass(frozen=True, slots=True)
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

    @property
    def log_entries_kept(self) -> int:
        return self.log_entries_max // KEPT_SHARE_DIVISOR

    @property
    def log_bytes_kept(self) -> int:
        return self.log_bytes_max // KEPT_SHARE_DIVISOR

    def are_reached(self, growth: LogSize, factor: float) -> bool:
        """Whether the log has grown by `factor` times what the limits leave beside the part that is kept."""
        entries_max = self.log_entries_max - self.log_entries_kept
        bytes_max = self.log_bytes_max - self.log_bytes_kept
        return growth.entries >= factor * entries_max or growth.bytes >= factor * bytes_max


@dataclass(frozen=True, slots=True)
class LogPoint:
    """The end of an entry. The log can be measured from here even after the entry is evicted."""

    index: int
    offset: int  # see `MemoryLog.bytes_through`


class LogSize(NamedTuple):
    entries: int
    bytes: int  # of their payloads


class LogTrimmer:
    def __init__(self, core: Core, wal: Wal) -> None:
        self._core = core
        self._wal = wal
        self._released_index = 0  # The entries before it are released. It never decreases.

    def point_at(self, index: int) -> LogPoint:
        """Returns the end of the entry in memory that is closest to `index`."""
        index = min(max(index, self._core.first_index), self._core.last_index)
        return LogPoint(index, self._wal.memory.bytes_through(index))

    def size_after(self, start: LogPoint) -> LogSize:
        end = self.point_at(self._core.last_index)
        return LogSize(end.index - start.index, end.offset - start.offset)

    @property
    def holds_released_entries(self) -> bool:
        return self._released_index > self._core.first_index

    def release(self, index: int) -> None:
        """Releases the entries before `index`, which must be applied."""
        self._released_index = max(self._released_index, index)

    def release_most(self, index: int, limits: CompactionLimits) -> None:
        """Like `release`, but keeps the newest of those entries for followers that were briefly away."""
        first_index = self._core.first_index
        kept_from, kept_bytes = index, 0
        while kept_from > first_index and index - kept_from < limits.log_entries_kept:
            kept_bytes += len(self._wal[kept_from - first_index][PAYLOAD])
            if kept_bytes > limits.log_bytes_kept:
                break
            kept_from -= 1
        self.release(kept_from)

    def evict(self, needed_index: int, backlog_bytes_max: int) -> None:
        """Evicts the released entries. Those from `needed_index` on stay, as far as the backlog allows."""
        kept_for_others = max(needed_index, self._wal.memory.tail_start(backlog_bytes_max))
        index = min(self._released_index, kept_for_others)
        if index > self._core.first_index:
            self._wal.evict(index)

    def compact(self, snapshot: Manifest) -> None:
        """Drops from the disk what is both evicted and covered by `snapshot`, which must be durable."""
        if snapshot.index < self._core.first_index:
            index, term = snapshot.index, snapshot.term
        else:
            _, index, term = self._wal[0]
        if index > self._wal.base_index:
            self._wal.compact(index, term)
