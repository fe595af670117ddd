"""Rebuilds the log, the term and the vote from the journal's records, at startup. Pure.

The journal is a list of changes to the log: entries, truncations, compactions and resets. Each must fit the
state before it, so replaying them also finds what checksums cannot, such as a segment that is gone.

After a compaction, only the index and term of the log's base matter, so its payload may be a *placeholder*.
While the records are read, the log has up to three parts:

    base          _present_from          _held_from          _next_index
      |--- missing ---|------ evicted ------|--- in `entries` ---|

- *Missing* entries were in segments that compaction has deleted. The oldest remaining segment opens with a
  `Carry`, which says how far the log went at that time. Later records must compact, truncate or reset away
  all missing entries. If they don't, a segment that was needed is gone.
- *Evicted* entries were read and handed to an `Overflow`, so that a long log need not fit in memory.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from raftkv.storage.journal.record import (
    INDEX,
    PAYLOAD,
    TERM,
    Carry,
    CommitHint,
    Compact,
    Entry,
    HardState,
    LogEntry,
    Record,
    Reset,
    Truncate,
    Unreadable,
)
from raftkv.storage.journal.scan import FrameFound, damaged
from raftkv.storage.journal.segment_header import SegmentHeader

_ENTRY_OVERHEAD_BYTES = 128  # the memory that an entry takes beyond its payload
_SLACK_DIVISOR = 8  # Eviction waits until the limit is exceeded by an eighth, so that it works in batches.
FIT_INTERVAL_BYTES = 4 << 20  # Memory is not measured for each frame, of which there may be millions.


class Overflow(Protocol):
    """Consumes the start of a log that is too long to hold in memory. About `bytes_kept` of its end stay."""

    bytes_kept: int

    def fit_into_memory(self) -> None:
        """May lower `bytes_kept`. It is called whenever another `FIT_INTERVAL_BYTES` of entries were read."""

    def apply(self, entries: Sequence[LogEntry]) -> None:
        """Receives consecutive committed entries. The last one stays, as the first entry of the log."""

    def accept(self, entries: Sequence[LogEntry], *, has_journal: bool) -> None:
        """Receives the rest of the log before any file is changed, and raises if it must not be used."""

    def commit(self) -> None:
        """Makes the effect of those entries durable, because the journal is about to drop them. After
        DiskFull, the journal keeps them, and it is as if `apply` had never been called."""


class Replay:
    """The log and the hard state that result from applying the records in order."""

    def __init__(self) -> None:
        self.term = 0
        self.voted_for: str | None = None
        self.commit_index = 0  # The last recorded commit index, which is only a hint.
        self.entries: list[LogEntry] = []
        self._held_bytes = 0  # the `_size` of all `entries`
        self._bytes_since_fit = 0  # the `_size` of those that were read since `Overflow.fit_into_memory`
        self._base: LogEntry | None = None  # the log's first entry; None: the log is empty
        # While there is a base, its index <= _present_from <= _held_from <= _next_index.
        self._present_from = 0  # the first entry of the log that was read
        self._held_from = 0  # the first one in `entries`
        self._next_index = 0  # what the next entry must have
        self._is_first_record = True  # No record has been applied yet.

    def apply_frame(self, frame: FrameFound, header: SegmentHeader) -> None:
        """Applies the frame's records. Raises JournalDamaged."""
        # A segment that continues the journal opens with a `Carry`. That record may appear nowhere else.
        opens_segment = not header.anew and frame.head.sequence == header.first_sequence
        for number, record in enumerate(frame.records):
            must_be_carry = opens_segment and number == 0
            try:
                if isinstance(record, Carry) != must_be_carry:
                    raise Unreadable("a state to carry over is missing or misplaced")
                self.apply(record)
            except Unreadable as error:
                raise damaged(frame.segment, frame.offset, f"record {number}: {error}") from error
        if opens_segment and not frame.records:
            raise damaged(frame.segment, frame.offset, "the segment does not open with a state to carry over")

    def apply(self, record: Record) -> None:
        """Raises Unreadable if the record can't follow the ones before it."""
        match record:
            case Entry(index, term, payload):
                self._append(payload, index, term)
            case HardState(term, voted_for):
                if term < self.term:
                    raise Unreadable(f"the term goes back from {self.term} to {term}")
                self.term, self.voted_for = term, voted_for
            case Truncate(index):
                self._truncate(index)
            case CommitHint(index):
                self.commit_index = index
            case Compact(index, term, payload):
                self._compact(payload, index, term)
            case Reset(index, term, payload):
                self._reset((payload, index, term))
            case Carry():
                self._carry(record)
        self._is_first_record = False

    def finish(self, name: str) -> None:
        """Checks that no entry is missing. If the first one was only carried over, adds it to `entries`."""
        if self._base is None:
            return
        payload, index, term = self._base
        if self._present_from > index + 1:
            raise damaged(
                name,
                0,
                f"entries {index + 1} to {self._present_from - 1} are missing: an earlier segment was lost",
            )
        lacks_only_base = self._held_from == self._present_from == index + 1
        if lacks_only_base:
            self.entries.insert(0, (payload, index, term))

    def evict(self, overflow: Overflow) -> None:
        """Hands the oldest committed entries to `overflow` if too many are held. Call it between frames."""
        if self._bytes_since_fit >= FIT_INTERVAL_BYTES:
            self._bytes_since_fit = 0
            overflow.fit_into_memory()
        if self._held_bytes <= overflow.bytes_kept + overflow.bytes_kept // _SLACK_DIVISOR:
            return
        # The last entry that is handed over stays as the first of the log, so it must be committed too.
        count_max = min(self.commit_index - self._held_from, len(self.entries) - 1)
        count = 0
        while count < count_max and self._held_bytes - _size(self.entries[count]) >= overflow.bytes_kept:
            self._held_bytes -= _size(self.entries[count])
            count += 1
        if count:
            overflow.apply(self._applicable(self.entries[: count + 1]))
            del self.entries[:count]
            self._held_from += count

    def _applicable(self, oldest: list[LogEntry]) -> list[LogEntry]:
        """Adds the base to the oldest held entries, or takes it out, as a state machine needs them.

        Entry 1 must be applied even if only a `Carry` has supplied it, because there may be no snapshot that
        covers it. Any other base must not be applied: a snapshot covers it, and its payload may be a
        placeholder.
        """
        assert self._base is not None
        base_index = self._base[INDEX]
        if base_index == 1:
            return [self._base, *oldest] if self._held_from == base_index + 1 else oldest
        return oldest[1:] if self._held_from == base_index else oldest

    def clamped_commit_index(self) -> int:
        """The hint may come from a log that was longer, so it is at most the last index. It is at least the
        first index, because compacted entries were committed."""
        if self._base is None:
            return 0
        return max(self._base[INDEX], min(self.commit_index, self._next_index - 1))

    def _append(self, payload: bytes, index: int, term: int) -> None:
        if self._base is None:
            self._reset((payload, index, term))
            return
        if index != self._next_index:
            raise Unreadable(f"entry {index} where entry {self._next_index} must be")
        last_term = self.entries[-1][TERM] if self.entries else self._base[TERM]
        if term < last_term:
            raise Unreadable(f"entry {index} has term {term}, the one before it {last_term}")
        self.entries.append((payload, index, term))
        size = _size(self.entries[-1])
        self._held_bytes += size
        self._bytes_since_fit += size
        self._next_index += 1

    def _truncate(self, index: int) -> None:
        if self._base is None or index >= self._next_index:
            raise Unreadable(f"a truncation from {index} of a log that ends before it")
        has_evicted = self._held_from > self._present_from
        if has_evicted and index <= self._held_from:
            raise Unreadable(f"a truncation from {index}, which is committed")
        if index <= self._base[INDEX]:
            self._base = None
            self._drop(slice(None))
            return
        self._drop(slice(max(0, index - self._held_from), None))
        self._present_from = min(self._present_from, index)
        self._held_from = min(self._held_from, index)
        self._next_index = index

    def _compact(self, payload: bytes, index: int, term: int) -> None:
        if self._base is None or not self._base[INDEX] <= index < self._next_index:
            raise Unreadable(f"a compaction to {index}, which is not in the log")
        if index >= self._held_from:
            kept = self.entries[index - self._held_from]
            if kept[TERM] != term:
                raise Unreadable(f"a compaction to {index} of term {term}; the log has term {kept[TERM]}")
            self._drop(slice(index - self._held_from + 1))
            self.entries.insert(0, (payload, index, term))  # perhaps a placeholder, as it was in memory
            self._held_bytes += _size(self.entries[0])
            self._held_from = index
        self._present_from = max(self._present_from, index)
        self._base = (payload, index, term)

    def _drop(self, part: slice) -> None:
        self._held_bytes -= sum(map(_size, self.entries[part]))
        del self.entries[part]

    def _reset(self, entry: LogEntry) -> None:
        self._base = entry
        self.entries = [entry]
        self._held_bytes = _size(entry)
        self._present_from = self._held_from = entry[INDEX]
        self._next_index = entry[INDEX] + 1

    def _carry(self, carry: Carry) -> None:
        """The oldest segment's `Carry` supplies the initial state. Any later one is only checked."""
        if not self._is_first_record:  # there was a segment before: both must agree
            ours = (self.term, self.voted_for, *_extent(self._base, self._next_index))
            theirs = (carry.term, carry.voted_for, *_extent(carry.base, carry.next_index))
            if ours != theirs:
                raise Unreadable(f"the segments before end with {ours}, this one continues from {theirs}")
            return
        self.term, self.voted_for, self.commit_index = carry.term, carry.voted_for, carry.commit_index
        self._base = carry.base
        self._next_index = carry.next_index
        self._present_from = self._held_from = carry.next_index


def _extent(base: LogEntry | None, next_index: int) -> tuple[tuple[int, int] | None, int | None]:
    """Returns the index and term at which a log begins, and its next index. An empty log has neither."""
    return (None, None) if base is None else ((base[INDEX], base[TERM]), next_index)


def _size(entry: LogEntry) -> int:
    return len(entry[PAYLOAD]) + _ENTRY_OVERHEAD_BYTES
