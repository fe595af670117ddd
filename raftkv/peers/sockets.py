"""TCP details of peer connections: addresses, socket options and round-trip times."""

from __future__ import annotations

import asyncio
import socket
import struct

from raftkv.errors import ConfigError

# tcpi_min_rtt in struct tcp_info (linux/tcp.h): the minimum of the last five minutes, in microseconds. The
# smoothed value would include the receiver's delayed ACKs, because a connection carries data one way only.
_TCP_MIN_ROUND_TRIP = struct.Struct("=148xI")
# Linux rejects more. That shortens no timeout there, because TCP_USER_TIMEOUT overrides the count.
_KEEPALIVE_PROBES_MAX = 127


def split_address(address: str) -> tuple[str, int]:
    """Parses HOST:PORT or [IPV6]:PORT. Raises ConfigError."""
    host, colon, port = address.rpartition(":")
    if not colon or not host or not port.isascii() or not port.isdigit() or not 0 <= int(port) <= 65535:
        raise ConfigError(f"{address!r} is not HOST:PORT")
    return host.removeprefix("[").removesuffix("]"), int(port)


def set_socket_options(transport: asyncio.Transport, peer_timeout_ms: int) -> None:
    """Disables Nagle's algorithm, and detects a dead peer within `peer_timeout_ms` even when idle."""
    connection = transport.get_extra_info("socket")
    seconds = max(1, peer_timeout_ms // 1000)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in (
        ("TCP_USER_TIMEOUT", peer_timeout_ms),
        ("TCP_KEEPIDLE", seconds),
        ("TCP_KEEPINTVL", 1),
        ("TCP_KEEPCNT", min(seconds, _KEEPALIVE_PROBES_MAX)),
    ):
        if hasattr(socket, name):  # Linux has them all; elsewhere, a new connection replaces a dead one
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def round_trip_seconds(connection: socket.socket) -> float | None:
    """Returns the round-trip time that the kernel has measured, or None if it is not available."""
    if not hasattr(socket, "TCP_INFO"):
        return None
    try:
        info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_MIN_ROUND_TRIP.size)
        (microseconds,) = _TCP_MIN_ROUND_TRIP.unpack(info)
    except (OSError, struct.error):
        return None
    return None if microseconds in (0, 0xFFFFFFFF) else float(microseconds) / 1e6
