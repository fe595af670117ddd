"""Schedules the reads of the scrub. No I/O.

A *piece* is an object with offloaded values, a snapshot or a part of the log, and is identified by a number.
A hash of that number gives it a fixed time in the scrub's interval. That spreads the reads evenly, and the
progress is a single timestamp, from which a new leader continues.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

BATCHES: Final = 100  # An interval is divided into about this many batches.
_GOLDEN: Final = 0x9E3779B97F4A7C15  # Multiples of 2**64 / phi are evenly spaced.


class DueBatch(NamedTuple):
    """Once `numbers` have been read, so has everything that was due by the Unix time `until_ms`."""

    numbers: list[int]
    until_ms: int
    has_more: bool


def next_batch(
    sizes: Mapping[int, int], until_ms: int, now_ms: int, interval_ms: int, bytes_max: int
) -> DueBatch:
    """Chooses about `bytes_max` of the pieces that are due after `until_ms`. An interval of 0 means never."""
    after_ms = min(max(until_ms, now_ms - interval_ms), now_ms)
    times = []
    if interval_ms and now_ms - after_ms >= interval_ms // BATCHES:
        times = sorted((_next_time_ms(number, after_ms, interval_ms), number) for number in sizes)
    numbers: list[int] = []
    for due_ms, number in times:
        if due_ms > now_ms:
            break
        # Progress is a single timestamp, so a batch must include all pieces that are due at the same time.
        if bytes_max <= 0 and due_ms > after_ms:
            return DueBatch(numbers, after_ms, has_more=True)
        numbers.append(number)
        after_ms, bytes_max = due_ms, bytes_max - sizes[number]
    # If nothing was read, `until_ms` does not advance: storing it would take a write, which may cost money.
    return DueBatch(numbers, now_ms if numbers else min(until_ms, now_ms), has_more=False)


def _next_time_ms(number: int, after_ms: int, interval_ms: int) -> int:
    """Returns the first time after `after_ms` at which the object is due."""
    fraction = number * _GOLDEN % 2**64  # in units of 2**-64 of the interval
    phase_ms = fraction * interval_ms >> 64
    earliest_ms = after_ms + 1
    return earliest_ms + (phase_ms - earliest_ms) % interval_ms
