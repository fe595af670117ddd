"""Checks at run time that all members have the same state. No I/O.

At most once a second, the leader sends the hash of its state (`kv.state_hash`) at an index that it has newly
applied. Connections preserve order, so the hash arrives before the commit that lets the followers apply that
entry. Each follower compares its own hash when it gets there. A follower that is already past it waits for
the next hash.

If two hashes differ, a command was applied in two different ways, or memory was corrupted. Two hashes cannot
show which member is wrong, so no member stops. Instead, the log, the status and the metrics raise an alarm,
which stays until a snapshot from the leader replaces the state.
"""

from __future__ import annotations

import logging
from typing import NamedTuple

from raftkv.errors import READMIT
from raftkv.raft.applier import Applier
from raftkv.raft.core.core import Core
from raftkv.raft.messages import AT_ONCE, StateHash
from raftkv.raft.status import AgreementStatus, Divergence

log = logging.getLogger("raftkv.raft")

HASH_INTERVAL_S = 1.0


class _Expected(NamedTuple):
    leader: str
    message: StateHash


class Agreement:
    """Both sides of the check. The counters `checks` and `mismatches` start at 0 with each process."""

    def __init__(self, core: Core, applier: Applier) -> None:
        self._core = core
        self._applier = applier
        self._clock = core.clock
        self._next_send_at = float("-inf")
        self._sent_index = 0  # Where this node, as the leader, last took its hash.
        self.pending: _Expected | None = None  # the leader's hash at an index that is not applied here yet
        self.checked_index = 0  # Where the hashes were last compared, or 0 before the first time.
        self.checks = 0
        self.mismatches = 0
        self.divergence: Divergence | None = None  # the first mismatch since the state was last replaced

    def send_hash(self) -> None:
        """Sends the leader's hash if one is due. Call it before the commit index is broadcast."""
        core = self._core
        if core.last_applied == self._sent_index or self._clock() < self._next_send_at:
            return
        self._next_send_at = self._clock() + HASH_INTERVAL_S
        self._sent_index = core.last_applied
        state_hash = self._applier.machine.state_hash
        if state_hash:  # It is empty if the state was loaded from a snapshot that has no hash.
            message = StateHash(core.term, core.last_applied, state_hash)
            for peer in core.members.peers:
                core.send(peer, message, AT_ONCE)

    def on_message(self, peer: str, message: StateHash) -> None:
        core = self._core
        if message.term != core.term or core.leader != peer or message.index < core.last_applied:
            return
        # A pending hash is not replaced, or a follower that lags would never reach one.
        if self.pending is None or self.pending.message.index <= core.last_applied:
            self.pending = _Expected(peer, message)
        self.entry_applied(core.last_applied)

    def entry_applied(self, index: int) -> None:
        """Call it after each entry while a hash is `pending`."""
        if self.pending is not None and self.pending.message.index == index:
            self._compare(self.pending)

    def _compare(self, expected: _Expected) -> None:
        """Compares the hashes. The machine must have applied exactly up to the index of `expected`."""
        peer, message = expected
        self.pending = None
        own = self._applier.machine.state_hash
        if not own:  # The hash is unknown, so there is nothing to compare.
            return
        self.checks += 1
        self.checked_index = message.index
        if own == message.hash:
            return
        self.mismatches += 1
        if self.divergence is None:
            self.divergence = Divergence(message.index, own.hex(), message.hash.hex(), peer)
            log.error(
                "state_diverged node=%s index=%d hash=%s leader=%s leaders_hash=%s: the replicas have "
                "diverged. Compare `raftkv kv export --no-ttl --endpoints URL` of all members, and stop the "
                "one that is wrong. Then %s. Restart any other node that still reports this alarm",
                self._core.name,
                message.index,
                own.hex(),
                peer,
                message.hash.hex(),
                READMIT,
            )

    def state_replaced(self) -> None:
        """Clears the alarm, because a snapshot from the leader has replaced the state."""
        self.pending = None
        self.divergence = None

    def status(self) -> AgreementStatus:
        return AgreementStatus(
            hash=self._applier.machine.state_hash.hex(),
            checked_index=self.checked_index,
            checks=self.checks,
            mismatches=self.mismatches,
            divergence=self.divergence,
        )
