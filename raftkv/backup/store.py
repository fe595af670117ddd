"""A store as a whole: its identity, and one catalogue for each cluster.

    store                  register: {"id": <32 hex digits>, "clusters": [<cluster id>, …], "format": 3}
    <cluster>.catalogue    see `catalogue.py`
    <cluster>.mirror       see `mirror.py`
    <cluster>.scrub        see `values/scrub.py`
    <cluster>.copied       register: a restore has copied the values that the cluster starts with
    <cluster>.move         see `move_record.py`
    <cluster>.superseded   register: the cluster has moved to another store, so these backups end early
    <cluster>.download     see `download.py`

Clusters can't disturb each other, because each has its own catalogue. A lost or damaged catalogue is rebuilt
from the objects, and lacks nothing that was durable.

Format 1 has one index for all clusters instead (`format_1.py`). A store keeps that format until a cluster
above protocol level 1 calls `identify`, which converts it. The first release then rejects the store.

In format 3, snapshots share chunks. A release that doesn't know this would delete chunks that are still
needed, so it rejects the store. A store has format 2 until every member of the cluster knows format 3
(`WITH_SHARED_CHUNKS`). So a cluster that goes back to the older release still has its backups.
"""

from __future__ import annotations

import contextlib
import hashlib
import re
import secrets
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final, TypeVar

import msgspec
from msgspec.structs import replace

from raftkv.backup import format_1, ranges
from raftkv.backup.bucket import RECORD, Bucket
from raftkv.backup.catalogue import (
    Catalogue,
    Stretch,
    Upload,
    checked,
    decode,
    decode_with_locations,
    encode,
    with_locations,
)
from raftkv.backup.encrypted import EncryptedBucket
from raftkv.backup.wrappers import ObjectErrors
from raftkv.errors import SnapshotDamaged, SnapshotMissing, StoreUnavailable
from raftkv.levels import WITH_SHARED_CHUNKS
from raftkv.model import StoreIdentity
from raftkv.snapshot.codec import SNAPSHOT_ID, Manifest

T = TypeVar("T")

# Each retry means that another process changed the same register within milliseconds, which is rare.
CHANGES_MAX: Final = 20
FORMAT: Final = 3
FORMAT_WITHOUT_SHARING: Final = 2
OBJECT_BYTES_MAX: Final = 8 << 20  # a larger chunk is stored in parts; part of the format

_UPLOAD_OBJECT = re.compile(
    rf"(?P<upload>(?:(?P<cluster>[0-9a-f]{{32}})\.)?(?P<snapshot>{SNAPSHOT_ID.pattern})\.[0-9a-f]{{8}})"
    r"\.(?:manifest|(?P<chunk>[0-9]{5,})\.[0-9]+)",
    re.ASCII,
)
_CLUSTER_OBJECT = re.compile(r"([0-9a-f]{32})\.(?:.*\.(?:manifest|range)|catalogue|log)", re.ASCII)


class StoreRecord(msgspec.Struct, frozen=True):
    id: str
    clusters: tuple[str, ...]
    format: int = FORMAT
    # Set by `raftkv backup create-store`. That may have run on a node that only lacks a mount, so no node
    # uses the store before the leader has found it too.
    awaits_leader: bool = False


class _Superseded(msgspec.Struct, frozen=True):
    by: str  # the URL of the store that the cluster has moved to


class BackupStore:
    """Its methods block, so call them on an executor thread. `clock` returns Unix time in seconds."""

    def __init__(self, bucket: Bucket, clock: Callable[[], float] = time.time) -> None:
        self.bucket = bucket
        self._clock = clock
        self._converted = False

    @property
    def url(self) -> str:
        return self.bucket.url

    @property
    def key_option(self) -> str:
        """What a command in a message needs to open this store, besides its URL."""
        return " --backup-key-file FILE" if isinstance(self.bucket, EncryptedBucket) else ""

    def now_ms(self) -> int:
        return int(self._clock() * 1000)

    def with_object_errors(self) -> BackupStore:
        """Returns this store for a reader that goes on without an unreadable object. See `ObjectErrors`."""
        return BackupStore(ObjectErrors(self.bucket), self._clock)

    def load(self, name: str, kind: type[T]) -> tuple[T | None, str | None]:
        """Returns a register's document and its version. The document is None if it is missing or damaged."""
        register = self.bucket.load(name)
        if register is None:
            return None, None
        try:
            return checked(register.data, kind), register.version
        except SnapshotDamaged:
            return None, register.version

    def save(self, name: str, document: msgspec.Struct, version: str | None) -> bool:
        """Replaces a register. Returns False if it no longer has that version."""
        return self.bucket.swap(name, encode(document), version) is not None

    # --- identity ----------------------------------------------------------------------------------

    def identify(self, cluster: str, recorded: StoreIdentity | None) -> StoreIdentity:
        """Returns the store's identity, and creates the store if there is none and none is `recorded`.
        Raises StoreUnavailable with the reason "other_store" if it isn't the recorded one.
        """
        if recorded is not None:
            self.check(cluster, recorded)
            return recorded
        record, _ = self._record()
        return StoreIdentity(self.url, (record or self.create(secrets.token_hex(16))).id)

    def id(self) -> str | None:
        """Returns None if there is no store at this URL."""
        record, _ = self._record()
        return None if record is None else record.id

    def check(self, cluster: str, recorded: StoreIdentity) -> None:
        """Raises StoreUnavailable with the reason "other_store" unless this is the recorded store."""
        record, _ = self._record()
        if record is None and self.bucket.load(f"{cluster}.catalogue") is not None:
            record = self.create(recorded.id)  # only the record was lost
        if record is None or record.id != recorded.id:
            actual = "no store" if record is None else f"another store, {record.id}"
            raise StoreUnavailable(
                f"{self.url}: there is {actual} where this cluster's store {recorded.id} was: is the right "
                "file system mounted? Nothing is sent there. If that store is lost for good, create an "
                f"empty one in its place: raftkv backup create-store --from {self.url} --store-id "
                f"{recorded.id}{self.key_option}",
                reason="other_store",
            )
        self._check_accepted(record)

    def probe(self, *, leads: bool) -> bool:
        """Returns whether there is a store. The leader accepts one that replaces a lost store. Until then,
        this raises StoreUnavailable on the other nodes."""
        record, version = self._record()
        if record is not None and record.awaits_leader and leads:
            self.save(RECORD, replace(record, awaits_leader=False), version)
        elif record is not None:
            self._check_accepted(record)
        return version is not None

    def _check_accepted(self, record: StoreRecord) -> None:
        if record.awaits_leader and not record.clusters:  # A leader of an earlier release just uses it.
            raise StoreUnavailable(
                f"{self.url} is an empty replacement, which the leader has not found yet. If this lasts, the "
                "leader still has the real store: mount its file system here",
                reason="other_store",
            )

    def check_has_values(self, cluster: str, recorded: StoreIdentity | None) -> None:
        """Raises StoreUnavailable unless this store may have the cluster's values. It must be the old store
        at a new URL, its mirror, or the target of the cluster's restore."""
        record, _ = self._record()
        if record is not None and recorded is not None and record.id == recorded.id:
            return
        if not (self.has_backups(cluster) or self.has_copied_values(cluster)):
            location = "the store that the restore copied them to" if recorded is None else recorded.url
            raise StoreUnavailable(
                f"{self.url} does not have this cluster's values, so nothing is sent there. They are in "
                f"{location}: set --snapshots to that store or to its mirror",
                reason="other_store",
            )

    def has_backups(self, cluster: str) -> bool:
        record, _ = self._record()
        if record is None or cluster not in record.clusters:
            return False
        catalogue = self.catalogue(cluster)
        return bool(catalogue.snapshots or catalogue.log)

    def has_copied_values(self, cluster: str) -> bool:
        return self.bucket.load(f"{cluster}.copied") is not None

    def mark_copied_values(self, cluster: str) -> None:
        self.bucket.swap(f"{cluster}.copied", b"{}", None)

    def successor(self, cluster: str) -> str:
        """Returns the URL of the store for which the cluster has left this one, or ""."""
        marker, _ = self.load(f"{cluster}.superseded", _Superseded)
        return "" if marker is None else marker.by

    def set_successor(self, cluster: str, url: str) -> None:
        """Marks this store as superseded. An empty `url` says that it gets the cluster's backups again."""
        name = f"{cluster}.superseded"
        _, version = self.load(name, _Superseded)
        if url:
            self.save(name, _Superseded(url), version)
        elif version is not None:
            self.bucket.remove([name])

    def create(self, store: str, *, awaits_leader: bool = False) -> StoreRecord:
        """Creates a store with the id `store`, or returns the existing one."""
        self.bucket.prepare()
        record, version = self._record()
        if record is not None:
            return record
        # Lock out writers of format 1 before reading its index for the last time.
        self.change_format_1(lambda index: {**index, **format_1.CONVERTED})
        index = self.bucket.index_of_format_1()
        old = self._format_1_catalogues(index)
        for old_catalogue in old.values():
            self.bucket.swap(f"{old_catalogue.cluster}.catalogue", encode(old_catalogue), None)
        # If there are clusters, only the record is lost. Their snapshots may share chunks.
        clusters = tuple(self.clusters())
        created = StoreRecord(store, clusters, FORMAT if clusters else FORMAT_WITHOUT_SHARING, awaits_leader)
        for cluster in clusters:  # reject a store that needs another backup key
            self.bucket.load(f"{cluster}.catalogue")
        if self.bucket.swap(RECORD, encode(created), version) is None:
            return self.create(store, awaits_leader=awaits_leader)  # another process won the race
        if old:
            self.bucket.swap_format_1(format_1.CONVERTED, index)
        return created

    def allows_sharing(self, level: int) -> bool:
        """Whether snapshots may share chunks at this protocol level. The call that converts a store from
        format 2 still returns False, because an older release may have read the record and still be running.
        """
        record, version = self._record()
        if record is None or record.format == FORMAT:
            return record is not None
        if level < WITH_SHARED_CHUNKS:
            return False
        self.bucket.swap(RECORD, encode(replace(record, format=FORMAT)), version)
        return False

    def _record(self) -> tuple[StoreRecord | None, str | None]:
        """Returns the record and its version. The record is None if it is missing or damaged."""
        record, version = self.load(RECORD, StoreRecord)
        if record is not None and record.format not in (FORMAT_WITHOUT_SHARING, FORMAT):
            raise SnapshotDamaged(
                f"the store {self.url} has format {record.format}, this release reads format {FORMAT} and "
                "older ones: start the release that wrote it, or a newer one"
            )
        return record, version

    # --- catalogues --------------------------------------------------------------------------------

    def clusters(self) -> list[str]:
        """Returns the ids of the clusters in the store. If the record is lost, they come from a listing."""
        record, _ = self._record()
        if record is not None:
            return sorted(record.clusters)
        named = (_CLUSTER_OBJECT.fullmatch(name) for name in self.bucket.names(""))
        return sorted({*self._format_1_catalogues(), *(match[1] for match in named if match)})

    def catalogue(self, cluster: str) -> Catalogue:
        """If the catalogue is lost or damaged, returns one rebuilt from the objects, without storing it."""
        return self._catalogue(cluster)[0]

    def _catalogue(self, cluster: str) -> tuple[Catalogue, str | None]:
        """Returns the catalogue and its version."""
        register = self.bucket.load(f"{cluster}.catalogue")
        if register is None:
            old = {} if self.bucket.load(RECORD) else self._format_1_catalogues()
            return old.get(cluster) or self.rebuilt(cluster), None
        try:
            return decode(register.data), register.version
        except SnapshotDamaged:
            return self.rebuilt(cluster), register.version

    def change(self, cluster: str, decide: Callable[[Catalogue], Catalogue]) -> Catalogue:
        """Applies `decide` to the catalogue. Returns the result once it is stored."""
        for _ in range(CHANGES_MAX):
            before, version = self._catalogue(cluster)
            after = decide(before)
            if version is None and self.has_format_1():
                index = self.bucket.index_of_format_1()
                after = decide(self._format_1_catalogues(index).get(cluster) or Catalogue(cluster=cluster))
                changed = format_1.with_catalogue(index, after)
                if format_1.is_in_use(index) and (
                    changed == index or self.bucket.swap_format_1(changed, index)
                ):
                    return after
                continue
            if version is None:
                self._register_cluster(cluster)
            elif after == before:
                return after
            if self.bucket.swap(f"{cluster}.catalogue", encode(after), version) is not None:
                return after
        raise StoreUnavailable(
            f"the catalogue of {self.url} changed {CHANGES_MAX} times during an update",
            reason="contended",
        )

    def _register_cluster(self, cluster: str) -> None:
        """Adds the cluster to the record before its catalogue exists, so that a lost catalogue is noticed."""
        if not self._change_clusters(
            lambda clusters: clusters if cluster in clusters else (*clusters, cluster)
        ):
            raise StoreUnavailable(f"there is no store at {self.url}", reason="other_store")

    def forget(self, cluster: str, names: Iterable[str]) -> None:
        """Deletes the cluster and `names`, its objects and registers. If this is interrupted, the cluster is
        still listed, and the next call deletes the rest."""
        catalogue = f"{cluster}.catalogue"
        self.bucket.remove(name for name in names if name != catalogue)
        self.bucket.remove([f"{cluster}.copied", catalogue])
        self._change_clusters(
            lambda clusters: tuple(cluster_id for cluster_id in clusters if cluster_id != cluster)
        )

    def _change_clusters(self, decide: Callable[[tuple[str, ...]], tuple[str, ...]]) -> bool:
        """Changes the record's list of clusters. Returns False if there is no record."""
        for _ in range(CHANGES_MAX):
            record, version = self._record()
            if record is None:
                return False
            after = decide(record.clusters)
            if after == record.clusters:
                return True
            if self.bucket.swap(RECORD, encode(replace(record, clusters=after)), version) is not None:
                return True
        raise StoreUnavailable(f"the record of {self.url} keeps changing", reason="contended")

    # --- rebuilding the catalogue ------------------------------------------------------------------

    def rebuilt(self, cluster: str) -> Catalogue:
        """Rebuilds the catalogue from the objects."""
        names = self.bucket.names("")
        uploads = list(self._uploads(cluster, names))
        return Catalogue(
            cluster=cluster,
            term=max((upload.term for upload in uploads), default=0),
            log=tuple(self._stretches(cluster, names)),
            rebuilt=True,
        ).with_uploads(*uploads)

    def _uploads(self, cluster: str, names: list[str]) -> Iterator[Upload]:
        by_upload: dict[str, list[re.Match[str]]] = {}
        for name in names:
            match = _UPLOAD_OBJECT.fullmatch(name)
            if match and match["cluster"] in (cluster, None) and match["snapshot"].endswith(cluster[:8]):
                by_upload.setdefault(match["upload"], []).append(match)
        for name, objects in by_upload.items():
            upload = self._upload(cluster, name, objects)
            if upload is None:
                continue
            if upload.pin_object in names:
                upload = replace(upload, pinned=self._pin_reason(upload))
            yield upload

    def _pin_reason(self, upload: Upload) -> str:
        try:
            return self.bucket.read(upload.pin_object).decode(errors="replace")
        except SnapshotDamaged as error:
            return str(error)

    def _upload(self, cluster: str, name: str, objects: list[re.Match[str]]) -> Upload | None:
        """Returns None if the upload belongs to another cluster with the same id prefix."""
        parts: dict[str, int] = {}
        for match in objects:
            if match["chunk"]:
                number = str(int(match["chunk"]))
                parts[number] = parts.get(number, 0) + 1
        rebuilt = Upload(
            name=name,
            snapshot=objects[0]["snapshot"],
            term=0,
            publisher="",
            time_ms=self.now_ms(),
            chunks=max(map(int, parts), default=-1) + 1,
            parts={number: count for number, count in parts.items() if count > 1},
            manifest_sha256="",
        )
        try:
            data = self.bucket.read(rebuilt.manifest_object)
        except SnapshotMissing:  # cut short, or being removed
            return replace(rebuilt, state="gone", since_ms=self.now_ms())
        except SnapshotDamaged as error:
            return replace(rebuilt, state="whole", damage=str(error))
        with contextlib.suppress(SnapshotDamaged):
            if decode_with_locations(data)[0].cluster != cluster:
                return None
        return described(replace(rebuilt, state="whole"), data)

    def _stretches(self, cluster: str, names: list[str]) -> Iterator[Stretch]:
        """Yields the contiguous stretches of the stored log."""
        begins = ends = 0
        for first, last in self._range_bounds(cluster, names):
            if first > ends + 1:
                if begins:
                    yield Stretch(begins, last=ends)
                begins = first
            ends = max(ends, last)
        if begins:
            yield Stretch(begins)

    def _range_bounds(self, cluster: str, names: list[str]) -> Iterator[tuple[int, int]]:
        """Yields the first and last index of each sealed range, and then of the newest range."""
        for name in names:
            if name.startswith(f"{cluster}.") and name.endswith(".range"):
                first = int(name.split(".")[1])
                try:
                    yield first, ranges.read_head(self.bucket, cluster, first).last
                except SnapshotDamaged:
                    yield first, first  # a reader will report the damage
        newest = self.bucket.load(f"{cluster}.log")
        if newest is not None:
            with contextlib.suppress(SnapshotDamaged):
                head = ranges.decode_range(newest.data).head
                yield head.first, head.last

    # --- format 1 ----------------------------------------------------------------------------------

    def has_format_1(self) -> bool:
        self._converted = self._converted or self.bucket.load(RECORD) is not None
        return not self._converted and format_1.is_in_use(self.bucket.index_of_format_1())

    def is_new(self) -> bool:
        return not self.has_format_1() and not self._converted and not self.clusters()

    def create_format_1(self, cluster: str) -> None:
        """Creates a store in format 1, unless the first release cannot use this kind of store."""
        self.bucket.prepare()
        self.bucket.swap_format_1(format_1.with_catalogue({}, Catalogue(cluster=cluster)), {})

    def change_format_1(self, decide: Callable[[format_1.Index], format_1.Index]) -> bool:
        """Applies `decide` to the index. Returns False if the store has been converted."""
        for _ in range(CHANGES_MAX):
            before = self.bucket.index_of_format_1()
            if not format_1.is_in_use(before):
                return False
            after = decide(before)
            if after == before or self.bucket.swap_format_1(after, before):
                return True
        raise StoreUnavailable(f"the index of {self.url} keeps changing", reason="contended")

    def _format_1_catalogues(self, index: format_1.Index | None = None) -> Mapping[str, Catalogue]:
        """Returns each cluster's catalogue, with details from the manifests that the old index lacked."""
        catalogues = format_1.catalogues(self.bucket.index_of_format_1() if index is None else index)
        return {
            cluster: catalogue.with_uploads(*(self._described(snapshot) for snapshot in catalogue.snapshots))
            for cluster, catalogue in catalogues.items()
        }

    def _described(self, upload: Upload) -> Upload:
        if upload.bytes:  # This release wrote the entry, with all details.
            return upload
        try:
            return described(upload, self.bucket.read(upload.manifest_object))
        except SnapshotMissing:
            return replace(upload, damage="its manifest is gone")


def described(upload: Upload, data: bytes) -> Upload:
    """Returns the upload, completed from its encoded manifest."""
    try:
        manifest, shared = decode_with_locations(data)
    except SnapshotDamaged:
        return replace(upload, damage="its manifest is damaged")
    upload = replace(
        upload,
        term=max(upload.term, manifest.term),
        log_time_ms=manifest.log_time_ms,
        chunks=len(manifest.chunks),
        parts=parts_of(manifest),
        bytes=manifest.bytes,
    )
    # An older release may have written the manifest with fewer fields, so its hash is that of `data`.
    return replace(with_locations(upload, manifest, shared), manifest_sha256=hashlib.sha256(data).hexdigest())


def parts_of(manifest: Manifest) -> dict[str, int]:
    """Returns the number of objects of each chunk that needs more than one."""
    parts = {str(n): -(-chunk.bytes // OBJECT_BYTES_MAX) for n, chunk in enumerate(manifest.chunks)}
    return {number: count for number, count in parts.items() if count > 1}
