"""The write-ahead log: holds Raft's log, term and vote in memory, and makes them durable.

Everything in `Wal` runs on the event loop, except `write`. Records that arrive while a batch is being written
form the next batch:

    staged on the loop ──cut()──> Batch ──write() in a thread──> disk ──synced() on the loop──> durable

Most batches need no thread: `begin_write` starts them on the loop, and the kernel reports their sync.

Invariants:
- Durability is counted in *positions*, which grow by one with each record. Raft's indexes can't be used for
  it, because they are reused after a truncation.
- One batch is written at a time, as one frame.
- After a crash, everything that `synced` reported is there. Of the rest, there may be a prefix of whole
  batches.
- After a failed `write` nothing more is written, unless it only lacked the space for a new segment.

The log in memory can be shorter than the one on disk: `evict` forgets applied entries that no snapshot covers
yet. A restart reads them again, and so does a leader whose follower lacks them (`evicted_reader`).

    base_index            entries[0]               durable_index         entries[-1]
        |--- on disk only ---|--- on disk and in memory ---|--- in memory only ---|

The *base* is the first entry on disk. After `compact` or `reset` a snapshot covers it, but Raft still needs
its index and term to match the entry that follows.

Log entries are `(payload, index, term)`.
"""

from __future__ import annotations

import os
import time
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable
from functools import partial
from typing import overload

from raftkv.encryption import NOT_ENCRYPTED, DiskKeys
from raftkv.errors import DiskFull, JournalFailed
from raftkv.journal.batch import NO_ENTRIES, WHOLE_LOG, Batch, Staging
from raftkv.journal.disk import Disk, Volume
from raftkv.journal.opening import Recovery, open_journal
from raftkv.journal.reader import Cursor, EntriesRead, Reader, Terms
from raftkv.journal.record import (
    INDEX,
    KIND_COMPACT,
    KIND_ENTRY,
    KIND_RESET,
    PAYLOAD,
    TERM,
    Carry,
    LogEntry,
    encode_carry,
    encode_hard_state,
    encode_truncate,
    payload_head,
)
from raftkv.journal.recovery import Recovered
from raftkv.journal.replay import Overflow
from raftkv.journal.writer import Group, Writer

SEGMENT_BYTES_MAX = 16 * 1024 * 1024
INLINE_BYTES_MAX = 64 * 1024  # the largest frame written on the loop, in about 50 µs
_PLACEHOLDER = b"\x01"  # a no-op; the first entry of a compacted log stands for its index and term only
# Every new segment repeats the log's first entry. With a long one, a few small writes could fill a disk.
BASE_BYTES_MAX = 256
RELEASED_PER_STEP = 1000  # entries freed before yielding to other threads: about 50 µs


class Wal:
    """The write-ahead log; see the module docstring. Create one with `Wal.open`."""

    # The writer's state as of the last sync. These are copies, because a thread may be using the writer.
    segment_count: int
    disk_bytes: int
    sync_count: int
    sync_seconds_last: float
    _can_delete_segment: bool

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
        self.recovery = Recovery.of(recovered)
        # The last record that was staged, and the last that was synced. Neither ever decreases, and
        # durable_position <= position. Everything that recovery found has position 0.
        self.position = 0
        self.durable_position = 0
        self._disk = disk
        self._writer = writer
        self._reader = reader
        self.term = recovered.term
        self.voted_for = recovered.voted_for
        self._commit_index = recovered.commit_index  # It may lie outside the log; see `commit_hint`.

        # The log in memory. Its indexes are consecutive, and its terms never decrease. The two arrays have
        # one element for each entry, and are sorted.
        self.entries = recovered.entries  # for reading only; a compaction replaces the list
        self._positions = array("Q", [0]) * len(self.entries)  # where each entry was staged
        self._ends = array("Q")  # for each entry, the cumulative bytes up to its end
        self._bytes_before = 0  # the same at the start of the log
        for payload, _, _ in self.entries:
            self._ends.append(self.appended_bytes + len(payload))
        self._evicted_base: LogEntry | None = None  # the first entry on disk, once it has been evicted
        self._evicted_terms = Terms()  # of the evicted entries that can be read back

        self._staging = Staging(self._carry(recovered.commit_index), released=[])
        self._in_flight: Batch | None = None  # from `cut` until `synced`
        # Where the log starts according to the disk. Segments are deleted by this, not by `base_index`,
        # because a crash would undo a compaction that is only staged.
        self._durable_first_index = self.base_index
        self._copy_writer_state()

    def add(self, payload: bytes, index: int, term: int) -> None:
        """Appends an entry. It is durable once `durable_position` has reached the new `position`."""
        log = self.entries
        if log:
            assert index == log[-1][INDEX] + 1, (index, log[-1][INDEX])
            assert term >= log[-1][TERM], (term, log[-1][TERM])
        self._stage(payload_head(KIND_ENTRY, index, term, len(payload)), payload)
        self._append_in_memory((payload, index, term))

    def truncate(self, index: int) -> None:
        """Removes the entry at `index`, which must not have been evicted, and all that follow it."""
        offset = index - self.entries[0][INDEX]
        assert offset >= 0
        if offset >= len(self.entries):
            return
        self._stage(encode_truncate(index))
        self._staging.truncate(index)
        self._staging.release(self.entries[offset:])
        del self.entries[offset:], self._positions[offset:], self._ends[offset:]
        self._commit_index = min(self._commit_index, index - 1)

    @overload
    def __getitem__(self, item: int) -> LogEntry: ...

    @overload
    def __getitem__(self, item: slice) -> list[LogEntry]: ...

    def __getitem__(self, item: int | slice) -> LogEntry | list[LogEntry]:
        return self.entries[item]

    def __len__(self) -> int:
        return len(self.entries)

    def set_commit_hint(self, index: int) -> None:
        """Records a hint, which is written with the next batch but doesn't trigger one."""
        self._commit_index = index

    def set_hard_state(self, term: int, voted_for: str | None) -> None:
        assert term >= self.term, (term, self.term)
        if (term, voted_for) != (self.term, self.voted_for):
            self._stage(encode_hard_state(term, voted_for))
            self.term, self.voted_for = term, voted_for

    def repeat_term(self) -> None:
        """Stages a record that changes nothing, so that there is something to sync."""
        self._stage(encode_hard_state(self.term, self.voted_for))

    @property
    def base_index(self) -> int:
        """The index of the first entry that a restart would find, or 0 for an empty log."""
        base = self._base
        return 0 if base is None else base[INDEX]

    def evict(self, index: int) -> None:
        """Drops the entries before `index` from memory only. They must be committed and durable."""
        at = index - self.entries[0][INDEX]
        assert 0 <= at < len(self.entries), (index, self.entries[0][INDEX], len(self.entries))
        if at == 0:
            return
        self._evicted_base = self._base
        self._evicted_terms = self._evicted_terms.extended(self.entries, at + 1)
        self._bytes_before = self._ends[at - 1]
        # Copy the entries that stay. They are far fewer than the dropped ones, which the thread frees.
        self._staging.release(self.entries)
        self.entries, self._positions, self._ends = self.entries[at:], self._positions[at:], self._ends[at:]

    def compact(self, index: int, term: int) -> None:
        """Drops the entries before `index`, which becomes the base. A long base loses its payload.

        Call it only once a snapshot at `index` or later is durable. Later batches delete the segments that
        are no longer needed.
        """
        assert index >= self.base_index, (index, self.base_index)
        if index == self.base_index:
            return
        if index < self.entries[0][INDEX]:  # The new base has been evicted, so the log in memory stays.
            base = self._evicted_base = (_PLACEHOLDER, index, term)
        else:
            self.evict(index)
            payload, _, found_term = self.entries[0]
            if len(payload) > BASE_BYTES_MAX:
                self.entries[0] = (_PLACEHOLDER, index, found_term)
            base, self._evicted_base = self.entries[0], None
            self.forget_evicted()
            assert base[TERM] == term, (index, base[TERM], term)
        self._stage(payload_head(KIND_COMPACT, index, term, len(base[PAYLOAD])), base[PAYLOAD])

    def reset(self, index: int, term: int, payload: bytes) -> None:
        """Replaces the whole log by the one entry at a snapshot's index."""
        self._stage(payload_head(KIND_RESET, index, term, len(payload)), payload)
        self._staging.truncate(WHOLE_LOG)
        self._evicted_base = None
        self.forget_evicted()
        self._staging.release(self.entries)
        self._bytes_before = self.appended_bytes
        self.entries, self._positions, self._ends = [], array("Q"), array("Q")
        self._append_in_memory((payload, index, term))

    @property
    def readable_index(self) -> int:
        """The index after which every entry is in memory or can be read from disk."""
        if not self._evicted_terms.starts:
            return self.entries[0][INDEX]
        return max(self.base_index, self._evicted_terms.starts[0].first_index)

    def evicted_term(self, index: int) -> int | None:
        """Returns the term of an entry that is readable but not in memory, or None for any other."""
        if not self.readable_index <= index < self.entries[0][INDEX]:
            return None
        return self._evicted_terms.term_at(index)

    def evicted_reader(self, index: int, bytes_max: int, cursor: Cursor | None) -> Callable[[], EntriesRead]:
        """Returns a job for an executor thread that reads entries from `index` on; see `Reader.read`.

        The entry before `index` must have an `evicted_term`. `cursor` is the result of an earlier read.
        """
        segments = self._writer.segments.copy()  # The journal's thread may be changing the list.
        segment = next(each.number for each in segments if each.needed_index >= index)
        if cursor is None or (cursor.index, cursor.segment) != (index, segment):
            cursor = Cursor(index, segment)
        term_at = self._evicted_terms.term_at
        return partial(self._reader.read, cursor, self.entries[0][INDEX], term_at, bytes_max)

    def forget_evicted(self) -> None:
        """Makes the entries that were evicted so far unreadable."""
        self._evicted_terms = Terms()

    @property
    def dirty(self) -> bool:
        """Whether there is work for the next `cut`."""
        if self._staging.record_count:
            return True
        return self._in_flight is None and (self._can_delete_segment or bool(self._staging.released))

    def cut(self) -> Batch | None:
        """Takes all staged records as one frame. Returns None if there are none, or while a batch is being
        written."""
        if self._in_flight is not None or not self.dirty:
            return None
        staging = self._staging
        # A new commit index is not worth a sync of its own, so it waits for other records.
        commit_index = self.commit_hint if staging.record_count else staging.before.commit_index
        self._in_flight = staging.take(self.position, self.base_index, self._carry(commit_index))
        return self._in_flight

    def write(self, batch: Batch) -> None:
        """Writes and syncs a batch, on an executor thread. It also does the slow cleanup: it deletes one
        obsolete segment, and frees the entries that have left memory.

        After an error the journal accepts nothing more and the process must stop, unless `may_retry`.
        """
        writer = self._writer
        if writer.can_delete(self._durable_first_index):
            writer.delete_oldest()
        if batch.group is not None:
            writer.append(batch.group, lambda: encode_carry(batch.before), minimal=batch.frees_space)
        self._note_written(batch)
        for entries in batch.released:
            while entries:
                del entries[-RELEASED_PER_STEP:]

    def may_retry(self, error: BaseException) -> bool:
        """Whether `write` only lacked the space for a new segment, so that `for_retry` applies."""
        return isinstance(error, DiskFull) and not self._writer.has_failed

    def for_retry(self, failed: Batch) -> Batch:
        """Returns the batch to write in place of one that found no space.

        Old segments can be deleted only once the disk says that a snapshot has replaced them. That record
        must not wait behind entries which need their space. So it goes first, in a batch of its own, and the
        entries that the snapshot doesn't cover are staged again.
        """
        assert failed is self._in_flight
        base = self._base
        if base is None or self.base_index <= self._durable_first_index:
            return failed  # The disk knows of every compaction already.
        self._in_flight = self._put_compaction_first(failed, base)
        return self._in_flight

    def _put_compaction_first(self, failed: Batch, base: LogEntry) -> Batch:
        """Returns a batch with only the term, the vote and the new base, and stages the rest again."""
        on_disk = failed.before
        payload, index, term = base
        if index <= self.durable_index:  # The snapshot ends within the log on disk, whose rest stays.
            kind, truncated_from = KIND_COMPACT, None
            position = self.durable_position
            next_index = on_disk.next_index
        else:  # It replaces all of that log.
            kind, truncated_from = KIND_RESET, WHOLE_LOG
            # Only durable entries are evicted, so this base is still the first entry in memory. The batch
            # makes the journal durable up to where that entry was staged.
            position = self._positions[0]
            next_index = index + 1
        after = Carry(self.term, self.voted_for, on_disk.commit_index, next_index, base)
        self._restage(after, max(index, self.durable_index) + 1)
        hard_state = encode_hard_state(self.term, self.voted_for)
        group = Group([hard_state, payload_head(kind, index, term, len(payload)), payload], record_count=2)
        return Batch(
            position,
            group,
            before=on_disk,
            truncated_from=truncated_from,
            last_index=NO_ENTRIES,
            first_index=index,
            released=failed.released,
            frees_space=True,
        )

    def _restage(self, before: Carry, first_index: int) -> None:
        """Replaces the staged records by those that lead from the state `before` to the log in memory. The
        two agree on the entries below `first_index`."""
        self._staging = Staging(before, self._staging.released)
        self.repeat_term()  # Even without entries, a sync must reach the positions of the dropped records.
        if first_index < before.next_index:
            self._stage(encode_truncate(first_index))
            self._staging.truncate(first_index)
        for payload, index, term in self.entries[first_index - self.entries[0][INDEX] :]:
            self._stage(payload_head(KIND_ENTRY, index, term, len(payload)), payload)
            self._staging.last_index = index

    def begin_write(self, batch: Batch, done: Callable[[JournalFailed | None], None]) -> bool:
        """Starts writing a small batch on the loop, without blocking. `done` is called with None once the
        batch is durable, or with the error. Returns False if the caller must use `write` instead."""
        if batch.group is None or batch.group.frame_bytes > INLINE_BYTES_MAX:
            return False
        if batch.released or self._writer.can_delete(self._durable_first_index):
            return False  # Freeing entries or deleting a file would block the loop.

        def written(failure: JournalFailed | None) -> None:
            if failure is None:
                self._note_written(batch)
            done(failure)

        return self._writer.begin_append(batch.group, written)

    def _note_written(self, batch: Batch) -> None:
        """Tells the writer which indexes the batch affects, so that it knows which segments are needed."""
        if batch.truncated_from is not None:
            self._writer.note_truncation(batch.truncated_from)
        self._writer.note_entries(batch.last_index)

    def synced(self, batch: Batch) -> None:
        """Marks the batch as durable. Call it on the loop, once `write` or `begin_write` has succeeded."""
        assert batch is self._in_flight
        self._in_flight = None
        self.durable_position = batch.position
        self._durable_first_index = batch.first_index
        self._copy_writer_state()

    @property
    def durable_index(self) -> int:
        """The highest index up to which all entries of the current log are durable. If not even the first
        entry is, the index before it. 0 for an empty log. O(log n), and correct after truncations."""
        if not self.entries:
            return 0
        return self.entries[0][INDEX] - 1 + bisect_right(self._positions, self.durable_position)

    def allow_spaced_frames(self, allowed: bool) -> None:
        """The first release cannot read spaced frames (`frame.py`), so a node forbids them at level 1."""
        self._writer.spaces_frames = allowed

    @property
    def appended_bytes(self) -> int:
        """The payload bytes of the log at startup, and of all entries that were appended since."""
        return self._ends[-1] if self._ends else self._bytes_before

    @property
    def closed_bytes(self) -> int:
        """The size of the segments that are no longer written to, which a snapshot makes deletable."""
        # The journal's thread may be changing the list, but never the size of a segment.
        segments = self._writer.segments.copy()
        return sum(segment.bytes for segment in segments[:-1])

    def bytes_after(self, index: int) -> int:
        """Returns the size of the payloads after the entry at `index`."""
        return self.appended_bytes - self.offset_after(index)

    def offset_after(self, index: int) -> int:
        """The payload bytes that were appended up to and including an entry that is in memory."""
        return self._ends[index - self.entries[0][INDEX]]

    def tail_start(self, bytes_max: int) -> int:
        """Returns the first index in memory that is followed by at most `bytes_max` of payloads."""
        return self.entries[0][INDEX] + bisect_left(self._ends, self.appended_bytes - bytes_max)

    def close(self) -> None:
        """Releases the directory. Don't call it while a batch is being written. Staged records are dropped,
        since they were never acknowledged."""
        self._writer.close()
        self._disk.close()

    @property
    def _base(self) -> LogEntry | None:
        """The first entry of the log, counting the evicted ones."""
        if self._evicted_base is not None:
            return self._evicted_base
        return self.entries[0] if self.entries else None

    def _stage(self, *parts: bytes) -> None:
        """Adds one record, given in parts, to the next batch. Every write passes here, so this fills in
        `Staging` without a further call."""
        self._staging.parts += parts
        self._staging.record_count += 1
        self.position += 1

    def _append_in_memory(self, entry: LogEntry) -> None:
        """Appends the entry that has just been staged to the log in memory."""
        self._ends.append(self.appended_bytes + len(entry[PAYLOAD]))
        self.entries.append(entry)
        self._positions.append(self.position)
        self._staging.last_index = max(self._staging.last_index, entry[INDEX])

    @property
    def commit_hint(self) -> int:
        """Returns the commit index, moved into the log. Compacted entries were committed, so it is at
        least the first index."""
        if not self.entries:
            return 0
        return max(self.entries[0][INDEX], min(self._commit_index, self.entries[-1][INDEX]))

    def _carry(self, commit_index: int) -> Carry:
        """Returns the state after all staged records, which a segment that begins there must repeat."""
        next_index = self.entries[-1][INDEX] + 1 if self.entries else 0
        return Carry(self.term, self.voted_for, commit_index, next_index, self._base)

    def _copy_writer_state(self) -> None:
        """Refreshes the copies that the loop reads. The writer must be idle."""
        writer = self._writer
        self._can_delete_segment = writer.can_delete(self._durable_first_index)
        self.segment_count = len(writer.segments)
        self.disk_bytes = writer.disk_bytes
        self.sync_count = writer.sync_count
        self.sync_seconds_last = writer.sync_seconds_last
