"""Connections to the leader, for what is passed on to it. They stay open and carry many requests at once.

A request is sent behind those that are still unanswered, and the next answer on a connection belongs to the
oldest request on it (RFC 9112 §9.3.2). With aiohttp's client, which waits for each answer, a follower passed
on a tenth of the writes that the leader could take.

- Plain writes of one key share connections, since the leader answers those together.
- Anything else has a connection to itself until it is answered: the leader would let those behind it wait.
- A batch has a connection for itself alone: its answer comes while its body goes.

Clients share the places for the latter two (`raftkv/budget.py`). A request that has to give way is repeated.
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
from raftkv.clock import now_s
from raftkv.errors import CommitTimeout, Overloaded, RaftkvError
from raftkv.net.resolver import Resolver
from raftkv.wire.pause_detector import AWAY_S
from raftkv.wire.responses import JSON, Answer

T = TypeVar("T")

# Connections to the leader, by purpose. Together they stay well below `FILES_RESERVED` in app.py.
SHARED_MAX = 8  # for plain writes
SINGLE_MAX = 96  # for other requests; more of them wait for a place
WAITING_MAX = 96  # for those that wait for a lock, so that no other request has to wait for the lock too
STREAMS_MAX = 64  # for batches; more of them are refused, since a batch may take hours
SHARED_REQUESTS = 64  # unanswered on one connection before another is opened; the leader takes as many
LOOK_S = 0.05  # between checks of deadlines; a timer for each request would double its cost
CONNECT_S = 1.0  # to a leader that may be gone; after that this node asks again who leads
SILENCE_S = 1.0  # for a leader that is silent during a batch, beyond the time in which it answers a line
VANISHED_MS = 3000  # the connection is lost if the leader's machine acknowledges no bytes for so long
HEAD_BYTES_MAX = 64 << 10
HEAD_END = b"\r\n\r\n"

# The headers that are read from the leader's answer: its own, which the client gets as well, and those about
# the connection. This node makes all others.
_OWN = (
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
_CONNECTIONS = frozenset({"Connection", "Content-Length"})
_FIELDS = {name.lower().encode(): name for name in (*_OWN, *_CONNECTIONS)}
_FIELD = re.compile(rb"\r\n(%b):[ \t]*([^\r\n]*)" % b"|".join(_FIELDS), re.IGNORECASE)
_STATUS = re.compile(rb"HTTP/1\.1 ([1-5][0-9]{2}) ")
CONTINUE = 100

BROKEN = (OSError, EOFError, ValueError, asyncio.LimitOverrunError)  # what reading a stream raises

Destination = tuple[str, ssl.SSLContext | bool]  # an origin, and how to check its certificate


class NotAnswered(Exception):
    """No answer came. `sent`: the request left, wholly or in part, so it may have been carried out."""

    def __init__(self, detail: str, *, sent: bool) -> None:
        super().__init__(detail)
        self.sent = sent


def parse_head(head: bytes) -> tuple[int, dict[str, str]]:
    """The status, and the headers of `_FIELDS`. Raises ValueError."""
    status = _STATUS.match(head)
    if status is None:
        raise ValueError(f"{head[:80]!r} begins no answer")
    found = _FIELD.findall(head)
    return int(status[1]), {_FIELDS[name.lower()]: value.decode("latin-1") for name, value in found}


def relayed(status: int, fields: dict[str, str], body: bytes = b"") -> Answer:
    """The answer for the client, with the headers that are passed on."""
    kind = fields.pop("Content-Type", JSON)
    return Answer(status, body, kind, tuple(each for each in fields.items() if each[0] not in _CONNECTIONS))


def notice_vanishing(transport: asyncio.BaseTransport) -> None:
    """Notices when the leader's machine has vanished. Without this, requests would wait for minutes."""
    connection: socket.socket | None = transport.get_extra_info("socket")
    if connection is not None and hasattr(socket, "TCP_USER_TIMEOUT"):
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, VANISHED_MS)


class LeaderConnection(asyncio.Protocol):
    def __init__(self, to: Destination, loop: asyncio.AbstractEventLoop) -> None:
        self.to = to
        self.usable = True
        self.unanswered: deque[tuple[asyncio.Future[Answer], float]] = deque()  # in order, with deadlines
        self.leaves = True  # end this when another node leads, to repeat its requests there
        self._loop = loop
        self._transport: asyncio.Transport
        self._unsent: list[bytes] = []
        self._unsent_since = 0.0
        self._received = bytearray()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        notice_vanishing(transport)

    def ask(self, request: bytes, deadline: float) -> asyncio.Future[Answer]:
        """The future answer. It fails with NotAnswered."""
        future: asyncio.Future[Answer] = self._loop.create_future()
        self.unanswered.append((future, deadline))
        if not self._unsent:
            self._unsent_since = now_s()
            self._loop.call_soon(self._send)
        self._unsent.append(request)
        return future

    def _send(self) -> None:
        """Sends all requests of one turn of the loop in one write. If this process was away since then, it
        sends nothing: see `pause_detector.py`."""
        if now_s() - self._unsent_since > AWAY_S:
            self.end("this process was away")
        elif self._unsent:
            self._transport.write(b"".join(self._unsent))
            self._unsent.clear()

    def look(self, now: float, leader_url: str | None) -> None:
        """Ends requests that wait in vain: a paused leader answers nothing, and is replaced meanwhile."""
        if self.leaves and leader_url is not None and self.to[0] != leader_url:
            self.end("another node leads now")
        for future, deadline in self.unanswered:
            if deadline <= now and not future.done():
                future.set_exception(NotAnswered("no answer in time", sent=True))
        if self.unanswered and all(future.done() for future, _ in self.unanswered):
            self.end("nobody waits for its answers")

    def data_received(self, data: bytes) -> None:
        self._received += data
        try:
            while self._received and (answer := self._take_answer()) is not None:
                future, _ = self.unanswered.popleft()
                if not future.done():  # the client may be gone
                    future.set_result(answer)
        except ValueError as error:
            self.end(f"the leader's answer can't be read: {error}")

    def _take_answer(self) -> Answer | None:
        """The next answer, if all of it is there. Raises ValueError."""
        received = self._received
        end = received.find(HEAD_END)
        if end < 0 and len(received) <= HEAD_BYTES_MAX:
            return None
        status, fields = parse_head(bytes(received[: max(end, 0)]))
        if "Content-Length" not in fields or not self.unanswered:
            raise ValueError("nobody asked for it, or it has no Content-Length")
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

    def end(self, why: str) -> None:
        self.usable = False
        self._unsent.clear()
        self._transport.abort()
        while self.unanswered:
            future, _ = self.unanswered.popleft()
            if not future.done():
                future.set_exception(NotAnswered(why, sent=True))


class Place:
    """The place of a request that needs a connection to itself. `repeats`: if it has to give way, it is
    repeated."""

    is_idle = False

    def __init__(self, places: Budget, caller: str, *, repeats: bool) -> None:
        self.part = Part(places, caller, self)
        self.connection: LeaderConnection | None = None
        self._repeats = repeats

    def give_way(self) -> bool:
        if self.connection is None or not self._repeats:
            return False
        self.connection.end("another client needed its place")
        return True


class LeaderStream:
    """One request whose body is sent while its answer arrives. If one side is slow, the other one waits.

    The body waits for the leader's 100 Continue. A leader that shuts down may close the connection before
    that, and then it is certain that nothing was done.
    """

    def __init__(
        self,
        to: Destination,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        head: bytes,
        pieces: AsyncIterator[bytes],
        timeout_s: float,
        place: Part,
    ) -> None:
        """`timeout_s`: for one line."""
        self.to = to
        self._place = place
        self.usable = True
        self._silence_s_max = timeout_s + SILENCE_S
        self._sent_at = asyncio.get_running_loop().time()  # when the leader had all that it waits for
        self._asked_at = math.inf  # since when this node waits for more of the answer
        self._reader = reader
        self._writer = writer
        self._pieces = pieces
        self._passed_on = False  # some of the body was sent
        self._sending: asyncio.Task[None] | None = None
        writer.write(head)

    async def _send(self) -> None:
        writer = self._writer
        try:
            async for piece in self._pieces:
                if piece:
                    self._passed_on = True
                    try:
                        writer.write(b"%x\r\n%b\r\n" % (len(piece), piece))
                        await writer.drain()
                    except (OSError, RuntimeError):  # uvloop raises RuntimeError on a lost connection
                        return  # the leader's side broke, not the client's: `answer` says so
            writer.write(b"0\r\n\r\n")
            self._sent_at = asyncio.get_running_loop().time()
        except BaseException:
            writer.transport.abort()  # half a body must not pass for a whole one
            raise

    async def answer(self) -> Answer | Streamed:
        """Raises NotAnswered if the leader never asked for the body, CommitTimeout, and what reading the body
        raises."""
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
        except BROKEN as error:
            raise self._broken(error) from error
        except asyncio.CancelledError:
            self.end("nobody waits for its answer")
            raise
        self.end("it was answered")
        return relayed(status, fields, body)

    async def _head(self) -> tuple[int, dict[str, str]]:
        return parse_head(await self._next(self._reader.readuntil(HEAD_END)))

    async def _chunks(self) -> AsyncIterator[bytes]:
        """The answer's chunks, after an empty one."""
        reader = self._reader
        try:
            yield b""
            while size := int(await self._next(reader.readuntil(b"\r\n")), 16):
                yield (await self._next(reader.readexactly(size + 2)))[:-2]
        except BROKEN as error:
            raise self._broken(error) from error
        finally:
            self.end("it was answered")

    async def _next(self, wanted: Awaitable[bytes]) -> bytes:
        self._asked_at = asyncio.get_running_loop().time()
        try:
            return await wanted
        finally:
            self._asked_at = math.inf

    def _broken(self, error: Exception) -> BaseException:
        """The error to raise. If the client's side failed first, it is that failure. But a refusal of the
        body says that nothing was done, which is true only if none of the body was passed on."""
        self.end("it is broken")
        if self._sending is None:
            return NotAnswered(f"the leader took none of it: {error}", sent=False)
        failure = failure_of(self._sending) if self._sending.done() else None
        if failure is not None and not (self._passed_on and isinstance(failure, RaftkvError)):
            return failure
        return CommitTimeout(
            f"the stream to or from the leader was cut ({failure or error}); "
            "lines without an answer may have been done"
        )

    def look(self, now: float, leader_url: str | None) -> None:
        """Ends the stream if another node leads or this leader is silent. A paused leader would let a batch
        wait for ever, and perhaps no other is elected."""
        if leader_url is not None and self.to[0] != leader_url:
            self.end("another node leads now")
        elif now - max(self._asked_at, self._sent_at) > self._silence_s_max:
            self.end("the leader is silent")

    def end(self, why: str) -> None:
        self.usable = False
        self._place.release()
        if self._sending is not None:
            self._sending.cancel()
        self._writer.transport.abort()


def failure_of(task: asyncio.Task[Any]) -> BaseException | None:
    """The error of a task that has ended. Reading it also keeps asyncio from logging it."""
    return None if task.cancelled() else task.exception()


async def _in_time(wanted: Awaitable[T], deadline: float) -> T:
    """Raises NotAnswered."""
    try:
        async with asyncio.timeout_at(deadline):
            return await wanted
    except OSError as error:  # includes TimeoutError
        raise NotAnswered(str(error) or "no connection in time", sent=False) from error


class LeaderConnections:
    """Opens and shares this node's connections to the leader. Call `close` at the end."""

    def __init__(
        self, tls: Callable[[], ssl.SSLContext | bool], leader_url: Callable[[], str | None]
    ) -> None:
        """`tls` returns how to check https URLs. It is called each time, since certificates are renewed."""
        self._tls = tls
        self._leader_url = leader_url
        self._resolver = Resolver()
        self._shared: list[LeaderConnection] = []
        self._single: list[LeaderConnection] = []
        self._streams: list[LeaderStream] = []
        self._places = Budget(SINGLE_MAX)
        self._waiting_places = Budget(WAITING_MAX)
        self._freed = asyncio.Event()  # there may be a place again
        self._stream_places = Budget(STREAMS_MAX)
        self._opening: asyncio.Task[None] | None = None  # of a shared connection
        self._timer: asyncio.TimerHandle | None = None

    async def ask(
        self,
        url: str,
        request: bytes,
        deadline: float,
        *,
        caller: str,
        shared: bool,
        fresh: bool,
        waits: bool = False,
    ) -> Answer:
        """The answer of the node at `url`. Raises NotAnswered.

        `fresh`: on a new connection. An idle one may be closing just now, and then it would be unknown
        whether the request was carried out. `caller`: whose share of the places it takes up. `waits`: its
        answer comes when other clients let it.
        """
        to = self._to(url)
        if shared:
            connection = await _in_time(self._share(to), deadline)
            return await connection.ask(request, deadline)
        place = Place(self._waiting_places if waits else self._places, caller, repeats=not fresh)
        await _in_time(self._take_place(place), deadline)
        try:
            connection = place.connection = await _in_time(self._take(to, fresh), deadline)
            try:
                return await connection.ask(request, deadline)
            finally:
                if fresh:  # it is not used again, so it must not stay open
                    connection.end("it was for one request")
        finally:
            place.part.release()
            self._freed.set()

    async def _take_place(self, place: Place) -> None:
        while not place.part.resize(1):
            self._freed.clear()
            await self._freed.wait()

    async def stream(
        self,
        url: str,
        head: bytes,
        pieces: AsyncIterator[bytes],
        timeout_s: float,
        *,
        caller: str,
        client: Holder,
    ) -> Answer | Streamed:
        """As `ask`, for a body that comes in pieces. `head` says that it is chunked; `timeout_s` is for one
        line of it. `client`: what has to give way if another caller needs the place.

        Raises NotAnswered if the leader took none of the body, Overloaded, CommitTimeout, and errors of
        reading the body.
        """
        self._streams = [each for each in self._streams if each.usable]
        place = self._stream_places.take(caller, client)
        if place is None:
            raise Overloaded(
                f"{STREAMS_MAX} batches are on their way to the leader already; try again, or ask it directly"
            )
        to = self._to(url)
        try:
            reader, writer = await self._dial(to, asyncio.open_connection)
        except BaseException as error:
            place.release()
            if not isinstance(error, OSError):
                raise
            raise NotAnswered(f"{url}: {error or 'no connection in time'}", sent=False) from error
        notice_vanishing(writer.transport)
        stream = LeaderStream(to, reader, writer, head, pieces, timeout_s, place)
        self._streams.append(stream)
        self._watch()
        return await stream.answer()

    async def close(self) -> None:
        if self._opening is not None:
            self._opening.cancel()
        if self._timer is not None:
            self._timer.cancel()
        for each in self._all():
            each.end("this node is shutting down")
        await asyncio.sleep(0)  # lets the transports close their sockets

    def _to(self, url: str) -> Destination:
        return url, self._tls() if url.startswith("https") else False

    # --- which connection ----------------------------------------------------------------------------

    async def _share(self, to: Destination) -> LeaderConnection:
        while (connection := self._room(to)) is None:
            if self._opening is None:
                self._opening = asyncio.get_running_loop().create_task(self._open_shared(to))
                self._opening.add_done_callback(failure_of)
            await asyncio.shield(self._opening)
        return connection

    def _room(self, to: Destination) -> LeaderConnection | None:
        usable = [each for each in self._shared if each.usable and each.to == to]
        for connection in usable:
            if len(connection.unanswered) < SHARED_REQUESTS:
                return connection
        if usable and (len(usable) >= SHARED_MAX or self._opening is not None):
            return min(usable, key=lambda each: len(each.unanswered))
        return None

    async def _open_shared(self, to: Destination) -> None:
        try:
            self._shared.append(await self._open(to))
        finally:
            self._opening = None

    async def _take(self, to: Destination, fresh: bool) -> LeaderConnection:
        """A connection that no other request uses."""
        for connection in self._single:
            if not fresh and connection.usable and connection.to == to and not connection.unanswered:
                return connection
        connection = await self._open(to)
        connection.leaves = not fresh  # a node that gave up its leadership still answers that itself
        self._single.append(connection)
        return connection

    async def _open(self, to: Destination) -> LeaderConnection:
        loop = asyncio.get_running_loop()
        dial = partial(loop.create_connection, lambda: LeaderConnection(to, loop))
        _, connection = await self._dial(to, dial)
        assert isinstance(connection, LeaderConnection)
        self._watch()
        return connection

    async def _dial(self, to: Destination, dial: Callable[..., Awaitable[T]]) -> T:
        """Connects to the first of the host's addresses that answers. Raises OSError."""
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

    def _watch(self) -> None:
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(LOOK_S, self._look)

    def _look(self) -> None:
        self._timer = None
        now, leader_url = asyncio.get_running_loop().time(), self._leader_url()
        for each in self._all():
            each.look(now, leader_url)
        self._shared = [each for each in self._shared if each.usable or each.unanswered]
        self._single = [each for each in self._single if each.usable or each.unanswered]
        self._streams = [each for each in self._streams if each.usable]
        if self._all():
            self._watch()
