"""The client's timers against a cluster that is slow but alive, on a virtual clock."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from dataclasses import dataclass
from unittest import mock

import aiohttp
import pytest

from cluster.diagnosis.survey import Node, query_node
from raftkv.client import Client, LockHeld, LockLost, QueueEmpty, Unavailable, coordination
from raftkv.client.responses import Response, deadline_exceeded
from raftkv.client.transport.connections import Connections
from raftkv.net.resolver import Resolver
from raftkv.system.clock import now_s
from tests.unit.client.virtual import NEVER_S, virtual_runner
from tests.unit.fake_node import FakeNode, problem

URL = "http://127.0.0.1:1"  # Nothing connects to it.
TIMEOUT_S = 15.0


@dataclass
class Cluster:
    """Grants every lease and lock, and has no keys."""

    read_s: float = 0.6
    write_s: float = 2.6  # two round trips of 300 ms, and two syncs of 1 s

    async def request(self, method: str, *_: object, link=None, **__: object) -> Response:
        if link is not None:
            link.established = True
        await asyncio.sleep(self.read_s if method == "GET" else self.write_s)
        body = {"id": "1", "token": 1, "deleted": 0, "revision": 1, "items": []}
        body |= {"name": "n1", "version": "0.0.0", "time": 0}
        body |= {"job": None, "dead_letters": [], "waiters": 0, "ttl_ms": 1}
        return Response(200, {}, json.dumps(body).encode())


@pytest.fixture
def runner() -> Iterator[asyncio.Runner]:
    with virtual_runner() as running:
        yield running


@pytest.fixture
def cluster(monkeypatch) -> Cluster:
    slow = Cluster()
    monkeypatch.setattr(Connections, "request", slow.request)
    return slow


async def take() -> None:
    async with Client(URL, timeout_s=TIMEOUT_S) as client:
        await client.queue("mail").take(timeout_s=0).__aenter__()


async def hold_lock(ttl_s: float, wait_s: float | None = 0) -> bool:
    async with (
        Client(URL, timeout_s=TIMEOUT_S) as client,
        client.lock("a", ttl_s=ttl_s, wait_s=wait_s) as lock,
    ):
        await asyncio.sleep(10 * ttl_s)
        return lock.held


def test_a_response_counts_after_the_next_attempt_has_begun(runner, cluster) -> None:
    async def grant() -> str:
        async with Client(URL, timeout_s=4) as client:
            return await client.grant_lease(10)

    assert runner.run(grant()) == "1"
    assert runner.get_loop().time() == pytest.approx(cluster.write_s)


def test_take_waits_for_slow_writes(runner, cluster) -> None:
    with pytest.raises(QueueEmpty):
        runner.run(take())


def test_take_gives_a_silent_cluster_two_seconds(runner, cluster) -> None:
    cluster.read_s = cluster.write_s = NEVER_S
    with pytest.raises(Unavailable):
        runner.run(take())
    assert runner.get_loop().time() == pytest.approx(2)


def test_take_ends_although_reads_keep_succeeding(runner, cluster, monkeypatch) -> None:
    monkeypatch.setattr("raftkv.client.queue_protocol.QueueRequests.claim", lambda *_: asyncio.sleep(NEVER_S))
    with pytest.raises(Unavailable):
        runner.run(take())
    assert runner.get_loop().time() == pytest.approx(TIMEOUT_S + 2)


def test_a_lock_is_kept_if_a_renewal_takes_less_than_half_of_its_ttl(runner, cluster) -> None:
    assert runner.run(hold_lock(ttl_s=2.1 * cluster.write_s))


def test_a_lock_is_lost_one_ttl_after_its_request_was_sent(runner, cluster) -> None:
    runner.get_loop().call_later(1, setattr, cluster, "write_s", NEVER_S)
    with pytest.raises(LockLost):
        runner.run(hold_lock(ttl_s=10))
    assert runner.get_loop().time() == pytest.approx(10, abs=0.01)


def test_a_wait_for_a_lock_ends_if_every_grant_is_late(runner, cluster) -> None:
    with pytest.raises(Unavailable, match=r"takes 2\.6 s, which exceeds its TTL of 1 s"):
        runner.run(hold_lock(ttl_s=1))


@pytest.mark.parametrize(("wait_s", "slow_s"), [(0, 10), (100, 60), (None, 60)])
def test_a_wait_for_a_lock_outlasts_late_grants(runner, cluster, caplog, wait_s, slow_s) -> None:
    runner.get_loop().call_later(slow_s, setattr, cluster, "write_s", 0.01)
    assert runner.run(hold_lock(ttl_s=1, wait_s=wait_s))
    assert "lock_granted_after_ttl" in caplog.text


def test_the_connect_timeout_doubles_up_to_a_limit(runner, monkeypatch) -> None:
    async def connect(*_: object, timeout: aiohttp.ClientTimeout, **__: object) -> None:
        allowed_s.append(timeout.sock_connect)
        await asyncio.sleep(allowed_s[-1])
        raise aiohttp.ConnectionTimeoutError

    async def read() -> None:
        async with Client(URL, timeout_s=TIMEOUT_S) as client:
            await client.revision()

    allowed_s: list = []
    monkeypatch.setattr(Connections, "session", lambda *_, **__: mock.Mock(request=connect))
    with pytest.raises(Unavailable):
        runner.run(read())
    assert allowed_s[:4] == [1, 2, 4, 4]


def test_a_slow_lookup_does_not_count_against_a_surveyed_node(runner, cluster, monkeypatch) -> None:
    async def learn(_: Resolver, host: str, timeout_s: float) -> None:
        await asyncio.wait_for(asyncio.sleep(5), timeout_s)
        cluster.read_s = 0.3

    async def survey() -> Node:
        async with Client(URL) as client:
            return await query_node(client, Node(URL, ""), timeout_s=2, ready=False, metrics=False)

    cluster.read_s = NEVER_S
    monkeypatch.setattr(Resolver, "learn", learn)
    node = runner.run(survey())
    assert (node.name, node.error) == ("n1", "")


async def test_a_lease_that_expires_during_the_last_wait_ends_in_lock_held() -> None:
    """The caller knows nothing of the lease, and catches only LockHeld."""
    replies = problem(404, "lease_not_found"), problem(409, "lock_held")
    async with FakeNode(*replies) as node, Client(node.url) as client:
        with pytest.raises(LockHeld):
            await client.lock("jobs", wait_s=0).__aenter__()


@pytest.mark.parametrize(("others_are_answered", "expected_s"), [(False, [10, 2]), (True, [10, 10, 2])])
async def test_a_waiter_in_a_crowd_gives_up_only_if_no_other_gets_a_response(
    monkeypatch, others_are_answered: bool, expected_s: list[float]
) -> None:
    async def try_acquire(_: object, wait_s: float, **__: object) -> dict:
        client._long_poll_answered_at = now_s() - (0 if others_are_answered and not waits_s else NEVER_S)
        waits_s.append(wait_s)
        raise deadline_exceeded()

    waits_s: list[float] = []
    monkeypatch.setattr(coordination, "LOCK_REQUESTS_PER_S", 0.1)
    monkeypatch.setattr(coordination.Lock, "_try_acquire", try_acquire)
    async with FakeNode(problem(404, "lease_not_found")) as node, Client(node.url) as client:
        with pytest.raises(Unavailable):
            await client.lock("jobs").__aenter__()
    assert waits_s == expected_s


@pytest.mark.parametrize(("granted_after_s", "expected_s"), [(2.9, [10]), (3.1, [10, 2])])
def test_a_waiter_in_a_crowd_asks_again_only_after_a_late_grant(
    runner, cluster, monkeypatch, granted_after_s: float, expected_s: list[float]
) -> None:
    async def try_acquire(_: object, wait_s: float, **__: object) -> int:
        waits_s.append(wait_s)
        await asyncio.sleep(granted_after_s)
        return 1

    waits_s: list[float] = []
    cluster.write_s = 0.1
    monkeypatch.setattr(coordination, "LOCK_REQUESTS_PER_S", 0.1)
    monkeypatch.setattr(coordination.Lock, "_try_acquire", try_acquire)
    assert runner.run(hold_lock(ttl_s=9, wait_s=None))
    assert waits_s == expected_s
