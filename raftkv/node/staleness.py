"""How old the data on this node may be, for reads with `max_staleness_ms`. No I/O.

The data was *current* at a moment if it includes every write that was committed by then. Hearing from a
leader does not show that, because a member that is catching up hears it all the time. Three things do:

- The member has applied the commit index that a leader sent. The data was current when that message arrived.
- A linearizable read has completed. The data was current when it began.
- The member leads, and a majority has responded so recently that none can have elected another.

The first assumes that the message was not old on arrival. After a silence from the leader it may be old,
since it may have waited behind a large one, in a partition, or while this process was paused. After a
silence, messages are therefore trusted again only once a linearizable read has made the round trip.

Writes can also form a queue without any silence: if a link becomes slow, those in transit trickle in for a
long time. So while writes arrive, the member periodically makes a linearizable read, whose reply waits in the
same queue. Messages are trusted only for one election timeout after such a read began, which limits how long
they can have been queued.
"""

from __future__ import annotations

import math
from collections import deque
from contextlib import suppress
from typing import Final

from raftkv.errors import RaftkvError
from raftkv.raft.core.follower import LeaderCommit
from raftkv.raft.engine import Engine

# The most commit indexes that are remembered until they are applied. A member that is further behind forgets
# the oldest, and so overstates its staleness.
UNAPPLIED_MAX: Final = 1000
READ_S_MAX: Final = 60.0  # Only a lost response takes this long.
# Reads are repeated this often per election timeout, so that even with a long round trip the next one
# completes before the last one expires.
READS_PER_TIMEOUT: Final = 4


class Staleness:
    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._core = engine.core
        self._current_at = -math.inf
        self._unapplied: deque[LeaderCommit] = deque(maxlen=UNAPPLIED_MAX)  # oldest first
        self._read_began_at = -math.inf  # when the last completed linearizable read began
        self._read_last_index = 0  # this member's last log index when that read began
        self._is_reading = False

    def seconds(self) -> float:
        """Returns the time since the data was last known to be current, or infinity if it never was."""
        now = self._core.clock()
        self._update(now)
        return now - self._current_at

    def tick(self) -> None:
        core = self._core
        self._update(core.clock())
        is_due = self._needs_read(core.timing.election_timeout_s_max / READS_PER_TIMEOUT)
        if is_due and not self._is_reading and core.leader not in (None, core.name):
            self._read()

    @property
    def _messages_may_be_stale(self) -> bool:
        return self._needs_read(self._core.timing.election_timeout_s_max)

    def _needs_read(self, valid_s: float) -> bool:
        """Whether the last read was followed by a silence, or by writes and more than `valid_s`."""
        core = self._core
        has_expired = (
            core.last_index != self._read_last_index and core.clock() > self._read_began_at + valid_s
        )
        return has_expired or self._read_began_at < core.follower.silence_ended_at

    def _update(self, now: float) -> None:
        core, unapplied = self._core, self._unapplied
        if core.leading:
            unopposed_until = core.replication.majority_heard_at() + core.timing.election_timeout_s_min
            self._was_current(min(now, unopposed_until))
            return
        latest = core.follower.leader_commit
        if (
            latest is not None
            and not self._messages_may_be_stale
            and not (unapplied and unapplied[-1] is latest)
        ):
            unapplied.append(latest)
        while unapplied and unapplied[0].commit_index <= core.last_applied:
            applied = unapplied.popleft()
            # Until a new leader has committed an entry of its own term, its commit index may be too low.
            if core.term_at(applied.commit_index) in (applied.term, None):
                self._was_current(applied.arrived_at)

    def _was_current(self, at: float) -> None:
        self._current_at = max(self._current_at, at)

    def _read(self) -> None:
        began_at, last_index = self._core.clock(), self._core.last_index

        def ended(error: RaftkvError | None) -> None:
            self._is_reading = False
            if error is None:
                self._read_began_at, self._read_last_index = began_at, last_index
                self._was_current(began_at)

        with suppress(RaftkvError):  # The next tick tries again.
            self._engine.read_index(ended, READ_S_MAX)
            self._is_reading = True
