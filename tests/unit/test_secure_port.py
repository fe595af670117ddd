"""The port that shakes hands: how many sockets it lets be open, whatever becomes of them."""

from __future__ import annotations

import asyncio
import socket
import ssl
from contextlib import suppress
from pathlib import Path
from typing import Any, cast
from unittest.mock import patch

import pytest

from raftkv.net.tls.contexts import client_context
from raftkv.net.tls.port import HANDSHAKES_PER_ITERATION, SecurePort, bytes_taken, open_port
from tests.certificates import Certificates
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


def opened(certificates: Certificates, make: type[Echo] = Echo) -> SecurePort:
    return open_port(
        "127.0.0.1",
        0,
        certificates.api(),
        make,
        backlog=100,
        handshake_seconds_max=5,
        handshakes_max=CONNECTIONS_MAX,
        connections_max=CONNECTIONS_MAX,
    )


def standing(port: SecurePort) -> int:
    """Sockets that are open."""
    return sum(each.fileno() >= 0 for each in port._open)


async def echoed(port: SecurePort, tls: ssl.SSLContext) -> Streams:
    """A connection that has got an answer. Raises OSError where it got none."""
    reader, writer = await asyncio.open_connection(*port.address, ssl=tls)
    writer.write(b"x")
    if await reader.read(1) != b"x":
        raise ConnectionResetError
    return reader, writer


async def close(streams: Streams) -> None:
    streams[1].close()
    with suppress(OSError):
        await streams[1].wait_closed()


def test_connections_that_have_closed_leave_room_however_they_ended(
    loop: str, certificates: Certificates
) -> None:
    async def main() -> None:
        port, tls = opened(certificates), client_context(certificates.ca)
        for _ in range(3 * CONNECTIONS_MAX):
            await close(await echoed(port, tls))
            plain = await asyncio.open_connection(*port.address)
            plain[1].write(b"GET / HTTP/1.1\r\n\r\n")
            assert await plain[0].read() == b""
            await close(plain)
            await until(lambda: standing(port) == 0)
        port.close()

    run(loop, main())


def test_few_handshakes_begin_in_one_turn_of_the_loop(loop: str, certificates: Certificates) -> None:
    """Each takes milliseconds, and hundreds in one turn would cost a leader its followers."""

    async def main() -> None:
        port, running = opened(certificates), asyncio.get_running_loop()
        turns = [0]

        class Watched:
            def __getattr__(self, name: str) -> Any:
                return getattr(running, name)

            async def connect_accepted_socket(
                self, _: object, connection: socket.socket, **__: object
            ) -> None:
                turns[-1] += 1
                connection.close()

        def turn() -> None:
            turns.append(0)
            if sum(turns) < CONNECTIONS_MAX:
                running.call_soon(turn)

        port._loop = cast(asyncio.AbstractEventLoop, Watched())
        clients = [socket.create_connection(port.address) for _ in range(CONNECTIONS_MAX)]
        for client in clients:
            client.sendall(b"x")
        running.call_soon(turn)
        await until(lambda: sum(turns) == CONNECTIONS_MAX)
        assert max(turns) <= HANDSHAKES_PER_ITERATION
        for client in clients:
            client.close()
        port.close()

    run(loop, main())


def test_a_flood_from_one_address_pushes_out_nobody_else(loop: str, certificates: Certificates) -> None:
    """And whoever it has pushed out itself takes no turn of the loop."""

    async def main() -> None:
        port, tls = opened(certificates), client_context(certificates.ca)
        slow = socket.create_connection(port.address, source_address=("127.0.0.2", 0))
        await until(lambda: port.handshakes == 1)
        flood = []
        with patch.object(port, "_next"):
            for count in range(1, 2 * CONNECTIONS_MAX):
                flood.append(socket.create_connection(port.address))
                flood[-1].sendall(b"\x16")
                left = min(count, CONNECTIONS_MAX - 1)
                await until(lambda gone=count - left: port._credentials.refused == gone)
                await until(lambda left=left: sum(not each.done() for each in port._ready) == left)
            assert not any(each.done() for each in port._ready)
            another = socket.create_connection(port.address, source_address=("127.0.0.2", 0))
            await until(lambda: port._credentials.refused == CONNECTIONS_MAX + 1)
        port._next()
        reader, writer = await asyncio.open_connection(sock=slow, ssl=tls, server_hostname="127.0.0.1")
        writer.write(b"x")
        assert await reader.read(1) == b"x"
        await close((reader, writer))
        for each in (another, *flood):
            each.close()
        port.close()
        await port.wait_closed()

    run(loop, main())


def test_beyond_the_bound_nobody_gets_in_until_one_has_gone(loop: str, certificates: Certificates) -> None:
    async def main() -> None:
        port, tls = opened(certificates), client_context(certificates.ca)
        held = [await echoed(port, tls) for _ in range(CONNECTIONS_MAX)]
        assert (standing(port), port.handshakes) == (CONNECTIONS_MAX, 0)
        with pytest.raises(OSError):  # noqa: PT011  # a reset, or an end in the handshake
            await echoed(port, tls)
        await close(held.pop())
        await until(lambda: standing(port) == CONNECTIONS_MAX - 1)
        held.append(await echoed(port, tls))
        for each in held:
            await close(each)
        port.close()

    run(loop, main())


def test_a_connection_that_is_just_closed_has_nothing_on_its_way(
    loop: str, certificates: Certificates
) -> None:
    """Its protocol learns of it later. An exception would keep the server from looking at the others."""
    looked: list[int | None] = []
    turns = iter(range(10))

    class Closing(Echo):
        def data_received(self, data: bytes) -> None:
            self._transport.abort()
            self.look()

        def look(self) -> None:
            if next(turns, None) is not None:
                asyncio.get_running_loop().call_soon(self.look)
                looked.append(bytes_taken(self._transport))

    async def main() -> None:
        port = opened(certificates, Closing)
        with suppress(ConnectionError):
            await echoed(port, client_context(certificates.ca))
        for _ in range(10):
            await asyncio.sleep(0)
        port.close()

    run(loop, main())
    assert looked == [None] * 10
