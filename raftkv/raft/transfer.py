"""Leadership on its way to another member (thesis §3.10).

The leader refuses new writes until the other member has caught up and campaigned, or for an election timeout.
"""

from __future__ import annotations

from collections.abc import Callable

from raftkv.raft.core import Core
from raftkv.raft.messages import TimeoutNow


class Transfer:
    """`to`: the next leader's name. None while this leader hands nothing over."""

    def __init__(self, core: Core, clock: Callable[[], float]) -> None:
        self.to: str | None = None
        self._core = core
        self._clock = clock
        self._until = 0.0
        self._told_in_term = 0

    def begin(self, to: str | None) -> bool:
        """By default to the member that answers and has most of the log. False if no member can take over."""
        core = self._core
        voters = [peer for peer in core.peers if peer in core.connected and peer in core.voters]
        if not core.is_leader or not voters or (to is not None and to not in voters):
            return False
        reachable = core.reachable
        self.to = to or max(voters, key=lambda peer: (peer in reachable, core.match_index[peer]))
        self._until = self._clock() + core.timing.election_timeout_s_max
        self._told_in_term = 0
        return True

    def cancel(self) -> None:
        self.to = None

    def expire(self) -> None:
        if self.to is not None and self._clock() >= self._until:
            self.to = None

    def tell_successor(self) -> None:
        """Asks the next leader to campaign, once in each term, as soon as it has the whole log."""
        core = self._core
        if self.to is None or not core.is_leader or self.to not in core.progress:
            return
        caught_up = core.match_index[self.to] == core.last_index
        if caught_up and self._told_in_term != core.term:
            self._told_in_term = core.term
            core.successor_told = True
            core.send(self.to, TimeoutNow(core.term), 0)
