"""Compares nodes with and without `--workers`: CPU time, rates, and the heartbeats under stress.

    .venv/bin/python -m loadtest.bench.workers [--rounds 3] [--seconds 5] [--watchers 5000]

Three local nodes run alternately with two workers each and with none. The first load is 128-byte PUTs on 256
connections to the leader, over plain HTTP and over TLS with a token. The second is single changes delivered
to all watchers over TLS. The third adds 200 clients that open a new TLS connection for each write.

The exit code is 1 unless, with workers, a PUT costs the leader's main process at most 20 µs, the rate is at
least 85% of the rate without workers, 99.9% of the leader's timers are under 50 ms late, and no election
occurs.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import re
import ssl
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from urllib.parse import urlsplit

import uvloop

from cluster.local import LocalCluster, find_base_port
from loadtest.bench import load
from loadtest.bench.processes import cpu_seconds
from loadtest.bench.requests import Case, requests, with_header
from loadtest.bench.results import report_targets
from raftkv.client import SyncClient

WORKERS = 2
PUT = Case("put", 128, 256)
RECONNECTING = Case("put", 128, 200)
CPU_US_MAX = 20.0
RATE_KEPT_MIN = 0.85
LATE_S_MAX = 0.05
LATE_SHARE_MAX = 0.001
OPENING_MAX = 64  # watches opened concurrently
CHANGES = 50
OPEN_TIMEOUT_S = 120


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=3, metavar="N")
    parser.add_argument("--seconds", type=int, default=5, metavar="S", help="per load run; default: 5")
    parser.add_argument("--watchers", type=int, default=5000, metavar="N")
    parser.add_argument("--watch", nargs=3, metavar=("URL", "CA", "TOKEN"), help=argparse.SUPPRESS)
    return parser.parse_args()


def main() -> int:
    options = parse_options()
    if options.watch:
        url, ca_file, token = options.watch
        uvloop.run(watch(url, ca_file, token, options.watchers))
        return 0
    results: dict[tuple[str, int], list[float]] = {}
    for number in range(1, options.rounds + 1):
        for workers in (0, WORKERS):
            for secured in (False, True):
                for metric, value in measured(options, workers, secured).items():
                    results.setdefault((metric, workers), []).append(value)
                    print(f"{number}  {workers} workers  {metric:46} {value:12,.4f}", flush=True)
    return report({name: median(values) for name, values in results.items()})


def measured(options: argparse.Namespace, workers: int, secured: bool) -> dict[str, float]:
    with (
        tempfile.TemporaryDirectory(prefix="raftkv-workers-") as directory,
        LocalCluster(
            Path(directory),
            base_port=find_base_port(),
            extra_args=("--workers", str(workers)),
            tls=secured,
            auth=secured,
        ) as cluster,
    ):
        cluster.start_all()
        cluster.wait_ready()
        cluster.wait_leader()
        put(cluster, PUT, 2)  # warm-up
        before = main_cpu_seconds(cluster)
        result = put(cluster, PUT, options.seconds)
        if not result.requests:
            raise load.LoadFailed(
                f"no response in {options.seconds} s: the machine is busy, so raise --seconds"
            )
        cpu_us = (main_cpu_seconds(cluster) - before) * 1e6 / result.requests
        transport = "TLS and a token" if secured else "plain HTTP"
        values = {
            f"PUT/s, {transport}": result.requests / result.seconds,
            f"main process µs per PUT, {transport}": cpu_us,
        }
        if secured:
            with watching(cluster, options.watchers):
                values["main process ms per watched change"] = cpu_per_change(cluster) * 1000
                values |= stress(cluster, options.seconds)
        return values


def put(cluster: LocalCluster, case: Case, seconds: int, *headers: tuple[str, str]) -> load.Load:
    messages = requests("raftkv", case, f"{time.monotonic():.3f}")
    if cluster.token:
        headers = (*headers, ("Authorization", f"Bearer {cluster.token}"))
    for name, value in headers:
        messages = [with_header(each, name, value) for each in messages]
    return load.wrk(cluster.api_url(cluster.wait_leader()), messages, case, seconds)


def main_cpu_seconds(cluster: LocalCluster) -> float:
    """Returns the CPU time of the leader's main process, without its workers."""
    pid = cluster.pid(cluster.wait_leader())
    assert pid is not None
    return cpu_seconds([pid])


def cpu_per_change(cluster: LocalCluster) -> float:
    """Returns the CPU time of the leader's main process per change."""
    with SyncClient(
        cluster.api_url(cluster.wait_leader()), tls=cluster.client_tls, token=cluster.token
    ) as client:
        before = main_cpu_seconds(cluster)
        for number in range(CHANGES):
            client.put("bench/watched", str(number))
        return (main_cpu_seconds(cluster) - before) / CHANGES


def stress(cluster: LocalCluster, seconds: int) -> dict[str, float]:
    term, (timers, punctual) = term_of(cluster), timers_of(cluster)
    put(cluster, RECONNECTING, seconds, ("Connection", "close"))
    more, in_time = timers_of(cluster)
    return {
        "share of late timers under stress": 1 - (in_time - punctual) / (more - timers),
        "elections under stress": term_of(cluster) - term,
    }


def term_of(cluster: LocalCluster) -> int:
    status = cluster.status(cluster.wait_leader())
    assert status is not None
    return int(status["term"])


def timers_of(cluster: LocalCluster) -> tuple[float, float]:
    """Returns how many timers the leader has run, and how many were less than `LATE_S_MAX` late."""
    code, body = cluster.get(cluster.wait_leader(), "/metrics")
    assert code == 200
    values = dict(re.findall(r'^raftkv_loop_late_seconds_bucket\{le="([^"]+)"\} (\S+)$', body.decode(), re.M))
    return float(values["+Inf"]), float(values[str(LATE_S_MAX)])


def report(results: dict[tuple[str, int], float]) -> int:
    targets: list[tuple[str, bool]] = []
    for transport in ("plain HTTP", "TLS and a token"):
        name = f"main process µs per PUT, {transport}"
        cpu_us, alone_us = results[name, WORKERS], results[name, 0]
        text = f"{name}: {cpu_us:.1f}, without workers {alone_us:.1f} (target: {CPU_US_MAX:g})"
        targets.append((text, cpu_us <= CPU_US_MAX))
        rate, alone = results[f"PUT/s, {transport}", WORKERS], results[f"PUT/s, {transport}", 0]
        text = f"PUT/s, {transport}: {rate / alone:.0%} of that without workers (target: {RATE_KEPT_MIN:.0%})"
        targets.append((text, rate >= RATE_KEPT_MIN * alone))
    late, alone = (results["share of late timers under stress", each] for each in (WORKERS, 0))
    text = f"timers {LATE_S_MAX * 1000:g} ms late under stress: {late:.2%}, without workers {alone:.2%}"
    targets.append((f"{text} (target: {LATE_SHARE_MAX:.1%})", late < LATE_SHARE_MAX))
    elections = results["elections under stress", WORKERS]
    targets.append((f"elections under stress: {elections:g} (target: 0)", not elections))
    return report_targets(targets)


# --- the watchers, in a process of their own ---------------------------------------------------------------


@contextmanager
def watching(cluster: LocalCluster, count: int) -> Iterator[None]:
    """Opens the watches in a child process, and yields once all are established."""
    url = cluster.api_url(cluster.wait_leader())
    arguments = (
        "--watch",
        url,
        str(cluster.tls_dir / "ca.pem"),
        str(cluster.token),
        "--watchers",
        str(count),
    )
    command = [sys.executable, "-m", "loadtest.bench.workers", *arguments]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            if not process.stdout.readline():
                raise load.LoadFailed(f"{count:,} watches could not be opened")
            yield
        finally:
            process.kill()


async def watch(url: str, ca_file: str, token: str, count: int) -> None:
    """Reports when all watches are established, then reads them until it is killed."""
    parts, context = urlsplit(url), ssl.create_default_context(cafile=ca_file)
    opening = asyncio.Semaphore(OPENING_MAX)
    request = f"GET /v1/watch?prefix=bench/ HTTP/1.1\r\nHost: {parts.netloc}\r\n"
    request += f"Authorization: Bearer {token}\r\n\r\n"

    async def open_watch() -> asyncio.StreamReader:
        async with opening:
            reader, writer = await asyncio.open_connection(parts.hostname, parts.port, ssl=context)
            writer.write(request.encode())
            response = await reader.readuntil(b"\r\n")
            assert b" 200 " in response, response
            return reader

    async with asyncio.timeout(OPEN_TIMEOUT_S):
        readers = await asyncio.gather(*(open_watch() for _ in range(count)))
    print(json.dumps({"watches": count}), flush=True)

    async def read(reader: asyncio.StreamReader) -> None:
        while await reader.read(1 << 16):
            pass

    await asyncio.gather(*map(read, readers))


if __name__ == "__main__":
    sys.exit(main())
