"""Reports each change of a member's role, leader or term (Raft §5.1). No I/O.

PySyncObj changes the three one after the other. So whoever calls it asks for a report afterwards, when they
agree again.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from raftkv.raft.election_timer import Timing
from raftkv.raft.pysyncobj_adapter import PySyncObjAdapter, Role

# Requests wait this many election timeouts for an election to begin, and twice as many for its syncs.
AWAITED_ELECTIONS = 2


class _Report(NamedTuple):
    role: Role
    leader: str | None
    term: int


class Standing:
    """Calls `on_role` for each change, and tracks how long requests should wait for the next leader."""

    def __init__(
        self, raft: PySyncObjAdapter, timing: Timing, clock: Callable[[], float], on_role: Callable[[], None]
    ) -> None:
        self._raft = raft
        self._timing = timing
        self._clock = clock
        self._on_role = on_role
        self._reported: _Report | None = None  # What `on_role` has announced last.
        self._awaits_leader_until = clock() + AWAITED_ELECTIONS * timing.election_timeout_s_max

    def report(self) -> None:
        """Does nothing unless the role, the leader or the term has changed since the last call."""
        raft = self._raft
        before = self._reported
        if before == (raft.role, raft.leader, raft.term):
            return
        if before is not None:
            if before.term != raft.term:  # An election has begun.
                self._await_leader(2 * AWAITED_ELECTIONS)
            elif before.leader is not None:  # The leader is lost.
                self._await_leader(AWAITED_ELECTIONS)
        self._reported = _Report(raft.role, raft.leader, raft.term)
        self._on_role()

    def _await_leader(self, timeouts: int) -> None:
        self._awaits_leader_until = self._clock() + timeouts * self._timing.election_timeout_s_max

    def step_down(self, term: int) -> None:
        """Becomes a follower without a leader. PySyncObj cannot learn a newer term from a response."""
        raft = self._raft
        if term > raft.term:
            raft.set_term(term)
        raft.set_role("follower")
        raft.leader = None
        self.report()

    @property
    def expects_leader(self) -> bool:
        """Whether a leader is known, or the next one is so likely that a request should wait for it."""
        return self._raft.leader is not None or self._clock() < self._awaits_leader_until
