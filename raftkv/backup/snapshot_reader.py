"""Reads a cluster's snapshots from a backup store, and finds out whether they are still intact.

The catalogue has the hash of each manifest, and a manifest has the hash of each chunk. So whatever a store
has altered is noticed. `confirm` records that in the catalogue, which is the only write in this module.
"""

from __future__ import annotations

import contextlib
import hashlib
from dataclasses import dataclass
from functools import partial

from raftkv.backup.bucket import Bucket, Step
from raftkv.backup.catalogue import Catalogue, with_damage
from raftkv.backup.store import BackupStore
from raftkv.backup.uploads import ChunkLocation, Upload, decode_with_locations
from raftkv.backup.wrappers import ObjectErrors
from raftkv.errors import SnapshotDamaged, SnapshotMissing
from raftkv.kv.image import Section
from raftkv.kv.objects import ObjectTable
from raftkv.model import Membership
from raftkv.snapshot import codec
from raftkv.snapshot.codec import Chunk, Manifest
from raftkv.snapshot.loader import read_section
from raftkv.snapshot.store import damaged


@dataclass(frozen=True, slots=True)
class Listed:
    """`damage` says why the snapshot is unreadable, or is "". If the manifest itself is unreadable,
    `manifest` has only the fields that the catalogue records.
    """

    manifest: Manifest
    damage: str = ""


class SnapshotReader:
    """A `Reader` of one cluster's snapshots. Its methods block, and several threads may call them at once."""

    advice = "Restore without it: the previous snapshot and the log after it lead to the same state."

    def __init__(self, store: BackupStore, cluster: str) -> None:
        self.store = store
        self._bucket = store.bucket
        self.cluster = cluster
        # The snapshots whose manifests were read, by id, so that reading a chunk doesn't load the catalogue.
        self._known: dict[str, Upload] = {}

    @property
    def url(self) -> str:
        return self.store.url

    def location(self, name: str) -> str:
        """Describes where an object or a snapshot's file is stored, for error messages."""
        upload = self._known.get(codec.snapshot_of_file(name) or "")
        if upload is not None:
            number = codec.number_of_chunk(name)
            name = upload.manifest_object if number is None else upload.chunk_objects(number)[0]
        return f"{name} in {self.url}"

    def catalogue(self) -> Catalogue:
        return self.store.catalogue(self.cluster)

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
        """Raises SnapshotMissing if the snapshot is not listed, or SnapshotDamaged."""
        return self._manifest(self._upload_of(snapshot))

    def read_chunk(self, snapshot: str, number: int, offset: int = 0, size: int | None = None) -> bytes:
        """Returns the bytes as they are stored. The caller verifies them against the manifest."""
        upload = self._known.get(snapshot) or self._upload_of(snapshot)
        if not 0 <= number < upload.chunks:
            raise SnapshotMissing(f"snapshot {snapshot} has no chunk {number}")
        names = upload.chunk_objects(number)
        if len(names) == 1:
            return self._bucket.read(names[0], offset, size)
        data = b"".join(self._bucket.read(name) for name in names)
        return data[offset : None if size is None else offset + size]

    def object_table(self, snapshot: str) -> ObjectTable:
        """Reads only the table of the objects that hold values. Raises like `manifest`."""
        objects = ObjectTable([])
        for page in read_section(self, self.manifest(snapshot), Section.OBJECTS):
            objects.table.extend(page.keys, page.records)
        return objects

    def verify(self, snapshot: str) -> str:
        """Like `confirm`. Returns what is wrong with the snapshot, or "". Raises SnapshotMissing."""
        catalogue = self.catalogue()
        return self.confirm(catalogue, catalogue.snapshot(snapshot)).snapshot(snapshot).damage

    def confirm(self, catalogue: Catalogue, upload: Upload, step: Step = lambda: None) -> Catalogue:
        """Reads a snapshot back, records the result, and returns `catalogue` with it. `step` is called before
        each read."""
        damage = ""  # the first that was found
        bad: set[ChunkLocation] = set()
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
        self.store.record_finding(self.cluster, upload.name, record)
        return record(catalogue)

    def sound_chunk(self, upload: Upload, number: int, chunk: Chunk) -> bytes | None:
        """Returns a chunk of the upload as it is stored, or None unless it can be read and equals `chunk`."""
        with contextlib.suppress(SnapshotMissing, SnapshotDamaged):
            data = b"".join(map(ObjectErrors(self._bucket).read, upload.chunk_objects(number)))
            codec.check_chunk(chunk, data)
            return data
        return None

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

    def _forget_unlisted(self, catalogue: Catalogue) -> None:
        listed = {snapshot.name for snapshot in catalogue.snapshots}
        self._known = {snapshot: upload for snapshot, upload in self._known.items() if upload.name in listed}

    def _upload_of(self, snapshot: str) -> Upload:
        try:
            return self.catalogue().snapshot(snapshot)
        except SnapshotMissing as error:
            raise SnapshotMissing(f"{error} in {self.url}") from error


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
