"""The write-ahead log: holds Raft's log, term and vote in memory, and makes them durable.

Everything in `Wal` runs on the event loop, except `write`. Records that arrive while a batch is being written
form the next batch:

    staged on the loop ──cut()──> Batch ──write() in a thread──> disk ──synced() on the loop──> durable

`begin_write` does the work of `write` for most batches: it leaves the waiting to the kernel.

Invariants:
- Durability is counted in *positions*, which grow by one with each record. Raft's indexes can't be used for
  it, because they are reused after a truncation.
- One batch is written at a time, as one frame.
- After a crash, everything that `synced` reported is there. Of the rest, there may be a prefix of whole
  batches.
- After a failed `write` nothing more is written, unless it only lacked the space for a new segment.

Startup can't trust what it reads: after a failed sync, the page cache may differ from the disk. So every
startup rewrites the log into a new segment and syncs it. A clean-shutdown marker could avoid this, but it
would add a second recovery path. Only the end of a long log is copied; the rest becomes a snapshot
(`recovery.Overflow`). If the disk has no room for that, the last segment is rewritten in place
(`in_place.py`).

The log in memory can be shorter than the one on disk: `evict` forgets applied entries that no snapshot covers
yet. A restart reads them again, and so does a leader whose follower lacks them (`evicted_reader`).

The methods in mixedCase are PySyncObj's journal interface. Log entries are `(payload, index, term)`.
"""

from __future__ import annotations

import os
import time
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from operator import attrgetter, itemgetter
from typing import NamedTuple, overload

from raftkv.encryption import NOT_ENCRYPTED, DiskKeys
from raftkv.errors import DiskFull, JournalFailed
from raftkv.journal.disk import Disk, Volume
from raftkv.journal.in_place import Layout
from raftkv.journal.reader import Cursor, EntriesRead, Reader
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
    encode_commit_hint,
    encode_hard_state,
    encode_truncate,
    payload_head,
)
from raftkv.journal.recovery import Overflow, Recovered, TornTail, recover
from raftkv.journal.writer import Group, Writer, journal_failure

SEGMENT_BYTES_MAX = 16 * 1024 * 1024
IMAGE_FRAME_BYTES = 1024 * 1024  # the frame size when startup rewrites the log; fast to encode
INLINE_BYTES_MAX = 64 * 1024  # the largest frame written on the loop, in about 50 µs
_PLACEHOLDER = b"\x01"  # a no-op; the first entry of a compacted log stands for its index and term only
# Every new segment repeats the log's first entry. With a long one, a few small writes could fill a disk.
BASE_BYTES_MAX = 256
RELEASED_PER_STEP = 1000  # entries freed before yielding to other threads: about 50 µs


@dataclass(frozen=True, slots=True)
class Recovery:
    """The result of recovery. `created` is set if there was no journal, and `torn` describes a write that a
    crash interrupted."""

    created: bool
    segments: int
    frames: int
    entries: int
    torn: TornTail | None
    removed: tuple[str, ...]


@dataclass(slots=True)  # Each write makes one, and a frozen one takes four times as long.
class Batch:
    """The staged records that `cut` took, for `write`. Callers use only `position`, which is durable once the
    batch is synced."""

    position: int
    group: Group | None  # None: only segments to delete
    before: Carry  # the state before these records, with which a new segment would begin
    cut_below: int | None  # the lowest index at which this batch truncates the log
    last_index: int  # of this batch's entries, or 0 if it has none
    first_index: int  # where the log starts once this is durable
    released: list[list[LogEntry]]  # dropped from memory; freed in the thread, a few at a time
    frees_space: bool = False  # made by `Wal.for_retry`; a new segment is then as small as possible


class _TermStart(NamedTuple):
    """Where a term begins among the evicted entries."""

    first_index: int
    term: int


class Wal:
    """The write-ahead log; see the module docstring. Create one with `Wal.open`."""

    __slots__ = (  # see docs/profile.md
        "__dict__", "_before", "_bytes_before", "_commit_index", "_commit_index_written", "_cut_below",
        "_deletable", "_disk", "_durable_first_index", "_ends", "_evicted_base", "_evicted_terms",
        "_in_flight", "_parts", "_positions", "_reader", "_record_count", "_released", "_staged_index",
        "_term", "_voted_for", "_writer", "disk_bytes", "durable_position", "entries", "on_sync", "position",
        "recovery", "segments", "sync_count", "sync_seconds_last",
    )  # fmt: skip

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

        def writer_for(recovered: Recovered) -> Writer:
            writer = Writer(
                disk,
                journal_id=recovered.journal_id or draw_id(16),
                number=recovered.next_number,
                sequence=recovered.next_sequence,
                segment_bytes_max=segment_bytes_max,
                clock=clock,
                keys=keys,
                draw_salt=draw_id,
            )
            on_failure.callback(writer.close)
            writer.remove([name for name in recovered.ours if name.endswith(".new")])
            return writer

        with ExitStack() as on_failure:
            on_failure.callback(disk.close)
            disk.lock()
            recovered = read_all(disk, keys, overflow)
            writer = writer_for(recovered)
            try:
                if overflow is not None:
                    overflow.commit()
                writer.begin(
                    list(_image(recovered)), recovered.entries[-1][INDEX] if recovered.entries else 0
                )
                writer.remove([name for name in recovered.ours if not name.endswith(".new")])
            except DiskFull:  # There is no room for a copy of the log, so go on in its last segment.
                if writer.has_failed:
                    raise
                layout = Layout()
                recovered = read_all(disk, keys, layout=layout)
                if not layout.can_resume(keys):
                    raise
                writer = writer_for(recovered)
                layout.resume(writer, recovered)
            on_failure.pop_all()
        return cls(disk, writer, Reader(disk, keys), recovered)

    def __init__(
        self,
        disk: Disk,
        writer: Writer,
        reader: Reader,
        recovered: Recovered,
    ) -> None:
        self.recovery = Recovery(
            created=recovered.journal_id is None,
            segments=recovered.segments,
            frames=recovered.frames,
            entries=len(recovered.entries),
            torn=recovered.torn,
            removed=recovered.ours,
        )
        # The last record that was staged, and the last that was synced. Neither ever decreases, and
        # durable_position <= position. Everything that recovery found has position 0.
        self.position = 0
        self.durable_position = 0
        self.on_sync: Callable[[float, int], None] = lambda seconds, size: None  # for every group commit
        self._disk = disk
        self._writer = writer
        self._reader = reader
        self._term = recovered.term
        self._voted_for = recovered.voted_for
        self._commit_index = self._commit_index_written = recovered.commit_index

        # The log in memory. Its indexes are consecutive, and its terms never decrease. The two arrays have
        # one element for each entry, and are sorted.
        self.entries = recovered.entries  # for reading only; a compaction replaces the list
        self._positions = array("Q", bytes(8 * len(self.entries)))  # where each entry was staged
        self._ends = array("Q")  # for each entry, the cumulative bytes up to its end
        self._bytes_before = 0  # the same at the start of the log
        for payload, _, _ in self.entries:
            self._ends.append(self._total_bytes + len(payload))
        self._evicted_base: LogEntry | None = None  # the first entry on disk, once it has been evicted
        self._evicted_terms: list[_TermStart] = []  # in ascending order

        # The next batch. `cut` moves these into a `Batch`, which describes them, and starts afresh.
        self._parts: list[bytes] = []  # the encoded records; a payload is a part of its own, to save a copy
        self._record_count = 0
        self._cut_below: int | None = None
        self._staged_index = 0  # becomes `Batch.last_index`
        self._released: list[list[LogEntry]] = []
        self._before = self._carry()

        self._in_flight: Batch | None = None  # from `cut` until `synced`
        # Where the log starts according to the disk. Segments are deleted by this, not by `base_index`,
        # because a crash would undo a compaction that is only staged.
        self._durable_first_index = self.base_index
        self._copy_statistics()

    # --- PySyncObj's journal ---------------------------------------------------------------------------

    def add(self, command: bytes, idx: int, term: int) -> None:
        log = self.entries
        if log:
            assert idx == log[-1][INDEX] + 1, (idx, log[-1][INDEX])
            assert term >= log[-1][TERM], (term, log[-1][TERM])
        self._stage(payload_head(KIND_ENTRY, idx, term, len(command)), command)
        self._keep((command, idx, term))

    def deleteEntriesFrom(self, entryFrom: int) -> None:
        """Removes the entries from list position `entryFrom` on."""
        assert entryFrom >= 0
        if entryFrom >= len(self.entries):
            return
        index = self.entries[entryFrom][INDEX]
        self._stage(encode_truncate(index))
        self._forget_from(index)
        self._released.append(self.entries[entryFrom:])
        del self.entries[entryFrom:], self._positions[entryFrom:], self._ends[entryFrom:]
        self._commit_index = min(self._commit_index, index - 1)

    @overload
    def __getitem__(self, item: int) -> LogEntry: ...

    @overload
    def __getitem__(self, item: slice) -> list[LogEntry]: ...

    def __getitem__(self, item: int | slice) -> LogEntry | list[LogEntry]:
        return self.entries[item]

    def __len__(self) -> int:
        return len(self.entries)

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:
        """Records a hint, which is written with the next batch but doesn't trigger one."""
        self._commit_index = raftCommitIndex

    def getRaftCommitIndex(self) -> int:
        """Returns an index within the log, or 1 for an empty log, as PySyncObj expects."""
        return max(1, self._commit_hint())

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:
        assert term >= self._term, (term, self._term)
        if (term, votedForNodeId) != (self._term, self._voted_for):
            self._stage(encode_hard_state(term, votedForNodeId))
            self._term, self._voted_for = term, votedForNodeId

    def repeat_term(self) -> None:
        """Stages a record that changes nothing, so that there is something to sync."""
        self._stage(encode_hard_state(self._term, self._voted_for))

    def getCurrentTerm(self) -> int:
        return self._term

    def getVotedForNodeId(self) -> str | None:
        return self._voted_for

    # --- snapshots -------------------------------------------------------------------------------------

    @property
    def base_index(self) -> int:
        """The index of the first entry that a restart would find, or 0 for an empty log."""
        return 0 if (base := self._base) is None else base[INDEX]

    def evict(self, index: int) -> None:
        """Drops the entries before `index` from memory only. They must be committed and durable."""
        at = index - self.entries[0][INDEX]
        assert 0 <= at < len(self.entries), (index, self.entries[0][INDEX], len(self.entries))
        if at == 0:
            return
        self._evicted_base = self._evicted_base or self.entries[0]
        self._record_terms(at)
        self._bytes_before = self._ends[at - 1]
        # Copy the entries that stay. They are far fewer than the dropped ones, which the thread frees.
        self._released.append(self.entries)
        self.entries, self._positions, self._ends = self.entries[at:], self._positions[at:], self._ends[at:]

    def compact(self, index: int, term: int) -> None:
        """Drops the entries before `index`, whose entry stays as the first of the log. A long one loses its
        payload.

        Call it only once a snapshot at `index` or later is durable. Later batches delete the segments that
        are no longer needed.
        """
        assert index >= self.base_index, (index, self.base_index)
        if index == self.base_index:
            return
        if index < self.entries[0][INDEX]:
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
        self._forget_from(1)
        self._evicted_base = None
        self.forget_evicted()
        self._released.append(self.entries)
        self._bytes_before = self._total_bytes
        self.entries, self._positions, self._ends = [], array("Q"), array("Q")
        self._keep((payload, index, term))

    # --- evicted entries ---------------------------------------------------------------------------------

    @property
    def readable_index(self) -> int:
        """The index after which every entry is in memory or can be read from disk."""
        if not self._evicted_terms:
            return self.entries[0][INDEX]
        return max(self.base_index, self._evicted_terms[0].first_index)

    def evicted_term(self, index: int) -> int | None:
        """Returns the term of an entry that is readable but not in memory, or None for any other."""
        if not self.readable_index <= index < self.entries[0][INDEX]:
            return None
        return _term_at(self._evicted_terms, index)

    def evicted_reader(self, index: int, bytes_max: int, cursor: Cursor | None) -> Callable[[], EntriesRead]:
        """Returns a job for an executor thread that reads entries from `index` on; see `Reader.read`.

        The entry before `index` must have an `evicted_term`. `cursor` is the result of an earlier read.
        """
        segment = next(
            segment.number for segment in self._writer.segments.copy() if segment.needed_index >= index
        )
        if cursor is None or (cursor.index, cursor.segment) != (index, segment):
            cursor = Cursor(index, segment)
        term_at = partial(_term_at, tuple(self._evicted_terms))
        return partial(self._reader.read, cursor, self.entries[0][INDEX], term_at, bytes_max)

    def forget_evicted(self) -> None:
        """Makes the entries that were evicted so far unreadable."""
        self._evicted_terms = []

    def _record_terms(self, last: int) -> None:
        """Remembers the terms of the entries up to list position `last`."""
        terms, at = self._evicted_terms, 0
        while at <= last:
            _, index, term = self.entries[at]
            if not terms or terms[-1].term != term:
                terms.append(_TermStart(index, term))
            at = bisect_right(self.entries, term, key=itemgetter(TERM))

    # --- group commit ------------------------------------------------------------------------------------

    @property
    def dirty(self) -> bool:
        """Whether there is work for the next `cut`."""
        return self._record_count > 0 or (
            self._in_flight is None and (self._deletable or bool(self._released))
        )

    def cut(self) -> Batch | None:
        """Takes all staged records as one frame. Returns None if there are none, or while a batch is being
        written."""
        if self._in_flight is not None or not self.dirty:
            return None
        group = self._cut_group() if self._record_count else None
        batch = Batch(
            self.position,
            group,
            self._before,
            self._cut_below,
            self._staged_index,
            self.base_index,
            self._released,
        )
        self._parts, self._record_count, self._released = [], 0, []
        self._cut_below, self._staged_index = None, 0
        self._before = self._carry()
        self._in_flight = batch
        return batch

    def write(self, batch: Batch) -> None:
        """Runs on an executor thread. The batch is on disk when this returns. After an error the process must
        stop, because this journal accepts nothing more, unless `may_retry`."""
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
        base, on_disk = self._base, failed.before
        if base is None or self.base_index <= self._durable_first_index:
            return failed
        payload, index, term = base
        if index <= self.durable_index:  # The snapshot ends within the log on disk, whose rest stays.
            kind, cut_below = KIND_COMPACT, None
            position = self.durable_position
            next_index = on_disk.next_index
        else:  # It replaces all of that log.
            kind, cut_below = KIND_RESET, 1
            position = self._positions[0]
            next_index = index + 1
        self._before = Carry(self._term, self._voted_for, on_disk.commit_index, next_index, base)
        self._restage_from(max(index, self.durable_index) + 1)
        hard_state = encode_hard_state(self._term, self._voted_for)
        group = Group([hard_state, payload_head(kind, index, term, len(payload)), payload], 2)
        self._in_flight = Batch(
            position,
            group,
            before=on_disk,
            cut_below=cut_below,
            last_index=0,
            first_index=index,
            released=failed.released,
            frees_space=True,
        )
        return self._in_flight

    def _restage_from(self, first_index: int) -> None:
        """Replaces the staged records by those that lead from `_before` to the log in memory."""
        self._parts, self._record_count = [], 0
        self._cut_below, self._staged_index = None, 0
        self._commit_index_written = self._before.commit_index
        self.repeat_term()  # Even without entries, a sync must reach the positions of the dropped records.
        if first_index < self._before.next_index:
            self._stage(encode_truncate(first_index))
            self._forget_from(first_index)
        for payload, index, term in self.entries[first_index - self.entries[0][INDEX] :]:
            self._stage(payload_head(KIND_ENTRY, index, term, len(payload)), payload)
            self._staged_index = index

    def begin_write(self, batch: Batch, done: Callable[[JournalFailed | None], None]) -> bool:
        """Starts writing a small batch on the loop, without blocking. `done` is called with None once the
        batch is durable, or with the error. Returns False if the caller must use `write` instead."""
        if (
            batch.group is None
            or batch.group.frame_bytes > INLINE_BYTES_MAX
            or batch.released
            or self._writer.can_delete(self._durable_first_index)
        ):
            return False

        def written(failure: JournalFailed | None) -> None:
            if failure is None:
                self._note_written(batch)
            done(failure)

        return self._writer.begin_append(batch.group, written)

    def _note_written(self, batch: Batch) -> None:
        if batch.cut_below is not None:
            self._writer.cut_below(batch.cut_below)
        self._writer.needs(batch.last_index)

    def synced(self, batch: Batch) -> None:
        """Call it on the loop, after `write` has returned."""
        assert batch is self._in_flight
        self._in_flight = None
        self.durable_position = batch.position
        self._durable_first_index = batch.first_index
        self._copy_statistics()
        if batch.group is not None:
            self.on_sync(self._writer.sync_seconds_last, batch.group.frame_bytes)

    # --- what is durable ---------------------------------------------------------------------------------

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
        return self._total_bytes

    @property
    def closed_bytes(self) -> int:
        """The size of the segments that are no longer written to, which a snapshot makes deletable."""
        return sum(segment.bytes for segment in self._writer.segments[:-1])

    def bytes_behind(self, index: int) -> int:
        """Returns the size of the payloads after the entry at `index`."""
        return self._total_bytes - self.offset_after(index)

    def offset_after(self, index: int) -> int:
        """The payload bytes that were appended up to and including an entry that is in memory."""
        return self._ends[index - self.entries[0][INDEX]]

    def index_with_behind(self, size: int) -> int:
        """The first entry that is followed by at most `size` bytes of payloads."""
        return self.entries[0][INDEX] + bisect_left(self._ends, self._total_bytes - size)

    def close(self) -> None:
        """Releases the directory. Don't call it while a batch is being written. Staged records are dropped,
        since they were never acknowledged."""
        self._writer.close()
        self._disk.close()

    # --- bookkeeping ---------------------------------------------------------------------------------------

    @property
    def _base(self) -> LogEntry | None:
        return self._evicted_base or (self.entries[0] if self.entries else None)

    @property
    def _total_bytes(self) -> int:
        return self._ends[-1] if self._ends else self._bytes_before

    def _stage(self, *parts: bytes) -> None:
        self._parts += parts
        self._record_count += 1
        self.position += 1

    def _keep(self, entry: LogEntry) -> None:
        self._ends.append(self._total_bytes + len(entry[PAYLOAD]))
        self.entries.append(entry)
        self._positions.append(self.position)
        self._staged_index = max(self._staged_index, entry[INDEX])

    def _forget_from(self, index: int) -> None:
        """Marks the entries from `index` on, staged or on disk, as no longer needed."""
        self._cut_below = index if self._cut_below is None else min(self._cut_below, index)
        self._staged_index = min(self._staged_index, index - 1)

    def _commit_hint(self) -> int:
        if not self.entries:
            return 0
        return max(self.entries[0][INDEX], min(self._commit_index, self.entries[-1][INDEX]))

    def _carry(self) -> Carry:
        next_index = self.entries[-1][INDEX] + 1 if self.entries else 0
        return Carry(self._term, self._voted_for, self._commit_index_written, next_index, self._base)

    def _cut_group(self) -> Group:
        hint = self._commit_hint()
        if hint != self._commit_index_written:
            self._parts.append(encode_commit_hint(hint))
            self._record_count += 1
            self._commit_index_written = hint
        return Group(self._parts, self._record_count)

    def _copy_statistics(self) -> None:
        """Copies the writer's statistics for the loop. The writer must be idle."""
        writer = self._writer
        self._deletable = writer.can_delete(self._durable_first_index)
        self.segments = len(writer.segments)
        self.disk_bytes = writer.disk_bytes
        self.sync_count = writer.sync_count
        self.sync_seconds_last = writer.sync_seconds_last


def read_all(
    disk: Disk, keys: DiskKeys, overflow: Overflow | None = None, layout: Layout | None = None
) -> Recovered:
    """Reads the journal and writes nothing. Raises JournalDamaged, JournalFailed, ConfigError."""
    on_segment, on_frame = (None, None) if layout is None else (layout.add_segment, layout.add_frame)
    try:
        return recover(disk.names(), disk.read, on_segment, on_frame, keys, overflow)
    except OSError as error:
        raise journal_failure(error, disk.directory, "reading the journal", 0) from error


def _term_at(terms: Sequence[_TermStart], index: int) -> int:
    return terms[bisect_right(terms, index, key=attrgetter("first_index")) - 1].term


def _image(recovered: Recovered) -> Iterator[Group]:
    """Encodes the state that startup retains, in frames of about `IMAGE_FRAME_BYTES`."""
    parts = [
        encode_hard_state(recovered.term, recovered.voted_for),
        encode_commit_hint(recovered.commit_index),
    ]
    count, size = 2, 0
    for number, (payload, index, term) in enumerate(recovered.entries):
        kind = KIND_ENTRY if number else KIND_RESET
        parts += (payload_head(kind, index, term, len(payload)), payload)
        count += 1
        size += len(payload)
        if size >= IMAGE_FRAME_BYTES:
            yield Group(parts, count)
            parts, count, size = [], 0, 0
    if parts:
        yield Group(parts, count)
