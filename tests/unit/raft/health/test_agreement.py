"""Members compare their state hashes. One that a majority contradicts withdraws, and no other does."""

from __future__ import annotations

import logging

import pytest

from raftkv.errors import NotReady
from raftkv.kv.operations import Put
from raftkv.raft.health.agreement import HASH_INTERVAL_S, ROUNDS_MAX
from raftkv.raft.health.assessment import Condition
from raftkv.raft.health.records import quorum_of
from raftkv.raft.messages import StateHash
from raftkv.raft.status import Divergence
from tests.unit.core_bench import instance_of
from tests.unit.raft.bench import Node, Trio, applied, leader_with_lagging_follower
from tests.unit.raft.health.bench import Cluster, afflict

OTHER = b"x" * 16


def write(trio: Trio, leader: Node, count: int = 3) -> None:
    for number in range(count):
        leader.put(b"key/%d" % number)
        trio.settle()
        trio.wait(HASH_INTERVAL_S)


def corrupt(node: Node) -> None:
    machine = node.engine.machine
    machine.apply(machine.applied_index, machine.log_time_ms, Put(b"planted", node.name.encode()))


def contradicted(trio: Trio) -> list[Node]:
    return [node for node in trio.nodes.values() if node.engine.agreement.contradiction]


def alarmed(trio: Trio) -> list[Node]:
    return [node for node in trio.nodes.values() if node.engine.agreement.divergence]


def hear(node: Node, sender: Node, index: int, state_hash: bytes) -> None:
    node.engine.receive(sender.name, sender.instance, StateHash(sender.engine.core.term, index, state_hash))


def test_followers_compare_and_agree() -> None:
    cluster = Cluster()
    write(cluster, cluster.leader)
    assert not alarmed(cluster)
    for node in (cluster.second, cluster.third):
        status = node.engine.agreement.status()
        assert (status.mismatches, status.checked_index) == (0, cluster.leader.engine.core.last_applied)
        assert status.checks >= 2


def test_a_contradicted_follower_serves_nothing_but_still_stores(caplog: pytest.LogCaptureFixture) -> None:
    cluster = Cluster()
    wrong = cluster.second
    corrupt(wrong)
    write(cluster, cluster.leader)
    assert contradicted(cluster) == alarmed(cluster) == [wrong]
    errors = [record.message.split()[0] for record in caplog.records if record.levelno >= logging.ERROR]
    assert errors == ["state_diverged"]
    assert wrong.engine.agreement.mismatches >= 2
    with pytest.raises(NotReady, match="raftkv member replace"):
        wrong.read()
    assert not wrong.engine.forwards_writes  # It would take their results from its own state.
    cluster.cut = {cluster.third.name}
    outcome = cluster.leader.put(b"needs its acknowledgement")
    cluster.settle()
    assert applied(outcome)


def test_a_contradicted_leader_hands_over_and_its_followers_are_cleared() -> None:
    cluster = Cluster()
    cluster.wait(2 * HASH_INTERVAL_S)
    corrupt(cluster.leader)
    cluster.leader.put(b"a")
    cluster.settle()
    assert contradicted(cluster) == alarmed(cluster) == [cluster.leader]
    assert [node.engine.core.leading for node in (cluster.second, cluster.third)].count(True) == 1
    assert not cluster.leader.engine.core.is_leader


def test_a_read_that_waits_is_rejected_with_the_verdict() -> None:
    cluster = Cluster()
    cluster.cut = {cluster.second.name}
    outcome = cluster.second.read()
    cluster.settle()
    for sender in (cluster.leader, cluster.third):
        assert not outcome
        hear(cluster.second, sender, cluster.second.engine.core.last_applied, OTHER)
    assert [type(error) for error in outcome] == [NotReady]
    assert not cluster.second.engine.reads.has_reads


def test_a_contradicted_member_does_not_campaign_even_if_it_is_asked_to() -> None:
    cluster = Cluster()
    corrupt(cluster.second)
    write(cluster, cluster.leader)
    assert cluster.leader.engine.transfer_leadership(cluster.second.name)
    cluster.wait(5)
    assert cluster.elections == 0
    cluster.cut = {cluster.leader.name}
    cluster.wait(5)
    assert cluster.third.engine.core.leading
    assert cluster.second.engine.core.campaigns == 0


@pytest.mark.parametrize("not_ready", ["", "it is contradicted"])
def test_only_a_contradicted_member_is_no_successor_and_no_spare(not_ready: str) -> None:
    cluster = Cluster()
    afflict(cluster.second, Condition(divergence="at index 7", not_ready=not_ready))
    cluster.wait(1)
    assert quorum_of(cluster.leader.engine.health.records).tolerance == (0 if not_ready else 1)
    assert cluster.leader.engine.transfer_leadership(cluster.second.name) == (not not_ready)


def test_two_hashes_raise_an_alarm_until_the_third_decides() -> None:
    cluster = Cluster()
    cluster.cut = {cluster.third.name}
    corrupt(cluster.leader)
    write(cluster, cluster.leader)
    assert (contradicted(cluster), alarmed(cluster)) == ([], [cluster.second])
    outcome = cluster.second.read()
    cluster.settle()
    assert outcome == [None]
    cluster.reconnect()
    cluster.wait(1)  # No write is needed.
    assert contradicted(cluster) == alarmed(cluster) == [cluster.leader]


def test_followers_keep_their_alarm_under_a_wrong_leader_of_the_previous_release() -> None:
    cluster = Cluster()
    cluster.leader.engine.agreement.on_message = lambda *_: None
    corrupt(cluster.leader)
    write(cluster, cluster.leader)
    assert (contradicted(cluster), alarmed(cluster)) == ([], [cluster.second, cluster.third])


def test_three_different_hashes_contradict_nobody() -> None:
    cluster = Cluster()
    corrupt(cluster.second)
    corrupt(cluster.third)
    write(cluster, cluster.leader)
    assert (contradicted(cluster), alarmed(cluster)) == ([], [cluster.second, cluster.third])


def test_a_member_that_returns_to_an_idle_cluster_is_checked() -> None:
    cluster = Cluster()
    write(cluster, cluster.leader)
    corrupt(cluster.second)
    cluster.reconnect()
    cluster.settle()
    assert contradicted(cluster) == [cluster.second]


def test_a_hash_from_another_disk_does_not_count() -> None:
    cluster = Cluster()
    engine = cluster.second.engine
    hear(cluster.second, cluster.leader, engine.core.last_applied, OTHER)
    message = StateHash(engine.core.term, engine.core.last_applied, OTHER)
    engine.receive(cluster.third.name, instance_of("n9"), message)
    engine.receive("n9", instance_of("n9"), message)
    assert not contradicted(cluster)


def test_a_verdict_from_before_a_restart_ends_only_with_a_confirmation_of_its_index() -> None:
    cluster = Cluster()
    agreement, core = cluster.second.engine.agreement, cluster.second.engine.core
    agreement.contradict(Divergence(core.last_applied + 2, "00", "11", cluster.leader.name))
    write(cluster, cluster.leader, 1)
    assert contradicted(cluster) == [cluster.second]
    write(cluster, cluster.leader, 1)
    assert not alarmed(cluster)
    assert cluster.leader.engine.transfer_leadership(cluster.second.name)
    cluster.settle()
    assert core.leading


def test_a_snapshot_from_the_leader_ends_the_verdict() -> None:
    trio, leader, lagging = leader_with_lagging_follower()
    agreement = lagging.engine.agreement
    agreement.contradict(Divergence(1_000, "00", "11", leader.name))
    trio.cut.clear()
    trio.wait(1.0)
    assert lagging.engine.machine.keys == 40
    assert not alarmed(trio)
    write(trio, leader)
    assert agreement.checks
    assert agreement.mismatches == 0


def test_each_member_sends_at_most_one_hash_a_second_and_none_while_idle() -> None:
    cluster = Cluster()
    cluster.wait(HASH_INTERVAL_S)
    cluster.seen.clear()
    cluster.wait(3 * HASH_INTERVAL_S)
    for number in range(20):
        cluster.leader.put(b"key/%d" % number)
        cluster.settle()
    links = [(sender, to) for sender, to, message in cluster.seen if isinstance(message, StateHash)]
    assert len(links) == len(set(links)) == 6


def test_a_hash_is_compared_only_at_its_index_even_in_the_middle_of_a_batch() -> None:
    cluster = Cluster()
    follower, agreement = cluster.second, cluster.second.engine.agreement
    write(cluster, cluster.leader, 1)
    index = follower.engine.core.last_applied
    agreement.rounds.clear()
    for at in (index - 1, index + 2):
        hear(follower, cluster.leader, at, OTHER)
    assert agreement.divergence is None
    follower.engine.applier.suspended = True
    for number in range(3):
        cluster.leader.put(b"%d" % number)
        cluster.settle()
    follower.engine.applier.suspended = False
    follower.engine.tick()
    assert (agreement.divergence.index, agreement.divergence.leaders_hash) == (index + 2, OTHER.hex())


def test_a_member_that_lags_keeps_the_rounds_that_it_reaches_next() -> None:
    cluster = Cluster()
    follower = cluster.second
    index = follower.engine.core.last_applied
    for at in range(index + 1, index + 3 * ROUNDS_MAX):
        hear(follower, cluster.third, at, OTHER)
    assert len(follower.engine.agreement.rounds) == ROUNDS_MAX
    assert index + 1 in follower.engine.agreement.rounds


def test_a_member_that_does_not_know_its_hash_is_not_judged() -> None:
    cluster = Cluster()
    cluster.second.engine.machine._hashes.hash = b""
    write(cluster, cluster.leader)
    assert not alarmed(cluster)
