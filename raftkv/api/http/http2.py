"""One client's HTTP/2 connection (RFC 9113): reads its frames, opens its streams, and writes their output.

The `_on_…` methods follow the frame definitions of §6. Each raises `Http2Error` if the frame violates them. A
*stream error* names a stream, and resets only that. Any other is a *connection error* (§5.4). A `stream_id`
of 0 stands for the connection itself. Outgoing frames are queued, and all that one iteration of the event
loop produces leave in one write.

Every connection shares the event loop with Raft's heartbeats, so what a client can cost is limited:

- One loop iteration handles at most `FRAMES_PER_ITERATION` frames. Backpressure holds back the rest.
- While the client reads no responses, nothing is read from it.
- Header blocks, frames, bodies and responses must each complete within a timeout.
- The connection **announces** a number of streams (§5.1.2). A client queues the calls beyond it, so a burst
  waits instead of overloading the node. The number grows with the *long-lived* streams, such as watches,
  because a call that is queued behind those would hang.
- Streams take **slots** from the node's budget of connections, and one that gets none is rejected. A reset
  stream keeps its slot until its task has ended, so resets can't be used to pile up work. One health watch
  shares the connection's slot, because gRPC won't use a connection whose health watch is rejected.
- Control frames, such as PING, SETTINGS and RST_STREAM, cause work but carry no request. So each spends
  **credit**, and the connection ends when none is left. A client gets `CONTROL_FRAMES_PER_SECOND`. It gets
  more for each response and each DATA frame, because honest clients react to those: grpc-go estimates
  bandwidth with a PING after every message, and resets the streams that it is done with.

**Leaving.** GOAWAY asks a client to reconnect, and lets its open streams finish (§6.8). gRPC clients follow
that, but httpx and Java 17 fail every request whose response the application has not yet received. A
connection that has carried other requests than gRPC therefore leaves in steps:

1. It waits until it owes no short response. It still serves new streams, so that a write that awaits a quorum
   delays neither a stale read nor the error that sends a lease renewal to another node. Behind a load
   balancer, that renewal needs a new connection, so it limits the wait to the default timeout of a request.
2. A busy connection may always owe one. So if it is asked to leave again, or the node is stopping, it ignores
   new streams. An ignored stream waits no longer than the default timeout of a request, and does not wait for
   a long upload.
3. If it has ignored a stream, it waits for `DELIVERY_S`, while the client passes the responses on to the
   application. Otherwise it skips this wait, because many clients and proxies fail every ignored stream.
4. It sends GOAWAY, which tells the client that the ignored streams are safe to retry.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Coroutine
from enum import IntEnum, auto
from functools import partial
from time import monotonic
from typing import Any, Final, NamedTuple, Protocol, cast

from raftkv.access.certificates import Certificate
from raftkv.api.http.connection import (
    EVICTION_S,
    LINGER_S,
    RETIRED,
    Server,
    Stall,
    address_of,
    certificate_of,
)
from raftkv.api.http.http2_requests import RequestStream
from raftkv.api.wire.headers import as_bearer
from raftkv.api.wire.http2 import frames
from raftkv.api.wire.http2.frames import (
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
    Http2Error,
    unpadded,
)
from raftkv.api.wire.http2.grpc_calls import (
    GRPC_INTERNAL,
    GRPC_UNAVAILABLE,
    GRPC_UNIMPLEMENTED,
    Grpc,
    LazyStream,
    UnaryStream,
)
from raftkv.api.wire.http2.header_blocks import HeaderBlocks, Malformed, RequestHeaders, check_fields, encoded
from raftkv.api.wire.http2.streams import GRPC_HEADERS, LOST, STREAM_WINDOW_BYTES, Stream, StreamConnection
from raftkv.api.wire.pause_detector import is_abandoned
from raftkv.api.wire.pause_detector import reset as reset_transport
from raftkv.api.wire.problems import StreamEnded
from raftkv.budget import CONNECTION, STREAM, Allocation
from raftkv.net.throttled_log import ThrottledLog
from raftkv.net.tls.transports import send_progress

log = logging.getLogger("raftkv.http")
_rejection_log: Final = ThrottledLog(log)

FRAMES_PER_ITERATION: Final = 128  # 64 small requests, the same as HTTP/1.1's pipelining limit
# This many header bytes count as one more frame toward `FRAMES_PER_ITERATION`.
HEADER_BYTES_PER_FRAME: Final = 128

# The number of concurrent streams that a client is allowed, in addition to its long-lived ones. Up to this
# many unary calls need no slots of their own.
FREE_CALLS_MAX: Final = 1000
# The announced stream limit changes in steps of this size, to save SETTINGS frames.
LONG_LIVED_STEP: Final = 100
LONG_LIVED_S: Final = 1.0  # A request that is not gRPC counts as long-lived from this age on.
ENDED_MAX: Final = 256  # closed streams to remember, for frames that arrive late

CONTROL_FRAMES_PER_SECOND: Final = 1000
CREDIT_PER_RESPONSE: Final = 3  # a PING, a RST_STREAM, and a browser's PRIORITY
# The most credit that is carried into the next second, for frames that are still in flight.
CREDIT_MAX: Final = 10_000
# A new initial window is applied to every open stream, so it costs one credit for this many of them.
STREAMS_PER_CREDIT: Final = 10
# Resetting an older stream is free: that is a deadline or a cancelled watch, not a rapid reset attack.
RAPID_RESET_S: Final = 0.1
# A connection with a waiting call gets a PING this often, because proxies commonly close one that has been
# silent for 30 s or more.
KEEPALIVE_S: Final = 20.0
PING_DELAY_S: Final = 0.01  # how long the acknowledgement of a PING may wait for a response to join
DELIVERY_S = 0.25  # between the last response and GOAWAY; ignored streams are delayed by this much
UPLOAD_S = 1.0  # A body that is still arriving after this time may take any time.

CONNECTION_WINDOW_BYTES: Final = 8 * STREAM_WINDOW_BYTES  # the receive window of the connection
DEFAULT_WINDOW_BYTES: Final = 65_535  # the protocol's default window
PRIORITY_BYTES: Final = 5  # a stream dependency and a weight
GOAWAY_BYTES_MIN: Final = 8  # the last stream and an error code
FRAME_SIZE_LIMIT: Final = (1 << 24) - 1  # the most that a client may announce (§6.5.2)
_PING: Final = frames.frame(frames.PING, 0, 0, bytes(8))


class State(IntEnum):  # An IntEnum hashes faster than a plain Enum.
    """The state of a connection says what happens to incoming bytes.

    state     incoming bytes are                                 until
    OPENING   compared with the client's preface                 all of it has arrived
    READY     parsed into frames; an incomplete one is kept
    PARSING   being parsed; responses are written afterwards     the last of these bytes, or the frame limit
    WAITING   kept, since the connection is at its frame limit   it can write, in a later iteration
    CLOSED    ignored

    GOAWAY is not a separate state: the open streams continue, so their frames are read as before.
    """

    OPENING = auto()
    READY = auto()
    PARSING = auto()
    WAITING = auto()
    CLOSED = auto()


OPENING, READY, PARSING, WAITING, CLOSED = State

MAY_FOLLOW: dict[State, frozenset[State]] = {
    OPENING: frozenset({PARSING, CLOSED}),
    READY: frozenset({PARSING, CLOSED}),
    PARSING: frozenset({READY, WAITING, CLOSED}),
    WAITING: frozenset({PARSING, CLOSED}),
    CLOSED: frozenset({CLOSED}),  # the transport reports the loss of a connection that this side has closed
}


class GrpcServer(Server, Protocol):
    """What these connections need of `app.ApiServer`."""

    grpc: Grpc


class _UnfinishedBlock(NamedTuple):
    """A header block that continues in further frames."""

    stream: int
    ends_stream: bool
    since: float
    parts: list[bytes]


class Http2Connection(StreamConnection):
    """The `asyncio.Protocol` of one connection. The server calls it to check timeouts and to shut down, and
    its streams call it to send frames. At the connection limit, it may be evicted in favor of another client.
    """

    __slots__ = (
        "_announced",
        "_announced_max",
        "_awaits_responses",
        "_block",
        "_block_bytes_max",
        "_blocks",
        "_control_credit",
        "_goaway_sent",
        "_goaway_timer",
        "_health_watch",
        "_ignored_since",
        "_is_grpc_only",
        "_last_accepted",
        "_long_lived",
        "_newest",
        "_ops",
        "_out",
        "_period",
        "_ping_acks",
        "_ping_timer",
        "_receive_window",
        "_recently_ended",
        "_recently_reset",
        "_server",
        "_slot",
        "_slots",
        "_stalled",
        "_state",
        "_streams",
        "_tasks",
        "_token",
        "_transport",
        "_unparsed",
        "_unparsed_since",
        "_unreported_bytes",
        "_waiting",
        "_wakeups_left",
        "active_at",
        "certificate",
        "initial_send_window",
        "memory",
        "paused",
        "renewal_failed_at",
        "send_window",
        "who",
    )

    def __init__(self, server: GrpcServer, *, ops: bool = False) -> None:
        """`ops` is set for connections to the probe and metrics listener, which serves no gRPC."""
        self._server = server
        self._ops = ops
        self._transport: asyncio.Transport  # asyncio provides it only after it has created the connection
        self._state = OPENING  # Only `_enter` changes it.
        # `pauses.period()` changes whenever the process has been suspended for a long time. The connection is
        # then reset, because its client may have retried elsewhere (`api/wire/pause_detector.py`).
        self._period = server.pauses.period()
        self.active_at = monotonic()  # when bytes were last received or sent

        # The client, and its shares of the server's limits.
        self.who = ""  # its address
        # The id of the token that all authenticated streams have presented. It is "" before the first such
        # stream, and None once two streams have presented different tokens.
        self._token: str | None = ""
        self.certificate: Certificate | None = None
        self.memory = server.memory
        self._slots = server.ops_slots if ops else server.slots
        self._slot: Allocation | None = None  # None if the connection has not been admitted
        self._control_credit = CONTROL_FRAMES_PER_SECOND  # the control frames that the client may still send

        # Received bytes that are not parsed yet. They are less than a frame, unless the state is WAITING.
        self._unparsed = b""
        self._unparsed_since = self.active_at
        # This limits a header block as it is sent. Decoded, it may be twice as long.
        self._block_bytes_max = server.limits.request_line_bytes_max + server.limits.header_bytes_max
        self._blocks = HeaderBlocks(2 * self._block_bytes_max)
        self._block: _UnfinishedBlock | None = None  # While it is set, only CONTINUATION frames may arrive.

        # The open streams, by number. One stays until both sides have ended it, or either has reset it.
        self._streams: dict[int, Stream] = {}
        # The highest number that the client has used. No lower one can be opened any more (§5.1.1).
        self._newest = 0
        # A frame on a stream that the client knows to be closed is an error. If this side has reset the
        # stream, the frame may have crossed the RST_STREAM, and is ignored (§5.1).
        self._recently_ended: deque[int] = deque(maxlen=ENDED_MAX)
        self._recently_reset: deque[int] = deque(maxlen=ENDED_MAX)
        # The number of tasks that serve streams. A task may outlive its stream.
        self._tasks = 0
        self._health_watch: Stream | None = None  # the one without a slot of its own, until its task ends
        # The number of long-lived streams. It includes those that have ended since the last `check_timeouts`.
        self._long_lived = 0
        # The limit on streams that the client was last told, and the highest one that it was ever told. The
        # highest one is enforced, because the client may not have received a lower one yet.
        self._announced = FREE_CALLS_MAX
        self._announced_max = FREE_CALLS_MAX

        # The steps of leaving.
        self._is_grpc_only = True
        self.renewal_failed_at = 0.0
        self._last_accepted = frames.STREAM_MAX  # Streams with higher numbers are ignored.
        self._ignored_since: float | None = None  # when the first of those arrived
        self._awaits_responses = False  # during steps 1 and 2
        self._goaway_timer: Any = None  # during step 3; uvloop has its own type of timer
        self._wakeups_left = 0  # see `_wake_reader`
        self._goaway_sent = False

        # The send window of the connection, and the one that each new stream starts with, in bytes (§6.9).
        self.send_window = DEFAULT_WINDOW_BYTES
        self.initial_send_window = DEFAULT_WINDOW_BYTES
        # Whether the transport's write buffer is full. Streams send no DATA then, whatever the windows allow.
        self.paused = False
        self._stalled: Stall | None = None  # set while `paused`, and from `_close` on
        # The streams that wait for `send_window` or `paused`, in the order in which they will continue.
        self._waiting: dict[Stream, None] = {}
        # The rest of the receive window, and the consumed bytes that no WINDOW_UPDATE has reported yet. With
        # the bytes that streams have yet to consume, they add up to CONNECTION_WINDOW_BYTES.
        self._receive_window = CONNECTION_WINDOW_BYTES
        self._unreported_bytes = 0

        # The queued frames. If there are any, a flush is scheduled, or follows when PARSING ends.
        self._out: list[bytes | memoryview] = []
        self._ping_acks = b""  # frames that wait for other output: see `_acknowledge_ping`
        self._ping_timer: object = None  # set whenever `_ping_acks` has any

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self.who = address_of(transport)
        self.certificate = certificate_of(transport)
        self._server.connections.add(self)
        self._slot = self._slots.take(self.who, self, use=CONNECTION)
        self.send(_server_preface(self._block_bytes_max))
        if self._slot is None:
            self._fail(Http2Error(ENHANCE_YOUR_CALM, f"{self._slots.capacity} connections are open already"))

    def _enter(self, state: State) -> None:
        assert state in MAY_FOLLOW[self._state], f"{self._state.name} -> {state.name}"
        self._state = state

    def data_received(self, data: bytes) -> None:
        now = monotonic()
        server = self._server
        pauses = server.pauses
        if pauses.period() != self._period or (pauses.is_catching_up and is_abandoned(self._transport)):
            self.drop()
            return
        self.active_at = now
        server.bytes_received += len(data)
        if self._state is CLOSED:
            return
        data = self._unparsed + data if self._unparsed else data
        if self._state is READY:
            self._parse(data)
        elif self._state is WAITING:
            self._unparsed = data
        else:
            self._begin(data)

    def _begin(self, data: bytes) -> None:
        """Consumes the client's preface."""
        if data.startswith(PREFACE):
            self._unparsed = b""
            self._parse(data[len(PREFACE) :])
        elif PREFACE.startswith(data):
            self._unparsed = data
        else:
            self._fail(Http2Error(PROTOCOL_ERROR, "the connection does not begin with the HTTP/2 preface"))

    def _parse(self, data: bytes) -> None:
        """Handles the complete frames in `data`, and buffers the rest."""
        at, end, budget = 0, len(data), FRAMES_PER_ITERATION
        self._enter(PARSING)
        try:
            while end - at >= HEAD_BYTES and budget > 0:
                size, kind, flags, number = frames.read_head(data, at)
                if size > PAYLOAD_BYTES_MAX:
                    raise Http2Error(
                        FRAME_SIZE_ERROR, f"a frame has {size} bytes; {PAYLOAD_BYTES_MAX} are allowed"
                    )
                stop = at + HEAD_BYTES + size
                if stop > end:
                    break
                payload = data[at + HEAD_BYTES : stop]
                at = stop
                budget -= 1 if kind == frames.DATA else 1 + size // HEADER_BYTES_PER_FRAME
                self._on_frame(kind, flags, number, payload)
        except Http2Error as error:
            self._fail(error)
        if self._state is CLOSED:
            return
        if at or not self._unparsed:  # The remaining bytes begin another frame, which has its own timeout.
            self._unparsed_since = self.active_at
        self._unparsed = data[at:]
        self._enter(READY if budget > 0 else WAITING)
        if self._state is WAITING:
            self._transport.pause_reading()
            asyncio.get_running_loop().call_soon(self._resume)
        self.flush()

    def _resume(self) -> None:
        """Handles the buffered frames, unless they predate a process pause."""
        self._server.pauses.period()  # After a pause, this drops every connection.
        if self._state is WAITING and not self.paused:
            self._transport.resume_reading()
            unparsed, self._unparsed = self._unparsed, b""
            self._parse(unparsed)

    def _on_frame(self, kind: int, flags: int, stream_id: int, payload: bytes) -> None:
        """Raises Http2Error on a connection error. A stream error only resets its stream."""
        if self._block is not None and (kind != frames.CONTINUATION or stream_id != self._block.stream):
            raise Http2Error(PROTOCOL_ERROR, "a header block is interrupted")
        try:
            if kind == frames.DATA:
                self._on_data(flags, stream_id, payload)
            elif kind == frames.HEADERS:
                self._on_headers(flags, stream_id, payload)
            elif kind == frames.WINDOW_UPDATE:
                self._on_window_update(stream_id, payload)
            elif kind == frames.CONTINUATION:
                self._on_continuation(flags, payload)
            else:
                self._on_control_frame(kind, flags, stream_id, payload)
        except Http2Error as error:
            if not error.stream:
                raise
            self._spend_credit()
            stream = self._streams.get(error.stream)
            if stream is not None:
                stream.lose()
            self.reset(error.stream, error.code)

    def _on_data(self, flags: int, stream_id: int, payload: bytes) -> None:
        """Nearly every request has such a frame, so this adjusts the stream's window without a call."""
        size, ends = len(payload), flags & frames.END_STREAM != 0
        self._receive_window -= size
        if self._receive_window < 0:
            raise Http2Error(FLOW_CONTROL_ERROR, "the connection's flow-control window was exceeded")
        stream = self._streams.get(stream_id)
        if stream is None or stream.client_ended:
            self.give_back(size)  # Even a discarded frame counts against the connection's window (§6.9).
            if not stream_id or stream_id > self._newest:
                raise Http2Error(PROTOCOL_ERROR, "a DATA frame arrived before the request's headers")
            if not self._is_ignored(stream_id):
                raise Http2Error(STREAM_CLOSED, "the stream has ended", stream_id)
            return
        stream.receive_window -= size
        if stream.receive_window < 0:
            raise Http2Error(FLOW_CONTROL_ERROR, "the stream's flow-control window was exceeded")
        if flags & frames.PADDED:
            payload = unpadded(flags, payload)
            stream.give_back(size - len(payload))
        if not payload and not ends:
            self._spend_credit()
        response_ended = stream.ended
        try:
            stream.receive(payload, ends=ends)
        except Http2Error:
            self.give_back(len(payload))
            raise
        if response_ended and ends:  # If the response ends last, `finished` does this.
            self._forget(stream_id)

    def _on_headers(self, flags: int, stream_id: int, payload: bytes) -> None:
        if flags & frames.PADDED:
            payload = unpadded(flags, payload)
        if flags & frames.PRIORITIZED:
            if len(payload) < PRIORITY_BYTES:
                raise Http2Error(FRAME_SIZE_ERROR, "a HEADERS frame is too short")
            _check_dependency(stream_id, payload)
            payload = payload[PRIORITY_BYTES:]
        ends = flags & frames.END_STREAM != 0
        if flags & frames.END_HEADERS:
            self._on_block(stream_id, payload, ends=ends)
        else:
            self._block = _UnfinishedBlock(stream_id, ends, self.active_at, [])
            self._add_to_block(self._block, payload)

    def _on_continuation(self, flags: int, payload: bytes) -> None:
        block = self._block
        if block is None:
            raise Http2Error(PROTOCOL_ERROR, "a CONTINUATION frame has no preceding HEADERS frame")
        self._spend_credit()
        self._add_to_block(block, payload)
        if flags & frames.END_HEADERS:
            self._block = None
            self._on_block(block.stream, b"".join(block.parts), ends=block.ends_stream)

    def _add_to_block(self, block: _UnfinishedBlock, payload: bytes) -> None:
        block.parts.append(payload)
        if sum(map(len, block.parts)) > self._block_bytes_max:
            raise Http2Error(ENHANCE_YOUR_CALM, f"a header block has more than {self._block_bytes_max} bytes")

    def _on_block(self, stream_id: int, block: bytes, *, ends: bool) -> None:
        """Handles a complete header block: a new request, or the trailers of an open one."""
        if stream_id <= self._newest or not stream_id & 1:  # Clients open odd streams, in rising order.
            self._on_trailers(stream_id, block, ends=ends)
            return
        self._newest = stream_id
        # Even an ignored block is decoded, because it updates HPACK's table.
        request = self._blocks.request(block, stream_id)
        if stream_id <= self._last_accepted:
            self._open_stream(stream_id, request, ends=ends)
        elif self._ignored_since is None:
            self._ignored_since = self.active_at

    def _is_ignored(self, stream_id: int) -> bool:
        """Whether the client may not know yet that this stream is closed."""
        return self._last_accepted < stream_id <= self._newest or stream_id in self._recently_reset

    def _on_trailers(self, stream_id: int, block: bytes, *, ends: bool) -> None:
        stream = self._streams.get(stream_id)
        if stream is None and not self._is_ignored(stream_id):
            ended = stream_id in self._recently_ended
            raise Http2Error(STREAM_CLOSED if ended else PROTOCOL_ERROR, "this stream can't be opened")
        fields = self._blocks.trailers(block)
        if stream is None:
            return
        if stream.client_ended:
            raise Http2Error(STREAM_CLOSED, "the stream has ended", stream_id)
        if not ends:
            raise Http2Error(PROTOCOL_ERROR, "trailers must end the stream", stream_id)
        try:
            check_fields(fields)
        except Malformed as error:
            raise Http2Error(PROTOCOL_ERROR, str(error), stream_id) from error
        response_ended = stream.ended
        stream.receive(b"", ends=True)
        if response_ended:
            self._forget(stream_id)

    def _on_window_update(self, stream_id: int, payload: bytes) -> None:
        if len(payload) != 4:
            raise Http2Error(FRAME_SIZE_ERROR, "a WINDOW_UPDATE frame has the wrong size")
        increment = int.from_bytes(payload, "big") & WINDOW_MAX
        if not increment:
            raise Http2Error(PROTOCOL_ERROR, "a WINDOW_UPDATE frame has an increment of 0", stream_id)
        if not stream_id:
            self.send_window += increment
            if self.send_window > WINDOW_MAX:
                raise Http2Error(FLOW_CONTROL_ERROR, "the window of the connection is too large")
            self._push_waiting()
            return
        if stream_id > self._newest:
            raise Http2Error(PROTOCOL_ERROR, "a WINDOW_UPDATE frame is on a stream that is not open")
        stream = self._streams.get(stream_id)
        if stream is not None:
            if not stream.adjust_send_window(increment):
                raise Http2Error(FLOW_CONTROL_ERROR, "the window of the stream is too large", stream_id)
            stream.push()

    def _on_control_frame(self, kind: int, flags: int, stream_id: int, payload: bytes) -> None:
        """Handles frames that carry no part of a request. Those of unknown types are ignored (§5.5)."""
        self._spend_credit()
        if kind == frames.PING:
            if stream_id:
                raise Http2Error(PROTOCOL_ERROR, "a PING frame is on a stream")
            if len(payload) != 8:
                raise Http2Error(FRAME_SIZE_ERROR, "a PING frame has the wrong size")
            if flags & frames.ACK:
                self._wake_reader()
            else:
                self._acknowledge_ping(payload)
        elif kind == frames.SETTINGS:
            self._on_settings(flags, stream_id, payload)
        elif kind == frames.RST_STREAM:
            self._on_reset(stream_id, payload)
        elif kind == frames.PRIORITY:
            _check_priority(stream_id, payload)
        elif kind == frames.GOAWAY:
            _check_goaway(stream_id, payload)
            self._send_goaway()
        elif kind == frames.PUSH_PROMISE:
            raise Http2Error(PROTOCOL_ERROR, "a client can't push")

    def _on_reset(self, stream_id: int, payload: bytes) -> None:
        if len(payload) != 4:
            raise Http2Error(FRAME_SIZE_ERROR, "a RST_STREAM frame has the wrong size")
        if not stream_id or stream_id > self._newest:
            raise Http2Error(PROTOCOL_ERROR, "a RST_STREAM frame is on a stream that is not open")
        stream = self._streams.get(stream_id)
        if stream is not None:
            if self.active_at - stream.began > RAPID_RESET_S:
                self._control_credit += 1  # This frame has turned out to be harmless.
            stream.lose()
            self._forget(stream_id)

    def _on_settings(self, flags: int, stream_id: int, payload: bytes) -> None:
        if stream_id:
            raise Http2Error(PROTOCOL_ERROR, "a SETTINGS frame is on a stream")
        if len(payload) % frames.SETTING.size or (flags & frames.ACK and payload):
            raise Http2Error(FRAME_SIZE_ERROR, "a SETTINGS frame has the wrong size")
        if flags & frames.ACK:
            return
        initial_send_window = self.initial_send_window
        for name, value in frames.SETTING.iter_unpack(payload):
            if name == frames.INITIAL_WINDOW:
                if value > WINDOW_MAX:
                    raise Http2Error(FLOW_CONTROL_ERROR, "the initial window size is too large")
                initial_send_window = value
            elif not _is_valid_setting(name, value):
                raise Http2Error(
                    PROTOCOL_ERROR, f"setting {name} has the value {value}, which is not allowed"
                )
        changes_windows = initial_send_window != self.initial_send_window
        if changes_windows:
            self._set_initial_send_window(initial_send_window)
        self.send(frames.frame(frames.SETTINGS, frames.ACK, 0))
        if changes_windows:  # data that the new windows allow follows the ACK (§6.5.3)
            for stream in list(self._streams.values()):
                stream.push()

    def _set_initial_send_window(self, size: int) -> None:
        """Also adjusts the windows of open streams, which may become negative (§6.9.2)."""
        increment = size - self.initial_send_window
        self.initial_send_window = size
        self._control_credit -= len(self._streams) // STREAMS_PER_CREDIT
        for stream in self._streams.values():
            if not stream.adjust_send_window(increment):
                raise Http2Error(FLOW_CONTROL_ERROR, "the window of a stream is too large")

    def _acknowledge_ping(self, payload: bytes) -> None:
        """The acknowledgement is sent with the next response, or after `PING_DELAY_S`. grpc-go pings after
        every response, so sending each immediately would double the writes here and the reads at the
        client."""
        self._ping_acks += frames.frame(frames.PING, frames.ACK, 0, payload)
        if self._ping_timer is None:
            self._ping_timer = asyncio.get_running_loop().call_later(PING_DELAY_S, self._send_ping_acks)

    def _send_ping_acks(self) -> None:
        self._ping_timer = None
        if self._ping_acks:
            self.send(b"")  # This schedules a flush, which appends them.

    def _spend_credit(self) -> None:
        """Charges for one control frame. Raises Http2Error if the credit is used up."""
        self._control_credit -= 1
        if self._control_credit < 0:
            raise Http2Error(ENHANCE_YOUR_CALM, "too many frames carry no request")

    def _open_stream(self, number: int, request: RequestHeaders, *, ends: bool) -> None:
        """Opens a stream, or rejects it. `ends` means that the request has no body. Raises Http2Error."""
        server = self._server
        # Streams whose response has ended hold no slot, but are kept until the client ends them too.
        if len(self._streams) >= self._slots.capacity + FREE_CALLS_MAX:
            self._reject(number, request, self._token or self.who)
        elif not request.grpc or self._ops:
            self._open_http(number, request, ends=ends)
        elif (unary := server.grpc.unary.get(request.path.decode("latin-1"))) is None:
            self._open_streaming_call(number, request, ends=ends)
        else:  # Most streams are unary calls, which need no task.
            self._streams[number] = stream = UnaryStream(self, number, request, unary, server)
            needs_slot = len(self._streams) - self._tasks > FREE_CALLS_MAX
            if needs_slot and self._take_slot(stream) is None:
                return
            if ends:
                stream.receive(b"", ends=True)

    def _open_http(self, number: int, request: RequestHeaders, *, ends: bool) -> None:
        streams = self._streams
        self._is_grpc_only = False
        if len(streams) >= self._announced_max:
            raise Http2Error(REFUSED_STREAM, f"{len(streams)} streams are open already", number)
        streams[number] = stream = RequestStream(self, number, request, self._server)
        stream.client_ended = ends
        work = stream.start(ops=self._ops, ends=ends)
        if work is not None:
            self._start(stream, work)

    def _open_streaming_call(self, number: int, request: RequestHeaders, *, ends: bool) -> None:
        handler = self._server.grpc.lazy.get(request.path.decode("latin-1"))
        if handler is None or ends:
            self._streams[number] = stream = Stream(self, number, request)
            stream.client_ended = ends
            if self._health_watch is None and stream.path == self._server.grpc.health_watch:
                self._health_watch = stream
                stream.slot = self._slots.take(self.who, stream, size=0)
            self._start_call(stream)
        else:
            # A `LazyStream` is served by callbacks, and gets a task only if its handler asks for one.
            self._streams[number] = lazy = LazyStream(self, number, request, self._start_call)
            if self._take_slot(lazy) is not None:  # Take it now, so that its task can't be rejected later.
                handler(lazy)

    def _start_call(self, stream: Stream) -> None:
        self._start(stream, self._serve(stream))
        if stream.task is not None:
            stream.subscribe(on_lost=stream.task.cancel)
            if stream.path in self._server.grpc.blocking:
                self._set_long_lived(self._long_lived + 1)

    def _take_slot(self, stream: Stream) -> Allocation | None:
        """Gives the stream a slot of its own. If there is none, rejects the stream and returns None."""
        slots = self._slots
        owner = self.who
        if slots.taken >= slots.capacity:
            owner = self._likely_owner(stream)
            # If the stream has another token, charge the connection to its address first, so that taking the
            # slot can't evict this very connection.
            if self._token:
                self.identified(owner)
        slot = stream.slot = slots.take(owner, stream, use=STREAM)
        if slot is None:
            self._reject(stream.number, stream.received, owner)
        return slot

    def _likely_owner(self, stream: Stream) -> str:
        """Returns who a stream will be charged to once it is authenticated. When slots run out, that decides
        whether it is rejected, or takes a slot from a client that holds more."""
        token = stream.headers.get("token") or stream.headers.get("authorization")
        if token is None:  # The client may have a certificate.
            return self._token or self.who
        return self._server.pipeline.access_control.known_token(as_bearer(token)) or self.who

    def identified(self, token_id: str) -> None:
        """Charges the connection to the token of its streams. A connection that carries several tokens, as a
        proxy's does, is charged to its address, so that one token's usage does not get it evicted."""
        if self._token is not None and self._token != token_id:
            self._token = None if self._token else token_id
            if self._slot is not None:
                self._slot.move(self._token or self.who)

    def _reject(self, number: int, request: RequestHeaders, owner: str) -> None:
        """Rejects a stream because no slot is free. The client is not charged control-frame credit for this:
        it could not know the limit, and must not lose its other streams."""
        capacity, flag = self._slots.capacity, self._server.limits.flag("connections_max")
        _rejection_log.note(owner, "stream_refused client=%s limit=%d flag=%s", owner, capacity, flag)
        self._control_credit += CREDIT_PER_RESPONSE
        stream = self._streams.get(number)
        if stream is not None:
            stream.lose()
        if request.grpc:  # A reset alone could not name the cause.
            message = f"raftkv: {capacity} connections and streams are open already ({flag})"
            block = encoded((*GRPC_HEADERS, *GRPC_UNAVAILABLE, ("grpc-message", message)))
            self.send(frames.header_frames(number, block, ends=True))
        self.reset(number, NO_ERROR if request.grpc else REFUSED_STREAM)

    def _start(self, stream: Stream, work: Coroutine[Any, Any, None]) -> None:
        """Runs `work` as the stream's task, if the stream gets a slot. Over HTTP/1.1, the request would need
        a connection slot too."""
        slot = stream.slot or self._take_slot(stream)
        if slot is None:
            work.close()
            return
        self._tasks += 1
        stream.task = self._server.pipeline.spawn(work)
        stream.task.add_done_callback(partial(self._on_task_done, stream, slot))

    def _on_task_done(self, stream: Stream, slot: Allocation, task: asyncio.Task[None]) -> None:
        stream.task = None
        slot.release()
        self._tasks -= 1
        if stream is self._health_watch:
            self._health_watch = None
        if self._server.phase is RETIRED:
            self._server.flusher.flush_soon(self)  # GOAWAY may have waited for this task.

    async def _serve(self, stream: Stream) -> None:
        """Runs the handler of a gRPC request."""
        serve = self._server.grpc.serve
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

    def _is_long_lived(self, stream: Stream, now: float) -> bool:
        """Whether the stream may stay open however fast the node is."""
        if not stream.received.grpc:
            return now - stream.began >= LONG_LIVED_S
        if stream.path in self._server.grpc.blocking:
            return True
        # Many clients open a stream for each lease keepalive. Until its first response, such a stream counts
        # as a short call.
        return not isinstance(stream, UnaryStream) and not stream.awaits_first_response

    def _set_long_lived(self, count: int) -> None:
        """Tells the client the new limit, if `count` long-lived streams change it."""
        self._long_lived = count
        streams_max = FREE_CALLS_MAX + count - count % LONG_LIVED_STEP
        if streams_max != self._announced and not self._goaway_sent:
            self._announced = streams_max
            self._announced_max = max(self._announced_max, streams_max)
            self._control_credit += 1  # The client's acknowledgement will cost one credit.
            self.send(frames.settings({frames.STREAMS_MAX: streams_max}))

    def finished(self, stream: Stream) -> None:
        if stream.state is not LOST:
            self._control_credit += CREDIT_PER_RESPONSE
        if self._waiting:
            self._waiting.pop(stream, None)
        if stream.client_ended:
            self._forget(stream.number)
            others_may_join = bool(self._streams) or self._state is PARSING
            if not (others_may_join or stream.state is LOST or self._server.phase is RETIRED):
                self.flush()  # Waiting for the scheduled flush would only add latency.

    def _forget(self, number: int) -> None:
        """Removes a stream that both sides have ended, or that the client has reset."""
        self._streams.pop(number, None)
        self._recently_ended.append(number)

    def reset(self, number: int, code: int) -> None:
        """Sends RST_STREAM. The client may keep sending on the stream until it receives that."""
        self.send(frames.reset(number, code))
        self._streams.pop(number, None)
        if number not in self._recently_ended:
            self._recently_reset.append(number)

    def send(self, *frames: bytes | memoryview) -> None:
        if self._state is CLOSED:
            return
        if not self._out and self._state is not PARSING:
            self._server.flusher.flush_soon(self)
        self._out += frames

    def flush(self) -> None:
        """Writes the queued frames. If the server is closing, the connection leaves after its last response.
        It stays open for now: a request that is on its way would cause a reset, which could overtake the
        GOAWAY."""
        if self._awaits_responses:
            self._schedule_goaway()
        elif self._server.phase is RETIRED and self._newest > 0 and self._has_no_requests:
            self.leave()
        if self._out:
            if self._ping_acks:
                self._out.append(self._ping_acks)
                self._ping_acks = b""
            joined = b"".join(self._out)
            self._out.clear()
            self._server.bytes_sent += len(joined)
            self.active_at = monotonic()
            self._transport.write(joined)

    def pause_writing(self) -> None:
        self.paused = True
        self._stalled = Stall(send_progress(self._transport))
        self._transport.pause_reading()

    def resume_writing(self) -> None:
        if self._state is CLOSED:
            return  # `check_timeouts` monitors the rest of the shutdown
        self._stalled = None
        self._transport.resume_reading()
        self.paused = False
        self._push_waiting()
        self._resume()

    def wait_for_window(self, stream: Stream) -> None:
        self._waiting[stream] = None

    def _push_waiting(self) -> None:
        """Resumes blocked streams round-robin: one that blocks again goes to the back of the queue."""
        for stream in list(self._waiting):
            if self.send_window <= 0 or self.paused:
                return
            del self._waiting[stream]
            stream.push()

    def spend_window(self, size: int) -> None:
        self.send_window -= size
        self._control_credit += 1 + size // frames.PAYLOAD_BYTES_MAX

    def give_back(self, size: int) -> None:
        """Returns bytes to the connection's receive window. Reporting half of it at a time saves frames."""
        self._unreported_bytes += size
        if self._unreported_bytes > CONNECTION_WINDOW_BYTES // 2:
            self.send(frames.window_update(0, self._unreported_bytes))
            self._receive_window += self._unreported_bytes
            self._unreported_bytes = 0

    def check_timeouts(self, now: float) -> None:
        """Called once a second. Enforces the timeouts of the connection and its streams."""
        self._control_credit = min(max(self._control_credit, CONTROL_FRAMES_PER_SECOND), CREDIT_MAX)
        if self._stalled is not None:
            self._stalled.check(self._transport, now, self._server.limits.write_stall_seconds_max)
        elif self._state is CLOSED:
            return
        elif self._is_overdue(now):
            self._fail(Http2Error(ENHANCE_YOUR_CALM, "a frame or a header block took too long"))
        else:
            self._check_silence(now)
        if self._server.phase is RETIRED:
            self.leave()  # Don't wait for the last response, since some streams never end.
        if self._awaits_responses:
            self._schedule_goaway()  # A request may now have taken too long.
        ignored_s = 0.0 if self._ignored_since is None else now - self._ignored_since
        if ignored_s > self._server.limits.timeout_seconds + DELIVERY_S:
            self._send_goaway()
        self._check_streams(now)

    def _check_silence(self, now: float) -> None:
        is_silent = now - self.active_at > self._server.limits.idle_seconds_max
        if self._has_no_requests:
            if self._goaway_sent:
                self._close()
            elif is_silent:
                self._send_goaway()  # Only the next check closes it, since a request may be on its way.
        elif is_silent or now - self.active_at > KEEPALIVE_S:
            self.send(_PING)  # also detects a client that has vanished

    def _check_streams(self, now: float) -> None:
        for stream in list(self._streams.values()):
            if not stream.ended:
                stream.check_timeouts(now, self._server.limits)
            elif now - stream.moved_at > LINGER_S:  # The response is complete, so the body is not needed.
                self.reset(stream.number, NO_ERROR)
        self._set_long_lived(sum(self._is_long_lived(stream, now) for stream in self._streams.values()))

    def _is_overdue(self, now: float) -> bool:
        """Returns whether an incomplete header block or frame has timed out."""
        limits = self._server.limits
        if self._block is not None and now - self._block.since > limits.header_seconds_max:
            return True
        # The frame may belong to a body, which is allowed to arrive slowly.
        frame_s = limits.header_seconds_max + PAYLOAD_BYTES_MAX / limits.body_bytes_per_second_min
        awaits_rest_of_frame = bool(self._unparsed) and self._state is not WAITING
        return awaits_rest_of_frame and now - self._unparsed_since > frame_s

    @property
    def _has_no_requests(self) -> bool:
        return not self._streams and not self._tasks

    @property
    def is_idle(self) -> bool:
        """Whether the connection is waiting for a request, or for the client to read."""
        if self._stalled is not None:
            return self._stalled.allows_eviction
        watch = self._health_watch
        if watch is not None and watch.number in self._streams:
            return len(self._streams) == 1 and self._tasks == 1
        return self._has_no_requests

    def evict(self) -> bool:
        """Evicts the connection in favor of another client."""
        if self._stalled is None and self.is_idle:
            self._send_goaway()
            if self._state is not CLOSED:
                self._close()
            asyncio.get_running_loop().call_later(EVICTION_S, self._transport.abort)
        else:
            self.fail_writes()
            self.abort()
        return True

    def leave(self) -> None:
        """Asks the client to reconnect, in the steps that the module describes. Open streams continue."""
        if not self._newest and self._server.phase is not RETIRED:
            return  # The client has only just connected, and httpx does not retry its first request.
        if self._is_grpc_only:
            self._send_goaway()
        elif self._last_accepted > self._newest:
            if self._awaits_responses or self._server.phase is RETIRED:
                self._last_accepted = self._newest
            self._awaits_responses = True
            self._schedule_goaway()

    def _schedule_goaway(self) -> None:
        """Goes to step 3 or 4, unless a short response is still owed."""
        for stream in self._streams.values():
            if (
                isinstance(stream, RequestStream)
                and stream.owes_short_response
                and not self._takes_too_long(stream)
            ):
                return
        if self._ignored_since is None:
            self._send_goaway()
            return
        self._last_accepted = min(self._last_accepted, self._newest)
        self._awaits_responses = False
        silent_s = 0.0 if self._out else monotonic() - self.active_at
        delay_s = max(0.0, DELIVERY_S - silent_s)
        self._goaway_timer = asyncio.get_running_loop().call_later(delay_s, self._send_goaway)
        self._wakeups_left = min(self._newest - self._last_accepted, FREE_CALLS_MAX)  # two per ignored stream
        self._wake_reader()

    def _takes_too_long(self, stream: RequestStream) -> bool:
        """Whether a request has turned out not to be short, and waiting for it would harm another one."""
        age_s = monotonic() - stream.began
        lease_is_at_risk = self.renewal_failed_at > stream.began and self._server.phase is not RETIRED
        if lease_is_at_risk and age_s > self._server.limits.timeout_seconds + DELIVERY_S:
            return True
        return self._ignored_since is not None and not stream.client_ended and age_s >= UPLOAD_S

    def _wake_reader(self) -> None:
        """Sends the next PING of step 3.

        In httpcore 1.0 (`_receive_events`), concurrent requests take turns to block on the socket. One whose
        response has arrived can be queued behind ignored ones, and each of those yields only to a frame."""
        if self._wakeups_left > 0:
            self._wakeups_left -= 1
            self._control_credit += 1  # for the acknowledgement
            self.send(_PING)

    def _send_goaway(self) -> None:
        if not self._goaway_sent:
            self._goaway_sent = True
            self._skip_to_goaway()
            self.send(frames.goaway(self._last_accepted, NO_ERROR, ""))

    def _skip_to_goaway(self) -> None:
        """Accepts no more streams, and ends the waits of steps 1 to 3."""
        self._last_accepted = min(self._last_accepted, self._newest)
        self._awaits_responses = False
        self._wakeups_left = 0
        if self._goaway_timer is not None:
            self._goaway_timer.cancel()
            self._goaway_timer = None

    def close_if_idle(self) -> None:
        if self._has_no_requests and self._state is not CLOSED:
            self.leave()
            if self._goaway_sent:
                self._close()

    def _fail(self, error: Http2Error) -> None:
        """Sends GOAWAY for a connection error, and closes the connection."""
        self.fail_writes()
        self._ping_acks = b""  # Nothing may follow this GOAWAY.
        self.send(frames.goaway(min(self._last_accepted, self._newest), error.code, str(error)))
        self._close()

    def _close(self) -> None:
        self._end()
        self.flush()
        if not self._transport.is_closing():  # After a second `close`, a TLS transport ignores `abort`.
            self._transport.close()
        self._stalled = Stall()

    def fail_writes(self) -> None:
        if not self._transport.is_closing():
            for stream in list(self._streams.values()):
                stream.fail_write()
            self.flush()

    def abort(self) -> None:
        if self._ignored_since is not None and not self._goaway_sent and not self._transport.is_closing():
            # Without this, the outcome of the ignored requests would be unknown to their client.
            self._transport.write(frames.goaway(self._last_accepted, NO_ERROR, ""))
        self._transport.abort()

    def drop(self) -> None:
        """Resets the connection, whose requests may be too old to execute safely
        (`api/wire/pause_detector.py`)."""
        for stream in self._streams.values():
            if stream.task is not None:
                stream.task.cancel()
        self._end()
        reset_transport(self._transport)

    def eof_received(self) -> bool:
        """Returns False, so that the transport closes: HTTP/2 has no use for a half-closed connection."""
        return False

    def connection_lost(self, error: Exception | None) -> None:
        self._end()
        self._out.clear()  # A scheduled flush would otherwise make uvloop raise.
        self._server.connections.discard(self)
        if self._slot is not None:
            self._slot.release()

    def _end(self) -> None:
        """Ends all streams. Frames that are queued already can still be flushed."""
        self._unparsed = b""
        self._enter(CLOSED)
        self._skip_to_goaway()
        for stream in list(self._streams.values()):
            stream.lose()
        self._streams.clear()
        self._waiting.clear()


def _server_preface(block_bytes_max: int) -> bytes:
    """No setting changes the connection's own window, so a WINDOW_UPDATE follows the settings (§6.9.2)."""
    settings = {
        frames.STREAMS_MAX: FREE_CALLS_MAX,
        frames.INITIAL_WINDOW: STREAM_WINDOW_BYTES,
        frames.HEADERS_SIZE_MAX: block_bytes_max,
    }
    return frames.settings(settings) + frames.window_update(0, CONNECTION_WINDOW_BYTES - DEFAULT_WINDOW_BYTES)


def _is_valid_setting(name: int, value: int) -> bool:
    """These settings are only checked. The server never pushes, and sends no frames above the default
    size."""
    if name == frames.ENABLE_PUSH:
        return value in (0, 1)
    if name == frames.FRAME_SIZE_MAX:
        return PAYLOAD_BYTES_MAX <= value <= FRAME_SIZE_LIMIT
    return True


def _check_goaway(stream_id: int, payload: bytes) -> None:
    if stream_id:
        raise Http2Error(PROTOCOL_ERROR, "a GOAWAY frame is on a stream")
    if len(payload) < GOAWAY_BYTES_MIN:
        raise Http2Error(FRAME_SIZE_ERROR, "a GOAWAY frame is too short")


def _check_priority(stream_id: int, payload: bytes) -> None:
    if not stream_id:
        raise Http2Error(PROTOCOL_ERROR, "a PRIORITY frame is on stream 0")
    if len(payload) != PRIORITY_BYTES:
        raise Http2Error(FRAME_SIZE_ERROR, "a PRIORITY frame has the wrong size", stream_id)
    _check_dependency(stream_id, payload)


def _check_dependency(stream_id: int, payload: bytes) -> None:
    """Priorities are ignored, but a stream can't depend on itself (RFC 7540 §5.3.1)."""
    if int.from_bytes(payload[:4], "big") & frames.STREAM_MAX == stream_id:
        raise Http2Error(PROTOCOL_ERROR, "a stream depends on itself")
