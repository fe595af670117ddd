"""What becomes of a blocking call if its caller is interrupted, the loop is blocked, or the process forks."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import closing, contextmanager
from types import SimpleNamespace

import pytest

from raftkv.client import Client, OutcomeUnknown, Unavailable, loop_thread
from raftkv.client.loop_thread import LoopThread
from raftkv.system.threads import Wakeup
from tests.support.waiting import HANG_S
from tests.unit.client.virtual import N1


class Interrupt(BaseException):
    """Like KeyboardInterrupt."""


class Call:
    """A call that waits until it is cancelled. With `blocks`, it first blocks the loop until that is set."""

    def __init__(self, blocks: threading.Event | None = None) -> None:
        self.began, self.ended = threading.Event(), threading.Event()
        self._blocks = blocks

    async def __call__(self) -> None:
        self.began.set()
        if self._blocks:
            self._blocks.wait()
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            self.ended.set()


@pytest.fixture
def thread() -> Iterator[LoopThread]:
    with closing(LoopThread(Client(N1))) as thread:
        thread.check_running()
        yield thread


@contextmanager
def stalled(thread: LoopThread) -> Iterator[None]:
    """Blocks the loop, and lets callers give up at once."""
    released = threading.Event()
    thread._runner.loop.call_soon_threadsafe(released.wait)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(loop_thread, "STALL_S", 0.001)
        patch.setattr(thread, "timeout_s", 0)
        try:
            yield
        finally:
            released.set()
    thread.run(asyncio.sleep(0))


@pytest.mark.parametrize("run", [LoopThread.run, LoopThread.run_within])
def test_an_interrupted_caller_cancels_its_call(thread: LoopThread, run) -> None:
    call = Call()

    def interrupted(*_: object) -> None:
        call.began.wait()
        raise Interrupt

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Wakeup, "wait", interrupted)
        with pytest.raises(Interrupt):
            run(thread, call())
    assert call.ended.wait(HANG_S)


def test_a_write_that_was_reported_as_not_applied_never_begins(thread: LoopThread, monkeypatch) -> None:
    """The loop may wake up before the cancellation reaches it."""
    monkeypatch.setattr(loop_thread._Call, "cancel", lambda _: None)
    call = Call()
    with stalled(thread), pytest.raises(Unavailable, match="is blocked"):
        thread.run_within(call(), writes=True)
    assert not call.began.is_set()


@pytest.mark.parametrize(("writes", "error"), [(True, OutcomeUnknown), (False, Unavailable)])
def test_only_a_write_that_has_begun_has_an_unknown_outcome(thread, monkeypatch, writes, error) -> None:
    call = Call(blocks=(released := threading.Event()))
    monkeypatch.setattr(loop_thread._Call, "wait_unless_stalled", lambda *_: not call.began.wait())
    try:
        with pytest.raises(error):
            thread.run_within(call(), writes=writes)
    finally:
        released.set()


def test_an_overdue_call_on_a_running_loop_gets_its_whole_timeout_again(thread, monkeypatch) -> None:
    waits_s, wait, has_answered = [], Wakeup.wait, threading.Event()

    def time_out_twice(wakeup: Wakeup, seconds: float) -> bool:
        waits_s.append(seconds)
        has_answered.clear()
        thread._runner.loop.call_soon_threadsafe(has_answered.set)
        has_answered.wait()
        return len(waits_s) > 2 and wait(wakeup)

    with monkeypatch.context() as patch:
        patch.setattr(Wakeup, "wait", time_out_twice)
        assert thread.run_within(asyncio.sleep(0, "done"), timeout_s=7) == "done"
    assert waits_s == [7, loop_thread.STALL_S, 7]


def test_the_end_of_a_block_is_awaited_once_for_each_stall_and_runs_anyway(thread, monkeypatch) -> None:
    ends, waits, wait = [], [], loop_thread._Call.wait_unless_stalled

    async def end() -> None:
        ends.append(None)

    monkeypatch.setattr(
        loop_thread._Call, "wait_unless_stalled", lambda *call: waits.append(1) or wait(*call)
    )
    for stalls in (1, 2):
        with stalled(thread):
            thread.finish(end(), quietly=True)
            thread.finish(end(), quietly=True)
        assert (len(waits), len(ends)) == (stalls, 2 * stalls)


def test_an_error_at_the_end_of_a_block_reaches_the_caller(thread: LoopThread) -> None:
    async def end() -> None:
        raise KeyError

    with pytest.raises(KeyError):
        thread.finish(end())


def test_a_forked_child_can_use_and_end_nothing_of_its_parent(thread: LoopThread) -> None:
    call = Call()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(loop_thread, "os", SimpleNamespace(getpid=lambda: -os.getpid()))
        thread.finish(end := call())
        assert end.cr_frame is None  # closed
        with pytest.raises(RuntimeError, match="fork"):
            thread.run(call())
        thread._runner._stop_loop()  # as the garbage collector would
        thread.close()
        with pytest.raises(RuntimeError, match="is closed"):
            thread.run(call())

    loop = thread._runner.loop
    assert asyncio.run_coroutine_threadsafe(asyncio.sleep(0, "runs"), loop).result(HANG_S) == "runs"
    assert not call.began.is_set()
    thread.close()
    assert loop.is_closed()


@pytest.mark.parametrize("is_exiting", [False, True])
def test_no_thread_starts_after_the_client_or_the_interpreter_has_ended(monkeypatch, is_exiting) -> None:
    thread = LoopThread(Client(N1))
    monkeypatch.setattr(loop_thread, "sys", SimpleNamespace(is_finalizing=lambda: is_exiting))
    monkeypatch.setattr(loop_thread, "_Runner", None)
    if not is_exiting:
        thread.close()
    with pytest.raises(RuntimeError, match="is closed"):
        thread.check_running()


def test_closing_ends_all_calls_and_iterators_first(thread: LoopThread, monkeypatch) -> None:
    monkeypatch.setattr(loop_thread, "CLOSE_S", HANG_S)
    call, finished = Call(), []

    async def export() -> AsyncIterator[int]:
        try:
            yield 1
        finally:
            finished.append("export")

    async def begin() -> tuple:
        await anext(items := export())
        return items, asyncio.create_task(call())

    _, task = _kept = thread.run(begin())
    call.began.wait()
    thread.close()
    assert (task.cancelled(), call.ended.is_set(), finished) == (True, True, ["export"])


def test_a_loop_that_cannot_be_created_fails_the_call(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse() -> None:
        raise RuntimeError("too many open files")

    monkeypatch.setattr(asyncio, "new_event_loop", refuse)
    with pytest.raises(RuntimeError, match="too many open files"):
        LoopThread(Client(N1)).check_running()


def test_under_gevent_the_loop_gets_a_real_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loop_thread, "threads_are_greenlets", lambda: True)
    monkeypatch.setattr(loop_thread, "end_real_thread", lambda: None)
    monkeypatch.setattr(
        loop_thread, "start_real_thread", lambda run: threading.Thread(target=run, name="real").start()
    )

    async def name() -> str:
        return threading.current_thread().name

    with closing(LoopThread(Client(N1))) as thread:
        assert thread.run(name()) == "real"
