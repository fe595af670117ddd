"""gRPC's framing of messages and its timeout header. PURE (no I/O).

1 byte      1 if the message is compressed as the header grpc-encoding says, else 0
4 bytes     length of the message, big endian
message
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Callable
from typing import Final

from raftkv.api.wire.parsing import quoted
from raftkv.api.wire.problems import NotImplementedHere
from raftkv.errors import BadRequest, RaftkvError

PREFIX: Final = struct.Struct(">BI")
PREFIX_BYTES: Final = PREFIX.size
ENCODINGS: Final = "identity,gzip"

_GZIP: Final = 16 + zlib.MAX_WBITS  # Adding 16 makes zlib expect gzip's header and trailer.
_TIMEOUT_DIGITS_MAX: Final = 8  # followed by one of these units
_UNIT_S: Final = {"H": 3600.0, "M": 60.0, "S": 1.0, "m": 1e-3, "u": 1e-6, "n": 1e-9}


def framed(message: bytes) -> bytes:
    return PREFIX.pack(0, len(message)) + message


def only_message(body: bytes) -> tuple[bytes, bool]:
    """Returns the single message in a body, and whether it is compressed. Raises BadRequest."""
    if len(body) >= PREFIX_BYTES:
        compressed, size = PREFIX.unpack_from(body)
        if size == len(body) - PREFIX_BYTES:
            return body[PREFIX_BYTES:], compressed != 0
    raise BadRequest("the body must be exactly one length-prefixed gRPC message")


def split_messages(data: bytes, bytes_max: int) -> tuple[list[tuple[bytes, bool]], bytes]:
    """Returns the complete messages, as `only_message` does, and the bytes after them. Raises BadRequest."""
    messages, at = [], 0
    while len(data) - at >= PREFIX_BYTES:
        compressed, size = PREFIX.unpack_from(data, at)
        if size > bytes_max:
            raise BadRequest(f"a message on this stream may have at most {bytes_max} bytes, not {size}")
        end = at + PREFIX_BYTES + size
        if end > len(data):
            break
        messages.append((data[at + PREFIX_BYTES : end], compressed != 0))
        at = end
    return messages, data[at:]


def decompress(message: bytes, encoding: str, bytes_max: int, too_large: Callable[[], RaftkvError]) -> bytes:
    """Inflates at most `bytes_max` bytes. Raises `too_large()`, BadRequest or NotImplementedHere."""
    if encoding == "identity":
        raise BadRequest("the message is marked as compressed, but grpc-encoding specifies no compression")
    if encoding != "gzip":
        raise NotImplementedHere(f"grpc-encoding must be gzip or identity, not {quoted(encoding)}")
    inflater = zlib.decompressobj(_GZIP)
    try:
        data = inflater.decompress(message, bytes_max + 1)
    except zlib.error as error:
        raise BadRequest(f"the message is not valid gzip: {error}") from error
    if len(data) > bytes_max:
        raise too_large()
    if not inflater.eof or inflater.unused_data:
        raise BadRequest("the message is not exactly one complete gzip stream")
    return data


def timeout_s(header: str) -> float:
    """Returns the value of grpc-timeout, such as `500m`, in seconds, or 0 if it is malformed."""
    digits = header[:-1]
    if not (digits.isascii() and digits.isdigit() and len(digits) <= _TIMEOUT_DIGITS_MAX):
        return 0.0
    return int(digits) * _UNIT_S.get(header[-1], 0.0)
