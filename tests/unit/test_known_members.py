"""Which nodes a node considers members, given the memberships that its peers present."""

from __future__ import annotations

import msgspec
import pytest

from raftkv.model import Identity, Member, Membership
from raftkv.peers.handshake import Hello, Refusal, Refused, check_admission
from raftkv.peers.known_members import KnownMembers
from raftkv.raft.membership import Add, Bind, Move, Redirect, Remove, changed

MEMBERS = tuple(Member(f"n{i}", f"10.0.0.{i}:8401", f"http://10.0.0.{i}:8400") for i in (1, 2, 3))
FOUNDING = Membership("c" * 32, MEMBERS, tuple((f"n{i}", str(i) * 32) for i in (1, 2, 3)))


def hello(name: str, instance: str, cluster: str = "") -> Hello:
    return Hello(1, "0", cluster, name, instance, "n1")


def known() -> KnownMembers:
    members = KnownMembers(MEMBERS, None, joining=False)
    members.learn(FOUNDING)
    members.effective = FOUNDING
    return members


def test_learner_is_bound_to_the_disk_that_it_presents() -> None:
    members = known()
    members.effective = changed(
        FOUNDING, Add(Member("n4", "10.0.0.4:8401", "http://10.0.0.4:8400")), term=1, index=2
    )
    assert members.change_due("n4") is None
    members.linked(hello("n4", "4" * 32))
    assert members.change_due("n4") == Bind("n4", "4" * 32)


def test_readded_member_is_bound_to_its_current_disk() -> None:
    members = known()
    members.called(hello("n2", "2" * 32, FOUNDING.cluster))
    members.linked(hello("n2", "2" * 32, FOUNDING.cluster))
    removed = changed(FOUNDING, Remove("n2"), term=1, index=2)
    members.effective = changed(removed, Add(MEMBERS[1]), term=1, index=3)
    members.unlinked("n2")
    assert members.change_due("n2") is None
    members.linked(hello("n2", "9" * 32))
    assert members.change_due("n2") == Bind("n2", "9" * 32)
    members.linked(hello("n2", "2" * 32, FOUNDING.cluster))
    assert members.change_due("n2") == Bind("n2", "2" * 32)


def test_common_protocol_level_is_known_only_while_all_are_connected() -> None:
    members = known()
    assert members.common_protocol("n1") == 0
    for name in ("n2", "n3"):
        members.linked(hello(name, name[1] * 32, FOUNDING.cluster))
    assert members.common_protocol("n1") == 1
    members.unlinked("n3")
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
    refusal = check_admission(greeting, members.admission_state(identity))
    assert refusal is not None
    assert refusal.code == "unknown_name"


def test_membership_claimed_by_one_peer_excludes_nobody() -> None:
    members = known()
    identity = Identity("n1", "1" * 32, FOUNDING.cluster)
    outsider = Member("n9", "10.0.0.9:8401", "http://10.0.0.9:8400")
    alone = Membership(FOUNDING.cluster, (outsider,), (("n9", "9" * 32),), term=99, index=99)
    claim = msgspec.structs.replace(hello("n9", "9" * 32, FOUNDING.cluster), membership=alone)
    assert check_admission(claim, members.admission_state(identity)) is None, (
        "it may have been added while this node was away"
    )
    members.called(claim)
    assert members.refused_by_majority(identity) is None
    assert check_admission(hello("n2", "2" * 32, FOUNDING.cluster), members.admission_state(identity)) is None
    assert members.members == MEMBERS
    assert members.dialed == (*MEMBERS, outsider)


def test_member_admitted_on_a_peers_membership_is_dialed() -> None:
    """n2 was removed and added again. It connected when its own log had neither change, and now leads."""
    members = known()
    removed = changed(FOUNDING, Remove("n2"), term=1, index=2)
    readded = changed(removed, Add(MEMBERS[1]), term=1, index=3)
    members.called(msgspec.structs.replace(hello("n2", "2" * 32, FOUNDING.cluster), membership=FOUNDING))
    members.learn(removed)
    assert members.dialed == (MEMBERS[0], MEMBERS[2])
    members.called(msgspec.structs.replace(hello("n3", "3" * 32, FOUNDING.cluster), membership=readded))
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
    members.linked(msgspec.structs.replace(hello("n2", "2" * 32, FOUNDING.cluster), membership=expanded))
    assert "n4" not in [member.name for member in members.dialed]
    assert members.called(
        msgspec.structs.replace(hello("n4", "4" * 32, FOUNDING.cluster), membership=FOUNDING)
    )
    assert "n4" in [member.name for member in members.dialed]


def test_a_member_gives_up_once_a_majority_of_the_others_rejects_it() -> None:
    members = known()
    identity = Identity("n1", "1" * 32, FOUNDING.cluster)
    without = changed(FOUNDING, Remove("n1"), term=1, index=2)
    refusal = Refusal("unknown_name", "")
    informed = msgspec.structs.replace(hello("n2", "2" * 32, FOUNDING.cluster), membership=without)
    members.refused("n2", Refused(informed, refusal, by_peer=True))
    members.refused("n9", Refused(informed, refusal, by_peer=True))  # not a member in this node's log
    members.refused("n3", Refused(hello("n3", "3" * 32), refusal, by_peer=True))  # its disk is empty
    assert members.refused_by_majority(identity) is None
    members.refused("n3", Refused(informed, refusal, by_peer=True))
    assert members.refused_by_majority(identity) == ("unknown_name", without)


def test_readded_member_stays_before_a_majority_learns_of_it() -> None:
    """The others were all down, and know only of its removal."""
    members = known()
    identity = Identity("n1", "1" * 32, FOUNDING.cluster)
    without = changed(FOUNDING, Remove("n1"), term=1, index=2)
    readded = changed(without, Add(MEMBERS[0]), term=1, index=3)
    leader = msgspec.structs.replace(hello("n4", "4" * 32, FOUNDING.cluster), membership=readded)
    members.called(leader)
    for name, instance in (("n2", "2" * 32), ("n3", "3" * 32)):
        stale = msgspec.structs.replace(hello(name, instance, FOUNDING.cluster), membership=without)
        members.refused(name, Refused(stale, Refusal("unknown_name", ""), by_peer=True))
    assert members.refused_by_majority(identity) is None
    later = changed(readded, Remove("n1"), term=1, index=4)
    for name, instance in (("n2", "2" * 32), ("n3", "3" * 32)):
        caught_up = msgspec.structs.replace(hello(name, instance, FOUNDING.cluster), membership=later)
        members.refused(name, Refused(caught_up, Refusal("unknown_name", ""), by_peer=True))
    assert members.refused_by_majority(identity) == ("unknown_name", later)


def test_a_leader_records_its_own_new_address() -> None:
    secured = Member("n1", MEMBERS[0].peer, "https://10.0.0.1:8400")
    members = KnownMembers((secured, *MEMBERS[1:]), None, joining=False, name="n1")
    members.learn(FOUNDING)
    assert members.change_due("n1") == Move(secured)
    members.learn(changed(FOUNDING, Move(secured), term=1, index=2))
    assert members.change_due("n1") is None


@pytest.mark.parametrize("name", ["n1", "n2"])
def test_an_announced_move_is_not_undone_by_the_next_leader(name: str) -> None:
    members = KnownMembers(MEMBERS, FOUNDING, joining=False, name="n1")
    greeting = msgspec.structs.replace(hello("n2", "2" * 32, FOUNDING.cluster), me=MEMBERS[1], process="a")
    members.called(greeting)
    members.effective = changed(FOUNDING, Redirect(name, "10.0.0.9:8401"), term=1, index=2)
    members.learn(members.effective)
    members.linked(greeting)
    assert members.change_due(name) is None


def test_an_announced_move_is_not_undone_when_the_same_process_reconnects() -> None:
    members = known()
    greeting = msgspec.structs.replace(
        hello("n2", "2" * 32, FOUNDING.cluster), me=MEMBERS[1], process="first"
    )
    members.called(greeting)
    members.linked(greeting)
    assert members.change_due("n2") is None
    members.effective = changed(FOUNDING, Redirect("n2", "10.0.0.9:8401"), term=1, index=2)
    members.learn(members.effective)
    members.called(greeting)
    assert members.change_due("n2") is None
