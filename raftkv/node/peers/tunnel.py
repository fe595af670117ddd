"""Carries byte streams between members over their Raft connections.

A follower relays a request that needs the leader through such a stream (`api/pipeline/relay/`), so members
need only each other's Raft port. At both ends a stream is an asyncio transport. The leader serves it like a
client's connection, which gives a relayed request the same limits, streaming and cancellation as any other.

    follower                            leader
    Segment(opens, credit)      ->      attaches a protocol
    `open` returns              <-      Segment(credit)
    Segment(data)               <->     Segment(data), each answered with new credit once it is read
    Segment(closes)             <->     from either end

An end sends only as many bytes as it has credit for. So a slow reader holds up neither the other streams nor
Raft's messages, and a heartbeat never waits behind more than one window of each stream. The reader widens the
window if the distance requires it (`raft/core/flow_control.py`).

Segments can be lost only when a connection between the two members breaks. Then all their streams end.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable
from enum import Enum, auto
from functools import partial
from time import monotonic
from typing import Annotated, Any, Final

import msgspec

from raftkv.raft.core.flow_control import LinkWindow
from raftkv.system.futures import wake

WINDOW_BYTES: Final = 64 << 10  # at first, and the most credit that one segment can carry
WINDOW_BYTES_MAX: Final = 2 << 20  # Each stream whose reader has paused may buffer this much.
STREAM_ID_BITS: Final = 63


class Segment(msgspec.Struct, frozen=True, array_like=True):
    """One message of a stream. `credit` is the number of further bytes that its receiver may send."""

    stream: int  # random, so that it is unique across both ends and their restarts
    data: bytes = b""
    credit: Annotated[int, msgspec.Meta(ge=0, le=WINDOW_BYTES)] = 0
    opens: bool = False
    closes: bool = False


def encode_segment(segment: Segment) -> bytes:
    return msgspec.msgpack.encode(segment)


def decode_segment(data: bytes) -> Segment:
    """Raises ValueError."""
    try:
        return msgspec.msgpack.decode(data, type=Segment)
    except msgspec.MsgspecError as error:
        raise ValueError(f"not a segment of a tunnel: {error}") from error


# Returns the protocol for a stream that a peer opens, or None to reject the stream.
Accept = Callable[[], asyncio.Protocol | None]
# Is called once: when a stream has opened, or when it is clear that it never will.
OnOpened = Callable[[], None]


class Tunnel:
    """All streams of one node. `send` returns False if the peer is not connected."""

    def __init__(
        self,
        send: Callable[[str, Segment], bool],
        round_trip_s: Callable[[str], float] = lambda peer: 0.0,
        *,
        accept: Accept,
    ) -> None:
        self._send = send
        self._round_trip_s = round_trip_s
        self._accept = accept
        self.streams: dict[tuple[str, int], Stream] = {}  # by peer and ID

    async def open(self, peer: str, protocol: asyncio.Protocol) -> asyncio.Transport:
        """Connects `protocol` to the peer. Raises ConnectionError. The caller sets a timeout."""
        settled: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        stream = self._add_stream(
            peer, secrets.randbits(STREAM_ID_BITS), protocol, on_opened=partial(wake, settled)
        )
        stream.send(credit=WINDOW_BYTES, opens=True)
        try:
            await settled
        except asyncio.CancelledError:
            stream.abort()
            raise
        if stream.is_closing():
            raise ConnectionRefusedError(f"{peer} is not connected, or is not serving")
        return stream

    def receive(self, peer: str, segment: Segment) -> None:
        stream = self.streams.get((peer, segment.stream))
        if stream is None and segment.opens:
            stream = self._accept_stream(peer, segment.stream)
        if stream is not None:
            stream.receive(segment)
        elif not segment.closes:
            self._send(peer, Segment(segment.stream, closes=True))

    def _accept_stream(self, peer: str, stream_id: int) -> Stream | None:
        protocol = self._accept()
        if protocol is None:
            return None
        stream = self._add_stream(peer, stream_id, protocol, on_opened=lambda: None)
        stream.send(credit=WINDOW_BYTES)
        return stream

    def _add_stream(
        self, peer: str, stream_id: int, protocol: asyncio.Protocol, on_opened: OnOpened
    ) -> Stream:
        stream = self.streams[peer, stream_id] = Stream(
            peer,
            stream_id,
            protocol,
            send=partial(self._send, peer),
            round_trip_s=partial(self._round_trip_s, peer),
            on_opened=on_opened,
            on_ended=partial(self.streams.pop, (peer, stream_id)),
        )
        return stream

    def reset(self, peer: str) -> None:
        """Ends all streams with the peer. Call this whenever segments from or to it may have been lost."""
        for stream in [stream for stream in self.streams.values() if stream.peer == peer]:
            stream.abort()


class _ReadWindow:
    """Decides how much credit a reader gives, from the time that it takes to read one window."""

    def __init__(self, round_trip_s: Callable[[], float], now: float) -> None:
        self._window = LinkWindow(WINDOW_BYTES, queue_s=0.0, round_trip_s=round_trip_s)
        self._granted_bytes = WINDOW_BYTES  # The credit for bytes that have not been read yet.
        self._read_bytes = 0  # Since `_began_at`.
        self._began_at = now

    def credit_for(self, size_bytes: int, now: float) -> int:
        """Notes that these bytes were read, and returns the credit that fills the window again."""
        self._granted_bytes -= size_bytes
        self._read_bytes += size_bytes
        if self._read_bytes >= self._window.bytes:
            self._window.delivered(self._read_bytes, now - self._began_at)
            self._read_bytes, self._began_at = 0, now
        credit = max(0, min(self._window.bytes, WINDOW_BYTES_MAX) - self._granted_bytes)
        self._granted_bytes += credit
        return credit


class _Phase(Enum):
    """A stream only moves down this list."""

    OPENING = auto()  # No segment has arrived yet.
    OPEN = auto()  # The protocol is connected.
    ENDED = auto()  # The tunnel has forgotten the stream.


# Each segment checks these, and Python 3.11 looks up an enum's members slowly.
_OPENING, _OPEN, _ENDED = _Phase


class Stream(asyncio.Transport):
    """One end of a stream. Apart from `connection_made` and flow control, its protocol is called in a later
    iteration of the loop, so that it can neither delay nor break the Raft connection's own callbacks."""

    def __init__(
        self,
        peer: str,
        stream_id: int,
        protocol: asyncio.Protocol,
        *,
        send: Callable[[Segment], bool],
        round_trip_s: Callable[[], float],
        on_opened: OnOpened,
        on_ended: Callable[[], object],
    ) -> None:
        super().__init__({"peername": (peer, 0)})
        self.peer = peer
        self._on_opened = on_opened
        self._on_ended = on_ended
        self._send_segment = send
        self._id = stream_id
        self._protocol = protocol
        self._loop = asyncio.get_running_loop()
        self._credit = 0  # how many more bytes the peer accepts
        self._read_window = _ReadWindow(round_trip_s, monotonic())
        self._unsent = bytearray()  # written by the protocol, and waiting for credit
        self._unread = bytearray()  # received, and not yet passed to the protocol
        self._phase = _OPENING
        # As in TCP, each direction pauses and closes separately, so these four flags are independent.
        self._is_reading = True  # false while the protocol has paused reading
        self._is_writing = True  # false while the protocol has been told to pause writing
        self._is_closing = False  # Writes are ignored, and the stream ends once everything is sent.
        self._peer_closed = False  # The stream ends once everything is read.

    def send(self, data: bytes = b"", *, credit: int = 0, opens: bool = False) -> None:
        if not self._send_segment(Segment(self._id, data, credit, opens)):
            self.abort()

    def receive(self, segment: Segment) -> None:
        if self._phase is _ENDED:
            return
        if segment.closes and self._phase is _OPENING:
            self.abort()
            return
        self._credit += segment.credit
        self._unread += segment.data
        self._peer_closed = segment.closes
        if self._phase is _OPENING:
            self._phase = _OPEN
            self._protocol.connection_made(self)
            self._on_opened()
        self._loop.call_soon(self._deliver)

    def _deliver(self) -> None:
        """Passes on what was received, and then sends what new credit allows."""
        # A closing end discards what it gets, but still grants credit. Otherwise a peer that finishes writing
        # before it reads would wait forever.
        takes_data = self._is_reading or self._is_closing
        if self._unread and takes_data and self._phase is not _ENDED:
            data, self._unread = bytes(self._unread), bytearray()
            self._grant(self._read_window.credit_for(len(data), monotonic()))
            if not self._is_closing:
                self._protocol.data_received(data)
        if self._peer_closed and not self._unread:
            self.abort()
        self._flush()

    def _grant(self, credit: int) -> None:
        while credit > 0:
            self.send(credit=min(credit, WINDOW_BYTES))
            credit -= WINDOW_BYTES

    def _flush(self) -> None:
        """Sends what the credit allows. Then completes a close, or pauses or resumes the protocol's
        writes."""
        if self._phase is _ENDED:
            return
        size = min(self._credit, len(self._unsent))
        if size > 0:
            data = bytes(self._unsent[:size])
            del self._unsent[:size]
            self._credit -= size
            self.send(data)
        if self._is_closing and not self._unsent:
            self.abort()
        elif self._is_writing and len(self._unsent) > WINDOW_BYTES:
            self._is_writing = False
            self._protocol.pause_writing()
        elif not self._is_writing and not self._unsent:
            self._is_writing = True
            self._protocol.resume_writing()

    def write(self, data: Any) -> None:
        if not self._is_closing:
            self._unsent += data
            self._flush()

    def get_write_buffer_size(self) -> int:
        return len(self._unsent)

    def pause_reading(self) -> None:
        self._is_reading = False

    def resume_reading(self) -> None:
        self._is_reading = True
        self._loop.call_soon(self._deliver)

    def set_protocol(self, protocol: Any) -> None:
        self._protocol = protocol

    def is_closing(self) -> bool:
        return self._is_closing

    def close(self) -> None:
        self._is_closing = True
        self._loop.call_soon(self._deliver)

    def abort(self) -> None:
        """Ends the stream at both ends, and drops what is unsent. An orderly close finishes here too."""
        if self._phase is _ENDED:
            return
        was_open = self._phase is _OPEN
        self._phase = _ENDED
        self._is_closing = True
        self._on_ended()
        self._send_segment(Segment(self._id, closes=True))
        if was_open:
            self._loop.call_soon(self._protocol.connection_lost, None)
        else:
            self._on_opened()
        self._protocol = asyncio.Protocol()  # The old one refers to this stream, and a cycle would keep both.
