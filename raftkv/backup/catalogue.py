"""The catalogue of one cluster's backups, and every decision about them. No I/O.

A `Catalogue` is the content of the register `<cluster>.catalogue`. A decision takes a catalogue and returns
the next one. `store.change` writes it, and decides again if another writer has changed the register.

A snapshot is published in three steps:

    1  claim      rejected if a later leader has published; aborts earlier leaders' unfinished uploads
    2  upload     the chunks, concurrently, each verified as it is read; then the manifest
    3  commit     rejected if the upload was aborted meanwhile; from now on the snapshot is listed

An upload is in the catalogue from before its first object is written until its last one is removed, so no
object leaks. A write that timed out may arrive after its upload was aborted, so the cleanup is repeated after
an hour.

**Shared chunks.** A new upload references chunks that an earlier snapshot has, instead of sending them again.
Only `claim` adds such references, and only to chunks of a complete snapshot, so a deleted upload gains no new
ones. An object is removed when no upload references it.

A snapshot never shares an object with its immediate predecessor. One damaged object therefore can't destroy
both, and a restore falls back to the other one and the log. The store thus has two copies of unchanged data.

**Rare snapshots.** The log after a snapshot has every later change, and costs less than another snapshot, so
large snapshots are uploaded rarely. See `is_worth_sending`.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, pairwise
from typing import Final, Literal, TypeVar

import msgspec
from msgspec.structs import replace

from raftkv.errors import BadRequest, SnapshotDamaged, SnapshotMissing, StoreFenced
from raftkv.snapshot.codec import (
    Chunk,
    Manifest,
    decode_manifest,
    encode_manifest,
    index_and_revision,
    is_snapshot_id,
    time_of,
)

T = TypeVar("T")

GRACE_MS: Final = 3_600_000  # a write that timed out arrives within this time, or never
ABANDONED_MS: Final = 600_000  # an upload by an unknown publisher counts as abandoned after this
# A snapshot may be removed if its neighbours are no further apart than this share of its age. About fifty
# snapshots then cover a week, and a restore of any moment reads less of the log than an eighth of that
# moment's age.
SPACING_SHARE: Final = 1 / 8
# A snapshot shares chunks with at most this many uploads, those that have the most in common with it. Other
# chunks are sent again. Without this bound, the catalogue would be twice as large.
SHARED_UPLOADS_MAX: Final = 16
# A snapshot is sent once the log after the last one has grown to this share of what would be sent. Replaying
# that takes about half as long as loading the snapshot.
LOG_SHARE: Final = 1 / 2
SMALL_BYTES: Final = 16 << 20  # a snapshot this small is always worth sending
OLD_MS: Final = 86_400_000  # send one daily, so that a lost log range costs at most a day


class Run(msgspec.Struct, frozen=True, array_like=True):
    """`count` chunks starting at `first`, which another upload stores starting at its chunk `source`."""

    first: int
    count: int
    source: int


ChunkLocation = tuple[str, int]  # (the upload that sent it, its number in that upload)
Shared = dict[str, tuple[Run, ...]]  # by the name of the upload that sent these chunks


class Upload(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """One attempt to publish a snapshot. `parts` has the number of objects of each multi-object chunk."""

    name: str  # the prefix of its objects' names
    snapshot: str
    term: int
    publisher: str
    time_ms: int  # when it began; Unix time
    chunks: int
    manifest_sha256: str
    log_time_ms: int = 0  # of the snapshot's state
    bytes: int = 0
    parts: dict[str, int] = {}
    shared: Shared = {}
    shared_bytes: int = 0
    state: Literal["uploading", "whole", "gone"] = "uploading"
    verified: bool = False  # it was read back, and every hash matched
    damage: str = ""  # the error from reading it back
    pinned: str = ""  # why it must be kept
    pin_is_copy: bool = False  # in a mirror: the pin came from the store, and ends when it is removed there
    was_unpinned: bool = False  # unlike a snapshot that was published again in a store that lost its pin
    since_ms: int = 0  # when it was aborted or deleted; Unix time
    finished: bool = False  # no delayed write can still arrive
    swept: bool = False
    lent: int = 0  # after the sweep, how many of its chunks remain because other uploads reference them

    @property
    def index(self) -> int:
        return index_and_revision(self.snapshot)[0]

    @property
    def revision(self) -> int:
        return index_and_revision(self.snapshot)[1]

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
        locations = [(self.name, number) for number in range(self.chunks)]
        for name, runs in self.shared.items():
            for run in runs:
                end = run.first + run.count
                locations[run.first : end] = [(name, run.source + n) for n in range(run.count)]
        return locations

    def chunk_objects(self, number: int) -> list[str]:
        name, position = self.name, number
        for other, runs in self.shared.items():
            for run in runs:
                if run.first <= number < run.first + run.count:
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


class Stretch(msgspec.Struct, frozen=True, omit_defaults=True):
    """A contiguous part of the log. `last` is 0 while it is still growing."""

    first: int
    sections: tuple[Section, ...] = ()
    last: int = 0

    @property
    def unsectioned(self) -> int:
        """The first index that is in no section yet. From there, each range's end leads to the next range."""
        return self.sections[-1].last + 1 if self.sections else self.first


class Catalogue(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """`term` and `publisher` identify the latest leader that tried to publish. Uploads are sorted by snapshot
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

    @property
    def snapshots(self) -> tuple[Upload, ...]:
        """The complete uploads, oldest first."""
        return tuple(upload for upload in self.uploads if upload.state == "whole")

    @property
    def intact(self) -> list[Upload]:
        """The snapshots that are not known to be damaged, oldest first."""
        return [snapshot for snapshot in self.snapshots if not snapshot.damage]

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


def restorable_since_ms(catalogue: Catalogue) -> int:
    """Returns the Unix time since which every point can be restored, or 0. That is the time of the first
    undamaged snapshot from which the log continues without a gap.
    """
    for snapshot in catalogue.intact if catalogue.log else ():
        if snapshot.index >= max(catalogue.log[-1].first - 1, catalogue.values_floor):
            return time_of(snapshot.snapshot)
    return 0


# --- encoding ----------------------------------------------------------------------------------------------


def encode(document: msgspec.Struct | Shared) -> bytes:
    """Encodes the document as JSON, followed by a newline and the JSON's SHA-256 in hex."""
    text = msgspec.json.encode(document)
    return text + b"\n" + hashlib.sha256(text).hexdigest().encode()


def decode(data: bytes) -> Catalogue:
    """Raises SnapshotDamaged."""
    catalogue = checked(data, Catalogue)
    if not all(is_snapshot_id(upload.snapshot) for upload in catalogue.uploads):
        raise SnapshotDamaged("it names an invalid snapshot")
    if not all(
        0 <= run.first < run.first + run.count <= upload.chunks
        for upload in catalogue.uploads
        for run in upload.runs
    ):
        raise SnapshotDamaged("it shares chunks that a snapshot doesn't have")
    return catalogue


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
    text, digest, locations = (*data.split(b"\n", 2), b"", b"")[:3]
    return decode_manifest(text + b"\n" + digest + b"\n"), checked(locations, Shared) if locations else {}


def with_locations(upload: Upload, manifest: Manifest, shared: Shared) -> Upload:
    """Returns the upload with the fields that derive from `manifest` and `shared` filled in."""
    data = encode_with_locations(manifest, shared)
    upload = replace(upload, shared=shared, manifest_sha256=hashlib.sha256(data).hexdigest())
    sent_bytes = sum(manifest.chunks[number].bytes for number in upload.own_chunks())
    return replace(upload, shared_bytes=manifest.bytes - sent_bytes)


# --- publishing a snapshot ---------------------------------------------------------------------------------


def is_worth_sending(catalogue: Catalogue, upload: Upload, log_index: int) -> bool:
    """Whether the store needs this snapshot, given that it has the log up to `log_index`."""
    before = catalogue.snapshots[-1] if catalogue.snapshots else None
    if before is None or before.damage or upload.sent_bytes <= SMALL_BYTES:
        return True
    if upload.log_time_ms - before.log_time_ms >= OLD_MS:
        return True
    stretch = catalogue.log[-1] if catalogue.log else None
    if stretch is None or stretch.first > before.index + 1 or log_index < upload.index:
        return True  # the log does not connect the two snapshots
    log_bytes = sum(section.raw_bytes for section in stretch.sections if section.first > before.index)
    return log_bytes >= upload.sent_bytes * LOG_SHARE


def claim(catalogue: Catalogue, upload: Upload, now_ms: int) -> Catalogue:
    """Registers the upload. It shares nothing if a snapshot that it depends on was deleted meanwhile. Raises
    StoreFenced.
    """
    check_leads(catalogue, upload.term, upload.publisher)
    stored = {location for snapshot in catalogue.snapshots for location in snapshot.locations()}
    if any(location not in stored for location in upload.locations() if location[0] != upload.name):
        upload = replace(upload, shared={})
    others = [
        _mark_gone(other, now_ms)
        for other in catalogue.uploads
        if other.state == "uploading" and other.name != upload.name
    ]
    return replace(catalogue.with_uploads(*others, upload), term=upload.term, publisher=upload.publisher)


def check_leads(catalogue: Catalogue, term: int, publisher: str) -> None:
    """Raises StoreFenced if a leader of a later term has published."""
    if catalogue.term > term:
        raise StoreFenced(
            f"{catalogue.publisher} publishes in term {catalogue.term}; {publisher} of term {term} has been "
            "deposed"
        )


def commit(catalogue: Catalogue, upload: Upload) -> Catalogue:
    """Marks the upload as complete. Raises StoreFenced."""
    known = next((other for other in catalogue.uploads if other.name == upload.name), None)
    if known is not None and known.state == "whole":
        return catalogue  # an earlier commit timed out, but did happen
    if known is None or known.state == "gone":
        raise StoreFenced(f"{upload.name} was abandoned by a later publisher")
    damaged = [snapshot for snapshot in catalogue.snapshots if snapshot.snapshot == upload.snapshot]
    after = catalogue.with_uploads(
        *(replace(_mark_gone(snapshot, upload.time_ms), finished=True) for snapshot in damaged),
        replace(upload, state="whole"),
    )
    return replace(after, rebuilt=False)


def give_up(catalogue: Catalogue, upload: Upload, now_ms: int) -> Catalogue:
    known = [other for other in catalogue.uploads if other.name == upload.name and other.state == "uploading"]
    return catalogue.with_uploads(*(_mark_gone(upload, now_ms) for upload in known))


def give_up_abandoned(catalogue: Catalogue, term: int | None, now_ms: int) -> Catalogue:
    """Aborts abandoned uploads. With `term`, the caller is the leader and has no upload in progress, so all
    are abandoned. Otherwise an upload is abandoned after ten minutes, or once a later leader has published.
    """
    dead = [
        upload
        for upload in catalogue.uploads
        if upload.state == "uploading"
        and (term is not None or upload.term < catalogue.term or now_ms - upload.time_ms > ABANDONED_MS)
    ]
    return catalogue.with_uploads(*(_mark_gone(upload, now_ms) for upload in dead))


def delete(catalogue: Catalogue, names: Sequence[str], now_ms: int) -> Catalogue:
    """Deletes snapshots by id. Raises SnapshotMissing, or BadRequest if one is pinned."""
    for snapshot in map(catalogue.snapshot, names):
        if snapshot.pinned:
            raise BadRequest(
                f"{snapshot.snapshot} is pinned ({snapshot.pinned}): run "
                f"`raftkv backup unpin {snapshot.snapshot}` first"
            )
    return catalogue.with_uploads(
        *(replace(_mark_gone(catalogue.snapshot(name), now_ms), finished=True) for name in names)
    )


def _mark_gone(upload: Upload, now_ms: int) -> Upload:
    return replace(upload, state="gone", since_ms=now_ms, swept=False)


def to_sweep(catalogue: Catalogue, now_ms: int) -> list[Upload]:
    needed = referenced_chunks(catalogue)
    return [
        upload
        for upload in catalogue.uploads
        if upload.state == "gone"
        and (
            not upload.swept
            or (not upload.finished and _grace_expired(upload, now_ms))
            or len(needed.get(upload.name, ())) < upload.lent
        )
    ]


def swept(catalogue: Catalogue, gone: Mapping[str, int], now_ms: int) -> Catalogue:
    """Records a sweep. `gone` maps each swept upload to the number of its chunks that are still shared."""
    after = []
    for upload in catalogue.uploads:
        if upload.name not in gone:
            after.append(upload)
            continue
        lent, finished = gone[upload.name], upload.finished or _grace_expired(upload, now_ms)
        if lent or not finished:
            after.append(replace(upload, swept=True, finished=finished, lent=lent))
    return replace(catalogue, uploads=tuple(after))


def _grace_expired(upload: Upload, now_ms: int) -> bool:
    return now_ms - upload.since_ms > GRACE_MS


# --- sharing chunks ----------------------------------------------------------------------------------------


def referenced_chunks(catalogue: Catalogue) -> dict[str, set[int]]:
    """Returns the numbers of the chunks that are still referenced, by the upload that sent them."""
    by_upload: dict[str, set[int]] = {}
    for upload in catalogue.uploads:
        if upload.state != "gone":
            for name, number in upload.locations():
                by_upload.setdefault(name, set()).add(number)
    return by_upload


def to_share_with(catalogue: Catalogue) -> Upload | None:
    """Returns the newest snapshot that shares no object with the latest one or with a damaged one."""
    avoided = [*catalogue.snapshots[-1:], *(snapshot for snapshot in catalogue.snapshots if snapshot.damage)]
    locations = {location for snapshot in avoided for location in snapshot.locations()}
    for snapshot in reversed(catalogue.snapshots[:-1]):
        if not snapshot.damage and locations.isdisjoint(snapshot.locations()):
            return snapshot
    return None


def shared_chunks(chunks: Sequence[Chunk], other: Upload, other_chunks: Sequence[Chunk]) -> Shared:
    """Returns the chunks that `other` also has, from at most `SHARED_UPLOADS_MAX` uploads."""
    locations = {
        (chunk.sha256, chunk.bytes): location
        for chunk, location in zip(other_chunks, other.locations(), strict=True)
    }
    runs_by_upload: dict[str, list[Run]] = {}
    for number, chunk in enumerate(chunks):
        location = locations.get((chunk.sha256, chunk.bytes))
        if location is None:
            continue
        name, position = location
        runs = runs_by_upload.setdefault(name, [])
        last = runs[-1] if runs else Run(0, 0, 0)
        if runs and (last.first + last.count, last.source + last.count) == (number, position):
            runs[-1] = replace(last, count=last.count + 1)
        else:
            runs.append(Run(number, 1, position))
    largest = sorted(
        runs_by_upload, key=lambda name: sum(run.count for run in runs_by_upload[name]), reverse=True
    )
    return {name: tuple(runs_by_upload[name]) for name in largest[:SHARED_UPLOADS_MAX]}


# --- retention ---------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Window:
    """Keeps every point in the last `seconds` of log time restorable, and removes older data."""

    seconds: float


@dataclass(frozen=True, slots=True)
class Newest:
    """Keeps this many snapshots, and the log after the oldest of them. If `age_s` is not 0, snapshots older
    than that by the wall clock are removed too, except the newest."""

    count: int
    age_s: float = 0


Retention = Window | Newest


def horizon_ms(keep: Retention, now_log_ms: int) -> int:
    """Returns the log time before which no moment has to be restorable. It is 0 if age does not decide."""
    seconds = keep.seconds if isinstance(keep, Window) else keep.age_s or now_log_ms / 1000
    return now_log_ms - round(seconds * 1000)


@dataclass(frozen=True, slots=True)
class Superseded:
    """`upload` may be removed once `successor`, which replaces it, was read back completely."""

    upload: Upload
    successor: Upload


def prunable(
    catalogue: Catalogue, keep: Retention, now_log_ms: int, now_ms: int = 0
) -> tuple[list[Superseded], int]:
    """Returns the snapshots that may be removed, and the index up to which the log may be removed. Damaged
    snapshots don't count as backups, and are removed together with older ones.
    """
    intact = catalogue.intact
    if not intact:
        return [], 0
    thinned: list[Superseded] = []
    match keep:
        case Newest():
            newest = intact[-keep.count :]
            recent = (snapshot for snapshot in newest if now_ms - snapshot.time_ms <= keep.age_s * 1000)
            base = next(recent, intact[-1]) if keep.age_s else newest[0]
        case Window():
            before = sum(snapshot.log_time_ms <= horizon_ms(keep, now_log_ms) for snapshot in intact)
            thinned = _thinned(catalogue, intact[max(before - 1, 0) :], now_log_ms)
            if not before:
                return thinned, 0
            base = intact[before - 1]
    old = [
        Superseded(snapshot, base)
        for snapshot in catalogue.snapshots
        if not snapshot.pinned
        and (snapshot.index < base.index or (snapshot.damage and snapshot.index == base.index))
    ]
    return [*old, *thinned], base.index


def _thinned(catalogue: Catalogue, intact: Sequence[Upload], now_log_ms: int) -> list[Superseded]:
    """Returns the snapshots to thin out. The first and the last of `intact` are always kept."""
    superseded: list[Superseded] = []
    before = intact[0]
    for snapshot, after in pairwise(intact[1:]):
        spacing_ms = (now_log_ms - snapshot.log_time_ms) * SPACING_SHARE
        close = after.log_time_ms - before.log_time_ms <= spacing_ms
        if close and not snapshot.pinned and _log_covers(catalogue, before.index, snapshot.index):
            superseded.append(Superseded(snapshot, before))
        else:
            before = snapshot
    return superseded


def _log_covers(catalogue: Catalogue, index: int, to: int) -> bool:
    """Whether the log has every entry after `index` up to `to`. Also true if no log is kept, because
    snapshots are then independent and may be thinned out too.
    """
    return not catalogue.log or any(
        stretch.first <= index + 1 and (stretch.last == 0 or stretch.last >= to) for stretch in catalogue.log
    )


# --- the log -----------------------------------------------------------------------------------------------


def begin_stretch(catalogue: Catalogue, first: int, ended: int) -> Catalogue:
    """Starts a stretch at `first`, initially or after a gap. Drops an earlier stretch that has no range."""
    kept = [stretch for stretch in catalogue.log if stretch.first <= ended]
    if kept and kept[-1].last == 0:
        kept[-1] = replace(kept[-1], last=ended)
    return replace(catalogue, log=(*kept, Stretch(first)))


def add_section(catalogue: Catalogue, section: Section) -> Catalogue:
    """Adds the section if it follows the others. Otherwise another process has added it already."""
    return replace(
        catalogue,
        log=tuple(
            replace(stretch, sections=(*stretch.sections, section))
            if stretch.unsectioned == section.first
            else stretch
            for stretch in catalogue.log
        ),
    )


def drop_log(catalogue: Catalogue, first: int) -> Catalogue:
    """Drops the log before `first`, which must begin a section or a stretch."""
    kept = []
    for stretch in catalogue.log:
        sections = tuple(section for section in stretch.sections if section.first >= first)
        if stretch.last and stretch.last < first:
            continue
        kept.append(replace(stretch, first=max(first, stretch.first), sections=sections))
    return replace(catalogue, log=tuple(kept))
