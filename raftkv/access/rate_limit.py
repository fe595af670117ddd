"""Limits the operations per second of one token, on one node. PURE."""

from __future__ import annotations

import math

from raftkv.errors import RateLimited


class Bucket:
    """A token bucket for `rate` operations a second, with a burst of one second. Operations also count
    against the bucket `parent`."""

    __slots__ = ("_capacity", "_level", "_parent", "_rate", "_refilled_at")

    def __init__(self, rate: int, parent: Bucket | None = None) -> None:
        self._parent = parent
        self._rate = rate
        self._capacity = self._level = float(max(rate, 1))
        self._refilled_at = -math.inf

    def take(self, now: float) -> None:
        """Counts one operation at `now`, in seconds of a monotonic clock. Raises RateLimited."""
        if now > self._refilled_at:
            self._level = min(self._capacity, self._level + (now - self._refilled_at) * self._rate)
            self._refilled_at = now
        if self._level < 1.0:
            wait_s = (1.0 - self._level) / self._rate
            raise RateLimited(
                f"this token is limited to {self._rate} operations per second on each node; try again in "
                f"{wait_s:.3f} s",
                retry_after_s=max(1, math.ceil(wait_s)),
            )
        if self._parent is not None:
            self._parent.take(now)
        self._level -= 1.0
