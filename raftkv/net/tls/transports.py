"""Inspects an established connection: its protocol, its client's certificate, and whether its peer reads.

Each function also accepts a transport without TLS, so that callers need not tell the two apart.
"""

from __future__ import annotations

import asyncio
import fcntl
import socket
import ssl
import struct
import termios
from typing import Any, cast

_INT = struct.Struct("i")
_TCP_BYTES_ACKED = struct.Struct("=120xQ")  # struct tcp_info in linux/tcp.h: tcpi_bytes_acked


def secured(transport: asyncio.BaseTransport | None) -> bool:
    """Whether the connection speaks TLS."""
    return transport is not None and transport.get_extra_info("ssl_object") is not None


def chosen_protocol(transport: asyncio.BaseTransport) -> str | None:
    """Returns the protocol negotiated with ALPN, if any."""
    connection = transport.get_extra_info("ssl_object")
    return None if connection is None else cast(ssl.SSLObject, connection).selected_alpn_protocol()


def client_certificate(transport: asyncio.BaseTransport) -> tuple[tuple[str, ...], float] | None:
    """Returns the names in the peer's verified certificate, and its expiry in Unix seconds. Returns None if
    there is no certificate.

    The first name is always the common name, or "" if there is none, because only that one may stand for a
    user. Of several common names it is the last, which is the most specific one, and the one that etcd uses.
    """
    connection = transport.get_extra_info("ssl_object")
    certificate: Any = None if connection is None else connection.getpeercert()
    if not certificate:
        return None
    common_names = [value for part in certificate["subject"] for kind, value in part if kind == "commonName"]
    alternatives = [value for _, value in certificate.get("subjectAltName", ()) if isinstance(value, str)]
    names = [common_names[-1] if common_names else "", *common_names, *alternatives]
    return tuple(dict.fromkeys(names)), ssl.cert_time_to_seconds(certificate["notAfter"])


def bytes_acknowledged(transport: asyncio.BaseTransport | None) -> int | None:
    """Returns how many bytes the peer has acknowledged, or None if nothing is in flight or the system doesn't
    report it, as on macOS. Without TLS it is always None, since the transport's write buffer shows the
    progress. With TLS that buffer is mostly empty, because the data waits in the layer below."""
    if transport is None or not secured(transport) or not hasattr(socket, "TCP_INFO"):
        return None
    connection = transport.get_extra_info("socket")
    if connection is None:  # it was closed just now, and its protocol does not know yet
        return None
    try:
        (waiting,) = _INT.unpack(fcntl.ioctl(connection.fileno(), termios.TIOCOUTQ, bytes(_INT.size)))
        if not waiting:
            return None
        tcp_info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_BYTES_ACKED.size)
    except (OSError, ValueError):  # the socket was closed just now
        return None
    (acknowledged,) = _TCP_BYTES_ACKED.unpack(tcp_info)
    return int(acknowledged)


def was_reset(transport: asyncio.BaseTransport) -> bool:
    """Whether the socket has lost its peer. A TLS transport learns that only in the loop's next iteration."""
    connection = transport.get_extra_info("socket")
    try:
        if connection is not None:
            connection.getpeername()
    except (OSError, ValueError):
        return True
    return False


def send_progress(transport: asyncio.WriteTransport) -> object:
    """Returns a value that changes whenever the peer reads some of the pending data."""
    return transport.get_write_buffer_size(), bytes_acknowledged(transport)
