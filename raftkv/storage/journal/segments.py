"""Tracks which of the journal's segments still hold entries that the log needs. Pure.

A segment can be deleted once each of its entries is compacted or truncated. To know that, it is enough to
keep one index for each segment: that of its last entry which has not been truncated.
"""

from __future__ import annotations

from dataclasses import dataclass

WHOLE_LOG = 1  # Indexes begin at 1, so a truncation from here removes every entry.
NO_ENTRIES = 0  # the last index of something without entries; it is below every index


@dataclass(slots=True)
class Segment:
    number: int
    bytes: int  # the size of the file when it was created or recovered
    last_index: int = NO_ENTRIES  # Any later entry in it has been truncated.


class Segments:
    """Only the writer changes it, and only to record what is on disk. The event loop may read it meanwhile,
    which is why `live` is replaced and never modified."""

    def __init__(self) -> None:
        self.live: tuple[Segment, ...] = ()  # oldest first; the last one is written to

    def add(self, number: int, size_bytes: int) -> None:
        self.live = (*self.live, Segment(number, size_bytes))

    def remove_oldest(self) -> None:
        self.live = self.live[1:]

    def note_entries(self, last_index: int) -> None:
        """Records that the newest segment holds entries up to `last_index`."""
        newest = self.live[-1]
        newest.last_index = max(newest.last_index, last_index)

    def note_truncation(self, index: int) -> None:
        """Records that the entries from `index` on, which were written so far, have left the log."""
        for segment in self.live:
            segment.last_index = min(segment.last_index, index - 1)

    def can_delete_oldest(self, base_index: int) -> bool:
        """Whether the oldest segment is closed, and has no entry that a log starting at that index needs.
        The entry at that index does not count, because the record of the compaction repeats it."""
        return len(self.live) > 1 and self.live[0].last_index <= base_index

    def number_holding(self, index: int) -> int:
        """Returns the number of the segment with this entry, which must be durable and not compacted."""
        return next(segment.number for segment in self.live if segment.last_index >= index)
