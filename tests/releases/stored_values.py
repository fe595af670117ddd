"""Real data of a release that keeps values in the store: large values, packs of cold ones, and a mirror.

The archive is like those of `stored_data.py`, with `mirror/` beside `store/`, and without `expected.json`,
since `VALUES` says what it holds.
"""

from __future__ import annotations

import time
from pathlib import Path

from raftkv.client import SyncClient
from tests.releases.history import Build, MixedCluster
from tests.releases.stored_data import archive_cluster, wait_until_shipped, write_backup_key
from tests.support.waiting import wait_until

QUOTA_BYTES = 64 << 10
COLD_VALUES = 16  # in each round; together they exceed three quarters of the quota, so they must move


def _values(prefix: str) -> dict[str, bytes]:
    cold = {f"{prefix}/cold/{number}": b"%04d" % number * 800 for number in range(COLD_VALUES)}
    return {f"{prefix}/small": b"in memory", f"{prefix}/large": prefix.encode() * 3000, **cold}


VALUES = _values("snapshot") | _values("log")


def settings(directory: Path, store: str = "store", mirror: str = "mirror") -> list[str]:
    return [
        "--values-in-store",
        f"--snapshots=file://{directory}/{store}",
        f"--mirror=file://{directory}/{mirror}",
        "--value-bytes-max=4KiB",
        f"--quota-bytes={QUOTA_BYTES}",
        "--archive-interval=100ms",
    ]


def record_values(build: Build, directory: Path, archive: Path, *, encrypted: bool) -> None:
    arguments = settings(directory) + (write_backup_key(directory) if encrypted else [])
    with MixedCluster(directory, build, nodes=1, extra_args=arguments) as cluster:
        start_and_write_values(cluster)
    archive_cluster(cluster, archive)


def start_and_write_values(cluster: MixedCluster) -> None:
    cluster.start_all()
    cluster.wait_ready()
    cluster.wait_level()
    wait_until(lambda: (cluster.status("n1")["values"] or {}).get("enabled"))
    with SyncClient(cluster.api_urls(), timeout_s=100) as client:
        _write_and_wait_for_moves(client, cluster, "snapshot")
        client.create_snapshot()
        _write_and_wait_for_moves(client, cluster, "log")
    wait_until_shipped(cluster)
    _wait_until_mirrored(cluster)


def _write_and_wait_for_moves(client: SyncClient, cluster: MixedCluster, prefix: str) -> None:
    client.put(f"{prefix}/deleted", bytes(5000))
    client.delete(f"{prefix}/deleted")
    for key, value in _values(prefix).items():
        client.put(key, value)
    wait_until(lambda: cluster.status("n1")["values"]["memory_bytes"] < QUOTA_BYTES * 3 // 4, "a pack")


def _wait_until_mirrored(cluster: MixedCluster) -> None:
    called_at = time.monotonic()

    def has_caught_up() -> bool:
        elapsed_s, lag_s = time.monotonic() - called_at, cluster.status("n1")["mirror"]["lag_s"]
        return lag_s is not None and lag_s < elapsed_s

    wait_until(has_caught_up, "the mirror")
