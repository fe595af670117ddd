"""Makes one attempt at a request, on a pooled connection to a node.

If there is no response, the error says whether the node may have received the request. That decides whether a
write can be sent again (`retry.py`). Nothing here retries, and `sessions.py` keeps aiohttp from doing so.

The pools belong to one event loop in one process. `Connections.adopt_loop` enforces that.
"""

from __future__ import annotations

import asyncio
import io
import os
import ssl
import threading
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Final

import aiohttp
from yarl import URL

from raftkv.client.responses import Response
from raftkv.client.retry import CUT_OFF
from raftkv.client.sessions import CONNECTIONS_MAX, Link, close_session, open_session
from raftkv.net.resolver import Resolver
from raftkv.net.tls.contexts import system_context
from raftkv.system.threads import FORKED

CONNECT_SECONDS: Final = 1.0  # including TLS; it doubles for a node each time that it runs out
CONNECT_SECONDS_MAX: Final = 4.0
STREAM_OPEN_SECONDS: Final = 10.0  # until a stream's response headers, which come with its first line
OVERDUE_MAX: Final = CONNECTIONS_MAX // 4  # A paused node must leave enough connections for the others.
LINE_BYTES_MAX: Final = 64 << 20  # for a batch's response line or an exported item
PLAIN_BODY_BYTES_MAX: Final = 1 << 20  # aiohttp warns of larger bodies that are bytes
CLOSED: Final = "this client is closed; create a new one"
TRANSPORT_ERRORS: Final = (aiohttp.ClientError, TimeoutError, OSError)


class NoResponse(Exception):
    """No complete response arrived. If `connected` is false, no node received any of the request."""

    def __init__(self, detail: str, *, connected: bool) -> None:
        super().__init__(detail)
        self.connected = connected


class Connections:
    """The client's connection pools. The owner must call `close`."""

    def __init__(
        self,
        headers: Mapping[str, str],
        tls: ssl.SSLContext | None,
        token: str | Callable[[], str] | None = None,
    ) -> None:
        """If `token` is a function, it is called for each request."""
        self._headers = headers
        self._token = token
        self._tls = tls
        self._resolver = Resolver()
        self.overdue = 0  # the number of attempts that `Race` keeps open
        self._connect_s: dict[str, float] = {}  # for the nodes whose latest connection has timed out
        self._sessions: dict[bool, aiohttp.ClientSession] = {}  # by `fresh`; see `session`
        self._pid: int | None = None  # of the process that has opened the sessions, if any
        self._loop: asyncio.AbstractEventLoop | None = None  # to which the sessions belong
        self._loop_lock = threading.Lock()  # two threads may find the loop closed at once
        self._closed = False

    async def request(
        self,
        method: str,
        url: URL,
        body: bytes | AsyncIterator[memoryview],
        headers: Mapping[str, str],
        *,
        fresh: bool,
        timeout_s: float | None = None,
        link: Link | None = None,
    ) -> Response:
        """Returns the complete response, whatever its status, or the open stream of a large value. Raises
        NoResponse.

        `fresh` is as for `session`. Without `timeout_s`, only connecting has a time limit. A caller passes
        its own `link` to follow the attempt's progress.
        """
        data: object = body or None
        if isinstance(body, bytes) and len(body) > PLAIN_BODY_BYTES_MAX:
            data = io.BytesIO(body)
        with _attempt(method, url, link) as link:
            async with asyncio.timeout(timeout_s):
                response = await self._start(method, url, data, headers, link, fresh=fresh)
                link.body = response.content
                # These headers mark a large value, whose body the caller reads at its own pace.
                if "Repr-Digest" in response.headers and "Accept-Ranges" in response.headers:
                    return Response(response.status, _headers_of(response), body=b"", stream=response)
                return await _read_response(response)

    async def open(
        self,
        method: str,
        url: URL,
        body: AsyncIterator[bytes] | None,
        headers: Mapping[str, str],
        *,
        timeout_s: float = STREAM_OPEN_SECONDS,
    ) -> aiohttp.ClientResponse | Response:
        """Starts a streaming request. On success returns the open response, which the caller must close.
        Otherwise returns the complete error response. Raises NoResponse if the connection fails or the
        response does not begin within `timeout_s`, which is capped at STREAM_OPEN_SECONDS."""
        with _attempt(method, url) as link:
            async with asyncio.timeout(min(timeout_s, STREAM_OPEN_SECONDS)):
                response = await self._start(method, url, body, headers, link, fresh=True)
                return response if response.status < 300 else await _read_response(response)

    async def _start(
        self, method: str, url: URL, data: object, headers: Mapping[str, str], link: Link, *, fresh: bool
    ) -> aiohttp.ClientResponse:
        """Sends the request, and returns once the response's headers have arrived."""
        connect_s = self._connect_s.get(url.raw_authority, CONNECT_SECONDS)
        try:
            response = await self.session(fresh=fresh).request(
                method,
                url,
                data=data,
                headers=self.with_token(headers),
                allow_redirects=False,
                ssl=(self._tls or system_context()) if url.scheme == "https" else True,
                timeout=aiohttp.ClientTimeout(total=None, sock_connect=connect_s),
                trace_request_ctx=link,
            )
        except aiohttp.ServerTimeoutError:
            self._connect_s[url.raw_authority] = min(2 * connect_s, CONNECT_SECONDS_MAX)
            raise
        self._connect_s.pop(url.raw_authority, None)
        return response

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

    def with_token(self, headers: Mapping[str, str]) -> Mapping[str, str]:
        """Returns the headers with the Authorization header added."""
        if self._token is None:
            return headers
        token = self._token if isinstance(self._token, str) else self._token()
        return {"Authorization": f"Bearer {token}", **headers}

    def session(self, *, fresh: bool = False) -> aiohttp.ClientSession:
        """With `fresh`, each request gets a new connection. The node may have just closed a keep-alive
        connection, which would needlessly leave a write without an idempotency key with an unknown outcome.
        """
        self.adopt_loop()
        if fresh not in self._sessions:
            self._sessions[fresh] = open_session(self._headers, self._tls, self._resolver, fresh=fresh)
        return self._sessions[fresh]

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
        for line in lines:
            yield line
        if len(rest) > bytes_max:
            raise aiohttp.ClientPayloadError(f"a line of more than {bytes_max} bytes")


async def _read_response(response: aiohttp.ClientResponse) -> Response:
    async with response:
        return Response(response.status, _headers_of(response), await response.read())


def _headers_of(response: aiohttp.ClientResponse) -> dict[str, str]:
    return {name.lower(): value for name, value in response.headers.items()}


@contextmanager
def _attempt(method: str, url: URL, link: Link | None = None) -> Iterator[Link]:
    """Turns every failure of the transport inside the block into NoResponse."""
    link = link or Link()
    try:
        yield link
    except TRANSPORT_ERRORS as error:
        raise NoResponse(f"{method} {url.origin()}: {_reason(error)}", connected=link.established) from error


def _reason(error: Exception) -> str:
    """Prefers the operating system's message, because aiohttp's includes its settings."""
    cause: Exception = error
    if isinstance(error, aiohttp.ClientConnectorError):
        cause = error.os_error
        if isinstance(cause, ConnectionError) and cause.errno:
            return os.strerror(cause.errno).lower()
    return str(cause) or CUT_OFF
