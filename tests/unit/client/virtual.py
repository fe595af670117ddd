"""Runs the client on a virtual clock, against scripted nodes and without sockets."""

from __future__ import annotations

import asyncio
import json
import selectors
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import wraps
from random import Random
from typing import Any, Self
from unittest import mock

from yarl import URL

from raftkv.client import Client, coordination, mirror
from raftkv.client.responses import Response
from raftkv.client.retry import ATTEMPT_TIMED_OUT
from raftkv.client.transport import requests
from raftkv.client.transport.connections import NoResponse
from raftkv.client.transport.requests import requests_of
from tests.support.seeds import seeds

N1, N2, N3 = (f"http://127.0.0.1:{port}" for port in (1, 2, 3))  # Nothing connects to them.
NEVER_S = 3600.0


class _SkippingSelector(selectors.SelectSelector):
    """Advances its clock instead of waiting."""

    now_s = 0.0

    def select(self, timeout: float | None = None) -> list:
        assert timeout is not None, "the client waits for ever"
        self.now_s += timeout
        assert self.now_s < NEVER_S, "the client never gives up"
        return []


@contextmanager
def virtual_runner() -> Iterator[asyncio.Runner]:
    """Also seeds the jitter of the clients that are created inside it, from `TEST_FIRST_SEED`."""
    random = Random(seeds(1).start)
    selector = _SkippingSelector()
    loop = asyncio.SelectorEventLoop(selector)
    loop.time = lambda: selector.now_s
    with (
        mock.patch.object(coordination, "now_s", loop.time),
        mock.patch.object(mirror, "now_s", loop.time),
        mock.patch.object(requests, "Random", side_effect=lambda: Random(random.random())),
        asyncio.Runner(loop_factory=lambda: loop) as runner,
    ):
        yield runner


def in_virtual_time(test: Callable[..., Coroutine]) -> Callable[..., None]:
    @wraps(test)
    def run(*arguments: Any, **fixtures: Any) -> None:
        with virtual_runner() as runner:
            runner.run(test(*arguments, **fixtures))

    return run


def now_s() -> float:
    """Rounds to milliseconds, for comparisons with a constant. Arithmetic on the result is not exact."""
    return round(asyncio.get_running_loop().time(), 3)


def ok(headers: dict[str, str] | None = None, **document: object) -> Response:
    return Response(200, {"raftkv-served-by": "n1", **(headers or {})}, json.dumps(document).encode())


def refusal(status: int, code: str, *, retryable: bool = False, **headers: str) -> Response:
    document = {"code": code, "outcome": "not_applied", "retryable": retryable}
    return Response(
        status, {"content-type": "application/problem+json", **headers}, json.dumps(document).encode()
    )


@dataclass(frozen=True)
class Attempt:
    at_s: float
    method: str
    url: URL
    body: bytes
    headers: dict[str, str]

    @property
    def node(self) -> str:
        return str(self.url.origin())


class Nodes:
    """Stands in for the nodes of `client`. `respond` returns the response to an attempt, or None for
    silence. By default the attempts get `responses` in order, and the last one repeats."""

    def __init__(
        self, *responses: Response | None, endpoints: tuple[str, ...] = (N1,), **options: Any
    ) -> None:
        self.client = Client(endpoints, **options)
        self.attempts: list[Attempt] = []
        self.delay_s = 0.0
        self._responses = list(responses)
        requests_of(self.client).connections.request = self._request

    def respond(self, attempt: Attempt) -> Response | None:
        return self._responses.pop(0) if len(self._responses) > 1 else self._responses[0]

    async def _request(self, method, url, body, headers, *, timeout_s=None, link=None, **_) -> Response:
        self.attempts.append(Attempt(now_s(), method, url, body, dict(headers)))
        if link is not None:
            link.established = True
        response = self.respond(self.attempts[-1])
        try:
            async with asyncio.timeout(timeout_s):
                await asyncio.sleep(NEVER_S if response is None else self.delay_s)
        except TimeoutError:
            raise NoResponse(ATTEMPT_TIMED_OUT, connected=True, timed_out=True) from None
        return response


class Network:
    """Like `Nodes`, with full control of each attempt: `serve(attempt, link)` returns its response."""

    def __init__(self, serve: Callable[..., Coroutine], *endpoints: str, **options: Any) -> None:
        self.client = Client(endpoints or (N1,), **options)
        self.attempts: list[Attempt] = []
        self._serve = serve
        requests_of(self.client).connections.request = self._request

    async def _request(self, method, url, body, headers, *, link, **_) -> Response:
        self.attempts.append(Attempt(now_s(), method, url, body, dict(headers)))
        link.established = True
        return await self._serve(self.attempts[-1], link)


class Body:
    """A streamed response. It delivers `pieces`, raises those that are errors, pauses for those that are
    seconds, and then ends."""

    def __init__(self, *pieces: bytes | float | BaseException, node: str = N1) -> None:
        self.pieces = list(pieces)
        self.content, self.url = self, URL(node)
        self.headers: dict[str, str] = {"Raftkv-Revision": "1"}
        self.content_length: int | None = None
        self.total_bytes = 0
        self.closed = False

    def read_nowait(self) -> bytes:
        """The virtual loop is never blocked, so nothing has arrived unread."""
        return b""

    async def readany(self) -> bytes:
        while self.pieces and not self.closed:
            piece = self.pieces.pop(0)
            if isinstance(piece, BaseException):
                raise piece
            if isinstance(piece, bytes):
                self.total_bytes += len(piece)
                return piece
            await asyncio.sleep(piece)
        return b""

    async def read(self, _size: int) -> bytes:
        return await self.readany()

    def close(self) -> None:
        self.closed = True

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()
