"""A request body, which one handler reads as it arrives.

The reader sets a size limit, and no more than that is buffered. Until the handler starts reading,
backpressure stops the client after `BUFFERED_BYTES_MAX`. A body that arrives too slowly closes the
connection. Buffers are charged to a memory budget that all clients share (`raftkv/budget.py`).
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from enum import Enum, auto
from math import inf
from time import monotonic
from typing import Protocol

from raftkv.budget import Budget, Part
from raftkv.config.limits import Limits
from raftkv.errors import BadRequest, Overloaded, RaftkvError
from raftkv.system.futures import wake
from raftkv.wire.chunked import Chunks
from raftkv.wire.content import BodyClaims
from raftkv.wire.problems import RequestTimeout

BUFFERED_BYTES_MAX = 128 << 10
FREE_BYTES = 4096  # a body up to this size is not charged to the budget
# How long a connection waits for its client before it counts as idle. Idle ones are evicted first.
EVICTION_GRACE_S = 2.0


TooLarge = Callable[[int | None], RaftkvError]  # makes the error from the size, if that is known


class BodyServer(Protocol):
    """What a body needs of `http.app.ApiServer`."""

    limits: Limits
    slots: Budget  # for connections, streams and watches
    memory: Budget  # for incomplete requests and unread responses
    transfer_memory: Budget  # the share of `memory` that large values may use
    download_memory: Budget  # the share of that for downloads, so that stalled ones leave room for uploads


def no_room(server: BodyServer) -> Overloaded:
    """Returns the error for a client that is evicted, or for which there is no memory."""
    memory, limits = server.memory, server.limits
    return Overloaded(
        f"unfinished requests and unread responses take up {memory.taken} of {memory.capacity} bytes "
        f"({limits.flag('buffered_body_bytes_max')}), or {limits.connections_max} connections are open "
        f"({limits.flag('connections_max')}), and this client has most of them; try again shortly"
    )


class Carrier(Protocol):
    """What a body needs of its connection."""

    who: str  # whom the budgets charge

    @property
    def server(self) -> BodyServer: ...
    @property
    def gone(self) -> bool: ...
    @property
    def is_idle(self) -> bool: ...
    def evict(self) -> bool: ...
    def no_room(self) -> Overloaded: ...
    def send_continue(self) -> None:
        """Sends 100 Continue."""
        ...

    def resume_body(self) -> None:
        """Lifts the backpressure, because the reader has consumed all that was buffered."""
        ...


class Arrival(Enum):
    """How far the body has come from the client. It leaves ONGOING once, and then never changes."""

    ONGOING = auto()
    COMPLETE = auto()  # All of it has arrived, though it may still be refused.
    FAILED = auto()  # It was cut off, malformed, too slow or refused before its end.


class Body:
    """A queue between the connection and one reader. `length` is None if it is unknown.

    The connection calls `feed` or `feed_frame` as bytes arrive, `feed_eof` or `fail` if no more will, and
    `release` when the request is over. The handler calls `read` for the whole body, or `pieces` for a stream
    of it. The memory budget may `evict` the body until the handler has all of it.
    """

    def __init__(self, length: int | None, carrier: Carrier, *, awaits_continue: bool = False) -> None:
        self.length = length
        self._awaits_continue = awaits_continue  # until 100 Continue has been sent
        self._carrier = carrier

        # The connection's side. `_chunks` finds the end of a chunked body, and `_remaining` that of others.
        self._chunks = Chunks() if length is None else None
        self._remaining = length or 0
        self._arrival = Arrival.COMPLETE if length == 0 else Arrival.ONGOING
        self._skipped = False  # The handler is done, so whatever arrives is discarded.
        self._client_ended = False  # The client has sent EOF, which may be after the whole body.

        # Each byte that has arrived is either buffered or consumed, unless it was discarded.
        self._buffered: list[bytes] = []
        self._buffered_bytes = 0
        self._consumed_bytes = 0
        self._kept_bytes = 0  # consumed bytes that the reader still has in memory
        self._charge: Part | None = None  # for buffered and kept bytes, once they exceed FREE_BYTES

        # The reader's side. It gets `_failure` after the buffered bytes, and checks `_claims` at the end.
        self._failure: Exception | None = None
        self._claims: BodyClaims | None = None
        # The whole body, once it has been read. It is kept so that the request can still be forwarded.
        self._whole: bytes | None = b"" if length == 0 else None
        self._waiter: asyncio.Future[None] | None = None
        self.waits_since = inf  # when the reader began to wait for the client; infinite while it doesn't
        self.waited_s = 0.0  # in all

    @classmethod
    def from_bytes(cls, data: bytes, carrier: Carrier) -> Body:
        """Wraps a body that has already been read."""
        body = cls(0, carrier)
        body._whole = data
        return body

    @property
    def ended(self) -> bool:
        """Whether no further byte belongs to the body."""
        return self._arrival is not Arrival.ONGOING

    @property
    def failed(self) -> bool:
        """Whether the body has ended early, so that the start of the next request is unknown."""
        return self._arrival is Arrival.FAILED

    def feed(self, data: bytes) -> bytes:
        """Consumes the bytes that belong to the body, and returns the rest."""
        if self.ended:
            return data
        if self._chunks is None:
            piece, rest = data[: self._remaining], data[self._remaining :]
            self._remaining -= len(piece)
            pieces, ends = [piece], not self._remaining
        else:
            try:
                pieces, rest = self._chunks.take(data)
            except BadRequest as error:
                self.fail(error)
                return b""
            ends = self._chunks.ended
        self._add(pieces, ends=ends)
        return rest

    def feed_frame(self, data: bytes, *, ends: bool) -> None:
        """Consumes the payload of an HTTP/2 DATA frame."""
        if not self.ended:
            self._add([data], ends=ends)

    def _add(self, pieces: list[bytes], *, ends: bool) -> None:
        if ends and self._arrival is Arrival.ONGOING:
            self._arrival = Arrival.COMPLETE
        if not self._skipped:
            if self._claims is not None:
                self._claims.update(b"".join(pieces))
            self._buffered += pieces
            self._buffered_bytes += sum(map(len, pieces))
            self._account_memory()
            wake(self._waiter)

    @property
    def needs_continue(self) -> bool:
        """Whether the client is still waiting for 100 Continue before it sends the body."""
        return self._awaits_continue and not self.ended

    @property
    def is_full(self) -> bool:
        """Whether the reader must consume some bytes before more are accepted."""
        return self._buffered_bytes > BUFFERED_BYTES_MAX

    def feed_eof(self) -> None:
        """Handles EOF from the client, which fails an incomplete body."""
        self._client_ended = True
        expected = "the chunk that ends it" if self.length is None else f"all of its {self.length} bytes"
        received = self._consumed_bytes + self._buffered_bytes
        self.fail(BadRequest(f"body: it ends after {received} bytes, before {expected}, so it is incomplete"))

    def fail(self, error: Exception) -> None:
        """Ends an incomplete body. The reader gets `error` after the buffered bytes."""
        if not self.ended:
            self._arrival = Arrival.FAILED
            self._failure = error
        wake(self._waiter)

    def skip(self) -> None:
        """Discards the rest of the body."""
        self._skipped = True
        self._buffered.clear()
        self._buffered_bytes = 0

    def release(self) -> None:
        """Returns the body's memory to the budget when the request ends. The bytes are dropped at once,
        because other objects may refer to this one until the garbage collector runs."""
        if not self.ended:  # The rest may arrive while the response waits, and nobody would release it.
            self.skip()
        if self._charge is not None:
            self._charge.release()
        self._charge = self._failure = self._whole = None

    def keep(self, size: int) -> None:
        """Records that the reader of `pieces` holds `size` bytes for this request."""
        self._kept_bytes = size
        self._account_memory()

    def _account_memory(self) -> None:
        """Charges the buffered bytes to the budget, and rejects the body if they don't fit."""
        size = self._buffered_bytes + self._kept_bytes
        if self._charge is None:
            if size <= FREE_BYTES:
                return
            self._charge = Part(self._carrier.server.memory, self._carrier.who, self)
        if not self._charge.resize(size):
            self.evict()

    @property
    def is_idle(self) -> bool:
        return self._carrier.is_idle

    def evict(self) -> bool:
        """Evicts the request. Returns False if the body was fully read and the request is executing."""
        if self.refuse(self._carrier.no_room()):
            return True
        return self.is_idle and self._carrier.evict()

    def refuse(self, error: RaftkvError) -> bool:
        """Like `fail`, but drops the buffered bytes, even those of a complete body. Returns False if it is
        too late for that."""
        is_consumed = self._whole is not None or (self.ended and not self._buffered)
        if is_consumed or self._skipped or self._failure is not None:
            return False
        if not self.ended:
            self._arrival = Arrival.FAILED
        self._failure = error
        self._buffered.clear()
        self._buffered_bytes = 0
        wake(self._waiter)
        return True

    def abandoned(self) -> bool:
        """Returns whether the client seems to have stopped waiting for the response. Over HTTP/1.1, a
        disconnect looks like a half-close, so both count. Otherwise a client that is gone could be granted
        the lock that it had queued for."""
        return self._client_ended or self._carrier.gone

    def check_length(self, limit: int, too_large: TooLarge) -> None:
        """Rejects the body at once if its Content-Length is too large."""
        if self.length is not None and self.length > limit:
            raise too_large(self.length)

    def expect(self, claims: BodyClaims) -> None:
        """Makes the reader fail at the end of the body, unless these claims hold. Raises BadRequest if
        the body is known already."""
        if self._whole is None:
            claims.update(b"".join(self._buffered))
            self._claims = claims
        else:
            claims.update(self._whole)
            claims.check()

    def send_continue(self) -> None:
        """Sends 100 Continue if the client waits for it. Call this before the response begins."""
        if self.needs_continue:
            self._awaits_continue = False
            self._carrier.send_continue()

    async def read(self, limit: int, too_large: TooLarge) -> bytes:
        """Returns the whole body. Raises `too_large(...)`, RequestTimeout, BadRequest or Overloaded."""
        if self._whole is None:
            self.check_length(limit, too_large)
            if await self.exceeds(limit):
                raise too_large(None)
        assert self._whole is not None
        return self._whole

    async def exceeds(self, limit: int) -> bool:
        """Returns whether the body is longer than `limit`, and buffers about that much to find out. If it is,
        `pieces` still yields all of it."""
        if self._whole is not None:
            return len(self._whole) > limit
        if self.length is not None and self.length > limit:
            return True
        parts: list[bytes] = []
        size = 0
        async for piece in self.pieces():
            size += len(piece)
            parts.append(piece)
            if size > limit:
                self._put_back(parts, size)
                return True
            self._kept_bytes = size
        self._whole = parts[0] if len(parts) == 1 else b"".join(parts)
        return False

    def _put_back(self, parts: list[bytes], size: int) -> None:
        """Returns all that the reader has kept to the buffer, for the next call of `pieces`."""
        self._buffered[:0] = parts
        self._buffered_bytes += size
        self._consumed_bytes -= size
        self._kept_bytes = 0

    async def pieces(self, *, stall_s: float = inf) -> AsyncIterator[bytes]:
        """Yields the body as it arrives. Raises RequestTimeout if it arrives too slowly or pauses for
        `stall_s`, BadRequest if it is malformed, and ConnectionResetError if the client has disconnected."""
        began = asyncio.get_running_loop().time()
        self.send_continue()
        while True:
            self.waits_since = inf
            if self._buffered:
                yield self._take()
            elif self._failure is not None:
                raise self._failure
            elif self.ended:
                if self._claims is not None:
                    self._claims.check()
                return
            else:
                await self._wait_for_client(began, stall_s)

    async def _wait_for_client(self, began: float, stall_s: float) -> None:
        """Waits until the connection reports something, or fails the body if the client is too slow.

        From `began` on, the client has as long as for its headers. Each byte extends that by the time that it
        takes at the minimum rate.
        """
        loop, limits = asyncio.get_running_loop(), self._carrier.server.limits
        self._waiter = loop.create_future()
        self.waits_since = monotonic()
        minimum, flag = limits.body_bytes_per_second_min, limits.flag("body_bytes_per_second_min")
        remaining_s = began + limits.header_seconds_max + self._consumed_bytes / minimum - loop.time()
        try:
            async with asyncio.timeout(min(remaining_s, stall_s)):
                await self._waiter
        except TimeoutError:
            reason = f"then none for {stall_s:g} s"
            if remaining_s < stall_s:
                reason = f"at less than {minimum} per second ({flag})"
            self.fail(RequestTimeout(f"body: {self._consumed_bytes} bytes arrived, {reason}"))
        self.waited_s += monotonic() - self.waits_since

    def _take(self) -> bytes:
        piece = self._buffered[0] if len(self._buffered) == 1 else b"".join(self._buffered)
        self._buffered.clear()
        self._buffered_bytes = 0
        self._consumed_bytes += len(piece)
        self._carrier.resume_body()
        return piece
