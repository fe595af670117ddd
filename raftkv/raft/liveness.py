"""Which members are silent, for the status and for error messages. No Raft rule depends on it. No I/O."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping

from raftkv.raft.election_timer import ElectionTimer, Timing
from raftkv.raft.membership_tracker import MembershipTracker
from raftkv.raft.pysyncobj_adapter import PySyncObjAdapter
from raftkv.raft.quorum import missing_quorum

# Without a leader, each voter sends a pre-vote per election timeout. One that misses this many is silent.
SILENT_ELECTIONS = 3


class Liveness:
    """Judges by `last_contact`, in which the core notes when it last heard each peer. `reachable` returns
    the members that respond to a leader, and is called only on one."""

    def __init__(
        self,
        raft: PySyncObjAdapter,
        *,
        members: MembershipTracker,
        timer: ElectionTimer,
        timing: Timing,
        clock: Callable[[], float],
        last_contact: Mapping[str, float],
        reachable: Callable[[], frozenset[str]],
    ) -> None:
        self._raft = raft
        self._members = members
        self._timer = timer
        self._timing = timing
        self._clock = clock
        self._reachable = reachable
        self._last_contact = last_contact
        self.last_leader_contact = -math.inf  # When a whole message of a current leader last arrived.
        # The silent members and the duration of their silence, as the leader last announced them.
        self.announced_ms: tuple[tuple[str, int], ...] = ()

    def leader_heard(self, now: float) -> None:
        self.last_leader_contact = now

    def leader_announced(self, silent_ms: tuple[tuple[str, int], ...]) -> None:
        self.announced_ms = silent_ms

    def note_silent_peers(self) -> None:
        """On a leader, updates what its next messages tell the followers."""
        self.announced_ms = tuple((peer, int(seconds * 1000)) for peer, seconds in self.silent_s().items())

    def silent_s(self) -> dict[str, float]:
        """Returns the peers that do not respond, and for how many seconds each has been silent.

        A leader hears from every member and tells its followers. Followers hear from each other only while
        there is no leader, so then silence is counted from the leader's last message at the earliest.
        """
        raft = self._raft
        if raft.leader is not None and not raft.is_leader:
            return {
                peer: silent_ms / 1000 for peer, silent_ms in self.announced_ms if peer in self._members.peers
            }
        if raft.is_leader:
            reachable = self._reachable()
            return {
                peer: self._since_contact_s(peer) for peer in self._members.peers if peer not in reachable
            }
        silences_s = {peer: self._since_contact_s(peer) for peer in self._members.peers}
        threshold_s = SILENT_ELECTIONS * self._timing.election_timeout_s_max
        return {peer: seconds for peer, seconds in silences_s.items() if seconds > threshold_s}

    def _since_contact_s(self, peer: str) -> float:
        """Returns how long the peer has not been heard. A pause of this process is not held against it."""
        listening_since = max(self._timer.awake_since, self.last_leader_contact)
        return self._clock() - max(listening_since, self._last_contact.get(peer, listening_since))

    def missing_quorum(self) -> str:
        """Describes the loss of quorum, or returns "" if a leader is known or a majority responds."""
        return "" if self._raft.leader is not None else missing_quorum(self._members.voters, self.silent_s())

    def why_no_leader(self) -> str:
        return self.missing_quorum() or "no leader is known here; an election takes about a second"
