"""The contract of published snapshots, on a directory and on a real Ceph."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypeVar
from unittest.mock import Mock

import msgspec
import pytest

from raftkv.backup.buckets.bucket import Bucket, Register
from raftkv.backup.buckets.directory import DirectoryBucket
from raftkv.backup.expiry.pruning import prune
from raftkv.backup.expiry.retention import Newest, Window
from raftkv.backup.layout import snapshots as snapshots_module
from raftkv.backup.layout.publishing import ABANDONED_MS, GRACE_MS
from raftkv.backup.layout.snapshots import PublishedSnapshots
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.layout.uploads import Upload
from raftkv.errors import BadRequest, SnapshotDamaged, SnapshotMissing, StoreFenced, StoreUnavailable
from raftkv.kv.machine import Machine
from raftkv.storage.snapshot import store as store_module
from raftkv.storage.snapshot.codec import Manifest, encode_manifest
from raftkv.storage.snapshot.directory import DirectoryStore
from raftkv.storage.snapshot.loader import check, load_machine, verify
from tests.contract.backends import Backend, DirectoryBackend, RadosBackend, S3Backend
from tests.support.ceph import Ceph
from tests.support.seeds import sample
from tests.unit.backup_samples import manifests, open_snapshots
from tests.unit.snapshot_samples import CLUSTER, dump, publish, random_machine


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store_module, "CHUNK_RAW_BYTES", 1_000)


@dataclass
class Clock:
    now_s: float = 1_700_000_000.0

    def __call__(self) -> float:
        return self.now_s


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def local(tmp_path: Path) -> DirectoryStore:
    return DirectoryStore.open(tmp_path / "local")


@pytest.fixture
def remote(backend: Backend, clock: Clock) -> PublishedSnapshots:
    return open_snapshots(backend.bucket(), clock)


def expected_objects(backend: Backend) -> set[str]:
    """Returns the object names of the catalogue's snapshots and of the registers."""
    catalogue = BackupStore(backend.bucket()).catalogue(CLUSTER)
    names = {name for entry in catalogue.snapshots for name in entry.objects() if name != entry.pin_object}
    return names | {"store", f"{CLUSTER}.catalogue"}


# --- publishing and reading ------------------------------------------------------------------------------


def test_a_published_snapshot_restores_the_original_machine(
    remote: PublishedSnapshots, local: DirectoryStore, backend: Backend
) -> None:
    machine = random_machine(1)
    manifest = publish(local, machine)
    assert len(manifest.chunks) > 3
    assert remote.publish(local, manifest.id, term=3, publisher="n1").snapshot == manifest.id
    for store in (remote, open_snapshots(backend.bucket())):
        assert manifests(store) == [manifest]
        assert encode_manifest(store.manifest(manifest.id)) == encode_manifest(manifest)
        assert dump(load_machine(store, manifest.id)) == dump(machine)
        assert verify(store, manifest.id) == manifest
        check(store, manifest)
    assert backend.names() == expected_objects(backend)


def test_an_empty_machine_is_published_too(remote: PublishedSnapshots, local: DirectoryStore) -> None:
    manifest = publish(local, Machine())
    remote.publish(local, manifest.id, term=1, publisher="n1")
    assert dump(load_machine(remote, manifest.id)) == b""


def test_publishing_is_idempotent(
    remote: PublishedSnapshots, local: DirectoryStore, backend: Backend
) -> None:
    manifest = publish(local, random_machine(1, 5))
    remote.publish(local, manifest.id, term=3, publisher="n1")
    before = remote.catalogue()
    remote.publish(local, manifest.id, term=4, publisher="n2")
    assert remote.catalogue() == before


def test_list_is_oldest_first(remote: PublishedSnapshots, local: DirectoryStore) -> None:
    assert remote.list() == []
    published = [publish(local, random_machine(1, keys)) for keys in (7, 30, 3)]
    for manifest in published:
        remote.publish(local, manifest.id, term=3, publisher="n1")
    assert manifests(remote) == sorted(published, key=lambda manifest: manifest.index)


def test_a_chunk_is_read_in_parts_in_any_storage_format(
    remote: PublishedSnapshots, local: DirectoryStore, monkeypatch: pytest.MonkeyPatch, backend: Backend
) -> None:
    monkeypatch.setattr(snapshots_module, "OBJECT_BYTES_MAX", 300)
    monkeypatch.setattr("raftkv.backup.layout.uploads.OBJECT_BYTES_MAX", 300)
    machine = random_machine(1)
    manifest = publish(local, machine)
    assert max(chunk.bytes for chunk in manifest.chunks) > 600
    remote.publish(local, manifest.id, term=3, publisher="n1")
    assert len(backend.names()) > len(manifest.chunks) + 4
    for number in range(len(manifest.chunks)):
        expected = local.read_chunk(manifest.id, number)
        parts = [remote.read_chunk(manifest.id, number, offset, 70) for offset in range(0, len(expected), 70)]
        assert b"".join(parts) == expected
        assert remote.read_chunk(manifest.id, number, len(expected), 70) == b""
    assert dump(load_machine(remote, manifest.id)) == dump(machine)
    with pytest.raises(SnapshotMissing):
        remote.read_chunk(manifest.id, len(manifest.chunks))


@pytest.mark.parametrize("name", ["", "..", "../secret", "x", "s/x", "0000000000000001-00000001-r1"])
def test_an_untrusted_id_cannot_name_other_objects(remote: PublishedSnapshots, name: str) -> None:
    for method in (remote.manifest, remote.delete, lambda name: remote.read_chunk(name, 0)):
        with pytest.raises(SnapshotMissing):
            method(name)


def test_local_corruption_is_never_published(
    remote: PublishedSnapshots, local: DirectoryStore, backend: Backend, tmp_path: Path
) -> None:
    manifest = publish(local, random_machine(1))
    path = tmp_path / "local" / manifest.chunks[2].name
    intact = path.read_bytes()
    for corrupt in (intact[:-1], intact[:40] + bytes((intact[40] ^ 4,)) + intact[41:], intact + b"x"):
        path.write_bytes(corrupt)
        with pytest.raises(SnapshotDamaged, match=str(path)):
            remote.publish(local, manifest.id, term=3, publisher="n1")
    assert manifests(remote) == []
    assert backend.names() == expected_objects(backend)
    path.write_bytes(intact)
    remote.publish(local, manifest.id, term=3, publisher="n1")


def test_a_local_read_error_is_not_blamed_on_the_store(
    remote: PublishedSnapshots, local: DirectoryStore, backend: Backend, tmp_path: Path
) -> None:
    manifest = publish(local, random_machine(1))
    path = tmp_path / "local" / manifest.chunks[1].name
    path.unlink()
    path.mkdir()  # reading it raises an OSError, even for root
    with pytest.raises(SnapshotDamaged, match=f"{path}: it can't be read"):
        remote.publish(local, manifest.id, term=3, publisher="n1")
    assert backend.names() == expected_objects(backend)


# --- deleting and retention ------------------------------------------------------------------------------


def test_delete_removes_the_entire_snapshot(
    remote: PublishedSnapshots, local: DirectoryStore, backend: Backend
) -> None:
    kept, deleted = publish(local, random_machine(1, 5)), publish(local, random_machine(1, 9))
    for manifest in (kept, deleted):
        remote.publish(local, manifest.id, term=3, publisher="n1")
    remote.delete(deleted.id)
    for method in (remote.manifest, remote.delete, lambda name: remote.read_chunk(name, 0)):
        with pytest.raises(SnapshotMissing, match=deleted.id):
            method(deleted.id)
    assert manifests(remote) == [kept]
    assert backend.names() == expected_objects(backend)
    assert [upload.snapshot for upload in remote.catalogue().uploads] == [kept.id]
    # It can be published again under the same id.
    remote.publish(local, deleted.id, term=3, publisher="n1")
    verify(remote, deleted.id)


def snapshot_at(local: DirectoryStore, log_time_s: float, keys: int) -> Manifest:
    machine = random_machine(1, keys)
    machine.log_time_ms = int(log_time_s * 1000)
    return publish(local, machine)


def test_retention_keeps_the_newest_snapshots(
    remote: PublishedSnapshots, local: DirectoryStore, backend: Backend
) -> None:
    published = [publish(local, random_machine(1, keys)) for keys in range(3, 10)]
    for manifest in published:
        remote.publish(local, manifest.id, term=3, publisher="n1")
    deleted = prune(remote, Newest(5), term=3)
    assert deleted.snapshots == tuple(manifest.id for manifest in published[:2])
    assert manifests(remote) == published[2:]
    assert backend.names() == expected_objects(backend)


def test_retention_uses_log_time_not_wall_clocks(
    remote: PublishedSnapshots, local: DirectoryStore, clock: Clock, backend: Backend
) -> None:
    """A clock that is a year ahead must not make all backups old."""
    published = [snapshot_at(local, 10 * keys, keys) for keys in range(3, 10)]
    for manifest in published:
        remote.publish(local, manifest.id, term=3, publisher="n1")
    clock.now_s += 366 * 86_400
    prune(remote, Window(1_000), term=3, now_log_ms=95_000)
    assert manifests(remote) == published
    prune(remote, Window(20), term=3, now_log_ms=95_000)
    assert manifests(remote) == published[-3:]  # the first is the state at the start of the window
    assert backend.names() == expected_objects(backend)


def test_a_pinned_snapshot_is_not_pruned(
    remote: PublishedSnapshots, local: DirectoryStore, backend: Backend
) -> None:
    published = [publish(local, random_machine(1, keys)) for keys in (3, 4, 5)]
    for manifest in published:
        remote.publish(local, manifest.id, term=3, publisher="n1")
    remote.pin(published[0].id, "before the move")
    prune(remote, Newest(1))
    with pytest.raises(BadRequest, match="before the move"):  # as when pruning through a node
        remote.delete(published[0].id)
    assert [upload.pinned for upload in remote.catalogue().snapshots] == ["before the move", ""]
    remote.unpin(published[0].id)
    prune(remote, Newest(1))
    assert manifests(remote) == published[-1:]
    assert backend.names() == expected_objects(backend)


def test_a_damaged_snapshot_does_not_justify_pruning_others(
    remote: PublishedSnapshots, local: DirectoryStore, backend: Backend
) -> None:
    published = [publish(local, random_machine(1, keys)) for keys in (20, 30, 40, 50)]
    for manifest in published:
        remote.publish(local, manifest.id, term=3, publisher="n1")
    for upload in remote.catalogue().snapshots[2:]:
        backend.overwrite(upload.chunk_objects(1)[0], b"rot")
    prune(remote, Newest(1))
    listed = remote.list()
    assert [entry.manifest.id for entry in listed] == [manifest.id for manifest in published[1:]]
    assert [bool(entry.damage) for entry in listed] == [False, True, True]
    verify(remote, published[1].id)
    # The next intact snapshot allows all of them to be pruned.
    newest = publish(local, random_machine(1, 60))
    remote.publish(local, newest.id, term=3, publisher="n1")
    prune(remote, Newest(1))
    assert manifests(remote) == [newest]


def test_clusters_in_one_store_are_isolated(
    remote: PublishedSnapshots, local: DirectoryStore, clock: Clock
) -> None:
    manifest = publish(local, random_machine(1, 5))
    remote.publish(local, manifest.id, term=3, publisher="n1")
    other = PublishedSnapshots(BackupStore(remote._bucket, clock), "ab" * 16)
    assert other.list() == []
    clock.now_s += 1e6
    prune(other, Newest(1), term=99)
    prune(other, Window(1), term=99, now_log_ms=1 << 60)
    assert manifests(remote) == [manifest]
    with pytest.raises(SnapshotMissing):
        other.delete(manifest.id)


# --- Fencing ---------------------------------------------------------------------------------------------


@dataclass
class HookedStore:
    """A local store that runs a hook at one of its reads."""

    local: DirectoryStore
    position: int
    hook: Callable[[], object]
    reads: int = 0
    advice: str = ""

    def manifest(self, snapshot: str) -> Manifest:
        return self.local.manifest(snapshot)

    def location(self, name: str) -> str:
        return self.local.location(name)

    def read_chunk(self, snapshot: str, number: int, offset: int = 0, size: int | None = None) -> bytes:
        self.reads += 1
        if self.reads == self.position:
            self.hook()
        return self.local.read_chunk(snapshot, number, offset, size)


def test_a_deposed_leader_cannot_publish_or_prune(
    remote: PublishedSnapshots, local: DirectoryStore, backend: Backend
) -> None:
    old, new = publish(local, random_machine(1, 30)), publish(local, random_machine(1, 40), term=4)
    successor = open_snapshots(backend.bucket())
    source = HookedStore(local, 3, lambda: successor.publish(local, new.id, term=4, publisher="n2"))
    with pytest.raises(StoreFenced):
        remote.publish(source, old.id, term=3, publisher="n1")
    assert manifests(remote) == [new]
    with pytest.raises(StoreFenced, match="n2 publishes in term 4"):
        remote.publish(local, old.id, term=3, publisher="n1")
    with pytest.raises(StoreFenced, match="n2 publishes in term 4"):
        prune(remote, Newest(1), term=3)
    assert manifests(remote) == [new]
    prune(successor, term=4)
    assert backend.names() == expected_objects(backend)


def test_an_aborted_publication_leaves_nothing(
    remote: PublishedSnapshots, local: DirectoryStore, backend: Backend
) -> None:
    manifest = publish(local, random_machine(1))
    step = Mock(side_effect=[None, None, None, StoreFenced("it was interrupted")])
    with pytest.raises(StoreFenced, match="was interrupted"):
        remote.publish(local, manifest.id, term=3, publisher="n1", step=step)
    assert manifests(remote) == []
    assert backend.names() == expected_objects(backend)


# --- A failure or crash at every operation ---------------------------------------------------------------


T = TypeVar("T")


class Killed(BaseException):
    """Simulates the death of the process."""


@dataclass
class FaultyBucket:
    """A bucket that fails at operation number `position`, before or after the operation takes effect.

    Each object of a `write` counts as one operation. Nothing runs after a kill.
    """

    inner: Bucket
    position: int
    after: bool
    error: Callable[[], BaseException]
    operations: int = 0
    dead: bool = field(default=False)

    @property
    def url(self) -> str:
        return self.inner.url

    def close(self) -> None: ...

    def _step(self, operation: Callable[[], T]) -> T:
        self.operations += 1
        if self.operations != self.position:
            return operation()
        if self.after:
            operation()
        raise self.error()

    def write(self, objects: Iterable[tuple[str, bytes]]) -> None:
        for item in objects:
            self._step(lambda item=item: self.inner.write([item]))  # type: ignore[misc]

    def create(self, name: str, data: bytes) -> None:
        self._step(lambda: self.inner.create(name, data))

    def read(self, name: str, offset: int = 0, size: int | None = None) -> bytes:
        return self.inner.read(name, offset, size)

    def remove(self, names: Iterable[str]) -> None:
        for name in names:
            self._step(lambda name=name: self.inner.remove([name]))  # type: ignore[misc]

    def prepare(self) -> None:
        self.inner.prepare()

    def names(self, prefix: str) -> list[str]:
        return self.inner.names(prefix)

    def load(self, name: str) -> Register | None:
        return self.inner.load(name)

    def swap(self, name: str, data: bytes, version: str | None) -> str | None:
        return self._step(lambda: self.inner.swap(name, data, version))

    def index_of_format_1(self) -> Mapping[str, bytes]:
        return {}

    def swap_format_1(self, index: Mapping[str, bytes], expected: Mapping[str, bytes]) -> bool:
        return False


def unavailable() -> StoreUnavailable:
    return StoreUnavailable("no response", reason="timed_out")


def workload(bucket: Bucket, local: DirectoryStore, snapshots: list[Manifest], clock: Clock) -> None:
    """Acts as a leader: publishes, prunes down to two snapshots, and deletes."""
    store = open_snapshots(bucket, clock)
    for manifest in snapshots:
        store.publish(local, manifest.id, term=3, publisher="n1")
        prune(store, Newest(2), term=3)
    store.delete(snapshots[-1].id)


@pytest.mark.parametrize("after", [False, True], ids=["before", "after"])
@pytest.mark.parametrize("error", [Killed, unavailable], ids=["killed", "unavailable"])
@pytest.mark.slow
def test_a_failure_at_any_operation_leaves_no_partial_snapshot_or_lasting_orphan(
    tmp_path: Path,
    clock: Clock,
    error: Callable[[], BaseException],
    after: bool,
) -> None:
    local = DirectoryStore.open(tmp_path / "local")
    published = [
        publish(local, random_machine(1, keys)) for keys in (40, 41, 42)
    ]  # the last one shares chunks
    counting = FaultyBucket(DirectoryBucket(tmp_path / "count"), 0, False, error)
    workload(counting, local, published, clock)
    assert counting.operations >= 30
    assert any(upload.lent for upload in open_snapshots(counting.inner, clock).catalogue().uploads)
    for position in range(1, counting.operations + 1):
        _check_failure_at(
            DirectoryBackend(tmp_path / f"at{position}"), local, published, clock, position, after, error
        )


@pytest.mark.parametrize("error", [Killed, unavailable], ids=["killed", "unavailable"])
def test_a_failure_at_any_operation_is_safe_on_real_ceph(
    ceph: Ceph, tmp_path: Path, clock: Clock, error: Callable[[], BaseException]
) -> None:
    local = DirectoryStore.open(tmp_path / "local")
    published = [
        publish(local, random_machine(1, keys)) for keys in (40, 41, 42)
    ]  # the last one shares chunks
    counting = FaultyBucket(DirectoryBucket(tmp_path / "count"), 0, False, error)
    workload(counting, local, published, clock)
    for position in range(1, counting.operations + 1, 2):
        backend = RadosBackend(ceph, ceph.new_location())
        _check_failure_at(backend, local, published, clock, position, bool(position & 2), error)
        backend.bucket().close()


def _check_failure_at(
    backend: Backend,
    local: DirectoryStore,
    snapshots: list[Manifest],
    clock: Clock,
    position: int,
    after: bool,
    error: Callable[[], BaseException],
) -> None:
    faulty = FaultyBucket(backend.bucket(), position, after, error)
    with contextlib.suppress(Killed, StoreUnavailable):
        workload(faulty, local, snapshots, clock)
    assert faulty.operations >= position
    # The next term's leader lists, prunes and publishes.
    successor = open_snapshots(backend.bucket(), clock)
    listed = manifests(successor)
    for entry in listed:
        assert verify(successor, entry.id) == entry
        assert entry in snapshots
    prune(successor, Newest(2), term=4)
    assert backend.names() == expected_objects(backend), f"operation {position}"
    successor.publish(local, snapshots[-1].id, term=4, publisher="n2")
    assert manifests(successor)[-1] == snapshots[-1]
    # A timed-out write may still take effect within the hour. After that it is forgotten too.
    clock.now_s += GRACE_MS / 1000 + 1
    prune(successor, Newest(2), term=4)
    unfinished = [
        upload for upload in successor.catalogue().uploads if upload.state != "whole" and not upload.lent
    ]
    assert not unfinished, f"operation {position}"
    assert backend.names() == expected_objects(backend)


def test_a_late_write_of_an_abandoned_attempt_is_swept(
    remote: PublishedSnapshots, local: DirectoryStore, backend: Backend, clock: Clock
) -> None:
    manifest = publish(local, random_machine(1))
    late = FaultyBucket(backend.bucket(), 4, False, unavailable)
    with pytest.raises(StoreUnavailable):
        open_snapshots(late, clock).publish(local, manifest.id, term=3, publisher="n1")
    prune(remote, term=3)
    assert backend.names() == expected_objects(backend)
    (attempt,) = remote.catalogue().uploads
    backend.overwrite(attempt.chunk_objects(2)[0], b"what a paused OSD still had")
    prune(remote, term=3)
    clock.now_s += GRACE_MS / 1000 + 1
    prune(remote, term=3)
    assert backend.names() == expected_objects(backend)


def test_a_manual_prune_keeps_a_possibly_live_attempt(
    remote: PublishedSnapshots, local: DirectoryStore, backend: Backend, clock: Clock
) -> None:
    manifest = publish(local, random_machine(1))
    bystander = open_snapshots(backend.bucket(), clock)
    source = HookedStore(local, 3, lambda: prune(bystander, Newest(1)))
    remote.publish(source, manifest.id, term=3, publisher="n1")
    assert manifests(remote) == [manifest]
    killed = FaultyBucket(backend.bucket(), 4, False, Killed)
    other = publish(local, random_machine(1, 50))
    with pytest.raises(Killed):
        open_snapshots(killed, clock).publish(local, other.id, term=3, publisher="n1")
    assert prune(bystander).unfinished == ()
    clock.now_s += ABANDONED_MS / 1000 + 1
    assert len(prune(bystander).unfinished) == 1
    assert backend.names() == expected_objects(backend)


# --- damage ----------------------------------------------------------------------------------------------


def corrupt_randomly(rng: random.Random, intact: bytes) -> bytes:
    """Damages the data by a flipped bit, by truncation, or by trailing bytes."""
    kind = rng.randrange(4)
    if kind < 2 and intact:
        offset = rng.randrange(len(intact))
        return intact[:offset] + bytes((intact[offset] ^ (1 << rng.randrange(8)),)) + intact[offset + 1 :]
    if kind == 2 and intact:
        return intact[: rng.randrange(len(intact))]
    return intact + rng.randbytes(rng.randrange(1, 9))


def test_every_flip_and_truncation_is_found_before_data_is_served(
    remote: PublishedSnapshots, local: DirectoryStore, backend: Backend
) -> None:
    manifest = publish(local, random_machine(1))
    remote.publish(local, manifest.id, term=3, publisher="n1")
    rounds = 200 if isinstance(backend, DirectoryBackend) else 30 if isinstance(backend, S3Backend) else 150
    rng = random.Random(11)
    (attempt,) = remote.catalogue().snapshots
    names = [name for name in attempt.objects() if name != attempt.pin_object]
    for number in range(sample(rounds)):
        name = names[0] if number % 4 == 0 else rng.choice(names)
        intact = backend.bucket().read(name)
        backend.overwrite(name, corrupt_randomly(rng, intact))
        fresh = open_snapshots(backend.bucket())
        with pytest.raises(SnapshotDamaged):
            load_machine(fresh, manifest.id)
        with pytest.raises(SnapshotDamaged):
            verify(fresh, manifest.id)
        if name == names[0]:
            (listed,) = fresh.list()
            assert (listed.manifest.id, bool(listed.damage)) == (manifest.id, True)
        backend.overwrite(name, intact)
    verify(open_snapshots(backend.bucket()), manifest.id)


def test_a_swapped_manifest_is_reported_as_damage(
    remote: PublishedSnapshots, local: DirectoryStore, backend: Backend
) -> None:
    """The replacement is self-consistent, and has the same id and number of chunks."""
    manifest = publish(local, random_machine(1))
    remote.publish(local, manifest.id, term=3, publisher="n1")
    (attempt,) = remote.catalogue().snapshots
    backend.overwrite(
        attempt.manifest_object, encode_manifest(msgspec.structs.replace(manifest, log_time_ms=1))
    )
    for method in (remote.manifest, lambda name: load_machine(remote, name)):
        with pytest.raises(SnapshotDamaged, match="does not match the manifest recorded in the catalog"):
            method(manifest.id)


def test_a_lost_object_is_reported_as_damage_instead_of_omitted(
    remote: PublishedSnapshots, local: DirectoryStore, backend: Backend
) -> None:
    manifest = publish(local, random_machine(1))
    remote.publish(local, manifest.id, term=3, publisher="n1")
    (attempt,) = remote.catalogue().snapshots
    backend.bucket().remove(attempt.chunk_objects(1))
    with pytest.raises(SnapshotDamaged, match="chunk 1 is gone"):
        load_machine(remote, manifest.id)
    backend.bucket().remove([attempt.manifest_object])
    assert "it is gone" in remote.list()[0].damage
    with pytest.raises(SnapshotDamaged, match="it is gone"):
        remote.manifest(manifest.id)
    remote.delete(manifest.id)
    assert manifests(remote) == []


def test_a_lost_or_damaged_catalogue_is_rebuilt(
    remote: PublishedSnapshots, local: DirectoryStore, backend: Backend, clock: Clock
) -> None:
    published = [publish(local, random_machine(1, keys)) for keys in (20, 30)]
    for manifest in published:
        remote.publish(local, manifest.id, term=3, publisher="n1")
    remote.pin(published[0].id, "a reason")
    killed = FaultyBucket(backend.bucket(), 4, False, Killed)
    with pytest.raises(Killed):
        open_snapshots(killed, clock).publish(
            local, publish(local, random_machine(1, 40)).id, term=3, publisher="n1"
        )
    name = f"{CLUSTER}.catalogue"
    for damage in (lambda: backend.bucket().remove([name]), lambda: backend.overwrite(name, b"rot")):
        damage()
        assert manifests(remote) == published
        assert [upload.pinned for upload in remote.catalogue().snapshots] == ["a reason", ""]
        verify(remote, published[1].id)
        clock.now_s += ABANDONED_MS / 1000 + 1
        prune(remote, term=4)
        assert [upload.state for upload in remote.catalogue().uploads][:2] == ["whole", "whole"]
        expected = {remote.catalogue().snapshots[0].pin_object, *expected_objects(backend)}
        assert backend.names() == expected


def test_a_lost_record_is_rebuilt_and_another_store_is_rejected(
    remote: PublishedSnapshots, local: DirectoryStore, backend: Backend, tmp_path: Path
) -> None:
    store = BackupStore(backend.bucket())
    identity = store.identify(CLUSTER, None)
    assert store.identify(CLUSTER, identity) == identity
    manifest = publish(local, random_machine(1, 5))
    remote.publish(local, manifest.id, term=3, publisher="n1")
    backend.bucket().remove(["store"])
    assert store.clusters() == [CLUSTER]
    assert store.identify(CLUSTER, identity) == identity
    assert manifests(remote) == [manifest]
    unmounted = BackupStore(DirectoryBucket(tmp_path / "not mounted"))
    with pytest.raises(StoreUnavailable, match="is the right file system mounted") as caught:
        unmounted.ensure_identity(CLUSTER, identity)
    assert caught.value.reason == "other_store"
    assert not (tmp_path / "not mounted").exists()
    unmounted.create("0" * 32)
    with pytest.raises(StoreUnavailable, match="another store"):
        unmounted.ensure_identity(CLUSTER, identity)


def test_an_upload_lists_its_manifest_before_its_chunks() -> None:
    upload = Upload(
        name="a.b",
        snapshot="a",
        term=1,
        publisher="n1",
        time_ms=0,
        chunks=2,
        manifest_sha256="",
        parts={"1": 2},
    )
    assert list(upload.objects()) == ["a.b.manifest", "a.b.pin", "a.b.00000.0", "a.b.00001.0", "a.b.00001.1"]
