"""Read leases: while one holds, nobody else can lead, so reads need no round trip (thesis §6.4.1). No I/O.

A member that echoes a heartbeat promises to vote for nobody else for `Timing.promise_ms`.
With such promises from a majority, the leader has a lease. It measures the lease from before it sent the
heartbeat, and shortens it by a tenth to allow for clock drift.

This trusts clocks. Reads can be stale if a member's clock runs a tenth faster than the leader's, or if the
leader's clock stops, as in a paused virtual machine. So leases are off unless `Timing.read_lease` is set.

The successor in a leadership transfer gets votes at once. So after sending a TimeoutNow, the leader has no
lease for the rest of its term.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from raftkv.raft.core import Core

CLOCK_ERROR = 0.1  # the tolerated drift between two members' clocks


class ReadLease:
    """A leader's lease, which is valid only in `_term`, and until `_until` on the engine's clock."""

    def __init__(self, core: Core, clock: Callable[[], float]) -> None:
        self._core = core
        self._clock = clock
        self._term = 0
        self._until = -math.inf
        # Messages with at least this sequence number are sent after this time.
        self._sequence = 0
        self._requested_at = 0.0

    def renew(self) -> None:
        """Extends the lease if a majority has responded. Call it several times per heartbeat."""
        core = self._core
        if not (core.is_leader and core.timing.read_lease):
            return
        if self._term != core.term:
            self._term, self._until = core.term, -math.inf
        else:
            promised_s = core.replication.promised_ms(self._sequence) / 1000
            if not promised_s:
                return
            self._until = self._requested_at + promised_s * (1 - CLOCK_ERROR)
        self._sequence, self._requested_at = core.replication.sequence + 1, self._clock()

    def holds(self) -> bool:
        core = self._core
        return (
            self._until > self._clock()
            and self._term == core.term
            and core.leading
            and not core.replication.timeout_now_sent
        )
