"""Tests for TLS between members on real sockets: which peers are admitted, and what both sides report."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
import ssl
import struct
from pathlib import Path

import pytest

from raftkv.model import Member
from raftkv.net.tls.credentials import Credentials
from raftkv.net.tls.files import PeerFiles
from raftkv.node.peers import inbound
from raftkv.node.peers.outbound import Connector
from raftkv.node.peers.transport import Limits
from raftkv.raft.messages import Echo, SnapshotPart
from tests.support.certificates import Certificates, old_tls
from tests.unit.raft_port import LOOPS, BarePeer, Node, connected, introduce, run, until

pytestmark = pytest.mark.parametrize("loop", list(LOOPS))

FAST_RECONNECT = Limits(reconnect_seconds_min=0.005, reconnect_seconds_max=0.02)


@pytest.fixture
def certificates(tmp_path: Path) -> Certificates:
    return Certificates(tmp_path)


def test_members_communicate_over_tls(loop: str, certificates: Certificates) -> None:
    async def main() -> None:
        async with (
            Node("n1", credentials=certificates.peer("n1"), limits=FAST_RECONNECT) as n1,
            Node("n2", credentials=certificates.peer("n2"), limits=FAST_RECONNECT) as n2,
        ):
            introduce(n1, n2)
            await connected(n1, n2)
            large = SnapshotPart("s", 1, 0, b"x" * 5_000_000)
            n1.transport.send("n2", large)
            for number in range(500):
                n1.transport.send("n2", Echo(1, number))
            await until(lambda: len(n2.messages) == 501)
            assert n2.messages == [("n1", large), *(("n1", Echo(1, number)) for number in range(500))]

    run(loop, main())


def test_a_peer_that_disconnects_immediately_is_redialed_immediately(
    loop: str, certificates: Certificates, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The kernel does this for a process that has just died."""
    connect = Connector._connect

    async def connect_and_reset(
        caller: Connector, protocol: asyncio.BaseProtocol, address: str
    ) -> asyncio.Transport:
        transport = await connect(caller, protocol, address)
        dead, _ = listening.accept()
        dead.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        dead.close()
        await until(transport.is_closing)
        return transport

    monkeypatch.setattr(Connector, "_connect", connect_and_reset)

    async def main() -> None:
        async with Node("n1", credentials=certificates.peer("n1")) as n1:
            n1.transport.set_members([Member("n2", f"127.0.0.1:{listening.getsockname()[1]}", "")])
            await until(lambda: "not connected yet" not in n1.transport.problem("n2"))
            assert "the other end closed the connection" in n1.transport.problem("n2")

    with socket.create_server(("127.0.0.1", 0)) as listening:
        run(loop, main())


def test_the_backlog_of_a_slow_peer_is_counted_over_tls(loop: str, certificates: Certificates) -> None:
    async def main() -> None:
        limits = Limits(backlog_bytes_max=4 << 20)
        async with (
            Node("n1", credentials=certificates.peer("n1"), limits=limits) as n1,
            Node("n2", credentials=certificates.peer("n2")) as n2,
        ):
            introduce(n1, n2)
            await connected(n1, n2)
            (received,) = n2.transport._listener.admitted.values()
            received.connection._transport.pause_reading()
            part = SnapshotPart("s", 1, 0, b"x" * (1 << 20))
            sent = 0
            while n1.transport.send("n2", part):
                sent += 1
                assert n1.backlog_bytes("n2") <= limits.backlog_bytes_max + 2 * len(part.data)
                await asyncio.sleep(0)
            assert sent < 100  # The limit and the kernel's buffers hold fewer 1 MiB messages.
            await until(lambda: "-n2" in n1.links)

    run(loop, main())


# --- Dialers ----------------------------------------------------------------------------------------------


# Maps each caller to the message that the listener logs for it.
CALLERS = {
    "no certificate": "no certificate, and this port requires one",
    "expired": "certificate has expired",
    "wrong CA": "the certificate was refused",
    "a client's": "it is issued to nobody",
    "a non-member's": "it is issued to n9.raftkv",
    "another member's": "it is issued to n3.raftkv",
    "only a common name's": "it is issued to nobody",
    "an email address's": "it is issued to nobody",
    "a wildcard": "it is issued to *.raftkv",
    "only its host's": "it is issued to nobody",
    "server-only": "certificate purpose",
    "TLS 1.1": "a version of TLS below 1.2",
    "plain text": "plain text on a port that speaks TLS",
}


def context_of(caller: str, certificates: Certificates) -> ssl.SSLContext | None:
    if caller == "plain text":
        return None
    return old_tls() if caller == "TLS 1.1" else certificates.caller(caller, certificates.pairs().get(caller))


async def dial_as_n2(target: Node, context: ssl.SSLContext | None) -> BarePeer:
    """Completes the handshake as n2 with the cluster's secret, or raises."""
    reader, writer = await asyncio.open_connection(*target.transport.address, ssl=context)
    try:
        return await BarePeer(reader, writer).shake_hands("n2", target)
    finally:
        writer.transport.abort()
        with contextlib.suppress(OSError):
            await writer.wait_closed()


@pytest.mark.parametrize("caller", CALLERS)
def test_a_dialer_without_the_members_certificate_is_rejected(
    loop: str, caller: str, certificates: Certificates, caplog: pytest.LogCaptureFixture
) -> None:
    """The dialer knows the cluster's secret and claims to be the member n2."""
    context = context_of(caller, certificates)

    async def main() -> None:
        async with (
            Node("n1", credentials=certificates.peer("n1"), limits=FAST_RECONNECT) as n1,
            Node("n2", credentials=certificates.peer("n2"), limits=FAST_RECONNECT) as n2,
        ):
            introduce(n1, n2)
            await connected(n1, n2)
            received, links = len(n1.messages), list(n1.links)
            with pytest.raises((OSError, AssertionError)):
                await dial_as_n2(n1, context)
            await until(lambda: CALLERS[caller] in caplog.text)
            assert (len(n1.messages), n1.links) == (received, links)
            assert n2.transport.send("n1", Echo(2, 1))  # The real member is still connected.
            await until(lambda: n1.messages[received:] == [("n2", Echo(2, 1))])

    with caplog.at_level(logging.WARNING):
        run(loop, main())


def test_a_dialer_with_the_members_certificate_is_admitted(loop: str, certificates: Certificates) -> None:
    context = certificates.caller("n2", certificates.authority.node("n2"))

    async def main() -> None:
        async with Node("n1", credentials=certificates.peer("n1")) as n1, Node("n2") as n2:
            introduce(n1, n2, dial=False)
            await dial_as_n2(n1, context)

    run(loop, main())


def test_members_with_certificates_for_hosts_accept_only_each_others_hosts(
    loop: str, certificates: Certificates, caplog: pytest.LogCaptureFixture
) -> None:
    def for_host(name: str) -> Credentials:
        pair = certificates.write(name, certificates.for_host("127.0.0.1"))
        return Credentials("peer", PeerFiles(name, *pair, certificates.ca, "127.0.0.1"))

    async def main() -> None:
        async with Node("n1", credentials=for_host("n1")) as n1, Node("n2", credentials=for_host("n2")) as n2:
            introduce(n1, n2)
            await connected(n1, n2)
            with pytest.raises((OSError, AssertionError)):
                await dial_as_n2(n1, certificates.caller("other", certificates.for_host("10.0.0.9")))
            await until(lambda: "or its host 127.0.0.1" in caplog.text)

    with caplog.at_level(logging.WARNING):
        run(loop, main())


# --- Listeners --------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "presented", ["expired", "wrong CA", "a client's", "a non-member's", "another member's"]
)
def test_a_node_sends_nothing_to_a_listener_with_the_wrong_certificate(
    loop: str, presented: str, certificates: Certificates
) -> None:
    """The node does not even send its greeting."""
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(*certificates.write("impostor", certificates.pairs()[presented]))
    received: list[bytes] = []

    async def listen(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            received.append(await reader.read(100))
        except OSError:
            received.append(b"")
        writer.transport.abort()

    async def main() -> None:
        impostor = await asyncio.start_server(listen, "127.0.0.1", 0, ssl=server)
        address = f"127.0.0.1:{impostor.sockets[0].getsockname()[1]}"
        async with Node("n1", credentials=certificates.peer("n1"), limits=FAST_RECONNECT) as n1:
            n1.transport.set_members([n1.member, Member("n2", address, "https://n2")])
            await until(lambda: "certificate" in n1.transport.problem("n2"))
            assert not n1.transport.connected("n2")
        impostor.close()

    run(loop, main())
    assert set(received) <= {b""}


def test_a_plaintext_and_tls_mismatch_is_reported_on_both_sides(
    loop: str, certificates: Certificates, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        async with (
            Node("n1", credentials=certificates.peer("n1"), limits=FAST_RECONNECT) as secure,
            Node("n2", limits=FAST_RECONNECT) as plain,
        ):
            introduce(secure, plain)
            await until(lambda: "TLS" in secure.transport.problem("n2"))
            await until(lambda: "TLS" in plain.transport.problem("n1"))
            await until(lambda: "plain text on a port that speaks TLS" in caplog.text)
            await until(lambda: "the other end speaks TLS and this node's raft port does not" in caplog.text)
            assert (secure.links, plain.links) == ([], [])

    with caplog.at_level(logging.WARNING):
        run(loop, main())


def test_tls_handshakes_time_out_and_the_oldest_is_evicted_at_the_limit(
    loop: str, certificates: Certificates, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        limits = Limits(handshake_seconds_max=0.5, unauthenticated_connections_max=3)
        async with (
            Node("n1", credentials=certificates.peer("n1"), limits=limits) as n1,
            Node("n2", credentials=certificates.peer("n2"), limits=FAST_RECONNECT) as n2,
        ):
            silent = [await BarePeer.call(n1) for _ in range(5)]
            for connection in silent:
                await connection.closed_by_the_port()
            introduce(n1, n2)
            await connected(n1, n2)

    with caplog.at_level(logging.WARNING):
        run(loop, main())
    assert "too many TLS handshakes" in caplog.text


@pytest.mark.slow
def test_connections_that_are_never_closed_do_not_lock_members_out(
    loop: str, certificates: Certificates, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Any certificate from the members' CA passes TLS, including a client's."""
    monkeypatch.setitem(inbound.SecurePort.__init__.__kwdefaults__, "shutdown_seconds_max", 60)
    client = certificates.caller("client", certificates.authority.client())
    sockets: list[socket.socket] = []

    def call(address: tuple[str, int]) -> None:
        with contextlib.suppress(OSError):
            sockets.append(client.wrap_socket(socket.create_connection(address)))
            sockets[-1].sendall(b"nonsense")

    async def main() -> None:
        limits = Limits(unauthenticated_connections_max=3)
        async with (
            Node("n1", credentials=certificates.peer("n1"), limits=limits) as n1,
            Node("n2", credentials=certificates.peer("n2"), limits=FAST_RECONNECT) as n2,
        ):
            for _ in range(16):
                await asyncio.to_thread(call, n1.transport.address)
            introduce(n1, n2)
            await connected(n1, n2)
            for connection in sockets:
                connection.close()

    run(loop, main())
