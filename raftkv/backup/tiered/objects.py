"""The format of the objects that hold offloaded values, and their blocking reads and writes in a backup
store.

An object is an immutable string of bytes with a number, which the cluster reserves through its log. It is
stored in parts, each under its own name, so that no call to the store moves more than about 4 MiB.

    name  = "values." <cluster id> "." <object number, 16 hex digits> "." <part number>
    part  = "rkv-val" | format u8 | block*            every part but the last has 64 blocks
    block = 64 KiB of the object | CRC-32 u32         the last block may be shorter; little endian

Unlike the names of backups, these do not begin with the cluster id, so a listing of the backups skips them.

The CRC also covers the object's number and the block's offset, so a block in the wrong place is detected. It
does not cover the cluster, so a restore can copy parts as they are. An encrypted bucket encrypts and
authenticates each part under its name.

Every read is verified. A whole value is checked against the SHA-256 digest in its `Reference`, so that
reading 4 KB transfers 4 KB. Any other range is read in whole blocks, and checked against their CRCs.
"""

from __future__ import annotations

import hashlib
import math
import re
import struct
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Final, NamedTuple, NoReturn, TypeVar

from raftkv.backup.buckets.bucket import Bucket
from raftkv.backup.buckets.progress import check_wanted
from raftkv.backup.buckets.timeouts import BLOCKED, ObjectErrors, ObjectUnreadable
from raftkv.errors import SnapshotDamaged, SnapshotMissing, StoreUnavailable, ValueLost
from raftkv.model import Reference

BLOCK_BYTES: Final = 64 << 10
PART_BYTES: Final = 4 << 20
# Two of the problems that a part can have.
DIGEST_MISMATCH: Final = "has other bytes than its keys' SHA-256 says"
UNANSWERED: Final = "gets no response, while other objects do"

# The header also keeps a value from looking like an encrypted object.
_HEADER: Final = b"rkv-val\x01"
_CRC: Final = struct.Struct("<I")
_POSITION: Final = struct.Struct("<QQ")
_STORED_BLOCK_BYTES: Final = BLOCK_BYTES + _CRC.size
_PART_NAME: Final = re.compile(r"values\.([0-9a-f]{32})\.([0-9a-f]{16})\.([0-9]{1,10})", re.ASCII)

T = TypeVar("T")
Part = tuple[int, int]  # the numbers of an object and of one of its parts


class PartName(NamedTuple):
    cluster: str
    number: int  # The object's number.
    part: int


class _Span(NamedTuple):
    """The bytes from `start` to `end` of one part's content."""

    part: int
    start: int
    end: int


class Objects:
    """One cluster's objects. The methods that use the store block, and raise StoreUnavailable if it fails.
    Reads raise ValueLost if a part is missing or damaged, or if a working store can't deliver it."""

    def __init__(self, bucket: Bucket, cluster: str) -> None:
        self.bucket = bucket
        self.cluster = cluster
        self._reader = ObjectErrors.of(bucket)
        self.prefix = f"values.{cluster}."  # The name of every part begins with this.

    def part_name(self, number: int, part: int) -> str:
        return f"{self.prefix}{number:016x}.{part}"

    def part_names(self, number: int, size: int) -> list[str]:
        """Returns the names of all parts of an object of `size` bytes."""
        return [self.part_name(number, part) for part in range(parts_in(size))]

    def write(self, number: int, data: bytes) -> None:
        """Durably writes a whole object."""
        view = memoryview(data)
        self.bucket.write(
            (name, _encode(number, part, view[part * PART_BYTES :][:PART_BYTES]))
            for part, name in enumerate(self.part_names(number, len(data)))
        )

    def write_part(self, number: int, part: int, data: bytes | bytearray | memoryview) -> None:
        """Durably writes one part. Every part but the last must have PART_BYTES."""
        assert len(data) <= PART_BYTES
        self.bucket.write([(self.part_name(number, part), _encode(number, part, memoryview(data)))])

    def replace_part(self, number: int, part: int, data: bytes) -> None:
        """Like `write_part`, for one that could not be read. Raises ValueLost if writes to it hang too."""
        try:
            self._reader.rewrite(self.part_name(number, part), _encode(number, part, memoryview(data)))
        except ObjectUnreadable as error:
            raise self._unreadable(number, part, error) from error

    def has_part(self, number: int, part: int) -> bool:
        return self._reader.has(self.part_name(number, part))

    def remove(self, number: int, size: int) -> None:
        """Removes every part that an object of up to `size` bytes can have. Missing parts are ignored. Raises
        ObjectUnreadable if the request for one hangs."""
        self._reader.remove(self.part_names(number, size))

    def remove_parts(self, parts: Iterable[tuple[int, int]]) -> None:
        """Removes each `(object number, part number)`."""
        self._reader.remove(self.part_name(number, part) for number, part in parts)

    def list_parts(self) -> dict[int, set[int]]:
        """Returns the part numbers of each object in the store. The listing may be incomplete."""
        return self.parts_among(self._reader.listing(self.prefix))

    def parts_among(self, names: Iterable[str]) -> dict[int, set[int]]:
        parts: dict[int, set[int]] = {}
        for cluster, number, part in filter(None, map(parse_part_name, names)):
            if cluster == self.cluster:
                parts.setdefault(number, set()).add(part)
        return parts

    def read(self, number: int, offset: int, length: int) -> bytes:
        """Returns a range that lies inside the object."""
        return b"".join(piece for span in _spans(offset, length) for piece in self._verified(number, span))

    def read_part(self, number: int, part: int, size: int) -> bytes:
        """Returns one part of an object of `size` bytes."""
        return self.read(number, part * PART_BYTES, min(PART_BYTES, size - part * PART_BYTES))

    def read_values(self, references: Sequence[Reference]) -> list[bytes]:
        """Returns values of one object, by reading the one range that covers them all."""
        number, start = references[0].object, min(each.offset for each in references)
        length = max(each.offset + each.length for each in references) - start
        spans = _spans(start, length)
        data = b"".join([piece for span in spans for piece in self._unverified(number, span)])
        values = [data[each.offset - start : each.offset - start + each.length] for each in references]
        for each, value in zip(references, values, strict=True):
            if hashlib.sha256(value).digest() != each.digest:
                raise self.lost(number, each.offset // PART_BYTES, "damaged", "has a damaged value")
        return values

    def _verified(self, number: int, span: _Span) -> Iterator[memoryview]:
        """Yields the bytes of the span, after checking the CRC of each block."""
        part, start, end = span
        blocks = range(start - start % BLOCK_BYTES, end, BLOCK_BYTES)
        stored = self._fetch(number, part, _stored_offset(blocks[0]), len(blocks) * _STORED_BLOCK_BYTES)
        for index, at in enumerate(blocks):
            block = stored[index * _STORED_BLOCK_BYTES :][:_STORED_BLOCK_BYTES]
            data, crc = block[: -_CRC.size], block[-_CRC.size :]
            if len(data) < min(BLOCK_BYTES, end - at):
                raise self.lost(number, part, "damaged", "is truncated")
            if crc != _checksum(number, part * PART_BYTES + at, data):
                raise self.lost(number, part, "damaged", f"has a wrong checksum at offset {at}")
            yield data[max(0, start - at) : end - at]

    def _unverified(self, number: int, span: _Span) -> Iterator[memoryview]:
        """Yields the bytes of the span. It fetches no more than that, and skips the CRCs."""
        part, start, end = span
        first = _stored_offset(start)
        stored = self._fetch(number, part, first, _stored_offset(end - 1) + 1 - first)
        # The first block may begin before what was fetched, so its position is zero or negative.
        first_block = -(start % BLOCK_BYTES)
        for at in range(first_block, len(stored), _STORED_BLOCK_BYTES):
            yield stored[max(0, at) : at + BLOCK_BYTES]

    def _fetch(self, number: int, part: int, offset: int, size: int) -> memoryview:
        try:
            return memoryview(self._reader.read(self.part_name(number, part), offset, size))
        except SnapshotMissing as error:
            raise self.lost(number, part, "missing", "is missing") from error
        except SnapshotDamaged as error:
            raise self._unreadable(number, part, error) from error

    def _unreadable(self, number: int, part: int, error: SnapshotDamaged) -> ValueLost:
        cause = error.reason if isinstance(error, ObjectUnreadable) else ""
        if cause == BLOCKED:
            return self.lost(number, part, BLOCKED, UNANSWERED)
        reason = "other_key" if cause == "other_key" else "damaged"
        return self.lost(number, part, reason, f"is unreadable ({error})")

    def mismatch(self, number: int) -> ValueLost:
        """Returns the error for an object whose checksums are right, but that is not its keys' value."""
        return self.lost(number, 0, "damaged", DIGEST_MISMATCH)

    def lost(self, number: int, part: int, reason: str, problem: str) -> ValueLost:
        advice = "restore it from a mirror of the backup store, or write the key again"
        if problem == UNANSWERED:
            advice = (
                "this may be temporary, so check the health of the backup store before you write the key "
                "again"
            )
        elif reason == "other_key":
            advice = "it is recoverable as long as you have that backup key"
        text = f"the object {self.part_name(number, part)} in {self.bucket.url} {problem}: {advice}"
        return ValueLost(text, reason=reason, number=number, part=part, problem=problem)


def parts_in(size: int) -> int:
    """Returns the number of parts of an object of `size` bytes."""
    return max(1, math.ceil(size / PART_BYTES))


def parse_part_name(name: str) -> PartName | None:
    """Returns None if this is not the name of a part."""
    match = _PART_NAME.fullmatch(name)
    if match is None:
        return None
    cluster, number, part = match.groups()
    return PartName(cluster, int(number, 16), int(part))


def clusters_with_values(bucket: Bucket) -> set[str]:
    """Also finds a restored cluster that has not started yet, which the store does not list. Blocks."""
    return {part.cluster for part in map(parse_part_name, bucket.names("values.")) if part is not None}


def _encode(number: int, part: int, data: memoryview) -> bytes:
    pieces: list[bytes | memoryview] = [_HEADER]
    for at in range(0, len(data), BLOCK_BYTES):
        block = data[at : at + BLOCK_BYTES]
        pieces += block, _checksum(number, part * PART_BYTES + at, block)
    return b"".join(pieces)


def _checksum(number: int, offset: int, block: memoryview) -> bytes:
    return _CRC.pack(zlib.crc32(block, zlib.crc32(_POSITION.pack(number, offset))))


def _stored_offset(offset: int) -> int:
    """Maps an offset in a part's content to the offset in the stored part."""
    return len(_HEADER) + offset + offset // BLOCK_BYTES * _CRC.size


def _spans(offset: int, length: int) -> Iterator[_Span]:
    """Splits a range of an object at the borders of its parts."""
    end = offset + length
    while offset < end:
        part, start = divmod(offset, PART_BYTES)
        taken = min(end - offset, PART_BYTES - start)
        yield _Span(part, start, start + taken)
        offset += taken


class Copies(Objects):
    """Writes to one store, and reads from the `others` whatever that one can't deliver.

    `on_lost` is told about each part that is missing or damaged in the first store. If no store has a good
    copy, the first one's error is raised."""

    def __init__(
        self,
        bucket: Bucket,
        cluster: str,
        others: Callable[[], Iterable[Bucket]],
        on_lost: Callable[[ValueLost], None],
    ) -> None:
        super().__init__(bucket, cluster)
        self._first = Objects(bucket, cluster)
        self._others = others
        self._on_lost = on_lost

    def read(self, number: int, offset: int, length: int) -> bytes:
        return self._from_any(lambda objects: objects.read(number, offset, length))

    def read_values(self, references: Sequence[Reference]) -> list[bytes]:
        return self._from_any(lambda objects: objects.read_values(references))

    def reject(self, number: int) -> NoReturn:
        """Reports and raises `mismatch`, for a caller that has verified the digest itself."""
        error = self.mismatch(number)
        self._on_lost(error)
        raise error

    def _from_any(self, read: Callable[[Objects], T]) -> T:
        try:
            return read(self._first)
        except (ValueLost, StoreUnavailable) as error:
            if isinstance(error, ValueLost):
                self._on_lost(error)
            check_wanted()  # The mirror may have delivered it while this read was blocked.
            for bucket in self._others():
                with suppress(ValueLost, StoreUnavailable):
                    return read(Objects(bucket, self.cluster))
            raise
