"""Reads committed entries back from a journal that is still being written.

A segment may hold entries that were truncated later. An index and a term identify an entry (Raft §5.3), so
the reader takes a record only if it has the term that the log has at that index.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from operator import attrgetter, itemgetter
from typing import NamedTuple

from raftkv.storage.encryption import DiskKeys
from raftkv.storage.journal.disk import Disk
from raftkv.storage.journal.frame import FRAME_HEAD_BYTES, body_of, decode_frame_head, is_whole
from raftkv.storage.journal.record import TERM, Entry, LogEntry, Unreadable, decode_body
from raftkv.storage.journal.scan import cipher_of
from raftkv.storage.journal.segment_header import HEADER_BYTES_MAX, SegmentHeader, decode_header, segment_name

READ_BYTES = 1 << 20


class _TermStart(NamedTuple):
    first_index: int
    term: int


@dataclass(frozen=True, slots=True)
class Terms:
    """The terms of consecutive entries, kept as the index at which each term begins. It is immutable, so a
    thread can use it while the log moves on."""

    starts: tuple[_TermStart, ...] = ()  # in ascending order

    def term_at(self, index: int) -> int:
        return self.starts[bisect_right(self.starts, index, key=attrgetter("first_index")) - 1].term

    def extended(self, entries: Sequence[LogEntry], count: int) -> Terms:
        """Returns these terms, followed by those of the first `count` of `entries`."""
        starts, at = list(self.starts), 0
        while at < count:
            _, index, term = entries[at]
            if not starts or starts[-1].term != term:
                starts.append(_TermStart(index, term))
            at = bisect_right(entries, term, key=itemgetter(TERM))
        return Terms(tuple(starts))


class _Frame(NamedTuple):
    segment: int
    offset: int
    entries: Sequence[Entry]


@dataclass(frozen=True, slots=True)
class Cursor:
    """The entry at `index` is in the frame at `offset` of the segment, or in a later frame. An offset of 0
    stands for the first frame."""

    index: int
    segment: int
    offset: int = 0


@dataclass(frozen=True, slots=True)
class EntriesRead:
    """`cursor` points to the entry after `entries`."""

    entries: list[LogEntry]
    cursor: Cursor


@dataclass(frozen=True, slots=True)
class Reader:
    """Reads on an executor thread while the writer appends. It has no state to lock: each read opens the
    files anew, and returns only entries that were durable before it began."""

    disk: Disk
    keys: DiskKeys

    def read(
        self, start: Cursor, last_index: int, term_at: Callable[[int], int], bytes_max: int
    ) -> EntriesRead:
        """Returns the entries from `start` up to `last_index` that fit into `bytes_max`, but at least one.

        They must be durable. Blocks. Raises OSError if their segment has been deleted meanwhile, and
        Unreadable if it is corrupt.
        """
        entries: list[LogEntry] = []
        index, size = start.index, 0
        for segment, offset, records in self._frames(start):
            for entry in records:
                if entry.index != index or entry.term != term_at(index):
                    continue
                size += len(entry.payload)
                if entries and size > bytes_max:
                    return EntriesRead(entries, Cursor(index, segment, offset))
                entries.append((entry.payload, index, entry.term))
                index += 1
                if index > last_index:
                    return EntriesRead(entries, Cursor(index, segment, offset))
        raise Unreadable(f"entry {index} is missing or corrupt")

    def _frames(self, start: Cursor) -> Iterator[_Frame]:
        """Yields each intact frame from `start` up to the end of the last segment."""
        number, offset = start.segment, start.offset
        while True:
            header = decode_header(self.disk.read(segment_name(number), HEADER_BYTES_MAX))
            yield from self._frames_in(header, offset or header.bytes)
            number, offset = number + 1, 0
            if segment_name(number) not in self.disk.names():
                return

    def _frames_in(self, header: SegmentHeader, offset: int) -> Iterator[_Frame]:
        """Stops at the first frame that is not intact, which the writer may still be working on."""
        name, seed = segment_name(header.number), header.seed
        cipher = cipher_of(name, header, self.keys)
        data, at = b"", 0  # `data[at]` is the byte at `offset`
        while True:
            if at + FRAME_HEAD_BYTES > len(data):
                data, at = self.disk.read(name, READ_BYTES, offset), 0
            head = decode_frame_head(data, at, seed)
            if head is None:
                return
            if at + head.frame_bytes > len(data):
                data, at = self.disk.read(name, max(READ_BYTES, head.frame_bytes), offset), 0
            if not is_whole(data, at, head):
                return
            body = body_of(data, at, head)
            if cipher is not None:
                body = memoryview(cipher.decrypt(head.sequence, head.record_count, body))
            records = decode_body(body, head.record_count)
            yield _Frame(header.number, offset, [record for record in records if isinstance(record, Entry)])
            at += head.frame_bytes
            offset += head.frame_bytes
