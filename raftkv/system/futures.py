"""Bridges between callbacks, threads and coroutines."""

from __future__ import annotations

import asyncio
import concurrent.futures
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Iterable, Iterator
from contextlib import aclosing, contextmanager, suppress
from typing import Any, TypeVar

T = TypeVar("T")


def callback_for(future: asyncio.Future[Any]) -> Callable[[Any], None]:
    """Returns a callback that resolves the future with its argument, which is raised if it is an exception.
    The callback does nothing if the future is already done.
    """

    def done(result: Any) -> None:
        if future.done():
            return
        if isinstance(result, BaseException):
            future.set_exception(result)
        else:
            future.set_result(result)

    return done


async def outcome_of(start: Callable[[Callable[[Any], None]], object]) -> Any:
    """Calls `start` with a callback, and returns the value that is passed to the callback, or raises it if it
    is an exception."""
    future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    start(callback_for(future))
    try:
        return await future
    finally:
        del future  # Its error refers to this frame, and that cycle would keep the request in memory.


async def wait_for_any(futures: Iterable[asyncio.Future[Any]], timeout_s: float | None = None) -> bool:
    """Returns whether one of the futures was done in time. It never cancels them.

    Use it instead of `asyncio.wait`, whose frame refers to the current task since Python 3.14. A task that is
    cancelled there keeps that frame through its exception, and the cycle keeps its connection in memory.
    """
    try:
        done, _ = await asyncio.wait(futures, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
    except asyncio.CancelledError as cancelled:
        raise cancelled.with_traceback(None) from None
    return bool(done)


async def race(*awaitables: Awaitable[Any]) -> Any:
    """Returns or raises the result of the first awaitable to finish, and cancels the others."""
    tasks = [asyncio.ensure_future(awaitable) for awaitable in awaitables]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        await cancel_all(tasks)
    return next(task for task in tasks if task in done).result()


async def cancel_all(tasks: Iterable[asyncio.Future[Any]]) -> None:
    """Cancels the tasks, waits until they have ended, and discards their errors."""
    tasks = list(tasks)
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


def wake(waiter: asyncio.Future[None] | None) -> None:
    """Resolves the future, if there is one and it is not done."""
    if waiter is not None and not waiter.done():
        waiter.set_result(None)


class Completion(concurrent.futures.Future[T]):
    """A future that threads wait for with `result` and coroutines with `await`, on any event loop.

    It can't be cancelled: a waiter that gives up affects neither the work nor the other waiters.
    """

    def __init__(self) -> None:
        super().__init__()
        self.set_running_or_notify_cancel()

    def __await__(self) -> Generator[Any, None, T]:
        if not self.done():
            loop = asyncio.get_running_loop()
            waiter: asyncio.Future[None] = loop.create_future()
            self.add_done_callback(lambda _: call_on(loop, lambda: wake(waiter)))
            yield from waiter
        return self.result()

    def complete(self, result: T) -> None:
        """Sets the result, unless the future is already done."""
        with suppress(concurrent.futures.InvalidStateError):
            self.set_result(result)

    def fail(self, error: BaseException) -> None:
        """Sets the exception, unless the future is already done."""
        with suppress(concurrent.futures.InvalidStateError):
            self.set_exception(error)


@contextmanager
def raising_in_block(background: Completion[None]) -> Iterator[None]:
    """If the background work fails during the block, cancels the current task and raises the failure from the
    block instead, as a TaskGroup does. Unlike a TaskGroup, another task may leave the block."""
    task = asyncio.current_task()
    assert task is not None
    loop, earlier_cancellations = task.get_loop(), task.cancelling()
    inside = True  # the callback below can run after the block has ended
    cancelled = False  # by that callback

    def cancel_if_failed() -> None:
        nonlocal cancelled
        if inside and background.exception() is not None:
            cancelled = task.cancel()

    background.add_done_callback(lambda _: call_on(loop, cancel_if_failed))
    try:
        yield
    except asyncio.CancelledError:
        if not cancelled or task.cancelling() > earlier_cancellations + 1:
            raise  # the task was also cancelled from outside
    finally:
        inside = False
        if cancelled:
            task.uncancel()
    if cancelled:
        background.result()  # raises the failure


async def while_wanted(
    wait: Awaitable[T], check: Callable[[], None], every_s: float, hint: asyncio.Future[None] | None = None
) -> T:
    """Awaits `wait`. If `check` raises meanwhile, this cancels the wait and raises that error.

    A timer calls `check`, because that costs far less than waking the task and starting its wait again.
    `check` is also called when `hint` completes."""
    timeout = asyncio.timeout(None)
    checks = _Checks(check, every_s, timeout)
    if hint is not None:
        hint.add_done_callback(checks.run_early)
    try:
        async with timeout:
            return await wait
    except TimeoutError:
        if not checks.failures:
            raise
        raise checks.failures[0] from None
    finally:
        checks.timer.cancel()
        if hint is not None:
            hint.remove_done_callback(checks.run_early)
        checks.failures.clear()  # A stored error would form a reference cycle through its traceback.


class _Checks:
    """Calls `check` regularly. Its first failure makes `timeout` expire."""

    def __init__(self, check: Callable[[], None], every_s: float, timeout: asyncio.Timeout) -> None:
        self.failures: list[Exception] = []
        self._check = check
        self._every_s = every_s
        self._timeout = timeout
        self.timer = asyncio.get_running_loop().call_later(every_s, self._run)

    def run_early(self, _hint: object) -> None:
        if not self.timer.cancelled() and not self.failures:  # The wait may have ended in the same iteration.
            self.timer.cancel()
            self._run()

    def _run(self) -> None:
        loop = asyncio.get_running_loop()
        try:
            self._check()
        except Exception as error:  # noqa: BLE001  # The waiting task raises it.
            self.failures.append(error)
            self._timeout.reschedule(loop.time())
        else:
            self.timer = loop.call_later(self._every_s, self._run)


def call_on(loop: asyncio.AbstractEventLoop, callback: Callable[[], object]) -> None:
    with suppress(RuntimeError):  # the loop is closed, so nobody is waiting
        loop.call_soon_threadsafe(callback)


def retrieve_error(future: asyncio.Future[Any]) -> None:
    """A done callback that keeps asyncio from logging the error of a future that nobody awaits."""
    if not future.cancelled():
        future.exception()


async def for_each(items: AsyncGenerator[T, None], use: Callable[[T], Awaitable[None]]) -> None:
    """Awaits `use` for each item, and closes the generator in any case. Modules that mypyc compiles call
    this, because they must not await while they handle an exception, as in a `finally` block."""
    async with aclosing(items):
        async for item in items:
            await use(item)
