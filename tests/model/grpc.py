"""A small gRPC channel on asyncio streams.

grpcio has its own threads and sockets, so it can't run in the simulation, and it retries transparently. This
channel leaves HTTP/2 to the h2 library, which also validates the node's frames.
"""

from __future__ import annotations

import asyncio
import math
import ssl
from collections.abc import Mapping
from urllib.parse import unquote

import h2.config
import h2.connection
import h2.events
import h2.exceptions
import h2.settings

from tests.campaigns.plain_http import Address

CONNECTION_WINDOW_BYTES = 65_535
ROUND_TRIP_S_MAX = 0.05  # For a window update and the data that it allows, when nothing is faulty.
PREFIX_BYTES = 5  # Each message has a flag byte and its length before it.


class GrpcError(Exception):
    """The server ended a stream with a status other than OK."""

    def __init__(self, code: int, message: str) -> None:
        super().__init__(code, message)
        self.code = code
        self.message = message


class OpenAfterGoaway(h2.connection.H2ConnectionStateMachine):
    def process_input(self, input_: h2.connection.ConnectionInputs) -> list[h2.events.Event]:
        return [] if input_ is h2.connection.ConnectionInputs.RECV_GOAWAY else super().process_input(input_)


class Channel(asyncio.Protocol):
    """One HTTP/2 connection. A small `window_bytes` applies backpressure to the node early.

    h2 accepts no frame after a GOAWAY, so open streams fail, as in the clients that are built on it. With
    `outlasts_goaway`, the channel stays open while the GOAWAY covers all its streams, as in etcd's client."""

    def __init__(self, address: Address, scheme: str, window_bytes: int, *, outlasts_goaway: bool) -> None:
        self.closed = False
        self._outlasts_goaway = outlasts_goaway
        self.goaway: h2.events.ConnectionTerminated | None = None
        self._authority = f"{address[0]}:{address[1]}"
        self._scheme = scheme
        self._streams: dict[int, Stream] = {}
        self._transport: asyncio.Transport
        self.http2 = h2.connection.H2Connection(h2.config.H2Configuration(header_encoding="latin-1"))
        if outlasts_goaway:
            self.http2.state_machine = OpenAfterGoaway()
        self.http2.initiate_connection()
        self.http2.update_settings({h2.settings.SettingCodes.INITIAL_WINDOW_SIZE: window_bytes})

    @classmethod
    async def connect(
        cls, address: Address, tls: ssl.SSLContext | None, window_bytes: int, *, outlasts_goaway: bool
    ) -> Channel:
        """`tls` must offer h2."""
        loop, scheme = asyncio.get_running_loop(), "https" if tls else "http"
        _, channel = await loop.create_connection(
            lambda: cls(address, scheme, window_bytes, outlasts_goaway=outlasts_goaway), *address, ssl=tls
        )
        return channel

    def open(self, path: str, metadata: Mapping[str, str]) -> Stream:
        stream = Stream(self, self.http2.get_next_available_stream_id())
        self._streams[stream.id] = stream
        headers = {":method": "POST", ":scheme": self._scheme, ":path": path, ":authority": self._authority}
        headers |= {"content-type": "application/grpc", "te": "trailers", **metadata}
        self.http2.send_headers(stream.id, list(headers.items()))
        return stream

    def flush(self) -> None:
        if not self.closed and (data := self.http2.data_to_send()):
            self._transport.write(data)

    def close(self) -> None:
        self._transport.abort()
        self.connection_lost(None)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport  # type: ignore[assignment]
        self.flush()

    def connection_lost(self, error: Exception | None) -> None:
        self.closed = True
        for stream in self._streams.values():
            stream.events.put_nowait(None)
        self._streams.clear()

    def data_received(self, data: bytes) -> None:
        try:
            events = self.http2.receive_data(data)
        except h2.exceptions.ProtocolError:
            if self.http2.state_machine.state is not h2.connection.ConnectionState.CLOSED:
                raise
            events = [h2.events.ConnectionTerminated()]
        for event in events:
            stream = self._streams.get(getattr(event, "stream_id", 0))
            if isinstance(event, h2.events.ConnectionTerminated):
                self.goaway = event
            elif stream is not None:
                stream.events.put_nowait(event)
                if isinstance(event, h2.events.StreamEnded | h2.events.StreamReset):
                    del self._streams[stream.id]
        if self.goaway is not None and not self._continues_after(self.goaway):
            self.close()
        if not self.closed and self.http2.inbound_flow_control_window == 0:
            # As in gRPC's own clients, streams that nobody reads must not block the connection.
            self.http2.increment_flow_control_window(CONNECTION_WINDOW_BYTES)
        self.flush()

    def _continues_after(self, goaway: h2.events.ConnectionTerminated) -> bool:
        if not self._outlasts_goaway or goaway.error_code or not self._streams:
            return False
        return max(self._streams) <= (goaway.last_stream_id or 0)


class Stream:
    def __init__(self, channel: Channel, id: int) -> None:
        self.id = id
        self.events: asyncio.Queue[h2.events.Event | None] = asyncio.Queue()
        self._channel = channel
        self._buffer = b""
        self._headers: dict[str, str] = {}
        self._body_bytes = 0
        self._data_at = -math.inf

    @property
    def has_head(self) -> bool:
        return bool(self._headers)

    @property
    def is_held_by_window(self) -> bool:
        """Whether the body is larger than this client's window, and its parts are still coming."""
        is_large = self._body_bytes > self._channel.http2.local_settings.initial_window_size
        return is_large and asyncio.get_running_loop().time() - self._data_at < ROUND_TRIP_S_MAX

    def send(self, message: bytes, *, last: bool = False) -> None:
        """Requests are small, so this doesn't wait for flow control. Raises ConnectionError."""
        try:
            self._channel.http2.send_data(self.id, b"\0" + len(message).to_bytes(4) + message, last)
        except h2.exceptions.ProtocolError as error:
            raise ConnectionError(repr(error)) from error
        self._channel.flush()

    async def receive(self) -> bytes | None:
        """Returns the next message, or None after the status OK. Raises GrpcError or ConnectionError."""
        while len(self._buffer) < (end := PREFIX_BYTES + int.from_bytes(self._buffer[1:PREFIX_BYTES])):
            match await self.events.get():
                case h2.events.DataReceived(data=data, flow_controlled_length=length):
                    self._buffer += data
                    self._body_bytes += len(data)
                    self._data_at = asyncio.get_running_loop().time()
                    if not self._channel.closed:
                        self._channel.http2.acknowledge_received_data(length, self.id)
                        self._channel.flush()
                case (
                    h2.events.ResponseReceived(headers=headers) | h2.events.TrailersReceived(headers=headers)
                ):
                    self._headers.update((str(name), str(value)) for name, value in headers)
                case h2.events.StreamEnded():
                    if code := int(self._headers["grpc-status"]):
                        raise GrpcError(code, unquote(self._headers["grpc-message"]))
                    return None
                case h2.events.StreamReset() | None:
                    raise ConnectionError("the stream was reset")
        message, self._buffer = self._buffer[PREFIX_BYTES:end], self._buffer[end:]
        return message

    def cancel(self) -> None:
        try:
            self._channel.http2.reset_stream(self.id, 8)  # CANCEL
        except h2.exceptions.ProtocolError:
            return  # It has ended already.
        self._channel.flush()
