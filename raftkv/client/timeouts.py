"""Divides the time until a request's deadline among its attempts. PURE: the caller passes the time.

A paused node accepts a connection but never responds, and looks like a slow one. A short timeout gets past
the paused node soon, and a long one lets the slow node finish. So the timeout starts short, and doubles after
each attempt that gets no response.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

ATTEMPT_SECONDS_MAX: Final = 20.0  # where the doubling stops


class Pace(Enum):
    """How soon a request turns from a silent node to another one."""

    RELAXED = auto()  # The silence may be legitimate, or the request can't be repeated.
    PROMPT = auto()  # A healthy node responds at once, so silence counts against the node.
    URGENT = auto()  # A late response is worthless, as for the renewal of a lease.


@dataclass(slots=True, kw_only=True)
class Timeouts:
    """The timeouts of one request's attempts. None of them reaches beyond the deadline."""

    deadline: float
    pace: Pace
    attempt_s: float  # the timeout of the next attempt, if that much time is left
    needed_s: float = 0.0  # an attempt with less time than this is unlikely to get its response

    def next_s(self, now: float) -> float:
        """Returns the timeout of an attempt that begins now. An urgent request saves half of its time for
        further attempts, as long as the rest is worth dividing."""
        remaining_s = self.deadline - now
        if self.pace is Pace.URGENT and remaining_s > self.needed_s:
            return min(self.attempt_s, remaining_s / 2)
        return min(self.attempt_s, remaining_s)

    def double(self) -> None:
        """Allows the next attempt more time. A timeout that began above the limit, as for a large body,
        stays as it is."""
        if self.attempt_s < ATTEMPT_SECONDS_MAX:
            self.attempt_s = min(2 * self.attempt_s, ATTEMPT_SECONDS_MAX)

    def is_nearly_over(self, now: float) -> bool:
        """Whether the deadline would probably cut off an attempt that begins now."""
        return self.deadline - now < self.needed_s
