"""Scripted tests of membership changes: quorum arithmetic, the core's log entries and the engine's checks.

Properties that need many schedules are tested by the simulation (tests/sim/members.py).
"""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from raftkv.errors import (
    BadRequest,
    ChangeInFlight,
    MemberExists,
    NoLeader,
    NoSuchMember,
    NotCaughtUp,
    QuorumAtRisk,
)
from raftkv.model import (
    Applied,
    Identity,
    Member,
    Membership,
    Predecessor,
    Reconfigured,
    StoreIdentity,
    StoreList,
)
from raftkv.node.peers.admission import Hello, check_admission
from raftkv.node.peers.known_members import KnownMembers
from raftkv.raft.membership import (
    Add,
    Bind,
    Change,
    Demote,
    Move,
    Promote,
    Raise,
    Redirect,
    Remember,
    Remove,
    Substitute,
    changed,
    decode_membership,
    encode_membership,
)
from raftkv.raft.messages import (
    AppendEntries,
    AppendReply,
    Echo,
    Entry,
    PreVoteReply,
    RequestVote,
    SnapshotInstalled,
    VoteReply,
)
from raftkv.raft.protocol import PROTOCOL
from tests.unit.core_bench import Bench, MemoryLog, instance_of, membership_of
from tests.unit.raft.bench import Node, Trio

THREE = membership_of(("n1", "n2", "n3"))
EMPTY_DISK = "e" * 32
N4 = Member("n4", "n4:1", "http://n4:2")


def after(membership: Membership, *changes: Change) -> Membership:
    for index, change in enumerate(changes, 2):
        membership = changed(membership, change, term=1, index=index)
    return membership


# --- arithmetic ------------------------------------------------------------------------------------------


def test_a_new_member_is_a_learner_until_promoted() -> None:
    added = after(THREE, Add(N4, promote=True))
    assert (added.voters, added.learners, added.promoting) == (("n1", "n2", "n3"), ("n4",), ("n4",))
    assert added.instance("n4") == ""
    bound = after(THREE, Add(N4, promote=True), Bind("n4", "4" * 32))
    assert bound.instance("n4") == "4" * 32
    promoted = after(THREE, Add(N4, promote=True), Bind("n4", "4" * 32), Promote("n4"))
    assert (promoted.voters, promoted.learners, promoted.promoting) == (("n1", "n2", "n3", "n4"), (), ())
    assert promoted.version == (1, 4)
    removed = after(THREE, Remove("n2"))
    assert removed.names == ("n1", "n3")
    assert removed.instance("n2") is None


@pytest.mark.parametrize(
    ("change", "error", "message"),
    [
        (Add(Member("n1", "h:9", "http://h:9")), MemberExists, "n1 is a member"),
        (Add(Member("n4", "n1:1", "http://n4:2")), BadRequest, "raft address of n1"),
        (Add(Member("n4", "n4:1", "http://n1:2")), BadRequest, "URL of n1"),
        (Promote("n2"), BadRequest, "voter already"),
        (Promote("n9"), NoSuchMember, "no member n9"),
        (Remove("n9"), NoSuchMember, "n1, n2, n3"),
        (Move(Member("n9", "h:1", "http://h:2")), NoSuchMember, "n9"),
        (Move(Member("n1", "n2:1", "http://n1:2")), BadRequest, "raft address of n2"),
    ],
)
def test_an_invalid_change_is_rejected_with_a_reason(
    change: Change, error: type[Exception], message: str
) -> None:
    with pytest.raises(error, match=message):
        changed(THREE, change, term=1, index=2)


def test_a_learner_that_has_not_joined_is_not_promoted() -> None:
    with pytest.raises(NotCaughtUp, match="has not joined yet"):
        after(THREE, Add(N4), Promote("n4"))


def test_the_only_voter_cannot_be_removed() -> None:
    with pytest.raises(QuorumAtRisk, match="only voter"):
        after(membership_of(("n1",)), Remove("n1"))


def test_membership_round_trips_and_is_compatible_with_the_first_release() -> None:
    added = after(THREE, Add(N4, promote=True))
    assert decode_membership(encode_membership(added)) == added
    assert b"learners" not in encode_membership(THREE)
    with pytest.raises(ValueError, match="not a membership"):
        decode_membership(b"\x02{}")


# --- The core ----------------------------------------------------------------------------------------------


def entry(term: int, membership: Membership) -> Entry:
    return Entry(term, encode_membership(membership))


def test_a_membership_is_in_effect_before_it_is_committed() -> None:
    ours = Bench()
    five = membership_of(("n1", "n2", "n3", "n4", "n5"))
    ours.receive("n2", AppendEntries(1, 1, 1, 0, 1, (entry(1, five),)))
    assert ours.core.commit_index == 1
    assert ours.core.members.voters == set(five.voters)
    assert ours.core.members.index == 2
    assert ours.core.members.at(1) == THREE


def test_truncating_a_membership_entry_reverts_it() -> None:
    ours = Bench()
    ours.receive("n2", AppendEntries(1, 1, 1, 0, 1, (entry(1, membership_of(("n1", "n2"))),)))
    assert ours.core.members.voters == {"n1", "n2"}
    ours.receive("n3", AppendEntries(2, 1, 1, 0, 1, (Entry(2, b"\x01"),)))
    assert ours.core.membership == THREE
    assert ours.core.members.peers == ("n2", "n3")


def test_a_learner_does_not_stand_for_election() -> None:
    ours = Bench("n4", learners=("n4",))
    ours.wait(5.0)
    ours.core.election.campaign()
    assert ours.core.role == "follower"
    assert not any(isinstance(message, RequestVote) for _, message, _ in ours.sent)


def test_a_new_disk_does_not_inherit_the_voter_status_of_the_old_one() -> None:
    """A re-added node replays a log in which an earlier disk with its name was a voter."""
    ours = Bench("n3")
    others = tuple((name, instance_of(name) if name != "n3" else "e" * 32) for name in THREE.names)
    ours.core.members.restore(1, replace(THREE, instances=others), ours.core.last_index)
    assert not ours.core.members.is_voter
    ours.wait(5.0)
    assert ours.core.role == "follower"


def test_an_empty_disk_under_a_voters_name_elects_nobody() -> None:
    ours = Bench()
    ours.wait(1.1)
    ours.receive("n2", PreVoteReply(1, True, 0), instance=EMPTY_DISK)
    assert ours.core.term == 0
    ours.receive("n2", PreVoteReply(1, True, 0))
    ours.receive("n2", VoteReply(1, True), instance=EMPTY_DISK)
    assert not ours.core.is_leader
    ours.receive("n2", VoteReply(1, True))
    assert ours.core.is_leader


def test_an_empty_disk_under_a_voters_name_commits_nothing_and_confirms_no_read() -> None:
    ours = Bench(log=MemoryLog(automatic=True))
    ours.lead()
    sequence = ours.core.replication.sequence
    for response in (AppendReply(1, 1, True, 2), SnapshotInstalled(1, 2), Echo(1, sequence)):
        ours.receive("n3", response, instance=EMPTY_DISK)
    assert (ours.core.commit_index, ours.core.replication.confirmed_sequence()) == (1, 0)
    ours.receive("n3", Echo(1, sequence))
    ours.receive("n3", AppendReply(1, 1, True, 2))
    assert (ours.core.commit_index, ours.core.replication.confirmed_sequence()) == (2, sequence)


def test_a_readded_member_starts_with_no_replication_progress() -> None:
    """The new disk lacks what the old one acknowledged, even if the acknowledgement arrives only now."""
    ours = Bench(log=MemoryLog(automatic=True))
    ours.lead()
    ours.receive("n2", AppendReply(1, 1, True, 2))
    ours.receive("n3", AppendReply(1, 1, True, 2))
    membership = ours.core.membership
    n3 = membership.member("n3")
    assert n3 is not None
    for change in (Remove("n3"), Add(n3), Bind("n3", EMPTY_DISK)):
        membership = changed(membership, change, term=1, index=ours.core.last_index + 1)
        ours.core.append(encode_membership(membership))
    ours.receive("n3", AppendReply(1, 1, True, 2))
    assert ours.core.match_index["n3"] == 0
    ours.receive("n3", AppendReply(1, 1, True, 2), instance=EMPTY_DISK)
    assert ours.core.match_index["n3"] == 2


def test_votes_are_discarded_when_the_membership_changes() -> None:
    """A snapshot arrives during the election and shows that a voter's name now belongs to another disk."""
    ours = Bench(voters=("n1", "n2", "n3", "n4", "n5"))
    ours.wait(1.1)
    for name in ("n2", "n3"):
        ours.receive(name, PreVoteReply(1, True, 0))
    ours.receive("n2", VoteReply(1, True))
    instances = tuple((name, EMPTY_DISK if name == "n2" else disk) for name, disk in THREE.instances)
    ours.core.installed(2, replace(THREE, instances=instances, index=2))
    ours.receive("n3", VoteReply(1, True))
    assert not ours.core.is_leader


def test_a_leader_computes_quorum_from_the_latest_appended_membership() -> None:
    ours = Bench(log=MemoryLog(automatic=True))
    ours.lead()
    ours.receive("n2", AppendReply(1, 1, True, 2))
    assert ours.core.commit_index == 2
    index = ours.core.append(encode_membership(membership_of(("n1", "n2", "n3", "n4"))))
    ours.settle()
    ours.receive("n2", AppendReply(1, 9, True, index))
    assert ours.core.commit_index == 2  # 2 of 4
    ours.receive("n3", AppendReply(1, 9, True, index))
    assert ours.core.commit_index == index


# --- The engine ---------------------------------------------------------------------------------------------


@pytest.fixture
def leader() -> Node:
    return Trio().elect()


class Five(Trio):
    """A five-node cluster that supports partitions and disk replacement."""

    names = ("n1", "n2", "n3", "n4", "n5")
    side: frozenset[str] = frozenset()

    def reaches(self, sender: str, receiver: str) -> bool:
        return (sender in self.side) == (receiver in self.side)

    def wipe(self, name: str) -> None:
        """Gives the node an empty disk that has been admitted and holds only the founding entry."""
        self.nodes[name] = Node(self, name, EMPTY_DISK[:-1] + name[-1])
        for peer in self.names:
            if peer != name:
                self.nodes[peer].engine.peer_connected(name)
                self.nodes[name].engine.peer_connected(peer)


def test_replaced_members_do_not_form_a_second_cluster_with_a_stale_node() -> None:
    """n1 is partitioned while n4 and n5 are replaced.

    It then reaches their empty disks, and together they are three of the five members in its log.
    """
    five = Five()
    leader = five.elect()
    if leader.name != "n2":
        assert leader.engine.transfer_leadership("n2")
        leader = five.elect()
    five.side = frozenset({"n1"})
    for name in ("n4", "n5"):
        member = leader.engine.membership.member(name)
        assert member is not None
        for change in (Remove(name), Add(member), Bind(name, EMPTY_DISK[:-1] + name[-1])):
            [[outcome]] = change_and_settle(five, leader, change)
            assert isinstance(outcome, Applied)
    five.side = frozenset({"n1", "n4", "n5"})
    five.wipe("n4")
    five.wipe("n5")
    five.wait(5.0)
    assert [node.name for node in five.nodes.values() if node.engine.core.is_leader] == ["n2"]
    with pytest.raises(NoLeader):
        five.nodes["n1"].put(b"a")
    kept = leader.put(b"a")
    five.settle()
    assert isinstance(kept[0][0], Applied)
    five.side = frozenset()
    five.wait(3.0)
    assert {node.engine.machine.revision for node in five.nodes.values()} == {2}


def change_and_settle(bench: Trio, leader: Node, change: Change) -> list[Any]:
    outcome = propose(leader, change)
    bench.settle()
    return outcome


def propose(leader: Node, change: Change) -> list[Any]:
    outcome: list[Any] = []
    leader.engine.change_membership(change, outcome.append)
    return outcome


def test_only_one_change_runs_at_a_time(leader: Node) -> None:
    outcome = propose(leader, Add(N4))
    with pytest.raises(ChangeInFlight):
        propose(leader, Add(Member("n5", "n5:1", "http://n5:2")))
    leader.bench.settle()
    [[applied]] = outcome
    assert isinstance(applied, Applied)
    assert applied.result == Reconfigured(leader.engine.membership)
    leader.bench.wait(0.1)
    assert all(node.engine.membership.learners == ("n4",) for node in leader.bench.nodes.values())
    propose(leader, Remove("n4"))


def test_a_new_leader_changes_nothing_before_its_own_term_has_committed(leader: Node) -> None:
    """Otherwise two consecutive leaders could each append a change, with disjoint majorities."""
    leader.engine.core.noop_index = leader.engine.core.last_applied + 1
    with pytest.raises(ChangeInFlight):
        propose(leader, Add(N4))


def test_a_leader_rejects_a_change_that_would_lose_quorum(leader: Node) -> None:
    reachable, unreachable = (name for name in leader.bench.nodes if name != leader.name)
    leader.bench.cut = {unreachable}
    leader.bench.wait(1.1)
    with pytest.raises(QuorumAtRisk):
        propose(leader, Remove(reachable))
    assert len(leader.engine.membership.voters) == 3


def test_a_member_that_has_just_disconnected_does_not_count_for_the_quorum(leader: Node) -> None:
    reachable, stopped = (name for name in leader.bench.nodes if name != leader.name)
    leader.engine.peer_disconnected(stopped)
    with pytest.raises(QuorumAtRisk):
        propose(leader, Remove(reachable))


def test_a_leader_does_not_remove_itself(leader: Node) -> None:
    with pytest.raises(NoLeader, match="transfers leadership"):
        propose(leader, Remove(leader.name))


def test_a_learner_that_does_not_respond_is_not_promoted(leader: Node) -> None:
    bench = leader.bench
    bench.cut.add("n4")
    propose(leader, Add(N4))
    bench.settle()
    leader.engine.maintain_members(lambda name: Bind(name, "4" * 32) if name == "n4" else None)
    bench.settle()
    assert leader.engine.membership.instance("n4") == "4" * 32
    bench.wait(2.0)
    with pytest.raises(NotCaughtUp, match="does not respond"):
        propose(leader, Promote("n4"))


def rejoin_as_learner(leader: Node) -> Node:
    """Makes a follower a learner that awaits promotion, and lacks a write because its disk is held."""
    bench, learner = leader.bench, leader.bench.follower_of(leader)
    member = leader.engine.membership.member(learner.name)
    bench.cut = {learner.name}  # It would stop if it heard of its removal.
    for change in (Remove(learner.name), Add(member, promote=True), Bind(learner.name, learner.instance)):
        change_and_settle(bench, leader, change)
    bench.reconnect()
    bench.wait(0.2)
    learner.held_lanes = {"journal"}
    leader.put(b"a")
    bench.settle()
    return learner


def maintain_and_wait(leader: Node) -> None:
    leader.engine.maintain_members(lambda _: None)
    leader.bench.wait(1.2 * leader.bench.timing.election_timeout_s_min)


def test_a_learner_is_promoted_although_it_is_checked_less_often_than_elections(leader: Node) -> None:
    learner = rejoin_as_learner(leader)
    leader.engine.maintain_members(lambda _: None)
    learner.held_lanes = set()
    leader.bench.wait(1.2 * leader.bench.timing.election_timeout_s_min)
    maintain_and_wait(leader)
    assert learner.name in leader.engine.membership.voters


def test_a_learner_that_was_slow_is_promoted_only_after_another_round(leader: Node) -> None:
    learner = rejoin_as_learner(leader)
    leader.bench.wait(1.2 * leader.bench.timing.lag_s_max)
    leader.engine.maintain_members(lambda _: None)
    learner.held_lanes = set()
    leader.bench.settle()
    maintain_and_wait(leader)
    assert leader.engine.membership.learners == (learner.name,)
    maintain_and_wait(leader)
    assert learner.name in leader.engine.membership.voters


# --- Admission -------------------------------------------------------------------------------------------


def hello(name: str, instance: str, cluster: str, membership: Membership | None = None) -> Hello:
    return Hello(PROTOCOL, "0", cluster, name, instance, "n1", (), membership)


def test_a_stale_node_admits_an_unknown_leader() -> None:
    """The node also accepts the leader's membership, because it is committed."""
    known = KnownMembers(THREE.members, None, joining=False)
    known.learn(THREE)
    identity = Identity("n1", instance_of("n1"), THREE.cluster)
    expanded = after(THREE, Add(N4), Bind("n4", "4" * 32), Promote("n4"))
    unknown = hello("n4", "4" * 32, THREE.cluster)
    refusal = check_admission(unknown, known.admission_state(identity))
    assert refusal is not None
    assert refusal.code == "unknown_name"
    newer = hello("n4", "4" * 32, THREE.cluster, expanded)
    assert check_admission(newer, known.admission_state(identity)) is None
    assert known.inbound_connected(newer)
    assert [member.name for member in known.dialed] == ["n1", "n2", "n3", "n4"]
    assert known.rejected_by_majority(identity) is None


def test_an_added_member_may_join_with_an_empty_disk_or_its_previous_one() -> None:
    known = KnownMembers(THREE.members, None, joining=False)
    known.learn(after(THREE, Add(N4)))
    identity = Identity("n1", instance_of("n1"), THREE.cluster)
    assert check_admission(hello("n4", "4" * 32, ""), known.admission_state(identity)) is None
    assert check_admission(hello("n4", "4" * 32, THREE.cluster), known.admission_state(identity)) is None
    other_cluster = check_admission(hello("n4", "4" * 32, "d" * 32), known.admission_state(identity))
    assert other_cluster is not None
    assert other_cluster.code == "other_cluster"


def test_an_uncommitted_removal_does_not_block_admission() -> None:
    known = KnownMembers(THREE.members, None, joining=False)
    known.learn(THREE)
    known.effective = after(THREE, Remove("n2"))
    identity = Identity("n1", instance_of("n1"), THREE.cluster)
    assert (
        check_admission(hello("n2", instance_of("n2"), THREE.cluster), known.admission_state(identity))
        is None
    )
    known.learn(known.effective)
    assert (
        check_admission(hello("n2", instance_of("n2"), THREE.cluster), known.admission_state(identity))
        is not None
    )


def test_member_address_changes_are_detected() -> None:
    known = KnownMembers(THREE.members, None, joining=False)
    known.learn(THREE)
    moved = Member("n2", "elsewhere:1", "http://elsewhere:2")
    greeting = replace(hello("n2", instance_of("n2"), THREE.cluster), me=moved)
    known.inbound_connected(greeting)
    assert known.reconcile("n2") is None, "it has yet to respond at that address"
    known.outbound_connected(greeting)
    assert known.reconcile("n2") == Move(moved)
    known.effective = after(THREE, Move(moved))
    assert known.reconcile("n2") is None


def test_each_change_sets_its_own_fields_and_keeps_all_others() -> None:
    a, b, c = (StoreIdentity(f"/{name}", name) for name in "abc")
    before = replace(
        membership_of(("n1", "n2"), ("n3", "n4")),
        promoting=("n3",),
        store=a,
        copies=(b,),
        leaving=(c,),
        placeholders=(("n3", "unstarted-3"), ("n4", "unstarted-4")),
        predecessors=(Predecessor("old", True),),
    )
    n1, n2, n3, n4 = before.members
    i1, i2, i3, i4 = before.instances
    n5, swapped = (
        Member("n5", "n5:1", ""),
        (Member("n1", n2.peer, n2.client_url), Member("n2", n1.peer, n1.client_url)),
    )
    added = {
        "members": (*before.members, n5),
        "instances": (*before.instances, ("n5", "")),
        "learners": ("n3", "n4", "n5"),
    }
    promoted = {"learners": ("n4",), "promoting": ()}
    removed = {"members": (n1, n2, n4), "instances": (i1, i2, i4), "placeholders": before.placeholders[1:]}
    for change, fields in (
        (Add(n5), added),
        (Add(n5, promote=True), added | {"promoting": ("n3", "n5")}),
        (Promote("n3"), promoted),
        (Promote("n4"), {"learners": ("n3",)}),
        (Demote("n2"), {"learners": ("n2", "n3", "n4")}),
        (Demote("n3"), {"promoting": ()}),
        (Remove("n3"), removed | promoted),
        (
            Substitute("n2", "n4"),
            {"members": (n1, n3, n4), "instances": (i1, i3, i4), "promoting": ("n3", "n4")},
        ),
        (Move(swapped[0], swapped[1:]), {"members": (*swapped, n3, n4)}),
        (Redirect("n4", "x:1"), {"members": (n1, n2, n3, Member("n4", "x:1", n4.client_url))}),
        (Raise(PROTOCOL + 1), {"level": PROTOCOL + 1}),
        (Remember(StoreList(b, (c,), (a,))), {"store": b, "copies": (c,), "leaving": (a,)}),
        (Remember(StoreList(a)), {"copies": (), "leaving": ()}),
    ):
        logged = decode_membership(encode_membership(changed(before, change, term=5, index=9)))
        assert logged == replace(before, term=5, index=9, **fields), change
