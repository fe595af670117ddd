"""Which nodes a node considers members, given the memberships that its peers present."""

from __future__ import annotations

import msgspec

from raftkv.model import Identity, Member, Membership
from raftkv.peers.handshake import Hello, Refusal, Refused, check_admission
from raftkv.peers.known_members import KnownMembers
from raftkv.raft.membership import Add, Bind, Remove, changed

MEMBERS = tuple(Member(f"n{i}", f"10.0.0.{i}:8401", f"http://10.0.0.{i}:8400") for i in (1, 2, 3))
FOUNDING = Membership("c" * 32, MEMBERS, tuple((f"n{i}", str(i) * 32) for i in (1, 2, 3)))


def hello(name: str, instance: str, cluster: str = "") -> Hello:
    return Hello(1, "0", cluster, name, instance, "n1")


def known() -> KnownMembers:
    made = KnownMembers(MEMBERS, None, joining=False)
    made.learn(FOUNDING)
    made.effective = FOUNDING
    return made


def test_learner_is_bound_to_the_disk_that_it_presents() -> None:
    made = known()
    made.effective = changed(
        FOUNDING, Add(Member("n4", "10.0.0.4:8401", "http://10.0.0.4:8400")), term=1, index=2
    )
    assert made.change_due("n4") is None
    made.linked(hello("n4", "4" * 32))
    assert made.change_due("n4") == Bind("n4", "4" * 32)


def test_readded_member_is_bound_to_its_current_disk() -> None:
    made = known()
    made.called(hello("n2", "2" * 32, FOUNDING.cluster))
    made.linked(hello("n2", "2" * 32, FOUNDING.cluster))
    removed = changed(FOUNDING, Remove("n2"), term=1, index=2)
    made.effective = changed(removed, Add(MEMBERS[1]), term=1, index=3)
    made.unlinked("n2")
    assert made.change_due("n2") is None
    made.linked(hello("n2", "9" * 32))
    assert made.change_due("n2") == Bind("n2", "9" * 32)
    made.linked(hello("n2", "2" * 32, FOUNDING.cluster))
    assert made.change_due("n2") == Bind("n2", "2" * 32)


def test_common_protocol_level_is_known_only_while_all_are_connected() -> None:
    made = known()
    assert made.common_protocol("n1") == 0
    for name in ("n2", "n3"):
        made.linked(hello(name, name[1] * 32, FOUNDING.cluster))
    assert made.common_protocol("n1") == 1
    made.unlinked("n3")
    assert made.common_protocol("n1") == 0


def test_removed_member_is_not_admitted_by_its_stale_membership() -> None:
    made = known()
    removed = changed(FOUNDING, Remove("n2"), term=1, index=2)
    made.effective = removed
    said = msgspec.structs.replace(hello("n2", "2" * 32, FOUNDING.cluster), membership=FOUNDING)
    me = Identity("n1", "1" * 32, FOUNDING.cluster)
    assert check_admission(said, made.admission_state(me)) is None, "its removal is not committed yet"
    made.learn(removed)
    refusal = check_admission(said, made.admission_state(me))
    assert refusal is not None
    assert refusal.code == "unknown_name"


def test_membership_claimed_by_one_peer_excludes_nobody() -> None:
    made = known()
    me = Identity("n1", "1" * 32, FOUNDING.cluster)
    stranger = Member("n9", "10.0.0.9:8401", "http://10.0.0.9:8400")
    alone = Membership(FOUNDING.cluster, (stranger,), (("n9", "9" * 32),), term=99, index=99)
    claim = msgspec.structs.replace(hello("n9", "9" * 32, FOUNDING.cluster), membership=alone)
    assert check_admission(claim, made.admission_state(me)) is None, (
        "it may have been added while this node was away"
    )
    made.called(claim)
    assert made.refused_by_majority(me) is None
    assert check_admission(hello("n2", "2" * 32, FOUNDING.cluster), made.admission_state(me)) is None
    assert made.members == MEMBERS
    assert made.dialed == (*MEMBERS, stranger)


def test_member_admitted_on_a_peers_membership_is_dialed() -> None:
    """n2 was removed and added again. It connected when its own log had neither change, and now leads."""
    made = known()
    removed = changed(FOUNDING, Remove("n2"), term=1, index=2)
    again = changed(removed, Add(MEMBERS[1]), term=1, index=3)
    made.called(msgspec.structs.replace(hello("n2", "2" * 32, FOUNDING.cluster), membership=FOUNDING))
    made.learn(removed)
    assert made.dialed == (MEMBERS[0], MEMBERS[2])
    made.called(msgspec.structs.replace(hello("n3", "3" * 32, FOUNDING.cluster), membership=again))
    assert (
        check_admission(
            hello("n2", "2" * 32, FOUNDING.cluster), made.admission_state(Identity("n1", "1" * 32, "c" * 32))
        )
        is None
    )
    assert made.dialed == MEMBERS


def test_member_named_by_peers_is_dialed_as_soon_as_it_connects() -> None:
    """A follower that missed the entry adding its leader received every message but replied to none."""
    made = known()
    grown = changed(FOUNDING, Add(Member("n4", "10.0.0.4:8401", "http://10.0.0.4:8400")), term=1, index=2)
    made.linked(msgspec.structs.replace(hello("n2", "2" * 32, FOUNDING.cluster), membership=grown))
    assert "n4" not in [each.name for each in made.dialed]
    assert made.called(msgspec.structs.replace(hello("n4", "4" * 32, FOUNDING.cluster), membership=FOUNDING))
    assert "n4" in [each.name for each in made.dialed]


def test_a_member_gives_up_once_a_majority_of_the_others_refuses_it() -> None:
    made = known()
    me = Identity("n1", "1" * 32, FOUNDING.cluster)
    without = changed(FOUNDING, Remove("n1"), term=1, index=2)
    refusal = Refusal("unknown_name", "")
    knows = msgspec.structs.replace(hello("n2", "2" * 32, FOUNDING.cluster), membership=without)
    made.refused("n2", Refused(knows, refusal, by_peer=True))
    made.refused("n9", Refused(knows, refusal, by_peer=True))  # not a member in this node's log
    made.refused("n3", Refused(hello("n3", "3" * 32), refusal, by_peer=True))  # its disk is empty
    assert made.refused_by_majority(me) is None
    made.refused("n3", Refused(knows, refusal, by_peer=True))
    assert made.refused_by_majority(me) == ("unknown_name", without)


def test_readded_member_stays_before_a_majority_learns_of_it() -> None:
    """The others were all down, and know only of its removal."""
    made = known()
    me = Identity("n1", "1" * 32, FOUNDING.cluster)
    without = changed(FOUNDING, Remove("n1"), term=1, index=2)
    again = changed(without, Add(MEMBERS[0]), term=1, index=3)
    leader = msgspec.structs.replace(hello("n4", "4" * 32, FOUNDING.cluster), membership=again)
    made.called(leader)
    for name, instance in (("n2", "2" * 32), ("n3", "3" * 32)):
        behind = msgspec.structs.replace(hello(name, instance, FOUNDING.cluster), membership=without)
        made.refused(name, Refused(behind, Refusal("unknown_name", ""), by_peer=True))
    assert made.refused_by_majority(me) is None
    later = changed(again, Remove("n1"), term=1, index=4)
    for name, instance in (("n2", "2" * 32), ("n3", "3" * 32)):
        caught_up = msgspec.structs.replace(hello(name, instance, FOUNDING.cluster), membership=later)
        made.refused(name, Refused(caught_up, Refusal("unknown_name", ""), by_peer=True))
    assert made.refused_by_majority(me) == ("unknown_name", later)
