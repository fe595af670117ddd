"""The thread on which a `SyncClient` runs its `Client`.

A caller hands a coroutine to the thread's event loop, and blocks until it has ended. The loop goes on between
calls, so it keeps renewing locks and updating mirrors.

Three things can interfere. A signal such as Ctrl-C can interrupt the caller at any point, and its call must
then be cancelled. A user's callback can block the loop, so that no timeout fires there; the loop is then
*stalled*, and the caller gives up by itself. A fork copies the client but not its thread.
"""

from __future__ import annotations

import asyncio
import os
import sys
import threading
import weakref
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, Generic, TypeVar

from raftkv.client.asynchronous import Client
from raftkv.client.connections import CLOSED
from raftkv.client.responses import NO_STATUS, ClientError, OutcomeUnknown, Problem, Unavailable, transient
from raftkv.system.threads import FORKED, Wakeup, start_real_thread, threads_are_greenlets

# The garbage collector may close a client in a thread that holds a lock, such as a logging lock. Without a
# timeout, the two threads would deadlock if the client's thread needs that lock.
CLOSE_S: Final = 5.0
STALL_S: Final = 1.0  # after a call's timeout, the loop has this long to show that it is running

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Limit:
    """A call's timeout, and whether the call may write."""

    timeout_s: float
    writes: bool


class LoopThread:
    """A thread with an event loop that runs calls from other threads.

    It starts with the first call, so a client created at import time also works in forked processes. It stops
    on `close`, or when the client is garbage collected. It keeps running while the interpreter exits, because
    `atexit` handlers may need it.
    """

    def __init__(self, client: Client) -> None:
        self.timeout_s = client._requests.timeout_s
        self._client = client
        # The first call sets the next five fields.
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None  # stays None under gevent
        self._ident: int | None = None  # the thread's id, which reveals a call from the thread itself
        self._pid: int | None = None  # owns the thread; `is_alive` can be wrong after a signal
        self._stop: Callable[[], object] = lambda: None
        self._closed = False
        self._stalled = False  # a call has given up on the loop, which has run nothing since
        # A call that started after `close` would never finish. The lock is reentrant because a signal handler
        # may call or close the client while the interrupted thread holds it.
        self._lock = threading.RLock()

    @property
    def is_forked(self) -> bool:
        return self._pid not in (None, os.getpid())

    def run(self, call: Coroutine[Any, Any, T]) -> T:
        """Runs the coroutine on the loop and returns its result. Interrupting the caller cancels it."""
        return self.run_within(call, limit=None)

    def run_within(self, call: Coroutine[Any, Any, T], limit: Limit | None) -> T:
        """Like `run`. The coroutine keeps its own timeout, but can't while a callback blocks the loop. Then
        this raises a ClientError in its place."""
        pending = _Call(call)
        loop = self._submit(pending)
        try:
            if limit is None:
                pending.ended.wait()
            elif not _wait_while_running(loop, pending.ended, limit.timeout_s):
                pending.is_abandoned = True  # must come first: a call without a task now never runs
                self._note_stall(loop)
                raise stalled(may_have_written=limit.writes and pending.task is not None)
        except BaseException:
            with suppress(RuntimeError):  # the loop is closed, and all its calls have ended
                loop.call_soon_threadsafe(pending.cancel)
            raise
        return pending.take_result()

    def check_running(self) -> None:
        """Raises Unavailable if the loop stays blocked for the client's timeout."""
        self.run_within(asyncio.sleep(0), Limit(self.timeout_s, writes=False))

    def finish(self, call: Coroutine[Any, Any, object], *, quietly: bool = False) -> None:
        """Runs the end of a block. If the loop is blocked, this stops waiting, but the call still runs, or a
        lock would be renewed for ever. It then raises OutcomeUnknown, unless `quietly`. In a forked process
        it does nothing, because the block is the parent's."""
        if self.is_forked:
            call.close()
            return
        pending = _Call(call)
        loop = self._submit(pending)
        skips_wait = quietly and self._stalled  # An earlier call has already waited for this stall.
        if not skips_wait and _wait_while_running(loop, pending.ended, self.timeout_s):
            pending.take_result()
            return
        self._note_stall(loop)
        if not quietly:
            raise stalled(may_have_written=True)

    def close(self) -> None:
        if self.is_forked:  # the lock may be held by a thread that this process lacks
            self._closed = True
            return
        with self._lock:
            self._closed = True
        self._stop()

    def _submit(self, call: _Call[T]) -> asyncio.AbstractEventLoop:
        """Hands the call to the loop, and returns the loop. Raises RuntimeError if the client is unusable."""
        try:
            return self._call_soon(call.begin)
        except RuntimeError:
            call.coroutine.close()  # or Python would warn that it was never awaited
            raise

    def _note_stall(self, loop: asyncio.AbstractEventLoop) -> None:
        self._stalled = True
        with suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(setattr, self, "_stalled", False)

    def _call_soon(self, begin: Callable[[], None]) -> asyncio.AbstractEventLoop:
        """Schedules `begin` on the loop, starting the thread if necessary. Returns the loop."""
        if self.is_forked:
            raise RuntimeError(CLOSED if self._closed else f"this client {FORKED}")
        if self._ident == threading.get_ident() and not self._closed:
            raise RuntimeError("the client's own thread would wait for itself; use another client there")
        with self._lock:
            if self._closed or sys.is_finalizing():
                raise RuntimeError(CLOSED)
            if self._loop is None:
                self._loop = self._start()  # set last, or an interrupt could leave a loop that doesn't run
            with suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(begin)
            if self._closed:  # a signal handler has just closed the client
                raise RuntimeError(CLOSED)
            return self._loop

    def _start(self) -> asyncio.AbstractEventLoop:
        runner = _Runner(self._client)
        self._thread = runner.start()
        self._pid, self._ident = os.getpid(), runner.ident
        finalizer = weakref.finalize(self, runner.stop)
        finalizer.atexit = False

        def stop() -> None:
            if finalizer.detach():  # calling it would do nothing once `weakref`'s own exit handler has run
                runner.stop()

        self._stop = stop
        return runner.loop


class _Call(Generic[T]):
    """One call, as its caller and the loop share it. `begin` and `cancel` run on the loop, in that order."""

    def __init__(self, coroutine: Coroutine[Any, Any, T]) -> None:
        self.coroutine = coroutine
        self.task: asyncio.Task[T] | None = None  # from `begin` until `take_result`
        self.ended = Wakeup()
        self.is_abandoned = False  # The caller has given up, and may have reported that nothing was written.

    def begin(self) -> None:
        self.task = asyncio.get_running_loop().create_task(self.coroutine)
        self.task.add_done_callback(lambda _: self.ended.set())
        if self.is_abandoned:
            self.task.cancel()

    def cancel(self) -> None:
        assert self.task is not None
        self.task.cancel()

    def take_result(self) -> T:
        """Returns the result of a call that has ended, or raises its error."""
        assert self.task is not None
        try:
            return self.task.result()
        except asyncio.CancelledError:  # by `_Runner._shut_down`
            raise RuntimeError(CLOSED) from None
        finally:
            self.task = None  # An error's traceback refers to this call, which would make a cycle.


class _Runner:
    """The thread's own state. It must not refer to the `LoopThread`, or the running thread would keep an
    unused client from being garbage collected."""

    def __init__(self, client: Client) -> None:
        self.loop: asyncio.AbstractEventLoop  # `_run` sets this and `ident` before `start` returns
        self.ident: int | None = None
        self._client = client
        self._pid = os.getpid()
        self._error: Exception | None = None  # why the loop could not be created
        self._stopped: Wakeup | None = None  # wakes the caller of `stop` once the loop is closed

    def start(self) -> threading.Thread | None:
        """Returns once the loop exists. Under gevent it belongs to the thread that creates it."""
        created = Wakeup()
        thread = None
        if threads_are_greenlets():
            start_real_thread(lambda: self._run(created))
        else:
            thread = threading.Thread(target=self._run, args=(created,), name="raftkv-client", daemon=True)
            thread.start()
        created.wait()
        if self._error is not None:
            raise self._error
        return thread

    def stop(self) -> None:
        if self._pid == os.getpid() and not sys.is_finalizing():
            self._stopped = Wakeup()
            asyncio.run_coroutine_threadsafe(self._shut_down(), self.loop)
            if self.ident != threading.get_ident():
                self._stopped.wait(CLOSE_S)

    def _run(self, created: Wakeup) -> None:
        try:
            self.loop, self.ident = asyncio.new_event_loop(), threading.get_ident()
        except Exception as error:  # noqa: BLE001 (such as too many open files; `start` raises it)
            self._error = error
            return
        finally:
            created.set()
        while True:
            # A task passes these on after it has failed with them. Its caller gets them from the task.
            with suppress(KeyboardInterrupt, SystemExit):
                self.loop.run_forever()
                break
        self.loop.close()
        if self._stopped is not None:
            self._stopped.set()

    async def _shut_down(self) -> None:
        """Closes the connections, cancels the calls of all threads, and stops the loop."""
        try:
            await self._client.close()
            others = asyncio.all_tasks() - {asyncio.current_task()}
            for task in others:
                task.cancel()
            await asyncio.gather(*others, return_exceptions=True)
            await self.loop.shutdown_asyncgens()  # such as an export that was not read to its end
        finally:
            self.loop.stop()


def _wait_while_running(loop: asyncio.AbstractEventLoop, ended: Wakeup, timeout_s: float) -> bool:
    """Returns False if the loop is blocked after the timeout. A call that outlasts it on a running loop, such
    as an upload, is making progress, and gets the whole timeout for each further stall."""
    if ended.wait(timeout_s):
        return True
    allowed_s = STALL_S
    while True:
        answers: list[None] = []  # gets an element as soon as the loop runs a callback
        with suppress(RuntimeError):  # the loop is closed, and all its calls have ended
            loop.call_soon_threadsafe(answers.append, None)
        if ended.wait(allowed_s):
            return True
        if not answers:
            return False
        allowed_s = max(STALL_S, timeout_s)


def stalled(*, may_have_written: bool) -> ClientError:
    """Returns the error for a call that has given up on a stalled loop."""
    detail = "the client's thread is blocked, for example by a callback; move slow work to another thread"
    if may_have_written:
        return OutcomeUnknown(Problem(NO_STATUS, "deadline", detail, "unknown", retryable=True))
    return Unavailable(transient("deadline", detail))
