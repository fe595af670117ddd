"""What all of a node's peer connections share: limits, secrets, callbacks, checks and TCP options."""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable
from dataclasses import dataclass, field

from raftkv.errors import ConfigError
from raftkv.net.tls.credentials import Credentials
from raftkv.net.tls.members import PEER_SUFFIX, alternative_names, names_host, names_member
from raftkv.node.peers.admission import AdmissionState, Hello, Rejection, check_admission
from raftkv.node.peers.forming import Control
from raftkv.node.peers.handshake import HandshakeFailed, Rejected
from raftkv.node.peers.identity import generate_id
from raftkv.node.peers.tunnel import Segment
from raftkv.raft.messages import Message
from raftkv.system.build import VERSION

logger = logging.getLogger("raftkv.peers.transport")

SECRET_REVOKED = "the secret that it was established with is no longer accepted"

# The first bytes of a TLS handshake, and of an alert in response to one.
_TLS_PREFIXES = (b"\x16\x03", b"\x15\x03")
# Linux rejects a higher TCP_KEEPCNT. The cap shortens no timeout, because TCP_USER_TIMEOUT overrides the
# count.
_KEEPALIVE_PROBES_MAX = 127


@dataclass(frozen=True, slots=True)
class Limits:
    """Limits and timeouts of the raft port."""

    frame_bytes_max: int = 64 * 1024 * 1024  # the largest batch of entries or snapshot part, with headroom
    backlog_bytes_max: int = 256 * 1024 * 1024  # a few of the largest frames; flow control stops far earlier
    handshake_seconds_max: float = 5.0
    connect_seconds_max: float = 1.5  # then the peer's next address is tried
    redial_seconds: float = 0.8  # dialing again is faster than the kernel's exponential backoff
    unauthenticated_connections_max: int = 128  # beyond this, an old one is evicted; a member needs only one
    reconnect_seconds_min: float = 0.05
    reconnect_seconds_max: float = 1.0
    peer_timeout_ms: int = 2000  # The wait for TCP's acknowledgements: a few election timeouts.
    ping_seconds: float = 0.5  # the ping interval; a connection ends after several unanswered pings


@dataclass(frozen=True, slots=True)
class Callbacks:
    """The transport's events. No callback may block.

    A Hello argument identifies the peer at the other end of the connection.
    """

    on_message: Callable[[Hello, Message], None]
    # A message of the cluster bootstrap has arrived.
    on_control: Callable[[Hello, Control], None]
    on_connected: Callable[[Hello], None]  # the outbound connection is up
    on_disconnected: Callable[[str], None]  # the outbound connection to the named member has ended
    # The named member rejects this node; called at each attempt.
    on_rejected_by_peer: Callable[[str, Rejected], None]
    on_rejected: Callable[[Hello], None] = lambda _: None  # this node rejects a peer that has dialed it
    on_inbound_connected: Callable[[Hello], None] = lambda _: None  # an inbound connection is up
    on_part: Callable[[Hello], None] = lambda _: None  # part of an incomplete message has arrived
    # A piece of a relayed client request, or of its response, has arrived.
    on_segment: Callable[[Hello, Segment], None] = lambda peer, segment: None
    # The named peer seems to have exited: no connection is left, and its port refuses new ones.
    on_gone: Callable[[str], None] = lambda _: None


@dataclass(slots=True)
class PeerContext:
    """The state that all connections of one transport share."""

    secrets: tuple[bytes, ...]  # the accepted ones, newest first; a change closes no connection
    admission_state: Callable[[], AdmissionState]
    callbacks: Callbacks
    limits: Limits
    credentials: Credentials | None  # None without TLS
    process: str = field(default_factory=generate_id)  # tells this run of the node from any other

    def hello(self, peer: str) -> Hello:
        return self.admission_state().hello(target=peer, release=VERSION, process=self.process)

    def check_peer(self, hello: Hello) -> Rejection | None:
        return check_admission(hello, self.admission_state())

    def address_of(self, hello: Hello) -> str:
        """Returns the Raft address that this node knows for the peer. The address in the peer's own Hello is
        used only for a member that is not known yet. If that Hello names no address, the result is empty."""
        state = self.admission_state()
        membership = state.effective or state.membership
        members = state.initial_members if membership is None else membership.members
        member = next((member for member in members if member.name == hello.name), hello.me)
        return "" if member is None else member.peer

    def check_certificate(
        self, transport: asyncio.Transport | None, name: str, address: str
    ) -> Rejection | None:
        """Returns None if TLS is off, or if the peer's certificate belongs to the member `name`, whose Raft
        address is `address`."""
        if self.credentials is None:
            return None
        connection = None if transport is None else transport.get_extra_info("ssl_object")
        names = () if connection is None else alternative_names(connection, "DNS")
        if names_member(names, name):
            return None
        expected = f"{name} or {name}{PEER_SUFFIX}"
        if self.credentials.accepts_hosts and connection is not None:
            names = alternative_names(connection, "DNS", "IP Address")
            host, _, _ = address.rpartition(":")
            if names_host(names, host.strip("[]")):
                return None
            expected += f", or its host {host} (if it has moved, see docs/operate/membership.md)"
        else:
            expected += " (a host is enough only for a node whose own certificate does not contain its name)"
        return Rejection(
            "wrong_certificate",
            f"the certificate presented does not belong to {name}: it is issued to "
            f"{', '.join(names) or 'nobody'}, but must be issued to {expected}; give {name} its own "
            "certificate as --peer-tls-cert",
        )


def describe_failure(error: HandshakeFailed, received: bytes) -> str:
    """Explains a failed handshake, recognizing the common mistake of enabling TLS on one end only."""
    if received.startswith(_TLS_PREFIXES):
        return (
            "the other end speaks TLS and this node's raft port does not: set --peer-tls-cert, "
            "--peer-tls-key and --peer-tls-ca on both nodes or on neither"
        )
    return str(error)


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
