"""Collects records until the disk is free, and then hands them over as one batch (group commit). Pure.

Besides its records, a batch says what they do to the log's indexes. From that, the writer knows which
segments are still needed, without decoding anything.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from raftkv.storage.journal.frame import FRAME_OVERHEAD_BYTES
from raftkv.storage.journal.record import (
    KIND_COMPACT,
    KIND_ENTRY,
    KIND_RESET,
    Carry,
    LogEntry,
    encode_commit_hint,
    encode_hard_state,
    encode_truncate,
    payload_head,
)
from raftkv.storage.journal.segments import NO_ENTRIES, WHOLE_LOG


class Group:
    """Encoded records that become one frame."""

    __slots__ = ("frame_bytes", "parts", "record_count")

    def __init__(self, parts: Sequence[bytes], record_count: int) -> None:
        self.parts = parts
        self.record_count = record_count
        self.frame_bytes = FRAME_OVERHEAD_BYTES + sum(map(len, parts))


@dataclass(slots=True)  # Not frozen: each write creates one, which would take four times as long.
class Batch:
    """The work of one call of `Wal.write`."""

    position: int  # The journal is durable up to here once the batch is synced.
    group: Group | None  # the records, or None if there are only segments to delete or entries to free
    before: Carry  # the state before these records, with which a new segment would begin
    truncated_from: int | None  # the lowest index that these records remove from the log's end, if any
    last_index: int  # The last entry that these records add and don't remove again, or NO_ENTRIES.
    base_index: int  # where the log starts once they are durable
    released: list[list[LogEntry]]  # entries that have left memory, and are freed off the event loop
    # Whether it records a compaction on a full disk. A new segment is then as small as possible.
    frees_space: bool = False


class Staging:
    """The next batch, while it grows on the event loop. Each `add_*` method encodes one record. The public
    fields mean the same as in `Batch`."""

    __slots__ = ("_parts", "before", "last_index", "record_count", "released", "truncated_from")

    def __init__(self, before: Carry, released: list[list[LogEntry]]) -> None:
        self.before = before
        self._parts: list[bytes] = []  # the encoded records; a payload is a part of its own, to save a copy
        self.record_count = 0
        self.truncated_from: int | None = None
        self.last_index = NO_ENTRIES
        self.released = released

    def add_entry(self, payload: bytes, index: int, term: int) -> None:
        self._parts += (payload_head(KIND_ENTRY, index, term, len(payload)), payload)
        self.record_count += 1
        self.last_index = index

    def add_hard_state(self, term: int, voted_for: str | None) -> None:
        self._add(encode_hard_state(term, voted_for))

    def add_truncation(self, index: int) -> None:
        self._add(encode_truncate(index))
        self.truncated_from = index if self.truncated_from is None else min(self.truncated_from, index)
        self.last_index = min(self.last_index, index - 1)

    def add_compaction(self, base: LogEntry) -> None:
        payload, index, term = base
        self._add(payload_head(KIND_COMPACT, index, term, len(payload)), payload)

    def add_reset(self, base: LogEntry) -> None:
        payload, index, term = base
        self._add(payload_head(KIND_RESET, index, term, len(payload)), payload)
        self.truncated_from, self.last_index = WHOLE_LOG, index

    def _add(self, *parts: bytes) -> None:
        """Adds one record. Entries and commit indexes, which are in nearly every batch, inline this for
        speed."""
        self._parts += parts
        self.record_count += 1

    def release(self, entries: list[LogEntry]) -> None:
        """Takes over a list that has left the log in memory. The thread that writes the batch empties it."""
        self.released.append(entries)

    def take(self, position: int, base_index: int, after: Carry) -> Batch:
        """Returns what is staged, and begins the next batch. `after` is the state between the two.

        A new commit index is recorded last. It takes no position, because nothing waits for it.
        """
        if after.commit_index != self.before.commit_index:
            self._parts.append(encode_commit_hint(after.commit_index))
            self.record_count += 1
        group = Group(self._parts, self.record_count) if self.record_count else None
        batch = Batch(
            position, group, self.before, self.truncated_from, self.last_index, base_index, self.released
        )
        self.before = after
        self._parts, self.record_count, self.released = [], 0, []
        self.truncated_from, self.last_index = None, NO_ENTRIES
        return batch
