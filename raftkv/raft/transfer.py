"""Leadership transfer (thesis §3.10).

The leader appends no new writes until its successor has caught up and campaigned. They wait in
`forwarding.py`, like those of a follower. The leader gives up after an election timeout, or after
`Timing.lag_s_max` if the successor keeps up and may only be waiting for its disk.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence

from raftkv.raft.core import Core
from raftkv.raft.durability_gate import AT_ONCE
from raftkv.raft.fitness import severity
from raftkv.raft.membership_changes import is_caught_up
from raftkv.raft.messages import TimeoutNow


class Transfer:
    """`to` is the successor's name, or None if no transfer is in progress. `why_unfit` returns a member's
    defects, if they are known."""

    def __init__(
        self, core: Core, clock: Callable[[], float], why_unfit: Callable[[str], Collection[str] | None]
    ) -> None:
        self._why_unfit = why_unfit
        self.to: str | None = None
        self._core = core
        self._clock = clock
        self._began_at = 0.0
        self._sent_in_term = 0  # the term of this transfer's TimeoutNow, or 0 until that is sent

    def begin(self, to: str | None) -> bool:
        """Starts a transfer to `to`, or else to the best voter. Returns False if none can take over."""
        return self.begin_among(self._core.members.peers if to is None else (to,))

    def begin_among(self, candidates: Sequence[str]) -> bool:
        core = self._core
        voters = [peer for peer in candidates if peer in core.connected and peer in core.members.voters]
        if not core.is_leader or not voters:
            return False
        self.to = max(voters, key=self._merit)
        self._began_at = self._clock()
        self._sent_in_term = 0
        return True

    def _merit(self, peer: str) -> tuple[int, ...]:
        """A successor must first of all be able to take over now. Its fitness comes next."""
        core, unfitness = self._core, severity(self._why_unfit(peer) or ())
        return peer in core.replication.reachable, self.is_caught_up(peer), -unfitness, core.match_index[peer]

    def is_caught_up(self, peer: str) -> bool:
        return is_caught_up(self._core, peer)

    def cancel(self) -> None:
        self.to = None

    def expire(self) -> None:
        if self.to is None:
            return
        timing = self._core.timing
        is_near = self.to in self._core.replication.reachable and self.is_caught_up(self.to)
        if self._clock() - self._began_at >= (timing.lag_s_max if is_near else timing.election_timeout_s_max):
            self.to = None

    def send_timeout_now(self) -> None:
        """Sends the successor a TimeoutNow, once per term, as soon as it has the whole log."""
        core = self._core
        if self.to is None or not core.is_leader or self.to not in core.replication.progress:
            return
        caught_up = core.match_index[self.to] == core.last_index
        if caught_up and self._sent_in_term != core.term:
            self._sent_in_term = core.term
            core.replication.timeout_now_sent = True
            core.send(self.to, TimeoutNow(core.term), AT_ONCE)
