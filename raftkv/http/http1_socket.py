"""The socket below an HTTP/1.1 connection: backpressure, and its share of the server's limits.

A connection uses a connection slot, and memory for incomplete requests and for responses that the client has
not read. Both come from budgets that all clients share (`raftkv/budget.py`), so it may be evicted for
another.
"""

from __future__ import annotations

import asyncio
from time import monotonic
from typing import Final

from raftkv.access.caller import ANYONE
from raftkv.access.certificates import Certificate
from raftkv.api.request import Request
from raftkv.budget import Part
from raftkv.errors import Overloaded
from raftkv.http.connection import Server, Stall
from raftkv.net.tls.transports import bytes_taken, secured, unsent_mark
from raftkv.wire.body import no_room

JOINED_BYTES_MAX: Final = 64 << 10  # of responses that are joined into one write


class ClientSocket:
    """Writes to a client as fast as it reads, and charges the budgets for what the connection holds.

    This is the base class of `Responder` and `Connection`, and not an object that they own, which would cost
    each request further calls. They implement `gone`, `is_idle` and `evict`, and maintain these fields:

        _transport, _slot   set once, in `connection_made`
        _unparsed           call `_account_memory` when it has grown
        _stream_bytes       positive only while a response is streamed
        _active_at          moved whenever bytes arrive or a response is written
        _stalled            set on closing, so that a client that never reads the rest times out
    """

    __slots__ = (
        "_active_at",
        "_delivered",
        "_drained",
        "_long_response_bytes",
        "_loop",
        "_memory",
        "_slot",
        "_stalled",
        "_stream_bytes",
        "_transport",
        "_unparsed",
        "_unsent_bytes",
        "caller",
        "certificate",
        "server",
        "who",
    )

    def __init__(self, server: Server) -> None:
        self.server = server
        self.certificate: Certificate | None = None
        self.caller = ANYONE  # of the last request whose token was checked
        self.who = ""  # whom the budgets charge: that token's id, or else the client's address
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport
        self._active_at = monotonic()  # when the last bytes arrived, or the last response left
        self._slot: Part | None = None  # None if the connection has not been admitted
        self._memory: Part | None = None  # the charge for `_unparsed` and `_unsent_bytes`, while there is one
        self._unparsed = b""  # received bytes that have not been parsed yet
        self._unsent_bytes = 0  # buffered response bytes that the client has not read
        self._stream_bytes = 0  # bytes held to produce the rest of a streamed response
        self._stalled: Stall | None = None  # set while the write buffer is full, and after closing
        self._drained: asyncio.Future[None] | None = None  # a streamed response waits for the client
        # TLS hides a slow client behind a second buffer, so the periodic check has to look for one. These are
        # how much the client had received at the last check, and the length of a response that it may lack.
        self._delivered = 0
        self._long_response_bytes = 0

    @property
    def gone(self) -> bool:
        """Whether the client no longer waits for responses."""
        raise NotImplementedError

    @property
    def is_idle(self) -> bool:
        """Whether the connection only waits for its client. Budgets evict such connections first."""
        raise NotImplementedError

    def evict(self) -> bool:
        """Gives up the connection for another client's sake. Returns whether it did."""
        raise NotImplementedError

    def abort(self) -> None:
        self._transport.abort()

    def identified(self, request: Request) -> None:
        """Charges the connection to the request's token from now on, unless it comes from a node that
        forwards for many clients."""
        self.caller = request.caller
        if "Raftkv-Forwarded-By" not in request.headers and request.caller.id != self.who:
            self.who = request.caller.id
            for part in (self._slot, self._memory):
                if part is not None:
                    part.move(self.who)

    def no_room(self) -> Overloaded:
        return no_room(self.server)

    def _account_memory(self) -> None:
        """Updates the memory that this connection is charged for, and evicts it if there is no room."""
        size = len(self._unparsed) + self._unsent_bytes
        if self._memory is None:
            self._memory = Part(self.server.memory, self.who, self)
        if not self._memory.resize(size):
            self.evict()
        elif not size:
            self._memory = None

    def _release_shares(self) -> None:
        """Call this only once nothing is left to send, since an unread response still takes up memory."""
        self._unsent_bytes = 0
        for part in (self._slot, self._memory):
            if part is not None:
                part.release()

    def _write(self, *parts: bytes) -> None:
        if self.gone:
            raise ConnectionResetError("the client is gone")
        size = sum(map(len, parts))
        self.server.bytes_sent += size
        self._transport.writelines(parts)
        if size >= JOINED_BYTES_MAX:
            self._note_long_response(size)

    async def _drain(self) -> None:
        """Returns once the client has read enough to continue, or is gone."""
        while self._stalled is not None and not self.gone:
            self._drained = self._loop.create_future()
            await self._drained

    def _wake_stream(self) -> None:
        if self._drained is not None and not self._drained.done():
            self._drained.set_result(None)

    def pause_writing(self) -> None:
        self._stalled = Stall(unsent_mark(self._transport))
        self._unsent_bytes = self._transport.get_write_buffer_size() + self._stream_bytes
        self._loop.call_soon(self._account_memory)  # not now, since the transport is in the middle of a write

    def resume_writing(self) -> None:
        self._stalled = None
        self._unsent_bytes = 0
        if self._memory is not None:
            self._account_memory()
        self._active_at = monotonic()
        self._wake_stream()

    def _note_long_response(self, size: int) -> None:
        """With TLS, a long response waits in the layer below. Only the next one causes `pause_writing`."""
        if secured(self._transport):
            self._long_response_bytes = size

    def _account_long_response(self) -> None:
        """Charges for the response of `_note_long_response` until the client has received it."""
        if bytes_taken(self._transport) is None:
            self._unsent_bytes = self._long_response_bytes = 0
        else:
            self._unsent_bytes = self._long_response_bytes + self._stream_bytes
        self._account_memory()

    def _note_tls_progress(self, now: float) -> None:
        """Counts it as activity if a client with TLS has read more of its response since the last call."""
        delivered = bytes_taken(self._transport)
        if delivered is not None and delivered != self._delivered:
            self._delivered, self._active_at = delivered, now
