"""Random programs on three replicas, compared with one plain run of the same calls.

The programs share values within and between objects, build cycles, delete attributes, nest calls, raise
exceptions and revert to the initial state. Meanwhile replicas take checkpoints, pause, miss history, restart
with another code version, and are corrupted. `TEST_FIRST_SEED=N` starts at a seed that has failed.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
from collections import Counter
from dataclasses import dataclass, field
from random import Random

import pytest
from pysyncobj import SyncObjConsumer, replicated

from raftkv.client import Client
from raftkv.objects import CallFailed, Replica, ReplicaError, replica
from raftkv.objects.log import Log
from tests.embedded.memory_store import MemoryStore
from tests.support.seeds import seeds
from tests.support.waiting import until

STEPS = 16
NAMES = ("late", "early", "slots")
ATTRIBUTES = ("a", "b", "extra")


@dataclass
class Box:
    items: list


class Program:
    """The methods, without replication. `peers` has all objects by name."""

    def assign(self, attribute, value):
        setattr(self, attribute, value)

    def append(self, attribute, value):
        _list_in(getattr(self, attribute)).append(value)

    def share(self, attribute, peer, source):
        setattr(self, attribute, getattr(self.peers[peer], source))

    def link(self, attribute, peer, source):
        """Makes a cycle if both are the same."""
        _list_in(getattr(self, attribute)).append(getattr(self.peers[peer], source))

    def delete(self, attribute):
        delattr(self, attribute)

    def fail(self, attribute):
        setattr(self, attribute, ["half done"])
        raise KeyError(attribute)

    def revert(self):
        self.a, self.b = [], 0
        with contextlib.suppress(AttributeError):
            del self.extra

    def order(self, peer, attribute):
        self.peers[peer].charge(attribute)


def _list_in(value) -> list:
    return value.items if isinstance(value, Box) else value


class Plain(Program):
    version = 0

    def __init__(self, peers: dict) -> None:
        self.peers, self.a, self.b = peers, [], 0

    def charge(self, attribute):
        setattr(self, attribute, [f"price {Plain.version}"])


class Replicated(SyncObjConsumer):
    assign = replicated(Program.assign)
    append = replicated(Program.append)
    share = replicated(Program.share)
    link = replicated(Program.link)
    delete = replicated(Program.delete)
    fail = replicated(Program.fail)
    revert = replicated(Program.revert)
    order = replicated(Program.order)

    @replicated
    def charge(self, attribute):
        setattr(self, attribute, ["price 0"])

    @replicated(ver=1)
    def charge(self, attribute):  # noqa: F811
        setattr(self, attribute, ["price 1"])

    @replicated
    def tick(self):
        pass


class Late(Replicated):
    def __init__(self, peers: dict) -> None:
        self.peers = peers
        super().__init__()
        self.a, self.b = [], 0


@dataclass(eq=False)
class Early(Replicated):
    peers: dict
    a: list = field(default_factory=list)
    b: int = field(default_factory=int)

    def __post_init__(self) -> None:
        super().__init__()


class Slots(Late):
    __slots__ = ("a", "b", "extra")


def random_value(random: Random) -> object:
    shared = [random.randrange(3)]
    words = {f"word {random.randrange(9)}" for _ in range(3)}
    return random.choice(
        [0, [], [], shared, [shared, shared], Box([]), [words, (1.5, b"")], [{"k": Box(shared)}]]
    )


def random_call(random: Random) -> tuple[str, str, tuple]:
    attribute, peer, source = random.choice(ATTRIBUTES), random.choice(NAMES), random.choice(ATTRIBUTES)
    arguments = {
        "assign": (attribute, random_value(random)),
        "append": (attribute, random_value(random)),
        "share": (attribute, peer, source),
        "link": (attribute, peer, source),
        "delete": (attribute,),
        "fail": (attribute,),
        "revert": (),
        "order": (peer, attribute),
        "charge": (attribute,),
    }
    method = random.choice(list(arguments))
    return random.choice(NAMES), method, arguments[method]


def picture(objects: dict) -> list:
    """Describes all values and what they share, without any of raftkv's code."""
    seen: dict[int, int] = {}

    def describe(value: object) -> object:
        if not isinstance(value, list | dict | set | Box):
            return value
        if id(value) in seen:
            return "same as", seen[id(value)]
        seen[id(value)] = len(seen)
        if isinstance(value, Box):
            return "box", describe(value.items)
        if isinstance(value, dict):
            return {key: describe(item) for key, item in value.items()}
        return value if isinstance(value, set) else list(map(describe, value))

    return [describe(getattr(objects[name], each, "missing")) for name in NAMES for each in ATTRIBUTES]


class Process:
    def __init__(self, client: Client, prefix: str, version: int) -> None:
        self.version = version
        self.objects: dict = {}
        self.objects.update(late=Late(self.objects), early=Early(self.objects), slots=Slots(self.objects))
        self.replica = Replica(client, prefix, self.objects, types=[Box], version=version)
        self._leave = asyncio.Event()
        self._task = asyncio.create_task(self._run())

    async def _run(self) -> None:
        async with self.replica:
            await self._leave.wait()

    async def started(self) -> Process:
        await until(lambda: self.replica.connected or self._task.done())
        assert self.replica.connected, self._task.exception()
        return self

    async def stop(self) -> None:
        self._leave.set()
        await self._task

    @property
    def is_paused(self) -> bool:
        return self.replica._replicator._watch._task.done()

    async def pause(self) -> None:
        self.replica._replicator._watch._task.cancel()
        await asyncio.wait([self.replica._replicator._watch._task])

    def resume(self, *, missed_history: bool) -> None:
        """Without a revision to continue from, the watch begins with a listing."""
        if missed_history:
            self.replica._replicator._player.revision = None
        self.replica._replicator._watch.start()


class Case:
    def __init__(self, client: Client, seed: int, events: Counter) -> None:
        self.client, self.prefix, self.random, self.events = client, f"case {seed}", Random(seed), events
        self.plain: dict = {}
        self.plain.update({name: Plain(self.plain) for name in NAMES})
        self.processes: list[Process] = []

    async def run(self) -> None:
        try:
            self.processes = [await self.start() for _ in range(3)]
            for _ in range(STEPS):
                step = self.random.choices(
                    [self.call, self.pause, self.restart, self.corrupt], [30, 7, 5, 1]
                )[0]
                self.events[step.__name__] += 1
                await step()
            await self.resume_all()
            self.processes.append(await self.start())
            await self.check()
        finally:
            await asyncio.gather(*(process.stop() for process in self.processes), return_exceptions=True)
        assert [process.replica.stopped.exception() for process in self.processes] == [None] * 4
        await self.client.delete_prefix(self.prefix + "/")

    async def start(self) -> Process:
        return await Process(self.client, self.prefix, self.random.randrange(2)).started()

    def running(self) -> list[Process]:
        return [process for process in self.processes if not process.is_paused]

    async def call(self) -> None:
        process = self.random.choice(self.running())
        await process.replica.refresh()
        Plain.version, calls, expected = process.version, [], []
        for name, method, arguments in (random_call(self.random) for _ in range(self.random.randint(1, 5))):
            calls.append(getattr(process.objects[name], method)(*arguments))
            try:
                expected.append(getattr(self.plain[name], method)(*copy.deepcopy(arguments)))
            except (AttributeError, KeyError) as error:
                expected.append(error)
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
        assert list(map(type, outcomes)) == list(map(type, expected))
        assert picture(process.objects) == picture(self.plain)

    async def pause(self) -> None:
        process = self.random.choice(self.processes)
        if process.is_paused:
            process.resume(missed_history=self.random.random() < 0.7)
        elif len(self.running()) > 1:
            await process.pause()

    async def resume_all(self) -> None:
        for process in self.processes:
            if process.is_paused:
                process.resume(missed_history=self.random.random() < 0.7)

    async def restart(self) -> None:
        number = self.random.randrange(3)
        await self.processes[number].stop()
        self.processes[number] = await self.start()

    async def check(self) -> None:
        await until(
            lambda: (
                not any(
                    process.replica._replicator._checkpointer._saves_running for process in self.processes
                )
            )
        )
        for process in self.processes:
            await process.replica.refresh()
            assert picture(process.objects) == picture(self.plain)

    async def corrupt(self) -> None:
        """Changes one copy behind the log's back. It must stop at the next checkpoint, by any writer."""
        await self.resume_all()
        await self.check()
        victim, writer = self.random.choice(self.processes), self.random.choice(self.processes)
        victim.objects["late"].b = "corrupt"
        with pytest.MonkeyPatch.context() as patch:
            for process in self.processes:
                patch.setattr(process.replica._replicator._checkpointer, "_dispute_s", 3600)
            with contextlib.suppress(CallFailed):
                while not writer.replica._replicator._checkpointer._saves_running:
                    await writer.objects["late"].tick()
            await until(lambda: victim.replica.stopped.done() and writer.replica.stopped.done())
        for process in {victim, writer}:
            assert isinstance(process.replica.stopped.exception(), ReplicaError)
        await asyncio.gather(*(process.stop() for process in self.processes), return_exceptions=True)
        self.processes = [await self.start() for _ in range(3)]
        await self.check()


async def run_cases(client: Client, monkeypatch: pytest.MonkeyPatch, cases: range) -> None:
    async def counted(log: Log, segment: int) -> None:
        events["checkpoint"] += 1
        await truncate(log, segment)

    events, truncate = Counter(), Log.truncate
    monkeypatch.setattr(Log, "truncate", counted)
    monkeypatch.setattr(replica, "SEGMENT_ENTRIES_MAX", 2)
    monkeypatch.setattr(replica, "ENTRY_OVERHEAD_BYTES", 500)  # so that most segments begin with a checkpoint
    monkeypatch.setattr(replica, "DISPUTE_S", 0)
    for seed in cases:
        try:
            await Case(client, seed, events).run()
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise
    assert events["checkpoint"] > len(cases)
    assert events["corrupt"] or len(cases) < 30


@pytest.mark.parametrize("count", [30, pytest.param(2000, marks=pytest.mark.soak)])
async def test_replicas_equal_a_plain_run_or_stop(monkeypatch: pytest.MonkeyPatch, count: int) -> None:
    store = MemoryStore()
    monkeypatch.setattr(replica, "follow", store.follow)
    await run_cases(store, monkeypatch, seeds(count))


@pytest.mark.parametrize("count", [5, pytest.param(100, marks=pytest.mark.soak)])
async def test_the_same_holds_on_a_node(client: Client, monkeypatch: pytest.MonkeyPatch, count: int) -> None:
    await run_cases(client, monkeypatch, seeds(count))
