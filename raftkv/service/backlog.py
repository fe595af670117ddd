"""Lets feeds that catch up from the same revision share their reading of the history.

The history indexes the keys of its full segments. But a reader's first and last segment are usually copies of
a part, which have no index. After a failover thousands of watches resume at once, and each would copy and
scan up to two thousand changes of other keys.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from raftkv.errors import Compacted
from raftkv.kv.history.history import Segment
from raftkv.kv.machine import Machine

INDEXED_CHANGES_MIN: Final = 64  # A shorter segment is simply scanned.
POSITIONS_MAX: Final = 16  # Each keeps two copied segments.


class Backlog:
    """The changes that feeds have recently asked for. It pins their memory, so call `clear` regularly."""

    def __init__(self) -> None:
        self._revision = 0  # the machine's, when the following were filled
        self._requested: set[int] = set()  # positions
        self._shared: dict[int, list[Segment]] = {}  # for those that were requested more than once

    def after(self, machine: Machine, position: int) -> Iterable[Segment]:
        """Returns the changes after `position`, oldest first. Raises Compacted."""
        history = machine.history
        if machine.revision != self._revision or len(self._requested) > POSITIONS_MAX:
            self.clear()
            self._revision = machine.revision
        if position in self._shared and history.has(position):
            return self._shared[position]
        segments = history.for_watchers(position)
        if segments is None:
            raise Compacted(position, oldest_revision=history.floor)
        # An index would not pay off for a single reader, nor for the overflow, which is not shared.
        if position not in self._requested or not history.has(position):
            self._requested.add(position)
            return segments
        shared = self._shared[position] = list(segments)
        for segment in shared[:1] + shared[-1:]:
            if not segment.sealed and len(segment.keys) >= INDEXED_CHANGES_MIN:
                segment.seal()  # It is our own copy, so it is final.
        return shared

    def clear(self) -> None:
        self._requested.clear()
        self._shared.clear()
