"""The TLS listener limits its open sockets, however the connections end."""

from __future__ import annotations

import asyncio
import socket
import ssl
import struct
from contextlib import suppress
from pathlib import Path
from typing import Any, cast
from unittest.mock import patch

import pytest

from raftkv.net.tls.contexts import client_context
from raftkv.net.tls.port import HANDSHAKES_PER_ITERATION, SecurePort, listening_socket
from raftkv.net.tls.transports import bytes_acknowledged
from tests.support.certificates import Certificates
from tests.unit.raft_port import LOOPS, run, until

pytestmark = pytest.mark.parametrize("loop", list(LOOPS))

CONNECTIONS_MAX = 10

Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class Echo(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self._transport.write(data)


@pytest.fixture
def certificates(tmp_path: Path) -> Certificates:
    return Certificates(tmp_path)


def open_secure_port(certificates: Certificates, protocol_factory: type[Echo] = Echo) -> SecurePort:
    return SecurePort(
        listening_socket("127.0.0.1", 0, 100),
        certificates.api(),
        protocol_factory,
        handshake_seconds_max=5,
        handshakes_max=CONNECTIONS_MAX,
        connections_max=CONNECTIONS_MAX,
    )


def open_sockets(port: SecurePort) -> int:
    """Returns the number of open sockets."""
    return sum(connection.fileno() >= 0 for connection in port._open)


async def connect_and_echo(port: SecurePort, tls: ssl.SSLContext) -> Streams:
    """Returns a connection that has received a response, or raises OSError."""
    reader, writer = await asyncio.open_connection(*port.address, ssl=tls)
    writer.write(b"x")
    try:
        if await reader.read(1) != b"x":
            raise ConnectionResetError
    except OSError:
        writer.close()
        raise
    return reader, writer


async def close(streams: Streams) -> None:
    streams[1].close()
    with suppress(OSError):
        await streams[1].wait_closed()


@pytest.mark.slow
def test_closed_connections_release_their_slots_however_they_ended(
    loop: str, certificates: Certificates
) -> None:
    async def main() -> None:
        port, tls = open_secure_port(certificates), client_context(certificates.ca)
        for _ in range(3 * CONNECTIONS_MAX):
            await close(await connect_and_echo(port, tls))
            plain = await asyncio.open_connection(*port.address)
            plain[1].write(b"GET / HTTP/1.1\r\n\r\n")
            assert await plain[0].read() == b""
            await close(plain)
            await until(lambda: open_sockets(port) == 0)
        port.close()

    run(loop, main())


def test_handshakes_per_loop_iteration_are_limited(loop: str, certificates: Certificates) -> None:
    """A handshake takes milliseconds, so hundreds in one iteration would cost a leader its followers."""

    async def main() -> None:
        port, event_loop = open_secure_port(certificates), asyncio.get_running_loop()
        iterations = [0]

        class RecordingLoop:
            def __getattr__(self, name: str) -> Any:
                return getattr(event_loop, name)

            async def connect_accepted_socket(
                self, _: object, connection: socket.socket, **__: object
            ) -> None:
                iterations[-1] += 1
                connection.close()

        def count_iteration() -> None:
            iterations.append(0)
            if sum(iterations) < CONNECTIONS_MAX:
                event_loop.call_soon(count_iteration)

        port._loop = cast(asyncio.AbstractEventLoop, RecordingLoop())
        clients = [socket.create_connection(port.address) for _ in range(CONNECTIONS_MAX)]
        for client in clients:
            client.sendall(b"x")
        event_loop.call_soon(count_iteration)
        await until(lambda: sum(iterations) == CONNECTIONS_MAX)
        assert max(iterations) <= HANDSHAKES_PER_ITERATION
        for client in clients:
            client.close()
        port.close()

    run(loop, main())


@pytest.mark.needs("linux")
def test_a_flood_from_one_address_does_not_evict_other_clients(loop: str, certificates: Certificates) -> None:
    """The evicted connections also use no loop iterations."""

    async def main() -> None:
        port, tls = open_secure_port(certificates), client_context(certificates.ca)
        slow = socket.create_connection(port.address, source_address=("127.0.0.2", 0))
        await until(lambda: port.handshakes == 1)
        flood = []
        with patch.object(port, "_grant_permits"):
            for count in range(1, 2 * CONNECTIONS_MAX):
                flood.append(socket.create_connection(port.address))
                flood[-1].sendall(b"\x16")
                remaining = min(count, CONNECTIONS_MAX - 1)
                await until(lambda evicted=count - remaining: port._credentials.rejected == evicted)
                await until(
                    lambda remaining=remaining: (
                        sum(not connection.done() for connection in port._ready) == remaining
                    )
                )
            assert not any(connection.done() for connection in port._ready)
            another = socket.create_connection(port.address, source_address=("127.0.0.2", 0))
            await until(lambda: port._credentials.rejected == CONNECTIONS_MAX + 1)
        port._grant_permits()
        reader, writer = await asyncio.open_connection(sock=slow, ssl=tls, server_hostname="127.0.0.1")
        writer.write(b"x")
        assert await reader.read(1) == b"x"
        await close((reader, writer))
        for connection in (another, *flood):
            connection.close()
        port.close()
        await port.wait_closed()

    run(loop, main())


def test_connections_beyond_the_limit_are_refused_until_one_closes(
    loop: str, certificates: Certificates
) -> None:
    async def main() -> None:
        port, tls = open_secure_port(certificates), client_context(certificates.ca)
        connections = [await connect_and_echo(port, tls) for _ in range(CONNECTIONS_MAX)]
        assert (open_sockets(port), port.handshakes) == (CONNECTIONS_MAX, 0)
        with pytest.raises(OSError):  # noqa: PT011  # a reset, or an end in the handshake
            await connect_and_echo(port, tls)
        await close(connections.pop())
        await until(lambda: open_sockets(port) == CONNECTIONS_MAX - 1)
        connections.append(await connect_and_echo(port, tls))
        for connection in connections:
            await close(connection)
        port.close()

    run(loop, main())


def test_a_just_closed_connection_has_no_bytes_in_flight(loop: str, certificates: Certificates) -> None:
    """The protocol is notified later. An exception would stop the server from checking other connections."""
    in_flight: list[int | None] = []
    iterations = iter(range(10))

    class Closing(Echo):
        def data_received(self, data: bytes) -> None:
            self._transport.abort()
            self.sample()

        def sample(self) -> None:
            if next(iterations, None) is not None:
                asyncio.get_running_loop().call_soon(self.sample)
                in_flight.append(bytes_acknowledged(self._transport))

    async def main() -> None:
        port = open_secure_port(certificates, Closing)
        with suppress(ConnectionError):
            await connect_and_echo(port, client_context(certificates.ca))
        for _ in range(10):
            await asyncio.sleep(0)
        port.close()

    run(loop, main())
    assert in_flight == [None] * 10


def test_a_tcp_health_check_is_not_a_failed_handshake(
    loop: str, certificates: Certificates, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        port = open_secure_port(certificates)
        for resets in (0, 1):
            with socket.create_connection(port.address) as check:
                check.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", resets, 0))
                await until(lambda: port.handshakes == 1)
            await until(lambda: open_sockets(port) == 0)
        assert (port._credentials.rejected, caplog.text) == (0, "")
        with socket.create_connection(port.address) as client:
            client.send(b"\x16")
        await until(lambda: "the other end closed the connection" in caplog.text)
        port.close()

    run(loop, main())
