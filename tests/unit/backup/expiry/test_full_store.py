"""A backup store without any free space can still be pruned."""

import pytest

from raftkv.backup.expiry.pruning import prune
from raftkv.backup.expiry.retention import Newest
from raftkv.errors import StoreUnavailable
from tests.unit.backup.expiry.limited_bucket import LimitedBucket
from tests.unit.backup_samples import Source, manifests, same_state


@pytest.fixture
def source(tmp_path):
    source = Source(tmp_path, bucket=LimitedBucket())
    source.archive(25)
    for index in (8, 14, 20):
        source.publish(index)
    return source


def test_prune_frees_a_completely_full_store(source):
    source.bucket.capacity = source.bucket.used()
    assert len(prune(source.snapshots, Newest(1)).snapshots) == 2
    assert [snapshot.index for snapshot in manifests(source.snapshots)] == [20]
    assert source.bucket.used() < source.bucket.capacity
    assert same_state(source.recover().machine, source.machine(25))


def test_full_store_keeps_the_predecessor_of_a_damaged_snapshot(source):
    (chunk,) = source.snapshots.catalogue().snapshots[-1].chunk_objects(0)
    source.bucket.objects[chunk] = b"damaged"
    source.bucket.capacity = source.bucket.used()
    prune(source.snapshots, Newest(1))
    assert [snapshot.index for snapshot in source.snapshots.catalogue().snapshots] == [14, 20]
    assert same_state(source.recover().machine, source.machine(25))


def test_upload_that_fills_the_store_removes_its_objects(source):
    before = source.bucket.used()
    source.bucket.capacity = before + 2 * LimitedBucket.BLOCK_BYTES
    with pytest.raises(StoreUnavailable, match="no space"):
        source.publish(24)
    assert source.bucket.used() == before
