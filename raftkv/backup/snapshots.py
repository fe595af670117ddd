"""Uploads, reads and removes a cluster's snapshots in a backup store.

A snapshot is copied chunk by chunk, with its original manifest, and each chunk is verified on the way. Chunks
that the store already has are not sent again. The catalogue (`catalogue.py`) records where every object is
and whether it is still needed, so nothing depends on a listing.

A store can lose an object at any time, so whatever a decision relies on is read back just before: the chunks
that a new snapshot shares, and the snapshot that replaces deleted ones. A damaged one stays listed.
"""

from __future__ import annotations

import contextlib
import hashlib
import secrets
from collections.abc import Callable, Container, Iterator, Sequence
from dataclasses import dataclass
from functools import partial

from msgspec.structs import replace

from raftkv.backup import publishing, retention
from raftkv.backup.bucket import Bucket
from raftkv.backup.catalogue import (
    OBJECT_BYTES_MAX,
    Catalogue,
    Pin,
    Shared,
    Upload,
    decode_with_locations,
    encode_with_locations,
    parts_of,
    with_damage,
    with_locations,
)
from raftkv.backup.failures import is_full, unless_full
from raftkv.backup.log_pruning import expired_ranges, prune_log
from raftkv.backup.restorable import Restorable, raise_floor
from raftkv.backup.retention import Retention
from raftkv.backup.store import BackupStore
from raftkv.backup.wrappers import ObjectErrors
from raftkv.errors import SnapshotDamaged, SnapshotMissing, StoreFenced, StoreUnavailable
from raftkv.kv.image import Section
from raftkv.kv.objects import ObjectTable
from raftkv.model import Membership
from raftkv.snapshot import codec
from raftkv.snapshot.codec import Chunk, Manifest
from raftkv.snapshot.loader import read_section
from raftkv.snapshot.store import Reader, damaged


@dataclass(frozen=True, slots=True)
class Listed:
    """`damage` says why the snapshot is unreadable, or is "". If the manifest itself is unreadable,
    `manifest` has only the fields that the catalogue records.
    """

    manifest: Manifest
    damage: str = ""


@dataclass(frozen=True, slots=True)
class Pruned:
    """The ids of the removed snapshots, and the names of the removed unfinished uploads. Retention needs no
    log entry up to `log_index`."""

    snapshots: tuple[str, ...]
    unfinished: tuple[str, ...]
    log_index: int = 0


class PublishedSnapshots:
    """A `Reader` of one cluster's snapshots. Its methods block, and several threads may call them at once."""

    advice = "Restore without it: the previous snapshot and the log after it lead to the same state."

    def __init__(self, store: BackupStore, cluster: str) -> None:
        self._store = store
        self._bucket = store.bucket
        self.cluster = cluster
        self._known: dict[str, Upload] = {}  # by snapshot id, once the manifest was read

    @property
    def url(self) -> str:
        return self._store.url

    def location(self, name: str) -> str:
        """Describes where an object or a snapshot's file is stored, for error messages."""
        upload = self._known.get(codec.snapshot_of_file(name) or "")
        if upload is not None:
            number = codec.number_of_chunk(name)
            name = upload.manifest_object if number is None else upload.chunk_objects(number)[0]
        return f"{name} in {self.url}"

    def publish(
        self,
        source: Reader,
        snapshot: str,
        *,
        term: int,
        publisher: str,
        sent_log_ms: int = 0,
        should_continue: Callable[[], bool] = lambda: True,
    ) -> Upload:
        """Copies a snapshot from `source`, unless the store already has it.

        `term` is the publisher's term as leader. `should_continue` is polled between chunks, and False aborts
        the copy with StoreFenced. Also raises StoreUnavailable, SnapshotMissing or SnapshotDamaged. After an
        error the snapshot is not listed, unless the commit timed out.
        """
        manifest = source.manifest(snapshot)
        for existing in self.catalogue().intact:
            if existing.snapshot == snapshot and not self.verify(snapshot):
                return existing
        upload = replace(self._upload(manifest, term, publisher), sent_log_ms=sent_log_ms)
        try:
            upload = self._claim(manifest, upload, should_continue)
            self._bucket.write(_objects(source, manifest, upload, should_continue))
            self._create(upload.manifest_object, encode_with_locations(manifest, upload.shared))
            whole = self._change(lambda known: publishing.commit(known, upload)).snapshot(snapshot)
        except (StoreFenced, SnapshotDamaged, SnapshotMissing, StoreUnavailable) as error:
            self._clean_up(upload, may_be_committed=not is_full(error))
            raise
        if whole.pinned:  # It replaces a damaged upload of the same snapshot.
            self._bucket.write([(whole.pin_object, whole.pinned.encode())])
        return whole

    def is_worth_sending(self, manifest: Manifest, log_index: int) -> bool:
        """Whether the store needs this snapshot, given that it has the log up to `log_index`."""
        _, shared = self._to_share(manifest)
        upload = with_locations(self._upload(manifest, manifest.term, ""), manifest, shared)
        return publishing.is_worth_sending(self.catalogue(), upload, log_index)

    def copy(
        self,
        source: Reader,
        snapshot: str,
        should_continue: Callable[[], bool] = lambda: True,
        sent_log_ms: int = 0,
    ) -> Upload:
        """Publishes a snapshot from another store, without being the leader. It uses the last publisher's
        term if that is later than the snapshot's. This may abort an upload by the leader, which retries it.
        """
        self._store.identify(self.cluster, None)
        term = max(source.manifest(snapshot).term, self.catalogue().term)
        return self.publish(
            source,
            snapshot,
            term=term,
            publisher="copy",
            sent_log_ms=sent_log_ms,
            should_continue=should_continue,
        )

    def _claim(self, manifest: Manifest, upload: Upload, should_continue: Callable[[], bool]) -> Upload:
        """Registers the upload in the catalogue, and returns it with the chunks that it shares."""
        sharing = self._store.allows_sharing(manifest.membership.level)
        other, shared = self._to_share(manifest) if sharing else (None, {})
        requested = replace(upload, shared=shared)
        numbers = (number for run in requested.runs for number in range(run.first, run.first + run.count))
        if other is not None and not all(
            should_continue() and self.sound_chunk(requested, number, manifest.chunks[number])
            for number in numbers
        ):
            self.confirm(self.catalogue(), other, should_continue)
            requested = upload
        after = self._change(lambda known: publishing.claim(known, requested, self._store.now_ms()))
        shared = next(other.shared for other in after.uploads if other.name == upload.name)
        if other is not None and shared:
            self._bucket.read(other.manifest_object)  # see `_discard` for the reason
        return with_locations(upload, manifest, shared)

    def _to_share(self, manifest: Manifest) -> tuple[Upload | None, Shared]:
        """Returns an earlier snapshot to share with, and the chunks that the two have in common."""
        other = publishing.to_share_with(self.catalogue())
        if other is None:
            return None, {}
        try:
            return other, publishing.shared_chunks(
                manifest.chunks, other, self._manifest(other, ObjectErrors(self._bucket)).chunks
            )
        except SnapshotDamaged:
            self.verify(other.snapshot)  # records the damage, so that the next upload picks another
            return None, {}

    def _upload(self, manifest: Manifest, term: int, publisher: str) -> Upload:
        return Upload(
            name=f"{self.cluster}.{manifest.id}.{secrets.token_hex(4)}",
            snapshot=manifest.id,
            term=term,
            publisher=publisher,
            time_ms=self._store.now_ms(),
            log_time_ms=manifest.log_time_ms,
            chunks=len(manifest.chunks),
            manifest_sha256="",
            bytes=manifest.bytes,
            parts=parts_of(manifest),
        )

    def _create(self, name: str, data: bytes) -> None:
        try:
            self._bucket.create(name, data)
        except FileExistsError as error:
            # Only this upload uses the name, so an earlier attempt of this write has succeeded.
            if self._bucket.read(name) != data:
                raise SnapshotDamaged(f"{self.location(name)} is not what was written") from error

    def _clean_up(self, upload: Upload, *, may_be_committed: bool) -> None:
        """Removes as much of a failed upload as possible; a later prune does the rest. A commit that timed
        out may still arrive, so in that case the catalogue is updated before any object is removed.
        """
        change = self._change if may_be_committed else self._discard
        with contextlib.suppress(StoreUnavailable, StoreFenced, SnapshotDamaged):
            change(lambda known: publishing.give_up(known, upload, self._store.now_ms()))
            self._sweep([other for other in self.catalogue().uploads if other.name == upload.name])

    def delete(self, snapshot: str) -> None:
        """Raises SnapshotMissing or StoreUnavailable, or BadRequest if the snapshot is pinned."""
        self._remove([self.catalogue().snapshot(snapshot)])

    def pin(self, snapshot: str, reason: str, pin: Pin = Pin.OWN) -> None:
        """Pins the snapshot, or unpins it if `reason` is "". The pin is also stored as an object, so that it
        survives the loss of the catalogue. Raises SnapshotMissing or StoreUnavailable.
        """
        upload = self.catalogue().snapshot(snapshot)
        if reason:
            self._bucket.write([(upload.pin_object, reason.encode())])
        self._change(
            lambda known: known.with_uploads(
                known.snapshot(snapshot).with_pin(pin if reason else Pin.REMOVED, reason)
            )
        )
        if not reason:
            self._bucket.remove([upload.pin_object])

    def prune(
        self,
        keep: Retention | None = None,
        *,
        term: int | None = None,
        now_log_ms: int = 0,
        spared: Container[str] = (),
        step: Callable[[], object] = lambda: None,
    ) -> Pruned:
        """Removes everything that `keep` doesn't need: snapshots, the log before them, and unfinished
        uploads. With `term`, the caller is the leader of that term and has no upload in progress. The
        snapshots with the ids in `spared` stay. `step` is as for `confirm`."""
        if term is not None:
            publishing.check_leads(self.catalogue(), term, "this node")
        unfinished: list[str] = []
        with unless_full():  # deleting snapshots makes room, and the next prune finishes this
            unfinished = self._remove_unfinished(term)
        removed: list[Upload] = []
        log_index = 0
        if keep is not None:
            removed, log_index = self._prunable(keep, now_log_ms, spared, step)
            with unless_full():  # Only both removals together may make room to record either.
                self._remove(removed)
            prune_log(self._store, self.cluster, log_index)
            self._remove([upload for upload in self.catalogue().snapshots if upload in removed])
        return Pruned(tuple(snapshot.snapshot for snapshot in removed), tuple(unfinished), log_index)

    def release_values(self, index: int) -> Restorable:
        """Gives up the moments before `index`, except for snapshots, and returns what remains. A full store
        can't record that, but it still applies, because deleting values makes room."""
        with unless_full():
            self._change(lambda known: raise_floor(known, index))
        return Restorable.of(raise_floor(self.catalogue(), index))

    def _remove_unfinished(self, term: int | None) -> list[str]:
        now_ms = self._store.now_ms()
        self._discard(lambda known: publishing.give_up_abandoned(known, term, now_ms))
        unfinished = [upload.name for upload in self.catalogue().uploads if upload.state == "gone"]
        self._sweep(publishing.to_sweep(self.catalogue(), now_ms))
        return unfinished

    def _prunable(
        self, keep: Retention, now_log_ms: int, spared: Container[str], step: Callable[[], object]
    ) -> tuple[list[Upload], int]:
        """Returns what to remove, after reading back every snapshot that replaces others or the log."""
        catalogue = self.catalogue()
        now_log_ms = max([now_log_ms, *(snapshot.log_time_ms for snapshot in catalogue.snapshots)])
        confirmed: set[str] = set()
        while True:
            prunable, log_index = retention.prunable(catalogue, keep, now_log_ms, self._store.now_ms())
            prunable = [each for each in prunable if each.upload.snapshot not in spared]
            successors = [each.successor for each in prunable]
            if any(expired_ranges(self._store, self.cluster, log_index)):
                successors += [each for each in catalogue.intact if each.index == log_index]
            successor = next((each for each in successors if each.name not in confirmed), None)
            if successor is None:
                return [each.upload for each in prunable], log_index
            catalogue = self.confirm(catalogue, successor, step)
            confirmed.add(successor.name)

    def verify(self, snapshot: str) -> str:
        """Like `confirm`. Returns what is wrong with the snapshot, or "". Raises SnapshotMissing."""
        catalogue = self.catalogue()
        return self.confirm(catalogue, catalogue.snapshot(snapshot)).snapshot(snapshot).damage

    def confirm(
        self, catalogue: Catalogue, upload: Upload, step: Callable[[], object] = lambda: None
    ) -> Catalogue:
        """Reads a snapshot back, records the result, and returns `catalogue` with it. `step` is called before
        each read."""
        damage, bad = "", set()
        try:
            locations = upload.locations()
            for number, chunk in enumerate(self._manifest(upload, ObjectErrors(self._bucket)).chunks):
                step()
                if self.sound_chunk(upload, number, chunk) is None:
                    bad.add(locations[number])
                    damage = damage or str(damaged(self, chunk.name, f"chunk {number} is gone or altered"))
        except SnapshotDamaged as error:
            damage = str(error)
        record = partial(with_damage, upload=upload, damage=damage, chunks=bad)
        self._store.record_finding(self.cluster, upload.name, record)
        return record(catalogue)

    def sound_chunk(self, upload: Upload, number: int, chunk: Chunk) -> bytes | None:
        """Returns a chunk of the upload as it is stored, or None unless it can be read and equals `chunk`."""
        with contextlib.suppress(SnapshotMissing, SnapshotDamaged):
            data = b"".join(map(ObjectErrors(self._bucket).read, upload.chunk_objects(number)))
            codec.check_chunk(chunk, data)
            return data
        return None

    def _remove(self, gone: Sequence[Upload]) -> None:
        names = [upload.snapshot for upload in gone]
        if names:
            self._discard(lambda known: publishing.delete(known, names, self._store.now_ms()))
            self._sweep([upload for upload in self.catalogue().uploads if upload.snapshot in names])

    def _discard(self, decide: Callable[[Catalogue], Catalogue]) -> Catalogue:
        """Stores a decision that marks uploads as gone.

        A full store has no room to record it, so the objects are deleted first. Another process may be about
        to share them. This method therefore deletes the manifests, and then checks which chunks are shared.
        `_claim` does the opposite: it records the shared chunks, and then checks that the manifest exists. So
        at least one of the two notices the other.
        """
        with unless_full():
            return self._change(decide)
        decided = decide(self.catalogue())  # type: ignore[unreachable]  # `unless_full` swallows the error
        gone = [upload for upload in decided.uploads if upload.state == "gone"]
        self._bucket.remove([upload.manifest_object for upload in gone])
        self._remove_objects(decide(self.catalogue()), gone)
        return self._change(decide)

    def _sweep(self, uploads: Sequence[Upload]) -> None:
        gone = [upload for upload in uploads if upload.state == "gone"]
        if gone:
            lent = self._remove_objects(self.catalogue(), gone)
            self._change(lambda known: publishing.swept(known, lent, self._store.now_ms()))

    def _remove_objects(self, catalogue: Catalogue, gone: Sequence[Upload]) -> dict[str, int]:
        """Returns how many chunks of each upload stay, because others in `catalogue` share them."""
        needed = publishing.referenced_chunks(catalogue)
        lent = {}
        for upload in gone:
            kept = needed.get(upload.name, set())
            self._bucket.remove([upload.manifest_object, upload.pin_object])
            self._bucket.remove(
                name
                for number in upload.own_chunks()
                if number not in kept
                for name in upload.chunk_objects(number)
            )
            lent[upload.name] = len(kept)
        return lent

    def catalogue(self) -> Catalogue:
        return self._store.catalogue(self.cluster)

    def list(self) -> list[Listed]:
        """Lists the snapshots, oldest first."""
        listed = []
        for upload in self.catalogue().snapshots:
            try:
                listed.append(Listed(self._manifest(upload), upload.damage))
            except SnapshotDamaged as error:
                listed.append(Listed(_partial_manifest(upload, self.cluster), str(error)))
        return listed

    def manifest(self, snapshot: str) -> Manifest:
        return self._manifest(self._upload_of(snapshot))

    def object_table(self, snapshot: str) -> ObjectTable:
        """Reads only the table of the objects that hold values. Raises like `manifest`."""
        objects = ObjectTable([])
        for page in read_section(self, self.manifest(snapshot), Section.OBJECTS):
            objects.table.extend(page.keys, page.records)
        return objects

    def _manifest(self, upload: Upload, bucket: Bucket | None = None) -> Manifest:
        name = upload.manifest_object
        try:
            data = (bucket or self._bucket).read(name)
        except SnapshotMissing as error:
            raise damaged(self, name, "it is gone") from error
        except SnapshotDamaged as error:
            raise damaged(self, name, error) from error
        if hashlib.sha256(data).hexdigest() != upload.manifest_sha256:
            raise damaged(self, name, "it is not the manifest that the catalogue knows")
        try:
            manifest, _ = decode_with_locations(data)
        except SnapshotDamaged as error:
            raise damaged(self, name, error) from error
        if manifest.id != upload.snapshot or len(manifest.chunks) != upload.chunks:
            raise damaged(self, name, f"it is the manifest of {manifest.id}")
        self._known[manifest.id] = upload
        return manifest

    def read_chunk(self, snapshot: str, number: int, offset: int = 0, size: int | None = None) -> bytes:
        upload = self._known.get(snapshot) or self._upload_of(snapshot)
        if not 0 <= number < upload.chunks:
            raise SnapshotMissing(f"snapshot {snapshot} has no chunk {number}")
        names = upload.chunk_objects(number)
        if len(names) == 1:
            return self._bucket.read(names[0], offset, size)
        data = b"".join(self._bucket.read(name) for name in names)
        return data[offset : None if size is None else offset + size]

    def _upload_of(self, snapshot: str) -> Upload:
        try:
            return self.catalogue().snapshot(snapshot)
        except SnapshotMissing as error:
            raise SnapshotMissing(f"{error} in {self.url}") from error

    def _change(self, decide: Callable[[Catalogue], Catalogue]) -> Catalogue:
        after = self._store.change(self.cluster, decide)
        listed = {snapshot.name for snapshot in after.snapshots}
        self._known = {snapshot: upload for snapshot, upload in self._known.items() if upload.name in listed}
        return after


def _partial_manifest(upload: Upload, cluster: str) -> Manifest:
    """Builds a partial manifest from the catalogue, for a snapshot whose manifest is unreadable."""
    return Manifest(
        id=upload.snapshot,
        cluster=cluster,
        index=upload.index,
        term=codec.term_of(upload.snapshot),
        revision=upload.revision,
        time_ms=upload.time_ms,
        log_time_ms=upload.log_time_ms,
        sequence=0,
        membership=Membership(cluster, (), ()),
        keys=0,
        data_bytes=0,
        idempotency_records=0,
        bytes=upload.bytes,
        raw_bytes=0,
        sha256="",
        chunks=(),
    )


def _objects(
    source: Reader, manifest: Manifest, upload: Upload, should_continue: Callable[[], bool]
) -> Iterator[tuple[str, bytes]]:
    """Yields the objects of the unshared chunks. Raises SnapshotDamaged before the last part of a chunk that
    does not match the manifest, so that local corruption never reaches the backup.
    """
    for number in upload.own_chunks():
        chunk, names = manifest.chunks[number], upload.chunk_objects(number)
        digest, size = hashlib.sha256(), 0
        for part, name in enumerate(names):
            if not should_continue():
                raise StoreFenced(f"publishing {manifest.id} was interrupted")
            try:
                data = source.read_chunk(manifest.id, number, part * OBJECT_BYTES_MAX, OBJECT_BYTES_MAX)
            except OSError as error:  # an error of the local disk, not of the store
                raise damaged(source, chunk.name, f"it can't be read: {error.strerror}") from error
            digest.update(data)
            size += len(data)
            if part == len(names) - 1 and (size, digest.hexdigest()) != (chunk.bytes, chunk.sha256):
                raise damaged(source, chunk.name, "it doesn't match its manifest")
            yield name, data
