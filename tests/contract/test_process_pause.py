"""A process that was paused does not execute requests from before the pause."""

from __future__ import annotations

import asyncio
import os
import runpy
import signal
import socket
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest

from raftkv.api.wire.pause_detector import PauseDetector
from raftkv.config.limits import Limits
from raftkv.errors import NotLeader, Overloaded
from tests.contract.conftest import Node, start_node
from tests.contract.plain import DEADLINE_S, request

ROOT = Path(__file__).parents[2]
WRITE = request("PUT", "/v1/kv/a", [("Idempotency-Key", "k")], b"late")
PROBE = request("GET", "/v1/kv/nothing")


def test_a_gap_in_activity_counts_as_a_pause() -> None:
    pauses: list[float] = []
    times = iter((100.0, 101, 120, 140, 160.5, 161, 162, 162))
    detector = PauseDetector(20.0, pauses.append, lambda: next(times))
    assert [detector.period() for _ in range(5)] == [1, 1, 1, 2, 2]
    assert pauses == [20.5]
    assert [detector.missed(waited_s) for waited_s in (1, 2)] == [False, True]


def test_a_connection_opened_after_a_pause_is_not_stale() -> None:
    """The kernel's timestamps are coarse."""
    times = iter((0.0, 30.0, 30.001))
    detector = PauseDetector(20.0, lambda _: None, lambda: next(times))
    detector.period()
    assert not detector.missed(0.008)


@pytest.mark.needs("linux")
def test_the_clock_advances_during_system_suspend(monkeypatch: pytest.MonkeyPatch) -> None:
    """CLOCK_MONOTONIC does not, so a request that is an hour old would look new."""
    clock, offsets = time.clock_gettime, {time.CLOCK_BOOTTIME: 3600.0}
    monkeypatch.setattr(time, "clock_gettime", lambda clock_id: clock(clock_id) + offsets.get(clock_id, 0.0))
    now_s = runpy.run_path(str(ROOT / "raftkv/system/clock.py"))["now_s"]
    assert now_s() - time.monotonic() > 3500


@pytest.fixture(params=[False, True], ids=["fast path", "slow path"])
async def node(request: pytest.FixtureRequest) -> AsyncIterator[Node]:
    node = await start_node(Limits(), tasks_only=request.param)
    yield node
    await node.api.close()


def simulate_pause(node: Node, seconds: float = 30.0) -> None:
    """Simulates a pause of the process."""
    node.api.pauses.seen_at -= seconds


async def test_a_request_buffered_during_a_pause_is_dropped(node: Node) -> None:
    async with node.http.connect() as existing, node.http.connect() as other:
        for connection in (existing, other):
            connection.send(PROBE)
            assert (await connection.reply()).status == 404
        simulate_pause(node)
        existing.send(WRITE)
        with pytest.raises((ConnectionError, asyncio.IncompleteReadError)):
            await existing.reply()
        other.send(WRITE)
        with pytest.raises((ConnectionError, asyncio.IncompleteReadError)):
            await other.reply()
    assert node.consensus.proposed == []
    assert (await node.http("PUT", "/v1/kv/a", b"new")).status == 201


async def test_a_request_in_flight_before_a_pause_is_dropped(node: Node) -> None:
    """Covers a partly read body, and a write that would be forwarded to the new leader."""
    leader = await start_node(Limits(), "n2")
    async with node.http.connect() as partial, node.http.connect() as waiting:
        partial.send(WRITE[:-2])
        node.consensus.hold()
        waiting.send(request("PUT", "/v1/kv/b", [], b"late"))
        async with asyncio.timeout(DEADLINE_S):
            while not node.consensus.proposed:  # noqa: ASYNC110  # no event to wait for
                await asyncio.sleep(0)
        simulate_pause(node)
        node.api.check_timeouts()
        url = f"http://127.0.0.1:{leader.api.port}"
        node.consensus.follow("n2", url)
        node.consensus.commit_error = NotLeader("n2 leads", leader="n2", leader_url=url)
        node.consensus.release()
        assert await partial.closed()
        assert await waiting.closed()
    async with asyncio.timeout(DEADLINE_S):
        while node.api._tasks or node.api.requests_in_flight:  # noqa: ASYNC110  # no event to wait for
            await asyncio.sleep(0)
    assert leader.consensus.proposed == []
    await leader.api.close()


@pytest.mark.parametrize("node", [False], indirect=True)
async def test_a_request_deferred_before_a_pause_is_dropped(node: Node) -> None:
    """The first callback after the pause may be the timer that unthrottles a connection."""
    node.consensus.read_error = Overloaded("full")
    async with node.http.connect() as connection:
        connection.send(PROBE + WRITE)
        assert (await connection.reply()).status == 429
        simulate_pause(node)
        assert await connection.closed()
    assert node.consensus.proposed == []


async def test_a_connection_that_waited_long_to_be_accepted_is_reset(node: Node) -> None:
    """The kernel accepts connections and buffers their data while a process is paused."""
    node.api.pauses.away_s = 0.05
    with closing(socket.create_connection(("127.0.0.1", node.api.port))) as client:
        client.sendall(WRITE)
        time.sleep(0.1)  # noqa: ASYNC251  # blocks the process on purpose
        client.setblocking(False)
        async with asyncio.timeout(DEADLINE_S):
            with suppress(ConnectionResetError):
                assert await asyncio.get_running_loop().sock_recv(client, 100) == b""
    assert node.consensus.proposed == []


async def test_a_connection_that_was_idle_for_too_long_is_not_served(node: Node) -> None:
    """The idle timer may fire late."""
    too_long_s = node.api.limits.idle_seconds_max + 1.0
    async with node.http.connect() as connection:
        connection.send(PROBE)
        assert (await connection.reply()).status == 404
        for server_side in node.api.connections:
            server_side._active_at -= too_long_s
        connection.send(WRITE)
        with pytest.raises((ConnectionError, asyncio.IncompleteReadError)):
            await connection.reply()
    assert node.consensus.proposed == []


# --- A real process, paused by a signal ------------------------------------------------------------------

PAUSE_S = 2.0
SERVER = f"""
import asyncio, uvloop
from raftkv.config.limits import Limits
from tests.contract.conftest import start_node

async def main():
    node = await start_node(Limits(), away_s={PAUSE_S})
    print(node.api.port, flush=True)
    await asyncio.Event().wait()

uvloop.run(main())
"""


@pytest.fixture
def process() -> Iterator[tuple[int, int]]:
    """Provides the pid and the port."""
    with subprocess.Popen([sys.executable, "-c", SERVER], cwd=ROOT, stdout=subprocess.PIPE) as started:
        assert started.stdout is not None
        yield started.pid, int(started.stdout.readline())
        started.kill()


@pytest.mark.slow
def test_a_paused_process_drops_requests_buffered_in_its_sockets(process: tuple[int, int]) -> None:
    pid, port = process

    def connect() -> HTTPConnection:
        return HTTPConnection("127.0.0.1", port, timeout=DEADLINE_S)

    def status(client: HTTPConnection) -> int | None:
        """Returns None if the connection ended without a response."""
        with suppress(ConnectionError):
            client.request("GET", "/v1/kv/a")
            with client.getresponse() as response:
                response.read()
                return response.status
        return None

    existing = connect()
    assert status(existing) == 404
    os.kill(pid, signal.SIGSTOP)
    late = [existing, *(connect() for _ in range(20))]
    for client in late:
        client.request("PUT", "/v1/kv/a", b"late", {"Idempotency-Key": "k"})
    time.sleep(PAUSE_S + 0.5)
    os.kill(pid, signal.SIGCONT)
    for client in late:
        with pytest.raises(ConnectionError):
            client.getresponse()
        client.close()
    responses: list[int | None] = []
    while responses[-1:] in ([], [None]) and len(responses) < 100:  # a slow machine may double the delay
        with closing(connect()) as client:
            responses.append(status(client))
    assert responses[-1] == 404
