"""The upper bound on raftkv's request rate: one Python process that returns constant responses.

    python -m loadtest.bench.ceiling protocol PORT VALUE_BYTES
    python -m loadtest.bench.ceiling parser PORT VALUE_BYTES

Both modes run in one process on uvloop, like a node, and send responses with a node's size and headers.
Nothing is stored.

`protocol` is a node's unchanged HTTP stack: every request is parsed, checked against the limits, given an id
and timed. Only the service is a stub, so the gap between raftkv and this mode is the cost of replication, the
journal and the state machine.

`parser` is the minimum for serving HTTP from Python: `httptools`, a C parser, reads the request, which is
then ignored. The gap between `protocol` and this mode is the cost of our checks, our headers and parsing in
Python.
"""

from __future__ import annotations

import asyncio
import signal
import sys
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any, cast

import httptools
import uvloop

from raftkv.config.limits import Limits
from raftkv.http.app import ApiServer
from raftkv.kv import collector, record
from raftkv.kv.objects import ObjectTable
from raftkv.kv.operations import Command
from raftkv.kv.operations.put import Written
from raftkv.kv.tokens import TokenTable
from raftkv.model import DEFAULT_CONTENT_TYPE, Applied
from raftkv.raft.proposals import Done
from raftkv.raft.status import Leadership
from raftkv.service.kv_service import KVService
from raftkv.service.reads import Freshness
from raftkv.values.resolver import Resolver

REVISION = 123456

COMMON_HEADERS = (
    "Date: Mon, 23 Nov 2026 17:45:32 GMT\r\n"
    "Raftkv-Revision: 123456\r\n"
    "Raftkv-Served-By: n1\r\n"
    "Raftkv-Leader: http://127.0.0.1:8400\r\n"
    "Raftkv-Term: 1\r\n"
    "Request-Id: 1f907e3d1be3-123456\r\n"
)
WRITE_RESPONSE = (
    f"HTTP/1.1 200 OK\r\n{COMMON_HEADERS}Content-Type: application/json\r\nContent-Length: 19\r\n"
    'ETag: "123456"\r\n\r\n{"revision":123456}'
).encode()


def read_response(value_bytes: int) -> bytes:
    head = (
        f"HTTP/1.1 200 OK\r\n{COMMON_HEADERS}Raftkv-Consistency: linearizable\r\n"
        f"Content-Type: application/octet-stream\r\nContent-Length: {value_bytes}\r\n"
        'ETag: "123456"\r\nCache-Control: no-cache\r\nX-Content-Type-Options: nosniff\r\n\r\n'
    )
    return head.encode() + b"x" * value_bytes


class Constant(asyncio.Protocol):
    """A connection that returns a constant response to every request."""

    def __init__(self, read: bytes) -> None:
        self._read = read

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transports do not subclass it
        self._parser = httptools.HttpRequestParser(self)

    def data_received(self, data: bytes) -> None:
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserError:
            self._transport.close()

    def on_message_begin(self) -> None:
        self._target = b""
        self._headers: list[tuple[bytes, bytes]] = []
        self._body = b""

    def on_url(self, chunk: bytes) -> None:
        self._target += chunk

    def on_header(self, name: bytes, value: bytes) -> None:
        self._headers.append((name, value))

    def on_body(self, chunk: bytes) -> None:
        self._body += chunk

    def on_message_complete(self) -> None:
        self._transport.write(self._read if self._parser.get_method() == b"GET" else WRITE_RESPONSE)


class ConstantService:
    """A stub `KVService` that ignores the request and returns constants."""

    name = "n1"
    leads = True
    draining = False
    leadership = Leadership("leader", 1, "n1", "http://127.0.0.1:8400")

    def __init__(self, value_bytes: int) -> None:
        packed = record.pack(1, REVISION, 1, DEFAULT_CONTENT_TYPE, b"x" * value_bytes)
        self.machine = SimpleNamespace(
            revision=REVISION, lookup=lambda key: packed, tokens=TokenTable(), objects=ObjectTable([])
        )
        self.values = None
        self.resolver = Resolver(None)
        self.reads = SimpleNamespace(in_flight=0)
        self.writes = SimpleNamespace()
        self.consensus = self
        self._applied = Applied(REVISION, Written(REVISION, False))

    def read_barrier_soon(
        self, freshness: Freshness, done: Callable[[Any], None], *, timeout_s: float
    ) -> None:
        done(None)

    def write_soon(self, commands: Sequence[Command], done: Done, **options: object) -> int:
        done((self._applied,))
        return 1

    def retire(self) -> None:
        """The server calls this when it closes."""


async def serve(kind: str, port: int, value_bytes: int) -> None:
    loop = asyncio.get_running_loop()
    stop = asyncio.Event()
    loop.add_signal_handler(signal.SIGTERM, stop.set)
    if kind == "protocol":
        service = cast(KVService, ConstantService(value_bytes))
        api = ApiServer(service, limits=Limits())
        await api.open("127.0.0.1", port)
        collector.freeze_startup_objects()  # as a node does
        await stop.wait()
        await api.close()
    else:
        read = read_response(value_bytes)
        server = await loop.create_server(lambda: Constant(read), "127.0.0.1", port, backlog=1024)
        await stop.wait()
        server.close()


if __name__ == "__main__":
    uvloop.run(serve(sys.argv[1], int(sys.argv[2]), int(sys.argv[3])))
