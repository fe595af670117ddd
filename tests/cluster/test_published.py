"""Real nodes publish snapshots to a real Ceph, including during Ceph outages and node crashes."""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from cluster.local import find_base_port
from raftkv.backup.buckets.rados import Location, RadosBucket
from raftkv.backup.layout.snapshots import PublishedSnapshots
from raftkv.backup.layout.store import BackupStore
from raftkv.client import ClientError, SyncClient
from raftkv.errors import SnapshotDamaged, SnapshotMissing
from raftkv.storage.snapshot.loader import verify
from tests.support.ceph import Ceph
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import wait_until

STORE_TIMEOUT_S = 15.0  # duration of a call to an unresponsive Ceph
PAUSE_S = 0.003  # the writer's pause after each write


class Published:
    """A three-node cluster on `rados://`, with a client and direct access to the store."""

    def __init__(self, ceph: Ceph, location: Location, directory: Path) -> None:
        self.ceph = ceph
        self.location = location
        self.bucket = RadosBucket(location)
        self.nodes = LocalCluster(
            directory,
            base_port=find_base_port(),
            extra_args=[
                *("--snapshots", ceph.url(location)),
                *("--snapshot-entries-max", "200"),
                *("--snapshot-spacing-seconds", "1"),
                *("--backup-window", "3s"),
                *("--archive-backlog-bytes-max", "40000"),  # about 300 entries
            ],
        )
        self.nodes.start_all()
        self.nodes.wait_ready()
        self.client = SyncClient(self.nodes.api_urls(), timeout_s=20)
        self.store = PublishedSnapshots(BackupStore(self.bucket), self.client.status()["cluster_id"])

    def archive(self, name: str | None = None) -> dict[str, Any]:
        status = self.nodes.status(name or self.nodes.wait_leader())
        return {} if status is None else status["archive"] or {}

    def close(self) -> None:
        self.client.close()
        self.bucket.close()
        self.nodes.close()


@pytest.fixture
def published(ceph: Ceph, tmp_path: Path) -> Iterator[Published]:
    instance = Published(ceph, ceph.new_location(), tmp_path / "nodes")
    try:
        yield instance
    finally:
        ceph.resume_osd()
        instance.close()


class Writer:
    """Puts a few hundred keys per second until stopped. A higher rate would starve Ceph of CPU.

    It records the number of acknowledged writes and the highest latency.
    """

    def __init__(self, urls: list[str]) -> None:
        self.acknowledged = 0
        self.longest_s = 0.0
        self._urls = urls
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._work)

    def __enter__(self) -> Writer:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._thread.join()

    def _work(self) -> None:
        with SyncClient(self._urls, timeout_s=20) as client:
            for number in itertools.count():
                if self._stopped.wait(PAUSE_S):
                    return
                began = time.monotonic()
                try:
                    client.put(f"key/{number % 500}", b"%d" % number * 20)
                except ClientError:
                    continue
                self.longest_s = max(self.longest_s, time.monotonic() - began)
                self.acknowledged += 1


def test_leader_publishes_automatically_and_on_demand_through_any_node(published: Published) -> None:
    nodes, client = published.nodes, published.client
    with Writer(nodes.api_urls()) as writer:
        wait_until(lambda: writer.acknowledged > 450, "writes go through")
        wait_until(lambda: len(published.store.list()) >= 2, "snapshots arrive by themselves")
    follower = next(name for name in nodes.names if name != nodes.wait_leader())
    snapshot = client.create_snapshot(nodes.api_url(follower), timeout_s=60)
    newest = published.store.list()[-1].manifest
    assert (newest.id, newest.revision) == (
        snapshot["id"],
        client.status(nodes.api_url(follower))["revision"],
    )
    assert client.verify_snapshot(snapshot["id"], nodes.api_url(follower), timeout_s=60)["verified"]
    for name in nodes.names:
        assert snapshot["id"] in [snapshot["id"] for snapshot in client.snapshots(nodes.api_url(name))]
    states = [published.archive(name)["state"] for name in nodes.names]
    assert sorted(set(states)) in (["idle", "standby"], ["publishing", "standby"])
    assert states.count("standby") == 2


@pytest.mark.pre_release
def test_paused_osd_blocks_neither_writes_nor_compaction_and_publishing_resumes(
    published: Published,
) -> None:
    nodes, ceph = published.nodes, published.ceph
    with Writer(nodes.api_urls()) as writer:
        wait_until(lambda: published.store.list(), "a first snapshot")
        ceph.run("pause-osd")
        before = writer.acknowledged
        writer.longest_s = 0.0
        wait_until(lambda: published.archive().get("state") == "failing", "the failure is reported")
        wait_until(lambda: writer.acknowledged > before + 1_000, "writes continue")
        assert writer.longest_s < STORE_TIMEOUT_S, "no write waits for the store"

        def compacted_leader() -> dict[str, Any] | None:
            status = nodes.status(nodes.wait_leader())
            entries = status["journal"]["last_index"] - status["journal"]["first_index"]
            return status if entries < 4 * 200 + 300 else None

        leader = wait_until(compacted_leader, "the journal is compacted")
        assert "Ceph" in leader["archive"]["error"]
        ceph.resume_osd()
        applied = leader["applied_index"]
        wait_until(lambda: published.archive().get("index", 0) > applied, "it catches up by itself")
    assert published.archive()["failures_in_row"] == 0


def test_nodes_stop_in_time_while_the_store_hangs(published: Published) -> None:
    nodes, ceph = published.nodes, published.ceph
    published.client.put("k", b"v")
    ceph.run("pause-osd")
    leader = nodes.wait_leader()
    published.client.start_snapshot(nodes.api_url(leader))
    wait_until(lambda: published.archive(leader)["state"] == "publishing", "a publication hangs")
    assert [nodes.stop(name, timeout_s=60) for name in nodes.names] == [0, 0, 0]  # The store still hangs.


@pytest.mark.pre_release
def test_killed_publisher_leaves_no_partial_snapshot_and_the_next_leader_resumes(
    published: Published,
) -> None:
    with Writer(published.nodes.api_urls()):
        for _ in range(2):
            kill_while_publishing(published)
    snapshot = published.client.create_snapshot(timeout_s=60)
    wait_until(lambda: published.archive().get("state") == "idle", "it is done")
    assert snapshot["id"] in [each.snapshot for each in published.store.catalogue().snapshots]

    def has_only_whole_snapshots() -> bool:
        """The leader may prune a snapshot between the two listings."""
        snapshots = published.store.catalogue().snapshots
        expected = {name for each in snapshots for name in each.objects() if name != each.pin_object}
        return set(filter(snapshot_of, published.ceph.object_names(published.location))) == expected

    wait_until(has_only_whole_snapshots, "no partial snapshot is left")


def snapshot_of(name: str) -> str:
    """Returns the snapshot id in an object's name, or "" if the object belongs to no snapshot."""
    parts = name.split(".")
    return parts[1] if parts[1:] and parts[1].count("-") > 2 else ""


def kill_while_publishing(published: Published) -> None:
    nodes, store = published.nodes, published.store
    leader = nodes.wait_leader()
    uploads = published.archive(leader).get("uploads", 0)
    wait_until(lambda: published.archive(leader).get("uploads", 0) != uploads, "it publishes")
    wait_until(lambda: published.archive(leader).get("state") == "publishing", "and again")
    nodes.kill(leader)
    for manifest in store.list():
        try:
            verify(store, manifest.manifest.id)
        except (SnapshotMissing, SnapshotDamaged):
            # The next leader may have pruned it meanwhile. Whatever is still listed must be whole.
            if manifest.manifest.id in [listed.manifest.id for listed in store.list()]:
                raise
    newest = store.list()[-1].manifest.index
    successor = nodes.wait_leader()
    wait_until(lambda: published.archive(successor).get("index", 0) > newest, "the next leader publishes")
    nodes.start(leader)
    nodes.wait_ready()
