"""Delays the output of connections until the event loop's next iteration, so that responses share a write."""

from __future__ import annotations

import asyncio
from typing import Protocol


class Flushable(Protocol):
    def flush(self) -> None:
        """Writes the output that is ready."""


class Flusher:
    """The connections of one server that have output to write."""

    __slots__ = ("_flushes", "_last_immediate")

    def __init__(self) -> None:
        self._last_immediate: int | None = None  # the `id` of the connection with the last immediate response
        self._flushes: dict[Flushable, None] = {}  # an ordered set; `_flush` is scheduled if it has any

    def flush_soon(self, connection: Flushable) -> None:
        """Flushes after the callbacks that are ready now, so that many responses share one write."""
        if not self._flushes:
            asyncio.get_running_loop().call_soon(self._flush)
        self._flushes[connection] = None

    def flush_immediate_response(self, connection: Flushable) -> None:
        """Flushes a response that needed no waiting, such as a stale read. With several active clients, all
        pending requests are read first, which saves a quarter of the time per request. A lone client gets its
        response at once."""
        before, self._last_immediate = self._last_immediate, id(connection)
        if before == id(connection):
            connection.flush()
        else:
            self.flush_soon(connection)

    def _flush(self) -> None:
        flushes, self._flushes = self._flushes, {}
        for connection in flushes:
            connection.flush()
