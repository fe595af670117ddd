"""Inbound peer connections, over which this node receives messages.

Invariants:
- Nothing reaches the node before the handshake is complete, and afterwards only the peer's own frames, in
  order. A violation closes the connection, logs a warning and changes nothing else.
- At most one connection per peer delivers messages. A newer one replaces it, and whatever the older one still
  held is discarded.
- If two processes claim to be one member, the one that this node has dialed is admitted, or else the first.
- Unauthenticated connections are limited in number and in time.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from time import monotonic
from typing import cast

from raftkv.errors import ConfigError
from raftkv.levels import WITH_PINGS
from raftkv.net.addresses import both_families
from raftkv.net.throttled_log import ThrottledLog
from raftkv.net.tls.port import SecurePort, listening_socket
from raftkv.peers.admission import Hello, Refusal, check_duplicate
from raftkv.peers.context import SECRET_REVOKED, PeerContext, describe_failure, logger
from raftkv.peers.forming import decode_control
from raftkv.peers.frames import (
    KIND_CONTROL,
    KIND_PING,
    KIND_RAFT,
    KIND_TUNNEL,
    FrameError,
    Opener,
    Sealer,
    reverse_key,
)
from raftkv.peers.handshake import NONCE_BYTES, Acceptor, Established, HandshakeFailed, Refused, Send
from raftkv.peers.pings import PONG, RECEIPT, RECEIPT_S, STALL_CHECK_S, STALL_TIMEOUTS_MAX
from raftkv.peers.sockets import set_socket_options
from raftkv.peers.tunnel import decode_segment
from raftkv.raft import messages

_LISTEN_BACKLOG = 1024
_CLOSE_WAIT_S = 1.0  # A connection that fails to close must not hold up a shutdown.
_CONNECTIONS_PER_HANDSHAKE = 4  # A TLS port also counts those that are admitted or closing.


class Listener:
    """The raft port and its connections. A connection is in `unauthenticated` at first, and in `admitted`
    after its handshake, when `on_admitted` is called. A rejection moves it to `_closing` until it is gone.

    The other arguments ask about this node's outbound connection to a member. `dialed` returns who is at
    its other end. `both_run` is `Connector.runs_beside`, and `probe` is `OutboundConnection.probe`.
    Without such a connection, they return None or False.
    """

    def __init__(
        self,
        context: PeerContext,
        *,
        on_admitted: Callable[[Hello], None],
        dialed: Callable[[str], Hello | None],
        both_run: Callable[[Hello], bool],
        probe: Callable[[str], bool],
    ) -> None:
        self.probe = probe
        self.context = context
        self._dialed = dialed
        self._both_run = both_run
        self.throttled_log = ThrottledLog(logger)
        self.admitted: dict[str, InboundConnection] = {}  # by the peer's name
        self.unauthenticated: dict[InboundConnection, None] = {}  # oldest first
        self._closing: dict[InboundConnection, None] = {}  # still sending a refusal or shutting down TLS
        self._on_admitted = on_admitted
        self._server: asyncio.Server | SecurePort | None = None

    async def open(self, host: str, port: int) -> None:
        """Raises ConfigError if the address cannot be bound."""
        try:
            self._server = await self._listen(host, port)
        except OSError as error:
            reason = os.strerror(error.errno) if error.errno else str(error)
            raise ConfigError(f"--raft {host}:{port}: can't listen there: {reason}") from error

    async def _listen(self, host: str, port: int) -> asyncio.Server | SecurePort:
        credentials, limits = self.context.credentials, self.context.limits
        if credentials is None:
            return await asyncio.get_running_loop().create_server(
                lambda: InboundConnection(self), both_families(host), port, backlog=_LISTEN_BACKLOG
            )
        return SecurePort(
            listening_socket(host, port, _LISTEN_BACKLOG),
            credentials,
            lambda: InboundConnection(self),
            handshake_seconds_max=limits.handshake_seconds_max,
            handshakes_max=limits.unauthenticated_connections_max,
            connections_max=_CONNECTIONS_PER_HANDSHAKE * limits.unauthenticated_connections_max,
        )

    @property
    def address(self) -> tuple[str, int]:
        assert self._server is not None
        if isinstance(self._server, SecurePort):
            return self._server.address
        host, port = self._server.sockets[0].getsockname()[:2]
        return host, port

    def close(self) -> None:
        assert self._server is not None
        self._server.close()
        for connection in [*self.admitted.values(), *self.unauthenticated, *self._closing]:
            connection.abort()

    async def wait_closed(self) -> None:
        assert self._server is not None
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_CLOSE_WAIT_S):
                await self._server.wait_closed()

    def caller(self, name: str) -> Hello | None:
        """Returns who is at the other end of the inbound connection from a member, if there is one."""
        connection = self.admitted.get(name)
        return None if connection is None else connection.peer

    def _active_caller(self, name: str) -> Hello | None:
        """Ignores a silent connection, which some kernels and proxies keep long after its peer has died."""
        connection = self.admitted.get(name)
        timeout_s = self.context.limits.peer_timeout_ms / 1000
        if connection is None or monotonic() - connection.heard_at > timeout_s:
            return None
        return connection.peer

    def is_sending(self, name: str) -> bool:
        """Returns whether a message of the member is arriving in parts."""
        return self._active_caller(name) is not None and self.admitted[name].has_partial_message

    def check_peer(self, hello: Hello) -> Refusal | None:
        """Returns None if the peer is a member, and no other process is connected in its name."""
        connected = self._dialed(hello.name) or self._active_caller(hello.name)
        return self.context.check_peer(hello) or check_duplicate(hello, connected, self._both_run)

    def recheck_peers(self) -> None:
        """Closes the connections of peers that would no longer be admitted."""
        for connection in list(self.admitted.values()):
            if connection.peer is not None and self.check_peer(connection.peer) is not None:
                connection.abort()

    def secrets_changed(self) -> None:
        for connection in list(self.admitted.values()):
            if connection.secret not in self.context.secrets:
                connection.reject(SECRET_REVOKED)

    def add(self, connection: InboundConnection) -> None:
        if len(self.unauthenticated) >= self.context.limits.unauthenticated_connections_max:
            # Evict from the host with the most connections, so that a flood cannot push out a member.
            ((host, _),) = Counter(connection.host for connection in self.unauthenticated).most_common(1)
            oldest = next(connection for connection in self.unauthenticated if connection.host == host)
            oldest.reject("too many connections are waiting for their handshake; this is the oldest")
        self.unauthenticated[connection] = None

    def admit(self, connection: InboundConnection, peer: Hello) -> None:
        self.unauthenticated.pop(connection, None)
        older = self.admitted.get(peer.name)
        self.admitted[peer.name] = connection
        if older is not None:
            older.abort()
        self._on_admitted(peer)

    def mark_closing(self, connection: InboundConnection) -> None:
        """Limits the closing connections, because one that ignores the TLS shutdown keeps its slot."""
        self.remove(connection)
        self._closing[connection] = None
        if len(self._closing) > self.context.limits.unauthenticated_connections_max:
            next(iter(self._closing)).abort()

    def remove(self, connection: InboundConnection) -> None:
        self.unauthenticated.pop(connection, None)
        self._closing.pop(connection, None)
        if connection.peer is not None and self.admitted.get(connection.peer.name) is connection:
            del self.admitted[connection.peer.name]


@dataclass(frozen=True, slots=True)
class _Session:
    """What a successful handshake yields."""

    peer: Hello
    secret: bytes = field(repr=False)
    opener: Opener  # for the peer's frames
    sealer: Sealer  # for pongs and receipts


class InboundConnection(asyncio.Protocol):
    """One inbound connection: first the handshake, then the peer's frames."""

    def __init__(self, listener: Listener) -> None:
        self._listener = listener
        self._context = context = listener.context
        self._transport: asyncio.Transport | None = None
        self._deadline: asyncio.TimerHandle | None = None  # for the handshake
        self._stall_check: asyncio.TimerHandle | None = None  # Set whenever a message is incomplete.
        self._address = "?"
        self._closed = False  # Once set, nothing more is delivered, although the socket may still be open.
        self._session: _Session | None = None  # None during the handshake
        # Bytes that arrive after this time get a receipt. None do before the first ping; see `pings.py`.
        self._receipt_at = math.inf
        self._accepted_at = asyncio.get_running_loop().time()  # before the TLS handshake, if there is one
        self.heard_at = monotonic()  # when bytes last arrived
        self._handshake = Acceptor(
            secrets=context.secrets,
            nonce=os.urandom(NONCE_BYTES),
            introduce=context.hello,
            check_admission=self._check_peer,
        )

    def _check_peer(self, hello: Hello) -> Refusal | None:
        refusal = self._context.check_certificate(
            self._transport, hello.name, self._context.address_of(hello)
        )
        return refusal or self._listener.check_peer(hello)

    @property
    def peer(self) -> Hello | None:
        return None if self._session is None else self._session.peer

    @property
    def secret(self) -> bytes | None:
        return None if self._session is None else self._session.secret

    @property
    def host(self) -> str:
        """The remote address without the port."""
        return self._address.rpartition(":")[0]

    @property
    def has_partial_message(self) -> bool:
        return self._session is not None and self._session.opener.buffered_bytes > 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transports don't subclass it
        peername = transport.get_extra_info("peername")
        if isinstance(peername, tuple):
            host, port, *_ = peername
            self._address = f"{host}:{port}"
        else:
            self._address = str(peername)
        set_socket_options(self._transport, self._context.limits.peer_timeout_ms)
        self._deadline = asyncio.get_running_loop().call_at(
            self._accepted_at + self._context.limits.handshake_seconds_max,
            self.reject,
            "no handshake within its deadline",
        )
        self._listener.add(self)

    def data_received(self, data: bytes) -> None:
        if self._closed:
            return
        self.heard_at = monotonic()
        if self._session is None:
            self._continue_handshake(data)
            return
        try:
            self._deliver(self._session, data)
        except FrameError as error:
            self.reject(str(error))

    def _continue_handshake(self, data: bytes) -> None:
        assert self._transport is not None
        try:
            events = self._handshake.feed(data)
        except HandshakeFailed as error:
            self._transport.write(error.reply)
            self.reject(describe_failure(error, data))
            return
        for event in events:
            match event:
                case Send():
                    self._transport.write(event.data)
                case Established():
                    self._established(event)
                case Refused():
                    self.reject(event.refusal.reason, name=event.peer.name)

    def _established(self, event: Established) -> None:
        if event.secret not in self._context.secrets:  # revoked during the handshake
            self.reject(SECRET_REVOKED, name=event.peer.name)
            return
        frame_bytes_max = self._context.limits.frame_bytes_max
        self._session = _Session(
            event.peer,
            event.secret,
            Opener(event.frame_key, event.frame_form, frame_bytes_max=frame_bytes_max),
            Sealer(reverse_key(event.frame_key)),
        )
        if event.peer.protocol >= WITH_PINGS:  # The dialer decides when the connection is dead.
            assert self._transport is not None
            set_socket_options(self._transport, STALL_TIMEOUTS_MAX * self._context.limits.peer_timeout_ms)
        if self._deadline is not None:
            self._deadline.cancel()
        self._listener.admit(self, event.peer)

    def _deliver(self, session: _Session, data: bytes) -> None:
        """Passes each message to its callback. If a callback closes the connection, the rest is discarded."""
        peer, opener = session.peer, session.opener
        callbacks = self._context.callbacks
        for payload in opener.feed(data):
            if self._closed:
                return
            kind, body = payload[0], payload[1:]
            if kind == KIND_PING:
                self._respond(PONG)
                continue
            # The callbacks run outside of this block, so that their errors are not blamed on the peer.
            try:
                if kind == KIND_RAFT:
                    message = messages.decode(body)
                elif kind == KIND_TUNNEL:
                    segment = decode_segment(opener.decrypt(body))
                elif kind == KIND_CONTROL:
                    control = decode_control(body)
                else:
                    raise ValueError(f"a frame of unknown kind {kind}")
            except ValueError as error:
                raise FrameError(str(error)) from error
            if kind == KIND_RAFT:
                callbacks.on_message(peer, message)
            elif kind == KIND_TUNNEL:
                callbacks.on_segment(peer, segment)
            else:
                callbacks.on_control(peer, control)
        if opener.buffered_bytes and not self._closed:
            callbacks.on_part(peer)
            if self._stall_check is None:
                self._check_stall_later(opener, peer)
        if self.heard_at >= self._receipt_at and not self._closed:
            self._respond(RECEIPT)

    def _check_stall_later(self, opener: Opener, peer: Hello) -> None:
        loop = asyncio.get_running_loop()
        self._stall_check = loop.call_later(STALL_CHECK_S, self._check_stall, opener, peer)

    def _check_stall(self, opener: Opener, peer: Hello) -> None:
        """While a message is incomplete, takes a response on the other connection as a sign of life. That
        bridges the time in which TCP recovers from packet loss; see `pings.py`."""
        now = monotonic()
        stalled_s_max = STALL_TIMEOUTS_MAX * self._context.limits.peer_timeout_ms / 1000
        if self._closed or not opener.buffered_bytes or now > self.heard_at + stalled_s_max:
            self._stall_check = None
            return
        self._check_stall_later(opener, peer)
        if self._listener.probe(peer.name):
            self._context.callbacks.on_part(peer)
            if now >= self._receipt_at:
                self._respond(RECEIPT)

    def _respond(self, payload: bytes) -> None:
        """Sends a pong or a receipt. Either shows that bytes arrive, so the next receipt is postponed."""
        assert self._transport is not None
        assert self._session is not None
        self._receipt_at = monotonic() + RECEIPT_S
        if not self._transport.is_closing():
            self._transport.write(self._session.sealer.seal(payload) + payload)

    def pause_writing(self) -> None:
        """Thousands of pongs are unread, and would pile up without a limit."""
        self.abort()

    def connection_lost(self, error: Exception | None) -> None:
        self._closed = True
        if self._deadline is not None:
            self._deadline.cancel()
        self._listener.remove(self)

    def reject(self, reason: str, *, name: str = "") -> None:
        """Closes the connection and logs why. Data that is already written, such as a refusal, is still sent.

        `name` is the peer's name, if it has proven the secret.
        """
        if self._closed:
            return
        if self.peer is not None:
            name = self.peer.name
        self._listener.throttled_log.note(
            name or self.host,
            'connection_rejected address=%s peer=%s reason="%s"',
            self._address,
            name or "?",
            reason,
        )
        self._closed = True
        self._listener.mark_closing(self)
        assert self._transport is not None
        self._transport.close()

    def abort(self) -> None:
        self._closed = True
        self._listener.remove(self)
        assert self._transport is not None
        self._transport.abort()
