"""Messages between members over TCP.

Every member dials every other, and **a connection carries only its dialer's messages**, first in, first out.
While a connection lasts, nothing is lost or reordered. When it breaks, the messages in flight may or may not
have arrived. `on_connected` and `on_disconnected` report on the outbound connection to a peer, and strictly
alternate; only messages that were sent between the two can have arrived.

A peer that vanishes without a FIN is detected by pings (`pings.py`). A peer that comes back is usually
reached at once, because its inbound connection wakes this node's connector. When a peer's process ends, its
kernel closes both connections and refuses the next one, which `on_gone` reports within a round trip.

The cluster secret can be rotated at run time (`set_secrets`). A connection whose secret is no longer accepted
is closed. One whose secret is still accepted, but is not the newest, stays until a connection under the
newest secret has replaced it.

With `credentials`, both ends use mutual TLS and run the handshake inside it. A peer's certificate must then
name the member that the peer claims to be (`net/tls/members.py`).
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from types import TracebackType
from typing import NamedTuple

from raftkv.errors import ConfigError
from raftkv.model import Member
from raftkv.net.resolver import Resolver
from raftkv.net.tls.credentials import Credentials
from raftkv.node.peers.admission import AdmissionState, Hello
from raftkv.node.peers.context import Callbacks, Limits, PeerContext, split_address
from raftkv.node.peers.forming import Control, encode_control
from raftkv.node.peers.frames import KIND_CONTROL, KIND_RAFT, KIND_TUNNEL
from raftkv.node.peers.handshake import SECRET_BYTES_MIN
from raftkv.node.peers.inbound import Listener
from raftkv.node.peers.outbound import Connector, OutboundConnection
from raftkv.node.peers.tunnel import Segment, encode_segment
from raftkv.raft import messages
from raftkv.raft.messages import Message

__all__ = ["Callbacks", "Limits", "Transport", "split_address"]

_CONTROL_PREFIX = bytes([KIND_CONTROL])
_RAFT_PREFIX = bytes([KIND_RAFT])
_TUNNEL_PREFIX = bytes([KIND_TUNNEL])


class LinkStatus(NamedTuple):
    peer: str
    round_trip_s: float | None  # None if it has not been measured
    backlog_bytes: int  # the bytes that `send` has accepted and the kernel has not


class Transport:
    """Listens while it is open as an async context manager, and dials the members from `set_members`.

    `admission_state` returns this node's identity and the memberships that decide which peers may connect. It
    is called at each handshake, so a change of membership needs no restart.
    """

    def __init__(
        self,
        *,
        listen: tuple[str, int],
        secrets: Sequence[bytes],
        admission_state: Callable[[], AdmissionState],
        callbacks: Callbacks,
        limits: Limits | None = None,
        credentials: Credentials | None = None,
    ) -> None:
        for secret in secrets:
            if len(secret) < SECRET_BYTES_MIN:
                raise ConfigError(
                    f"the cluster secret has {len(secret)} bytes, but at least {SECRET_BYTES_MIN} are "
                    "needed: put 32 random bytes (or their hex) in the secret file of every node"
                )
        self._listen = listen
        self._context = PeerContext(
            tuple(secrets), admission_state, callbacks, limits or Limits(), credentials
        )
        self._connectors: dict[str, Connector] = {}  # one for each member but this node, by name
        self._listener = Listener(self._context, self._connectors, self._on_admitted)
        self._rng = random.Random()
        self._resolver = Resolver()
        self._tasks = asyncio.TaskGroup()
        self._encoded_message: Message | None = None  # the last one that was sent; `_encoded` is its payload
        self._encoded: bytes | bytearray = b""

    async def __aenter__(self) -> Transport:
        """Raises ConfigError if the address cannot be bound."""
        await self._listener.open(*self._listen)
        await self._tasks.__aenter__()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for connector in self._connectors.values():
            connector.stop()
        self._listener.close()
        try:
            if isinstance(error, asyncio.CancelledError):  # possibly from the group, after a task failed
                await self._tasks.__aexit__(kind, error, trace)
            else:  # the body's error propagates as it is, not wrapped in a group
                await self._tasks.__aexit__(None, None, None)
        finally:
            await self._listener.wait_closed()

    @property
    def address(self) -> tuple[str, int]:
        """The bound address, with the real port if port 0 was requested."""
        return self._listener.address

    def set_members(self, members: Iterable[Member]) -> None:
        """Dials exactly these members from now on, and disconnects peers that are no longer admitted.

        Call it whenever `admission_state` has changed.
        """
        own_name = self._context.admission_state().identity.name
        addresses = {member.name: member.peer for member in members if member.name != own_name}
        for name, connector in list(self._connectors.items()):
            if name not in addresses or not connector.adopt_address(addresses[name]):
                del self._connectors[name]
                connector.stop()
        for name, address in addresses.items():
            if name not in self._connectors:
                self._connectors[name] = Connector(
                    self._context,
                    name,
                    address,
                    tasks=self._tasks,
                    resolver=self._resolver,
                    rng=self._rng,
                    other_addresses=partial(self._other_addresses, name),
                    on_linked=self._listener.recheck_peers,
                    is_sending=partial(self._listener.is_sending, name),
                    on_closed_port=partial(self._on_closed_port, name),
                )
        self._listener.recheck_peers()
        for connector in self._connectors.values():
            connector.recheck_peer()

    def _link(self, name: str) -> OutboundConnection | None:
        connector = self._connectors.get(name)
        return None if connector is None else connector.link

    def _other_addresses(self, name: str) -> list[str]:
        """Returns the address that the member announces, and the one that this node was started with."""
        caller = self._listener.caller(name)
        announced = () if caller is None or caller.me is None else (caller.me,)
        configured = self._context.admission_state().initial_members
        return [member.peer for member in (*announced, *configured) if member.name == name]

    def _on_closed_port(self, name: str) -> None:
        """Reports that a peer whose port refuses connections has exited, unless its connection to this node
        is still open."""
        if self._listener.caller(name) is None:
            self._context.callbacks.on_gone(name)

    def _on_admitted(self, peer: Hello) -> None:
        """A peer has dialed this node and passed the handshake. It is running, so dial it without delay."""
        connector = self._connectors.get(peer.name)
        if connector is not None:
            connector.wake()
        self._context.callbacks.on_inbound_connected(peer)

    def set_secrets(self, secrets: Sequence[bytes]) -> None:
        """Accepts exactly these secrets from now on, newest first.

        This node dials with the newest, and falls back to an older one if the peer does not know it yet.
        """
        if tuple(secrets) != self._context.secrets:
            self._context.secrets = tuple(secrets)
            self._listener.secrets_changed()
            for connector in self._connectors.values():
                connector.secrets_changed()

    @property
    def secrets_accepted(self) -> int:
        return len(self._context.secrets)

    def uses_old_secret(self, peer: str) -> bool:
        """Returns whether a connection from or to `peer` uses any secret but the newest."""
        connections = (self._link(peer), self._listener.admitted.get(peer))
        return any(
            connection is not None and connection.secret != self._context.secrets[0]
            for connection in connections
        )

    def send(self, peer: str, message: Message) -> bool:
        """Returns False if the message was dropped because `peer` is not connected or is too slow.

        True does not promise delivery.
        """
        if message is not self._encoded_message:  # the engine sends one object to several peers in a row
            self._encoded_message, self._encoded = message, messages.encode_with_prefix(_RAFT_PREFIX, message)
            assert len(self._encoded) <= self._context.limits.frame_bytes_max
        connector = self._connectors.get(peer)  # This is `_link`, without a call for each message.
        return connector is not None and connector.link is not None and connector.link.send(self._encoded)

    def send_control(self, peer: str, control: Control) -> bool:
        """Like `send`, for a message of the cluster bootstrap."""
        link = self._link(peer)
        return link is not None and link.send(_CONTROL_PREFIX + encode_control(control))

    def send_segment(self, peer: str, segment: Segment) -> bool:
        """Like `send`, for a piece of a relayed client request or of its response. It is encrypted, because
        it may contain credentials."""
        link = self._link(peer)
        return link is not None and link.send_encrypted(_TUNNEL_PREFIX, encode_segment(segment))

    def connected(self, peer: str) -> bool:
        return self._link(peer) is not None

    def links(self) -> Iterator[LinkStatus]:
        """Yields the status of each outbound connection that is up."""
        for name, connector in self._connectors.items():
            if connector.link is not None:
                yield LinkStatus(name, connector.link.round_trip_s(), connector.link.backlog_bytes())

    def round_trip_s(self, peer: str) -> float | None:
        """Returns None if `peer` is not connected, or its round trip has not been measured."""
        link = self._link(peer)
        return None if link is None else link.round_trip_s()

    def problem(self, peer: str) -> str:
        """Explains why the outbound connection to `peer` is down, or returns "" if it is up."""
        connector = self._connectors.get(peer)
        return connector.problem if connector is not None else "not a member"
