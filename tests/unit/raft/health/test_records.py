"""Each member's record says what it can do, and the quorum, changes of membership and admission follow it."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from raftkv.errors import QuorumAtRisk
from raftkv.raft.core.quorum import Quorum
from raftkv.raft.engine_setup import HISTORY
from raftkv.raft.health.assessment import Condition
from raftkv.raft.health.records import MemberRecord, quorum_of, voter_with_least_memory
from raftkv.raft.journal_syncs import SYNC_S_MAX
from raftkv.raft.membership import Remove, check_quorum, check_successor
from tests.unit.raft.bench import Node
from tests.unit.raft.core.failover import kill
from tests.unit.raft.health.bench import Cluster, afflict
from tests.unit.raft.health.sample_records import BEHIND, STALLED, records

DOWN = {"responds": False}
STOPPING = {"unfit": ("stopping",)}
FULL = {"lacks_disk": True}
LEARNER = {"is_voter": False}


def without(members: list[MemberRecord], name: str) -> list[MemberRecord]:
    return [member for member in members if member.name != name]


def quorum_at(node: Node) -> Quorum:
    return quorum_of(node.engine.health.records_for(node.engine.membership))


@pytest.mark.parametrize(
    ("members", "reachable", "tolerance"),
    [
        (records(), 3, 1),
        (records(4, n4=LEARNER | DOWN), 3, 1),
        (records(n3={"unfit": ("disk_slow", "no_room"), "data_bytes_max": 0}), 3, 1),
        (records(n3=DOWN), 2, 0),
        (records(n3=STALLED), 3, 0),
        (records(n3=BEHIND), 3, 0),
        (records(n3=STOPPING), 3, 0),
        (records(n3=FULL), 3, 0),
        (records(n1=FULL, n2=FULL, n3=FULL), 3, 0),  # Deletes still commit, so the quorum is not lost.
        (records(n2=STALLED, n3=DOWN), 2, -1),
        (records(n2={"unreached": ("n3",)}), 3, 0),  # Without n1, nobody could be elected.
        (records(5, n2={"unreached": ("n3",)}), 5, 1),
        (records(5, n2={"unreached": ("n5",)}, n5=DOWN), 4, 1),
    ],
)
def test_only_voters_that_could_carry_on_are_spare(members: list, reachable: int, tolerance: int) -> None:
    quorum = quorum_of(members)
    assert (quorum.reachable, quorum.tolerance) == (reachable, tolerance)


@pytest.mark.parametrize(
    ("fault", "cause"),
    [
        (DOWN, "n3 does not respond"),
        (STALLED, "n3 stores no entries: the disk is full"),
        (BEHIND, "n3 has been behind its leader for 20 s"),
        (STOPPING, "n3 is stopping"),
        (FULL, "n3 has no disk space left"),
    ],
)
def test_only_the_failing_voter_may_be_removed(fault: dict[str, Any], cause: str) -> None:
    before = records(n3=fault)
    with pytest.raises(QuorumAtRisk, match=cause):
        check_quorum(before, without(before, "n2"))
    check_quorum(before, without(before, "n3"))


def test_a_promotion_must_leave_a_majority_of_the_larger_cluster() -> None:
    before = records(4, n2=DOWN, n3=DOWN, n4=LEARNER)
    with pytest.raises(QuorumAtRisk, match="3 of the voters n1, n2, n3, n4 must respond"):
        check_quorum(before, [replace(member, is_voter=True) for member in before])


def test_a_successor_needs_only_its_own_links() -> None:
    check_successor(records(n1={"unreached": ("n2",)}, n2={"unreached": ("n1",)}))
    with pytest.raises(QuorumAtRisk, match="n1 can't reach n2"):
        check_successor(records(2, n1={"unreached": ("n2",)}))


def test_a_leader_that_bridges_a_cut_link_is_not_removed() -> None:
    cluster = Cluster()
    plan = cluster.leader.engine.changes.plan
    plan(Remove(cluster.leader.name))
    cluster.second.engine.peer_disconnected(cluster.third.name)
    cluster.wait(0.5)
    with pytest.raises(QuorumAtRisk, match=f"{cluster.second.name} can't reach {cluster.third.name}"):
        plan(Remove(cluster.leader.name))
    plan(Remove(cluster.third.name))


def test_members_can_be_replaced_while_all_disks_are_full() -> None:
    before = records(n1=FULL, n2=FULL, n3=FULL)
    check_quorum(before, without(before, "n3"))


@pytest.mark.parametrize(("other", "tightest"), [({}, "n3"), (DOWN, "n2"), (STALLED, "n2"), (LEARNER, "n2")])
def test_only_a_working_voter_limits_the_data(other: dict[str, Any], tightest: str) -> None:
    members = records(n2={"data_bytes_max": 9}, n3={"data_bytes_max": 0} | other)
    assert voter_with_least_memory(members).name == tightest
    assert voter_with_least_memory(members[:1]) is None


@pytest.mark.parametrize("seconds", [4.0, SYNC_S_MAX + 1], ids=["behind", "stalled"])
def test_every_member_learns_that_a_disk_hangs_and_that_it_works_again(seconds: float) -> None:
    cluster = Cluster()
    cluster.third.held_lanes = {"journal"}
    cluster.leader.put(b"a")
    cluster.wait(seconds)
    quorums = [quorum_at(node) for node in cluster.nodes.values()]
    assert {(quorum.reachable, quorum.tolerance) for quorum in quorums} == {(3, 0)}
    with pytest.raises(QuorumAtRisk, match=cluster.third.name):
        cluster.leader.engine.changes.plan(Remove(cluster.second.name))

    cluster.third.held_lanes = set()
    cluster.third.work()
    cluster.wait(0.5)
    assert {quorum_at(node).tolerance for node in cluster.nodes.values()} == {1}
    cluster.leader.engine.changes.plan(Remove(cluster.second.name))


@pytest.mark.parametrize("hangs", [True, False])
@pytest.mark.parametrize("role", ["third", "leader"])
def test_only_a_new_entry_proves_a_disk(role: str, hangs: bool) -> None:
    cluster = Cluster()
    engine = cluster.leader.engine
    after = engine.changes.plan(Remove(cluster.second.name))
    getattr(cluster, role).held_lanes = {"journal"} if hangs else set()
    index = engine.append_no_op()
    assert engine.changes.lacking_for_quorum(after, index) == sorted(after.voters)
    cluster.wait(0.1)
    late = [getattr(cluster, role).name] if hangs else []
    assert engine.changes.lacking_for_quorum(after, index) == late


def test_a_member_that_an_uncommitted_change_removes_no_longer_counts() -> None:
    cluster = Cluster()
    engine = cluster.leader.engine
    cluster.leader.held_lanes = {"journal"}
    engine.change_membership(Remove(cluster.second.name), lambda _: None)
    cluster.wait(SYNC_S_MAX + 1)
    for node in (cluster.leader, cluster.third):
        assert quorum_of(node.engine.health.records_of(cluster.nodes)).tolerance == -1


@pytest.mark.parametrize("noticed", [True, False], ids=["process dies", "machine fails"])
def test_a_new_leader_never_counts_its_dead_predecessor(noticed: bool) -> None:
    cluster = Cluster()
    survivors = (cluster.second, cluster.third)
    kill(cluster, cluster.leader, *(survivors if noticed else ()))
    for node in survivors if noticed else ():
        node.engine.peer_disconnected(cluster.leader.name)
    while not any(node.engine.core.leading for node in survivors):
        cluster.wait(0.02)
    assert [quorum_at(node).reachable for node in survivors] == [2, 2]


def test_a_handover_costs_no_tolerance() -> None:
    cluster = Cluster()
    cluster.leader.engine.transfer_leadership(cluster.second.name)
    cluster.settle()
    assert cluster.second.engine.core.leading
    assert {quorum_at(node).tolerance for node in cluster.nodes.values()} == {1}


@pytest.mark.parametrize("limits", [(1000, 2000), (2000, 1000)])
def test_the_voter_with_the_least_memory_sizes_the_history(limits: tuple[int, int]) -> None:
    cluster = Cluster()
    for follower, limit in zip((cluster.second, cluster.third), limits, strict=True):
        afflict(follower, Condition(history_bytes_max=limit))
    cluster.wait(1.5)
    assert {node.engine.machine.history.window.bytes for node in cluster.nodes.values()} == {1000}


def test_the_history_fits_into_the_memory_of_every_voter() -> None:
    cluster = Cluster()
    for limit, expected in ((1000, 1000), (2 * HISTORY.bytes, HISTORY.bytes), (None, HISTORY.bytes)):
        afflict(cluster.third, Condition(history_bytes_max=limit))
        cluster.wait(1.5)
        assert cluster.third.engine.machine.history.window.bytes == expected
