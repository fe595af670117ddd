"""Tests real nodes with worker processes (`--workers`), and the effect of crashes on clients."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import AsyncExitStack, aclosing, chdir

import pytest

from cluster.local import LocalCluster, find_base_port
from raftkv.client import Client, Put, SyncClient
from tests.waiting import HANG_S, wait_until

WORKERS = 2
WATCHES = 6  # enough for each worker to have some


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """Uses TLS and tokens, which the workers handle. No process may import from its working directory."""
    arguments = ("--workers", str(WORKERS))
    directory = tmp_path_factory.mktemp("cluster")
    with LocalCluster(
        directory, base_port=find_base_port(), extra_args=arguments, tls=True, auth=True
    ) as cluster:
        (directory / "asyncio.py").write_text("raise SystemExit('the wrong module')")
        with chdir(directory):
            cluster.start_all()
        for name in cluster.names:
            wait_until(lambda at=name: workers_of(cluster, at), "no worker was started")
            pid = cluster.pid(name)
            assert pid is not None
            os.kill(pid, signal.SIGHUP)  # Workers must survive this; see `worker_restarts` below.
        cluster.wait_ready()
        yield cluster
        workers = [pid for name in cluster.names for pid in workers_of(cluster, name)]
        cluster.stop_all()
        assert [cluster.exit_code(name) for name in cluster.names] == [0, 0, 0]
        assert not [pid for pid in workers if is_running(pid)], "a worker has outlived its node"


def client_of(nodes: LocalCluster, name: str) -> SyncClient:
    return SyncClient(nodes.api_url(name), tls=nodes.client_tls, token=nodes.token)


def workers_of(nodes: LocalCluster, name: str) -> list[int]:
    listed = subprocess.run(
        ["ps", "-o", "pid=", "--ppid", str(nodes.pid(name))], capture_output=True, text=True
    )
    return list(map(int, listed.stdout.split()))


def term_of(nodes: LocalCluster, name: str) -> int:
    """New connections to a dead worker wait for the next one."""
    status: dict[str, int] = wait_until(lambda: nodes.status(name), f"{name} does not respond")
    return status["term"]


def is_running(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


def test_every_node_serves_every_request(nodes: LocalCluster) -> None:
    for name in nodes.names:
        with client_of(nodes, name) as client:
            written = client.put(f"from/{name}", "1")
            item = client.get(f"from/{name}")
            assert (item.value, item.revision) == (b"1", written.revision)
            client.txn(success=[Put(f"from/{name}", "2")])
            assert [entry.value for entry in client.list(f"from/{name}")] == [b"2"]
            metrics = client.metrics()
            assert f"raftkv_workers {WORKERS:.1f}\n" in metrics
            assert "raftkv_worker_restarts_total 0.0\n" in metrics
            assert "raftkv_workers_cpu_seconds_total" in metrics
    statuses = nodes.statuses().values()
    assert [None if status is None else status["workers"] for status in statuses] == [WORKERS] * 3


def test_worker_crash_closes_only_its_own_connections(nodes: LocalCluster) -> None:
    """The client retries requests with unknown outcomes, and none is applied twice. The crash causes no
    election: a busy machine may cause one, but not every time."""
    for attempt in range(3):
        nodes.wait_ready()
        name = nodes.wait_leader()
        term = term_of(nodes, name)
        first, second = workers_of(nodes, name)
        with client_of(nodes, name) as client:
            for number in range(1, 101):
                if number == 50:
                    os.kill(first, signal.SIGKILL)
                assert client.incr(f"counted/{attempt}").value == number
        wait_until(lambda at=name: len(workers_of(nodes, at)) == WORKERS, "no new worker")
        assert second in workers_of(nodes, name)
        if term_of(nodes, name) == term:
            return
    raise AssertionError("every attempt had an election")


async def test_watch_resumes_on_another_worker(nodes: LocalCluster) -> None:
    name = nodes.wait_leader()
    async with AsyncExitStack() as stack, asyncio.timeout(HANG_S):
        client = await stack.enter_async_context(
            Client(nodes.api_url(name), tls=nodes.client_tls, token=nodes.token)
        )
        begin = await client.revision()
        watches = [
            await stack.enter_async_context(aclosing(client.watch("watched", after=begin)))
            for _ in range(WATCHES)
        ]
        for dies in (False, True):
            if dies:
                os.kill(workers_of(nodes, name)[0], signal.SIGKILL)
            written = [(await client.put("watched", "")).revision for _ in range(5)]
            for watch in watches:
                assert [(await anext(watch)).revision for _ in written] == written
    wait_until(lambda: len(workers_of(nodes, name)) == WORKERS, "no new worker")


def test_workers_exit_when_their_node_is_killed(nodes: LocalCluster) -> None:
    name = next(name for name in nodes.names if name != nodes.wait_leader())
    wait_until(lambda: (nodes.status(name) or {}).get("workers") == WORKERS, "a worker is missing")
    workers = workers_of(nodes, name)
    os.kill(workers[0], signal.SIGSTOP)  # It also holds the port.
    nodes.kill(name)
    wait_until(lambda: not any(map(is_running, workers)), "a worker has outlived its node")
    nodes.start(name)
    nodes.wait_ready([name])
