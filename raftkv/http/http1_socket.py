"""The socket of an HTTP/1.1 connection: its buffers, backpressure, and its share of the server's limits.

A connection uses a connection slot, and memory for incomplete requests and for responses that the client has
not read. Both come from budgets that all clients share (`raftkv/budget.py`), so it may be evicted for
another. Nothing here knows the syntax of HTTP.
"""

from __future__ import annotations

import asyncio
from time import monotonic
from typing import Final

from raftkv.budget import Budget, Holder, Part
from raftkv.http.connection import Server, Stall
from raftkv.net.tls.transports import bytes_taken, secured, unsent_mark

JOINED_BYTES_MAX: Final = 64 << 10  # of responses that are joined into one write
# The parser may leave this many bytes over without starting a charge: enough for a typical request's head.
FREE_BYTES: Final = 4 << 10


class ClientSocket:
    """Writes to a client as fast as it reads, and charges the budgets for what the connection holds.

    `holder` is the connection, which the budgets ask before they evict it. The connection's other parts read
    the public fields. Only `Connection.data_received` and `Responder.flush` also write to them, since those
    run for every request.
    """

    __slots__ = (
        "_abandoned",
        "_charged_to",
        "_delivered",
        "_drained",
        "_holder",
        "_long_response_bytes",
        "_loop",
        "_server",
        "_slot",
        "_stream_bytes",
        "_unsent_bytes",
        "active_at",
        "client_ended",
        "memory",
        "stalled",
        "transport",
        "unparsed",
        "unparsed_since",
    )

    def __init__(self, server: Server, holder: Holder) -> None:
        self._server = server
        self._holder = holder
        self._loop = asyncio.get_running_loop()
        self.transport: asyncio.Transport  # asyncio provides it only after it has created the connection
        self.active_at = monotonic()  # when the last bytes arrived, or the last response left
        self._abandoned = False  # See `abandon`.

        # Input.
        self.unparsed = b""  # received, but not yet part of a request; `account_memory` charges for it
        # Since when the client owes the rest of a request: of the one in `unparsed`, or of a skipped body.
        self.unparsed_since = 0.0
        self.client_ended = False  # The client has sent EOF. It may still be reading.

        # Output.
        self.stalled: Stall | None = None  # set while the write buffer is full, and after `close`
        self._stream_bytes = 0  # held to produce the rest of a streamed response
        self._unsent_bytes = 0  # held because the client has not read them, including `_stream_bytes`
        self._drained: asyncio.Future[None] | None = None  # wakes `drain`
        # TLS hides a slow client behind a second buffer, so the periodic check has to look for one.
        self._delivered = 0  # how many bytes the client had acknowledged at the last check
        self._long_response_bytes = 0  # of a response that may still be in that buffer, or 0 if none is

        # The shares of the budgets.
        self._charged_to = ""  # a token's id or an address, from `take_slot` on
        self._slot: Part | None = None  # None if the connection has not been admitted
        self.memory: Part | None = None  # the charge for `unparsed` and `_unsent_bytes`, while there is one

    def attach(self, transport: asyncio.Transport) -> None:
        self.transport = transport

    def buffer(self, data: bytes) -> None:
        """Keeps bytes that can't be parsed yet, and charges for them."""
        self.unparsed += data
        self.account_memory()

    def take_unparsed(self) -> bytes:
        unparsed, self.unparsed = self.unparsed, b""
        return unparsed

    def replace_unparsed(self, data: bytes, *, is_new_request: bool) -> None:
        """Keeps what the parser has left over. Each request has its own time to become complete."""
        if is_new_request:
            self.unparsed_since = self.active_at
        self.unparsed = data
        if len(data) > FREE_BYTES or self.memory is not None:
            self.account_memory()

    def restart_input_timer(self, now: float) -> None:
        """The time in which the server did not read does not count against the client."""
        self.unparsed_since = now

    def note_activity(self) -> None:
        self.active_at = monotonic()

    def note_eof(self) -> None:
        self.client_ended = True

    def take_slot(self, slots: Budget, address: str) -> bool:
        """Admits the connection. Returns False if there is no room for it."""
        self._charged_to = address
        self._slot = slots.take(address, self._holder)
        return self._slot is not None

    def charge_to(self, caller: str) -> None:
        """Moves the connection's shares to another caller."""
        self._charged_to = caller
        for part in (self._slot, self.memory):
            if part is not None:
                part.move(caller)

    def account_memory(self) -> None:
        """Updates the memory that this connection is charged for, and evicts it if there is no room."""
        size = len(self.unparsed) + self._unsent_bytes
        if self.memory is None:
            self.memory = Part(self._server.memory, self._charged_to, self._holder)
        if not self.memory.resize(size):
            self._holder.evict()
        elif not size:
            self.memory = None

    def hold_for_stream(self, size: int) -> None:
        """Notes the memory that a streamed response keeps. It is charged only while the client is slow."""
        self._stream_bytes = size

    def release_for_stream(self, size: int) -> None:
        """Takes back up to `size` bytes of `hold_for_stream`."""
        self._stream_bytes = max(0, self._stream_bytes - size)

    def release_shares(self) -> None:
        """Call this only once nothing is left to send, since an unread response still takes up memory."""
        self._unsent_bytes = 0
        for part in (self._slot, self.memory):
            if part is not None:
                part.release()

    def write(self, *parts: bytes) -> None:
        """Writes without waiting. Raises ConnectionResetError if the client is gone."""
        if self._is_unusable:
            raise ConnectionResetError("the client is gone")
        size = sum(map(len, parts))
        self._server.bytes_sent += size
        self.transport.writelines(parts)
        if size >= JOINED_BYTES_MAX:
            self.note_long_response(size)

    async def drain(self) -> None:
        """Returns once the client has read enough to continue, or is gone."""
        while self.stalled is not None and not self._is_unusable:
            self._drained = self._loop.create_future()
            await self._drained

    def _wake_stream(self) -> None:
        if self._drained is not None and not self._drained.done():
            self._drained.set_result(None)

    def pause_writing(self) -> None:
        self.stalled = Stall(unsent_mark(self.transport))
        self._unsent_bytes = self.transport.get_write_buffer_size() + self._stream_bytes
        self._loop.call_soon(self.account_memory)  # not now, since the transport is in the middle of a write

    def resume_writing(self) -> None:
        self.stalled = None
        self._unsent_bytes = 0
        if self.memory is not None:
            self.account_memory()
        self.active_at = monotonic()
        self._wake_stream()

    def note_long_response(self, size: int) -> None:
        """With TLS, a long response waits in the layer below. Only the next one causes `pause_writing`."""
        if secured(self.transport):
            self._long_response_bytes = size

    def account_long_response(self) -> None:
        """Charges for the response of `note_long_response` until the client has received it."""
        if not self._long_response_bytes:
            return
        if bytes_taken(self.transport) is None:  # Nothing is in flight, or the system can't tell.
            self._unsent_bytes = self._long_response_bytes = 0
        else:
            self._unsent_bytes = self._long_response_bytes + self._stream_bytes
        self.account_memory()

    def note_tls_progress(self, now: float) -> None:
        """Counts it as activity if a client with TLS has read more of its response since the last call."""
        delivered = bytes_taken(self.transport)
        if delivered is not None and delivered != self._delivered:
            self._delivered, self.active_at = delivered, now

    def close(self) -> None:
        """Closes gracefully: buffered data is still delivered as long as the client keeps reading."""
        if not self.transport.is_closing():  # after a second `close`, a TLS transport ignores `abort`
            self.transport.close()
        self.stalled = Stall()

    def abandon(self) -> None:
        """Discards the input, and fails further writes. The transport may live on with another protocol."""
        self._abandoned = True
        self.unparsed = b""
        self._wake_stream()

    @property
    def _is_unusable(self) -> bool:
        return self._abandoned or self.transport.is_closing()
