"""Makes single attempts at a request, on pooled connections to the nodes.

If there is no response, the error says whether the node may have received the request. That decides whether a
write can be sent again. Nothing here retries, and `sessions.py` keeps aiohttp from doing so.

Each attempt needs a connection to itself. What limits their number depends on how long they keep it (`Span`).
"""

from __future__ import annotations

import asyncio
import errno
import io
import math
import os
import re
import ssl
import threading
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, nullcontext, suppress
from enum import Enum, auto
from functools import cache
from http import HTTPStatus
from pathlib import Path
from typing import Final

import aiohttp
from yarl import URL

from raftkv.client.credentials import CredentialSource
from raftkv.client.responses import Response, Unavailable, transient
from raftkv.client.retry import CLIENT_LIMIT, CUT_OFF
from raftkv.client.transport.sessions import (
    Link,
    Pool,
    close_session,
    current_link,
    open_files_max,
    open_session,
)
from raftkv.net.resolver import Resolver
from raftkv.net.tls.contexts import system_context
from raftkv.system.threads import FORKED

CONNECT_SECONDS: Final = 1.0  # including TLS; it doubles for a node each time that it runs out
CONNECT_SECONDS_MAX: Final = 4.0
STREAM_OPEN_SECONDS: Final = 10.0  # until a stream's response headers, which come with its first line
BRIEF_REQUESTS_MAX: Final = 512  # in flight at once, so that a burst doesn't open a connection for each
# If thousands of watches started at once, each would time out behind the others, and all would start again.
STARTING_WATCHES_MAX: Final = 128
OVERDUE_MAX: Final = BRIEF_REQUESTS_MAX // 4  # A paused node must leave enough connections for the others.
LINE_BYTES_MAX: Final = 64 << 20  # for a batch's response line or an exported item
PLAIN_BODY_BYTES_MAX: Final = 1 << 20  # aiohttp warns of larger bodies that are bytes
CLOSED: Final = "this client is closed; create a new one"
TRANSPORT_ERRORS: Final = (aiohttp.ClientError, TimeoutError, OSError)

# Requests repeat this header of the responses. A cluster that finds its own ID in it rejects the request.
PREDECESSORS: Final = "Raftkv-Predecessors"
PREDECESSORS_MAX: Final = 8  # more restores than a client lives through, and still a short header
_CLUSTER_ID = re.compile(r"[0-9a-f]{32}")


class Span(Enum):
    """How long a request keeps its connection. Only brief ones queue, so none waits for a long one to end."""

    BRIEF = auto()  # A healthy node responds at once. Beyond BRIEF_REQUESTS_MAX, such requests take turns.
    TRANSFER = auto()  # It lasts until its data has passed, as an upload or an export does.
    WAIT = auto()  # It lasts until something happens, as a watch does. It leaves a few file descriptors free.


class NoResponse(Exception):
    """No complete response arrived. If `connected` is false, no node received any of the request. With
    `at_limit`, the cause is a limit of this process, and not the node."""

    def __init__(self, detail: str, *, connected: bool, at_limit: bool = False) -> None:
        super().__init__(detail)
        self.connected = connected
        self.at_limit = at_limit


class Connections:
    """The client's connection pools. The owner must call `close`."""

    def __init__(
        self,
        headers: Mapping[str, str],
        tls: ssl.SSLContext | None,
        token: str | Path | None = None,
    ) -> None:
        self._headers = headers
        self.credentials = CredentialSource(token, tls)
        self.has_credentials = token is not None or tls is not None or "Authorization" in headers
        self._resolver = Resolver()
        self.overdue = 0  # the number of attempts that `Race` keeps open
        self._connect_s: dict[str, float] = {}  # for the nodes whose latest connection has timed out
        self._sessions: dict[Pool, aiohttp.ClientSession] = {}
        self._turns = asyncio.Semaphore(BRIEF_REQUESTS_MAX)  # These three belong to the sessions' loop.
        self._turns_lock = asyncio.Lock()
        self._watch_turns = asyncio.Semaphore(STARTING_WATCHES_MAX)
        self._pid: int | None = None  # of the process that has opened the sessions, if any
        self._loop: asyncio.AbstractEventLoop | None = None  # to which the sessions belong
        self._loop_lock = threading.Lock()  # two threads may find the loop closed at once
        self._closed = False
        self.predecessors = ""  # the clusters that a node has named as replaced by its own

    async def request(
        self,
        method: str,
        url: URL,
        body: bytes | AsyncIterator[memoryview],
        headers: Mapping[str, str],
        *,
        fresh: bool,
        span: Span = Span.BRIEF,
        timeout_s: float | None = None,
        link: Link | None = None,
    ) -> Response:
        """Returns the complete response, whatever its status, or the open stream of a large value. Raises
        NoResponse.

        With `fresh`, the request gets a new connection. The node may have just closed a keep-alive
        connection, which would needlessly leave a write without an idempotency key with an unknown outcome.
        Without `timeout_s`, only connecting has a time limit. A caller passes its own `link` to follow the
        attempt's progress.
        """
        data: object = body or None
        if isinstance(body, bytes) and len(body) > PLAIN_BODY_BYTES_MAX:
            data = io.BytesIO(body)
        link, turns = link or Link(), 0
        try:
            async with nullcontext() if timeout_s is None else asyncio.timeout(timeout_s):
                if span is Span.BRIEF:
                    turns = await self._take_turns(1, link)
                response = await self._start(method, url, data, headers, link, Pool(fresh, span is Span.WAIT))
                link.body = response.content
                # These headers mark a large value, whose body the caller reads at its own pace.
                if "Repr-Digest" in response.headers and "Accept-Ranges" in response.headers:
                    return Response(response.status, _headers_of(response), body=b"", stream=response)
                return await self._read_response(response, link)
        except TRANSPORT_ERRORS as error:
            raise _no_response(method, url, link, error) from error
        finally:
            self._release_turns(turns)

    async def multiplex(
        self,
        url: URL,
        body: bytes,
        headers: Mapping[str, str],
        *,
        calls: int,
        link: Link,
        on_lines: Callable[[Mapping[str, str], bytes], bool],
    ) -> Response:
        """Posts a body that stands for `calls` brief requests. If the status is 200, `on_lines` gets the
        headers and each run of complete lines, and returns whether it expects more. Raises NoResponse."""
        turns = await self._take_turns(calls, link)
        try:
            async with await self._start("POST", url, body, headers, link, Pool(False, False)) as response:
                link.body, rest, common = response.content, b"", _headers_of(response)
                if response.status != HTTPStatus.OK:
                    return Response(response.status, common, await response.read())
                while len(rest) <= LINE_BYTES_MAX and (chunk := await response.content.readany()):
                    lines, _, rest = (rest + chunk).rpartition(b"\n")
                    if not on_lines(common, lines):
                        break
                if not response.content.at_eof():  # Only a complete response frees its connection for reuse.
                    async with asyncio.timeout(CONNECT_SECONDS):
                        await response.content.readany()
                return Response(response.status, common, b"")
        except TRANSPORT_ERRORS as error:
            raise _no_response("POST", url, link, error) from error
        finally:
            self._release_turns(turns)

    async def open(
        self,
        method: str,
        url: URL,
        body: AsyncIterator[bytes] | None,
        headers: Mapping[str, str],
        *,
        waits: bool = False,
        timeout_s: float = STREAM_OPEN_SECONDS,
    ) -> aiohttp.ClientResponse | Response:
        """Starts a streaming request. On success returns the open response, which the caller must close.
        Otherwise returns the complete error response. Raises NoResponse if the connection fails or the
        response does not begin within `timeout_s`, which is capped at STREAM_OPEN_SECONDS. With `waits`, the
        stream is a long wait, and otherwise a transfer."""
        link = Link()
        try:
            async with asyncio.timeout(min(timeout_s, STREAM_OPEN_SECONDS)):
                response = await self._start(method, url, body, headers, link, Pool(fresh=True, waits=waits))
                return response if response.status < 300 else await self._read_response(response, link)
        except TRANSPORT_ERRORS as error:
            raise _no_response(method, url, link, error) from error

    @asynccontextmanager
    async def watch_turn(self, deadline: float) -> AsyncIterator[None]:
        """Waits until few enough watches are starting. The block covers all attempts at starting one, so
        during an outage only those few look for a node. Raises Unavailable at the deadline."""
        self.adopt_loop()
        turns = self._watch_turns
        try:
            async with asyncio.timeout_at(None if deadline == math.inf else deadline):
                await turns.acquire()
        except TimeoutError:
            detail = (
                f"this client starts {STARTING_WATCHES_MAX} watches at a time, and no node has accepted the "
                "earlier ones yet"
            )
            raise Unavailable(transient(CLIENT_LIMIT, detail)) from None
        try:
            yield
        finally:
            turns.release()

    async def _take_turns(self, count: int, link: Link) -> int:
        """Waits while too many brief requests are in flight. Returns the number for `_release_turns`."""
        self.adopt_loop()
        link.is_queued, taken = True, 0
        try:
            # If several requests held only some of their turns, they could wait for each other for ever.
            async with self._turns_lock if count > 1 else nullcontext():
                for _ in range(min(count, BRIEF_REQUESTS_MAX)):
                    taken += await self._turns.acquire()
        except BaseException:
            self._release_turns(taken)
            raise
        link.is_queued = False
        return taken

    def _release_turns(self, count: int) -> None:
        for _ in range(count):
            self._turns.release()

    async def _start(
        self, method: str, url: URL, data: object, headers: Mapping[str, str], link: Link, pool: Pool
    ) -> aiohttp.ClientResponse:
        """Sends the request, and returns once the response's headers have arrived."""
        connect_s = self._connect_s.get(url.raw_authority, CONNECT_SECONDS)
        if self.predecessors:
            headers = {PREDECESSORS: self.predecessors, **headers}
        link.credentials = credentials = self.credentials.current()
        current_link.set(link)
        try:
            response = await self.session(fresh=pool.fresh, waits=pool.waits).request(
                method,
                url,
                data=data,
                headers=credentials.authorize(headers),
                allow_redirects=False,
                ssl=(credentials.tls or system_context()) if url.scheme == "https" else True,
                timeout=_timeout(connect_s),
            )
        except aiohttp.ServerTimeoutError:
            self._connect_s[url.raw_authority] = min(2 * connect_s, CONNECT_SECONDS_MAX)
            raise
        except aiohttp.ClientConnectionError:
            self.credentials.reload()  # A node rejects a client certificate by closing the connection.
            raise
        finally:
            current_link.set(None)
        self._connect_s.pop(url.raw_authority, None)
        if (named := response.headers.get(PREDECESSORS)) and named != self.predecessors:
            # A late response from an earlier cluster names fewer of them, so none is forgotten.
            ids = dict.fromkeys(_CLUSTER_ID.findall(f"{named} {self.predecessors}"))
            self.predecessors = " ".join(list(ids)[:PREDECESSORS_MAX])
        return response

    async def _read_response(self, response: aiohttp.ClientResponse, link: Link) -> Response:
        async with response:
            body = await response.read()
        is_outdated = self.credentials.are_outdated(link.credentials, response.status)
        return Response(response.status, _headers_of(response), body, None, is_outdated)

    def reserve_overdue(self) -> bool:
        """Counts one more attempt that stays open after its timeout. Returns False if there are too many."""
        if self.overdue >= OVERDUE_MAX:
            return False
        self.overdue += 1
        return True

    def release_overdue(self, count: int) -> None:
        self.overdue -= count

    async def look_up(self, origin: str, timeout_s: float) -> None:
        """Waits for the node's address, which a request does only briefly before it tries another node."""
        self.adopt_loop()
        with suppress(ValueError):  # A request to a malformed URL reports that.
            await self._resolver.learn(URL(origin).raw_host or "", timeout_s)

    def session(self, *, fresh: bool = False, waits: bool = False) -> aiohttp.ClientSession:
        """Returns the session of that `Pool`."""
        self.adopt_loop()
        pool = Pool(fresh, waits)
        if pool not in self._sessions:
            tls = self.credentials.current().tls
            self._sessions[pool] = open_session(self._headers, tls, self._resolver, pool)
        return self._sessions[pool]

    def adopt_loop(self) -> asyncio.AbstractEventLoop:
        """Returns the running loop, and moves to it if the previous one is closed, as after `asyncio.run`.
        Raises RuntimeError if the client can't be used here."""
        if self._closed:
            raise RuntimeError(CLOSED)
        if self._sessions and self._pid != os.getpid():
            raise RuntimeError(f"this client {FORKED}")
        if (loop := asyncio.get_running_loop()) is not self._loop:
            with self._loop_lock:
                if self._loop is not None and not self._loop.is_closed():
                    raise RuntimeError(
                        "this Client belongs to another event loop, and has sent nothing; create a Client "
                        "for each loop, or share a SyncClient"
                    )
                # Without their loop, only the garbage collector can close the previous sockets.
                self._loop = loop
                self._pid = os.getpid()
                self._sessions = {}
                self._turns = asyncio.Semaphore(BRIEF_REQUESTS_MAX)
                self._turns_lock = asyncio.Lock()
                self._watch_turns = asyncio.Semaphore(STARTING_WATCHES_MAX)
                self._resolver = Resolver()
        return loop

    async def close(self) -> None:
        """Returns once every connection is closed, so that the event loop can be closed too."""
        self._closed = True  # a request in flight must not open another session
        if self._pid != os.getpid():  # the connections, if there are any, are the parent's
            return
        sessions = [] if self._loop is None or self._loop.is_closed() else list(self._sessions.values())
        self._sessions.clear()
        for session in sessions:
            await close_session(session)


class OpenAttempt:
    """An attempt that another task is making. That task sets `link` and `withdraw`, and calls `end`. The
    caller awaits `waiter`, and then calls `take` or `abandon`."""

    __slots__ = ("link", "outcome", "sent_at", "waiter", "withdraw")

    link: Link

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.sent_at = loop.time()
        self.waiter: asyncio.Future[None] = loop.create_future()
        self.outcome: Response | Exception | None = None
        self.withdraw: Callable[[OpenAttempt], object] | None = None  # None once it has ended or is abandoned

    def wake(self) -> None:
        if not self.waiter.done():
            self.waiter.set_result(None)

    def end(self, outcome: Response | Exception) -> None:
        self.outcome = outcome
        if self.withdraw is None:  # It has ended just as it was abandoned.
            self.abandon()
        else:
            self.withdraw = None
            self.wake()

    def take(self) -> Response:
        """Returns the response of an attempt that has ended, or raises its error."""
        assert self.outcome is not None
        try:
            if isinstance(self.outcome, Exception):
                raise self.outcome
            return self.outcome
        finally:
            self.outcome = None

    def abandon(self) -> None:
        """Ensures that an attempt without a connection never gets one, and closes a stream that nobody has
        taken. Idempotent."""
        withdraw, outcome, self.withdraw, self.outcome = self.withdraw, self.outcome, None, None
        if withdraw is not None:
            withdraw(self)
        if isinstance(outcome, Response) and outcome.stream is not None:
            outcome.stream.close()


class Race:
    """The open attempts at one request, which must be harmless to run twice at once. Always call `close`.

    Asking another node doesn't cancel the question to the first, so a late response counts. A node that is
    silent may be paused, or merely slow. If each attempt replaced the one before it, a request that needs a
    little longer than an attempt would fail, however much of its timeout was left.
    """

    def __init__(self, connections: Connections, deadline: float, first: OpenAttempt | None = None) -> None:
        """If the `first` attempt has begun already, the first call of `request` continues it."""
        self._first = first
        self._connections = connections
        self._deadline = deadline
        self._open: list[OpenAttempt] = []
        self._overdue = 0  # this race's share of `connections.overdue`, which `close` gives back

    async def request(
        self,
        method: str,
        url: URL,
        body: bytes,
        headers: Mapping[str, str],
        *,
        span: Span = Span.BRIEF,
        timeout_s: float,
    ) -> Response:
        """Returns the response to this attempt, or to an earlier one. Raises NoResponse if this one fails, or
        if no byte of any response has arrived for `timeout_s`."""

        async def send() -> None:
            try:
                newest.end(
                    await self._connections.request(
                        method, url, body, headers, fresh=False, span=span, link=newest.link
                    )
                )
            except Exception as error:  # noqa: BLE001 (the caller raises it)
                newest.end(error)

        newest = self._first or OpenAttempt(asyncio.get_running_loop())
        if self._first is None:
            task = asyncio.Task(send())  # An eager task factory would run it before the next line.
            newest.link, newest.withdraw = Link(), lambda _: task.cancel()
        self._first = None
        self._open.append(newest)
        response = await self._first_response(newest, timeout_s)
        if response is not None:
            return response
        # An attempt without a connection is reported as not sent, so it must never get one.
        if newest.link.established and self._connections.reserve_overdue():
            self._overdue += 1
        else:
            self._open.pop().abandon()
        raise _no_response(method, url, newest.link, TimeoutError())

    def close(self) -> None:
        self._connections.release_overdue(self._overdue)
        while self._open:
            self._open.pop().abandon()

    async def _first_response(self, newest: OpenAttempt, timeout_s: float) -> Response | None:
        """Returns None after `timeout_s` of silence, or at the deadline. A response that is still arriving
        extends the wait, because another copy would only compete with it for the link."""
        loop = asyncio.get_running_loop()
        received_bytes = self._received_bytes() - newest.link.received_bytes
        until = newest.sent_at + timeout_s
        while True:
            for ended in [each for each in self._open if each.outcome is not None]:
                self._open.remove(ended)
                # The caller has already counted each earlier attempt as lost, so its failure is no news.
                if ended is newest or not _has_failed(ended):
                    return ended.take()
            waiter = loop.create_future()
            for attempt in self._open:
                attempt.waiter = waiter
            await asyncio.wait([waiter], timeout=until - loop.time())
            if waiter.done():
                continue
            if self._received_bytes() <= received_bytes or until >= self._deadline:
                return None
            received_bytes = self._received_bytes()
            until = min(loop.time() + timeout_s, self._deadline)

    def _received_bytes(self) -> int:
        return sum(attempt.link.received_bytes for attempt in self._open)


async def read_lines(
    response: aiohttp.ClientResponse,
    silence_s: float,
    *,
    bytes_max: float = LINE_BYTES_MAX,
    is_idle: Callable[[], bool] = lambda: False,
) -> AsyncIterator[bytes]:
    """Yields the lines of a streamed response without their newlines. Raises one of TRANSPORT_ERRORS.

    Silence is an error unless `is_idle`, because a host that loses power closes no connections.
    """
    async for lines in read_groups_of_lines(response, silence_s, bytes_max=bytes_max, is_idle=is_idle):
        for line in lines:
            yield line


async def read_groups_of_lines(
    response: aiohttp.ClientResponse,
    silence_s: float,
    *,
    bytes_max: float,
    is_idle: Callable[[], bool] = lambda: False,
) -> AsyncIterator[list[bytes]]:
    """Like `read_lines`, but yields the lines that have arrived together as one list."""
    rest = b""
    while True:
        try:
            async with asyncio.timeout(silence_s):
                chunk = await response.content.readany()
        except TimeoutError:
            if is_idle():
                continue
            raise
        if not chunk:
            if rest:
                raise aiohttp.ClientPayloadError("the last line is truncated")
            return
        *lines, rest = (rest + chunk).split(b"\n")
        yield lines
        if len(rest) > bytes_max:
            raise aiohttp.ClientPayloadError(f"the response has a line of more than {bytes_max} bytes")


def _headers_of(response: aiohttp.ClientResponse) -> dict[str, str]:
    return {name.lower(): value for name, value in response.headers.items()}


@cache
def _timeout(connect_s: float) -> aiohttp.ClientTimeout:
    return aiohttp.ClientTimeout(total=None, sock_connect=connect_s)


def _no_response(method: str, url: URL, link: Link, error: Exception) -> NoResponse:
    limit = _limit_reached(link, error)
    detail = f"{method} {url.origin()}: {limit or _reason(error)}"
    return NoResponse(detail, connected=link.established, at_limit=limit is not None)


def _limit_reached(link: Link, error: Exception) -> str | None:
    """Names the limit that has kept an attempt from getting a connection, if there is one."""
    if link.is_queued:
        return (
            f"this client has {BRIEF_REQUESTS_MAX} other requests in flight, which is its concurrency limit"
        )
    if isinstance(error, OSError) and error.errno == errno.EMFILE:
        return (
            f"this process may open only {open_files_max()} files, and each watch or waiter needs one; "
            "raise the limit with `ulimit -n`"
        )
    return None


def _reason(error: Exception) -> str:
    """Prefers the operating system's message, because aiohttp's includes its settings."""
    cause: Exception = error
    if isinstance(error, aiohttp.ClientConnectorError):
        cause = error.os_error
        if isinstance(cause, ConnectionError) and cause.errno:
            return os.strerror(cause.errno).lower()
    return str(cause) or CUT_OFF


def _has_failed(attempt: OpenAttempt) -> bool:
    outcome = attempt.outcome
    return not isinstance(outcome, Response) or outcome.status >= HTTPStatus.INTERNAL_SERVER_ERROR
