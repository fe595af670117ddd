"""Lets callers wait until this node has applied a revision, or until its role changes."""

from __future__ import annotations

import asyncio
import heapq
import itertools
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from raftkv.system.clock import Deadline, seconds_until

_ABANDONED_MAX = 1_000  # waiters tolerated between sweeps, in addition to one per live waiter


class _Waiter(NamedTuple):
    revision: int
    number: int  # a tie-breaker, so that futures are never compared
    future: asyncio.Future[None]  # It is cancelled if the caller has given up.


class Waiting:
    """Waiters for a revision are woken in order, by `reached`. All others recheck after each `changed`."""

    def __init__(self) -> None:
        self._changed = asyncio.Event()
        self._revisions: list[_Waiter] = []  # a heap
        self._numbers = itertools.count()
        # Abandoned waiters behind a live one would pile up, so the heap is swept when it has this length.
        self._sweep_at = _ABANDONED_MAX

    def changed(self) -> None:
        """Call this when entries are applied, or the role, term or leader changes."""
        self._changed.set()

    def reached(self, revision: int) -> None:
        """Wakes the waiters for this revision and earlier ones."""
        revisions = self._revisions
        while revisions and (revisions[0].revision <= revision or revisions[0].future.done()):
            future = heapq.heappop(revisions).future
            if not future.done():
                future.set_result(None)

    async def for_revision(self, revision: int, *, deadline: Deadline) -> None:
        """Raises TimeoutError."""
        if len(self._revisions) >= self._sweep_at:
            self._revisions = [waiter for waiter in self._revisions if not waiter.future.done()]
            heapq.heapify(self._revisions)
            self._sweep_at = 2 * len(self._revisions) + _ABANDONED_MAX
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        heapq.heappush(self._revisions, _Waiter(revision, next(self._numbers), future))
        async with asyncio.timeout(seconds_until(deadline)):
            await future

    async def until(self, condition: Callable[[], bool], deadline: float) -> None:
        """Waits for `condition` until `deadline` on the loop's clock. Only `changed` causes a recheck."""
        with suppress(TimeoutError):
            async with asyncio.timeout_at(deadline):
                while not condition():
                    self._changed.clear()
                    await self._changed.wait()
