"""Collects records until the disk is free, and then hands them over as one batch (group commit). Pure.

Besides its records, a batch says what they do to the log's indexes. From that, the writer knows which
segments are still needed, without decoding anything.
"""

from __future__ import annotations

from dataclasses import dataclass

from raftkv.journal.record import (
    Carry,
    LogEntry,
    encode_commit_hint,
)
from raftkv.journal.writer import Group

WHOLE_LOG = 1  # Indexes begin at 1, so a truncation from here removes every entry.
NO_ENTRIES = 0  # the `last_index` of a batch without entries; it is below every index


@dataclass(slots=True)  # Each write makes one, and a frozen one takes four times as long.
class Batch:
    """The work of one call of `Wal.write`."""

    position: int  # The journal is durable up to here once the batch is synced.
    group: Group | None  # the records, or None if there are only segments to delete or entries to free
    before: Carry  # the state before these records, with which a new segment would begin
    truncated_from: int | None  # the lowest index that these records remove from the log's end, if any
    last_index: int  # of the entries among them, or NO_ENTRIES
    first_index: int  # where the log starts once they are durable
    released: list[list[LogEntry]]  # entries that have left memory, and are freed off the event loop
    frees_space: bool = False  # made by `Wal.for_retry`; a new segment is then as small as possible


class Staging:
    """The next batch, while it grows. `Batch` describes the fields of the same name."""

    __slots__ = ("before", "last_index", "parts", "record_count", "released", "truncated_from")

    def __init__(self, before: Carry, released: list[list[LogEntry]]) -> None:
        self.before = before
        self.parts: list[bytes] = []  # the encoded records; a payload is a part of its own, to save a copy
        self.record_count = 0
        self.truncated_from: int | None = None
        self.last_index = NO_ENTRIES
        self.released = released

    def truncate(self, index: int) -> None:
        """Notes that the entries from `index` on, staged or on disk, are no longer needed."""
        self.truncated_from = index if self.truncated_from is None else min(self.truncated_from, index)
        self.last_index = min(self.last_index, index - 1)

    def release(self, entries: list[LogEntry]) -> None:
        """Takes over a list that has left the log in memory. The thread that writes the batch empties it."""
        self.released.append(entries)

    def take(self, position: int, first_index: int, after: Carry) -> Batch:
        """Returns what is staged, and begins the next batch. `after` is the state between the two.

        A new commit index is recorded last. It takes no position, because nothing waits for it.
        """
        if after.commit_index != self.before.commit_index:
            self.parts.append(encode_commit_hint(after.commit_index))
            self.record_count += 1
        group = Group(self.parts, self.record_count) if self.record_count else None
        batch = Batch(
            position, group, self.before, self.truncated_from, self.last_index, first_index, self.released
        )
        self.before = after
        self.parts, self.record_count, self.released = [], 0, []
        self.truncated_from, self.last_index = None, NO_ENTRIES
        return batch
