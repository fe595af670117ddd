"""Tests for the fair scheduling of expensive requests on the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field

from raftkv.api.pipeline.scheduler import PAUSE_S_MAX, ROUND_S, Scheduler


@dataclass
class SimulatedLoop:
    """A simulated loop with the clock `now`. Scheduled callbacks run in `run_until_idle`.

    `busy_caller` sends short requests continuously.
    """

    now: float = 0.0
    shared: bool = True
    busy_caller: str | None = None
    due: list[tuple[float, Callable[[], None]]] = field(default_factory=list)
    finished: list[tuple[str, float]] = field(default_factory=list)
    tasks: list[asyncio.Task[None]] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.scheduler = Scheduler(
            lambda: self.shared,
            lambda: self.busy_caller,
            clock=lambda: self.now,
            soon=lambda callback: self.due.append((self.now, callback)),
            later=lambda seconds, callback: self.due.append((self.now + seconds, callback)),
        )

    def submit(self, caller: str, duration_s: float) -> asyncio.Task[None]:
        async def work() -> None:
            await self.scheduler.take(caller)
            self.finished.append((caller, self.now))
            self.now += duration_s

        self.tasks.append(asyncio.get_running_loop().create_task(work()))
        return self.tasks[-1]

    async def run_until_idle(self) -> None:
        while True:
            await asyncio.sleep(0)  # Let runnable tasks proceed.
            await asyncio.sleep(0)
            if not self.due:
                return
            self.due.sort(key=lambda entry: entry[0])
            time_s, callback = self.due.pop(0)
            self.now = max(self.now, time_s)
            callback()


async def test_long_requests_leave_half_of_the_time_to_others() -> None:
    loop = SimulatedLoop()
    for _ in range(5):
        loop.submit("a", 0.02)
    await loop.run_until_idle()
    assert [round(time_s, 3) for _, time_s in loop.finished] == [round(n * 0.04, 3) for n in range(5)]


async def test_a_single_caller_is_not_throttled() -> None:
    loop = SimulatedLoop(shared=False)
    for _ in range(5):
        loop.submit("a", 0.02)
    await loop.run_until_idle()
    assert [round(time_s, 3) for _, time_s in loop.finished] == [round(n * 0.02, 3) for n in range(5)]


async def test_back_to_back_requests_leave_time_for_others() -> None:
    """The caller pauses for three times its run time, even though nothing is queued in between."""
    for busy_caller, pause in (("b", 0.06), ("a", 0.0), (None, 0.0)):
        loop = SimulatedLoop(busy_caller=busy_caller)
        for _ in range(3):
            loop.submit("a", 0.02)
            await loop.run_until_idle()
        assert [round(time_s, 3) for _, time_s in loop.finished] == [
            round(n * (0.02 + pause), 3) for n in range(3)
        ]


async def test_time_that_nobody_else_wanted_is_no_debt() -> None:
    loop = SimulatedLoop(shared=False)
    for _ in range(100):
        loop.submit("a", 0.02)
        await loop.run_until_idle()
    loop.busy_caller, ended_at = "b", loop.now
    loop.submit("a", 0)
    await loop.run_until_idle()
    assert round(loop.now - ended_at, 3) == 0.06, "only its last request counts"


async def test_a_burst_is_paid_for_within_a_bounded_time() -> None:
    loop = SimulatedLoop(busy_caller="b")
    for _ in range(100):
        loop.submit("a", 0.1)
    await loop.run_until_idle()
    ended_at = loop.now
    loop.submit("a", 0)
    await loop.run_until_idle()
    assert round(loop.now - ended_at, 3) == PAUSE_S_MAX


async def test_a_process_that_froze_in_a_turn_does_not_pause_as_long_again() -> None:
    loop = SimulatedLoop()
    loop.submit("a", 60)
    loop.submit("b", 0)
    await loop.run_until_idle()
    assert loop.finished[-1] == ("b", 60 + PAUSE_S_MAX)


async def test_a_write_is_charged_for_its_apply_time() -> None:
    loop = SimulatedLoop(busy_caller="b")
    loop.scheduler.spent("a", 0.01)
    loop.submit("a", 0)
    loop.submit("c", 0)
    await loop.run_until_idle()
    assert [(caller, round(time_s, 3)) for caller, time_s in loop.finished] == [("c", 0), ("a", 0.03)]


async def test_short_requests_run_in_one_round() -> None:
    loop = SimulatedLoop()
    for number in range(10):
        loop.submit(f"{number}", ROUND_S / 20)
    await asyncio.sleep(0)
    assert len(loop.finished) == 10


async def test_callers_take_turns() -> None:
    loop = SimulatedLoop()
    for _ in range(4):
        loop.submit("greedy", 0.02)
    for _ in range(2):
        loop.submit("modest", 0.02)
    await loop.run_until_idle()
    assert [caller for caller, _ in loop.finished] == [
        "greedy",
        "greedy",
        "modest",
        "greedy",
        "modest",
        "greedy",
    ]


async def test_a_cancelled_caller_does_not_block_others() -> None:
    loop = SimulatedLoop()
    _, second, third = (loop.submit("a", 0.02) for _ in range(3))
    await asyncio.sleep(0)
    for _ in range(2):  # The first caller's turn ends and the second's begins.
        loop.due.pop(0)[1]()
    second.cancel()
    await loop.run_until_idle()
    assert second.cancelled()
    assert third.done()


async def test_writes_that_are_expensive_to_apply_run_one_at_a_time() -> None:
    """These writes are cheap to submit, but expensive once they are in the log."""
    loop = SimulatedLoop(shared=False)

    async def write(caller: str) -> None:
        await loop.scheduler.take(caller)
        loop.scheduler.keep(0.01)
        loop.finished.append((caller, loop.now))

    for caller in ("a", "a", "a", "b"):
        loop.tasks.append(asyncio.get_running_loop().create_task(write(caller)))
    await loop.run_until_idle()
    assert [(caller, round(time_s, 3)) for caller, time_s in loop.finished] == [
        ("a", 0.0),
        ("a", 0.02),
        ("b", 0.04),
        ("a", 0.06),
    ]
    loop.now = 0.07  # No caller is waiting, so no turn is scheduled.
    loop.submit("c", 0.0)
    await loop.run_until_idle()
    assert loop.finished[-1] == ("c", 0.08)
