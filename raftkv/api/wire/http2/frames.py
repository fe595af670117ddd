"""HTTP/2 frames (RFC 9113 §4.1) and protocol errors. PURE (no I/O).

3 bytes     size of the payload
1 byte      type
1 byte      flags
4 bytes     stream; 0 is the connection itself
payload
"""

from __future__ import annotations

import struct
from typing import Final

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"

HEAD: Final = struct.Struct(">HBBBI")  # the size in two parts: its first 16 bits, and the last 8
HEAD_BYTES: Final = 9
PAYLOAD_BYTES_MAX: Final = 16_384  # the size that every receiver must accept; we never advertise more
WINDOW_MAX: Final = (1 << 31) - 1
STREAM_MAX: Final = (1 << 31) - 1

# Frame types (§6).
DATA: Final = 0x0
HEADERS: Final = 0x1
PRIORITY: Final = 0x2
RST_STREAM: Final = 0x3
SETTINGS: Final = 0x4
PUSH_PROMISE: Final = 0x5
PING: Final = 0x6
GOAWAY: Final = 0x7
WINDOW_UPDATE: Final = 0x8
CONTINUATION: Final = 0x9

ACK: Final = 0x1  # a flag of SETTINGS and PING
END_STREAM: Final = 0x1
END_HEADERS: Final = 0x4
PADDED: Final = 0x8
PRIORITIZED: Final = 0x20

# Settings (§6.5.2).
SETTING: Final = struct.Struct(">HI")  # an identifier and its value
HEADER_TABLE_SIZE, ENABLE_PUSH, STREAMS_MAX, INITIAL_WINDOW, FRAME_SIZE_MAX, HEADERS_SIZE_MAX = range(1, 7)

# Error codes (§7).
NO_ERROR, PROTOCOL_ERROR, INTERNAL_ERROR, FLOW_CONTROL_ERROR = 0x0, 0x1, 0x2, 0x3
STREAM_CLOSED, FRAME_SIZE_ERROR, REFUSED_STREAM, CANCEL = 0x5, 0x6, 0x7, 0x8
COMPRESSION_ERROR, ENHANCE_YOUR_CALM = 0x9, 0xB


class Http2Error(Exception):
    """A protocol violation by the client. It ends only `stream`, or the whole connection if that is 0."""

    def __init__(self, code: int, reason: str, stream: int = 0) -> None:
        super().__init__(reason)
        self.code = code
        self.stream = stream


def read_head(data: bytes, at: int) -> tuple[int, int, int, int]:
    """Returns the payload's size, the type, the flags and the stream of the frame at `at`."""
    head: tuple[int, int, int, int, int] = HEAD.unpack_from(data, at)
    high, low, kind, flags, stream = head
    return high << 8 | low, kind, flags, stream & STREAM_MAX


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    size = len(payload)
    return HEAD.pack(size >> 8, size & 0xFF, kind, flags, stream) + payload


def data_frames(stream: int, data: bytes | memoryview, *, ends: bool = False) -> list[bytes | memoryview]:
    """Returns the parts of the DATA frames for `data`, which is not copied."""
    size = len(data)
    if size <= PAYLOAD_BYTES_MAX:
        return [HEAD.pack(size >> 8, size & 0xFF, DATA, END_STREAM if ends else 0, stream), data]
    view = memoryview(data)
    last = (size - 1) // PAYLOAD_BYTES_MAX * PAYLOAD_BYTES_MAX  # where the last frame begins
    full = HEAD.pack(PAYLOAD_BYTES_MAX >> 8, 0, DATA, 0, stream)
    parts: list[bytes | memoryview] = []
    for at in range(0, last, PAYLOAD_BYTES_MAX):
        parts += (full, view[at : at + PAYLOAD_BYTES_MAX])
    size -= last
    parts += (HEAD.pack(size >> 8, size & 0xFF, DATA, END_STREAM if ends else 0, stream), view[last:])
    return parts


def number(value: int) -> bytes:
    return value.to_bytes(4, "big")


def settings(values: dict[int, int]) -> bytes:
    return frame(SETTINGS, 0, 0, b"".join(SETTING.pack(*setting) for setting in values.items()))


def goaway(last_stream: int, code: int, reason: str) -> bytes:
    return frame(GOAWAY, 0, 0, number(last_stream) + number(code) + reason.encode())


def reset(stream: int, code: int) -> bytes:
    return frame(RST_STREAM, 0, stream, number(code))


def window_update(stream: int, size: int) -> bytes:
    return frame(WINDOW_UPDATE, 0, stream, number(size))


def header_frames(stream: int, block: bytes, *, ends: bool) -> bytes:
    """Wraps a header block in a HEADERS frame, followed by CONTINUATION frames if it is long."""
    first, rest = block[:PAYLOAD_BYTES_MAX], block[PAYLOAD_BYTES_MAX:]
    flags = END_STREAM if ends else 0
    if not rest:
        return frame(HEADERS, flags | END_HEADERS, stream, first)
    frames = [frame(HEADERS, flags, stream, first)]
    while rest:
        fragment, rest = rest[:PAYLOAD_BYTES_MAX], rest[PAYLOAD_BYTES_MAX:]
        frames.append(frame(CONTINUATION, 0 if rest else END_HEADERS, stream, fragment))
    return b"".join(frames)


def unpadded(flags: int, payload: bytes) -> bytes:
    """Returns the payload of a DATA or HEADERS frame without its padding. Raises Http2Error."""
    if not flags & PADDED:
        return payload
    if not payload or payload[0] >= len(payload):
        raise Http2Error(PROTOCOL_ERROR, "the padding is longer than its frame")
    return payload[1 : len(payload) - payload[0]]
