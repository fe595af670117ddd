"""No call hangs, whatever a callback does and whichever node is frozen.

The client's own timeout is far longer than a call's, so an error that names the call's deadline shows which
one has ended it. A call that ignores both fails the test as a hang.
"""

from __future__ import annotations

import asyncio
import socket
import sys
import threading
from collections.abc import Iterator
from contextlib import aclosing, closing, contextmanager, suppress

import pytest
from pysyncobj.batteries import ReplCounter

from raftkv.client import (
    Client,
    OutcomeUnknown,
    SyncClient,
    Unavailable,
    loop_thread,
    queue_claiming,
    watching,
)
from raftkv.client.transport import requests
from raftkv.objects import CallFailed, Replica, replica
from raftkv.objects.log import Log
from tests.support.waiting import HANG_S, wait_until


@contextmanager
def blocked_by_a_callback(counter: ReplCounter) -> Iterator[None]:
    entered, released = threading.Event(), threading.Event()

    def block(*_: object) -> None:
        entered.set()
        released.wait()

    counter.inc(callback=block)
    entered.wait()
    try:
        yield
    finally:
        released.set()


@pytest.fixture
def frozen_url() -> Iterator[str]:
    """Like a paused node, it accepts connections and never responds."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"http://127.0.0.1:{listener.getsockname()[1]}"


def test_calls_time_out_while_a_callback_blocks_the_client(raftkv_node, monkeypatch) -> None:
    client, counter = raftkv_node.client, ReplCounter()
    monkeypatch.setattr(loop_thread, "STALL_S", 0.01)
    with Replica(client, "app", {"it": counter}), blocked_by_a_callback(counter):
        for call in (
            lambda: client.get("key", timeout_s=0.01),
            lambda: client.put("key", "value", timeout_s=0.01),
            lambda: next(client.list(timeout_s=0.01)),
            lambda: client.lock("jobs", wait_s=0.01).__enter__(),
            lambda: client.queue("mail").take(timeout_s=0.01).__enter__(),
        ):
            with pytest.raises(Unavailable, match="thread is blocked"):
                call()
        with pytest.raises(CallFailed, match="no result within"):
            counter.inc(timeout=0.01).result()
    assert client.get("key", None) is None, "a write that was reported as not applied never starts"


def test_a_batch_and_a_refresh_time_out_while_a_callback_blocks_the_client(raftkv_node, monkeypatch) -> None:
    client, counter = raftkv_node.client, ReplCounter()
    with (
        Replica(client, "app", {"it": counter}) as running,
        blocked_by_a_callback(counter),
        monkeypatch.context() as patch,
    ):
        patch.setattr(loop_thread, "STALL_S", 0.01)
        patch.setattr(client._thread, "timeout_s", 0.01)
        patch.setattr(client._asynchronous._requests, "timeout_s", 0.01)
        with pytest.raises(Unavailable, match="thread is blocked"):
            client.batch([{"op": "put", "key": "key", "value": "value"}], print)
        with pytest.raises(Unavailable, match="thread is blocked"):
            running.refresh().result()
    assert client.get("key", None) is None


def test_a_lock_is_released_although_its_block_could_not_wait_for_that(raftkv_node, monkeypatch) -> None:
    client, counter = raftkv_node.client, ReplCounter()
    with Replica(client, "app", {"it": counter}):
        (lock := client.lock("jobs", ttl_s=3600)).__enter__()
        with blocked_by_a_callback(counter), monkeypatch.context() as patch:
            patch.setattr(loop_thread, "STALL_S", 0.01)
            patch.setattr(client._thread, "timeout_s", 0.01)
            with pytest.raises(OutcomeUnknown):
                lock.__exit__(None, None, None)
    wait_until(lambda: client.lock_holder("jobs")["token"] is None)


def test_a_callback_can_neither_deadlock_nor_end_the_client(raftkv_node, caplog) -> None:
    def cancel(*_: object) -> None:
        raise asyncio.CancelledError

    client, counter = raftkv_node.client, ReplCounter()
    with Replica(client, "app", {"it": counter}) as running:
        for callback in (
            lambda *_: counter.inc().result(),
            lambda *_: running.refresh().result(),
            sys.exit,
            cancel,
        ):
            counter.inc(callback=lambda *_, callback=callback: callback()).result(HANG_S)
        assert counter.inc(sync=True, timeout=HANG_S) == 6
    assert sum("would block" in message for message in caplog.messages) == 2
    with pytest.raises(SystemExit):
        client.batch([{"op": "put", "key": "key", "value": "value"}], sys.exit)
    assert client.get("key").value == b"value"


async def test_an_awaited_call_has_its_timeout(client: Client, monkeypatch) -> None:
    monkeypatch.setattr(replica, "WATCH_TIMEOUT_S", 0.01)
    async with Replica(client, "app", {"it": (counter := ReplCounter())}):
        assert await counter.inc(timeout=HANG_S) == 1
        with monkeypatch.context() as patch:
            patch.setattr(Log, "append", lambda *_: asyncio.sleep(0))
            with pytest.raises(CallFailed, match="no result within") as raised:
                await counter.inc(timeout=0.01)
    assert raised.value.outcome == "unknown"


async def test_a_refresh_replaces_a_frozen_watch(client: Client, monkeypatch) -> None:
    async def freeze_once(requests, prefix: str, after: int | None):
        async for update in follow(requests, prefix, after):
            yield update
            if after is None:
                await asyncio.Future()

    follow = replica.follow
    monkeypatch.setattr(replica, "follow", freeze_once)
    monkeypatch.setattr(replica, "WATCH_TIMEOUT_S", 0.01)
    async with Replica(client, "app", {"it": (reader := ReplCounter())}) as reading:
        async with Replica(client, "app", {"it": (writer := ReplCounter())}):
            await writer.inc()
        await reading.refresh()
        assert reader.get() == 1


async def test_waits_end_with_their_timeout_on_a_frozen_node(frozen_url: str, monkeypatch) -> None:
    monkeypatch.setattr(watching, "ANSWER_SECONDS", 0.01)
    monkeypatch.setattr(queue_claiming, "CLAIM_S", 0.01)
    async with Client(frozen_url, timeout_s=100) as client, asyncio.timeout(90):
        with pytest.raises(Unavailable):
            await client.changed("app/", after=1, timeout_s=0.01)
        with pytest.raises(Unavailable):
            await client.queue("mail").take(timeout_s=0).__aenter__()
    async with Client(frozen_url, timeout_s=0.01) as client, asyncio.timeout(90):
        with pytest.raises(Unavailable):
            await client.lock("jobs", ttl_s=3600, wait_s=0).__aenter__()


def test_a_watch_fails_over_within_the_timeout(raftkv_node, frozen_url: str, monkeypatch) -> None:
    monkeypatch.setattr(requests, "ATTEMPT_SECONDS_FIRST", 0.05)
    with SyncClient([frozen_url, raftkv_node.url], timeout_s=9) as client, client.mirror("app/") as mirror:
        assert mirror.ready


async def test_a_watch_that_is_polled_leaves_a_frozen_node(
    client: Client, frozen_url: str, monkeypatch
) -> None:
    monkeypatch.setattr("raftkv.client.transport.nodes.SUSPECT_SECONDS", 0)
    await client.put("app/colour", "blue")
    async with (
        Client([frozen_url, *client.endpoints]) as reading,
        aclosing(reading.watch(prefix="app/", initial=True)) as changes,
    ):
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(changes), 0.01)
        assert reading.node != frozen_url
        assert (await anext(changes)).value == b"blue"


@pytest.mark.parametrize("polls", [False, True])
async def test_a_mirror_that_is_waited_for_leaves_a_frozen_node(
    client: Client, monkeypatch, polls: bool
) -> None:
    async def list_and_freeze(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(b'HTTP/1.1 200 OK\r\nRaftkv-Served-By: n1\r\n\r\n{"revision": 1, "ready": true}\n')
            await reader.read()

    monkeypatch.setattr(watching, "SILENCE_S", 3600)
    monkeypatch.setattr("raftkv.client.mirror.SILENCE_S", 0.01)
    async with await asyncio.start_server(list_and_freeze, "127.0.0.1", 0) as frozen:
        urls = [f"http://127.0.0.1:{frozen.sockets[0].getsockname()[1]}", *client.endpoints]
        async with Client(urls, timeout_s=100) as reading, reading.mirror("app/") as mirror:
            written = await client.put("app/colour", "blue")
            async with asyncio.timeout(HANG_S):
                while polls and reading.node == urls[0]:
                    with suppress(Unavailable):
                        await mirror.wait(written.revision, timeout_s=0.001)
            assert await mirror.wait(written.revision) == {"colour": b"blue"}


async def test_polling_outlasts_an_outage_until_the_clients_timeout(client: Client, monkeypatch) -> None:
    revision = await client.revision()
    await client.put("app/colour", "blue")
    with monkeypatch.context() as outage:
        outage.setattr(watching, "ANSWER_SECONDS", 0.001)
        outage.setattr(client._requests, "read", lambda *_: asyncio.Future())
        for _ in range(3):
            assert not await client.changed("app/", after=revision, timeout_s=0)
        outage.setattr(client._requests, "timeout_s", 0.05)
        with pytest.raises(Unavailable):
            [await client.changed("app/", after=revision, timeout_s=0) for _ in range(10_000)]
    assert await client.changed("app/", after=revision, timeout_s=HANG_S)
