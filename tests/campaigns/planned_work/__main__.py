"""Checks that planned work fails no request, ends no watch and loses no lock.

An operator hands over leadership and restarts the nodes in turn. Meanwhile three groups of clients that never
retry use the cluster: plain HTTP and etcd's Go client behind HAProxy, and the Go client with the nodes' own
addresses. It needs HAProxy and Go, and the first build takes minutes.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import click

from cluster.local import find_base_port
from loadtest.bench.programs import go_tool
from raftkv.client import SyncClient
from tests.campaigns.planned_work.haproxy import NOTICES_WITHIN_S, Haproxy, haproxy_for
from tests.campaigns.planned_work.http_load import HttpLoad
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import wait_until

HERE = Path(__file__).resolve().parent
PROGRAM = HERE.parents[2] / "build" / "planned-work"
BETWEEN_S = 0.2  # of load between two steps
# A busy machine must not cause an election that nobody planned.
CALM = ("--election-timeout-ms-min", "2000", "--election-timeout-ms-max", "3000")

Results = dict[str, dict[str, Any]]  # the counts and the failures of each group of clients


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--handovers", default=100, show_default=True, type=click.IntRange(0))
@click.option("--rolling-restarts", default=10, show_default=True, type=click.IntRange(0))
def main(handovers: int, rolling_restarts: int) -> None:
    """Hands over leadership and restarts nodes under load. Exits 1 if a client noticed."""
    go = go_tool()
    if go is None:
        raise click.ClickException("this campaign needs Go: apt-get install golang-go")
    subprocess.run([go, "build", "-buildvcs=false", "-o", PROGRAM, "."], cwd=HERE, check=True)
    directory = Path(tempfile.mkdtemp(prefix="raftkv-planned-"))
    flags = ("--drain-seconds", str(NOTICES_WITHIN_S), *CALM)
    with LocalCluster(directory, base_port=find_base_port(), extra_args=flags) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        with haproxy_for(cluster) as proxy:
            results = asyncio.run(under_load(cluster, proxy, handovers, rolling_restarts))
    for name, result in results.items():
        click.echo(f"{name}: {dict(result['counts'])}")
        for failure in result["failures"][:20]:
            click.echo(f"  {failure}")
    failures = sum(len(result["failures"]) for result in results.values())
    click.echo(f"{handovers} handovers and {rolling_restarts} rolling restarts: {failures} failures")
    if failures or not all(result["counts"].get("event") for result in results.values()):
        sys.exit(f"the logs are in {directory}")
    shutil.rmtree(directory)


async def under_load(cluster: LocalCluster, proxy: Haproxy, handovers: int, rolling_restarts: int) -> Results:
    http = HttpLoad(("127.0.0.1", proxy.http_port))
    results: Results = {"HTTP behind HAProxy": {"counts": http.counts, "failures": http.failures}}
    async with (
        go_clients("Go behind HAProxy", [proxy.grpc_port], results),
        go_clients("Go without a proxy", [cluster.api_port(name) for name in cluster.names], results),
        asyncio.TaskGroup() as tasks,
    ):
        tasks.create_task(http.run())
        await asyncio.to_thread(hand_over, cluster, handovers)
        for name in cluster.names * rolling_restarts:
            await asyncio.to_thread(restart, cluster, proxy, name)
        http.stopping = True
    return results


@asynccontextmanager
async def go_clients(name: str, ports: Sequence[int], results: Results) -> AsyncIterator[None]:
    endpoints = ",".join(f"127.0.0.1:{port}" for port in ports)
    process = await asyncio.create_subprocess_exec(
        *(PROGRAM, "-endpoints", endpoints, "-prefix", f"{name}/"),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    try:
        assert await process.stdout.readline() == b"ready\n"
        yield
        process.stdin.close()
        results[name] = json.loads(await process.stdout.read())
        await process.wait()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


def hand_over(cluster: LocalCluster, count: int) -> None:
    after_leader = cluster.names.index(cluster.wait_leader()) + 1
    with SyncClient(cluster.api_urls()) as client:
        for name in itertools.islice(itertools.cycle(cluster.names), after_leader, after_leader + count):
            client.transfer_leadership(name)
            time.sleep(BETWEEN_S)


def restart(cluster: LocalCluster, proxy: Haproxy, name: str) -> None:
    if code := cluster.stop(name):
        raise click.ClickException(f"{name} exited with code {code}: see {cluster.log_path(name)}")
    cluster.start(name)
    cluster.wait_ready()
    wait_until(lambda: proxy.uses(name))
    time.sleep(BETWEEN_S)


if __name__ == "__main__":
    main()
