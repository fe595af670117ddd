"""The name and the header of a segment. Pure.

Segments are called `NNNNNNNNNNNNNNNN.journal`, and are numbered in decimal without a gap. Each holds a
header, then consecutive frames (`frame.py`), and then the zeros that it was preallocated with.

    segment header, 64 bytes
     0  8  magic               b"raftkvJ\\n"
     8  4  version             1
    12  4  flags               bit 0 ANEW: the journal starts here, older segments are superseded
                               bit 1 ENCRYPTED: the header is longer, and the bodies of its frames are
                               encrypted
    16 16  journal id          random, once per directory; it reveals a foreign segment
    32  8  segment number      the one in the file's name
    40  8  first sequence      of the first frame in this segment
    48  8  settled sequence    frames up to this one were on disk before the file got its name
    56  4  preallocated        in units of 512 bytes; the file is never shorter. 0: it grows as written
    60  4  checksum            of bytes 0..59. Later versions keep this layout up to here.

    an encrypted segment has 32 more bytes
    64  8  key's id            of the key from the settings
    72 16  salt                random, for each segment
    88  4  reserved            0
    92  4  checksum            of bytes 0..91

    encrypted body: in the format of `raftkv/storage/encryption.py`
     The context is the whole header, the number is the frame's sequence. The pieces also authenticate the
     record count u32 and the size of the records u32. Startup never adds a frame to an older encrypted
     segment, and a failed write is never repeated, so each number is used once. Everything around the body is
     as in other segments, and checksums cover the ciphertext, so torn frames are distinguished from damage in
     the same way.
"""

from __future__ import annotations

import re
import struct
import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from raftkv.storage.encryption import Cipher, decrypted_bytes, pieces_in
from raftkv.storage.journal.frame import SECTOR_BYTES
from raftkv.storage.journal.record import Unreadable

SEGMENT_VERSION = 1
SEGMENT_MAGIC = b"raftkvJ\n"
FLAG_ANEW = 1
FLAG_ENCRYPTED = 2
JOURNAL_ID_BYTES = 16
UNFINISHED_SUFFIX = ".new"

_SEGMENT_HEADER = struct.Struct("<8sII16sQQQI")
_ENCRYPTION = struct.Struct("<8s16sI")
_CHECKSUM = struct.Struct("<I")
_COUNTS = struct.Struct("<II")
_NUMBER = struct.Struct("<Q")

HEADER_BYTES = _SEGMENT_HEADER.size + _CHECKSUM.size
HEADER_BYTES_MAX = HEADER_BYTES + _ENCRYPTION.size + _CHECKSUM.size  # that of an encrypted segment


@dataclass(frozen=True, slots=True)
class Encryption:
    """`key` is the key's id, and `salt` is 16 random bytes."""

    key: bytes
    salt: bytes


@dataclass(frozen=True, slots=True)
class SegmentHeader:
    journal_id: bytes
    number: int
    first_sequence: int
    settled_sequence: int
    anew: bool
    preallocated_bytes: int
    encryption: Encryption | None = None

    @property
    def bytes(self) -> int:
        """The header's size, which is also the offset of the first frame."""
        return HEADER_BYTES if self.encryption is None else HEADER_BYTES_MAX

    @property
    def seed(self) -> int:
        """The start value of the checksums in this segment's frames, so that a frame from elsewhere never
        matches."""
        return zlib.crc32(self.journal_id + _NUMBER.pack(self.number))


_SEGMENT_NAME = re.compile(r"([0-9]{16})\.journal(\.new)?\Z", re.ASCII)


def segment_name(number: int) -> str:
    return f"{number:016d}.journal"


def unfinished_name(number: int) -> str:
    """Returns a segment's temporary name, used until its first bytes are durable."""
    return segment_name(number) + UNFINISHED_SUFFIX


class ParsedName(NamedTuple):
    number: int
    finished: bool  # False for an `unfinished_name`


def parse_name(name: str) -> ParsedName | None:
    """Returns None if the file does not belong to the journal."""
    match = _SEGMENT_NAME.match(name)
    if match is None:
        return None
    number, unfinished_suffix = match.groups()
    return ParsedName(int(number), finished=unfinished_suffix is None)


def encode_header(header: SegmentHeader) -> bytes:
    units, rest = divmod(header.preallocated_bytes, SECTOR_BYTES)
    assert rest == 0
    fixed = _SEGMENT_HEADER.pack(
        SEGMENT_MAGIC,
        SEGMENT_VERSION,
        (FLAG_ANEW if header.anew else 0) | (FLAG_ENCRYPTED if header.encryption else 0),
        header.journal_id,
        header.number,
        header.first_sequence,
        header.settled_sequence,
        units,
    )
    fixed += _CHECKSUM.pack(zlib.crc32(fixed))
    if header.encryption is None:
        return fixed
    fixed += _ENCRYPTION.pack(header.encryption.key, header.encryption.salt, 0)
    return fixed + _CHECKSUM.pack(zlib.crc32(fixed))


def decode_header(data: bytes) -> SegmentHeader:
    """Decodes a segment's first `HEADER_BYTES_MAX` bytes; fewer suffice if it isn't encrypted. Raises
    Unreadable."""
    if len(data) < HEADER_BYTES:
        raise Unreadable(f"the file has {len(data)} bytes, its header alone needs {HEADER_BYTES}")
    magic, version, flags, journal_id, number, first, settled, units = _SEGMENT_HEADER.unpack_from(data)
    if magic != SEGMENT_MAGIC:
        raise Unreadable("this is not a journal segment: its first bytes are wrong")
    (checksum,) = _CHECKSUM.unpack_from(data, _SEGMENT_HEADER.size)
    if checksum != zlib.crc32(data[: _SEGMENT_HEADER.size]):
        raise Unreadable("the header's checksum is wrong")
    if version != SEGMENT_VERSION or flags & ~(FLAG_ANEW | FLAG_ENCRYPTED):
        raise Unreadable(
            f"segment version {version} flags {flags:#x}; this release reads version {SEGMENT_VERSION}",
            newer=True,
        )
    return SegmentHeader(
        journal_id=journal_id,
        number=number,
        first_sequence=first,
        settled_sequence=settled,
        anew=bool(flags & FLAG_ANEW),
        preallocated_bytes=units * SECTOR_BYTES,
        encryption=_decode_encryption(data) if flags & FLAG_ENCRYPTED else None,
    )


def _decode_encryption(data: bytes) -> Encryption:
    if len(data) < HEADER_BYTES_MAX:
        raise Unreadable(f"the file has {len(data)} bytes, its header alone needs {HEADER_BYTES_MAX}")
    key, salt, reserved = _ENCRYPTION.unpack_from(data, HEADER_BYTES)
    (checksum,) = _CHECKSUM.unpack_from(data, HEADER_BYTES_MAX - _CHECKSUM.size)
    if checksum != zlib.crc32(data[: HEADER_BYTES_MAX - _CHECKSUM.size]):
        raise Unreadable("the checksum of the header's second part is wrong")
    if reserved:
        raise Unreadable("the segment is encrypted with a scheme that this release does not know", newer=True)
    return Encryption(key, salt)


class BodyCipher:
    """Encrypts the bodies of one segment's frames."""

    def __init__(self, key: bytes, header: SegmentHeader) -> None:
        self._cipher = Cipher(key, encode_header(header))

    def encrypt(self, sequence: int, record_count: int, parts: Sequence[bytes]) -> bytes:
        records = b"".join(parts)
        return self._cipher.encrypt(records, sequence, _COUNTS.pack(record_count, len(records)))

    def decrypt(self, sequence: int, record_count: int, body: memoryview) -> bytes:
        """Raises Unreadable."""
        size = decrypted_bytes(len(body))
        try:
            return self._cipher.decrypt(
                body, 0, pieces_in(size) - 1, sequence, _COUNTS.pack(record_count, size)
            )
        except ValueError as error:
            raise Unreadable(str(error)) from error
