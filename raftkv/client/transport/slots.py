"""Limits how many calls a client has in progress, and decides which waiting call is next.

A call takes one slot before its first attempt, and keeps it until it ends. While it waits, only its deadline
runs: it has no node, no attempt timeout and no idempotency key yet.

The earliest deadline goes first, which for equal timeouts is the order of arrival. Under sustained overload,
that rule alone would start every call just before its deadline, and none would finish. So calls that probably
have too little time left are passed over while others are waiting.

A very slow node may not even finish one call per slot within the timeout. The queue is then inside the node,
where every call waits too long. As in TCP's congestion control, a timeout therefore lowers the limit to a few
slots, and fast results raise it again. The full limit is restored as soon as no call is waiting.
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
CONGESTED_SLOTS: Final = 4

_deadline_of: Final = itemgetter(0)


class Slots:
    """A semaphore with deadlines, for one event loop. `problem` describes a call that gets no slot."""

    def __init__(self, count: int, problem: Problem) -> None:
        self._loop = asyncio.get_running_loop()
        self._count = count
        self._limit: float = count  # lower while the node is congested
        self._used = 0
        self.problem = problem
        # Sorted by deadline. The result of a future says whether its call has got a slot.
        self._waiters: deque[tuple[float, asyncio.Future[bool]]] = deque()
        self._timer: asyncio.Handle | None = None  # fires no later than the first deadline
        self._duration_s = 0.0
        self._result_s = 0.0  # how long the latest result took
        self._congested_at = -math.inf
        self._fastest_s = math.inf  # the shortest time to a result since then

    async def acquire(self, deadline: float) -> float:
        """Returns the current time, to be passed to `release`. Raises Unavailable at the deadline."""
        if self._used < self._limit:
            self._used += 1
            return self._loop.time()
        waiter = self._enqueue(deadline)
        try:
            if await waiter:
                return self._loop.time()
        except asyncio.CancelledError:
            if not waiter.cancelled() and waiter.result():  # It got its slot in the same loop iteration.
                self._used -= 1
                self._admit(self._loop.time())
            raise
        raise Unavailable(self.problem)

    def release(self, acquired_at: float, timeout_s: float = math.inf, *, has_result: bool = True) -> None:
        """`timeout_s` is the call's whole timeout, including its time in the queue."""
        now = self._loop.time()
        self._duration_s += (now - acquired_at - self._duration_s) / DURATION_SAMPLES
        self._used -= 1
        if has_result:
            self._result_s = now - acquired_at
        if self._waiters:
            if acquired_at >= self._congested_at:
                self._adjust_limit(now, now - acquired_at, timeout_s, has_result=has_result)
            self._admit(now)

    def _adjust_limit(self, now: float, duration_s: float, timeout_s: float, *, has_result: bool) -> None:
        if has_result:
            self._fastest_s = min(self._fastest_s, duration_s)
            # A result is fast if it took at most a quarter of its timeout. A distant node may never manage
            # that, so a result within 1.5 times the node's best time counts too: it has hardly waited in a
            # queue there. Every two fast results add a slot.
            if duration_s <= max(timeout_s / 4, 1.5 * self._fastest_s):
                self._limit = min(self._limit + 0.5, self._count)
        # If results were fast, then this call was slow by itself or the node is down. Fewer slots won't help.
        elif duration_s > 0.9 * timeout_s and self._result_s > timeout_s / 2:
            self._limit = min(CONGESTED_SLOTS, self._count)
            self._congested_at, self._fastest_s, self._result_s = now, math.inf, 0.0

    def _enqueue(self, deadline: float) -> asyncio.Future[bool]:
        waiters, waiter = self._waiters, self._loop.create_future()
        if waiters and deadline < waiters[-1][0]:
            insort(waiters, (deadline, waiter), key=_deadline_of)
        else:
            waiters.append((deadline, waiter))
        if waiters[0][1] is waiter:
            self._set_timer()
        return waiter

    def _admit(self, now: float) -> None:
        while self._used < self._limit and self._waiters:
            if self._waiters[-1][0] <= now or self._loop.is_closed():
                break
            waiter = self._pop_next(now)
            # A caller may have a timeout of its own, such as `asyncio.wait_for`. If that has cancelled this
            # call, it is about to cancel the next one too, so the newest has the best chance.
            if waiter.cancelled() and self._waiters:
                _, waiter = self._waiters.pop()
            if not waiter.cancelled():
                waiter.set_result(True)
                self._used += 1
        if not self._waiters:
            self._limit = self._count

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
        self._admit(now)
        self._set_timer()
