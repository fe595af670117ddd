"""Connections to nodes. When one fails, the error says whether a node may have received the request."""

from __future__ import annotations

import asyncio
import io
import os
import ssl
import threading
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from types import SimpleNamespace
from typing import Any, Final, cast
from weakref import WeakKeyDictionary, WeakSet

import aiohttp
from aiohttp.abc import AbstractResolver
from yarl import URL

from raftkv.client.responses import Response
from raftkv.client.retry import CUT_OFF
from raftkv.net.resolver import Resolver
from raftkv.net.tls.contexts import system_context
from raftkv.system.threads import FORKED

CONNECT_SECONDS: Final = 1.0  # including TLS; it doubles for a node each time that it runs out
CONNECT_SECONDS_MAX: Final = 4.0
STREAM_OPEN_SECONDS: Final = 10.0  # until a stream's response headers, which come with its first line
CONNECTIONS_MAX: Final = 512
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
        self._pid = 0  # of the process that has opened the sessions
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
        NoResponse."""
        is_long = isinstance(body, bytes) and len(body) > PLAIN_BODY_BYTES_MAX
        data = io.BytesIO(cast(bytes, body)) if is_long else body or None
        with _attempt(method, url, link) as link:
            async with asyncio.timeout(timeout_s):
                response = await self._start(method, url, data, headers, link, fresh=fresh)
                link.body = response.content
                # These headers mark a large value, whose body the caller reads at its own pace.
                if "Repr-Digest" in response.headers and "Accept-Ranges" in response.headers:
                    return Response(response.status, _headers_of(response), b"", response)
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
        response does not begin within `timeout_s`."""
        with _attempt(method, url) as link:
            async with asyncio.timeout(min(timeout_s, STREAM_OPEN_SECONDS)):
                response = await self._start(method, url, body, headers, link, fresh=True)
                return response if response.status < 300 else await _read_response(response)

    async def _start(
        self, method: str, url: URL, data: object, headers: Mapping[str, str], link: Link, *, fresh: bool
    ) -> aiohttp.ClientResponse:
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
            connector = _Connector(
                self._resolver,
                limit=CONNECTIONS_MAX,
                force_close=fresh,
                ssl=True if self._tls is None else self._tls,
            )
            session = aiohttp.ClientSession(
                connector=connector,
                headers={"User-Agent": "raftkv-python", **self._headers},
                skip_auto_headers=("Content-Type",),
                auto_decompress=True,
                cookie_jar=aiohttp.DummyCookieJar(),
                trace_configs=[_link_tracing(), _pacing(), _original_errors()],
                middlewares=(send_once,),
            )
            self._sessions[fresh] = session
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
            connector = session.connector
            await session.close()
            if isinstance(connector, _Connector):
                await connector.abort()


async def send_once(
    request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    """A middleware that keeps aiohttp from silently resending a PUT or a DELETE when its connection drops,
    which without an idempotency key could write twice. It replaces the errors on which aiohttp does that."""
    try:
        return await send(request)
    except aiohttp.ClientConnectorError:
        raise
    except (aiohttp.ClientOSError, aiohttp.ServerDisconnectedError) as error:
        raise _Dropped(str(error)) from error


class _Dropped(aiohttp.ClientConnectionError):
    """Carries its cause past aiohttp's decision to resend."""


def _original_errors() -> aiohttp.TraceConfig:
    """Raises the error that `send_once` has replaced, because users of `Client.session` catch it by type."""

    async def restore(
        _session: object, _context: object, failure: aiohttp.TraceRequestExceptionParams
    ) -> None:
        if isinstance(failure.exception, _Dropped) and (original := failure.exception.__cause__):
            raise original from original.__cause__

    tracing = aiohttp.TraceConfig()
    tracing.on_request_exception.append(restore)
    return tracing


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


class Link:
    """Records whether an attempt got a connection. Until then, no node can have received the request."""

    established = False
    body: aiohttp.StreamReader | None = None  # once the response has begun

    @property
    def received_bytes(self) -> int:
        return getattr(self.body, "total_bytes", 0)


@contextmanager
def _attempt(method: str, url: URL, link: Link | None = None) -> Iterator[Link]:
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


def _link_tracing() -> aiohttp.TraceConfig:
    async def established(
        session: aiohttp.ClientSession, context: SimpleNamespace, parameters: object
    ) -> None:
        link = context.trace_request_ctx
        if isinstance(link, Link):
            link.established = True

    tracing = aiohttp.TraceConfig()
    tracing.on_connection_create_end.append(established)
    tracing.on_connection_reuseconn.append(established)
    return tracing


def _pacing() -> aiohttp.TraceConfig:
    """Starts one connection per loop iteration. If hundreds started at once, each would wait for all the
    others, on a slow machine beyond CONNECT_SECONDS. They would all time out and retry together."""

    async def take_turn(*_: object) -> None:
        async with turn:
            await asyncio.sleep(0)

    turn = asyncio.Lock()
    tracing = aiohttp.TraceConfig()
    tracing.on_connection_create_start.append(take_turn)
    return tracing


class _Connector(aiohttp.TCPConnector):
    """Keeps track of every connection until it is closed.

    aiohttp's `close` waits only for the connections that it still holds. Others, such as those with an
    abandoned response, are in the TLS shutdown handshake, which the node can delay indefinitely. If the loop
    is closed meanwhile, their sockets leak.
    """

    def __init__(
        self, resolver: Resolver, *, limit: int, force_close: bool, ssl: ssl.SSLContext | bool
    ) -> None:
        self._pid = os.getpid()
        super().__init__(
            limit=limit,
            force_close=force_close,
            ssl=ssl,
            resolver=cast(AbstractResolver, resolver),
            use_dns_cache=False,
        )
        self._transports: WeakKeyDictionary[Any, asyncio.Transport] = WeakKeyDictionary()  # by protocol
        self._own_loop = asyncio.get_running_loop()
        _connectors.add(self)

    @property
    def closed(self) -> bool:
        """Is also true where nobody can close it: in a forked child, and once its loop is closed."""
        return super().closed or os.getpid() != self._pid or self._own_loop.is_closed()

    def __del__(self, *arguments: Any) -> None:
        with suppress(AttributeError):  # the constructor has failed, or the interpreter is exiting
            if not self.closed:
                super().__del__(*arguments)

    async def connect(self, *arguments: Any, **options: Any) -> aiohttp.connector.Connection:
        connection = await super().connect(*arguments, **options)
        if connection.transport is not None:
            self._transports[connection.protocol] = connection.transport
        return connection

    async def abort(self) -> None:
        """Closes all open connections at once. Returns when they are closed."""
        for transport in list(self._transports.values()):
            # A TLS transport that was closed after its connection was lost has nothing left to abort.
            with suppress(AttributeError):
                transport.abort()
        for _ in range(2):  # the socket closes in the loop's next iteration, and TLS in the one after
            await asyncio.sleep(0)

    def leave_to_parent(self) -> None:
        """Runs in a forked child, which shares the loop's selector with its parent. If aiohttp closed a
        transport there during garbage collection, the parent would receive no more responses."""
        for protocol in list(self._transports):
            protocol.transport = None


_connectors: Final[WeakSet[_Connector]] = WeakSet()


def _after_fork() -> None:
    while _connectors:
        _connectors.pop().leave_to_parent()


os.register_at_fork(after_in_child=_after_fork)
