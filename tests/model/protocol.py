"""What the clients need from a wire protocol, and from the cluster that they run against."""

from __future__ import annotations

import asyncio
import ssl
import typing
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from random import Random
from urllib.parse import urlsplit

from tests.campaigns.plain_http import Address, Body, Connection
from tests.campaigns.plain_http import Response as HttpResponse
from tests.model.history import History, Message, Response, Watch
from tests.model.store import Operation

# As in aiohttp's pool. Without a limit, a client that has waited out one silently dropped connection would
# wait as long again on each other one that the same fault dropped.
IDLE_S_MAX = 15.0


class Cluster(typing.Protocol):
    """A simulated or a real cluster. Nodes are named by their URLs."""

    history: History
    token: str  # The administrator's, or "" if the cluster needs none.
    pace: float  # How many times longer than usual everything takes.
    timeout_s_min: float  # Without faults, the cluster responds within this time.
    stopping: bool  # All faults are over, and the clients should finish.

    @property
    def endpoints(self) -> Sequence[str]: ...

    def tls(self, alpn: str) -> ssl.SSLContext | None: ...

    def log(self, *words: object) -> None: ...

    def may_be_late(self, client: str, node: str, since: float) -> bool:
        """Returns whether a fault may have delayed or lost the node's messages to the client since then."""

    def store_was_slow(self, since: float) -> bool:
        """Returns whether a fault may have slowed down the store since then."""

    def upload_s(self, node: str, since: float) -> float:
        """Returns the longest time that the node has spent on the transfer of an upload since then."""


@dataclass(slots=True)
class Attempt:
    """The node gets `timeout_s` as the request's deadline, and the client hangs up after `abandon_after_s`.

    A redirect changes `node`.
    """

    node: str
    timeout_s: float
    abandon_after_s: float
    idempotency_key: str | None = None


class Protocol(ABC):
    """Translates the model's operations to one wire protocol, and the responses back."""

    watches_max = 1  # On one stream.

    def __init__(self, cluster: Cluster, rng: Random) -> None:
        self.token = cluster.token
        self._cluster = cluster
        self._rng = rng
        self._idle: dict[str, Connection] = {}
        self._idle_since: dict[str, float] = {}

    @abstractmethod
    def supports(self, operation: Operation) -> bool: ...

    @abstractmethod
    async def request(self, operation: Operation, attempt: Attempt) -> Response:
        """Sends the operation once. Raises Failure, NotSent or NoResponse."""

    @abstractmethod
    def watch(self, node: str, watches: Sequence[Watch]) -> AsyncGenerator[tuple[Watch, Message], None]:
        """Yields the messages until the stream ends. Raises Failure, NotSent or NoResponse."""

    def close(self) -> None:
        for connection in self._idle.values():
            connection.close()
        self._idle.clear()

    def _connect(self, node: str) -> Connection:
        return Connection(address_of(node), self._cluster.tls("http/1.1"))

    def _authorized(self, headers: dict[str, str]) -> dict[str, str]:
        return {**headers, "Authorization": f"Bearer {self.token}"} if self.token else headers

    async def http(
        self, attempt: Attempt, method: str, target: str, headers: dict[str, str], body: bytes = b""
    ) -> HttpResponse:
        """Sends one HTTP/1.1 request with the attempt's deadline, usually on a reused connection."""
        if attempt.timeout_s:
            target += f"{'&' if '?' in target else '?'}timeout={int(attempt.timeout_s * 1000)}ms"
        connection = self._reuse(attempt.node) or self._connect(attempt.node)
        response = await connection.request(
            method, target, self._authorized(headers), body, timeout_s=attempt.abandon_after_s
        )
        if self._rng.random() < 0.1 or self._idle.setdefault(attempt.node, connection) is not connection:
            connection.close()
        else:
            self._idle_since[attempt.node] = asyncio.get_running_loop().time()
        return response

    def _reuse(self, node: str) -> Connection | None:
        connection = self._idle.pop(node, None)
        if connection and asyncio.get_running_loop().time() - self._idle_since[node] > IDLE_S_MAX:
            connection.close()
            return None
        return connection

    async def _lines(
        self, node: str, method: str, target: str, headers: dict[str, str], body: Body = b""
    ) -> AsyncGenerator[tuple[int, bytes], None]:
        """Yields the status with each line of a streamed response, or with the whole body of an error."""
        rest = b""
        chunks = self._connect(node).stream(method, target, self._authorized(headers), body)
        async with aclosing(chunks):
            async for status, chunk in chunks:
                *lines, rest = (rest + chunk).split(b"\n") if status == 200 else (chunk, b"")
                for line in lines:
                    yield status, line


def address_of(node: str) -> Address:
    parts = urlsplit(node)
    return parts.hostname or "", parts.port or 80
