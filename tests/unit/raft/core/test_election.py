"""Each rule of an election, on one core whose messages the test delivers."""

from __future__ import annotations

from unittest import mock

import pytest

from raftkv.raft.core.election_timer import ElectionTimer
from raftkv.raft.messages import Heartbeat, PreVote, PreVoteReply, RequestVote, TimeoutNow, VoteReply
from tests.unit.core_bench import Bench

FIVE = ("n1", "n2", "n3", "n4", "n5")
LOG_END = (1, 0)  # the index and term of each member's last entry


def asked(bench: Bench, kind: type) -> list[str]:
    """Returns the peers that were sent such a message since the last call."""
    peers = [peer for peer, message, _ in bench.sent if isinstance(message, kind)]
    bench.sent.clear()
    return peers


def polling(name: str = "n2", **members) -> Bench:
    """Returns a member that has just asked for pre-votes for term 1."""
    bench = Bench(name, **members)
    while not asked(bench, PreVote):
        assert bench.clock.now < 1002
        bench.wait(0.01)
    return bench


def following(name: str, **members) -> Bench:
    bench = Bench(name, **members)
    bench.receive("n1", Heartbeat(1, 1))
    bench.sent.clear()
    return bench


def grants_pre_vote(bench: Bench, term: int, peer: str = "n3") -> bool:
    (reply,) = bench.receive(peer, PreVote(term, *LOG_END))
    return reply.granted


def test_a_pre_vote_is_granted_only_for_a_later_term() -> None:
    bench = Bench()
    bench.core.step_down(5)
    assert [grants_pre_vote(bench, term) for term in (5, 6)] == [False, True]


def test_a_timeout_makes_a_candidate_that_asks_once_and_keeps_its_term() -> None:
    bench = following("n2")
    bench.core.role_is_new = False
    while not asked(bench, PreVote):
        bench.wait(0.01)
    core = bench.core
    assert (core.role, core.leader, core.term, core.role_is_new, core.campaigns) == (
        "candidate",
        None,
        1,
        True,
        0,
    )
    bench.wait(0.4)
    assert asked(bench, PreVote) == []


def test_a_learner_forgets_a_silent_leader() -> None:
    bench = following("n4", learners=("n4",))
    bench.wait(0.4)
    assert bench.core.leader == "n1"
    bench.wait(0.7)
    assert (bench.core.leader, bench.sent) == (None, [])


@pytest.mark.parametrize(
    ("rival", "is_connected", "yields"), [("n1", True, True), ("n1", False, False), ("n3", True, False)]
)
def test_of_two_crossing_pre_votes_only_the_first_name_goes_ahead(rival, is_connected, yields) -> None:
    """A rival that can't get the response would win nothing."""
    bench = polling()
    if not is_connected:
        bench.core.peer_disconnected(rival)
    assert grants_pre_vote(bench, 1, rival)

    bench.receive(rival, PreVoteReply(1, True, 0))
    assert bench.core.term == (0 if yields else 1)


def test_a_pre_vote_counts_only_for_the_poll_that_it_answers() -> None:
    idle = Bench()
    idle.receive("n2", PreVoteReply(1, True, 0))
    assert idle.core.term == 0

    bench = polling()
    bench.receive("n1", PreVoteReply(7, True, 0))
    assert bench.core.term == 0
    bench.receive("n1", PreVoteReply(1, True, 0))
    assert (bench.core.term, asked(bench, RequestVote)) == (1, ["n1", "n3"])
    bench.receive("n3", PreVoteReply(2, True, 0))
    assert (bench.core.term, bench.core.campaigns) == (1, 1)


def test_whoever_has_voted_refuses_pre_votes_even_if_it_voted_for_itself() -> None:
    candidate, voter = polling(), Bench("n2")
    candidate.receive("n1", PreVoteReply(1, True, 0))
    voter.core.role_is_new = False
    voter.receive("n1", RequestVote(1, *LOG_END))
    assert (voter.core.role_is_new, voter.core.campaigns) == (True, 0)
    assert [grants_pre_vote(bench, 2) for bench in (candidate, voter)] == [False, False]


def test_a_reconnect_repeats_only_the_requests_that_are_still_open() -> None:
    bench = polling(learners=("n4",))

    def repeated(kind: type) -> list[str]:
        bench.sent.clear()
        for peer in ("n1", "n4", "stranger"):
            bench.core.peer_connected(peer)
        return asked(bench, kind)

    assert (repeated(PreVote), repeated(RequestVote)) == (["n1", "n4"], [])
    bench.receive("n1", PreVoteReply(1, True, 0))
    assert (repeated(PreVote), repeated(RequestVote)) == ([], ["n1", "n4"])
    bench.receive("n3", Heartbeat(1, 1))
    assert repeated(RequestVote) == []


def test_when_the_leaders_process_ends_the_others_campaign_in_the_order_of_their_names() -> None:
    second, third = following("n2"), following("n3")
    for bench in (second, third):
        bench.core.election.peer_gone("n1")
        assert bench.core.leader is None
    assert (asked(second, PreVote), asked(third, PreVote)) == (["n1", "n3"], [])
    third.wait(0.04)
    assert asked(third, PreVote)


def test_a_voter_that_has_granted_a_pre_vote_gives_up_its_turn() -> None:
    bench = following("n3", voters=FIVE)
    bench.core.election.peer_gone("n1")
    assert grants_pre_vote(bench, 2, "n4")
    bench.wait(0.4)
    assert asked(bench, PreVote) == []


def test_the_end_of_any_other_process_deposes_nobody() -> None:
    follower, leader = following("n2"), Bench()
    leader.lead()
    follower.core.election.peer_gone("n3")
    leader.core.election.peer_gone("n1")
    assert (follower.core.leader, leader.core.is_leader) == ("n1", True)


def test_only_a_handover_of_the_current_term_starts_a_campaign() -> None:
    bench = following("n2")
    bench.receive("n1", TimeoutNow(0))
    assert bench.core.term == 1

    bench.core.role_is_new = False
    bench.receive("n1", TimeoutNow(1))
    assert (bench.core.term, bench.core.role_is_new) == (2, True)
    bench.core.role_is_new = False
    bench.receive("n1", VoteReply(2, True))
    assert (bench.core.is_leader, bench.core.role_is_new) == (True, True)


@pytest.mark.parametrize("voters", [("n1",), ("n1", "n2", "n3")])
def test_a_leader_does_not_campaign(voters: tuple[str, ...]) -> None:
    bench = Bench(voters=voters)
    bench.tick() if len(voters) == 1 else bench.lead()
    bench.core.election.campaign()
    assert (bench.core.is_leader, bench.core.term) == (True, 1)


def test_a_deposed_leader_gives_its_successor_a_whole_timeout() -> None:
    bench = Bench()
    bench.lead()
    bench.clock.now += 5
    bench.core.role_is_new = False
    bench.receive("n2", VoteReply(2, False))
    assert (bench.core.leader, bench.core.role_is_new) == (None, True)

    bench.sent.clear()
    bench.wait(0.4)
    assert bench.sent == []


def test_a_follower_announces_a_leader_once() -> None:
    bench, announced = Bench("n2"), []
    for sequence in (1, 2):
        bench.core.role_is_new = False
        bench.receive("n1", Heartbeat(1, sequence))
        announced.append(bench.core.role_is_new)
    assert announced == [True, False]


@pytest.mark.parametrize(
    ("term", "timeouts"), [(1, 2), (2, 4)], ids=["the leader is lost", "an election has begun"]
)
def test_requests_wait_for_the_next_leader_only_for_a_while(term: int, timeouts: int) -> None:
    bench = following("n2")
    bench.clock.now += 100
    assert bench.core.expects_leader
    bench.core.step_down(term)
    bench.clock.now += timeouts - 0.1
    assert bench.core.expects_leader
    bench.clock.now += 0.2
    assert not bench.core.expects_leader


@pytest.mark.parametrize("is_syncing", [False, True])
def test_a_voters_own_sync_does_not_count_against_its_candidate(is_syncing: bool) -> None:
    bench = Bench("n2")
    bench.log.automatic = not is_syncing
    bench.receive("n1", RequestVote(1, *LOG_END))
    bench.wait(1.1)
    assert bool(asked(bench, PreVote)) != is_syncing


@pytest.mark.parametrize("handed_over", [False, True])
def test_a_promise_to_the_leader_yields_only_to_the_leaders_own_handover(handed_over: bool) -> None:
    bench = following("n2")
    with mock.patch.object(ElectionTimer, "is_promised", return_value=True):
        replies = bench.receive("n3", RequestVote(2, *LOG_END, handed_over))
    assert replies == [VoteReply(2, True)] * handed_over


def test_a_vote_ends_the_voters_own_poll_even_in_the_same_term() -> None:
    bench = Bench("n2")
    bench.core.step_down(1)
    while not asked(bench, PreVote):
        bench.wait(0.01)
    assert bench.receive("n1", RequestVote(1, *LOG_END)) == [VoteReply(1, True)]
    bench.receive("n3", PreVoteReply(2, True, 1))
    assert bench.core.term == 1


@pytest.mark.parametrize("has_majority", [False, True])
def test_a_learner_waits_longer_only_once_an_election_has_begun(has_majority: bool) -> None:
    candidate, learner = polling("n2", learners=("n4",)), Bench("n4", learners=("n4",))
    for bench in (candidate, learner):
        bench.wait(1.1)
    candidate.receive("n3", PreVoteReply(1, has_majority, 0))
    for peer, message, _ in candidate.sent:
        if peer == "n4":
            learner.receive("n2", message)
    for _, reply, _ in learner.sent:
        candidate.receive("n4", reply)

    learner.wait(3.9)
    assert (learner.core.expects_leader, candidate.core.is_leader) == (has_majority, False)
    learner.wait(0.2)
    assert not learner.core.expects_leader
