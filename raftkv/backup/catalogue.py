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

**Damage.** Whoever finds a snapshot or a part of the log unreadable records that here. From then on it is not
offered, not shared, and replaces nothing. `repair.py` restores it from another copy, and the leader sends a
snapshot from after it (`Catalogue.damaged_index`).

**Rare snapshots.** The log after a snapshot has every later change, and costs less than another snapshot, so
large snapshots are uploaded rarely. See `is_worth_sending`.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from itertools import chain, pairwise
from typing import Final, Literal, NamedTuple, TypeVar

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
    NEVER = "never"  # This includes a snapshot that was published again in a store that had lost its pin.
    OWN = "own"
    COPIED = "copied"  # A mirror has it from the cluster's store, and it ends when it is removed there.
    REMOVED = "removed"


class Upload(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """One attempt to publish a snapshot. `parts` has the number of objects of each multi-object chunk.

    The private fields are the form in which every release stores `stage` and `pin`.
    """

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
    def bounds_ms(self) -> tuple[int, int]:
        return self.earliest_ms, self.latest_ms


class Stretch(msgspec.Struct, frozen=True, omit_defaults=True):
    """A contiguous part of the log. `last` is 0 while it is still growing."""

    first: int
    sections: tuple[Section, ...] = ()
    last: int = 0
    pruned_ms: int = 0  # the Unix time by which the entries before `first` were written, or 0 if unknown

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
    lost: tuple[Extent, ...] = ()  # the entries that are known to be unreadable or missing; sorted, disjoint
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
    def damaged_index(self) -> int:
        """The index of the latest known damage, or 0. An intact snapshot from there on is unaffected."""
        snapshots = (snapshot.index for snapshot in self.snapshots if snapshot.damage)
        return max((*snapshots, *(extent.last for extent in self.lost)), default=0)

    @property
    def losses(self) -> tuple[str, ...]:
        """Names everything that is known to be unreadable."""
        snapshots = (
            f"{'pinned ' if each.pinned else ''}snapshot {each.snapshot}"
            for each in self.snapshots
            if each.damage
        )
        return (*snapshots, *(f"log entries {first} to {last}" for first, last in self.lost))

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


def restorable_since_ms(catalogue: Catalogue) -> int:
    """Returns the Unix time since which every point can be restored, or 0. That is the time of the first
    undamaged snapshot from which the log continues without a gap.
    """
    lost_until = catalogue.lost[-1].last if catalogue.lost else 0
    for snapshot in catalogue.intact if catalogue.log else ():
        if snapshot.index >= max(catalogue.log[-1].first - 1, catalogue.values_floor, lost_until):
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
    if before is None or before.damage or catalogue.damaged_index > before.index:
        return True
    if upload.sent_bytes <= SMALL_BYTES or upload.log_time_ms - before.log_time_ms >= OLD_MS:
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
        other.with_stage(Stage.ABORTED, now_ms)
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
    for damaged in catalogue.snapshots:
        if damaged.snapshot == upload.snapshot:
            upload = upload.with_pin(damaged.pin, damaged.pinned)
            catalogue = catalogue.with_uploads(damaged.with_stage(Stage.DELETED, upload.time_ms))
    return replace(catalogue.with_uploads(replace(upload, state="whole")), rebuilt=False)


def give_up(catalogue: Catalogue, upload: Upload, now_ms: int) -> Catalogue:
    known = [other for other in catalogue.uploads if other.name == upload.name and other.state == "uploading"]
    return catalogue.with_uploads(*(upload.with_stage(Stage.ABORTED, now_ms) for upload in known))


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
    return catalogue.with_uploads(*(upload.with_stage(Stage.ABORTED, now_ms) for upload in dead))


def delete(catalogue: Catalogue, names: Sequence[str], now_ms: int) -> Catalogue:
    """Deletes snapshots by id. Raises SnapshotMissing, or BadRequest if one is pinned."""
    for snapshot in map(catalogue.snapshot, names):
        if snapshot.pinned:
            raise BadRequest(
                f"{snapshot.snapshot} is pinned ({snapshot.pinned}): run "
                f"`raftkv backup unpin {snapshot.snapshot}` first"
            )
    return catalogue.with_uploads(
        *(catalogue.snapshot(name).with_stage(Stage.DELETED, now_ms) for name in names)
    )


def to_sweep(catalogue: Catalogue, now_ms: int) -> list[Upload]:
    needed = referenced_chunks(catalogue)
    return [
        upload
        for upload in catalogue.uploads
        if upload.stage in (Stage.ABORTED, Stage.DELETED)
        or (upload.stage is Stage.AWAITING_WRITES and not _may_get_writes(upload, now_ms))
        or len(needed.get(upload.name, ())) < upload.lent
    ]


def swept(catalogue: Catalogue, gone: Mapping[str, int], now_ms: int) -> Catalogue:
    """Records a sweep. `gone` maps each swept upload to the number of its chunks that are still shared."""
    after = []
    for upload in catalogue.uploads:
        if upload.name not in gone:
            after.append(upload)
            continue
        stage = Stage.AWAITING_WRITES if _may_get_writes(upload, now_ms) else Stage.LENDING
        if gone[upload.name] or stage is Stage.AWAITING_WRITES:
            after.append(replace(upload.with_stage(stage, upload.since_ms), lent=gone[upload.name]))
    return replace(catalogue, uploads=tuple(after))


def _may_get_writes(upload: Upload, now_ms: int) -> bool:
    return upload.stage in (Stage.ABORTED, Stage.AWAITING_WRITES) and now_ms - upload.since_ms <= GRACE_MS


# --- sharing chunks ----------------------------------------------------------------------------------------


def referenced_chunks(catalogue: Catalogue) -> dict[str, set[int]]:
    """Returns the numbers of the chunks that are still referenced, by the upload that sent them."""
    by_upload: dict[str, set[int]] = {}
    for upload in catalogue.uploads:
        if upload.state != "gone":
            for name, number in upload.locations():
                by_upload.setdefault(name, set()).add(number)
    return by_upload


def with_damage(catalogue: Catalogue, upload: Upload, damage: str, chunks: set[ChunkLocation]) -> Catalogue:
    """Records the result of reading `upload` back. Its damaged `chunks` also spoil whatever shares them."""
    affected = (
        snapshot
        for snapshot in catalogue.snapshots
        if snapshot.name == upload.name or (not snapshot.damage and chunks.intersection(snapshot.locations()))
    )
    return catalogue.with_uploads(*(replace(snapshot, damage=damage) for snapshot in affected))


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
    """Keeps every point in the last `seconds` of log time restorable, and removes older data. The newest
    `count` snapshots stay in any case."""

    seconds: float
    count: int = 0

    def __str__(self) -> str:
        return f"{self.seconds:.12g}s" + (f" and {self.count} snapshots" if self.count else "")


@dataclass(frozen=True, slots=True)
class Newest:
    """Keeps this many snapshots, and the log after the oldest of them. If `age_s` is not 0, snapshots older
    than that by the wall clock are removed too, except the newest."""

    count: int
    age_s: float = 0

    def __str__(self) -> str:
        return f"{self.count} snapshots" + (f" of at most {self.age_s:.12g}s" if self.age_s else "")


Retention = Window | Newest
DEFAULT_RETENTION: Final = Window(7 * 86_400.0)


def longest(retentions: Sequence[Retention]) -> Retention:
    """Returns a retention that keeps whatever any of these keeps."""
    count = max(keep.count for keep in retentions)
    if seconds := [keep.seconds for keep in retentions if isinstance(keep, Window)]:
        return Window(max(seconds), count)
    ages_s = [keep.age_s for keep in retentions if isinstance(keep, Newest)]
    return Newest(count, max(ages_s) if all(ages_s) else 0)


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
            intact = intact[: max(len(intact) - keep.count, 0) + 1]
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
    if catalogue.has_lost(index + 1, to):
        return False
    return not catalogue.log or any(
        stretch.first <= index + 1 and (stretch.last == 0 or stretch.last >= to) for stretch in catalogue.log
    )


# --- the log -----------------------------------------------------------------------------------------------


def begin_stretch(catalogue: Catalogue, first: int, ended: int) -> Catalogue:
    """Starts a stretch at `first`, initially or after a gap. Drops an earlier stretch that has no range."""
    kept = [stretch for stretch in catalogue.log if stretch.first <= ended]
    if kept and kept[-1].last == 0:
        kept[-1] = replace(kept[-1], last=ended)
    missing = Extent(max(ended + 1, catalogue.log[0].first if catalogue.log else first), first - 1)
    catalogue = with_lost(catalogue, Extent(missing.first, 1 << 62), [missing])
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


def drop_log(catalogue: Catalogue, first: int, pruned_ms: int = 0, rest: Section | None = None) -> Catalogue:
    """Drops the log before `first`, which must not lie inside a readable range. If it lies inside a
    section, `rest` summarizes what is left of that."""
    kept = []
    for stretch in catalogue.log:
        if stretch.first >= first:
            kept.append(stretch)
        elif not stretch.last or stretch.last >= first:
            sections = (
                *([rest] if rest else []),
                *(each for each in stretch.sections if each.first >= first),
            )
            if sections and sections[0].first != first:  # Another process has just added one across `first`.
                sections = ()
            kept.append(replace(stretch, first=first, sections=sections, pruned_ms=pruned_ms))
    return with_lost(replace(catalogue, log=tuple(kept)), Extent(0, first - 1), ())


def with_lost(catalogue: Catalogue, within: Extent, lost: Sequence[Extent]) -> Catalogue:
    """Records that exactly the entries in `lost` are missing from those `within`."""
    before = (Extent(first, min(last, within.first - 1)) for first, last in catalogue.lost)
    after = (Extent(max(first, within.last + 1), last) for first, last in catalogue.lost)
    extents = (extent for extent in (*before, *lost, *after) if extent.first <= extent.last)
    return replace(catalogue, lost=tuple(extents))


def with_patch(catalogue: Catalogue, patch: Extent) -> Catalogue:
    """Records that lost entries are back. If they lie between stretches, they join their neighbours."""
    log = list(catalogue.log)
    is_inside = any(each.first <= patch.last <= (each.last or patch.last) for each in log)
    if catalogue.has_lost(*patch) and not is_inside:
        before = next((each for each in log if each.last == patch.first - 1), Stretch(patch.first))
        after = next((each for each in log if each.first == patch.last + 1), None)
        joined = replace(before, last=patch.last if after is None else after.last)
        log = [joined, *(each for each in log if each not in (before, after))]
    return with_lost(replace(catalogue, log=tuple(sorted(log, key=lambda each: each.first))), patch, ())
