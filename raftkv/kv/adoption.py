"""Chooses the revision at which a restored state continues.

A restore creates a new cluster, which *adopts* a state that may be older than what clients have seen. Its
revisions therefore jump to a number that grows with the clock, faster than a cluster writes. No revision or
fencing token is reused, and a revision in the gap is recognized as rolled back.

The target of the jump is a *point*, which stands for a thousand revisions.
"""

from __future__ import annotations

from typing import Final, NamedTuple

REVISIONS_PER_POINT: Final = 1_000
LONG_REVISION: Final = 10**14  # Lua's cjson, and so APISIX, rounds numbers from here on
_SKIPPED_POINTS: Final = 1 << 26  # as many revisions as a month at 25,000 writes per second


class Scale(NamedTuple):
    """Converts Unix times to points: there is one for every `point_ms` since `epoch_ms`."""

    epoch_ms: int
    point_ms: int

    def point_at(self, unix_ms: int) -> int:
        return (unix_ms - self.epoch_ms) // self.point_ms


# Its revisions have 16 digits, which some clients round.
LONG_SCALE: Final = Scale(epoch_ms=0, point_ms=1)
# It begins with 2026, allows for 100,000 revisions per second, and reaches `LONG_REVISION` in 2057.
SHORT_SCALE: Final = Scale(epoch_ms=1_767_225_600_000, point_ms=10)


def choose_point(scale: Scale, *, revision: int, state_ms: int, clock_ms: int) -> int:
    """`state_ms` is the latest Unix time that the state at `revision` knows, and `clock_ms` this host's."""
    state_point = max(scale.point_at(state_ms), revision // REVISIONS_PER_POINT + 1)
    clock_point = scale.point_at(clock_ms)
    if clock_point >= state_point:
        return clock_point
    # This host's clock is behind the state, so it can't tell how far the old cluster got. Skip a wide margin,
    # and use the clock only to make several restores differ.
    return state_point + _SKIPPED_POINTS + clock_point % _SKIPPED_POINTS
