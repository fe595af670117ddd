"""Sends requests to the client URL of a leader that may predate 0.3.0, and so may not accept them over the
Raft connection. `leader.py` imports this on demand."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Iterator
from contextlib import contextmanager
from functools import partial
from types import SimpleNamespace
from typing import Final, cast

import aiohttp
from aiohttp.abc import AbstractResolver
from yarl import URL

from raftkv.api.relay.exchange import CONNECT_S, Exchange, Reply, TransportKind
from raftkv.client.transport.sessions import send_once
from raftkv.net.resolver import Resolver
from raftkv.net.tls.credentials import Credentials

PIECE_BYTES: Final = 256 << 10


class Session:
    """Sends each exchange on a pooled connection or on a fresh one, as its `transport` says."""

    def __init__(self, credentials: Credentials | None) -> None:
        self._credentials = credentials
        resolver = cast(AbstractResolver, Resolver())
        self._sessions: dict[TransportKind, aiohttp.ClientSession] = {
            "pooled": _session(aiohttp.TCPConnector(limit=0, resolver=resolver, use_dns_cache=False)),
            "fresh": _session(
                aiohttp.TCPConnector(limit=0, resolver=resolver, use_dns_cache=False, force_close=True)
            ),
        }

    async def send(self, exchange: Exchange) -> Reply:
        """Raises OSError."""
        with _as_os_errors():
            response = await self._request(exchange)
            exchange.on_close(response.close)
            if "Content-Length" not in response.headers and "Transfer-Encoding" not in response.headers:
                raise ConnectionError("the leader's response has no length")
            body = b"" if exchange.streams(response.status) else await response.read()
        return Reply(exchange.response(response.status, response.headers, body), partial(_read, response))

    def _request(self, exchange: Exchange) -> Awaitable[aiohttp.ClientResponse]:
        body, headers = exchange.body, exchange.headers
        is_stream = not isinstance(body, bytes)
        if isinstance(body, bytes) and len(body) > PIECE_BYTES:  # aiohttp warns of large bytes
            headers = {**headers, "Content-Length": str(len(body))}
            body = _pieces(body)
        return self._sessions[exchange.transport].request(
            exchange.method,
            URL(exchange.origin + exchange.target, encoded=True),
            headers=headers,
            data=body or None,
            expect100=is_stream,
            allow_redirects=False,
            ssl=True if self._credentials is None else self._credentials.client,  # It may be renewed.
            trace_request_ctx=exchange,
        )

    async def close(self) -> None:
        for session in self._sessions.values():
            await session.close()


def _session(connector: aiohttp.BaseConnector) -> aiohttp.ClientSession:
    tracing = aiohttp.TraceConfig()
    tracing.on_request_headers_sent.append(_before_sending)
    tracing.on_request_chunk_sent.append(_before_sending)
    return aiohttp.ClientSession(
        connector=connector,
        timeout=aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_S),
        skip_auto_headers=("Accept", "Accept-Encoding", "Content-Type", "User-Agent"),
        cookie_jar=aiohttp.DummyCookieJar(),
        trace_configs=[tracing],
        middlewares=(send_once,),
    )


async def _before_sending(session: aiohttp.ClientSession, context: SimpleNamespace, details: object) -> None:
    """A tracing hook. The request's context is its `Exchange`, which must know if it may have arrived."""
    context.trace_request_ctx.mark_sent()


@contextmanager
def _as_os_errors() -> Iterator[None]:
    try:
        yield
    except aiohttp.ClientConnectorError as error:  # Its own message has the connector's settings.
        raise error.os_error from error
    except aiohttp.ClientError as error:
        raise ConnectionError(str(error)) from error


async def _read(response: aiohttp.ClientResponse) -> bytes:
    with _as_os_errors():
        return await response.content.readany()


async def _pieces(body: bytes) -> AsyncIterator[bytes]:
    for at in range(0, len(body), PIECE_BYTES):
        yield body[at : at + PIECE_BYTES]
