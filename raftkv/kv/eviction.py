"""Decides how far the history's floor must rise for the history to fit its window.

The floor is replicated, and enters the state hash. So the result may depend only on the changes, and not on
where their segments end, which differs between nodes.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from raftkv.kv.bounds import Window
from raftkv.kv.segment import OVERHEAD_BYTES, Segment

_SLACK: Final = 64  # A full window drops a 64th more than it must, so that most entries drop nothing.


def last_evicted(
    segments: Sequence[Segment], window: Window, count: int, size: int, log_time_ms: int
) -> int | None:
    """Returns the revision up to which changes must be dropped, or None if all fit the window.

    `segments` are oldest first. Together they have `count` changes of `size` bytes.
    """
    first = segments[0]
    if not first.times:  # The history is empty.
        return None
    excess_changes = count - window.changes
    excess_bytes = size - window.bytes
    oldest_ms = log_time_ms - window.age_ms
    is_too_old = first.times[0] < oldest_ms
    if not is_too_old and excess_changes <= 0 and excess_bytes <= 0:
        return None
    # Only a limit that is exceeded gets the slack.
    keep_since_ms = oldest_ms + window.age_ms // _SLACK if is_too_old else 0
    if excess_changes > 0:
        excess_changes += window.changes // _SLACK
    if excess_bytes > 0:
        excess_bytes += window.bytes // _SLACK
    return _floor_that_drops(segments, excess_changes, excess_bytes, keep_since_ms)


def _floor_that_drops(segments: Sequence[Segment], changes: int, size: int, since_ms: int) -> int | None:
    """Returns the lowest floor that drops at least `changes` changes, `size` bytes, and every change before
    the log time `since_ms`. Returns None if nothing has to go."""
    floor = None
    for segment in segments:
        count = len(segment.keys)
        if segment.sealed and (changes >= count or size >= segment.bytes or segment.times[-1] < since_ms):
            floor = segment.revisions[-1]  # The whole segment goes, so its totals are enough.
            changes -= count
            size -= segment.bytes
            continue
        for revision, time_ms, key, old, new in zip(
            segment.revisions, segment.times, segment.keys, segment.olds, segment.news, strict=True
        ):
            if changes <= 0 and size <= 0 and time_ms >= since_ms:
                return floor
            floor = revision
            changes -= 1
            size -= len(key) + len(old or b"") + len(new) + OVERHEAD_BYTES
    return floor
