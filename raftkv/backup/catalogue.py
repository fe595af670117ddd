"""The catalogue of one cluster's backups. No I/O.

A `Catalogue` is the content of the register `<cluster>.catalogue`. A decision takes a catalogue and returns
the next one. `store.change` writes it, and decides again if another writer has changed the register. The
decisions are in `publishing.py`, `retention.py` and `stretches.py`.

It lists two things. Each snapshot is an `Upload`, which may share `Run`s of chunks with earlier ones. The log
is one or more `Stretch`es, with gaps between them. A stretch is stored as ranges (`ranges.py`), which are too
many to list, so the catalogue has only a `Section` for each group of them.

**Damage.** Whoever finds a snapshot or a part of the log unreadable records that here. From then on it is not
offered, not shared, and replaces nothing. `repair.py` restores it from another copy, and the leader sends a
snapshot from after it (`Catalogue.damaged_index`).
"""

from __future__ import annotations

import hashlib
import math
import re
from collections.abc import Iterable, Iterator
from enum import Enum
from itertools import chain
from typing import Final, Literal, NamedTuple, TypeVar

import msgspec
from msgspec.structs import replace

from raftkv.backup.moments import TimeBounds
from raftkv.errors import SnapshotDamaged, SnapshotMissing
from raftkv.snapshot.codec import (
    Manifest,
    decode_manifest,
    encode_manifest,
    index_and_revision,
    is_snapshot_id,
    time_of,
)

T = TypeVar("T")

# How earlier releases describe a snapshot whose format they don't know. See `_without_false_damage`.
_TOO_NEW: Final = re.compile(r"the manifest (has|is of) format 6, this release reads")
OBJECT_BYTES_MAX: Final = 8 << 20  # a larger chunk is stored in parts; part of the format
NO_END: Final = 1 << 62  # above every log index, for a part of the log whose end is not known


class Run(msgspec.Struct, frozen=True, array_like=True):
    """`count` chunks starting at `first`, which another upload stores starting at its chunk `source`."""

    first: int
    count: int
    source: int

    @property
    def numbers(self) -> range:
        return range(self.first, self.first + self.count)

    def fits(self, chunks: int) -> bool:
        """Whether the run is not empty, and lies within a snapshot of that many chunks."""
        return 0 <= self.first < self.first + self.count <= chunks


class ChunkLocation(NamedTuple):
    upload: str  # the name of the upload that sent the chunk
    number: int  # in that upload


Shared = dict[str, tuple[Run, ...]]  # by the name of the upload that sent these chunks


class Stage(Enum):
    """The life of an upload. Each value has the fields (state, finished, swept) in which it is stored.

    UPLOADING -> WHOLE -> DELETED -----> LENDING -> forgotten
        '-> ABORTED -> AWAITING_WRITES ---^
    """

    UPLOADING = "uploading", False, False
    WHOLE = "whole", False, False
    ABORTED = "gone", False, False  # Its objects have yet to be removed.
    AWAITING_WRITES = "gone", False, True  # They were removed, but a write that timed out may still arrive.
    DELETED = "gone", True, False  # Its objects have yet to be removed, and no write is under way.
    LENDING = "gone", True, True  # Only chunks that other uploads share are left.


class Pin(Enum):
    """Where a snapshot's pin comes from. A mirror has to tell a removed pin from a lost one."""

    NEVER = "never"  # This includes a snapshot that was published again in a store that had lost its pin.
    OWN = "own"
    COPIED = "copied"  # A mirror has it from the cluster's store, and it ends when it is removed there.
    REMOVED = "removed"


class Upload(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """One attempt to publish a snapshot. `parts` has the number of objects of each multi-object chunk.

    The private fields are the form in which every release stores `stage` and `pin`.
    """

    name: str  # the prefix of its objects' names
    snapshot: str  # the snapshot's id
    term: int  # in which the publisher led
    publisher: str
    time_ms: int  # when it began; Unix time
    chunks: int
    manifest_sha256: str
    log_time_ms: int = 0  # of the snapshot's last command
    sent_log_ms: int = 0  # the log time at which a leader began to upload it, or 0 if unknown
    bytes: int = 0
    parts: dict[str, int] = {}
    shared: Shared = {}
    shared_bytes: int = 0
    state: Literal["uploading", "whole", "gone"] = "uploading"
    damage: str = ""  # why it could not be read back the last time, or ""
    pinned: str = ""  # why it must be kept, or ""
    _pin_is_copy: bool = msgspec.field(default=False, name="pin_is_copy")
    _was_unpinned: bool = msgspec.field(default=False, name="was_unpinned")
    since_ms: int = 0  # when it was aborted or deleted; Unix time
    _finished: bool = msgspec.field(default=False, name="finished")
    _swept: bool = msgspec.field(default=False, name="swept")
    lent: int = 0  # after the sweep, how many of its chunks remain because other uploads reference them

    @property
    def stage(self) -> Stage:
        return Stage((self.state, self._finished, self._swept))

    def with_stage(self, stage: Stage, since_ms: int) -> Upload:
        state, finished, swept = stage.value
        return replace(self, state=state, _finished=finished, _swept=swept, since_ms=since_ms)

    @property
    def pin(self) -> Pin:
        if self.pinned:
            return Pin.COPIED if self._pin_is_copy else Pin.OWN
        return Pin.REMOVED if self._was_unpinned else Pin.NEVER

    def with_pin(self, pin: Pin, reason: str) -> Upload:
        return replace(self, pinned=reason, _pin_is_copy=pin is Pin.COPIED, _was_unpinned=pin is Pin.REMOVED)

    @property
    def index(self) -> int:
        index, _ = index_and_revision(self.snapshot)
        return index

    @property
    def revision(self) -> int:
        _, revision = index_and_revision(self.snapshot)
        return revision

    @property
    def sent_bytes(self) -> int:
        """The stored size of the chunks that it does not share."""
        return self.bytes - self.shared_bytes

    @property
    def manifest_object(self) -> str:
        return f"{self.name}.manifest"

    @property
    def pin_object(self) -> str:
        return f"{self.name}.pin"

    @property
    def runs(self) -> Iterator[Run]:
        return chain.from_iterable(self.shared.values())

    def locations(self) -> list[ChunkLocation]:
        """Returns the location of each chunk."""
        locations = [ChunkLocation(self.name, number) for number in range(self.chunks)]
        for name, runs in self.shared.items():
            for run in runs:
                end = run.first + run.count
                locations[run.first : end] = [ChunkLocation(name, run.source + n) for n in range(run.count)]
        return locations

    def chunk_objects(self, number: int) -> list[str]:
        """Returns the names of the objects that hold a chunk, which may be another upload's."""
        name, position = self.name, number
        for other, runs in self.shared.items():
            for run in runs:
                if number in run.numbers:
                    name, position = other, run.source + number - run.first
        parts = self.parts.get(str(number), 1)
        return [f"{name}.{position:05d}.{part}" for part in range(parts)]

    def objects(self) -> Iterator[str]:
        """Yields the names of all its objects. The manifest is first: the others are useless without it."""
        yield self.manifest_object
        yield self.pin_object
        for number in range(self.chunks):
            yield from self.chunk_objects(number)

    def own_chunks(self) -> list[int]:
        """Returns the numbers of the chunks that this upload sent."""
        return [number for number, (name, _) in enumerate(self.locations()) if name == self.name]


class Extent(NamedTuple):
    """The log entries from `first` to `last`."""

    first: int
    last: int

    def overlaps(self, first: int, last: int) -> bool:
        return self.first <= last and first <= self.last


class Section(msgspec.Struct, frozen=True, array_like=True):
    """Summarizes consecutive sealed ranges, so that a search need not read them all. `revision` is the
    revision after entry `last`, or 0 if unknown. `raw_bytes` is the size before compression.
    """

    first: int
    last: int
    revision: int
    earliest_ms: int
    latest_ms: int
    raw_bytes: int = 0

    @property
    def bounds_ms(self) -> TimeBounds:
        return TimeBounds(self.earliest_ms, self.latest_ms)


class Stretch(msgspec.Struct, frozen=True, omit_defaults=True):
    """A contiguous part of the log. A new one begins after entries that never reached the store."""

    first: int
    sections: tuple[Section, ...] = ()  # consecutive, from `first` on
    last: int = 0  # stored as 0 while it `is_growing`
    pruned_ms: int = 0  # the Unix time by which the entries before `first` were written, or 0 if unknown

    @property
    def is_growing(self) -> bool:
        return self.last == 0

    @property
    def end(self) -> int:
        """The highest index that belongs to this stretch, now or later."""
        return NO_END if self.is_growing else self.last

    def covers(self, index: int) -> bool:
        return self.first <= index and (self.is_growing or index <= self.last)

    @property
    def unsectioned(self) -> int:
        """The first index that is in no section yet. From there, each range's end leads to the next range."""
        return self.sections[-1].last + 1 if self.sections else self.first


class Catalogue(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """Everything that a store has of one cluster, except for its values and the end of its log.

    `term` and `publisher` identify the latest leader that tried to publish. Uploads are sorted by snapshot
    id, and stretches by log index.
    """

    cluster: str
    term: int = 0
    publisher: str = ""
    uploads: tuple[Upload, ...] = ()
    log: tuple[Stretch, ...] = ()
    written_by_format: int = 2  # 1: the end of the log was not recorded
    rebuilt: bool = False  # it was rebuilt from the remaining objects, and nothing was published since
    values_floor: int = 0  # before this log index, only snapshots still have their values (`restorable.py`)
    lost: tuple[Extent, ...] = ()  # the entries that are known to be unreadable or missing; sorted, disjoint
    damaged_ms: int = 0  # the Unix time at which new damage was last found
    scrubbed_ms: int = 0  # the scrub has read everything that was due by this Unix time

    @property
    def snapshots(self) -> tuple[Upload, ...]:
        """The complete uploads, oldest first."""
        return tuple(upload for upload in self.uploads if upload.state == "whole")

    @property
    def intact(self) -> list[Upload]:
        """The snapshots that are not known to be damaged, oldest first."""
        return [snapshot for snapshot in self.snapshots if not snapshot.damage]

    @property
    def newest_intact(self) -> Upload | None:
        return next(reversed(self.intact), None)

    @property
    def damaged_index(self) -> int:
        """The index of the latest known damage, or 0. An intact snapshot from there on is unaffected."""
        snapshots = (snapshot.index for snapshot in self.snapshots if snapshot.damage)
        return max((*snapshots, *(extent.last for extent in self.lost)), default=0)

    @property
    def losses(self) -> tuple[str, ...]:
        """Names everything that is known to be unreadable."""
        return names_of((each for each in self.snapshots if each.damage), self.lost)

    def has_lost(self, first: int, last: int) -> bool:
        return any(extent.overlaps(first, last) for extent in self.lost)

    def snapshot(self, name: str) -> Upload:
        """Raises SnapshotMissing."""
        for snapshot in self.snapshots:
            if snapshot.snapshot == name:
                return snapshot
        raise SnapshotMissing(f"there is no snapshot {name!r} of cluster {self.cluster}")

    def with_uploads(self, *changed: Upload) -> Catalogue:
        """Adds these uploads, or replaces those with the same names."""
        by_name = {upload.name: upload for upload in (*self.uploads, *changed)}
        return replace(
            self, uploads=tuple(sorted(by_name.values(), key=lambda upload: (upload.snapshot, upload.name)))
        )


def names_of(snapshots: Iterable[Upload], log: Iterable[Extent]) -> tuple[str, ...]:
    names = (f"{'pinned ' if each.pinned else ''}snapshot {each.snapshot}" for each in snapshots)
    return (*names, *(f"log entries {first} to {last}" for first, last in log))


def restorable_since_ms(catalogue: Catalogue) -> int:
    """Returns the Unix time since which every point can be restored, or 0. That is the time of the first
    undamaged snapshot from which the log continues without a gap.
    """
    if not catalogue.log:
        return 0
    lost_until = catalogue.lost[-1].last if catalogue.lost else 0
    first_index = max(catalogue.log[-1].first - 1, catalogue.values_floor, lost_until)
    for snapshot in catalogue.intact:
        if snapshot.index >= first_index:
            return time_of(snapshot.snapshot)
    return 0


def with_damage(catalogue: Catalogue, upload: Upload, damage: str, chunks: set[ChunkLocation]) -> Catalogue:
    """Records the result of reading `upload` back. Its damaged `chunks` also spoil whatever shares them."""
    affected = (
        snapshot
        for snapshot in catalogue.snapshots
        if snapshot.name == upload.name or (not snapshot.damage and chunks.intersection(snapshot.locations()))
    )
    return catalogue.with_uploads(*(replace(snapshot, damage=damage) for snapshot in affected))


def encode(document: msgspec.Struct | Shared) -> bytes:
    """Encodes the document as JSON, followed by a newline and the JSON's SHA-256 in hex."""
    text = msgspec.json.encode(document)
    return text + b"\n" + hashlib.sha256(text).hexdigest().encode()


def decode(data: bytes) -> Catalogue:
    """Raises SnapshotDamaged."""
    catalogue = checked(data, Catalogue)
    if not all(is_snapshot_id(upload.snapshot) for upload in catalogue.uploads):
        raise SnapshotDamaged("it names an invalid snapshot")
    if not all(run.fits(upload.chunks) for upload in catalogue.uploads for run in upload.runs):
        raise SnapshotDamaged("it shares chunks that a snapshot doesn't have")
    return _without_false_damage(catalogue)


def _without_false_damage(catalogue: Catalogue) -> Catalogue:
    """The commands of earlier releases record a snapshot as damaged if its format is too new for them."""
    sound = [upload for upload in catalogue.uploads if _TOO_NEW.search(upload.damage)]
    if not sound:
        return catalogue
    return catalogue.with_uploads(*(replace(upload, damage="") for upload in sound))


def checked(data: bytes, kind: type[T]) -> T:
    """Verifies and decodes the output of `encode`. Raises SnapshotDamaged."""
    text, _, digest = data.partition(b"\n")
    if digest != hashlib.sha256(text).hexdigest().encode():
        raise SnapshotDamaged("it doesn't match the checksum at its end")
    try:
        return msgspec.json.decode(text, type=kind)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise SnapshotDamaged(f"it can't be read: {error}") from error


def encode_with_locations(manifest: Manifest, shared: Shared) -> bytes:
    """Encodes the manifest object: the usual manifest, then `encode(shared)` if any chunks are shared."""
    return encode_manifest(manifest) + (encode(shared) if shared else b"")


def decode_with_locations(data: bytes) -> tuple[Manifest, Shared]:
    """Raises SnapshotDamaged."""
    text, _, rest = data.partition(b"\n")
    digest, _, locations = rest.partition(b"\n")
    manifest = decode_manifest(text + b"\n" + digest + b"\n")
    return manifest, checked(locations, Shared) if locations else {}


def with_locations(upload: Upload, manifest: Manifest, shared: Shared) -> Upload:
    """Returns the upload with the fields that derive from `manifest` and `shared` filled in."""
    data = encode_with_locations(manifest, shared)
    upload = replace(upload, shared=shared, manifest_sha256=hashlib.sha256(data).hexdigest())
    sent_bytes = sum(manifest.chunks[number].bytes for number in upload.own_chunks())
    return replace(upload, shared_bytes=manifest.bytes - sent_bytes)


def parts_of(manifest: Manifest) -> dict[str, int]:
    """Returns the number of objects of each chunk that needs more than one."""
    parts = {str(n): math.ceil(chunk.bytes / OBJECT_BYTES_MAX) for n, chunk in enumerate(manifest.chunks)}
    return {number: count for number, count in parts.items() if count > 1}
