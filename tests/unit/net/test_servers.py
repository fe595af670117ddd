"""A connection that arrives while a server closes is either served or refused, and never leaked."""

import asyncio
import gc
import socket

import pytest

from raftkv.net.servers import stop_listening
from tests.support.waiting import until


class Closer(asyncio.Protocol):
    def connection_made(self, transport):
        transport.close()


def is_closed(client):
    try:
        return client.recv(1, socket.MSG_DONTWAIT) == b""
    except BlockingIOError:
        return False
    except ConnectionResetError:
        return True


@pytest.mark.parametrize("iterations", range(5))
async def test_a_connection_is_closed_whenever_the_server_stops(iterations):
    server = await asyncio.get_running_loop().create_server(Closer, "127.0.0.1", 0)
    with socket.create_connection(server.sockets[0].getsockname()) as client:
        for _ in range(iterations):
            await asyncio.sleep(0)
        stop_listening(server)
        await asyncio.sleep(0)
        assert not server.sockets
        gc.collect()  # A leaked transport would fail the test with a ResourceWarning.
        await until(lambda: is_closed(client))
