"""A node that is added to a cluster founds nothing, and takes only a membership that names its disk."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from raftkv.errors import ConfigError, Fatal
from raftkv.levels import LEVEL_MIN
from raftkv.model import Identity, Member
from raftkv.node.peers.admission import check_admission
from raftkv.node.peers.forming import Confirmed, Formed, Forming, Found, Persist, Probe, Ready, SendControl
from raftkv.node.peers.identity import Stored, begin_join, generate_id, load_or_create, reconcile
from raftkv.node.peers.known_members import KnownMembers
from raftkv.raft.membership import Add, Bind, changed
from raftkv.raft.protocol import PROTOCOL, WAYS_TO_UPGRADE
from tests.unit.node.peers.members import FOUNDING, MEMBERS, N4, OWN, hello_of, known

JOINER = Identity("n4", "4" * 32, "")
ADDED = changed(FOUNDING, Add(N4), term=1, index=2)
BOUND = changed(ADDED, Bind("n4", JOINER.instance), term=1, index=3)


def test_a_node_joins_once_the_cluster_has_committed_its_disk() -> None:
    member = Forming(OWN, MEMBERS, founding=FOUNDING, generate=generate_id)
    joiner = Forming(JOINER, (N4,), founding=None, generate=generate_id, joining=True)
    n1, n4 = hello_of(MEMBERS[0]), hello_of(N4, cluster="")
    assert joiner.start() == joiner.peer_connected(n1) == joiner.receive(n1, Found(FOUNDING, ADDED)) == ()
    assert "raftkv member add n4" in joiner.waiting_for(str)[0]
    assert member.peer_connected(n4) == member.membership_committed(ADDED) == ()
    assert member.membership_committed(BOUND) == (SendControl("n4", found := Found(FOUNDING, BOUND)),)

    assert joiner.receive(n1, found) == (Persist(FOUNDING, BOUND),)
    assert joiner.receive(n1, found) == ()  # It confirms nothing that is not on its disk.
    confirmation = SendControl("n1", Confirmed(FOUNDING.cluster))
    assert joiner.persisted() == (Formed(FOUNDING), confirmation)
    assert joiner.receive(n1, found) == (confirmation,)
    assert member.receive(n4, confirmation.control) == member.membership_committed(BOUND) == ()


@pytest.mark.parametrize("other", ["n1", "n5"], ids=["is asked", "would coordinate"])
def test_a_joining_node_takes_no_part_in_a_bootstrap(other: str) -> None:
    peer = hello_of(Member(other, "other:1", ""), cluster="")
    joiner = Forming(JOINER, (N4, peer.me), founding=None, generate=generate_id, joining=True)
    assert joiner.peer_connected(peer) == joiner.receive(peer, Probe("round")) == ()


@pytest.mark.parametrize("event", [None, "disconnects", "reconnects", "has formed"])
def test_a_founder_counts_only_while_its_connection_lasts_and_it_is_empty(event: str | None) -> None:
    def report_ready(peer) -> tuple:
        [probe] = coordinator.peer_connected(peer)
        return coordinator.receive(peer, Ready(probe.control.round))

    coordinator = Forming(Identity("n1", OWN.instance, ""), MEMBERS, founding=None, generate=generate_id)
    n2, n3 = hello_of(MEMBERS[1], cluster="", protocol=3), hello_of(MEMBERS[2], cluster="", protocol=4)
    report_ready(n2)
    if event == "disconnects":
        coordinator.peer_disconnected("n2")
    elif event == "reconnects":
        coordinator.peer_connected(n2)
    elif event == "has formed":
        coordinator.receive(n2, Confirmed(FOUNDING.cluster))
    assert [action.membership.level for action in report_ready(n3)] == ([] if event else [3])


def test_a_joining_node_admits_only_a_cluster_that_has_added_it() -> None:
    joiner = KnownMembers((N4,), None, joining=True).admission_state(JOINER)
    for membership in (ADDED, BOUND):
        assert check_admission(hello_of(MEMBERS[0], target="n4", membership=membership), joiner) is None
    rejection = check_admission(hello_of(MEMBERS[0], target="n4", membership=FOUNDING), joiner)
    assert (rejection.code, "raftkv member add n4" in rejection.reason) == ("not_added", True)

    founder = known().admission_state(Identity("n1", OWN.instance, ""))
    for caller, callee in ((joiner, founder), (founder, joiner)):
        rejection = check_admission(caller.hello(target=callee.identity.name, release="0"), callee)
        assert rejection.code == "joining"
        assert rejection.reason.startswith("n4 was started with --join")
        assert "with n1" in rejection.reason


@pytest.mark.parametrize(
    ("level", "oldest", "newest", "code", "advice"),
    [
        (LEVEL_MIN, 1, LEVEL_MIN, None, ""),
        (3, 1, LEVEL_MIN, None, ""),
        (LEVEL_MIN, 1, LEVEL_MIN - 1, "old_release", "upgrade n2"),
        (1, PROTOCOL, PROTOCOL + 1, None, ""),
        (1, PROTOCOL + 1, PROTOCOL + 1, "other_protocol", "upgrade n1"),
        (3, 1, LEVEL_MIN - 1, "other_protocol", WAYS_TO_UPGRADE),
    ],
)
def test_a_member_needs_a_common_protocol_and_the_clusters_level(level, oldest, newest, code, advice) -> None:
    state = KnownMembers(MEMBERS, replace(FOUNDING, level=level), joining=False).admission_state(OWN)
    rejection = check_admission(hello_of(MEMBERS[1], protocol_min=oldest, protocol=newest), state)
    assert (rejection and rejection.code) == code
    assert rejection is None or advice in rejection.reason


def test_after_a_crash_a_joiner_owns_only_the_journal_that_it_has_announced(tmp_path: Path) -> None:
    empty = load_or_create(tmp_path, "n4", generate=lambda: JOINER.instance)
    with pytest.raises(Fatal, match="different nodes"):
        reconcile(tmp_path, empty, FOUNDING)
    with pytest.raises(Fatal, match="that this node is joining"):
        begin_join(tmp_path / "missing", empty, BOUND)
    announced = begin_join(tmp_path, empty, BOUND)
    assert announced == load_or_create(tmp_path, "n4") == Stored(JOINER, None, BOUND)
    with pytest.raises(Fatal, match="different nodes"):
        reconcile(tmp_path, announced, replace(FOUNDING, cluster="f" * 32))
    joined = Stored(Identity("n4", JOINER.instance, FOUNDING.cluster), FOUNDING, BOUND)
    assert reconcile(tmp_path, announced, FOUNDING) == load_or_create(tmp_path, "n4") == joined


def test_no_empty_node_starts_in_the_directory_of_a_whole_cluster(tmp_path: Path) -> None:
    (tmp_path / "up.json").touch()
    with pytest.raises(ConfigError, match="raftkv up"):
        load_or_create(tmp_path, "n1")
