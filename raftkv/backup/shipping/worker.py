"""Runs a shipper's jobs on its thread, one at a time, and counts their failures. Sans-IO.

A call to a store may hang for ever, and a thread can't be cancelled. So a job has no timeout: it is reported
as stalled, and the next one waits for it.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final, TypeVar

from raftkv.backup.buckets.timeouts import ListingWatch, slowest_transfer_s
from raftkv.errors import RaftkvError, StoreUnavailable

T = TypeVar("T")

# Runs a job on another thread, and passes its result or its exception to the callback on this thread.
Run = Callable[[Callable[[], Any], Callable[[Any], None]], None]

# A deposed leader's last writes explain a few conflicts in a row. More than this are a failure.
CONFLICTS_MAX: Final = 3
LONG_AGO: Final = float("-inf")  # the time of what has never happened, after which every pause is over
_DOUBLINGS_MAX: Final = 10  # enough to reach the maximum delay; a long outage would overflow a float


class Worker:
    """`clock` is monotonic, in seconds. Only `note_progress` may be called from the job's thread."""

    def __init__(self, run: Run, clock: Callable[[], float], *, stall_timeout_s: float) -> None:
        self._run = run
        self._clock = clock
        self._stall_timeout_s = stall_timeout_s
        self._progress_at = LONG_AGO  # when a job last started or made progress
        self._transfer_s = 0.0
        self._listings = ListingWatch(self._reset_stall_timer)
        self.is_busy = False
        self.steps = 0  # how often the latest job has made progress

    def start(
        self,
        job: Callable[[], T],
        on_done: Callable[[T], None],
        on_error: Callable[[BaseException], None],
        size: int = 0,
    ) -> None:
        """Starts a job. If it sends `size` bytes without reporting progress, the time until it counts as
        stalled is extended by what that transfer takes on a slow link.
        """
        assert not self.is_busy
        self.is_busy, self.steps, self._progress_at = True, 0, self._clock()
        self._transfer_s = slowest_transfer_s(size)

        def ended(result: T | BaseException) -> None:
            self.is_busy = False
            if isinstance(result, BaseException):
                on_error(result)
            else:
                on_done(result)

        self._run(partial(self._listings.run, job), ended)

    def note_progress(self) -> None:
        self._reset_stall_timer()
        self.steps += 1

    def _reset_stall_timer(self) -> None:
        self._progress_at = self._clock()

    def describe_stall(self, url: str) -> str | None:
        """Returns the error for the status, if the running job has made no progress for too long."""
        silent_s = self._clock() - self._progress_at
        if self.is_busy and silent_s > self._stall_timeout_s + self._transfer_s:
            if self._listings.is_listing:
                return (
                    f"backups have waited {silent_s:.0f} s for a listing of {url}, which scans the whole "
                    "pool. They resume when it finishes. A pool dedicated to raftkv is listed faster"
                )
            return f"{url} has not responded for {silent_s:.0f} s"
        return None


class Failures:
    """The failures of one job that writes to the store at `url`. Each one in a row doubles the delay.

    `backoff_s` is the initial and the maximum delay. `report` gets the delay and the error, but only when
    the kind of error changes, so that a long outage does not flood the log.
    """

    def __init__(
        self, url: str, backoff_s: tuple[float, float], report: Callable[[float, RaftkvError], None]
    ) -> None:
        self.total = 0
        self.in_row = 0  # The number of failures since the last success.
        self.error: RaftkvError | None = None  # the last of those
        self._report = report
        self._url = url
        self._backoff_s = backoff_s

    def add(self, error: BaseException) -> float:
        """Records a failure, and returns the seconds to wait before the next attempt."""
        if not isinstance(error, RaftkvError):
            error = StoreUnavailable(f"{self._url}: {type(error).__name__}: {error}", reason="error")
        first_s, longest_s = self._backoff_s
        delay_s: float = min(first_s * 2 ** min(self.in_row, _DOUBLINGS_MAX), longest_s)
        if self.error is None or _kind(self.error) != _kind(error):
            self._report(delay_s, error)
        self.total += 1
        self.in_row += 1
        self.error = error
        return delay_s

    def clear(self) -> None:
        self.in_row, self.error = 0, None

    def describe(self) -> str:
        """Returns the error for the status, which is empty after a success."""
        return "" if self.error is None else str(self.error)


def _kind(error: RaftkvError) -> tuple[type, str]:
    return type(error), error.reason if isinstance(error, StoreUnavailable) else ""
