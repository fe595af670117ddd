"""Members that die, move or are cloned, as the transport sees them on real sockets."""

from __future__ import annotations

from dataclasses import replace

from raftkv.model import Identity, Member, Membership
from raftkv.node.peers.admission import DUPLICATE, AdmissionState
from raftkv.node.peers.transport import Limits
from raftkv.raft.messages import Echo
from tests.unit.raft_port import Node, connected, instance_of, until

FAST_RECONNECT = Limits(reconnect_seconds_min=0.005, reconnect_seconds_max=0.02)


def founding_of(*members: Member) -> Membership:
    return Membership("c" * 32, members, tuple((member.name, instance_of(member.name)) for member in members))


def run_as_member(node: Node, recorded: Membership, *configured: Member) -> None:
    identity = Identity(node.name, instance_of(node.name), recorded.cluster)
    node.admission_state = AdmissionState(identity, recorded, configured or recorded.members)
    node.transport.set_members(recorded.members)


async def test_a_peer_is_gone_once_its_port_is_closed_but_not_after_a_reset() -> None:
    async with Node("n1", limits=FAST_RECONNECT) as n1:
        async with Node("n2", limits=FAST_RECONNECT) as n2:
            recorded = founding_of(n1.member, n2.member)
            run_as_member(n1, recorded)
            run_as_member(n2, recorded)
            await connected(n1, n2)
            for admitted in list(n2.transport._listener.admitted.values()):
                admitted.connection.abort()
            await until(lambda: n1.links == ["+n2", "-n2", "+n2"])
            assert not n1.gone
        await until(lambda: n1.gone == {"n2"})


async def test_a_moved_member_gets_responses_at_the_address_that_it_announces() -> None:
    async with Node("n1") as n1, Node("n2") as moved:
        async with Node("n2") as before:
            recorded = founding_of(n1.member, before.member)
        run_as_member(n1, recorded)
        run_as_member(moved, recorded, n1.member, moved.member)
        await connected(n1, moved)


async def test_members_that_all_moved_find_each_other_at_the_configured_addresses() -> None:
    """Each has taken the other's address."""
    async with Node("n1") as n1, Node("n2") as n2:
        recorded = founding_of(
            Member("n1", n2.member.peer, "http://n1"), Member("n2", n1.member.peer, "http://n2")
        )
        for node in (n1, n2):
            run_as_member(node, recorded, n1.member, n2.member)
        await connected(n1, n2)


async def test_a_clone_is_refused_while_the_member_responds() -> None:
    async with Node("n1") as n1, Node("n2") as n2, Node("n2") as moved_clone, Node("n2") as exact_clone:
        recorded = founding_of(n1.member, n2.member)
        run_as_member(n1, recorded)
        run_as_member(n2, recorded)
        await connected(n1, n2)
        run_as_member(moved_clone, recorded, n1.member, moved_clone.member)
        run_as_member(exact_clone, recorded)
        for clone in (moved_clone, exact_clone):
            await until(lambda clone=clone: any(rejection.proven for _, rejection in clone.rejections))
            (_, first), *_, (_, rejection) = clone.rejections
            assert not first.proven, "the member had yet to respond"
            assert rejection.code == DUPLICATE
            assert "two processes claim to be n2" in rejection.reason
        assert n2.links == ["+n1"]


async def test_the_member_at_the_recorded_address_displaces_a_clone_that_called_first() -> None:
    async with Node("n1") as n1, Node("n2") as n2, Node("n2", limits=FAST_RECONNECT) as clone:
        recorded = founding_of(n1.member, n2.member)
        n1.admission_state = AdmissionState(Identity("n1", instance_of("n1"), recorded.cluster), recorded, ())
        run_as_member(clone, recorded, n1.member, clone.member)
        await until(lambda: clone.transport.connected("n1"))
        run_as_member(n2, recorded)
        run_as_member(n1, recorded)
        await connected(n1, n2)
        await until(lambda: bool(clone.rejections))
        n2.transport.send("n1", Echo(1, 1))
        await until(lambda: n1.messages == [("n2", Echo(1, 1))])


async def test_a_restarted_member_is_no_clone_although_its_old_connections_stay_open() -> None:
    """As behind a proxy, the sockets of the old process accept everything, and nothing responds."""
    limits = replace(FAST_RECONNECT, ping_seconds=0.05, peer_timeout_ms=200)
    async with Node("n1", limits=limits) as n1, Node("n2") as old, Node("n2", limits=limits) as new:
        recorded = founding_of(n1.member, old.member)
        run_as_member(n1, recorded)
        run_as_member(old, recorded)
        await connected(n1, old)
        old.transport._listener._server.close()
        for admitted in old.transport._listener.admitted.values():
            admitted.connection._transport.pause_reading()
        old.transport._connectors["n1"].stop()
        run_as_member(new, recorded, n1.member, new.member)
        await until(lambda: new.transport.connected("n1"))
        assert not [rejection for _, rejection in new.rejections if rejection.proven]
