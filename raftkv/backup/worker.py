"""Runs a shipper's jobs on its thread, one at a time, and notices when the store stops responding. Sans-IO.

A call to a store may hang for ever, and a thread can't be cancelled. So a job has no timeout: it is reported
as stalled, and the next one waits for it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from raftkv.backup.failures import LONG_AGO

T = TypeVar("T")

# Runs a job on another thread, and passes its result or its exception to the callback on this thread.
Run = Callable[[Callable[[], Any], Callable[[Any], None]], None]


class Worker:
    """`clock` is monotonic, in seconds. Only `note_progress` may be called from the job's thread."""

    def __init__(self, run: Run, clock: Callable[[], float], *, stall_timeout_s: float) -> None:
        self._run = run
        self._clock = clock
        self._stall_timeout_s = stall_timeout_s
        self._progress_at = LONG_AGO  # when a job last started or made progress
        self.is_busy = False
        self.steps = 0  # how often the latest job has made progress

    def start(
        self, job: Callable[[], T], on_done: Callable[[T], None], on_error: Callable[[BaseException], None]
    ) -> None:
        assert not self.is_busy
        self.is_busy, self.steps, self._progress_at = True, 0, self._clock()

        def ended(result: T | BaseException) -> None:
            self.is_busy = False
            if isinstance(result, BaseException):
                on_error(result)
            else:
                on_done(result)

        self._run(job, ended)

    def note_progress(self) -> None:
        self._progress_at = self._clock()
        self.steps += 1

    def describe_stall(self, url: str) -> str | None:
        """Returns the error for the status, if the running job has made no progress for too long."""
        silent_s = self._clock() - self._progress_at
        if self.is_busy and silent_s > self._stall_timeout_s:
            return f"{url} has not responded for {silent_s:.0f} s"
        return None
