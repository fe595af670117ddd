"""Concurrent calls and large jobs of the Python client, on a deployed cluster."""

from __future__ import annotations

import asyncio
import os
import re
import signal
from collections.abc import Iterator
from statistics import median

import pytest

from raftkv.client import Client
from tests.contract.concurrent_program import Program
from tests.deployed.cluster import DeployedCluster, deployed
from tests.deployed.neighbour import busy_neighbour
from tests.deployed.proxy import compressing_proxy
from tests.support.waiting import wait_settled

JOB_BYTES = 900_000
WORKERS = 4


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DeployedCluster]:
    with deployed(tmp_path_factory.mktemp("deployed")) as cluster:
        with cluster.client() as admin:
            admin.set_prefix_quota("app/full/", keys_max=0)
        yield cluster


def total(cluster: DeployedCluster, series: str) -> float:
    with cluster.client() as admin:
        text = "\n".join(admin.metrics(url) for url in admin.endpoints)
    return sum(map(float, re.findall(rf"(?m)^raftkv_{series}\S* (\S+)$", text)))


@pytest.mark.parametrize("jobs", [20, pytest.param(5000, marks=pytest.mark.soak)])
async def test_large_jobs_take_constant_memory_and_nobody_is_rejected(cluster, jobs: int) -> None:
    async def work() -> None:
        async with Client(**cluster.client_options(team)) as client:
            queue = client.queue(f"{team.name}/out", ttl_s=600)
            for _ in range(jobs // WORKERS):
                await queue.put(os.urandom(JOB_BYTES))
                async with queue.take():
                    memory.append(max(map(cluster.memory_bytes, cluster.running())))

    team, memory, rejections = cluster.add_team(f"mail{jobs}"), [], r'http_\S*status="(?:429|507)"'
    rejected_before = total(cluster, rejections)
    with busy_neighbour(cluster):
        await asyncio.gather(*(work() for _ in range(WORKERS)))
    assert total(cluster, rejections) == rejected_before
    with cluster.client(team) as client:
        (usage,) = client.client_usage(cluster.api_url(cluster.wait_leader()))["clients"]
    assert 0 < usage["stored_response_bytes"] < JOB_BYTES
    if jobs >= 1000:  # The history and the log have reached their limits after the first fifth.
        assert median(memory[-jobs // 5 :]) < 1.2 * median(memory[jobs // 5 : 2 * jobs // 5])


async def transcripts(cluster: DeployedCluster, program: Program, **options: object) -> list[object]:
    with cluster.client() as admin:
        token = admin.create_token("app", [("read", "app/"), ("write", "app/")], rate=100)["token"]
    observed = []
    for pipelining in (False, True):
        async with Client(**cluster.client_options(token=token, pipelining=pipelining, **options)) as client:
            observed.append(await program.run(client))
        for name in {*cluster.founders} - {*cluster.running()}:
            cluster.start(name)
        wait_settled(cluster)
    return observed


@pytest.mark.needs("nginx")
async def test_pipelining_changes_no_result_behind_a_proxy(cluster: DeployedCluster) -> None:
    with compressing_proxy(cluster) as url:
        alone, pipelined = await transcripts(cluster, Program(0, steps=15), endpoints=url)
    assert alone == pipelined
    assert total(cluster, r'http_\S*route="/v1/multiplex",status="200"')


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(0, marks=pytest.mark.pre_release),
        *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 8)),
    ],
)
async def test_pipelining_changes_no_result_through_a_failover(cluster: DeployedCluster, seed: int) -> None:
    def kill_leader() -> None:
        os.kill(cluster.pid(cluster.wait_leader()), signal.SIGKILL)

    alone, pipelined = await transcripts(cluster, Program(seed, steps=30, fault=kill_leader))
    assert alone == pipelined
