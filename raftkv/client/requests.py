"""Sends a request to a node, and retries it until there is a final response or its deadline passes.

The path of `client.put("hello", "world")`:

    1. `writes.py` builds the request: PUT /v1/kv/hello.
    2. `write` adds an idempotency key, `client/n`, so that it is applied once however often it is sent.
    3. `nodes.py` chooses the node: the leader if it is known, else one endpoint after another.
    4. `connections.py` sends it. On failure it reports whether a node may have received the request.
    5. `retry.py` decides whether to return the response, retry after a backoff, or raise an error.
    6. If the node is silent, another one is asked too, and the first response counts (`race.py`).
"""

from __future__ import annotations

import asyncio
import math
import os
import re
import secrets
from collections.abc import AsyncIterator, Mapping
from contextlib import AbstractContextManager, asynccontextmanager, closing, nullcontext
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial
from random import Random
from typing import Final
from urllib.parse import quote, urlencode

import aiohttp
import msgspec
from yarl import URL

from raftkv.client.cache import Cache
from raftkv.client.connections import Connections, NoResponse
from raftkv.client.encoding import Json, fields_of_key
from raftkv.client.errors import deadline_exceeded
from raftkv.client.nodes import Nodes
from raftkv.client.race import Race
from raftkv.client.responses import Response
from raftkv.client.retry import Accept, Again, Attempts, Fail, KeyNumbers, Step, origin_of

TIMEOUT_SECONDS_MIN: Final = 0.001  # for a request whose time has run out, since a timeout must be positive
TIMEOUT_SECONDS_MAX: Final = 100.0  # the cluster retains an idempotency key's outcome for 2 minutes
ATTEMPT_SECONDS_FIRST: Final = 2.5  # doubles after each silence; a paused node connects but never responds
ATTEMPT_SECONDS_MAX: Final = 20.0
SLOW_LINK_BYTES_PER_S: Final = 125_000  # 1 Mbit/s; a second copy of a body would only slow down the first
SUSPECT_SECONDS: Final = 0.05  # a node that has not responded by a later cancellation may be paused
ANSWER_SECONDS: Final = 1.0  # for the response to a request that waits on the node until the caller's timeout

# A key that no proxy, and no URL library, would rewrite in a path. Every other key goes in the query.
_PLAIN_KEY = re.compile(r"[A-Za-z0-9_~-][A-Za-z0-9._~-]*(?:/[A-Za-z0-9_~-][A-Za-z0-9._~-]*)*")

Query = Mapping[str, str | int]


@dataclass(frozen=True, slots=True)
class Request:
    """A request that can be sent to any node. `path` is already percent-encoded."""

    method: str
    path: str
    query: Query = field(default_factory=dict)
    body: bytes = b""
    headers: Mapping[str, str] = field(default_factory=dict)
    wait_s: float = 0.0  # how long it asks the node to wait for something

    def url(self, origin: str) -> URL:
        tail = "?" + urlencode(self.query, quote_via=quote) if self.query else ""
        return URL(origin + self.path + tail, encoded=True)


def json_request(method: str, path: str, document: Json, query: Query | None = None) -> Request:
    headers = {"Content-Type": "application/json"}
    return Request(method, path, query or {}, msgspec.json.encode(document), headers)


def at_key(key: str, query: Query) -> tuple[str, Query]:
    """Returns the path and the query that address the key."""
    if _PLAIN_KEY.fullmatch(key):
        return f"/v1/kv/{key}", query
    return "/v1/kv", {**fields_of_key(key), **query}


class _Pace(Enum):
    """How soon a request turns from a silent node to another one."""

    # The silence may be legitimate, or the request can't be repeated. Each attempt gets its full timeout.
    RELAXED = auto()
    # A healthy node responds at once. The first attempt gets at most half of the time, so that a paused node
    # can't use up a short timeout.
    PROMPT = auto()
    # A late response is worthless, as for a lease. Every attempt but the last gets at most half of the rest.
    URGENT = auto()


class Requests:
    """Sends requests. Each finishes within its `timeout_s`, which is at most TIMEOUT_SECONDS_MAX."""

    def __init__(
        self,
        nodes: Nodes,
        connections: Connections,
        *,
        timeout_s: float,
        idempotent: bool,
        patient: bool,
        random: Random | None,
        cache: Cache | None,
    ) -> None:
        self.nodes = nodes
        self.connections = connections
        self.cache = cache
        self._pid, self._client_id = os.getpid(), secrets.token_hex(8)
        self.random = random or Random()
        self.timeout_s = _checked_timeout(timeout_s)
        self.idempotent = idempotent  # whether writes get an idempotency key automatically
        self._patient = patient  # whether `read` retries
        self._numbers = KeyNumbers()
        self._number_freed = asyncio.Condition()
        self._loop: asyncio.AbstractEventLoop | None = None  # to which that condition belongs
        self.has_reached_a_node = False  # Until then, silence may mean that the endpoints are wrong.

    @property
    def client_id(self) -> str:
        """Is unique per process. If forked processes shared one id, the cluster would mistake a write of one
        for a retry of the other's, and drop it."""
        if self._pid != os.getpid():
            self._pid, self._client_id = os.getpid(), secrets.token_hex(8)
        return self._client_id

    async def read(
        self,
        path: str,
        query: Query | None = None,
        *,
        headers: Mapping[str, str] | None = None,
        only: str | None = None,
        timeout_s: float | None = None,
    ) -> Response:
        """Sends a GET to any node, or to the node with the URL `only`."""
        attempts = Attempts(write=False, keyed=False, random=self.random, patient=self._patient)
        request = Request("GET", path, query or {}, b"", headers or {})
        waits_on_node = "timeout" in request.query
        pace = _Pace.PROMPT if self._patient and not waits_on_node else _Pace.RELAXED
        return await self._race(attempts, request, self.deadline(timeout_s), only=only, pace=pace)

    async def send(
        self, request: Request, deadline: float, *, to_leader: bool = False, only: str | None = None
    ) -> Response:
        """Sends a request that is safe to retry without an idempotency key."""
        attempts = Attempts(write=False, keyed=False, random=self.random)
        return await self._run(attempts, request, deadline, to_leader=to_leader, only=only)

    async def send_to_leader(self, request: Request, timeout_s: float | None) -> Response:
        """Like `send`, but prefers the leader."""
        return await self.send(request, self.deadline(timeout_s), to_leader=True)

    async def renew(self, request: Request, timeout_s: float | None) -> Response:
        """Like `send_to_leader`, for a request that is even harmless if two attempts run at once."""
        attempts = Attempts(write=False, keyed=False, random=self.random)
        return await self._race(
            attempts, request, self.deadline(timeout_s), to_leader=True, pace=_Pace.URGENT
        )

    async def write(
        self,
        request: Request,
        *,
        key: str | None = None,
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> Response:
        """Sends a write of `key`. None stands for several keys."""
        deadline = self.deadline(timeout_s)
        with self.writing(key):
            if idempotency_key is not None:
                return await self._write_with_key(idempotency_key, request, deadline)
            if not self.idempotent:
                return await self.write_once(request, deadline)
            async with self.numbered(deadline) as number:
                return await self._write_with_key(f"{self.client_id}/{number}", request, deadline)

    async def write_once(self, request: Request, deadline: float) -> Response:
        """Sends a write without an idempotency key. Retries only if it was certainly not applied."""
        attempts = Attempts(write=True, keyed=False, random=self.random)
        return await self._run(attempts, request, deadline, to_leader=True)

    async def _write_with_key(self, idempotency_key: str, request: Request, deadline: float) -> Response:
        attempts = Attempts(write=True, keyed=True, random=self.random)
        headers = {**request.headers, "Idempotency-Key": idempotency_key}
        keyed = Request(request.method, request.path, request.query, request.body, headers)
        return await self._race(attempts, keyed, deadline, to_leader=True, pace=_Pace.PROMPT)

    def writing(self, key: str | None) -> AbstractContextManager[None]:
        """Keeps the cache from serving the key while the block writes it. None stands for any key."""
        return nullcontext() if self.cache is None else self.cache.writing(key)

    @asynccontextmanager
    async def numbered(self, deadline: float) -> AsyncIterator[int]:
        """Reserves a sequence number for an idempotency key until the block ends."""
        if (loop := self.connections.adopt_loop()) is not self._loop:
            self._loop, self._number_freed = loop, asyncio.Condition()
        try:
            async with asyncio.timeout_at(deadline), self._number_freed:
                await self._number_freed.wait_for(self._numbers.free)
                number = self._numbers.take()
        except TimeoutError:
            raise deadline_exceeded() from None
        try:
            yield number
        finally:
            self._numbers.done(number)
            async with self._number_freed:
                self._number_freed.notify_all()

    def deadline(self, timeout_s: float | None = None) -> float:
        """Returns the deadline on the event loop's clock. `timeout_s` defaults to the client's."""
        allowed_s = self.timeout_s if timeout_s is None else _checked_timeout(timeout_s)
        return asyncio.get_running_loop().time() + allowed_s

    async def _race(
        self,
        attempts: Attempts,
        request: Request,
        deadline: float,
        *,
        pace: _Pace,
        to_leader: bool = False,
        only: str | None = None,
    ) -> Response:
        """Like `_run`, but an attempt that is overdue stays open beside the next."""
        with closing(Race(self.connections, deadline)) as race:
            return await self._run(
                attempts, request, deadline, pace=pace, to_leader=to_leader, only=only, race=race
            )

    async def _run(
        self,
        attempts: Attempts,
        request: Request,
        deadline: float,
        *,
        to_leader: bool = False,
        only: str | None = None,
        pace: _Pace = _Pace.RELAXED,
        race: Race | None = None,
    ) -> Response:
        """Makes one attempt after another until `attempts` says to stop, or the deadline passes. With `only`,
        all of them go to the node with that URL."""
        loop = asyncio.get_running_loop()
        attempt_timeout_s = _first_attempt_timeout_s(attempts, request)
        if pace is _Pace.PROMPT and only is None and len(self.nodes.endpoints) > 1:
            attempt_timeout_s = min(attempt_timeout_s, (deadline - loop.time()) / 2)
        origin = only or self.nodes.choose(to_leader=to_leader)
        # With less time than this left, a further attempt is unlikely to get its response.
        last_attempt_s = min(ANSWER_SECONDS, (deadline - loop.time()) / 4)
        while True:
            sent_at = loop.time()
            remaining_s = deadline - sent_at
            if remaining_s <= 0:
                raise attempts.out_of_time()
            share = 0.5 if pace is _Pace.URGENT and remaining_s > last_attempt_s else 1.0
            timeout_s = min(share * remaining_s, attempt_timeout_s)
            try:
                response, step = await self._attempt(attempts, request, origin, timeout_s, race)
            except asyncio.CancelledError:
                self._note_cancellation(origin, sent_at, pace)
                raise
            match step:
                case Accept():
                    assert response is not None
                    return response
                case Fail(error):
                    raise error
                case Again(delay_s):
                    if response is None:
                        attempt_timeout_s = min(2 * attempt_timeout_s, ATTEMPT_SECONDS_MAX)
                    self.nodes.skip_node(origin)
                    origin = only or self.nodes.current
                    await back_off(delay_s, deadline)
                    if not attempts.repeatable and deadline - loop.time() < last_attempt_s:
                        # So far nothing was applied. An attempt that is cut off would leave that unknown.
                        raise attempts.out_of_time()

    def _note_cancellation(self, origin: str, sent_at: float, pace: _Pace) -> None:
        """Moves on from a node that had not responded when the caller gave up. Otherwise a caller whose own
        timeout is shorter than an attempt would never leave a paused node."""
        now = asyncio.get_running_loop().time()
        if now - sent_at >= SUSPECT_SECONDS:
            self.nodes.skip_node(origin)
            if pace is _Pace.PROMPT:
                self.nodes.note_silence(origin, now)

    async def _attempt(
        self, attempts: Attempts, request: Request, origin: str, timeout_s: float, race: Race | None
    ) -> tuple[Response | None, Step]:
        """Returns the node's response, or None if there was none, and what to do next."""
        url = request.url(origin)
        send = race.request if race else partial(self.connections.request, fresh=not attempts.repeatable)
        try:
            response = await send(request.method, url, request.body, request.headers, timeout_s=timeout_s)
        except NoResponse as failure:
            self.nodes.note_silence(origin, asyncio.get_running_loop().time())
            return None, _failed(attempts, failure)
        self._note_leader_hint(response)
        self.has_reached_a_node = True
        return response, attempts.responded(response)

    def _note_leader_hint(self, response: Response) -> None:
        leader = origin_of(response.headers.get("raftkv-leader", ""))
        if leader is not None:
            self.nodes.note_leader(leader, asyncio.get_running_loop().time())

    async def open(
        self, path: str, query: Query, *, accept: str | None = None, deadline: float | None = None
    ) -> tuple[aiohttp.ClientResponse, str]:
        """Starts a streaming GET. Returns the open response and the URL of its node."""
        attempts = Attempts(write=False, keyed=False, random=self.random)
        request = Request("GET", path, query, headers={} if accept is None else {"Accept": accept})
        loop = asyncio.get_running_loop()
        deadline = math.inf if deadline is None else deadline
        origin = self.nodes.current
        attempt_timeout_s = ATTEMPT_SECONDS_FIRST
        while True:
            remaining_s = deadline - loop.time()
            if remaining_s <= 0:
                raise attempts.out_of_time()
            timeout_s = min(remaining_s, attempt_timeout_s)
            sent_at = loop.time()
            try:
                response, step = await self.open_stream(attempts, request, None, origin, timeout_s=timeout_s)
            except asyncio.CancelledError:
                self._note_cancellation(origin, sent_at, _Pace.PROMPT)
                raise
            match step:
                case Accept():
                    assert response is not None
                    return response, origin
                case Fail(error):
                    raise error
                case Again(delay_s):
                    self.nodes.skip_node(origin)
                    origin = self.nodes.current
                    attempt_timeout_s = min(2 * attempt_timeout_s, ATTEMPT_SECONDS_MAX)
                    await back_off(delay_s, deadline)

    async def open_stream(
        self,
        attempts: Attempts,
        request: Request,
        body: AsyncIterator[bytes] | None,
        origin: str,
        *,
        timeout_s: float = math.inf,
    ) -> tuple[aiohttp.ClientResponse | None, Step]:
        """Makes one attempt at a streaming request. Accept comes with the open response, which the caller
        must close."""
        url = request.url(origin)
        try:
            response = await self.connections.open(
                request.method, url, body, request.headers, timeout_s=timeout_s
            )
        except NoResponse as failure:
            self.nodes.note_silence(origin, asyncio.get_running_loop().time())
            return None, _failed(attempts, failure)
        self.has_reached_a_node = True
        if isinstance(response, aiohttp.ClientResponse):
            return response, Accept()
        self._note_leader_hint(response)
        return None, attempts.responded(response)


async def back_off(delay_s: float, deadline: float) -> None:
    """Sleeps between two attempts, but not beyond the deadline."""
    remaining_s = max(0.0, deadline - asyncio.get_running_loop().time())
    await asyncio.sleep(min(delay_s, remaining_s))


def _first_attempt_timeout_s(attempts: Attempts, request: Request) -> float:
    if attempts.repeatable and attempts.patient:
        return ATTEMPT_SECONDS_FIRST + request.wait_s + len(request.body) / SLOW_LINK_BYTES_PER_S
    return TIMEOUT_SECONDS_MAX  # An attempt that is the only one gets all the time.


def _failed(attempts: Attempts, failure: NoResponse) -> Step:
    return attempts.lost(str(failure)) if failure.connected else attempts.not_sent(str(failure))


def _checked_timeout(timeout_s: float) -> float:
    if not 0 < timeout_s <= TIMEOUT_SECONDS_MAX:
        raise ValueError(
            f"timeout_s must be at most {TIMEOUT_SECONDS_MAX:g}, not {timeout_s}, so that retries end "
            "before the idempotency key expires"
        )
    return timeout_s
