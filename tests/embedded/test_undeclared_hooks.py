"""Only a declared function is a hook. A program that needs another one to be a hook stops, and says so."""

from __future__ import annotations

import asyncio
import threading
from contextlib import AsyncExitStack

import pytest

from raftkv.objects import Replica, ReplicaError, ReplList, SyncObjConsumer, hook, hooks, replicated
from raftkv.objects.log import Log, Rule
from raftkv.objects.replication import replicator
from tests.embedded.older_writers import writing_with
from tests.support.waiting import until

FIRST_SEGMENT = "app/log/000000000001"
LONG_NAME = "Ada" * 1000  # It makes the state larger than the log of a later call.
DISPUTE_TURNS = 200  # of the event loop, in which the store in memory does all its work
DECORATOR = (
    r'welcome \(.*test_undeclared_hooks.py:\d+\).*@raftkv.objects.hook\(match="arguments", name=".*welcome"\)'
)


class Door(SyncObjConsumer):
    local_attributes = ("listeners",)

    def __init__(self) -> None:
        super().__init__()
        self.listeners = []

    @replicated
    def enter(self, name: str) -> list:
        return [listener(name) for listener in self.listeners]


class Process:
    """A replica in a task of its own, so that its failure cancels no test."""

    def __init__(self, store, *, listens: bool = False, hooks=None) -> None:
        self.door, self.guests = Door(), ReplList()
        self.replica = Replica(store, "app", {"door": self.door, "guests": self.guests}, hooks=hooks)
        self._leave = asyncio.Event()
        if listens:
            self.door.listeners.append(self.welcome)

    def welcome(self, name: str) -> None:
        self.guests.append(name)

    async def __aenter__(self) -> Process:
        async def run() -> None:
            async with self.replica:
                await self._leave.wait()

        self.task = asyncio.create_task(run())
        await until(lambda: self.replica.connected or self.task.done())
        if self.task.done():
            await self.task
        return self

    async def __aexit__(self, *_: object) -> None:
        self._leave.set()
        if not self.task.done():
            await self.task

    async def stops_with(self, message: str) -> None:
        await until(self.task.done)
        with pytest.raises(ReplicaError, match=message):
            await self.task


@pytest.fixture(autouse=True)
def _new_program(store, monkeypatch: pytest.MonkeyPatch) -> None:
    """It has declared no hook yet, and has time to dispute a checkpoint, however busy the machine is."""
    truncate = Log.truncate

    async def truncate_last(call_log: Log, segment: int) -> None:
        for _ in range(DISPUTE_TURNS):
            await asyncio.sleep(0)
        await truncate(call_log, segment)

    monkeypatch.setattr(hooks, "_declared", threading.Event())
    monkeypatch.setattr(Log, "truncate", truncate_last)


async def write_older_log(store, rule: Rule = Rule.GUESSED_ONCE, *, listens: bool = True) -> None:
    with writing_with(rule):
        async with Process(store, listens=listens, hooks="declared") as old:
            await old.door.enter("Ada")


async def test_a_handler_that_every_process_has_is_part_of_the_method(store) -> None:
    async with Process(store, listens=True) as one, Process(store, listens=True) as two:
        for name in "abc":
            await one.door.enter(name)
            assert one.guests.rawData()[-1] == name
        await two.replica.refresh()
    assert one.task.result() is two.task.result() is None
    assert two.guests.rawData() == list("abc")


@pytest.mark.parametrize("writer", [0, 1])
async def test_processes_stop_if_only_one_has_the_function(store, writer: int) -> None:
    async with Process(store, listens=True) as one, Process(store) as two:
        await (one, two)[writer].door.enter("Ada")
        await one.stops_with(f"diverged.*{DECORATOR}")
        await two.stops_with("diverged.*@hook")
    assert await store.get(FIRST_SEGMENT) is not None


async def test_a_process_that_joins_later_is_compared_too(store) -> None:
    async with Process(store, listens=True) as one:
        await one.door.enter(LONG_NAME)
        await until(lambda: FIRST_SEGMENT not in store._values)
        async with Process(store) as two:
            assert two.guests.rawData() == [LONG_NAME]
            await one.door.enter("Bob")
            await one.stops_with(DECORATOR)
            await two.stops_with("diverged")


async def test_a_restart_keeps_the_calls_of_a_function_that_is_registered_after_the_replay(
    store, monkeypatch
) -> None:
    monkeypatch.setattr(replicator, "COMPARED_BYTES_PER_S", 0.001)
    async with Process(store, listens=True) as one:
        await one.door.enter(LONG_NAME)
        await until(lambda: FIRST_SEGMENT not in store._values)
        await one.door.enter("Bob")
    async with Process(store) as later:
        assert later.guests.rawData() == [LONG_NAME, "Bob"]


async def test_a_process_that_stops_does_not_keep_comparing_for_the_calls_of_others(
    store, monkeypatch
) -> None:
    monkeypatch.setattr(replicator, "COMPARED_BYTES_PER_S", 0.001)
    async with Process(store, listens=True) as busy, Process(store, listens=True) as leaving:
        await busy.door.enter("Ada")
        await until(lambda: FIRST_SEGMENT not in store._values)
        await leaving.door.enter("Bob")
        leaving._leave.set()
        for _ in range(3 * DISPUTE_TURNS):  # Each call takes at least one turn.
            if not leaving.task.done():
                await busy.door.enter("Cy")
        assert leaving.task.done()


@pytest.mark.parametrize(("declares", "choice"), [(True, None), (False, "declared")])
async def test_without_a_suspect_no_checkpoint_comes_early(store, declares: bool, choice) -> None:
    async with Process(store, hooks=choice) as process:
        process.door.listeners.append(hook("welcome")(process.welcome) if declares else process.welcome)
        await process.door.enter("Ada")
    assert process.guests.rawData() == ["Ada"]
    assert (await store.get("app/segment")).value == b"1"


@pytest.mark.parametrize(
    ("rule", "advice"),
    [
        (Rule.GUESSED_ONCE, f"{DECORATOR} where"),
        (Rule.GUESSED_EACH, r'hook\(".*welcome", each_process=True\) where'),
        (Rule.GUESSED, f"{DECORATOR}, or with each_process=True"),
    ],
)
async def test_a_program_whose_log_needs_a_guess_starts_once_it_declares(store, rule, advice) -> None:
    await write_older_log(store, rule)
    with pytest.raises(ReplicaError, match=advice):
        await Process(store, listens=True).__aenter__()
    process = Process(store)
    process.door.listeners.append(hook("welcome")(process.welcome))
    async with process:
        await process.door.enter("Bob")
    assert process.guests.rawData() == ["Ada", "Bob"]


async def test_a_program_without_declarations_reads_the_calls_of_guessed_hooks_but_adds_nothing(
    store,
) -> None:
    await write_older_log(store)
    before = dict(store._values)
    async with Process(store) as process:
        assert process.guests.rawData() == ["Ada"]
        process.door.listeners.append(process.welcome)
        call = process.door.enter("Bob")
        await process.stops_with(r"declares none. Add @raftkv.objects.hook\(")
    assert (call.exception().outcome, store._values) == ("not_applied", before)


@pytest.mark.parametrize("rule", [Rule.GUESSED_ONCE, Rule.GUESSED, Rule.NESTED])
async def test_a_program_that_needed_no_guess_continues_its_log(store, rule: Rule) -> None:
    await write_older_log(store, rule, listens=False)
    async with Process(store) as process:
        assert await process.door.enter("Bob") == []
    assert process.task.result() is None


async def test_a_suspect_that_first_runs_after_the_upgrade_stops_its_process_and_loses_nothing(store) -> None:
    await write_older_log(store, listens=False)
    async with Process(store) as process:
        process.door.listeners.append(process.welcome)
        await process.door.enter("Bob")
        await process.stops_with(f"no longer guessed.*{DECORATOR}")
    async with Process(store) as later:
        assert later.guests.rawData() == ["Bob"]


async def test_an_entry_of_an_older_process_stops_only_the_process_with_the_suspect(store) -> None:
    async with Process(store, listens=True) as new, Process(store, listens=True, hooks="declared") as old:
        with writing_with(Rule.GUESSED_ONCE):
            await old.door.enter("Ada")
        await new.stops_with(DECORATOR)
    assert (old.task.result(), old.guests.rawData(), new.guests.rawData()) == (None, ["Ada"], [])


async def test_the_suspect_of_an_older_process_is_found_by_a_comparison(store) -> None:
    await write_older_log(store, listens=False)
    async with AsyncExitStack() as stack:
        old = await stack.enter_async_context(Process(store, hooks="declared"))
        old.door.listeners.append(old.welcome)
        new = await stack.enter_async_context(Process(store))
        await new.door.enter("Bob")
        for process in (old, new):
            await process.stops_with("diverged.*@hook")


@pytest.mark.parametrize("choice", [True, False, "declare"])
def test_no_other_mode_can_be_chosen(store, choice) -> None:
    with pytest.raises(ValueError, match=r'must be "declared" or omitted.*@raftkv.objects.hook\('):
        Replica(store, "app", {}, hooks=choice)
