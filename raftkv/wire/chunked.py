r"""Finds the end of an HTTP/1.1 body. PURE.

`FixedLength` counts to the Content-Length. `Chunks` decodes the chunked transfer coding (RFC 9112 §7.1):

bytes               state in which they are read
5\r\n               SIZE       in hexadecimal
value               DATA
\r\n                DATA_END
0\r\n               SIZE       the last chunk is empty
Name: value\r\n     TRAILERS   which are ignored
\r\n                TRAILERS   and then ENDED
"""

from __future__ import annotations

import re
from enum import Enum, auto

from raftkv.errors import BadRequest
from raftkv.wire.parsing import quoted
from raftkv.wire.request_head import HEADER

LINE_BYTES_MAX = 4096  # for a chunk-size line or a trailer
_CHUNK_SIZE = re.compile(rb"([0-9A-Fa-f]{1,15})(?:;[\t\x20-\x7e\x80-\xff]*)?")


class FixedLength:
    """Like `Chunks`, for a body of `length` bytes."""

    def __init__(self, length: int) -> None:
        self._remaining = length

    @property
    def ended(self) -> bool:
        return not self._remaining

    def take(self, data: bytes) -> tuple[list[bytes], bytes]:
        piece, rest = data[: self._remaining], data[self._remaining :]
        self._remaining -= len(piece)
        return [piece], rest


class _State(Enum):
    SIZE = auto()
    DATA = auto()
    DATA_END = auto()
    TRAILERS = auto()
    ENDED = auto()


_SIZE, _DATA, _DATA_END, _TRAILERS, _ENDED = _State


class Chunks:
    """Decodes one body, whose bytes may arrive in pieces of any size."""

    def __init__(self) -> None:
        self._state = _SIZE
        self._remaining = 0  # the bytes left in this chunk; positive exactly in DATA
        self._partial_line = b""  # waits for its CRLF

    @property
    def ended(self) -> bool:
        return self._state is _ENDED

    def take(self, data: bytes) -> tuple[list[bytes], bytes]:
        """Returns the decoded pieces, and the bytes after the body's end. Raises BadRequest."""
        data, self._partial_line = self._partial_line + data, b""
        pieces: list[bytes] = []
        at = 0
        while at < len(data) and self._state is not _ENDED:
            if self._state is _DATA:
                piece = data[at : at + self._remaining]
                pieces.append(piece)
                self._remaining -= len(piece)
                at += len(piece)
                if not self._remaining:
                    self._state = _DATA_END
                continue
            end = data.find(b"\r\n", at)
            if self._state is _DATA_END and end > at:  # The chunk is longer than its size says.
                raise _broken(data[at:])
            if end < 0:
                self._keep(data[at:])
                return pieces, b""
            self._take_line(data[at:end])
            at = end + 2
        return pieces, data[at:]

    def _keep(self, line: bytes) -> None:
        """Raises BadRequest unless these bytes can still become the expected line."""
        if len(line) > LINE_BYTES_MAX or (self._state is _DATA_END and not b"\r\n".startswith(line)):
            raise _broken(line)
        self._partial_line = line

    def _take_line(self, line: bytes) -> None:
        if self._state is _DATA_END:
            self._state = _SIZE
        elif self._state is _SIZE:
            size = _CHUNK_SIZE.fullmatch(line)
            if size is None:
                raise _broken(line)
            self._remaining = int(size[1], 16)
            self._state = _DATA if self._remaining else _TRAILERS
        elif not line:
            self._state = _ENDED
        elif not HEADER.fullmatch(line):
            raise _broken(line)


def _broken(line: bytes) -> BadRequest:
    return BadRequest(f"body: invalid chunked encoding at {quoted(line[:20])}; see RFC 9112 §7.1")
