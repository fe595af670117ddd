"""Follows a watch over HTTP."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

from tests.contract.plain import DEADLINE_S, Connection, Http, request

LINES = {"Accept": "application/x-ndjson"}


@dataclass
class Stream:
    """The client side of an open watch."""

    connection: Connection
    status: int
    headers: dict[str, str]

    async def data(self) -> bytes:
        """Returns the next chunk, which is empty at the end."""
        async with asyncio.timeout(DEADLINE_S):
            size = int(await self.connection.reader.readline(), 16)
            data = await self.connection.reader.readexactly(size + 2)
            return data[:-2]

    async def lines(self, count: int) -> list[Any]:
        received: list[Any] = []
        while len(received) < count:
            data = await self.data()
            assert data, f"the stream ended after {received}"
            received += map(json.loads, data.splitlines())
        return received

    async def revisions(self, count: int) -> list[int]:
        """Returns the revisions of the next changes, skipping progress messages."""
        received: list[int] = []
        while len(received) < count:
            received += [line["revision"] for line in await self.lines(1) if "changes" in line]
        return received


@asynccontextmanager
async def watching(http: Http, query: str, headers: dict[str, str] = LINES) -> AsyncIterator[Stream]:
    async with http.connect() as connection:
        connection.send(request("GET", f"/v1/watch?{query}", headers=list(headers.items())))
        status, response_headers = await connection._head()
        yield Stream(connection, status, dict(response_headers))
