"""One connection that this node has dialed: first the handshake, then frames out and pongs back.

If a slow peer's backlog exceeds `backlog_bytes_max`, the connection is closed instead of dropping single
messages, so that it never has gaps. It is also closed if the peer does not respond to pings (`pings.py`).
"""

from __future__ import annotations

import asyncio
import os
import ssl
from collections.abc import Callable
from time import monotonic
from typing import cast

from raftkv.levels import WITH_PINGS
from raftkv.net.tls.port import reason_of
from raftkv.peers.admission import Hello
from raftkv.peers.context import PeerContext, describe_failure
from raftkv.peers.frames import FrameError, Opener, Sealer, reverse_key
from raftkv.peers.handshake import NONCE_BYTES, Dialer, Established, HandshakeFailed, Refused, Send
from raftkv.peers.pings import PING, PONG, STALL_TIMEOUTS_MAX, Pings
from raftkv.peers.sockets import round_trip_seconds, set_socket_options

# A larger payload is written separately from its header, which is cheaper than copying it.
_JOIN_BYTES_MAX = 64 * 1024


class OutboundConnection(asyncio.Protocol):
    """A connection to the member `name`. `on_response` is called when the peer's first bytes arrive.

    Two futures hold its state. `ready` gets the outcome of the handshake. `lost` gets the reason why the
    connection has ended, which may happen before that.
    """

    def __init__(
        self,
        context: PeerContext,
        name: str,
        address: str,
        secret: bytes,
        on_response: Callable[[OutboundConnection], None],
    ) -> None:
        self._context = context
        self._name = name
        self._address = address
        self._on_response = on_response
        self.secret = secret
        self.has_responded = False  # whether any byte has arrived
        self.pings = Pings(monotonic())

        # These are None until the socket is connected.
        self.transport: asyncio.Transport | None = None
        self._tcp_transport: asyncio.Transport | None = None  # the one under TLS; it stays None without TLS

        # These are None until the handshake has succeeded.
        self.sealer: Sealer | None = None
        self._pongs: Opener | None = None  # It stays None if the peer's release has no pings.

        loop = asyncio.get_running_loop()
        self.ready: asyncio.Future[Established | Refused] = loop.create_future()
        self.lost: asyncio.Future[str] = loop.create_future()
        self._handshake = Dialer(
            secret=secret,
            nonce=os.urandom(NONCE_BYTES),
            hello=context.hello(name),
            check_admission=context.check_peer,
        )

    @property
    def peer(self) -> Hello:
        """Who is at the other end. It is known once the connection is `ready`."""
        return self.ready.result().peer

    @property
    def has_pings(self) -> bool:
        return self._pongs is not None

    def tls_started(self, transport: asyncio.Transport, *, tcp_transport: asyncio.Transport) -> None:
        """Takes over a secured connection. Both transports buffer bytes, so both count as backlog."""
        self._tcp_transport = tcp_transport
        self.connection_made(transport)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        if self.lost.done():  # abandoned while connecting
            self.transport.abort()
            return
        set_socket_options(self.transport, self._context.limits.peer_timeout_ms)
        refusal = self._context.check_certificate(self.transport, self._name, self._address)
        if refusal is not None:  # before this node sends anything
            self.end(f"this node refuses {self._name}: {refusal.reason}")
            return
        self.transport.set_write_buffer_limits(high=self._context.limits.backlog_bytes_max)
        self.transport.write(self._handshake.greeting)

    def send_encrypted(self, kind: bytes, body: bytes) -> bool:
        """Like `send`, for a frame whose body may hold a client's credentials."""
        return self.sealer is not None and self.send(kind + self.sealer.encrypt(body))

    def send(self, payload: bytes | bytearray) -> bool:
        """Sends one frame. Returns False if the connection is not established, or has ended, perhaps just
        now because of its backlog."""
        if self.sealer is None or self.transport is None or self.lost.done():
            return False
        if self.backlog_bytes() > self._context.limits.backlog_bytes_max:
            self.end("the peer reads its messages too slowly: disconnected because of its backlog")
            return False
        header = self.sealer.seal(payload)
        if len(payload) <= _JOIN_BYTES_MAX:
            self.transport.write(header + payload)
        else:
            self.transport.writelines((header, payload))
        return True

    def backlog_bytes(self) -> int:
        """Returns the number of bytes that the kernel has not accepted yet."""
        size = 0 if self.transport is None else self.transport.get_write_buffer_size()
        return size if self._tcp_transport is None else size + self._tcp_transport.get_write_buffer_size()

    def data_received(self, data: bytes) -> None:
        assert self.transport is not None
        if self.lost.done():
            return
        if self.ready.done():
            self._read_pongs(data)
            return
        if not self.has_responded:
            self.has_responded = True
            self._on_response(self)
        try:
            events = self._handshake.feed(data)
        except HandshakeFailed as error:
            self.end(describe_failure(error, data))
            return
        for event in events:
            match event:
                case Send():
                    self.transport.write(event.data)
                case Established():
                    self._established(self.transport, event)
                case Refused():
                    self.ready.set_result(event)

    def _established(self, transport: asyncio.Transport, event: Established) -> None:
        self.sealer = Sealer(event.frame_key, event.frame_form)
        if event.peer.protocol >= WITH_PINGS:
            self._pongs = Opener(reverse_key(event.frame_key), frame_bytes_max=len(PONG))
            # From now on pings detect a dead peer, so the kernel need not give up on a slow one.
            set_socket_options(transport, STALL_TIMEOUTS_MAX * self._context.limits.peer_timeout_ms)
        self.ready.set_result(event)

    async def watch(self, is_sending: Callable[[], bool]) -> str:
        """Keeps pinging the peer until the connection ends, and returns why it did.

        `is_sending` returns whether a large message of the peer is arriving, which may delay its pongs.
        """
        while self.has_pings and not self.lost.done():
            await asyncio.wait((self.lost,), timeout=self._context.limits.ping_seconds)
            is_excused = self.pings.may_be_crowded_out and is_sending()
            if self.pings.is_silent and not is_excused:
                self.end("the connection is open, but the peer does not respond")
            else:
                self.ping()
        return await self.lost

    def ping(self) -> None:
        if self.has_pings:
            self.pings.sent(monotonic())
            self._write_ping()

    def probe(self) -> bool:
        """Sends an extra ping, and returns whether the peer has responded to the latest ones."""
        if not self.has_pings:
            return False
        now = monotonic()
        self.pings.probed(now)
        self._write_ping()
        return self.pings.is_prompt(now)

    def round_trip_s(self) -> float | None:
        """Returns the round trip of the pings. Before the first pong it returns the kernel's figure, which
        ends at the first proxy, or None if there is none."""
        seconds = self.pings.round_trip_s
        if seconds is None and self.transport is not None and not self.transport.is_closing():
            return round_trip_seconds(self.transport.get_extra_info("socket"))
        return seconds

    def _write_ping(self) -> None:
        assert self.transport is not None
        assert self.sealer is not None
        if not self.transport.is_closing():
            self.transport.write(self.sealer.seal(PING) + PING)

    def _read_pongs(self, data: bytes) -> None:
        try:
            if self._pongs is None:
                raise FrameError("it was sent no ping")
            for payload in self._pongs.feed(data):
                self.pings.received(bytes(payload), monotonic())
        except FrameError as error:
            self.end(f"the peer sent bytes on a connection that it may only read from: {error}")

    def connection_lost(self, error: Exception | None) -> None:
        if self.ready.done():
            self.end(f"connection lost ({error or 'closed by the peer'})")
        elif isinstance(error, ssl.SSLError):
            self.end(reason_of(error))
        else:
            self.end(
                "the peer closed the connection during the handshake: is its secret this node's, is it a "
                "raftkv raft port, and do both speak TLS or neither? Its log says more"
            )

    def end(self, reason: str) -> None:
        """Closes the connection at once. Only the first reason is kept."""
        if not self.lost.done():
            self.lost.set_result(reason)
        if self.transport is not None:
            self.transport.abort()
