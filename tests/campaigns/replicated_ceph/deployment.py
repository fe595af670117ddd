"""The nodes that use Ceph, the clients that write to them throughout, and the checks of both."""

from __future__ import annotations

import itertools
import random
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.request import ProxyHandler, build_opener

from cluster.local import find_base_port
from raftkv.client import ClientError, SyncClient
from tests.campaigns.replicated_ceph.ceph import ReplicatedCeph
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import HANG_S, wait_until

# The size of a value, by its key's prefix. Only small ones go through the log.
SIZES = {"small": 100, "offloaded": 70_000, "large": 2 << 20}
LARGE_KEYS = [f"large/{number}" for number in range(24)]
READERS = 8
READ_S = 12  # less than any timeout of Ceph, so a read can't pass by waiting for an error
FLAGS = (
    *("--values-in-store", "--value-bytes-max=65536", "--snapshot-interval-seconds=45"),
    # Up to eight Ceph daemons share the machine.
    *("--election-timeout-ms-min=2s", "--election-timeout-ms-max=4s", "--heartbeat-ms=400ms"),
)


def report(text: str) -> None:
    print(time.strftime("%T"), text, flush=True)


def value_of(key: str) -> bytes:
    return random.Random(key).randbytes(SIZES[key.partition("/")[0]])


class Deployment:
    def __init__(self, root: Path, ceph: ReplicatedCeph) -> None:
        self.ceph = ceph
        self.large_objects: list[str] = []  # the names in Ceph of the values of `LARGE_KEYS`
        self._root = root
        self._acknowledged: list[str] = []
        self._failures: Counter[str] = Counter()
        stores = ("--snapshots", ceph.authorize("raftkv", "rw"), "--mirror", (root / "mirror").as_uri())
        self.cluster = LocalCluster(root / "nodes", base_port=find_base_port(), extra_args=(*stores, *FLAGS))

    def start(self) -> None:
        self.cluster.start_all()
        self.cluster.wait_ready(timeout_s=HANG_S)
        wait_until(lambda: (self.status()["values"] or {}).get("mode") == "on", "tiered storage is off")
        self.wait_archived()
        with SyncClient(self.cluster.api_urls(), timeout_s=60) as client:
            for key in LARGE_KEYS:
                client.put(key, value_of(key))
        self._acknowledged += LARGE_KEYS
        mirror = self._root / "mirror"
        wait_until(lambda: len(list(mirror.rglob("values.*.0"))) >= len(LARGE_KEYS), "the mirror is behind")
        self.large_objects = [path.name for path in mirror.rglob("values.*.0")]

    def status(self) -> dict[str, Any]:
        return wait_until(lambda: self.cluster.status(self.cluster.wait_leader(HANG_S)))

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Writes until the block ends. Small values don't need Ceph, so none of them may fail."""
        stop = threading.Event()
        with ThreadPoolExecutor() as pool:
            writers = [pool.submit(self._write, prefix, stop) for prefix in ("small", "offloaded")]
            try:
                yield
            finally:
                stop.set()
        for writer in writers:
            writer.result()
        report(f"failed writes: {dict(self._failures)}")
        assert not self._failures["small"]

    def _write(self, prefix: str, stop: threading.Event) -> None:
        with SyncClient(self.cluster.api_urls(), timeout_s=30) as client:
            for number in itertools.takewhile(lambda _: not stop.wait(1), itertools.count()):
                key = f"{prefix}/{number}"
                try:
                    client.put(key, value_of(key))
                except ClientError:
                    self._failures[prefix] += 1
                else:
                    self._acknowledged.append(key)

    def wait_archived(self) -> None:
        """Waits until the backup has a write that is made now."""
        with SyncClient(self.cluster.api_urls(), timeout_s=60) as client:
            client.put("marker", b"")
        index = self.status()["commit_index"]
        wait_until(lambda: (self.status()["log_archive"]["index"] or 0) >= index, "backups have not resumed")

    def alarms(self) -> set[str]:
        statuses = self.cluster.statuses().values()
        return {alarm["name"] for status in statuses if status for alarm in status["alarms"]}

    def are_backups_failing(self) -> bool:
        return bool(self.status()["log_archive"]["state"] == "failing")

    def wait_backups_fail(self) -> None:
        wait_until(self.are_backups_failing, "the fault had no effect")

    def wait_healthy(self) -> None:
        self.wait_archived()
        wait_until(lambda: not self.alarms(), "an alarm has not cleared")
        assert all(map(self.cluster.alive, self.cluster.names))

    def check_reads(self) -> None:
        """Every large value must be readable at the first attempt, whatever the state of Ceph."""
        slowest_s = _check_values(self.cluster, LARGE_KEYS)
        report(f"read {len(LARGE_KEYS)} large values, the slowest in {slowest_s:.1f} s")

    def check_restore(self) -> None:
        """A read-only user restores every acknowledged write from a degraded Ceph, without the mirror."""
        self.wait_archived()
        self.cluster.kill_all()
        (self._root / "mirror").rename(self._root / "lost-mirror")
        source = self.ceph.authorize("reader", "r")
        self.ceph.kill("osd.0", "mon.c")
        store = ("--snapshots", (self._root / "new-store").as_uri())
        with LocalCluster(
            self._root / "restored",
            nodes=1,
            base_port=find_base_port(1),
            extra_args=(*store, "--mirror=none", *FLAGS),
        ) as restored:
            member = f"n1={restored.raft_address('n1')},{restored.api_url('n1')}"
            target = ("--data-dir", restored.node_dir("n1"), "--only", "n1", "--member", member, *store)
            restore = (sys.executable, "-m", "raftkv", "backup", "restore", "--from", source)
            subprocess.run([*restore, *target], check=True, timeout=HANG_S)
            restored.start_all()
            restored.wait_ready(timeout_s=HANG_S)
            _check_values(restored, self._acknowledged)
        report(f"restored all {len(self._acknowledged)} keys")


def _check_values(cluster: LocalCluster, keys: Sequence[str]) -> float:
    """Returns the duration of the slowest read. It avoids the Python client, whose retries hide failures."""
    opener = build_opener(ProxyHandler({}))

    def read(key: str) -> float:
        began = time.monotonic()
        with opener.open(f"{cluster.api_url('n1')}/v1/kv/{key}?timeout={READ_S}", timeout=READ_S + 1) as body:
            assert body.read() == value_of(key), key
        return time.monotonic() - began

    with ThreadPoolExecutor(READERS) as pool:
        return max(pool.map(read, keys))
