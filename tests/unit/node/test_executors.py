"""Blocking jobs keep their order, and a store that hangs holds up neither the disk nor a shutdown."""

from __future__ import annotations

import threading
from functools import partial

import pytest

from raftkv.errors import Overloaded, StoreUnavailable
from raftkv.node import threads
from raftkv.node.threads import STORE_CALLS_MAX, Executors


async def test_jobs_end_in_order_despite_an_error_and_none_starts_after_a_stop() -> None:
    executors, results = Executors(), []
    for text in ("1", "no number", "3"):
        executors.run("journal", partial(int, text), results.append)
    executors.stop()
    executors.run("journal", lambda: 4, results.append)
    await executors.close()
    first, error, third = results
    assert (first, type(error), third) == (1, ValueError, 3)


async def test_a_hung_store_takes_a_bounded_number_of_threads_and_blocks_nothing_else(monkeypatch) -> None:
    monkeypatch.setattr(threads, "STOP_STORE_S", 0)
    executors, responds, before = Executors(), threading.Event(), set(threading.enumerate())
    try:
        executors.run("store-probe", responds.wait, lambda _: None)
        for _ in range(STORE_CALLS_MAX):
            with pytest.raises(StoreUnavailable):
                await executors.call_store(responds.wait, timeout_s=0)
        with pytest.raises(Overloaded):
            await executors.call_store(int)
        hung = [thread for thread in set(threading.enumerate()) - before if thread.name.startswith("raftkv")]
        assert all(thread.daemon for thread in hung)
        assert await executors.call("journal", int) == 0
        assert not await executors.leave_store()
    finally:
        responds.set()
    for thread in hung:
        thread.join()
    await executors.close()
    assert await executors.call_store(int) == 0
