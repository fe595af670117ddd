"""Uploads and pins a cluster's snapshots in a backup store, in the steps that `publishing.py` describes.

A snapshot is copied chunk by chunk, with its original manifest, and each chunk is verified on the way. Chunks
that the store already has are not sent again. The catalogue (`catalogue.py`) records where every object is
and whether it is still needed, so nothing depends on a listing.

A store can lose an object at any time, so the chunks that a new snapshot shares are read back just before.
If one is damaged, that is recorded, and the new snapshot sends all of its chunks itself.
"""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Iterator
from typing import NamedTuple

from msgspec.structs import replace

from raftkv.backup import publishing
from raftkv.backup.bucket import Step
from raftkv.backup.catalogue import Catalogue
from raftkv.backup.snapshot_reader import SnapshotReader
from raftkv.backup.store import BackupStore, Decision
from raftkv.backup.sweeper import Sweeper
from raftkv.backup.uploads import (
    OBJECT_BYTES_MAX,
    Pin,
    Shared,
    Upload,
    encode_with_locations,
    parts_of,
    with_locations,
)
from raftkv.backup.wrappers import ObjectErrors
from raftkv.errors import SnapshotDamaged, SnapshotMissing, StoreFenced, StoreUnavailable
from raftkv.snapshot.codec import Manifest
from raftkv.snapshot.store import Reader, damaged


class _Overlap(NamedTuple):
    """The chunks that a new snapshot has in common with an earlier one."""

    earlier: Upload
    shared: Shared


class PublishedSnapshots(SnapshotReader):
    """Adds and removes snapshots. Its methods block. Several threads and processes may call them at once."""

    def __init__(self, store: BackupStore, cluster: str) -> None:
        super().__init__(store, cluster)
        self.sweeper = Sweeper(store, cluster, self.change)

    def change(self, decide: Decision) -> Catalogue:
        """Changes the catalogue like `BackupStore.change`, and stops serving the snapshots that are gone."""
        after = self.store.change(self.cluster, decide)
        self._forget_unlisted(after)
        return after

    def publish(
        self,
        source: Reader,
        snapshot: str,
        *,
        term: int,
        publisher: str,
        sent_log_ms: int = 0,
        step: Step = lambda: None,
    ) -> Upload:
        """Copies a snapshot from `source`, unless the store already has it.

        `term` is the publisher's term as leader. Raises StoreFenced, StoreUnavailable, SnapshotMissing or
        SnapshotDamaged. After an error the snapshot is not listed, unless the commit timed out.
        """
        manifest = source.manifest(snapshot)
        for existing in self.catalogue().intact:
            if existing.snapshot == snapshot:
                damage = self.verify(snapshot)
                if not damage:
                    return existing
        upload = replace(self._new_upload(manifest, term, publisher), sent_log_ms=sent_log_ms)
        try:
            upload = self._claim(manifest, upload, step)
            self._bucket.write(_objects(source, manifest, upload, step))
            self._create(upload.manifest_object, encode_with_locations(manifest, upload.shared))
            whole = self.change(lambda known: publishing.commit(known, upload)).snapshot(snapshot)
        except (StoreFenced, SnapshotDamaged, SnapshotMissing, StoreUnavailable) as error:
            self.sweeper.abort(upload, error)
            raise
        if whole.pinned:  # It replaces a damaged upload of the same snapshot.
            self._bucket.write([(whole.pin_object, whole.pinned.encode())])
        return whole

    def is_worth_sending(self, manifest: Manifest, log_index: int) -> bool:
        """Whether the store needs this snapshot, given that it has the log up to `log_index`."""
        overlap = self._find_overlap(manifest)
        shared = {} if overlap is None else overlap.shared
        upload = with_locations(self._new_upload(manifest, manifest.term, publisher=""), manifest, shared)
        return publishing.is_worth_sending(self.catalogue(), upload, log_index)

    def copy(
        self,
        source: Reader,
        snapshot: str,
        step: Step = lambda: None,
        sent_log_ms: int = 0,
    ) -> Upload:
        """Publishes a snapshot from another store, without being the leader. It uses the last publisher's
        term if that is later than the snapshot's. This may abort an upload by the leader, which retries it.
        """
        self.store.identify(self.cluster, recorded=None)  # This creates the store if there is none.
        term = max(source.manifest(snapshot).term, self.catalogue().term)
        return self.publish(
            source,
            snapshot,
            term=term,
            publisher="copy",
            sent_log_ms=sent_log_ms,
            step=step,
        )

    def _claim(self, manifest: Manifest, upload: Upload, step: Step) -> Upload:
        """Registers the upload in the catalogue, and returns it with the chunks that it shares."""
        may_share = self.store.prepare_sharing(manifest.membership.level)
        overlap = self._find_overlap(manifest) if may_share else None
        requested = upload if overlap is None else replace(upload, shared=overlap.shared)
        if overlap is not None and not self._can_read_shared(requested, manifest, step):
            self.confirm(self.catalogue(), overlap.earlier, step)  # records the damage
            requested = upload
        after = self.change(lambda known: publishing.claim(known, requested, self.store.now_ms()))
        shared = next(claimed.shared for claimed in after.uploads if claimed.name == upload.name)
        if overlap is not None and shared:
            self._check_not_being_swept(overlap.earlier)
        return with_locations(upload, manifest, shared)

    def _check_not_being_swept(self, earlier: Upload) -> None:
        """Raises SnapshotMissing if a `Sweeper` has begun to delete the snapshot. In a full store it does so
        before the catalogue says it, beginning with the manifest."""
        self._bucket.read(earlier.manifest_object)

    def _can_read_shared(self, upload: Upload, manifest: Manifest, step: Step) -> bool:
        for run in upload.runs:
            for number in run.numbers:
                step()
                if not self.sound_chunk(upload, number, manifest.chunks[number]):
                    return False
        return True

    def _find_overlap(self, manifest: Manifest) -> _Overlap | None:
        """Returns None if there is no snapshot to share with, or if that turns out to be damaged."""
        earlier = publishing.to_share_with(self.catalogue())
        if earlier is None:
            return None
        try:
            earlier_chunks = self._manifest(earlier, ObjectErrors(self._bucket)).chunks
        except SnapshotDamaged:
            self.verify(earlier.snapshot)  # records the damage, so that the next upload picks another
            return None
        return _Overlap(earlier, publishing.shared_chunks(manifest.chunks, earlier, earlier_chunks))

    def _new_upload(self, manifest: Manifest, term: int, publisher: str) -> Upload:
        """Each attempt has a random name, so that a late write of an earlier one can't touch its objects."""
        return Upload(
            name=f"{self.cluster}.{manifest.id}.{secrets.token_hex(4)}",
            snapshot=manifest.id,
            term=term,
            publisher=publisher,
            time_ms=self.store.now_ms(),
            log_time_ms=manifest.log_time_ms,
            chunks=len(manifest.chunks),
            manifest_sha256="",  # known once the claim has decided which chunks are shared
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

    def delete(self, snapshot: str) -> None:
        """Raises SnapshotMissing or StoreUnavailable, or BadRequest if the snapshot is pinned."""
        self.sweeper.delete([self.catalogue().snapshot(snapshot)])

    def pin(self, snapshot: str, reason: str, pin: Pin = Pin.OWN) -> None:
        """Keeps the snapshot whatever its age. The pin is also stored as an object, so that it survives the
        loss of the catalogue. Raises SnapshotMissing or StoreUnavailable.
        """
        assert reason
        self._bucket.write([(self.catalogue().snapshot(snapshot).pin_object, reason.encode())])
        self.change(lambda known: known.with_uploads(known.snapshot(snapshot).with_pin(pin, reason)))

    def unpin(self, snapshot: str) -> None:
        """Raises like `pin`."""
        upload = self.catalogue().snapshot(snapshot)
        self.change(lambda known: known.with_uploads(known.snapshot(snapshot).with_pin(Pin.REMOVED, "")))
        self._bucket.remove([upload.pin_object])


def _objects(source: Reader, manifest: Manifest, upload: Upload, step: Step) -> Iterator[tuple[str, bytes]]:
    """Yields the objects of the unshared chunks. Raises SnapshotDamaged before the last part of a chunk that
    does not match the manifest, so that local corruption never reaches the backup.
    """
    for number in upload.own_chunks():
        chunk, names = manifest.chunks[number], upload.chunk_objects(number)
        digest, size = hashlib.sha256(), 0
        for part, name in enumerate(names):
            step()
            try:
                data = source.read_chunk(manifest.id, number, part * OBJECT_BYTES_MAX, OBJECT_BYTES_MAX)
            except OSError as error:  # an error of the local disk, not of the store
                raise damaged(source, chunk.name, f"it can't be read: {error.strerror}") from error
            digest.update(data)
            size += len(data)
            if part == len(names) - 1 and (size, digest.hexdigest()) != (chunk.bytes, chunk.sha256):
                raise damaged(source, chunk.name, "it doesn't match its manifest")
            yield name, data
