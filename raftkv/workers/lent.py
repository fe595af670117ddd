"""Clients' connections that a worker has lent to the node, at the node's end.

`LentTransport` stands in for the client's socket, so the node's own `Connection` serves it: HTTP/1.1, HTTP/2
and streamed responses. Watches begin here, and the worker then takes them over.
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
    """A client's transport, carried by the Unix connection `stream`. After `close`, the protocol's
    `connection_lost` is called once everything has been written to the worker."""

    def __init__(self, client: Client, stream: asyncio.Transport, server: Server) -> None:
        super().__init__()
        self._client = client
        self._stream = stream
        self._server = server
        self._received_bytes = 0  # bytes received from the client
        self._offered = 0  # `_received_bytes` at the last offer
        self._closing = False
        self.ended = False
        self._protocol: asyncio.Protocol = LentConnection(server)
        self._protocol.connection_made(self)

    # --- what the worker sends ----------------------------------------------------------------------

    def receive(self, data: bytes) -> None:
        if not self._closing:
            self._received_bytes += len(data)
            counted = self._server.bytes_received
            self._protocol.data_received(data)
            self._server.bytes_received = counted  # the worker counts them

    def receive_end(self) -> None:
        if not self._closing and not self._protocol.eof_received():
            self.close()

    def lose(self, error: Exception | None = None) -> None:
        """Detaches the protocol, because the client has disconnected or the worker has taken it back."""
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
        """Offers the connection back to the worker. Call this when no request is pending."""
        if self._offered != self._received_bytes and not self._closing:
            self._offered = self._received_bytes
            self._stream.write(frame(IDLE, COUNT.pack(self._received_bytes)))

    def write(self, data: Any) -> None:
        if data and not self._closing:
            self._stream.write(data_frames(data))

    def close(self, last: bytes = frame(END)) -> None:
        """Closes after delivering all written data to the worker, followed by the frame `last`."""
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
        """Closes without END, so that the client can't mistake a partial response for a complete one."""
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
    """Offers to give the client's connection back whenever no request is pending."""

    __slots__ = ()

    def flush(self) -> None:
        super().flush()
        self._offer()

    def _resume(self) -> None:
        super()._resume()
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
        if self.state is READY and not self.pending and not self._unparsed and self._stalled is None:
            cast(LentTransport, self._transport).offer()
