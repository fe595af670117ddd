"""Measures how much data the backup store lacks when every disk is lost under heavy write load.

    python -m tests.campaigns.backup_load --mib-per-second 30 --seconds 300 --store s3

Three nodes back up to a store while clients write at a steady rate. All nodes are then killed, and the newest
state is read from the store. The campaign fails if the archived log had a gap, if the clients could not keep
up the rate, or if the store ever lacked acknowledged writes older than the archive interval plus one round
trip. The nodes report their archive lag continuously, and the final read verifies it.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import shutil
import sys
import tempfile
import time
from collections import deque
from dataclasses import dataclass, field
from pathlib import Path

import click

from cluster.local import NodeFailed, find_base_port
from raftkv.backup.reading.recovery import Target, recover
from raftkv.kv.machine import Machine
from raftkv.restore.restore import open_store
from tests.campaigns.backup_restore import wait_archived
from tests.campaigns.plain_http import Connection, NoResponse, NotSent
from tests.campaigns.stores import new_store, store_option
from tests.support.local_cluster import LocalCluster

INTERVAL_S = 1.0  # `--archive-interval`
WRITERS = 32
TIMEOUT_S = 30.0
POLL_S = 0.2
HISTORY_S = 60.0  # a larger loss is reported as this much
BEHIND_S_MAX = 5.0  # how far the clients may lag behind the target rate


class Failed(Exception):
    """Data was lost, or the load missed its target."""


@dataclass(slots=True)
class Load:
    """Clients that write numbered values. `acknowledged` holds (time, key, number) for each write."""

    node: tuple[str, int]
    value_bytes: int
    bytes_per_second: float
    keys: int
    acknowledged: deque[tuple[float, str, int]] = field(default_factory=deque)
    count: int = 0
    behind_s: float = 0.0
    ended: bool = False

    async def run(self) -> None:
        """Writes until `ended` is set."""
        numbers = itertools.count(1)
        began = time.monotonic()
        async with asyncio.TaskGroup() as group:
            for writer in range(WRITERS):
                group.create_task(self._write(writer, numbers, began))

    async def _write(self, writer: int, numbers: itertools.count[int], began: float) -> None:
        """Writes its own keys in turn, so that a key's numbers only grow."""
        own_keys = itertools.cycle(f"{writer}.{number}" for number in range(max(1, self.keys // WRITERS)))
        connection = Connection(self.node)
        rest = os.urandom(self.value_bytes - 8)
        while not self.ended:
            number = next(numbers)
            due = began + number * self.value_bytes / self.bytes_per_second
            await asyncio.sleep(max(0.0, due - time.monotonic()))
            self.behind_s = time.monotonic() - due
            key = next(own_keys)
            try:
                response = await connection.request(
                    "PUT", f"/v1/kv/{key}", body=number.to_bytes(8) + rest, timeout_s=TIMEOUT_S
                )
            except (NoResponse, NotSent):
                continue
            if response.status < 300:
                self._record(key, number)
        connection.close()

    def _record(self, key: str, number: int) -> None:
        now = time.monotonic()
        self.count += 1
        self.acknowledged.append((now, key, number))
        while self.acknowledged[0][0] < now - HISTORY_S:
            self.acknowledged.popleft()

    def lost_s(self, machine: Machine, killed_at: float) -> float:
        """Returns the age of the oldest acknowledged write that the state machine lacks."""
        for at, key, number in self.acknowledged:
            item = machine.get(key.encode())
            if item is None or int.from_bytes(item.value[:8]) < number:
                return max(0.0, killed_at - at)
        return 0.0


async def run(cluster: LocalCluster, load: Load, seconds: float) -> tuple[float, float]:
    """Runs the load and kills all nodes. Returns the kill time and the highest archive lag. Raises Failed."""
    cpu_s = _cpu_s(cluster)
    writing = asyncio.create_task(load.run())
    until = time.monotonic() + seconds
    lag_s = 0.0
    while time.monotonic() < until:
        await asyncio.sleep(POLL_S)
        statuses = await asyncio.to_thread(cluster.statuses)
        archives = [status["log_archive"] for status in statuses.values() if status]
        lag_s = max(lag_s, *(archive["lag_s"] for archive in archives))
        if any(archive["gaps"] for archive in archives):
            raise Failed(f"the archived log has a gap: {archives}")
    cpu_s = _cpu_s(cluster) - cpu_s
    behind_s = load.behind_s
    killed_at = time.monotonic()
    await asyncio.to_thread(cluster.kill_all)
    load.ended = True
    await writing
    mib = load.count * load.value_bytes / (1 << 20)
    click.echo(
        f"{load.count} writes, {mib:.0f} MiB in {seconds:g} s; the store lagged by {lag_s:.2f} s at most; "
        f"the nodes took {1000 * cpu_s / mib:.1f} ms of CPU for a MiB"
    )
    if behind_s > BEHIND_S_MAX:
        raise Failed(f"the clients are {behind_s:.1f} s behind the rate: this machine is too slow, or busy")
    return killed_at, lag_s


def _cpu_s(cluster: LocalCluster) -> float:
    """Returns the CPU time of all nodes and threads since they started."""
    ticks = 0
    for name in cluster.names:
        fields = Path(f"/proc/{cluster.pid(name)}/stat").read_text().rpartition(")")[2].split()
        ticks += int(fields[11]) + int(fields[12])
    return ticks / os.sysconf("SC_CLK_TCK")


def cluster_at(url: str, directory: Path, nodes: int) -> LocalCluster:
    args = ("--snapshots", url, "--archive-interval", f"{INTERVAL_S:g}s")
    return LocalCluster(directory / "nodes", nodes=nodes, base_port=find_base_port(), extra_args=args)


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--mib-per-second", type=float, default=30.0, show_default=True)
@click.option("--seconds", type=float, default=300.0, show_default=True)
@click.option("--value-kib", type=click.IntRange(1, 1024), default=64, show_default=True)
@click.option(
    "--keys",
    type=click.IntRange(min=100),
    default=100,
    show_default=True,
    help="With more keys, the nodes' snapshots cost more than the writes.",
)
@click.option("--nodes", type=click.IntRange(1, 5), default=3, show_default=True)
@click.option(
    "--round-trip",
    type=float,
    default=0.5,
    show_default=True,
    help="Seconds that the store may take to accept one interval's writes.",
)
@store_option
def main(
    kind: str,
    mib_per_second: float,
    seconds: float,
    value_kib: int,
    keys: int,
    nodes: int,
    round_trip: float,
) -> None:
    """Loses every disk of a cluster under load, and measures what the store lacks."""
    directory = Path(tempfile.mkdtemp(prefix="raftkv-load-"))
    try:
        with new_store(kind, directory) as url:
            with cluster_at(url, directory, nodes) as cluster:
                cluster.start_all()
                cluster.wait_ready()
                wait_archived(cluster)  # A new store takes a while to initialize.
                leader = ("127.0.0.1", cluster.api_port(cluster.wait_leader()))
                load = Load(leader, value_kib << 10, mib_per_second * (1 << 20), keys)
                killed_at, lag_s = asyncio.run(run(cluster, load, seconds))
            with open_store(url, ()) as store:
                machine = recover(store, Target(), lambda text: click.echo(f"  {text}")).machine
        lost_s = load.lost_s(machine, killed_at)
        click.echo(f"all disks lost: the last {lost_s:.2f} s of acknowledged writes are missing")
        if max(lost_s, lag_s) > INTERVAL_S + round_trip:
            raise Failed("the store was behind by more than the archive interval and one round trip")
    except (Failed, NodeFailed) as error:
        click.echo(f"FAILED: {error}; logs are in {directory}", err=True)
        sys.exit(1)
    shutil.rmtree(directory)


if __name__ == "__main__":
    main()
