"""Sends one request to the current leader, and reports truthfully whether it may have arrived.

The request goes through a tunnel in the Raft connection (`node/peers/tunnel.py`). Tunnels don't use aiohttp,
because importing it would delay a node's first relayed request by a quarter of a second or more, and would
cost every follower memory.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Final, NamedTuple, TypeVar

from raftkv.api.pipeline.request import Request
from raftkv.api.pipeline.telemetry.trace import trace_context
from raftkv.api.wire.body import Chunks
from raftkv.api.wire.parsing import origin_form
from raftkv.api.wire.pause_detector import PAUSE_THRESHOLD_S
from raftkv.api.wire.responses import JSON, Response
from raftkv.errors import NoLeader
from raftkv.service.kv_service import KVService
from raftkv.system.clock import now_s
from raftkv.system.futures import while_wanted

T = TypeVar("T")

CHECK_S: Final = 0.05  # the interval between two checks of whether to keep waiting
READ_BYTES = 64 << 10
HEADERS_PASSED: Final = (
    "Accept",
    "Content-Encoding",
    "Content-Type",
    "Idempotency-Key",
    "If-Match",
    "If-None-Match",
    "Raftkv-Acknowledged",
    "Raftkv-Lock-Name",
    "Raftkv-Lock-Token",
)
# The leader's headers that the client gets, besides Content-Type. This node generates all others.
HEADERS_RETURNED: Final = (
    "Allow",
    "ETag",
    "Location",
    "Raftkv-Applied-Revision",
    "Raftkv-Consistency",
    "Raftkv-Replayed",
    "Raftkv-Revision",
    "Retry-After",
    "WWW-Authenticate",
)

Body = bytes | AsyncIterator[bytes]
GiveUp = Callable[[], str | None]  # returns why to stop waiting, or None to continue
OpenTunnel = Callable[[str, asyncio.Protocol], Awaitable[asyncio.Transport]]


class NoResponse(Exception):
    """No complete response arrived. `Exchange.is_sent` says whether the request may have been applied."""


class Reply(NamedTuple):
    response: Response  # Its body is empty if the exchange streams the body.
    read: Callable[[], Awaitable[bytes]]  # returns the next piece of a streamed body, or b"" at its end


@dataclass(slots=True, kw_only=True)
class Exchange:
    """One request to `leader`, and its response. A body that is a stream waits for 100 Continue.

    Always call `close`, even if sending it fails."""

    leader: str
    method: str
    target: str
    headers: Mapping[str, str]
    body: Body
    is_sent: bool = False  # Once this is set, the leader may have applied the request.
    began_s: float = field(default_factory=now_s)
    _cleanup: ExitStack = field(default_factory=ExitStack, init=False)

    def on_close(self, release: Callable[[], object]) -> None:
        """Registers the release of something that the exchange uses, such as its connection."""
        self._cleanup.callback(release)

    def close(self) -> None:
        self._cleanup.close()

    def mark_sent(self) -> None:
        """Call this before sending. It raises if the process was suspended for a long time after the exchange
        was created (`api/wire/pause_detector.py`), because the client may have retried on another node long
        ago."""
        if isinstance(self.body, bytes) and now_s() - self.began_s > PAUSE_THRESHOLD_S:
            raise ConnectionAbortedError("this process was paused")
        self.is_sent = True

    def streams(self, status: int) -> bool:
        """Whether a response with this status is passed on in pieces. That is so only for a successful
        request with a streamed body, which is a `/v1/batch`."""
        return status == 200 and not isinstance(self.body, bytes)

    def response(self, status: int, received: Mapping[str, str], body: bytes) -> Response:
        """Returns what the client gets. `received` is looked up by lowercase names."""
        headers = tuple(
            (name, received[name.lower()]) for name in HEADERS_RETURNED if name.lower() in received
        )
        return Response(status, body, received.get("content-type", JSON), headers)


class Leader:
    """Sends requests to the current leader."""

    def __init__(self, service: KVService) -> None:
        self.sent: Counter[str] = Counter()  # requests since the start, by method
        self._service = service

    def exchange(self, method: str, target: str, headers: Mapping[str, str], body: Body) -> Exchange:
        """Prepares a request. Raises NoLeader."""
        leadership = self._service.leadership
        if leadership.leader is None:
            raise unreachable()
        # This header keeps the receiver from relaying the request again.
        headers = {**headers, "Raftkv-Forwarded-By": self._service.name}
        return Exchange(leader=leadership.leader, method=method, target=target, headers=headers, body=body)

    def exchange_for(self, request: Request, body: Body) -> Exchange:
        """Prepares a client's request, and leaves its audit to the leader. Raises NoLeader."""
        headers = {name: request.headers[name] for name in HEADERS_PASSED if name in request.headers}
        if (trace := request.trace or trace_context(request.headers)) is not None:
            headers["Traceparent"] = trace.traceparent
            if trace.state:
                headers["Tracestate"] = trace.state
        # A response to HEAD has a length but no body, so send GET. The client's connection drops the body.
        method = "GET" if request.method == "HEAD" else request.method
        target = origin_form(request.target)
        request.went_to_leader = True
        return self.exchange(method, target, headers | identity_of(request), body)

    async def send(self, exchange: Exchange, give_up: GiveUp) -> Reply:
        """Sends the request once. Raises NoResponse."""
        self.sent[exchange.method] += 1
        return await wait_unless(give_up, _send_in_tunnel(exchange, self._service.consensus.open_tunnel))

    def reason_if_replaced(self, exchange: Exchange) -> str | None:
        """Returns a reason to stop waiting if another member has become the leader. The old leader may be
        suspended, and would then never respond."""
        return None if self._service.leadership.leader in (None, exchange.leader) else "the leader changed"


async def wait_unless(give_up: GiveUp, work: Awaitable[T]) -> T:
    """Awaits `work`. Raises NoResponse if it fails with an OSError, or once `give_up` names a reason."""

    def check() -> None:
        if reason := give_up():
            raise NoResponse(reason)

    try:
        return await while_wanted(work, check, CHECK_S)
    except OSError as error:  # TimeoutError is one.
        raise NoResponse(str(error) or "no connection in time") from error


def identity_of(request: Request) -> dict[str, str]:
    """Returns the request's id, and its token or a signed attestation of its certificate, which the leader
    checks."""
    headers = {"Request-Id": request.request_id}
    credentials = request.access_control.credentials(request.head, request.connection.certificate)
    return headers if credentials is None else {**headers, "Authorization": credentials}


def unreachable(cause: str | None = None) -> NoLeader:
    reason = f" ({cause})" if cause else ""
    return NoLeader(f"the leader could not be reached{reason}; nothing was written, try again shortly")


async def _send_in_tunnel(exchange: Exchange, open_tunnel: OpenTunnel) -> Reply:
    """Sends the request, and waits for the response. Raises OSError."""
    reader, body = asyncio.StreamReader(), exchange.body
    protocol = asyncio.StreamReaderProtocol(reader)
    # This needs no timeout of its own, because the stream ends with the connection if the leader is silent.
    transport = await open_tunnel(exchange.leader, protocol)
    exchange.on_close(transport.abort)
    exchange.mark_sent()
    transport.write(_encode_request(exchange))
    try:
        status, headers = await _read_head(reader)
        if status == 100 and not isinstance(body, bytes):
            writer = asyncio.StreamWriter(transport, protocol, reader, asyncio.get_running_loop())
            exchange.on_close(_start_upload(body, writer))
            status, headers = await _read_head(reader)
        if "content-length" in headers:
            pieces = _one(await reader.readexactly(int(headers["content-length"])))
        else:
            pieces = _chunks(reader)
    except asyncio.IncompleteReadError as error:
        raise ConnectionResetError("the connection to the leader was closed") from error
    whole = b"" if exchange.streams(status) else b"".join([piece async for piece in pieces])
    return Reply(exchange.response(status, headers, whole), read=lambda: anext(pieces, b""))


def _encode_request(exchange: Exchange) -> bytes:
    """Returns the whole request, or only its head if the body is a stream."""
    head = f"{exchange.method} {exchange.target} HTTP/1.1\r\nHost: localhost\r\n"
    head += "".join(f"{name}: {value}\r\n" for name, value in exchange.headers.items())
    if isinstance(exchange.body, bytes):
        return f"{head}Content-Length: {len(exchange.body)}\r\n\r\n".encode("latin-1") + exchange.body
    return f"{head}Transfer-Encoding: chunked\r\nExpect: 100-continue\r\n\r\n".encode("latin-1")


async def _read_head(reader: asyncio.StreamReader) -> tuple[int, dict[str, str]]:
    """Returns the status, and the headers by lowercase name. It validates nothing, because only the server
    of an authenticated member writes to a tunnel."""
    head = await reader.readuntil(b"\r\n\r\n")
    status_line, *lines = head.decode("latin-1").removesuffix("\r\n\r\n").split("\r\n")
    _version, status, *_reason = status_line.split()
    fields = (line.partition(":") for line in lines)
    return int(status), {name.lower(): value.strip() for name, _, value in fields}


async def _one(body: bytes) -> AsyncIterator[bytes]:
    yield body


async def _chunks(reader: asyncio.StreamReader) -> AsyncIterator[bytes]:
    chunks = Chunks()
    while not chunks.ended:
        if not (data := await reader.read(READ_BYTES)):
            raise ConnectionResetError("the connection to the leader was closed")
        pieces, _ = chunks.take(data)
        if pieces:
            yield b"".join(pieces)


def _start_upload(body: AsyncIterator[bytes], writer: asyncio.StreamWriter) -> Callable[[], None]:
    """Sends the body while the response arrives. Returns a function that stops that. The function also keeps
    `writer` alive, which would close the tunnel if it were collected."""

    async def upload() -> None:
        async for piece in body:
            writer.write(b"%x\r\n%b\r\n" % (len(piece), piece))
            await writer.drain()
        writer.write(b"0\r\n\r\n")

    def abort() -> None:
        task.cancel()
        writer.transport.abort()

    def abort_if_failed(ended: asyncio.Task[None]) -> None:
        """Otherwise the leader would wait for the rest of the body, and this node for its response."""
        if not ended.cancelled() and ended.exception() is not None:
            abort()

    task = asyncio.create_task(upload())
    task.add_done_callback(abort_if_failed)
    return abort
