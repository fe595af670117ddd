"""Passes long writes to TLS in slices, so that an idle connection holds little memory.

The event loop encrypts each write as a whole, into a buffer of OpenSSL's that never shrinks. Every open
connection would thus keep more memory than its largest response, and the node's memory limits could neither
count nor free it.
"""

from __future__ import annotations

import asyncio
import ssl
from collections import deque
from collections.abc import Iterable
from typing import Any, Final, cast

from raftkv.net.tls.transports import was_reset

SLICE_BYTES: Final = 64 << 10
QUEUED_BYTES_MAX: Final = 512 << 10  # asyncio's own limit for TLS


class FlushingSSLObject(ssl.SSLObject):
    """Encrypts the slices that still wait when TLS shuts down. It is the `sslobject_class` of the API's port.

    A client may close its half of the TCP connection, and go on reading. The transport then accepts no more
    writes, but still sends what is encrypted. uvloop does not notify the protocol of this, and only calls
    `unwrap`.
    """

    unsent: deque[memoryview] | None = None

    def flush(self) -> None:
        while self.unsent:
            data = self.unsent.popleft()
            while data:
                data = data[self.write(data) :]

    def unwrap(self) -> None:
        self.flush()
        super().unwrap()


class SlicedWrites(asyncio.Transport, asyncio.Protocol):
    """Sits between a TLS transport and `protocol`. It is the transport's protocol, and the protocol's
    transport.

    Flow control is that of asyncio's TLS: the write that fills the socket is accepted whole. Only the writes
    that queue behind it count as buffered, and can pause the protocol. The HTTP server (`api/http/http1.py`)
    accounts for the memory of that first write itself.
    """

    _transport: asyncio.Transport  # from `connection_made` on
    _tls: FlushingSSLObject

    def __init__(self, protocol: asyncio.Protocol) -> None:
        self._is_full = False  # The transport has paused this object. Otherwise `_unsent` is empty.
        self._unsent: deque[memoryview] = deque()
        self._queued_bytes = 0  # written since the transport became full
        self._close_waits = False  # `close` was called, and takes effect once `_unsent` is empty.
        self.set_protocol(protocol)

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = cast(asyncio.Protocol, protocol)
        self.data_received = self._protocol.data_received  # type: ignore[method-assign]  # saves a call

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(SLICE_BYTES // 2)
        self._tls = transport.get_extra_info("ssl_object")
        self._tls.unsent = self._unsent
        self._protocol.connection_made(self)

    def write(self, data: Any) -> None:
        """Data that must be queued is copied, unless it is `bytes`, because the caller may reuse its
        buffer."""
        if self._is_full:
            if self._close_waits:
                return
            self._unsent.append(memoryview(bytes(data)))
            self._queued_bytes += len(data)
            if self._queued_bytes - len(data) < QUEUED_BYTES_MAX <= self._queued_bytes:
                self._protocol.pause_writing()
        elif len(data) <= SLICE_BYTES:
            self._transport.write(data)
        else:
            self._unsent.append(memoryview(bytes(data)))
            self._write_slices()

    def writelines(self, list_of_data: Iterable[Any]) -> None:
        for data in list_of_data:
            self.write(data)

    def _write_slices(self) -> None:
        while self._unsent and not self._is_full:
            if was_reset(self._transport):  # asyncio would take every slice, and warn of each.
                self.abort()
                return
            data = self._unsent.popleft()
            if len(data) > SLICE_BYTES:
                self._unsent.appendleft(data[SLICE_BYTES:])
            self._transport.write(data[:SLICE_BYTES])

    def pause_writing(self) -> None:
        self._is_full = True

    def resume_writing(self) -> None:
        self._is_full = False
        self._write_slices()
        if self._close_waits:
            self.close()
        elif not self._is_full:
            queued_bytes, self._queued_bytes = self._queued_bytes, 0
            if queued_bytes >= QUEUED_BYTES_MAX:
                self._protocol.resume_writing()

    def get_write_buffer_size(self) -> int:
        """It shrinks as the client reads, which is how a slow client is told from a stalled one."""
        return min(self._queued_bytes, sum(map(len, self._unsent)))

    def close(self) -> None:
        """The TLS shutdown has a fixed timeout, which would cut off a slow client. So the shutdown begins
        only after the last slice has been written. As without TLS, the protocol must abort if its client
        stops reading."""
        self._close_waits = bool(self._unsent)
        if self._close_waits:
            self.data_received = asyncio.Protocol().data_received  # type: ignore[method-assign]
        elif not self._transport.is_closing():
            self._transport.close()

    def eof_received(self) -> bool | None:
        stays_open = self._protocol.eof_received()
        self._tls.flush()  # TLS shuts down next, for which asyncio doesn't always call `unwrap`.
        return stays_open

    def abort(self) -> None:
        self._unsent.clear()
        self._transport.abort()

    def connection_lost(self, error: Exception | None) -> None:
        self._unsent.clear()
        self._protocol.connection_lost(error)
        self.set_protocol(asyncio.Protocol())  # This breaks a reference cycle with the old protocol.

    def is_closing(self) -> bool:
        return self._close_waits or self._transport.is_closing()

    def pause_reading(self) -> None:
        self._transport.pause_reading()

    def resume_reading(self) -> None:
        self._transport.resume_reading()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._transport.get_extra_info(name, default)
