"""Reads values from the mirror while the backup store does not respond.

`Copies` turns to the mirror after an error. But Ceph fails by hanging, so its error comes long after the
client's deadline, and by then the store has taken every thread of the pool. So the mirror has threads of its
own, and the event loop decides when to use them.

A mirror may lag, so its failure says nothing about a value. Only the store's errors are reported.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, TypeVar

from raftkv.backup.buckets.timeouts import slowest_transfer_s
from raftkv.tiered.objects import Copies
from raftkv.tiered.pool import Pool

T = TypeVar("T")

LATE_S: Final = 2.0  # This leaves more than half of a request's default timeout for the other copy.


@dataclass(frozen=True, slots=True)
class FallbackReader:
    """Like a `Pool`, for jobs that only read. It asks the store first, unless that is known to be
    unreachable. If that read is late, it asks the other copy too, and the first value to arrive counts."""

    store: Pool
    mirror: Pool
    has_mirror: Callable[[], bool]
    is_store_unreachable: Callable[[], bool]

    def submit(self, job: Callable[[Copies], T], *, size: int = 0) -> asyncio.Future[T]:
        if not self.has_mirror():
            return self.store.submit(job, size=size)
        return _Read(self, job, size).result


class _Read:
    """One job, with at most one attempt in each pool."""

    def __init__(self, reader: FallbackReader, job: Callable[[Copies], Any], size: int) -> None:
        loop = asyncio.get_running_loop()
        self.result: asyncio.Future[Any] = loop.create_future()
        self._store, self._job, self._size = reader.store, job, size
        self._attempts: dict[Pool, asyncio.Future[Any]] = {}
        first, second = reader.store, reader.mirror
        if reader.is_store_unreachable():
            first, second = second, first
        # On a slow link that both share, a second transfer would only delay the first.
        timer = loop.call_later(LATE_S + slowest_transfer_s(size), self._start, second)
        self.result.add_done_callback(partial(self._close, timer))
        self._start(first)

    def _start(self, pool: Pool) -> None:
        if pool not in self._attempts and not self.result.done():
            self._attempts[pool] = pool.submit(self._job, size=self._size)
            self._attempts[pool].add_done_callback(self._on_attempt_ended)

    def _on_attempt_ended(self, _: object) -> None:
        ended = [each for each in self._attempts.values() if each.done() and not each.cancelled()]
        succeeded = [each for each in ended if each.exception() is None]  # This also retrieves late errors.
        if self.result.done():
            return
        if succeeded:
            self.result.set_result(succeeded[0].result())
        elif self._store not in self._attempts:
            self._start(self._store)
        elif len(ended) == len(self._attempts) and (error := self._attempts[self._store].exception()):
            self.result.set_exception(error)

    def _close(self, timer: asyncio.TimerHandle, _: object) -> None:
        timer.cancel()
        for attempt in self._attempts.values():
            attempt.cancel()
