"""A raw HTTP client, which sends requests that no library would and parses responses strictly."""

from __future__ import annotations

import asyncio
import json
import ssl
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import pytest

DEADLINE_S = 60.0  # Below a node's idle timeout, which would otherwise satisfy every wait for a disconnect.


@dataclass(frozen=True)
class Reply:
    """An HTTP response, with lowercase header names.

    `continued` is true if a 100 Continue preceded it, and `ended` if its body is complete.
    """

    status: int
    headers: Mapping[str, str]
    body: bytes
    continued: bool = False
    ended: bool = True

    @property
    def json(self) -> Any:
        return json.loads(self.body)

    @property
    def lines(self) -> list[Any]:
        return [json.loads(line) for line in self.body.splitlines()]


@dataclass
class Connection:
    """An HTTP/1.1 connection, used as an async context manager."""

    host: str
    port: int
    tls: ssl.SSLContext | None = None
    reader: asyncio.StreamReader = field(init=False)
    writer: asyncio.StreamWriter = field(init=False)

    async def __aenter__(self) -> Connection:
        self.reader, self.writer = await asyncio.open_connection(
            self.host, self.port, limit=1 << 24, ssl=self.tls
        )
        return self

    async def __aexit__(self, *failure: object) -> None:
        self.writer.close()
        with suppress(OSError):
            await self.writer.wait_closed()

    def send(self, data: bytes) -> None:
        self.writer.write(data)

    def end(self) -> None:
        """Half-closes the connection, which asyncio cannot do over TLS."""
        if self.tls is not None:
            pytest.skip("asyncio cannot half-close a TLS connection")
        self.writer.write_eof()

    async def reply(self, method: str = "GET") -> Reply:
        async with asyncio.timeout(DEADLINE_S):
            status, headers = await self._head()
            continued = status == 100
            if continued:
                status, headers = await self._head()
            body, ended = await self._body(method, status, headers)
            return Reply(status, headers, body, continued, ended)

    async def closed(self) -> bool:
        """Discards input until the peer closes the connection."""
        async with asyncio.timeout(DEADLINE_S):
            with suppress(ConnectionError):
                await self.reader.read()
            return True

    async def _head(self) -> tuple[int, dict[str, str]]:
        first = (await self.reader.readuntil(b"\r\n")).decode("latin-1").rstrip("\r\n")
        version, status, _ = first.split(" ", 2)
        assert version == "HTTP/1.1"
        headers: dict[str, str] = {}
        while (line := await self.reader.readuntil(b"\r\n")) != b"\r\n":
            name, colon, value = line.decode("latin-1").partition(":")
            assert colon, line
            name = name.lower()
            assert name not in headers, f"duplicate header {name}"
            headers[name] = value.strip()
        return int(status), headers

    async def _body(self, method: str, status: int, headers: Mapping[str, str]) -> tuple[bytes, bool]:
        if method == "HEAD" or status in (204, 304):
            return b"", True
        if headers.get("transfer-encoding") == "chunked":
            return await self._chunks()
        return await self.reader.readexactly(int(headers["content-length"])), True

    async def _chunks(self) -> tuple[bytes, bool]:
        body = b""
        try:
            while size := int(await self.reader.readuntil(b"\r\n"), 16):
                body += await self.reader.readexactly(size)
                assert await self.reader.readexactly(2) == b"\r\n"
            await self.reader.readuntil(b"\r\n")
        except (asyncio.IncompleteReadError, ConnectionError):
            return body, False
        return body, True


def request(
    method: str,
    target: str | bytes,
    headers: Sequence[tuple[str, str]] = (),
    body: bytes | None = None,
    *,
    length: bool = True,
) -> bytes:
    """Encodes a request, adding a Host header and, if there is a body, Content-Length."""
    raw_target = target.encode() if isinstance(target, str) else target
    lines = [method.encode() + b" " + raw_target + b" HTTP/1.1"]
    if not any(name == "Host" for name, _ in headers):
        lines.append(b"Host: test")
    lines += [f"{name}: {value}".encode("latin-1") for name, value in headers]
    if body is not None and length:
        lines.append(b"Content-Length: %d" % len(body))
    return b"\r\n".join(lines) + b"\r\n\r\n" + (body or b"")


def multi_get_request(keys: Sequence[str], headers: Sequence[tuple[str, str]] = ()) -> bytes:
    """Returns a request that reads all of the keys in one buffered response."""
    body = json.dumps({"success": [{"get": {"key": key}} for key in keys]}).encode()
    return request("POST", "/v1/txn", headers, body)


@dataclass(frozen=True)
class Http:
    """Sends each request to one node on a new connection, adding `headers` to all of them."""

    host: str
    port: int
    headers: tuple[tuple[str, str], ...] = ()
    tls: ssl.SSLContext | None = None

    def connect(self) -> Connection:
        return Connection(self.host, self.port, self.tls)

    async def raw(self, data: bytes, *, method: str = "GET", half_close: bool = False) -> Reply:
        async with self.connect() as connection:
            connection.send(data)
            if half_close:
                connection.end()
            return await connection.reply(method)

    async def __call__(
        self,
        method: str,
        target: str | bytes,
        body: bytes | None = None,
        headers: Mapping[str, str] | Sequence[tuple[str, str]] = (),
    ) -> Reply:
        pairs = list(headers.items()) if isinstance(headers, Mapping) else list(headers)
        return await self.raw(request(method, target, [*self.headers, *pairs], body), method=method)


@dataclass(frozen=True)
class KeptAlive(Http):
    """Reuses its connection, which makes a sweep of many requests cheaper."""

    _open: list[Connection] = field(default_factory=list)

    async def raw(self, data: bytes, *, method: str = "GET", half_close: bool = False) -> Reply:
        assert not half_close
        if not self._open:
            self._open.append(await self.connect().__aenter__())
        self._open[0].send(data)
        reply = await self._open[0].reply(method)
        if reply.headers.get("connection") == "close" or not reply.ended:
            await self.aclose()
        return reply

    async def aclose(self) -> None:
        if self._open:
            await self._open.pop().__aexit__()
