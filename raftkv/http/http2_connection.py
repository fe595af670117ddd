"""One client's HTTP/2 connection (RFC 9113): cuts its bytes into frames, and enforces its timeouts.

A frame passes through three more parts. Each uses only those that are listed below it.

    http2_receiver.py     checks the frame, and applies it
    http2_dispatcher.py   starts the handler of a new stream, or refuses it
    http2_session.py      holds the state (`http2_states.py`), the streams and the windows, and writes

Every connection shares the event loop with Raft's heartbeats, so what a client can cost is limited:

- One loop iteration handles at most `FRAMES_PER_TURN` frames. Backpressure holds back the rest.
- While the client reads no responses, nothing is read from it.
- Header blocks, frames, bodies and responses must each complete within a timeout.
- The dispatcher limits the number of streams, and the session the rate of control frames.
"""

from __future__ import annotations

import asyncio
from time import monotonic
from typing import Final, cast

from raftkv.budget import Part
from raftkv.http.connection import EVICTION_S, LINGER_S, RETIRED, Stall
from raftkv.http.http2_dispatcher import FREE_CALLS_MAX, Dispatcher, Server
from raftkv.http.http2_receiver import Receiver
from raftkv.http.http2_session import CONNECTION_WINDOW_BYTES, DEFAULT_WINDOW_BYTES, Session
from raftkv.http.http2_states import CLOSED, PARSING, READY, WAITING
from raftkv.net.tls.transports import unsent_mark
from raftkv.wire.http2 import frames
from raftkv.wire.http2.frames import (
    ENHANCE_YOUR_CALM,
    FRAME_SIZE_ERROR,
    HEAD_BYTES,
    NO_ERROR,
    PAYLOAD_BYTES_MAX,
    PREFACE,
    PROTOCOL_ERROR,
    Broken,
)
from raftkv.wire.http2.streams import STREAM_WINDOW_BYTES
from raftkv.wire.pause_detector import reset as reset_transport

FRAMES_PER_TURN: Final = 128  # 64 small requests, the same as HTTP/1.1's pipelining limit
HEADER_BYTES_PER_FRAME: Final = 128  # this many header bytes cost as much as one frame


class Http2Connection:
    """An `asyncio.Protocol`. The server uses it as an `AnyConnection`, and its budget may evict it.

    It and its parts run only on the event loop, so they need no locks.
    """

    def __init__(self, server: Server, *, ops: bool = False) -> None:
        """`ops` is set for connections to the probe and metrics listener."""
        self._server = server
        self._ops = ops
        # If the detector's period differs from this one, the process was paused: see `drop`.
        self._period = server.pauses.period()
        # Received bytes that are not parsed yet. They are less than a frame, unless the state is WAITING.
        self._unparsed = b""
        self._unparsed_since = monotonic()
        # Set while the write buffer is full, and from `_close` on.
        self._stalled: Stall | None = None
        self._slot: Part | None = None  # None if the connection has not been admitted
        # These need the transport, so `connection_made` sets them.
        self._transport: asyncio.Transport
        self._session: Session
        self._dispatcher: Dispatcher
        self._receiver: Receiver

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        server = self._server
        block_bytes_max = server.limits.request_line_bytes_max + server.limits.header_bytes_max
        self._transport = cast(asyncio.Transport, transport)
        self._session = session = Session(server, self._transport)
        self._dispatcher = Dispatcher(server, session, ops=self._ops)
        self._receiver = Receiver(session, self._dispatcher, block_bytes_max)
        server.connections.add(self)
        slots = server.ops_slots if self._ops else server.slots
        self._slot = slots.take(session.who, self)
        session.send(_server_preface(block_bytes_max))
        if self._slot is None:
            self._fail(Broken(ENHANCE_YOUR_CALM, f"{slots.capacity} connections are open already"))

    def connection_lost(self, error: Exception | None) -> None:
        self._end()
        self._session.discard_output()
        self._server.connections.discard(self)
        if self._slot is not None:
            self._slot.release()

    def eof_received(self) -> bool:
        """Returns False, so that the transport closes: HTTP/2 has no use for a half-closed connection."""
        return False

    def _end(self) -> None:
        self._unparsed = b""
        self._session.end()

    def leave(self) -> None:
        """Sends GOAWAY. Open streams continue."""
        self._session.leave()

    def close_if_idle(self) -> None:
        session = self._session
        if session.has_no_requests and session.state is not CLOSED:
            session.leave()
            self._close()

    @property
    def is_idle(self) -> bool:
        """Whether the connection is waiting for a request, or for the client to read."""
        if self._stalled is not None:
            return self._stalled.allows_eviction
        return self._session.has_no_requests

    def evict(self) -> bool:
        """Evicts the connection in favor of another client."""
        if self._session.has_no_requests and self._stalled is None:
            self.close_if_idle()
            asyncio.get_running_loop().call_later(EVICTION_S, self._transport.abort)
        else:
            self.abort()
        return True

    def _close(self) -> None:
        self._end()
        self._session.flush()
        if not self._transport.is_closing():  # After a second `close`, a TLS transport ignores `abort`.
            self._transport.close()
        self._stalled = Stall()

    def _fail(self, error: Broken) -> None:
        """Sends GOAWAY for a connection error, and closes the connection."""
        self._session.report(error)
        self._close()

    def abort(self) -> None:
        self._transport.abort()

    def drop(self) -> None:
        """Resets the connection. Its requests may be too old to execute: see `pause_detector.py`."""
        for stream in self._session.streams.values():
            if stream.task is not None:
                stream.task.cancel()
        self._end()
        reset_transport(self._transport)

    def check_timeouts(self, now: float) -> None:
        """Called once a second. Enforces the timeouts of the connection and its streams."""
        session = self._session
        session.renew_credit()
        if self._stalled is not None:
            self._stalled.check(self._transport, now, self._server.limits.write_stall_seconds_max)
        elif session.state is CLOSED:
            return
        elif self._is_overdue(now):
            self._fail(Broken(ENHANCE_YOUR_CALM, "a frame or a header block took too long"))
        else:
            self._check_silence(now)
        if self._server.phase is RETIRED:
            session.leave()  # It can't wait for the last response, since some streams never end.
        self._check_streams(now)

    def _check_silence(self, now: float) -> None:
        session = self._session
        is_silent = now - session.active_at > self._server.limits.idle_seconds_max
        if session.has_no_requests:
            if session.goaway_sent:
                self._close()
            elif is_silent:
                session.leave()  # Only the next check closes it, since a request may be on its way.
        elif is_silent:
            session.send(frames.frame(frames.PING, 0, 0, bytes(8)))  # detects a client that has vanished

    def _check_streams(self, now: float) -> None:
        for stream in list(self._session.streams.values()):
            if not stream.ended:
                stream.check_timeouts(now, self._server.limits)
            elif now - stream.moved_at > LINGER_S:  # The response is complete, so the body is not needed.
                self._session.reset(stream.number, NO_ERROR)
        self._dispatcher.count_lasting(now)

    def _is_overdue(self, now: float) -> bool:
        """Returns whether an incomplete header block or frame has timed out."""
        limits = self._server.limits
        if self._receiver.unfinished_block_s(now) > limits.header_seconds_max:
            return True
        # The frame may belong to a body, which is allowed to arrive slowly.
        frame_s = limits.header_seconds_max + PAYLOAD_BYTES_MAX / limits.body_bytes_per_second_min
        awaits_rest_of_frame = bool(self._unparsed) and self._session.state is not WAITING
        return awaits_rest_of_frame and now - self._unparsed_since > frame_s

    def data_received(self, data: bytes) -> None:
        session = self._session
        now = monotonic()
        server = self._server
        if server.pauses.period() != self._period:
            self.drop()
            return
        session.active_at = now
        server.bytes_received += len(data)
        if session.state is CLOSED:
            return
        data = self._unparsed + data if self._unparsed else data
        if session.state is READY:
            self._parse(data)
        elif session.state is WAITING:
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
            self._fail(Broken(PROTOCOL_ERROR, "the connection does not begin with the HTTP/2 preface"))

    def _parse(self, data: bytes) -> None:
        """Handles the complete frames in `data`, and buffers the rest."""
        session = self._session
        at, end, budget = 0, len(data), FRAMES_PER_TURN
        session.enter(PARSING)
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
                self._receiver.receive(kind, flags, number, payload)
        except Broken as error:
            self._fail(error)
        if session.state is CLOSED:
            return
        if at or not self._unparsed:  # The remaining bytes begin another frame, which has its own timeout.
            self._unparsed_since = session.active_at
        self._unparsed = data[at:]
        session.enter(READY if budget > 0 else WAITING)
        if session.state is WAITING:
            self._transport.pause_reading()
            asyncio.get_running_loop().call_soon(self._resume)
        session.flush()

    def _resume(self) -> None:
        """Handles the buffered frames, unless they predate a process pause."""
        self._server.pauses.period()  # After a pause, this drops every connection.
        if self._session.state is WAITING and not self._session.paused:
            self._transport.resume_reading()
            unparsed, self._unparsed = self._unparsed, b""
            self._parse(unparsed)

    def pause_writing(self) -> None:
        self._session.pause_writing()
        self._stalled = Stall(unsent_mark(self._transport))
        self._transport.pause_reading()

    def resume_writing(self) -> None:
        session = self._session
        if session.state is CLOSED:
            return  # `check_timeouts` monitors the rest of the shutdown
        self._stalled = None
        self._transport.resume_reading()
        session.resume_writing()
        self._resume()


def _server_preface(block_bytes_max: int) -> bytes:
    """No setting changes the connection's own window, so a WINDOW_UPDATE follows the settings (§6.9.2)."""
    settings = {
        frames.STREAMS_MAX: FREE_CALLS_MAX,
        frames.INITIAL_WINDOW: STREAM_WINDOW_BYTES,
        frames.HEADERS_SIZE_MAX: block_bytes_max,
    }
    return frames.settings(settings) + frames.window_update(0, CONNECTION_WINDOW_BYTES - DEFAULT_WINDOW_BYTES)
