"""What the streams of one HTTP/2 connection share: its state, its flow-control windows and its output.

Frames are queued, and all that one turn of the event loop produces leave in one write.

Control frames, such as PING, SETTINGS and RST_STREAM, cause work but carry no request. So each spends
**credit**, and the connection ends when none is left. A client gets `CONTROL_FRAMES_PER_SECOND`. It gets more
for each response and each DATA frame, because honest clients react to those: grpc-go estimates bandwidth with
a PING after every message, and resets the streams that it is done with.
"""

from __future__ import annotations

import asyncio
from collections import deque
from time import monotonic
from typing import Final

from raftkv.access.certificates import Certificate
from raftkv.http.connection import RETIRED, Server, address_of, certificate_of
from raftkv.http.http2_states import CLOSED, MAY_FOLLOW, OPENING, PARSING, State
from raftkv.wire.http2 import frames
from raftkv.wire.http2.frames import ENHANCE_YOUR_CALM, FLOW_CONTROL_ERROR, NO_ERROR, WINDOW_MAX, Broken
from raftkv.wire.http2.streams import LOST, STREAM_WINDOW_BYTES, Link, Stream

CONTROL_FRAMES_PER_SECOND: Final = 1000
CREDIT_PER_RESPONSE: Final = 3  # a PING, a RST_STREAM, and a browser's PRIORITY
CREDIT_MAX: Final = 10_000  # carried into the next second, for frames that are still in flight
# A new initial window is applied to every open stream, so it costs one credit for this many of them.
STREAMS_PER_CREDIT: Final = 10
PING_DELAY_S: Final = 0.01  # how long the acknowledgement of a PING may wait for a response to join
CONNECTION_WINDOW_BYTES: Final = 8 * STREAM_WINDOW_BYTES  # the receive window of the connection
DEFAULT_WINDOW_BYTES: Final = 65_535  # the protocol's default window
ENDED_MAX: Final = 256  # closed streams to remember, for frames that arrive late


class Session(Link):
    """The connection as its streams see it. `Link` describes the methods that they call.

    Only the event loop's thread uses it, so it needs no lock.
    """

    def __init__(self, server: Server, transport: asyncio.Transport) -> None:
        self.state = OPENING  # Only `enter` changes it.
        self.who = address_of(transport)
        self.certificate: Certificate | None = certificate_of(transport)
        self.memory = server.memory
        self.active_at = monotonic()  # when bytes were last received or sent
        self.control_credit = CONTROL_FRAMES_PER_SECOND  # the control frames that the client may still send
        self._server = server
        self._transport = transport

        # The open streams, by number. One stays until both sides have ended it, or either has reset it.
        self.streams: dict[int, Stream] = {}
        # The highest number that the client has used. No lower one can be opened any more (RFC 9113 §5.1.1).
        self.newest = 0
        # A frame on a stream that the client knows to be closed is an error. If this side has reset the
        # stream, the frame may have crossed the RST_STREAM, and is ignored (§5.1).
        self.recently_ended: deque[int] = deque(maxlen=ENDED_MAX)
        self.recently_reset: deque[int] = deque(maxlen=ENDED_MAX)
        # The number of tasks that serve streams. A task may outlive its stream.
        self.tasks = 0
        # Once set, it stays set, and new streams are ignored (§6.8).
        self.goaway_sent = False

        # The send window of the connection, and the one that each new stream starts with, in bytes (§6.9).
        self.send_window = self.initial_send_window = DEFAULT_WINDOW_BYTES
        # Whether the transport's write buffer is full. Streams send no DATA then, whatever the windows allow.
        self.paused = False
        # The streams that wait for `send_window` or `paused`, in the order in which they will continue.
        self._waiting: dict[Stream, None] = {}
        # The rest of the receive window, and the consumed bytes that no WINDOW_UPDATE has reported yet. With
        # the bytes that streams have yet to consume, they add up to CONNECTION_WINDOW_BYTES.
        self.receive_window = CONNECTION_WINDOW_BYTES
        self._unreported_bytes = 0

        # The queued frames. If there are any, a flush is scheduled, or follows when PARSING ends.
        self._out: list[bytes | memoryview] = []
        self._ping_acks = b""  # frames that wait for other output: see `acknowledge_ping`
        self._ping_timer: object = None  # set whenever `_ping_acks` has any

    def enter(self, state: State) -> None:
        assert state in MAY_FOLLOW[self.state], f"{self.state.name} -> {state.name}"
        self.state = state

    @property
    def has_no_requests(self) -> bool:
        return not self.streams and not self.tasks

    def task_started(self) -> None:
        self.tasks += 1

    def task_ended(self) -> None:
        self.tasks -= 1
        if self._server.phase is RETIRED:
            self._server.flusher.flush_soon(self)  # GOAWAY may have waited for this task.

    def leave(self) -> None:
        """Sends GOAWAY. Open streams continue."""
        if not self.goaway_sent:
            self.goaway_sent = True
            self.send(frames.goaway(self.newest, NO_ERROR, ""))

    def report(self, error: Broken) -> None:
        """Sends GOAWAY for a connection error. The caller must close the connection."""
        self._ping_acks = b""  # Nothing may follow this GOAWAY.
        self.send(frames.goaway(self.newest, error.code, str(error)))

    def end(self) -> None:
        """Ends all streams. Frames that are queued already can still be flushed."""
        self.enter(CLOSED)
        for stream in list(self.streams.values()):
            stream.lose()
        self.streams.clear()
        self._waiting.clear()

    def send(self, *frames: bytes | memoryview) -> None:
        if self.state is CLOSED:
            return
        if not self._out and self.state is not PARSING:
            self._server.flusher.flush_soon(self)
        self._out += frames

    def flush(self) -> None:
        """Writes the queued frames. If the server is closing, GOAWAY follows the last response, because
        some clients, such as the Python package `h2`, accept none after it. The connection stays open for
        now: a request that is on its way would cause a reset, which could overtake the GOAWAY."""
        if self._server.phase is RETIRED and self.newest > 0 and self.has_no_requests:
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

    def discard_output(self) -> None:
        """Call this when the transport is lost. A scheduled flush would otherwise make uvloop raise."""
        self._out.clear()

    def acknowledge_ping(self, payload: bytes) -> None:
        """The acknowledgement is sent with the next response, or after `PING_DELAY_S`. grpc-go pings after
        every response, so sending each at once would double the writes here and the reads at the client."""
        self._ping_acks += frames.frame(frames.PING, frames.ACK, 0, payload)
        if self._ping_timer is None:
            self._ping_timer = asyncio.get_running_loop().call_later(PING_DELAY_S, self._send_ping_acks)

    def _send_ping_acks(self) -> None:
        self._ping_timer = None
        if self._ping_acks:
            self.send(b"")  # This schedules a flush, which appends them.

    def spend_credit(self) -> None:
        """Charges for one control frame. Raises Broken if the credit is used up."""
        self.control_credit -= 1
        if self.control_credit < 0:
            raise Broken(ENHANCE_YOUR_CALM, "too many frames carry no request")

    def grant_credit(self, control_frames: int) -> None:
        self.control_credit += control_frames

    def renew_credit(self) -> None:
        """Call this once a second."""
        self.control_credit = min(max(self.control_credit, CONTROL_FRAMES_PER_SECOND), CREDIT_MAX)

    def set_initial_send_window(self, size: int) -> None:
        """Also adjusts the windows of open streams, which may become negative (RFC 9113 §6.9.2)."""
        increment = size - self.initial_send_window
        self.initial_send_window = size
        self.control_credit -= len(self.streams) // STREAMS_PER_CREDIT
        for stream in self.streams.values():
            if not stream.adjust_send_window(increment):
                raise Broken(FLOW_CONTROL_ERROR, "the window of a stream is too large")

    def widen_send_window(self, increment: int) -> None:
        self.send_window += increment
        if self.send_window > WINDOW_MAX:
            raise Broken(FLOW_CONTROL_ERROR, "the window of the connection is too large")
        self._push_waiting()

    def pause_writing(self) -> None:
        self.paused = True

    def resume_writing(self) -> None:
        self.paused = False
        self._push_waiting()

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
        self.control_credit += 1 + size // frames.PAYLOAD_BYTES_MAX

    def give_back(self, size: int) -> None:
        """Returns bytes to the connection's receive window. Reporting half of it at a time saves frames."""
        self._unreported_bytes += size
        if self._unreported_bytes > CONNECTION_WINDOW_BYTES // 2:
            self.send(frames.window_update(0, self._unreported_bytes))
            self.receive_window += self._unreported_bytes
            self._unreported_bytes = 0

    def finished(self, stream: Stream) -> None:
        if stream.state is not LOST:
            self.control_credit += CREDIT_PER_RESPONSE
        if self._waiting:
            self._waiting.pop(stream, None)
        if stream.client_ended:
            self.forget(stream.number)
            others_may_join = bool(self.streams) or self.state is PARSING
            if not (others_may_join or stream.state is LOST or self._server.phase is RETIRED):
                self.flush()  # Waiting for the scheduled flush would only add latency.

    def forget(self, number: int) -> None:
        """Removes a stream that both sides have ended, or that the client has reset."""
        self.streams.pop(number, None)
        self.recently_ended.append(number)

    def reset(self, number: int, code: int) -> None:
        """Sends RST_STREAM. The client may keep sending on the stream until it receives that."""
        self.send(frames.reset(number, code))
        self.streams.pop(number, None)
        if number not in self.recently_ended:
            self.recently_reset.append(number)
