"""A request body, which one handler reads as it arrives.

The connection feeds bytes into a buffer, and the handler takes them out. The handler gets either the whole
body, or a prefix of it followed by an error. It never gets a body with a gap.

Three limits keep a client from tying up the node:

- **Size.** Backpressure stops a client that is `BUFFERED_BYTES_MAX` ahead of the handler.
- **Time.** A body must arrive at a minimum rate.
- **Memory.** Bodies are charged to a budget (`raftkv/budget.py`). To free memory, the budget may evict a
  request whose handler has not taken the whole body yet.

HTTP/2 marks the end of a body in its frames. In HTTP/1.1, `_FixedLength` or `Chunks` finds it.
"""

from __future__ import annotations

import asyncio
import re
from bisect import bisect_left
from collections.abc import AsyncIterator, Callable
from enum import Enum, auto
from itertools import accumulate
from math import inf
from time import monotonic
from typing import NamedTuple, Protocol

from raftkv.api.wire.content import BodyClaims
from raftkv.api.wire.parsing import quoted
from raftkv.api.wire.problems import RequestTimeout
from raftkv.api.wire.request_head import HEADER
from raftkv.budget import Allocation, Budget
from raftkv.config.limits import Limits
from raftkv.errors import BadRequest, Overloaded, RaftkvError
from raftkv.system.futures import wake

BUFFERED_BYTES_MAX = 128 << 10
PIECE_BYTES = 256 << 10  # A body that was read ahead reaches its handler in pieces of about this size.
FREE_BYTES = 4096  # a body up to this size is not charged to the budget
# How long a connection waits for its client before it counts as idle. Idle ones are evicted first.
EVICTION_GRACE_S = 2.0
LINE_BYTES_MAX = 4096  # the limit for a chunk-size line or a trailer
_CHUNK_SIZE = re.compile(rb"([0-9A-Fa-f]{1,15})(?:;[\t\x20-\x7e\x80-\xff]*)?")


TooLarge = Callable[[int | None], RaftkvError]  # makes the error from the size, if that is known


class BodyServer(Protocol):
    """What bodies and streams need of `http.app.ApiServer`."""

    limits: Limits
    slots: Budget  # the budget for connections, streams and watches
    memory: Budget  # the budget for incomplete requests and unread responses
    transfer_memory: Budget  # the share of `memory` that large values may use
    # The share of `transfer_memory` for downloads, so that stalled ones leave space for uploads.
    download_memory: Budget


class BodyConnection(Protocol):
    """What a body needs of its connection."""

    who: str  # the client that the budgets charge: a token's id, or an address

    @property
    def server(self) -> BodyServer: ...
    @property
    def gone(self) -> bool: ...
    @property
    def is_idle(self) -> bool: ...
    def evict(self) -> bool: ...
    def overload_error(self) -> Overloaded: ...
    def send_continue(self) -> None:
        """Sends 100 Continue."""
        ...

    def resume_body(self) -> None:
        """Lifts the backpressure, because the reader has consumed all that was buffered."""
        ...


def overload_error(server: BodyServer) -> Overloaded:
    """Returns the error for a client that is evicted, or for which there is no memory."""
    memory, limits = server.memory, server.limits
    return Overloaded(
        f"unfinished requests and unread responses take up {memory.taken} of {memory.capacity} bytes "
        f"({limits.flag('buffered_body_bytes_max')}), or {limits.connections_max} connections are open "
        f"({limits.flag('connections_max')}), and this client has most of them; try again shortly"
    )


class _Arrival(Enum):
    """How far the body has come from the client. It only moves down this list, and the last two are final."""

    AWAITS_CONTINUE = auto()  # The client wants 100 Continue before it sends the body.
    ONGOING = auto()
    COMPLETE = auto()  # All of it has arrived, though it may still be rejected.
    FAILED = auto()  # It was cut off, malformed, too slow or rejected before its end.


_AWAITS_CONTINUE, _ONGOING, _COMPLETE, _FAILED = _Arrival


class Body:
    """A queue between a connection and one handler.

    The connection calls `feed` or `feed_frame` as bytes arrive, `feed_eof` or `fail` if no more will, and
    `release` when the request is over. The handler calls `read` for the whole body, or `pieces` for a stream
    of it.
    """

    def __init__(
        self,
        length: int | None,
        connection: BodyConnection,
        *,
        awaits_continue: bool = False,
        awaits_frames: bool = False,
    ) -> None:
        """With `awaits_frames`, even a body of length 0 is incomplete until `feed_frame` ends it."""
        self.length = length  # from Content-Length, or None if only the body's end will tell
        self.waited_s = 0.0  # how long the handler has waited for the client, in all
        self._connection = connection
        self._framing: Chunks | _FixedLength = Chunks() if length is None else _FixedLength(length)
        self._arrival = _AWAITS_CONTINUE if awaits_continue else _ONGOING
        self._got_eof = False  # EOF may arrive long after the body is complete.
        self._hangup: asyncio.Future[None] | None = None
        self._buffer = _Buffer()
        self._kept_bytes = 0  # what the handler has taken from the buffer, and still has in memory
        # The memory charged for buffered and kept bytes, once they exceed FREE_BYTES.
        self._charge: Allocation | None = None
        self._wait: _Wait | None = None  # set while the handler waits for the client

        # What the handler finds after the last buffered byte: an error, or else the digest and range headers
        # to verify.
        self._failure: Exception | None = None
        self._claims: BodyClaims | None = None
        # The result of `read`. A request that is relayed to the leader reads it a second time.
        self._whole: bytes | None = None
        if length == 0 and not awaits_frames:
            self._arrival, self._whole = _COMPLETE, b""

    @classmethod
    def from_bytes(cls, data: bytes, connection: BodyConnection) -> Body:
        """Wraps a body that has already been read, so that no bytes are left to arrive."""
        body = cls(0, connection)
        body._whole = data
        return body

    async def read(self, limit: int, too_large: TooLarge) -> bytes:
        """Returns the whole body. Raises `too_large(...)` if it exceeds `limit`, and otherwise like `pieces`.
        A body that has been read already is returned without that check."""
        if self._whole is not None:
            return self._whole
        self.check_length(limit, too_large)
        whole = await self.read_if_within(limit)
        if whole is None:
            raise too_large(None)
        return whole

    async def read_if_within(self, limit: int) -> bytes | None:
        """Like `read`, but returns None for a longer body, of which `pieces` then still yields every byte."""
        if self._whole is not None:
            return self._whole if len(self._whole) <= limit else None
        if (taken := await self._take_all_within(limit)) is not None:
            self._whole = b"".join(taken)
        return self._whole

    async def verify_ahead(self) -> None:
        """Checks the body's digest, if it has one, before a handler acts on its `pieces`. Raises like those.

        That takes the whole body into memory. One that needs more than a quarter of the budget is checked
        only at its end, because a stream may have any length.
        """
        if self._claims is not None and self._claims.has_digest:
            taken = await self._take_all_within(self._connection.server.memory.capacity // 4)
            if taken is not None:
                self._put_back(taken)

    async def _take_all_within(self, limit: int) -> list[bytes] | None:
        """Takes the whole body. If it exceeds `limit`, leaves all of it for `pieces`, and returns None."""
        if self.length is not None and self.length > limit:
            return None
        taken: list[bytes] = []
        async for piece in self.pieces():
            taken.append(piece)
            self._kept_bytes += len(piece)
            if self._kept_bytes > limit:
                self._put_back(taken)
                return None
        return taken

    def _put_back(self, taken: list[bytes]) -> None:
        self._buffer.put_back(taken)
        self._kept_bytes = 0

    async def pieces(self, *, stall_s: float = inf) -> AsyncIterator[bytes]:
        """Yields the body as it arrives.

        Raises RequestTimeout if it arrives too slowly or pauses for `stall_s`, BadRequest if it is malformed,
        Overloaded if it is evicted, and ConnectionResetError if the client has disconnected.
        """
        began = asyncio.get_running_loop().time()
        self.send_continue()
        while self._buffer.pieces or not self.ended:
            if self._buffer.pieces:
                yield self._take()
            else:
                await self._wait_for_client(began, stall_s)
        if self._failure is not None:
            raise self._failure
        if self._claims is not None:
            self._claims.check()

    def _take(self) -> bytes:
        piece = self._buffer.take()
        if not self._buffer.pieces:
            self._connection.resume_body()
        return piece

    async def _wait_for_client(self, began: float, stall_s: float) -> None:
        """Waits until the connection reports something, or fails the body if the client is too slow.

        The client has `header_seconds_max` from `began`. Each byte that arrives extends that deadline by the
        time that one byte takes at the minimum rate.
        """
        loop, limits = asyncio.get_running_loop(), self._connection.server.limits
        received, rate_min = self._buffer.added_bytes, limits.body_bytes_per_second_min
        remaining_s = began + limits.header_seconds_max + received / rate_min - loop.time()
        wait = self._wait = _Wait(loop.create_future(), since=monotonic())
        try:
            async with asyncio.timeout(min(remaining_s, stall_s)):
                await wait.future
        except TimeoutError:
            if remaining_s < stall_s:
                reason = (
                    f"at less than {rate_min} bytes per second ({limits.flag('body_bytes_per_second_min')})"
                )
            else:
                reason = f"then none for {stall_s:g} s"
            self.fail(RequestTimeout(f"body: {received} bytes arrived, {reason}"))
        finally:
            self._wait = None
        self.waited_s += monotonic() - wait.since

    def check_length(self, limit: int, too_large: TooLarge) -> None:
        """Rejects the body immediately if its Content-Length is too large."""
        if self.length is not None and self.length > limit:
            raise too_large(self.length)

    def expect(self, claims: BodyClaims) -> None:
        """Makes the body end in BadRequest unless it matches its digest and range headers. Raises that now if
        it has been read."""
        if self._whole is None:
            claims.update(b"".join(self._buffer.pieces))
            self._claims = claims
        else:
            claims.update(self._whole)
            claims.check()

    def send_continue(self) -> None:
        """Sends 100 Continue if the client waits for it. Call this before the response begins."""
        if self._arrival is _AWAITS_CONTINUE:
            self._arrival = _ONGOING
            self._connection.send_continue()

    def keep(self, size: int) -> None:
        """Charges for `size` bytes that the caller of `pieces` holds now. That may evict the request."""
        self._kept_bytes = size
        self._charge_or_evict()

    def abandoned(self) -> bool:
        """Returns whether the client seems to have stopped waiting for the response. Over HTTP/1.1, a
        disconnect looks like a half-close, so both count. Otherwise a client that is gone could be granted
        the lock that it had queued for."""
        return self._got_eof or self._connection.gone

    def hangup(self) -> asyncio.Future[None]:
        """Returns a future that completes when the connection next reports EOF or an error. It lets a waiting
        request check `abandoned` immediately, and stop counting against its client's quotas."""
        if self._hangup is None:
            self._hangup = asyncio.get_running_loop().create_future()
        return self._hangup

    def feed(self, data: bytes) -> bytes:
        """Consumes the bytes of an HTTP/1.1 connection that belong to the body, and returns the rest."""
        if self.ended:
            return data
        try:
            pieces, rest = self._framing.take(data)
        except BadRequest as error:
            self.fail(error)
            return b""
        self._add(pieces, ends=self._framing.ended)
        return rest

    def feed_frame(self, data: bytes, *, ends: bool) -> None:
        """Consumes the payload of an HTTP/2 DATA frame."""
        if not self.ended:
            self._add([data], ends=ends)

    def _add(self, pieces: list[bytes], *, ends: bool) -> None:
        if ends:
            self._arrival = _COMPLETE
        if self._buffer.is_closed:
            return
        if self._claims is not None:
            self._claims.update(b"".join(pieces))
        self._buffer.add(pieces)
        self._charge_or_evict()
        self._wake_handler()

    def feed_eof(self) -> None:
        """Handles EOF from the client, which fails an incomplete body."""
        self._got_eof = True
        expected = "the chunk that ends it" if self.length is None else f"all of its {self.length} bytes"
        received = self._buffer.added_bytes
        self.fail(BadRequest(f"body: it ends after {received} bytes, before {expected}, so it is incomplete"))

    def fail(self, error: Exception) -> None:
        """Ends an incomplete body. The handler gets `error` after the buffered bytes."""
        if not self.ended:
            self._arrival = _FAILED
            self._failure = error
        wake(self._hangup)
        self._wake_handler()

    def reject(self, error: RaftkvError) -> bool:
        """Drops the buffered bytes, and gives the handler `error` instead. Returns False if it is too late
        for that: the handler has taken the whole body, the rest is being discarded, or the body has already
        failed."""
        is_all_taken = self.ended and not self._buffer.pieces
        if is_all_taken or self._buffer.is_closed or self._failure is not None:
            return False
        self._buffer.close()
        self._failure = error  # `fail` would not set this for a complete body.
        self.fail(error)
        return True

    def skip(self) -> None:
        """Discards the rest of the body. `feed` still finds its end, where the next request begins."""
        self._buffer.close()

    def release(self) -> None:
        """Returns the body's memory to the budget when the request ends. The bytes are dropped immediately,
        because other objects may refer to this one until the garbage collector runs."""
        self._buffer.close()
        if self._charge is not None:
            self._charge.release()
        self._charge = self._failure = self._whole = None

    @property
    def needs_continue(self) -> bool:
        return self._arrival is _AWAITS_CONTINUE

    @property
    def ended(self) -> bool:
        """Whether no further byte belongs to the body."""
        return self._arrival is _COMPLETE or self._arrival is _FAILED

    @property
    def failed(self) -> bool:
        """Whether the body has ended early, so that the start of the next request is unknown."""
        return self._arrival is _FAILED

    @property
    def is_full(self) -> bool:
        """Whether the connection should stop reading until the handler has taken some bytes."""
        return self._buffer.size > BUFFERED_BYTES_MAX

    @property
    def is_stalled(self) -> bool:
        """Whether the handler has waited so long for the next byte that the connection counts as idle."""
        return self._wait is not None and monotonic() - self._wait.since > EVICTION_GRACE_S

    @property
    def is_idle(self) -> bool:
        """Whether the connection is only waiting for its client. A full budget evicts such bodies first."""
        return self._connection.is_idle

    def evict(self) -> bool:
        """Rejects the body, or else ends an idle connection. Returns False if the request is executing."""
        if self.reject(self._connection.overload_error()):
            return True
        return self.is_idle and self._connection.evict()

    def _charge_or_evict(self) -> None:
        size = self._buffer.size + self._kept_bytes
        if self._charge is None:
            if size <= FREE_BYTES:
                return
            self._charge = Allocation(self._connection.server.memory, self._connection.who, self)
        if not self._charge.resize(size):
            self.evict()

    def _wake_handler(self) -> None:
        if self._wait is not None:
            wake(self._wait.future)


class _Wait(NamedTuple):
    future: asyncio.Future[None]
    since: float


class _Buffer:
    """The bytes that have arrived, and that the handler has not taken."""

    def __init__(self) -> None:
        self.pieces: list[bytes] = []
        self.size = 0  # the total size of `pieces`
        self.added_bytes = 0  # all bytes received, including those that were taken
        self.is_closed = False  # If so, it stays empty.

    def add(self, pieces: list[bytes]) -> None:
        size = sum(map(len, pieces))
        self.pieces += pieces
        self.size += size
        self.added_bytes += size

    def take(self) -> bytes:
        count = len(self.pieces)
        if self.size > PIECE_BYTES:
            count = bisect_left(list(accumulate(map(len, self.pieces))), PIECE_BYTES) + 1
        data = b"".join(self.pieces[:count])
        del self.pieces[:count]
        self.size -= len(data)
        return data

    def put_back(self, taken: list[bytes]) -> None:
        self.pieces[:0] = taken
        self.size += sum(map(len, taken))

    def close(self) -> None:
        self.pieces, self.size = [], 0
        self.is_closed = True


class _FixedLength:
    """Like `Chunks`, for a body of `length` bytes."""

    def __init__(self, length: int) -> None:
        self._remaining = length

    @property
    def ended(self) -> bool:
        return not self._remaining

    def take(self, data: bytes) -> tuple[list[bytes], bytes]:
        piece, rest = data[: self._remaining], data[self._remaining :]
        self._remaining -= len(piece)
        return [piece], rest


class _ChunkState(Enum):
    SIZE = auto()
    DATA = auto()
    DATA_END = auto()
    TRAILERS = auto()
    ENDED = auto()


_SIZE, _DATA, _DATA_END, _TRAILERS, _ENDED = _ChunkState


class Chunks:
    r"""Decodes the chunked transfer coding of one body (RFC 9112 §7.1), which may arrive in any pieces.

    bytes               state in which they are read
    5\r\n               SIZE       in hexadecimal
    value               DATA
    \r\n                DATA_END
    0\r\n               SIZE       the last chunk is empty
    Name: value\r\n     TRAILERS   which are ignored
    \r\n                TRAILERS   and then ENDED
    """

    def __init__(self) -> None:
        self._state = _SIZE
        self._remaining = 0  # the bytes left in this chunk; positive exactly in DATA
        self._partial_line = b""  # waits for its CRLF

    @property
    def ended(self) -> bool:
        return self._state is _ENDED

    def take(self, data: bytes) -> tuple[list[bytes], bytes]:
        """Returns the decoded pieces, and the bytes after the body's end. Raises BadRequest."""
        data, self._partial_line = self._partial_line + data, b""
        pieces: list[bytes] = []
        at = 0
        while at < len(data) and self._state is not _ENDED:
            if self._state is _DATA:
                piece = data[at : at + self._remaining]
                pieces.append(piece)
                self._remaining -= len(piece)
                at += len(piece)
                if not self._remaining:
                    self._state = _DATA_END
                continue
            end = data.find(b"\r\n", at)
            if self._state is _DATA_END and end > at:  # The chunk is longer than its size says.
                raise _invalid_chunk(data[at:])
            if end < 0:
                self._keep(data[at:])
                return pieces, b""
            self._take_line(data[at:end])
            at = end + 2
        return pieces, data[at:]

    def _keep(self, line: bytes) -> None:
        """Raises BadRequest unless these bytes can still become the expected line."""
        if len(line) > LINE_BYTES_MAX or (self._state is _DATA_END and not b"\r\n".startswith(line)):
            raise _invalid_chunk(line)
        self._partial_line = line

    def _take_line(self, line: bytes) -> None:
        if self._state is _DATA_END:
            self._state = _SIZE
        elif self._state is _SIZE:
            size = _CHUNK_SIZE.fullmatch(line)
            if size is None:
                raise _invalid_chunk(line)
            self._remaining = int(size[1], 16)
            self._state = _DATA if self._remaining else _TRAILERS
        elif not line:
            self._state = _ENDED
        elif not HEADER.fullmatch(line):
            raise _invalid_chunk(line)


def _invalid_chunk(line: bytes) -> BadRequest:
    return BadRequest(f"body: invalid chunked encoding at {quoted(line[:20])}; see RFC 9112 §7.1")
