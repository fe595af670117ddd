"""Runs the program's handler for one job, and tells the attempt what it has done.

`run_on_this_thread` runs on the thread that has called `SyncQueue.work`, and the rest on the event loop.
"""

from __future__ import annotations

import asyncio
import inspect
import sys
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Final, TypeVar
from weakref import WeakKeyDictionary

from raftkv.client.log_errors import log
from raftkv.client.queue_attempt import JobAttempt, JobNotStarted

LOG_PAUSE_S_MAX: Final = 1.0  # the longest pause after a blocking log call; a slow renewal may need more
# A handler also gets a CancelledError if it merely awaits something that was canceled.
JOB_FAILURES: Final = (Exception, asyncio.CancelledError)

# For each loop, the start and the end of the time in which no failure is logged.
_log_pauses: WeakKeyDictionary[asyncio.AbstractEventLoop, tuple[float, float]] = WeakKeyDictionary()

T = TypeVar("T")
ReportFailure = Callable[[JobAttempt, BaseException], None]


class UnusableHandler(JobNotStarted, TypeError):
    """Calling the handler does not run it, so `work` would complete jobs that nobody has done."""


def run_on_this_thread(attempt: JobAttempt, handle: Callable[[], object], report: ReportFailure) -> None:
    """Runs a blocking handler. Its error is reported here too, because log handlers may block."""
    try:
        attempt.start()
        check_has_run(handle())
    except JOB_FAILURES as error:
        attempt.finish(error)
        if attempt.refusal is None:
            report(attempt, error)
    else:
        attempt.finish(None)


async def run_in_task(attempt: JobAttempt, handle: Callable[[], object]) -> None:
    """Runs the handler of `Queue.work`. It gets its own task, so that its cancellations can't be mistaken for
    the worker's, and it can't swallow the worker's."""
    cancellation: asyncio.CancelledError | None = None
    scope = anyio_scope(shield=False)

    # An error's traceback can lead back to the task. As its result, it would keep the handler's data alive.
    failures: list[BaseException] = []

    async def run() -> None:
        with suppress(RuntimeError), scope:  # AnyIO objects if the handler leaves a scope of its own open.
            try:
                attempt.start()
                result = handle()
                check_has_run(await result if inspect.isawaitable(result) else result)
                if cancellation is None:
                    attempt.finish(None)
            except BaseException as error:  # noqa: BLE001 (SystemExit in a task would stop the event loop)
                failures.append(error)

    def forward(message: object) -> None:
        nonlocal cancellation
        cancellation = asyncio.CancelledError()
        # AnyIO itself recognizes its cancellations by their message. Its `has_pending_cancellation` would
        # miss programs on AnyIO 4.0 to 4.3, and `current_effective_deadline` needs the worker's task to run.
        if "cancel scope" in str(message) and hasattr(scope, "cancel"):
            scope.cancel()  # `task.cancel` would break through the handler's shields.
        else:
            task.cancel(message)

    task = asyncio.create_task(run())
    while not task.done():
        try:
            with anyio_scope(shield=True) if cancellation else nullcontext():
                await _TaskEnd(task, forward)
        except asyncio.CancelledError as error:
            cancellation = error
    failure: BaseException | None = asyncio.CancelledError() if task.cancelled() else task.result()
    if failures:
        failure = failures.pop()
    if failure is not None and not isinstance(failure, JOB_FAILURES):
        raise failure
    if cancellation is not None:
        raise cancellation
    if failure is not None:
        attempt.finish(failure)
        if attempt.refusal is None:
            await _log_failure_in_turn(attempt, failure)


class _TaskEnd(asyncio.Future[None]):
    """Completes with a task. If its waiter is canceled, it calls `on_cancel` with the message immediately.

    `asyncio.run` cancels all tasks together. A handler that woke up before its worker could otherwise return
    as if it had succeeded, or be canceled again during its cleanup."""

    def __init__(self, task: asyncio.Task[T], on_cancel: Callable[[object], None]) -> None:
        super().__init__()
        self._on_cancel = on_cancel
        task.add_done_callback(lambda _: None if self.done() else self.set_result(None))

    def cancel(self, msg: object = None) -> bool:
        if not self.done():
            self._on_cancel(msg)
        return super().cancel(msg)


def anyio_scope(*, shield: bool) -> AbstractContextManager[object]:
    """Returns a `CancelScope` if the program uses AnyIO, which cancels a task at every `await` outside a
    shield, and names the scope in the error."""
    if (anyio := sys.modules.get("anyio")) is not None:
        with suppress(Exception):  # Another thread may still be importing it, as httpx does on first use.
            scope: AbstractContextManager[object] = anyio.CancelScope(shield=shield)
            return scope
    return nullcontext()


async def _log_failure_in_turn(attempt: JobAttempt, error: BaseException) -> None:
    """Log handlers may need the program's event loop, so they run there. If they block it, it then gets some
    time for its renewals before the next failure is logged."""
    loop = asyncio.get_running_loop()
    try:
        # The start matters only to a program whose tests set the clock back.
        while (pause := _log_pauses.get(loop)) and pause[0] <= loop.time() < pause[1]:  # noqa: ASYNC110 (no polling)
            await asyncio.sleep(pause[1] - loop.time())
    finally:
        began_at = loop.time()
        log_failure(attempt, error)
        ended_at = loop.time()
        _log_pauses[loop] = ended_at, ended_at + min(ended_at - began_at, LOG_PAUSE_S_MAX)


def log_failure(attempt: JobAttempt, error: BaseException) -> None:
    claim = attempt.claim
    log.error("handler_failed key=%r attempt=%d", claim.keys.job, claim.attempt, exc_info=error)


def check_callable(handler: object) -> None:
    if not callable(handler):
        raise TypeError(f"handler must be a function that takes a job, not {type(handler).__name__}")


def check_has_run(result: object) -> None:
    """Raises UnusableHandler if a handler has returned code that has yet to run. If it has returned a Future
    that has failed, this raises the Future's error."""
    if inspect.iscoroutine(result):
        result.close()  # Otherwise, Python would warn that it was never awaited.
        raise UnusableHandler(
            "the handler returned a coroutine that nothing awaits; it needs `Client` and `await`"
        )
    if isinstance(result, Future | asyncio.Future):
        if not result.done():
            raise UnusableHandler("the handler must wait for its Future or Task, instead of returning it")
        check_has_run(result.result())
    if inspect.isgenerator(result) or inspect.isasyncgen(result):
        raise UnusableHandler("the handler must not be a generator, because nothing would iterate over it")
