"""Checks that a write's cost does not grow with the data, and that a node stays within its memory limit.

Run it with `scripts/bench.py --flat-cost`. It needs Linux, 1 GB of memory, 2 GB of disk and about 3 minutes.
"""

from __future__ import annotations

import base64
import http.client
import json
import os
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from cluster.local import LocalCluster, find_base_port
from loadtest.bench.processes import cpu_seconds
from loadtest.bench.results import markdown
from raftkv.client import SyncClient

VALUE_BYTES = 20_000
KEY_COUNTS = (2_000, 20_000)  # 40 MB and 400 MB
SNAPSHOTS_MEASURED = 2
CLIENTS = 8
MEMORY_BYTES_MAX = 256 << 20
BATCH_BYTES = 256 << 10
BATCH_LINES = 2_000
WAIT_SECONDS_MAX = 120

AMPLIFICATION_MAX = 3.5
CPU_RATIO_MAX = 1.2
MEMORY_RATIO_MAX = 1.1


def run(directory: Path) -> int:
    """Prints the results, and returns 1 if a target was missed."""
    rows: list[tuple[str, float, float]] = []
    cpu_us = []
    for keys in KEY_COUNTS:
        amplification, microseconds = write_cost(directory, keys)
        size = f"{keys * VALUE_BYTES // 10**6} MB"
        print(f"{size}: {microseconds:.0f} µs of CPU time per overwrite", flush=True)
        rows.append((f"bytes written per byte put, with {size}", amplification, AMPLIFICATION_MAX))
        cpu_us.append(microseconds)
    rows.append(("CPU time of a write at ten times the data", cpu_us[1] / cpu_us[0], CPU_RATIO_MAX))
    for value_bytes in (10, VALUE_BYTES):  # with tiny values, memory runs out before the quota
        for phase, peak in memory_peaks(directory, value_bytes):
            title = f"peak memory / limit, {value_bytes}-byte values, {phase}"
            rows.append((title, peak / MEMORY_BYTES_MAX, MEMORY_RATIO_MAX))
    print(markdown(("", "measured", "at most"), [(title, f"{x:.2f}", f"{most}") for title, x, most in rows]))
    return int(any(measured > most for _, measured, most in rows))


def write_cost(directory: Path, keys: int) -> tuple[float, float]:
    """Overwrites incompressible values on one node, from the end of one snapshot to the end of a later one.

    Returns the bytes written to disk per byte put, and the CPU time per write in microseconds.
    """
    with running(directory, nodes=1) as cluster, ThreadPoolExecutor(CLIENTS) as pool:
        (name,), written = cluster.names, 0
        pid = pid_of(cluster, name)

        def put_all(numbers: Sequence[int]) -> None:
            with closing(connect(cluster, name)) as connection:
                for number in numbers:
                    request(connection, "PUT", f"/v1/kv/k{number % keys:07}", os.urandom(VALUE_BYTES))

        def write_until(done: Callable[[], bool]) -> None:
            nonlocal written
            while not done():
                numbers = range(written, written + 200)
                list(pool.map(put_all, (numbers[n::CLIENTS] for n in range(CLIENTS))))
                written = numbers.stop

        def write_until_next_snapshot() -> None:
            latest = status(cluster, name)["snapshot"]["id"]
            write_until(lambda: status(cluster, name)["snapshot"]["id"] != latest)

        write_until(lambda: written >= keys)
        write_until_next_snapshot()
        first, disk_bytes, cpu_s = written, proc_field(pid, "io", "write_bytes"), cpu_seconds([pid])
        for _ in range(SNAPSHOTS_MEASURED):
            write_until_next_snapshot()
        writes = written - first
        amplification = (proc_field(pid, "io", "write_bytes") - disk_bytes) / (writes * VALUE_BYTES)
        return amplification, (cpu_seconds([pid]) - cpu_s) / writes * 1e6


def memory_peaks(directory: Path, value_bytes: int) -> Iterator[tuple[str, int]]:
    """Takes three limited nodes through each phase, and yields the highest resident memory of any so far."""
    with running(directory, "--memory-bytes-max", str(MEMORY_BYTES_MAX), nodes=3) as cluster:
        leader = cluster.wait_leader()
        follower = next(name for name in cluster.names if name != leader)

        def peak() -> int:
            return max(proc_field(pid_of(cluster, name), "status", "VmHWM") for name in cluster.names) << 10

        keys = put_batches(cluster, leader, value_bytes, keys_max=10**9)
        print(f"{value_bytes}-byte values: full at {keys:,} keys", flush=True)
        yield "filling", peak()

        cluster.kill(follower)
        put_batches(cluster, leader, value_bytes, keys_max=keys)
        cluster.start(follower)
        cluster.wait_ready([follower], WAIT_SECONDS_MAX)
        if "snapshot_installed" not in cluster.log_path(follower).read_text():
            raise RuntimeError("the follower caught up without a snapshot")
        yield "catching up", peak()

        with SyncClient(cluster.api_url(leader)) as client:
            while client.delete_prefix("k").more:
                pass
        deadline = time.monotonic() + WAIT_SECONDS_MAX
        while put_batches(cluster, leader, value_bytes, keys_max=keys // 2) < keys // 2:
            if time.monotonic() > deadline:
                raise RuntimeError("the emptied cluster still rejects writes")
            time.sleep(1)
        yield "deleting and refilling", peak()


def put_batches(cluster: LocalCluster, name: str, value_bytes: int, keys_max: int) -> int:
    """Writes keys from the first one on until a write is rejected, and returns how many were written."""
    written = 0
    with closing(connect(cluster, name)) as connection:
        while written < keys_max:
            numbers = range(written, min(keys_max, written + min(BATCH_LINES, BATCH_BYTES // value_bytes)))
            values = (base64.b64encode(os.urandom(value_bytes))[:value_bytes].decode() for _ in numbers)
            lines = (
                json.dumps({"key": f"k{n:07}", "value": v}) for n, v in zip(numbers, values, strict=True)
            )
            responses = request(connection, "POST", "/v1/batch", "\n".join(lines).encode()).splitlines()
            for response in responses:
                if json.loads(response)["status"] >= 300:
                    return written
                written += 1
    return written


@contextmanager
def running(directory: Path, *arguments: str, nodes: int) -> Iterator[LocalCluster]:
    with (
        tempfile.TemporaryDirectory(dir=directory) as data,
        LocalCluster(
            Path(data), nodes=nodes, base_port=find_base_port(nodes), extra_args=arguments
        ) as cluster,
    ):
        cluster.start_all()
        cluster.wait_ready()
        yield cluster


def connect(cluster: LocalCluster, name: str) -> http.client.HTTPConnection:
    return http.client.HTTPConnection(cluster.host(name), cluster.api_port(name), timeout=WAIT_SECONDS_MAX)


def request(connection: http.client.HTTPConnection, method: str, path: str, body: bytes) -> bytes:
    connection.request(method, path, body, {"Content-Type": "application/octet-stream"})
    response = connection.getresponse()
    content = response.read()
    if response.status >= 300:
        raise RuntimeError(f"{method} {path} failed with {response.status}: {content.decode()}")
    return content


def status(cluster: LocalCluster, name: str) -> dict[str, Any]:
    found = cluster.status(name)
    if found is None:
        raise RuntimeError(f"{name} does not respond: {cluster.last_log_lines(name)}")
    return found


def pid_of(cluster: LocalCluster, name: str) -> int:
    pid = cluster.pid(name)
    if pid is None:
        raise RuntimeError(f"{name} has stopped: {cluster.last_log_lines(name)}")
    return pid


def proc_field(pid: int, file: str, field: str) -> int:
    lines = Path(f"/proc/{pid}/{file}").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith(f"{field}:"))
