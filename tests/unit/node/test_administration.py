"""How a node changes members, hands over and reports, on three engines in virtual time."""

from __future__ import annotations

from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from raftkv.errors import CommitTimeout, NoLeader, NotLeader, QuorumAtRisk, TransferFailed
from raftkv.metrics import Sample
from raftkv.node.measures import Measures
from raftkv.node.raft_node import RaftNode
from raftkv.raft.health.assessment import Condition
from raftkv.raft.membership import Demote, Promote, Remove, Substitute
from raftkv.raft.messages import PreVote, RequestVote, TimeoutNow
from raftkv.raft.status import Divergence
from tests.unit.node.bench import TIMEOUT_S, Bench, bench
from tests.unit.raft.health.bench import NO_ROOM, afflict

__all__ = ["bench"]


def metrics_of(node: RaftNode) -> dict[str, float]:
    return {
        " ".join((each.name, *each.labels.values())): each.value
        for each in node.samples()
        if isinstance(each, Sample)
    }


def test_a_plan_changes_nothing_and_predicts_the_voters(bench: Bench) -> None:
    leader, second, third = bench.leader.name, bench.second.name, bench.third.name
    for change, voters in (
        (Demote(second), {leader, third}),
        (Promote(second), {leader, second, third}),
        (Demote(third), {leader, second}),
        (Substitute(second, by=third), {leader, third}),
        (Remove(third), {leader}),
    ):
        before, plan = bench.leader.engine.membership, bench.node.plan_membership(change)
        assert (bench.leader.engine.membership, plan.before.voters) == (before, before.voters)
        assert set(plan.after.voters) == bench.change(change) == voters
        assert set(bench.leader.engine.core.committed_membership.voters) == voters


def test_a_substitution_does_not_succeed_before_the_learner_votes(bench: Bench) -> None:
    bench.change(Demote(bench.third.name))
    bench.promotes = False
    with pytest.raises(CommitTimeout):
        bench.change(Substitute(bench.second.name, by=bench.third.name))
    for member in (bench.leader, bench.third):
        peers = bench.node_of(member).status().peers
        assert {each.name: (each.role, each.promoting) for each in peers} == {
            bench.leader.name: ("leader", False),
            bench.third.name: ("learner", True),
        }
    assert (
        metrics_of(bench.node_of(bench.third)).items()
        >= {"members voter": 1, "members learner": 1, "role learner": 1, "role follower": 0}.items()
    )


def test_no_change_may_rely_on_a_disk_that_has_just_hung(bench: Bench) -> None:
    bench.second.held_lanes = {"journal"}
    for member in (bench.third, bench.leader):
        with pytest.raises(QuorumAtRisk):
            bench.change(Remove(member.name))
    assert bench.elections == 0
    assert bench.change(Remove(bench.second.name)) == {bench.leader.name, bench.third.name}


@pytest.mark.parametrize("change", [Demote, Remove])
def test_a_leader_leaves_the_end_of_its_vote_to_a_successor(bench: Bench, change: type) -> None:
    with pytest.raises(NotLeader):
        bench.change(change(bench.leader.name))
    assert (bench.elections, len(bench.leader.engine.membership.voters)) == (1, 3)


@pytest.mark.parametrize("is_named", [False, True])
def test_leadership_goes_only_where_it_is_sent(bench: Bench, is_named: bool) -> None:
    for target, elections in ((bench.leader, 0), (bench.third, 1)):
        to, among = (target.name, ()) if is_named else (None, [target.name])
        bench.run(bench.node.transfer_leadership(to, among))
        assert (bench.node.leadership.leader, bench.elections) == (target.name, elections)
        assert (target.engine.core.election.chosen_s_ago is not None) == is_named


@pytest.mark.parametrize("lost_campaigns", [1, 2])
@pytest.mark.parametrize("is_named", [False, True])
def test_a_transfer_is_repeated_once_if_the_leader_is_elected_again(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, is_named: bool, lost_campaigns: int
) -> None:
    def reaches(sender: str, _receiver: str) -> bool:
        messages = [message for _, _, message in bench.seen]
        transfers = sum(isinstance(each, TimeoutNow) for each in messages)
        is_rival = sender != bench.leader.name and isinstance(messages[-1], PreVote | RequestVote)
        return not (is_rival and transfers <= lost_campaigns)

    monkeypatch.setattr(bench, "reaches", reaches)

    with pytest.raises(TransferFailed) if lost_campaigns == 2 else nullcontext():
        bench.run(bench.node.transfer_leadership(bench.third.name if is_named else None))

    assert (bench.leader.engine.core.is_leader, bench.elections) == (lost_campaigns == 2, 2 + lost_campaigns)


def test_a_transfer_that_cannot_begin_or_end_is_an_error(bench: Bench) -> None:
    bench.cut = {bench.third.name}
    for to, among in (("n9", ()), (None, ["n9"]), (bench.third.name, ())):
        with pytest.raises(TransferFailed):
            bench.run(bench.node.transfer_leadership(to, among))
    for to, among in ((bench.second.name, ()), (None, [bench.second.name])):
        bench.leader.engine.transfer_leadership(bench.third.name)
        with pytest.raises(NoLeader):
            bench.run(bench.node.transfer_leadership(to, among))
    assert bench.elections == 0


@pytest.mark.parametrize("leaves", [False, True])
def test_a_leader_hands_over_and_drains_only_if_it_leaves(bench: Bench, leaves: bool) -> None:
    bench.run(bench.node.leave(timeout_s=TIMEOUT_S) if leaves else bench.node.hand_over())
    report = bench.node.status()
    assert (report.role, report.draining, report.ready) == ("follower", leaves, not leaves)


def test_the_status_and_the_metrics_show_each_members_progress(bench: Bench) -> None:
    leader, second, third = bench.leader.name, bench.second.name, bench.third.name
    afflict(bench.second, NO_ROOM)
    bench.cut = {third}
    bench.leader.put(b"committed")
    bench.wait(1.5)
    bench.leader.put(b"not synced")
    bench.leader.held_lanes = {"journal"}
    bench.leader.work()

    report, last = bench.node.status(), bench.node.last_index
    assert {
        each.name: (each.match_index, each.lag, each.reachable, each.unfit, each.round_trip_ms)
        for each in report.peers
    } == {
        leader: (last, 0, True, (), None),
        second: (last - 1, 1, True, ("no_room",), 2),
        third: (last - 2, 2, False, (), 2),
    }
    assert (report.journal.last_index, report.journal.last_term) == (last, report.term)
    assert report.journal.durable_index == report.commit_index == report.applied_index == last - 1
    expected = {
        "failures_tolerated": 0,
        "proposals_in_flight": 1,
        f"peer_lag {leader}": 0,
        f"peer_lag {third}": 2,
        f"peer_match_index {third}": last - 2,
        f"peer_reachable {second}": 1,
        f"peer_reachable {third}": 0,
        f"peer_contact_seconds {third}": pytest.approx(1.6, abs=0.15),
        "peer_round_trip_seconds n9": 0.002,
        "peer_backlog_bytes n9": 7,
    }
    assert metrics_of(bench.node).items() >= expected.items()
    followers = bench.node_of(bench.second).status()
    assert (followers.leader_url, {each.lag for each in followers.peers}) == (f"http://{leader}:2", {None})
    assert [defect.reason for defect in followers.unfit] == ["no_room"]


def test_the_status_and_the_metrics_follow_a_snapshot(bench: Bench) -> None:
    taken = []
    bench.leader.engine.compaction.request(taken.append)
    assert (bench.node.status().snapshot.state, metrics_of(bench.node)["snapshot_running"]) == ("writing", 1)
    bench.wait(0.1)
    shown, metrics = bench.node.status().snapshot, metrics_of(bench.node)
    for field in ("id", "index", "term", "bytes"):
        assert getattr(shown, field) == getattr(taken[0], field)
    assert (shown.state, metrics["snapshots_made"], metrics["snapshot_failing"]) == ("idle", 1, 0)
    assert metrics["snapshot_time_seconds"] == taken[0].time_ms / 1000


def test_only_a_defect_that_clients_would_notice_ends_readiness_while_it_lasts(bench: Bench) -> None:
    for condition, is_ready in (
        (NO_ROOM, True),
        (Condition(expired_api_certificates=["a"]), False),
        (Condition(), True),
    ):
        afflict(bench.leader, condition)
        bench.wait(0.25)
        assert (bench.node.status().ready, bench.node.status().started) == (is_ready, True)


def test_a_node_adds_its_own_problems_to_those_of_its_surroundings(bench: Bench) -> None:
    node = bench.node
    node._external_condition = lambda: Condition(headroom_bytes=5)
    assert node._condition() == Condition(headroom_bytes=5, space_bytes=123, failing_jobs=[])
    node.supervisor = Mock(lasting_failures=lambda: {"job": "error"})
    node.engine.agreement.divergence = Divergence(7, "aa", "bb", "n9")
    node.drain()
    condition = node._condition()
    assert (condition.failing_jobs, condition.not_ready) == ([("job", "error")], node.status().ready_reason)
    assert "n9" in condition.divergence


def test_a_leader_counts_as_changed_only_in_a_new_term() -> None:
    measures = Measures()
    for leader, term, changes in (("n1", 1, 0), (None, 1, 0), ("n1", 1, 0), ("n1", 2, 1), ("n2", 3, 2)):
        measures.note_leader(leader, term)
        assert measures.leader_changes == changes
