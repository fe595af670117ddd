"""What a store has of one cluster, and every decision about it. PURE.

A `Catalogue` is the content of the register `<cluster>.catalogue`. A decision takes a catalogue and returns
the next one. `store.change` writes it, or decides again if somebody else has changed the register.

A snapshot is published in three steps:

    1  claim      refused if a later leader publishes. Ends unfinished uploads, whose leader is gone
    2             chunks, several at once, each verified while it is read; then the manifest
    3  commit     refused if the upload was ended meanwhile. From now on the snapshot is listed

An upload is in the catalogue before its first object is written, and until its last one is removed. So no
object is ever forgotten. A write that timed out may still arrive after its upload was ended; leftovers are
removed once more after an hour.

**Shared chunks.** A chunk that an earlier snapshot has already is not sent again: the new upload names the
object of the earlier one. Only `claim` adds such names, and only those that a complete snapshot has at that
moment. So once an upload is gone, no new upload can name its objects. An object is removed when no other
upload names it.

A snapshot never shares an object with the snapshot before it. So one damaged object can't cost both, and a
restore falls back to the other one and the log. The store thus has two copies of what never changes.

**Rare snapshots.** The log after a snapshot has every later change, and costs less than another snapshot. So
large ones are rare: `is_worth_sending` decides.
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
# A snapshot shares the chunks of at most so many uploads, those with the most of them. What the others have
# is sent again. Without this bound the catalogue, which names them all, would be twice as large.
SHARED_UPLOADS_MAX: Final = 16
# A snapshot is sent once the log after the last one has grown to this share of what would be sent. Replaying
# that takes about half as long as loading the snapshot.
LOG_SHARE: Final = 1 / 2
SMALL_BYTES: Final = 16 << 20  # is always worth sending
OLD_MS: Final = 86_400_000  # or one lost range of the log could cost more than a day


class Run(msgspec.Struct, frozen=True, array_like=True):
    """`count` chunks from number `first` on are those that another upload has from number `there` on."""

    first: int
    count: int
    there: int


Place = tuple[str, int]  # a chunk's objects: the upload that sent them, and the chunk's number there
Shared = dict[str, tuple[Run, ...]]  # by the name of the upload that sent these chunks


class Upload(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """One attempt to publish a snapshot. `parts`: number of objects of each chunk that has several."""

    name: str  # its objects' names begin with it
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
    verified: bool = False  # read back, with every hash right
    damage: str = ""  # what was wrong when it was read
    pinned: str = ""  # why it must be kept
    since_ms: int = 0  # when it was given up or deleted; Unix time
    finished: bool = False  # it was whole, so none of its writes can still arrive
    swept: bool = False
    lent: int = 0  # once swept: how many of its chunks are still there, because other uploads name them

    @property
    def index(self) -> int:
        return index_and_revision(self.snapshot)[0]

    @property
    def revision(self) -> int:
        return index_and_revision(self.snapshot)[1]

    @property
    def sent_bytes(self) -> int:
        """What its own chunks take in the store."""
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

    def places(self) -> list[Place]:
        """Of each chunk."""
        found = [(self.name, number) for number in range(self.chunks)]
        for name, runs in self.shared.items():
            for run in runs:
                found[run.first : run.first + run.count] = [(name, run.there + n) for n in range(run.count)]
        return found

    def chunk_objects(self, number: int) -> list[str]:
        name, there = self.name, number
        for other, runs in self.shared.items():
            for run in runs:
                if run.first <= number < run.first + run.count:
                    name, there = other, run.there + number - run.first
        parts = self.parts.get(str(number), 1)
        return [f"{name}.{there:05d}.{part}" for part in range(parts)]

    def objects(self) -> Iterator[str]:
        """All that the snapshot needs. The manifest first: without it the other objects are useless."""
        yield self.manifest_object
        yield self.pin_object
        for number in range(self.chunks):
            yield from self.chunk_objects(number)

    def own_chunks(self) -> list[int]:
        """Numbers of the chunks that this upload sent."""
        return [number for number, (name, _) in enumerate(self.places()) if name == self.name]


class Section(msgspec.Struct, frozen=True, array_like=True):
    """A run of sealed ranges, so that a search needn't read all of them. `revision` is the one after `last`,
    or 0 if unknown. The times are the smallest and the largest. `raw_bytes` is the size before compression.
    """

    first: int
    last: int
    revision: int
    earliest_ms: int
    latest_ms: int
    raw_bytes: int = 0


class Stretch(msgspec.Struct, frozen=True, omit_defaults=True):
    """A part of the log without a gap. `last` is 0 while the log grows here."""

    first: int
    sections: tuple[Section, ...] = ()
    last: int = 0

    @property
    def unsectioned(self) -> int:
        """Where the first range begins that is in no section yet. The end of each range tells where the next
        one begins."""
        return self.sections[-1].last + 1 if self.sections else self.first


class Catalogue(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """`term` and `publisher` are those of the latest leader that published or tried to. Uploads are in order
    of their ids, stretches in order of the log."""

    cluster: str
    term: int = 0
    publisher: str = ""
    uploads: tuple[Upload, ...] = ()
    log: tuple[Stretch, ...] = ()
    written_by_format: int = 2  # 1: the end of the log was not recorded
    rebuilt: bool = False  # from the objects that are left, and nothing was published since

    @property
    def snapshots(self) -> tuple[Upload, ...]:
        """The complete uploads, oldest first."""
        return tuple(each for each in self.uploads if each.state == "whole")

    def snapshot(self, name: str) -> Upload:
        """Raises SnapshotMissing."""
        for each in self.snapshots:
            if each.snapshot == name:
                return each
        raise SnapshotMissing(f"there is no snapshot {name!r} of cluster {self.cluster}")

    def with_uploads(self, *changed: Upload) -> Catalogue:
        """Adds these uploads, or replaces those with the same names."""
        by_name = {each.name: each for each in (*self.uploads, *changed)}
        return replace(
            self, uploads=tuple(sorted(by_name.values(), key=lambda each: (each.snapshot, each.name)))
        )


def restorable_since_ms(catalogue: Catalogue) -> int:
    """Every moment since then can be restored, as far as the catalogue knows: that of the first sound
    snapshot that the log goes on from without a gap. Unix time; 0: none."""
    for each in catalogue.snapshots if catalogue.log else ():
        if each.index >= catalogue.log[-1].first - 1 and not each.damage:
            return time_of(each.snapshot)
    return 0


# --- as bytes ----------------------------------------------------------------------------------------------


def encode(document: msgspec.Struct | Shared) -> bytes:
    """JSON, a line end, and the sha256 of that JSON in hex."""
    text = msgspec.json.encode(document)
    return text + b"\n" + hashlib.sha256(text).hexdigest().encode()


def decode(data: bytes) -> Catalogue:
    """Raises SnapshotDamaged."""
    catalogue = checked(data, Catalogue)
    if not all(is_snapshot_id(each.snapshot) for each in catalogue.uploads):
        raise SnapshotDamaged("it names a snapshot that is none")
    if not all(
        0 <= run.first < run.first + run.count <= each.chunks
        for each in catalogue.uploads
        for run in each.runs
    ):
        raise SnapshotDamaged("it shares chunks that a snapshot doesn't have")
    return catalogue


def checked(data: bytes, kind: type[T]) -> T:
    """The document that `encode` was given. Raises SnapshotDamaged."""
    text, _, digest = data.partition(b"\n")
    if digest != hashlib.sha256(text).hexdigest().encode():
        raise SnapshotDamaged("it doesn't match the checksum at its end")
    try:
        return msgspec.json.decode(text, type=kind)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise SnapshotDamaged(f"it can't be read: {error}") from error


def encode_with_places(manifest: Manifest, shared: Shared) -> bytes:
    """The manifest's object: the manifest as every snapshot has it, then `encode(shared)` if it shares
    chunks."""
    return encode_manifest(manifest) + (encode(shared) if shared else b"")


def decode_with_places(data: bytes) -> tuple[Manifest, Shared]:
    """Raises SnapshotDamaged."""
    text, digest, places = (*data.split(b"\n", 2), b"", b"")[:3]
    return decode_manifest(text + b"\n" + digest + b"\n"), checked(places, Shared) if places else {}


def with_places(upload: Upload, manifest: Manifest, shared: Shared) -> Upload:
    """The upload, with all that follows from these two."""
    data = encode_with_places(manifest, shared)
    upload = replace(upload, shared=shared, manifest_sha256=hashlib.sha256(data).hexdigest())
    sent_bytes = sum(manifest.chunks[number].bytes for number in upload.own_chunks())
    return replace(upload, shared_bytes=manifest.bytes - sent_bytes)


# --- publishing a snapshot ---------------------------------------------------------------------------------


def is_worth_sending(catalogue: Catalogue, upload: Upload, log_index: int) -> bool:
    """Whether the store needs this snapshot. `log_index`: it has the log up to there."""
    before = catalogue.snapshots[-1] if catalogue.snapshots else None
    if before is None or before.damage or upload.sent_bytes <= SMALL_BYTES:
        return True
    if upload.log_time_ms - before.log_time_ms >= OLD_MS:
        return True
    stretch = catalogue.log[-1] if catalogue.log else None
    if stretch is None or stretch.first > before.index + 1 or log_index < upload.index:
        return True  # the log doesn't lead from one to the other
    log_bytes = sum(section.raw_bytes for section in stretch.sections if section.first > before.index)
    return log_bytes >= upload.sent_bytes * LOG_SHARE


def claim(catalogue: Catalogue, upload: Upload, now_ms: int) -> Catalogue:
    """Raises StoreFenced. The upload in the result shares nothing if a snapshot that it shares with was
    deleted meanwhile."""
    check_leads(catalogue, upload.term, upload.publisher)
    there = {place for each in catalogue.snapshots for place in each.places()}
    if any(place not in there for place in upload.places() if place[0] != upload.name):
        upload = replace(upload, shared={})
    others = [
        _gone(each, now_ms)
        for each in catalogue.uploads
        if each.state == "uploading" and each.name != upload.name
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
    """Raises StoreFenced."""
    known = next((each for each in catalogue.uploads if each.name == upload.name), None)
    if known is not None and known.state == "whole":
        return catalogue  # an earlier commit timed out, but did happen
    if known is None or known.state == "gone":
        raise StoreFenced(f"{upload.name} was given up by a later publisher")
    damaged = [each for each in catalogue.snapshots if each.snapshot == upload.snapshot]
    after = catalogue.with_uploads(
        *(replace(_gone(each, upload.time_ms), finished=True) for each in damaged),
        replace(upload, state="whole"),
    )
    return replace(after, rebuilt=False)


def give_up(catalogue: Catalogue, upload: Upload, now_ms: int) -> Catalogue:
    known = [each for each in catalogue.uploads if each.name == upload.name and each.state == "uploading"]
    return catalogue.with_uploads(*(_gone(each, now_ms) for each in known))


def give_up_abandoned(catalogue: Catalogue, term: int | None, now_ms: int) -> Catalogue:
    """Ends uploads that nobody continues. With `term`, the caller leads in that term and has no upload in
    progress, so all are abandoned. Without it, an upload has ten minutes, unless a later leader has
    published."""
    dead = [
        each
        for each in catalogue.uploads
        if each.state == "uploading"
        and (term is not None or each.term < catalogue.term or now_ms - each.time_ms > ABANDONED_MS)
    ]
    return catalogue.with_uploads(*(_gone(each, now_ms) for each in dead))


def delete(catalogue: Catalogue, names: Sequence[str], now_ms: int) -> Catalogue:
    """Snapshots by their ids. Raises SnapshotMissing, and BadRequest for a pinned one."""
    for each in map(catalogue.snapshot, names):
        if each.pinned:
            raise BadRequest(
                f"{each.snapshot} is pinned ({each.pinned}): run `raftkv backup unpin {each.snapshot}` first"
            )
    return catalogue.with_uploads(
        *(replace(_gone(catalogue.snapshot(name), now_ms), finished=True) for name in names)
    )


def _gone(upload: Upload, now_ms: int) -> Upload:
    return replace(upload, state="gone", since_ms=now_ms, swept=False)


def to_sweep(catalogue: Catalogue, now_ms: int) -> list[Upload]:
    needed = named_chunks(catalogue)
    return [
        each
        for each in catalogue.uploads
        if each.state == "gone"
        and (
            not each.swept
            or (not each.finished and _is_over(each, now_ms))
            or len(needed.get(each.name, ())) < each.lent
        )
    ]


def swept(catalogue: Catalogue, gone: Mapping[str, int], now_ms: int) -> Catalogue:
    """`gone`: the uploads whose objects were removed, and how many chunks of each were left to others."""
    after = []
    for each in catalogue.uploads:
        if each.name not in gone:
            after.append(each)
            continue
        lent, finished = gone[each.name], each.finished or _is_over(each, now_ms)
        if lent or not finished:
            after.append(replace(each, swept=True, finished=finished, lent=lent))
    return replace(catalogue, uploads=tuple(after))


def _is_over(upload: Upload, now_ms: int) -> bool:
    return now_ms - upload.since_ms > GRACE_MS


# --- sharing chunks ----------------------------------------------------------------------------------------


def named_chunks(catalogue: Catalogue) -> dict[str, set[int]]:
    """The chunks that must stay: by the upload that sent them, their numbers there."""
    found: dict[str, set[int]] = {}
    for each in catalogue.uploads:
        if each.state != "gone":
            for name, number in each.places():
                found.setdefault(name, set()).add(number)
    return found


def to_share_with(catalogue: Catalogue) -> Upload | None:
    """The newest snapshot that has no object in common with the newest one, nor with a damaged one."""
    avoided = [*catalogue.snapshots[-1:], *(each for each in catalogue.snapshots if each.damage)]
    places = {place for each in avoided for place in each.places()}
    return next(
        (
            each
            for each in reversed(catalogue.snapshots[:-1])
            if not each.damage and places.isdisjoint(each.places())
        ),
        None,
    )


def shared_chunks(chunks: Sequence[Chunk], other: Upload, of_other: Sequence[Chunk]) -> Shared:
    """The chunks that `other` has too, but see `SHARED_UPLOADS_MAX`."""
    places = {(each.sha256, each.bytes): place for each, place in zip(of_other, other.places(), strict=True)}
    found: dict[str, list[Run]] = {}
    for number, chunk in enumerate(chunks):
        place = places.get((chunk.sha256, chunk.bytes))
        if place is None:
            continue
        name, there = place
        runs = found.setdefault(name, [])
        last = runs[-1] if runs else Run(0, 0, 0)
        if runs and (last.first + last.count, last.there + last.count) == (number, there):
            runs[-1] = replace(last, count=last.count + 1)
        else:
            runs.append(Run(number, 1, there))
    largest = sorted(found, key=lambda name: sum(run.count for run in found[name]), reverse=True)
    return {name: tuple(found[name]) for name in largest[:SHARED_UPLOADS_MAX]}


# --- retention ---------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Window:
    """Every moment of the last `seconds` of log time can be restored. Older data is removed."""

    seconds: float


@dataclass(frozen=True, slots=True)
class Newest:
    """Keeps this many snapshots, and the log after the oldest of them. If `age_s` is not 0, snapshots older
    than that by the wall clock are removed too, except the newest."""

    count: int
    age_s: float = 0


@dataclass(frozen=True, slots=True)
class Doomed:
    """`upload` may be removed once `heir`, which replaces it, was read back completely."""

    upload: Upload
    heir: Upload


def doomed(
    catalogue: Catalogue, keep: Window | Newest, now_log_ms: int, now_ms: int = 0
) -> tuple[list[Doomed], int]:
    """The snapshots that may be removed, and the index up to which the log may be. Damaged snapshots don't
    count as backups; they are removed together with older ones."""
    good = [each for each in catalogue.snapshots if not each.damage]
    if not good:
        return [], 0
    thinned: list[Doomed] = []
    match keep:
        case Newest():
            young = (each for each in good[-keep.count :] if now_ms - each.time_ms <= keep.age_s * 1000)
            base = next(young, good[-1]) if keep.age_s else good[-keep.count :][0]
        case Window():
            horizon_ms = now_log_ms - int(keep.seconds * 1000)
            before = sum(each.log_time_ms <= horizon_ms for each in good)
            thinned = _thinned(catalogue, good[max(before - 1, 0) :], now_log_ms)
            if not before:
                return thinned, 0
            base = good[before - 1]
    old = [
        Doomed(each, base)
        for each in catalogue.snapshots
        if not each.pinned and (each.index < base.index or (each.damage and each.index == base.index))
    ]
    return [*old, *thinned], base.index


def _thinned(catalogue: Catalogue, good: Sequence[Upload], now_log_ms: int) -> list[Doomed]:
    """Keeps the first of `good` and the newest one."""
    found: list[Doomed] = []
    before = good[0]
    for each, after in pairwise(good[1:]):
        spacing_ms = (now_log_ms - each.log_time_ms) * SPACING_SHARE
        close = after.log_time_ms - before.log_time_ms <= spacing_ms
        if close and not each.pinned and _log_leads(catalogue, before.index, each.index):
            found.append(Doomed(each, before))
        else:
            before = each
    return found


def _log_leads(catalogue: Catalogue, index: int, to: int) -> bool:
    """Whether the log has every entry after `index` up to `to`. Also true if no log is kept at all: then each
    snapshot stands only for itself, and may be thinned out too."""
    return not catalogue.log or any(
        each.first <= index + 1 and (each.last == 0 or each.last >= to) for each in catalogue.log
    )


# --- the log -----------------------------------------------------------------------------------------------


def begin_stretch(catalogue: Catalogue, first: int, ended: int) -> Catalogue:
    """The log continues at `first`, after a gap or for the first time. Forgets an earlier stretch that has no
    range."""
    kept = [each for each in catalogue.log if each.first <= ended]
    if kept and kept[-1].last == 0:
        kept[-1] = replace(kept[-1], last=ended)
    return replace(catalogue, log=(*kept, Stretch(first)))


def add_section(catalogue: Catalogue, section: Section) -> Catalogue:
    """Adds the section if it follows the others. Otherwise another process has added it already."""
    return replace(
        catalogue,
        log=tuple(
            replace(each, sections=(*each.sections, section)) if each.unsectioned == section.first else each
            for each in catalogue.log
        ),
    )


def drop_log(catalogue: Catalogue, first: int) -> Catalogue:
    """The log now begins at `first`, the beginning of a section or a stretch."""
    kept = []
    for each in catalogue.log:
        sections = tuple(section for section in each.sections if section.first >= first)
        if each.last and each.last < first:
            continue
        kept.append(replace(each, first=max(first, each.first), sections=sections))
    return replace(catalogue, log=tuple(kept))
