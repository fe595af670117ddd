"""Clients' connections that a worker has lent to the node, at the worker's end.

The worker copies bytes in both directions, and understands none of them. A Unix connection to the node serves
one client at a time, and is used again for the next.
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

IDLE_MAX: Final = 64  # connections to the node that wait for a client
FULL_S: Final = 0.01  # until the next attempt to connect
_decode_watch = msgspec.msgpack.Decoder(Watch).decode


class Borrower(Protocol):
    """Whose connection it is: the worker's own `Connection`."""

    def received(self, size: int) -> bool:
        """So many bytes have come. False: this process was away, and has reset the connection. See
        `pause_detector.py`."""
        ...

    def returned(self, sent: int) -> None:
        """Every request is answered, with so many bytes. The connection is the worker's again."""
        ...

    def ended(self) -> None:
        """The node has closed the connection. Its last answer may still be on its way to the client."""
        ...

    def hold(self, watch: Watch, *, paused: bool) -> None:
        """The node has begun a watch, and the worker goes on with it. `paused`: the client has yet to take
        more of what was written."""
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
        """Its client needs it no more."""
        self.client = None
        self._streams.take_back(self)


class LentClient(asyncio.Protocol):
    """The protocol of a client's connection as long as the node has it."""

    def __init__(
        self, owner: Borrower, transport: asyncio.Transport, client: Client, stream: NodeStream
    ) -> None:
        self.transport = transport
        self._owner = owner
        self._stream = stream
        self._taken = 0  # bytes of the client
        self._sent = 0  # bytes of answers
        self._offered = -1
        self._paused = self._client_ended = False
        stream.client = self
        stream.transport.write(frame(OPEN, encode(client)))
        transport.set_protocol(self)

    # --- the client's side -------------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        if self._owner.received(len(data)):
            self.pass_on(data)

    def pass_on(self, data: bytes) -> None:
        self._taken += len(data)
        self._stream.transport.write(data_frames(data))

    def eof_received(self) -> bool:
        """With TLS, both directions have ended."""
        self._client_ended = True
        if secured(self.transport):
            return False
        self._stream.transport.write(frame(EOF))
        return True

    def connection_lost(self, error: Exception | None) -> None:
        stream = self._stream
        if stream.client is self:
            stream.client = None
            stream.transport.abort()  # its answer may still be on its way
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

    def offered(self, taken: int) -> None:
        self._offered = taken
        self._return()

    def _return(self) -> None:
        """Takes the connection back, unless the client has sent more meanwhile."""
        if self._offered == self._taken and not self._paused and not self._client_ended:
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
        """The node has ended the connection in the middle of an answer."""
        reset(self.transport)


class NodeStreams:
    """This worker's connections to the node for lent clients. `address`: where the node listens."""

    def __init__(self, address: bytes) -> None:
        self.idle: set[NodeStream] = set()
        self._address = address

    def lend(
        self, owner: Borrower, transport: asyncio.Transport, client: Client, data: bytes, *, ended: bool
    ) -> bool:
        """Gives the connection to the node, and these bytes that came on it. `ended`: no more will come.
        False: `open` a stream first."""
        if not self.idle:
            return False
        lent = LentClient(owner, transport, client, self.idle.pop())
        if data:
            lent.pass_on(data)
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


async def connected(address: bytes, make: Callable[[], P]) -> P:
    """A connection to the node. Raises OSError."""
    connection = socket.socket(socket.AF_UNIX)
    connection.setblocking(False)
    while True:
        try:
            connection.connect(address)
        except BlockingIOError:  # too many wait for the node to accept them
            await asyncio.sleep(FULL_S)
        except BaseException:
            connection.close()
            raise
        else:
            _, protocol = await asyncio.get_running_loop().create_unix_connection(make, sock=connection)
            return protocol
