"""The futures for calls to replicated objects. A wait that could never end raises an error instead.

Only the replica's event loop completes them. So a wait would never end on that loop's own thread, or in a
forked child, which lacks the thread.
"""

from __future__ import annotations

import logging
import os
import threading
from _thread import RLock
from collections.abc import Callable
from concurrent.futures import Future
from typing import TypeVar

from raftkv.client import loop_thread
from raftkv.system.clock import now_s
from raftkv.system.futures import Completion
from raftkv.system.threads import FORKED, Wakeup, threads_are_greenlets

log = logging.getLogger("raftkv.objects")

T = TypeVar("T")


class Home:
    """Where a replica runs: its process and the thread of its event loop. Both are None until it starts, and
    `thread` is None again once it has stopped."""

    def __init__(self) -> None:
        self.pid: int | None = None
        self.thread: int | None = None

    def note_started(self) -> None:
        """Call this on the replica's event loop."""
        self.pid, self.thread = os.getpid(), threading.get_ident()

    def note_stopped(self) -> None:
        """The loop has nothing left to complete, so its thread is no longer special."""
        self.thread = None

    @property
    def is_forked(self) -> bool:
        return self.pid not in (None, os.getpid())

    def check_not_forked(self) -> None:
        if self.is_forked:
            raise RuntimeError(f"this Replica {FORKED}")

    def check_may_block(self) -> None:
        self.check_not_forked()
        if threading.get_ident() == self.thread:
            raise RuntimeError(
                "waiting here would block the replica's own event loop; use await or a callback"
            )


class Result(Completion[T]):
    """A future that the replica's event loop completes."""

    def __init__(self, home: Home) -> None:
        super().__init__()
        self._home = home
        if threads_are_greenlets():  # gevent's locks are not made for the loop's real thread
            self._condition = threading.Condition(RLock())

    def result(self, timeout: float | None = None) -> T:
        self.exception(timeout)
        return super().result()

    def exception(self, timeout: float | None = None) -> BaseException | None:
        may_wait = timeout is None or timeout > 0
        if may_wait and not self.done():
            self._home.check_may_block()
            if not threads_are_greenlets():
                return super().exception(timeout)
            wakeup = Wakeup()  # Waiting for the real lock would block every greenlet of this thread.
            super().add_done_callback(lambda _: wakeup.set())
            wakeup.wait(timeout)
        if not self.done():
            raise TimeoutError
        return super().exception()

    def add_done_callback(self, fn: Callable[[Future[T]], object]) -> None:
        def call_back(future: Future[T]) -> None:
            try:
                fn(future)
            except BaseException as error:  # even SystemExit or CancelledError must not end the replica
                if is_program_exit(error):
                    raise
                log.exception("callback_failed reason=%r", error)

        if not self.done():
            self._home.check_not_forked()
        super().add_done_callback(call_back)


class Refresh(Result[None]):
    """The result of `Replica.refresh`, which the event loop fails after `timeout_s`. If a callback blocks the
    loop, the waiting thread fails it instead, `STALL_S` later.
    """

    def __init__(self, home: Home, timeout_s: float) -> None:
        super().__init__(home)
        self._deadline = now_s() + timeout_s + loop_thread.STALL_S

    def exception(self, timeout: float | None = None) -> BaseException | None:
        if timeout is not None or self.done():
            return super().exception(timeout)
        try:
            return super().exception(self._deadline - now_s())
        except TimeoutError:
            self.fail(loop_thread.stalled(may_have_written=False))
            return super().exception()


def is_program_exit(error: BaseException) -> bool:
    """Only on the main thread do these errors end the program."""
    is_exit = isinstance(error, KeyboardInterrupt | SystemExit)
    return is_exit and threading.current_thread() is threading.main_thread()
