"""Keeps the program's log handlers off the thread of a `SyncClient`, which renews its leases.

A handler may send mail or write to a database. So a record that the client logs on that thread is handled on
another one, in order, and with the context variables of the call that logged it.

That other thread starts with the first record, and lasts as long as the client's, because a handler may keep
state for each thread.

Under gevent or eventlet, nothing is relayed. A greenlet runs only while its hub does, and with another
real thread, the process occasionally crashed at exit.
"""

from __future__ import annotations

import asyncio
import atexit
import logging
import os
import sys
import threading
import time
import traceback
from _queue import SimpleQueue  # gevent can replace the one in `queue` without patching threads.
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Final

from raftkv.system.threads import threads_are_greenlets

_logger = logging.getLogger("raftkv.client")

# A program expects a call's records to be logged when the call returns, for example if it then exits. But
# calls wait no longer than this for a handler that is slow, or that itself calls the client.
WAIT_S: Final = 1.0
BACKLOG_MAX: Final = 10_000  # If a handler hangs, further records are dropped.
EXIT_WAIT_S: Final = 30.0  # in total, because a daemon thread may keep logging while the program exits
EXIT_POLL_S: Final = 0.01

_Job = Callable[[], object]

_thread = threading.local()  # On the thread of a `SyncClient`, it has a `relay`.
_busy: set[LogRelay] = set()  # the relays that have a backlog


class LogRelay:
    """Takes the records of the thread that creates it. It belongs to that thread's event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.task: asyncio.Task[None] | None = None  # It exists while there is a backlog.
        self._loop = loop
        self._backlog: deque[_Job] = deque()
        self._waiters: list[Callable[[], None]] | None = None  # None while no call needs to wait
        self._jobs: SimpleQueue[_Job | None] = SimpleQueue()
        self._worker: threading.Thread | None = None
        _thread.relay = self

    def after_backlog(self, callback: Callable[[], None]) -> None:
        if self._waiters is None:
            callback()
        else:
            self._waiters.append(callback)

    def take(self, handle: _Job) -> None:
        if len(self._backlog) < BACKLOG_MAX:
            self._backlog.append(partial(copy_context().run, handle))
        if self.task is None:
            self._waiters = []
            _busy.add(self)
            self.task = self._loop.create_task(self._deliver())

    def close(self) -> None:
        """Call this once the loop has stopped."""
        if self._worker is not None:
            self._jobs.put(None)
            self._worker.join(WAIT_S)

    def _submit(self, *jobs: _Job) -> None:
        if self._worker is None:
            work = partial(_run_each, iter(self._jobs.get, None))
            worker = threading.Thread(target=work, name="raftkv-log", daemon=True)
            try:
                worker.start()
            except RuntimeError:  # Python 3.12 starts no threads from an `atexit` handler.
                _run_each(jobs)
                return
            self._worker = worker
        for job in jobs:
            self._jobs.put(job)

    async def _deliver(self) -> None:
        timer = self._loop.call_later(WAIT_S, self._release_waiters)
        try:
            while self._backlog:
                handled = asyncio.Event()
                report = partial(self._loop.call_soon_threadsafe, handled.set)
                self._submit(self._backlog[0], _close_django_connections, report)
                await handled.wait()
                self._backlog.popleft()
        finally:
            _busy.discard(self)
            self.task = None
            timer.cancel()
            self._release_waiters()

    def _release_waiters(self) -> None:
        waiters, self._waiters = self._waiters, None
        for callback in waiters or ():
            callback()


def _is_relayed() -> bool:
    """This can't be decided in advance, because a server may patch after the client has started."""
    if not hasattr(_thread, "relay") or threads_are_greenlets():
        return False
    eventlet = sys.modules.get("eventlet.patcher")
    return eventlet is None or not eventlet.is_monkey_patched("thread")


def call_like_a_handler(callback: _Job) -> None:
    """Calls back immediately, or on the other thread if this is the thread of a `SyncClient`."""
    if _is_relayed():
        _thread.relay.take(callback)
    else:
        callback()


def _run_each(jobs: Iterable[_Job]) -> None:
    for job in jobs:
        try:
            job()
        except BaseException:  # noqa: BLE001 (a faulty handler must not hold up the other records)
            with suppress(Exception):  # stderr may be closed
                traceback.print_exc()


def _close_django_connections() -> None:
    """Django opens one for each thread, and closes only those of its own threads. An open one would keep a
    test database from being dropped, and would never recover from a restart of the database."""
    if "django.db.backends.base.base" in sys.modules and sys.modules["django.conf"].settings.configured:
        sys.modules["django.db"].connections.close_all()


def _wait_for_backlogs() -> None:
    """Runs at exit, where the daemon threads would otherwise be cut off."""
    deadline = time.monotonic() + EXIT_WAIT_S
    while _busy and time.monotonic() < deadline:
        time.sleep(EXIT_POLL_S)


class _RelayingLogger(logging.Logger):
    """Passes its records to the program's logger of the same name. A filter there could do the same, but an
    import must not change the program's logging configuration."""

    def isEnabledFor(self, level: int) -> bool:
        return _logger.isEnabledFor(level)

    @property
    def handle(self) -> Callable[[logging.LogRecord], None]:
        """A method would add a frame to the stack, from which loguru takes the origin of a record."""
        if not _is_relayed():
            return _logger.handle
        return lambda record: _thread.relay.take(partial(_logger.handle, record))


log: Final = _RelayingLogger(_logger.name)  # Every module of the client logs through this.
atexit.register(_wait_for_backlogs)  # This runs before `logging.shutdown`, which was registered earlier.
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_busy.clear)
