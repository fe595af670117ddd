"""The calls of a declared hook take effect once, or once for each process. All other calls are nested."""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from contextlib import AsyncExitStack
from random import Random

import pytest

from raftkv.client import Client
from raftkv.objects import ReplCounter, Replica, ReplList, SyncObjConsumer, hook, replica, replicated
from raftkv.objects.older import nesting
from tests.support.seeds import seeds

HOOKS = {"mail": False, "index": False, "push": True, "count": True}  # the value is `each_process`


class Bank(SyncObjConsumer):
    local_attributes = ("process",)

    def __init__(self, process: Process | None = None) -> None:
        super().__init__()
        self.process = process

    @replicated
    def handle(self, event: int) -> None:
        self.process.handlers["tally"](event)
        for listener in self.process.listeners:
            listener(event)


class Process:
    """A process with a handler that all have, and with the listeners of the hooks `names`.

    Each `edition` of the program reaches its calls by another path, passes other arguments, and may have
    one more call in its hooks.
    """

    def __init__(self, number: int, names: list[str], edition: int) -> None:
        self.number, self.names, self.edition = number, names, edition
        self.bank, self.total, self.notes, self.audit = Bank(self), ReplCounter(), ReplList(), ReplCounter()
        self.handlers = {"tally": lambda event: self.total.set(self.total.get() + event)}
        self.listeners = [hook(name, each_process=HOOKS[name])(self._listener(name)) for name in names]
        self.stack = AsyncExitStack()

    def _listener(self, name: str):
        def note(event: int, depth: int = self.edition) -> None:
            if depth:
                {"helper": note}["helper"](event, depth - 1)
                return
            if self.edition % 2:
                self.audit.inc()
            self.notes.append((name, event, self.number if HOOKS[name] else None, self.edition))

        return note

    async def start(self, client: Client, prefix: str) -> Process:
        objects = {name: getattr(self, name) for name in ("bank", "total", "notes", "audit")}
        self.replica = await self.stack.enter_async_context(
            Replica(client, prefix, objects, hooks="declared")
        )
        return self

    async def kill(self) -> None:
        """Stops the replica at once, whatever it has yet to send."""
        await self.replica._replicator._abort()
        await self.stack.aclose()

    def effects(self) -> Counter:
        return Counter(note[:3] for note in self.notes.rawData())

    def effects_of(self, events: list[int]) -> Counter:
        """The model: what this process's hooks do for these events."""
        return Counter(
            (name, event, self.number if HOOKS[name] else None) for name in self.names for event in events
        )


async def settle(processes: list[Process]) -> None:
    """A process's calls are applied in order, so the one here follows those of its hooks."""
    for process in processes:
        await process.replica.refresh()
        await process.total.add(0)
    for process in processes:
        await process.replica.refresh()


async def run_random_program(client: Client, seed: int, happened: Counter) -> None:
    """In each round one process is replaced by a newer edition, while the others send events."""

    async def start(edition: int) -> Process:
        names = random.choices(list(HOOKS), k=random.randrange(5))
        return await Process(next(numbers), names, edition).start(client, f"app {seed}")

    async def after_a_while(action, *arguments: object) -> None:
        for _ in range(random.randrange(100)):
            await asyncio.sleep(0)
        await action(*arguments)

    random, numbers, total, expected = Random(seed), itertools.count(), 0, Counter()
    processes = [await start(edition=0) for _ in range(3)]
    for turn in range(6):
        leaving = processes.pop(random.randrange(3))
        events = list(range(10 * turn, 10 * turn + random.randint(1, 5)))
        await asyncio.gather(
            after_a_while(random.choice([leaving.kill, leaving.kill, leaving.stack.aclose])),
            *(after_a_while(random.choice(processes).bank.handle, event) for event in events),
        )
        await settle(processes)
        total += sum(events)
        for process in processes:
            expected |= process.effects_of(events)
        # What only the process that has left would have done may be missing, but is never repeated.
        possible, actual = expected | leaving.effects_of(events), processes[0].effects()
        assert expected <= actual <= possible, f"seed {seed}"
        happened.update(cut_short=actual != possible, completed=actual != expected)
        expected = actual
        processes.append(await start(edition=turn + 1))
        assert [(each.total.get(), each.effects()) for each in processes] == [(total, expected)] * 3
    for process in processes:
        await process.stack.aclose()
    await client.delete_prefix(f"app {seed}/")


@pytest.fixture(autouse=True)
def _without_guesses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Guessing fails, and checkpoints are frequent."""
    monkeypatch.delattr(nesting.HookGuesser, "running_hook")
    monkeypatch.setattr(replica, "SEGMENT_ENTRIES_MAX", 4)
    monkeypatch.setattr(replica, "DISPUTE_S", 0)


@pytest.mark.parametrize("count", [3, pytest.param(1000, marks=pytest.mark.soak)])
async def test_random_programs_give_the_models_totals_through_kills_and_edits(store, count: int) -> None:
    happened = Counter()
    for seed in seeds(count):
        await run_random_program(store, seed, happened)
    assert happened["cut_short"]
    assert happened["completed"]


@pytest.mark.parametrize("count", [1, pytest.param(50, marks=pytest.mark.soak)])
async def test_the_same_holds_on_a_node(client: Client, count: int) -> None:
    for seed in seeds(count):
        await run_random_program(client, seed, Counter())


async def test_the_innermost_hook_decides_and_only_while_it_runs(store) -> None:
    def listen(process: Process) -> None:
        @hook("outer", each_process=True)
        def outer(event: int) -> None:
            hook("inner")(process.notes.append)("inner")
            process.notes.append("outer")

        process.listeners += [outer, lambda event: results.append(process.audit.inc())]

    processes, results = [await Process(number, [], 0).start(store, "app") for number in range(2)], []
    for process in processes:
        listen(process)
    await processes[0].bank.handle(1)
    await settle(processes)
    assert (Counter(processes[1].notes.rawData()), results) == ({"inner": 1, "outer": 2}, [1, 1])
    for process in processes:
        await process.stack.aclose()


async def test_outside_a_replicated_method_a_hook_is_an_ordinary_function(store) -> None:
    async with Replica(store, "app", {"it": (counter := ReplCounter())}, hooks="declared"):
        assert [await hook("count")(counter.inc)() for _ in range(2)] == [1, 2]


async def later() -> None: ...


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (lambda: hook(print), "a hook needs a name"),
        (lambda: hook(""), "a hook needs a name"),
        (lambda: hook("mail")(None), "must be a function"),
        (lambda: hook("mail")(later), "Write it with a plain `def`"),
    ],
)
def test_a_wrong_declaration_is_explained(mistake, message: str) -> None:
    with pytest.raises((TypeError, ValueError), match=message):
        mistake()
