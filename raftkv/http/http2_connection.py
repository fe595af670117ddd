"""One client's HTTP/2 connection: reads its frames, and hands each request to its stream.

`http2_states.py` has its states.

**Limits on a client.** Every connection shares the event loop with Raft's heartbeats.

- One loop iteration handles at most `FRAMES_PER_TURN` frames. Backpressure holds back the rest.
- Control frames, such as PING, SETTINGS and RST_STREAM, spend credit, and the connection ends when none is
  left. A client gets `CONTROL_FRAMES_PER_SECOND`, and more for each response and each DATA frame that it is
  sent: grpc-go estimates bandwidth with a PING after every message, and resets streams that it is done with.
- Streams take slots from the node's budget of connections, and one that gets none is refused.
- A client queues the calls beyond the announced number of streams, so a burst waits instead of overloading
  the node. That number grows with the *lasting* streams, such as watches: a call behind those would hang.
- A reset stream keeps its slot until its task has ended.
- While the client reads no responses, nothing is read from it.
- Header blocks, frames, bodies and responses must each complete within a timeout.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Coroutine
from functools import partial
from time import monotonic
from typing import Any, Final, NamedTuple, Protocol, cast

from raftkv.access.certificates import Certificate
from raftkv.budget import Part
from raftkv.http import connection
from raftkv.http.http2_requests import RequestStream
from raftkv.http.http2_states import CLOSED, MAY_FOLLOW, OPENING, READY, TAKING, WAITING, State
from raftkv.net.throttled_log import ThrottledLog
from raftkv.net.tls.port import unsent_mark
from raftkv.wire.body import EVICTION_GRACE_S
from raftkv.wire.http2 import frames
from raftkv.wire.http2.frames import (
    ENHANCE_YOUR_CALM,
    FLOW_CONTROL_ERROR,
    FRAME_SIZE_ERROR,
    HEAD_BYTES,
    NO_ERROR,
    PAYLOAD_BYTES_MAX,
    PREFACE,
    PROTOCOL_ERROR,
    REFUSED_STREAM,
    STREAM_CLOSED,
    WINDOW_MAX,
    Broken,
    unpadded,
)
from raftkv.wire.http2.header_blocks import HeaderBlocks, Malformed, RequestHeaders, check_fields, encoded
from raftkv.wire.http2.streams import (
    GRPC_HEADERS,
    GRPC_INTERNAL,
    GRPC_UNAVAILABLE,
    GRPC_UNIMPLEMENTED,
    ROOM_BYTES,
    Grpc,
    Link,
    Stream,
    UnaryStream,
)
from raftkv.wire.pause_detector import reset as reset_transport
from raftkv.wire.problems import StreamEnded

log = logging.getLogger("raftkv.http")
_refusals: Final = ThrottledLog(log)

FRAMES_PER_TURN: Final = 128  # 64 small requests, the same as HTTP/1.1's pipelining limit
HEADER_BYTES_PER_FRAME: Final = 128  # this many header bytes cost as much as one frame
CONTROL_FRAMES_PER_SECOND: Final = 1000
CREDIT_PER_RESPONSE: Final = 3  # a PING, a RST_STREAM, and a browser's PRIORITY
CREDIT_MAX: Final = 10_000  # carried into the next second, for frames that are still in flight
# Resetting an older stream is free: that is a deadline or a cancelled watch, not a rapid reset attack.
RAPID_RESET_S: Final = 0.1
PING_DELAY_S: Final = 0.01
# A client is told to keep this many short calls open at most. The connection's own slot covers unary ones.
FREE_CALLS_MAX: Final = 1000
LASTING_STEP: Final = 100  # The announced number changes in such steps, to save SETTINGS frames.
LASTING_S: Final = 1.0  # A request that is not gRPC counts as lasting from this age on.
CLIENT_ROOM_BYTES: Final = 8 * ROOM_BYTES  # the receive window of the connection
FIRST_WINDOW: Final = 65_535  # the protocol's default window
ENDED_MAX: Final = 256  # closed streams to remember, for frames that arrive late


class Server(connection.Server, Protocol):
    """What these connections need of `app.ApiServer`."""

    grpc: Grpc


class _UnfinishedBlock(NamedTuple):
    """A header block that continues in further frames."""

    stream: int
    ends_stream: bool
    since: float
    parts: list[bytes]


class Http2Connection(Link):
    __slots__ = (  # see docs/profile.md
        "_announced",
        "_announced_max",
        "_block",
        "_block_bytes_max",
        "_blocks",
        "_cut",
        "_ended",
        "_goaway_sent",
        "_lasting",
        "_newest",
        "_ops",
        "_out",
        "_owed",
        "_period",
        "_ping_acks",
        "_ping_timer",
        "_room",
        "_slot",
        "_slots",
        "_stalled",
        "_state",
        "_streams",
        "_tasks",
        "_transport",
        "_unparsed",
        "_unparsed_since",
        "_waiting",
        "active_at",
        "certificate",
        "control_credit",
        "first_window",
        "memory",
        "paused",
        "server",
        "who",
        "window",
    )  # fmt: skip

    def __init__(self, server: Server, *, ops: bool = False) -> None:
        limits = server.limits
        self.server = server
        self._state = OPENING
        self.window = self.first_window = FIRST_WINDOW  # send windows, in bytes
        self.paused = False  # the transport's write buffer is full
        self.active_at = monotonic()  # when bytes were last received or sent
        self._ops = ops
        self.memory = server.memory
        self.who = ""  # the client's address
        self.certificate: Certificate | None = None
        self._slots = server.ops_slots if ops else server.slots
        self._slot: Part | None = None
        self._transport: asyncio.Transport
        self._period = server.pauses.period()
        self._streams: dict[int, Stream] = {}
        self._newest = 0  # the last stream that the client has opened
        self._ended: deque[int] = deque(maxlen=ENDED_MAX)  # streams that both sides have ended
        self._cut: deque[int] = deque(maxlen=ENDED_MAX)  # streams that this side has reset
        self._tasks = 0  # A task may outlive its stream, so these are not all in `_streams`.
        self._lasting = 0  # lasting streams, including those that ended since `check_timeouts` counted
        self._announced = FREE_CALLS_MAX  # the limit on streams that the client was last told
        self._announced_max = FREE_CALLS_MAX  # It may not have seen a lower one yet, so this one is enforced.
        self._waiting: dict[Stream, None] = {}  # streams that are blocked on the connection
        self._block_bytes_max = limits.request_line_bytes_max + limits.header_bytes_max
        self._blocks = HeaderBlocks(2 * self._block_bytes_max)
        self._block: _UnfinishedBlock | None = None  # while it is set, only CONTINUATION frames may arrive
        self._unparsed = b""  # received bytes that are not parsed yet: less than a frame, unless WAITING
        self._unparsed_since = self.active_at
        self._room = CLIENT_ROOM_BYTES  # the remaining receive window
        self._owed = 0  # consumed bytes that no WINDOW_UPDATE has reported yet
        self.control_credit = CONTROL_FRAMES_PER_SECOND
        self._out: list[bytes | memoryview] = []
        self._ping_acks = b""
        self._ping_timer: object = None  # set whenever `_ping_acks` has any
        self._goaway_sent = False  # if so, new streams are ignored
        self._stalled: tuple[float, object] | None = None  # when the stall began, and its `unsent_mark`

    def _enter(self, state: State) -> None:
        assert state in MAY_FOLLOW[self._state], f"{self._state.name} -> {state.name}"
        self._state = state

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        server = self.server
        server.connections.add(self)
        self.who = connection.address_of(transport)
        self.certificate = connection.certificate_of(transport)
        self._slot = self._slots.take(self.who, self)
        settings = {
            frames.STREAMS_MAX: self._announced,
            frames.INITIAL_WINDOW: ROOM_BYTES,
            frames.HEADERS_SIZE_MAX: self._block_bytes_max,
        }
        self.send(frames.settings(settings) + frames.window_update(0, CLIENT_ROOM_BYTES - FIRST_WINDOW))
        if self._slot is None:
            self._fail(Broken(ENHANCE_YOUR_CALM, f"{self._slots.capacity} connections are open already"))

    def connection_lost(self, error: Exception | None) -> None:
        self._end()
        self._out.clear()  # a flush may still be scheduled, and uvloop raises on a write after this point
        self.server.connections.discard(self)
        if self._slot is not None:
            self._slot.release()

    def eof_received(self) -> bool:
        """Returns False, so that the transport closes: HTTP/2 has no use for a half-closed connection."""
        return False

    def _end(self) -> None:
        self._enter(CLOSED)
        self._unparsed = b""
        for stream in list(self._streams.values()):
            stream.lose()
        self._streams.clear()
        self._waiting.clear()

    def leave(self) -> None:
        """Sends GOAWAY. Open streams continue."""
        if not self._goaway_sent:
            self._goaway_sent = True
            self.send(frames.goaway(self._newest, NO_ERROR, ""))

    def close_if_idle(self) -> None:
        if self._has_no_requests and self._state is not CLOSED:
            self.leave()
            self._close()

    @property
    def _has_no_requests(self) -> bool:
        return not self._streams and not self._tasks

    @property
    def is_idle(self) -> bool:
        """Whether the connection is waiting for a request, or for the client to read."""
        if self._stalled is not None:
            return monotonic() - self._stalled[0] > EVICTION_GRACE_S
        return self._has_no_requests

    def evict(self) -> bool:
        """Evicts the connection in favor of another client."""
        if self._has_no_requests and self._stalled is None:
            self.close_if_idle()
            asyncio.get_running_loop().call_later(connection.EVICTION_S, self._transport.abort)
        else:
            self.abort()
        return True

    def _close(self) -> None:
        self._end()
        self.flush()
        if not self._transport.is_closing():  # as in `http1_connection.py`
            self._transport.close()
        self._stalled = monotonic(), None

    def _fail(self, error: Broken) -> None:
        """Sends GOAWAY for a connection error, and closes the connection."""
        self._ping_acks = b""  # nothing may follow this GOAWAY
        self.send(frames.goaway(self._newest, error.code, str(error)))
        self._close()

    def abort(self) -> None:
        self._transport.abort()

    def drop(self) -> None:
        """Resets the connection. Its requests may be too old to execute: see `pause_detector.py`."""
        for stream in self._streams.values():
            if stream.task is not None:
                stream.task.cancel()
        self._end()
        reset_transport(self._transport)

    def check_timeouts(self, now: float) -> None:
        """Called once a second. Enforces the timeouts of the connection and its streams."""
        limits = self.server.limits
        self.control_credit = min(max(self.control_credit, CONTROL_FRAMES_PER_SECOND), CREDIT_MAX)
        silent_s = now - self.active_at
        if self._stalled is not None:
            since, mark = self._stalled
            unsent = unsent_mark(self._transport)
            if unsent != mark:
                self._stalled = now, unsent
            elif now - since > limits.write_stall_seconds_max:
                self.abort()
        elif self._state is CLOSED:
            return
        elif self._is_overdue(now):
            self._fail(Broken(ENHANCE_YOUR_CALM, "a frame or a header block took too long"))
        elif self._has_no_requests:
            if self._goaway_sent:
                self._close()
            elif silent_s > limits.idle_seconds_max:
                self.leave()  # the next check closes it: the client may just have sent a request
        elif silent_s > limits.idle_seconds_max:
            self.send(frames.frame(frames.PING, 0, 0, bytes(8)))  # detects a client that has vanished
        if self.server.closing:
            self.leave()  # now, since some streams never end
        for stream in list(self._streams.values()):
            if not stream.ended:
                stream.check_timeouts(now, limits)
            elif now - stream.moved_at > connection.LINGER_S:
                self.reset(stream.number, NO_ERROR)  # the response is complete, so the body is not needed
        self._set_lasting(sum(self._lasts(stream, now) for stream in self._streams.values()))

    def _lasts(self, stream: Stream, now: float) -> bool:
        """Whether the stream may stay open however fast the node is."""
        if not stream.received.grpc:
            return now - stream.began >= LASTING_S
        if stream.path in self.server.grpc.blocking:
            return True
        # Many clients open a stream for each keepalive. Until its response, that is a call like any other.
        return not isinstance(stream, UnaryStream) and not stream.awaits_first_response

    def _set_lasting(self, count: int) -> None:
        self._lasting = count
        streams_max = FREE_CALLS_MAX + count - count % LASTING_STEP
        if streams_max != self._announced and not self._goaway_sent:
            self._announced = streams_max
            self._announced_max = max(self._announced_max, streams_max)
            self.control_credit += 1  # for the acknowledgement
            self.send(frames.settings({frames.STREAMS_MAX: streams_max}))

    def _is_overdue(self, now: float) -> bool:
        """Returns whether an incomplete header block or frame has timed out."""
        limits = self.server.limits
        if self._block is not None and now - self._block.since > limits.header_seconds_max:
            return True
        # The frame may belong to a body, which is allowed to arrive slowly.
        frame_s = limits.header_seconds_max + PAYLOAD_BYTES_MAX / limits.body_bytes_per_second_min
        return bool(self._unparsed) and self._state is not WAITING and now - self._unparsed_since > frame_s

    def data_received(self, data: bytes) -> None:
        now = monotonic()
        server = self.server
        if server.pauses.period() != self._period:
            self.drop()
            return
        self.active_at = now
        server.bytes_received += len(data)
        if self._state is CLOSED:
            return
        data = self._unparsed + data if self._unparsed else data
        if self._state is READY:
            self._take(data)
        elif self._state is WAITING:
            self._unparsed = data
        else:
            self._begin(data)

    def _begin(self, data: bytes) -> None:
        """Consumes the client's preface."""
        if data.startswith(PREFACE):
            self._unparsed = b""
            self._take(data[len(PREFACE) :])
        elif PREFACE.startswith(data):
            self._unparsed = data
        else:
            self._fail(Broken(PROTOCOL_ERROR, "the connection does not begin with the HTTP/2 preface"))

    def _take(self, data: bytes) -> None:
        """Handles the complete frames in `data`, and buffers the rest."""
        at, end, budget = 0, len(data), FRAMES_PER_TURN
        self._enter(TAKING)
        try:
            while end - at >= HEAD_BYTES and budget > 0:
                size, kind, flags, number = frames.read_head(data, at)
                if size > PAYLOAD_BYTES_MAX:
                    raise Broken(
                        FRAME_SIZE_ERROR, f"a frame has {size} bytes; {PAYLOAD_BYTES_MAX} are allowed"
                    )
                stop = at + HEAD_BYTES + size
                if stop > end:
                    break
                payload = data[at + HEAD_BYTES : stop]
                at = stop
                budget -= 1 if kind == frames.DATA else 1 + size // HEADER_BYTES_PER_FRAME
                self._take_frame(kind, flags, number, payload)
        except Broken as error:
            self._fail(error)
        if self._state is CLOSED:
            return
        if at or not self._unparsed:
            self._unparsed_since = self.active_at
        self._unparsed = data[at:]
        self._enter(READY if budget > 0 else WAITING)
        if self._state is WAITING:
            self._transport.pause_reading()
            asyncio.get_running_loop().call_soon(self._resume)
        self.flush()

    def _resume(self) -> None:
        """Handles the buffered frames, unless they predate a process pause."""
        self.server.pauses.period()
        if self._state is WAITING and not self.paused:
            self._transport.resume_reading()
            unparsed, self._unparsed = self._unparsed, b""
            self._take(unparsed)

    def _take_frame(self, kind: int, flags: int, number: int, payload: bytes) -> None:
        """Raises Broken on a connection error. A stream error only resets its stream."""
        if self._block is not None and (kind != frames.CONTINUATION or number != self._block.stream):
            raise Broken(PROTOCOL_ERROR, "a header block is interrupted")
        try:
            if kind == frames.DATA:
                self._on_data(flags, number, payload)
            elif kind == frames.HEADERS:
                self._on_headers(flags, number, payload)
            elif kind == frames.WINDOW_UPDATE:
                self._on_window_update(number, payload)
            elif kind == frames.CONTINUATION:
                self._on_continuation(flags, payload)
            else:
                self._on_control_frame(kind, flags, number, payload)
        except Broken as error:
            if not error.stream:
                raise
            self._spend_credit()
            stream = self._streams.get(error.stream)
            if stream is not None:
                stream.lose()
            self.reset(error.stream, error.code)

    def _on_data(self, flags: int, number: int, payload: bytes) -> None:
        size, ends = len(payload), flags & frames.END_STREAM != 0
        self._room -= size
        if self._room < 0:
            raise Broken(FLOW_CONTROL_ERROR, "the connection's flow-control window was exceeded")
        stream = self._streams.get(number)
        if stream is None or stream.client_ended:
            self._give_back(size)
            if not number or number > self._newest:
                raise Broken(PROTOCOL_ERROR, "a DATA frame arrived before the request's headers")
            if number not in self._cut:
                raise Broken(STREAM_CLOSED, "the stream has ended", number)
            return
        stream.room -= size
        if stream.room < 0:
            raise Broken(FLOW_CONTROL_ERROR, "the stream's flow-control window was exceeded")
        if flags & frames.PADDED:
            payload = unpadded(flags, payload)
            self.taken(stream, size - len(payload))
        if not payload and not ends:
            self._spend_credit()
        has_ended = stream.ended
        try:
            stream.receive(payload, ends=ends)
        except Broken:
            self._give_back(len(payload))
            raise
        if has_ended and ends:
            self._forget(number)

    def _on_headers(self, flags: int, number: int, payload: bytes) -> None:
        payload = unpadded(flags, payload)
        if flags & frames.PRIORITIZED:
            if len(payload) < 5:
                raise Broken(FRAME_SIZE_ERROR, "a HEADERS frame is too short")
            _check_dependency(number, payload)
            payload = payload[5:]
        ends = flags & frames.END_STREAM != 0
        if flags & frames.END_HEADERS:
            self._on_block(number, payload, ends=ends)
        else:
            self._block = _UnfinishedBlock(number, ends, self.active_at, [])
            self._add_to_block(self._block, payload)

    def _on_continuation(self, flags: int, payload: bytes) -> None:
        block = self._block
        if block is None:
            raise Broken(PROTOCOL_ERROR, "a CONTINUATION frame has no preceding HEADERS frame")
        self._spend_credit()
        self._add_to_block(block, payload)
        if flags & frames.END_HEADERS:
            self._block = None
            self._on_block(block.stream, b"".join(block.parts), ends=block.ends_stream)

    def _add_to_block(self, block: _UnfinishedBlock, payload: bytes) -> None:
        block.parts.append(payload)
        if sum(map(len, block.parts)) > self._block_bytes_max:
            raise Broken(ENHANCE_YOUR_CALM, f"a header block has more than {self._block_bytes_max} bytes")

    def _on_block(self, number: int, block: bytes, *, ends: bool) -> None:
        """Handles a complete header block: a new request, or the trailers of an open one."""
        if number <= self._newest or not number & 1:
            self._on_trailers(number, block, ends=ends)
            return
        self._newest = number
        request = self._blocks.request(block, number)
        if self._goaway_sent:
            self._cut.append(number)  # GOAWAY told the client that this stream is not processed
            return
        # Streams whose response has ended hold no slot, but are kept until the client ends them too.
        is_full = len(self._streams) >= self._slots.capacity + FREE_CALLS_MAX
        if is_full or not self._open(number, request, ends=ends):
            self._refuse(number, request)

    def _on_trailers(self, number: int, block: bytes, *, ends: bool) -> None:
        stream = self._streams.get(number)
        if stream is None and number not in self._cut:
            ended = number in self._ended
            raise Broken(STREAM_CLOSED if ended else PROTOCOL_ERROR, "this stream can't be opened")
        fields = self._blocks.trailers(block)
        if stream is None:
            return
        if stream.client_ended:
            raise Broken(STREAM_CLOSED, "the stream has ended", number)
        if not ends:
            raise Broken(PROTOCOL_ERROR, "trailers must end the stream", number)
        try:
            check_fields(fields)
        except Malformed as error:
            raise Broken(PROTOCOL_ERROR, str(error), number) from error
        has_ended = stream.ended
        stream.receive(b"", ends=True)
        if has_ended:
            self._forget(number)

    def _on_window_update(self, number: int, payload: bytes) -> None:
        if len(payload) != 4:
            raise Broken(FRAME_SIZE_ERROR, "a WINDOW_UPDATE frame has the wrong size")
        more = int.from_bytes(payload, "big") & WINDOW_MAX
        if not more:
            raise Broken(PROTOCOL_ERROR, "a WINDOW_UPDATE frame has an increment of 0", number)
        if not number:
            self.window += more
            if self.window > WINDOW_MAX:
                raise Broken(FLOW_CONTROL_ERROR, "the window of the connection is too large")
            self._push_waiting()
            return
        if number > self._newest:
            raise Broken(PROTOCOL_ERROR, "a WINDOW_UPDATE frame is on a stream that is not open")
        stream = self._streams.get(number)
        if stream is not None:
            stream.window += more
            if stream.window > WINDOW_MAX:
                raise Broken(FLOW_CONTROL_ERROR, "the window of the stream is too large", number)
            stream.push()

    def _on_control_frame(self, kind: int, flags: int, number: int, payload: bytes) -> None:
        """Handles frames that carry no part of a request."""
        self._spend_credit()
        size = len(payload)
        if kind == frames.PING:
            if number:
                raise Broken(PROTOCOL_ERROR, "a PING frame is on a stream")
            if size != 8:
                raise Broken(FRAME_SIZE_ERROR, "a PING frame has the wrong size")
            if not flags & frames.ACK:
                self._acknowledge_ping(payload)
        elif kind == frames.SETTINGS:
            self._on_settings(flags, number, payload)
        elif kind == frames.RST_STREAM:
            if size != 4:
                raise Broken(FRAME_SIZE_ERROR, "a RST_STREAM frame has the wrong size")
            if not number or number > self._newest:
                raise Broken(PROTOCOL_ERROR, "a RST_STREAM frame is on a stream that is not open")
            stream = self._streams.get(number)
            if stream is not None:
                if self.active_at - stream.began > RAPID_RESET_S:
                    self.control_credit += 1
                stream.lose()
                self._forget(number)
        elif kind == frames.PRIORITY:
            if not number:
                raise Broken(PROTOCOL_ERROR, "a PRIORITY frame is on stream 0")
            if size != 5:
                raise Broken(FRAME_SIZE_ERROR, "a PRIORITY frame has the wrong size", number)
            _check_dependency(number, payload)
        elif kind == frames.GOAWAY:
            if number:
                raise Broken(PROTOCOL_ERROR, "a GOAWAY frame is on a stream")
            self.leave()
        elif kind == frames.PUSH_PROMISE:
            raise Broken(PROTOCOL_ERROR, "a client can't push")

    def _acknowledge_ping(self, payload: bytes) -> None:
        """The acknowledgement is sent with the next response, or after `PING_DELAY_S`. grpc-go pings after
        every response, so sending each at once would double the writes here and the reads at the client."""
        self._ping_acks += frames.frame(frames.PING, frames.ACK, 0, payload)
        if self._ping_timer is None:
            self._ping_timer = asyncio.get_running_loop().call_later(PING_DELAY_S, self._send_ping_acks)

    def _send_ping_acks(self) -> None:
        self._ping_timer = None
        if self._ping_acks:
            self.send(b"")

    def _on_settings(self, flags: int, number: int, payload: bytes) -> None:
        if number:
            raise Broken(PROTOCOL_ERROR, "a SETTINGS frame is on a stream")
        if len(payload) % 6 or (flags & frames.ACK and payload):
            raise Broken(FRAME_SIZE_ERROR, "a SETTINGS frame has the wrong size")
        if flags & frames.ACK:
            return
        first_window = self.first_window
        for at in range(0, len(payload), 6):
            name = int.from_bytes(payload[at : at + 2], "big")
            value = int.from_bytes(payload[at + 2 : at + 6], "big")
            if name == frames.INITIAL_WINDOW:
                first_window = value
            elif (name == frames.ENABLE_PUSH and value > 1) or (
                name == frames.FRAME_SIZE_MAX and not PAYLOAD_BYTES_MAX <= value < 1 << 24
            ):
                raise Broken(PROTOCOL_ERROR, f"setting {name} has the value {value}, which is not allowed")
        changes_windows = first_window != self.first_window
        if changes_windows:
            self._set_first_window(first_window)
        self.send(frames.frame(frames.SETTINGS, frames.ACK, 0))
        if changes_windows:  # data that the new windows allow follows the ACK (RFC 9113 §6.5.3)
            for stream in list(self._streams.values()):
                stream.push()

    def _set_first_window(self, value: int) -> None:
        """Also adjusts the windows of open streams, which may become negative (RFC 9113 §6.9.2)."""
        if value > WINDOW_MAX:
            raise Broken(FLOW_CONTROL_ERROR, "the initial window size is too large")
        more, self.first_window = value - self.first_window, value
        self.control_credit -= len(self._streams) // 10  # no other frame causes as much work
        for stream in list(self._streams.values()):
            stream.window += more
            if stream.window > WINDOW_MAX:
                raise Broken(FLOW_CONTROL_ERROR, "the window of a stream is too large")

    def _spend_credit(self) -> None:
        self.control_credit -= 1
        if self.control_credit < 0:
            raise Broken(ENHANCE_YOUR_CALM, "too many frames carry no request")

    def _open(self, number: int, request: RequestHeaders, *, ends: bool) -> bool:
        """Returns False if the stream gets no slot."""
        server = self.server
        stream: Stream
        if request.grpc and not self._ops:
            unary = server.grpc.unary.get(request.path.decode("latin-1"))
            if unary is not None:
                self._streams[number] = stream = UnaryStream(self, number, request, unary, server)
                if len(self._streams) - self._tasks > FREE_CALLS_MAX:
                    stream.slot = self._slots.take(self.who, stream)
                    if stream.slot is None:
                        return False
                if ends:
                    stream.receive(b"", ends=True)
                return True
            self._streams[number] = stream = Stream(self, number, request)
            stream.client_ended = ends
            has_started = self._start(stream, self._serve(stream))
            stream.on_lost = stream.task.cancel if stream.task is not None else None
            if has_started and stream.path in server.grpc.blocking:
                self._set_lasting(self._lasting + 1)
            return has_started
        if len(self._streams) >= self._announced_max:  # RFC 9113 §5.1.2
            raise Broken(REFUSED_STREAM, f"{len(self._streams)} streams are open already", number)
        stream = RequestStream(self, number, request, server)
        self._streams[number] = stream
        stream.client_ended = ends
        work = stream.start(ops=self._ops, ends=ends)
        return work is None or self._start(stream, work)

    def _refuse(self, number: int, request: RequestHeaders) -> None:
        """Refuses a stream for lack of slots. That costs no credit: the client could not know the limit, and
        must not lose its other streams."""
        capacity, flag = self._slots.capacity, self.server.limits.flag("connections_max")
        _refusals.note(self.who, "stream_refused client=%s limit=%d flag=%s", self.who, capacity, flag)
        self.control_credit += CREDIT_PER_RESPONSE
        stream = self._streams.get(number)
        if stream is not None:
            stream.lose()
        if request.grpc:  # A reset alone could not name the cause.
            message = f"raftkv: {capacity} connections and streams are open already ({flag})"
            block = encoded((*GRPC_HEADERS, *GRPC_UNAVAILABLE, ("grpc-message", message)))
            self.send(frames.header_frames(number, block, ends=True))
        self.reset(number, NO_ERROR if request.grpc else REFUSED_STREAM)

    def _start(self, stream: Stream, work: Coroutine[Any, Any, None]) -> bool:
        """Each task uses a connection slot, as it would with HTTP/1.1. Returns False if there is none."""
        slot = stream.slot = self._slots.take(self.who, stream)
        if slot is None:
            work.close()
            return False
        self._tasks += 1
        stream.task = self.server.pipeline.spawn(work)
        stream.task.add_done_callback(partial(self._on_task_done, stream, slot))
        return True

    def _on_task_done(self, stream: Stream, slot: Part, task: asyncio.Task[None]) -> None:
        stream.task = None
        self._tasks -= 1
        slot.release()
        if self.server.closing:
            self.server.flush_soon(self)

    async def _serve(self, stream: Stream) -> None:
        """Runs the handler of a gRPC request."""
        serve = self.server.grpc.serve
        try:
            if serve is None:
                stream.end(GRPC_UNIMPLEMENTED)
            else:
                await serve(stream)
        except StreamEnded:
            return
        except Exception:  # top-level handler: the client must always get a status
            log.exception("internal_error path=%s", stream.path)
        stream.end(GRPC_INTERNAL)  # unless the handler has ended it

    def send(self, *frames: bytes | memoryview) -> None:
        if self._state is CLOSED:
            return
        if not self._out and self._state is not TAKING:
            self.server.flush_soon(self)
        self._out += frames

    def flush(self) -> None:
        """Writes the queued frames. If the server is closing, GOAWAY follows the last response, because
        some clients, such as the Python package `h2`, accept none after it. The connection stays open for
        now: a request that is on its way would cause a reset, which could overtake the GOAWAY."""
        if self.server.closing and self._newest > 0 and self._has_no_requests:
            self.leave()
        if self._out:
            if self._ping_acks:
                self._out.append(self._ping_acks)
                self._ping_acks = b""
            joined = b"".join(self._out)
            self._out.clear()
            self.server.bytes_sent += len(joined)
            self.active_at = monotonic()
            self._transport.write(joined)

    def wait_for_window(self, stream: Stream) -> None:
        self._waiting[stream] = None

    def _push_waiting(self) -> None:
        """Resumes blocked streams round-robin: one that blocks again goes to the back of the queue."""
        for stream in list(self._waiting):
            if self.window <= 0 or self.paused:
                return
            del self._waiting[stream]
            stream.push()

    def taken(self, stream: Stream, size: int) -> None:
        self._give_back(size)
        if not stream.client_ended:
            stream.owed += size
            if stream.owed > ROOM_BYTES // 2:
                self.send(frames.window_update(stream.number, stream.owed))
                stream.room += stream.owed
                stream.owed = 0

    def _give_back(self, size: int) -> None:
        self._owed += size
        if self._owed > CLIENT_ROOM_BYTES // 2:
            self.send(frames.window_update(0, self._owed))
            self._room += self._owed
            self._owed = 0

    def finished(self, stream: Stream) -> None:
        if not stream.lost:
            self.control_credit += CREDIT_PER_RESPONSE
        if self._waiting:
            self._waiting.pop(stream, None)
        if stream.client_ended:
            self._forget(stream.number)
            if not (self._streams or self._state is TAKING or stream.lost or self.server.closing):
                self.flush()  # no other response could join it
        else:
            stream.moved_at = monotonic()  # the rest of its body may still arrive

    def _forget(self, number: int) -> None:
        """Removes a stream that both sides have ended."""
        self._streams.pop(number, None)
        self._ended.append(number)

    def reset(self, number: int, code: int) -> None:
        """Sends RST_STREAM. The client may keep sending on the stream until it receives that."""
        self.send(frames.reset(number, code))
        self._streams.pop(number, None)
        if number not in self._ended:
            self._cut.append(number)

    def pause_writing(self) -> None:
        self.paused = True
        self._stalled = monotonic(), unsent_mark(self._transport)
        self._transport.pause_reading()

    def resume_writing(self) -> None:
        self.paused = False
        if self._state is CLOSED:
            return  # `check_timeouts` monitors the rest of the shutdown
        self._stalled = None
        self._transport.resume_reading()
        self._push_waiting()
        self._resume()


def _check_dependency(number: int, payload: bytes) -> None:
    """Priorities are ignored, but a stream can't depend on itself (RFC 7540 §5.3.1)."""
    if int.from_bytes(payload[:4], "big") & frames.STREAM_MAX == number:
        raise Broken(PROTOCOL_ERROR, "a stream depends on itself")
