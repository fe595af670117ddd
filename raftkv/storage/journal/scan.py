"""Reads the frames of one segment at startup, and tells a torn write from damage. Pure.

A crash may leave a last write that is incomplete, or *torn*. It was never acknowledged, so it can be removed.
Any other damage may concern acknowledged writes, so it is an error. Three facts distinguish the two:

- Each frame is synced before the next one is written. So only the last frame of the last segment can be
  incomplete, with nothing but zeros after it.
- A disk writes a sector of 512 bytes completely or not at all, and frames go into preallocated zeros. So an
  incomplete frame lacks whole sectors or its end. A complete frame with a wrong checksum was changed later.
  (etcd's WAL decides in the same way: `isTornEntry` in server/storage/wal/decoder.go.) Stored zeros could
  look like an unwritten sector, so `frame.py` adds filler bytes to such a frame.
- A segment gets its name once its first frames are synced. So its header and these frames are always
  complete.

At each offset, `classify` says what is there, and `DECISIONS` says what that means in this region.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

from raftkv.errors import READMIT, JournalDamaged
from raftkv.storage.encryption import DiskKeys
from raftkv.storage.journal.frame import (
    FRAME_HEAD_BYTES,
    FRAME_MAGIC,
    SECTOR_BYTES,
    FrameHead,
    body_of,
    decode_frame_head,
    is_whole,
)
from raftkv.storage.journal.record import (
    Record,
    Unreadable,
    decode_body,
)
from raftkv.storage.journal.segment_header import (
    BodyCipher,
    SegmentHeader,
)

_ZEROS = bytes(4096)


class Found(Enum):
    """What is found where the next frame should begin."""

    FRAME = "an intact frame with the expected sequence"
    JUMP = "an intact frame with another sequence"
    NOTHING = "zeros to the end of the file"
    TORN = "a frame of which whole sectors, or its end, were never written"
    DAMAGE = "bytes that no interrupted write leaves behind"


class Finding(NamedTuple):
    what: Found
    reason: str  # for error messages
    head: FrameHead | None = None  # The frame's head, if that is intact.


class Region(Enum):
    """Where in the journal that is. The values complete an error message."""

    SETTLED = "among the frames that were synced when the segment was created"
    SEALED = "in a segment that is followed by another"
    TAIL = "in the last segment"


class Action(Enum):
    TAKE = "take the frame and continue after it"
    END = "the segment ends here"
    CUT = "leave the torn frame out: it was never acknowledged"
    REFUSE = "stop: something that may have been acknowledged can't be read"


DECISIONS: dict[tuple[Found, Region], Action] = {
    (Found.FRAME, Region.SETTLED): Action.TAKE,
    (Found.FRAME, Region.SEALED): Action.TAKE,
    (Found.FRAME, Region.TAIL): Action.TAKE,
    (Found.JUMP, Region.SETTLED): Action.REFUSE,
    (Found.JUMP, Region.SEALED): Action.REFUSE,
    (Found.JUMP, Region.TAIL): Action.REFUSE,
    (Found.NOTHING, Region.SETTLED): Action.REFUSE,
    (Found.NOTHING, Region.SEALED): Action.END,  # the next segment's first sequence reveals a gap
    (Found.NOTHING, Region.TAIL): Action.END,
    (Found.TORN, Region.SETTLED): Action.REFUSE,
    (Found.TORN, Region.SEALED): Action.REFUSE,
    (Found.TORN, Region.TAIL): Action.CUT,
    (Found.DAMAGE, Region.SETTLED): Action.REFUSE,
    (Found.DAMAGE, Region.SEALED): Action.REFUSE,
    (Found.DAMAGE, Region.TAIL): Action.REFUSE,
}


@dataclass(frozen=True, slots=True)
class TornTail:
    """An incomplete last frame, which was dropped. It was never acknowledged as durable."""

    segment: str
    offset: int
    bytes: int
    reason: str


@dataclass(frozen=True, slots=True)
class FrameFound:
    """An intact frame: where it is, and its decoded records."""

    segment: str
    offset: int
    head: FrameHead
    records: tuple[Record, ...]


class Scan:
    """Scans a segment. Once `frames` is exhausted, `sequence` is the next sequence number and `torn`
    describes the dropped tail."""

    def __init__(
        self, name: str, data: bytes, header: SegmentHeader, cipher: BodyCipher | None, *, last: bool
    ) -> None:
        self.name = name
        self.header = header
        self.sequence = header.first_sequence
        self.torn: TornTail | None = None
        self._data = data
        self._cipher = cipher
        self._last = last  # No segment follows, so this one may end with a torn frame.
        self._used = _used_bytes(data)  # Only zeros follow this offset.

    def frames(self) -> Iterator[FrameFound]:
        """Yields the intact frames in order. Raises JournalDamaged."""
        if len(self._data) < self.header.preallocated_bytes:
            raise damaged(
                self.name,
                len(self._data),
                f"the file ends here, though it was created with {self.header.preallocated_bytes} bytes",
            )
        at = self.header.bytes
        while True:
            what, reason, head = self._classify(at)
            match DECISIONS[what, self._region()]:
                case Action.TAKE:
                    assert head is not None
                    yield self._decode_frame(at, head)
                    at += head.frame_bytes
                    self.sequence += 1
                case Action.END:
                    return
                case Action.CUT:
                    self.torn = TornTail(self.name, at, self._used - at, reason)
                    return
                case Action.REFUSE:
                    raise damaged(self.name, at, f"{reason}, {self._region().value}")

    def _classify(self, at: int) -> Finding:
        try:
            return classify(self._data, at, self._used, self.header.seed, self.sequence)
        except Unreadable as error:
            raise damaged(self.name, at, str(error), newer=error.newer) from error

    def _region(self) -> Region:
        if self.sequence <= self.header.settled_sequence:
            return Region.SETTLED
        return Region.TAIL if self._last else Region.SEALED

    def _decode_frame(self, at: int, head: FrameHead) -> FrameFound:
        body = body_of(self._data, at, head)
        try:
            if self._cipher is not None:
                body = memoryview(self._cipher.decrypt(head.sequence, head.record_count, body))
            return FrameFound(self.name, at, head, tuple(decode_body(body, head.record_count)))
        except Unreadable as error:
            raise damaged(self.name, at, str(error), newer=error.newer) from error


def cipher_of(name: str, header: SegmentHeader, keys: DiskKeys) -> BodyCipher | None:
    if header.encryption is None:
        return None
    return BodyCipher(keys.find(header.encryption.key, f"the journal's segment {name}"), header)


def damaged(name: str, offset: int, reason: str, *, newer: bool = False) -> JournalDamaged:
    """Returns the error for an unreadable segment, with advice. `newer` blames the release, not the disk."""
    if newer:
        advice = "It was written by a newer release of raftkv: start that release, or a later one."
    else:
        advice = (
            "Nothing was changed on disk. Check the disk. If the cluster has other members, they have all "
            f"acknowledged writes, so {READMIT}. If it has none, restore a backup. Never delete individual "
            "segments, because the data loss would then go undetected."
        )
    return JournalDamaged(f"the journal is damaged: {name} at byte {offset}: {reason}. {advice}")


def _used_bytes(data: bytes) -> int:
    """Returns the length without trailing zeros. It skips in blocks, since a new segment is mostly empty."""
    end = len(data)
    while data.endswith(_ZEROS, 0, end):
        end -= len(_ZEROS)
    begin = max(0, end - len(_ZEROS))
    return begin + len(data[begin:end].rstrip(b"\0"))


def classify(data: bytes, at: int, used: int, seed: int, expected: int) -> Finding:
    """Returns what is at the offset `at`, where the frame with the sequence `expected` should begin. From
    `used` on, all bytes are zero. Raises Unreadable for an intact head of another version."""
    if used <= at:
        return Finding(Found.NOTHING, "only zeros follow")
    head = decode_frame_head(data, at, seed)
    if head is None:
        return _classify_without_head(data, at, used, seed)
    end = at + head.frame_bytes
    if head.sequence != expected:
        return Finding(Found.JUMP, f"frame {head.sequence} is where frame {expected} must be", head)
    if is_whole(data, at, head):
        return Finding(Found.FRAME, "", head)
    if used > end:
        return Finding(
            Found.DAMAGE, f"frame {expected} does not match its checksum and is not the last one", head
        )
    lacks_end = end > len(data) or used < end  # The last byte of a whole frame is never zero.
    if lacks_end or _has_blank_sector(data, at, end):
        return Finding(Found.TORN, f"frame {expected} of {end - at} bytes was not written to its end", head)
    return Finding(Found.DAMAGE, f"frame {expected} is complete, but does not match its checksum", head)


def _classify_without_head(data: bytes, at: int, used: int, seed: int) -> Finding:
    """Without a head, the frame's length is unknown. It counts as torn only if unwritten sectors can explain
    the head, and no intact frame follows. A later frame would prove that this one had been synced."""
    end = at + FRAME_HEAD_BYTES
    sectors_end = min(used, end + -end % SECTOR_BYTES)  # end of the last sector that the head touches
    is_blank = data.count(0, at, end) == FRAME_HEAD_BYTES
    may_be_unwritten = used <= end or is_blank or _has_blank_sector(data, at, sectors_end)
    if not may_be_unwritten:
        return Finding(Found.DAMAGE, "a frame's head does not match its checksum")
    if (behind := _find_frame(data, at + 1, seed)) is not None:
        return Finding(Found.DAMAGE, f"a frame's head is missing, yet a whole frame follows at byte {behind}")
    return Finding(Found.TORN, "a frame's head was not written")


def _has_blank_sector(data: bytes, start: int, end: int) -> bool:
    """Whether start..end is all zeros within any one sector: that sector may never have been written."""
    while start < end:
        stop = min(end, start - start % SECTOR_BYTES + SECTOR_BYTES)
        if data.count(0, start, stop) == stop - start:
            return True
        start = stop
    return False


def _find_frame(data: bytes, start: int, seed: int) -> int | None:
    """Returns the offset of the first intact frame from `start` on, if there is one."""
    at = data.find(FRAME_MAGIC, start)
    while at >= 0:
        head = decode_frame_head(data, at, seed)
        if head is not None and is_whole(data, at, head):
            return at
        at = data.find(FRAME_MAGIC, at + 1)
    return None
