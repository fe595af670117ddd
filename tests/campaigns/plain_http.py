"""A minimal HTTP/1.1 client that never retries a request, and reports whether it was sent.

HTTP libraries silently retry a PUT when a keep-alive connection drops, which would corrupt a recorded
history. Here one call is one request, with exactly one outcome: a `Response`; `NotSent`, if the server cannot
have seen it; or `NoResponse`, if it may have taken effect.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from dataclasses import dataclass

Address = tuple[str, int]
Body = bytes | AsyncIterator[bytes]  # Chunks are sent while the response arrives.

HEAD_BYTES_MAX = 64 * 1024  # response headers; our nodes send a few hundred bytes


class NotSent(Exception):
    """No part of the request reached the server."""


class NoResponse(Exception):
    """The request was sent, at least in part, but no complete response arrived."""

    def __init__(self, detail: str, *, has_head: bool = False, is_held_by_window: bool = False) -> None:
        super().__init__(detail)
        self.has_head = has_head  # Only the body of the response is missing.
        self.is_held_by_window = is_held_by_window  # That body was arriving as fast as the client allowed.


@dataclass(frozen=True, slots=True)
class Response:
    """`headers` has lowercase names, and keeps the last value of a repeated header."""

    status: int
    headers: Mapping[str, str]
    body: bytes


class Connection:
    """A connection to one server, opened on demand and reused. It carries one request at a time."""

    def __init__(self, address: Address, tls: ssl.SSLContext | None = None) -> None:
        self._address = address
        self._tls = tls
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def request(
        self,
        method: str,
        target: str,
        headers: Mapping[str, str] | None = None,
        body: bytes = b"",
        *,
        timeout_s: float,
    ) -> Response:
        """`target` must be percent-encoded. On failure, closes the connection and raises NotSent or
        NoResponse.
        """
        sent = has_head = False
        try:
            async with asyncio.timeout(timeout_s):
                reader, writer = await self._open()
                sent = True
                writer.write(self._encode(method, target, headers or {}, body))
                await writer.drain()
                status, fields = await _read_final_head(reader)
                has_head = True
                response = Response(status, fields, await _read_body(reader, status, fields))
        except (OSError, TimeoutError, EOFError, ValueError, asyncio.LimitOverrunError) as error:
            self.close()
            detail = f"{method} {target} at {self._address[0]}:{self._address[1]}: {error!r}"
            raise (NoResponse(detail, has_head=has_head) if sent else NotSent(detail)) from error
        except asyncio.CancelledError:
            self.close()
            raise
        if fields.get("connection", "").lower() == "close":
            self.close()
        return response

    async def stream(
        self, method: str, target: str, headers: Mapping[str, str], body: Body = b""
    ) -> AsyncGenerator[tuple[int, bytes], None]:
        """Yields the status with each chunk of the response, and then closes the connection.

        A response that isn't chunked is one chunk. Raises NoResponse if the connection fails.
        """
        sending: asyncio.Task[None] | None = None
        try:
            reader, writer = await self._open()
            writer.write(self._encode(method, target, headers, body))
            if not isinstance(body, bytes):
                sending = asyncio.create_task(_write_chunks(writer, body))
            status, fields = await _read_head(reader)
            if "transfer-encoding" not in fields:
                yield status, await reader.readexactly(int(fields["content-length"]))
                return
            while chunk := await _read_chunk(reader):
                yield status, chunk
        except (OSError, EOFError) as error:
            raise NoResponse(f"{method} {target}: {error!r}") from error
        finally:
            if sending is not None:
                sending.cancel()
            self.close()

    @property
    def stale(self) -> bool:
        """Whether the server has closed this idle connection."""
        return self._streams is not None and self._streams[0].at_eof()

    def close(self) -> None:
        if self._streams is not None:
            self._streams[1].transport.abort()
            self._streams = None

    async def _open(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        if self.stale:
            self.close()  # No part of this request was sent on it.
        if self._streams is None:
            self._streams = await asyncio.open_connection(*self._address, limit=HEAD_BYTES_MAX, ssl=self._tls)
        return self._streams

    def _encode(self, method: str, target: str, headers: Mapping[str, str], body: Body) -> bytes:
        lines = [f"{method} {target} HTTP/1.1", f"Host: {self._address[0]}:{self._address[1]}"]
        lines += [f"{name}: {value}" for name, value in headers.items()]
        if not isinstance(body, bytes):
            lines.append("Transfer-Encoding: chunked")
            body = b""
        elif body or method in ("PUT", "POST"):
            lines.append(f"Content-Length: {len(body)}")
        return "\r\n".join([*lines, "", ""]).encode() + body


async def _write_chunks(writer: asyncio.StreamWriter, chunks: AsyncIterator[bytes]) -> None:
    async for chunk in chunks:
        if writer.is_closing():
            return
        writer.write(b"%x\r\n%b\r\n" % (len(chunk), chunk))
    writer.write(b"0\r\n\r\n")


async def _read_final_head(reader: asyncio.StreamReader) -> tuple[int, dict[str, str]]:
    status, headers = await _read_head(reader)
    while 100 <= status < 200:
        status, headers = await _read_head(reader)
    return status, headers


async def _read_body(reader: asyncio.StreamReader, status: int, headers: Mapping[str, str]) -> bytes:
    if status in (204, 304):
        return b""
    if headers.get("transfer-encoding", "").lower() == "chunked":
        return await _read_chunks(reader)
    return await reader.readexactly(int(headers["content-length"]))


async def _read_head(reader: asyncio.StreamReader) -> tuple[int, dict[str, str]]:
    head = await reader.readuntil(b"\r\n\r\n")
    first, *lines = head.decode("latin-1").split("\r\n")[:-2]
    headers = {}
    for line in lines:
        name, _, value = line.partition(":")
        headers[name.strip().lower()] = value.strip()
    version, status, *_ = first.split(" ", 2)
    if version != "HTTP/1.1":
        raise ValueError(f"the response begins with {first!r}")
    if "content-length" not in headers and "transfer-encoding" not in headers:
        headers["content-length"] = "0"
    return int(status), headers


async def _read_chunks(reader: asyncio.StreamReader) -> bytes:
    parts: list[bytes] = []
    while part := await _read_chunk(reader):
        parts.append(part)
    return b"".join(parts)


async def _read_chunk(reader: asyncio.StreamReader) -> bytes:
    """Reads one chunk. The last chunk is empty."""
    line = await reader.readuntil(b"\r\n")
    return (await reader.readexactly(int(line.split(b";")[0], 16) + 2))[:-2]
