"""Uploads and removes a cluster's snapshots in a backup store, as `publishing.py` and `retention.py` decide.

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

from msgspec.structs import replace

from raftkv.backup import publishing, retention
from raftkv.backup.bucket import Step
from raftkv.backup.catalogue import Catalogue
from raftkv.backup.failures import is_full, unless_full
from raftkv.backup.log_pruning import expired_ranges, prune_log
from raftkv.backup.restorable import Restorable, raise_floor
from raftkv.backup.retention import Retention
from raftkv.backup.snapshot_reader import SnapshotReader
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


@dataclass(frozen=True, slots=True)
class Pruned:
    """The ids of the removed snapshots, and the names of the removed unfinished uploads. Retention needs no
    log entry up to `log_index`."""

    snapshots: tuple[str, ...]
    unfinished: tuple[str, ...]
    log_index: int = 0


class PublishedSnapshots(SnapshotReader):
    """Adds and removes snapshots. Its methods block. Several threads and processes may call them at once."""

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
        self._store.identify(self.cluster, recorded=None)  # This creates the store if there is none.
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
        sharing = self._store.prepare_sharing(manifest.membership.level)
        other, shared = self._to_share(manifest) if sharing else (None, {})
        requested = replace(upload, shared=shared)
        if other is not None and not self._can_read_shared(requested, manifest, step):
            # This records the damage. The upload then sends every chunk itself.
            self.confirm(self.catalogue(), other, step)
            requested = upload
        after = self._change(lambda known: publishing.claim(known, requested, self._store.now_ms()))
        shared = next(claimed.shared for claimed in after.uploads if claimed.name == upload.name)
        if other is not None and shared:
            self._bucket.read(other.manifest_object)  # see `_discard` for the reason
        return with_locations(upload, manifest, shared)

    def _can_read_shared(self, upload: Upload, manifest: Manifest, step: Step) -> bool:
        for run in upload.runs:
            for number in run.numbers:
                step()
                if not self.sound_chunk(upload, number, manifest.chunks[number]):
                    return False
        return True

    def _to_share(self, manifest: Manifest) -> tuple[Upload | None, Shared]:
        """Returns an earlier snapshot to share with, and the chunks that the two have in common."""
        other = publishing.to_share_with(self.catalogue())
        if other is None:
            return None, {}
        try:
            other_manifest = self._manifest(other, ObjectErrors(self._bucket))
        except SnapshotDamaged:
            self.verify(other.snapshot)  # records the damage, so that the next upload picks another
            return None, {}
        return other, publishing.shared_chunks(manifest.chunks, other, other_manifest.chunks)

    def _new_upload(self, manifest: Manifest, term: int, publisher: str) -> Upload:
        """Each attempt has a random name, so that a late write of an earlier one can't touch its objects."""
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
        else:
            pin = Pin.REMOVED
        self._change(lambda known: known.with_uploads(known.snapshot(snapshot).with_pin(pin, reason)))
        if not reason:
            self._bucket.remove([upload.pin_object])

    def prune(
        self,
        keep: Retention | None = None,
        *,
        term: int | None = None,
        now_log_ms: int = 0,
        spared: Container[str] = (),
        step: Step = lambda: None,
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
            # A full store may have no room to record the removal of the snapshots until the log is gone too.
            # So that is tried before and after.
            with unless_full():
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
        self, keep: Retention, now_log_ms: int, spared: Container[str], step: Step
    ) -> tuple[list[Upload], int]:
        """Returns the snapshots to remove, and the index up to which to remove the log.

        Every snapshot that is to replace others or the log is read back first. If it is damaged, retention
        keeps more, so the decision is repeated until it relies only on snapshots that were read.
        """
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
        try:
            return self._change(decide)
        except StoreUnavailable as error:
            if not is_full(error):
                raise
        decided = decide(self.catalogue())
        gone = [upload for upload in decided.uploads if upload.state == "gone"]
        self._bucket.remove([upload.manifest_object for upload in gone])
        self._remove_objects(decide(self.catalogue()), gone)
        return self._change(decide)

    def _sweep(self, uploads: Sequence[Upload]) -> None:
        """Removes the objects of those uploads that are gone, and records that."""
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

    def _change(self, decide: Callable[[Catalogue], Catalogue]) -> Catalogue:
        after = self._store.change(self.cluster, decide)
        listed = {snapshot.name for snapshot in after.snapshots}
        self._known = {snapshot: upload for snapshot, upload in self._known.items() if upload.name in listed}
        return after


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
