"""A member stops for the cluster that has replaced its own, and for no other."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from raftkv.errors import ClusterReplaced, Fatal
from raftkv.model import Member, Predecessor
from raftkv.node import succession
from raftkv.node.peers.admission import Hello
from raftkv.node.restore import membership_of
from raftkv.node.succession import FILE, Succession, load_verdict

OLD, NEW, OTHER = "a" * 32, "b" * 32, "c" * 32
MEMBERS = [Member(f"n{n}", f"10.0.0.{n}:8401", f"http://10.0.0.{n}:8400") for n in (1, 2, 3)]
OWN = membership_of(OLD, MEMBERS)


def hello(cluster, *predecessors):
    membership = replace(membership_of(cluster, MEMBERS[:1]), predecessors=predecessors)
    return Hello(8, "", cluster, "n1", "1" * 32, "n2", membership=membership, me=MEMBERS[0])


@pytest.fixture
def keep_meeting(monkeypatch):
    """Lets a node without a leader dial n1's address once a second."""
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(succession, "now_s", lambda: clock.now)

    def meet(node, found, seconds=succession.LISTEN_S + 1, own=OWN, reached=("n2",)):
        for _ in range(int(seconds)):
            node.on_dialed(own, "n1", found, has_leader=False, reached=reached)
            clock.now += 1

    return meet


def start(directory):
    """Returns the `Succession` of a new process, and the errors that stop it."""
    fatals = []

    def run(_thread, job, done):
        try:
            result = job()
        except OSError as error:
            result = error
        done(result)

    return Succession(directory, load_verdict(directory), SimpleNamespace(run=run), fatals.append), fatals


@pytest.mark.parametrize(
    ("abandoned", "has_had_leader", "has_leader", "stops"),
    [
        (True, False, False, True),
        (True, True, True, True),
        (False, False, False, False),
        (False, False, True, False),
        (False, True, False, False),
        (False, True, True, False),
    ],
)
def test_the_verdict_on_a_new_cluster_at_a_members_address(
    tmp_path, abandoned, has_had_leader, has_leader, stops
):
    node, fatals = start(tmp_path)
    node.has_had_leader = has_had_leader
    for _ in range(2):
        node.on_dialed(OWN, "n1", hello(NEW, Predecessor(OLD, abandoned)), has_leader=has_leader)
    assert [type(fatal) for fatal in fatals] == [ClusterReplaced] * stops


def test_a_replaced_node_starts_only_after_its_file_is_deleted(tmp_path):
    node, _ = start(tmp_path)
    node.on_dialed(OWN, "n1", hello(NEW, Predecessor(OTHER, False), Predecessor(OLD, True)), has_leader=True)
    with pytest.raises(
        ClusterReplaced, match=f"{NEW}.* at 10.0.0.1:8401.*abandon {NEW} --data-dir {tmp_path}"
    ):
        start(tmp_path)
    (tmp_path / FILE).unlink()
    assert not start(tmp_path)[0].is_replaced


def test_a_replaced_node_stops_even_if_it_cannot_record_that(tmp_path):
    node, fatals = start(tmp_path / "gone")
    node.on_dialed(OWN, "n1", hello(NEW, Predecessor(OLD, True)), has_leader=False)
    assert len(fatals) == 1


def test_an_original_remembers_a_copy_but_still_stops_for_a_successor(tmp_path, keep_meeting):
    copy = hello(NEW, Predecessor(OLD, False))
    start(tmp_path)[0].on_dialed(OWN, "n1", copy, has_leader=True)
    start(tmp_path)[0].on_dialed(OWN, "n3", hello("d" * 32, Predecessor(OLD, False)), has_leader=True)
    restarted, fatals = start(tmp_path)
    keep_meeting(restarted, copy)
    assert not fatals
    keep_meeting(restarted, hello(OTHER, Predecessor(OLD, False)))
    assert fatals


def test_a_node_that_has_lost_its_leader_decides_at_its_next_start(tmp_path, keep_meeting):
    restored = hello(NEW, Predecessor(OLD, False))
    node, _ = start(tmp_path)
    node.has_had_leader = True
    node.on_dialed(OWN, "n1", restored, has_leader=False)
    restarted, fatals = start(tmp_path)
    keep_meeting(restarted, restored)
    assert fatals


def test_a_node_that_has_just_started_listens_for_its_leader_before_it_judges(tmp_path, keep_meeting):
    (node, fatals), restored = start(tmp_path), hello(NEW, Predecessor(OLD, False))
    keep_meeting(node, restored, seconds=succession.LISTEN_S)
    assert node.abstains
    node.on_dialed(OWN, "n1", restored, has_leader=True)
    keep_meeting(node, restored)
    assert (fatals, node.abstains) == ([], False)


def test_a_node_that_is_cut_off_from_a_majority_does_not_judge(tmp_path, keep_meeting):
    (node, fatals), restored = start(tmp_path), hello(NEW, Predecessor(OLD, False))
    own = replace(OWN, learners=("n1", "n2"))
    keep_meeting(node, restored, seconds=100, own=own)
    keep_meeting(node, restored, seconds=2, own=own, reached=("n2", "n3"))
    assert not fatals
    keep_meeting(node, restored, own=own, reached=("n2", "n3"))
    assert fatals


def test_a_node_votes_again_once_the_restored_cluster_has_gone(tmp_path, keep_meeting):
    node, fatals = start(tmp_path)
    keep_meeting(node, hello(NEW, Predecessor(OLD, False)), seconds=1)
    keep_meeting(node, hello(OTHER), seconds=succession.CALL_REMEMBERED_S)
    assert (fatals, node.abstains) == ([], False)


@pytest.mark.parametrize(
    "found", [hello(NEW), hello(NEW, Predecessor(OTHER, True)), replace(hello(""), membership=None)]
)
def test_an_unrelated_node_at_a_members_address_stops_nobody(tmp_path, found):
    node, fatals = start(tmp_path)
    node.on_dialed(OWN, "n1", found, has_leader=False)
    assert not fatals
    assert not (tmp_path / FILE).exists()


def test_adding_a_member_where_a_recovered_copy_runs_stops_nobody(tmp_path):
    added = replace(OWN, instances=(("n1", ""), *OWN.instances[1:]))
    node, fatals = start(tmp_path)
    node.on_dialed(added, "n1", hello(NEW, Predecessor(OLD, True)), has_leader=True)
    assert not fatals


def test_a_damaged_verdict_is_not_guessed(tmp_path):
    (tmp_path / FILE).write_text("{")
    with pytest.raises(Fatal, match="If none has, delete the file"):
        load_verdict(tmp_path)


def test_only_a_recent_call_of_a_predecessor_is_reported(tmp_path, monkeypatch):
    monkeypatch.setattr(succession, "now_s", lambda: 100.0)
    (node, _), own = start(tmp_path), hello(NEW, Predecessor(OLD, True)).membership
    node.on_rejected(own, hello(OTHER))
    assert not node.running_predecessor
    node.on_rejected(own, hello(OLD))
    assert node.running_predecessor == f"n1 at 10.0.0.1:8401, of cluster {OLD}"
    monkeypatch.setattr(succession, "now_s", lambda: 100.0 + succession.CALL_REMEMBERED_S)
    assert not node.running_predecessor


def replacement(time_ms, members, *ancestors, recovered=True):
    predecessors = tuple(Predecessor(each, recovered) for each in ancestors or (OLD,))
    return replace(
        membership_of(f"{9 - time_ms % 10:016x}{time_ms:016x}", members), predecessors=predecessors
    )


FIRST = replacement(1, MEMBERS[:1])


@pytest.mark.parametrize(
    ("other", "stopped"),
    [
        (replacement(2, MEMBERS[1:2]), ["first"]),
        (replacement(0, MEMBERS[1:]), ["first"]),
        (replacement(0, MEMBERS[1:2], FIRST.cluster, OLD), ["first"]),
        (replacement(1 << 60, MEMBERS[1:2]), ["other"]),
        (replacement(2, MEMBERS, recovered=False), ["first"]),
        (replacement(2, MEMBERS[1:], recovered=False), []),
        (replacement(2, MEMBERS[1:], OTHER), []),
        (replacement(2, MEMBERS, FIRST.cluster, OLD, recovered=False), []),
    ],
    ids=[
        "later",
        "more voters",
        "descendant",
        "older release",
        "restore",
        "staging",
        "unrelated",
        "rehearsal",
    ],
)
def test_only_one_replacement_of_a_cluster_continues(tmp_path, other, stopped):
    def stops(own, name, found, has_leader=True):
        node = Succession(tmp_path, None, SimpleNamespace(run=lambda *_: None), print, MEMBERS)
        node.on_dialed(
            own, name, replace(hello(found.cluster), membership=found, has_leader=has_leader), has_leader=True
        )
        return node.is_replaced

    assert ["first"] * stops(FIRST, "n2", other) + ["other"] * stops(other, "n1", FIRST) == stopped
    assert not stops(FIRST, "n2", other, has_leader=False)


def test_a_recovered_cluster_dials_configured_members_until_they_have_joined(tmp_path):
    node = Succession(tmp_path, None, None, print, MEMBERS)
    assert node.also_dialed(OWN, MEMBERS[:1]) == ()
    assert node.also_dialed(FIRST, MEMBERS[:2]) == node.also_dialed(FIRST, MEMBERS[:1]) == (MEMBERS[2],)
