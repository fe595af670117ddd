"""A client for etcd's JSON gateway, so that a migration needs no gRPC library.

The gateway encodes integers as strings and bytes as base64, and omits fields that have their default value.
"""

from __future__ import annotations

import asyncio
import ssl
from base64 import b64decode, b64encode
from collections.abc import AsyncGenerator, AsyncIterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from itertools import cycle
from typing import Any, Final, NamedTuple

import aiohttp
import msgspec

from raftkv.errors import without_credentials
from raftkv.net.tls.contexts import system_context

PAGE_KEYS_FIRST: Final = 100
PAGE_KEYS_MAX: Final = 1000
PAGE_BYTES: Final = 4 << 20  # a target for a page's values; etcd limits only the number of keys
PAUSE_SECONDS: Final = 0.5  # The delay after all endpoints have failed.
ATTEMPT_SECONDS_MIN: Final = 0.1  # an attempt just before the deadline still needs a positive timeout
MESSAGE_BYTES_MAX: Final = 256 << 20  # a watch sends all changes of a transaction in one line
ERROR_BYTES_MAX: Final = 1000  # An error message quotes at most this much of a response.
GATEWAY_ADVICE: Final = (
    "The copy uses etcd's JSON gateway, which does not work with these certificates: migrate with a "
    "snapshot instead, as docs/etcd/migrate.md describes"
)
NO_LEASE: Final = 0
_LEASE_IDS: Final = 1 << 64  # Lease IDs are 64-bit integers, signed in etcd and unsigned in raftkv.

Json = dict[str, Any]


class EtcdFailed(Exception):
    """etcd rejected the request, or did not respond in time."""


class Compacted(Exception):
    """etcd no longer has that revision, or the changes since then."""


@dataclass(frozen=True, slots=True)
class Pair:
    """A key, with its value and its lease. `value` is None if the key was deleted."""

    key: bytes
    value: bytes | None
    lease: int  # unsigned, or NO_LEASE

    @classmethod
    def deleted(cls, key: bytes) -> Pair:
        return cls(key, value=None, lease=NO_LEASE)


@dataclass(frozen=True, slots=True)
class Page:
    """The keys from `start` up to but excluding `end`. An `end` of None is unbounded."""

    start: bytes
    end: bytes | None
    pairs: Sequence[Pair]


class _Position(NamedTuple):
    cluster_id: str
    revision: int


class Etcd:
    """Reads from one etcd cluster. A failed request is retried on the next endpoint, for up to `timeout_s`.

    A watch is not retried: its caller decides how to catch up. `user` is NAME:PASSWORD, or None to skip
    signing in. Without `tls`, https endpoints are verified against the system's CAs.

    Tasks of one event loop may call it concurrently. They share the current endpoint and the token.
    """

    def __init__(
        self, endpoints: Sequence[str], *, tls: ssl.SSLContext | None, user: str | None, timeout_s: float
    ) -> None:
        self._endpoints = cycle(endpoints)
        self._endpoint_count = len(endpoints)
        self._endpoint = next(self._endpoints)
        self._user = user
        self._timeout_s = timeout_s
        self._token: str | None = None  # None until the user has signed in, and once etcd has rejected it
        self._last_seen: _Position | None = None  # what `revision` last read; None before its first call
        connector = aiohttp.TCPConnector(ssl=tls or system_context())
        self._session = aiohttp.ClientSession(connector=connector, read_bufsize=1 << 20)

    @property
    def endpoint(self) -> str:
        """The member that calls go to, for messages. It changes when that one fails."""
        return without_credentials(self._endpoint)

    def next_endpoint(self) -> None:
        self._endpoint = next(self._endpoints)

    async def close(self) -> None:
        await self._session.close()

    async def revision(self, start: bytes, end: bytes | None) -> int:
        """Returns the current revision by reading this range, which may be all that the user can read. Raises
        EtcdFailed if the revision went backwards: etcd's data loss must not spread to the copy."""
        request = {**_range(start, end), "limit": "1", "keys_only": True}
        header = (await self._call("/v3/kv/range", request))["header"]
        now = _Position(header["cluster_id"], int(header["revision"]))
        before = self._last_seen or now
        if now.cluster_id != before.cluster_id or now.revision < before.revision:
            raise EtcdFailed(
                f"{self.endpoint} is a different etcd than before, or has lost data: its revision was "
                f"{before.revision} and is {now.revision}"
            )
        self._last_seen = now
        return now.revision

    async def pages(self, start: bytes, end: bytes | None, revision: int) -> AsyncIterator[Page]:
        """Yields the range as of the revision, in pages that cover it without a gap. Raises Compacted."""
        limit = PAGE_KEYS_FIRST
        while True:
            request = {**_range(start, end), "limit": str(limit), "revision": str(revision)}
            response = await self._call("/v3/kv/range", request)
            pairs = [_pair(kv) for kv in response.get("kvs", ())]
            if not response.get("more"):
                yield Page(start, end, pairs)
                return
            following = pairs[-1].key + b"\0"
            yield Page(start, following, pairs)
            start, limit = following, _next_page_keys(pairs)

    async def lease_seconds(self, lease: int) -> int | None:
        """Returns the lease's granted TTL, or None if it has expired."""
        signed = lease if lease < _LEASE_IDS // 2 else lease - _LEASE_IDS
        response = await self._call("/v3/lease/timetolive", {"ID": str(signed)})
        # etcd rounds the remaining time down, so a lease with none left is still alive.
        remaining_s, granted_s = int(response.get("TTL", 0)), int(response.get("grantedTTL", 0))
        return granted_s if remaining_s >= 0 and granted_s > 0 else None

    async def changes(self, start: bytes, end: bytes | None, after: int) -> AsyncGenerator[list[Pair]]:
        """Yields the changes after that revision until the connection closes. Raises Compacted."""
        request = {"create_request": {**_range(start, end), "start_revision": str(after + 1)}}
        async with self._send("/v3/watch", request, timeout_s=None) as response:
            if response.status != 200:
                raise await self._error_of(response)
            async for line in _lines(response):
                message = msgspec.json.decode(line)
                if "error" in message:
                    return  # this member is about to stop
                result = message["result"]
                if int(result.get("compact_revision", 0)):
                    raise Compacted
                if result.get("canceled"):
                    raise EtcdFailed(f"etcd ended the watch: {result.get('cancel_reason') or 'no reason'}")
                if "events" in result:
                    yield [_changed(event) for event in result["events"]]

    async def _call(self, path: str, request: Json) -> Json:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._timeout_s
        failures = 0
        while True:
            try:
                return await self._call_once(path, request, deadline - loop.time())
            except (aiohttp.ClientError, OSError, TimeoutError) as error:
                failures += 1
                reason = f"{self.endpoint}: {str(error) or type(error).__name__}"
            if loop.time() >= deadline:
                raise EtcdFailed(f"no response from etcd in {self._timeout_s:g} s: {reason}")
            self.next_endpoint()
            if failures % self._endpoint_count == 0:
                await asyncio.sleep(PAUSE_SECONDS)

    async def _call_once(self, path: str, request: Json, remaining_s: float) -> Json:
        """Raises aiohttp.ClientError, OSError or TimeoutError if another attempt may succeed."""
        # A frozen member must leave time for the others.
        attempt_s = max(ATTEMPT_SECONDS_MIN, remaining_s / self._endpoint_count)
        if self._user and self._token is None:
            await self._sign_in(self._user, attempt_s)
        token = self._token
        async with self._send(path, request, timeout_s=attempt_s) as response:
            if response.status == 200:
                return msgspec.json.decode(await response.read(), type=Json)
            if response.status == 401 and token:  # etcd's tokens expire after 5 minutes, or with a restart.
                if self._token == token:  # Another call may have signed in already.
                    self._token = None
                raise aiohttp.ClientError("the token has expired")
            # A TLS error between the gateway and its own member would only happen again.
            if response.status >= 500 and b"remote error: tls" not in await response.read():
                raise aiohttp.ClientError(f"status {response.status}")
            raise await self._error_of(response)

    async def _sign_in(self, user: str, timeout_s: float) -> None:
        name, _, password = user.partition(":")
        credentials = {"name": name, "password": password}
        async with self._send("/v3/auth/authenticate", credentials, timeout_s=timeout_s) as response:
            if response.status != 200:
                raise await self._error_of(response)
            self._token = (await response.json())["token"]

    def _send(
        self, path: str, request: Json, *, timeout_s: float | None
    ) -> AbstractAsyncContextManager[aiohttp.ClientResponse]:
        timeout = aiohttp.ClientTimeout(total=timeout_s, sock_connect=self._timeout_s)
        headers = {} if self._token is None else {"Authorization": self._token}
        return self._session.post(
            self._endpoint + path, data=msgspec.json.encode(request), headers=headers, timeout=timeout
        )

    async def _error_of(self, response: aiohttp.ClientResponse) -> EtcdFailed | Compacted:
        """Returns the error to raise for a response that a retry would not change."""
        text = (await response.read())[:ERROR_BYTES_MAX].decode(errors="replace").strip()
        if "required revision has been compacted" in text:
            return Compacted()
        if response.status == 404:
            text = "/v3 was not found; it requires etcd 3.4 or later, without --enable-grpc-gateway=false"
        if "against gateway" in text or "remote error: tls" in text:
            text += f". {GATEWAY_ADVICE}"
        return EtcdFailed(f"{self.endpoint} refused the request: {text or response.status}")


def _next_page_keys(previous: Sequence[Pair]) -> int:
    """Returns how many keys make PAGE_BYTES, if their values are like those of the previous page."""
    size = sum(len(pair.value or b"") for pair in previous)
    fitting = PAGE_BYTES * len(previous) // max(1, size)
    return max(1, min(PAGE_KEYS_MAX, fitting))


def _range(start: bytes, end: bytes | None) -> Json:
    """In etcd, a zero byte is the lowest key, and as `range_end` means no upper bound."""
    return {"key": _encoded(start or b"\0"), "range_end": _encoded(end or b"\0")}


def _encoded(key: bytes) -> str:
    return b64encode(key).decode()


def _pair(kv: Mapping[str, str]) -> Pair:
    lease = int(kv.get("lease", 0)) % _LEASE_IDS
    return Pair(b64decode(kv["key"]), b64decode(kv.get("value", "")), lease)


def _changed(event: Json) -> Pair:
    pair = _pair(event["kv"])
    return Pair.deleted(pair.key) if event.get("type") == "DELETE" else pair


async def _lines(response: aiohttp.ClientResponse) -> AsyncIterator[bytes]:
    """Yields lines of up to MESSAGE_BYTES_MAX bytes."""
    parts: list[bytes] = []
    size = 0
    async for chunk in response.content.iter_any():
        *lines, rest = chunk.split(b"\n")
        for line in lines:
            yield b"".join([*parts, line])
            parts, size = [], 0
        parts.append(rest)
        size += len(rest)
        if size > MESSAGE_BYTES_MAX:
            raise EtcdFailed(f"etcd sent a line of more than {MESSAGE_BYTES_MAX} bytes")
