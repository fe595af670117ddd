"""Watches and waiters never starve a client's other work, and a limit that they meet is named."""

from __future__ import annotations

import asyncio
import resource
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, contextmanager, nullcontext
from unittest.mock import Mock

import pytest

from cluster.local import find_base_port
from raftkv.client import Client, Lock, Unavailable, coordination
from raftkv.client.transport import requests, sessions
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import HANG_S, until


@contextmanager
def open_files_max(count: int) -> Iterator[None]:
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (count, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


@asynccontextmanager
async def running(calls: list) -> AsyncIterator[list[asyncio.Task]]:
    tasks = list(map(asyncio.ensure_future, calls))
    try:
        yield tasks
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def start_watches(client: Client, count: int, stack: AsyncExitStack) -> None:
    for _ in range(count):
        watch = await stack.enter_async_context(aclosing(client.watch("news", initial=True)))
        assert (await anext(watch)).value == b"old"


@asynccontextmanager
async def lock_in_a_crowd(client: Client, *, watches: int, waiters: int, ttl_s: float) -> AsyncIterator[Lock]:
    """Yields a held lock once all watches and waiters have started, and then checks that other calls work."""

    async def watch() -> None:
        async for change in client.watch("news", initial=True):
            heard[change.value] += 1

    async def wait() -> None:
        async with client.lock("jobs", ttl_s=HANG_S):
            pass

    async def wait_until_heard(news: bytes) -> None:
        await until(lambda: heard[news] == watches or any(task.done() for task in tasks))
        assert [task.result() for task in tasks if task.done()] == []

    heard = {b"old": 0, b"new": 0}
    await client.put("news", "old")
    async with (
        client.lock("jobs", ttl_s=ttl_s) as lock,
        running([watch() for _ in range(watches)] + [wait() for _ in range(waiters)]) as tasks,
    ):
        await wait_until_heard(b"old")
        async with asyncio.timeout(HANG_S):
            while len((await client.lock_holder("jobs"))["waiting"]) < waiters:
                pass
        yield lock
        await client.put("news", "new", lock=lock)
        await wait_until_heard(b"new")
        assert [item.value async for item in client.export("news")] == [b"new"]


@pytest.mark.slow
@pytest.mark.parametrize("raftkv_settings", [{"timeout_seconds_max": 100}])  # The default is 60.
async def test_long_waits_take_no_turn_from_other_requests(client, monkeypatch) -> None:
    monkeypatch.setattr(requests, "BRIEF_REQUESTS_MAX", 2)
    # A busy machine could miss a short TTL, so the test sends the renewal instead of waiting for one. The
    # waiters' requests outlast its timeout, so it fails if it has to wait for one of them.
    monkeypatch.setattr(coordination, "WAIT_S", 90)
    async with lock_in_a_crowd(client, watches=600, waiters=20, ttl_s=HANG_S) as lock:
        await lock._keepalive._renew(60)


@pytest.mark.soak
async def test_a_client_keeps_its_lock_beside_5000_watches_and_1000_waiters(tmp_path) -> None:
    with open_files_max(16_384), LocalCluster(tmp_path, nodes=1, base_port=find_base_port(2)) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        ttl_s = 10
        async with (
            Client(cluster.api_urls()) as client,
            lock_in_a_crowd(client, watches=5000, waiters=1000, ttl_s=ttl_s) as lock,
        ):
            renewed_until = lock._keepalive._held_until + ttl_s
            await until(lambda: lock._keepalive._held_until > renewed_until)  # It has outlived a whole TTL.


@pytest.mark.parametrize("is_spare", [False, True])
@pytest.mark.parametrize(("purpose", "spare"), [(sessions.Purpose.WAIT, 64), (sessions.Purpose.CALL, 16)])
def test_the_last_file_descriptors_are_spare(monkeypatch, purpose, spare: int, is_spare: bool) -> None:
    descriptor = 1023 - spare + is_spare
    created = Mock(fileno=lambda: descriptor)
    monkeypatch.setattr(sessions, "socket", Mock(socket=lambda *_: created))
    with open_files_max(1024), pytest.raises(OSError, match="open files") if is_spare else nullcontext():
        sessions._open_socket(purpose, (0, 0, 0))
    assert created.close.called == is_spare


async def test_watches_leave_the_spare_file_descriptors_to_other_requests(raftkv_node, monkeypatch) -> None:
    """Every descriptor is spare here. Using up the others would race with the node, which can close one."""
    monkeypatch.setattr(sessions, "SPARE_FILES_MAX", 4096)
    monkeypatch.setattr(sessions, "SPARE_FILES_DIVISOR", 1)
    raftkv_node.client.put("news", "old")
    async with Client(raftkv_node.url, timeout_s=0.1) as client, AsyncExitStack() as stack:
        stack.enter_context(open_files_max(4096))
        with pytest.raises(Unavailable, match=r"client_limit: .* only 4096 files.*ulimit -n"):
            await start_watches(client, 1, stack)
        assert (await client.get("news", timeout_s=100)).value == b"old"


@pytest.mark.slow
@pytest.mark.parametrize("raftkv_settings", [{"connections_max": 10}])
async def test_a_watch_that_a_node_has_no_room_for_names_its_limit(raftkv_node) -> None:
    raftkv_node.client.put("news", "old")
    async with Client(raftkv_node.url, timeout_s=0.5) as client, AsyncExitStack() as stack:
        with pytest.raises(Unavailable, match="--connections-max"):
            await start_watches(client, 11, stack)


async def test_a_request_that_never_gets_its_turn_names_the_limit(monkeypatch) -> None:
    async def stay_silent(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        accepted.set()
        await reader.read()
        writer.close()

    monkeypatch.setattr(requests, "BRIEF_REQUESTS_MAX", 1)
    accepted = asyncio.Event()
    async with await asyncio.start_server(stay_silent, "127.0.0.1", 0) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with Client(url, timeout_s=100) as client, running([client.get("first")]):
            await accepted.wait()
            with pytest.raises(Unavailable, match=r"client_limit: .* has 1 other requests in flight"):
                await client.get("second", timeout_s=0.05)


@pytest.mark.team("jobs/", "done")
async def test_waiters_in_a_crowd_get_the_lock_one_at_a_time(client, monkeypatch) -> None:
    async def work() -> None:
        async with client.lock("jobs", ttl_s=60) as lock:
            await client.incr("done", lock=lock)

    monkeypatch.setattr(coordination, "LOCK_REQUESTS_PER_S", 1)
    await asyncio.gather(*(work() for _ in range(10)))
    assert (await client.get("done")).value == b"10"


@pytest.mark.parametrize("raftkv_settings", [{"timeout_seconds_max": 5}])
async def test_a_crowd_also_waits_on_a_node_that_allows_only_short_waits(client, monkeypatch) -> None:
    monkeypatch.setattr(coordination, "LOCK_REQUESTS_PER_S", 0.1)
    async with client.lock("jobs") as lock:
        assert lock.held


async def test_closing_the_client_ends_a_watch_without_a_timeout(client: Client, monkeypatch) -> None:
    monkeypatch.setattr("raftkv.client.watching.SILENCE_S", 10 * HANG_S)
    written = await client.put("key", "value")
    changes = client.watch("key", after=written.revision - 1)
    await anext(changes)
    async with running([anext(changes)]) as (reader,):
        await client.revision()
        await client.close()
        with pytest.raises(RuntimeError, match="closed"):
            await asyncio.wait_for(reader, HANG_S)
