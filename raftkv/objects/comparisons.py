"""Keeps this process's state until another one's checkpoint has arrived, and compares the two. No I/O."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from raftkv.objects.checkpoint_format import Capture
from raftkv.objects.checkpoints import Checkpoints
from raftkv.objects.log_parser import Chunk, Dispute, join_chunks

COMPARISONS_MAX: Final = 4  # that wait for their checkpoints, which never come if the writer has died


@dataclass(slots=True)
class _Comparison:
    own: Capture | Exception  # the error, if this process's state could not be captured
    chunks: dict[int, Chunk] = field(default_factory=dict)  # those that have arrived, by number


class Comparisons:
    def __init__(self, checkpoints: Checkpoints) -> None:
        self._checkpoints = checkpoints
        self._by_segment: dict[int, _Comparison] = {}

    def begin(self, segment: int, own: Capture | Exception) -> None:
        """`own` is this process's state before that segment."""
        self._by_segment[segment] = _Comparison(own)
        if len(self._by_segment) > COMPARISONS_MAX:
            self.cancel(min(self._by_segment))

    def add(self, chunk: Chunk) -> Dispute | None:
        """Returns a dispute if the chunk completes a checkpoint that differs from this process's state."""
        comparison = self._by_segment.get(chunk.segment)
        if comparison is None:
            return None
        comparison.chunks[chunk.number] = chunk
        if len(comparison.chunks) != chunk.count:
            return None
        del self._by_segment[chunk.segment]
        reason = self._checkpoints.difference(comparison.own, join_chunks(comparison.chunks.values()))
        return None if reason is None else Dispute(chunk.segment, reason)

    def cancel(self, segment: int) -> None:
        self._by_segment.pop(segment, None)

    def cancel_all(self) -> None:
        self._by_segment.clear()
