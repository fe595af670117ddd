"""A pool of persistent, pipelined connections for relaying requests to the leader.

Requests are sent without waiting for earlier responses, and responses arrive in request order (RFC 9112
§9.3.2). With aiohttp's client, which waits for each response, a follower relayed only a tenth of the writes
that the leader could handle.

- Plain single-key writes share connections, since the leader responds to those together.
- Any other request has exclusive use of a connection, to avoid head-of-line blocking.
- A batch gets a dedicated connection, because its response arrives while its body is being sent.

Clients share the connection slots for the last two (`raftkv/budget.py`). An evicted request is retried.
"""

from __future__ import annotations

import asyncio
import math
import re
import socket
import ssl
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Any, TypeVar, cast
from urllib.parse import urlsplit

from raftkv.api.request import Streamed
from raftkv.budget import Budget, Holder, Part
from raftkv.errors import CommitTimeout, Overloaded, RaftkvError
from raftkv.net.resolver import Resolver
from raftkv.system.clock import now_s
from raftkv.wire.pause_detector import AWAY_S
from raftkv.wire.responses import JSON, Response

T = TypeVar("T")

# Connections to the leader, by purpose. Together they stay below `http.listeners.FILES_RESERVED`.
SHARED_MAX = 8  # for plain writes
SINGLE_MAX = 96  # for other requests; any more wait for a slot
WAITING_MAX = 96  # for lock waiters, so that they don't block other requests
STREAMS_MAX = 64  # for batches; any more are rejected, since a batch may take hours
SHARED_REQUESTS = 64  # in flight on one connection before another is opened; the leader's limit too
TIMEOUT_CHECK_S = 0.05  # between checks of deadlines; a timer for each request would double its cost
CONNECT_S = 1.0  # the leader may be gone, so look it up again after this timeout
SILENCE_S = 1.0  # how long the leader may be silent during a batch, beyond a line's timeout
UNACKNOWLEDGED_MS_MAX = 3000  # the connection is dropped if sent bytes stay unacknowledged for this long
HEAD_BYTES_MAX = 64 << 10
HEAD_END = b"\r\n\r\n"

# The headers that are parsed from the leader's response: these, which are relayed to the client, and the
# connection headers. This node generates all others.
_RELAYED_HEADERS = (
    "Allow",
    "Content-Type",
    "ETag",
    "Location",
    "Raftkv-Applied-Revision",
    "Raftkv-Consistency",
    "Raftkv-Replayed",
    "Raftkv-Revision",
    "Retry-After",
    "WWW-Authenticate",
)
_CONNECTION_HEADERS = frozenset({"Connection", "Content-Length"})
_FIELDS = {name.lower().encode(): name for name in (*_RELAYED_HEADERS, *_CONNECTION_HEADERS)}
_FIELD = re.compile(rb"\r\n(%b):[ \t]*([^\r\n]*)" % b"|".join(_FIELDS), re.IGNORECASE)
_STATUS = re.compile(rb"HTTP/1\.1 ([1-5][0-9]{2}) ")
CONTINUE = 100

STREAM_ERRORS = (OSError, EOFError, ValueError, asyncio.LimitOverrunError)  # what reading a stream raises

Destination = tuple[str, ssl.SSLContext | bool]  # an origin, and how to verify its certificate


class NoResponse(Exception):
    """No response arrived. If `sent`, some or all of the request was sent, so it may have been applied."""

    def __init__(self, detail: str, *, sent: bool) -> None:
        super().__init__(detail)
        self.sent = sent


def parse_head(head: bytes) -> tuple[int, dict[str, str]]:
    """Returns the status and the headers in `_FIELDS`. Raises ValueError."""
    status = _STATUS.match(head)
    if status is None:
        raise ValueError(f"{head[:80]!r} is not the start of a response")
    pairs = _FIELD.findall(head)
    return int(status[1]), {_FIELDS[name.lower()]: value.decode("latin-1") for name, value in pairs}


def relayed(status: int, fields: dict[str, str], body: bytes = b"") -> Response:
    """Returns the response for the client, without the connection headers."""
    kind = fields.pop("Content-Type", JSON)
    return Response(
        status, body, kind, tuple(field for field in fields.items() if field[0] not in _CONNECTION_HEADERS)
    )


def set_tcp_timeout(transport: asyncio.BaseTransport) -> None:
    """Sets a TCP timeout to detect a dead leader host. Without it, requests would hang for minutes."""
    connection: socket.socket | None = transport.get_extra_info("socket")
    if connection is not None and hasattr(socket, "TCP_USER_TIMEOUT"):
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, UNACKNOWLEDGED_MS_MAX)


class LeaderConnection(asyncio.Protocol):
    def __init__(self, to: Destination, loop: asyncio.AbstractEventLoop) -> None:
        self.to = to
        self.usable = True
        self.pending: deque[tuple[asyncio.Future[Response], float]] = deque()  # in order, with deadlines
        self.follows_leader = True  # It closes on a leader change, so that its requests are retried.
        self._loop = loop
        self._transport: asyncio.Transport
        self._unsent: list[bytes] = []
        self._unsent_since = 0.0
        self._received = bytearray()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        set_tcp_timeout(transport)

    def send(self, request: bytes, deadline: float) -> asyncio.Future[Response]:
        """Sends a request. Returns a future of the response, which can fail with NoResponse."""
        future: asyncio.Future[Response] = self._loop.create_future()
        self.pending.append((future, deadline))
        if not self._unsent:
            self._unsent_since = now_s()
            self._loop.call_soon(self._send)
        self._unsent.append(request)
        return future

    def _send(self) -> None:
        """Sends the requests of one loop iteration in a single write. Sends nothing if this process was
        paused in the meantime; see `pause_detector.py`."""
        if now_s() - self._unsent_since > AWAY_S:
            self.end("this process was paused")
        elif self._unsent:
            self._transport.write(b"".join(self._unsent))
            self._unsent.clear()

    def check_timeouts(self, now: float, leader_url: str | None) -> None:
        """Fails requests on a timeout or a leader change. A paused leader never responds, and is replaced."""
        if self.follows_leader and leader_url is not None and self.to[0] != leader_url:
            self.end("the leader changed")
        for future, deadline in self.pending:
            if deadline <= now and not future.done():
                future.set_exception(NoResponse("no response in time", sent=True))
        if self.pending and all(future.done() for future, _ in self.pending):
            self.end("no client is waiting for its responses")

    def data_received(self, data: bytes) -> None:
        self._received += data
        try:
            while self._received and (response := self._take_response()) is not None:
                future, _ = self.pending.popleft()
                if not future.done():  # the client may be gone
                    future.set_result(response)
        except ValueError as error:
            self.end(f"the leader's response can't be read: {error}")

    def _take_response(self) -> Response | None:
        """Returns the next response, or None if it is incomplete. Raises ValueError."""
        received = self._received
        end = received.find(HEAD_END)
        if end < 0 and len(received) <= HEAD_BYTES_MAX:
            return None
        status, fields = parse_head(bytes(received[: max(end, 0)]))
        if "Content-Length" not in fields or not self.pending:
            raise ValueError("it is unsolicited, or has no Content-Length")
        body_at = end + len(HEAD_END)
        size = body_at + int(fields["Content-Length"])
        if len(received) < size:
            return None
        body = bytes(received[body_at:size])
        del received[:size]
        if fields.get("Connection", "").lower() == "close":
            self.usable = False
        return relayed(status, fields, body)

    def connection_lost(self, error: Exception | None) -> None:
        self.end(f"the connection to the leader was lost: {error or 'the leader closed it'}")

    def end(self, reason: str) -> None:
        self.usable = False
        self._unsent.clear()
        self._transport.abort()
        while self.pending:
            future, _ = self.pending.popleft()
            if not future.done():
                future.set_exception(NoResponse(reason, sent=True))


class Slot:
    """The slot of a request that needs its own connection. Only a request that `repeats` can be evicted."""

    is_idle = False

    def __init__(self, slots: Budget, caller: str, *, repeats: bool) -> None:
        self.part = Part(slots, caller, self)
        self.connection: LeaderConnection | None = None
        self._repeats = repeats

    def evict(self) -> bool:
        if self.connection is None or not self._repeats:
            return False
        self.connection.end("evicted for another client")
        return True


class LeaderStream:
    """A request whose body is sent while its response arrives, with backpressure in both directions.

    The body waits for the leader's 100 Continue. A leader that is shutting down may close the connection
    before that, and then it is certain that nothing was applied."""

    def __init__(
        self,
        to: Destination,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        head: bytes,
        body: AsyncIterator[bytes],
        timeout_s: float,
        slot: Part,
    ) -> None:
        """`timeout_s` applies to each line."""
        self.to = to
        self._slot = slot
        self.usable = True
        self._silence_s_max = timeout_s + SILENCE_S
        self._sent_at = asyncio.get_running_loop().time()  # when the leader had all the input that it needs
        self._waiting_since = math.inf  # when the current wait for response data began
        self._reader = reader
        self._writer = writer
        self._body = body
        self._body_started = False  # some of the body was sent
        self._sending: asyncio.Task[None] | None = None
        writer.write(head)

    async def _send(self) -> None:
        writer = self._writer
        try:
            async for chunk in self._body:
                if chunk:
                    self._body_started = True
                    try:
                        writer.write(b"%x\r\n%b\r\n" % (len(chunk), chunk))
                        await writer.drain()
                    except (OSError, RuntimeError):  # uvloop raises RuntimeError on a lost connection
                        return  # the leader's side failed, which `response` reports
            writer.write(b"0\r\n\r\n")
            self._sent_at = asyncio.get_running_loop().time()
        except BaseException:
            writer.transport.abort()  # a truncated body must not look complete
            raise

    async def response(self) -> Response | Streamed:
        """Returns the response. Raises NoResponse if the leader never requested the body, CommitTimeout, and
        errors from reading the body."""
        try:
            status, fields = await self._head()
            if status == CONTINUE:
                self._sent_at = math.inf
                self._sending = asyncio.get_running_loop().create_task(self._send())
                self._sending.add_done_callback(failure_of)
                status, fields = await self._head()
            if "Content-Length" not in fields:
                chunks = self._chunks()
                await anext(chunks)  # starts the generator, so that closing it always ends this stream
                return Streamed(relayed(status, fields), chunks)
            body = await self._reader.readexactly(int(fields["Content-Length"]))
        except STREAM_ERRORS as error:
            raise self._broken(error) from error
        except asyncio.CancelledError:
            self.end("no client is waiting for its response")
            raise
        self.end("the response is complete")
        return relayed(status, fields, body)

    async def _head(self) -> tuple[int, dict[str, str]]:
        return parse_head(await self._next(self._reader.readuntil(HEAD_END)))

    async def _chunks(self) -> AsyncIterator[bytes]:
        """Yields an empty chunk, then the chunks of the response."""
        reader = self._reader
        try:
            yield b""
            while size := int(await self._next(reader.readuntil(b"\r\n")), 16):
                yield (await self._next(reader.readexactly(size + 2)))[:-2]
        except STREAM_ERRORS as error:
            raise self._broken(error) from error
        finally:
            self.end("the response is complete")

    async def _next(self, awaitable: Awaitable[bytes]) -> bytes:
        self._waiting_since = asyncio.get_running_loop().time()
        try:
            return await awaitable
        finally:
            self._waiting_since = math.inf

    def _broken(self, error: Exception) -> BaseException:
        """Returns the error to raise. If the client's side failed first, that failure is used. But rejecting
        the body implies that nothing was applied, which is true only if none of it was relayed."""
        self.end("it is broken")
        if self._sending is None:
            return NoResponse(f"the leader received none of it: {error}", sent=False)
        failure = failure_of(self._sending) if self._sending.done() else None
        if failure is not None and not (self._body_started and isinstance(failure, RaftkvError)):
            return failure
        return CommitTimeout(
            f"the stream to or from the leader was interrupted ({failure or error}); lines without a "
            "response may have been applied"
        )

    def check_timeouts(self, now: float, leader_url: str | None) -> None:
        """Closes the stream on a leader change, or if the leader is silent. A paused leader would hang the
        batch forever, and no other may be elected."""
        if leader_url is not None and self.to[0] != leader_url:
            self.end("the leader changed")
        elif now - max(self._waiting_since, self._sent_at) > self._silence_s_max:
            self.end("the leader is not responding")

    def end(self, reason: str) -> None:
        self.usable = False
        self._slot.release()
        if self._sending is not None:
            self._sending.cancel()
        self._writer.transport.abort()


def failure_of(task: asyncio.Task[Any]) -> BaseException | None:
    """Returns the error of a finished task. Reading it also keeps asyncio from logging it."""
    return None if task.cancelled() else task.exception()


async def _before(awaitable: Awaitable[T], deadline: float) -> T:
    """Raises NoResponse."""
    try:
        async with asyncio.timeout_at(deadline):
            return await awaitable
    except OSError as error:  # includes TimeoutError
        raise NoResponse(str(error) or "no connection in time", sent=False) from error


class LeaderConnections:
    """Opens and shares this node's connections to the leader. Call `close` on shutdown."""

    def __init__(
        self, tls: Callable[[], ssl.SSLContext | bool], leader_url: Callable[[], str | None]
    ) -> None:
        """`tls` returns the context for https URLs. It is called each time, since certificates get
        renewed."""
        self._tls = tls
        self._leader_url = leader_url
        self._resolver = Resolver()
        self._shared: list[LeaderConnection] = []
        self._single: list[LeaderConnection] = []
        self._streams: list[LeaderStream] = []
        self._slots = Budget(SINGLE_MAX)
        self._waiting_slots = Budget(WAITING_MAX)
        self._freed = asyncio.Event()  # a slot may be free
        self._stream_slots = Budget(STREAMS_MAX)
        self._opening: asyncio.Task[None] | None = None  # opens a shared connection
        self._timer: asyncio.TimerHandle | None = None

    async def send(
        self,
        url: str,
        request: bytes,
        deadline: float,
        *,
        caller: str,
        shared: bool,
        fresh: bool,
        waits: bool = False,
    ) -> Response:
        """Returns the response of the node at `url`. Raises NoResponse.

        `fresh` requires a new connection: an idle one may be about to close, which would leave the outcome
        unknown. The request counts toward the slots of `caller`. `waits` means that the response depends on
        other clients."""
        to = self._to(url)
        if shared:
            connection = await _before(self._share(to), deadline)
            return await connection.send(request, deadline)
        slot = Slot(self._waiting_slots if waits else self._slots, caller, repeats=not fresh)
        await _before(self._take_slot(slot), deadline)
        try:
            connection = slot.connection = await _before(self._take(to, fresh), deadline)
            try:
                return await connection.send(request, deadline)
            finally:
                if fresh:  # it is never reused
                    connection.end("the connection was for a single request")
        finally:
            slot.part.release()
            self._freed.set()

    async def _take_slot(self, slot: Slot) -> None:
        while not slot.part.resize(1):
            self._freed.clear()
            await self._freed.wait()

    async def stream(
        self,
        url: str,
        head: bytes,
        body: AsyncIterator[bytes],
        timeout_s: float,
        *,
        caller: str,
        client: Holder,
    ) -> Response | Streamed:
        """Like `send`, for a streamed body. `head` must declare it as chunked, and `timeout_s` applies to
        each line. `client` is evicted if another caller needs the slot.

        Raises NoResponse if the leader accepted none of the body, Overloaded, CommitTimeout, and errors from
        reading the body."""
        self._streams = [other for other in self._streams if other.usable]
        slot = self._stream_slots.take(caller, client)
        if slot is None:
            raise Overloaded(
                f"{STREAMS_MAX} batches are already being forwarded to the leader; try again, or send it to "
                "the leader directly"
            )
        to = self._to(url)
        try:
            reader, writer = await self._dial(to, asyncio.open_connection)
        except BaseException as error:
            slot.release()
            if not isinstance(error, OSError):
                raise
            raise NoResponse(f"{url}: {error or 'no connection in time'}", sent=False) from error
        set_tcp_timeout(writer.transport)
        stream = LeaderStream(to, reader, writer, head, body, timeout_s, slot)
        self._streams.append(stream)
        self._start_timer()
        return await stream.response()

    async def close(self) -> None:
        if self._opening is not None:
            self._opening.cancel()
        if self._timer is not None:
            self._timer.cancel()
        for connection in self._all():
            connection.end("this node is shutting down")
        await asyncio.sleep(0)  # lets the transports close their sockets

    def _to(self, url: str) -> Destination:
        return url, self._tls() if url.startswith("https") else False

    # --- choosing a connection -------------------------------------------------------------------------

    async def _share(self, to: Destination) -> LeaderConnection:
        while (connection := self._choose_shared(to)) is None:
            if self._opening is None:
                self._opening = asyncio.get_running_loop().create_task(self._open_shared(to))
                self._opening.add_done_callback(failure_of)
            await asyncio.shield(self._opening)
        return connection

    def _choose_shared(self, to: Destination) -> LeaderConnection | None:
        usable = [entry for entry in self._shared if entry.usable and entry.to == to]
        for connection in usable:
            if len(connection.pending) < SHARED_REQUESTS:
                return connection
        if usable and (len(usable) >= SHARED_MAX or self._opening is not None):
            return min(usable, key=lambda entry: len(entry.pending))
        return None

    async def _open_shared(self, to: Destination) -> None:
        try:
            self._shared.append(await self._open(to))
        finally:
            self._opening = None

    async def _take(self, to: Destination, fresh: bool) -> LeaderConnection:
        """Returns a connection that no other request is using."""
        for connection in self._single:
            if not fresh and connection.usable and connection.to == to and not connection.pending:
                return connection
        connection = await self._open(to)
        connection.follows_leader = not fresh  # a leader that steps down still responds to this request
        self._single.append(connection)
        return connection

    async def _open(self, to: Destination) -> LeaderConnection:
        loop = asyncio.get_running_loop()
        dial = partial(loop.create_connection, lambda: LeaderConnection(to, loop))
        _, connection = await self._dial(to, dial)
        assert isinstance(connection, LeaderConnection)
        self._start_timer()
        return connection

    async def _dial(self, to: Destination, dial: Callable[..., Awaitable[T]]) -> T:
        """Connects to the first of the host's addresses that accepts. Raises OSError."""
        parts = urlsplit(to[0])
        assert parts.hostname is not None
        secured = {"ssl": to[1], "server_hostname": parts.hostname} if to[1] else {}
        problem = OSError(f"{parts.hostname} has no address")
        for address in await self._resolver.resolve(parts.hostname):
            try:
                async with asyncio.timeout(CONNECT_S):
                    return await dial(address["host"], parts.port or (443 if to[1] else 80), **secured)
            except OSError as error:
                problem = error
        raise problem

    # --- deadlines -----------------------------------------------------------------------------------

    def _all(self) -> list[LeaderConnection | LeaderStream]:
        return [*self._shared, *self._single, *self._streams]

    def _start_timer(self) -> None:
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(TIMEOUT_CHECK_S, self._check_timeouts)

    def _check_timeouts(self) -> None:
        self._timer = None
        now, leader_url = asyncio.get_running_loop().time(), self._leader_url()
        for connection in self._all():
            connection.check_timeouts(now, leader_url)
        self._shared = [entry for entry in self._shared if entry.usable or entry.pending]
        self._single = [entry for entry in self._single if entry.usable or entry.pending]
        self._streams = [entry for entry in self._streams if entry.usable]
        if self._all():
            self._start_timer()
