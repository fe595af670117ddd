"""Splits a body into lines as it arrives, in bounded memory.

A line above the size limit is discarded as it arrives, and becomes a `TooLongLine`. So it fails alone, and
the lines after it keep their numbers.
"""

from __future__ import annotations

from collections.abc import AsyncIterator

PIECE_BYTES_MIN = 4 << 10  # smaller pieces of an unfinished line are joined, since each has an overhead


class TooLongLine:
    """A placeholder for a line that was skipped because it exceeded the size limit."""

    def __len__(self) -> int:
        return 0  # It holds no memory, so it adds nothing to the size of a list of lines.


RawLine = bytes | TooLongLine


async def lines_of(pieces: AsyncIterator[bytes], line_bytes_max: int) -> AsyncIterator[list[RawLine]]:
    """Yields the non-blank lines of a body as they arrive. The last one may lack its newline."""
    unfinished = _UnfinishedLine(line_bytes_max)
    async for piece in pieces:
        end = piece.rfind(b"\n") + 1
        if end:
            yield unfinished.complete(piece[: end - 1])
        unfinished.add(piece[end:])
    if last := unfinished.complete(b""):
        yield last


class _UnfinishedLine:
    """Buffers a line in pieces. Growing one buffer would fragment the heap, which no limit accounts for."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._pieces: list[bytes] = []
        self._size = 0

    def add(self, piece: bytes) -> None:
        self._size += len(piece)
        if self._size > self._bytes_max:
            self._pieces.clear()
        elif self._pieces and len(self._pieces[-1]) < PIECE_BYTES_MIN:
            self._pieces[-1] += piece
        else:
            self._pieces.append(piece)

    def complete(self, data: bytes) -> list[RawLine]:
        """Returns this line, which `data` ends, and the other whole lines in `data`."""
        first, *following = data.split(b"\n")
        self.add(first)
        lines: list[RawLine] = [TooLongLine()] if self._size > self._bytes_max else []
        for line in (b"".join(self._pieces), *following):
            if len(line) > self._bytes_max:
                lines.append(TooLongLine())
            elif line and not line.isspace():
                lines.append(line)
        self._pieces, self._size = [], 0
        return lines
