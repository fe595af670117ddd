"""Frames, each of which holds the records that were written with one sync. Pure.

    frame: one group commit
     0  4  magic               b"RKVF"
     4  2  version             1, or 2: the body is spaced
     6  2  reserved            0
     8  8  sequence            one more than the frame before, across segments
    16  4  body length         n, as stored
    20  4  record count
    24  4  body checksum       seeded with the head's first 24 bytes, the journal id and segment number
    28  4  head checksum       of bytes 0..27, seeded with the journal id and the segment number
    32  n  body                records
  32+n  4  end mark            b"\\nRKV": its last byte is not zero, which reveals a truncated write

**Spaced bodies.** Recovery recognizes a torn frame by a sector that was never written, and so reads as zeros.
But clients may store zeros too. If any sector of a frame would have fewer than two nonzero bytes, the body is
therefore *spaced*: the byte 0xff follows every 255 bytes of records, except at the end. Each sector then has
two nonzero bytes, so that not even the corruption of one byte makes it look unwritten.

The checksums start from a `seed` that is specific to the segment, so a frame from another file never matches.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Sequence
from dataclasses import dataclass

from raftkv.storage.journal.record import Unreadable

PLAIN_VERSION = 1
SPACED_VERSION = 2
FRAME_MAGIC = b"RKVF"
FRAME_END = b"\nRKV"
SECTOR_BYTES = 512  # A disk writes a sector whole or not at all.
_SPACE = b"\xff"
_SPACED_BYTES = 255
_ZERO_HALF_SECTOR = bytes(SECTOR_BYTES // 2)  # A sector with at most one nonzero byte contains this.

_CHECKSUM = struct.Struct("<I")
_FRAME_START = struct.Struct("<4sHHQII")
_FRAME_CHECKSUMS = struct.Struct("<II")

FRAME_HEAD_BYTES = _FRAME_START.size + _FRAME_CHECKSUMS.size
FRAME_OVERHEAD_BYTES = FRAME_HEAD_BYTES + len(FRAME_END)
FRAME_BODY_BYTES_MAX = (1 << 32) - 1  # the largest value of its length field


@dataclass(frozen=True, slots=True)
class FrameHead:
    """A frame's head whose own checksum is right. `is_whole` checks the body."""

    sequence: int
    body_bytes: int
    record_count: int
    body_checksum: int
    body_seed: int  # the value from which the body's checksum starts
    spaced: bool

    @property
    def frame_bytes(self) -> int:
        return self.body_bytes + FRAME_OVERHEAD_BYTES


def encode_frame_at(
    offset: int, seed: int, sequence: int, record_count: int, parts: Sequence[bytes]
) -> bytes:
    """As `encode_frame`, for a frame that is appended at `offset` of its file, where a crash may tear it."""
    frame = encode_frame(seed, sequence, record_count, parts)
    if _has_nearly_blank_sector(frame, offset):
        return encode_frame(seed, sequence, record_count, [_spaced(b"".join(parts))], SPACED_VERSION)
    return frame


def _has_nearly_blank_sector(frame: bytes, offset: int) -> bool:
    """Whether any full sector of the frame has fewer than two nonzero bytes."""
    if _ZERO_HALF_SECTOR not in frame:  # the common case, and fast to check
        return False
    starts = range(-offset % SECTOR_BYTES, len(frame) - SECTOR_BYTES + 1, SECTOR_BYTES)
    return any(frame.count(0, start, start + SECTOR_BYTES) > SECTOR_BYTES - 2 for start in starts)


def _spaced(body: bytes) -> bytes:
    return _SPACE.join(body[at : at + _SPACED_BYTES] for at in range(0, len(body), _SPACED_BYTES))


def encode_frame(
    seed: int, sequence: int, record_count: int, parts: Sequence[bytes], version: int = PLAIN_VERSION
) -> bytes:
    """Wraps the encoded records in a frame. `parts` may be split at any byte."""
    body_bytes = sum(map(len, parts))
    if body_bytes > FRAME_BODY_BYTES_MAX:
        raise ValueError(f"a frame of {body_bytes} bytes; it can hold {FRAME_BODY_BYTES_MAX}")
    start = _FRAME_START.pack(FRAME_MAGIC, version, 0, sequence, body_bytes, record_count)
    checksum = body_seed = zlib.crc32(start, seed)
    for part in parts:
        checksum = zlib.crc32(part, checksum)
    checksums = _FRAME_CHECKSUMS.pack(checksum, zlib.crc32(_CHECKSUM.pack(checksum), body_seed))
    return b"".join([start, checksums, *parts, FRAME_END])


def decode_frame_head(data: bytes, at: int, seed: int) -> FrameHead | None:
    """Returns the head at `at`, or None if it is incomplete or fails its checksum. Raises Unreadable(newer)
    for a valid head of another version."""
    if at + FRAME_HEAD_BYTES > len(data) or not data.startswith(FRAME_MAGIC, at):
        return None
    _, version, reserved, sequence, body_bytes, count = _FRAME_START.unpack_from(data, at)
    body_checksum, head_checksum = _FRAME_CHECKSUMS.unpack_from(data, at + _FRAME_START.size)
    body_seed = zlib.crc32(data[at : at + _FRAME_START.size], seed)
    if head_checksum != zlib.crc32(_CHECKSUM.pack(body_checksum), body_seed):
        return None
    if version not in (PLAIN_VERSION, SPACED_VERSION) or reserved:
        raise Unreadable(
            f"frame version {version}; this release reads versions {PLAIN_VERSION} and {SPACED_VERSION}",
            newer=True,
        )
    return FrameHead(sequence, body_bytes, count, body_checksum, body_seed, version == SPACED_VERSION)


def is_whole(data: bytes, at: int, head: FrameHead) -> bool:
    """Whether the frame at `at` is complete and matches its checksum."""
    start = at + FRAME_HEAD_BYTES
    end = start + head.body_bytes
    if end + len(FRAME_END) > len(data) or not data.startswith(FRAME_END, end):
        return False
    return zlib.crc32(memoryview(data)[start:end], head.body_seed) == head.body_checksum


def body_of(data: bytes, at: int, head: FrameHead) -> memoryview:
    """Returns the encoded records of the intact frame at `at`."""
    start = at + FRAME_HEAD_BYTES
    body = memoryview(data)[start : start + head.body_bytes]
    if not head.spaced:
        return body
    period = _SPACED_BYTES + len(_SPACE)
    return memoryview(b"".join(body[at : at + _SPACED_BYTES] for at in range(0, len(body), period)))
