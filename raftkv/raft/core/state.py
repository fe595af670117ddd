"""What the core's parts share: the member's role and leader, and which of its peers are silent. No I/O.

PySyncObj changes the role, the leader and the term one after the other (Raft §5.1). So whoever calls it calls
`report_role` afterwards, when the three agree again.
"""

from __future__ import annotations

import logging
import math
import random
from collections.abc import Callable, Iterable
from typing import NamedTuple

from raftkv.errors import NoLeader
from raftkv.raft.core.election_timer import ElectionTimer, Timing
from raftkv.raft.core.pysyncobj_adapter import Log, PySyncObjAdapter, Role, SendAppend
from raftkv.raft.core.quorum import MembershipTracker, majority, missing_quorum
from raftkv.raft.messages import SendAfterSync

log = logging.getLogger("raftkv.raft")

# Without a leader, client requests wait this many election timeouts for an election to begin. Once it has
# begun, they wait twice as many, because votes must be synced to disk.
AWAITED_ELECTIONS = 2

# Without a leader, each voter sends a pre-vote per election timeout. One that misses this many is silent.
SILENT_ELECTIONS = 3


class _Report(NamedTuple):
    role: Role
    leader: str | None
    term: int


class MemberState(PySyncObjAdapter):
    """PySyncObj's state, together with the timer, the membership and the connections. `Core` completes it,
    and documents the arguments."""

    __slots__ = (  # for speed, as in the base class
        "_awaits_leader_until", "_reported", "campaigns", "clock", "connected", "last_contact", "members",
        "role_is_new", "round_trip_s", "send", "timer", "timing",
    )  # fmt: skip

    def __init__(
        self,
        name: str,
        log: Log,
        send_append: SendAppend,
        *,
        members: MembershipTracker,
        clock: Callable[[], float],
        rng: random.Random,
        timing: Timing,
        send: SendAfterSync,
        round_trip_s: Callable[[str], float],
    ) -> None:
        self.members = members
        self.clock = clock
        self.timing = timing
        self.send = send
        self.round_trip_s = round_trip_s
        self.timer = ElectionTimer(timing, rng, clock())
        self.connected: set[str] = set()  # Messages to any other peer are dropped.
        self.last_contact: dict[str, float] = {}  # when each peer was last heard
        self.campaigns = 0  # The elections that this member has started since startup.
        self.role_is_new = False  # The role, the leader or the term has changed. The engine resets this.
        self._reported: _Report | None = None  # What `report_role` has found last.
        self._await_leader(AWAITED_ELECTIONS)
        super().__init__(name, log, send_append)

    def report_role(self) -> None:
        """Sets `role_is_new` if the role, the leader or the term has changed since the last call."""
        before = self._reported
        if before == (self.role, self.leader, self.term):
            return
        if before is not None:
            if before.term != self.term:  # An election has begun.
                self._await_leader(2 * AWAITED_ELECTIONS)
            elif before.leader is not None:  # The leader is lost.
                self._await_leader(AWAITED_ELECTIONS)
        if self.role != "follower" and self.term != (0 if before is None else before.term):
            self.campaigns += 1  # A pre-vote keeps the term, so it does not count.
        self._reported = _Report(self.role, self.leader, self.term)
        self.role_is_new = True

    def step_down(self, term: int) -> None:
        """Becomes a follower without a leader. PySyncObj cannot learn a newer term from a response."""
        if term > self.term:
            self.set_term(term)
        self.set_role("follower")
        self.leader = None
        self.report_role()

    @property
    def expects_leader(self) -> bool:
        """Whether a leader is known, or the next one is so likely that a request should wait for it."""
        return self.leader is not None or self.clock() < self._awaits_leader_until

    def _await_leader(self, timeouts: int) -> None:
        self._awaits_leader_until = self.clock() + timeouts * self.timing.election_timeout_s_max


class Liveness:
    """Which members are silent, for health reports and for error messages. No Raft rule depends on it.

    `responding` returns the members that respond to a leader, and is called only on one.
    """

    def __init__(self, raft: MemberState, responding: Callable[[], frozenset[str]]) -> None:
        self._raft = raft
        self._responding = responding
        self.last_leader_contact = -math.inf  # When a whole message of a current leader last arrived.
        self.last_leader = ""  # Who sent it.
        # The silent members and the duration of their silence, as the leader last announced them.
        self.announced_ms: tuple[tuple[str, int], ...] = ()
        self._quorum_lost = False  # Its loss was logged, and no leader has been known since.
        self._restoring: list[str] = []  # the voters that the first election is waiting for
        self._restoring_at = -math.inf  # when there last were any

    def note_restoring(self, peers: Iterable[str]) -> None:
        """Names the peers that are still restoring the backup. They can't vote yet, which is no fault."""
        raft = self._raft
        self._restoring = sorted(raft.members.voters.intersection(peers)) if raft.leader is None else []
        if self._restoring:
            self._restoring_at = raft.clock()

    def note_silent_peers(self) -> None:
        """On a leader, updates what its next messages tell the followers."""
        self.announced_ms = tuple((peer, int(seconds * 1000)) for peer, seconds in self.silent_s().items())

    def silent_before_election(self) -> set[str]:
        """Returns the last leader and those that did not respond to it, unless they have just been heard."""
        raft = self._raft
        oldest = raft.clock() - raft.timing.election_timeout_s_min
        suspects = (self.last_leader, *dict(self.announced_ms))
        return {peer for peer in suspects if raft.last_contact.get(peer, -math.inf) <= oldest}

    def responding(self) -> set[str]:
        """Returns the members that respond to the leader or, without one, to this member."""
        raft = self._raft
        if raft.is_leader:
            return set(self._responding())
        members = {raft.name, *raft.connected}  # The leader may have joined after this log's last entry.
        if raft.leader in raft.connected:
            members.update(raft.members.peers)
        return members.difference(self.silent_s())

    def silent_s(self) -> dict[str, float]:
        """Returns the peers that do not respond, and for how many seconds each has been silent.

        A leader hears from every member and tells its followers. Followers hear from each other only while
        there is no leader, so then silence is counted from the leader's last message at the earliest.
        """
        raft = self._raft
        if raft.leader is not None and not raft.is_leader:
            return {
                peer: silent_ms / 1000 for peer, silent_ms in self.announced_ms if peer in raft.members.peers
            }
        if raft.is_leader:
            responding = self._responding()
            return {
                peer: self._since_contact_s(peer) for peer in raft.members.peers if peer not in responding
            }
        silences_s = {peer: self._since_contact_s(peer) for peer in raft.members.peers}
        threshold_s = SILENT_ELECTIONS * raft.timing.election_timeout_s_max
        return {peer: seconds for peer, seconds in silences_s.items() if seconds > threshold_s}

    def _since_contact_s(self, peer: str) -> float:
        """Returns how long the peer has not been heard. A pause of this process is not held against it."""
        raft = self._raft
        listening_since = max(raft.timer.awake_since, self.last_leader_contact, self._restoring_at)
        return raft.clock() - max(listening_since, raft.last_contact.get(peer, listening_since))

    def missing_quorum(self) -> str:
        """Describes the loss of quorum, or returns "" if a leader is known or a majority responds."""
        return (
            ""
            if self._raft.leader is not None
            else missing_quorum(self._raft.members.voters, self.silent_s())
        )

    def no_leader_error(self) -> NoLeader:
        return NoLeader(self.why_no_leader()).with_cause("no_quorum" if self.missing_quorum() else None)

    def why_no_leader(self) -> str:
        """Explains the missing leader to a client. The message announces an election only if one can succeed
        and is not overdue."""
        if self._restoring:
            return f"waiting for {', '.join(self._restoring)} to finish the automatic restore"
        if lost := self.missing_quorum():
            return lost
        raft = self._raft
        voters = raft.members.voters
        absent = sorted(name for name in voters if name != raft.name and name not in raft.connected)
        needed = majority(len(voters))
        if absent and len(voters) - len(absent) < needed:
            return (
                f"no leader is known here; an election needs {needed} of {len(voters)} voters, and this node "
                f"has no connection to {', '.join(absent)}"
            )
        election_s = 2 * AWAITED_ELECTIONS * raft.timing.election_timeout_s_max
        if raft.expects_leader or raft.clock() < self._restoring_at + election_s:
            return "no leader is known here; an election takes about a second"
        return "no leader is known here, and the election is overdue; check the members' network and disks"

    def log_quorum(self) -> None:
        """Logs once when the quorum is lost, and once when there is a leader again."""
        raft = self._raft
        if self._quorum_lost and raft.leader is not None:
            self._quorum_lost = False
            log.info("quorum_regained node=%s leader=%s", raft.name, raft.leader)
        elif not self._quorum_lost and self.missing_quorum():
            self._quorum_lost = True
            log.error("quorum_lost node=%s silent=%s", raft.name, ",".join(sorted(self.silent_s())))
