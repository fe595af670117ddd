"""Schedules expensive requests so that they do not starve cheap ones. PURE (no I/O).

**The problem.** One event loop serves everything. A 4 MiB transaction blocks it for 15 ms, a delete of 10,000
keys for 7 ms, and one client may request hundreds of 8 MiB lists at once. The responses would exhaust
memory, the leader would lose its followers, and other clients' small requests would wait.

So a *long* request, one that blocks the loop, first waits for a *time slice*: its turn to do so. The long
requests of one iteration of the loop are a *round*.

- Within one loop iteration, no long request starts after `ROUND_S`. The rest wait, with no response in
  memory.
- Callers are served round robin, however many requests each has. A long list response is built in parts. The
  caller's next list starts once the current one is sent, or once its client stops reading. The unread
  response then counts toward the caller's memory.
- If several callers are connected, long requests get half of the time: after running for `ROUND_S` or more,
  they pause for equally long. There is no pause if only one caller is connected.
- A write of many keys blocks every node's loop when it is applied, which is after its time slice. The next
  long request waits until the write has been applied, by an estimate of its duration (`keep`).
- While other callers send short requests, a caller is throttled after each long request for three times its
  duration. So a caller that sends long requests back to back gets a quarter of the time. A caller is not
  throttled while it is the only active one, and no pause lasts longer than `PAUSE_S_MAX`.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from heapq import nlargest
from operator import itemgetter
from typing import Final

from raftkv.system.futures import wake

ROUND_S: Final = 0.005
LONG_S: Final = 0.002  # shorter requests cause no throttling
THROTTLE_FACTOR: Final = 3
PAUSE_S_MAX: Final = 1.0  # well below a request's default timeout
THROTTLED_MAX: Final = 256  # at this many throttled callers, expired entries are dropped
ACCOUNTED_MAX: Final = 4_096  # at this many callers in `spent_s`, the cheaper half is forgotten
OTHERS_S: Final = 0.1  # how long other callers count as active after a short request


class Scheduler:
    """Grants time slices to long requests.

    `soon` schedules a callback for the next loop iteration, and `later` after a delay in seconds. `shared`
    returns whether several callers are connected. `last_caller` returns the last caller to send a short
    request since it was last called, or None if there was none.
    """

    def __init__(
        self,
        shared: Callable[[], bool],
        last_caller: Callable[[], str | None],
        *,
        clock: Callable[[], float],
        soon: Callable[[Callable[[], None]], object],
        later: Callable[[float, Callable[[], None]], object],
    ) -> None:
        self.spent_s: dict[str, float] = {}  # the sum of `spent` for each caller, for `raftkv usage`
        self._shared = shared
        self._last_caller = last_caller
        self._clock = clock
        self._soon = soon
        self._later = later
        self._round_began: float | None = None  # None between rounds
        self._round_caller = ""  # the caller of the round's first request
        self._busy_s = 0.0  # time spent on long requests since the last pause
        self._waiting: dict[str, deque[asyncio.Future[None]]] = {}  # keyed by caller; the next one is first
        self._grant_is_scheduled = False  # `_grant_slice` will be called
        self._blocked_until = 0.0  # until then, a write blocks every node's loop
        self._throttled_until: dict[str, float] = {}  # when each caller's throttling ends
        self._contended_until = 0.0  # Until this time, other callers count as active, so throttling applies.

    async def take(self, caller: str, *, continuation: bool = False) -> None:
        """Waits until the caller may block the loop. Call this right before doing so. `continuation`
        continues a response that has begun, ahead of the caller's other requests."""
        while delay_s := self._throttle_s(caller):
            resumed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._later(delay_s, partial(wake, resumed))
            await resumed
        # The caller has waited out its throttling, or no other caller was active.
        self._throttled_until.pop(caller, None)
        if caller in self._waiting or self._is_full():
            await self._wait(caller, continuation)
        if self._round_began is None:
            self._round_began = self._clock()
            self._round_caller = caller
            self._soon(self._end_round)

    def keep(self, seconds: float) -> None:
        """Call this after `take`, for a write that will block every node's loop for `seconds`. The next long
        request waits twice as long, because a hundred such writes in a row would trigger an election."""
        self._blocked_until = max(self._blocked_until, self._clock()) + 2 * seconds

    def spent(self, caller: str, seconds: float) -> None:
        """Charges the caller for blocking the loop for `seconds`."""
        if seconds < LONG_S:
            return
        if len(self.spent_s) >= ACCOUNTED_MAX:
            self.spent_s = dict(nlargest(ACCOUNTED_MAX // 2, self.spent_s.items(), key=itemgetter(1)))
        self.spent_s[caller] = self.spent_s.get(caller, 0.0) + seconds
        now = self._clock()
        if len(self._throttled_until) >= THROTTLED_MAX:
            self._throttled_until = {
                name: until for name, until in self._throttled_until.items() if until > now
            }
        owed_s = max(0.0, self._throttled_until.get(caller, now) - now) + THROTTLE_FACTOR * seconds
        self._throttled_until[caller] = now + min(owed_s, PAUSE_S_MAX)

    def _throttle_s(self, caller: str) -> float:
        """Returns how much longer the caller is throttled, or 0 if no other caller is active."""
        if caller not in self._throttled_until:
            return 0.0
        now, last_caller = self._clock(), self._last_caller()
        if last_caller is not None and last_caller != caller:
            self._contended_until = now + OTHERS_S
        remaining_s = self._throttled_until[caller] - now
        return remaining_s if remaining_s > 0 and now < self._contended_until else 0.0

    def _is_full(self) -> bool:
        """Whether no further long request may start now."""
        now = self._clock()
        round_is_over = self._round_began is not None and now - self._round_began >= ROUND_S
        return round_is_over or now < self._blocked_until

    async def _wait(self, caller: str, continuation: bool) -> None:
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        waiters = self._waiting.setdefault(caller, deque())
        if continuation:
            waiters.appendleft(waiter)
        else:
            waiters.append(waiter)
        if self._round_began is None and not self._grant_is_scheduled:
            self._grant_is_scheduled = True
            self._later(self._blocked_until - self._clock(), self._grant_slice)
        try:
            await waiter
        except asyncio.CancelledError:
            if not waiter.cancelled():  # Pass the time slice to the next request.
                self._grant_slice()
            raise

    def _end_round(self) -> None:
        """Runs in the iteration after a round. Charges the round's first caller, and schedules the next time
        slice."""
        assert self._round_began is not None
        elapsed_s = self._clock() - self._round_began
        self._round_began = None
        self._busy_s += elapsed_s
        self.spent(self._round_caller, elapsed_s)
        if not self._waiting:
            self._busy_s = 0.0
        elif not self._grant_is_scheduled:
            self._grant_is_scheduled = True
            delay_s = self._blocked_until - self._clock()
            if self._busy_s >= ROUND_S and self._shared():
                delay_s = max(delay_s, min(self._busy_s, PAUSE_S_MAX))
                self._busy_s = 0.0
            if delay_s > 0:
                self._later(delay_s, self._grant_slice)
            else:
                self._soon(self._grant_slice)

    def _grant_slice(self) -> None:
        """Wakes one request of the next caller. Requests that were cancelled are skipped."""
        self._grant_is_scheduled = False
        while self._waiting:
            caller = next(iter(self._waiting))
            waiters = self._waiting.pop(caller)
            waiter = waiters.popleft()
            if waiters:
                self._waiting[caller] = waiters  # behind the others
            if not waiter.done():
                waiter.set_result(None)
                return
