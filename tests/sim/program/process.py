"""One life of one process: an event loop of its own, on the virtual time that all of them share.

asyncio's tasks belong to a loop, so a loop for each process keeps them apart, with nothing to mark or to look
up. A process that is killed never runs again, whatever its coroutines had planned. One that is paused
(SIGSTOP) runs nothing, while its sockets fill and its clock goes on; then it finds everything at once.

A process runs in turns. In one turn it does everything that is ready, without time going by. On a busy host
a turn may end after any iteration of the loop, so that messages arrive between the steps of a task.

Threads are jobs: a job happens as a whole at the end of its time, unless its process dies before that; then
it gets anywhere from nowhere to its end.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import heapq
import itertools
import math
import random
from asyncio import events
from collections import deque
from collections.abc import Callable
from typing import Any

from tests.sim.disk import Crash
from tests.sim.program import system
from tests.sim.program.network import End, Host, Listener
from tests.sim.program.system import Exited
from tests.sim.scheduler import Scheduler

ROUNDS_MAX = 10_000  # of one turn: more is a loop that never waits

# The name of a thread -> (least, most) milliseconds of a job on a machine in good health. "": any other.
JOB_MS = {
    "raftkv-journal": (0.2, 3.0),
    "raftkv-snapshot": (0.5, 30.0),
    "raftkv-snapshot-read": (0.1, 5.0),
    **dict.fromkeys(("raftkv-snapshot-store", "raftkv-archive", "raftkv-log-archive"), (0.5, 30.0)),
    "raftkv-values": (0.3, 10.0),
    "": (0.05, 1.0),
}
JOB_S_MAX = 3.0  # slower still, and what began before the end of the faults would outlast the settling
CALLS_BEFORE_CRASH_MAX = 12
BUSY_S_MAX = 0.001  # How long one iteration of the loop takes on a busy host.


class Handle:
    """As asyncio's, and cheaper."""

    __slots__ = ("__weakref__", "_when", "arguments", "callback", "context")

    def __init__(
        self,
        callback: Callable[..., Any],
        arguments: tuple[Any, ...],
        context: contextvars.Context | None,
        when: float = 0.0,
    ) -> None:
        self.callback: Callable[..., Any] | None = callback
        self.arguments = arguments
        self.context = context or contextvars.copy_context()
        self._when = when

    def cancel(self) -> None:
        self.callback = None
        self.arguments = ()

    def cancelled(self) -> bool:
        return self.callback is None

    def when(self) -> float:
        return self._when


class Process(asyncio.BaseEventLoop):
    """`on_end(process, code)` is called when the process ends by itself, with its exit code;
    `on_error(process, error)` with what a callback raises, which no program should let happen."""

    _in_turn = False  # asyncio's constructor asks

    def __init__(
        self,
        host: Host,
        scheduler: Scheduler,
        rng: random.Random,
        *,
        on_end: Callable[[Process, int], None],
        on_error: Callable[[Process, BaseException], None],
    ) -> None:
        super().__init__()
        self.name = host.name
        self.host = host
        self.pid = next(host.network.pids)
        self.children: list[Process] = []
        self._uses_disks = True
        self.scheduler = scheduler
        self.clock = host.clock
        self.alive = True
        self.paused = False
        self.entropy = random.Random(rng.getrandbits(64))
        self.exit_code: int | None = None
        self.signals: dict[int, Callable[[], None]] = {}
        self.on_turn: Callable[[], None] = lambda: None  # after each
        self._rng = rng
        self._on_end = on_end
        self._on_error = on_error
        self._ready: deque[Handle] = deque()
        self._timers: list[tuple[float, int, Handle]] = []
        self._numbers = itertools.count()
        self._turn_at = math.inf  # of the world's time: when the next turn is due
        self._busy_until = 0.0
        self._jobs: dict[str, deque[Callable[[], None]]] = {}
        self._stopped_jobs: list[str] = []  # whose time was over while the process was paused

    def start(self, main: Any) -> None:
        """Runs the coroutine; the process ends with it."""

        async def run() -> None:
            try:
                code = await main
            except Exception as error:  # noqa: BLE001 asyncio would keep it for whoever asks the task
                self._on_error(self, error)
            else:
                self.exit(code or 0)

        with self.as_running():
            self.create_task(run())

    def fork(self, on_end: Callable[[Process, int], None]) -> Process:
        child = Process(self.host, self.scheduler, self._rng, on_end=on_end, on_error=self._on_error)
        child._uses_disks = False
        self.children.append(child)
        return child

    @contextlib.contextmanager
    def as_running(self) -> Any:
        before, system.running = system.running, self
        try:
            yield
        finally:
            system.running = before

    # --- the end, and pauses --------------------------------------------------------------------------------

    def exit(self, code: int) -> None:
        """The process ends itself."""
        if self.alive:
            self.exit_code = code
            self._on_end(self, code)

    def kill(self) -> None:
        """Nothing more of it runs. What its threads were doing on a disk gets some way."""
        self.alive = False
        self._ready.clear()
        self._timers.clear()
        for jobs in self._jobs.values():
            if jobs and self._uses_disks:
                self._crash(jobs[0])
        self._jobs.clear()

    def _crash(self, job: Callable[[], None]) -> None:
        calls = self._rng.randint(0, self._rng.choice((2, CALLS_BEFORE_CRASH_MAX)))
        if calls == 0:
            return
        for disk in self.host.disks.values():
            disk.crash_at = disk.operations + calls
        with self.as_running(), contextlib.suppress(Crash, Exited):
            job()

    def pause(self) -> None:
        self.paused = True

    def resume(self) -> None:
        """Threads go on where they were, and the loop finds all that came meanwhile."""
        self.paused = False
        stopped, self._stopped_jobs = self._stopped_jobs, []
        for lane in stopped:
            self._end_job(lane)
        self.rouse()

    def signal(self, number: int) -> None:
        self.wake(self.signals[number])

    # --- turns ----------------------------------------------------------------------------------------------

    def rouse(self) -> None:
        """Looks again when the next turn is due: now, where something is ready."""
        if self._in_turn or self.paused or not self.alive:
            return
        now = self.scheduler.now
        at = max(now, self._busy_until)
        if not self._ready:
            if not self._timers:
                return
            at = max(at, self.clock.moment_of(self._timers[0][0]))
        if at < self._turn_at:
            self._turn_at = at
            self.scheduler.after(at - now, None, self._turn, at)

    def _turn(self, due: float) -> None:
        if due != self._turn_at or not self.alive:
            return  # an earlier one was needed
        if self.paused:
            self._turn_at = math.inf
            return
        ready, timers = self._ready, self._timers
        before, system.running = system.running, self
        events._set_running_loop(self)
        self._in_turn = True
        now = self.clock() + 1e-9  # asyncio's own tolerance: a timer must not be a hair late for ever
        try:
            for _ in range(ROUNDS_MAX):
                while timers and timers[0][0] <= now:
                    ready.append(heapq.heappop(timers)[2])
                if not ready:
                    break
                for _ in range(len(ready)):
                    handle = ready.popleft()
                    if handle.callback is not None:
                        self._run_handle(handle)
                    if not self.alive:
                        return
                if ready and self.host.busy and self._rng.random() < 0.5:
                    self._busy_until = self.scheduler.now + self._rng.uniform(0.0, BUSY_S_MAX)
                    break
            else:
                raise RuntimeError(f"{self.name} goes round in circles at {self.scheduler.now:.3f} s")
        finally:
            self._in_turn = False
            self._turn_at = math.inf
            events._set_running_loop(None)
            system.running = before
        self.on_turn()
        self.rouse()

    def _run_handle(self, handle: Handle) -> None:
        try:
            handle.context.run(handle.callback, *handle.arguments)  # type: ignore[arg-type]
        except Exited:
            pass
        except Exception as error:  # noqa: BLE001 asyncio would log it and go on; no program should need that
            self._on_error(self, error)

    # --- asyncio's loop -------------------------------------------------------------------------------------

    def time(self) -> float:
        return self.clock()

    def call_soon(  # type: ignore[override]
        self, callback: Callable[..., Any], *arguments: Any, context: contextvars.Context | None = None
    ) -> Handle:
        handle = Handle(callback, arguments, context)
        if self.alive:
            self._ready.append(handle)
            if not self._in_turn:
                self.rouse()
        return handle

    call_soon_threadsafe = wake = call_soon  # type: ignore[assignment]

    def call_at(  # type: ignore[override]
        self,
        when: float,
        callback: Callable[..., Any],
        *arguments: Any,
        context: contextvars.Context | None = None,
    ) -> Handle:
        handle = Handle(callback, arguments, context, when)
        if self.alive:
            heapq.heappush(self._timers, (when, next(self._numbers), handle))
            if not self._in_turn:
                self.rouse()
        return handle

    def call_later(  # type: ignore[override]
        self,
        delay: float,
        callback: Callable[..., Any],
        *arguments: Any,
        context: contextvars.Context | None = None,
    ) -> Handle:
        return self.call_at(self.clock() + delay, callback, *arguments, context=context)

    def is_running(self) -> bool:
        return self._in_turn

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """What asyncio notices when it frees something: at any moment, so it is no part of a run."""

    def __del__(self) -> None:
        """asyncio would miss a `close`."""

    def add_signal_handler(self, number: int, callback: Callable[..., Any], *arguments: Any) -> None:
        self.signals[number] = lambda: callback(*arguments)

    # --- threads --------------------------------------------------------------------------------------------

    def start_job(self, lane: str, job: Callable[[], None]) -> None:
        """`job` on the thread of that name, after those before it; on one of its own where there is no
        name."""
        if not self.alive:
            return
        lane = lane or f"thread {next(self._numbers)}"
        jobs = self._jobs.setdefault(lane, deque())
        jobs.append(job)
        if len(jobs) == 1:
            self._begin_job(lane)

    def _begin_job(self, lane: str) -> None:
        kind, slowness = lane, self.host.slowness
        if lane.startswith("raftkv-values"):
            kind, slowness = "raftkv-values", self.host.store_slowness
        seconds = min(self._rng.uniform(*JOB_MS.get(kind, JOB_MS[""])) * slowness / 1000, JOB_S_MAX)
        self.scheduler.after(seconds, None, self._end_job, lane)

    def _end_job(self, lane: str) -> None:
        if self.paused:
            self._stopped_jobs.append(lane)
            return
        jobs = self._jobs.get(lane)
        if not jobs:
            return  # the process is dead, or somebody waited for the thread
        self._do(jobs[0])
        if jobs:
            jobs.popleft()
        if jobs:
            self._begin_job(lane)

    def _do(self, job: Callable[[], None]) -> None:
        with self.as_running(), contextlib.suppress(Exited):
            job()

    def finish_jobs(self, lane: str) -> None:
        """As a thread that joins another: what that one still has to do happens now."""
        jobs = self._jobs.get(lane, deque())
        while jobs:
            self._do(jobs.popleft())

    def run_in_executor(  # type: ignore[override]
        self, executor: Any, function: Callable[..., Any], *arguments: Any
    ) -> asyncio.Future[Any]:
        if executor is None:
            executor = system.Executor(thread_name_prefix=f"worker {next(self._numbers)}")
        return asyncio.wrap_future(executor.submit(function, *arguments), loop=self)

    # --- connections ----------------------------------------------------------------------------------------

    async def dial(self, address: str, port: int) -> End:
        """As connect(2)."""
        connected: asyncio.Future[End] = self.create_future()
        self.host.network.dial(self, (address, port), connected)
        try:
            return await connected
        except asyncio.CancelledError:
            if connected.done() and not connected.cancelled() and connected.exception() is None:
                connected.result().close_socket()
            raise

    async def create_connection(  # type: ignore[override]
        self,
        factory: Callable[[], asyncio.Protocol],
        host: str = "",
        port: int = 0,
        *,
        sock: End | None = None,
        **_: object,
    ) -> tuple[End, asyncio.Protocol]:
        end = sock or await self.dial(host, port)
        protocol = factory()
        end.attach(protocol)
        return end, protocol

    async def create_server(  # type: ignore[override]
        self,
        factory: Callable[[], asyncio.Protocol],
        host: str = "",
        port: int = 0,
        *,
        sock: Any = None,
        **_: object,
    ) -> Listener:
        if sock is None:
            return self.host.network.listen(self, factory, (host, port))
        sock.listener = Listener(self, factory, sock.address)
        return sock.listener

    async def create_unix_connection(  # type: ignore[override]
        self, factory: Callable[[], asyncio.Protocol], *, sock: Any
    ) -> tuple[End, asyncio.Protocol]:
        return await self.create_connection(factory, *sock.address)

    async def create_unix_server(  # type: ignore[override]
        self, factory: Callable[[], asyncio.Protocol], *, sock: Any, **_: object
    ) -> Listener:
        return await self.create_server(factory, *sock.address)
