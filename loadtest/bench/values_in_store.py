"""Checks that values in a real Ceph survive kill -9 and a store that hangs, within the limit on memory.

Run it with `scripts/bench.py --values-in-store GIB`. It starts its own Ceph with one OSD under /tmp, and
needs about three times GIB of disk there. The large value has a fifth of that size.
"""

from __future__ import annotations

import hashlib
import http.client
import os
import random
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

from cluster.local import find_base_port
from loadtest.bench.flat_cost import connect, pid_of, proc_field, request, status
from loadtest.bench.processes import with_children
from loadtest.bench.results import markdown
from raftkv.client import LineResult, SyncClient
from tests.support.local_cluster import LocalCluster

CEPH_SCRIPT = Path(__file__).parents[2] / "scripts" / "ceph-dev.sh"
MIB, GIB = 1 << 20, 1 << 30
MEMORY_BYTES_MAX = 512 * MIB
VALUE_BYTES = 50_000
SMALL_KEYS, SMALL_BYTES = 1000, 4096
CLIENTS = 12
PAUSE_SECONDS = 60
FULL_SECONDS_MAX = 120  # how long a write may be rejected while values move to the store

_RANDOM = random.Random(1).randbytes(64 * MIB)


@dataclass(frozen=True, slots=True)
class Result:
    title: str
    measured: float
    target: float
    detail: str = ""
    at_least: bool = False

    @property
    def is_met(self) -> bool:
        return self.measured >= self.target if self.at_least else self.measured <= self.target

    def row(self) -> tuple[str, ...]:
        target = f"at {'least' if self.at_least else 'most'} {self.target:g}"
        return self.title, f"{self.measured:.3g}", target, "ok" if self.is_met else "MISSED", self.detail


def run(directory: Path, gib: float) -> int:
    """Prints the results, and returns 1 if a target was missed."""
    results, started = [], time.monotonic()
    try:
        for result in measure(directory, int(gib * GIB)):
            print(f"{time.monotonic() - started:4.0f} s  {'  '.join(result.row())}", flush=True)
            results.append(result)
    finally:
        print(markdown(("", "measured", "target", "", "detail"), [each.row() for each in results]))
    return int(not all(each.is_met for each in results))


def measure(directory: Path, size_bytes: int) -> Iterator[Result]:
    keys = size_bytes // VALUE_BYTES
    with (
        running_ceph(3 * size_bytes + 8 * GIB) as ceph,
        running(directory, ceph.url("values"), "--values-in-store") as cluster,
    ):
        yield from large_value(cluster, ceph, directory, size_bytes // 5)
        put_small_values(cluster)
        yield from fill(cluster, keys)
        yield read_back("wrong values in a sample", cluster, range(0, keys, 7))
        yield peak_memory("filling", cluster)
        cluster.kill_all()
        cluster.start_all()
        cluster.wait_ready()
        yield read_back("wrong values after kill -9 of all nodes", cluster, range(keys))
        yield peak_memory("reading", cluster)
        cache_small_values(cluster)
        yield from paused_osd(cluster, ceph)


# --- small and cached values -------------------------------------------------------------------------------


def put_small_values(cluster: LocalCluster) -> None:
    """These are older than the values of `fill`, so they leave memory."""
    with SyncClient(cluster.api_urls()) as client:
        lines = ({"key": f"cached/{n}", "value": value_of(n, SMALL_BYTES)} for n in range(SMALL_KEYS))
        client.batch(({"op": "put", **line} for line in lines), check_line)


def check_line(result: LineResult) -> None:
    if result.error is not None:
        raise result.error


def cache_small_values(cluster: LocalCluster) -> None:
    with closing(connect(cluster, cluster.wait_leader())) as connection:
        for number in range(SMALL_KEYS):
            request(connection, "GET", f"/v1/kv/cached/{number}", b"")


# --- a large value -----------------------------------------------------------------------------------------


def large_value(cluster: LocalCluster, ceph: Ceph, directory: Path, size_bytes: int) -> Iterator[Result]:
    leader = cluster.wait_leader()
    curl = ("curl", "--silent", "--show-error", "--fail", "--output", os.devnull)
    url = f"{cluster.api_url(leader)}/v1/kv/large"
    before = {pid: proc_field(pid, "status", "VmRSS") for pid in pids(cluster)}
    for pid in before:
        Path(f"/proc/{pid}/clear_refs").write_text("5")  # resets VmHWM
    with tempfile.NamedTemporaryFile(dir=directory) as file:
        for at in range(0, size_bytes, len(_RANDOM)):
            file.write(_RANDOM[: size_bytes - at])
        file.flush()
        os.fsync(file.fileno())
        for what, ours, bare in (
            ("put", (*curl, "--upload-file", file.name, url), ceph.rados("put", "large", file.name)),
            ("get", (*curl, url), ceph.rados("get", "large", os.devnull)),
        ):
            bare_rate, rate = (size_bytes / seconds_of(command) / 1e6 for command in (bare, ours))
            title = f"rate of {what.upper()} of {size_bytes / GIB:.2g} GiB / rados {what}"
            yield Result(title, rate / bare_rate, 0.5, f"{rate:.0f} / {bare_rate:.0f} MB/s", at_least=True)
        extra_kib = max(proc_field(pid, "status", "VmHWM") - rss for pid, rss in before.items())
        yield Result("extra memory for the large value, MiB", extra_kib / 1024, 64)
        subprocess.run(ceph.rados("rm", "large"), check=True)
        file.seek(0)
        expected = hashlib.file_digest(file, "sha256").digest()
    with closing(connect(cluster, leader)) as connection:
        connection.request("GET", "/v1/kv/large")
        response, digest = connection.getresponse(), hashlib.sha256()
        while block := response.read(MIB):
            digest.update(block)
    if digest.digest() != expected:
        raise RuntimeError("the large value was read back with different content")


def seconds_of(command: Sequence[str]) -> float:
    started = time.monotonic()
    subprocess.run(command, check=True)
    return time.monotonic() - started


# --- more data than memory ---------------------------------------------------------------------------------


def fill(cluster: LocalCluster, keys: int) -> Iterator[Result]:
    """Creates all keys with empty values, and then gives a fifth and finally all of them their values. So the
    two restarts and the two new members have the same number of keys, and five times the bytes."""
    with SyncClient(cluster.api_urls()) as client:
        client.batch(({"op": "put", "key": key_of(n), "value": b""} for n in range(keys)), check_line)
    seconds = []
    for numbers, member in zip((range(keys // 5), range(keys // 5, keys)), ("n4", "n5"), strict=True):
        started = time.monotonic()
        rejected = in_parallel(cluster, [cluster.wait_leader()], numbers, put_value)
        rate = len(numbers) * VALUE_BYTES / (time.monotonic() - started) / 1e6
        print(f"{numbers.stop:,} values: {rate:.0f} MB/s, {rejected} writes had to be retried", flush=True)
        seconds.append(restart_and_join(cluster, member))
    for title, fifth, whole in zip(("restart", "new member"), *seconds, strict=True):
        detail = f"{whole:.1f} s / {fifth:.1f} s, for {keys:,} keys"
        yield Result(f"time of a {title} / with a fifth of the values", whole / fifth, 1.5, detail)


def put_value(connection: http.client.HTTPConnection, number: int) -> int:
    """Returns how often the write was rejected."""
    deadline, rejected = time.monotonic() + FULL_SECONDS_MAX, 0
    while True:
        connection.request("PUT", f"/v1/kv/{key_of(number)}", value_of(number, VALUE_BYTES))
        response = connection.getresponse()
        body = response.read()
        if response.status < 300:
            return rejected
        if response.status not in (429, 503, 507) or time.monotonic() > deadline:
            raise RuntimeError(f"a PUT failed with {response.status}: {body.decode()}")
        rejected += 1
        time.sleep(0.1)


def restart_and_join(cluster: LocalCluster, member: str) -> tuple[float, float]:
    """Returns the seconds until a killed follower is ready again, and until the new `member` is."""

    def start(name: str) -> float:
        started = time.monotonic()
        cluster.start(name)
        cluster.wait_ready([name])
        return time.monotonic() - started

    leader = cluster.wait_leader()
    follower = next(name for name in cluster.founders if name != leader)
    cluster.kill(follower)
    restart_s = start(follower)
    with SyncClient(cluster.api_url(leader)) as client:
        client.add_member(member, peer=cluster.raft_address(member), client_url=cluster.api_url(member))
        join_s = start(member)
        client.remove_member(member)
    cluster.kill(member)
    return restart_s, join_s


def peak_memory(phase: str, cluster: LocalCluster) -> Result:
    peak = max(proc_field(pid, "status", "VmHWM") << 10 for pid in pids(cluster))
    return Result(f"peak memory while {phase} / limit", peak / MEMORY_BYTES_MAX, 1.1, f"{peak // MIB} MiB")


def read_back(title: str, cluster: LocalCluster, numbers: range) -> Result:
    def is_wrong(connection: http.client.HTTPConnection, number: int) -> int:
        return request(connection, "GET", f"/v1/kv/{key_of(number)}", b"") != value_of(number, VALUE_BYTES)

    started = time.monotonic()
    wrong = in_parallel(cluster, cluster.founders, numbers, is_wrong)
    size_bytes = len(numbers) * VALUE_BYTES
    rate = size_bytes / (time.monotonic() - started) / 1e6
    detail = f"{size_bytes / GIB:.3g} GiB in {len(numbers):,} values, {rate:.0f} MB/s"
    return Result(title, wrong, 0, detail)


def in_parallel(
    cluster: LocalCluster,
    names: Sequence[str],
    numbers: range,
    work: Callable[[http.client.HTTPConnection, int], int],
) -> int:
    """Spreads the numbers over connections to these nodes, and returns the sum of the results."""

    def client(first: int) -> int:
        with closing(connect(cluster, names[first % len(names)])) as connection:
            return sum(work(connection, number) for number in numbers[first::CLIENTS])

    with ThreadPoolExecutor(CLIENTS) as pool:
        return sum(pool.map(client, range(CLIENTS)))


def key_of(number: int) -> str:
    return f"data/{number:08}"


def value_of(number: int, size: int) -> bytes:
    """Returns incompressible bytes that differ for each number."""
    start = number * 2_654_435_761 % (len(_RANDOM) - size)
    return number.to_bytes(8) + _RANDOM[start : start + size - 8]


# --- a store that hangs ------------------------------------------------------------------------------------


def paused_osd(cluster: LocalCluster, ceph: Ceph) -> Iterator[Result]:
    """Writes small values and reads cached ones, while cold reads on every node wait for the store."""
    leader, latencies, failed = cluster.wait_leader(), list[float](), 0
    term = status(cluster, leader)["term"]

    def read_cold(name: str) -> None:
        for number in range(SMALL_KEYS):
            if time.monotonic() < deadline:
                cluster.get(name, f"/v1/kv/{key_of(number)}")

    ceph.run("pause-osd")
    deadline = time.monotonic() + PAUSE_SECONDS
    try:
        with (
            closing(connect(cluster, leader)) as connection,
            ThreadPoolExecutor(len(cluster.founders)) as pool,
        ):
            cold = pool.map(read_cold, cluster.founders)
            while (started := time.monotonic()) < deadline:
                number = len(latencies) % SMALL_KEYS
                try:
                    request(connection, "PUT", f"/v1/kv/small/{number}", b"value")
                    found = request(connection, "GET", f"/v1/kv/cached/{number}", b"")
                    failed += found != value_of(number, SMALL_BYTES)
                except RuntimeError:
                    failed += 1
                latencies.append(time.monotonic() - started)
                time.sleep(0.01)
            list(cold)
    finally:
        ceph.run("resume-osd")
    elections = max(status(cluster, name)["term"] for name in cluster.founders) - term
    yield Result(f"elections while the OSD is paused for {PAUSE_SECONDS} s", elections, 0)
    detail = f"{len(latencies):,} pairs, the slowest in {max(latencies) * 1000:.0f} ms"
    yield Result("failed small writes and cached reads in that time", failed, 0, detail)


# --- the processes -----------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Ceph:
    directory: Path
    size_bytes: int

    def run(self, *arguments: str) -> None:
        environment = {**os.environ, "CEPH_DIR": str(self.directory), "CEPH_OSD_SIZE": str(self.size_bytes)}
        subprocess.run([CEPH_SCRIPT, *arguments], env=environment, check=True, stdout=subprocess.DEVNULL)

    def url(self, namespace: str) -> str:
        return f"rados://raftkv/{namespace}?conf={self.directory}/ceph.conf&keyring={self.directory}/client.keyring"

    def rados(self, *arguments: str) -> tuple[str, ...]:
        """Returns the command line of Ceph's own client."""
        return "rados", "--conf", f"{self.directory}/ceph.conf", "--pool", "raftkv", *arguments


@contextmanager
def running_ceph(size_bytes: int) -> Iterator[Ceph]:
    parent = Path(tempfile.mkdtemp(prefix="raftkv-ceph-", dir="/tmp"))  # socket paths must be short
    ceph = Ceph(parent / "c", size_bytes)
    try:
        ceph.run("start")
        # `rados put` writes one object, and the default limit is 128 MiB.
        ceph.run("ceph", "config", "set", "osd", "osd_max_object_size", str(4 * GIB - MIB))
        yield ceph
    finally:
        ceph.run("reset")
        shutil.rmtree(parent, ignore_errors=True)


@contextmanager
def running(directory: Path, store: str, *arguments: str) -> Iterator[LocalCluster]:
    """Runs three nodes, and leaves room for two that join later."""
    arguments = ("--snapshots", store, "--memory-bytes-max", str(MEMORY_BYTES_MAX), *arguments)
    with (
        tempfile.TemporaryDirectory(dir=directory) as data,
        LocalCluster(
            Path(data), nodes=5, founders=3, base_port=find_base_port(5), extra_args=arguments
        ) as cluster,
    ):
        cluster.start_all()
        cluster.wait_ready()
        try:
            yield cluster
        except Exception:
            for name in cluster.names:
                print(*cluster.last_log_lines(name), sep="\n")
            raise


def pids(cluster: LocalCluster) -> list[int]:
    return with_children([pid_of(cluster, name) for name in cluster.founders])
