"""Both sides of an election (Raft §5.2), and the pre-vote before it (thesis §9.6). No I/O.

PySyncObj grants and counts the votes. `election_timer.py` decides when a member campaigns.

A vote and a vote request leave only once the term and the vote are durable. A pre-vote changes neither, so it
waits for no disk.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from raftkv.raft.core import guards
from raftkv.raft.core.election_timer import ANY_TIME, EARLY, LATE, TimerState
from raftkv.raft.core.quorum import is_majority
from raftkv.raft.core.state import MemberState
from raftkv.raft.messages import AT_ONCE, PreVote, PreVoteReply, RequestVote, VoteReply


@dataclass(slots=True)
class _Candidacy:
    request: RequestVote
    votes: set[tuple[str, int]] = field(default_factory=set)  # the voter and term of each that was counted


class Election:
    """One member's part in elections, as a candidate and as a voter.

    A timeout leads to a pre-vote, a majority of pre-votes to `campaign`, and a majority of votes elects it.
    """

    def __init__(self, raft: MemberState) -> None:
        self._raft = raft
        self.may_campaign = True  # False while its state is known to be wrong (`health/agreement.py`)
        # Both are None unless the member is a candidate. They are independent: after a timeout, it asks for
        # pre-votes for the next term while late votes can still win it the current one.
        self._pre_votes: set[str] | None = None  # Who would vote for it in the next term, including itself.
        self._candidacy: _Candidacy | None = None  # It ends when the term, role or membership changes.
        self._ranks: Mapping[str, tuple[int, ...]] = {}  # see `set_ranks`
        self._chosen: tuple[int, float] | None = None  # For which term an operator chose it, and when.

    def set_ranks(self, ranks: Mapping[str, tuple[int, ...]], contenders: Collection[str]) -> None:
        """Lets the voters with the highest rank campaign first. `contenders` are those that could succeed the
        leader. Ranks affect only timing, so if members disagree about them, an election is merely slower.
        """
        self._ranks = ranks
        name, timer = self._raft.name, self._raft.timer
        if any(self._outranks(other, name) for other in contenders):
            timer.window = LATE
        else:
            timer.window = EARLY if any(self._outranks(name, other) for other in contenders) else ANY_TIME

    def _outranks(self, one: str, other: str) -> bool:
        return self._ranks.get(one, ()) > self._ranks.get(other, ())

    def _precedes(self, one: str, other: str) -> bool:
        """Orders the voters by rank, and then by name."""
        return self._outranks(one, other) or (one < other and not self._outranks(other, one))

    def tick(self, now: float) -> None:
        if self._raft.timer.is_due(now):
            self._on_timeout()

    def role_changed(self) -> None:
        self._pre_votes = self._candidacy = None

    def peer_connected(self, peer: str) -> None:
        """Repeats the open requests, which the peer may have missed without a connection."""
        if self._candidacy is not None and peer in self._raft.members.peers:
            self._request_vote(peer, self._candidacy)
        if self._pre_votes is not None:
            self._request_pre_vote(peer)

    def peer_gone(self, peer: str) -> None:
        """Starts an election at once if `peer` leads. Its connections are closed, and its port refuses new
        ones, so there is no need to wait for a timeout.

        The evidence may be false, as with a firewall that rejects packets. So it only starts a pre-vote,
        which fails unless a majority has lost the leader too. A promise for a read lease is still kept.
        """
        raft = self._raft
        if peer != raft.leader or raft.is_leader:
            return
        raft.step_down(raft.term)
        now = raft.clock()
        # The remaining voters campaign one after another.
        position = sum(voter != peer and self._precedes(voter, raft.name) for voter in raft.members.voters)
        raft.timer.leader_gone(now, position)
        self.tick(now)

    def _on_timeout(self) -> None:
        """Begins a pre-vote. A member that can't campaign, such as a learner, only forgets its leader."""
        raft = self._raft
        raft.timer.ran_out(raft.clock(), len(raft.members.voters))
        if raft.members.is_voter and self.may_campaign:
            self._start_pre_vote()
        else:
            raft.step_down(raft.term)

    def _start_pre_vote(self) -> None:
        """Polls the voters without changing the term, so that a member that cannot win disturbs nobody."""
        raft = self._raft
        raft.set_role("candidate")
        raft.leader = None
        raft.report_role()
        self._pre_votes = {raft.name}
        for peer in raft.members.peers:
            self._request_pre_vote(peer)
        if is_majority(self._pre_votes, raft.members.voters):
            self.campaign()

    def _request_pre_vote(self, peer: str) -> None:
        raft = self._raft
        raft.send(peer, PreVote(raft.term + 1, raft.last_index, raft.last_term), AT_ONCE)

    def on_pre_vote(self, peer: str, message: PreVote) -> None:
        """Grants a pre-vote if this member has not recently heard a leader or cast a vote, and the peer's log
        could win its vote (§5.4.1).
        """
        raft = self._raft
        is_up_to_date = (message.last_log_term, message.last_log_index) >= (raft.last_term, raft.last_index)
        is_free = not raft.is_leader and not raft.timer.supports_someone(raft.clock())
        granted = message.term > raft.term and is_free and is_up_to_date
        is_as_current = (message.last_log_term, message.last_log_index) == (raft.last_term, raft.last_index)
        if granted and is_as_current and self._outranks(raft.name, peer):
            self._overtake(peer)
        # If two pre-votes cross, both could succeed and split the vote. So only one goes ahead.
        peer_goes_first = self._pre_votes is None or self._precedes(peer, raft.name)
        if granted and peer_goes_first and peer in raft.connected:
            self._pre_votes = None
            raft.timer.pre_vote_granted(raft.clock())
        raft.send(peer, PreVoteReply(message.term, granted, raft.term), AT_ONCE)

    def _overtake(self, peer: str) -> None:
        """Makes a lower-ranked candidate withdraw, by asking for its pre-vote before granting it ours.

        Members time out at different moments, so this member may not have requested pre-votes yet, or may
        have been rejected for asking too early. It overtakes only in the first election after losing the
        leader. Otherwise, a high-ranked member that cannot win would block every election.
        """
        timer = self._raft.timer
        if not timer.had_leader_lately(self._raft.clock()):
            return
        if self._pre_votes is not None:
            self._request_pre_vote(peer)
        elif timer.state is TimerState.FOLLOWING:
            self._on_timeout()

    def on_pre_vote_reply(self, peer: str, message: PreVoteReply) -> None:
        raft = self._raft
        if message.current_term > raft.term:
            raft.step_down(message.current_term)
        elif message.granted and self._pre_votes is not None and message.term == raft.term + 1:
            self._pre_votes.add(peer)
            if is_majority(self._pre_votes, raft.members.voters):
                self.campaign()

    def take_over(self, *, by_hand: bool) -> None:
        """Campaigns at the leader's request. `by_hand` means that an operator chose this member."""
        self.campaign(handed_over=True)
        if by_hand:
            self.mark_chosen()

    def mark_chosen(self) -> None:
        """Records that an operator wants this member to lead the current term."""
        self._chosen = (self._raft.term, self._raft.clock())

    @property
    def chosen_s_ago(self) -> float | None:
        """The time since an operator chose this member to lead the current term, or None if none did."""
        term, at = self._chosen or (None, 0.0)
        return self._raft.clock() - at if term == self._raft.term else None

    def campaign(self, *, handed_over: bool = False) -> None:
        """Starts an election, after a pre-vote or because the leader hands over (thesis §3.10)."""
        raft = self._raft
        if not raft.members.is_voter or raft.is_leader or not self.may_campaign:
            return
        self._pre_votes = None
        previous_term = raft.term
        raft.pysyncobj_start_election(guards.last_synced_index(raft))
        if raft.term > previous_term and not raft.is_leader:
            raft.timer.voted(raft.clock())
            self._candidacy = _Candidacy(RequestVote(raft.term, raft.last_index, raft.last_term, handed_over))
            # A learner's vote is not counted. It gets the request so that it knows of the election, and keeps
            # its clients waiting for as long as the voters do (`expects_leader`).
            for peer in raft.members.peers:
                self._request_vote(peer, self._candidacy)
        raft.report_role()

    def _request_vote(self, peer: str, candidacy: _Candidacy) -> None:
        self._raft.send(peer, candidacy.request, guards.after_sync(self._raft))

    def on_request_vote(self, peer: str, message: RequestVote) -> None:
        """A granted vote waits for the disk, or a restart could grant a second one in the same term."""
        raft = self._raft
        now = raft.clock()
        if raft.timer.is_promised(now) and not message.handed_over:
            return  # the leader's lease may rest on our promise (thesis §4.2.3)
        granted = raft.pysyncobj_vote(peer, message.term, message.last_log_index, message.last_log_term)
        raft.report_role()
        if granted and raft.leader is None:
            self._pre_votes = None
            raft.timer.voted(now)
        # PySyncObj sends a vote only once, but that response may have been lost.
        granted = granted or (message.term, peer) == (raft.term, raft.voted_for)
        raft.send(peer, VoteReply(raft.term, granted), guards.after_sync(raft) if granted else AT_ONCE)

    def on_vote_reply(self, peer: str, message: VoteReply) -> None:
        """A vote counts even after the timer has run out, as long as the candidacy lasts."""
        raft = self._raft
        vote, candidacy, voters = (peer, message.term), self._candidacy, raft.members.voters
        if message.term > raft.term:
            raft.step_down(message.term)
        elif message.granted and candidacy and guards.is_new_vote(vote, voters, candidacy.votes):
            candidacy.votes.add(vote)
            raft.pysyncobj_count_vote(peer, message.term)
            raft.report_role()
