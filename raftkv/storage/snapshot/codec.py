"""The format of a snapshot, byte by byte. No I/O.

A snapshot consists of numbered, compressed *chunks*, and a *manifest* that lists them. Chunks hold *pages*. A
page is a batch of records from one *section*, which is one table of the state:

    <id>.manifest        manifest = JSON | "\n" | sha256 of that JSON in hex | "\n"
    <id>.00000.chunk     chunk    = zstd of raw
    <id>.00001.chunk     raw      = page+            (all numbers little endian)

    page = section u8            which table: `kv.image.Section`
         | count u32             pairs in the page, at least 1
         | key lengths           u32 × count
         | record lengths        u32 × count
         | keys                  ascending within a section, over all its pages
         | records               `kv.record` for items; see `kv.idempotency`, `kv.tokens`, `kv.history`

Where a chunk ends depends only on the records near its end (`chunk_ends`). So two snapshots have equal chunks
wherever they have equal records, even if records before them were added or deleted. `backup/` sends such a
chunk only once. A reader accepts any chunk boundaries.

Sections are in the order of their numbers. A recently written record belongs to two of them: the items (the
current keys and values) and the revision history. Format 6 stores such a *shared* record only in the history.
Formats 7 and 8 add the optional sections for quotas and for long-lived idempotency keys, and are written only
if those have records. Format 5 stores a shared record in both sections (`kv/history/format_5.py`), and is
written if there is no history or it disagrees with the items. Formats 1 to 4 have fewer sections and fields,
and are only read.

The manifest has the sha256 of each stored chunk, and one of all raw bytes in order. Nodes at the same index
produce the same raw bytes if their `format` and their `cutting` (the version of the rule for chunk
boundaries) agree, so they can compare this hash.

    id = index (16 digits) - term (8 digits) - r revision - time (UTC, ms) - first 8 characters of the cluster
         0000000000004711-00000003-r4502-20260102T030405.678Z-1f0c2a77

Ids sort by index, then by term. A page stores its lengths as columns, so that it is read and written by a few
calls for lists instead of one call for each record.
"""

from __future__ import annotations

import hashlib
import io
import re
import struct
import sys
from array import array
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Final
from zlib import crc32

import msgspec
import zstandard

from raftkv.errors import SnapshotDamaged, SnapshotTooNew
from raftkv.kv import machine
from raftkv.kv.image import OPTIONAL_SECTIONS, Layout, MachineState, Page, Section
from raftkv.kv.state_hash import lengths_of
from raftkv.levels import WITH_EPOCHS, WITH_LONG_LIVED_KEYS, WITH_QUOTAS
from raftkv.model import Epoch, Membership, epoch_at

FIRST_FORMAT: Final = 1
FORMAT_WITH_REPEATED_RECORDS: Final = 5
FORMAT_WITH_SHARED_RECORDS: Final = 6
FORMAT_WITH_QUOTAS: Final = 7
FORMAT_WITH_LONG_LIVED_KEYS: Final = 8
FORMATS: Final = range(FIRST_FORMAT, FORMAT_WITH_LONG_LIVED_KEYS + 1)
_FORMAT_OF_LEVEL: Final = {WITH_QUOTAS: FORMAT_WITH_QUOTAS, WITH_LONG_LIVED_KEYS: FORMAT_WITH_LONG_LIVED_KEYS}
# The first format that has each optional section.
SECTION_FORMATS: Final = {section: _FORMAT_OF_LEVEL[level] for section, level in OPTIONAL_SECTIONS.items()}
CHUNK_RAW_BYTES: Final = 1 << 20  # the average size of a chunk
CUTTING: Final = 2  # the version of the rule for chunk and page boundaries that `chunk_ends` implements
# Marks a download that a node up to 0.11.0 has converted to a lower format, without the optional sections.
CUTTING_OF_CONVERSIONS: Final = 0
_OPTIONAL_CONTENTS: Final = {
    Section.QUOTAS: "quotas",
    Section.LONG_LIVED_OUTCOMES: "long-lived idempotency keys",
}
CHUNK_AVERAGES_MAX: Final = 4  # a chunk is closed at this multiple of the average
PAGE_RECORDS: Final = 250  # the most records in a page; encoding that many takes about 0.1 ms
PAGE_BYTES: Final = 1 << 20  # a page is closed when its keys and records have reached this
CHUNK_RAW_BYTES_MAX: Final = 1 << 30  # what a reader accepts: one page may hold one value of any legal size
_COMPRESSION_LEVEL: Final = 1  # compression competes with the event loop for the CPU

_SPREAD: Final = 0x9E3779B1  # 2**32 divided by the golden ratio; odd

_PAGE_HEAD = struct.Struct("<BI")
_LENGTH_BYTES: Final = 4  # The size of each length field in a page.
_SECTIONS = frozenset(Section)
SNAPSHOT_ID: Final = re.compile(
    r"[0-9]{16,20}-[0-9]{8,20}-r[0-9]{1,20}-[0-9]{8}T[0-9]{6}\.[0-9]{3}Z-[0-9A-Za-z_]{0,8}", re.ASCII
)
_STATE_HASH = re.compile(r"([0-9a-f]{32})?", re.ASCII)
_FILE = re.compile(rf"({SNAPSHOT_ID.pattern})\.(?:[0-9]{{5,}}\.chunk|manifest)(?:\.tmp)?", re.ASCII)


class Chunk(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    name: str
    bytes: int  # as stored
    raw_bytes: int  # before compression
    sha256: str  # It covers the stored bytes.


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    """`index` and `term` are those of the last entry in the snapshot. `log_time_ms` is its log time. `bytes`
    is the stored size; `data_bytes` counts the items' keys and whole records. Unknown fields are ignored, so
    that a newer release may add some."""

    id: str
    cluster: str
    index: int
    term: int
    revision: int
    time_ms: int  # Unix time on the writer's clock, for display only
    log_time_ms: int
    sequence: int  # The next position in the expiry queue of idempotency keys.
    membership: Membership
    keys: int
    data_bytes: int
    idempotency_records: int
    bytes: int
    raw_bytes: int
    sha256: str
    chunks: tuple[Chunk, ...]
    format: int = FIRST_FORMAT
    state_hash: str = ""  # A hash of the replicated state, in hex. Empty if the writer did not know it.
    cutting: int = 1  # the writer's `CUTTING`
    # The part of `data_bytes` that only the history holds. Older formats lack the field, and must not gain it
    # when they are encoded again, because the backup knows a manifest by its hash.
    shared_bytes: int | msgspec.UnsetType = msgspec.UNSET
    epochs: tuple[Epoch, ...] | msgspec.UnsetType = msgspec.UNSET  # likewise

    @property
    def epoch(self) -> str | None:
        """The id of the last entry's epoch. It is None if a command of 0.10.0 may have dropped the list."""
        if self.epochs:
            return self.epochs[-1].id
        return "" if self.membership.level < WITH_EPOCHS else None

    def epoch_at(self, index: int) -> str | None:
        """Like `epoch`, for an earlier entry. It is also None if a full list begins after that entry."""
        if not self.epochs:
            return self.epoch
        return epoch_at(self.epochs, index) or (None if len(self.epochs) >= machine.EPOCHS_MAX else "")

    @property
    def omitted(self) -> list[str]:
        """If the snapshot is a conversion, what its cluster may have had that its format can't hold."""
        if self.cutting != CUTTING_OF_CONVERSIONS:
            return []
        return [
            name
            for section, name in _OPTIONAL_CONTENTS.items()
            if SECTION_FORMATS[section] > self.format and OPTIONAL_SECTIONS[section] <= self.membership.level
        ]

    @property
    def image_bytes(self) -> int:
        """The size before compression if shared records count twice, as they do in `Machine.image_bytes`."""
        return self.raw_bytes + (self.shared_bytes or 0)

    @property
    def layout(self) -> Layout:
        return Layout.SHARED if self.format >= FORMAT_WITH_SHARED_RECORDS else Layout.REPEATED

    @property
    def state(self) -> MachineState:
        state_hash, epochs = bytes.fromhex(self.state_hash), self.epochs or ()
        return MachineState(self.index, self.revision, self.log_time_ms, self.sequence, state_hash, epochs)


_encode_json = msgspec.json.Encoder().encode
_decode_json = msgspec.json.Decoder(Manifest).decode
_decode_format = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


def snapshot_id(*, index: int, term: int, revision: int, time_ms: int, cluster: str) -> str:
    time = datetime.fromtimestamp(time_ms // 1000, UTC).strftime("%Y%m%dT%H%M%S")
    name = f"{index:016d}-{term:08d}-r{revision}-{time}.{time_ms % 1000:03d}Z-{cluster[:8]}"
    assert SNAPSHOT_ID.fullmatch(name), name
    return name


def is_snapshot_id(text: str) -> bool:
    """Whether `snapshot_id` could have made this text. Check untrusted ids first, because they become file
    names."""
    return SNAPSHOT_ID.fullmatch(text) is not None


def term_of(snapshot: str) -> int:
    """Returns the term in a snapshot's id."""
    _, term, *_ = snapshot.split("-")
    return int(term)


def cluster_of(snapshot: str) -> str:
    """Returns the beginning of the cluster's id in a snapshot's id, or "" if the text is not such an id."""
    *_, cluster = snapshot.split("-")
    return cluster if is_snapshot_id(snapshot) else ""


def time_of(snapshot: str) -> int:
    """Returns the Unix time in ms in a snapshot's id."""
    _index, _term, _revision, text, *_ = snapshot.split("-")
    return round(datetime.strptime(text, "%Y%m%dT%H%M%S.%fZ").replace(tzinfo=UTC).timestamp() * 1000)


def index_and_revision(snapshot: str) -> tuple[int, int]:
    """Returns the index and revision in an id. Check `is_snapshot_id` first."""
    index, _, revision, *_ = snapshot.split("-")
    return int(index), int(revision.removeprefix("r"))


def manifest_name(snapshot: str) -> str:
    return f"{snapshot}.manifest"


def chunk_name(snapshot: str, number: int) -> str:
    return f"{snapshot}.{number:05d}.chunk"


def snapshot_of_file(name: str) -> str | None:
    """Returns the id of the snapshot that this file belongs to, finished or not; None for any other file."""
    match = _FILE.fullmatch(name)
    return match[1] if match else None


def number_of_chunk(name: str) -> int | None:
    """Returns the chunk's number in a name that `snapshot_of_file` knows; None for a manifest's."""
    *_, number, suffix = name.split(".")
    return int(number) if suffix == "chunk" else None


def encode_manifest(manifest: Manifest) -> bytes:
    text = _encode_json(manifest)
    return text + b"\n" + hashlib.sha256(text).hexdigest().encode() + b"\n"


def decode_manifest(data: bytes) -> Manifest:
    """Raises SnapshotDamaged unless `data` is a complete and consistent manifest, and SnapshotTooNew for that
    of a newer release."""
    text, _, digest = data.partition(b"\n")
    if digest != hashlib.sha256(text).hexdigest().encode() + b"\n":
        raise SnapshotDamaged("the manifest doesn't match the checksum at its end")
    try:
        # The format is read first, because the other fields of a newer one may not fit `Manifest`.
        written = msgspec.json.decode(_decode_format(text)["format"], type=int)
        if written not in FORMATS:
            raise SnapshotTooNew(
                f"the manifest has format {written}, this release reads formats {FIRST_FORMAT} to "
                f"{FORMATS[-1]}: start the release that wrote it, or a newer one"
            )
        manifest = _decode_json(text)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError, KeyError) as error:
        raise SnapshotDamaged(f"the manifest is not a snapshot manifest: {error}") from error
    _check(manifest)
    return manifest


def _check(manifest: Manifest) -> None:
    if not is_snapshot_id(manifest.id):
        raise SnapshotDamaged(f"the manifest's id {manifest.id!r} is not a snapshot id")
    if not _STATE_HASH.fullmatch(manifest.state_hash):
        raise SnapshotDamaged(f"the manifest's state hash {manifest.state_hash!r} is invalid")
    for number, chunk in enumerate(manifest.chunks):
        if chunk.name != chunk_name(manifest.id, number):
            raise SnapshotDamaged(f"the manifest calls chunk {number} {chunk.name!r}")
        if not (0 < chunk.bytes <= CHUNK_RAW_BYTES_MAX and 0 < chunk.raw_bytes <= CHUNK_RAW_BYTES_MAX):
            raise SnapshotDamaged(f"the manifest gives chunk {number} an impossible size")
    if manifest.bytes != sum(chunk.bytes for chunk in manifest.chunks):
        raise SnapshotDamaged("the manifest's chunks don't add up to its size")


def compress(raw: bytes) -> bytes:
    return zstandard.ZstdCompressor(level=_COMPRESSION_LEVEL, write_content_size=True).compress(raw)


def decompress(chunk: Chunk, data: bytes) -> bytes:
    """Returns the chunk's raw bytes. Raises SnapshotDamaged if `data` doesn't match the manifest."""
    check_chunk(chunk, data)
    try:
        if zstandard.frame_content_size(data) != chunk.raw_bytes:
            raise SnapshotDamaged(f"chunk {chunk.name} would not unpack to {chunk.raw_bytes} bytes")
        return zstandard.ZstdDecompressor().decompress(data)
    except zstandard.ZstdError as error:
        raise SnapshotDamaged(f"chunk {chunk.name} can't be unpacked: {error}") from error


def check_chunk(chunk: Chunk, data: bytes) -> None:
    """Raises SnapshotDamaged if the stored bytes don't match the manifest."""
    if len(data) != chunk.bytes:
        raise SnapshotDamaged(f"chunk {chunk.name} has {len(data)} bytes, its manifest says {chunk.bytes}")
    digest = hashlib.sha256(data).hexdigest()
    if digest != chunk.sha256:
        raise SnapshotDamaged(f"chunk {chunk.name} has sha256 {digest}, its manifest says {chunk.sha256}")


def chunk_ends(page: Page, average_bytes: int) -> list[int]:
    """Returns the positions in the page at which a chunk ends.

    A chunk ends after a record if the 32-bit hash of its key is below a threshold. The threshold grows with
    the record's size, so chunks have `average_bytes` on average, whatever the records' sizes. The
    multiplication spreads the hashes of keys that differ in only a few digits."""
    threshold_per_byte = (1 << 32) // average_bytes
    return [
        number
        for number, (key, record) in enumerate(zip(page.keys, page.records, strict=True), 1)
        if (crc32(key) * _SPREAD & 0xFFFFFFFF) < (len(key) + len(record)) * threshold_per_byte
    ]


def encode_page(page: Page) -> bytes:
    return b"".join(
        (
            _PAGE_HEAD.pack(page.section, len(page.keys)),
            lengths_of(page.keys),
            lengths_of(page.records),
            *page.keys,
            *page.records,
        )
    )


def decode_pages(raw: bytes) -> Iterator[Page]:
    """Returns the pages of a chunk. Raises ValueError at the first invalid one."""
    at = 0
    while at < len(raw):
        if len(raw) - at < _PAGE_HEAD.size:
            raise ValueError(f"a page's header is truncated at byte {at}")
        section, count = _PAGE_HEAD.unpack_from(raw, at)
        if section not in _SECTIONS:
            raise ValueError(
                f"a page at byte {at} is of section {section}, which this release does not know: a newer "
                "release wrote it, or it is damaged"
            )
        at += _PAGE_HEAD.size
        record_lengths_at = at + _LENGTH_BYTES * count
        keys_at = record_lengths_at + _LENGTH_BYTES * count
        if count < 1 or keys_at > len(raw):
            raise ValueError(f"a page at byte {at} claims {count} records")
        keys, records_at = _slices(raw, at, keys_at, count)
        records, at = _slices(raw, record_lengths_at, records_at, count)
        yield Page(Section(section), keys, records)


def _slices(raw: bytes, lengths_at: int, data_at: int, count: int) -> tuple[list[bytes], int]:
    """Cuts the data by a column of `count` lengths. Returns the parts, and the offset after the last one."""
    lengths = array("I", raw[lengths_at : lengths_at + _LENGTH_BYTES * count])
    if sys.byteorder == "big":
        lengths.byteswap()
    end = data_at + sum(lengths)
    if end > len(raw):
        raise ValueError(f"the page's data at byte {data_at} is truncated")
    stream = io.BytesIO(raw)  # It does not copy `raw`, and cuts it without a loop in Python.
    stream.seek(data_at)
    return list(map(stream.read, lengths)), end
