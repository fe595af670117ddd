"""The write-ahead log: holds Raft's log, term and vote in memory, and makes them durable.

A change takes effect in memory at once (`memory_log.py`), and is *staged* as a record for the disk. Records
that are staged while a batch is being written form the next batch:

    staged on the loop ──cut()──> Batch ──write() in a thread──> disk ──synced() on the loop──> durable

`write` and the job from `evicted_reader` run on executor threads. Everything else on an open log runs on the
event loop. Most batches need no thread at all: `begin_write` starts them on the loop, and the kernel reports
their sync.

Invariants:
- Durability is counted in *positions*, which grow by one with each staged change. Raft's indexes can't count
  it, because they are reused after a truncation.
- One batch is written at a time, as one frame.
- After a crash, everything that `synced` reported is there. Of the rest, there may be a prefix of whole
  batches.
- After a failed `write` nothing more is written, unless it only lacked the space for a new segment.
- Segments are deleted according to the log on disk, because a crash would undo a staged compaction.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import overload

from raftkv.errors import DiskFull, JournalFailed
from raftkv.storage.encryption import NOT_ENCRYPTED, DiskKeys
from raftkv.storage.journal.batch import Batch, Staging
from raftkv.storage.journal.disk import Disk, Volume
from raftkv.storage.journal.memory_log import MemoryLog
from raftkv.storage.journal.opening import open_journal
from raftkv.storage.journal.reader import Cursor, EntriesRead, Reader
from raftkv.storage.journal.record import INDEX, Carry, LogEntry
from raftkv.storage.journal.recovery import Recovered
from raftkv.storage.journal.replay import Overflow
from raftkv.storage.journal.writer import Writer

SEGMENT_BYTES_MAX = 16 * 1024 * 1024
INLINE_BYTES_MAX = 64 * 1024  # the largest frame written on the loop, in about 50 µs
RELEASED_PER_STEP = 1000  # entries freed before yielding to other threads: about 50 µs


class Wal:
    """A node's log, term and vote. Create one with `Wal.open`. As a sequence, it is the entries in memory.

    `write` may run on another thread: it gets a batch that the loop no longer changes, and `cut` hands out no
    other until `synced`.

    Its public fields are for reading. A change is durable once `durable_position` has reached the value that
    `position` had just after the change.
    """

    # Consensus reads these for every message, so they are kept up to date instead of computed on demand.
    entries: list[LogEntry]  # those in memory; dropping the oldest ones replaces the list
    base_index: int  # The log's first entry, which may be evicted. It is 0 for an empty log.
    durable_index: int  # Up to here, the current log is on disk. A truncation may lower it.

    @classmethod
    def open(
        cls,
        disk: Volume,
        segment_bytes_max: int = SEGMENT_BYTES_MAX,
        *,
        clock: Callable[[], float] = time.perf_counter,
        draw_id: Callable[[int], bytes] = os.urandom,
        keys: DiskKeys = NOT_ENCRYPTED,
        overflow: Overflow | None = None,
    ) -> Wal:
        """Locks the directory, recovers the log and makes it durable. Blocks. Raises JournalLocked,
        JournalDamaged, JournalFailed or DiskFull, or ConfigError if a key is missing."""
        recovered, writer = open_journal(
            disk,
            segment_bytes_max=segment_bytes_max,
            clock=clock,
            draw_id=draw_id,
            keys=keys,
            overflow=overflow,
        )
        return cls(disk, writer, Reader(disk, keys), recovered)

    def __init__(self, disk: Disk, writer: Writer, reader: Reader, recovered: Recovered) -> None:
        self._disk = disk
        self._writer = writer
        self._reader = reader
        self.recovery = replace(recovered, entries=[])  # what startup found; it must not keep the log alive

        # Raft's persistent state, including the changes that are only staged.
        self.term = recovered.term
        self.voted_for = recovered.voted_for
        self.memory = MemoryLog(recovered.entries)
        self._commit_index = recovered.commit_index  # as last set; it may lie outside the log

        # The last record that was staged, and the last that was synced. Neither ever decreases, and
        # durable_position <= position. Everything that recovery found has position 0.
        self.position = 0
        self.durable_position = 0
        self._update_bounds()

        self._staging = Staging(self._carry(recovered.commit_index), released=[])
        self._in_flight: Batch | None = None  # from `cut` until `synced`
        self._durable_base_index = self.base_index  # where the log on disk starts
        self._has_obsolete_segment = writer.segments.can_delete_oldest(self.base_index)  # at the last sync

    @overload
    def __getitem__(self, item: int) -> LogEntry: ...

    @overload
    def __getitem__(self, item: slice) -> list[LogEntry]: ...

    def __getitem__(self, item: int | slice) -> LogEntry | list[LogEntry]:
        return self.entries[item]

    def __len__(self) -> int:
        return len(self.entries)

    def add(self, payload: bytes, index: int, term: int) -> None:
        """Appends an entry, which must follow the last one unless the log is empty."""
        was_empty = not self.entries
        self.memory.append((payload, index, term), self.position + 1)
        self._staging.add_entry(payload, index, term)
        self.position += 1
        if was_empty:
            self._update_bounds()

    def truncate(self, index: int) -> None:
        """Removes the entries from `index` on, if there are any. None of them may have been evicted."""
        if not self.entries or index > self.entries[-1][INDEX]:
            return
        self._staging.release(self.memory.truncate(index))
        self._staging.add_truncation(index)
        self.position += 1
        self._commit_index = min(self._commit_index, index - 1)
        self._update_bounds()

    def evict(self, index: int) -> None:
        """Drops the entries before `index` from memory only. They must be committed and durable."""
        if index > self.entries[0][INDEX]:
            self._staging.release(self.memory.evict(index))
            self._update_bounds()

    def compact(self, index: int, term: int) -> None:
        """Drops the entries before `index`. The entry there becomes the first, and may lose its payload.

        Call it only once a snapshot at `index` or later is durable. Later batches delete the segments that
        are no longer needed.
        """
        assert index >= self.base_index, (index, self.base_index)
        if index == self.base_index:
            return
        if index > self.entries[0][INDEX]:
            self._staging.release(self.memory.evict(index))
        self._staging.add_compaction(self.memory.move_base(index, term))
        self.position += 1
        self._update_bounds()

    def reset(self, index: int, term: int, payload: bytes) -> None:
        """Replaces the whole log by the one entry at a snapshot's index."""
        base = (payload, index, term)
        self._staging.add_reset(base)
        self.position += 1
        self._staging.release(self.memory.clear())
        self.memory.append(base, self.position)
        self._update_bounds()

    def set_hard_state(self, term: int, voted_for: str | None) -> None:
        """Sets the current term, and the vote in that term. Stages nothing if both are unchanged."""
        assert term >= self.term, (term, self.term)
        if (term, voted_for) != (self.term, self.voted_for):
            self.term, self.voted_for = term, voted_for
            self._staging.add_hard_state(term, voted_for)
            self.position += 1

    def repeat_term(self) -> None:
        """Stages a record that changes nothing, so that there is something to sync."""
        self._staging.add_hard_state(self.term, self.voted_for)
        self.position += 1

    def set_commit_hint(self, index: int) -> None:
        """Notes the commit index, up to which a restart may apply entries without a leader. Losing it is
        safe, so it causes no sync, and is written along with the next records."""
        self._commit_index = index

    @property
    def commit_hint(self) -> int:
        """An index in memory that is known to be committed, or 0 for an empty log. It is at least the first
        one, because the log is evicted and compacted only up to a committed entry."""
        if not self.entries:
            return 0
        return max(self.entries[0][INDEX], min(self._commit_index, self.entries[-1][INDEX]))

    def bytes_after(self, index: int) -> int:
        """Returns the size of the payloads after the entry at `index`, which must be in memory."""
        return self.memory.appended_bytes - self.memory.bytes_through(index)

    def evicted_reader(self, index: int, bytes_max: int, cursor: Cursor | None) -> Callable[[], EntriesRead]:
        """Returns a job for an executor thread that reads about `bytes_max` of evicted entries from disk.

        They begin at `index`, which must be above `memory.readable_index`. With the `cursor` of the previous
        read, the job need not search the segment from its start.
        """
        segment = self._writer.segments.number_holding(index)
        if cursor is None or (cursor.index, cursor.segment) != (index, segment):
            cursor = Cursor(index, segment)
        last_index, term_at = self.entries[0][INDEX], self.memory.evicted_terms.term_at
        return partial(self._reader.read, cursor, last_index, term_at, bytes_max)

    @property
    def dirty(self) -> bool:
        """Whether there are records to write or, between two batches, anything to clean up."""
        if self._staging.record_count:
            return True
        return self._in_flight is None and (self._has_obsolete_segment or bool(self._staging.released))

    def cut(self) -> Batch | None:
        """Takes all staged work as one batch. Returns None if there is none, or until the previous batch has
        been reported to `synced`."""
        if self._in_flight is not None or not self.dirty:
            return None
        staging = self._staging
        # A batch that only cleans up needs no frame, and a new commit hint is not worth one.
        commit_index = self.commit_hint if staging.record_count else staging.before.commit_index
        self._in_flight = staging.take(self.position, self.base_index, self._carry(commit_index))
        return self._in_flight

    def write(self, batch: Batch) -> None:
        """Writes and syncs a batch, on an executor thread. It also does the slow cleanup: it deletes one
        obsolete segment, and frees the entries that have left memory.

        After an error the journal accepts nothing more and the process must stop, unless `may_retry`.
        """
        if self._writer.segments.can_delete_oldest(self._durable_base_index):
            self._writer.delete_oldest()
        if batch.group is not None:
            self._writer.append(batch)
        for entries in batch.released:
            while entries:
                del entries[-RELEASED_PER_STEP:]

    def begin_write(self, batch: Batch, done: Callable[[JournalFailed | None], None]) -> bool:
        """Starts writing a small batch on the loop, without blocking. `done` is called with None once the
        batch is durable, or with the error. Returns False if the caller must use `write` instead."""
        if batch.group is None or batch.group.frame_bytes > INLINE_BYTES_MAX:
            return False
        if batch.released or self._writer.segments.can_delete_oldest(self._durable_base_index):
            return False  # Freeing entries or deleting a file would block the loop.
        return self._writer.begin_append(batch, done)

    def synced(self, batch: Batch) -> None:
        """Marks the batch as durable. Call it on the loop, once `write` or `begin_write` has succeeded."""
        assert batch is self._in_flight
        self._in_flight = None
        self.durable_position = batch.position
        self.durable_index = self.memory.last_index_at(batch.position)
        self._durable_base_index = batch.base_index
        self._has_obsolete_segment = self._writer.segments.can_delete_oldest(batch.base_index)

    def may_retry(self, error: BaseException) -> bool:
        """Whether `write` only lacked the space for a new segment, so that `for_retry` applies."""
        return isinstance(error, DiskFull) and not self._writer.has_failed

    def for_retry(self, failed: Batch) -> Batch:
        """Takes back a batch that found no space, and returns the one to write in its place.

        Old segments can be deleted only once the disk says that a snapshot has replaced them. That record
        must not wait behind entries which need their space. So it goes first, in a batch of its own, and the
        entries that the snapshot doesn't cover are staged again.
        """
        assert failed is self._in_flight
        base = self.memory.base
        if base is None or self.base_index <= self._durable_base_index:
            return failed  # The disk knows of every compaction already.
        self._in_flight = self._put_compaction_first(failed, base)
        return self._in_flight

    def _put_compaction_first(self, failed: Batch, base: LogEntry) -> Batch:
        """Returns a batch with only the term, the vote and the new base, and stages the rest again."""
        on_disk, index = failed.before, base[INDEX]
        first = Staging(on_disk, failed.released)
        first.add_hard_state(self.term, self.voted_for)
        if index <= self.durable_index:
            # The snapshot ends within the log on disk. The rest stays, and no further entry becomes durable.
            first.add_compaction(base)
            position, next_index = self.durable_position, on_disk.next_index
        else:
            # It replaces all of that log. The base is still in memory, as only durable entries are evicted.
            first.add_reset(base)
            position, next_index = self.memory.position_of(index), index + 1
        after = replace(on_disk, term=self.term, voted_for=self.voted_for, next_index=next_index, base=base)
        self._restage(after, first_index=max(index, self.durable_index) + 1)
        return replace(first.take(position, index, after), frees_space=True)

    def _restage(self, before: Carry, first_index: int) -> None:
        """Replaces the staged records by those that lead from the state `before` to the log in memory. The
        two agree on the entries below `first_index`."""
        staging = Staging(before, self._staging.released)
        # There must be at least one record, even without entries. Its sync advances `durable_position` past
        # the records that are dropped here, for which callers may be waiting.
        staging.add_hard_state(self.term, self.voted_for)
        if first_index < before.next_index:
            staging.add_truncation(first_index)
        for payload, index, term in self.entries[first_index - self.entries[0][INDEX] :]:
            staging.add_entry(payload, index, term)
        self._staging = staging
        self.position += staging.record_count

    @property
    def segment_count(self) -> int:
        return len(self._writer.segments.live)

    @property
    def disk_bytes(self) -> int:
        return sum(segment.bytes for segment in self._writer.segments.live)

    @property
    def closed_bytes(self) -> int:
        """The size of the segments that are no longer written to, which a snapshot makes deletable."""
        return sum(segment.bytes for segment in self._writer.segments.live[:-1])

    @property
    def sync_seconds_last(self) -> float:
        return self._writer.sync_seconds_last

    def close(self) -> None:
        """Releases the directory. Don't call it while a batch is being written. Staged records are dropped,
        since they were never acknowledged."""
        self._writer.close()
        self._disk.close()

    def _update_bounds(self) -> None:
        """Derives `entries`, `base_index` and `durable_index` again, after more than a plain append."""
        memory = self.memory
        self.entries = memory.entries
        self.base_index = 0 if memory.base is None else memory.base[INDEX]
        self.durable_index = memory.last_index_at(self.durable_position)

    def _carry(self, commit_index: int) -> Carry:
        """Returns the state after all staged records, which a segment that begins there must repeat."""
        next_index = self.entries[-1][INDEX] + 1 if self.entries else 0
        return Carry(self.term, self.voted_for, commit_index, next_index, self.memory.base)
