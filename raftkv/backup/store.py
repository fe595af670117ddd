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
from the objects (`rebuild.py`).

Format 1 has one index for all clusters instead (`older/`). A store keeps that format until a cluster
above protocol level 1 calls `identify`, which converts it. The first release then rejects the store.

In format 3, snapshots share chunks. A release that doesn't know this would delete chunks that are still
needed, so it rejects the store. A store has format 2 until every member of the cluster knows format 3
(`WITH_SHARED_CHUNKS`). So a cluster that goes back to the older release still has its backups.
"""

from __future__ import annotations

import re
import secrets
import time
from collections.abc import Callable, Hashable, Iterable
from typing import Final, TypeVar

import msgspec
from msgspec.structs import replace

from raftkv.backup.bucket import CHANGES_MAX, RECORD, Bucket
from raftkv.backup.catalogue import Catalogue, decode
from raftkv.backup.documents import Loaded, checked, encode
from raftkv.backup.encrypted import EncryptedBucket
from raftkv.backup.failures import is_full
from raftkv.backup.older import format_1
from raftkv.backup.rebuild import rebuild_catalogue
from raftkv.backup.wrappers import ObjectErrors
from raftkv.errors import SnapshotDamaged, StoreUnavailable
from raftkv.levels import WITH_SHARED_CHUNKS
from raftkv.model import StoreIdentity

T = TypeVar("T")
Decision = Callable[[Catalogue], Catalogue]

FORMAT: Final = 3
FORMAT_WITHOUT_SHARING: Final = 2
_CLUSTER_OBJECT = re.compile(r"(?P<cluster>[0-9a-f]{32})\.(?:.*\.(?:manifest|range)|catalogue|log)", re.ASCII)


class StoreRecord(msgspec.Struct, frozen=True):
    """The register `store`. Its id is random, so it tells this store from whatever else a URL may lead to."""

    id: str
    clusters: tuple[str, ...]
    format: int = FORMAT
    # Set by `raftkv backup create-store`. That may have run on a node that only lacks a mount, so no node
    # uses the store before the leader has found it too.
    awaits_leader: bool = False


class _Superseded(msgspec.Struct, frozen=True):
    by: str  # the URL of the store that the cluster has moved to


class BackupStore:
    """Reads and changes the registers of the store in `bucket`.

    No register is cached, because other nodes and commands write them too. The methods block, so call them
    on an executor thread. `clock` returns Unix time in seconds.
    """

    def __init__(self, bucket: Bucket, clock: Callable[[], float] = time.time) -> None:
        self.bucket = bucket
        self._clock = clock
        self._has_record = False  # whether a record was seen, after which the store never has format 1 again
        # A *finding* says whether a snapshot or a part of the log could be read back. These are the ones
        # that a full store had no room to record, by cluster and by what was read.
        self._unrecorded: dict[str, dict[Hashable, Decision]] = {}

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
        view = BackupStore(ObjectErrors(self.bucket), self._clock)
        view._unrecorded = self._unrecorded
        return view

    def load(self, name: str, kind: type[T]) -> Loaded[T | None]:
        """Returns a register's document and its version. The document is None if it is missing or damaged."""
        register = self.bucket.load(name)
        if register is None:
            return Loaded(None, None)
        try:
            return Loaded(checked(register.data, kind), register.version)
        except SnapshotDamaged:
            return Loaded(None, register.version)

    def save(self, name: str, document: msgspec.Struct, version: str | None) -> bool:
        """Replaces a register. Returns False if it no longer has that version."""
        return self.bucket.swap(name, encode(document), version) is not None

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
        converted_index = format_1.convert(self.bucket)
        # If there are clusters, only the record is lost. Their snapshots may share chunks.
        clusters = tuple(self.clusters())
        created = StoreRecord(
            id=store,
            clusters=clusters,
            format=FORMAT if clusters else FORMAT_WITHOUT_SHARING,
            awaits_leader=awaits_leader,
        )
        for cluster in clusters:  # reject a store that needs another backup key
            self.bucket.load(f"{cluster}.catalogue")
        if not self.save(RECORD, created, version):
            return self.create(store, awaits_leader=awaits_leader)  # another process won the race
        if converted_index is not None:  # Its entries are needed until the record exists.
            self.bucket.swap_format_1(format_1.CONVERTED, converted_index)
        return created

    def allows_sharing(self, level: int) -> bool:
        """Whether snapshots may share chunks at this protocol level. The call that converts a store from
        format 2 still returns False, because an older release may have read the record and still be running.
        """
        record, version = self._record()
        if record is None:
            return False
        if record.format == FORMAT:
            return True
        if level >= WITH_SHARED_CHUNKS:
            self.save(RECORD, replace(record, format=FORMAT), version)
        return False

    def _record(self) -> Loaded[StoreRecord | None]:
        """Returns the record and its version. The record is None if it is missing or damaged."""
        record, version = self.load(RECORD, StoreRecord)
        if record is not None and record.format not in (FORMAT_WITHOUT_SHARING, FORMAT):
            raise SnapshotDamaged(
                f"the store {self.url} has format {record.format}, this release reads format {FORMAT} and "
                "older ones: start the release that wrote it, or a newer one"
            )
        return Loaded(record, version)

    def clusters(self) -> list[str]:
        """Returns the ids of the clusters in the store. If the record is lost, they come from a listing."""
        record, _ = self._record()
        if record is not None:
            return sorted(record.clusters)
        named = (_CLUSTER_OBJECT.fullmatch(name) for name in self.bucket.names(""))
        return sorted(
            {*format_1.read_catalogues(self.bucket), *(match["cluster"] for match in named if match)}
        )

    def catalogue(self, cluster: str) -> Catalogue:
        """If the catalogue is lost or damaged, returns one rebuilt from the objects, without storing it."""
        return _apply_all(self._findings(cluster).values(), self._catalogue(cluster).document)

    def _findings(self, cluster: str) -> dict[Hashable, Decision]:
        return self._unrecorded.get(cluster, {}).copy()  # Other threads may add to them.

    def _catalogue(self, cluster: str) -> Loaded[Catalogue]:
        """Returns the catalogue and its version."""
        register = self.bucket.load(f"{cluster}.catalogue")
        if register is None:
            old = {} if self.bucket.load(RECORD) else format_1.read_catalogues(self.bucket)
            return Loaded(old.get(cluster) or self.rebuilt(cluster), None)
        try:
            return Loaded(decode(register.data), register.version)
        except SnapshotDamaged:
            return Loaded(self.rebuilt(cluster), register.version)

    def rebuilt(self, cluster: str) -> Catalogue:
        return rebuild_catalogue(self.bucket, cluster, self.now_ms())

    def change(self, cluster: str, decide: Decision) -> Catalogue:
        """Applies `decide` to the catalogue, and returns the result once it is stored. If another writer
        comes first, `decide` is called again, so it must have no side effects."""
        for _ in range(CHANGES_MAX):
            before, version = self._catalogue(cluster)
            if version is None and self.has_format_1():
                if (changed := format_1.change_catalogue(self.bucket, cluster, decide)) is not None:
                    return changed
                continue  # Another process has just converted the store.
            findings = self._findings(cluster)
            before = _apply_all(findings.values(), before)
            after = decide(before)
            if version is None:
                self._register_cluster(cluster)
            elif after == before:
                return after
            if self.save(f"{cluster}.catalogue", after, version):
                for subject in findings:
                    self._unrecorded[cluster].pop(subject, None)
                return after
        raise StoreUnavailable(
            f"the catalogue of {self.url} changed {CHANGES_MAX} times during an update",
            reason="contended",
        )

    def record_finding(self, cluster: str, subject: Hashable, finding: Decision) -> None:
        """Records whether `subject` could be read back. If the store is full, the finding counts in this
        process anyway, and is stored with the next change."""
        now_ms, unrecorded = self.now_ms(), self._unrecorded.setdefault(cluster, {})

        def dated(before: Catalogue) -> Catalogue:
            after = finding(before)
            return replace(after, damaged_ms=now_ms) if set(after.losses) - set(before.losses) else after

        unrecorded.pop(subject, None)
        try:
            self.change(cluster, dated)
        except StoreUnavailable as error:
            if not is_full(error):
                raise
            unrecorded[subject] = dated

    def _register_cluster(self, cluster: str) -> None:
        """Adds the cluster to the record before its catalogue exists, so that a lost catalogue is noticed."""
        has_record = self._change_clusters(lambda known: known if cluster in known else (*known, cluster))
        if not has_record:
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
            if self.save(RECORD, replace(record, clusters=after), version):
                return True
        raise StoreUnavailable(f"the record of {self.url} keeps changing", reason="contended")

    def has_format_1(self) -> bool:
        self._has_record = self._has_record or self.bucket.load(RECORD) is not None
        return not self._has_record and format_1.is_in_use(self.bucket.index_of_format_1())

    def is_new(self) -> bool:
        """Whether nothing is here yet, in any format."""
        return not self.has_format_1() and not self._has_record and not self.clusters()

    def create_format_1(self, cluster: str) -> None:
        """Creates a store in format 1, unless the first release cannot use this kind of store."""
        self.bucket.prepare()
        self.bucket.swap_format_1(format_1.with_catalogue({}, Catalogue(cluster=cluster)), {})


def _apply_all(decisions: Iterable[Decision], catalogue: Catalogue) -> Catalogue:
    for decide in decisions:
        catalogue = decide(catalogue)
    return catalogue
