"""Only an empty cluster is told that its backup store has the data of another."""

import threading

import pytest

from raftkv.backup.buckets.directory import DirectoryBucket
from raftkv.embedded import Node
from raftkv.node import store_jobs
from tests.support.waiting import wait_until
from tests.unit.backup_samples import CLUSTER, Source

WARNING = "store_has_other_cluster"


@pytest.fixture
def other(tmp_path):
    source = Source(tmp_path, bucket=DirectoryBucket(tmp_path / "store"))
    source.archive(4)
    return source


@pytest.mark.parametrize("has_keys", [True, False])
def test_keys_that_are_only_in_the_log_count(other, tmp_path, monkeypatch, caplog, has_keys):
    decided, check = threading.Event(), store_jobs.StoreJobs._warn_if_empty

    async def observed(*arguments):
        if (pause_s := await check(*arguments)) is None:
            decided.set()
        return pause_s

    monkeypatch.setattr(store_jobs.StoreJobs, "_warn_if_empty", observed)
    monkeypatch.setattr(store_jobs, "PROBE_RETRY_S", 0.01)
    with Node(data_dir=tmp_path / "node") as node:
        if has_keys:
            node.client.put("a", "1")
    with Node(data_dir=tmp_path / "node", snapshots=other.store.url):
        wait_until(decided.is_set)
    assert (WARNING in caplog.text) != has_keys


def test_a_new_member_of_a_cluster_with_backups_is_not_warned(other, tmp_path, caplog):
    Source(tmp_path, bucket=other.bucket, cluster="d" * 32).archive(4)
    store_jobs._warn_of_other_backups(other.store, CLUSTER)
    assert WARNING not in caplog.text
    store_jobs._warn_of_other_backups(other.store, "e" * 32)
    assert WARNING in caplog.text
