"""Deprecated methods of earlier releases. They still work, and must not be removed."""

from __future__ import annotations

import warnings
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager

import aiohttp

from raftkv.client.retry import Accept, Attempts, Step
from raftkv.client.transport.requests import Mixin, Query, Request, Stream
from raftkv.client.transport.sessions import restore_original_errors


def _warn(name: str, advice: str) -> None:
    warnings.warn(f"Client.{name} is deprecated: {advice}", DeprecationWarning, stacklevel=3)


class DeprecatedCalls(Mixin):
    """The low-level methods of the first release's `Client`."""

    def route(self, *, to_leader: bool) -> str:
        """Deprecated. Returns the URL of the node that the next request goes to."""
        _warn("route", "use Client.leader or Client.node")
        return self._requests.nodes.choose(to_leader=to_leader)

    def led_by(self, origin: str) -> None:
        """Deprecated. Sends the next write to this URL."""
        _warn("led_by", "the client finds the leader automatically")
        self._requests.nodes.leader = origin

    def forget(self, origin: str) -> None:
        """Deprecated. Sends the next request to another node than this one."""
        _warn("forget", "the client fails over to another node automatically")
        self._requests.nodes.skip_node(origin)

    def key_of(self, number: int) -> str:
        """Deprecated. Returns the idempotency key for a number from `numbered`."""
        _warn("key_of", "pass your own idempotency_key")
        return f"{self._requests.idempotency_keys.client_id}/{number}"

    def numbered(self, deadline: float) -> AbstractAsyncContextManager[int]:
        """Deprecated. Reserves a number for an idempotency key until the block ends."""
        _warn("numbered", "pass your own idempotency_key")
        return self._requests.idempotency_keys.reserve_number(deadline)

    def session(self, *, fresh: bool = False) -> aiohttp.ClientSession:
        """Deprecated. Returns a session that sends the client's headers and token. The client closes it."""
        _warn("session", "create your own aiohttp.ClientSession")
        connections = self._requests.connections
        session = connections.session(fresh=fresh)
        session.headers.update(connections.credentials.current().authorize({}))
        restore_original_errors(session)
        return session

    async def open_stream(
        self,
        course: Attempts,
        method: str,
        path: str,
        query: Query,
        body: AsyncIterator[bytes] | None,
        *,
        origin: str,
    ) -> tuple[aiohttp.ClientResponse | None, Step]:
        """Deprecated. Makes one attempt at a streaming request. The caller closes the response."""
        _warn("open_stream", "use Client.batch or Client.export")
        headers = {} if body is None else {"Content-Type": "application/x-ndjson"}
        request = Request(method, path, query, headers=headers)
        opened = await self._requests.open_once(course, request, body, origin)
        return (opened.response, Accept()) if isinstance(opened, Stream) else (None, opened)
