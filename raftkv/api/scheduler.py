"""Long requests take turns, so that nobody else is far behind. PURE.

**The problem.** One loop answers everything. A transaction of 4 MiB keeps it for 15 ms, a delete of 10,000
keys for 13 ms, and one client may ask for hundreds of lists of 8 MiB at once. Their answers would fill the
memory, the leader would lose its followers, and small requests of others would wait.

- In one turn of the loop, no long request begins after `ROUND_S`. The rest waits, without an answer in
  memory.
- Callers come one after another, however many requests each of them has. A long list is made in parts. The
  next list of the same caller begins once this one is sent, or once its client takes no more of it. Then it
  counts as memory that the caller uses.
- If several callers are connected, long requests get half of the time: after `ROUND_S` or more, the loop is
  free for as long. A caller that is alone on a node loses nothing.
- A write of many keys keeps the loops of all nodes, and later than its turn. So the next long request waits
  until that is over.
- While others ask for something short, a caller rests after each long request, three times as long as that
  took. So one that asks for one after another gets a quarter of the time.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

ROUND_S: Final = 0.005
LONG_S: Final = 0.002  # nobody rests after less
REST_TIMES: Final = 3
RESTING_MAX: Final = 256  # before those who have rested are forgotten
OTHERS_S: Final = 0.1  # so long after others' last short request, there may be more


class Turns:
    """`soon` calls back in the next turn of the loop, `later` after some seconds. `shared`: whether several
    callers are connected. `asked`: the last one who has asked for something short since this was called."""

    def __init__(
        self,
        shared: Callable[[], bool],
        asked: Callable[[], str | None],
        *,
        clock: Callable[[], float],
        soon: Callable[[Callable[[], None]], object],
        later: Callable[[float, Callable[[], None]], object],
    ) -> None:
        self._shared = shared
        self._asked = asked
        self._clock = clock
        self._soon = soon
        self._later = later
        self._began: float | None = None  # the first long request of this turn of the loop
        self._first = ""  # its caller
        self._took_s = 0.0  # by long requests, since others had the loop
        self._waiting: dict[str, deque[asyncio.Future[None]]] = {}  # by caller; the next one is first
        self._is_due = False  # `_next` will be called
        self._kept_until = 0.0  # by writes that all nodes carry out
        self._resting: dict[str, float] = {}  # callers, and until when
        self._others_until = 0.0

    async def take(self, caller: str, *, goes_on: bool = False) -> None:
        """Returns when the caller may keep the loop for a while. Call this right before that. `goes_on`: with
        an answer that has begun, before the caller's others."""
        while rest_s := self._rest_s(caller):
            rested: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._later(rest_s, partial(_end, rested))
            await rested
        if caller in self._waiting or self._is_full():
            await self._wait(caller, goes_on)
        if self._began is None:
            self._began = self._clock()
            self._first = caller
            self._soon(self._ended)

    def keep(self, seconds: float) -> None:
        """Call this after `take`, for a write that will keep every node's loop for so long. The next long
        request waits twice as long: after a hundred of these at once, another node would be elected."""
        self._kept_until = max(self._kept_until, self._clock()) + 2 * seconds

    def spent(self, caller: str, seconds: float) -> None:
        """A long request of the caller has kept the loop for so long."""
        if seconds < LONG_S:
            return
        now = self._clock()
        if len(self._resting) >= RESTING_MAX:
            self._resting = {each: until for each, until in self._resting.items() if until > now}
        self._resting[caller] = max(self._resting.get(caller, now), now) + REST_TIMES * seconds

    def _rest_s(self, caller: str) -> float:
        """For how long the caller has to rest, if others ask meanwhile."""
        if caller not in self._resting:
            return 0.0
        now, asked = self._clock(), self._asked()
        if asked is not None and asked != caller:
            self._others_until = now + OTHERS_S
        left_s = self._resting[caller] - now
        return left_s if left_s > 0 and now < self._others_until else 0.0

    def _is_full(self) -> bool:
        now = self._clock()
        return now < self._kept_until or (self._began is not None and now - self._began >= ROUND_S)

    async def _wait(self, caller: str, goes_on: bool) -> None:
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        turns = self._waiting.setdefault(caller, deque())
        if goes_on:
            turns.appendleft(turn)
        else:
            turns.append(turn)
        if self._began is None and not self._is_due:
            self._is_due = True
            self._later(self._kept_until - self._clock(), self._next)
        try:
            await turn
        except asyncio.CancelledError:
            if not turn.cancelled():  # it was this one's turn
                self._next()
            raise

    def _ended(self) -> None:
        assert self._began is not None
        took_s, self._began = self._clock() - self._began, None
        self._took_s += took_s
        self.spent(self._first, took_s)
        if not self._waiting:
            self._took_s = 0.0
        elif not self._is_due:
            self._is_due = True
            kept_s = self._kept_until - self._clock()
            if self._took_s >= ROUND_S and self._shared():
                kept_s = max(kept_s, self._took_s)
                self._took_s = 0.0
            if kept_s > 0:
                self._later(kept_s, self._next)
            else:
                self._soon(self._next)

    def _next(self) -> None:
        self._is_due = False
        while self._waiting:
            caller = next(iter(self._waiting))
            turns = self._waiting.pop(caller)
            turn = turns.popleft()
            if turns:
                self._waiting[caller] = turns  # behind the others
            if not turn.done():
                turn.set_result(None)
                return


def _end(wait: asyncio.Future[None]) -> None:
    if not wait.done():
        wait.set_result(None)
