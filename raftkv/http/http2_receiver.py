"""Checks each frame that an HTTP/2 client sends, and applies it to its stream or to the session.

The methods follow the frame definitions of RFC 9113 §6. Each raises `Broken` if the frame violates them. A
*stream error* names a stream, and resets only that. Any other is a *connection error* (§5.4).

A `stream_id` of 0 stands for the connection itself. Frames that make work without advancing a request cost
*credit*, with which `http2_session.py` limits their rate.

DATA and WINDOW_UPDATE frames can come with every request. To save calls, their methods adjust the windows of
the session and the stream directly.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from raftkv.http.http2_dispatcher import Dispatcher
from raftkv.http.http2_session import Session
from raftkv.wire.http2 import frames
from raftkv.wire.http2.frames import (
    ENHANCE_YOUR_CALM,
    FLOW_CONTROL_ERROR,
    FRAME_SIZE_ERROR,
    PAYLOAD_BYTES_MAX,
    PROTOCOL_ERROR,
    STREAM_CLOSED,
    WINDOW_MAX,
    Broken,
    unpadded,
)
from raftkv.wire.http2.header_blocks import HeaderBlocks, Malformed, check_fields

# Resetting an older stream is free: that is a deadline or a cancelled watch, not a rapid reset attack.
RAPID_RESET_S: Final = 0.1
PRIORITY_BYTES: Final = 5  # a stream dependency and a weight
GOAWAY_BYTES_MIN: Final = 8  # the last stream and an error code
FRAME_SIZE_LIMIT: Final = (1 << 24) - 1  # the most that a client may announce (§6.5.2)


class _UnfinishedBlock(NamedTuple):
    """A header block that continues in further frames."""

    stream: int
    ends_stream: bool
    since: float
    parts: list[bytes]


class Receiver:
    """The frames of one connection. Its only state is that of header blocks: the session has the rest."""

    def __init__(self, session: Session, dispatcher: Dispatcher, block_bytes_max: int) -> None:
        """`block_bytes_max` limits a header block as it is sent. Decoded, it may be twice as long."""
        self._session = session
        self._dispatcher = dispatcher
        self._block_bytes_max = block_bytes_max
        self._blocks = HeaderBlocks(2 * block_bytes_max)
        self._block: _UnfinishedBlock | None = None  # While it is set, only CONTINUATION frames may arrive.

    def unfinished_block_s(self, now: float) -> float:
        """Returns for how long a header block has been incomplete, or 0 if none is."""
        return 0.0 if self._block is None else now - self._block.since

    def receive(self, kind: int, flags: int, stream_id: int, payload: bytes) -> None:
        """Raises Broken on a connection error. A stream error only resets its stream."""
        if self._block is not None and (kind != frames.CONTINUATION or stream_id != self._block.stream):
            raise Broken(PROTOCOL_ERROR, "a header block is interrupted")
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
        except Broken as error:
            if not error.stream:
                raise
            session = self._session
            session.spend_credit()
            stream = session.streams.get(error.stream)
            if stream is not None:
                stream.lose()
            session.reset(error.stream, error.code)

    def _on_data(self, flags: int, stream_id: int, payload: bytes) -> None:
        session = self._session
        size, ends = len(payload), flags & frames.END_STREAM != 0
        session.receive_window -= size
        if session.receive_window < 0:
            raise Broken(FLOW_CONTROL_ERROR, "the connection's flow-control window was exceeded")
        stream = session.streams.get(stream_id)
        if stream is None or stream.client_ended:
            session.give_back(size)  # Even a discarded frame counts against the connection's window (§6.9).
            if not stream_id or stream_id > session.newest:
                raise Broken(PROTOCOL_ERROR, "a DATA frame arrived before the request's headers")
            if stream_id not in session.recently_reset:
                raise Broken(STREAM_CLOSED, "the stream has ended", stream_id)
            return
        stream.receive_window -= size
        if stream.receive_window < 0:
            raise Broken(FLOW_CONTROL_ERROR, "the stream's flow-control window was exceeded")
        if flags & frames.PADDED:
            payload = unpadded(flags, payload)
            stream.give_back(size - len(payload))
        if not payload and not ends:
            session.spend_credit()
        response_ended = stream.ended
        try:
            stream.receive(payload, ends=ends)
        except Broken:
            session.give_back(len(payload))
            raise
        if response_ended and ends:  # If the response ends last, `Session.finished` does this.
            session.forget(stream_id)

    def _on_headers(self, flags: int, stream_id: int, payload: bytes) -> None:
        if flags & frames.PADDED:
            payload = unpadded(flags, payload)
        if flags & frames.PRIORITIZED:
            if len(payload) < PRIORITY_BYTES:
                raise Broken(FRAME_SIZE_ERROR, "a HEADERS frame is too short")
            _check_dependency(stream_id, payload)
            payload = payload[PRIORITY_BYTES:]
        ends = flags & frames.END_STREAM != 0
        if flags & frames.END_HEADERS:
            self._on_block(stream_id, payload, ends=ends)
        else:
            self._block = _UnfinishedBlock(stream_id, ends, self._session.active_at, [])
            self._add_to_block(self._block, payload)

    def _on_continuation(self, flags: int, payload: bytes) -> None:
        block = self._block
        if block is None:
            raise Broken(PROTOCOL_ERROR, "a CONTINUATION frame has no preceding HEADERS frame")
        self._session.spend_credit()
        self._add_to_block(block, payload)
        if flags & frames.END_HEADERS:
            self._block = None
            self._on_block(block.stream, b"".join(block.parts), ends=block.ends_stream)

    def _add_to_block(self, block: _UnfinishedBlock, payload: bytes) -> None:
        block.parts.append(payload)
        if sum(map(len, block.parts)) > self._block_bytes_max:
            raise Broken(ENHANCE_YOUR_CALM, f"a header block has more than {self._block_bytes_max} bytes")

    def _on_block(self, stream_id: int, block: bytes, *, ends: bool) -> None:
        """Handles a complete header block: a new request, or the trailers of an open one."""
        session = self._session
        if stream_id <= session.newest or not stream_id & 1:  # Clients open odd streams, in rising order.
            self._on_trailers(stream_id, block, ends=ends)
            return
        session.newest = stream_id
        # Even an ignored block is decoded, because it updates HPACK's table.
        request = self._blocks.request(block, stream_id)
        if session.goaway_sent:
            session.recently_reset.append(stream_id)  # GOAWAY told the client that it is not processed.
        else:
            self._dispatcher.open(stream_id, request, ends=ends)

    def _on_trailers(self, stream_id: int, block: bytes, *, ends: bool) -> None:
        session = self._session
        stream = session.streams.get(stream_id)
        if stream is None and stream_id not in session.recently_reset:
            ended = stream_id in session.recently_ended
            raise Broken(STREAM_CLOSED if ended else PROTOCOL_ERROR, "this stream can't be opened")
        fields = self._blocks.trailers(block)
        if stream is None:
            return
        if stream.client_ended:
            raise Broken(STREAM_CLOSED, "the stream has ended", stream_id)
        if not ends:
            raise Broken(PROTOCOL_ERROR, "trailers must end the stream", stream_id)
        try:
            check_fields(fields)
        except Malformed as error:
            raise Broken(PROTOCOL_ERROR, str(error), stream_id) from error
        response_ended = stream.ended
        stream.receive(b"", ends=True)
        if response_ended:
            session.forget(stream_id)

    def _on_window_update(self, stream_id: int, payload: bytes) -> None:
        session = self._session
        if len(payload) != 4:
            raise Broken(FRAME_SIZE_ERROR, "a WINDOW_UPDATE frame has the wrong size")
        increment = int.from_bytes(payload, "big") & WINDOW_MAX
        if not increment:
            raise Broken(PROTOCOL_ERROR, "a WINDOW_UPDATE frame has an increment of 0", stream_id)
        if not stream_id:
            session.widen_send_window(increment)
            return
        if stream_id > session.newest:
            raise Broken(PROTOCOL_ERROR, "a WINDOW_UPDATE frame is on a stream that is not open")
        stream = session.streams.get(stream_id)
        if stream is not None:
            if not stream.adjust_send_window(increment):
                raise Broken(FLOW_CONTROL_ERROR, "the window of the stream is too large", stream_id)
            stream.push()

    def _on_control_frame(self, kind: int, flags: int, stream_id: int, payload: bytes) -> None:
        """Handles frames that carry no part of a request. Those of unknown types are ignored (§5.5)."""
        session = self._session
        session.spend_credit()
        if kind == frames.PING:
            if stream_id:
                raise Broken(PROTOCOL_ERROR, "a PING frame is on a stream")
            if len(payload) != 8:
                raise Broken(FRAME_SIZE_ERROR, "a PING frame has the wrong size")
            if not flags & frames.ACK:
                session.acknowledge_ping(payload)
        elif kind == frames.SETTINGS:
            self._on_settings(flags, stream_id, payload)
        elif kind == frames.RST_STREAM:
            self._on_reset(stream_id, payload)
        elif kind == frames.PRIORITY:
            _check_priority(stream_id, payload)
        elif kind == frames.GOAWAY:
            _check_goaway(stream_id, payload)
            session.leave()
        elif kind == frames.PUSH_PROMISE:
            raise Broken(PROTOCOL_ERROR, "a client can't push")

    def _on_reset(self, stream_id: int, payload: bytes) -> None:
        session = self._session
        if len(payload) != 4:
            raise Broken(FRAME_SIZE_ERROR, "a RST_STREAM frame has the wrong size")
        if not stream_id or stream_id > session.newest:
            raise Broken(PROTOCOL_ERROR, "a RST_STREAM frame is on a stream that is not open")
        stream = session.streams.get(stream_id)
        if stream is not None:
            if session.active_at - stream.began > RAPID_RESET_S:
                session.grant_credit(1)  # This frame has turned out to be harmless.
            stream.lose()
            session.forget(stream_id)

    def _on_settings(self, flags: int, stream_id: int, payload: bytes) -> None:
        session = self._session
        if stream_id:
            raise Broken(PROTOCOL_ERROR, "a SETTINGS frame is on a stream")
        if len(payload) % frames.SETTING.size or (flags & frames.ACK and payload):
            raise Broken(FRAME_SIZE_ERROR, "a SETTINGS frame has the wrong size")
        if flags & frames.ACK:
            return
        initial_send_window = session.initial_send_window
        for name, value in frames.SETTING.iter_unpack(payload):
            if name == frames.INITIAL_WINDOW:
                if value > WINDOW_MAX:
                    raise Broken(FLOW_CONTROL_ERROR, "the initial window size is too large")
                initial_send_window = value
            elif not _is_valid_setting(name, value):
                raise Broken(PROTOCOL_ERROR, f"setting {name} has the value {value}, which is not allowed")
        changes_windows = initial_send_window != session.initial_send_window
        if changes_windows:
            session.set_initial_send_window(initial_send_window)
        session.send(frames.frame(frames.SETTINGS, frames.ACK, 0))
        if changes_windows:  # data that the new windows allow follows the ACK (RFC 9113 §6.5.3)
            for stream in list(session.streams.values()):
                stream.push()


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
        raise Broken(PROTOCOL_ERROR, "a GOAWAY frame is on a stream")
    if len(payload) < GOAWAY_BYTES_MIN:
        raise Broken(FRAME_SIZE_ERROR, "a GOAWAY frame is too short")


def _check_priority(stream_id: int, payload: bytes) -> None:
    if not stream_id:
        raise Broken(PROTOCOL_ERROR, "a PRIORITY frame is on stream 0")
    if len(payload) != PRIORITY_BYTES:
        raise Broken(FRAME_SIZE_ERROR, "a PRIORITY frame has the wrong size", stream_id)
    _check_dependency(stream_id, payload)


def _check_dependency(stream_id: int, payload: bytes) -> None:
    """Priorities are ignored, but a stream can't depend on itself (RFC 7540 §5.3.1)."""
    if int.from_bytes(payload[:4], "big") & frames.STREAM_MAX == stream_id:
        raise Broken(PROTOCOL_ERROR, "a stream depends on itself")
