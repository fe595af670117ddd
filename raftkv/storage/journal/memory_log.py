"""What the journal keeps of Raft's log in memory. Pure.

Memory holds only the end of the log. Applied entries may be *evicted* before a snapshot covers them. They
stay on disk, and only their terms are kept here, so that a leader can still find them for a follower.

    base                readable_index           entries[0]           entries[-1]
      |--- on disk only ---|--- terms in memory ---|------ in memory ------|

The *base* is the log's first entry. After a compaction a snapshot covers it, but Raft still needs its index
and term to match the entry that follows.

Freeing many entries would stall the event loop. So a method that drops entries returns a list that holds
them, for the caller to empty on another thread.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right

from raftkv.storage.journal.reader import Terms
from raftkv.storage.journal.record import INDEX, PAYLOAD, TERM, LogEntry

# Every new file of the journal repeats the base. With a long payload there, a few small writes could fill a
# disk.
BASE_BYTES_MAX = 256
_PLACEHOLDER = b"\x01"  # a no-op, in place of the payload of a base


class MemoryLog:
    """Entries with consecutive indexes, whose terms never decrease. Each has the position at which it was
    staged. That is 0 for those that were `recovered` from the disk."""

    def __init__(self, recovered: list[LogEntry]) -> None:
        self.base: LogEntry | None = None  # None only in an empty log
        self.entries: list[LogEntry] = []
        self.evicted_terms = Terms()  # They identify evicted entries when those are read back.
        # The payload bytes of all entries since startup, including the recovered ones. Only a truncation
        # lowers it.
        self.appended_bytes = 0
        # Both arrays have one element for each of `entries`, and are sorted.
        self._positions = array("Q")
        self._ends = array("Q")  # `appended_bytes` just after the entry was appended
        self._dropped_bytes = 0  # `appended_bytes` just before the first of `entries` was appended
        for entry in recovered:
            self.append(entry, position=0)

    def append(self, entry: LogEntry, position: int) -> None:
        payload, index, term = entry
        if self.entries:
            _, last_index, last_term = self.entries[-1]
            assert index == last_index + 1, (index, last_index)
            assert term >= last_term, (term, last_term)
        elif self.base is None:
            self.base = entry
        self.appended_bytes += len(payload)
        self.entries.append(entry)
        self._positions.append(position)
        self._ends.append(self.appended_bytes)

    def truncate(self, index: int) -> list[LogEntry]:
        """Drops the entry at `index`, and all that follow it."""
        offset = self._offset_of(index)
        if self.entries[offset] is self.base:
            self.base = None
        dropped = self.entries[offset:]
        del self.entries[offset:], self._positions[offset:], self._ends[offset:]
        self.appended_bytes = self._ends[-1] if self._ends else self._dropped_bytes
        return dropped

    def evict(self, index: int) -> list[LogEntry]:
        """Drops the entries before `index`, of which there must be some, and keeps their terms."""
        offset = self._offset_of(index)
        assert offset > 0
        self.evicted_terms = self.evicted_terms.extended(self.entries, offset + 1)
        self._dropped_bytes = self._ends[offset - 1]
        # The entries that stay are copied, because they are far fewer than the others.
        old_entries, self.entries = self.entries, self.entries[offset:]
        self._positions, self._ends = self._positions[offset:], self._ends[offset:]
        return old_entries

    def move_base(self, index: int, term: int) -> LogEntry:
        """Makes this entry the base, and returns it. All entries before it must have been evicted."""
        self.base = (_PLACEHOLDER, index, term)
        first = self.entries[0]
        if index >= first[INDEX]:
            assert (index, term) == (first[INDEX], first[TERM]), (index, term)
            if len(first[PAYLOAD]) <= BASE_BYTES_MAX:
                self.base = first
            self.entries[0] = self.base
            self.forget_evicted()
        return self.base

    def clear(self) -> list[LogEntry]:
        """Drops the whole log. The next entry may have any index."""
        dropped, self.entries = self.entries, []
        self._positions, self._ends = array("Q"), array("Q")
        self._dropped_bytes = self.appended_bytes
        self.base = None
        self.forget_evicted()
        return dropped

    def forget_evicted(self) -> None:
        """Gives up reading back the entries that were evicted so far."""
        self.evicted_terms = Terms()

    @property
    def readable_index(self) -> int:
        """The index after which every entry is in memory or can be read from disk."""
        if self.base is None or not self.evicted_terms.starts:
            return self.entries[0][INDEX]
        return max(self.base[INDEX], self.evicted_terms.starts[0].first_index)

    def evicted_term(self, index: int) -> int | None:
        """Returns the term of an entry that is readable but not in memory, or None for any other."""
        if not self.readable_index <= index < self.entries[0][INDEX]:
            return None
        return self.evicted_terms.term_at(index)

    def position_of(self, index: int) -> int:
        return self._positions[self._offset_of(index)]

    def last_index_at(self, position: int) -> int:
        """Returns the last index that was staged at or before `position`, or 0 for an empty log. If all
        entries in memory came later, it is the index before them."""
        if not self.entries:
            return 0
        return self.entries[0][INDEX] - 1 + bisect_right(self._positions, position)

    def bytes_through(self, index: int) -> int:
        """Returns the part of `appended_bytes` up to and including an entry that is in memory."""
        return self._ends[index - self.entries[0][INDEX]]

    def tail_start(self, bytes_max: int) -> int:
        """Returns the first index in memory that is followed by at most `bytes_max` of payloads."""
        return self.entries[0][INDEX] + bisect_left(self._ends, self.appended_bytes - bytes_max)

    def _offset_of(self, index: int) -> int:
        offset = index - self.entries[0][INDEX]
        assert 0 <= offset < len(self.entries), f"entry {index} is not in memory"
        return offset
