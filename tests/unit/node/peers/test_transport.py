"""Tests for the transport on real sockets: connections, delivery and failures."""

from __future__ import annotations

import asyncio
import logging
import socket
import threading
from pathlib import Path
from typing import Any

import pytest

from cluster.local import find_base_port
from raftkv.errors import ConfigError
from raftkv.model import Identity, Member, Membership
from raftkv.node.peers import outbound
from raftkv.node.peers.admission import AdmissionState
from raftkv.node.peers.pings import STALL_TIMEOUTS_MAX
from raftkv.node.peers.transport import Limits, split_address
from raftkv.raft import messages
from raftkv.raft.messages import AppendEntries, Echo, Entry, SnapshotPart
from tests.support.certificates import Certificates
from tests.unit.raft_port import (
    LOOPS,
    SECRET,
    BarePeer,
    FormingNode,
    Node,
    connected,
    instance_of,
    introduce,
    run,
    until,
)

pytestmark = pytest.mark.parametrize("loop", list(LOOPS))

FAST_RECONNECT = Limits(reconnect_seconds_min=0.005, reconnect_seconds_max=0.02)


def test_messages_arrive_in_order_both_ways(loop: str) -> None:
    async def main() -> None:
        async with Node("n1") as n1, Node("n2") as n2:
            introduce(n1, n2)
            await connected(n1, n2)
            for number in range(3000):
                assert n1.transport.send("n2", Echo(1, number))
                assert n2.transport.send("n1", Echo(2, number))
            await until(lambda: len(n1.messages) == len(n2.messages) == 3000)
            assert n1.messages == [("n2", Echo(2, number)) for number in range(3000)]
            assert n2.messages == [("n1", Echo(1, number)) for number in range(3000)]

    run(loop, main())


def test_a_message_spanning_many_reads_arrives_intact(loop: str) -> None:
    async def main() -> None:
        async with Node("n1") as n1, Node("n2") as n2:
            introduce(n1, n2)
            await connected(n1, n2)
            large = AppendEntries(1, 1, 0, 0, 0, tuple(Entry(1, bytes([i]) * 500_000) for i in range(10)))
            for message in (Echo(1, 1), large, Echo(1, 2)):
                n1.transport.send("n2", message)
            await until(lambda: len(n2.messages) == 3)
            assert [message for _, message in n2.messages] == [Echo(1, 1), large, Echo(1, 2)]
            assert (n1.parts, n2.parts) == (set(), {"n1"})

    run(loop, main())


def test_one_message_to_several_peers_and_then_another(loop: str) -> None:
    """The last message's encoding is cached, and must not be reused for a different message."""

    async def main() -> None:
        async with Node("n1") as n1, Node("n2") as n2, Node("n3") as n3:
            introduce(n1, n2, n3)
            await connected(n1, n2, n3)
            for message in (Echo(1, 7), Echo(1, 8)):
                for peer in ("n2", "n3"):
                    n1.transport.send(peer, message)
            await until(lambda: len(n2.messages) == len(n3.messages) == 2)
            assert n2.messages == n3.messages == [("n1", Echo(1, 7)), ("n1", Echo(1, 8))]

    run(loop, main())


def test_send_reports_undeliverable_messages(loop: str) -> None:
    async def main() -> None:
        async with Node("n1") as n1:
            assert not n1.transport.send("n2", Echo(1, 1))
            n1.transport.set_members([n1.member, Member("n2", "127.0.0.1:1", "http://n2")])
            assert not n1.transport.send("n2", Echo(1, 1))
            await until(lambda: "can't connect to 127.0.0.1:1" in n1.transport.problem("n2"))
            assert n1.backlog_bytes("n2") == 0

    run(loop, main())


def test_a_restarted_peer_is_reconnected(loop: str) -> None:
    async def main() -> None:
        async with Node("n1") as n1:
            async with Node("n2") as n2:
                introduce(n1, n2)
                await connected(n1, n2)
                port = n2.transport.address[1]
            await until(lambda: n1.links == ["+n2", "-n2"])
            async with Node("n2", port=port) as n2:
                introduce(n1, n2)
                await connected(n1, n2)
                n1.transport.send("n2", Echo(1, 1))
                await until(lambda: bool(n2.messages))
                assert n1.links == ["+n2", "-n2", "+n2"]

    run(loop, main())


def test_slow_dns_for_dead_members_does_not_block_other_peers(
    loop: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """There are more dead members than the loop has resolver threads."""
    unblocked, getaddrinfo = threading.Event(), socket.getaddrinfo

    def lookup(host: str, *arguments: Any, **options: Any) -> Any:
        if host != "localhost":
            unblocked.wait(60)
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return getaddrinfo(host, *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", lookup)

    async def main() -> None:
        async with Node("n1") as n1, Node("n2") as n2:
            port = n2.transport.address[1]
            dead = [
                Member(f"gone{number}", f"gone{number}.test:1", f"http://gone{number}")
                for number in range(40)
            ]
            members = [n1.member, *dead, Member("n2", f"localhost:{port}", "http://n2")]
            introduce(n1, n2, dial=False)
            n1.transport.set_members(members)
            await until(lambda: n1.transport.connected("n2"))

    try:
        run(loop, main())
    finally:
        unblocked.set()


def test_an_inbound_connection_wakes_the_dialer(loop: str) -> None:
    """The dialer's next scheduled attempt would come after the test's deadline."""
    slow_reconnect = Limits(reconnect_seconds_min=1000.0, reconnect_seconds_max=1000.0)

    async def main() -> None:
        with socket.socket() as placeholder:
            placeholder.bind(("127.0.0.1", 0))
            port = placeholder.getsockname()[1]
            async with Node("n1", limits=slow_reconnect) as n1:
                n1.transport.set_members([n1.member, Member("n2", f"127.0.0.1:{port}", "http://n2")])
                await until(lambda: "can't connect" in n1.transport.problem("n2"))
                placeholder.close()
                async with Node("n2", port=port, limits=FAST_RECONNECT) as n2:
                    introduce(n1, n2)
                    await connected(n1, n2)

    run(loop, main())


def test_a_secret_mismatch_is_rejected_and_reported_on_both_sides(
    loop: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        async with (
            Node("n1", limits=FAST_RECONNECT) as n1,
            Node("n2", secrets=(b"x" * 32,), limits=FAST_RECONNECT) as n2,
        ):
            introduce(n1, n2)
            await until(
                lambda: "secret" in n1.transport.problem("n2") and "secret" in n2.transport.problem("n1")
            )
            assert n1.links == n2.links == []

    run(loop, main())
    assert "does not have the cluster secret" in caplog.text
    assert "connection_rejected" in caplog.text


def test_secret_rotation_does_not_interrupt_connectivity(
    loop: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Each link's replacement is established before the old link closes."""
    monkeypatch.setattr(outbound, "RENEW_SECONDS", 0.01)
    new = b"the next secret of this cluster!"

    def old(*nodes: Node) -> list[bool]:
        return [a.transport.uses_old_secret(b.name) for a in nodes for b in nodes if a is not b]

    async def main() -> None:
        async with Node("n1", limits=FAST_RECONNECT) as n1, Node("n2", limits=FAST_RECONNECT) as n2:
            introduce(n1, n2)
            await connected(n1, n2)
            n1.transport.set_secrets((new, SECRET))
            await until(
                lambda: "does not have the cluster secret" in caplog.text
            )  # n2 has only the old secret.
            assert n1.links == ["+n2"]
            assert n2.links == ["+n1"]
            assert old(n1, n2) == [True, False]
            n2.transport.set_secrets((new, SECRET))
            await until(lambda: old(n1, n2) == [False, False])
            await connected(n1, n2)
            links = [*n1.links], [*n2.links]
            for node in (n1, n2):
                node.transport.set_secrets((new,))
            assert n1.transport.send("n2", Echo(1, 1))
            assert n2.transport.send("n1", Echo(1, 1))
            await until(lambda: len(n1.messages) == len(n2.messages) == 1)
            assert (n1.links, n2.links) == links

    run(loop, main())


def test_a_dropped_secret_closes_its_connections_and_admits_no_new_ones(loop: str) -> None:
    new = b"the next secret of this cluster!"

    async def main() -> None:
        async with Node("n1", limits=FAST_RECONNECT) as n1, Node("n2", limits=FAST_RECONNECT) as n2:
            introduce(n1, n2)
            await connected(n1, n2)
            n1.transport.set_secrets((new, SECRET))
            assert n1.transport.connected("n2")
            n1.transport.set_secrets((new,))
            await until(lambda: not n1.transport.connected("n2") and not n2.transport.connected("n1"))
            await until(lambda: "secret" in n2.transport.problem("n1"))
            n2.transport.set_secrets((SECRET, new))  # It tries the wrong secret first.
            await connected(n1, n2)

    run(loop, main())


def test_a_rejected_node_receives_the_reason_and_keeps_retrying(loop: str) -> None:
    async def main() -> None:
        async with Node("n1", limits=FAST_RECONNECT) as n1, Node("n2", limits=FAST_RECONNECT) as n2:
            members = introduce(n1, n2, dial=False)
            formed = Membership("c" * 32, members, (("n1", instance_of("n1")), ("n2", "e" * 32)))
            n1.admission_state = AdmissionState(
                Identity("n1", instance_of("n1"), formed.cluster), formed, members
            )
            n2.transport.set_members(members)
            await until(lambda: bool(n2.rejections))
            peer, rejection = n2.rejections[0]
            assert (peer, rejection.code) == ("n1", "empty_disk")
            assert rejection.reason in n2.transport.problem("n1")
            before = n2.transport._connectors["n1"]._backoff._doublings
            await until(lambda: n2.transport._connectors["n1"]._backoff._doublings >= before + 3)
            assert set(n2.rejections) == {("n1", rejection)}

            n1.admission_state = AdmissionState(Identity("n1", instance_of("n1"), ""), None, members)
            await until(lambda: n2.transport.connected("n1"))
            assert n2.transport.problem("n1") == ""

    run(loop, main())


def test_an_address_of_the_wrong_member_is_reported(loop: str) -> None:
    async def main() -> None:
        async with Node("n1", limits=FAST_RECONNECT) as n1, Node("n3", limits=FAST_RECONNECT) as n3:
            members = (n1.member, Member("n2", n3.member.peer, "http://n2"), n3.member)
            for node in (n1, n3):
                node.admission_state = AdmissionState(
                    Identity(node.name, instance_of(node.name), ""), None, members
                )
            n1.transport.set_members(members[:2])
            await until(lambda: bool(n1.rejections))
            assert n1.rejections[0][1].code == "wrong_target"
            assert "dialed n2 but reached n3" in n1.rejections[0][1].reason

    run(loop, main())


def test_a_newer_connection_of_a_peer_replaces_the_older(loop: str) -> None:
    async def main() -> None:
        async with Node("n1") as n1, Node("n2") as n2:
            introduce(n1, n2, dial=False)
            older = await (await BarePeer.call(n1)).shake_hands("n2", n1)
            older.writer.write(older.frame(b"\x01" + _echo(1)))
            await until(lambda: len(n1.messages) == 1)
            newer = await (await BarePeer.call(n1)).shake_hands("n2", n1)
            older.writer.write(older.frame(b"\x01" + _echo(2)))
            await older.closed_by_the_port()
            newer.writer.write(newer.frame(b"\x01" + _echo(3)))
            await until(lambda: len(n1.messages) == 2)
            assert n1.messages == [("n2", Echo(1, 1)), ("n2", Echo(1, 3))]
            newer.close()

    run(loop, main())


def test_a_connection_closed_by_a_callback_delivers_nothing_more(loop: str) -> None:
    """One read contains many messages, and the first makes the node drop the peer."""

    async def main() -> None:
        async with Node("n1") as n1, Node("n2") as n2:
            introduce(n1, n2, dial=False)
            n1.on_message = lambda peer, message: n1.transport._listener.admitted[peer].connection.abort()
            peer = await (await BarePeer.call(n1)).shake_hands("n2", n1)
            peer.writer.write(b"".join(peer.frame(b"\x01" + _echo(i)) for i in range(5)))
            await peer.closed_by_the_port()
            assert n1.messages == [("n2", Echo(1, 0))]

    run(loop, main())


def test_a_removed_member_is_disconnected(loop: str) -> None:
    async def main() -> None:
        async with Node("n1", limits=FAST_RECONNECT) as n1, Node("n2", limits=FAST_RECONNECT) as n2:
            members = introduce(n1, n2)
            await connected(n1, n2)
            alone = Membership("c" * 32, members[:1], (("n1", instance_of("n1")),))
            n1.admission_state = AdmissionState(
                Identity("n1", instance_of("n1"), alone.cluster), alone, members
            )
            n1.transport.set_members(alone.members)
            await until(lambda: n1.links == ["+n2", "-n2"] and bool(n2.rejections))
            assert n2.rejections[0][1].code == "unknown_name"
            assert n1.transport.problem("n2") == "not a member"

    run(loop, main())


def test_a_peer_that_does_not_read_is_disconnected_at_the_backlog_limit(loop: str) -> None:
    """The peer completes the handshake and stops reading, so the backlog grows until the link closes."""
    limits = Limits(backlog_bytes_max=3_000_000)

    async def main() -> None:
        async with Node("n1", limits=limits) as n1, Node("n2") as n2:
            introduce(n1, n2)
            await connected(n1, n2)
            part = SnapshotPart("s", 1, 0, b"x" * 500_000)
            accepted = n2.transport._listener.admitted["n1"].connection._transport
            assert accepted is not None
            accepted.pause_reading()
            backlog = 0
            while n1.transport.send("n2", part):
                assert n1.backlog_bytes("n2") < 4_000_000
                backlog = max(backlog, n1.backlog_bytes("n2"))
                await asyncio.sleep(0)
            assert backlog > 2_000_000
            await until(lambda: n1.links[:2] == ["+n2", "-n2"])

    run(loop, main())


def test_bytes_in_the_reverse_direction_close_the_connection(loop: str) -> None:
    async def main() -> None:
        async with Node("n1", limits=FAST_RECONNECT) as n1, Node("n2", limits=FAST_RECONNECT) as n2:
            introduce(n1, n2)
            await connected(n1, n2)
            accepted = n2.transport._listener.admitted["n1"].connection._transport
            assert accepted is not None
            accepted.write(b"x")
            await until(lambda: n1.links[:2] == ["+n2", "-n2"])
            await connected(n1, n2)

    run(loop, main())


@pytest.mark.needs("linux")
def test_kernel_timeouts_bound_the_detection_of_a_dead_peer(loop: str) -> None:

    async def main() -> None:
        async with Node("n1", limits=Limits(peer_timeout_ms=1700)) as n1, Node("n2") as n2:
            introduce(n1, n2)
            await connected(n1, n2)
            link = n1.transport._connectors["n2"].link
            assert link is not None
            assert link.transport is not None
            connection = link.transport.get_extra_info("socket")
            assert (
                connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)
                == STALL_TIMEOUTS_MAX * 1700
            )
            assert connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY) == 1
            assert connection.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE) == 1

    run(loop, main())


@pytest.mark.needs("ipv6")
@pytest.mark.parametrize("secured", [False, True])
def test_the_ipv6_wildcard_listens_on_both_address_families(loop: str, secured: bool, tmp_path: Path) -> None:
    async def main() -> None:
        port = find_base_port(1)
        n1 = Node("n1", credentials=Certificates(tmp_path).peer("n1") if secured else None)
        n1.transport._listen = ("::", port)
        async with n1:
            for address in ("127.0.0.1", "::1"):
                _, writer = await asyncio.open_connection(address, port)
                writer.transport.abort()

    run(loop, main())


def test_a_port_in_use_and_a_short_secret_are_configuration_errors(loop: str) -> None:
    async def main() -> None:
        async with Node("n1") as n1:
            with pytest.raises(ConfigError, match="can't listen"):
                async with Node("n2", port=n1.transport.address[1]):
                    raise AssertionError("unreachable")

    run(loop, main())
    with pytest.raises(ConfigError, match="at least 16"):
        Node("n1", secrets=(b"short",))


def test_an_exception_in_the_with_block_propagates_unchanged(loop: str) -> None:
    async def main() -> None:
        async with Node("n1") as n1:
            n1.transport.set_members([n1.member, Member("n2", "127.0.0.1:1", "http://n2")])
            raise LookupError

    with pytest.raises(LookupError):
        run(loop, main())


@pytest.mark.parametrize(
    ("address", "endpoint"),
    [("h:1", ("h", 1)), ("[::1]:8401", ("::1", 8401)), ("10.0.0.1:65535", ("10.0.0.1", 65535))],
)
def test_addresses_are_split_into_host_and_port(loop: str, address: str, endpoint: tuple[str, int]) -> None:
    assert split_address(address) == endpoint
    for malformed in ("h", ":1", "h:", "h:x", "h:65536", "h:-1", ""):
        with pytest.raises(ConfigError, match="HOST:PORT"):
            split_address(malformed)


def test_three_ports_form_one_cluster(loop: str) -> None:
    async def main() -> None:
        async with (
            FormingNode("n1", limits=FAST_RECONNECT) as n1,
            FormingNode("n2", limits=FAST_RECONNECT) as n2,
            FormingNode("n3", limits=FAST_RECONNECT) as n3,
        ):
            nodes = (n1, n2, n3)
            members = tuple(node.member for node in nodes)
            n1.form(members)
            n2.form(members)
            await until(lambda: n1.transport.connected("n2") and n2.transport.connected("n1"))
            assert any(wait.startswith("n3: ") for wait in n1.forming.waiting_for(n1.transport.problem))
            n3.form(members)
            await until(lambda: all(node.formed for node in nodes))
            assert n1.formed == n2.formed == n3.formed
            assert n1.formed is not None
            assert dict(n1.formed.instances) == {name: instance_of(name) for name in ("n1", "n2", "n3")}

    run(loop, main())


def test_a_node_with_an_empty_disk_is_notified_that_it_needs_readmission(
    loop: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        async with (
            FormingNode("n1", limits=FAST_RECONNECT) as n1,
            FormingNode("n2", limits=FAST_RECONNECT) as n2,
        ):
            async with FormingNode("n3", limits=FAST_RECONNECT) as n3:
                members = introduce(n1, n2, n3, dial=False)
                for node in (n1, n2, n3):
                    node.form(members)
                await until(lambda: all(node.formed for node in (n1, n2, n3)))
                port = n3.transport.address[1]
            empty = AdmissionState(Identity("n3", "f" * 32, ""), None, members)
            async with FormingNode("n3", limits=FAST_RECONNECT, port=port, admission_state=empty) as wiped:
                wiped.form(members)
                await until(lambda: {peer for peer, _ in wiped.rejections} == {"n1", "n2"})
                assert {rejection.code for _, rejection in wiped.rejections} == {"empty_disk"}
                assert wiped.formed is None
                assert any(
                    "refuses this node" in wait for wait in wiped.forming.waiting_for(wiped.transport.problem)
                )

    with caplog.at_level(logging.WARNING):
        run(loop, main())
    assert "the disk of n3 is empty" in caplog.text


def _echo(sequence: int) -> bytes:
    return messages.encode(Echo(1, sequence))
