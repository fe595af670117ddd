"""A pool in which blocked reads don't starve the others.

A store can block some objects and serve the rest, as Ceph does while some placement groups are inactive. A
read is *stalled* once it has made no progress for `LATE_S`. Nothing can interrupt its thread, so the pool
grows until that read ends. It is small otherwise, because more reads would only share the same link.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from raftkv.backup.buckets.progress import ReadProgress
from raftkv.backup.shipping.backup import Run
from raftkv.backup.tiered.objects import Copies, Part
from raftkv.backup.tiered.pool import Bind, Pool

LATE_S: Final = 2.0  # This leaves more than half of a request's default timeout for the other copy.
CHECKS: Final = 4  # per `LATE_S`. The first one that finds no progress starts a probe.
THREADS_MAX: Final = 64  # A read has about 1 MiB at most, and librados blocks once 100 MiB are in flight.
# The limit for a part with a stalled read, so that clients that retry one key can't take every thread. It is
# more than one download needs, because only that download's connections may be at fault.
PART_THREADS_MAX: Final = 4


@dataclass(slots=True)
class Attempt:
    """One read in one pool. Its callbacks run on the event loop."""

    part: Part | None
    on_start: Callable[[], None] = lambda: None
    on_stall: Callable[[], None] = lambda: None
    progress: ReadProgress = field(default_factory=ReadProgress)
    timer: asyncio.TimerHandle | None = None  # for the next check of its progress
    is_stalled: bool = False

    @property
    def has_started(self) -> bool:
        return self.timer is not None

    def abandon(self) -> None:
        self.progress.is_abandoned = True
        # Through these, a blocked thread would keep the value that the other copy has delivered.
        self.on_start = self.on_stall = lambda: None


class ReadPool(Pool):
    def __init__(self, name: str, threads: int, run: Run, bind: Bind) -> None:
        super().__init__(name, THREADS_MAX, run, bind)
        self._threads = threads
        self.stalled: Counter[Part | None] = Counter()  # the stalled reads of each part that has any
        self._attempts: dict[asyncio.Future[Any], Attempt] = {}  # those whose result is awaited
        self._running: dict[asyncio.Future[Any], Attempt] = {}  # those that have a thread
        # The jobs that wait until another read of their part ends.
        self._deferred: dict[Part | None, dict[asyncio.Future[Any], Callable[[], Any]]] = {}

    def read(self, job: Callable[[Copies], Any], attempt: Attempt, size: int) -> asyncio.Future[Any]:
        """Like `submit`, but monitors the job. If it times out or is cancelled, it stops when it can."""
        future = self._enqueue(job, size=size)
        self._attempts[future] = attempt
        self._start_jobs()
        return future

    def _has_free_thread(self) -> bool:
        """Each stalled read adds several threads. If it added only one, a queue with many blocked reads
        would take `LATE_S` for every few of them."""
        busy = THREADS_MAX - len(self._idle)
        return busy < min(self._threads * (1 + self.stalled.total()), THREADS_MAX)

    def _start(self, future: asyncio.Future[Any], job: Callable[[], Any]) -> None:
        attempt = self._attempts.get(future)
        if attempt is None:
            super()._start(future, job)
        elif self.stalled[attempt.part] and self._threads_for(attempt.part) >= PART_THREADS_MAX:
            self._deferred.setdefault(attempt.part, {})[future] = job
        else:
            self._running[future] = attempt
            self._check_later(attempt, steps=0, silent_checks=0)
            attempt.on_start()
            super()._start(future, partial(attempt.progress.run, job))

    def _threads_for(self, part: Part | None) -> int:
        return sum(attempt.part == part for attempt in self._running.values())

    def _check_later(self, attempt: Attempt, steps: int, silent_checks: int) -> None:
        loop = asyncio.get_running_loop()
        attempt.timer = loop.call_later(LATE_S / CHECKS, self._check, attempt, steps, silent_checks)

    def _check(self, attempt: Attempt, steps_before: int, silent_checks: int) -> None:
        if (steps := attempt.progress.steps) != steps_before:
            self._check_later(attempt, steps, silent_checks=0)
        elif silent_checks + 1 < CHECKS:
            attempt.progress.start_probe()
            self._check_later(attempt, steps, silent_checks + 1)
        else:
            attempt.is_stalled = True
            self.stalled[attempt.part] += 1
            attempt.on_stall()
            self._start_jobs()

    def _finished(self, thread: str, future: asyncio.Future[Any], result: Any) -> None:
        if (attempt := self._running.pop(future, None)) is not None:
            assert attempt.timer is not None
            attempt.timer.cancel()
            if attempt.is_stalled:
                self.stalled -= Counter([attempt.part])
            self._queue.update(self._deferred.pop(attempt.part, {}))
        super()._finished(thread, future, result)

    def _forget(self, timer: asyncio.TimerHandle, future: asyncio.Future[Any]) -> None:
        super()._forget(timer, future)
        if (attempt := self._attempts.pop(future, None)) is not None:
            attempt.abandon()
            self._deferred.get(attempt.part, {}).pop(future, None)
