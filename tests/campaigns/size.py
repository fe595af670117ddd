"""Checks that large data and large requests neither stall small writes nor depose the leader.

    python -m tests.campaigns.size --keys 2000000

One client puts small values, one after another. Meanwhile others run large operations: put all keys, put
values of 1 MiB, export everything, take a snapshot, delete a prefix with half of the keys.

Exits 1 unless, in each of these situations,
- 99.9% of the small puts take less than 50 ms,
- none of them fails,
- the leader does not change.
"""

from __future__ import annotations

import json
import math
import os
import shutil
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import click

from cluster.local import LocalCluster, find_base_port
from loadtest.bench.processes import die_with_parent
from raftkv.client import ClientError, LineResult, SyncClient

P999_MS_MAX = 50.0
PAUSE_S = 0.002  # between small puts
IDLE_S = 10.0
LARGE_VALUE = os.urandom(1 << 20)
LARGE_VALUES = 200
CLIENT_SECONDS_MAX = 100.0
PERCENTILES = ((0.5, "p50"), (0.99, "p99"), (0.999, "p99.9"), (1.0, "longest"))


@dataclass(frozen=True, slots=True)
class Measurement:
    """The measurements of one scenario. `terms` holds the terms before and after it."""

    situation: str
    seconds: float
    latencies_ms: list[float]  # sorted
    failures: list[str]
    terms: tuple[int, int]

    def at(self, share: float) -> float:
        count = len(self.latencies_ms)
        return self.latencies_ms[max(0, math.ceil(share * count) - 1)] if count else math.inf

    @property
    def problems(self) -> list[str]:
        problems = [f"a small put failed: {failure}" for failure in self.failures[:3]]
        if self.at(0.999) >= P999_MS_MAX:
            problems.append(
                f"p99.9 of small puts was {self.at(0.999):.1f} ms; the limit is {P999_MS_MAX:g} ms"
            )
        if self.terms[0] != self.terms[1]:
            problems.append(f"the leader was deposed: term {self.terms[0]} became {self.terms[1]}")
        return [f"{self.situation}: {problem}" for problem in problems]

    def __str__(self) -> str:
        percentiles = ", ".join(f"{name} {self.at(share):.1f}" for share, name in PERCENTILES)
        count = len(self.latencies_ms)
        return f"{self.situation:28} {self.seconds:6.1f} s, {count:6,} small puts, ms: {percentiles}"


def put_small(url: str, token: str) -> None:
    """Announces its start, writes until stdin closes, and prints its measurements. It runs in a separate
    process so that the large operations do not distort its timing."""
    latencies, failures = [], []
    os.set_blocking(0, False)
    with SyncClient(url, token=token, timeout_s=CLIENT_SECONDS_MAX) as client:
        client.put("small", b"")
        print("begins", flush=True)
        while _stdin_is_open():
            began = time.perf_counter()
            try:
                client.put("small", b"x" * 100)
                latencies.append((time.perf_counter() - began) * 1000)
            except ClientError as error:
                failures.append(str(error))
            time.sleep(PAUSE_S)
    print(json.dumps({"latencies_ms": sorted(latencies), "failures": failures}))


def _stdin_is_open() -> bool:
    with suppress(BlockingIOError):
        return os.read(0, 1) != b""
    return True


class Campaign:
    def __init__(self, cluster: LocalCluster, keys: int) -> None:
        self._cluster = cluster
        self._keys = keys
        self._url = cluster.api_url(cluster.wait_leader())
        with self._client() as client:
            self._small = client.create_token("small", [("write", "small")])["token"]

    def _client(self) -> SyncClient:
        return SyncClient(self._cluster.api_urls(), token=self._cluster.token, timeout_s=CLIENT_SECONDS_MAX)

    def watch(self, situation: str, work: Callable[[SyncClient], object]) -> Measurement:
        before = self._term()
        command = [sys.executable, "-m", "tests.campaigns.size", "--put-small", self._url, self._small]
        with subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            preexec_fn=die_with_parent(os.getpid()),
        ) as process:
            assert process.stdout is not None
            process.stdout.readline()
            began = time.monotonic()
            with self._client() as client:
                work(client)
            seconds = time.monotonic() - began
            report = json.loads(process.communicate()[0])
        measurement = Measurement(
            situation, seconds, report["latencies_ms"], report["failures"], (before, self._term())
        )
        click.echo(measurement)
        return measurement

    def _term(self) -> int:
        status = self._cluster.status(self._cluster.wait_leader())
        assert status is not None
        return int(status["term"])

    def run(self) -> Iterator[Measurement]:
        yield self.watch("alone", lambda _: time.sleep(IDLE_S))
        yield self.watch(f"fill with {self._keys:,} keys", self._fill)
        yield self.watch("idle, with all keys", lambda _: time.sleep(IDLE_S))
        yield self.watch("values of 1 MiB", self._put_large)
        yield self.watch("export", lambda _: self._export())
        yield self.watch("snapshot", lambda client: client.create_snapshot(self._url))
        yield self.watch(f"delete {self._keys // 2:,} keys", _delete_half)

    def _fill(self, client: SyncClient) -> None:
        puts = (
            {"op": "put", "key": f"half/{number % 2}/{number:09d}", "value": f"{number:0128d}"}
            for number in range(self._keys)
        )
        client.batch(puts, _must_succeed)

    def _export(self) -> None:
        """Exports without parsing the lines, which would take longer than the node takes to send them."""
        headers = {"Authorization": f"Bearer {self._cluster.token}"}
        request = urllib.request.Request(f"{self._url}/v1/export", headers=headers)
        with urllib.request.urlopen(request, timeout=CLIENT_SECONDS_MAX) as response:
            while response.read(1 << 20):
                pass

    def _put_large(self, client: SyncClient) -> None:
        for number in range(LARGE_VALUES):
            client.put(f"large/{number % 20}", LARGE_VALUE)


def _delete_half(client: SyncClient) -> None:
    while client.delete_prefix("half/1/").more:
        pass


def _must_succeed(result: LineResult) -> None:
    if result.error is not None:
        raise result.error


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--keys", type=click.IntRange(min=2), default=2_000_000, show_default=True)
@click.option("--put-small", "small", nargs=2, hidden=True)
def main(keys: int, small: tuple[str, str] | None) -> None:
    """Runs large operations, and measures the latency of small writes meanwhile."""
    if small is not None:
        put_small(*small)
        return
    directory = Path(tempfile.mkdtemp(prefix="raftkv-size-"))
    with LocalCluster(directory, base_port=find_base_port(), auth=True) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        problems = [
            problem for measurement in Campaign(cluster, keys).run() for problem in measurement.problems
        ]
        cluster.stop_all()
    if problems:
        click.echo("\n".join(["FAILED", *problems, f"logs are in {directory}"]), err=True)
        sys.exit(1)
    shutil.rmtree(directory)


if __name__ == "__main__":
    main()
