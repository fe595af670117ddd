"""One stream of an HTTP/2 connection: a request and its response (RFC 9113 §5).

A stream has two users. Its handler calls `read`, `begin`, `write` and `end`, or `respond` for a whole gRPC
response. Its connection calls `receive` with the body, `push` when a window opens, and `lose` when the client
is gone.

**Flow control** (§5.2). A DATA frame must fit the send windows of both the stream and the connection. What
does not fit waits in the stream, and is charged to the memory budget. So a slow reader holds up only its own
stream. In the other direction, the receive windows reopen only as the handler consumes the body, which bounds
what a client can make the node buffer.

**Ending.** The two directions end independently. `client_ended` says that the request is complete, and
`state` how far the response is.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from enum import Enum, auto
from time import monotonic
from typing import Final, Protocol

from raftkv.access.certificates import Certificate
from raftkv.api.wire.body import EVICTION_GRACE_S
from raftkv.api.wire.http2.frames import (
    CANCEL,
    DATA,
    END_STREAM,
    ENHANCE_YOUR_CALM,
    INTERNAL_ERROR,
    NO_ERROR,
    PAYLOAD_BYTES_MAX,
    WINDOW_MAX,
    data_frames,
    frame,
    header_frames,
    window_update,
)
from raftkv.api.wire.http2.header_blocks import Headers, RequestHeaders, encoded, encoded_once
from raftkv.api.wire.problems import StreamEnded
from raftkv.budget import Allocation, Budget
from raftkv.config.limits import Limits
from raftkv.system.futures import wake

GRPC_CONTENT_HEADERS: Final[Headers] = (("content-type", "application/grpc"),)
GRPC_HEADERS: Final[Headers] = ((":status", "200"), *GRPC_CONTENT_HEADERS)
GRPC_OK: Final[Headers] = (("grpc-status", "0"),)
GRPC_RESOURCE_EXHAUSTED: Final[Headers] = (("grpc-status", "8"),)

STREAM_WINDOW_BYTES: Final = 128 << 10  # the receive window of a stream
_NOTHING: Final = memoryview(b"")


class ResponseState(Enum):
    """A response only moves down this list, and may skip states. The last two are final."""

    PENDING = auto()  # Nothing has been sent.
    OPEN = auto()  # The head has been sent, and the handler may send more.
    CLOSING = auto()  # The handler has finished, but flow control holds data back.
    COMPLETE = auto()  # Everything has been passed to the connection.
    LOST = auto()  # Either side has reset the stream, or the connection is closed.


PENDING: Final = ResponseState.PENDING
OPEN: Final = ResponseState.OPEN
CLOSING: Final = ResponseState.CLOSING
COMPLETE: Final = ResponseState.COMPLETE
LOST: Final = ResponseState.LOST


class StreamConnection(Protocol):
    """What a stream needs of its connection, `http.http2.Http2Connection`."""

    who: str  # the client's address
    certificate: Certificate | None
    memory: Budget
    active_at: float  # when bytes last arrived or left
    renewal_failed_at: float  # when a lease renewal last got a 503 response
    send_window: int  # the send window of the whole connection
    initial_send_window: int  # the send window of each new stream
    paused: bool  # The transport's buffer is full, so no DATA may be sent.

    def send(self, *frames: bytes | memoryview) -> None:
        """Queues frames, regardless of flow control."""
        ...

    def spend_window(self, size: int) -> None:
        """Accounts for `size` bytes that are sent in DATA frames."""
        ...

    def wait_for_window(self, stream: Stream) -> None:
        """Calls the stream's `push` once the connection can send again."""
        ...

    def give_back(self, size: int) -> None:
        """Returns `size` consumed bytes to the connection's receive window."""
        ...

    def identified(self, token_id: str) -> None:
        """Called when one of the streams has been authenticated."""
        ...

    def reset(self, number: int, code: int) -> None:
        """Sends RST_STREAM with this error code."""
        ...

    def finished(self, stream: Stream) -> None:
        """Called when the response has ended. The client may still be sending."""
        ...


class Stream:
    """One request and its response. Header names are in lower case.

    Subclasses that hold more resources release them by extending `_on_end`.
    """

    __slots__ = (
        "_held_bytes",
        "_incoming",
        "_memory",
        "_on_lost",
        "_on_sent",
        "_reader",
        "_trailers",
        "_unreported_bytes",
        "_unsent",
        "_writer",
        "began",
        "client_ended",
        "ended",
        "link",
        "moved_at",
        "number",
        "receive_window",
        "received",
        "send_window",
        "slot",
        "state",
        "task",
        "who",
    )

    def __init__(self, link: StreamConnection, number: int, received: RequestHeaders) -> None:
        self.link = link
        self.number = number  # the stream identifier (§5.1.1)
        self.received = received
        self.began = link.active_at  # when the request's headers arrived

        # The request's body. Its bytes go from `receive_window` to `_incoming` as they arrive, on to
        # `_unreported_bytes` as the handler consumes them, and back to the window with a WINDOW_UPDATE.
        # The connection subtracts each DATA frame from the window, since the frame's padding counts too.
        self.receive_window = STREAM_WINDOW_BYTES
        self._incoming: list[bytes] = []
        self._unreported_bytes = 0
        self.client_ended = False
        self._reader: asyncio.Future[None] | None = None  # wakes `read`

        # The response.
        self.state: ResponseState = PENDING
        # Whether `state` is final. This is a field because it is read too often for a property.
        self.ended = False
        self.send_window = link.initial_send_window  # A new setting can make it negative (§6.9.2).
        # What waits for flow control. It is a view, so a window that opens byte by byte causes no copies.
        self._unsent = _NOTHING
        self._trailers: Headers = ()  # They follow the body. Without any, a DATA frame ends the stream.
        self.moved_at = self.began  # when the response last made progress; its timeouts count from there
        self._writer: asyncio.Future[None] | None = None  # wakes `drain`
        self._on_lost: Callable[[], object] | None = None
        self._on_sent: Callable[[], None] | None = None

        # The stream's share of the memory budget (`raftkv/budget.py`). Most streams never need one.
        self.who = link.who  # the client that is charged
        self._memory: Allocation | None = None
        self._held_bytes = 0  # the part of the response that the handler has in memory, and has yet to write

        # The connection sets these only for a stream that needs them. A unary gRPC call usually needs
        # neither.
        self.task: asyncio.Task[None] | None = None  # the handler's, while it runs
        self.slot: Allocation | None = None  # its allocation in the budget of connections

    @property
    def path(self) -> str:
        return self.received.path.decode("latin-1")

    @property
    def headers(self) -> Mapping[str, str]:
        return self.received.headers

    @property
    def is_unary_read(self) -> bool:
        return False

    @property
    def has_begun(self) -> bool:
        return self.state is not PENDING

    @property
    def lost(self) -> bool:
        return self.state is LOST

    @property
    def has_unread(self) -> bool:
        """Whether some of the request's body has arrived that the handler has not taken."""
        return len(self._incoming) > 0

    @property
    def has_unsent(self) -> bool:
        """Whether some of the response waits for the client."""
        return len(self._unsent) > 0

    @property
    def awaits_first_response(self) -> bool:
        """Whether the handler has neither begun to respond nor is waiting for the client."""
        return self.state is PENDING and (self._reader is None or self._reader.done())

    def subscribe(self, on_lost: Callable[[], object], on_sent: Callable[[], None] | None = None) -> None:
        """Calls `on_lost` if the stream is lost, and `on_sent` whenever an open response has drained."""
        self._on_lost = on_lost
        self._on_sent = on_sent

    def receive(self, data: bytes, *, ends: bool) -> None:
        """Accepts part of the request's body, or discards it if the response has ended."""
        self.client_ended = ends
        if self.ended:
            self.give_back(len(data))
            return
        if data:
            self._incoming.append(data)
        wake(self._reader)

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
            self.give_back(len(data))
        return data

    def give_back(self, size: int) -> None:
        """Returns consumed bytes to both receive windows. Reporting half a window at a time saves frames."""
        self.link.give_back(size)
        if not self.client_ended:
            self._unreported_bytes += size
            if self._unreported_bytes > STREAM_WINDOW_BYTES // 2:
                self.link.send(window_update(self.number, self._unreported_bytes))
                self.receive_window += self._unreported_bytes
                self._unreported_bytes = 0

    def begin(self, status: int, headers: Iterable[tuple[str, str]]) -> None:
        """Sends the response's head. Like `send` and `end`, it does nothing if the client is gone."""
        self._send_head(encoded(((":status", str(status)), *headers)), ends=False)

    def _send_head(self, block: bytes, *, ends: bool) -> None:
        if self.state is PENDING:
            self.state = OPEN
            self.link.send(header_frames(self.number, block, ends=ends))

    async def write(self, data: bytes) -> None:
        """Sends a part of the response's body, and waits like `drain`."""
        self._held_bytes = max(0, self._held_bytes - len(data))
        self.send(data)
        await self.drain()

    def send(self, data: bytes, *, last: bool = False) -> None:
        """Sends what the windows allow now, and the rest as they open. Resets the stream if there is no
        memory for the rest. With `last`, the response ends after `data`, which must not be empty."""
        if self.ended or not data:
            return
        if last:
            self.state = CLOSING
        if self._unsent:
            data = b"".join((self._unsent, data))
        else:
            self.moved_at = monotonic()
        self._unsent = memoryview(data)
        self.push()
        # The view keeps all of `data` in memory, however little of it is left to send.
        if self._unsent and not self.charge_memory(len(data) + self._held_bytes):
            self.reset_and_notify(ENHANCE_YOUR_CALM)

    async def drain(self) -> None:
        """Waits until flow control has let everything through. Raises StreamEnded."""
        while self._unsent:
            self._writer = asyncio.get_running_loop().create_future()
            await self._writer
        self._check_lost()

    def end(self, trailers: Iterable[tuple[str, str]] = ()) -> None:
        """Ends the response after all that was written. Sends gRPC's usual head if there is none yet."""
        if not self.has_begun:
            self.begin(200, GRPC_CONTENT_HEADERS)
        if self.state is OPEN:
            self.state = CLOSING
            self._trailers = tuple(trailers)
            if not self._unsent:
                self._send_last_frame()

    def reject(self, trailers: Iterable[tuple[str, str]]) -> None:
        """Like `end`, for a gRPC call that is safe to repeat. If nothing was sent yet, the status joins the
        head. gRPC calls that *Trailers-Only*, and its retry policies retry no other response."""
        if self.has_begun:
            self.end(trailers)
        else:
            self._send_head(encoded(GRPC_HEADERS) + encoded_once(trailers), ends=True)
            self._on_end()

    def respond(self, data: bytes, trailers: Headers = GRPC_OK, prefix: bytes = b"") -> None:
        """Sends a whole gRPC response, whose body is `prefix + data`."""
        self.begin(200, GRPC_CONTENT_HEADERS)
        if len(prefix) + len(data) > PAYLOAD_BYTES_MAX:  # Joining the two would copy a large body.
            self.send(prefix)
            self.send(data)
        else:
            self.send(prefix + data)
        self.end(trailers)

    def adjust_send_window(self, increment: int) -> bool:
        """Applies a WINDOW_UPDATE or a new setting. Returns False if the window overflows (§6.9.1)."""
        self.send_window += increment
        return self.send_window <= WINDOW_MAX

    def push(self) -> None:
        """Sends as much of the waiting data as flow control allows. Call this whenever a window opens."""
        link, unsent = self.link, self._unsent
        if not unsent:
            return
        size = 0 if link.paused else min(len(unsent), self.send_window, link.send_window)
        if size == len(unsent):
            self._send_rest()
            return
        if size > 0:
            self._send_data(unsent[:size], ends=False)
            self._unsent = unsent[size:]
        if self.send_window > 0:  # Otherwise the stream's own WINDOW_UPDATE resumes it.
            link.wait_for_window(self)

    def _send_rest(self) -> None:
        """Sends all waiting data. Then a closing response ends, and the handler of an open one continues."""
        ends_with_data = self.state is CLOSING and not self._trailers
        self._send_data(self._unsent, ends=ends_with_data)
        self._unsent = _NOTHING
        if self._memory is not None:
            self._memory.resize(0)
        wake(self._writer)
        if ends_with_data:
            self._on_end()
        elif self.state is CLOSING:
            self._send_last_frame()
        elif self._on_sent is not None:
            self._on_sent()

    def _send_data(self, data: memoryview, *, ends: bool) -> None:
        self.send_window -= len(data)
        self.link.spend_window(len(data))
        self.link.send(*data_frames(self.number, data, ends=ends))
        self.moved_at = monotonic()

    def _send_last_frame(self) -> None:
        if self._trailers:
            encode = encoded if self._trailers == GRPC_OK else encoded_once
            self.link.send(header_frames(self.number, encode(self._trailers), ends=True))
        else:
            self.link.send(frame(DATA, END_STREAM, self.number))
        self._on_end()

    def fail_write(self) -> None:
        """If the request is a write that awaits its outcome, responds that the outcome is unknown."""

    def reset(self, code: int) -> None:
        """Lets the handler abort its response, so that the client can't mistake it for a complete one."""
        self._on_lost = None  # It would cancel the handler's own task.
        self.reset_and_notify(code)

    def reset_and_notify(self, code: int) -> None:
        """Resets the stream, and tells its subscriber."""
        if not self.ended:
            self.lose()
            self.link.reset(self.number, code)

    def lose(self) -> None:
        """Ends the stream after a reset or a disconnect."""
        if self.ended:
            return
        self.state = LOST
        self._unsent = _NOTHING
        wake(self._writer)
        on_lost = self._on_lost
        self._on_end()
        if on_lost is not None:
            on_lost()

    def _on_end(self) -> None:
        """Runs once, when the last frame is sent or the stream is lost. Releases what the stream holds."""
        if self.state is not LOST:
            self.state = COMPLETE
        self.ended = True
        self._on_lost = None  # The subscriber refers to this stream, and a cycle would keep both in memory.
        self._on_sent = None
        if not self.client_ended:
            self.moved_at = monotonic()  # The connection allows some time for the rest of the request.
        if self._memory is not None:
            self._memory.release()
        if self._incoming:
            self.take()  # Unread bytes would shrink the connection's window permanently.
        if self._reader is not None:
            wake(self._reader)
        self.link.finished(self)

    def _check_lost(self) -> None:
        if self.state is LOST:
            raise StreamEnded("the stream was reset, or the client is gone")

    def check_timeouts(self, now: float, limits: Limits) -> None:
        """Resets the stream if the client has stopped reading it for too long. Call this once a second.

        The check is skipped while the whole connection is paused, because only the connection can tell then
        whether the client reads slowly or not at all.

        After CANCEL, etcd's Go client repeats a call even if it is a write, and gives up a watch. After
        INTERNAL_ERROR, it does neither.
        """
        if self._unsent and not self.link.paused and now - self.moved_at > limits.write_stall_seconds_max:
            self.reset_and_notify(CANCEL if self.is_unary_read else INTERNAL_ERROR)

    def hold(self, size: int) -> None:
        """Declares that the handler has the next `size` bytes for `write` in memory. They are charged to the
        budget while the client keeps them waiting."""
        self._held_bytes = size

    def charge_to(self, token_id: str) -> None:
        """Charges the stream to this token from now on. The streams of one connection may have different
        tokens."""
        if token_id:
            self.who = token_id
            if self.slot is not None:
                self.slot.move(token_id)
            if self._memory is not None:
                self._memory.move(token_id)
            self.link.identified(token_id)

    def charge_memory(self, size: int) -> bool:
        """Sets the stream's charge to the memory budget. Returns False if it doesn't fit."""
        if self.ended:  # Nothing would release the charge.
            return False
        if self._memory is None:
            self._memory = Allocation(self.link.memory, self.who, self)
        return self._memory.resize(size)

    @property
    def is_idle(self) -> bool:
        """Whether the client has stopped reading the response. Budgets evict such streams first."""
        return self.has_unsent and monotonic() - self.moved_at > EVICTION_GRACE_S

    def evict(self) -> bool:
        """A budget calls this to free space for another client. A stream can always be evicted.

        gRPC clients report a reset with ENHANCE_YOUR_CALM as RESOURCE_EXHAUSTED, after which etcd clients
        give up their watches. A reset can't say why. So a gRPC stream that is between two messages sends that
        status explicitly, together with the reason.
        """
        if self.received.grpc and self.state is OPEN and not self._unsent:
            reason = (
                f"raftkv: this node has run out of capacity for streams and watches, and client {self.who} "
                "holds the most; close those that it no longer needs"
            )
            trailers = encoded_once((*GRPC_RESOURCE_EXHAUSTED, ("grpc-message", reason)))
            self.link.send(header_frames(self.number, trailers, ends=True))
            self.reset_and_notify(NO_ERROR)
        else:
            self.reset_and_notify(ENHANCE_YOUR_CALM)
        return True
