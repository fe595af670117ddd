"""Keeps a copy of one cluster's backups in a second store (`--mirror`).

The mirror is an ordinary store, so every command that reads backups works on it. One round is:

    1  `read`      notes where the log ends, and which snapshots exist
    2              the caller copies the values that those may refer to (`values/mirror.py`)
    3  `copy`      copies the snapshots and log ranges that the mirror lacks, and verifies each
    4  `publish`   replaces the mirror's catalogue and the end of its log
    5  `prune`     removes what retention has removed from the store

So the mirror never offers a state before it has its data. Step 4 is a compare-and-swap against the versions
from before step 1, so a deposed leader cannot set the mirror back. Nothing is removed because it is missing
in the store: step 5 removes only what is older than the published catalogue, and not part of it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import dataclass

import msgspec
from msgspec.structs import replace

from raftkv.backup import ranges
from raftkv.backup.catalogue import Catalogue, Stretch, Upload, checked, encode
from raftkv.backup.snapshots import PublishedSnapshots
from raftkv.backup.store import OBJECT_BYTES_MAX, SHARING_LEVEL, BackupStore, snapshot_of_object
from raftkv.backup.stored_log import Newest, StoredLog
from raftkv.errors import SnapshotDamaged, SnapshotMissing, StoreFenced, StoreUnavailable
from raftkv.model import StoreIdentity
from raftkv.snapshot.codec import check_chunk, index_and_revision


@dataclass(frozen=True, slots=True)
class Point:
    """The store's backups at one moment, and what the mirror had before that."""

    catalogue: Catalogue
    newest: Newest | None
    mirrored: Catalogue
    mirrored_newest: Newest | None


class _MirrorRecord(msgspec.Struct, frozen=True):
    """The register `<cluster>.mirror` in the store. It reveals a mirror whose file system is not mounted."""

    mirror: StoreIdentity


class BackupMirror:
    """It remembers what the mirror has, so replace it after an error, or if anyone else has written there.

    Its methods block, and raise StoreUnavailable or StoreFenced. `step` is called before each transfer, and
    aborts the round by raising.
    """

    def __init__(
        self, store: BackupStore, mirror: BackupStore, cluster: str, step: Callable[[], None] = lambda: None
    ) -> None:
        self._store = store
        self._mirror = mirror
        self._cluster = cluster
        self._before_transfer = step
        self._log = StoredLog(store, cluster)
        self._mirror_log = StoredLog(mirror, cluster)
        self._present: set[str] = set()
        self._listed = False

    def read(self, identity: StoreIdentity) -> Point:
        """`identity` is the store's, as the cluster has recorded it."""
        self._store.check(self._cluster, identity)
        self._identify_mirror(identity)
        if not self._listed:
            self._present, self._listed = set(self._mirror.bucket.names(f"{self._cluster}.")), True
        mirrored_newest = self._mirror_log.newest()
        mirrored = self._mirror.change(self._cluster, lambda catalogue: catalogue)
        newest = self._log.newest()  # before the catalogue, as in a restore
        return Point(self._store.catalogue(self._cluster), newest, mirrored, mirrored_newest)

    def _identify_mirror(self, store: StoreIdentity) -> None:
        name, remembered = f"{self._cluster}.mirror", None
        register = self._store.bucket.load(name)
        if register is not None:
            with contextlib.suppress(SnapshotDamaged):
                remembered = checked(register.data, _MirrorRecord).mirror
        identity = self._mirror.identify(self._cluster, remembered)
        if identity.id == store.id:
            raise StoreUnavailable(
                f"--mirror {identity.url} is the same store as --snapshots {store.url}, or a copy of its "
                "files: give the mirror an empty location",
                reason="other_store",
            )
        if identity != remembered:
            self._store.bucket.swap(
                name, encode(_MirrorRecord(identity)), None if register is None else register.version
            )
        self._mirror.allows_sharing(SHARING_LEVEL)

    def copy(self, point: Point) -> Catalogue:
        """Returns the catalogue to publish. Raises SnapshotDamaged if the newest snapshot can't be copied,
        because the mirror's older ones must not be given up for it."""
        self._copy_log(point)
        intact = point.catalogue.intact
        damaged = []
        for upload in reversed(intact):
            try:
                self._copy_snapshot(upload)
            except (SnapshotDamaged, SnapshotMissing) as error:
                if upload is intact[-1]:
                    raise SnapshotDamaged(f"snapshot {upload.snapshot} can't be mirrored: {error}") from error
                damaged.append(replace(upload, damage=str(error)))
        finished = tuple(upload for upload in point.catalogue.uploads if upload.state != "uploading")
        return replace(point.catalogue, uploads=finished).with_uploads(*damaged)

    def _copy_snapshot(self, upload: Upload) -> None:
        if upload.pinned and upload.pin_object not in self._present:
            self._write(upload.pin_object, upload.pinned.encode())
        if upload.manifest_object in self._present:  # It is written last.
            return
        source = PublishedSnapshots(self._store, self._cluster)
        for number, chunk in enumerate(source.manifest(upload.snapshot).chunks):
            names = upload.chunk_objects(number)
            if not self._present.issuperset(names):
                data = source.read_chunk(upload.snapshot, number)
                check_chunk(chunk, data)
                for part, name in enumerate(names):
                    self._write(name, data[part * OBJECT_BYTES_MAX : (part + 1) * OBJECT_BYTES_MAX])
        self._write(upload.manifest_object, self._store.bucket.read(upload.manifest_object))

    def _copy_log(self, point: Point) -> None:
        """Copies the sealed ranges. One that the store has lost is a gap in the mirror too."""
        if point.newest is None:
            return
        start, end = self._first_range_to_copy(point), point.newest.range.head.first
        for stretch in point.catalogue.log:
            for head in self._log.heads(Stretch(max(stretch.first, start), last=stretch.last), point.newest):
                if head.first >= end:
                    break
                self._before_transfer()
                name = ranges.object_name(self._cluster, head.first)
                if name in self._present and self._mirror_log.head(head.first) == head:
                    continue
                with contextlib.suppress(SnapshotDamaged, SnapshotMissing):
                    data = self._store.bucket.read(name)
                    ranges.decode_range(data)
                    self._write(name, data)

    def _first_range_to_copy(self, point: Point) -> int:
        """Returns 0 if the store was replaced, since its ranges then have other boundaries and hashes."""
        if point.newest is None or point.mirrored_newest is None:
            return 0
        mirrored, newest = point.mirrored_newest.range.head, point.newest.range.head
        head = newest if newest.first == mirrored.first else self._log.head(mirrored.first)
        return mirrored.first if head is not None and head.previous == mirrored.previous != "" else 0

    def _write(self, name: str, data: bytes) -> None:
        self._before_transfer()
        self._mirror.bucket.write([(name, data)])
        self._present.add(name)

    def publish(self, point: Point, catalogue: Catalogue) -> None:
        fenced = StoreFenced(f"another leader has written to the mirror {self._mirror.url}")

        def decide(current: Catalogue) -> Catalogue:
            if current != point.mirrored:
                raise fenced
            return catalogue

        self._mirror.change(self._cluster, decide)
        if point.newest is not None and point.newest.stated:
            _, data = ranges.encode_range(point.newest.range.head, point.newest.range.entries)
            version = None if point.mirrored_newest is None else point.mirrored_newest.version
            if self._mirror.bucket.swap(f"{self._cluster}.log", data, version) is None:
                raise fenced

    def prune(self, catalogue: Catalogue) -> None:
        """`catalogue` must be the published one."""
        if not catalogue.snapshots:
            return
        kept = {name for snapshot in catalogue.snapshots for name in snapshot.objects()}
        kept -= {snapshot.pin_object for snapshot in catalogue.snapshots if not snapshot.pinned}
        newest_index = catalogue.snapshots[-1].index
        log_start = catalogue.log[0].first if catalogue.log else 0

        def is_obsolete(name: str) -> bool:
            if name.endswith(".range"):
                return name < ranges.object_name(self._cluster, log_start)
            snapshot = snapshot_of_object(name)
            return snapshot is not None and index_and_revision(snapshot)[0] <= newest_index

        obsolete = sorted(filter(is_obsolete, self._present - kept), reverse=True)  # manifests before chunks
        self._present.difference_update(obsolete)
        self._mirror.bucket.remove(obsolete)
