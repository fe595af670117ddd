"""Turns the bytes of a file or a pipe into lines of UTF-8.

Every step passes on what it has without waiting for more, because a pipe may be written slowly.
"""

from __future__ import annotations

import codecs
import io
import json
import os
import zlib
from collections.abc import Iterator
from itertools import chain
from typing import BinaryIO

from cluster.formats.records import Damaged, FormatError

CHUNK_BYTES = 256 << 10
# The most that is held in memory: a line, or a whole document. It also stops a decompression bomb.
DOCUMENT_BYTES_MAX = 256 << 20

_MAGIC_BYTES = 4  # enough to recognize a compressed file or an encoding
_GZIP = b"\x1f\x8b"
_UNSUPPORTED = {
    b"PK\x03\x04": "a zip archive or an Excel workbook; unpack it, or save the sheet as CSV",
    b"\xd0\xcf\x11\xe0": "an Excel workbook; save the sheet as CSV",
    b"\x28\xb5\x2f\xfd": "compressed with zstd; pipe it through zstdcat",
    b"\xfd7zX": "compressed with xz; pipe it through xzcat",
}
_GZIP_WBITS = 16 + zlib.MAX_WBITS  # Adding 16 makes zlib expect gzip's header and trailer.
_TAR_MAGIC = slice(257, 263)


def utf8_chunks(file: BinaryIO) -> Iterator[bytes]:
    """Yields the file's content, decompressed and transcoded. Raises OSError or FormatError."""
    head, chunks = _peek(_read(file))
    if head.startswith(_GZIP):
        head, chunks = _peek(_gunzip(chunks))
    if head[:_MAGIC_BYTES] in _UNSUPPORTED:
        raise FormatError(f"it is {_UNSUPPORTED[head[:_MAGIC_BYTES]]}")
    if head[_TAR_MAGIC] in (b"ustar\0", b"ustar "):
        raise FormatError("it is a tar archive; unpack it, and import the directory")
    encoding = json.detect_encoding(head)
    if encoding.startswith("utf-8"):  # The parsers validate it, and can name the line.
        yield next(chunks).removeprefix(codecs.BOM_UTF8)
        yield from chunks
        return
    try:
        yield from map(str.encode, codecs.iterdecode(chunks, encoding))
    except UnicodeDecodeError as error:
        raise FormatError(f"it is not valid {error.encoding.upper()}; save the file as UTF-8") from None


def complete_lines(chunks: Iterator[bytes]) -> Iterator[bytes]:
    """Regroups the chunks so that each one ends with a newline, except possibly the last."""
    pending = bytearray()
    for chunk in chunks:
        end = chunk.rfind(b"\n") + 1
        if end:
            yield bytes(pending) + chunk[:end]
            pending.clear()
        pending += chunk[end:]
        check_size(len(pending))
    if pending:
        yield bytes(pending)


def check_size(size: int) -> None:
    if size > DOCUMENT_BYTES_MAX:
        raise FormatError(
            f"it is larger than {DOCUMENT_BYTES_MAX >> 20} MiB; split it, or convert it to NDJSON, which has "
            "no size limit"
        )


def _read(file: BinaryIO) -> Iterator[bytes]:
    """Bypasses the file's buffer: a thread blocked on a silent pipe would hold the buffer's lock at exit."""
    try:
        descriptor = file.fileno()
    except io.UnsupportedOperation:
        return iter(lambda: file.read(CHUNK_BYTES), b"")
    return iter(lambda: os.read(descriptor, CHUNK_BYTES), b"")


def _peek(chunks: Iterator[bytes]) -> tuple[bytes, Iterator[bytes]]:
    """Returns at least _MAGIC_BYTES, if there are that many, and all chunks including those bytes."""
    head = b""
    for chunk in chunks:
        head += chunk
        if len(head) >= _MAGIC_BYTES:
            break
    return head, chain([head], chunks)


def _gunzip(chunks: Iterator[bytes]) -> Iterator[bytes]:
    """Like gzip, it accepts several members in a row. `gzip.GzipFile` would delay the records of a slow pipe,
    because it waits for more input while it still has some buffered (`_PaddedFile.read`, Python 3.11 to
    3.15)."""
    member = zlib.decompressobj(wbits=_GZIP_WBITS)
    try:
        for chunk in chunks:
            while chunk:
                if member.eof:
                    member = zlib.decompressobj(wbits=_GZIP_WBITS)
                yield member.decompress(chunk, CHUNK_BYTES)
                chunk = member.unused_data if member.eof else member.unconsumed_tail
    except zlib.error as error:
        raise Damaged(f"the gzip data is damaged ({error})") from None
    if not member.eof:
        raise Damaged("the gzip data is truncated")
