"""Checks at run time that all members have the same state, and finds the one that doesn't. No I/O.

A *round* compares the state hashes (`kv.state_hash`) at one log index. A member begins one by sending its
hash to all others: the leader at most once a second while it applies entries, and any member when a peer
connects. The others send theirs when they have applied exactly that entry. Connections preserve order, so the
leader's hash arrives before the commit that lets them. A member that is already past it sits the round out.

If two hashes differ, a command was applied in two different ways, or memory was corrupted. Two hashes cannot
show which member is wrong, so a follower that differs from its leader only raises an alarm. A majority can:

    a majority of the voters has    the member
    this member's hash              clears its alarm, unless its leader still differs
    one other hash                  is *contradicted*: it serves no reads, and does not lead

A contradicted member still votes and stores entries, because its log is sound. It serves again once a
majority confirms its hash, as after a restart that rebuilds the state, or once a snapshot replaces the state.

Release 0.11.0 sends its hash only as the leader, so it counts towards a majority only then. It never
withdraws, and so only the alarms of its followers show that it is wrong.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass, field

from raftkv.errors import READMIT
from raftkv.model import BOOTSTRAP_INDEX
from raftkv.raft.applier import Applier
from raftkv.raft.core import guards
from raftkv.raft.core.core import Core
from raftkv.raft.core.quorum import is_majority
from raftkv.raft.messages import AT_ONCE, StateHash
from raftkv.raft.status import AgreementStatus, Divergence

log = logging.getLogger("raftkv.raft")

HASH_INTERVAL_S = 1.0
ROUNDS_MAX = 64  # So a hash counts even if it comes from a member that is a minute behind.


@dataclass(slots=True)
class _Round:
    hashes: dict[str, bytes] = field(default_factory=dict)  # by member, including this one
    leader: str = ""  # the leader, from when its hash has arrived until that is compared


class Agreement:
    """One member's part in the rounds. The counters `checks` and `mismatches` start at 0 with each process.

    This runs while entries are applied, so it only sets `is_newly_contradicted`, and the engine acts on that
    afterwards.
    """

    def __init__(self, core: Core, applier: Applier) -> None:
        self._core = core
        self._applier = applier
        self._clock = core.clock
        self._next_send_at = float("-inf")
        self._sent_index = 0  # Where this node, as the leader, last began a round.
        self.rounds: dict[int, _Round] = {}  # by index
        self.checked_index = 0  # Where the hash was last compared with the leader's, or 0 before that.
        self.checks = 0
        self.mismatches = 0
        self.divergence: Divergence | None = None  # the mismatch that the alarm reports
        self.contradiction = ""  # for clients and operators; empty unless this member is contradicted
        self.is_newly_contradicted = False

    def send_hash(self) -> None:
        """Begins the leader's round if one is due. Call it before the commit index is broadcast."""
        core = self._core
        if core.last_applied == self._sent_index or self._clock() < self._next_send_at:
            return
        self._next_send_at = self._clock() + HASH_INTERVAL_S
        self._sent_index = core.last_applied
        self.take_part(core.last_applied)

    def peer_connected(self) -> None:
        """Begins a round, because an idle leader would never check a member that returns."""
        if self._core.last_applied > BOOTSTRAP_INDEX:
            self.take_part(self._core.last_applied)

    def on_message(self, peer: str, instance: str, message: StateHash) -> None:
        core, index = self._core, message.index
        is_leader = message.term == core.term and core.leader == peer
        if not is_leader and not guards.is_from_member(core.members.disks, peer, instance):
            return
        if index < core.last_applied and index not in self.rounds:
            return
        current = self._round_at(index)
        current.hashes[peer] = message.hash
        if is_leader:
            current.leader = peer
        if core.name in current.hashes:
            self._compare(index, current)
        elif index == core.last_applied:
            self.take_part(index)

    def take_part(self, index: int) -> None:
        """Sends this member's hash. The machine must have applied exactly up to `index`."""
        core, own = self._core, self._applier.machine.state_hash
        if not own:  # The state was loaded from a snapshot that has no hash.
            return
        current = self._round_at(index)
        current.hashes[core.name] = own
        message = StateHash(core.term, index, own)
        for peer in core.members.peers:
            core.send(peer, message, AT_ONCE)
        self._compare(index, current)

    def _round_at(self, index: int) -> _Round:
        """Makes space by dropping a past round, or else the last one. A member that lags thus keeps those
        that it reaches next."""
        rounds = self.rounds
        if index not in rounds and len(rounds) >= ROUNDS_MAX:
            del rounds[min(rounds) if min(rounds) < self._core.last_applied else max(rounds)]
        return rounds.setdefault(index, _Round())

    def _compare(self, index: int, current: _Round) -> None:
        hashes, leader = current.hashes, current.leader
        own, current.leader = hashes[self._core.name], ""
        if leader:
            self.checks += 1
            self.checked_index = index
            self.mismatches += hashes[leader] != own
        agreeing = self._majority_of(hashes)
        is_confirmed = self._core.name in agreeing
        # A state from before the mismatch may have been right, so it proves nothing.
        if is_confirmed and self.divergence is not None and index >= self.divergence.index:
            leader_differs = hashes.get(self._core.leader or "", own) != own
            if self.contradiction or not leader_differs:
                log.info("state_confirmed node=%s index=%d", self._core.name, index)
                self._clear()
        if agreeing and not is_confirmed:
            if not self.contradiction:
                other = leader if leader in agreeing else agreeing[0]
                self.contradict(Divergence(index, own.hex(), hashes[other].hex(), other))
        elif leader and hashes[leader] != own and self.divergence is None:
            self.divergence = Divergence(index, own.hex(), hashes[leader].hex(), leader)
            log.warning(
                "state_differs node=%s index=%d hash=%s leader=%s leaders_hash=%s: either may be wrong. If "
                "the alarm stays, see docs/operations.md#alert-raftkvstatediverged",
                self._core.name,
                index,
                own.hex(),
                leader,
                hashes[leader].hex(),
            )

    def _majority_of(self, hashes: dict[str, bytes]) -> list[str]:
        """Returns the members that share a hash, if they include a majority of the voters."""
        groups = ([name for name in hashes if hashes[name] == each] for each in hashes.values())
        return next((group for group in groups if is_majority(group, self._core.members.voters)), [])

    def contradict(self, divergence: Divergence) -> None:
        """Takes this member out of service. The node also calls it for a verdict from before its restart."""
        name = self._core.name
        self.divergence = divergence
        self.contradiction = (
            f"the data on {name} differs from that of a majority, including {divergence.leader}, at index "
            f"{divergence.index}, so it serves no reads and does not lead. Use another node. To repair this "
            f"one, stop it and {READMIT}"
        )
        self.is_newly_contradicted = True
        self._core.election.may_campaign = False
        log.error(
            "state_diverged node=%s hash=%s majority_hash=%s: %s",
            name,
            divergence.hash,
            divergence.leaders_hash,
            self.contradiction,
        )

    def _clear(self) -> None:
        self.divergence, self.contradiction, self.is_newly_contradicted = None, "", False
        self._core.election.may_campaign = True

    def state_replaced(self) -> None:
        """Starts over, because a snapshot from the leader has replaced the state."""
        index = self._core.last_applied
        self.rounds = {at: each for at, each in self.rounds.items() if at >= index}
        self._clear()
        self.take_part(index)

    def status(self) -> AgreementStatus:
        return AgreementStatus(
            hash=self._applier.machine.state_hash.hex(),
            checked_index=self.checked_index,
            checks=self.checks,
            mismatches=self.mismatches,
            divergence=self.divergence,
        )
