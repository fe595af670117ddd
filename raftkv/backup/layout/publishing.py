"""Decides how snapshots enter and leave the catalogue, and which chunks they share. No I/O.

A snapshot is published in three steps:

    1  claim      rejected if a later leader has published; aborts all other unfinished uploads
    2  upload     the chunks, concurrently, each verified as it is read; then the manifest
    3  commit     rejected if the upload was aborted meanwhile; from now on the snapshot is listed

An upload is in the catalogue from before its first object is written until its last one is removed, so no
object leaks. Its state there is "uploading", "whole" (complete) or "gone" (aborted or deleted). A write that
timed out may arrive after its upload was aborted, so the cleanup is repeated after an hour.

**Shared chunks.** A new upload references chunks that an earlier snapshot has, instead of sending them again.
Only `claim` adds such references, and only to chunks of a complete snapshot, so a deleted upload gains no new
ones. A sweep removes an object when no upload references it.

A snapshot never shares an object with its immediate predecessor. One damaged object therefore can't destroy
both, and a restore falls back to the other one and the log. The store thus has two copies of unchanged data.

**Rare snapshots.** The log after a snapshot has every later change, and costs less than another snapshot, so
large snapshots are uploaded rarely. See `is_worth_sending`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from raftkv.backup.layout.catalogue import Catalogue
from raftkv.backup.layout.uploads import Shared, SharedRun, Stage, Upload
from raftkv.errors import BadRequest, StoreFenced
from raftkv.storage.snapshot.codec import Chunk

GRACE_MS: Final = 3_600_000  # a write that timed out arrives within this time, or never
ABANDONED_MS: Final = 600_000  # an upload by an unknown publisher counts as abandoned after this
# A snapshot shares chunks with at most this many uploads, those that have the most in common with it. Other
# chunks are sent again. Without this bound, the catalogue would be twice as large.
SHARED_UPLOADS_MAX: Final = 16
# A snapshot is sent once the log after the last one has grown to this share of what would be sent. Replaying
# that takes about half as long as loading the snapshot.
LOG_SHARE: Final = 1 / 2
SMALL_BYTES: Final = 16 << 20  # a snapshot this small is always worth sending
OLD_MS: Final = 86_400_000  # send one daily, so that a lost log range costs at most a day


def is_worth_sending(catalogue: Catalogue, upload: Upload, log_index: int) -> bool:
    """Whether the store needs this snapshot, given that it has the log up to `log_index`."""
    before = catalogue.snapshots[-1] if catalogue.snapshots else None
    if before is None or before.damage or catalogue.damaged_index > before.index:
        return True
    if upload.sent_bytes <= SMALL_BYTES or upload.log_time_ms - before.log_time_ms >= OLD_MS:
        return True
    chain = catalogue.log[-1] if catalogue.log else None
    if chain is None or chain.first > before.index + 1 or log_index < upload.index:
        return True  # the log does not connect the two snapshots
    log_bytes = sum(section.raw_bytes for section in chain.sections if section.first > before.index)
    return log_bytes >= upload.sent_bytes * LOG_SHARE


def claim(catalogue: Catalogue, upload: Upload, now_ms: int) -> Catalogue:
    """Registers the upload, and aborts all other unfinished ones. If a chunk that it wants to share was
    deleted meanwhile, it shares nothing. Raises StoreFenced.
    """
    check_leads(catalogue, upload.term, upload.publisher)
    stored = {location for snapshot in catalogue.snapshots for location in snapshot.locations()}
    if any(location not in stored for location in upload.locations() if location.upload != upload.name):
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
    """Marks the upload as complete. Raises StoreFenced.

    A snapshot that is listed already is uploaded again if it is damaged. The new upload then replaces the old
    one, and stays pinned if that was.
    """
    known = next((other for other in catalogue.uploads if other.name == upload.name), None)
    if known is not None and known.state == "whole":
        return catalogue  # an earlier commit timed out, but did happen
    if known is None or known.state == "gone":
        raise StoreFenced(f"{upload.name} was abandoned by a later leader")
    for damaged in catalogue.snapshots:
        if damaged.snapshot == upload.snapshot:
            upload = upload.with_pin(damaged.pin, damaged.pinned)
            catalogue = catalogue.with_uploads(damaged.with_stage(Stage.DELETED, upload.time_ms))
    return replace(catalogue.with_uploads(replace(upload, state="whole")), rebuilt=False)


def abort(catalogue: Catalogue, upload: Upload, now_ms: int) -> Catalogue:
    """Aborts the upload, unless its commit has arrived after all."""
    known = [other for other in catalogue.uploads if other.name == upload.name and other.state == "uploading"]
    return catalogue.with_uploads(*(upload.with_stage(Stage.ABORTED, now_ms) for upload in known))


def abort_abandoned(catalogue: Catalogue, term: int | None, now_ms: int) -> Catalogue:
    """Aborts abandoned uploads. With `term`, the caller is the leader and has no upload in progress, so all
    are abandoned. Otherwise an upload is abandoned after ten minutes, or once a later leader has published.
    """

    def is_abandoned(upload: Upload) -> bool:
        return term is not None or upload.term < catalogue.term or now_ms - upload.time_ms > ABANDONED_MS

    abandoned = [each for each in catalogue.uploads if each.state == "uploading" and is_abandoned(each)]
    return catalogue.with_uploads(*(upload.with_stage(Stage.ABORTED, now_ms) for upload in abandoned))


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


def with_gone(catalogue: Catalogue, gone: Sequence[Upload]) -> Catalogue:
    """Records that the objects of these uploads were removed, unless the catalogue knows that by now."""
    listed = {upload.name for upload in catalogue.uploads if upload.state != "gone"}
    return catalogue.with_uploads(*(upload for upload in gone if upload.name in listed))


def to_sweep(catalogue: Catalogue, now_ms: int) -> list[Upload]:
    """Returns the uploads that have objects to remove: those that were never swept, those that were aborted
    more than `GRACE_MS` ago, and those with fewer referenced chunks than their last sweep left (`lent`).
    """
    needed = referenced_chunks(catalogue)
    return [
        upload
        for upload in catalogue.uploads
        if upload.stage in (Stage.ABORTED, Stage.DELETED)
        or (upload.stage is Stage.AWAITING_WRITES and not _may_get_writes(upload, now_ms))
        or len(needed.get(upload.name, ())) < upload.lent
    ]


def swept(catalogue: Catalogue, gone: Mapping[str, int], now_ms: int) -> Catalogue:
    """Records a sweep. `gone` maps each swept upload to the number of its chunks that are still shared. An
    upload is forgotten once it has none, and no late write can arrive."""
    after = []
    for upload in catalogue.uploads:
        if upload.name not in gone:
            after.append(upload)
            continue
        stage = Stage.AWAITING_WRITES if _may_get_writes(upload, now_ms) else Stage.ONLY_SHARED_LEFT
        if gone[upload.name] or stage is Stage.AWAITING_WRITES:
            after.append(replace(upload.with_stage(stage, upload.since_ms), lent=gone[upload.name]))
    return replace(catalogue, uploads=tuple(after))


def _may_get_writes(upload: Upload, now_ms: int) -> bool:
    return upload.stage in (Stage.ABORTED, Stage.AWAITING_WRITES) and now_ms - upload.since_ms <= GRACE_MS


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
    runs_by_upload: dict[str, list[SharedRun]] = {}
    for number, chunk in enumerate(chunks):
        location = locations.get((chunk.sha256, chunk.bytes))
        if location is None:
            continue
        runs = runs_by_upload.setdefault(location.upload, [])
        if runs and _continues(runs[-1], number, location.number):
            runs[-1] = replace(runs[-1], count=runs[-1].count + 1)
        else:
            runs.append(SharedRun(first=number, count=1, source=location.number))
    largest = sorted(
        runs_by_upload, key=lambda name: sum(run.count for run in runs_by_upload[name]), reverse=True
    )
    return {name: tuple(runs_by_upload[name]) for name in largest[:SHARED_UPLOADS_MAX]}


def _continues(run: SharedRun, number: int, source: int) -> bool:
    """Whether a chunk follows the run, both in the new snapshot and in the upload that stores it."""
    return number == run.first + run.count and source == run.source + run.count
