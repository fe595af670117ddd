"""Tests for the fair scheduling of expensive requests on the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field

from raftkv.api.scheduler import ROUND_S, Scheduler


@dataclass
class World:
    """A simulated loop with the clock `now`. Scheduled callbacks run in `run_until_idle`.

    `busy_caller` sends short requests continuously.
    """

    now: float = 0.0
    shared: bool = True
    busy_caller: str | None = None
    due: list[tuple[float, Callable[[], None]]] = field(default_factory=list)
    done: list[tuple[str, float]] = field(default_factory=list)
    tasks: list[asyncio.Task[None]] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.turns = Scheduler(
            lambda: self.shared,
            lambda: self.busy_caller,
            clock=lambda: self.now,
            soon=lambda callback: self.due.append((self.now, callback)),
            later=lambda seconds, callback: self.due.append((self.now + seconds, callback)),
        )

    def submit(self, caller: str, takes_s: float) -> asyncio.Task[None]:
        async def work() -> None:
            await self.turns.take(caller)
            self.done.append((caller, self.now))
            self.now += takes_s

        self.tasks.append(asyncio.get_running_loop().create_task(work()))
        return self.tasks[-1]

    async def run_until_idle(self) -> None:
        while True:
            await asyncio.sleep(0)  # Let runnable tasks proceed.
            await asyncio.sleep(0)
            if not self.due:
                return
            self.due.sort(key=lambda entry: entry[0])
            at, callback = self.due.pop(0)
            self.now = max(self.now, at)
            callback()


async def test_long_requests_leave_half_of_the_time_to_others() -> None:
    world = World()
    for _ in range(5):
        world.submit("a", 0.02)
    await world.run_until_idle()
    assert [round(at, 3) for _, at in world.done] == [round(n * 0.04, 3) for n in range(5)]


async def test_a_single_caller_is_not_throttled() -> None:
    world = World(shared=False)
    for _ in range(5):
        world.submit("a", 0.02)
    await world.run_until_idle()
    assert [round(at, 3) for _, at in world.done] == [round(n * 0.02, 3) for n in range(5)]


async def test_back_to_back_requests_leave_time_for_others() -> None:
    """The caller pauses for three times its run time, even though nothing is queued in between."""
    for busy_caller, pause in (("b", 0.06), ("a", 0.0), (None, 0.0)):
        world = World(busy_caller=busy_caller)
        for _ in range(3):
            world.submit("a", 0.02)
            await world.run_until_idle()
        assert [round(at, 3) for _, at in world.done] == [round(n * (0.02 + pause), 3) for n in range(3)]


async def test_a_write_is_charged_for_its_apply_time() -> None:
    world = World(busy_caller="b")
    world.turns.spent("a", 0.01)
    world.submit("a", 0)
    world.submit("c", 0)
    await world.run_until_idle()
    assert [(caller, round(at, 3)) for caller, at in world.done] == [("c", 0), ("a", 0.03)]


async def test_short_requests_run_in_one_round() -> None:
    world = World()
    for number in range(10):
        world.submit(f"{number}", ROUND_S / 20)
    await asyncio.sleep(0)
    assert len(world.done) == 10


async def test_callers_take_turns() -> None:
    world = World()
    for _ in range(4):
        world.submit("greedy", 0.02)
    for _ in range(2):
        world.submit("modest", 0.02)
    await world.run_until_idle()
    assert [caller for caller, _ in world.done] == [
        "greedy",
        "greedy",
        "modest",
        "greedy",
        "modest",
        "greedy",
    ]


async def test_a_cancelled_caller_does_not_block_others() -> None:
    world = World()
    _, second, third = (world.submit("a", 0.02) for _ in range(3))
    await asyncio.sleep(0)
    for _ in range(2):  # The first caller's turn ends and the second's begins.
        world.due.pop(0)[1]()
    second.cancel()
    await world.run_until_idle()
    assert second.cancelled()
    assert third.done()


async def test_writes_that_are_expensive_to_apply_run_one_at_a_time() -> None:
    """These writes are cheap to submit, but expensive once they are in the log."""
    world = World(shared=False)

    async def write(caller: str) -> None:
        await world.turns.take(caller)
        world.turns.keep(0.01)
        world.done.append((caller, world.now))

    for caller in ("a", "a", "a", "b"):
        world.tasks.append(asyncio.get_running_loop().create_task(write(caller)))
    await world.run_until_idle()
    assert [(caller, round(at, 3)) for caller, at in world.done] == [
        ("a", 0.0),
        ("a", 0.02),
        ("b", 0.04),
        ("a", 0.06),
    ]
    world.now = 0.07  # No caller is waiting, so no turn is scheduled.
    world.submit("c", 0.0)
    await world.run_until_idle()
    assert world.done[-1] == ("c", 0.08)
