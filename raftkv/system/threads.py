"""Threads that work wherever an application runs raftkv: while the interpreter exits, and under gevent.

`ThreadPoolExecutor`, and with it `asyncio.to_thread`, rejects work once the main thread has returned. That
includes every `atexit` handler.

gevent's monkey patching turns threads into greenlets of one real thread, which can run only one asyncio
loop. So a loop gets a real thread there, and greenlets wait for it through their *hub*, gevent's own loop.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextvars import ContextVar
from functools import partial
from importlib import import_module
from queue import Empty, SimpleQueue
from typing import Any, Final, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")

FORKED: Final = "was used before the process was forked; create a new one in each process, after the fork"
STALE_AFTER_FORK: Final = "it no longer changes in this process; for current data, create one after the fork"

_HUB_WAIT_S: Final = 3600.0  # without a timer, a hub that waits only for another thread reports a deadlock
# The hub of the greenlet that waits for the current task. `Wakeup` sets it, the task inherits it with its
# caller's context, and `in_thread` reads it.
_caller_hub: ContextVar[Any] = ContextVar("raftkv_caller_hub", default=None)


def threads_are_greenlets() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def start_real_thread(work: Callable[[], None]) -> None:
    """Starts a daemon thread that bypasses gevent's patches. Call it only if `threads_are_greenlets`."""
    sys.modules["gevent.monkey"].get_original("_thread", "start_new_thread")(work, ())


def end_real_thread() -> None:
    """Frees the hub of a thread from `start_real_thread`, which must call this as it ends. gevent keeps the
    hub's descriptors open otherwise (gevent issue 1601)."""
    hub = import_module("gevent").get_hub()
    loop = hub.loop
    hub.destroy(destroy_loop=False)
    hub.throw()  # Its greenlet is still suspended, and would keep the thread's frames in memory for good.
    loop.destroy()


class Wakeup:
    """An event that its creator waits for, and that any thread may set.

    Unlike `threading.Event` it has no lock, which a signal handler could find held by the thread that it has
    interrupted. Under gevent, waiting blocks only the current greenlet. Creating one there also
    records its hub in the current context, so that `in_thread` can send jobs back to it.
    """

    def __init__(self) -> None:
        self._hub = None
        if threads_are_greenlets():
            self._hub = import_module("gevent").get_hub()
            self._event = import_module("gevent.event").Event()
            _caller_hub.set(self._hub)
        else:
            self._queue: SimpleQueue[None] = SimpleQueue()

    def set(self) -> None:
        if self._hub is None:
            self._queue.put(None)
        else:
            self._hub.loop.run_callback_threadsafe(self._event.set)

    def wait(self, timeout_s: float | None = None) -> bool:
        """Returns False after the timeout. Don't call it again once it has returned True."""
        if self._hub is not None:
            return self._wait_in_greenlet(timeout_s)
        if timeout_s is not None:
            timeout_s = min(max(0, timeout_s), threading.TIMEOUT_MAX)
        try:
            self._queue.get(timeout=timeout_s)
        except Empty:
            return False
        return True

    def _wait_in_greenlet(self, timeout_s: float | None) -> bool:
        if timeout_s is not None:
            return bool(self._event.wait(timeout_s))
        while not self._event.wait(_HUB_WAIT_S):
            pass
        return True


class DaemonExecutor(Executor):
    """Starts jobs in order on up to `threads_max` daemon threads, which end when there is nothing to do."""

    def __init__(self, threads_max: int, name: str) -> None:
        self._threads_max = threads_max
        self._name = name
        self._jobs: deque[tuple[Future[Any], Callable[[], Any]]] = deque()
        self._running = 0  # the number of workers; at least one while `_jobs` is not empty
        self._changed = threading.Condition()  # guards both, and is notified when a worker ends

    def submit(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        future: Future[T] = Future()
        with self._changed:
            self._jobs.append((future, partial(function, *args, **kwargs)))
            if self._running == self._threads_max:
                return future
            self._running += 1
        try:
            threading.Thread(target=self._work, name=self._name, daemon=True).start()
        except RuntimeError:  # Python 3.12 starts no threads from an `atexit` handler
            self._work()
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        with self._changed:
            while cancel_futures and self._jobs:
                future, _ = self._jobs.popleft()
                future.cancel()
            if wait:
                self._changed.wait_for(lambda: not self._running)

    def _work(self) -> None:
        while True:
            with self._changed:
                if not self._jobs:
                    self._running -= 1
                    self._changed.notify_all()
                    return
                future, job = self._jobs.popleft()
            _run_into(future, job)


async def in_thread(job: Callable[[], T]) -> T:
    """Like `asyncio.to_thread`. Under gevent, the job runs in a new greenlet on the thread of the caller that
    waits for this task, because the job may read from a socket that belongs to that thread."""
    if (hub := _caller_hub.get()) is None:
        return await asyncio.get_running_loop().run_in_executor(DaemonExecutor(1, "raftkv-job"), job)
    future: Future[T] = Future()
    result = asyncio.wrap_future(future)
    hub.loop.run_callback_threadsafe(import_module("gevent").spawn, _run_into, future, job)
    return await result


def _run_into(future: Future[T], job: Callable[[], T]) -> None:
    if future.set_running_or_notify_cancel():
        try:
            future.set_result(job())
        except BaseException as error:  # noqa: BLE001 (whoever waits for the future gets it)
            future.set_exception(error)
