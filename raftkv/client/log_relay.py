"""Keeps the program's log handlers off the thread of a `SyncClient`, which renews its leases.

A handler may send mail or write to a database. So a record that the client logs on that thread is handled on
another one, in order, and with the context variables of the call that logged it.
"""

from __future__ import annotations

import asyncio
import atexit
import logging
import os
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context, copy_context
from functools import partial
from types import MethodType
from typing import Final

from raftkv.system.threads import in_thread

_logger = logging.getLogger("raftkv.client")

# A program expects a call's records to be logged when the call returns, for example if it then exits. But
# calls wait no longer than this for a handler that is slow, or that itself calls the client.
WAIT_S: Final = 1.0
BACKLOG_MAX: Final = 10_000  # If a handler hangs, further records are dropped.
EXIT_WAIT_S: Final = 30.0  # in total, because a daemon thread may keep logging while the program exits
EXIT_POLL_S: Final = 0.01

_thread = threading.local()  # On the thread of a `SyncClient`, it has a `relay`.
_busy: set[LogRelay] = set()  # the relays that have a backlog


class LogRelay:
    """Takes the records of the thread that creates it. It belongs to that thread's event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.task: asyncio.Task[None] | None = None  # It exists while there is a backlog.
        self._loop = loop
        self._backlog: deque[tuple[Callable[[], object], Context]] = deque()
        self._waiters: list[Callable[[], None]] | None = None  # None while no call needs to wait
        _thread.relay = self

    def after_backlog(self, callback: Callable[[], None]) -> None:
        if self._waiters is None:
            callback()
        else:
            self._waiters.append(callback)

    def take(self, handle: Callable[[], object]) -> bool:
        """Returns False for a record that has come back, because no thread could be started for it."""
        if self._backlog and handle == self._backlog[0][0]:
            return False
        if len(self._backlog) < BACKLOG_MAX:
            self._backlog.append((handle, copy_context()))
        if self.task is None:
            self._waiters = []
            _busy.add(self)
            self.task = self._loop.create_task(self._deliver())
        return True

    async def _deliver(self) -> None:
        timer = self._loop.call_later(WAIT_S, self._release_waiters)
        try:
            while self._backlog:
                handle, context = self._backlog[0]
                with suppress(Exception):  # A faulty handler must not hold up the other records.
                    await in_thread(partial(context.run, handle))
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


def call_like_a_handler(callback: Callable[[], object]) -> None:
    """Calls back immediately, or on the other thread if this is the thread of a `SyncClient`."""
    if not _is_relayed(callback):
        callback()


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

    def handle(self, record: logging.LogRecord) -> None:
        call_like_a_handler(
            MethodType(_logger.handle, record)
        )  # Unlike partial objects, these compare equal.


def _is_relayed(handle: Callable[[], object]) -> bool:
    relay: LogRelay | None = getattr(_thread, "relay", None)
    return relay is not None and relay.take(handle)


log: Final = _RelayingLogger(_logger.name)  # Every module of the client logs through this.
atexit.register(_wait_for_backlogs)  # This runs before `logging.shutdown`, which was registered earlier.
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_busy.clear)
