"""Pruning a directory of `backup create` frees offloaded values, but only those that nobody can need."""

import pytest

from raftkv.backup.buckets.directory import DirectoryBucket
from raftkv.backup.layout.snapshots import PublishedSnapshots
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.tiered.copying import copy_values
from raftkv.backup.tiered.objects import Objects
from raftkv.restore.values import free_unused_values
from raftkv.storage.snapshot.directory import DirectoryStore
from tests.unit.cluster.commands.running import run
from tests.unit.leader import OLD, Leader
from tests.unit.snapshot_samples import CLUSTER, publish


@pytest.mark.parametrize("pinned", [False, True])
def test_a_prune_frees_what_no_remaining_backup_needs(tmp_path, pinned):
    leader, disk = Leader(tmp_path), DirectoryStore.open(tmp_path / "disk")
    saved = PublishedSnapshots(BackupStore(DirectoryBucket(tmp_path / "saved")), CLUSTER)
    objects = Objects(saved.store.bucket, CLUSTER)
    deleted, kept = leader.upload(b"deleted"), leader.upload(b"kept")
    first = saved.copy(disk, publish(disk, leader.machine).id)
    copy_values(leader.machine, leader.objects(OLD), objects, lambda *_: None)
    leader.delete(b"deleted")
    saved.copy(disk, publish(disk, leader.machine).id)
    being_saved = leader.upload(b"later")
    objects.write(being_saved, b"value")
    if pinned:
        saved.pin(first.snapshot, "audit")

    assert run("snapshot", "prune", "--yes", "--keep=1", "--from", saved.url).exit_code == 0

    assert sorted(objects.list_parts()) == [deleted] * pinned + [kept, being_saved]


def test_values_that_only_the_log_needs_stay(tmp_path):
    leader = Leader(tmp_path)
    deleted = leader.upload(b"deleted")
    leader.delete(b"deleted")
    leader.take_snapshot()

    free_unused_values(PublishedSnapshots(leader.store(OLD), CLUSTER))

    assert leader.numbers_in(OLD) == [deleted]
