"""HPACK (RFC 7541): decodes request headers and encodes response headers. PURE.

A client that repeats a request repeats its header block byte for byte, since its headers are in the dynamic
table by then. So a connection caches decoded blocks until that table changes. A gRPC call with a timeout
changes the table every time. The hpack library takes 80 µs to decode such a block, and this decoder takes 10.

Responses don't use the dynamic table, so the same headers encode to the same bytes on every connection.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache
from typing import Final, NamedTuple

from hpack import Encoder, NeverIndexedHeaderTuple
from hpack.table import HeaderTable

from raftkv.wire.http2 import huffman
from raftkv.wire.http2.frames import COMPRESSION_ERROR, ENHANCE_YOUR_CALM, PROTOCOL_ERROR, Broken

Headers = tuple[tuple[str, str], ...]

TABLE_BYTES_MAX: Final = 4096  # the default size of a client's dynamic table
FIELD_OVERHEAD: Final = 32
INTEGER_BYTES_MAX: Final = 4  # after the first byte; no valid integer needs more

CACHED_MAX: Final = 32  # cached blocks per connection
CACHED_BYTES_MAX: Final = 2048  # the decoded size of a cached block


class Field(NamedTuple):
    name: bytes
    value: bytes
    size: int  # as the RFC counts it (§4.1)


STATIC: Final = tuple(
    Field(name, value, len(name) + len(value) + FIELD_OVERHEAD)
    for name, value in ((b"", b""), *HeaderTable.STATIC_TABLE)
)
_STATIC_END: Final = len(STATIC)


class Table:
    """The static table and one client's dynamic table (§2.3), and the decoder that maintains them."""

    def __init__(self, list_bytes_max: int) -> None:
        """`list_bytes_max` bounds all headers of a block, since a few bytes can stand for many."""
        self._list_bytes_max = list_bytes_max
        self._fields = list(STATIC)  # by index, so the dynamic ones follow, the newest first
        self._bytes = 0  # of the dynamic fields
        self._bytes_max = TABLE_BYTES_MAX
        self.changes = 0  # After each, the same block may decode to other headers.

    def decode(self, block: bytes) -> tuple[list[Field], int]:
        """Returns the headers and their size. Raises Broken, after which the connection must end, since the
        table may be wrong."""
        fields = self._fields
        decoded: list[Field] = []
        at, end, size = 0, len(block), 0
        try:
            while at < end:
                first = block[at]
                if 0x80 < first < 0xFF:  # 1xxxxxxx: an indexed field
                    field = fields[first - 0x80]
                    at += 1
                elif first & 0xE0 == 0x20:  # 001xxxxx: a new size of the table
                    if decoded:
                        raise _broken("the table changes its size within a block")
                    maximum, at = _integer(block, at, 0x1F)
                    self._resize(maximum)
                    continue
                else:
                    field, at = self._take(block, at, first)
                size += field.size
                if size > self._list_bytes_max:
                    raise Broken(
                        ENHANCE_YOUR_CALM, f"the headers have more than {self._list_bytes_max} bytes"
                    )
                decoded.append(field)
        except IndexError:
            raise _broken("it ends too early, or names a field that is not in the table") from None
        return decoded, size

    def _take(self, block: bytes, at: int, first: int) -> tuple[Field, int]:
        """Returns the field at `at` and its end offset."""
        fields = self._fields
        if first >= 0x80:  # 1xxxxxxx, where x is 0 or large
            index, at = _integer(block, at, 0x7F)
            if not index:
                raise IndexError
            return fields[index], at
        # 01xxxxxx: a literal that is added to the table. 0000xxxx and 0001xxxx: for this block only.
        index, at = _integer(block, at, 0x3F if first & 0x40 else 0x0F)
        if index:
            name = fields[index].name
        else:
            name, at = _string(block, at)
        value, at = _string(block, at)
        field = Field(name, value, len(name) + len(value) + FIELD_OVERHEAD)
        if first & 0x40:
            self.changes += 1
            fields.insert(_STATIC_END, field)
            self._bytes += field.size
            self._shrink()
        return field, at

    def _resize(self, maximum: int) -> None:
        if maximum > TABLE_BYTES_MAX:
            raise _broken(f"the table may have at most {TABLE_BYTES_MAX} bytes")
        self.changes += 1
        self._bytes_max = maximum
        self._shrink()

    def _shrink(self) -> None:
        while self._bytes > self._bytes_max:
            self._bytes -= self._fields.pop().size


def _integer(block: bytes, at: int, maximum: int) -> tuple[int, int]:
    """Returns the integer at `at` and its end offset (§5.1). `maximum` is the mask of its prefix."""
    value = block[at] & maximum
    at += 1
    if value < maximum:
        return value, at
    for shift in range(0, 7 * INTEGER_BYTES_MAX, 7):
        byte = block[at]
        at += 1
        value += (byte & 0x7F) << shift
        if byte < 0x80:
            return value, at
    raise _broken("an integer is too large")


def _string(block: bytes, at: int) -> tuple[bytes, int]:
    """Returns the string at `at` and its end offset (§5.2)."""
    coded, size = block[at] >= 0x80, block[at] & 0x7F
    if size < 0x7F:
        at += 1
    else:
        size, at = _integer(block, at, 0x7F)
    end = at + size
    if end > len(block):
        raise IndexError
    text = block[at:end]
    if not coded:
        return text, end
    try:
        return huffman.decode(text), end
    except ValueError:
        raise _broken("a string is not valid Huffman code") from None


def _broken(reason: str) -> Broken:
    return Broken(COMPRESSION_ERROR, f"a header block can't be read: {reason}")


# --- requests --------------------------------------------------------------------------------------------


class RequestHeaders:
    """`fields` holds the headers as received, without pseudo-headers. `headers` holds them as text, with
    repeats joined. gRPC's `timeout` is in neither, since it differs from call to call."""

    __slots__ = ("authority", "fields", "grpc", "headers", "method", "path", "timeout")

    def __init__(
        self,
        method: bytes,
        path: bytes,
        authority: bytes | None,
        fields: tuple[tuple[bytes, bytes], ...],
        headers: Mapping[str, str],
        grpc: bool,
        timeout: str | None = None,
    ) -> None:
        self.method = method
        self.path = path
        self.authority = authority
        self.fields = fields
        self.headers = headers
        self.grpc = grpc
        self.timeout = timeout

    def with_timeout(self, timeout: str) -> RequestHeaders:
        """Returns a copy, since many requests share this object."""
        return RequestHeaders(
            self.method, self.path, self.authority, self.fields, self.headers, self.grpc, timeout
        )


class Malformed(Exception):
    """The headers do not form a valid request."""


class HeaderBlocks:
    """Decodes one client's header blocks. Each must be passed exactly once, in order."""

    def __init__(self, list_bytes_max: int) -> None:
        self._table = Table(list_bytes_max)
        self._cache: dict[bytes, RequestHeaders] = {}  # The table has not changed since these were decoded.

    def request(self, block: bytes, stream: int) -> RequestHeaders:
        """Raises Broken."""
        cached = self._cache.get(block)
        if cached is not None:
            return cached
        changes = self._table.changes
        fields, size = self._decode(block)
        small = size <= CACHED_BYTES_MAX
        try:
            request = read_request(fields, _cached_request if small else _read_request)
        except Malformed as error:
            raise Broken(PROTOCOL_ERROR, str(error), stream) from error
        if small and changes == self._table.changes:
            self._cache[block] = request
        return request

    def trailers(self, block: bytes) -> list[Field]:
        """Decodes request trailers, which are ignored but can change the table. Raises Broken."""
        fields, _ = self._decode(block)
        return fields

    def _decode(self, block: bytes) -> tuple[list[Field], int]:
        """A block changes the table even if its request is then rejected."""
        changes = self._table.changes
        decoded = self._table.decode(block)
        if changes != self._table.changes or len(self._cache) >= CACHED_MAX:
            self._cache.clear()
        return decoded


def read_request(fields: list[Field], read: Callable[[tuple[Field, ...]], RequestHeaders]) -> RequestHeaders:
    """Raises Malformed."""
    for at in range(len(fields) - 1, -1, -1):  # clients send it near the end
        if fields[at].name == b"grpc-timeout":
            timeout = fields.pop(at).value.decode("latin-1")  # only `wire.grpc.timeout_s` reads it
            return read(tuple(fields)).with_timeout(timeout)
    return read(tuple(fields))


_PSEUDO = frozenset({b":method", b":scheme", b":authority", b":path"})
_NAME = re.compile(rb"[!#$%&'*+.^_`|~0-9a-z-]+")
_FORBIDDEN_IN_VALUES = re.compile(rb"[\0\r\n]")
# Connection-specific headers of HTTP/1.1 (RFC 9113 §8.2.2).
_CONNECTION_HEADERS = frozenset(
    {b"connection", b"keep-alive", b"proxy-connection", b"transfer-encoding", b"upgrade"}
)


def _read_request(fields: tuple[Field, ...]) -> RequestHeaders:
    """Validates a request against RFC 9113 §8.2 and §8.3."""
    pseudo: dict[bytes, bytes] = {}
    for name, value, _ in fields:
        if not name.startswith(b":"):
            break
        if name not in _PSEUDO or name in pseudo or _FORBIDDEN_IN_VALUES.search(value):
            raise Malformed("a pseudo-header is unknown, repeated or malformed")
        pseudo[name] = value
    if not (pseudo.get(b":method") and pseudo.get(b":path") and b":scheme" in pseudo):
        raise Malformed("a request needs :method, :scheme and :path")
    check_fields(fields[len(pseudo) :])
    regular = tuple((name, value) for name, value, _ in fields[len(pseudo) :])
    headers: dict[str, str] = {}
    for name, value in regular:
        key, text = name.decode("ascii"), value.decode("latin-1")
        headers[key] = f"{headers[key]}, {text}" if key in headers else text
    grpc = headers.get("content-type", "").startswith("application/grpc")
    return RequestHeaders(
        pseudo[b":method"], pseudo[b":path"], pseudo.get(b":authority"), regular, headers, grpc
    )


_cached_request = lru_cache(maxsize=1024)(_read_request)


def check_fields(fields: Iterable[Field]) -> None:
    """Raises Malformed."""
    for name, value, _ in fields:
        if not _NAME.fullmatch(name) or _FORBIDDEN_IN_VALUES.search(value):
            raise Malformed("a header is malformed")
        if name in _CONNECTION_HEADERS or (name == b"te" and value.lower() != b"trailers"):
            raise Malformed("a header is not allowed in HTTP/2")


# --- responses -------------------------------------------------------------------------------------------

_encoder = Encoder()


@lru_cache(maxsize=1024)
def _field(name: str, value: str) -> bytes:
    return _encoder.encode([NeverIndexedHeaderTuple(name, value)], huffman=False)


@lru_cache(maxsize=256)
def encoded(headers: Headers) -> bytes:
    """Encodes a frequently used set of headers, and caches the result."""
    return encoded_once(headers)


def encoded_once(headers: Iterable[tuple[str, str]]) -> bytes:
    """Like `encoded`, for a set of headers that is unlikely to repeat."""
    return b"".join(_field(*header) for header in headers)
