"""Runs blocking calls to a store in a bounded number of threads, for the event loop.

A call may hang for ever. Its caller gets an error after a timeout, but its thread stays busy. So a store that
hangs takes at most the threads of one pool.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import Any, Final, TypeVar

from raftkv.backup.buckets.timeouts import slowest_transfer_s
from raftkv.backup.shipping.backup import Run
from raftkv.backup.tiered.objects import Copies
from raftkv.errors import StoreUnavailable
from raftkv.system.futures import callback_for

T = TypeVar("T")

# Binds a job to its argument, a `Copies`, through which it reads and writes offloaded values. It is called on
# the event loop, when the job is submitted.
Bind = Callable[[Callable[[Copies], Any]], Callable[[], Any]]

CALL_S: Final = 20.0  # longer than one request to a store may take, though S3's retries can outlast it


class Pool:
    """A fixed number of threads, which start on demand. Jobs start in the order of their submission. Callers
    bound the queue, since each of them waits for its jobs.
    """

    def __init__(self, name: str, threads: int, run: Run, bind: Bind) -> None:
        # A stack of the threads' names, so that a new thread starts only while all others are busy.
        self._idle = [f"{name}-{number}" for number in reversed(range(threads))]
        self._queue: OrderedDict[asyncio.Future[Any], Callable[[], Any]] = OrderedDict()
        self._run = run
        self._bind = bind

    def submit(
        self, job: Callable[[Copies], T], *, timeout_s: float = CALL_S, size: int = 0
    ) -> asyncio.Future[T]:
        """Returns the future result of `job`, which fails with StoreUnavailable after `timeout_s`, plus the
        time that a slow link takes for `size` bytes. A job that times out or is cancelled never starts, but
        if it has started, it runs to its end."""
        future = self._enqueue(job, timeout_s=timeout_s, size=size)
        self._start_jobs()
        return future

    def _enqueue(
        self, job: Callable[[Copies], T], *, timeout_s: float = CALL_S, size: int
    ) -> asyncio.Future[T]:
        timeout_s += int(slowest_transfer_s(size))
        loop = asyncio.get_running_loop()
        future: asyncio.Future[T] = loop.create_future()
        timer = loop.call_later(timeout_s, _time_out, future, timeout_s)
        future.add_done_callback(partial(self._forget, timer))
        self._queue[future] = self._bind(job)
        return future

    def _start_jobs(self) -> None:
        while self._queue and self._has_free_thread():
            future, job = self._queue.popitem(last=False)
            if not future.done():
                self._start(future, job)

    def _has_free_thread(self) -> bool:
        return bool(self._idle)

    def _start(self, future: asyncio.Future[Any], job: Callable[[], Any]) -> None:
        thread = self._idle.pop()
        self._run(thread, job, partial(self._finished, thread, future))

    def _finished(self, thread: str, future: asyncio.Future[Any], result: Any) -> None:
        self._idle.append(thread)
        callback_for(future)(result)
        self._start_jobs()

    def _forget(self, timer: asyncio.TimerHandle, future: asyncio.Future[Any]) -> None:
        timer.cancel()
        self._queue.pop(future, None)


def _time_out(future: asyncio.Future[Any], timeout_s: float) -> None:
    error = StoreUnavailable(f"the backup store has not responded for {timeout_s:g} s", reason="timed_out")
    callback_for(future)(error)
