"""etcdctl and our own client against three real nodes, with TLS and tokens."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
from collections.abc import Iterator
from contextlib import aclosing
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest

from cluster.local import find_base_port
from raftkv.client import Client, tls_context
from tests.support.local_cluster import LocalCluster

ETCDCTL = shutil.which("etcdctl")
TIMEOUT_S = 60.0

pytestmark = pytest.mark.needs("etcdctl")


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    directory: Path = tmp_path_factory.mktemp("etcd")
    with LocalCluster(directory, base_port=find_base_port(), tls=True, auth=True) as instance:
        instance.start_all()
        instance.wait_ready()
        yield instance


async def start(nodes: LocalCluster, name: str, *args: str) -> asyncio.subprocess.Process:
    """Starts etcdctl against one node."""
    assert ETCDCTL is not None
    assert nodes.token is not None
    _, user, secret = nodes.token.split("_", 2)
    return await asyncio.create_subprocess_exec(
        *(ETCDCTL, "--endpoints", urlsplit(nodes.api_url(name)).netloc, "--user", f"{user}:{secret}"),
        *("--cacert", str(nodes.tls_dir / "ca.pem"), "--dial-timeout=60s", "--command-timeout=60s", *args),
        env={**os.environ, "ETCDCTL_API": "3"},
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )


async def run(nodes: LocalCluster, name: str, *args: str) -> str:
    process = await start(nodes, name, *args)
    out, problems = await process.communicate()
    assert process.returncode == 0, problems.decode()
    return out.decode()


async def table(nodes: LocalCluster, name: str, *args: str) -> Any:
    return json.loads(await run(nodes, name, *args, "-w", "json"))


def client_of(nodes: LocalCluster) -> Client:
    return Client(nodes.api_urls(), token=nodes.token, tls=tls_context(ca_file=nodes.tls_dir / "ca.pem"))


async def test_etcdctl_works_at_every_node(nodes: LocalCluster) -> None:
    async with asyncio.timeout(4 * TIMEOUT_S), client_of(nodes) as client:
        for name in nodes.names:
            assert await run(nodes, name, "put", f"by/{name}", name) == "OK\n"
            assert (await client.get(f"by/{name}")).value == name.encode()
        await client.put("ours", "1")
        assert await run(nodes, "n2", "get", "--print-value-only", "ours") == "1\n"
        members = (await table(nodes, "n3", "member", "list"))["members"]
        assert sorted(member["name"] for member in members) == list(nodes.names)
        assert members == sorted(members, key=lambda member: member["ID"])  # as in etcd
        status = (await table(nodes, "n3", "endpoint", "status"))[0]["Status"]
        leader = next(member for member in members if member["ID"] == status["leader"])
        assert leader["name"] == nodes.wait_leader()
        lease = (await run(nodes, "n2", "lease", "grant", "500")).split()[1]
        await run(nodes, "n1", "put", "--lease", lease, "leased", "x")
        assert "leased" in await run(nodes, "n3", "lease", "timetolive", lease, "--keys")
        await run(nodes, "n3", "lease", "revoke", lease)
        assert await run(nodes, "n1", "get", "leased") == ""


async def test_locks_of_both_apis_exclude_each_other(nodes: LocalCluster) -> None:
    """etcdctl waits for a lock that our client holds, and vice versa."""
    async with asyncio.timeout(4 * TIMEOUT_S), client_of(nodes) as client:
        async with client.lock("shared", ttl_s=30):
            waiting = await start(nodes, "n2", "lock", "shared")
            assert waiting.stdout is not None
            async with aclosing(client.watch(prefix="shared/", initial=True)) as claims:
                await anext(claims)
                await anext(claims)
        held = (await waiting.stdout.readline()).decode().strip()
        assert held.startswith("shared/")
        waiting.terminate()
        await waiting.wait()
        async with client.lock("shared", ttl_s=30, wait_s=60) as lock:
            assert lock.token


async def test_a_watch_survives_leader_loss(nodes: LocalCluster) -> None:
    async with asyncio.timeout(4 * TIMEOUT_S), client_of(nodes) as client:
        leader = nodes.wait_leader()
        follower = next(name for name in nodes.names if name != leader)
        begin = await client.revision()
        watch = await start(nodes, follower, "watch", "--prefix", "seen/", "--rev", str(begin + 1))
        assert watch.stdout is not None
        for number in range(10):
            if number == 5:
                await asyncio.to_thread(nodes.kill, leader)
            await client.put(f"seen/{number}", str(number))
        for number in range(10):
            lines = [(await watch.stdout.readline()).decode().strip() for _ in range(3)]
            assert lines == ["PUT", f"seen/{number}", str(number)]
        watch.terminate()
        await watch.wait()
        await asyncio.to_thread(nodes.start, leader)
