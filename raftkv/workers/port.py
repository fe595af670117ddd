"""The Unix socket on which a node listens for its workers.

Its name is in the abstract namespace, so no file is left behind. The kernel reports the peer's process ID,
and only the node's own workers are accepted. That is why the node trusts what they say about a client's
address and identity.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import struct
import sys
from collections.abc import Callable
from functools import partial
from typing import cast

import msgspec

from raftkv.http.app import ApiServer
from raftkv.workers.batches import Link
from raftkv.workers.frames import BACK, DATA, EOF, LINK, OPEN, Client, Frames
from raftkv.workers.lent import LentTransport
from raftkv.workers.links import Links

log = logging.getLogger("raftkv.http")

BACKLOG = 1024
_CREDENTIALS = struct.Struct("3i")  # pid, uid, gid: struct ucred in unix(7)
_decode_client = msgspec.msgpack.Decoder(Client).decode


class WorkerStream(asyncio.Protocol):
    """One connection from a worker: its link, or one that carries clients' connections."""

    def __init__(self, server: ApiServer, links: Links, is_worker: Callable[[int], bool]) -> None:
        self._server = server
        self._links = links
        self._is_worker = is_worker
        self._frames = Frames()
        self._transport: asyncio.Transport
        self._process = 0
        self._link: Link | None = None
        self._lent: LentTransport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._process = process_of(transport.get_extra_info("socket"))
        if not self._is_worker(self._process):
            log.warning("stranger_at_worker_socket pid=%d", self._process)
            self._transport.abort()

    def connection_lost(self, error: Exception | None) -> None:
        if self._link is not None:
            self._links.remove(self._link)
            self._link.lost()
        if self._lent is not None:
            self._lent.lose(error or ConnectionResetError("the client is gone"))

    def data_received(self, data: bytes) -> None:
        for kind, payload in self._frames.take(data):
            if self._link is not None:
                self._link.take(payload)
            elif kind == OPEN:
                if self._lent is not None:
                    self._lent.lose()
                self._lent = LentTransport(_decode_client(payload), self._transport, self._server)
            elif kind == LINK:
                self._link = Link(self._server, self._transport)
                self._links.add(self._link, self._process)
            elif self._lent is not None:
                self._pass_on(self._lent, kind, payload)

    def _pass_on(self, lent: LentTransport, kind: int, payload: bytes) -> None:
        if kind == DATA:
            lent.receive(payload)
        elif kind == EOF:
            lent.receive_end()
        elif kind == BACK:
            lent.lose()

    def pause_writing(self) -> None:
        if self._link is not None:
            self._link.pause()
        elif self._lent is not None:
            self._lent.pause_writing()

    def resume_writing(self) -> None:
        if self._link is not None:
            self._link.resume()
        elif self._lent is not None:
            self._lent.resume_writing()


def process_of(connection: socket.socket) -> int:
    """Returns the peer's process ID."""
    if sys.platform != "linux":
        raise NotImplementedError("worker processes require Linux")
    credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    return int(_CREDENTIALS.unpack(credentials)[0])


async def open_worker_port(server: ApiServer, links: Links, is_worker: Callable[[int], bool]) -> bytes:
    """Listens until the server closes, and returns the address. Connected workers are kept in `links`, and
    their metrics are added to the server's."""
    server.workers = lambda: links.count
    server.in_flight_elsewhere = partial(links.requests_in_flight, server.pipeline.causes)
    server.metrics.gather = partial(links.gather, server.pipeline.causes)
    server.metrics.requests_elsewhere = links.requests
    server.metrics.source(links.samples)
    listening = socket.socket(socket.AF_UNIX)
    listening.bind(b"")  # Linux picks a name (unix(7), autobind)
    address: bytes = listening.getsockname()
    listener = await asyncio.get_running_loop().create_unix_server(
        lambda: WorkerStream(server, links, is_worker), sock=listening, backlog=BACKLOG
    )
    server.listeners.add(listener)
    return address
