"""PySyncObj's consumers and batteries on a real node."""

from __future__ import annotations

import asyncio
import functools
import gc
import pickle
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

import pytest
from pysyncobj import FAIL_REASON, SyncObjConsumer, SyncObjException, replicated, replicated_sync
from pysyncobj.batteries import (
    ReplCounter,
    ReplDict,
    ReplList,
    ReplLockManager,
    ReplPriorityQueue,
    ReplQueue,
    ReplSet,
)

from raftkv.access.secret import new_token
from raftkv.client import Client, OutcomeUnknown, Problem, Put, Unavailable
from raftkv.client.transport.requests import Request
from raftkv.objects import CallFailed, Replica, ReplicaError, replica
from raftkv.objects.log import Log
from tests.support.waiting import HANG_S, until

pytestmark = pytest.mark.team("app/")

LOST = Problem(0, "connection_lost", "", "unknown", True)


@pytest.fixture(autouse=True)
def short_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replica, "SEGMENT_ENTRIES_MAX", 3)
    monkeypatch.setattr(replica, "RETRY_S", 0.001)
    monkeypatch.setattr(replica, "DISPUTE_S", 0)
    for name in ("loads", "load", "_loads", "_load"):
        monkeypatch.setattr("pysyncobj.pickle.pickle." + name, None)
    assert pickle.loads is None


@asynccontextmanager
async def replicated_object(client: Client, consumer, **options) -> AsyncIterator:
    async with Replica(client, "app", {"it": consumer}, **options):
        yield consumer


async def keys(client: Client, prefix: str = "") -> list[str]:
    return [item.key async for item in client.list("app/" + prefix, keys_only=True)]


@dataclass
class Item:
    name: str


class Shop(SyncObjConsumer):
    def __init__(self) -> None:
        super().__init__()
        self.stock: list[Item] = []
        self.by_name: dict[str, Item] = {}

    @replicated
    def add(self, item: Item) -> int:
        self.stock.append(item)
        self.by_name[item.name] = item
        return len(self.stock)

    @replicated
    def add_twice(self, name: str) -> int:
        self.add(Item(name))
        return self.add(Item(name))

    @replicated_sync
    def size(self) -> int:
        return len(self.stock)


# --- calls -------------------------------------------------------------------------------------------------


async def test_every_battery_works_and_is_restored(client: Client) -> None:
    def batteries() -> dict:
        kinds = (ReplCounter, ReplDict, ReplList, ReplSet, ReplQueue, ReplPriorityQueue)
        return {kind.__name__: kind() for kind in kinds}

    async with Replica(client, "app", first := batteries()):
        counter, mapping, items, members, queue, heap = first.values()
        assert [await counter.set(5), await counter.add(3), await counter.inc()] == [5, 8, 9]
        mapping[1, 2] = b"tuple key"
        assert await mapping.setdefault("a", {1}) == {1}
        await items.extend([3, 1, 2])
        items[0] = 4
        await items.sort(reverse=True)
        assert await items.pop() == 1
        await members.update({"b", "a", "c"})
        assert await members.pop() == "a"
        for number in (2, 1, 3):
            await queue.put(number)
            await heap.put((number, "job"))
        assert (await queue.get(), await heap.get()) == (2, (1, "job"))
    assert await keys(client, "checkpoints/")
    async with Replica(client, "app", second := batteries()):
        for name, battery in second.items():
            assert battery._serialize() == first[name]._serialize()
        assert second["ReplDict"].rawData() == {(1, 2): b"tuple key", "a": {1}}
        assert second["ReplList"].rawData() == [4, 2]


def test_threads_use_sync_callbacks_and_futures(raftkv_node) -> None:
    counter, shop, results = ReplCounter(), Shop(), []
    with Replica(raftkv_node.client, "app", {"counter": counter, "shop": shop}, types=[Item]) as running:
        counter.inc(callback=lambda *outcome: results.append(outcome))
        assert counter.add(10, sync=True, timeout=HANG_S) == 11
        assert results == [(1, FAIL_REASON.SUCCESS)]
        assert counter.inc().result(HANG_S) == 12
        shop.add(Item("hat"))
        assert shop.size() == 1
        running.refresh().result(HANG_S)
        for _ in range(500):
            counter.inc()
    assert counter.get() == 512, "leaving the block waits for outstanding calls"
    with pytest.raises(SyncObjException, match="has stopped") as raised:
        counter.inc(sync=True)
    assert (raised.value.errorCode, raised.value.outcome) == (FAIL_REASON.DISCARDED, "not_applied")


async def test_concurrent_writers_agree_on_an_order_consistent_with_their_own(client: Client) -> None:
    lists = [ReplList() for _ in range(3)]

    async def write(number: int) -> None:
        for step in range(0, 60, 2):
            lists[number].append((number, step))
            await lists[number].append((number, step + 1))

    async with (
        Replica(client, "app", {"it": lists[0]}) as first,
        Replica(client, "app", {"it": lists[1]}) as second,
        Replica(client, "app", {"it": lists[2]}) as third,
    ):
        await asyncio.gather(*map(write, range(3)))
        for opened in (first, second, third):
            await opened.refresh()
    async with replicated_object(client, ReplList()) as late_joiner:
        assert all(copy.rawData() == late_joiner.rawData() for copy in lists)
    for number in range(3):
        assert [step for writer, step in late_joiner.rawData() if writer == number] == list(range(60))


async def test_an_exception_reaches_the_caller_and_stops_no_replica(client: Client, caplog) -> None:
    outcomes = []
    async with replicated_object(client, ReplSet()) as members:
        with pytest.raises(KeyError):
            await members.remove("missing")
        members.remove("missing", callback=lambda *outcome: outcomes.append(outcome))
        members.add("a", callback=lambda *_: 1 / 0)
        await members.add("b")
        members.remove("ignored")
        await members.add("c")
    assert [(result, type(error)) for result, error in outcomes] == [(None, KeyError)]
    gc.collect()
    assert [message.split()[:2] for message in caplog.messages if "it.remove" in message] == [
        ["call_failed", "method=it.remove"]
    ]
    async with replicated_object(client, ReplSet()) as other:
        assert other.rawData() == {"a", "b", "c"}


async def test_an_invalid_call_is_rejected_before_it_is_logged(client: Client) -> None:
    async with replicated_object(client, ReplList()) as items:
        with pytest.raises(TypeError, match="Item is not plain data"):
            items.append(Item("hat"))
        with pytest.raises(RuntimeError, match="would block"):
            items.append(1, sync=True)
        with pytest.raises(TypeError, match="not called through its object"):
            ReplList.append(items, 1)
        large, small = items.append("x" * (5 << 19)), items.append("small")
        with pytest.raises(CallFailed, match="value-bytes-max") as raised:
            await large
        assert raised.value.outcome == "not_applied"
        await small
        assert items.rawData() == ["small"]


async def test_nested_calls_and_calls_through_super_are_applied_once(client: Client) -> None:
    class Checked(Shop):
        def add_checked(self, name: str):
            return super().add(Item(name.lower()))

    async with (
        replicated_object(client, Checked(), types=[Item]) as first,
        replicated_object(client, Checked(), types=[Item]) as second,
    ):
        assert await first.add_twice("hat") == 2
        assert await second.add_checked("CAP") == 3
        assert await first.add(item=Item("last")) == 4
        assert isinstance(first, Checked)


async def test_a_checkpoint_preserves_shared_references(client: Client) -> None:
    async with replicated_object(client, Shop(), types=[Item]) as shop:
        for number in range(5):
            await shop.add(Item(str(number)))
    async with replicated_object(client, Shop(), types=[Item]) as restored:
        assert restored.stock[0] is restored.by_name["0"]


async def test_locks_exclude_each_other_and_are_renewed(client: Client) -> None:
    first, second = ReplLockManager(3600), ReplLockManager(3600)
    before = await client.revision("app/")
    try:
        async with replicated_object(client, first), replicated_object(client, second):
            assert await first.tryAcquire("job") is True
            assert await asyncio.to_thread(second.tryAcquire, "job", sync=True) is False
            assert (first.isAcquired("job"), second.isAcquired("job")) == (True, False)
            await first.release("job")
            assert await second.tryAcquire("job") is True
            async for change in client.watch(prefix="app/log/", after=before):
                if b"prolongate" in (change.value or b""):
                    break
    finally:
        first.destroy()
        second.destroy()


# --- Exactly-once delivery ---------------------------------------------------------------------------------


async def test_a_retried_append_is_never_applied_twice(client: Client, monkeypatch) -> None:
    sent, append = [], Log.append

    async def lose_the_response(log: Log, *arguments) -> None:
        await append(log, *arguments)
        if arguments not in sent:
            sent.append(arguments)
            raise OutcomeUnknown(LOST)

    monkeypatch.setattr(Log, "append", lose_the_response)
    async with replicated_object(client, ReplCounter()) as counter:
        assert [await counter.inc() for _ in range(11)] == list(range(1, 12))
    for arguments in sent:  # most of these entries have been compacted
        await append(Log(client, "app"), *arguments)
    async with replicated_object(client, ReplCounter()) as other:
        assert other.get() == 11


async def test_calls_wait_through_an_outage_and_the_queue_is_bounded(client: Client, monkeypatch) -> None:
    async def unavailable(*_: object) -> None:
        raise Unavailable(Problem(0, "unreachable", "", "not_applied", True))

    monkeypatch.setattr(replica, "QUEUED_CALLS_MAX", 2)
    async with replicated_object(client, ReplCounter()) as counter:
        with monkeypatch.context() as outage:
            outage.setattr(Log, "append", unavailable)
            with pytest.raises(CallFailed) as timed_out:
                await asyncio.to_thread(counter.inc, sync=True, timeout=0.05)
            calls = [counter.inc() for _ in range(3)]
        assert (timed_out.value.errorCode, timed_out.value.outcome) == ("Timeout", "unknown")
        assert calls[2].exception(0).errorCode == FAIL_REASON.QUEUE_FULL
        assert await calls[0] == 2


@pytest.mark.parametrize("missed_calls", [1, 10], ids=["in the log", "in a checkpoint"])
@pytest.mark.team
async def test_a_replica_that_missed_history_catches_up(
    client: Client, monkeypatch, caplog, missed_calls: int
) -> None:
    follow, resume = replica.follow, asyncio.Event()

    async def paused(requests, prefix: str, after: int | None):
        if after is not None:
            await resume.wait()
        async for update in follow(requests, prefix, after):
            yield update
            if after is None:
                raise Unavailable(LOST)

    with monkeypatch.context() as patch:
        patch.setattr(replica, "follow", paused)
        async with replicated_object(client, ReplCounter()) as lagging:
            await until(lambda: not lagging._syncObj._getLeader())
            assert f"replica_interrupted prefix='app/' reason={Unavailable(LOST)}" in caplog.messages
            call = lagging.inc()
            await client.changed("app/log/", after=1, timeout_s=100)
            patch.setattr(replica, "follow", lambda r, p, after: (paused if after else follow)(r, p, after))
            async with replicated_object(client, ReplCounter()) as other:
                for _ in range(missed_calls):
                    await other.inc()
            await client._requests.write(
                Request("DELETE", "/v1/history", {"before": await client.revision()})
            )
            resume.set()
            if missed_calls == 1:
                assert await call == 1
            else:
                with pytest.raises(CallFailed) as raised:
                    await call
                assert raised.value.outcome == "unknown"
            assert await lagging.inc() == missed_calls + 2


async def test_a_watch_that_hangs_is_replaced(client: Client, monkeypatch) -> None:
    follow = replica.follow

    async def hang_once(requests, prefix: str, after: int | None):
        async for update in follow(requests, prefix, after):
            yield update
            if after is None:
                await asyncio.Future()

    monkeypatch.setattr(replica, "follow", hang_once)
    monkeypatch.setattr(replica, "WATCH_TIMEOUT_S", 0.01)
    async with replicated_object(client, ReplCounter()) as counter:
        assert [await counter.inc(), await counter.inc()] == [1, 2]


# --- checkpoints -------------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_checkpoints_bound_the_log_also_for_short_lived_processes(client: Client) -> None:
    for expected in range(1, 21):
        async with replicated_object(client, ReplCounter()) as counter:
            assert await counter.inc() == expected
        assert len(await keys(client)) <= 6


@pytest.mark.parametrize("raftkv_settings", [{"value_bytes_max": 4096}])
async def test_a_large_state_is_chunked_and_an_unfinished_checkpoint_is_ignored(client: Client) -> None:
    async with replicated_object(client, ReplDict()) as mapping:
        for number in range(20):
            await mapping.set(number, "x" * 1000)
    assert len(await keys(client, "checkpoints/")) > 2
    await client.put("app/checkpoints/000000000099/1-of-2", "half")
    async with replicated_object(client, ReplDict()) as restored:
        assert restored.rawData() == mapping.rawData()


@pytest.mark.team("app/", "copy/")
async def test_the_order_survives_an_export_and_an_import(client: Client, monkeypatch) -> None:
    monkeypatch.setattr(replica, "SEGMENT_ENTRIES_MAX", 12)
    async with replicated_object(client, ReplList()) as items:
        for number in range(20):
            await items.append(number)
    async for item in client.export("app/"):
        await client.put("copy/" + item.key, item.value)
    async with Replica(client, "copy/app/", {"it": (copy := ReplList())}):
        assert copy.rawData() == list(range(20))


# --- Errors ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("victim", ["segment", "log/000000000002", "log/000000000002/", "checkpoints/"])
async def test_a_missing_key_is_detected(client: Client, victim: str) -> None:
    async with replicated_object(client, ReplCounter()) as counter:
        for _ in range(5):
            await counter.inc()
    await client.delete((await keys(client, victim))[0])
    with pytest.raises(ReplicaError, match="is damaged"):
        await Replica(client, "app", {"it": ReplCounter()}).__aenter__()


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ('["tuple","it","_destroy",["tuple"],["dict"]]', "not a replicated method"),
        ('["tuple","other","inc_v0",["tuple"],["dict"]]', "an object named 'other'"),
        ('["tuple","it","set_v0",["tuple",["type","Item"]],["dict"]]', "Item is not registered"),
        ("5", "not a call"),
    ],
)
async def test_an_entry_that_cannot_be_applied_stops_the_replica(
    client: Client, line: str, message: str
) -> None:
    async def application() -> None:
        async with replicated_object(client, ReplCounter()):
            ids = "app/log/000000000001"
            await client.txn([], [Put(ids, "x "), Put(f"{ids}/x", "calls/1\n" + line)])
            await asyncio.Future()

    with pytest.raises(ReplicaError, match=message):
        await application()


async def test_a_new_version_is_deployed_first_and_used_later(client: Client) -> None:
    class CounterV1(ReplCounter):
        @replicated
        def bump(self) -> int:
            return self.add(1)

        @replicated(ver=1)
        def bump(self) -> int:  # noqa: F811
            return self.add(100)

    async with Replica(client, "app", {"it": (deployed := CounterV1()), "unused": ReplDict()}):
        assert [await deployed.bump() for _ in range(5)] == [1, 2, 3, 4, 5]
        async with replicated_object(client, CounterV1(), version=1) as switched:
            assert await switched.bump() == 105
        assert await deployed.bump() == 106


@pytest.mark.parametrize("raftkv_settings", [{"auth": "tokens", "bootstrap_token": new_token()[1]}])
@pytest.mark.team
async def test_access_control_applies(raftkv_node) -> None:
    def token(role: str) -> str:
        return raftkv_node.client.create_token(role, [(role, "app/")])["token"]

    async with (
        Client(raftkv_node.url, token=token("read")) as reader,
        Client(raftkv_node.url, token=token("admin")) as writer,
        replicated_object(writer, ReplCounter()) as writable,
        Replica(reader, "app", {"it": (readable := ReplCounter())}) as reading,
    ):
        with pytest.raises(CallFailed, match="forbidden") as raised:
            await readable.inc()
        assert raised.value.errorCode == FAIL_REASON.REQUEST_DENIED
        for _ in range(5):
            await writable.inc()
        await reading.refresh()
        assert readable.get() == 5
    assert not list(raftkv_node.client.list("app/log/000000000001"))


async def test_misuse_raises_a_helpful_error(client: Client) -> None:
    class Wrapped(SyncObjConsumer):
        @(lambda method: functools.wraps(method)(lambda self: method(self)))
        @replicated
        def step(self) -> None: ...

    with pytest.raises(TypeError, match="a name for each"):
        Replica(client, "app", [ReplCounter()])
    with pytest.raises(TypeError, match="not an instance of SyncObjConsumer"):
        Replica(client, "app", {"it": ReplCounter})
    with pytest.raises(TypeError, match="async with"):
        Replica(client, "app", {}).__enter__()
    with pytest.raises(TypeError, match="outermost decorator"):
        await Replica(client, "app", {"it": Wrapped()}).__aenter__()
    async with replicated_object(client, ReplCounter()) as counter:
        with pytest.raises(ValueError, match="already belongs"):
            Replica(client, "other", {"it": counter})


def test_a_result_is_a_copy_of_the_stored_value(raftkv_node) -> None:
    with Replica(raftkv_node.client, "app", {"it": (jobs := ReplDict())}):
        jobs.setdefault("a", [], sync=True).append("local")
        assert jobs["a"] == []
