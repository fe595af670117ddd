"""The listening sockets, and the open file limit that bounds their connections."""

from __future__ import annotations

import asyncio
import logging
import resource
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from raftkv.config.limits import Limits
from raftkv.net.addresses import both_families
from raftkv.net.servers import stop_listening
from raftkv.net.tls.credentials import Credentials
from raftkv.net.tls.port import SecurePort, listening_socket
from raftkv.net.tls.slices import SlicedWrites

log = logging.getLogger("raftkv.http")

BACKLOG = 4096  # connections that the kernel holds while the loop is busy; capped at somaxconn
# File descriptors for the journal, snapshots, peers, relayed requests, probes and spare TLS connections.
FILES_RESERVED = 320
# TLS connections accepted beyond --connections-max, so that a new connection can replace an idle one.
TLS_CONNECTIONS_SPARE = 64
OPEN_FILES_MAX = 1 << 20  # used if there is no hard limit
# How much of a response the kernel buffers unsent. By default that is megabytes, even for a client that never
# reads. They cost a copy, and count against none of the node's memory limits.
UNSENT_BYTES_MAX = 256 << 10

Connect = Callable[[], asyncio.Protocol]


class Listeners:
    """The listening sockets of one server, with or without TLS."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._open: list[asyncio.Server | SecurePort] = []
        # The connections of all addresses, which share one limit.
        self._tls_sockets: set[socket.socket] = set()

    async def listen(self, host: str, port: int, connect: Connect, credentials: Credentials | None) -> int:
        """Opens a listener, with TLS if there are credentials, and returns its port. Port 0 picks a free
        one."""
        if credentials is not None:
            return self._listen_with_tls(listening_socket(host, port, BACKLOG), connect, credentials)
        server = await asyncio.get_running_loop().create_server(
            connect, both_families(host), port, backlog=BACKLOG, reuse_address=True
        )
        for bound in server.sockets:
            limit_unsent(bound)
        self._open.append(server)
        return int(server.sockets[0].getsockname()[1])

    def _listen_with_tls(self, listening: socket.socket, connect: Connect, credentials: Credentials) -> int:
        limit_unsent(listening)
        limits = self._limits
        secure_port = SecurePort(
            listening,
            credentials,
            lambda: SlicedWrites(connect()),
            handshake_seconds_max=limits.tls_handshake_seconds_max,
            shutdown_seconds_max=limits.write_stall_seconds_max,
            handshakes_max=limits.connections_max,
            connections_max=limits.connections_max + TLS_CONNECTIONS_SPARE,
            sockets=self._tls_sockets,
        )
        self._open.append(secure_port)
        return int(listening.getsockname()[1])

    def close(self) -> None:
        for listener in self._open:
            stop_listening(listener)
        self._open.clear()


def limit_unsent(listening: socket.socket) -> None:
    """Limits the kernel's unsent data for all connections accepted on this socket."""
    # A Python that was built for older Linux systems, such as conda's, lacks only the option's name.
    if option := getattr(socket, "TCP_NOTSENT_LOWAT", 25 if sys.platform == "linux" else None):
        listening.setsockopt(socket.IPPROTO_TCP, option, UNSENT_BYTES_MAX)


def raise_open_files_limit() -> int:
    """Raises the limit as far as possible. Returns how many files this process may have open."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    limit = OPEN_FILES_MAX if hard == resource.RLIM_INFINITY else hard
    with suppress(ValueError, OSError):  # a container may forbid it; then the soft limit stands
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]


def connections_within(limits: Limits, open_files: int) -> Limits:
    """Lowers the connection limit to fit within `open_files`. Running out of file descriptors would break
    both `accept` and the journal."""
    cap = max(open_files - FILES_RESERVED, open_files // 2)
    if limits.connections_max <= cap:
        return limits
    log.warning("connections_capped max=%d open_files=%d", cap, open_files)
    return replace(limits, connections_max=cap)
