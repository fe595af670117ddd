"""A scripted HTTP server on a real socket: the next step of the script handles each request.

It simulates a node that misbehaves on demand, for example by dropping the connection after reading a request,
or by never responding.
"""

from __future__ import annotations

import asyncio
import json
import socket
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from types import TracebackType
from typing import Self


@dataclass(frozen=True)
class Request:
    method: str
    target: str
    headers: Mapping[str, str]
    body: bytes
    connection: int  # counts the connections that the node has accepted

    @property
    def idempotency_key(self) -> str | None:
        return self.headers.get("idempotency-key")


@dataclass(frozen=True)
class Reply:
    status: int = 200
    body: bytes = b"{}"
    headers: Mapping[str, str] = field(default_factory=dict)
    is_from_node: bool = True  # Otherwise it is a proxy's own.


@dataclass(frozen=True)
class Drop:
    """Reads the request and closes the connection without responding."""


@dataclass(frozen=True)
class Silence:
    """Reads the request and never responds."""


@dataclass(frozen=True)
class Raw:
    """Writes these bytes as the response, then closes the connection or stays silent."""

    data: bytes
    silent: bool = False


Word = Reply | Drop | Silence | Raw
Script = list[Word | Callable[[Request], Word]]


def problem(
    status: int,
    code: str,
    *,
    outcome: str = "not_applied",
    retryable: bool = False,
    settled: bool = False,
    **fields: object,
) -> Reply:
    document = {
        "status": status,
        "code": code,
        "detail": "said so",
        "outcome": outcome,
        "retryable": retryable,
        "settled": settled,
    }
    headers = {"Content-Type": "application/problem+json", "Request-Id": "r1"}
    headers |= {str(name).replace("_", "-"): str(value) for name, value in fields.items()}
    return Reply(status, json.dumps(document).encode(), headers)


def written(revision: int = 1, status: int = 201, **headers: str) -> Reply:
    return Reply(status, json.dumps({"revision": revision}).encode(), headers)


def redirect(url: str, status: int = 307) -> Reply:
    return Reply(status, b"", {"Location": url + "/v1/kv/k", "Raftkv-Leader": url})


def refused_port() -> str:
    """Returns a URL where nothing listens. The socket stays open so that no other test gets the port."""
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        port = sock.getsockname()[1]
        sock.detach()
    return f"http://127.0.0.1:{port}"


CONTINUE = b"HTTP/1.1 100 Continue\r\n\r\n"


class FakeNode:
    """Records the requests in order in `requests`. The last step of the script repeats."""

    def __init__(
        self, *script: Word | Callable[[Request], Word], address: tuple[str, int] = ("127.0.0.1", 0)
    ) -> None:
        self.script: Script = list(script)
        self.requests: list[Request] = []
        self.connections = 0
        self._server: asyncio.Server | None = None
        self._open: set[asyncio.StreamWriter] = set()
        self._host, self._port = address

    @property
    def open_connections(self) -> int:
        return len(self._open)

    @property
    def url(self) -> str:
        return f"http://{self._host}:{self._port}"

    async def __aenter__(self) -> Self:
        # With asyncio's default backlog, the kernel drops part of a connection burst for a second or more.
        self._server = await asyncio.start_server(self._serve, self._host, self._port, backlog=1024)
        self._port = self._server.sockets[0].getsockname()[1]
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.stop()

    async def stop(self) -> None:
        """Refuses connections from now on."""
        if self._server is None:
            return
        server, self._server = self._server, None
        # asyncio can't serve connections accepted while the server closes, and leaves them open.
        for listening in server.sockets:
            asyncio.get_running_loop().remove_reader(listening.fileno())
        for _ in range(5):  # enough loop iterations for `_serve` to get the last one
            await asyncio.sleep(0)
        server.close()
        for writer in list(self._open):
            writer.transport.abort()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        number = self.connections
        self._open.add(writer)
        try:
            while self._server is not None and (request := await _read_request(reader, number)) is not None:
                self.requests.append(request)
                if "expect" in request.headers:
                    writer.write(CONTINUE)
                if not await self._respond(request, writer):
                    break
        except (ConnectionError, asyncio.IncompleteReadError):
            pass
        finally:
            self._open.discard(writer)
            writer.transport.abort()

    async def _respond(self, request: Request, writer: asyncio.StreamWriter) -> bool:
        step = self.script.pop(0) if len(self.script) > 1 else self.script[0]
        if not isinstance(step, Reply | Drop | Silence | Raw):
            step = step(request)
        match step:
            case Drop():
                return False
            case Silence():
                await asyncio.Event().wait()
                return False
            case Raw(data, silent):
                writer.write(data)
                await writer.drain()
                if silent:
                    await asyncio.Event().wait()
                return False
            case Reply(status, body, headers):
                lines = [f"HTTP/1.1 {status} Said", f"Content-Length: {len(body)}"]
                lines += ["Raftkv-Served-By: n1"] if step.is_from_node else []
                lines += [f"{name}: {value}" for name, value in headers.items()]
                writer.write("\r\n".join([*lines, "", ""]).encode() + body)
                await writer.drain()
        return (
            "transfer-encoding" not in request.headers
        )  # a streamed body is not read, so no request can follow it


async def _read_request(reader: asyncio.StreamReader, connection: int) -> Request | None:
    line = await reader.readline()
    if not line:
        return None
    method, target, _ = line.decode().split()
    headers: dict[str, str] = {}
    while (line := await reader.readline()) not in (b"\r\n", b""):
        name, _, value = line.decode().partition(":")
        headers[name.lower()] = value.strip()
    body = await reader.readexactly(int(headers.get("content-length", 0)))
    return Request(method, target, headers, body, connection)
