"""Tests for callers that wait for a revision and then give up."""

from __future__ import annotations

import asyncio
import gc

import pytest

from raftkv.node.raft_node import Waiting
from raftkv.system.clock import deadline_in


@pytest.mark.slow
async def test_abandoned_waits_do_not_leak_memory() -> None:
    """Any reader can repeatedly wait for a revision that never arrives."""
    waiting = Waiting()
    waiter = asyncio.create_task(waiting.for_revision(1, deadline=deadline_in(60)))
    await asyncio.sleep(0)
    for _ in range(5_000):
        with pytest.raises(TimeoutError):
            await waiting.for_revision(10**18, deadline=deadline_in(0))
    gc.collect()
    futures = [each for each in gc.get_objects() if type(each) is asyncio.Future]
    assert 0 < sum(future.get_loop() is waiter.get_loop() for future in futures) < 2_000
    waiting.reached(1)
    await waiter
