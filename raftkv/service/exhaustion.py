"""Decides when memory is so low that even updates must wait. PURE.

Low memory stops only the writes that add data (`capacity.py`). Updates take memory too: a running snapshot
keeps the records that they replace, and so does the revision history. Memory is *exhausted* when they have
used half of what was left. Until the snapshot has ended or the history is trimmed, only deletes are accepted.

If neither helps, the memory may be free inside the process, where updates can reuse it. So the threshold is
then halved, down to an eighth of the minimum, and updates continue for as long as they need no more.
"""

from __future__ import annotations

from typing import Final

from raftkv.raft.messages import ExhaustedBy

# A higher minimum stops growth earlier. It does not cost updates, history or backlog while memory is ample.
MINIMUM_BYTES_MAX: Final = 64 << 20
TRIM_DELAY_S: Final = 2.0  # The allocator returns the memory of a burst or a snapshot well within this time.
PATIENCE_S: Final = 5.0  # how long a threshold holds while no snapshot is running
FIRST_DIVISOR: Final = 2  # The threshold is the minimum divided by this at first,
LAST_DIVISOR: Final = 8  # and by this at most.


class Exhaustion:
    """`minimum_bytes` is `--memory-available-bytes-min`. With 0, memory is never exhausted."""

    def __init__(self, minimum_bytes: int) -> None:
        self.cause: ExhaustedBy = ""
        self._minimum_bytes = min(minimum_bytes, MINIMUM_BYTES_MAX)
        self._threshold_bytes: int | None = None  # None before the first reading
        self._lowers_at = 0.0

    def update(self, now: float, available_bytes: int | None, *, is_taking_snapshot: bool) -> None:
        """`available_bytes` is what the node can still use before the kernel kills it, if that is known."""
        if available_bytes is None:
            self.cause = ""
            return
        minimum, threshold = self._minimum_bytes, self._threshold_bytes
        if threshold is None or available_bytes >= minimum:  # A node may start with less than the minimum.
            threshold = min(minimum, available_bytes) // FIRST_DIVISOR
        if is_taking_snapshot or self.cause != "state":
            self._lowers_at = now + PATIENCE_S
        elif now >= self._lowers_at:
            threshold, self._lowers_at = threshold // 2, now + PATIENCE_S
        self._threshold_bytes = max(threshold, minimum // LAST_DIVISOR)
        if available_bytes >= self._threshold_bytes:
            self.cause = ""
        else:
            self.cause = "snapshot" if is_taking_snapshot else "state"
