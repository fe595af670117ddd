"""Counts the failures of a recurring upload, computes its backoff, and recognizes a full store."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from raftkv.errors import RaftkvError, StoreUnavailable

# A deposed leader's last writes explain a few conflicts in a row. More than this are a failure.
CONFLICTS_MAX: Final = 3
LONG_AGO: Final = float("-inf")  # the time of what has never happened, after which every pause is over
_DOUBLINGS_MAX: Final = 10  # enough to reach the maximum delay; a long outage would overflow a float


class Failures:
    """The failures of one job that writes to the store at `url`. Each one in a row doubles the delay.

    `backoff_s` is the initial and the maximum delay. `report` gets the delay and the error, but only when
    the kind of error changes, so that a long outage does not flood the log.
    """

    def __init__(
        self, url: str, backoff_s: tuple[float, float], report: Callable[[float, RaftkvError], None]
    ) -> None:
        self.total = 0
        self.in_row = 0  # since the last success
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


def is_full(error: BaseException | None) -> bool:
    return isinstance(error, StoreUnavailable) and error.reason == "full"


@contextmanager
def unless_full() -> Iterator[None]:
    """Skips the rest of the block if the store has no room for it."""
    try:
        yield
    except StoreUnavailable as error:
        if not is_full(error):
            raise


def _kind(error: RaftkvError) -> tuple[type, str]:
    return type(error), error.reason if isinstance(error, StoreUnavailable) else ""
