"""Ordinary programs that could make replicas lose data or diverge. Each works, or stops with a reason."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import gc
import itertools
import threading
from collections import defaultdict
from dataclasses import dataclass, field, make_dataclass
from decimal import Decimal

import pytest
from pysyncobj import SyncObjConsumer, replicated
from pysyncobj.batteries import ReplCounter, ReplDict, ReplList, ReplQueue

from raftkv.client import Client, Delete, Put
from raftkv.objects import Replica, ReplicaError, hook, replica
from raftkv.objects.log import Log, Rule
from tests.embedded.older_writers import writing_with
from tests.support.waiting import until

FIRST_SEGMENT = "app/log/000000000001"


@pytest.fixture(autouse=True)
def short_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replica, "SEGMENT_ENTRIES_MAX", 3)
    monkeypatch.setattr(replica, "DISPUTE_S", 0)


class Process:
    """A replica of some objects and a counter, in a task of its own, so that its failure cancels no test."""

    def __init__(self, client: Client, types=(), version: int = 0, **objects) -> None:
        self.ticks = ReplCounter()
        self.replica = Replica(client, "app", {**objects, "ticks": self.ticks}, types=types, version=version)
        self._leave = asyncio.Event()

    async def __aenter__(self) -> Process:
        async def run() -> None:
            async with self.replica:
                await self._leave.wait()

        self._task = asyncio.create_task(run())
        await until(lambda: self.replica.connected or self._task.done())
        if self._task.done():
            await self._task
        return self

    async def __aexit__(self, *_: object) -> None:
        self._leave.set()
        await self._task

    async def checkpoint(self) -> None:
        """Makes calls until one of them has begun a checkpoint."""
        await self.ticks.inc()
        while self.replica._replicator._player.log_bytes > 300:
            await self.ticks.inc()
        while self.replica._replicator._player.segment.number == 1:
            await self.ticks.inc()


async def restarted(client: Client, consumer, **options):
    async with Process(client, it=consumer, **options):
        return consumer


async def assert_log_is_kept(client: Client, caplog, reason: str) -> None:
    assert await client.get(FIRST_SEGMENT, None) is not None
    assert any("checkpoint_failed" in message and reason in message for message in caplog.messages)


class Bag(SyncObjConsumer):
    def __init__(self) -> None:
        super().__init__()
        self.items: list = []

    @replicated
    def add(self, item) -> list:
        self.items.append(item)
        return self.items


# The methods of a later release of the application no longer fit the calls in the log.


def passing_through(method):
    @functools.wraps(method)
    def wrapper(*args, **kwargs):
        return method(*args, **kwargs)

    return wrapper


class GainedParameter(Bag):
    @replicated
    def add(self, item, quantity) -> None: ...


class RenamedParameter(Bag):
    @replicated
    def add(self, article) -> None: ...


class Decorated(Bag):
    @replicated
    @passing_through
    def add(self, item, quantity) -> None: ...


@pytest.mark.parametrize("later", [GainedParameter, RenamedParameter, Decorated])
async def test_a_call_that_no_longer_fits_its_method_stops_the_replica(client: Client, later: type) -> None:
    async with Process(client, it=(bag := Bag())):
        await bag.add(item="hat")
    with pytest.raises(ReplicaError, match=r"it\.add_v0 with arguments that don't fit"):
        await restarted(client, later())
    assert (await restarted(client, Bag())).items == ["hat"]


async def test_a_call_with_wrong_arguments_stops_no_replica(client: Client) -> None:
    async with Process(client, it=(plain := GainedParameter())):
        with pytest.raises(TypeError, match=r"it\.add\(\): missing a required argument: 'quantity'"):
            plain.add("hat")
    async with Process(client, it=(decorated := Decorated())):
        with pytest.raises(TypeError, match="quantity"):
            await decorated.add("hat")
    await restarted(client, Decorated())


class Tagging(Bag):
    @replicated
    def add(self, item) -> None:
        self.items.append(item.tags)


async def test_a_stored_value_that_lacks_a_new_field_stops_the_replica(client: Client) -> None:
    old = make_dataclass("Order", ["item"])
    async with Process(client, [old], it=(bag := Bag())):
        await bag.add(old("hat"))
    new = make_dataclass("Order", ["item", ("tags", list, field(default_factory=list))])
    with pytest.raises(ReplicaError, match="stored Order that lacks the field tags"):
        await restarted(client, Tagging(), types=[new])
    advised = make_dataclass("Order", ["item", ("tags", tuple, ())])
    assert (await restarted(client, Tagging(), types=[advised])).items == [()]


async def test_a_class_with_slots_is_not_advised_to_add_the_default_that_it_has(client: Client) -> None:
    old = make_dataclass("Order", ["item"], slots=True)
    async with Process(client, [old], it=(bag := Bag())):
        await bag.add(old("hat"))
    new = make_dataclass("Order", ["item", ("tags", tuple, ())], slots=True)
    with pytest.raises(ReplicaError, match="with slots can't supply a default"):
        await restarted(client, Tagging(), types=[new])
    new.__setstate__ = lambda self, state: self.__init__(**state[1])
    assert (await restarted(client, Tagging(), types=[new])).items == [()]


async def test_calls_that_raise_when_they_are_replayed_are_logged_once(client: Client, caplog) -> None:
    async with Process(client, it=(bag := Bag())):
        await asyncio.gather(bag.add("hat"), bag.add("cap"))
    await restarted(client, Tagging())
    assert caplog.messages.count("replayed_call_raised method=it.add_v0 error=AttributeError") == 1


def with_lists(*names: str, early: bool = False, local: tuple = ()) -> Bag:
    """Returns an object of one release of a class, whose `add` appends to the first of these attributes."""

    class Release(SyncObjConsumer):
        local_attributes = local

        def __init__(self) -> None:
            vars(self).update({name: [] for name in names if early})
            super().__init__()
            vars(self).update({name: [] for name in names})

        @replicated
        def add(self, item) -> None:
            getattr(self, names[0]).append(item)

    return Release()


@pytest.mark.parametrize("early", [False, True])
async def test_a_renamed_attribute_stops_the_replica(client: Client, early: bool) -> None:
    async with Process(client, it=(first := with_lists("items", early=early))) as process:
        await first.add("hat")
        await process.checkpoint()
    with pytest.raises(ReplicaError, match=r"data in it\.items, but Release has articles instead"):
        await restarted(client, with_lists("articles", early=early))
    assert (await restarted(client, with_lists("articles", "items", early=early))).items == ["hat"]
    assert not hasattr(
        await restarted(client, with_lists("articles", early=early, local=("items",))), "items"
    )


async def test_a_removed_attribute_is_not_mistaken_for_a_local_one_that_stays(client: Client) -> None:
    async with Process(client, it=(first := with_lists("items", "listeners", early=True))) as process:
        await first.add("hat")
        await process.checkpoint()
    assert (await restarted(client, with_lists("listeners", early=True))).listeners == []


async def test_a_private_attribute_is_declared_local_as_it_is_written(client: Client) -> None:
    class _Caching(Bag):
        local_attributes = ("__cache",)

        def __init__(self, cache: str) -> None:
            super().__init__()
            self.__cache = cache

        def cache(self) -> str:
            return self.__cache

    class Derived(_Caching):
        pass

    async with Process(client, it=(first := Derived("first"))) as process:
        await first.add("hat")
        await process.checkpoint()
    assert (await restarted(client, Derived("second"))).cache() == "second"


async def test_an_attribute_that_is_added_after_another_was_removed_is_no_rename(client: Client) -> None:
    async with Process(client, it=(first := with_lists("items", "kept"))) as process:
        await first.add("hat")
        await process.checkpoint()
    async with Process(client, it=with_lists("kept")) as process:
        await process.checkpoint()
    assert (await restarted(client, with_lists("kept", "added"))).added == []


def test_a_method_whose_body_would_not_run_is_refused() -> None:
    class Coroutine(SyncObjConsumer):
        @replicated
        async def step(self) -> None: ...

    class Generator(SyncObjConsumer):
        @replicated
        def step(self):
            yield

    for kind in (Coroutine, Generator):
        with pytest.raises(TypeError, match="step can't be replicated"):
            Replica(Client("http://127.0.0.1:1"), "app", {"it": kind()})


async def test_a_coroutine_behind_a_decorator_fails_its_call(client: Client) -> None:
    class Hidden(SyncObjConsumer):
        @replicated
        @passing_through
        async def step(self) -> None: ...

    async with Process(client, it=(hidden := Hidden())):
        with pytest.raises(TypeError, match="returned a coroutine"):
            await hidden.step()


async def test_a_method_that_is_interrupted_stops_the_replica(client: Client) -> None:
    class Interrupted(SyncObjConsumer):
        @replicated
        def step(self) -> None:
            raise asyncio.CancelledError

    with pytest.raises(ReplicaError, match="raised CancelledError"):
        async with Process(client, it=(consumer := Interrupted())):
            await asyncio.gather(consumer.step(), return_exceptions=True)


# PySyncObj would leave the state of these classes out of a checkpoint.


class Deposits(SyncObjConsumer):
    @replicated
    def deposit(self, amount: int) -> None:
        self.history.append(amount)
        self.balance += amount


@dataclass
class AsDataclass(Deposits):
    balance: int = 0
    history: list = field(default_factory=list)

    def __post_init__(self) -> None:
        super().__init__()


class SetEarly(Deposits):
    def __init__(self) -> None:
        self.balance, self.history = 0, []
        super().__init__()


class InSlots(Deposits):
    __slots__ = ("balance", "history")

    def __init__(self) -> None:
        super().__init__()
        self.balance, self.history = 0, []


class ThroughVars(SetEarly):
    @replicated
    def deposit(self, amount: int) -> None:
        vars(self).update(balance=amount, history=[amount])


def in_the_class() -> Deposits:
    return type("InTheClass", (Deposits,), {"balance": 0, "history": []})()


@pytest.mark.parametrize("create", [AsDataclass, SetEarly, InSlots, ThroughVars, in_the_class])
async def test_whatever_a_method_changes_survives_checkpoints(client: Client, create) -> None:
    async with Process(client, it=(account := create())) as first:
        await account.deposit(5)
        await first.checkpoint()
    async with Process(client, it=create()) as second:  # it never runs the method
        await second.checkpoint()
    assert await client.get(FIRST_SEGMENT, None) is None
    account = await restarted(client, create())
    assert (account.balance, account.history) == (5, [5])


async def test_a_deleted_attribute_stays_deleted(client: Client) -> None:
    class Closing(AsDataclass):
        @replicated
        def close(self) -> None:
            del self.balance

    async with Process(client, it=(account := Closing())) as process:
        await account.close()
        await process.checkpoint()
    assert "balance" not in vars(await restarted(client, Closing()))


async def test_what_belongs_to_one_process_stays_there(client: Client, caplog) -> None:
    class Worker(SyncObjConsumer):
        local_attributes = ("applied",)

        def __init__(self, name: str) -> None:
            self.name, self.reads, self.lock, self.listeners = name, 0, threading.Lock(), defaultdict(list)
            super().__init__()
            self.applied, self.total = [], 0

        @functools.cached_property
        def label(self) -> str:
            return self.name.upper()

        @replicated
        def add(self) -> None:
            with self.lock:
                self.total += 1
                self.applied.append(self.name)
                for listener in self.listeners["add"]:
                    listener()

    one, two = Worker("one"), Worker("two")
    async with Process(client, it=one) as first, Process(client, it=two) as second:
        one.reads += len(one.label)
        one.listeners["add"].append(lambda: None)
        await one.add()
        await first.checkpoint()
        await until(lambda: not first.replica._replicator._checkpointer._saves_running)
        await second.replica.refresh()
    three = await restarted(client, Worker("three"))
    assert (three.name, three.label, three.reads, three.applied, three.total) == ("three", "THREE", 0, [], 1)
    assert "checkpoint_failed" not in caplog.text


async def test_a_replicated_setter_is_replicated(client: Client) -> None:
    class Lamp(SyncObjConsumer):
        _colour = "red"

        @property
        def colour(self) -> str:
            return self._colour

        @colour.setter
        @replicated
        def colour(self, colour: str) -> None:
            self._colour = colour

    async with Process(client, it=(lamp := Lamp())):
        lamp.colour = "blue"
    assert (await restarted(client, Lamp())).colour == "blue"


async def test_a_result_is_not_part_of_the_state(client: Client) -> None:
    async with Process(client, it=(bag := Bag())):
        result = await bag.add("hat")
        result.append("local")
        await bag.add("cap")
    assert (result, bag.items) == (["hat", "local"], ["hat", "cap"])


async def test_an_unsupported_object_says_what_to_do(client: Client) -> None:
    class Locked(Bag):
        def __init__(self) -> None:
            super().__init__()
            self.lock = threading.Lock()

    class Container(SyncObjConsumer, dict): ...

    with pytest.raises(TypeError, match=r"it\.lock can't be replicated.*local_attributes = \['lock'\]"):
        Replica(client, "app", {"it": Locked()})
    with pytest.raises(TypeError, match="keep them in an attribute"):
        Replica(client, "app", {"it": Container()})
    Replica(client, "app", {"it": (bag := Bag())})
    with pytest.raises(RuntimeError, match="add was called before its Replica had started"):
        bag.add("hat")
    await restarted(client, bag)  # the object is still free


# A checkpoint that would not give the state back must not replace the log.


@dataclass(frozen=True)
class Person:
    name: str
    friends: set = field(default_factory=set, compare=False)


@dataclass
class Forgetful:
    kept: int = 0
    dropped: int = 0

    def __getstate__(self) -> dict:
        return {"kept": self.kept}


class Drifting:
    def __init__(self, number: int = 0) -> None:
        self.number = number

    def __reduce__(self) -> tuple:
        return Drifting, (self.number + 1,)


class Unregistered:
    count = 0


class Awkward(Bag):
    def __init__(self) -> None:
        self.helper, self.counts = Unregistered(), defaultdict(lambda: 0)
        super().__init__()

    @replicated
    def spoil(self, how: str) -> None:
        if how == "cycle":
            ada, bob = Person("ada"), Person("bob")
            ada.friends.add(bob)
            bob.friends.add(ada)
            self.items.append(ada)
        elif how == "helper":
            self.helper.count += 1
        elif how == "counts":
            self.counts["a"] += 1
        else:
            self.items.append(Forgetful(1, 2) if how == "forgetful" else Drifting())


@pytest.mark.parametrize(
    ("how", "reason"),
    [
        ("cycle", "can't decode"),
        ("forgetful", "a Forgetful in it differs"),
        ("drifting", "it.items has another value"),
        ("helper", "it.helper can't be replicated"),
        ("counts", "it.counts can't be replicated"),
    ],
)
async def test_a_checkpoint_that_loses_something_is_not_stored(client: Client, caplog, how, reason) -> None:
    types = [Person, Forgetful, Drifting]
    async with Process(client, types, it=(consumer := Awkward())) as process:
        await consumer.spoil(how)
        await process.checkpoint()
    await assert_log_is_kept(client, caplog, reason)
    assert gc.isenabled()
    async with Process(client, types, it=Awkward()) as later:
        assert later.ticks.get() == process.ticks.get()


async def test_an_altered_checkpoint_is_refused(client: Client) -> None:
    async with Process(client, it=(bag := Bag())) as process:
        await bag.add("hat")
        await process.checkpoint()
    async for chunk in client.list("app/checkpoints/"):
        await client.put(chunk.key, chunk.value.replace(b"hat", b"cap"))
    with pytest.raises(ReplicaError, match="does not match its digest"):
        await restarted(client, Bag())


# Nested calls and hooks.


class OldShop(SyncObjConsumer):
    total = 0

    @replicated
    def charge(self) -> None:
        self.total += 10

    @replicated
    def order(self) -> None:
        with contextlib.suppress(Exception):
            self.charge(_doApply=True)


class Shop(OldShop):
    @replicated
    def charge(self) -> None:
        self.total += 10

    @replicated(ver=1)
    def charge(self) -> None:  # noqa: F811
        self.total += 12


class TidiedShop(OldShop):
    @replicated(ver=1)
    def charge(self) -> None:
        self.total += 12


async def test_a_nested_call_has_the_version_of_its_writer(client: Client) -> None:
    old, new = Shop(), Shop()
    async with Process(client, it=old) as first, Process(client, version=1, it=new):
        await old.order()
        await new.order()
        await first.replica.refresh()
    assert (old.total, new.total) == (22, 22)
    for lacking, version in ((OldShop(), 0), (TidiedShop(), 1)):
        with pytest.raises(ReplicaError, match=r"it\.charge with code version ., which is missing"):
            await restarted(client, lacking, version=version)


LISTENERS: list = []


class Settings(Bag):
    def __init__(self, on_change=None) -> None:
        self.on_change = on_change
        super().__init__()

    @replicated
    def change(self, key: str) -> None:
        if self.on_change is not None:
            self.on_change(key)

    @replicated
    def announce(self, key: str) -> None:
        for listener in LISTENERS:
            listener(self, key)


async def test_the_call_of_a_hook_goes_through_the_log_once(client: Client, monkeypatch) -> None:
    def scheduler() -> dict:
        jobs = ReplQueue()
        return {"it": Settings(hook("schedule")(lambda key: jobs.put(key))), "jobs": jobs}

    @hook("listener")
    def listener(settings: Settings, key: str) -> None:
        if settings is hooked["it"]:
            settings.add(key)

    hooked, plain = scheduler(), {"it": Settings(), "jobs": ReplQueue()}
    monkeypatch.setitem(globals(), "LISTENERS", [listener])
    monkeypatch.setattr(replica, "SEGMENT_ENTRIES_MAX", 100)
    async with Process(client, **hooked), Process(client, **plain) as second:
        await plain["it"].change("colour")
        await plain["it"].announce("size")
        await until(lambda: hooked["jobs"].qsize() and hooked["it"].items)
        await second.replica.refresh()
        assert (plain["jobs"].qsize(), plain["it"].items) == (1, ["size"])
    async with Process(client, **(again := scheduler())) as third:
        await third.ticks.inc()
        assert again["jobs"].qsize() == 1


def restock(bag: Bag) -> None:
    [bag.add(item) for item in ("function",)]


class Restocker:
    def __init__(self, bag: Bag) -> None:
        self.bag = bag

    def run(self) -> None:
        self.bag.add("class")


async def test_code_that_a_method_names_is_part_of_it(client: Client) -> None:
    class Store(Bag):
        def __init__(self, other: Bag) -> None:
            self.other = other
            super().__init__()

        @contextlib.contextmanager
        def noted(self):
            yield
            self.add("context")

        @passing_through
        def helper(self) -> None:
            self.other.add("other")

        @replicated
        def fill(self) -> tuple:
            with self.noted():
                restock(self)
                Restocker(self).run()
                self.helper()
            return self.items, self.other.items

    async with Process(client, other=(other := Bag()), it=(store := Store(other))):
        assert await store.fill() == (["function", "class", "context"], ["other"])


# Replicas compare their states at each checkpoint.


class Careless(Bag):
    tickets = itertools.count()

    @replicated
    def draw(self) -> None:
        self.items.append(next(self.tickets))


@pytest.mark.parametrize("culprit", ["writer", "reader", "method"])
@pytest.mark.team("app/")
async def test_diverged_replicas_stop_and_keep_the_log(client: Client, monkeypatch, culprit: str) -> None:
    async def truncate_after_the_dispute(log: Log, segment: int) -> None:
        await asyncio.gather(reader.replica.stopped, return_exceptions=True)
        await truncate(log, segment)

    truncate = Log.truncate
    monkeypatch.setattr(Log, "truncate", truncate_after_the_dispute)
    bags = {"writer": Careless(), "reader": Careless()}
    writer, reader = [await Process(client, it=bag).__aenter__() for bag in bags.values()]
    await bags["writer"].add("hat")
    if culprit == "method":
        await bags["writer"].draw()
    else:
        bags[culprit].items.append("local")
    await writer.checkpoint()
    for process in (reader, writer):
        await asyncio.gather(process.replica.stopped, return_exceptions=True)
        with pytest.raises(ReplicaError, match=r"diverged under 'app/'.*different values in it\.items"):
            await process.__aexit__()
    await truncate(Log(client, "app"), 2)
    assert await client.get(FIRST_SEGMENT, None) is not None
    items = (await restarted(client, Careless())).items
    assert (items[0], len(items)) == ("hat", 2 if culprit == "method" else 1)


@pytest.mark.team("app/")
@pytest.mark.slow
async def test_equal_states_with_different_encodings_are_no_divergence(client: Client) -> None:
    class Upgraded(ReplDict):
        def __init__(self) -> None:
            super().__init__()
            self.discount = 0

    one, two = ReplDict(), Upgraded()
    async with (
        Process(client, [Decimal], it=one) as first,
        Process(client, [Decimal], it=two, unused=ReplList()) as second,
    ):
        await one.update({"a": Decimal(1), "b": Decimal(1)})
        await second.replica.refresh()
        two.rawData()["a"] = two.rawData().pop("a")
        one.rawData()["a"] = one["b"]
        for writer in (first, second):
            await writer.checkpoint()
            await until(lambda: not writer.replica._replicator._checkpointer._saves_running)  # noqa: B023 (it is called at once)
        async with Process(client, [Decimal], it=ReplDict()) as third:  # it loads the new attribute
            await first.checkpoint()
            await third.checkpoint()
            await first.ticks.inc()


async def test_a_process_that_has_loaded_a_checkpoint_stops_if_that_is_disputed_later(client: Client) -> None:
    async with Process(client, it=Bag()) as writer:
        await writer.checkpoint()
    loader = await Process(client, it=Bag()).__aenter__()

    await client.put("app/checkpoints/000000000002/disputed", "a reason")

    await asyncio.gather(loader.replica.stopped, return_exceptions=True)
    with pytest.raises(ReplicaError, match="diverged under 'app/': a reason"):
        await loader.__aexit__()


async def test_a_cancellation_from_outside_outranks_the_failure_of_the_replica(client: Client) -> None:
    async def run() -> None:
        async with Replica(client, "app", {"it": Bag()}) as running:
            running.stopped.fail(ReplicaError("it has failed"))
            asyncio.get_running_loop().call_soon(task.cancel)
            await asyncio.Event().wait()

    task = asyncio.create_task(run())
    await asyncio.wait([task])
    assert task.cancelled()


async def test_leaving_a_block_during_an_outage_takes_at_most_the_timeout(
    client: Client, monkeypatch
) -> None:
    appending = asyncio.Event()

    async def never(*_: object) -> None:
        appending.set()
        await asyncio.Event().wait()

    async with Replica(client, "app", {"it": (bag := Bag())}):
        monkeypatch.setattr(Log, "append", never)
        monkeypatch.setattr(client._requests, "deadline", asyncio.get_running_loop().time)
        call = bag.add("hat")
        await appending.wait()

    assert str(call.exception()) == str(bag.add("late").exception()) == "the replica has stopped"
    assert call.exception().outcome == "unknown"


async def test_what_a_program_sets_itself_is_neither_lost_nor_replicated(client: Client, caplog) -> None:
    class Named(Bag):
        def __init__(self) -> None:
            self.name = ""
            super().__init__()
            self.on_change = None

        @replicated
        def greet(self) -> str:
            return self.name

    writer, reader = Process(client, it=(one := Named())), Process(client, it=(two := Named()))
    one.replica = writer.replica
    async with writer, reader:
        one.name, two.on_change = "one", print
        assert await one.greet() == "one"
        await writer.checkpoint()
        await until(lambda: not writer.replica._replicator._checkpointer._saves_running)
        await reader.ticks.inc()
    assert one.replica is writer.replica
    assert (await restarted(client, Named())).name == ""
    assert "checkpoint_failed" not in caplog.text


@pytest.mark.parametrize(("rule", "owner"), [(Rule.NESTED, "second"), (Rule.GUESSED, "first")])
async def test_only_a_program_of_0_2_0_keeps_what_each_process_starts_with(client, rule, owner) -> None:
    class Worker(SyncObjConsumer):
        def __init__(self, name: str) -> None:
            self.status, self.jobs = {"owner": name}, 0
            super().__init__()

        @replicated
        def work(self) -> None:
            self.status["busy"] = True
            self.jobs += 1

    with writing_with(rule):
        async with Process(client, it=(first := Worker("first"))) as process:
            await first.work()
            await process.checkpoint()
    second = await restarted(client, Worker("second"))
    assert (second.status["owner"], second.jobs) == (owner, 1)


@pytest.mark.parametrize("at_once", [True, False])
@pytest.mark.parametrize(("kept", "reverted"), [(1, 1), (3, 1), (2, 6)])
async def test_a_revert_stops_running_replicas(
    client: Client, kept: int, reverted: int, at_once: bool
) -> None:
    async def stored_after(count: int) -> dict:
        for _ in range(count):
            await process.ticks.inc()
        await until(lambda: not process.replica._replicator._checkpointer._saves_running)
        return {item.key: item.value async for item in client.list("app/")}

    process = await Process(client).__aenter__()
    before, after = await stored_after(kept), await stored_after(reverted)
    keys = sorted({key for key, _ in before.items() ^ after.items()})
    operations = [Put(key, before[key]) if key in before else Delete(key) for key in keys]
    for part in [operations] if at_once else zip(operations):
        await client.txn([], part)
    for step in (process.replica.refresh, process.__aexit__):
        with pytest.raises(ReplicaError, match="changed from outside"):
            await step()
    async with Process(client) as again:
        assert await again.ticks.inc() == kept + 1


async def test_an_entry_that_its_segment_does_not_list_stops_replicas(client: Client, caplog) -> None:
    process = await Process(client).__aenter__()
    await process.ticks.inc()
    (entry,) = [item async for item in client.list("app/log/000000000001/")]
    await client.put(entry.key + "0", entry.value)
    await until(lambda: "replica_stopped" in caplog.text)
    with pytest.raises(ReplicaError, match="changed from outside"):
        await process.__aexit__()
    async with Process(client) as again:
        assert await again.ticks.inc() == 2
