"""What ends a connection between members, and what a node learns from one."""

from __future__ import annotations

import asyncio
import socket
from contextlib import closing
from dataclasses import replace
from types import SimpleNamespace

import pytest

from raftkv.errors import ConfigError
from raftkv.node.peers import inbound
from raftkv.node.peers.admission import AdmissionState
from raftkv.node.peers.context import set_socket_options, split_address
from raftkv.node.peers.frames import HEADER_BYTES, Sealer
from raftkv.node.peers.outbound import OutboundConnection
from raftkv.node.peers.pings import PING, PONG, RECEIPT
from raftkv.node.peers.transport import Limits
from raftkv.node.peers.tunnel import Segment
from tests.support.waiting import until
from tests.unit.raft_port import SECRET, BarePeer, Node, connected, introduce

NEW_SECRET = b"sixteen bytes..."
QUICK = Limits(reconnect_seconds_min=0.005, reconnect_seconds_max=0.02)


async def test_a_link_carries_segments_and_is_measured_only_while_it_is_up() -> None:
    async with Node("n1") as n1, Node("n2") as n2:
        introduce(n1, n2)
        transport, segments = n1.transport, [Segment(1, b"a"), Segment(2, closes=True)]
        assert (list(transport.links()), transport.problem("n2")) == ([], "not connected yet")
        for name in ("n2", "stranger"):
            assert not transport.send_segment(name, segments[0])
            assert transport.round_trip_s(name) is None
            assert not transport.uses_old_secret(name)
        await connected(n1, n2)
        assert all(transport.send_segment("n2", segment) for segment in segments)
        await until(lambda: len(n2.segments) == 2 and transport.round_trip_s("n2"))
        assert n2.segments == [("n1", segment) for segment in segments]
        assert [(name, seconds > 0, backlog) for name, seconds, backlog in transport.links()] == [
            ("n2", True, 0)
        ]


@pytest.mark.parametrize("revoker", [0, 1], ids=["dialer", "acceptor"])
async def test_a_secret_that_is_revoked_during_the_handshake_admits_nobody(revoker: int, caplog) -> None:
    class Revoking(AdmissionState):
        def hello(self, **fields):
            (n1, n2)[revoker].transport.set_secrets([NEW_SECRET])
            return super().hello(**fields)

    async with Node("n1") as n1, Node("n2") as n2:
        members = introduce(n1, n2, dial=False)
        n2.admission_state = Revoking(n2.admission_state.identity, None, members)
        n1.transport.set_members(members)
        await until(lambda: "no longer accepted" in caplog.text)
        assert not any(node.transport.uses_old_secret(peer) for node, peer in ((n1, "n2"), (n2, "n1")))


async def test_nothing_is_sent_to_a_peer_that_would_no_longer_be_admitted() -> None:
    async with Node("n1") as n1, Node("n2") as n2:
        members = introduce(n1, n2)
        await connected(n1, n2)
        introduce(n1, dial=False)
        n1.transport.set_members(members)
        assert not n1.transport.send_segment("n2", Segment(1))
        await until(lambda: "-n2" in n1.links)
        assert "refuses" in n1.transport.problem("n2")


async def test_each_ping_gets_a_pong_and_other_bytes_get_an_occasional_receipt(monkeypatch) -> None:
    async def responses(data: bytes, count: int) -> list[bytes]:
        peer.writer.write(data)
        async with asyncio.timeout(60):
            return [(await peer.reader.readexactly(HEADER_BYTES + 1))[-1:] for _ in range(count)]

    now = 100.0
    monkeypatch.setattr(inbound, "monotonic", lambda: now)
    async with Node("n1") as n1, Node("n2") as n2:
        introduce(n1, n2, dial=False)
        with closing(await BarePeer.call(n1)) as peer:
            await peer.shake_hands("n2", n1)
            for _ in range(2):
                assert await responses(peer.frame(PING) + peer.frame(PING), 2) == [PONG, PONG]
            now += inbound.RECEIPT_S
            assert await responses(peer.frame(PING)[:5], 1) == [RECEIPT]


@pytest.mark.parametrize(("timeout_ms", "seconds"), [(500, 1), (3000, 3)])
def test_the_kernel_probes_an_idle_connection(timeout_ms: int, seconds: int) -> None:
    with socket.socket() as connection:
        set_socket_options(asyncio.Transport({"socket": connection}), timeout_ms)
        for name, value in (("TCP_KEEPIDLE", seconds), ("TCP_KEEPINTVL", 1), ("TCP_KEEPCNT", seconds)):
            if hasattr(socket, name):
                assert connection.getsockopt(socket.IPPROTO_TCP, getattr(socket, name)) == value


def test_a_port_has_sixteen_bits() -> None:
    assert [split_address(f"host:{port}") for port in (0, 65535)] == [("host", 0), ("host", 65535)]
    with pytest.raises(ConfigError, match="'host:65536' is not HOST:PORT"):
        split_address("host:65536")


@pytest.mark.parametrize(
    ("responds", "stalled_s", "is_alive"), [(True, 3, True), (False, 3, False), (True, 9, False)]
)
async def test_a_stalled_message_counts_as_arriving_while_its_sender_responds(
    monkeypatch, responds: bool, stalled_s: int, is_alive: bool
) -> None:
    now = 100.0
    monkeypatch.setattr(inbound, "monotonic", lambda: now)
    async with Node("n1") as n1, Node("n2") as n2:
        introduce(n1, n2, dial=False)
        listener = n1.transport._listener
        listener.probe = lambda name: responds
        with closing(await BarePeer.call(n1)) as peer:
            await peer.shake_hands("n2", n1)
            peer.writer.write(peer.frame(PING)[:5])
            await until(lambda: n1.parts)
            n1.parts.clear()
            now += stalled_s
            check = listener.admitted["n2"].receiver._stall_check
            await until(lambda: listener.admitted["n2"].receiver._stall_check is not check)
            assert bool(n1.parts) == is_alive


@pytest.mark.needs("linux")
def test_a_timeout_may_exceed_the_kernels_limit_on_keepalive_probes() -> None:
    with socket.socket() as connection:
        set_socket_options(asyncio.Transport({"socket": connection}), 4_800_000)
        assert connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == 4_800_000


@pytest.mark.parametrize(("is_sending", "pings"), [(False, 4), (True, 16)])
async def test_pongs_may_be_later_while_the_peer_fills_the_link(is_sending: bool, pings: int) -> None:
    context = Node("n1", limits=Limits(ping_seconds=0)).transport._context
    link, sent = OutboundConnection(context, "n2", "", SECRET, lambda link: None), []
    link.transport = SimpleNamespace(write=sent.append, is_closing=lambda: False, abort=lambda: None)
    link.sealer, link._pongs = Sealer(bytes(32)), object()
    assert "does not respond" in await link.watch(lambda: is_sending)
    assert len(sent) == pings


def begin_a_large_message(sender: Node, to: str) -> OutboundConnection:
    """Nothing that is sent afterwards is delivered, as if it waited behind the rest on a thin link."""
    link = sender.transport._connectors[to].link
    link.transport.write(link.sealer.seal(bytes(100_000)))
    return link


async def test_a_connection_that_begins_with_a_large_message_gets_responses() -> None:
    async with Node("n1") as n1, Node("n2") as n2:
        context, links = n1.transport._context, []
        context.callbacks = replace(
            context.callbacks, on_connected=lambda peer: links.append(begin_a_large_message(n1, peer.name))
        )
        introduce(n1, n2)

        await until(lambda: links and links[-1].pings.round_trip_s is not None)
        assert n2.messages == []


async def test_the_sender_of_a_stalled_message_is_probed_between_two_pings() -> None:
    limits = Limits(ping_seconds=1000, peer_timeout_ms=60_000)
    async with Node("n1", limits=limits) as n1, Node("n2", limits=limits) as n2:
        introduce(n1, n2)
        await connected(n1, n2)
        pings, began_at = n2.transport._connectors["n1"].link.pings, inbound.monotonic()
        begin_a_large_message(n1, "n2")

        await until(lambda: pings.alive_after > began_at)
        assert n2.links == ["+n1"]
