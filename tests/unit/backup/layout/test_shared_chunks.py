"""Snapshots share chunks in a store, and no chunk that a snapshot needs is ever deleted.

Several simulated processes use one store, interleaved at each operation. A seed determines the schedule and
the crashes.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import random
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TypeVar
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from raftkv.backup.buckets.bucket import Register
from raftkv.backup.expiry.pruning import prune
from raftkv.backup.expiry.retention import Newest
from raftkv.backup.layout import publishing
from raftkv.backup.layout.catalogue import Catalogue
from raftkv.backup.layout.publishing import GRACE_MS, claim, to_share_with
from raftkv.backup.layout.snapshots import PublishedSnapshots
from raftkv.backup.layout.uploads import SharedRun, Upload
from raftkv.errors import RaftkvError, SnapshotDamaged, SnapshotMissing, StoreFenced, StoreUnavailable
from raftkv.storage.snapshot import store as snapshot_store
from raftkv.storage.snapshot.codec import Manifest
from raftkv.storage.snapshot.directory import DirectoryStore
from raftkv.storage.snapshot.loader import verify
from tests.sim import mutants
from tests.sim.bucket import MemoryBucket
from tests.support.seeds import sample
from tests.unit.backup_samples import open_snapshots
from tests.unit.snapshot_samples import CLUSTER, publish, random_machine

T = TypeVar("T")

SEEDS = sample(200)
NOW_S = 1_700_000_000.0


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot_store, "CHUNK_RAW_BYTES", 500)


@pytest.fixture(scope="module")
def local(tmp_path_factory: pytest.TempPathFactory) -> DirectoryStore:
    return DirectoryStore.open(tmp_path_factory.mktemp("local"))


@pytest.fixture(scope="module")
def published(local: DirectoryStore) -> list[Manifest]:
    """Returns snapshots that each add keys to the previous one."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(snapshot_store, "CHUNK_RAW_BYTES", 500)
        return [publish(local, random_machine(1, keys)) for keys in range(60, 68)]


def make_store(
    local: DirectoryStore, published: Iterable[Manifest]
) -> tuple[MemoryBucket, PublishedSnapshots]:
    bucket = MemoryBucket()
    store = open_snapshots(bucket, lambda: NOW_S)
    for manifest in published:
        store.publish(local, manifest.id, term=3, publisher="n1")
    return bucket, store


def check_all(bucket: MemoryBucket) -> None:
    """Checks that every snapshot is readable, and that nothing else remains after a final cleanup."""
    store = open_snapshots(bucket, lambda: NOW_S)
    for upload in store.catalogue().snapshots:
        verify(store, upload.snapshot)
    later = open_snapshots(bucket, lambda: NOW_S + GRACE_MS / 1000 + 1)
    for _ in range(2):
        prune(later, term=99)
    needed = {
        name
        for upload in store.catalogue().snapshots
        for name in upload.objects()
        if name != upload.pin_object
    }
    assert set(bucket.objects) == needed | {"store", f"{CLUSTER}.catalogue"}


# --- Uploads ---------------------------------------------------------------------------------------------


def test_a_chunk_is_uploaded_with_two_snapshots_and_then_shared(
    local: DirectoryStore, published: list[Manifest]
) -> None:
    bucket, store = make_store(local, published)
    uploads = store.catalogue().snapshots
    assert [len(upload.own_chunks()) == upload.chunks for upload in uploads[:3]] == [True, True, False]
    for before, after in itertools.pairwise(uploads):
        assert set(before.locations()).isdisjoint(after.locations())
    for upload in uploads[2:]:
        assert upload.sent_bytes < upload.bytes / 2
        assert upload.sent_bytes == sum(
            len(bucket.objects[name])
            for number in upload.own_chunks()
            for name in upload.chunk_objects(number)
        )
    check_all(bucket)


def test_sharing_is_limited_to_the_uploads_with_the_most_chunks(
    local: DirectoryStore, published: list[Manifest], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(publishing, "SHARED_UPLOADS_MAX", 1)
    bucket, store = make_store(local, published)
    first, *_, last = store.catalogue().snapshots[1::2]
    assert list(last.shared) == [first.name]
    check_all(bucket)


def test_one_lost_object_leaves_the_previous_snapshot_intact(
    local: DirectoryStore, published: list[Manifest]
) -> None:
    bucket, store = make_store(local, published)
    newest = store.catalogue().snapshots[-1]
    del bucket.objects[newest.chunk_objects(0)[0]]
    assert store.verify(newest.snapshot)
    assert not store.verify(published[-2].id)


def test_nothing_is_shared_with_a_damaged_snapshot(local: DirectoryStore, published: list[Manifest]) -> None:
    bucket, store = make_store(local, published[:6])
    shared = store.catalogue().snapshots[-2]
    bucket.objects[shared.chunk_objects(0)[0]] = b"rot"
    assert store.verify(shared.snapshot)
    upload = store.publish(local, published[6].id, term=3, publisher="n1")
    assert upload.own_chunks() == list(range(upload.chunks))
    assert not store.verify(upload.snapshot)


def test_deleting_a_snapshot_keeps_only_its_shared_chunks(
    local: DirectoryStore, published: list[Manifest]
) -> None:
    bucket, store = make_store(local, published)
    while rest := store.catalogue().snapshots:
        store.delete(rest[0].snapshot)
        check_all(bucket)
    assert set(bucket.objects) == {"store", f"{CLUSTER}.catalogue"}


def test_a_rebuilt_catalogue_includes_shared_chunks(local: DirectoryStore, published: list[Manifest]) -> None:
    bucket, store = make_store(local, published)
    prune(store, Newest(3), term=3)
    before = store.catalogue().snapshots
    del bucket.objects[f"{CLUSTER}.catalogue"]
    assert [upload.locations() for upload in store.catalogue().snapshots] == [
        upload.locations() for upload in before
    ]
    check_all(bucket)


def test_concurrently_deleted_chunks_are_not_shared(local: DirectoryStore, published: list[Manifest]) -> None:
    _, store = make_store(local, published[:3])
    before = store.catalogue()
    other = to_share_with(before)
    assert other is not None
    shared = {other.name: (SharedRun(0, 1, 0),)}
    upload = replace(before.snapshots[-1], name="new", state="uploading", shared=shared)

    def claimed(catalogue: Catalogue) -> Upload:
        return next(other for other in claim(catalogue, upload, 0).uploads if other.name == "new")

    assert claimed(before).shared == shared
    store.delete(other.snapshot)
    assert claimed(store.catalogue()).shared == {}


# --- Concurrent processes --------------------------------------------------------------------------------


class Killed(BaseException):
    """The simulated process was killed."""


class Interleaver:
    """Runs one thread at a time, chosen by `rng`, until its next store operation."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self._switches = rng.choice((0.1, 0.3, 0.6))
        self._stopped = threading.Semaphore(0)
        self._waiting: dict[str, threading.Semaphore] = {}

    def wait(self) -> None:
        """Called by a thread before each operation."""
        own = self._waiting[threading.current_thread().name] = threading.Semaphore(0)
        self._stopped.release()
        own.acquire()

    def run(self, jobs: Sequence[Callable[[], object]]) -> None:
        for number, job in enumerate(jobs):
            threading.Thread(target=self._run, args=(job,), name=str(number), daemon=True).start()
            self._stopped.acquire()
        last = ""
        while self._waiting:
            if last not in self._waiting or self.rng.random() < self._switches:
                last = self.rng.choice(sorted(self._waiting))
            self._waiting.pop(last).release()
            self._stopped.acquire()

    def _run(self, job: Callable[[], object]) -> None:
        self.wait()
        with contextlib.suppress(RaftkvError, Killed):
            job()
        self._stopped.release()


class ProcessBucket(MemoryBucket):
    """One process's connection to the store. An operation may kill the process or get no response.

    A full store rejects register writes until something is removed.
    """

    def __init__(self, inner: MemoryBucket, interleaver: Interleaver, full: list[bool]) -> None:
        super().__init__(inner.url)
        self.objects = inner.objects
        self._interleaver = interleaver
        self._full = full
        self._dies_in = interleaver.rng.choice((interleaver.rng.randrange(60), 10_000))
        self._no_response_rate = interleaver.rng.choice((0.0, 0.0, 0.05))

    def _step(self, operation: Callable[[], T]) -> T:
        self._interleaver.wait()
        self._dies_in -= 1
        if self._dies_in < 0:
            raise Killed
        if self._interleaver.rng.random() >= self._no_response_rate:
            return operation()
        if self._interleaver.rng.random() < 0.5:
            operation()
        raise StoreUnavailable("no response", reason="timed_out")

    def write(self, objects: Iterable[tuple[str, bytes]]) -> None:
        for item in objects:
            self._step(functools.partial(super().write, [item]))

    def create(self, name: str, data: bytes) -> None:
        self._step(functools.partial(super().create, name, data))

    def read(self, name: str, offset: int = 0, size: int | None = None) -> bytes:
        return self._step(functools.partial(super().read, name, offset, size))

    def remove(self, names: Iterable[str]) -> None:
        for name in names:
            self._full[0] = False
            self._step(functools.partial(super().remove, [name]))

    def load(self, name: str) -> Register | None:
        return self._step(functools.partial(super().load, name))

    def swap(self, name: str, data: bytes, version: str | None) -> str | None:
        if self._full[0]:
            raise StoreUnavailable("no room", reason="full")
        return self._step(functools.partial(super().swap, name, data, version))


def simulate(
    objects: Mapping[str, bytes], local: DirectoryStore, published: list[Manifest], seed: int
) -> None:
    """Leaders, including a deposed one, publish and prune while operators delete snapshots.

    `objects` holds the first four snapshots.
    """
    rng = random.Random(seed)
    bucket = MemoryBucket()
    bucket.objects = dict(objects)
    interleaver, full, deleted = Interleaver(rng), [rng.random() < 0.3], set[str]()

    def leader(term: int) -> None:
        store = open_snapshots(ProcessBucket(bucket, interleaver, full), lambda: NOW_S)
        for manifest in published[term + 1 : term + 3]:
            store.publish(local, manifest.id, term=term, publisher=f"n{term}")
            if rng.random() < 0.5:
                prune(store, Newest(rng.choice((1, 2, 9))), term=term)

    def operator() -> None:
        store = open_snapshots(ProcessBucket(bucket, interleaver, full), lambda: NOW_S)
        for manifest in rng.sample(published[:4], 2):
            deleted.add(manifest.id)
            store.delete(manifest.id)

    interleaver.run(
        [lambda: leader(3), *rng.sample([lambda: leader(4), operator, operator], rng.choice((1, 2)))]
    )
    store = open_snapshots(bucket, lambda: NOW_S)
    for upload in store.catalogue().snapshots:
        # The snapshot is still listed if the process died and a full store could not record the deletion.
        if upload.snapshot not in deleted or upload.manifest_object in bucket.objects:
            verify(store, upload.snapshot)
        else:
            store.delete(upload.snapshot)
    check_all(bucket)


def test_an_upload_that_is_interrupted_while_it_checks_shared_chunks_claims_nothing(
    local: DirectoryStore, published: list[Manifest]
) -> None:
    _, store = make_store(local, published[:4])
    before, step = store.catalogue(), Mock(side_effect=StoreFenced("deposed"))

    with pytest.raises(StoreFenced, match="deposed"):
        store.publish(local, published[4].id, term=9, publisher="n2", step=step)

    assert (step.call_count, store.catalogue()) == (1, before)


def simulate_all(local: DirectoryStore, published: list[Manifest], seeds: Iterable[int]) -> None:
    bucket, _ = make_store(local, published[:4])
    for seed in seeds:
        simulate(bucket.objects, local, published, seed)


def test_no_needed_chunk_is_lost_under_concurrent_operations(
    local: DirectoryStore, published: list[Manifest]
) -> None:
    simulate_all(local, published, range(SEEDS))


# --- planted bugs ----------------------------------------------------------------------------------------

BUGS = (
    mutants.Mutant(
        "share-what-is-being-deleted",
        "an upload shares the chunks of a snapshot that was deleted since it read the catalogue",
        (mutants.Edit(publishing, "claim", "location not in stored", "not location"),),
        seed=291,
    ),
    mutants.Mutant(
        "share-what-a-full-store-deletes",
        "an upload does not check whether another process has begun to delete what it shares",
        (
            mutants.Edit(
                PublishedSnapshots, "_claim", "overlap is not None and shared", "not shared and overlap"
            ),
        ),
        seed=168,
    ),
    mutants.Mutant(
        "forget-who-is-about-to-share",
        "only complete snapshots keep the chunks of others",
        (mutants.Edit(publishing, "referenced_chunks", 'upload.state != "gone"', 'upload.state == "whole"'),),
        seed=67,
    ),
    mutants.Mutant(
        "forget-what-is-lent",
        "the catalogue forgets a deleted snapshot whose chunks are still needed",
        (mutants.Edit(publishing, "swept", "gone[upload.name] or stage", "stage"),),
        seed=12,
    ),
)


@pytest.mark.parametrize("bug", BUGS, ids=lambda bug: bug.name)
@pytest.mark.slow
def test_a_planted_bug_is_found(
    local: DirectoryStore, published: list[Manifest], bug: mutants.Mutant
) -> None:
    mutants.read_sources(BUGS)
    with mutants.planted(bug), pytest.raises((SnapshotDamaged, SnapshotMissing, AssertionError)):
        simulate_all(local, published, range(bug.seed, bug.seed + 1_000))
