"""Clients' connections that a worker has lent to the node, at the worker's end.

The worker copies bytes in both directions without parsing them. A Unix connection to the node serves
one client at a time, and is reused for the next.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from typing import Final, Protocol, TypeVar, cast

import msgspec

from raftkv.net.tls.port import secured
from raftkv.wire.pause_detector import reset
from raftkv.workers.frames import (
    BACK,
    COUNT,
    DATA,
    END,
    EOF,
    HOLD,
    IDLE,
    OPEN,
    Client,
    Frames,
    Watch,
    data_frames,
    encode,
    frame,
)

P = TypeVar("P", bound=asyncio.Protocol)

IDLE_MAX: Final = 64  # pooled idle connections to the node
CONNECT_RETRY_S: Final = 0.01  # until the next attempt to connect
_decode_watch = msgspec.msgpack.Decoder(Watch).decode


class Borrower(Protocol):
    """The owner of a lent connection: the worker's own `Connection`."""

    def received(self, size: int) -> bool:
        """Reports `size` received bytes. Returns False if the connection was reset after a process pause (see
        `pause_detector.py`)."""
        ...

    def returned(self, sent: int) -> None:
        """Called when the worker gets the connection back, after `sent` bytes of responses."""
        ...

    def ended(self) -> None:
        """Called when the node closes the connection. The last response may still be in flight."""
        ...

    def hold(self, watch: Watch, *, paused: bool) -> None:
        """Takes over a watch that the node has started. `paused` means that the write buffer is full."""
        ...

    def connection_lost(self, error: Exception | None) -> None: ...


class NodeStream(asyncio.Protocol):
    """A Unix connection to the node."""

    def __init__(self, streams: NodeStreams) -> None:
        self._streams = streams
        self._frames = Frames()
        self.transport: asyncio.Transport
        self.client: LentClient | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)

    def connection_lost(self, error: Exception | None) -> None:
        self._streams.idle.discard(self)
        if self.client is not None:
            self.client.cut()

    def data_received(self, data: bytes) -> None:
        for kind, payload in self._frames.take(data):
            client = self.client
            if client is None:
                continue
            if kind == DATA:
                client.write(payload)
            elif kind == IDLE:
                client.offered(COUNT.unpack(payload)[0])
            elif kind == END:
                client.ended()
            elif kind == HOLD:
                client.hold(_decode_watch(payload))

    def pause_writing(self) -> None:
        if self.client is not None:
            self.client.transport.pause_reading()

    def resume_writing(self) -> None:
        if self.client is not None:
            self.client.transport.resume_reading()

    def release(self) -> None:
        """Detaches the client, and returns the stream to the pool."""
        self.client = None
        self._streams.take_back(self)


class LentClient(asyncio.Protocol):
    """The protocol of a client's connection while it is lent to the node."""

    def __init__(
        self, owner: Borrower, transport: asyncio.Transport, client: Client, stream: NodeStream
    ) -> None:
        self.transport = transport
        self._owner = owner
        self._stream = stream
        self._received_bytes = 0  # bytes received from the client
        self._sent = 0  # bytes of responses
        self._offered = -1
        self._paused = self._client_ended = False
        stream.client = self
        stream.transport.write(frame(OPEN, encode(client)))
        transport.set_protocol(self)

    # --- the client's side -------------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        if self._owner.received(len(data)):
            self.forward(data)

    def forward(self, data: bytes) -> None:
        self._received_bytes += len(data)
        self._stream.transport.write(data_frames(data))

    def eof_received(self) -> bool:
        """Forwards a half-close. With TLS, EOF closes both directions."""
        self._client_ended = True
        if secured(self.transport):
            return False
        self._stream.transport.write(frame(EOF))
        return True

    def connection_lost(self, error: Exception | None) -> None:
        stream = self._stream
        if stream.client is self:
            stream.client = None
            stream.transport.abort()  # a response may still be in flight
        self._owner.connection_lost(error)

    def pause_writing(self) -> None:
        self._paused = True
        self._stream.transport.pause_reading()

    def resume_writing(self) -> None:
        self._paused = False
        if self._stream.client is self:
            self._stream.transport.resume_reading()
            self._return()

    # --- the node's side ---------------------------------------------------------------------------

    def write(self, data: bytes) -> None:
        self._sent += len(data)
        self.transport.write(data)

    def offered(self, received_bytes: int) -> None:
        self._offered = received_bytes
        self._return()

    def _return(self) -> None:
        """Takes the connection back, unless the client has sent more meanwhile."""
        if self._offered == self._received_bytes and not self._paused and not self._client_ended:
            self._stream.transport.write(frame(BACK))
            self._stream.release()
            self._owner.returned(self._sent)

    def ended(self) -> None:
        self._stream.release()
        self._owner.ended()

    def hold(self, watch: Watch) -> None:
        self._stream.release()
        self._owner.hold(watch, paused=self._paused)

    def cut(self) -> None:
        """Resets the client's connection after the node has aborted in the middle of a response."""
        reset(self.transport)


class NodeStreams:
    """The pool of connections to the node at `address`, for lent clients."""

    def __init__(self, address: bytes) -> None:
        self.idle: set[NodeStream] = set()
        self._address = address

    def lend(
        self, owner: Borrower, transport: asyncio.Transport, client: Client, data: bytes, *, ended: bool
    ) -> bool:
        """Lends the connection to the node, with the `data` already received. `ended` means that the client
        has sent EOF. Returns False if the caller must `open` a stream first."""
        if not self.idle:
            return False
        lent = LentClient(owner, transport, client, self.idle.pop())
        if data:
            lent.forward(data)
        if ended:
            lent.eof_received()
        return True

    async def open(self) -> None:
        """Raises OSError if the node is gone."""
        self.idle.add(await connected(self._address, lambda: NodeStream(self)))

    def take_back(self, stream: NodeStream) -> None:
        if stream.transport.is_closing():
            return
        if len(self.idle) < IDLE_MAX:
            stream.transport.resume_reading()
            self.idle.add(stream)
        else:
            stream.transport.close()

    def close(self) -> None:
        for stream in list(self.idle):
            stream.transport.abort()


async def connected(address: bytes, protocol_factory: Callable[[], P]) -> P:
    """Connects to the node. Raises OSError."""
    connection = socket.socket(socket.AF_UNIX)
    connection.setblocking(False)
    while True:
        try:
            connection.connect(address)
        except BlockingIOError:  # the node's accept backlog is full
            await asyncio.sleep(CONNECT_RETRY_S)
        except BaseException:
            connection.close()
            raise
        else:
            _, protocol = await asyncio.get_running_loop().create_unix_connection(
                protocol_factory, sock=connection
            )
            return protocol
