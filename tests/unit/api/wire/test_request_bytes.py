"""A request head and a chunked body parse the same however their bytes are split."""

from __future__ import annotations

import pytest

from raftkv.api.wire.body import Chunks
from raftkv.api.wire.request_head import check_unfinished, read_headers
from raftkv.config.limits import Limits
from raftkv.errors import BadRequest, RaftkvError

LIMITS = Limits()
CHUNKED = b"5\r\nfirst\r\nB;name=value\r\n and second\r\n0\r\nTrailer: x\r\n\r\n"
HEAD = b"PUT /v1/kv/a?prev HTTP/1.1\r\nHost: n1\r\nContent-Length: 5\r\n"


def decode_chunks(*fragments: bytes) -> tuple[bytes, bytes, bool]:
    """Returns the body, the bytes after it, and whether the body is complete."""
    chunks, body, rest = Chunks(), b"", b""
    for part in fragments:
        parts, rest = chunks.take(part)
        body += b"".join(parts)
    return body, rest, chunks.ended


def test_a_chunked_body_may_be_split_anywhere() -> None:
    expected = (b"first and second", b"", True)
    assert decode_chunks(*(CHUNKED[offset : offset + 1] for offset in range(len(CHUNKED)))) == expected
    for cut in range(len(CHUNKED)):
        assert decode_chunks(CHUNKED[:cut], CHUNKED[cut:]) == expected
        assert not decode_chunks(CHUNKED[:cut])[2]
    assert decode_chunks(CHUNKED + b"GET /") == (b"first and second", b"GET /", True)


@pytest.mark.parametrize(
    "malformed",
    [b"x\r\n", b"\r\n", b"-1\r\n", b"1 \r\n", b"1\r\nab", b"1\nabc\r\n", b"0\r\na b: c\r\n", b"1" * 5000],
)
def test_a_malformed_chunk_is_rejected(malformed: bytes) -> None:
    with pytest.raises(BadRequest, match="chunked"):
        decode_chunks(malformed)


def test_no_prefix_of_a_valid_head_is_rejected() -> None:
    for cut in range(1, len(HEAD) + 1):
        check_unfinished(HEAD[:cut], LIMITS)


@pytest.mark.parametrize(
    "lines",
    [
        b"",
        b"Host: a\r\nHost: a\r\n",
        b"Host: a\nX: b\r\n",
        b"Host: a\r\n X: b\r\n",
        b"Host : a\r\n",
        b"Host: a\r\nContent-Length: 1\r\nContent-Length: 1\r\n",
        b"Host: a\r\nContent-Length: +1\r\n",
        b"Host: a\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n",
        b"Host: a\r\nTransfer-Encoding: gzip, chunked\r\n",
    ],
)
def test_headers_that_a_proxy_may_parse_differently_are_rejected(lines: bytes) -> None:
    with pytest.raises(RaftkvError):
        read_headers(lines, LIMITS, is_http_1_0=False)


def test_http_1_0_supports_neither_chunking_nor_100_continue() -> None:
    """An HTTP/1.0 proxy would mistake chunks for the next request, and a 100 for the final response."""
    with pytest.raises(BadRequest, match=r"Transfer-Encoding.*HTTP/1\.0"):
        read_headers(b"Connection: keep-alive\r\nTransfer-Encoding: chunked\r\n", LIMITS, is_http_1_0=True)
    expecting = b"Host: a\r\nContent-Length: 9\r\nExpect: 100-continue\r\n"
    assert read_headers(expecting, LIMITS, is_http_1_0=False).expects_continue
    assert not read_headers(expecting, LIMITS, is_http_1_0=True).expects_continue
