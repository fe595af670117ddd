"""Threads for what blocks. Each has a name and does its jobs one after the other. The result of each job
comes back to the loop as a callback.

    journal         group commits that are large, or need a new segment
    snapshot        makes, receives and retains snapshots
    snapshot-read   serves one to a follower

What asks the store that the cluster shares may wait for as long as the store is away. All threads are
daemons, unlike an executor's: a process that is told to stop need not wait for an answer that never comes.
"""

from __future__ import annotations

import asyncio
import queue
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any, TypeVar

from raftkv.errors import Overloaded, StoreUnavailable
from raftkv.futures import callback_for
from raftkv.raft.catch_up import STORE_WORKER

T = TypeVar("T")

DISK_WORKERS = ("journal", "snapshot", "snapshot-read")
STORE_WORKERS = (STORE_WORKER, "archive", "log-archive")
STORE_CALLS_MAX = 4  # of clients, at once; each has a thread, and may wait 15 s for a store that is away
STORE_CALL_S = 20.0  # longer than any timeout of a store's own
STOP_STORE_S = 1.0  # what a stop waits for a store


class Workers:
    def __init__(self) -> None:
        self._workers = {name: Worker(f"raftkv-{name}") for name in DISK_WORKERS + STORE_WORKERS}
        self._store_calls = 0
        self._stopping = False

    def run(self, worker: str, job: Callable[[], Any], done: Callable[[Any], None]) -> None:
        """`done` gets what `job` returns or raises, on the loop. Does nothing once the node stops."""
        if not self._stopping:
            self._workers[worker].submit(_reporting(job, done))

    async def call(self, worker: str, job: Callable[[], T]) -> T:
        """As `run`, but returns the result."""
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self.run(worker, job, callback_for(future))
        return await future

    async def ask_store(self, job: Callable[[], T], *, timeout_s: float | None = STORE_CALL_S) -> T:
        """For clients: on a thread of its own, since it may hang. Raises StoreUnavailable then, and
        Overloaded where many hang already."""
        if self._store_calls >= STORE_CALLS_MAX:
            raise Overloaded(
                f"{self._store_calls} requests wait for the snapshot store already; try again shortly"
            )
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        tell = callback_for(future)

        def done(result: Any) -> None:
            self._store_calls -= 1
            tell(result)

        self._store_calls += 1
        threading.Thread(target=_reporting(job, done), name="raftkv-store", daemon=True).start()
        try:
            async with asyncio.timeout(timeout_s):
                return await future
        except TimeoutError:
            raise StoreUnavailable(
                f"the snapshot store has not answered for {timeout_s:g} s", reason="timed_out"
            ) from None

    def stop(self) -> None:
        """Takes no more jobs."""
        self._stopping = True

    async def leave_store(self) -> bool:
        """False where some threads still wait for the store: only the end of the process ends them."""
        workers = [self._workers[name] for name in STORE_WORKERS]
        ended = all([await asyncio.to_thread(worker.close, STOP_STORE_S) for worker in workers])
        return ended and not self._store_calls

    async def close(self) -> None:
        """Returns when all jobs for the disk have ended."""
        for name in DISK_WORKERS:
            await asyncio.to_thread(self._workers[name].close)


class Worker:
    """Its thread starts with the first job."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._jobs: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._thread: threading.Thread | None = None

    def submit(self, job: Callable[[], None]) -> None:
        """`job` must not raise."""
        self._jobs.put(job)
        if self._thread is None:
            self._thread = threading.Thread(target=self._work, name=self._name, daemon=True)
            self._thread.start()

    def close(self, wait_s: float | None = None) -> bool:
        """Takes no more, and waits for its jobs. False where one still runs after `wait_s`. Blocks."""
        if self._thread is None:
            return True
        self._jobs.put(None)
        self._thread.join(wait_s)
        return not self._thread.is_alive()

    def _work(self) -> None:
        while (job := self._jobs.get()) is not None:
            job()


def _reporting(job: Callable[[], Any], done: Callable[[Any], None]) -> Callable[[], None]:
    """The job for a thread; called on the loop, to which the result comes back."""
    loop = asyncio.get_running_loop()

    def work() -> None:
        try:
            result = job()
        except BaseException as error:  # noqa: BLE001 the door: whatever it is comes back to the loop
            result = error
        with suppress(RuntimeError):  # the loop has closed: a store answered after the end
            loop.call_soon_threadsafe(done, result)

    return work
