"""A leader's read lease expires before another node can become leader (thesis §6.4.1)."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from raftkv.raft.core.election_timer import Timing
from raftkv.raft.messages import Heartbeat, RequestVote
from tests.unit.raft.bench import Node, Trio

LEASES = Timing(read_lease=True)


@pytest.fixture
def trio() -> Trio:
    return Trio(timing=LEASES)


def with_lease(trio: Trio) -> Node:
    leader = trio.elect()
    trio.wait(0.3)
    assert leader.engine.holds_read_lease()
    return leader


def lease_holders(trio: Trio) -> Iterator[list[str]]:
    """Samples for two seconds which nodes could serve a read immediately."""
    for _ in range(100):
        trio.wait(0.02)
        yield [name for name, node in trio.nodes.items() if node.engine.holds_read_lease()]


def test_a_leader_read_needs_no_messages_and_a_follower_read_needs_one_request(trio: Trio) -> None:
    leader = with_lease(trio)
    trio.seen.clear()
    reads = [node.read() for node in trio.nodes.values()]
    trio.settle()
    assert reads == [[None]] * 3
    assert not any(isinstance(message, Heartbeat) for _, _, message in trio.seen)
    assert {to for _, to, _ in trio.seen if to != leader.name} == trio.nodes.keys() - {leader.name}


def test_a_partitioned_leaders_lease_expires_before_a_new_leader_is_elected(trio: Trio) -> None:
    old = with_lease(trio)
    trio.cut = {old.name}
    holders = [names for names in lease_holders(trio) if names]
    assert all(len(names) == 1 for names in holders)
    assert holders[0] == [old.name]
    assert holders[-1] != [old.name]


def test_no_vote_is_granted_during_a_lease_promise_even_after_a_restart(trio: Trio) -> None:
    leader = with_lease(trio)
    follower, candidate = (node for node in trio.nodes.values() if node is not leader)
    term = leader.engine.core.term
    restarted = Node(trio, follower.name, follower.instance)
    for node in (follower, restarted):
        before = node.engine.core.term
        node.engine.receive(candidate.name, candidate.instance, RequestVote(term + 1, 100, term))
        assert (node.engine.core.term, node.engine.core.voted_for) != (term + 1, candidate.name)
        assert node.engine.core.term == before
    trio.clock.now += LEASES.election_timeout_s_min
    follower.engine.receive(candidate.name, candidate.instance, RequestVote(term + 1, 100, term))
    assert follower.engine.core.voted_for == candidate.name


def test_a_lease_starts_when_the_heartbeat_is_sent_however_late_the_response(trio: Trio) -> None:
    leader = with_lease(trio)
    trio.clock.now += 0.1
    leader.engine.tick()  # This sends a heartbeat.
    while leader.outbox:
        peer, message = leader.outbox.popleft()
        trio.nodes[peer].engine.receive(leader.name, leader.instance, message)
    trio.clock.now += 0.4
    trio.settle()  # The echoes arrive.
    leader.engine.tick()
    trio.clock.now += 0.1
    assert not leader.engine.holds_read_lease()


def test_leadership_transfer_ends_the_lease_first_and_does_not_wait(trio: Trio) -> None:
    old = with_lease(trio)
    successor = trio.follower_of(old)
    trio.cut = {successor.name}
    old.engine.transfer_leadership(successor.name)
    trio.settle()
    assert not old.engine.holds_read_lease()  # Its messages may still arrive.
    trio.cut = set()
    old.engine.core.replication.timeout_now_sent = False
    old.engine.transfer.to = None
    old.engine.transfer_leadership(successor.name)
    trio.wait(0.1)
    assert successor.engine.core.leading


def test_there_is_no_lease_without_promises_from_followers() -> None:
    trio = Trio()
    leader = trio.elect()
    leader.engine.core.timing = LEASES
    assert not any(lease_holders(trio))


def test_the_lease_of_a_single_member_expires(trio: Trio) -> None:
    """Another member may join at any time."""
    leader = with_lease(trio)
    leader.engine.core.members.voters = frozenset({leader.name})
    trio.wait(0.1)
    assert leader.engine.holds_read_lease()
    trio.clock.now += LEASES.election_timeout_s_min
    assert not leader.engine.holds_read_lease()


def test_a_lease_read_waits_for_committed_entries_to_be_applied(trio: Trio) -> None:
    """A follower may already have served those entries."""
    leader = with_lease(trio)
    leader.engine.core.commit_index += 1
    assert not leader.engine.holds_read_lease()
