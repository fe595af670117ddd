"""A change of leader is quick when the old one has died, and fails no request."""

from __future__ import annotations

import itertools

import pytest

from raftkv.errors import NoLeader
from raftkv.raft.core.election_timer import Timing
from tests.unit.raft.bench import Trio, applied
from tests.unit.raft.core.failover import kill, leaders, others
from tests.unit.raft.requests.forwarding import Cluster


class Five(Trio):
    names = ("n1", "n2", "n3", "n4", "n5")


@pytest.mark.parametrize("kind", [Trio, Five])
def test_a_dead_leader_is_replaced_at_once_and_in_one_term(kind: type[Trio]) -> None:
    trio = kind()
    old = trio.elect()
    term, survivors = old.engine.core.term, others(trio, old)
    kill(trio, old, *survivors)
    trio.settle()
    [new] = leaders(survivors)
    assert new.engine.core.term == term + 1


@pytest.mark.parametrize(("first", "ahead"), list(itertools.product((0, 1), repeat=2)))
def test_failover_is_quick_whoever_notices_first_and_has_the_longer_log(first: int, ahead: int) -> None:
    trio = Trio()
    old = trio.elect()
    survivors = others(trio, old)
    trio.cut = {survivors[1 - ahead].name}
    old.put(b"a")
    trio.settle()
    for observer in (survivors[first], survivors[1 - first]):
        kill(trio, old, observer)
        trio.wait(0.04)
    trio.wait(0.1)
    assert leaders(survivors) == [survivors[ahead]]


def test_one_follower_that_takes_the_leader_for_dead_causes_no_election() -> None:
    trio = Trio()
    leader = trio.elect()
    term = leader.engine.core.term
    for follower in others(trio, leader) * 10:
        follower.engine.peer_gone(leader.name)
        trio.wait(0.2)
        assert follower.engine.core.leader == leader.name
    assert {node.engine.core.term for node in trio.nodes.values()} == {term}


def test_a_follower_that_dies_causes_no_election() -> None:
    trio = Trio()
    leader = trio.elect()
    term, (dead, survivor) = leader.engine.core.term, others(trio, leader)
    kill(trio, dead, leader, survivor)
    trio.wait(3)
    assert (survivor.engine.core.leader, survivor.engine.core.term) == (leader.name, term)


def test_a_read_lease_is_waited_out_although_the_leader_seems_dead() -> None:
    trio = Trio(timing=Timing(read_lease=True))
    old = trio.elect()
    trio.wait(1)
    survivors = others(trio, old)
    kill(trio, old, *survivors)
    assert old.engine.holds_read_lease()
    while old.engine.holds_read_lease():
        assert not leaders(survivors)
        trio.wait(0.02)
    trio.wait(0.25)
    assert leaders(survivors)


@pytest.mark.parametrize("backer", [0, 1])
def test_a_follower_does_not_campaign_while_a_read_lease_rests_on_its_promise(backer: int) -> None:
    """The other follower was cut off and has promised nothing, so it would vote for the backer."""
    trio = Trio(timing=Timing(read_lease=True))
    old = trio.elect()
    survivors = others(trio, old)
    trio.cut = {survivors[1 - backer].name}
    trio.wait(1.5)
    kill(trio, old, survivors[backer])
    assert old.engine.holds_read_lease()
    for _ in range(100):
        trio.wait(0.02)
        assert not (old.engine.holds_read_lease() and leaders(survivors))
    assert leaders(survivors)


def test_requests_wait_through_an_election() -> None:
    cluster = Cluster()
    earlier_read = cluster.follower.read()
    kill(cluster, cluster.leader, cluster.follower)
    assert cluster.follower.engine.core.leader is None
    write, read = cluster.append(b"a"), cluster.follower.read()
    cluster.wait(1.2)
    applied(write)
    assert earlier_read == read == [None]


def test_requests_stop_waiting_when_no_leader_comes() -> None:
    cluster = Cluster()
    kill(cluster, cluster.leader, cluster.follower)
    cluster.cut.add(cluster.third.name)
    write, read = cluster.append(b"a"), cluster.follower.read()
    cluster.wait(2.1)
    assert [type(outcome) for outcome in (*write, *read)] == [NoLeader, NoLeader]
    with pytest.raises(NoLeader):
        cluster.append(b"b")


@pytest.mark.parametrize("succeeds", [True, False])
def test_a_handover_fails_no_write_and_keeps_their_order(succeeds: bool) -> None:
    cluster = Cluster()
    old = cluster.leader
    cluster.cut = set() if succeeds else {cluster.third.name}
    old.held_lanes = {"journal"}
    outcomes = [cluster.append(b"a", node=old)]
    old.work()
    outcomes.append(cluster.append(b"b", node=old))  # It is queued behind the sync of the first.
    assert old.engine.transfer_leadership(cluster.third.name)
    outcomes.append(cluster.append(b"c", node=old))
    reads = [old.read(), cluster.follower.read()]
    cluster.settle()
    outcomes.append(cluster.append(b"d", node=old))
    old.held_lanes = set()
    cluster.wait(1.2)
    assert old.engine.core.is_leader != succeeds
    for outcome in outcomes:
        applied(outcome)
    assert reads == [[None], [None]]
    assert cluster.log == b"abcd"
