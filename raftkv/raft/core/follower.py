"""How a member handles the messages of a leader (Raft §5.3). No I/O.

Invariants:
- It commits only entries that the current message has verified against the leader's log.
- It truncates only from the first conflicting entry, and never at or below its commit index.
- An acknowledgement leaves only once the entries are durable. An echo claims nothing about the log, so it
  leaves at once.
"""

from __future__ import annotations

import math

import msgspec

from raftkv.errors import older_copy
from raftkv.raft.core import guards
from raftkv.raft.core.state import Liveness, MemberState
from raftkv.raft.messages import AT_ONCE, NO_SEQUENCE, AppendEntries, AppendReply, Commit, Echo

# A follower that is catching up receives entries faster than it applies them. Beyond this backlog, it
# acknowledges only what it has applied, so that the leader's flow control bounds its memory.
UNAPPLIED_BYTES_MAX = 2 << 20


class LeaderCommit(msgspec.Struct, frozen=True, gc=False):
    """How far the leader of `term` had committed, according to one of its messages."""

    term: int
    commit_index: int
    arrived_at: float


class Follower:
    """Any member uses this when a leader's message arrives, whatever its role was until then."""

    def __init__(self, raft: MemberState, liveness: Liveness) -> None:
        self._raft = raft
        self._liveness = liveness
        # The leader's term, as long as its AppendEntries on the current connection match our log.
        # None before the first match, after a mismatch, and after a disconnect.
        self.matched_term: int | None = None
        self._partial_message_at = -math.inf  # When a part of a message was last echoed.
        # These two bound how stale a local read may be (`node/staleness.py`).
        self.leader_commit: LeaderCommit | None = None  # from the latest AppendEntries
        self.silence_ended_at = -math.inf  # when a leader's message last came after a long gap

    def accept_leader(self, peer: str, term: int, sequence: int) -> bool:
        """Handles a leader's message that names no log position. Returns False if its term is stale."""
        raft = self._raft
        raft.pysyncobj_follow(peer, term, commit_index=0)
        if not self._follow_or_reject(peer, term, sequence):
            return False
        raft.send(peer, Echo(term, sequence, raft.timing.promise_ms), AT_ONCE)
        return True

    def on_commit(self, peer: str, message: Commit) -> None:
        self._raft.pysyncobj_follow(peer, message.term, guards.matching_commit_index(self._raft, message))
        self._follow_or_reject(peer, message.term, NO_SEQUENCE)

    def on_append_entries(self, peer: str, message: AppendEntries) -> None:
        """Appends the entries if the log matches before them. The guards narrow what PySyncObj sees, so
        that it keeps the first two invariants above."""
        raft = self._raft
        term, sequence = message.term, message.sequence
        prev_index, prev_term, entries = guards.skip_known_entries(raft, message)
        verified_index = guards.last_verified_index(prev_index, entries)
        result = raft.pysyncobj_append(
            peer,
            term,
            prev_index=prev_index,
            prev_term=prev_term,
            entries=entries,
            commit_index=guards.verified_commit_index(message, verified_index),
            visible_index=verified_index,
        )
        if not self._follow_or_reject(peer, term, sequence) or result is None:
            return
        self._liveness.announced_ms = message.silent_ms
        self.leader_commit = LeaderCommit(term, message.commit_index, self._liveness.last_leader_contact)
        success, index = result.success, result.index
        self.matched_term = term if success else None
        if message.echo:
            raft.send(peer, Echo(term, sequence, raft.timing.promise_ms), AT_ONCE)
        if success:
            is_catching_up = index < message.commit_index
            if is_catching_up and raft.log.bytes_after(raft.last_applied) > UNAPPLIED_BYTES_MAX:
                index = min(index, raft.last_applied)
            raft.send(peer, AppendReply(term, sequence, True, index), guards.after_sync(raft))
        # We acknowledged this entry earlier, so our disk has lost it. The node must stop.
        elif message.acknowledged:
            raise older_copy(raft.name, raft.last_index, prev_index)
        else:
            probe_index = self._skip_term(index, prev_index)
            raft.send(peer, AppendReply(term, sequence, success=False, match_index=probe_index), AT_ONCE)

    def part_received(self, peer: str, now: float) -> None:
        """Treats a part of the leader's long message as a heartbeat, at most once per heartbeat interval."""
        raft = self._raft
        if peer == raft.leader and now >= self._partial_message_at + raft.timing.heartbeat_s:
            self._partial_message_at = now
            raft.timer.leader_heard(now)
            raft.send(peer, Echo(raft.term, NO_SEQUENCE, raft.timing.promise_ms), AT_ONCE)

    def peer_disconnected(self, peer: str) -> None:
        if peer == self._raft.leader:
            self.matched_term = None

    def _follow_or_reject(self, peer: str, term: int, sequence: int) -> bool:
        """Restarts the election timer and returns True if PySyncObj has followed `peer`. It ignores a
        stale leader, so this method sends that leader our term, which makes it step down."""
        raft = self._raft
        if term != raft.term:
            reply = AppendReply(raft.term, sequence, success=False, match_index=raft.last_index)
            raft.send(peer, reply, AT_ONCE)
            return False
        now = raft.clock()
        if -math.inf < self._liveness.last_leader_contact < now - raft.timing.election_timeout_s_min:
            self.silence_ended_at = now
        self._liveness.last_leader, self._liveness.last_leader_contact = peer, now
        raft.timer.leader_heard(now)
        raft.report_role()
        return True

    def _skip_term(self, probe_index: int, conflict_index: int) -> int:
        """Moves the next probe before the conflicting term, saving a round trip for each entry (§5.3)."""
        raft = self._raft
        conflict_term = raft.term_at(conflict_index)
        while probe_index > raft.commit_index and raft.term_at(probe_index) == conflict_term:
            probe_index -= 1
        return probe_index
