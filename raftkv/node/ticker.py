"""The node's periodic timer. How late it fires shows how long the event loop was blocked."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from raftkv.metrics import Histogram


class Ticker:
    """Missed ticks are not made up for, because the engine reads the clock instead of counting them."""

    def __init__(self, interval_s: float, on_tick: Callable[[], None], late_seconds: Histogram) -> None:
        self._interval_s = interval_s
        self._on_tick = on_tick
        self._late_seconds = late_seconds
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """The first tick happens within this call."""
        self._tick(asyncio.get_running_loop(), time.monotonic())

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _tick(self, loop: asyncio.AbstractEventLoop, due: float) -> None:
        now = time.monotonic()
        self._late_seconds.add(max(0.0, now - due))
        # The next tick is scheduled first, so that `on_tick` can stop it, and an exception can't.
        self._timer = loop.call_later(self._interval_s, self._tick, loop, now + self._interval_s)
        self._on_tick()
