"""Compares nodes with and without `--workers`: CPU time, rates, and the heartbeats under stress.

    .venv/bin/python -m loadtest.bench.workers [--rounds 3] [--seconds 5] [--watchers 5000]

Three nodes on this machine, in turns with two workers each and with none. First PUTs of 128 bytes on 256
connections to the leader, in plain HTTP, and over TLS with a token. Then single changes that all watchers get
over TLS. Then the worst that clients do at once: these watchers, and 200 clients that make a new TLS
connection for each write.

Exits 1 where a bar is missed: with workers, a PUT takes 20 µs of the leader's own process at most, the rate
is 85% of that without them, and 99.9% of the leader's timers are less than 50 ms late, without an election.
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
from raftkv.client import SyncClient

WORKERS = 2
PUT = Case("put", 128, 256)
RUDE = Case("put", 128, 200)
CPU_US_MAX = 20.0
RATE_KEPT_MIN = 0.85
LATE_S_MAX = 0.05
LATE_SHARE_MAX = 0.001
OPENING_MAX = 64  # watches that are opened at once
CHANGES = 50
STAND_SECONDS_MAX = 120


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=3, metavar="N")
    parser.add_argument("--seconds", type=int, default=5, metavar="S", help="of each load; default 5")
    parser.add_argument("--watchers", type=int, default=5000, metavar="N")
    parser.add_argument("--watch", nargs=3, metavar=("URL", "CA", "TOKEN"), help=argparse.SUPPRESS)
    return parser.parse_args()


def main() -> int:
    chosen = arguments()
    if chosen.watch:
        url, ca_file, token = chosen.watch
        uvloop.run(watch(url, ca_file, token, chosen.watchers))
        return 0
    seen: dict[tuple[str, int], list[float]] = {}
    for number in range(1, chosen.rounds + 1):
        for workers in (0, WORKERS):
            for secured in (False, True):
                for what, value in measured(chosen, workers, secured).items():
                    seen.setdefault((what, workers), []).append(value)
                    print(f"{number}  {workers} workers  {what:46} {value:12,.4f}", flush=True)
    return verdict({name: median(values) for name, values in seen.items()})


def measured(chosen: argparse.Namespace, workers: int, secured: bool) -> dict[str, float]:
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
        put(cluster, PUT, 2)  # warm
        before = own_seconds(cluster)
        done = put(cluster, PUT, chosen.seconds)
        if not done.requests:
            raise load.LoadFailed(
                f"no answer in {chosen.seconds} s: the machine is busy, so give more --seconds"
            )
        cpu_us = (own_seconds(cluster) - before) * 1e6 / done.requests
        how = "TLS and a token" if secured else "plain HTTP"
        found = {f"PUT/s, {how}": done.requests / done.seconds, f"µs of its own process a PUT, {how}": cpu_us}
        if secured:
            with watching(cluster, chosen.watchers):
                found["ms of its own process a watched change"] = change(cluster) * 1000
                found |= stress(cluster, chosen.seconds)
        return found


def put(cluster: LocalCluster, case: Case, seconds: int, *headers: tuple[str, str]) -> load.Load:
    asked = requests("raftkv", case, f"{time.monotonic():.3f}")
    if cluster.token:
        headers = (*headers, ("Authorization", f"Bearer {cluster.token}"))
    for name, value in headers:
        asked = [with_header(each, name, value) for each in asked]
    return load.wrk(cluster.api_url(cluster.wait_leader()), asked, case, seconds)


def own_seconds(cluster: LocalCluster) -> float:
    """CPU time of the leader's own process, without its workers."""
    pid = cluster.pid(cluster.wait_leader())
    assert pid is not None
    return cpu_seconds([pid])


def change(cluster: LocalCluster) -> float:
    """CPU time of the leader's own process for each change."""
    with SyncClient(
        cluster.api_url(cluster.wait_leader()), tls=cluster.client_tls, token=cluster.token
    ) as client:
        before = own_seconds(cluster)
        for number in range(CHANGES):
            client.put("bench/watched", str(number))
        return (own_seconds(cluster) - before) / CHANGES


def stress(cluster: LocalCluster, seconds: int) -> dict[str, float]:
    term, (timers, punctual) = term_of(cluster), timers_of(cluster)
    put(cluster, RUDE, seconds, ("Connection", "close"))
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
    """How many timers the leader has had, and how many of them were less than `LATE_S_MAX` late."""
    code, body = cluster.get(cluster.wait_leader(), "/metrics")
    assert code == 200
    found = dict(re.findall(r'^raftkv_loop_late_seconds_bucket\{le="([^"]+)"\} (\S+)$', body.decode(), re.M))
    return float(found["+Inf"]), float(found[str(LATE_S_MAX)])


def verdict(seen: dict[tuple[str, int], float]) -> int:
    bars: list[tuple[str, bool]] = []
    for how in ("plain HTTP", "TLS and a token"):
        name = f"µs of its own process a PUT, {how}"
        cpu_us, alone_us = seen[name, WORKERS], seen[name, 0]
        text = f"{name}: {cpu_us:.1f}, without workers {alone_us:.1f} (bar: {CPU_US_MAX:g})"
        bars.append((text, cpu_us <= CPU_US_MAX))
        rate, alone = seen[f"PUT/s, {how}", WORKERS], seen[f"PUT/s, {how}", 0]
        text = f"PUT/s, {how}: {rate / alone:.0%} of that without workers (bar: {RATE_KEPT_MIN:.0%})"
        bars.append((text, rate >= RATE_KEPT_MIN * alone))
    late, alone = (seen["share of late timers under stress", each] for each in (WORKERS, 0))
    text = f"timers {LATE_S_MAX * 1000:g} ms late under stress: {late:.2%}, without workers {alone:.2%}"
    bars.append((f"{text} (bar: {LATE_SHARE_MAX:.1%})", late < LATE_SHARE_MAX))
    elections = seen["elections under stress", WORKERS]
    bars.append((f"elections under stress: {elections:g} (bar: 0)", not elections))
    for text, met in bars:
        print(f"{'met   ' if met else 'MISSED'} {text}")
    return 0 if all(met for _, met in bars) else 1


# --- the watchers, in a process of their own ---------------------------------------------------------------


@contextmanager
def watching(cluster: LocalCluster, count: int) -> Iterator[None]:
    """From when all of them stand."""
    url = cluster.api_url(cluster.wait_leader())
    asked = ("--watch", url, str(cluster.tls_dir / "ca.pem"), str(cluster.token), "--watchers", str(count))
    command = [sys.executable, "-m", "loadtest.bench.workers", *asked]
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
    asked = f"GET /v1/watch?prefix=bench/ HTTP/1.1\r\nHost: {parts.netloc}\r\n"
    asked += f"Authorization: Bearer {token}\r\n\r\n"

    async def one() -> asyncio.StreamReader:
        async with opening:
            reader, writer = await asyncio.open_connection(parts.hostname, parts.port, ssl=context)
            writer.write(asked.encode())
            response = await reader.readuntil(b"\r\n")
            assert b" 200 " in response, response
            return reader

    async with asyncio.timeout(STAND_SECONDS_MAX):
        readers = await asyncio.gather(*(one() for _ in range(count)))
    print(json.dumps({"standing": count}), flush=True)

    async def read(reader: asyncio.StreamReader) -> None:
        while await reader.read(1 << 16):
            pass

    await asyncio.gather(*map(read, readers))


if __name__ == "__main__":
    sys.exit(main())
