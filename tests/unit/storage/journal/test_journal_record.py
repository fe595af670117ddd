"""The journal's encodings round-trip, and malformed bytes are only ever rejected."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.storage.journal.frame import (
    FRAME_HEAD_BYTES,
    FRAME_OVERHEAD_BYTES,
    body_of,
    decode_frame_head,
    encode_frame,
    encode_frame_at,
    is_whole,
)
from raftkv.storage.journal.record import (
    Carry,
    CommitHint,
    Compact,
    Entry,
    HardState,
    Record,
    Reset,
    Truncate,
    Unreadable,
    decode_body,
)
from raftkv.storage.journal.segment_header import (
    HEADER_BYTES,
    SegmentHeader,
    decode_header,
    encode_header,
    parse_name,
    segment_name,
    unfinished_name,
)
from tests.support.journal_records import encode_record

numbers = st.integers(0, 2**64 - 1)
indexes = st.integers(1, 2**64 - 1)
payloads = st.binary(max_size=100)
votes = st.none() | st.text(st.characters(exclude_categories=["Cs"]), max_size=20)
records: st.SearchStrategy[Record] = st.one_of(
    st.builds(Entry, indexes, numbers, payloads),
    st.builds(Compact, indexes, numbers, payloads),
    st.builds(Reset, indexes, numbers, payloads),
    st.builds(HardState, numbers, votes),
    st.builds(Truncate, numbers),
    st.builds(CommitHint, numbers),
    st.builds(Carry, numbers, votes, numbers, numbers, st.none() | st.tuples(payloads, indexes, numbers)),
)


@given(st.lists(records, max_size=8), numbers, st.integers(0, 2**32 - 1))
def test_frames_round_trip(written: list[Record], sequence: int, seed: int) -> None:
    data = (
        b"before"
        + encode_frame(seed, sequence, len(written), [encode_record(r) for r in written])
        + b"behind"
    )
    head = decode_frame_head(data, 6, seed)
    assert head is not None
    assert (head.sequence, head.record_count, head.frame_bytes) == (sequence, len(written), len(data) - 12)
    assert is_whole(data, 6, head)
    assert list(decode_body(body_of(data, 6, head), head.record_count)) == written


@given(st.lists(records, min_size=1, max_size=3))
def test_no_prefix_of_a_frame_is_a_frame(written: list[Record]) -> None:
    data = encode_frame(7, 1, len(written), [encode_record(r) for r in written])
    for size in range(len(data)):
        for torn in (data[:size], data[:size].ljust(len(data), b"\0")):
            head = decode_frame_head(torn, 0, 7)
            assert head is None or not is_whole(torn, 0, head)


@pytest.mark.parametrize("size", [0, 254, 255, 256, 510, 511, 5_000])
def test_frame_is_spaced_only_if_a_sector_would_look_unwritten(size: int) -> None:
    parts = [encode_record(Entry(1, 1, bytes(size))), encode_record(Truncate(1))]
    for offset in (64, 400, 512):
        data = encode_frame_at(offset, 7, 1, 2, parts)
        plain = encode_frame(7, 1, 2, parts)
        empty = [
            sector
            for sector in range(-offset % 512, len(plain) - 511, 512)
            if plain.count(0, sector, sector + 512) > 510
        ]
        assert (data != plain) == bool(empty)
        for start in range(-offset % 512, len(data) - 511, 512):
            assert data.count(0, start, start + 512) <= 510
        head = decode_frame_head(data, 0, 7)
        assert head is not None
        assert head.frame_bytes == len(data)
        assert is_whole(data, 0, head)
        assert bytes(body_of(data, 0, head)) == b"".join(parts)


def test_frame_from_another_position_is_invalid() -> None:
    data = encode_frame(7, 1, 1, [encode_record(Truncate(1))])
    assert decode_frame_head(data, 0, 8) is None


def test_body_with_another_head_is_invalid() -> None:
    """The body's checksum is seeded from the head, so that neither can be swapped."""
    first, second = (encode_frame(7, sequence, 1, [encode_record(Truncate(1))]) for sequence in (1, 2))
    mixed = first[:FRAME_HEAD_BYTES] + second[FRAME_HEAD_BYTES:]
    assert mixed == first
    swapped = second[:24] + first[24:28] + second[28:]
    assert decode_frame_head(swapped, 0, 7) is None


@given(
    st.builds(
        SegmentHeader,
        st.binary(min_size=16, max_size=16),
        numbers,
        numbers,
        numbers,
        st.booleans(),
        st.integers(0, 2**32 - 1).map(lambda sectors: sectors * 512),
    )
)
def test_headers_round_trip(header: SegmentHeader) -> None:
    data = encode_header(header)
    assert len(data) == HEADER_BYTES
    assert decode_header(data + b"frames") == header


@given(st.binary(max_size=200), st.integers(0, 5))
def test_any_body_decodes_or_is_rejected(body: bytes, count: int) -> None:
    try:
        decoded = list(decode_body(memoryview(body), count))
    except Unreadable:
        return
    assert b"".join(encode_record(r) for r in decoded) == body, "the encoding must be unambiguous"


@pytest.mark.parametrize("kind", range(1, 8))
def test_a_record_longer_than_its_frame_is_rejected(kind: int) -> None:
    """A length is checked against the available bytes before it is used."""
    with pytest.raises(Unreadable, match="longer than what is left"):
        list(decode_body(memoryview(bytes([kind]) + b"\xff\xff\xff\xff" + b"x" * 20), 1))


def test_frame_with_a_huge_length_is_rejected() -> None:
    data = encode_frame(7, 1, 1, [b"x" * 100])
    head = decode_frame_head(data, 0, 7)
    assert head is not None
    assert not is_whole(data[:-1], 0, head)
    assert len(data) == 100 + FRAME_OVERHEAD_BYTES


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        (segment_name(1), (1, True)),
        (unfinished_name(12), (12, False)),
        ("1.journal", None),
        ("0000000000000001.journal.new.new", None),
        ("0000000000000001.journal\n", None),
        ("x0000000000000001.journal", None),
        ("٠٠٠٠٠٠٠٠٠٠٠٠٠٠٠١.journal", None),
    ],
)
def test_only_segment_file_names_are_recognized(name: str, expected: tuple[int, bool] | None) -> None:
    assert parse_name(name) == expected
