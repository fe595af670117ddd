"""Lets a protocol that writes to a socket, such as a watch, write to an HTTP/2 stream instead."""

from __future__ import annotations

import asyncio
from typing import Any

from raftkv.api.wire.http2.frames import INTERNAL_ERROR
from raftkv.api.wire.http2.streams import Stream


class StreamTransport(asyncio.Transport):
    """Presents a stream as a write-only transport."""

    def __init__(self, stream: Stream, protocol: asyncio.Protocol) -> None:
        super().__init__()
        self._stream = stream
        self._protocol = protocol
        self._paused = False
        stream.subscribe(on_lost=self._lost, on_sent=self._sent)

    def write(self, data: Any) -> None:
        self._stream.send(data)
        if self._stream.has_unsent and not self._paused:
            self._paused = True
            self._protocol.pause_writing()

    def _sent(self) -> None:
        if self._paused:
            self._paused = False
            self._protocol.resume_writing()

    def _lost(self) -> None:
        protocol, self._protocol = self._protocol, asyncio.Protocol()  # A cycle would keep both in memory.
        protocol.connection_lost(None)

    def is_closing(self) -> bool:
        return self._stream.ended

    def close(self) -> None:
        """The stream sends the rest by itself, within its own timeout."""
        self._stream.end()
        asyncio.get_running_loop().call_soon(self._lost)

    def abort(self) -> None:
        self._stream.reset_and_notify(INTERNAL_ERROR)
