"""Header blocks, compared with the `hpack` package."""

from __future__ import annotations

import pytest
from hpack import Decoder, Encoder, HPACKError, NeverIndexedHeaderTuple
from hypothesis import example, given
from hypothesis import strategies as st

from raftkv.api.wire.http2.frames import COMPRESSION_ERROR, ENHANCE_YOUR_CALM, Http2Error
from raftkv.api.wire.http2.header_blocks import HeaderBlocks, encoded
from raftkv.api.wire.http2.header_table import Table

LIST_BYTES_MAX = 1 << 16
GRPC = [
    (":method", "POST"),
    (":scheme", "http"),
    (":path", "/etcdserverpb.KV/Put"),
    (":authority", "n1:8400"),
    ("content-type", "application/grpc"),
    ("te", "trailers"),
]

names = st.sampled_from([b":path", b"accept", b"x", b"etag", b"y" * 200]) | st.binary(min_size=1, max_size=9)
values = st.sampled_from([b"", b"/", b"v" * 900, b"w" * 5000]) | st.binary(max_size=40)
fields = st.tuples(names, values, st.booleans())
sizes = st.none() | st.integers(0, 4096)


@given(st.lists(st.tuples(st.lists(fields, max_size=9), sizes, st.booleans()), max_size=9))
def test_any_client_encoding_is_decoded(
    blocks: list[tuple[list[tuple[bytes, bytes, bool]], int | None, bool]],
) -> None:
    encoder, table = Encoder(), Table(LIST_BYTES_MAX)
    for sent, size, huffman in blocks:
        if size is not None:
            encoder.header_table_size = size
        block = encoder.encode(
            [NeverIndexedHeaderTuple(*header[:2]) if header[2] else header[:2] for header in sent],
            huffman=huffman,
        )
        decoded, total = table.decode(block)
        assert [header[:2] for header in decoded] == [header[:2] for header in sent]
        assert total == sum(len(name) + len(value) + 32 for name, value, _ in sent)


@given(st.lists(st.binary(max_size=30), max_size=5))
@example([b"\x3f\xe1\x1f", b"\x82"])
def test_arbitrary_bytes_decode_like_hpack_or_are_rejected(blocks: list[bytes]) -> None:
    decoder, table = Decoder(LIST_BYTES_MAX), Table(LIST_BYTES_MAX)
    for block in blocks:
        try:
            expected = [(bytes(name), bytes(value)) for name, value in decoder.decode(block, raw=True)]
        except HPACKError:
            with pytest.raises(Http2Error) as caught:
                table.decode(block)
            assert caught.value.code == COMPRESSION_ERROR
            return
        assert [header[:2] for header in table.decode(block)[0]] == expected


def test_header_compression_bomb_is_rejected() -> None:
    table = Table(LIST_BYTES_MAX)
    table.decode(Encoder().encode([("x", "v" * 4000)], huffman=False))
    with pytest.raises(Http2Error) as caught:
        table.decode(b"\xbe" * 1000)
    assert caught.value.code == ENHANCE_YOUR_CALM


def test_an_unterminated_integer_is_rejected() -> None:
    with pytest.raises(Http2Error):
        Table(LIST_BYTES_MAX).decode(b"\xff" * 50_000)


def test_decoded_block_is_reused_only_while_the_table_is_unchanged() -> None:
    encoder, blocks = Encoder(), HeaderBlocks(LIST_BYTES_MAX)
    first = encoder.encode(GRPC)
    repeated = encoder.encode(GRPC)
    assert first != repeated
    assert blocks.request(first, 1) is blocks.request(repeated, 3) is blocks.request(repeated, 5)
    assert blocks.request(repeated, 7) is blocks.request(repeated, 9)
    other = encoder.encode([*GRPC[:3], (":authority", "n2:8400"), *GRPC[4:]])
    assert blocks.request(other, 11).authority == b"n2:8400"
    shifted = encoder.encode(GRPC)  # the same headers now have other table indexes
    assert shifted != repeated
    assert blocks.request(shifted, 13).authority == b"n1:8400"


def test_the_timeout_header_does_not_defeat_block_caching() -> None:
    encoder, blocks = Encoder(), HeaderBlocks(LIST_BYTES_MAX)
    for timeout in ("5S", "4999u", "4999u"):
        request = blocks.request(encoder.encode([*GRPC, ("grpc-timeout", timeout), ("token", "t")]), 1)
        assert request.headers == {**dict(GRPC[4:]), "token": "t"}
        assert request.timeout == timeout
        assert request.grpc


def test_same_response_always_encodes_to_the_same_bytes() -> None:
    response = ((":status", "200"), ("grpc-status", "0"), ("etag", '"7"'))
    block = encoded(response)
    assert [tuple(header) for header in Decoder().decode(block)] == list(response)
    assert encoded(response) == block


@given(st.lists(st.tuples(st.sampled_from(["/a", "/b", "/c"]), st.booleans()), max_size=12))
@example([("/a", False), ("/a", False), ("/b", True), ("/b", False)])
def test_a_rejected_request_does_not_change_the_meaning_of_later_ones(requests) -> None:
    encoder, blocks = Encoder(), HeaderBlocks(LIST_BYTES_MAX)
    for path, is_malformed in requests:
        headers = [(":method", "GET"), (":scheme", "http"), (":path", path)]
        if is_malformed:
            with pytest.raises(Http2Error):
                blocks.request(encoder.encode([*headers, NeverIndexedHeaderTuple("connection", "close")]), 1)
        else:
            assert blocks.request(encoder.encode(headers), 1).path == path.encode()
