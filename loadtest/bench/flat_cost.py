"""Checks that a write's cost does not grow with the data, and that a node stays within its memory limit.

Run it with `scripts/bench.py --flat-cost`, or name some of the `PARTS` after that flag. All of them need
Linux, 1 GB of memory, 2 GB of disk and about 5 minutes. With `--quick`, writes and restarts have a quarter of
the data.
"""

from __future__ import annotations

import base64
import http.client
import json
import os
import socket
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from cluster.local import find_base_port
from loadtest.bench.processes import cpu_seconds, take_peak_bytes
from loadtest.bench.results import markdown
from raftkv.client import SyncClient
from tests.support.local_cluster import LocalCluster

VALUE_BYTES = 20_000
KEY_COUNTS = (2_000, 20_000)  # 40 MB and 400 MB
SNAPSHOTS_MEASURED = 2
CLIENTS = 8
MEMORY_BYTES_MAX = 256 << 20
BATCH_BYTES = 256 << 10
BATCH_LINES = 2_000
WAIT_SECONDS_MAX = 120

BUFFERED_BYTES_MAX = 256 << 20
UNFINISHED_LINES, UNFINISHED_LINE_BYTES = 100, 4_000_000
RESTART_KEYS = {100: 1_000_000, VALUE_BYTES: 20_000}  # by the size of a value
JOURNAL_SHARE = 0.8  # of the keys that can be overwritten before the next snapshot is due
DELAYED_JOBS = 10_000
READY_JOBS, JOB_ROUNDS = 300, 7

AMPLIFICATION_MAX = 3.5
CPU_RATIO_MAX = 1.2
MEMORY_RATIO_MAX = 1.0
RESTART_RATIO_MAX = 8.0

PARTS = ("writes", "restart", "small-values", "large-values", "batch-lines", "delayed-jobs")


class Row(NamedTuple):
    title: str
    measured: float
    limit: float


def run(directory: Path, parts: Sequence[str], *, quick: bool) -> int:
    """Prints the results, and returns 1 if a target was missed."""
    divisor = 4 if quick else 1
    measurements = {
        "writes": write_costs(directory, divisor),
        "restart": restart_costs(directory, divisor),
        "small-values": memory_peaks(directory, 10),  # memory runs out before the quota does
        "large-values": memory_peaks(directory, VALUE_BYTES),
        "batch-lines": unfinished_lines(directory),
        "delayed-jobs": delayed_jobs(directory),
    }
    rows = [row for part in parts for row in measurements[part]]
    cells = [(row.title, f"{row.measured:.2f}", f"{row.limit}") for row in rows]
    print(markdown(("", "measured", "at most"), cells))
    return int(any(row.measured > row.limit for row in rows))


def write_costs(directory: Path, divisor: int) -> Iterator[Row]:
    cpu_us = []
    for keys in (count // divisor for count in KEY_COUNTS):
        amplification, microseconds = write_cost(directory, keys)
        size = f"{keys * VALUE_BYTES // 10**6} MB"
        print(f"{size}: {microseconds:.0f} µs of CPU time per overwrite", flush=True)
        yield Row(f"bytes written per byte put, with {size}", amplification, AMPLIFICATION_MAX)
        cpu_us.append(microseconds)
    yield Row("CPU time of a write at ten times the data", cpu_us[1] / cpu_us[0], CPU_RATIO_MAX)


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
            latest = snapshot_id(cluster, name)
            write_until(lambda: snapshot_id(cluster, name) != latest)

        write_until(lambda: written >= keys)
        write_until_next_snapshot()
        first, disk_bytes, cpu_s = written, proc_field(pid, "io", "write_bytes"), cpu_seconds([pid])
        for _ in range(SNAPSHOTS_MEASURED):
            write_until_next_snapshot()
        writes = written - first
        amplification = (proc_field(pid, "io", "write_bytes") - disk_bytes) / (writes * VALUE_BYTES)
        return amplification, (cpu_seconds([pid]) - cpu_s) / writes * 1e6


def restart_costs(directory: Path, divisor: int) -> Iterator[Row]:
    """Compares a restart just before a snapshot is due with one just after a snapshot."""
    for value_bytes, keys in RESTART_KEYS.items():
        with running(directory, nodes=1) as cluster:
            (name,) = cluster.names
            written = put_batches(cluster, name, value_bytes, keys // divisor)
            take_snapshot(cluster, name)
            shortest_s = restart_cpu_seconds(cluster, name)
            latest = snapshot_id(cluster, name)
            put_batches(cluster, name, value_bytes, int(written * JOURNAL_SHARE))
            if snapshot_id(cluster, name) != latest:
                raise RuntimeError("the node took a snapshot before its journal was long")
            longest_s = restart_cpu_seconds(cluster, name)
        data = f"{written:,} values of {value_bytes} bytes"
        print(f"{data}: a restart takes {shortest_s:.1f} to {longest_s:.1f} s of CPU time", flush=True)
        yield Row(f"restart with a long journal / without, {data}", longest_s / shortest_s, RESTART_RATIO_MAX)


def take_snapshot(cluster: LocalCluster, name: str) -> None:
    with closing(connect(cluster, name)) as connection:
        operation = json.loads(request(connection, "POST", "/v1/snapshots", b""))
        while operation["state"] == "running":
            time.sleep(0.2)
            operation = json.loads(request(connection, "GET", f"/v1/operations/{operation['id']}", b""))


def restart_cpu_seconds(cluster: LocalCluster, name: str) -> float:
    cluster.kill(name)
    cluster.start(name)
    cluster.wait_ready([name], WAIT_SECONDS_MAX)
    return cpu_seconds([pid_of(cluster, name)])


def memory_peaks(directory: Path, value_bytes: int) -> Iterator[Row]:
    """Takes three limited nodes through each phase, and yields the highest resident memory during it."""
    with running(directory, "--memory-bytes-max", str(MEMORY_BYTES_MAX), nodes=3) as cluster:
        leader = cluster.wait_leader()
        follower = next(name for name in cluster.names if name != leader)

        def peak_during(phase: str) -> Row:
            peaks = {name: take_peak_bytes(pid_of(cluster, name)) for name in cluster.names}
            listed = ", ".join(f"{name} {peak >> 20} MiB" for name, peak in peaks.items())
            print(f"{value_bytes}-byte values, {phase}: {listed}", flush=True)
            title = f"peak memory / limit, {value_bytes}-byte values, {phase}"
            return Row(title, max(peaks.values()) / MEMORY_BYTES_MAX, MEMORY_RATIO_MAX)

        keys = put_batches(cluster, leader, value_bytes, keys_max=10**9)
        print(f"{value_bytes}-byte values: {leader} is full at {keys:,} keys", flush=True)
        yield peak_during("filling")

        cluster.kill(follower)
        for _ in range(2):  # the first snapshot may have begun before the kill
            latest = snapshot_id(cluster, leader)
            while snapshot_id(cluster, leader) == latest:
                put_batches(cluster, leader, value_bytes, keys_max=keys // 2)
        cluster.start(follower)
        cluster.wait_ready([follower], WAIT_SECONDS_MAX)
        if "snapshot_installed" not in cluster.log_path(follower).read_text():
            raise RuntimeError("the follower caught up without a snapshot")
        yield peak_during("catching up")

        with SyncClient(cluster.api_url(leader)) as client:
            while client.delete_prefix("k").more:
                pass
        time.sleep(2)  # for the node to return free memory, and to notice that
        print(f"emptied: {proc_field(pid_of(cluster, leader), 'status', 'VmRSS') >> 10} MiB", flush=True)
        deadline, wanted = time.monotonic() + WAIT_SECONDS_MAX, keys // 2
        while (written := put_batches(cluster, leader, value_bytes, keys_max=wanted)) < wanted:
            if time.monotonic() > deadline:
                raise RuntimeError(f"the emptied cluster rejects writes after {written:,} keys")
            time.sleep(1)
        yield peak_during("deleting and refilling")


def unfinished_lines(directory: Path) -> Iterator[Row]:
    """Sends more unfinished lines of batches than the budget for request bodies can hold."""
    head = b"POST /v1/batch HTTP/1.1\r\nHost: raftkv\r\nContent-Length: 100000000\r\n\r\n"
    with (
        running(directory, "--buffered-body-bytes-max", str(BUFFERED_BYTES_MAX), nodes=1) as cluster,
        ExitStack() as connections,
    ):
        (name,) = cluster.names
        pid, address = pid_of(cluster, name), (cluster.host(name), cluster.api_port(name))
        before = take_peak_bytes(pid)
        for _ in range(UNFINISHED_LINES):
            connection = connections.enter_context(socket.create_connection(address, WAIT_SECONDS_MAX))
            with suppress(ConnectionError):  # the node has evicted it
                connection.sendall(head + b"x" * UNFINISHED_LINE_BYTES)
        time.sleep(1)  # for the node to read the rest
        yield Row(
            "memory of unfinished batch lines / budget",
            (take_peak_bytes(pid) - before) / BUFFERED_BYTES_MAX,
            1.0,
        )


def delayed_jobs(directory: Path) -> Iterator[Row]:
    """Compares two nodes in alternation, because the delays' leases could slow down every queue of a node."""
    with running(directory, nodes=1) as plain, running(directory, nodes=1) as loaded:
        with SyncClient(loaded.api_urls()) as client, ThreadPoolExecutor(8 * CLIENTS) as pool:
            queue = client.queue("jobs")
            list(pool.map(lambda _: queue.put("delayed", delay_s=86_400), range(DELAYED_JOBS)))
        rounds = [(job_costs(plain), job_costs(loaded)) for _ in range(JOB_ROUNDS)]
    for index, cost in enumerate(("CPU time", "duration")):
        ratio = median(behind[index] / alone[index] for alone, behind in rounds)
        yield Row(f"{cost} of a job behind {DELAYED_JOBS:,} delayed ones / alone", ratio, CPU_RATIO_MAX)


def job_costs(cluster: LocalCluster) -> tuple[float, float]:
    """Adds and runs jobs one at a time. Returns the node's CPU time and the duration, in seconds."""
    pids = [pid_of(cluster, name) for name in cluster.names]
    with SyncClient(cluster.api_urls()) as client:
        queue, cpu_s, began = client.queue("jobs"), cpu_seconds(pids), time.monotonic()
        for _ in range(READY_JOBS):
            queue.put("ready")
            with queue.take() as job:
                if job.value != b"ready":
                    raise RuntimeError("a delayed job was delivered early")
        return cpu_seconds(pids) - cpu_s, time.monotonic() - began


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


def snapshot_id(cluster: LocalCluster, name: str) -> object:
    return status(cluster, name)["snapshot"]["id"]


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
