"""Clients' connections that a worker has lent to the node, at the node's end.

`LentTransport` stands in for the client's socket. So the node's own `Connection` answers on it: HTTP/1.1,
HTTP/2 and streams. Watches begin here, and the worker goes on with them.
"""

from __future__ import annotations

import asyncio
from typing import Any, cast

from raftkv.http.connection import Server
from raftkv.http.http1_connection import Connection
from raftkv.http.http1_states import READY
from raftkv.rest.watch import WatchStream
from raftkv.workers.frames import COUNT, END, HOLD, IDLE, Client, Watch, data_frames, encode, frame


class LentTransport(asyncio.Transport):
    """`stream`: the Unix connection that carries the client's bytes. Calls `on_end` once the node has closed
    the client's connection, and the worker has everything that was written."""

    def __init__(self, client: Client, stream: asyncio.Transport, server: Server) -> None:
        super().__init__()
        self._client = client
        self._stream = stream
        self._server = server
        self._taken = 0  # bytes of the client
        self._offered = 0  # the same at the last offer
        self._closing = False
        self.ended = False
        self._protocol: asyncio.Protocol = LentConnection(server)
        self._protocol.connection_made(self)

    # --- what the worker sends ----------------------------------------------------------------------

    def receive(self, data: bytes) -> None:
        if not self._closing:
            self._taken += len(data)
            counted = self._server.bytes_received
            self._protocol.data_received(data)
            self._server.bytes_received = counted  # the worker counts them

    def receive_end(self) -> None:
        if not self._closing and not self._protocol.eof_received():
            self.close()

    def lose(self, error: Exception | None = None) -> None:
        """The client is gone, or the worker goes on with it."""
        if not self.ended:
            self._closing = self.ended = True
            self._protocol.connection_lost(error)

    def pause_writing(self) -> None:
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        if not self._closing:
            self._protocol.resume_writing()
        elif not self.ended:
            self._end()

    # --- what the protocol does --------------------------------------------------------------------

    def offer(self) -> None:
        """All requests are answered."""
        if self._offered != self._taken and not self._closing:
            self._offered = self._taken
            self._stream.write(frame(IDLE, COUNT.pack(self._taken)))

    def write(self, data: Any) -> None:
        if data and not self._closing:
            self._stream.write(data_frames(data))

    def close(self, last: bytes = frame(END)) -> None:
        """Everything that was written still reaches the worker. `last`: the frame after it."""
        if self._closing:
            return
        self._closing = True
        self._stream.set_write_buffer_limits(0)  # so that `resume_writing` tells when it is empty
        self._stream.write(last)
        if not self._stream.get_write_buffer_size():
            asyncio.get_running_loop().call_soon(self._end)

    def _end(self) -> None:
        if not self.ended:
            self._stream.set_write_buffer_limits()
            self._stream.resume_reading()
            self.lose()

    def abort(self) -> None:
        """Without END, so that the client can't take a part of an answer for the whole."""
        self._closing = True
        self._stream.abort()

    def is_closing(self) -> bool:
        return self._closing

    def pause_reading(self) -> None:
        if not self._closing:
            self._stream.pause_reading()

    def resume_reading(self) -> None:
        if not self._closing:
            self._stream.resume_reading()

    def get_write_buffer_size(self) -> int:
        return self._stream.get_write_buffer_size()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        client = self._client
        if name == "peername":
            return client.address
        if name == "lent_at":
            return client.lent_at
        if name == "client_certificate" and client.names is not None:
            return client.names, client.expires_s
        return default

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = cast(asyncio.Protocol, protocol)

    def get_protocol(self) -> asyncio.BaseProtocol:
        return self._protocol


class LentConnection(Connection):
    """Offers to give the client's connection back whenever all of its requests are answered."""

    __slots__ = ()

    def flush(self) -> None:
        super().flush()
        self._offer()

    def _go_on(self) -> None:
        super()._go_on()
        self._offer()

    def _leave_to(self, protocol: asyncio.Protocol) -> None:
        if not isinstance(protocol, WatchStream):
            super()._leave_to(protocol)
            return
        if self.gone:
            raise ConnectionResetError("the client is gone")
        caller = self.caller
        watch = Watch(
            protocol.ranges,
            protocol.form,
            protocol.position,
            self.who,
            caller.id,
            caller.grants,
            caller.expires_s,
            caller.ranges.permissions,
        )
        cast(LentTransport, self._transport).close(frame(HOLD, encode(watch)))
        self._close()

    def _offer(self) -> None:
        if self.state is READY and not self.unanswered and not self._held and self._stalled is None:
            cast(LentTransport, self._transport).offer()
