"""Reads values from the mirror while the backup store does not respond.

`Copies` turns to the mirror after an error. But Ceph fails by hanging, so its error comes long after the
client's deadline. So the mirror has threads of its own, and gets each read that stalls (`read_pool.py`). A
read that is merely slow stays where it is, because on a shared link a second transfer would only delay it.
But progress does not prove that a read will end in time, so the mirror also gets one that is *overdue*.

A mirror may lag, so its failure says nothing about a value. Only the store's errors are reported.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeVar

from raftkv.backup.buckets.timeouts import slowest_transfer_s
from raftkv.backup.tiered.objects import Copies, Part
from raftkv.backup.tiered.read_pool import LATE_S, Attempt, ReadPool

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class FallbackReader:
    """Like a `Pool`, for jobs that only read. It asks the store first, unless that is known to be
    unreachable, or to block this part. If that read stalls, it asks the other copy too, and the first value
    to arrive counts."""

    store: ReadPool
    mirror: ReadPool
    has_mirror: Callable[[], bool]
    is_store_unreachable: Callable[[], bool]

    def submit(
        self, job: Callable[[Copies], T], part: Part | None = None, *, size: int = 0
    ) -> asyncio.Future[T]:
        """`part` is where the job begins to read. It is overdue `LATE_S` after the slowest link would have
        delivered `size` bytes. A job that must end within a request's timeout therefore gives no size."""
        if not self.has_mirror():
            return self.store.read(job, Attempt(part), size)
        return _Read(self, job, part, size).result


class _Read:
    """One job, which runs at most once in each pool."""

    def __init__(
        self, reader: FallbackReader, job: Callable[[Copies], Any], part: Part | None, size: int
    ) -> None:
        loop = asyncio.get_running_loop()
        self.result: asyncio.Future[Any] = loop.create_future()
        self._store, self._mirror = reader.store, reader.mirror
        self._job, self._part, self._size = job, part, size
        self._attempts: dict[ReadPool, Attempt] = {}
        self._outcomes: dict[ReadPool, asyncio.Future[Any]] = {}
        first = self._mirror if reader.is_store_unreachable() or self._store.stalled[part] else self._store
        self._is_overdue = False
        timers = (
            loop.call_later(LATE_S, self._check_queued, first),
            loop.call_later(LATE_S + slowest_transfer_s(size), self._on_overdue),
        )
        self.result.add_done_callback(partial(self._close, timers))
        self._ask(first)

    def _other(self, pool: ReadPool) -> ReadPool:
        return self._mirror if pool is self._store else self._store

    def _ask(self, pool: ReadPool) -> None:
        if pool not in self._attempts and not self.result.done():
            other = self._other(pool)
            attempt = self._attempts[pool] = Attempt(
                self._part, on_start=partial(self._leave_queue, other), on_stall=partial(self._ask, other)
            )
            self._outcomes[pool] = pool.read(self._job, attempt, self._size)
            self._outcomes[pool].add_done_callback(partial(self._on_attempt_ended, pool))

    def _check_queued(self, pool: ReadPool) -> None:
        """Waiting for a thread is no progress either. A read that has got one meanwhile is given its full
        time, unless others are stalled."""
        attempt = self._attempts.get(pool)
        if attempt is not None and (not attempt.has_started or (pool.stalled and not attempt.progress.steps)):
            self._ask(self._other(pool))

    def _on_overdue(self) -> None:
        self._is_overdue = True
        self._ask(self._store)
        self._ask(self._mirror)

    def _leave_queue(self, pool: ReadPool) -> None:
        """A read that waits in both pools runs only in the one that has a thread first, unless that one has
        stalled reads. It may well stall there too, and would then have waited twice."""
        if self._is_overdue or self._other(pool).stalled:
            return
        if pool in self._outcomes and not self._attempts[pool].has_started and self._outcomes[pool].cancel():
            del self._attempts[pool], self._outcomes[pool]

    def _on_attempt_ended(self, pool: ReadPool, outcome: asyncio.Future[Any]) -> None:
        if outcome.cancelled():
            return
        error = outcome.exception()  # This also retrieves a late error, which asyncio would log.
        if self.result.done():
            return
        if error is None:
            self.result.set_result(outcome.result())
            return
        if pool is self._mirror:  # After a failure of the store, `Copies` has tried the mirror.
            self._ask(self._store)
        have_failed = all(each.done() and each.exception() for each in self._outcomes.values())
        if have_failed and (store_error := self._outcomes[self._store].exception()):
            self.result.set_exception(store_error)

    def _close(self, timers: tuple[asyncio.TimerHandle, ...], _: object) -> None:
        for timer in timers:
            timer.cancel()
        for outcome in self._outcomes.values():
            outcome.cancel()
