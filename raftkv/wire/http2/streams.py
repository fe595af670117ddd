"""One stream of an HTTP/2 connection: a request and its response (RFC 9113 §5).

A stream has two users. Its handler calls `read`, `begin`, `write` and `end`, or `respond` for a whole gRPC
response. Its connection calls `receive` with the body, `push` when a window opens, and `lose` when the client
is gone.

**Flow control** (§5.2). A DATA frame must fit the send windows of both the stream and the connection. What
does not fit waits in the stream, and is charged to the memory budget. So a slow reader holds up only its own
stream. In the other direction, the receive windows reopen only as the handler consumes the body, which bounds
what a client can make the node buffer.

**Ending.** The two directions end independently. `client_ended` says that the request is complete. The
response goes through these states:

    open       the handler may send more
    closing    the handler has finished, but flow control holds data back       `_closing`
    complete   everything has been passed to the connection                     `ended`
    lost       either side has reset the stream, or the connection is closed    `ended` and `lost`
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

_GRPC_TYPE: Final[Headers] = (("content-type", "application/grpc"),)
GRPC_HEADERS: Final[Headers] = ((":status", "200"), *_GRPC_TYPE)
GRPC_OK: Final[Headers] = (("grpc-status", "0"),)

# The two HEADERS frames around a successful gRPC response are prepared, because only their stream varies.
# Each is packed from its first five bytes (size, type and flags), the stream, and its header block.
_OK_HEAD_BLOCK, _OK_TAIL_BLOCK = encoded(GRPC_HEADERS), encoded(GRPC_OK)
_OK_HEAD_START: Final = frame(HEADERS, END_HEADERS, 0, _OK_HEAD_BLOCK)[:5]
_OK_TAIL_START: Final = frame(HEADERS, END_HEADERS | END_STREAM, 0, _OK_TAIL_BLOCK)[:5]
_OK_HEAD: Final = struct.Struct(f">5sI{len(_OK_HEAD_BLOCK)}s")
_OK_TAIL: Final = struct.Struct(f">5sI{len(_OK_TAIL_BLOCK)}s")

STREAM_WINDOW_BYTES: Final = 128 << 10  # the receive window of a stream


class Link(Protocol):
    """What a stream needs of its connection, `http.http2_session.Session`."""

    who: str  # the client's address
    certificate: Certificate | None
    memory: Budget
    active_at: float  # when bytes last arrived or left
    send_window: int  # of the whole connection; streams subtract what they send
    initial_send_window: int  # of each new stream
    paused: bool  # The transport's buffer is full, so no DATA may be sent.
    control_credit: int  # how many control frames the client may send; DATA frames earn it more

    def send(self, *frames: bytes | memoryview) -> None:
        """Queues frames, regardless of flow control."""
        ...

    def wait_for_window(self, stream: Stream) -> None:
        """Calls the stream's `push` once the connection can send again."""
        ...

    def consumed(self, stream: Stream, size: int) -> None:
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
    """One request and its response. Header names are in lower case."""

    __slots__ = (
        "_closing",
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
        "handler_bytes",
        "has_begun",
        "link",
        "lost",
        "moved_at",
        "number",
        "on_lost",
        "on_sent",
        "receive_window",
        "received",
        "send_window",
        "slot",
        "task",
        "unreported_bytes",
        "who",
    )

    def __init__(self, link: Link, number: int, received: RequestHeaders) -> None:
        self.link = link
        self.number = number
        self.received = received
        self.began = link.active_at  # when the request's headers arrived
        self.task: asyncio.Task[None] | None = None  # serves the request, if that needs a task

        # The request's body.
        self.client_ended = False
        self.receive_window = STREAM_WINDOW_BYTES  # what the client may still send
        self.unreported_bytes = 0  # consumed, but not yet returned to that window by a WINDOW_UPDATE
        self._incoming: list[bytes] = []  # received, but not yet consumed
        self._reader: asyncio.Future[None] | None = None  # wakes `read`

        # The state of the response, as in the table above. None of these flags is ever cleared.
        self.has_begun = False  # `begin` has sent the head.
        self._closing = False
        self.ended = False
        self.lost = False

        # The response's body. `_unsent[_sent:]` waits for flow control, and `_unsent` is empty if nothing
        # does. With the offset, a client that opens its window byte by byte causes no copying.
        self._unsent = b""
        self._sent = 0
        self._trailers: Headers = ()  # They follow the body. Without any, a DATA frame ends the stream.
        self.send_window = link.initial_send_window  # A new setting can make it negative (§6.9.2).
        self.moved_at = 0.0  # when the response last made progress
        self._writer: asyncio.Future[None] | None = None  # wakes `drain`

        # Whoever serves the stream may subscribe to these.
        self.on_lost: Callable[[], object] | None = None
        self.on_sent: Callable[[], None] | None = None  # All that was written has been sent.

        # The stream's shares of the server's budgets (`raftkv/budget.py`).
        self.who = link.who  # the client that is charged
        self.slot: Part | None = None  # its own connection slot, if it needs one
        self.handler_bytes = 0  # bytes that the handler keeps to produce the rest of the response
        self._memory: Part | None = None  # None until `charge_memory` is called

    @property
    def method(self) -> str:
        return self.received.method.decode("latin-1")

    @property
    def path(self) -> str:
        return self.received.path.decode("latin-1")

    @property
    def headers(self) -> Mapping[str, str]:
        return self.received.headers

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
            self.link.consumed(self, len(data))
        return data

    def begin(self, status: int, headers: Iterable[tuple[str, str]]) -> None:
        """Sends the response's head, if the client is still there."""
        if not self.ended:
            self.has_begun = True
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
        if not self._closing:
            if not self.has_begun:
                self.begin(200, _GRPC_TYPE)
            self._closing = True
            self._trailers = tuple(trailers)
            if not self._unsent:
                self._finish()

    def reset(self, code: int = CANCEL) -> None:
        """Aborts the response, so that the client can't mistake a partial one for a complete one."""
        self.on_lost = None  # the handler knows
        self.reset_and_notify(code)

    def respond(self, data: bytes, trailers: Headers = GRPC_OK, prefix: bytes = b"") -> None:
        """Sends a whole gRPC response, whose body is `prefix + data`. Does nothing if the client is gone.

        A successful response that fits the windows, as nearly all do, is sent at once from prepared frames.
        """
        if self.ended:
            return
        link, number, size = self.link, self.number, len(prefix) + len(data)
        fits = size <= self.send_window and size <= link.send_window and not link.paused
        if trailers is not GRPC_OK or not fits:
            self._respond_in_steps(prefix, data, trailers)
            return
        link.send_window -= size
        head = _OK_HEAD.pack(_OK_HEAD_START, number, _OK_HEAD_BLOCK)
        tail = _OK_TAIL.pack(_OK_TAIL_START, number, _OK_TAIL_BLOCK)
        if size <= PAYLOAD_BYTES_MAX:
            link.send(
                b"".join((head, HEAD.pack(size >> 8, size & 0xFF, DATA, 0, number), prefix, data, tail))
            )
        else:
            link.control_credit += size // PAYLOAD_BYTES_MAX
            # The prefix shares the first DATA frame with the start of the data.
            view, first = memoryview(data), PAYLOAD_BYTES_MAX - len(prefix)
            head += HEAD.pack(PAYLOAD_BYTES_MAX >> 8, 0, DATA, 0, number) + prefix
            link.send(head, view[:first], *data_frames(number, view[first:]), tail)
        self._on_end()

    def _respond_in_steps(self, prefix: bytes, data: bytes, trailers: Headers) -> None:
        """Like `respond`, with any trailers and under flow control."""
        self.begin(200, _GRPC_TYPE)
        if len(prefix) + len(data) > PAYLOAD_BYTES_MAX:  # Joining the two would copy a large body.
            self.send(prefix)
            self.send(data)
        else:
            self.send(prefix + data)
        self.end(trailers)

    def send(self, data: bytes, *, last: bool = False) -> None:
        """Sends what the windows allow now, and the rest as they open. `last` ends the response."""
        if self.ended or not data:
            return
        if last:
            self._closing = True
        if self._unsent:
            self._unsent = self._unsent[self._sent :] + data
        else:
            self._unsent = data
            self.moved_at = monotonic()  # The stall timeout begins now.
        self._sent = 0
        self.push()
        if self._unsent and not self.charge_memory(len(self._unsent) + self.handler_bytes):
            self.reset_and_notify(ENHANCE_YOUR_CALM)

    async def drain(self) -> None:
        """Waits until flow control has let everything through. Raises StreamEnded."""
        while self._unsent and not self.lost:
            self._writer = asyncio.get_running_loop().create_future()
            await self._writer
        self._check_lost()

    def push(self) -> None:
        """Sends pending data. Called whenever a window opens.

        Once nothing is left, a closing response ends, and the writer of an open one may continue."""
        link, unsent, at = self.link, self._unsent, self._sent
        ends_with_data = self._closing and not self._trailers
        while at < len(unsent):
            size = min(len(unsent) - at, self.send_window, link.send_window)
            if size <= 0 or link.paused:
                if self.send_window > 0:  # Otherwise the stream's own WINDOW_UPDATE resumes it.
                    link.wait_for_window(self)
                break
            link.send_window -= size
            self.send_window -= size
            link.control_credit += 1 + size // PAYLOAD_BYTES_MAX
            ends = ends_with_data and at + size == len(unsent)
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
            if ends_with_data and moved:  # The last DATA frame has ended the stream.
                self._on_end()
            elif self._closing:
                self._finish()
            elif self.on_sent is not None:
                self.on_sent()

    def charge_memory(self, size: int) -> bool:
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
        self.reset_and_notify(ENHANCE_YOUR_CALM)
        return True

    @property
    def has_unsent(self) -> bool:
        """Whether some of the response waits for the client."""
        return bool(self._unsent)

    @property
    def awaits_first_response(self) -> bool:
        """Whether the handler has neither begun to respond nor is waiting for the client."""
        return not self.has_begun and (self._reader is None or self._reader.done())

    def _finish(self) -> None:
        """Sends the frame that ends the response."""
        if self.ended:
            return
        if self._trailers:
            self.link.send(header_frames(self.number, encoded_once(self._trailers), ends=True))
        else:
            self.link.send(frame(DATA, END_STREAM, self.number))
        self._on_end()

    def _on_end(self) -> None:
        """Runs once, when the response is complete or lost. Returns all that the stream holds."""
        self.ended = True
        if self._memory is not None:
            self._memory.release()
        if self._incoming:
            unread = sum(map(len, self._incoming))
            self._incoming.clear()
            self.link.consumed(self, unread)
        if self._reader is not None:
            _wake(self._reader)
        self.link.finished(self)

    def receive(self, data: bytes, *, ends: bool) -> None:
        """Accepts part of the request body, or discards it if the response has ended."""
        self.client_ended = ends
        if self.ended:
            self.link.consumed(self, len(data))
            return
        if data:
            self._incoming.append(data)
        _wake(self._reader)

    def reset_and_notify(self, code: int) -> None:
        """Resets the stream, and tells its handler through `on_lost`."""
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
            self.reset_and_notify(CANCEL)

    def _check_lost(self) -> None:
        if self.lost:
            raise StreamEnded("the stream was reset, or the client is gone")


def _wake(waiting: asyncio.Future[None] | None) -> None:
    if waiting is not None and not waiting.done():
        waiting.set_result(None)
