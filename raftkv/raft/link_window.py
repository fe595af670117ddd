"""How many bytes of bulk data may be on their way to or from one member. Pure.

Too few leave a long link idle. Too many only wait in buffers, and every heartbeat and read waits behind them.
So the window is what the link carries in two round trips plus `queue_s`. Each delivery measures that rate. On
an idle link a delivery takes one round trip, so the window at least doubles until the link is full.
"""

from __future__ import annotations

from collections.abc import Callable

# Data in flight takes memory at both ends, so only distance justifies more of it than a LAN needs.
LAN_BYTES_MAX = 4 << 20
DISTANT_BYTES_PER_S = 125_000_000  # 1 Gbit/s
DISTANT_BYTES_MAX = 32 << 20
ROUND_TRIP_S_MAX = 0.3  # No two regions are much further apart, so a longer one comes from a queue.
CLOCK_STEP_S = 0.001  # A delivery that seems to take less may have taken this long.


class LinkWindow:
    """`round_trip_s` returns the link's recent round-trip time, which includes the time in its queues."""

    __slots__ = (
        "_bytes_min", "_bytes_per_s", "_idle_round_trip_s", "_queue_s", "_round_trip_s", "bytes", "bytes_max",
    )  # fmt: skip

    def __init__(self, bytes_min: int, queue_s: float, round_trip_s: Callable[[], float]) -> None:
        self.bytes = bytes_min  # The limit on what is in transit.
        self.bytes_max = LAN_BYTES_MAX  # The limit on that and what waits for the receiver's disk, together.
        self._bytes_min = bytes_min
        self._queue_s = queue_s
        self._round_trip_s = round_trip_s
        self._idle_round_trip_s = 0.0
        self._bytes_per_s = 0.0  # Of the latest delivery.

    def carried_bytes(self, seconds: float) -> int:
        """Estimates how much the link carries in this time."""
        return int(self._bytes_per_s * seconds)

    def delivered(self, size_bytes: int, seconds: float) -> None:
        """A message has arrived after `seconds`. `size_bytes` includes what was in transit ahead of it."""
        # A longer round trip is believed only if a smaller window would not shorten it: the window is at its
        # minimum, or far below a single message. Otherwise its own queue would justify ever larger windows.
        is_smallest = self.bytes <= max(self._bytes_min, size_bytes // 2)
        believed_s = ROUND_TRIP_S_MAX if is_smallest else self._idle_round_trip_s
        round_trip_s = self._idle_round_trip_s = min(self._round_trip_s(), believed_s)
        target_s = 2 * round_trip_s + self._queue_s
        self.bytes_max = min(LAN_BYTES_MAX + int(round_trip_s * DISTANT_BYTES_PER_S), DISTANT_BYTES_MAX)
        self._bytes_per_s = size_bytes / max(seconds, CLOCK_STEP_S)
        # A prompt delivery of few bytes does not show that the link could not have carried more.
        floor_bytes = self.bytes if seconds <= target_s else self._bytes_min
        self.bytes = min(max(self.carried_bytes(target_s), floor_bytes), self.bytes_max)

    def abandoned(self, size_bytes: int, seconds: float) -> None:
        """A message was given up after `seconds`. It may not have arrived, so the window can only shrink."""
        before = self.bytes
        self.delivered(size_bytes, seconds)
        self.bytes = min(self.bytes, before)
