"""Starts from the journal where it is, on a disk that has no space for the copy that startup usually makes.

Startup normally copies the log into a new file, because after a failed sync, what it reads may be only in the
page cache. Here the last file is rewritten in place instead. A node that could not start on a full disk could
not delete the keys that fill it either. This way needs no space, but holds the whole log in memory until it
is applied, so it is only the fallback.
"""

from __future__ import annotations

from raftkv.storage.encryption import DiskKeys, key_id
from raftkv.storage.journal.record import Entry, Reset, Truncate
from raftkv.storage.journal.recovery import Recovered
from raftkv.storage.journal.scan import FrameFound
from raftkv.storage.journal.segment_header import UNFINISHED_SUFFIX, SegmentHeader, segment_name
from raftkv.storage.journal.segments import WHOLE_LOG, Segments
from raftkv.storage.journal.writer import Writer


class Layout:
    """Learns from recovery what the writer would know if it had written the live segments itself."""

    def __init__(self) -> None:
        self._headers: list[SegmentHeader] = []
        self._segments = Segments()
        self._end = 0  # The offset after the last intact frame of the last segment.

    def add_segment(self, name: str, header: SegmentHeader, size_bytes: int) -> None:
        self._headers.append(header)
        self._segments.add(header.number, size_bytes)

    def add_frame(self, frame: FrameFound) -> None:
        self._end = frame.offset + frame.head.frame_bytes
        for record in frame.records:
            match record:
                case Entry():
                    self._segments.note_entries(record.index)
                case Truncate():
                    self._segments.note_truncation(record.index)
                case Reset():
                    self._segments.note_truncation(WHOLE_LOG)
                    self._segments.note_entries(record.index)

    def can_resume(self, keys: DiskKeys) -> bool:
        """Whether every segment is already encrypted as the settings require. Otherwise the copy can't be
        skipped: startup promises to re-encrypt the journal, after which the operator may discard the old
        key."""
        wanted = None if keys.newest is None else key_id(keys.newest)
        present = {None if header.encryption is None else header.encryption.key for header in self._headers}
        return present == {wanted}

    def resume(self, writer: Writer, recovered: Recovered) -> None:
        writer.resume(self._segments, self._headers[-1], self._end)
        live = {segment_name(header.number) for header in self._headers}
        writer.remove(
            [name for name in recovered.ours if name not in live and not name.endswith(UNFINISHED_SUFFIX)]
        )
