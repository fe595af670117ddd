"""Tests watches, locks and queues through the Python client, while real nodes are killed and paused."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from contextlib import aclosing
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from cluster.local import find_base_port
from raftkv.client import Change, Client, LockHeld, LockLost, NotFound
from tests.campaigns.plain_http import Connection
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import wait_settled

TIMEOUT_S = 60.0


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    directory: Path = tmp_path_factory.mktemp("coordination")
    with LocalCluster(directory, base_port=find_base_port()) as local:
        local.start_all()
        local.wait_ready()
        yield local


@pytest.fixture
def ready(cluster: LocalCluster) -> LocalCluster:
    revive(cluster)
    return cluster


def revive(cluster: LocalCluster) -> None:
    for name in cluster.names:
        if not cluster.alive(name):
            cluster.start(name)
    wait_settled(cluster)


def client_of(cluster: LocalCluster) -> Client:
    return Client(cluster.api_urls(), timeout_s=TIMEOUT_S)


async def read_until(cluster: LocalCluster, prefix: str, last: str, after: int) -> list[Change]:
    received: list[Change] = []
    async with client_of(cluster) as client, aclosing(client.watch(prefix=prefix, after=after)) as changes:
        while not received or received[-1].key != last:
            received.append(await anext(changes))
    return received


async def test_a_watch_misses_and_repeats_nothing_while_nodes_die(ready: LocalCluster) -> None:
    async with client_of(ready) as client, asyncio.timeout(2 * TIMEOUT_S):
        begin = await client.revision()
        readers = [asyncio.create_task(read_until(ready, "w/", "w/end", begin)) for _ in range(3)]
        written = []
        for n in range(120):
            if n in (40, 80):
                await asyncio.to_thread(ready.kill, ready.wait_leader())
            if n in (60, 100):
                await asyncio.to_thread(revive, ready)
            done = await client.put(f"w/{n % 7}", str(n))
            written.append((done.revision, f"w/{n % 7}", str(n).encode()))
        done = await client.put("w/end", "")
        written.append((done.revision, "w/end", b""))
        for changes in await asyncio.gather(*readers):
            assert [(change.revision, change.key, change.value) for change in changes] == written


async def test_watch_sends_initial_state_then_changes(ready: LocalCluster) -> None:
    async with client_of(ready) as client, asyncio.timeout(2 * TIMEOUT_S):
        await client.put("i/1", "1")
        await client.put("i/2", "2")
        changes = client.watch(prefix="i/", initial=True)
        first = [await anext(changes) for _ in range(2)]
        await client.delete("i/1")
        last = await anext(changes)
        assert [change.key for change in first] == ["i/1", "i/2"]
        assert (last.type, last.key, last.cause) == ("delete", "i/1", "deleted")


async def test_lock_survives_failover_and_is_granted_in_order(ready: LocalCluster) -> None:
    async with client_of(ready) as client, asyncio.timeout(2 * TIMEOUT_S):
        order: list[tuple[str, int]] = []

        async def work(name: str) -> None:
            async with (
                client_of(ready) as own_client,
                own_client.lock("jobs", ttl_s=TIMEOUT_S, value=name) as lock,
            ):
                order.append((name, lock.token))
                await own_client.put("l/last", name, lock=lock)

        async with client.lock("jobs", ttl_s=TIMEOUT_S) as lock:
            waiting = []
            for n in range(4):
                waiting.append(asyncio.create_task(work(f"n{n}")))
                while len((await client.lock_holder("jobs"))["waiting"]) <= n:
                    pass
            await asyncio.to_thread(ready.kill, ready.wait_leader())
            await asyncio.to_thread(ready.wait_leader)
            assert (await client.lock_holder("jobs"))["token"] == lock.token
            assert not order
            with pytest.raises(LockHeld):
                async with client.lock("jobs", wait_s=0):
                    pass
        await asyncio.gather(*waiting)
        assert [name for name, _ in order] == ["n0", "n1", "n2", "n3"]
        assert [token for _, token in order] == sorted(token for _, token in order)
        assert (await client.get("l/last")).value == b"n3"
        with pytest.raises(LockLost):
            await client.put("l/last", "late", lock=lock)


async def test_plain_http_waiter_resumes_on_the_next_leader(ready: LocalCluster) -> None:
    """Regression test: its claim stayed queued and blocked everyone else until its lease expired."""
    async with client_of(ready) as client, asyncio.timeout(2 * TIMEOUT_S):
        leader = ready.wait_leader()
        async with client.lock("plain", ttl_s=TIMEOUT_S):
            parts = urlsplit(ready.api_url(leader))
            connection = Connection((parts.hostname or "", parts.port or 0))
            body = b'{"ttl": "300s", "wait": "60s"}'
            headers = {"Content-Type": "application/json"}
            request = connection.request("POST", "/v1/locks/plain", headers, body, timeout_s=TIMEOUT_S)
            waiting = asyncio.create_task(request)
            while not (await client.lock_holder("plain"))["waiting"]:
                pass
            await client.transfer_leadership()
            while ready.leader() in (None, leader):  # noqa: ASYNC110  # there is no event to wait on
                await asyncio.sleep(0.05)
            assert len((await client.lock_holder("plain"))["waiting"]) == 1
        response = await waiting
        token = json.loads(response.body)["token"]
        assert (await client.lock_holder("plain"))["token"] == token
        connection.close()


async def test_waiter_that_disconnects_from_a_follower_is_dequeued(ready: LocalCluster) -> None:
    """The waiter used to stay queued until its lease expired, blocking everyone behind it."""
    leader = ready.wait_leader()
    follower = next(name for name in ready.names if name != leader)
    async with client_of(ready) as client, client.lock("left", ttl_s=TIMEOUT_S), asyncio.timeout(TIMEOUT_S):
        _, writer = await asyncio.open_connection(ready.host(follower), ready.api_port(follower))
        body = b'{"ttl": "300s", "wait": "60s"}'
        head = f"POST /v1/locks/left?timeout=60s HTTP/1.1\r\nHost: n\r\nContent-Length: {len(body)}\r\n\r\n"
        writer.write(head.encode() + body)
        while not (await client.lock_holder("left"))["waiting"]:
            pass
        writer.close()
        while (await client.lock_holder("left"))["waiting"]:
            pass


async def test_holder_is_interrupted_when_its_lock_is_lost(ready: LocalCluster) -> None:
    async with client_of(ready) as client, asyncio.timeout(2 * TIMEOUT_S):

        async def lose() -> None:
            async with client.lock("mine", ttl_s=5) as lock:
                await client.end_lease(lock.lease)
                await asyncio.sleep(TIMEOUT_S)

        with pytest.raises(LockLost):
            await lose()
        assert (await client.lock_holder("mine"))["token"] is None


async def test_an_election_is_announced(ready: LocalCluster) -> None:
    async with client_of(ready) as client, asyncio.timeout(2 * TIMEOUT_S):
        async with client.election("db", "node-a"):
            assert await client.leader_of("db") == "node-a"
        assert await client.leader_of("db") is None


async def test_key_with_a_ttl_expires(ready: LocalCluster) -> None:
    async with client_of(ready) as client, asyncio.timeout(2 * TIMEOUT_S):
        written = await client.put("t", "1", ttl_s=0.5)
        async for change in client.watch("t", after=written.revision):
            if change.type == "delete":
                assert change.cause == "expired"
                break
        with pytest.raises(NotFound):
            await client.get("t")


async def test_each_queued_job_completes_once_despite_a_worker_crash(ready: LocalCluster) -> None:
    jobs, workers = 200, 4
    async with client_of(ready) as client, asyncio.timeout(4 * TIMEOUT_S):
        queue = client.queue("q")
        await asyncio.gather(*(queue.put(str(n)) for n in range(jobs)))
        done: list[bytes] = []

        async def work(dies_after: int | None) -> None:
            async with client_of(ready) as own_client:
                long_lived, last = (own_client.queue("q", ttl_s=ttl_s) for ttl_s in (TIMEOUT_S, 2))
                while len(done) < jobs:
                    dies = dies_after is not None and len(done) >= dies_after
                    async with (last if dies else long_lived).take() as job:
                        if dies:
                            vars(own_client).update(end_lease=_skip_renewal, keep_lease=_skip_renewal)
                            vars(last).update(_fail=_skip_renewal)
                            raise ConnectionError("killed")
                        done.append(job.value)

        tasks = [asyncio.create_task(work(50 if n == 0 else None)) for n in range(workers)]
        finished, left = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        assert [type(task.exception()) for task in finished] == [ConnectionError]
        await asyncio.wait(left, return_when=asyncio.FIRST_COMPLETED)
        for task in left:
            task.cancel()
        await asyncio.gather(*left, return_exceptions=True)
        assert sorted(map(int, done)) == list(range(jobs))


async def _skip_renewal(*_: object, **__: object) -> None:
    """Does not renew the lease, like a dead process."""
