"""Which nodes a node considers members, given the memberships that its peers present."""

from __future__ import annotations

import msgspec
import pytest

from raftkv.levels import LEVEL_MIN
from raftkv.model import Identity, Member, Membership
from raftkv.node.peers.admission import Hello, Rejection, check_admission
from raftkv.node.peers.handshake import Rejected
from raftkv.node.peers.known_members import KnownMembers
from raftkv.raft.membership import Add, Bind, Introduce, Move, Raise, Redirect, Remove, Reserve, changed
from raftkv.raft.protocol import PROTOCOL
from tests.unit.node.peers.members import FOUNDING, MEMBERS, N4, OWN, hello, hello_of, known


def test_learner_is_bound_to_the_disk_that_it_presents() -> None:
    members = known()
    members.effective = changed(
        FOUNDING, Add(Member("n4", "10.0.0.4:8401", "http://10.0.0.4:8400")), term=1, index=2
    )
    assert members.reconcile("n4") is None
    members.outbound_connected(hello("n4", "4" * 32))
    assert members.reconcile("n4") == Bind("n4", "4" * 32)


def test_readded_member_is_bound_to_its_current_disk() -> None:
    members = known()
    members.inbound_connected(hello("n2", "2" * 32, FOUNDING.cluster))
    members.outbound_connected(hello("n2", "2" * 32, FOUNDING.cluster))
    removed = changed(FOUNDING, Remove("n2"), term=1, index=2)
    members.effective = changed(removed, Add(MEMBERS[1]), term=1, index=3)
    members.outbound_disconnected("n2")
    assert members.reconcile("n2") is None
    members.outbound_connected(hello("n2", "9" * 32))
    assert members.reconcile("n2") == Bind("n2", "9" * 32)
    members.outbound_connected(hello("n2", "2" * 32, FOUNDING.cluster))
    assert members.reconcile("n2") == Bind("n2", "2" * 32)


def test_common_protocol_level_is_known_only_while_all_are_connected() -> None:
    members = known()
    assert members.common_protocol("n1") == 0
    for name in ("n2", "n3"):
        members.outbound_connected(hello(name, name[1] * 32, FOUNDING.cluster))
    assert members.common_protocol("n1") == PROTOCOL
    members.outbound_disconnected("n3")
    assert members.common_protocol("n1") == 0


def test_removed_member_is_not_admitted_by_its_stale_membership() -> None:
    members = known()
    removed = changed(FOUNDING, Remove("n2"), term=1, index=2)
    members.effective = removed
    greeting = msgspec.structs.replace(hello("n2", "2" * 32, FOUNDING.cluster), membership=FOUNDING)
    identity = Identity("n1", "1" * 32, FOUNDING.cluster)
    assert check_admission(greeting, members.admission_state(identity)) is None, (
        "its removal is not committed yet"
    )
    members.learn(removed)
    rejection = check_admission(greeting, members.admission_state(identity))
    assert rejection is not None
    assert rejection.code == "unknown_name"


def test_membership_claimed_by_one_peer_excludes_nobody() -> None:
    members = known()
    identity = Identity("n1", "1" * 32, FOUNDING.cluster)
    outsider = Member("n9", "10.0.0.9:8401", "http://10.0.0.9:8400")
    alone = Membership(FOUNDING.cluster, (outsider,), (("n9", "9" * 32),), term=99, index=99)
    claim = msgspec.structs.replace(hello("n9", "9" * 32, FOUNDING.cluster), membership=alone)
    assert check_admission(claim, members.admission_state(identity)) is None, (
        "it may have been added while this node was away"
    )
    members.inbound_connected(claim)
    assert members.rejected_by_majority(identity) is None
    assert check_admission(hello("n2", "2" * 32, FOUNDING.cluster), members.admission_state(identity)) is None
    assert members.members == MEMBERS
    assert members.dialed == (*MEMBERS, outsider)


def test_member_admitted_on_a_peers_membership_is_dialed() -> None:
    """n2 was removed and added again. It connected when its own log had neither change, and now leads."""
    members = known()
    removed = changed(FOUNDING, Remove("n2"), term=1, index=2)
    readded = changed(removed, Add(MEMBERS[1]), term=1, index=3)
    members.inbound_connected(
        msgspec.structs.replace(hello("n2", "2" * 32, FOUNDING.cluster), membership=FOUNDING)
    )
    members.learn(removed)
    assert members.dialed == (MEMBERS[0], MEMBERS[2])
    members.inbound_connected(
        msgspec.structs.replace(hello("n3", "3" * 32, FOUNDING.cluster), membership=readded)
    )
    assert (
        check_admission(
            hello("n2", "2" * 32, FOUNDING.cluster),
            members.admission_state(Identity("n1", "1" * 32, "c" * 32)),
        )
        is None
    )
    assert members.dialed == MEMBERS


def test_member_named_by_peers_is_dialed_as_soon_as_it_connects() -> None:
    """A follower that missed the entry adding its leader received every message but replied to none."""
    members = known()
    expanded = changed(FOUNDING, Add(Member("n4", "10.0.0.4:8401", "http://10.0.0.4:8400")), term=1, index=2)
    members.outbound_connected(
        msgspec.structs.replace(hello("n2", "2" * 32, FOUNDING.cluster), membership=expanded)
    )
    assert "n4" not in [member.name for member in members.dialed]
    assert members.inbound_connected(
        msgspec.structs.replace(hello("n4", "4" * 32, FOUNDING.cluster), membership=FOUNDING)
    )
    assert "n4" in [member.name for member in members.dialed]


def test_a_member_gives_up_once_a_majority_of_the_others_rejects_it() -> None:
    members = known()
    identity = Identity("n1", "1" * 32, FOUNDING.cluster)
    without = changed(FOUNDING, Remove("n1"), term=1, index=2)
    rejection = Rejection("unknown_name", "")
    informed = msgspec.structs.replace(hello("n2", "2" * 32, FOUNDING.cluster), membership=without)
    members.rejected("n2", Rejected(informed, rejection, by_peer=True))
    members.rejected("n9", Rejected(informed, rejection, by_peer=True))  # not a member in this node's log
    members.rejected("n3", Rejected(hello("n3", "3" * 32), rejection, by_peer=True))  # its disk is empty
    assert members.rejected_by_majority(identity) is None
    members.rejected("n3", Rejected(informed, rejection, by_peer=True))
    assert members.rejected_by_majority(identity) == ("unknown_name", without)


def test_readded_member_stays_before_a_majority_learns_of_it() -> None:
    """The others were all down, and know only of its removal."""
    members = known()
    identity = Identity("n1", "1" * 32, FOUNDING.cluster)
    without = changed(FOUNDING, Remove("n1"), term=1, index=2)
    readded = changed(without, Add(MEMBERS[0]), term=1, index=3)
    leader = msgspec.structs.replace(hello("n4", "4" * 32, FOUNDING.cluster), membership=readded)
    members.inbound_connected(leader)
    for name, instance in (("n2", "2" * 32), ("n3", "3" * 32)):
        stale = msgspec.structs.replace(hello(name, instance, FOUNDING.cluster), membership=without)
        members.rejected(name, Rejected(stale, Rejection("unknown_name", ""), by_peer=True))
    assert members.rejected_by_majority(identity) is None
    later = changed(readded, Remove("n1"), term=1, index=4)
    for name, instance in (("n2", "2" * 32), ("n3", "3" * 32)):
        caught_up = msgspec.structs.replace(hello(name, instance, FOUNDING.cluster), membership=later)
        members.rejected(name, Rejected(caught_up, Rejection("unknown_name", ""), by_peer=True))
    assert members.rejected_by_majority(identity) == ("unknown_name", later)


def test_a_leader_records_its_own_new_address() -> None:
    secured = Member("n1", MEMBERS[0].peer, "https://10.0.0.1:8400")
    members = KnownMembers((secured, *MEMBERS[1:]), None, joining=False, name="n1")
    members.learn(FOUNDING)
    assert members.reconcile("n1") == Move(secured)
    members.learn(changed(FOUNDING, Move(secured), term=1, index=2))
    assert members.reconcile("n1") is None


@pytest.mark.parametrize("name", ["n1", "n2"])
def test_an_announced_move_is_not_undone_by_the_next_leader(name: str) -> None:
    members = KnownMembers(MEMBERS, FOUNDING, joining=False, name="n1")
    greeting = msgspec.structs.replace(hello("n2", "2" * 32, FOUNDING.cluster), me=MEMBERS[1], process="a")
    members.inbound_connected(greeting)
    members.effective = changed(FOUNDING, Redirect(name, "10.0.0.9:8401"), term=1, index=2)
    members.learn(members.effective)
    members.outbound_connected(greeting)
    assert members.reconcile(name) is None


def test_an_announced_move_is_not_undone_when_the_same_process_reconnects() -> None:
    members = known()
    greeting = msgspec.structs.replace(
        hello("n2", "2" * 32, FOUNDING.cluster), me=MEMBERS[1], process="first"
    )
    members.inbound_connected(greeting)
    members.outbound_connected(greeting)
    assert members.reconcile("n2") is None
    members.effective = changed(FOUNDING, Redirect("n2", "10.0.0.9:8401"), term=1, index=2)
    members.learn(members.effective)
    members.inbound_connected(greeting)
    assert members.reconcile("n2") is None


def connect(members: KnownMembers, *hellos: Hello) -> None:
    for each in hellos:
        members.inbound_connected(each)
        members.outbound_connected(each)


def test_members_that_take_each_others_addresses_move_in_one_change() -> None:
    n1, n2, n3 = MEMBERS
    moved = (
        Member("n1", n2.peer, "http://new"),
        Member("n2", "new:1", n3.client_url),
        Member("n3", n1.peer, ""),
    )
    members = KnownMembers(moved, FOUNDING, joining=False, name="n1")
    assert members.reconcile("n1") == Move(moved[0])
    connect(members, *map(hello_of, moved[1:]))
    assert members.reconcile("n1") == Move(moved[0], moved[1:])
    assert changed(FOUNDING, members.reconcile("n2"), term=1, index=2).members == moved


@pytest.mark.parametrize("flaw", [None, "only calls", "only responds", "another responds", "another disk"])
def test_a_member_moves_only_if_it_both_calls_and_responds_from_its_own_disk(flaw: str | None) -> None:
    members, moved = known(), Member("n2", "new:1", "http://new")
    greeting = hello_of(moved, instance=("9" if flaw == "another disk" else "2") * 32)
    connect(members, hello_of(MEMBERS[2]))
    if flaw != "only responds":
        members.inbound_connected(greeting)
    if flaw != "only calls":
        members.outbound_connected(hello_of(MEMBERS[1]) if flaw == "another responds" else greeting)
    assert members.reconcile("n2") == (None if flaw else Move(moved))


@pytest.mark.parametrize("name", ["n1", "n2"])
def test_a_redirected_member_awaits_its_move_until_it_restarts(name: str) -> None:
    members = KnownMembers(MEMBERS, FOUNDING, joining=False, name="n1")
    connect(members, *map(hello_of, MEMBERS[1:]))
    assert (members.reconcile(name), members.awaiting_move()) == (None, set())
    members.effective = changed(FOUNDING, Redirect(name, "new:1"), term=1, index=2)
    assert (members.reconcile(name), members.awaiting_move()) == (None, {name})
    connect(members, hello_of(MEMBERS[1], process="second"))
    assert members.awaiting_move() == {name} - {"n2"}


@pytest.mark.parametrize("joining", [True, False])
def test_only_a_node_that_waits_to_join_replaces_a_placeholder(joining: bool) -> None:
    members = known()
    current = changed(FOUNDING, Raise(LEVEL_MIN), term=1, index=2)
    members.effective = changed(current, Reserve("public:1"), term=1, index=3)
    [placeholder] = members.effective.learners
    assert members.reconcile(placeholder) is members.reconcile("unknown") is None
    members.rejected(
        placeholder, Rejected(hello_of(N4, joining=joining), Rejection("wrong_target", ""), True)
    )
    introduction = Introduce(placeholder, Member("n4", "public:1", N4.client_url))
    assert members.reconcile(placeholder) == (introduction if joining else None)


def test_a_departing_member_stays_connected_but_its_process_is_not_bound_again() -> None:
    members, greeting = known(), hello_of(MEMBERS[1])
    connect(members, greeting)
    members.take_effect(members.committed, departing={"n2": greeting.instance})
    members.learn(removed := changed(FOUNDING, Remove("n2"), term=1, index=2))
    assert (members.member("n2"), check_admission(greeting, members.admission_state(OWN))) == (
        MEMBERS[1],
        None,
    )
    members.take_effect(members.committed, departing={})
    assert members.member("n2") is None
    assert check_admission(greeting, members.admission_state(OWN)).code == "unknown_name"
    members.effective = changed(removed, Add(MEMBERS[1]), term=1, index=3)
    assert members.reconcile("n2") is None
    connect(members, hello_of(MEMBERS[1], process="second"))
    assert members.reconcile("n2") == Bind("n2", greeting.instance)


def test_only_a_later_membership_of_the_same_cluster_is_news() -> None:
    members, later = known(), changed(FOUNDING, Add(N4), term=1, index=2)
    foreign = msgspec.structs.replace(later, cluster="f" * 32)
    for membership in (None, FOUNDING, foreign, later):
        greeting = hello_of(MEMBERS[1], membership=membership)
        assert (
            members.outbound_connected(greeting)
            == members.inbound_connected(greeting)
            == (membership is later)
        )
    members.learn(later)
    members.learn(FOUNDING)
    assert members.committed == later


def test_a_member_whose_addition_is_not_committed_is_admitted() -> None:
    members = known()
    members.effective = changed(FOUNDING, Add(N4), term=1, index=2)
    assert check_admission(hello_of(N4), members.admission_state(OWN)) is None


@pytest.mark.parametrize("event", ["connected", "joined"])
def test_an_outdated_refusal_stops_no_node(event: str) -> None:
    members = known()
    for member in MEMBERS[1:]:
        rejection = Rejected(hello_of(member, membership=FOUNDING), Rejection("unknown_name", ""), True)
        members.rejected(member.name, rejection)
    assert members.rejected_by_majority(OWN) == ("unknown_name", FOUNDING)
    if event == "connected":
        members.outbound_connected(hello_of(MEMBERS[1]))
    else:
        members.joined(added := changed(FOUNDING, Add(N4), term=1, index=2))
        assert members.committed == added
    assert members.rejected_by_majority(OWN) is None
