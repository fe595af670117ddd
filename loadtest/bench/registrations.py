"""Checks that many registered instances recover from an outage, and that their return causes no election.

Run it with `python -m loadtest.bench.registrations`. Every instance and every mirror has its own client.

Leases survive an outage, so a listing right after the restart proves nothing. Recovery therefore ends at the
last moment within three TTLs at which an instance was not ready, or a mirror was outdated or incomplete.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import resource
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import uvloop

from cluster.local import find_base_port
from raftkv.client import Client, Registration
from tests.support.local_cluster import LocalCluster

PREFIX = "services/"
TTL_S = 10.0
RECOVERY_S_MAX = 10.0
POLL_S = 0.1


async def measure(cluster: LocalCluster, instance_count: int, mirror_count: int, outage_s: float) -> bool:
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context

        async def new_client() -> Client:
            return await enter(Client(cluster.api_urls(), tls=cluster.client_tls))

        admin = await new_client()
        mirrors = [await enter((await new_client()).mirror(PREFIX)) for _ in range(mirror_count)]
        instances = [
            (await new_client()).register(f"{PREFIX}{number}", "10.0.0.7:80", ttl_s=TTL_S, wait=False)
            for number in range(instance_count)
        ]
        await enter(_registered(instances))
        revision_before = await admin.revision()

        cluster.kill_all()
        cpu_before_s = time.process_time()
        await asyncio.sleep(outage_s)
        outage_cores = (time.process_time() - cpu_before_s) / outage_s
        restarted_at = time.monotonic()
        cluster.start_all()
        await asyncio.to_thread(cluster.wait_leader)
        elected_at = time.monotonic()
        first_term = await asyncio.to_thread(_term, cluster)

        await admin.put(f"{PREFIX}marker", "")  # Only a mirror that has reconnected can have this key.
        recovery_s = time.monotonic() - elected_at
        while time.monotonic() < elected_at + 3 * TTL_S:
            is_listed = all(len(mirror.current) == instance_count + 1 for mirror in mirrors)
            is_ready = all(instance.ready for instance in instances)
            await asyncio.sleep(POLL_S)
            if not (is_listed and is_ready):
                recovery_s = time.monotonic() - elected_at
        elections = await asyncio.to_thread(_term, cluster) - first_term
        recreated = sum(
            [item.create_revision > revision_before async for item in admin.list(PREFIX) if item.lease]
        )

    print(f"{instance_count} instances, {mirror_count} mirrors, an outage of {outage_s:g} s")
    print(f"CPU of all clients during the outage: {outage_cores:.2f} cores")
    print(f"restart until the first leader: {elected_at - restarted_at:.1f} s")
    print(f"first leader until all are listed: {recovery_s:.1f} s (limit {RECOVERY_S_MAX:g} s)")
    print(f"keys that expired and were restored: {recreated}")
    print(f"further elections: {elections} (limit 0)")
    return recovery_s <= RECOVERY_S_MAX and elections == 0


@asynccontextmanager
async def _registered(instances: list[Registration]) -> AsyncIterator[None]:
    """Starts and stops the instances concurrently. One at a time, that would take longer than the outage."""
    try:
        for instance in instances:
            await instance.__aenter__()
            await asyncio.sleep(0)
        for instance in instances:
            await instance.wait(timeout_s=60)
        yield
    finally:
        await asyncio.gather(*(instance.__aexit__() for instance in instances))


def _term(cluster: LocalCluster) -> int:
    return max(int(status["term"]) for status in cluster.statuses().values() if status)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m loadtest.bench.registrations", description=__doc__)
    parser.add_argument("--instances", type=int, default=1000)
    parser.add_argument("--mirrors", type=int, default=20)
    parser.add_argument("--outage-seconds", type=float, default=60)
    parser.add_argument("--tls", action="store_true")
    arguments = parser.parse_args()
    logging.getLogger("raftkv.client").setLevel(logging.ERROR)  # Every instance warns of the outage.
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    with (
        tempfile.TemporaryDirectory(prefix="raftkv-") as directory,
        LocalCluster(Path(directory), base_port=find_base_port(), tls=arguments.tls) as cluster,
    ):
        cluster.start_all()
        cluster.wait_ready()
        passed = uvloop.run(
            measure(cluster, arguments.instances, arguments.mirrors, arguments.outage_seconds)
        )
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
