"""An independent HTTP/2 client for the contract tests, built on the `h2` package."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, cast

import pytest
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import (
    ConnectionTerminated,
    DataReceived,
    Event,
    InformationalResponseReceived,
    ResponseReceived,
    StreamEnded,
    StreamReset,
    TrailersReceived,
)
from h2.exceptions import ProtocolError

from raftkv.api.wire.request_head import HEADER
from tests.contract.plain import DEADLINE_S, Http, Reply

RESPONSE_EVENTS = (
    InformationalResponseReceived,
    ResponseReceived,
    DataReceived,
    TrailersReceived,
    StreamEnded,
    StreamReset,
)

Headers = Sequence[tuple[str, str]]


@dataclass
class Client:
    """An HTTP/2 connection, used as an async context manager."""

    host: str
    port: int
    tls: Any = None
    h2: H2Connection = field(init=False)
    events: list[Event] = field(default_factory=list)  # not yet consumed
    reads_bodies: bool = True  # if False, the server's send windows stay closed

    async def __aenter__(self) -> Client:
        self.reader, self.writer = await asyncio.open_connection(self.host, self.port, ssl=self.tls)
        self.h2 = H2Connection(H2Configuration(client_side=True, header_encoding="utf-8"))
        self.h2.initiate_connection()
        self.flush()
        return self

    async def __aexit__(self, *failure: object) -> None:
        self.writer.close()
        with suppress(OSError):
            await self.writer.wait_closed()

    def flush(self) -> None:
        self.writer.write(self.h2.data_to_send())

    def open(self, headers: Headers, *, ends: bool = False) -> int:
        stream: int = self.h2.get_next_available_stream_id()
        self.h2.send_headers(stream, headers, end_stream=ends)
        self.flush()
        return stream

    async def send(self, stream: int, body: bytes, *, ends: bool = False) -> None:
        """Sends the body as the server's windows allow."""
        while True:
            size = min(len(body), self.h2.local_flow_control_window(stream), self.h2.max_outbound_frame_size)
            if size or not body:
                chunk, body = body[:size], body[size:]
                self.h2.send_data(stream, chunk, end_stream=ends and not body)
                self.flush()
            if not body:
                return
            if not size:
                await self.receive()

    async def receive(self) -> None:
        """Waits for more bytes. Raises ConnectionError at EOF."""
        async with asyncio.timeout(DEADLINE_S):
            data = await self.reader.read(1 << 16)
        if not data:
            raise ConnectionResetError("the server has closed the connection")
        events = self.h2.receive_data(data)
        for event in events:
            if isinstance(event, DataReceived) and event.flow_controlled_length and self.reads_bodies:
                self.h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
        self.events += events
        self.flush()

    async def event(self, kind: type[Event] | tuple[type[Event], ...], stream: int | None = None) -> Any:
        """Returns the next event of type `kind`."""
        while True:
            for event in self.events:
                if isinstance(event, kind) and (stream is None or event.stream_id == stream):  # type: ignore[attr-defined]
                    self.events.remove(event)
                    return event
            await self.receive()

    async def response(self, stream: int) -> Response:
        """Returns the complete response. Raises ConnectionResetError if the stream is reset."""
        response = Response()
        while True:
            event = await self.event(RESPONSE_EVENTS, stream)
            if isinstance(event, InformationalResponseReceived):
                response.continued = True
            elif isinstance(event, ResponseReceived):
                response.headers = dict(cast(Headers, event.headers))
                if "grpc-status" in response.headers:  # Trailers-Only
                    response.trailers = response.headers
            elif isinstance(event, DataReceived):
                response.body += event.data
            elif isinstance(event, TrailersReceived):
                response.trailers = dict(cast(Headers, event.headers))
            elif isinstance(event, StreamReset):
                raise ConnectionResetError(f"the stream was reset: {event.error_code}")
            else:
                return response

    async def request(self, headers: Headers, body: bytes = b"") -> Response:
        """Returns the complete response, which may arrive before the whole body is sent."""
        stream = self.open(headers, ends=not body)
        if body:
            with suppress(ConnectionError, ProtocolError):
                await self.send(stream, body, ends=True)
        return await self.response(stream)

    async def grpc(self, path: str, body: bytes = b"") -> Response:
        return await self.request(grpc_headers(path), body)

    async def closed(self) -> int | None:
        """Waits until the server closes the connection, and returns its error code."""
        with suppress(ConnectionError):
            while True:
                await self.receive()
        codes = [event.error_code for event in self.events if isinstance(event, ConnectionTerminated)]
        return codes[-1] if codes else None


@dataclass
class Response:
    headers: dict[str, str] = field(default_factory=dict)
    body: bytes = b""
    trailers: dict[str, str] = field(default_factory=dict)
    continued: bool = False

    @property
    def status(self) -> int:
        return int(self.headers[":status"])


def request_headers(method: str, path: str, *extra: tuple[str, str]) -> Headers:
    return [(":method", method), (":scheme", "http"), (":authority", "test"), (":path", path), *extra]


def grpc_headers(path: str) -> Headers:
    return [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", path),
        (":authority", "test"),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
    ]


class Http2(Http):
    """Sends the requests of `Http`, which are HTTP/1.1, over HTTP/2."""

    async def raw(self, data: bytes, *, method: str = "GET", half_close: bool = False) -> Reply:
        request = to_http2(data)
        if request is None or half_close:
            pytest.skip("the request cannot be expressed in HTTP/2")
        async with Client(self.host, self.port, self.tls) as client:
            response = await client.request(*request)
        headers = {name: value for name, value in response.headers.items() if name != ":status"}
        return Reply(response.status, headers, response.body, response.continued)


def to_http2(data: bytes) -> tuple[Headers, bytes] | None:
    """Converts an HTTP/1.1 request to HTTP/2 headers and a body, or returns None if that is impossible."""
    head, separator, body = data.partition(b"\r\n\r\n")
    try:
        first, *lines = head.decode().split("\r\n")
        body = dechunk(body) if b"\r\nTransfer-Encoding: chunked" in head else body
    except ValueError:  # invalid UTF-8, which h2 cannot send as text, or malformed chunks
        return None
    words = first.split(" ")
    pairs = [(name.lower(), value.strip()) for name, _, value in (line.partition(":") for line in lines)]
    names = [name for name, _ in pairs]
    if (
        not separator
        or len(words) != 3
        or words[2] != "HTTP/1.1"
        or names.count("host") != 1
        or words[0] == "CONNECT"
    ):
        return None
    if not all(HEADER.fullmatch(line.encode()) for line in lines):
        return None
    if dict(pairs).get("transfer-encoding", "chunked") != "chunked":
        return None
    if not {"connection", "te", "upgrade"}.isdisjoint(names) or re.search(rb"[^\r]\n|\r[^\n]|\0", head):
        return None
    headers = [(":method", words[0]), (":scheme", "http"), (":path", words[1])]
    headers += [(":authority" if name == "host" else name, value) for name, value in pairs if name == "host"]
    return [*headers, *(pair for pair in pairs if pair[0] not in ("host", "transfer-encoding"))], body


def dechunk(data: bytes) -> bytes:
    body = b""
    while True:
        size, separator, data = data.partition(b"\r\n")
        if not separator or not int(size, 16):
            return body
        body, data = body + data[: int(size, 16)], data[int(size, 16) + 2 :]
