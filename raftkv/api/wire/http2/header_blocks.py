"""Turns header blocks into validated requests, and response headers into blocks. PURE (no I/O).

A client that repeats a request repeats its header block byte for byte, since its headers are in HPACK's
dynamic table by then (`header_table.py`). So a connection caches decoded blocks until that table changes. A
gRPC call with a timeout changes the table every time. For those, a second cache saves at least the
validation: its key is the decoded fields without the timeout.

Responses don't use the dynamic table, so the same headers encode to the same bytes on every connection.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Final

from hpack import Encoder, NeverIndexedHeaderTuple

from raftkv.api.wire.http2.frames import PROTOCOL_ERROR, Http2Error
from raftkv.api.wire.http2.header_table import Field, Table

Headers = tuple[tuple[str, str], ...]

CACHED_MAX: Final = 32  # cached blocks per connection
CACHED_BYTES_MAX: Final = 2048  # the decoded size of a cached block


class RequestHeaders:
    """The validated headers of a request. Many requests may share one, so it never changes."""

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
        self.fields = fields  # as received, without pseudo-headers
        self.headers = headers  # the same as text, with repeats joined
        self.grpc = grpc  # The content type is gRPC's.
        # grpc-timeout. It is left out of `fields`, since it differs from call to call.
        self.timeout = timeout

    def with_timeout(self, timeout: str) -> RequestHeaders:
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
        """Returns the validated headers. Raises Http2Error: for `stream` if the request is malformed, and for
        the whole connection if the block can't be decoded."""
        cached = self._cache.get(block)
        if cached is not None:
            return cached
        changes = self._table.changes
        fields, size = self._decode(block)
        small = size <= CACHED_BYTES_MAX
        try:
            request = _request_of(fields, cacheable=small)
        except Malformed as error:
            raise Http2Error(PROTOCOL_ERROR, str(error), stream) from error
        if small and changes == self._table.changes:
            self._cache[block] = request
        return request

    def trailers(self, block: bytes) -> list[Field]:
        """Decodes request trailers, which are ignored but can change the table. Raises Http2Error."""
        fields, _ = self._decode(block)
        return fields

    def _decode(self, block: bytes) -> tuple[list[Field], int]:
        """Returns the fields and their size, and empties the cache if it is full or out of date. A block
        changes the table even if its request is then rejected."""
        changes = self._table.changes
        decoded = self._table.decode(block)
        if changes != self._table.changes or len(self._cache) >= CACHED_MAX:
            self._cache.clear()
        return decoded


def _request_of(fields: list[Field], *, cacheable: bool) -> RequestHeaders:
    """Removes grpc-timeout from `fields`, where it would defeat the cache, and validates the rest. Raises
    Malformed."""
    validate = _validate_cached if cacheable else _validate
    for at in range(len(fields) - 1, -1, -1):  # clients send it near the end
        if fields[at].name == b"grpc-timeout":
            timeout = fields.pop(at).value.decode("latin-1")  # only `wire.grpc.timeout_s` reads it
            return validate(tuple(fields)).with_timeout(timeout)
    return validate(tuple(fields))


_PSEUDO = frozenset({b":method", b":scheme", b":authority", b":path"})
_NAME = re.compile(rb"[!#$%&'*+.^_`|~0-9a-z-]+")
_FORBIDDEN_IN_VALUES = re.compile(rb"[\0\r\n]")
# Connection-specific headers of HTTP/1.1 (RFC 9113 §8.2.2).
_CONNECTION_HEADERS = frozenset(
    {b"connection", b"keep-alive", b"proxy-connection", b"transfer-encoding", b"upgrade"}
)


def _validate(fields: tuple[Field, ...]) -> RequestHeaders:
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


_validate_cached = lru_cache(maxsize=1024)(_validate)


def check_fields(fields: Iterable[Field]) -> None:
    """Raises Malformed."""
    for name, value, _ in fields:
        if not _NAME.fullmatch(name) or _FORBIDDEN_IN_VALUES.search(value):
            raise Malformed("a header is malformed")
        if name in _CONNECTION_HEADERS or (name == b"te" and value.lower() != b"trailers"):
            raise Malformed("a header is not allowed in HTTP/2")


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
