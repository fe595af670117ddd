"""Formation yields at most one cluster, despite losses, delays, restarts and wiped disks.

`Simulation` simulates the formation of several nodes from one seed. Connections are FIFO, their two ends see
them open and close at different times, and their bytes may be read after the sender has died. Disk writes
take time and may be lost in a crash.
"""

from __future__ import annotations

import pytest

from raftkv.errors import ConfigError
from raftkv.model import Identity, Membership
from raftkv.node.peers.admission import Hello
from raftkv.node.peers.forming import (
    Action,
    Confirmed,
    Control,
    Formed,
    Forming,
    Found,
    Persist,
    Probe,
    Ready,
    SendControl,
    decode_control,
    encode_control,
)
from raftkv.raft.protocol import PROTOCOL
from tests.support.seeds import sample
from tests.unit.node.peers.forming import Simulation, members


@pytest.mark.parametrize("count", [2, 3, 5])
def test_all_members_form_the_same_cluster(count: int) -> None:
    for seed in range(10):
        simulation = Simulation(seed, count)
        simulation.settle(lambda simulation: not simulation.unformed())
        assert len(simulation.seen) == 1


@pytest.mark.parametrize("count", [2, 3, 5])
def test_all_members_join_despite_restarts_and_lost_connections(count: int) -> None:
    for seed in range(sample(40)):
        simulation = Simulation(seed, count)
        simulation.run(800, faults=True)
        simulation.settle(lambda simulation: not simulation.unformed())
        assert len(simulation.seen) == 1


@pytest.mark.parametrize("count", [2, 3, 4, 5])
def test_a_wiped_disk_never_founds_a_second_cluster(count: int) -> None:
    """A node that lost a disk known to the cluster is notified. All others form one cluster."""
    shut_out = 0
    for seed in range(sample(60)):
        simulation = Simulation(seed, count)
        simulation.run(simulation.random.randrange(500 * count), faults=True)
        simulation.wipe(simulation.random.choice(simulation.names))
        simulation.run(100 * count, faults=True)
        simulation.settle(lambda simulation: simulation.unformed() == simulation.excluded())
        assert len(simulation.unformed()) <= 1, seed
        shut_out += len(simulation.unformed())
    assert 0 < shut_out < 60  # the seeds cover both outcomes


@pytest.mark.parametrize("count", [3, 4, 5])
def test_a_coordinator_wiped_just_after_founding_founds_nothing_new(count: int) -> None:
    """Its cluster is forgotten if it reached no other node, and persists otherwise."""
    shut_out = 0
    for seed in range(sample(100)):
        simulation = Simulation(seed, count)
        simulation.settle(lambda simulation: bool(simulation.seen))
        simulation.run(simulation.random.randrange(8 * count), faults=False)
        simulation.wipe("n1")
        simulation.settle(lambda simulation: simulation.unformed() == simulation.excluded())
        assert simulation.unformed() <= {"n1"}, seed
        shut_out += len(simulation.unformed())
    assert 0 < shut_out < 100  # the seeds cover both outcomes


# --- step by step ---------------------------------------------------------------------------------------


def hello(name: str, *, instance: str = "", cluster: str = "") -> Hello:
    return Hello(PROTOCOL, "0", cluster, name, instance or name[-1] * 32, "?")


def forming(name: str, count: int = 3, founding: Membership | None = None) -> Forming:
    ids = iter(f"{i:032x}" for i in range(1000, 2000))
    return Forming(
        Identity(name, name[-1] * 32, ""), members(count), founding=founding, generate=lambda: next(ids)
    )


def round_of(actions: tuple[Action, ...]) -> str:
    (action,) = actions
    assert isinstance(action, SendControl)
    assert isinstance(action.control, Probe)
    return action.control.round


def formed_by_n1() -> tuple[Forming, Membership]:
    node = forming("n1")
    rounds = {name: round_of(node.peer_connected(hello(name))) for name in ("n2", "n3")}
    assert node.receive(hello("n2"), Ready(rounds["n2"])) == ()
    (persist,) = node.receive(hello("n3"), Ready(rounds["n3"]))
    assert isinstance(persist, Persist)
    return node, persist.membership


def test_a_single_node_forms_immediately() -> None:
    node = forming("n1", count=1)
    (persist,) = node.start()
    assert isinstance(persist, Persist)
    assert node.persisted() == (Formed(persist.membership),)
    assert persist.membership.instances == (("n1", "1" * 32),)


def test_cluster_is_not_announced_before_it_is_durable() -> None:
    node, membership = formed_by_n1()
    assert node.identity.cluster == ""
    assert node.membership is None
    assert node.peer_connected(hello("n2")) == ()
    actions = node.persisted()
    assert actions[0] == Formed(membership)
    assert {
        action.peer
        for action in actions
        if isinstance(action, SendControl) and isinstance(action.control, Found)
    } == {
        "n2",
        "n3",
    }
    assert node.identity.cluster == membership.cluster


def test_the_coordinator_waits_for_every_member_not_for_a_majority() -> None:
    node = forming("n1", count=5)
    rounds = {name: round_of(node.peer_connected(hello(name))) for name in ("n2", "n3", "n4", "n5")}
    for name in ("n2", "n3", "n4"):
        assert node.receive(hello(name), Ready(rounds[name])) == ()
    assert node.waiting_for(lambda _: "") == ("n5: has not connected back to this node yet",)


def test_a_ready_message_from_an_earlier_connection_is_ignored() -> None:
    node = forming("n1", count=2)
    earlier = round_of(node.peer_connected(hello("n2")))
    node.peer_disconnected("n2")
    assert node.receive(hello("n2"), Ready(earlier)) == ()
    later = round_of(node.peer_connected(hello("n2")))
    assert node.receive(hello("n2"), Ready(earlier)) == ()
    assert node.receive(hello("n2"), Ready(later)) != ()


def test_a_ready_message_from_another_disk_is_ignored() -> None:
    node = forming("n1", count=2)
    current = round_of(node.peer_connected(hello("n2")))
    assert node.receive(hello("n2", instance="e" * 32), Ready(current)) == ()


def test_formed_member_is_not_founded_again() -> None:
    node = forming("n1")
    rounds = {"n2": round_of(node.peer_connected(hello("n2")))}
    assert node.peer_connected(hello("n3", cluster="c" * 32)) == ()
    assert node.receive(hello("n2"), Ready(rounds["n2"])) == ()
    assert "n3: has formed a cluster already" in node.waiting_for(lambda _: "")[0]


def test_a_member_sends_no_ready_once_it_has_a_membership() -> None:
    _, membership = formed_by_n1()
    node = forming("n2")
    node.peer_connected(hello("n1"))
    assert node.receive(hello("n1"), Found(membership)) == (Persist(membership),)
    assert node.receive(hello("n1"), Probe("r" * 32)) == ()


def test_ready_is_sent_only_to_the_requesting_disk() -> None:
    node = forming("n2")
    node.peer_connected(hello("n1"))
    assert node.receive(hello("n1", instance="e" * 32), Probe("r" * 32)) == ()
    assert node.peer_connected(hello("n1", instance="e" * 32)) == (SendControl("n1", Ready("r" * 32)),)


def test_only_the_coordinator_gets_a_reply() -> None:
    node = forming("n3")
    node.peer_connected(hello("n2"))
    assert node.receive(hello("n2"), Probe("r" * 32)) == ()


@pytest.mark.parametrize(("receiver", "sender"), [("e" * 32, "1" * 32), ("2" * 32, "e" * 32)])
def test_membership_with_other_disks_is_ignored(receiver: str, sender: str) -> None:
    _, membership = formed_by_n1()
    node = Forming(Identity("n2", receiver, ""), members(3), founding=None, generate=lambda: "0" * 32)
    assert node.receive(hello("n1", instance=sender), Found(membership)) == ()


def test_a_second_membership_never_replaces_the_first() -> None:
    _, first = formed_by_n1()
    second = Membership("d" * 32, first.members, first.instances)
    node = forming("n2")
    assert node.receive(hello("n1"), Found(first)) == (Persist(first),)
    assert node.receive(hello("n1"), Found(second)) == ()
    node.persisted()
    assert node.membership == first


def test_formed_node_informs_a_late_member_only_if_its_disk_matches() -> None:
    _, membership = formed_by_n1()
    node = forming("n2", founding=membership)
    assert node.start() == (Formed(membership),)
    assert node.peer_connected(hello("n3")) == (SendControl("n3", Found(membership)),)
    assert node.peer_connected(hello("n3", instance="e" * 32)) == ()
    assert node.peer_connected(hello("n1", cluster=membership.cluster)) == ()


def test_waiting_status_names_the_members_and_reasons() -> None:
    node = forming("n2")
    node.peer_connected(hello("n1"))
    assert node.waiting_for(lambda name: f"can't connect to {name}") == ("n3: can't connect to n3",)
    node.peer_connected(hello("n3"))
    assert node.waiting_for(lambda _: "") == ("n1, the coordinator, to bootstrap the cluster",)
    _, membership = formed_by_n1()
    node.receive(hello("n1"), Found(membership))
    assert "disk" in node.waiting_for(lambda _: "")[0]
    node.persisted()
    assert node.waiting_for(lambda _: "") == ()


def test_a_node_outside_its_own_members_is_a_configuration_error() -> None:
    with pytest.raises(ConfigError, match="n9"):
        forming("n9")
    with pytest.raises(ConfigError, match="duplicate"):
        Forming(
            Identity("n1", "1" * 32, ""), members(2) + members(1), founding=None, generate=lambda: "0" * 32
        )


@pytest.mark.parametrize(
    "control",
    [
        Probe("r"),
        Ready("r"),
        Confirmed("c" * 32),
        Found(Membership("c" * 32, members(2), (("n1", "1"), ("n2", "2")))),
    ],
)
def test_control_messages_round_trip(control: Control) -> None:
    assert decode_control(memoryview(encode_control(control))) == control


@pytest.mark.parametrize(
    "payload",
    [
        b"",
        b"\xc1",
        b"\x92\xa1z\xa1x",
        b"\x91\xa1a",
        b"\x92\xa1f\x80",
        b"\x92\xa1a\x01",
        b"\x92\xa1a\xa1\xff",
        b"\x93\xa1a\xa1a" + b"\x91" * 100_000,
    ],
)
def test_invalid_control_message_raises_value_error(payload: bytes) -> None:
    with pytest.raises(ValueError, match="not a control message"):
        decode_control(payload)
