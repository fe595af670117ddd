"""The command of an earlier release does no harm to a store whose snapshots it cannot read."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftkv.backup.buckets.directory import DirectoryBucket
from raftkv.backup.layout.snapshots import PublishedSnapshots
from raftkv.backup.layout.store import BackupStore
from raftkv.kv.operations import BeginTerm
from raftkv.levels import WITH_SHARED_CHUNKS, WITH_SHARED_RECORDS
from raftkv.snapshot.directory import DirectoryStore
from tests.releases.history import RELEASES, Release, checkout
from tests.unit.snapshot_samples import CLUSTER, publish, random_machine

pytestmark = pytest.mark.needs("git history")

KEEP_HISTORY = BeginTerm(10_000, 1 << 30, 1 << 30, 0)  # A state without a history gets an older format.
# The first release rejects the store as a whole.
OLDER = [release for release in RELEASES if WITH_SHARED_CHUNKS <= release.level < WITH_SHARED_RECORDS]


@pytest.fixture
def store(tmp_path: Path) -> BackupStore:
    """A store with four snapshots in today's format."""
    disk, machine = DirectoryStore.open(tmp_path / "disk"), random_machine(1)
    store = BackupStore(DirectoryBucket(tmp_path / "store"))
    for _ in range(4):
        machine.apply(machine.applied_index + 1, 1000, KEEP_HISTORY)
        PublishedSnapshots(store, CLUSTER).copy(disk, publish(disk, machine).id)
    return store


@pytest.mark.parametrize("release", OLDER, ids=str)
def test_a_prune_leaves_the_snapshots_intact(store: BackupStore, release: Release) -> None:
    before = store.catalogue(CLUSTER)
    checkout(release).raftkv("snapshot", "prune", "--keep=1", "--yes", "--from", store.url)
    assert store.catalogue(CLUSTER) == before


def test_a_verification_asks_for_a_newer_release(store: BackupStore) -> None:
    before = store.bucket.load(f"{CLUSTER}.catalogue")
    result = checkout(OLDER[-1]).raftkv("backup", "verify", "--from", store.url, check=False)
    assert "start the release that wrote it, or a newer one" in result.stderr
    assert store.bucket.load(f"{CLUSTER}.catalogue") == before
