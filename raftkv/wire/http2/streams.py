"""One request on an HTTP/2 connection, as its handler sees it.

The server's `Grpc` gets every request whose content type begins with `application/grpc`:

    unary     has a function for each path, which is called with the stream and the whole body. It must not
              block, and it responds at once or later. No task is made for it.
    lazy      has a function for each path, which is called with a new `LazyStream`. It may pass the stream on
              to `serve` at any time.
    serve     handles all other paths in a task, which is cancelled if the client resets the stream or leaves.
              It uses `read`, `begin`, `write` and `end`. A slow reader holds up only its own stream.

The bodies are HTTP's, so they include gRPC's framing (`wire/grpc.py`).
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Callable, Iterable, Mapping
from time import monotonic
from typing import Final, Protocol

from raftkv.access.certificates import Certificate
from raftkv.budget import Budget, Part
from raftkv.config.limits import Limits
from raftkv.wire.body import EVICTION_GRACE_S
from raftkv.wire.http2.frames import (
    CANCEL,
    DATA,
    END_HEADERS,
    END_STREAM,
    ENHANCE_YOUR_CALM,
    HEAD,
    HEADERS,
    PAYLOAD_BYTES_MAX,
    data_frames,
    frame,
    header_frames,
)
from raftkv.wire.http2.header_blocks import Headers, RequestHeaders, encoded, encoded_once
from raftkv.wire.problems import StreamEnded

GRPC_HEADERS: Final[Headers] = ((":status", "200"), ("content-type", "application/grpc"))
GRPC_OK: Final[Headers] = (("grpc-status", "0"),)

# The two HEADERS frames of a successful response, which differ only in their stream.
_OK_HEAD_BLOCK, _OK_TAIL_BLOCK = encoded(GRPC_HEADERS), encoded(GRPC_OK)
_OK_HEAD_START: Final = frame(HEADERS, END_HEADERS, 0, _OK_HEAD_BLOCK)[:5]
_OK_TAIL_START: Final = frame(HEADERS, END_HEADERS | END_STREAM, 0, _OK_TAIL_BLOCK)[:5]
_OK_HEAD: Final = struct.Struct(f">5sI{len(_OK_HEAD_BLOCK)}s")
_OK_TAIL: Final = struct.Struct(f">5sI{len(_OK_TAIL_BLOCK)}s")

ROOM_BYTES: Final = 128 << 10  # the receive window of a stream


class Link(Protocol):
    """What a stream needs of its connection. `window` is the connection's send window, `first_window` the
    initial send window of a stream, and `who` the client's address."""

    who: str
    certificate: Certificate | None
    memory: Budget
    active_at: float
    window: int
    first_window: int
    paused: bool
    control_credit: int

    def send(self, *frames: bytes | memoryview) -> None: ...
    def wait_for_window(self, stream: Stream) -> None: ...
    def taken(self, stream: Stream, size: int) -> None:
        """Returns `size` consumed bytes to the receive windows."""
        ...

    def leave(self) -> None:
        """Tells the client to send further requests elsewhere."""
        ...

    def reset(self, number: int, code: int) -> None: ...
    def finished(self, stream: Stream) -> None:
        """Called when the response has ended. The client may still be sending."""
        ...


class Stream:
    """One request. Header names are in lower case.

    `ended` means that nothing more can be sent: the response is complete, or the client has reset the stream
    or left. `on_lost` is called at once in the second case.
    """

    __slots__ = (
        "_headers_sent",
        "_incoming",
        "_memory",
        "_reader",
        "_sent",
        "_trailers",
        "_unsent",
        "_writer",
        "began",
        "client_ended",
        "ended",
        "holds",
        "link",
        "lost",
        "moved_at",
        "number",
        "on_lost",
        "on_sent",
        "owed",
        "received",
        "room",
        "slot",
        "task",
        "who",
        "window",
    )

    def __init__(self, link: Link, number: int, received: RequestHeaders) -> None:
        self.link = link
        self.number = number
        self.received = received
        self.began = link.active_at
        self.window = link.first_window  # the send window, in bytes
        self.room = ROOM_BYTES  # the receive window, in bytes
        self.owed = 0  # consumed bytes that no WINDOW_UPDATE has reported yet
        self.client_ended = False  # the whole request has arrived
        self.ended = False  # It is independent of `client_ended`, since either side may end first.
        self.lost = False  # It has `ended` with a reset or a disconnect, and not with a complete response.
        self.on_lost: Callable[[], object] | None = None
        self.on_sent: Callable[[], None] | None = None  # called when all that was written has been sent
        self.task: asyncio.Task[None] | None = None  # serves the request
        self.moved_at = 0.0  # when part of `_unsent` was last sent
        self.who = link.who  # the client that is charged: see `raftkv/budget.py`
        self.slot: Part | None = None  # its own connection slot, if it needs one
        self.holds = 0  # bytes held to produce the rest of the response
        self._memory: Part | None = None
        self._headers_sent = False
        self._incoming: list[bytes] = []  # the part of the body that the handler has not consumed
        self._unsent = b""  # pending from offset `_sent`, so that small windows cause no copying
        self._sent = 0
        # None until the handler ends the response. They are sent after `_unsent`. If they are empty, a DATA
        # frame ends the stream instead.
        self._trailers: Headers | None = None
        self._reader: asyncio.Future[None] | None = None  # wakes `read`
        self._writer: asyncio.Future[None] | None = None  # wakes `drain`

    # --- for handlers ------------------------------------------------------------------------------

    @property
    def method(self) -> str:
        return self.received.method.decode("latin-1")

    @property
    def path(self) -> str:
        return self.received.path.decode("latin-1")

    @property
    def headers(self) -> Mapping[str, str]:
        return self.received.headers

    @property
    def has_begun(self) -> bool:
        """Whether the response's head has been sent."""
        return self._headers_sent

    async def read(self) -> bytes:
        """Waits for more of the body and returns it, or b"" at its end. Raises StreamEnded."""
        while not self._incoming and not self.client_ended and not self.ended:
            self._reader = asyncio.get_running_loop().create_future()
            await self._reader
        self._check_lost()
        return self.take()

    def take(self) -> bytes:
        """Consumes the part of the body that has arrived."""
        data = b"".join(self._incoming)
        self._incoming.clear()
        if data:
            self.link.taken(self, len(data))
        return data

    def begin(self, status: int, headers: Iterable[tuple[str, str]]) -> None:
        """Sends the response's head, if the client is still there."""
        if not self.ended:
            self._headers_sent = True
            block = encoded(((":status", str(status)), *headers))
            self.link.send(header_frames(self.number, block, ends=False))

    async def write(self, data: bytes) -> None:
        """Sends a part of the response's body. Returns once flow control has let all of it through.
        Raises StreamEnded."""
        self._check_lost()
        self.send(data)
        await self.drain()

    def end(self, trailers: Iterable[tuple[str, str]] = ()) -> None:
        """Ends the response after all that was written. Sends gRPC's usual head if there is none yet."""
        if self._trailers is None:
            if not self._headers_sent:
                self.begin(200, GRPC_HEADERS[1:])
            self._trailers = tuple(trailers)
            if not self._unsent:
                self._finish()

    def reset(self, code: int = CANCEL) -> None:
        """Aborts the response, so that the client can't mistake a partial one for a complete one."""
        self.on_lost = None  # the handler knows
        self.cut(code)

    def respond(self, data: bytes, trailers: Headers = GRPC_OK, prefix: bytes = b"") -> None:
        """Sends a whole gRPC response, whose body is `prefix + data`. Does nothing if the client is gone."""
        if self.ended:
            return
        link, number, size = self.link, self.number, len(prefix) + len(data)
        if trailers is not GRPC_OK or size > self.window or size > link.window or link.paused:
            self.begin(200, GRPC_HEADERS[1:])
            for piece in (prefix, data) if size > PAYLOAD_BYTES_MAX else (prefix + data,):  # no large copy
                self.send(piece)
            self.end(trailers)
            return
        link.window -= size
        head = _OK_HEAD.pack(_OK_HEAD_START, number, _OK_HEAD_BLOCK)
        tail = _OK_TAIL.pack(_OK_TAIL_START, number, _OK_TAIL_BLOCK)
        if size <= PAYLOAD_BYTES_MAX:
            link.send(
                b"".join((head, HEAD.pack(size >> 8, size & 0xFF, DATA, 0, number), prefix, data, tail))
            )
        else:
            link.control_credit += size // PAYLOAD_BYTES_MAX
            view, first = memoryview(data), PAYLOAD_BYTES_MAX - len(prefix)
            head += HEAD.pack(PAYLOAD_BYTES_MAX >> 8, 0, DATA, 0, number) + prefix
            link.send(head, view[:first], *data_frames(number, view[first:]), tail)
        self._on_end()

    # --- sending -----------------------------------------------------------------------------------

    def send(self, data: bytes, *, last: bool = False) -> None:
        """Sends what the windows allow now, and the rest as they open. `last` ends the response."""
        if self.ended or not data:
            return
        if last:
            self._trailers = ()
        if not self._unsent:
            self.moved_at = monotonic()
        self._unsent = self._unsent[self._sent :] + data if self._unsent else data
        self._sent = 0
        self.push()
        if self._unsent and not self.hold(len(self._unsent) + self.holds):
            self.cut(ENHANCE_YOUR_CALM)

    async def drain(self) -> None:
        """Waits until flow control has let everything through. Raises StreamEnded."""
        while self._unsent and not self.lost:
            self._writer = asyncio.get_running_loop().create_future()
            await self._writer
        self._check_lost()

    def push(self) -> None:
        """Sends pending data. Called whenever a window opens."""
        link, unsent, at = self.link, self._unsent, self._sent
        while at < len(unsent):
            size = min(len(unsent) - at, self.window, link.window)
            if size <= 0 or link.paused:
                if self.window > 0:  # Otherwise the stream's own WINDOW_UPDATE resumes it.
                    link.wait_for_window(self)
                break
            link.window -= size
            self.window -= size
            link.control_credit += 1 + size // PAYLOAD_BYTES_MAX
            ends = self._trailers == () and at + size == len(unsent)
            link.send(*data_frames(self.number, memoryview(unsent)[at : at + size], ends=ends))
            at += size
        moved = at > self._sent
        if moved:
            self._sent = at
            self.moved_at = monotonic()
        if at == len(unsent):
            self._unsent = b""
            self._sent = 0
            if self._memory is not None:
                self._memory.resize(0)
            _wake(self._writer)
            if self._trailers == () and moved:  # The last DATA frame has ended the stream.
                self._on_end()
            elif self._trailers is not None:
                self._finish()
            elif self.on_sent is not None:
                self.on_sent()

    # --- memory accounting -------------------------------------------------------------------------

    def hold(self, size: int) -> bool:
        """Sets the stream's charge to the memory budget. Returns False if it doesn't fit."""
        if self._memory is None:
            self._memory = Part(self.link.memory, self.who, self)
        return self._memory.resize(size)

    @property
    def is_idle(self) -> bool:
        """Whether the client has stopped reading the response."""
        return bool(self._unsent) and monotonic() - self.moved_at > EVICTION_GRACE_S

    def evict(self) -> bool:
        """Evicts the stream in favor of another client."""
        self.cut(ENHANCE_YOUR_CALM)
        return True

    @property
    def waits(self) -> bool:
        """Whether some of the response waits for the client."""
        return bool(self._unsent)

    @property
    def awaits_first_response(self) -> bool:
        """Whether the handler has neither begun to respond nor is waiting for the client."""
        return not self._headers_sent and (self._reader is None or self._reader.done())

    def _finish(self) -> None:
        if self.ended:
            return
        if self._trailers:
            self.link.send(header_frames(self.number, encoded_once(self._trailers), ends=True))
        else:
            self.link.send(frame(DATA, END_STREAM, self.number))
        self._on_end()

    def _on_end(self) -> None:
        self.ended = True
        if self._memory is not None:
            self._memory.release()
        if self._incoming:
            unread = sum(map(len, self._incoming))
            self._incoming.clear()
            self.link.taken(self, unread)
        if self._reader is not None:
            _wake(self._reader)
        self.link.finished(self)

    # --- called by the connection ------------------------------------------------------------------

    def receive(self, data: bytes, *, ends: bool) -> None:
        """Accepts part of the request body, or discards it if the response has ended."""
        self.client_ended = ends
        if self.ended:
            self.link.taken(self, len(data))
            return
        if data:
            self._incoming.append(data)
        _wake(self._reader)

    def cut(self, code: int) -> None:
        """Resets the stream, and tells its handler."""
        if not self.ended:
            self.lose()
            self.link.reset(self.number, code)

    def lose(self) -> None:
        """Ends the stream after a reset or a disconnect."""
        if self.ended:
            return
        self.lost = True
        self._unsent = b""
        self._sent = 0
        _wake(self._writer)
        self._on_end()
        if self.on_lost is not None:
            self.on_lost()

    def check_timeouts(self, now: float, limits: Limits) -> None:
        """Called once a second. Resets the stream if it has timed out."""
        if self._unsent and now - self.moved_at > limits.write_stall_seconds_max:
            self.cut(CANCEL)

    def _check_lost(self) -> None:
        if self.lost:
            raise StreamEnded("the stream was reset, or the client is gone")


def _wake(waiting: asyncio.Future[None] | None) -> None:
    if waiting is not None and not waiting.done():
        waiting.set_result(None)
