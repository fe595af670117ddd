"""A node's staleness is the age of its data, not the time since it heard from a leader."""

from __future__ import annotations

import math

import pytest

from raftkv.node.staleness import Staleness
from raftkv.raft.messages import AppendEntries
from tests.unit.raft.bench import Node, Trio
from tests.unit.raft.core.failover import kill
from tests.unit.raft.health.bench import Cluster

STEP_S = 0.02
FRESH_S = 0.15  # a heartbeat, and a tick


class Observed(Cluster):
    def __init__(self) -> None:
        super().__init__()
        self.staleness = {name: Staleness(node.engine) for name, node in self.nodes.items()}
        self.pass_time(0.2)

    def pass_time(self, seconds: float) -> None:
        for _ in range(round(seconds / STEP_S)):
            self.wait(STEP_S)
            for staleness in self.staleness.values():
                staleness.tick()

    def age_s(self, node: Node) -> float:
        return self.staleness[node.name].seconds()


def test_the_data_of_a_quiet_cluster_is_fresh_without_any_reads() -> None:
    cluster = Observed()
    cluster.leader.put(b"a")
    cluster.pass_time(1)
    rounds = cluster.second.engine.reads.rounds
    cluster.pass_time(2)
    assert cluster.age_s(cluster.leader) == 0
    assert cluster.age_s(cluster.second) < FRESH_S
    assert cluster.second.engine.reads.rounds == rounds


def test_the_data_stays_fresh_under_writes() -> None:
    cluster = Observed()
    for _ in range(30):
        cluster.leader.put(b"a")
        cluster.pass_time(0.1)
        assert cluster.age_s(cluster.second) < FRESH_S


def test_messages_that_trickle_out_of_a_queue_make_nothing_fresh() -> None:
    cluster = Observed()
    leader, follower = cluster.leader, cluster.second
    queued: list[AppendEntries] = []
    receive, follower.engine.receive = follower.engine.receive, lambda _, __, message: queued.append(message)
    for _ in range(20):
        leader.put(b"a")
        cluster.settle()
    appends = [each for each in queued if type(each) is AppendEntries and each.entries]
    for message in appends[:15]:  # The gaps are too short to count as silence.
        receive(leader.name, leader.instance, message)
        cluster.pass_time(0.2)
    assert follower.engine.core.last_applied > appends[10].prev_log_index
    assert cluster.age_s(follower) >= 3 - cluster.timing.election_timeout_s_max - FRESH_S


def test_the_data_ages_while_a_member_hears_its_leader_but_lacks_writes() -> None:
    cluster = Observed()
    engine = cluster.second.engine
    engine.applier.suspended = True
    cluster.leader.put(b"a")
    cluster.pass_time(3)
    assert cluster.age_s(cluster.second) == pytest.approx(3, abs=FRESH_S)
    engine.applier.suspended = False
    cluster.pass_time(0.1)
    assert cluster.age_s(cluster.second) < FRESH_S


def test_a_message_that_was_held_up_makes_nothing_fresh() -> None:
    cluster = Observed()
    leader, follower = cluster.leader, cluster.second
    *_, old = (each for _, to, each in cluster.seen if to == follower.name and type(each) is AppendEntries)
    cluster.cut = {follower.name}
    leader.put(b"a")
    cluster.pass_time(3.1)
    follower.engine.receive(leader.name, leader.instance, old)
    assert cluster.age_s(follower) >= 3
    cluster.cut = set()
    cluster.pass_time(1.5)
    assert cluster.age_s(follower) < FRESH_S


def test_the_data_of_a_leader_ages_once_another_could_be_elected() -> None:
    cluster = Observed()
    cluster.cut = {cluster.leader.name}
    cluster.pass_time(0.3)
    assert cluster.age_s(cluster.leader) == 0
    cluster.pass_time(0.5)
    assert cluster.leader.engine.core.is_leader
    assert cluster.age_s(cluster.leader) > 0.25


def test_the_data_is_fresh_again_after_a_failover() -> None:
    cluster = Observed()
    kill(cluster, cluster.leader)
    cluster.pass_time(2)
    assert max(cluster.age_s(cluster.second), cluster.age_s(cluster.third)) < FRESH_S


def test_a_member_that_never_had_a_leader_has_data_of_any_age() -> None:
    assert Staleness(next(iter(Trio().nodes.values())).engine).seconds() == math.inf
