"""Limits how many calls a client has in progress, and decides which waiting call is next.

A call takes one slot before its first attempt, and keeps it until it ends. While it waits, only its deadline
runs: it has no node, no attempt timeout and no idempotency key yet.

The earliest deadline goes first, which for equal timeouts is the order of arrival. Under sustained overload,
that rule alone would start every call just before its deadline, and none would finish. So calls that probably
have too little time left are passed over while others are waiting.
"""

from __future__ import annotations

import asyncio
import math
from bisect import bisect_left, insort
from collections import deque
from operator import itemgetter
from typing import Final

from raftkv.client.responses import Problem, Unavailable

DURATION_MARGIN: Final = 3  # A call needs this many times the average duration, because durations vary.
DURATION_SAMPLES: Final = 16  # The moving average covers about this many calls.
# Failing a call takes CPU time. If thousands failed in one loop iteration, they would delay lease renewals.
EXPIRIES_PER_ITERATION: Final = 64

_deadline_of: Final = itemgetter(0)


class Slots:
    """A semaphore with deadlines, for one event loop. `problem` describes a call that gets no slot."""

    def __init__(self, count: int, problem: Problem) -> None:
        self._loop = asyncio.get_running_loop()
        self._free = count
        self._problem = problem
        # Sorted by deadline. The result of a future says whether its call has got a slot.
        self._waiters: deque[tuple[float, asyncio.Future[bool]]] = deque()
        self._timer: asyncio.Handle | None = None  # fires no later than the first deadline
        self._duration_s = 0.0

    async def acquire(self, deadline: float) -> float:
        """Returns the current time, to be passed to `release`. Raises Unavailable at the deadline."""
        if self._free:
            self._free -= 1
            return self._loop.time()
        waiter = self._enqueue(deadline)
        try:
            if await waiter:
                return self._loop.time()
        except asyncio.CancelledError:
            if not waiter.cancelled() and waiter.result():  # It got its slot in the same loop iteration.
                self._hand_over(self._loop.time())
            raise
        raise Unavailable(self._problem)

    def release(self, acquired_at: float) -> None:
        now = self._loop.time()
        self._duration_s += (now - acquired_at - self._duration_s) / DURATION_SAMPLES
        self._hand_over(now)

    def _enqueue(self, deadline: float) -> asyncio.Future[bool]:
        waiters, waiter = self._waiters, self._loop.create_future()
        if waiters and deadline < waiters[-1][0]:
            insort(waiters, (deadline, waiter), key=_deadline_of)
        else:
            waiters.append((deadline, waiter))
        if waiters[0][1] is waiter:
            self._set_timer()
        return waiter

    def _hand_over(self, now: float) -> None:
        while self._waiters and self._waiters[-1][0] > now and not self._loop.is_closed():
            waiter = self._pop_next(now)
            # A caller may have a timeout of its own, such as `asyncio.wait_for`. If that has cancelled this
            # call, it is about to cancel the next one too, so the newest has the best chance.
            if waiter.cancelled() and self._waiters:
                _, waiter = self._waiters.pop()
            if not waiter.cancelled():
                waiter.set_result(True)
                return
        self._free += 1

    def _pop_next(self, now: float) -> asyncio.Future[bool]:
        """Removes the first call that has enough time left, or else the one with the most."""
        waiters, needed_until = self._waiters, now + DURATION_MARGIN * self._duration_s
        if waiters[0][0] > needed_until:
            return waiters.popleft()[1]
        index = min(bisect_left(waiters, needed_until, key=_deadline_of), len(waiters) - 1)
        _, waiter = waiters[index]
        del waiters[index]
        return waiter

    def _set_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._waiters and (deadline := self._waiters[0][0]) < math.inf:
            self._timer = self._loop.call_at(deadline, self._expire, deadline)

    def _expire(self, due_at: float) -> None:
        now = max(due_at, self._loop.time())  # A timer may fire early by the resolution of the clock.
        for _ in range(EXPIRIES_PER_ITERATION):
            if not self._waiters or self._waiters[0][0] > now:
                break
            _, waiter = self._waiters.popleft()
            if not waiter.cancelled():
                waiter.set_result(False)
        self._set_timer()
