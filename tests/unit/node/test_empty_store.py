"""A cluster forms empty only if its backup store is readable and has no backup."""

import shutil
from contextlib import asynccontextmanager
from functools import partial

import pytest

from raftkv.backup.buckets.urls import open_bucket
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.reading.timeline import Timeline
from raftkv.backup.tiered.objects import Objects
from raftkv.embedded import Node
from raftkv.model import Member
from raftkv.node import empty_store
from raftkv.node.empty_store import find_obstacle
from raftkv.node.settings import AutoRestoreSettings
from raftkv.storage.encryption import DiskKeys
from tests.support.waiting import until, wait_until
from tests.unit.backup_samples import CLUSTER, Source
from tests.unit.node.starting import UNREACHABLE, started


def store_at(path, keys=()):
    return BackupStore(open_bucket(path.as_uri(), {}, keys))


@pytest.fixture
def used(tmp_path):
    store = store_at(tmp_path / "used")
    Source(tmp_path, bucket=store.bucket).archive(4)
    return store


def test_a_new_location_and_a_store_without_clusters_are_empty(tmp_path):
    created = store_at(tmp_path / "created")
    created.create("1" * 32)
    assert find_obstacle([store_at(tmp_path / "new/store"), created]) == ""
    assert not (tmp_path / "new").exists()


def test_a_backup_in_the_store_or_in_its_mirror_is_an_obstacle(used, tmp_path):
    empty = store_at(tmp_path / "empty")
    for stores, flag in (([used, empty], "--snapshots"), ([empty, used], "--mirror")):
        obstacle = find_obstacle(stores)
        for part in (CLUSTER, "mount them", "--auto-restore", used.options, f"set {flag} to an empty"):
            assert part in obstacle


def test_a_backup_counts_even_if_the_list_of_clusters_is_lost(used):
    used.bucket.remove(["store"])
    assert CLUSTER in find_obstacle([used])


def test_the_values_of_an_unfinished_copy_count(tmp_path):
    store = store_at(tmp_path / "store")
    store.create("1" * 32)
    Objects(store.bucket, CLUSTER).write(1, b"value")
    assert CLUSTER in find_obstacle([store])


def test_a_store_that_needs_a_key_is_not_taken_for_empty(tmp_path):
    store_at(tmp_path / "store", [b"k" * 32]).create("1" * 32)
    assert "is encrypted" in find_obstacle([store_at(tmp_path / "store")])


@asynccontextmanager
async def waiting(directory, store, cause):
    async with started(directory, UNREACHABLE[:1], remote=store) as node:
        await until(lambda: cause in node.status().ready_reason)
        assert node.engine is None
        yield node


async def test_a_node_forms_once_its_store_is_readable(tmp_path, monkeypatch):
    monkeypatch.setattr(empty_store, "RECHECK_S", 0)
    (tmp_path / "mount").touch()
    async with waiting(tmp_path / "node", store_at(tmp_path / "mount/store"), "Restore the access") as node:
        (tmp_path / "mount").unlink()
        await until(lambda: node.engine is not None)


@pytest.mark.parametrize("way", ["mount", "restore", "empty store"])
async def test_each_way_on_ends_the_wait(tmp_path, way):
    disk, url = tmp_path / "node", (tmp_path / "store").as_uri()
    node = partial(Node, data_dir=disk)
    with node(snapshots=url) as first:
        first.client.put("planet", "earth")
        wait_until(lambda: first.client.status()["log_archive"]["index"])
        (member,) = first.client.status()["peers"]
    disk.rename(tmp_path / "unmounted")
    async with waiting(disk, store_at(tmp_path / "store"), "has a backup"):
        pass
    settings = {"snapshots": url}
    if way == "mount":
        shutil.rmtree(disk)
        (tmp_path / "unmounted").rename(disk)
    elif way == "restore":
        settings |= {"auto_restore": True, "raft": member["peer"]}
    else:
        settings["snapshots"] += "-2"
    async with node(**settings) as second:
        assert (await second.client.status())["keys"] == (0 if way == "empty store" else 1)


@pytest.mark.parametrize(
    ("protection", "advice", "end"),
    [
        ("mirror", "--mirror none", "none"),
        ("encrypt_data_dir", "--no-encrypt-data-dir", False),
    ],
)
async def test_an_automatic_restore_ends_a_protection_only_by_name(tmp_path, protection, advice, end):
    settings = {"data_dir": tmp_path / "node", "snapshots": (tmp_path / "store").as_uri()}
    settings |= {"backup_key": "ab" * 32}
    on = {"mirror": (tmp_path / "mirror").as_uri(), "encrypt_data_dir": True}[protection]

    def is_on_record():
        backup = Timeline(store_at(tmp_path / "store", [b"\xab" * 32]), status["cluster_id"])
        last = backup.last_membership()
        return last is not None and (last.copies or last.protections.encrypts_disks)

    with Node(**settings, **{protection: on}) as first:
        first.client.put("planet", "earth")
        status = first.client.status()
        wait_until(is_on_record)
    shutil.rmtree(tmp_path / "node")
    (member,) = status["peers"]
    members = (Member("n1", member["peer"], member["client_url"]),)
    restore = AutoRestoreSettings(settings["snapshots"], "", {}, module="raftkv.restore.auto_restore")
    own = {"auto_restore": restore, "disk_keys": DiskKeys((b"\xab" * 32,))}
    async with started(tmp_path / "node", members, settings=own) as node:
        await until(lambda: advice in node.status().ready_reason)
    async with Node(**settings, **{protection: end}, auto_restore=True, raft=member["peer"]) as second:
        assert (await second.client.get("planet")).value == b"earth"


def test_a_cluster_with_data_starts_beside_any_backup(used, tmp_path):
    with Node(data_dir=tmp_path / "node") as node:
        node.client.put("a", "1")
    with Node(data_dir=tmp_path / "node", snapshots=used.url) as node:
        assert node.client.get("a").value == b"1"
