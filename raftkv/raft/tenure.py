"""What becomes of writes and lease timers when a member gains or loses leadership. No I/O.

    follower ──wins──> elected ──its no-op is applied──> leading ──deposed──> follower

An elected member already queues writes, but appends them only once it is leading. Before that, its state
machine may lack committed entries, so it knows neither the log's time nor all leases.
"""

from __future__ import annotations

from collections.abc import Callable

from raftkv.errors import NoLeader, NotLeader, RaftkvError
from raftkv.kv.machine import Machine
from raftkv.model import Member
from raftkv.raft.core import Core
from raftkv.raft.lease_deadlines import Deadlines
from raftkv.raft.proposals import Proposals
from raftkv.raft.transfer import Transfer


class Tenure:
    """Takes one member's queued writes, lease timers and handover through the transitions above."""

    def __init__(
        self,
        core: Core,
        *,
        machine: Callable[[], Machine],
        proposals: Proposals,
        deadlines: Deadlines,
        transfer: Transfer,
        member_of: Callable[[str], Member | None],
    ) -> None:
        self._core = core
        self._machine = machine
        self._proposals = proposals
        self._deadlines = deadlines
        self._transfer = transfer
        self._member_of = member_of
        self.term = 0  # The latest term in which this member began to lead, or 0 if it has not led yet.
        self._auth_switches = 0  # How often authentication had been turned on or off at the last role change.

    def role_changed(self) -> None:
        """A deposed leader rejects the writes that it has not appended, so that they can go to the next."""
        self._auth_switches = self._machine().tokens.state.switches
        if not self._core.is_leader:
            self._deadlines.restart(leads=False)
            self._transfer.cancel()
            self._proposals.reject_queued(self.refusal())

    def begin(self) -> None:
        """Call it once per term, when the leader's no-op and so all earlier entries are applied."""
        machine = self._machine()
        self.term = self._core.term
        if machine.tokens.state.switches != self._auth_switches:
            # The queued writes were admitted before this node had applied `auth enable`, as after a restart.
            # Their clients must send them again, to have their credentials checked.
            self._proposals.reject_queued(
                NoLeader(f"{self._core.name} was still applying its log; try again at once")
            )
        self._proposals.lead(machine.log_time_ms)
        self._deadlines.restart(leads=True)

    def refusal(self) -> RaftkvError:
        """Returns the error for a write to a member that doesn't lead, or that is handing over."""
        core, leader = self._core, self._core.leader
        if core.is_leader:
            return NoLeader(
                f"{core.name} is transferring leadership to {self._transfer.to}; try again at once"
            )
        member = None
        if leader is not None and leader != core.name:
            member = self._member_of(leader) or core.membership.member(leader)
        if member is None:
            return NoLeader(core.liveness.why_no_leader())
        return NotLeader(
            f"{leader} leads the cluster; {core.name} does not",
            leader=member.name,
            leader_url=member.client_url,
        )
