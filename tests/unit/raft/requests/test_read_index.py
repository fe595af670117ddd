"""The rules of ReadIndex, one message at a time. With five voters, one follower makes no quorum."""

from __future__ import annotations

import math
import random

import pytest

from raftkv.errors import NoLeader, NotReady
from raftkv.raft.core.election_timer import Timing
from raftkv.raft.messages import (
    NO_OP,
    NO_READ_INDEX,
    AppendReply,
    Echo,
    Heartbeat,
    ReadIndexReply,
    ReadIndexRequest,
    VoteReply,
)
from raftkv.raft.requests.read_index import ReadIndex
from tests.unit.core_bench import Bench, instance_of


class Member(Bench):
    def __init__(self, voters: int = 5, seed: int = 1) -> None:
        super().__init__(voters=("n1", "n2", "n3", "n4", "n5")[:voters])
        self.reads = ReadIndex(self.core, random.Random(seed))

    def hear(self, message, *peers: str) -> None:
        for peer in peers or ("n2", "n3"):
            self.receive(peer, message)
            self.reads.advance()

    def win(self) -> None:
        self.core.election.campaign()
        self.hear(VoteReply(self.core.term, True))

    def commit(self) -> None:
        self.hear(AppendReply(self.core.term, self.core.replication.sequence, True, self.core.last_index))

    def echo(self, *peers: str) -> None:
        self.hear(Echo(self.core.term, self.core.replication.sequence), *peers)

    def read(self, timeout_s: float = math.inf) -> list:
        outcome = []
        self.reads.add(outcome.append, timeout_s)
        self.reads.advance()
        return outcome

    def ask(self, request: int, term: int = 1) -> None:
        self.reads.on_request("n2", instance_of("n2"), ReadIndexRequest(term, request))
        self.reads.advance()

    def reply(self, request: ReadIndexRequest, index: int = 1, peer: str = "n2", term: int = 1) -> None:
        self.reads.on_reply(peer, ReadIndexReply(term, request.request, index))
        self.reads.advance()

    def messages(self, kind: type) -> list:
        """Returns those that don't wait for the disk."""
        return [message for _, message, position in self.sent if type(message) is kind and not position]


@pytest.fixture
def leader() -> Member:
    member = Member()
    member.win()
    member.commit()
    return member


@pytest.fixture
def follower() -> Member:
    member = Member()
    member.hear(Heartbeat(1, 1), "n2")
    return member


@pytest.mark.parametrize("voters", [3, 5])
def test_a_new_leader_confirms_no_read_before_its_no_op_is_applied(voters: int) -> None:
    member = Member(voters)
    member.win()
    read = member.read()
    member.ask(7)
    member.echo()
    assert read == member.messages(ReadIndexReply) == []
    member.commit()
    member.echo()
    assert (read, member.messages(ReadIndexReply)) == ([None], [ReadIndexReply(1, 7, 2)])


def test_a_round_needs_a_majority_and_confirms_only_reads_that_came_before_it(leader: Member) -> None:
    first, second = leader.read(), leader.read()
    leader.ask(7)
    leader.echo("n2")
    assert first == []
    leader.echo("n3")
    assert (first, second, leader.messages(ReadIndexReply)) == ([None], [], [])
    leader.echo()
    assert (second, len(leader.messages(ReadIndexReply)), leader.reads.rounds) == ([None], 1, 2)


@pytest.mark.parametrize(("terms", "sequences"), [(-1, 0), (0, -1), (0, 1)])
def test_an_echo_of_any_other_message_confirms_nothing(leader: Member, terms: int, sequences: int) -> None:
    read = leader.read()
    leader.hear(Echo(leader.core.term + terms, leader.core.replication.sequence + sequences))
    assert read == []


def test_the_read_index_excludes_what_is_not_committed(leader: Member) -> None:
    leader.core.append(NO_OP)
    leader.ask(7)
    leader.echo()
    assert leader.messages(ReadIndexReply) == [ReadIndexReply(1, 7, leader.core.last_index - 1)]


def test_a_deposed_leader_refuses_its_followers_and_asks_its_successor(leader: Member) -> None:
    leader.ask(6, term=0)
    leader.ask(7)
    leader.ask(8)
    read = leader.read()
    leader.receive("n2", Heartbeat(2, 1))
    leader.reads.role_changed()
    leader.ask(9, term=2)
    replies = [(reply.request, reply.index) for reply in leader.messages(ReadIndexReply)]
    assert (replies, read) == ([(6, -1), (7, -1), (8, -1), (9, -1)], [])
    leader.reply(*leader.messages(ReadIndexRequest), term=2)
    assert read == [None]


@pytest.mark.parametrize("flaw", [{"peer": "n3"}, {"term": 2}, {"index": -1}, {"index": 2}], ids=str)
def test_a_follower_needs_an_index_from_its_leader_that_it_has_applied(follower: Member, flaw: dict) -> None:
    read = follower.read()
    follower.reply(*follower.messages(ReadIndexRequest), **flaw)
    assert read == []


def test_a_response_to_a_request_from_before_a_restart_confirms_nothing(follower: Member) -> None:
    follower.read()
    restarted = Member(seed=2)
    restarted.hear(Heartbeat(1, 1), "n2")
    read = restarted.read()
    restarted.reply(*follower.messages(ReadIndexRequest))
    assert read == []


@pytest.mark.parametrize("term", [1, 2], ids=["request lost", "leader changed"])
def test_a_follower_asks_again_for_all_of_its_reads(follower: Member, term: int) -> None:
    reads = [follower.read(), follower.read()]
    assert follower.reads.rounds == 1
    if term == 1:
        follower.clock.now += follower.core.timing.election_timeout_s_min
    else:
        follower.receive("n2", Heartbeat(term, 1))
        follower.reads.role_changed()
    follower.reads.advance()
    follower.reply(follower.messages(ReadIndexRequest)[-1], term=term)
    assert (reads, follower.reads.rounds) == ([[None], [None]], 2)


def test_a_read_ends_once_at_its_deadline_in_every_stage(follower: Member) -> None:
    unapplied = follower.read(1.375)
    follower.reply(*follower.messages(ReadIndexRequest), index=9)
    reads, patient = [unapplied, follower.read(1.375), follower.read(1.375)], follower.read()
    for step_s, expected in ((1.25, []), (0.125, [NotReady]), (1, [NotReady])):
        follower.clock.now += step_s
        follower.reads.tick()
        assert [list(map(type, read)) for read in reads] == [expected] * 3
    assert ("within 1.38 s" in str(unapplied[0]), patient) == (True, [])


@pytest.mark.parametrize("end", [type(None), NotReady, NoLeader])
def test_a_read_is_forgotten_however_it_ends(follower: Member, end: type) -> None:
    for _ in range(3):
        follower.hear(Heartbeat(1, 1), "n2")
        outcomes = []
        for _ in range(2):
            follower.reads.add(outcomes.append, 1)
        assert follower.reads.has_reads
        if end is NoLeader:
            follower.wait(3.5)
        elif end is NotReady:
            follower.clock.now += 1
        else:
            follower.reads.advance()
            follower.reply(follower.messages(ReadIndexRequest)[-1])
        follower.reads.tick()
        assert list(map(type, outcomes)) == [end, end]
        assert not follower.reads.has_reads


def test_a_request_from_another_term_confirms_no_leader() -> None:
    """With three voters, one from this term would."""
    leader = Member(voters=3)
    leader.win()
    leader.commit()
    for term, index in ((0, NO_READ_INDEX), (1, leader.core.commit_index)):
        leader.reads.on_request("n2", instance_of("n2"), ReadIndexRequest(term, 7))
        assert leader.sent[-1][1] == ReadIndexReply(1, 7, index)


def test_a_reply_that_no_read_waits_for_is_ignored() -> None:
    follower = Member()
    follower.hear(Heartbeat(1, 1), "n2")
    follower.reads.on_reply("n2", ReadIndexReply(1, 0, 1))
    outcome = follower.read()
    follower.reads.advance()
    assert outcome == []


def test_a_sole_voter_confirms_a_read_at_once() -> None:
    member, outcome = Member(voters=1), []
    member.tick()
    member.tick()
    member.reads.add(outcome.append)
    member.reads.advance()
    assert outcome == [None]


@pytest.mark.parametrize(
    ("ending", "holds"),
    [("none", True), ("deposed", False), ("elected again", False), ("not configured", False)],
)
def test_a_lease_belongs_to_one_term_of_a_leader_that_wants_it(ending: str, holds: bool) -> None:
    leader = Member(voters=3)
    leader.core.timing = Timing(read_lease=ending != "not configured")
    leader.win()
    leader.commit()
    leader.reads.tick()
    leader.core.replication.request_echoes()
    leader.hear(Echo(1, leader.core.replication.sequence, promise_ms=500))
    leader.reads.tick()
    if ending in ("deposed", "elected again"):
        leader.core.step_down(1)
    if ending == "elected again":
        leader.win()
        leader.commit()
    assert leader.reads.confirmed_now() == holds
