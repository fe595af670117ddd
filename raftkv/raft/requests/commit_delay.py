"""Decides how long a leader waits for more writes before it appends the next entry. PURE.

An entry costs the members as much CPU time as dozens of puts in it. Busy clients send their next write as
soon as they have a result. Without a delay, the first of them to return would get an entry of its own, and
the others would wait behind it. So after a commit, the leader waits until those writers have returned, much
as PostgreSQL does with `commit_delay`.

A delay in which nobody returns only adds latency, so there is none in these cases:

- One of the recent commits had few writers. That excludes a lone writer, and the end of a burst.
- Another entry is still being replicated, as is usual with remote followers. Its writers can't return yet.
- The queued writes are already so many or so large that the fixed cost of their entry no longer matters.

A delay lasts no longer than the commit before it took, which is what a writer loses by missing the entry.
"""

from __future__ import annotations

from collections import deque
from typing import Final

WRITERS_MIN: Final = 4
RECENT_COMMITS: Final = 4  # A burst is usually committed in fewer entries.
# A commit and the delay after it take at most this long. With fewer entries, their cost is no bottleneck.
INTERVAL_S_MAX: Final = 0.01
FULL_COMMANDS: Final = 128
FULL_BYTES: Final = 64 << 10


class CommitDelay:
    """A *writer* is one proposal, however many commands it has."""

    def __init__(self) -> None:
        self._recent_writers: deque[int] = deque([0], maxlen=RECENT_COMMITS)
        self._expected_writers = 0
        self._appended_at = 0.0
        self._ends_at = 0.0

    def appended(self, now: float) -> None:
        """Records a new entry, which ends the delay."""
        self._appended_at = now
        self._expected_writers = 0

    def committed(self, now: float, *, writers: int, is_last: bool) -> None:
        """Records a commit. `writers` were waiting for a result, in any entry or in the queue. The entry
        `is_last` if no later one is being replicated."""
        self._recent_writers.append(writers)
        steady_writers = min(self._recent_writers)
        self._expected_writers = steady_writers if is_last and steady_writers >= WRITERS_MIN else 0
        commit_s = now - self._appended_at
        self._ends_at = min(now + commit_s, self._appended_at + INTERVAL_S_MAX)

    def remaining_s(self, now: float, *, writers: int, commands: int, size_bytes: int) -> float:
        """Returns how much longer a queue of this size should wait, or 0 if it should be appended now."""
        if writers >= self._expected_writers or commands >= FULL_COMMANDS or size_bytes >= FULL_BYTES:
            return 0.0
        return max(self._ends_at - now, 0.0)
