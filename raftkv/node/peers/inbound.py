"""Inbound peer connections, over which this node receives messages.

An `InboundConnection` runs the handshake, and then feeds a `FrameReceiver`. The `Listener` holds all
connections, and decides what concerns more than one of them. Each is in one of its three collections:

    unauthenticated ──handshake──> admitted
           └───────────reject─────────┴──> closing

Invariants:
- Nothing reaches the node before the handshake is complete, and afterwards only the peer's own frames, in
  order. A violation closes the connection, logs a warning and changes nothing else.
- At most one connection per peer delivers messages. A newer one replaces it, and whatever the older one still
  held is discarded.
- If two processes claim to be one member, the one that this node has dialed is admitted, or else the one that
  connected first.
- Unauthenticated connections are limited in number and in time.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from time import monotonic
from typing import TypeVar, cast

from raftkv.net.addresses import both_families
from raftkv.net.servers import explain_bind_errors, stop_listening
from raftkv.net.throttled_log import ThrottledLog
from raftkv.net.tls.port import SecurePort, listening_socket
from raftkv.node.peers.admission import Hello, Rejection, check_duplicate
from raftkv.node.peers.context import (
    SECRET_REVOKED,
    PeerContext,
    describe_failure,
    logger,
    set_socket_options,
)
from raftkv.node.peers.forming import decode_control
from raftkv.node.peers.frames import (
    KIND_CONTROL,
    KIND_PING,
    KIND_RAFT,
    KIND_TUNNEL,
    FrameError,
    Opener,
    Sealer,
    reverse_key,
)
from raftkv.node.peers.handshake import NONCE_BYTES, Acceptor, Established, HandshakeFailed, Rejected, Send
from raftkv.node.peers.outbound import Connector
from raftkv.node.peers.pings import PONG, RECEIPT, RECEIPT_S, STALL_CHECK_S, STALL_TIMEOUTS_MAX
from raftkv.node.peers.tunnel import decode_segment
from raftkv.raft import messages

_LISTEN_BACKLOG = 1024
_CLOSE_WAIT_S = 1.0  # A connection that fails to close must not hold up a shutdown.
# A TLS port's connection limit is this multiple of its handshake limit, because it also counts admitted and
# closing connections.
_CONNECTIONS_PER_HANDSHAKE = 4

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class AdmittedPeer:
    """A connection whose peer has proven `secret`."""

    connection: InboundConnection
    receiver: FrameReceiver
    peer: Hello
    secret: bytes = field(repr=False)


class Listener:
    """The raft port and its connections. `connectors` is a live view of the outbound side, by peer name."""

    def __init__(
        self,
        context: PeerContext,
        connectors: Mapping[str, Connector],
        on_admitted: Callable[[Hello], None],
    ) -> None:
        self._context = context
        self._connectors = connectors
        self._on_admitted = on_admitted
        self._throttled_log = ThrottledLog(logger)
        self._server: asyncio.Server | SecurePort | None = None  # None until `open`
        self.admitted: dict[str, AdmittedPeer] = {}  # by the peer's name
        # These two serve as ordered sets, oldest first.
        self.unauthenticated: dict[InboundConnection, None] = {}
        self._closing: dict[InboundConnection, None] = {}  # still sending a rejection or shutting down TLS

    async def open(self, host: str, port: int) -> None:
        """Raises ConfigError if the address cannot be bound."""
        with explain_bind_errors("--raft", host, port):
            self._server = await self._listen(host, port)

    async def _listen(self, host: str, port: int) -> asyncio.Server | SecurePort:
        credentials, limits = self._context.credentials, self._context.limits
        if credentials is None:
            return await asyncio.get_running_loop().create_server(
                self._new_connection, both_families(host), port, backlog=_LISTEN_BACKLOG
            )
        return SecurePort(
            listening_socket(host, port, _LISTEN_BACKLOG),
            credentials,
            self._new_connection,
            handshake_seconds_max=limits.handshake_seconds_max,
            handshakes_max=limits.unauthenticated_connections_max,
            connections_max=_CONNECTIONS_PER_HANDSHAKE * limits.unauthenticated_connections_max,
        )

    def _new_connection(self) -> InboundConnection:
        return InboundConnection(self, self._context, self._throttled_log)

    @property
    def address(self) -> tuple[str, int]:
        assert self._server is not None
        if isinstance(self._server, SecurePort):
            return self._server.address
        host, port = self._server.sockets[0].getsockname()[:2]
        return host, port

    def close(self) -> None:
        assert self._server is not None
        stop_listening(self._server)
        admitted = [each.connection for each in self.admitted.values()]
        for connection in [*admitted, *self.unauthenticated, *self._closing]:
            connection.abort()

    async def wait_closed(self) -> None:
        assert self._server is not None
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_CLOSE_WAIT_S):
                await self._server.wait_closed()

    def caller(self, name: str) -> Hello | None:
        """Returns who is at the other end of the inbound connection from a member, if there is one."""
        admitted = self.admitted.get(name)
        return None if admitted is None else admitted.peer

    def _active(self, name: str) -> AdmittedPeer | None:
        """Ignores a silent connection, which some kernels and proxies keep long after its peer has died."""
        admitted = self.admitted.get(name)
        return None if admitted is None or admitted.receiver.is_silent else admitted

    def is_sending(self, name: str) -> bool:
        """Returns whether a message of the member is arriving in parts."""
        active = self._active(name)
        return active is not None and active.receiver.has_partial_message

    def probe(self, name: str) -> bool:
        """Pings the member on the outbound connection, and returns whether it has responded lately."""
        connector = self._connectors.get(name)
        return connector is not None and connector.link is not None and connector.link.probe()

    def check_peer(self, hello: Hello) -> Rejection | None:
        """Returns None if the peer is a member, and no other process is connected in its name."""
        rejection = self._context.check_peer(hello)
        if rejection is not None:
            return rejection
        connector = self._connectors.get(hello.name)
        if connector is not None and connector.link is not None:
            return check_duplicate(hello, connector.link.peer, both_run=connector.note_duplicate)
        active = self._active(hello.name)
        if active is None:
            return None
        # Only an outbound connection could prove that the earlier process is still alive.
        return check_duplicate(hello, active.peer, both_run=lambda duplicate: False)

    def recheck_peers(self) -> None:
        """Closes the connections of peers that would no longer be admitted."""
        for admitted in list(self.admitted.values()):
            if self.check_peer(admitted.peer) is not None:
                admitted.connection.abort()

    def secrets_changed(self) -> None:
        """Closes the connections whose secret is no longer accepted."""
        for admitted in list(self.admitted.values()):
            if admitted.secret not in self._context.secrets:
                admitted.connection.reject(SECRET_REVOKED)

    def add(self, connection: InboundConnection) -> None:
        """Registers a new connection. If too many are unauthenticated, it takes the place of one."""
        if len(self.unauthenticated) >= self._context.limits.unauthenticated_connections_max:
            # Evict from the host with the most connections, so that a flood cannot push out a member.
            ((host, _),) = Counter(each.host for each in self.unauthenticated).most_common(1)
            oldest = next(each for each in self.unauthenticated if each.host == host)
            oldest.reject("too many connections are waiting for their handshake; closing the oldest")
        self.unauthenticated[connection] = None

    def admit(self, admitted: AdmittedPeer) -> None:
        """Makes this the peer's only inbound connection."""
        peer = admitted.peer
        self.unauthenticated.pop(admitted.connection, None)
        older = self.admitted.get(peer.name)
        self.admitted[peer.name] = admitted
        if older is not None:
            older.connection.abort()
        self._on_admitted(peer)

    def mark_closing(self, connection: InboundConnection) -> None:
        """Keeps a rejected connection until it is gone. If there are too many, the oldest is aborted, because
        a peer that ignores the TLS shutdown would keep its slot."""
        self._closing[connection] = None
        if len(self._closing) > self._context.limits.unauthenticated_connections_max:
            next(iter(self._closing)).abort()

    def remove(self, connection: InboundConnection) -> None:
        self.unauthenticated.pop(connection, None)
        self._closing.pop(connection, None)
        for name, admitted in list(self.admitted.items()):
            if admitted.connection is connection:
                del self.admitted[name]


class InboundConnection(asyncio.Protocol):
    """One inbound connection. Its state is the object that consumes its bytes: first the handshake's
    `Acceptor`, then a `FrameReceiver`, and nothing once it is closed, though the socket may still be open."""

    # asyncio supplies these with `connection_made`, before the listener learns of the connection.
    _transport: asyncio.Transport
    _address: str  # the remote one, as HOST:PORT

    def __init__(self, listener: Listener, context: PeerContext, log: ThrottledLog) -> None:
        self._listener = listener
        self._context = context
        self._log = log
        self._peer_name: str | None = None  # None until the peer has proven the secret
        self._accepted_at = asyncio.get_running_loop().time()  # before the TLS handshake, if there is one
        self._deadline: asyncio.TimerHandle | None = None  # for the handshake, from `connection_made` on
        # The `Acceptor` is created only in `connection_made`. It refers back to this object, which gets no
        # callback if the TLS handshake fails, so the reference cycle would never be broken.
        self._consumer: Acceptor | FrameReceiver | None = None

    def _on_hello(self, hello: Hello) -> Rejection | None:
        """Notes who has proven the secret, and decides whether to admit that peer."""
        self._peer_name = hello.name
        rejection = self._context.check_certificate(
            self._transport, hello.name, self._context.address_of(hello)
        )
        return rejection or self._listener.check_peer(hello)

    @property
    def host(self) -> str:
        """The remote address without the port."""
        return self._address.rpartition(":")[0]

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
        self._consumer = Acceptor(
            secrets=self._context.secrets,
            nonce=os.urandom(NONCE_BYTES),
            introduce=self._context.hello,
            check_admission=self._on_hello,
        )
        self._listener.add(self)

    def data_received(self, data: bytes) -> None:
        consumer = self._consumer
        if isinstance(consumer, FrameReceiver):
            try:
                consumer.feed(data)
            except FrameError as error:
                self.reject(str(error))
        elif consumer is not None:
            self._continue_handshake(consumer, data)

    def _continue_handshake(self, acceptor: Acceptor, data: bytes) -> None:
        try:
            events = acceptor.feed(data)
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
                case Rejected():
                    self._context.callbacks.on_rejected(event.peer)
                    self.reject(event.rejection.reason)

    def _established(self, event: Established) -> None:
        if self._consumer is None:  # Writing the handshake's reply has ended the connection.
            return
        if event.secret not in self._context.secrets:  # revoked during the handshake
            self.reject(SECRET_REVOKED)
            return
        # The dialer's pings now detect a dead connection, so the kernel need not give up on a slow one.
        set_socket_options(self._transport, STALL_TIMEOUTS_MAX * self._context.limits.peer_timeout_ms)
        self._cancel_deadline()
        self._consumer = FrameReceiver(self._context, self._transport, event, self._listener.probe)
        self._listener.admit(AdmittedPeer(self, self._consumer, event.peer, event.secret))

    def pause_writing(self) -> None:
        """asyncio calls this if the peer does not read its pongs, which would pile up without a limit."""
        self.abort()

    def connection_lost(self, error: Exception | None) -> None:
        self._cancel_deadline()
        self._detach()

    def reject(self, reason: str) -> None:
        """Closes the connection and logs why. What is already written, such as a rejection, is still sent."""
        if self._consumer is None:
            return
        self._log.note(
            self._peer_name or self.host,
            'connection_rejected address=%s peer=%s reason="%s"',
            self._address,
            self._peer_name or "?",
            reason,
        )
        self._detach()
        self._listener.mark_closing(self)
        self._transport.close()

    def abort(self) -> None:
        """Closes the connection at once, and logs nothing."""
        self._detach()
        self._transport.abort()

    def _detach(self) -> None:
        """Ends all delivery, and takes the connection out of the listener."""
        if isinstance(self._consumer, FrameReceiver):
            self._consumer.stop()
        self._consumer = None
        self._listener.remove(self)

    def _cancel_deadline(self) -> None:
        if self._deadline is not None:
            self._deadline.cancel()


class FrameReceiver:
    """Delivers one peer's messages to the context's callbacks, in order, until `stop`.

    It is also the acceptor's half of the protocol in `pings.py`. It tells the peer that its bytes arrive,
    with pongs and receipts. While a large message is incomplete, it tells the node that the peer is alive,
    because the peer's heartbeats wait behind that message.

    `probe` pings the named peer on the outbound connection, and returns whether it has responded lately.
    """

    def __init__(
        self,
        context: PeerContext,
        transport: asyncio.Transport,
        handshake: Established,
        probe: Callable[[str], bool],
    ) -> None:
        self._context = context
        self._transport = transport
        self._peer = handshake.peer
        self._probe = probe
        self._timeout_s = context.limits.peer_timeout_ms / 1000
        key, frame_bytes_max = handshake.frame_key, context.limits.frame_bytes_max
        self._opener = Opener(key, frame_bytes_max=frame_bytes_max)
        self._sealer = Sealer(reverse_key(key))  # for pongs and receipts
        self._heard_at = monotonic()  # when bytes last arrived
        # Bytes that arrive after this time get a receipt. None do before the first ping, because an older
        # peer would take a receipt for an error.
        self._receipt_at = math.inf
        self._stall_check: asyncio.TimerHandle | None = None  # None unless `_check_stall` is scheduled
        self._is_stopped = False

    @property
    def is_silent(self) -> bool:
        return monotonic() - self._heard_at > self._timeout_s

    @property
    def has_partial_message(self) -> bool:
        return self._opener.buffered_bytes > 0

    def stop(self) -> None:
        """Discards all undelivered messages. A callback may call it in the middle of `feed`."""
        self._is_stopped = True

    def feed(self, data: bytes) -> None:
        """Delivers each message that `data` completes. Raises FrameError at the first invalid one."""
        self._heard_at = monotonic()
        callbacks, opener = self._context.callbacks, self._opener
        for payload in opener.feed(data):
            if self._is_stopped:
                return
            kind, body = payload[0], payload[1:]
            if kind == KIND_RAFT:
                try:  # This is `_decode`, without a call for each message.
                    message = messages.decode(body)
                except ValueError as error:
                    raise FrameError(str(error)) from error
                callbacks.on_message(self._peer, message)
            elif kind == KIND_PING:
                self._respond(PONG)
            elif kind == KIND_TUNNEL:
                callbacks.on_segment(self._peer, _decode(decode_segment, opener.decrypt(body)))
            elif kind == KIND_CONTROL:
                callbacks.on_control(self._peer, _decode(decode_control, bytes(body)))
            else:
                raise FrameError(f"a frame of unknown kind {kind}")
        if opener.buffered_bytes and not self._is_stopped:
            callbacks.on_part(self._peer)
            if self._stall_check is None:
                self._check_stall_later()
        if self._heard_at >= self._receipt_at:
            self._respond(RECEIPT)

    def _check_stall_later(self) -> None:
        self._stall_check = asyncio.get_running_loop().call_later(STALL_CHECK_S, self._check_stall)

    def _check_stall(self) -> None:
        """Runs periodically while a message is incomplete. It pings the peer on this node's outbound
        connection, and reports a response as if more of the message had arrived. So the peer is not presumed
        dead while TCP recovers from packet loss, for up to `STALL_TIMEOUTS_MAX` peer timeouts.
        """
        now = monotonic()
        has_timed_out = now > self._heard_at + STALL_TIMEOUTS_MAX * self._timeout_s
        if self._is_stopped or not self.has_partial_message or has_timed_out:
            self._stall_check = None
            return
        self._check_stall_later()
        if self._probe(self._peer.name):
            self._context.callbacks.on_part(self._peer)
            if now >= self._receipt_at:
                self._respond(RECEIPT)

    def _respond(self, payload: bytes) -> None:
        """Sends a pong or a receipt. Either shows that bytes arrive, so the next receipt is postponed."""
        self._receipt_at = monotonic() + RECEIPT_S
        if not self._transport.is_closing():
            self._transport.write(self._sealer.seal(payload) + payload)


def _decode(decoder: Callable[[bytes], T], body: bytes) -> T:
    """Only a decoder's ValueError is the peer's fault. One from a callback must not become a FrameError."""
    try:
        return decoder(body)
    except ValueError as error:
        raise FrameError(str(error)) from error
