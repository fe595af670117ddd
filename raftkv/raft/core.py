"""One Raft member: PySyncObj's rules, the guards around them, and the extensions that it lacks. No I/O.

Three kinds of call make up this module:

    self.pysyncobj_*()   PySyncObj decides: elections, votes, replication, commits, the order of applying
    guards.*()           one of its bugs is kept from firing; `docs/pysyncobj.md` has the table
    everything else      raftkv's additions: pre-vote, flow control, ReadIndex, learners and snapshots

"§" cites the Raft paper (Ongaro and Ousterhout, 2014), and "thesis §" cites Ongaro's dissertation.

Invariants:
- A vote, a vote request or an acknowledgement is passed to `send` together with the journal position that
  must be durable before it may leave.
- A follower commits only entries that the current message has verified against the leader's log. It
  truncates only from the first conflicting entry, and never at or below its commit index.
- A leader commits only entries that its own disk holds. It is always a voter, because it hands over before
  it is removed.
- A response counts once, in its own term, and only if it comes from the disk that the log names.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

import msgspec

from raftkv.errors import older_copy
from raftkv.journal.record import LogEntry
from raftkv.levels import WITH_OPTIONAL_ECHO
from raftkv.model import Membership
from raftkv.raft import guards
from raftkv.raft.election_timer import ElectionTimer, Timing
from raftkv.raft.entries import MEMBERSHIP
from raftkv.raft.link_window import LinkWindow
from raftkv.raft.membership_tracker import MembershipTracker
from raftkv.raft.messages import (
    AppendEntries,
    AppendReply,
    Commit,
    Echo,
    Entry,
    Heartbeat,
    Message,
    PreVote,
    PreVoteReply,
    RequestVote,
    SnapshotInstalled,
    TimeoutNow,
    VoteReply,
)
from raftkv.raft.progress import WINDOW_BYTES_MIN, Progress
from raftkv.raft.pysyncobj_adapter import Log, Role
from raftkv.raft.quorum import is_majority, missing_quorum, quorum_index

RESPONSES = frozenset((AppendReply, Echo, PreVoteReply, SnapshotInstalled, VoteReply))

# Without a leader, each voter sends a pre-vote per election timeout. One that misses this many is silent.
SILENT_ELECTIONS = 3
# Requests wait this many election timeouts for an election to begin, and twice as many for its syncs.
AWAITED_ELECTIONS = 2
# A follower that is catching up receives entries faster than it applies them. Beyond this backlog, it
# acknowledges only what it has applied, so that the leader's flow control bounds its memory.
UNAPPLIED_BYTES_MAX = 2 << 20


class _Standing(NamedTuple):
    role: Role
    leader: str | None
    term: int


class _SharedAppend(msgspec.Struct, frozen=True, gc=False):
    """Peers at the same position get the same message object, which the transport encodes only once."""

    key: tuple[int, ...]
    message: AppendEntries
    size_bytes: int


@dataclass(slots=True)
class _Candidacy:
    request: RequestVote
    votes: set[tuple[str, int]] = field(default_factory=set)  # the voter and term of each that was counted


class Core(MembershipTracker):
    """Every input is a method call, and every output is a callback.

    `send(peer, message, position)` may send the message once the journal is durable up to `position`.
    `apply(index, term, payload)` receives each committed entry in order.
    `offer_snapshot(peer, sequence)` is called when a peer needs entries that are no longer in memory.
    `round_trip_s(peer)` is the link's recent round-trip time, which only flow control uses.

    After each input, the owner calls `broadcast` if `broadcast_due` is set, or else `broadcast_commit` if
    `commit_due` is. So one message serves all the reasons that the input produced.
    """

    __slots__ = (  # see docs/profile.md
        "_awaits_leader_until", "_candidacy", "_last_append", "_next_heartbeat", "_partial_message_at",
        "_pre_votes", "_reported", "_silent_ms", "_unechoed_sequence", "apply", "broadcast_due", "clock",
        "commit_due", "connected", "last_contact", "last_leader_contact", "matched_term", "offer_snapshot",
        "on_membership", "on_role", "progress", "round_trip_s", "send", "sequence", "timeout_now_sent",
        "timer", "timing",
    )  # fmt: skip

    def __init__(
        self,
        *,
        name: str,
        instance: str,
        configurations: Sequence[tuple[int, Membership]],
        log: Log,
        clock: Callable[[], float],
        rng: random.Random,
        timing: Timing,
        send: Callable[[str, Message, int], None],
        apply: Callable[[int, int, bytes], None],
        offer_snapshot: Callable[[str, int], None],
        on_role: Callable[[], None],
        on_membership: Callable[[], None],
        round_trip_s: Callable[[str], float] = lambda peer: 0.0,
    ) -> None:
        self.clock = clock
        self.timing = timing
        self.send = send
        self.apply = apply
        self.offer_snapshot = offer_snapshot
        self.on_role = on_role
        self.on_membership = on_membership
        self.round_trip_s = round_trip_s
        self.timer = ElectionTimer(timing, rng, clock())
        self.connected: set[str] = set()  # Messages to any other peer are dropped.
        self.last_contact: dict[str, float] = {}  # When each peer's latest message arrived.
        self._reported: _Standing | None = None  # What `on_role` has announced last.

        # As a follower.
        self.last_leader_contact = float("-inf")  # When a whole message of a current leader last arrived.
        self._partial_message_at = float("-inf")  # When a part of one was last echoed.
        self._awaits_leader_until = clock() + AWAITED_ELECTIONS * timing.election_timeout_s_max
        self.matched_term = 0  # The leader's, while its AppendEntries on this connection match our log.
        self._silent_ms: tuple[tuple[str, int], ...] = ()  # The silent members, according to the leader.

        # As a candidate. Both are None in any other role. Both are set while it polls for the next term,
        # and the votes of this term may still arrive.
        self._pre_votes: set[str] | None = None  # Who would vote for it in the next term, including itself.
        self._candidacy: _Candidacy | None = None  # Its term, role and membership are unchanged since.

        # As the leader. In any other role, these are left over and mean nothing.
        self.progress: dict[str, Progress] = {}  # Has exactly the `peers`.
        self.sequence = 0  # Of the latest message that followers echo. It never decreases.
        self.timeout_now_sent = False  # A successor was told to campaign in this term, so no lease holds.
        self.broadcast_due = False  # There are new entries, or it is time for a heartbeat.
        self.commit_due = False  # The commit index has advanced since it was last sent.
        self._next_heartbeat = 0.0
        self._unechoed_sequence = -1  # Of the latest broadcast whose entries need no echo.
        self._last_append: _SharedAppend | None = None
        super().__init__(name, instance, log, configurations)
        guards.never_split_entries(self)

    def start_from(self, index: int) -> None:
        """Starts the member, whose state machine was loaded from a snapshot at `index`.

        Entry 1, the founding membership, always counts as applied.
        """
        self.last_applied = max(index, 1)
        self.commit_index = max(index, 1, guards.commit_index_within_log(self))
        if self.voters != {self.name}:  # A sole voter has no other leader to wait for.
            self.timer.restart(self.clock())

    # --- inputs -------------------------------------------------------------------------------------------

    def receive(self, peer: str, instance: str, message: Message) -> None:
        """Handles a message from the authenticated `peer`, which runs on the disk `instance`.

        Requests are accepted even from a peer that our log does not name, because the leader may have joined
        after our last entry.
        """
        if type(message) in RESPONSES and not guards.is_from_member(self.disks, peer, instance):
            return
        self.last_contact[peer] = self.clock()
        match message:
            case AppendEntries():
                self._on_append_entries(peer, message)
            case AppendReply():
                self._on_append_reply(peer, message)
            case Echo():
                self._on_echo(peer, message)
            case Commit():
                self._on_commit(peer, message)
            case Heartbeat():
                self.accept_leader(peer, message.term, message.sequence)
            case PreVote():
                self._on_pre_vote(peer, message)
            case PreVoteReply():
                self._on_pre_vote_reply(peer, message)
            case RequestVote():
                self._on_request_vote(peer, message)
            case VoteReply():
                self._on_vote_reply(peer, message)
            case SnapshotInstalled():
                self._on_snapshot_installed(peer, message)
            case TimeoutNow():
                if message.term == self.term and self.leader == peer:
                    self.campaign(handed_over=True)
            case _:
                raise AssertionError(f"not a message of the core: {message!r}")

    def tick(self) -> None:
        """Runs the timers. Call it several times per heartbeat."""
        now = self.clock()
        self.timer.tick(now, is_syncing=self.log.durable_position < self.log.position)
        if self.is_leader:
            for peer, progress in self.progress.items():
                progress.measure_lag(self.match_index[peer], self.commit_index, now)
                progress.estimate_arrival(now)
            self._silent_ms = tuple(
                (peer, int(silence_s * 1000)) for peer, silence_s in self.silent_s().items()
            )
            guards.report_silent_peers(self, self.peers, self.reachable)
            self._run_leader_rules()
        elif self.timer.is_due(now):
            self._on_election_timeout()
        if self.is_leader and now >= self._next_heartbeat:
            self.broadcast_due = True

    def peer_connected(self, peer: str) -> None:
        """Sends again whatever may have been lost with the previous connection."""
        self.connected.add(peer)
        if peer not in self.peers:
            return
        if self.is_leader:
            match_index = self.match_index[peer]
            self._restart_replication(peer, match_index + 1 if match_index else self.next_index[peer])
        if self._candidacy is not None and peer in self.voters:
            self._request_vote(peer, self._candidacy)
        if self._pre_votes is not None:
            self._request_pre_vote(peer)

    def peer_disconnected(self, peer: str) -> None:
        self.connected.discard(peer)
        if peer == self.leader:
            self.matched_term = 0

    def peer_gone(self, peer: str) -> None:
        """Starts an election at once if `peer` leads. Its connections are closed, and its port refuses new
        ones, so there is no need to wait for a timeout.

        The evidence may be false, as with a firewall that rejects packets. So it only starts a pre-vote,
        which fails unless a majority has lost the leader too. A promise for a read lease is still kept.
        """
        if peer != self.leader or self.is_leader:
            return
        self._step_down(self.term)
        now = self.clock()
        self.timer.leader_gone(now, turn=sum(voter < self.name for voter in self.voters if voter != peer))
        if self.timer.is_due(now):
            self._on_election_timeout()

    # --- terms and roles (§5.1) ---------------------------------------------------------------------------

    @property
    def leading(self) -> bool:
        """Whether this member is the leader and its state includes every acknowledged write (§8)."""
        return self.is_leader and self.last_applied >= self.noop_index

    def _role_changed(self, previous: Role) -> None:
        self._pre_votes = self._candidacy = None
        if self.is_leader:
            self.progress = {peer: self._new_progress(peer) for peer in self.peers}
            self.next_index, self.match_index = {}, {}
            self.timeout_now_sent = False
            self.broadcast_due = True
        elif previous == "leader":
            assert self.leader == self.name or self.term > self.last_term, f"two leaders in term {self.term}"
            self.timer.restart(self.clock())

    def _report_role(self) -> None:
        before = self._reported
        if before != (self.role, self.leader, self.term):
            if before is not None and (before.leader is not None or before.term != self.term):
                timeouts = AWAITED_ELECTIONS if before.term == self.term else 2 * AWAITED_ELECTIONS
                self._awaits_leader_until = self.clock() + timeouts * self.timing.election_timeout_s_max
            self._reported = _Standing(self.role, self.leader, self.term)
            self.on_role()

    def _step_down(self, term: int) -> None:
        """Becomes a follower without a leader. PySyncObj cannot learn a newer term from a response."""
        if term > self.term:
            self.set_term(term)
        self.set_role("follower")
        self.leader = None
        self._report_role()

    # --- pre-vote (thesis §9.6) ---------------------------------------------------------------------------

    def _on_election_timeout(self) -> None:
        self.timer.ran_out(self.clock(), len(self.voters))
        if self.is_voter:
            self._start_pre_vote()
        else:
            self._step_down(self.term)

    def _start_pre_vote(self) -> None:
        """Polls the voters without changing the term, so that a member that cannot win disturbs nobody."""
        self.set_role("candidate")
        self.leader = None
        self._report_role()
        self._pre_votes = {self.name}
        for peer in self.peers:
            self._request_pre_vote(peer)
        if is_majority(self._pre_votes, self.voters):
            self.campaign()

    def _request_pre_vote(self, peer: str) -> None:
        self.send(peer, PreVote(self.term + 1, self.last_index, self.last_term), 0)

    def _on_pre_vote(self, peer: str, message: PreVote) -> None:
        granted = (
            message.term > self.term
            and not self.is_leader
            and not self.timer.supports_someone(self.clock())
            and (message.last_log_term, message.last_log_index) >= (self.last_term, self.last_index)
        )
        # If two pre-votes cross, both could succeed and split the vote. So only the first name goes ahead.
        if granted and peer in self.connected and (self._pre_votes is None or peer < self.name):
            self._pre_votes = None
            self.timer.give_way(self.clock())
        self.send(peer, PreVoteReply(message.term, granted, self.term), 0)

    def _on_pre_vote_reply(self, peer: str, message: PreVoteReply) -> None:
        if message.current_term > self.term:
            self._step_down(message.current_term)
        elif message.granted and self._pre_votes is not None and message.term == self.term + 1:
            self._pre_votes.add(peer)
            if is_majority(self._pre_votes, self.voters):
                self.campaign()

    # --- elections (§5.2) ---------------------------------------------------------------------------------

    def campaign(self, *, handed_over: bool = False) -> None:
        """Starts an election, after a pre-vote or because the leader hands over (thesis §3.10)."""
        if not self.is_voter or self.is_leader:
            return
        self._pre_votes, term = None, self.term
        guards.hide_unsynced_entries(self)  # a sole voter goes on to commit
        self.pysyncobj_start_election()
        if self.term > term and not self.is_leader:
            self.timer.voted(self.clock())
            self._candidacy = _Candidacy(RequestVote(self.term, self.last_index, self.last_term, handed_over))
            for peer in self.peers:
                if peer in self.voters:
                    self._request_vote(peer, self._candidacy)
        self._report_role()

    def _request_vote(self, peer: str, candidacy: _Candidacy) -> None:
        self.send(peer, candidacy.request, guards.after_sync(self))

    def _on_request_vote(self, peer: str, message: RequestVote) -> None:
        now = self.clock()
        if self.timer.is_promised(now) and not message.handed_over:
            return  # the leader's lease may rest on our promise (thesis §4.2.3)
        granted = self.pysyncobj_vote(peer, message.term, message.last_log_index, message.last_log_term)
        self._report_role()
        if granted and self.leader is None:
            self._pre_votes = None
            self.timer.voted(now)
        # PySyncObj sends a vote only once, but that response may have been lost.
        granted = granted or (message.term, peer) == (self.term, self.voted_for)
        self.send(peer, VoteReply(self.term, granted), guards.after_sync(self) if granted else 0)

    def _on_vote_reply(self, peer: str, message: VoteReply) -> None:
        """A vote counts even after the timer has run out, as long as the candidacy lasts."""
        vote, candidacy = (peer, message.term), self._candidacy
        if message.term > self.term:
            self._step_down(message.term)
        elif message.granted and candidacy and guards.is_new_vote(vote, self.voters, candidacy.votes):
            candidacy.votes.add(vote)
            self.pysyncobj_count_vote(peer, message.term)
            self._report_role()

    # --- following a leader (§5.3) ------------------------------------------------------------------------

    def accept_leader(self, peer: str, term: int, sequence: int) -> bool:
        """Handles a leader's message that names no log position. Returns False if its term is stale."""
        self.pysyncobj_follow(peer, term, commit_index=0)
        if not self._leader_accepted(peer, term, sequence):
            return False
        self.send(peer, Echo(term, sequence, self.promise_ms), 0)
        return True

    def _on_commit(self, peer: str, message: Commit) -> None:
        self.pysyncobj_follow(peer, message.term, guards.matching_commit_index(self, message))
        self._leader_accepted(peer, message.term, 0)

    def _on_append_entries(self, peer: str, message: AppendEntries) -> None:
        term, sequence = message.term, message.sequence
        prev_index, prev_term, entries = guards.skip_known_entries(self, message)
        verified_index = prev_index + len(entries)
        commit_index = guards.verified_commit_index(message, verified_index)
        guards.hide_unverified_entries(self, verified_index)
        success, index = self.pysyncobj_append(peer, term, prev_index, prev_term, entries, commit_index)
        if not self._leader_accepted(peer, term, sequence):
            return
        self._silent_ms = message.silent_ms
        self.matched_term = term if success else 0
        if message.echo:
            self.send(peer, Echo(term, sequence, self.promise_ms), 0)
        if success:
            if (
                index < message.commit_index
                and self.log.bytes_behind(self.last_applied) > UNAPPLIED_BYTES_MAX
            ):
                index = min(index, self.last_applied)
            self.send(peer, AppendReply(term, sequence, True, index), guards.after_sync(self))
        elif message.acknowledged:
            raise older_copy(self.name, self.last_index, prev_index)
        else:
            self.send(peer, AppendReply(term, sequence, False, self._skip_term(index, prev_index)), 0)

    def _leader_accepted(self, peer: str, term: int, sequence: int) -> bool:
        """Returns whether PySyncObj followed `peer`. It ignores a stale leader, which is told our term."""
        if term != self.term:
            self.send(peer, AppendReply(self.term, sequence, False, self.last_index), 0)
            return False
        self.last_leader_contact = now = self.clock()
        self.timer.leader_heard(now)
        self._report_role()
        return True

    def _skip_term(self, probe_index: int, conflict_index: int) -> int:
        """Moves the next probe before the conflicting term, saving a round trip for each entry (§5.3)."""
        conflict_term = self.term_at(conflict_index)
        while probe_index > self.commit_index and self.term_at(probe_index) == conflict_term:
            probe_index -= 1
        return probe_index

    def part_received(self, peer: str) -> None:
        """Treats bulk data from the leader as a heartbeat, and from a follower as a sign of life.

        On a slow link, one message can take longer than an election timeout, and heartbeats or echoes queue
        behind it. Such a sign confirms no read and extends no lease, because it names no sequence number.
        """
        self.last_contact[peer] = now = self.clock()
        if self.is_leader:
            if peer in self.progress and peer in self.connected:
                self.progress[peer].last_response = now
        elif peer == self.leader and now >= self._partial_message_at + self.timing.heartbeat_s:
            self._partial_message_at = now
            self.timer.leader_heard(now)
            self.send(peer, Echo(self.term, 0, self.promise_ms), 0)

    # --- replicating as leader (§5.3) ---------------------------------------------------------------------

    def _new_progress(self, peer: str) -> Progress:
        # Only the next heartbeat's echo may show that entries have arrived, so the window must outlast one.
        window = LinkWindow(WINDOW_BYTES_MIN, 2 * self.timing.heartbeat_s, partial(self.round_trip_s, peer))
        return Progress(window, self.clock(), self.sequence)

    def append(self, payload: bytes) -> int:
        """Appends an entry to the leader's log and returns its index. The next `broadcast` sends it."""
        assert self.is_leader
        index = self.last_index + 1
        self._append_entry(payload, index, self.term)
        return index

    def broadcast(self, *, for_reads: bool = False) -> None:
        """Sends every connected peer the entries that it lacks, or else a heartbeat.

        Between two heartbeats, only reads need an echo. Leaving it out saves a quarter of a write's messages.
        """
        self.broadcast_due = self.commit_due = False
        self.sequence += 1
        now = self.clock()
        if for_reads or now >= self._next_heartbeat or self.committed_membership.level < WITH_OPTIONAL_ECHO:
            self._next_heartbeat = now + self.timing.heartbeat_s
        else:
            self._unechoed_sequence = self.sequence
        for peer in self.peers:
            if peer in self.connected:
                self._replicate(peer)

    def broadcast_commit(self) -> None:
        """Sends the commit index, so that followers apply now instead of after the next heartbeat."""
        self.commit_due = False
        term = self.term_at(self.commit_index)
        if self.is_leader and term is not None:
            self._send_to_connected(Commit(self.term, self.commit_index, term))

    def _send_to_connected(self, message: Message) -> None:
        for peer in self.peers:
            if peer in self.connected:
                self.send(peer, message, 0)

    def _replicate(self, peer: str) -> None:
        """Sends `peer` at least one message: a snapshot offer, entries, or a heartbeat."""
        prev_index = self.next_index[peer] - 1
        prev_term = self.term_at(prev_index)
        if prev_term is None:
            self.offer_snapshot(peer, self.sequence)
        elif self.progress[peer].window_open:
            self.pysyncobj_send_entries(peer, self.progress[peer].window.bytes)
        else:
            self._send_append(peer, prev_index, prev_term, [])

    def send_entries(self, peer: str, prev_term: int, entries: list[LogEntry]) -> None:
        """Sends `peer` entries that start at its `next_index` and are no longer in memory."""
        self._send_append(peer, self.next_index[peer] - 1, prev_term, entries)
        self.next_index[peer] += len(entries)

    def _restart_replication(self, peer: str, next_index: int) -> None:
        self.sequence += 1
        self.progress[peer].restart(self.sequence)
        self.pysyncobj_track(peer, next_index, success=False)
        self._replicate(peer)

    def _send_append(self, peer: str, prev_index: int, prev_term: int, entries: list[LogEntry]) -> bool:
        progress = self.progress[peer]
        acknowledged = progress.probing and 0 < prev_index == self.match_index[peer]
        echo = self.sequence != self._unechoed_sequence or progress.probing or not entries
        key = (self.term, self.sequence, self.commit_index, prev_index, len(entries), acknowledged, echo)
        shared = self._last_append
        if shared is None or shared.key != key:
            batch, size_bytes = [], 0
            for payload, _, term in entries:
                batch.append(Entry(term, payload))
                size_bytes += len(payload)
            message = AppendEntries(
                self.term,
                self.sequence,
                prev_index,
                prev_term,
                self.commit_index,
                tuple(batch),
                self._silent_ms,
                acknowledged,
                echo,
            )
            shared = self._last_append = _SharedAppend(key, message, size_bytes)
        self.send(peer, shared.message, 0)
        if entries:
            progress.sent(prev_index + len(entries), shared.size_bytes, self.sequence, self.clock())
        return progress.window_open

    def _on_append_reply(self, peer: str, message: AppendReply) -> None:
        if message.term > self.term:
            self._step_down(message.term)
        elif not guards.is_for_this_term(self, message):
            return
        elif message.success:
            self._on_acknowledgement(peer, message.match_index)
            if (
                self.first_index < self.next_index[peer] <= self.last_index
                and self.progress[peer].window_open
            ):
                self.pysyncobj_send_entries(peer, self.progress[peer].window.bytes)
        elif message.sequence >= self.progress[peer].probe_sequence:
            next_index = min(message.match_index + 1, self.next_index[peer] - 1)
            self._restart_replication(peer, max(next_index, self.match_index[peer] + 1))

    def _on_acknowledgement(self, peer: str, index: int) -> None:
        if index > self.last_index:
            return  # no follower can hold more of our log than we do
        next_index = self.next_index[peer]
        self.pysyncobj_track(peer, index + 1, success=True)
        guards.keep_entries_in_flight(self, peer, next_index)
        self.progress[peer].acknowledged(self.match_index[peer], self.clock())
        self.advance_commit()

    # --- committing and applying (§5.3, §5.4) -------------------------------------------------------------

    def advance_commit(self) -> None:
        """Commits what a majority of disks holds. Call it after each sync of the journal."""
        if not self.is_leader:
            return
        if len(self.voters) > 1 and max(self.match_index.values()) <= self.commit_index:
            return  # PySyncObj's tick is expensive, and without a new acknowledgement it has nothing to do
        if self.commit_index < self.log.durable_index:
            self._run_leader_rules()

    def _run_leader_rules(self) -> None:
        """Lets PySyncObj advance the commit index, and step down if it has lost its quorum (thesis §6.2)."""
        commit_index = self.commit_index
        guards.hide_unsynced_entries(self)
        self.pysyncobj_tick()
        if self.commit_index > commit_index:
            self.commit_due = True
        if not self.is_leader:
            self._report_role()

    def apply_committed(self) -> None:
        """Applies the committed entries in order. If `apply` raises, the next call starts with that entry."""
        self.pysyncobj_apply()

    def _apply_entry(self, payload: bytes) -> None:
        index = self.last_applied + 1
        term = self.term_at(index)
        assert term is not None
        self.apply(index, term, payload)
        if payload[:1] == MEMBERSHIP:
            self._forget_memberships_before(index)

    # --- confirming leadership for reads (thesis §6.4) ----------------------------------------------------

    def request_echoes(self) -> None:
        """Sends a new sequence number to every connected peer.

        Unless a broadcast is due anyway, the message names no log position, so each peer responds only once.
        """
        if self.broadcast_due:
            self.broadcast(for_reads=True)
        else:
            self.sequence += 1
            self._send_to_connected(Heartbeat(self.term, self.sequence))

    def _on_echo(self, peer: str, message: Echo) -> None:
        if self.is_leader and message.term == self.term and message.sequence <= self.sequence:
            self.progress[peer].on_echo(message.sequence, message.promise_ms, self.clock())

    def confirmed_sequence(self) -> int:
        """Returns the highest sequence number that a majority has echoed. Until then, nobody else led."""
        return self._majority_reached(self.sequence, lambda progress: progress.echoed)

    def is_majority_with(self, peer: str, instance: str) -> bool:
        """Returns whether this member and `peer`, on the disk `instance`, are a majority of the voters."""
        is_member = guards.is_from_member(self.disks, peer, instance)
        return is_majority((self.name, peer) if is_member else (self.name,), self.voters)

    @property
    def promise_ms(self) -> int:
        """How long after a leader's message this member votes for nobody else."""
        return int(self.timing.election_timeout_s_min * 1000) if self.timing.read_lease else 0

    def promised_ms(self, sequence: int) -> int:
        """Returns how long after the message `sequence` was sent a majority votes for nobody else.

        The result is 0 if no majority has echoed that message yet.
        """
        return self._majority_reached(
            self.promise_ms, lambda progress: progress.promise_ms if progress.echoed >= sequence else 0
        )

    def _majority_reached(self, own: int, peer_value: Callable[[Progress], int]) -> int:
        """Returns the highest value that a majority of the voters has reached."""
        reached = [
            own if name == self.name else peer_value(self.progress[name]) if name in self.progress else 0
            for name in self.voters
        ]
        return quorum_index(reached)

    # --- liveness -----------------------------------------------------------------------------------------

    @property
    def reachable(self) -> frozenset[str]:
        """On a leader, the members that have responded within an election timeout, including itself."""
        oldest = self.clock() - self.timing.election_timeout_s_max
        responsive = (peer for peer, progress in self.progress.items() if progress.last_response > oldest)
        return frozenset((self.name, *responsive))

    @property
    def matched_by_all(self) -> int:
        """On a leader, the last index that every reachable member holds. Otherwise, our own last index."""
        if not self.is_leader:
            return self.last_index
        reachable = self.reachable
        matches = (index for peer, index in self.match_index.items() if peer in reachable)
        return min(matches, default=self.last_index)

    def silent_s(self) -> dict[str, float]:
        """Returns the peers that do not respond, and for how many seconds each has been silent.

        A leader hears from every member and tells its followers. Followers hear from each other only while
        there is no leader, so then silence is counted from the leader's last message at the earliest.
        """
        if self.leader is not None and not self.is_leader:
            return {peer: silent_ms / 1000 for peer, silent_ms in self._silent_ms if peer in self.peers}
        reachable = self.reachable if self.is_leader else frozenset()
        if len(reachable) > len(self.peers):
            return {}
        now, started_at = self.clock(), max(self.timer.awake_since, self.last_leader_contact)
        silent_s = {
            peer: now - max(started_at, self.last_contact.get(peer, started_at)) for peer in self.peers
        }
        if self.is_leader:
            return {peer: seconds for peer, seconds in silent_s.items() if peer not in reachable}
        threshold_s = SILENT_ELECTIONS * self.timing.election_timeout_s_max
        return {peer: seconds for peer, seconds in silent_s.items() if seconds > threshold_s}

    def missing_quorum(self) -> str:
        """Describes the loss of quorum, or returns "" if a leader is known or a majority responds."""
        return "" if self.leader is not None else missing_quorum(self.voters, self.silent_s())

    @property
    def expects_leader(self) -> bool:
        """Whether a leader is known, or the next one is so likely that a request should wait for it."""
        return self.leader is not None or self.clock() < self._awaits_leader_until

    def why_no_leader(self) -> str:
        return self.missing_quorum() or "no leader is known here; an election takes about a second"

    # --- membership (thesis §4) ---------------------------------------------------------------------------

    def _membership_changed(self) -> None:
        if self.role == "candidate":  # a snapshot arrived, and the votes were counted by another membership
            self._step_down(self.term)
        if self.is_leader:
            assert self.is_voter, "PySyncObj counts the leader towards every majority"
            self.progress = {peer: self.progress.get(peer) or self._new_progress(peer) for peer in self.peers}
            self.next_index = {peer: self.next_index.get(peer, self.last_index + 1) for peer in self.peers}
            self.match_index = {peer: self.match_index.get(peer, 0) for peer in self.peers}
        self.on_membership()

    # --- snapshots (§7) -----------------------------------------------------------------------------------

    def installed(self, index: int, membership: Membership) -> None:
        """Continues after a snapshot at `index` has replaced the state, and the log was aligned with it."""
        assert index > self.last_applied
        self._restore_membership(index, membership)
        self.last_applied = index
        self.commit_index = max(self.commit_index, index)
        self.log.setRaftCommitIndex(self.commit_index)

    def _on_snapshot_installed(self, peer: str, message: SnapshotInstalled) -> None:
        if guards.is_for_this_term(self, message) and message.index <= self.last_index:
            self._on_acknowledgement(peer, message.index)
            self._restart_replication(peer, self.match_index[peer] + 1)
