"""Sealed frames are delivered intact and in order, and everything else is rejected."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv.node.peers.frames import HEADER_BYTES, FrameError, Opener, Sealer
from tests.support.seeds import sample

KEY = b"k" * 32
FRAME_BYTES_MAX = 1000


payloads = st.lists(st.binary(min_size=1, max_size=300), max_size=8)


def seal_all(items: list[bytes], key: bytes = KEY) -> list[bytes]:
    sealer = Sealer(key)
    return [sealer.seal(item) + item for item in items]


def opener(key: bytes = KEY) -> Opener:
    return Opener(key, frame_bytes_max=FRAME_BYTES_MAX)


def open_all(
    stream: bytes, *, piece_bytes: int = 1 << 20, receiver: Opener | None = None
) -> tuple[list[bytes], bool]:
    """Returns the decoded payloads, and whether the stream was rejected."""
    receiver = receiver or opener()
    payloads: list[bytes] = []
    try:
        for start in range(0, len(stream), piece_bytes):
            payloads.extend(bytes(payload) for payload in receiver.feed(stream[start : start + piece_bytes]))
    except FrameError:
        return payloads, True
    return payloads, False


@settings(max_examples=sample(100), deadline=None)
@given(items=payloads, piece_bytes=st.integers(1, 700))
def test_frames_decode_however_the_stream_is_split(items: list[bytes], piece_bytes: int) -> None:
    assert open_all(b"".join(seal_all(items)), piece_bytes=piece_bytes) == (items, False)


@settings(max_examples=sample(50), deadline=None)
@given(items=payloads, cut=st.integers(0, 3000))
def test_a_truncated_stream_yields_only_complete_frames(items: list[bytes], cut: int) -> None:
    frames = seal_all(items)
    stream = b"".join(frames)[:cut]
    complete = sum(1 for i in range(len(frames)) if len(b"".join(frames[: i + 1])) <= cut)
    assert open_all(stream) == (items[:complete], False)


def test_any_bit_flip_is_detected() -> None:
    items = [b"first", b"second", b"third"]
    stream = b"".join(seal_all(items))
    for bit in range(len(stream) * 8):
        changed = bytearray(stream)
        changed[bit // 8] ^= 1 << bit % 8
        payloads, _ = open_all(bytes(changed), piece_bytes=1)
        assert payloads == items[: len(payloads)], f"bit {bit}"
        assert len(payloads) < len(items), f"bit {bit}"


@pytest.mark.parametrize("order", [(1, 0, 2), (0, 0, 1), (0, 2), (0, 1, 1), (2, 1, 0)])
def test_frames_cannot_be_reordered_replayed_or_dropped(order: tuple[int, ...]) -> None:
    items = [b"same", b"same", b"other"] if order == (1, 0, 2) else [b"zero", b"one", b"two"]
    frames = seal_all(items)
    payloads, rejected = open_all(b"".join(frames[i] for i in order))
    assert rejected
    assert payloads == items[: len(payloads)]


def test_frames_of_another_connection_are_rejected() -> None:
    assert open_all(b"".join(seal_all([b"x"], key=b"j" * 32))) == ([], True)


def test_an_out_of_bounds_length_is_rejected_at_its_fourth_byte() -> None:
    for length in (0, FRAME_BYTES_MAX + 1, 0xFFFFFFFF):
        receiver = opener()
        header = length.to_bytes(4, "little")
        assert list(receiver.feed(header[:3])) == []
        with pytest.raises(FrameError, match="are allowed"):
            list(receiver.feed(header[3:]))


def test_the_largest_frame_is_accepted() -> None:
    item = b"x" * FRAME_BYTES_MAX
    assert open_all(b"".join(seal_all([item])), piece_bytes=7) == ([item], False)


def test_at_most_one_frame_is_buffered() -> None:
    receiver = opener()
    stream = b"".join(seal_all([b"y" * FRAME_BYTES_MAX] * 3))
    for start in range(0, len(stream), 13):
        list(receiver.feed(stream[start : start + 13]))
        assert receiver.buffered_bytes < HEADER_BYTES + FRAME_BYTES_MAX


@settings(max_examples=sample(200), deadline=None)
@given(data=st.binary(max_size=200), piece_bytes=st.integers(1, 50))
def test_random_bytes_yield_no_frame(data: bytes, piece_bytes: int) -> None:
    assert open_all(data, piece_bytes=piece_bytes)[0] == []
