"""`Client` and `SyncClient` pass the same tests, on a node whose limits are as low as they go."""

from __future__ import annotations

import asyncio
import inspect
import re
import secrets
import subprocess
import sys
import threading
import typing
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from types import GeneratorType
from unittest.mock import AsyncMock, Mock, create_autospec, patch
from uuid import uuid4

import pytest

from raftkv.client import (
    BadRequest,
    Client,
    Compacted,
    LockHeld,
    Mirror,
    Put,
    Queue,
    QueueEmpty,
    StreamCut,
    SyncClient,
    Unavailable,
    durations,
)
from raftkv.client.loop_thread import _Call
from raftkv.client.responses import deadline_exceeded
from raftkv.client.transport.requests import Requests
from raftkv.client.wrappers import SyncBlock, Synchronous
from raftkv.embedded import Node
from tests.support.waiting import HANG_S

MINUTE = timedelta(minutes=1)


class Awaited:
    """Gives a blocking object the syntax of its asynchronous original. The calls still block."""

    def __init__(self, blocking) -> None:
        self.blocking = blocking

    def __getattr__(self, name: str):
        def call(*args, **kwargs):
            result = getattr(self.blocking, name)(*args, **kwargs)
            is_wrapper = isinstance(result, Synchronous | SyncBlock | Iterator)
            return Awaited(result) if is_wrapper else asyncio.sleep(0, result)

        return call

    async def __aenter__(self):
        inside = self.blocking.__enter__()
        return self if inside is self.blocking else inside

    async def __aexit__(self, *error) -> None:
        self.blocking.__exit__(*error)

    def __aiter__(self):
        return self

    async def __anext__(self):
        for item in self.blocking:
            return item
        raise StopAsyncIteration

    async def aclose(self) -> None:
        self.blocking.close()


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    limits = {"list_items_max": 1, "timeout_seconds": 1, "timeout_seconds_max": 1}
    with Node(data_dir=tmp_path_factory.mktemp("node"), **limits) as node:
        node.ready.result(HANG_S)
        yield node


@pytest.fixture
def blocking(node: Node) -> Iterator[SyncClient]:
    with SyncClient(node.url, timeout_s=MINUTE) as client:
        yield client


@pytest.fixture(params=["Client", "SyncClient"])
async def client(request: pytest.FixtureRequest, node: Node, blocking: SyncClient):
    async with Client(node.url, timeout_s=MINUTE) as client:
        yield client if request.param == "Client" else Awaited(blocking)


@pytest.fixture
def key() -> str:
    return secrets.token_hex(4)


async def interrupt(iterator) -> None:
    """Waits for the next item, until a timeout or Ctrl-C."""
    if isinstance(iterator, Awaited):
        with patch.object(_Call, "wait", side_effect=KeyboardInterrupt), pytest.raises(KeyboardInterrupt):
            await anext(iterator)
    else:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await anext(iterator)


async def test_listings_fit_the_nodes_pages(client, key: str) -> None:
    keys = [key + letter for letter in "abc"]
    await client.txn(success=[Put(each, "old") for each in keys])
    await client.txn(success=[Put(keys[0], "overwritten at once"), Put(keys[0], "new")])
    assert [item.key async for item in client.list(key)] == keys
    assert [item.key async for item in client.list(key, limit=2)] == keys[:2]
    assert [change.item.value async for change in client.history(keys[0])] == [b"new", b"old"]
    first = await anext(client.watch(prefix=key, initial=True))
    assert (await anext(client.watch(prefix=key, after=first.cursor))).key == keys[1]


async def test_waits_fit_the_nodes_timeout(client, node: Node, key: str) -> None:
    written = await client.put(key, "")
    assert await client.changed(key, after=written.revision - 1, timeout_s=MINUTE)
    assert (await client.usage(key, timeout_s=MINUTE))["keys"] == 1
    await client.check_ready(node.url, timeout_s=MINUTE)


async def test_a_request_that_is_wrong_for_another_reason_still_fails(client) -> None:
    with pytest.raises(BadRequest, match="depth"):
        await client.usage(depth=-1)


async def test_a_lock_can_be_used_again_but_not_inside_itself(client, key: str) -> None:
    lock, impatient = client.lock(key, ttl_s=MINUTE), client.lock(key, ttl_s=MINUTE, wait_s=timedelta(0))
    async with lock as held:
        tokens = [held.token]
        with pytest.raises(LockHeld):
            await impatient.__aenter__()
        with pytest.raises(RuntimeError, match="in use"):
            await lock.__aenter__()
    for each in (lock, impatient):
        async with each as held:
            tokens.append(held.token)
    assert tokens[0] < tokens[1] < tokens[2]


def test_threads_can_share_a_blocking_lock(blocking: SyncClient, key: str) -> None:
    def count(_: int) -> None:
        with lock:
            blocking.put_json(key, blocking.get_json(key, 0) + 1)

    lock = blocking.lock(key, ttl_s=MINUTE)
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(count, range(6)))
        pool.submit(lock.__enter__).result()
    lock.__exit__(None, None, None)
    assert (blocking.get_json(key), blocking.lock_holder(key)["token"]) == (6, None)


async def test_an_interrupted_wait_can_be_repeated(client, key: str) -> None:
    changes = client.watch(prefix=key, after=await client.revision())
    async with client.mirror(key) as mirror:
        updates = mirror.updates()
        assert await anext(updates) == {}
        for value in (b"first", b"second"):
            await interrupt(changes)
            await interrupt(updates)
            await client.put(key, value)
            assert ((await anext(changes)).value, await anext(updates)) == (value, {"": value})
    await changes.aclose()
    assert (await anext(changes, None), await anext(updates, None)) == (None, None)


@pytest.mark.parametrize("has_arrived", [False, True])
@pytest.mark.parametrize("method", ["list", "watch"])
def test_ctrl_c_drops_no_item(blocking: SyncClient, key: str, method: str, has_arrived: bool) -> None:
    def interrupted(call: _Call, _timeout_s: float) -> None:
        if has_arrived:
            call.wait()
        raise KeyboardInterrupt

    blocking.txn(success=[Put(key + letter, letter) for letter in "ab"])
    options = {"initial": True} if method == "watch" else {}
    items = getattr(blocking, method)(prefix=key, timeout_s=MINUTE, **options)
    with patch.object(_Call, "wait_unless_stalled", interrupted), pytest.raises(KeyboardInterrupt):
        next(items)
    assert [next(items).value, next(items).value] == [b"a", b"b"]


@pytest.mark.parametrize("cursor", ["999999", "999999.1", "999999:1"])
async def test_a_watch_from_another_history_fails_each_time(client, key: str, cursor: str) -> None:
    changes = client.watch(prefix=key, after=cursor)
    for _ in range(2):
        with pytest.raises(Compacted):
            await anext(changes)


@pytest.mark.usefixtures("patient_take")
async def test_a_timedelta_means_the_same_as_its_seconds(client, key: str) -> None:
    await client.put(key + "put", "", ttl_s=MINUTE, timeout_s=MINUTE)
    await client.put(key + "lease", "", lease=await client.grant_lease(MINUTE))
    await client.txn(success=[Put(key + "txn", "", ttl_s=MINUTE)])
    await client.batch([{"op": "put", "key": key + "batch", "value": "", "ttl": MINUTE}], lambda _: None)
    assert [(await client.lease(item.lease))["ttl_ms"] async for item in client.list(key)] == [60_000] * 4
    assert (await client.get(key + "put", stale=True, max_staleness_ms=MINUTE)).value == b""

    queue = client.queue(key, ttl_s=MINUTE, backoff_s=MINUTE, backoff_s_max=MINUTE)
    await queue.put("job")
    with pytest.raises(KeyError):
        async with queue.take(timeout_s=MINUTE):
            raise KeyError
    with pytest.raises(QueueEmpty):
        await queue.take(timeout_s=timedelta(0)).__aenter__()


def test_rounding_keeps_a_lifetime_finite_and_a_bound_true() -> None:
    assert [durations.whole_seconds(timedelta(seconds=each)) for each in (-0.1, 0, 0.1, 60)] == [-1, 0, 1, 60]
    assert durations.whole_milliseconds(timedelta(microseconds=1999)) == 1


def test_every_duration_may_be_a_timedelta() -> None:
    numbers_only = [
        f"{method.__qualname__}({name})"
        for kind in (Client, Queue, Mirror)
        for attribute, method in inspect.getmembers(kind, inspect.isfunction)
        if attribute == "__init__" or attribute[0] != "_"
        for name, hint in typing.get_type_hints(method).items()
        if re.search(r"_m?s(_max)?$", name) and timedelta not in typing.get_args(hint)
    ]
    assert numbers_only == []


def test_a_blocking_method_is_no_coroutine_even_to_a_mock() -> None:
    mock = Mock(spec=SyncClient)
    for name, method in inspect.getmembers(SyncClient, inspect.isfunction):
        assert not inspect.iscoroutinefunction(inspect.unwrap(method))  # as mocks decide since Python 3.13
        assert name[0] == "_" or not isinstance(getattr(mock, name), AsyncMock)
    assert create_autospec(SyncClient.get_json, return_value=7)(mock, "key") == 7
    assert typing.get_type_hints(SyncClient.put) == typing.get_type_hints(Client.put)


@pytest.mark.slow
def test_the_package_exports_both_without_importing_anything_early() -> None:
    program = """if True:
        import sys
        before = set(sys.modules)
        import raftkv
        assert set(sys.modules) - before == {"raftkv"}
        from raftkv import Client, SyncClient
        assert (Client, SyncClient) == (raftkv.client.Client, raftkv.client.SyncClient)
    """
    subprocess.run([sys.executable, "-c", program], check=True)


async def test_timeouts_do_not_cut_a_listing_short(node: Node) -> None:
    async def polled(items) -> list:
        received = []
        while True:
            try:
                async with asyncio.timeout(0):
                    received.append(await anext(items))
            except TimeoutError:
                continue
            except StopAsyncIteration:
                return received

    async with Client(node.url, timeout_s=100) as client, client.lock("polled/lock", ttl_s=HANG_S):
        queue = client.queue("polled/queue")
        for value in "ab":
            await client.put("polled/key", value)
            await queue.put(value)
        for begin in (
            lambda: client.list("polled/"),
            lambda: client.export("polled/"),
            lambda: client.history("polled/key"),
            lambda: client.locks("polled/"),
            queue.jobs,
        ):
            assert await polled(begin()) == [each async for each in begin()] != []


def test_frameworks_take_a_listing_for_a_generator(blocking: SyncClient, key: str) -> None:
    assert isinstance(blocking.list(key), GeneratorType)
    assert not inspect.isawaitable(blocking.list(key))
    assert inspect.isasyncgen(Client(blocking.endpoints).list(key))


@pytest.mark.parametrize("kind", ["watch", "updates"])
def test_closing_ends_the_wait_of_another_thread(blocking: SyncClient, key: str, kind: str) -> None:
    def wait(call: _Call, original=_Call.wait) -> None:
        is_waiting.set()
        original(call)

    blocking.put(key, "")
    is_waiting = threading.Event()
    with (
        ThreadPoolExecutor(1) as pool,
        SyncClient(blocking.endpoints) as client,
        client.mirror(key) as mirror,
    ):
        events = client.watch(key, initial=True) if kind == "watch" else mirror.updates()
        next(events)
        with patch.object(_Call, "wait", wait):
            rest = pool.submit(list, events)
            assert is_waiting.wait(HANG_S)
        events.close()
        assert rest.result(HANG_S) == []
    events.close()


async def test_a_listing_resumes_after_an_error(client, key: str) -> None:
    queue = client.queue(key)
    for value in "abc":
        await queue.put(value)
    for begin in (lambda: client.list(key, limit=3), lambda: client.history(f"{key}/last"), queue.jobs):
        items = begin()
        first = await anext(items)
        with patch.object(Requests, "read", side_effect=deadline_exceeded()), pytest.raises(Unavailable):
            await anext(items)
        assert [first] + [each async for each in items] == [each async for each in begin()]


async def test_a_failed_export_never_looks_complete(client, key: str) -> None:
    items = client.export(key)
    with patch("raftkv.client.reads._check_end", side_effect=TimeoutError), pytest.raises(StreamCut):
        await anext(items)
    with pytest.raises(StreamCut, match="start a new one"):
        await anext(items)


async def test_a_uuid_is_the_same_idempotency_key_as_its_text(client, key: str) -> None:
    order = uuid4()
    assert not (await client.incr(key, idempotency_key=order)).replayed
    assert (await client.incr(key, idempotency_key=str(order))).replayed
    with pytest.raises(TypeError, match="must be a str or a UUID, not int"):
        await client.incr(key, idempotency_key=7)
