"""Connections to nodes. If one fails, its error says whether a node may have got the request.

aiohttp's own retry is off. aiohttp silently repeats a PUT or a DELETE when a kept-alive connection drops
(aiohttp/client.py, `retry_persistent_connection`). Without an idempotency key this could write twice.
"""

from __future__ import annotations

import asyncio
import io
import os
import ssl
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from types import SimpleNamespace
from typing import Final, cast
from weakref import WeakKeyDictionary

import aiohttp
from aiohttp.abc import AbstractResolver
from aiohttp.client_proto import ResponseHandler
from aiohttp.payload import TOO_LARGE_BYTES_BODY  # aiohttp warns of larger bodies that are bytes
from aiohttp.tracing import Trace
from yarl import URL

from raftkv.client.answers import Answer
from raftkv.client.retry import CUT_OFF
from raftkv.net.resolver import Resolver

CONNECT_SECONDS: Final = 1.0
STREAM_OPEN_SECONDS: Final = 10.0  # to the head of a stream's answer, which comes with its first line
CONNECTIONS_MAX: Final = 512
CLOSED: Final = "this client is closed; make another one"


class NotAnswered(Exception):
    """No complete answer came. If `connected` is false, no node got any of the request."""

    def __init__(self, detail: str, *, connected: bool) -> None:
        super().__init__(detail)
        self.connected = connected


class Connections:
    """Close it."""

    def __init__(
        self,
        headers: Mapping[str, str],
        tls: ssl.SSLContext | None,
        token: str | Callable[[], str] | None = None,
    ) -> None:
        """`token`: a function is called for each request."""
        self._headers = headers
        self._token = token
        self._tls = tls
        self._sessions: dict[bool, aiohttp.ClientSession] = {}
        self._closed = False

    async def ask(
        self, method: str, url: URL, body: bytes, headers: Mapping[str, str], *, fresh: bool, timeout_s: float
    ) -> Answer:
        """Returns the complete answer, with any status. Raises NotAnswered."""
        timeout = aiohttp.ClientTimeout(total=timeout_s, sock_connect=min(CONNECT_SECONDS, timeout_s))
        with _attempt(method, url) as link:
            async with self.session(fresh=fresh).request(
                method,
                url,
                data=io.BytesIO(body) if len(body) > TOO_LARGE_BYTES_BODY else body or None,
                headers=self.with_token(headers),
                allow_redirects=False,
                timeout=timeout,
                trace_request_ctx=link,
            ) as response:
                return await _answer_of(response)

    async def open(
        self,
        method: str,
        url: URL,
        body: AsyncIterator[bytes] | None,
        headers: Mapping[str, str],
        *,
        timeout_s: float = STREAM_OPEN_SECONDS,
    ) -> aiohttp.ClientResponse | Answer:
        """For a request or an answer of unlimited length. Returns the open response if the node accepts the
        request, and the caller closes it. Otherwise returns the complete answer. Raises NotAnswered, also if
        the answer does not begin within `timeout_s`."""
        timeout = aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_SECONDS)
        with _attempt(method, url) as link:
            async with asyncio.timeout(min(timeout_s, STREAM_OPEN_SECONDS)):
                response = await self.session(fresh=True).request(
                    method,
                    url,
                    data=body,
                    headers=self.with_token(headers),
                    allow_redirects=False,
                    timeout=timeout,
                    trace_request_ctx=link,
                )
                if response.status < 300:
                    return response
                async with response:
                    return await _answer_of(response)

    def with_token(self, headers: Mapping[str, str]) -> Mapping[str, str]:
        """Returns the headers with the Authorization header added."""
        if self._token is None:
            return headers
        token = self._token if isinstance(self._token, str) else self._token()
        return {"Authorization": f"Bearer {token}", **headers}

    def session(self, *, fresh: bool = False) -> aiohttp.ClientSession:
        """With `fresh` each request gets a new connection. The node may have just closed a kept-alive one. A
        write without an idempotency key would then end with an unknown outcome for no good reason."""
        if self._closed:
            raise RuntimeError(CLOSED)
        if fresh not in self._sessions:
            connector = _Connector(
                limit=CONNECTIONS_MAX, force_close=fresh, ssl=True if self._tls is None else self._tls
            )
            session = aiohttp.ClientSession(
                connector=connector,
                headers={"User-Agent": "raftkv-python", **self._headers},
                skip_auto_headers=("Content-Type",),
                auto_decompress=True,
                cookie_jar=aiohttp.DummyCookieJar(),
                trace_configs=[_link_tracing()],
            )
            session._retry_connection = False
            self._sessions[fresh] = session
        return self._sessions[fresh]

    async def close(self) -> None:
        """Returns when every connection is closed. The loop can then be closed too."""
        self._closed = True  # a request that is still on its way must not open another session
        sessions = list(self._sessions.values())
        self._sessions.clear()
        for session in sessions:
            connector = session.connector
            await session.close()
            if isinstance(connector, _Connector):
                await connector.abort()


async def _answer_of(response: aiohttp.ClientResponse) -> Answer:
    body = await response.read()
    return Answer(response.status, {name.lower(): value for name, value in response.headers.items()}, body)


# --- did the request leave? --------------------------------------------------------------------------------


class _Link:
    """Whether an attempt got a connection. Before that, no node can have got any of the request, whatever
    ended the attempt."""

    def __init__(self) -> None:
        self.made = False


@contextmanager
def _attempt(method: str, url: URL) -> Iterator[_Link]:
    link = _Link()
    try:
        yield link
    except (aiohttp.ClientError, TimeoutError, OSError) as error:
        raise NotAnswered(f"{method} {url.origin()}: {_reason(error)}", connected=link.made) from error


def _reason(error: Exception) -> str:
    """The system's own words if there are any. aiohttp's text adds its settings."""
    cause: Exception = error
    if isinstance(error, aiohttp.ClientConnectorError):
        cause = error.os_error
        if isinstance(cause, ConnectionError) and cause.errno:
            return os.strerror(cause.errno).lower()
    return str(cause) or CUT_OFF


def _link_tracing() -> aiohttp.TraceConfig:
    async def made(session: aiohttp.ClientSession, context: SimpleNamespace, parameters: object) -> None:
        link = context.trace_request_ctx
        if isinstance(link, _Link):
            link.made = True

    tracing = aiohttp.TraceConfig()
    tracing.on_connection_create_end.append(made)
    tracing.on_connection_reuseconn.append(made)
    return tracing


# --- closing -----------------------------------------------------------------------------------------------


class _Connector(aiohttp.TCPConnector):
    """Keeps track of every connection until it is closed.

    aiohttp's `close` waits only for the connections that it still has. Others, such as those with an answer
    that was cut short, are in TLS's closing handshake, which lasts as long as the node likes. If the loop is
    closed meanwhile, their sockets stay open.
    """

    _ended = True  # until aiohttp says otherwise

    def __init__(self, *, limit: int, force_close: bool, ssl: ssl.SSLContext | bool) -> None:
        self._process = os.getpid()
        resolver = cast(AbstractResolver, Resolver())
        super().__init__(
            limit=limit, force_close=force_close, ssl=ssl, resolver=resolver, use_dns_cache=False
        )
        self._made: WeakKeyDictionary[ResponseHandler, asyncio.Transport] = WeakKeyDictionary()
        self._beginning = asyncio.Lock()

    @property
    def _closed(self) -> bool:
        """Also in a forked process. It shares the selector of the loop with its parent: if aiohttp closed the
        connections there, which it does when they are collected, the parent would hear no more answers."""
        return self._ended or os.getpid() != self._process

    @_closed.setter
    def _closed(self, ended: bool) -> None:
        self._ended = ended

    async def _create_connection(
        self, req: aiohttp.ClientRequest, traces: list[Trace], timeout: aiohttp.ClientTimeout
    ) -> ResponseHandler:
        # Only one begins in each turn of the loop. If hundreds did at once, each would wait for the work of
        # all others: on a slow machine longer than CONNECT_SECONDS. So all failed, and began again together.
        async with self._beginning:
            await asyncio.sleep(0)
        protocol = await super()._create_connection(req, traces, timeout)
        if protocol.transport is not None:
            self._made[protocol] = protocol.transport
        return protocol

    async def abort(self) -> None:
        """Closes all open connections at once. Returns when they are closed."""
        closing = []
        for protocol, transport in list(self._made.items()):
            # A TLS transport that was closed after its connection was lost has nothing left to abort.
            with suppress(AttributeError):
                transport.abort()
            if protocol.closed is not None:
                closing.append(protocol.closed)
        await asyncio.gather(*closing, return_exceptions=True)
