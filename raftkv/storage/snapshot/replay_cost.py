"""Decides when to take a snapshot only to shorten the next restart. No I/O.

The journal may grow as large as the state, which keeps writes cheap. But replaying many small writes takes
much longer than loading their result, and a bulk import never makes a snapshot due, since the state grows
with the journal. More frequent snapshots would slow a busy node down. So a node waits until it is idle,
unless the replay would take many times as long as the load, as with tiny writes beside gigabytes of values.
"""

from __future__ import annotations

from typing import Final

IDLE_S: Final = 5.0
IDLE_WRITES_PER_S: Final = 1_000  # a few percent of what a node can apply
WRITES_MIN: Final = 100_000  # Replaying fewer takes about as long as starting the process.
# Replaying one write takes about as long as loading this many records, or this many bytes.
RECORDS_PER_WRITE: Final = 5
BYTES_PER_WRITE: Final = 5_000
# On a busy node, a replay may take as long as this many loads. Saving costs about as much as loading, so
# such a snapshot adds a twentieth to the cost of applying the writes.
BUSY_LOADS_MAX: Final = 20


def replay_in_loads(writes: int, records: int, state_bytes: int) -> float:
    """Estimates how many times longer a replay takes than loading the state. `writes` counts the keys that
    were written since the last snapshot."""
    return writes / max(WRITES_MIN, records // RECORDS_PER_WRITE + state_bytes // BYTES_PER_WRITE)


class IdleDetector:
    """Measures the rate of writes, in periods of `IDLE_S`.

    A period ends early once it has too many writes. So after a bulk load, the first quiet period ends at
    about the same time on all members, and they can stagger their snapshots from there.
    """

    def __init__(self) -> None:
        self._began_at = float("-inf")
        self._writes_before = 0

    def was_idle(self, now: float, writes: int) -> bool:
        """Whether a period with few writes has just ended. `writes` is a counter, which may be reset."""
        are_few = 0 <= writes - self._writes_before <= IDLE_WRITES_PER_S * IDLE_S
        if are_few and now < self._began_at + IDLE_S:
            return False
        self._began_at, self._writes_before = now, writes
        return are_few
