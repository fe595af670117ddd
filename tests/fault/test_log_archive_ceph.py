"""Archives the log to a real Ceph whose only OSD is killed. No write waits, and no entry is lost."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from cluster.local import find_base_port
from raftkv.backup.buckets.rados import RadosBucket
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.reading.recovery import Target, recover
from raftkv.client import SyncClient
from tests.cluster.offloaded_values import check_crash_and_restore
from tests.support.ceph import Ceph
from tests.support.local_cluster import LocalCluster


def log_archive(cluster: LocalCluster) -> dict[str, Any]:
    status = cluster.status(cluster.wait_leader())
    assert status is not None
    return {**status["log_archive"], "applied": status["applied_index"]}


def test_an_osd_outage_delays_no_write_and_leaves_no_gap(tmp_path: Path, ceph: Ceph) -> None:
    location = ceph.new_location()
    args = ("--snapshots", ceph.url(location))
    with (
        LocalCluster(tmp_path / "nodes", base_port=find_base_port(), extra_args=args) as cluster,
        SyncClient(cluster.api_urls(), timeout_s=10) as client,
    ):
        cluster.start_all()
        cluster.wait_ready()
        written = 0

        def write_until(condition: Callable[[], bool], what: str) -> None:
            """Keeps writing until the condition holds."""
            nonlocal written
            deadline = time.monotonic() + 120
            while not condition():
                assert time.monotonic() < deadline, f"never came: {what}: {log_archive(cluster)}"
                for _ in range(20):
                    client.put(f"{written:06d}", b"x")
                    written += 1
                time.sleep(0.1)  # Ceph needs the CPU to recover.

        write_until(lambda: log_archive(cluster)["index"] > 20, "a first range")
        ceph.run("kill-osd")
        try:  # each write meets the client's 10 s timeout, although the store is down
            write_until(lambda: log_archive(cluster)["state"] in ("lagging", "failing"), "an alarm")
        finally:
            ceph.run("start-osd")
        write_until(lambda: log_archive(cluster)["state"] == "current", "an archive that caught up")
        deadline = time.monotonic() + 120
        while (archive := log_archive(cluster))["index"] < archive["applied"]:
            assert time.monotonic() < deadline, archive
            time.sleep(0.05)
        assert archive["gaps"] == 0
    bucket = RadosBucket(location)
    try:
        recovered = recover(BackupStore(bucket), Target())
    finally:
        bucket.close()
    keys = [item.key for item in recovered.machine.scan(b"", None, written + 1)]
    assert keys == [b"%06d" % number for number in range(written)]


def test_values_in_the_store_survive_a_crash_and_a_restore(tmp_path: Path, ceph: Ceph) -> None:
    check_crash_and_restore(tmp_path, ceph.url(ceph.new_location()))
