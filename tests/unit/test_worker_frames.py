"""Frames between a node and its worker processes round-trip."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from raftkv.errors import LimitExceeded, NotLeader, RaftkvError, ValueTooLarge
from raftkv.kv.operations.delete import Deleted
from raftkv.model import IdempotencyExpired, Item, Result
from raftkv.workers.frames import DATA, PIECE_BYTES, Failure, Frames, data_frames, encode, frame, result_of

MESSAGES = st.lists(st.tuples(st.integers(0, 255), st.binary(max_size=20)))


@given(MESSAGES, st.lists(st.integers(1, 9), min_size=1))
def test_frames_are_reassembled_from_any_split(sent: list[tuple[int, bytes]], cuts: list[int]) -> None:
    data, frames, received, offset = b"".join(frame(*message) for message in sent), Frames(), [], 0
    while offset < len(data):
        size = cuts[len(received) % len(cuts)]
        received += frames.take(data[offset : offset + size])
        offset += size
    assert received == sent


def test_long_responses_are_sent_in_chunks() -> None:
    chunks = Frames().take(data_frames(bytes(3 * PIECE_BYTES + 1)))
    assert [(kind, len(chunk)) for kind, chunk in chunks] == [(DATA, PIECE_BYTES)] * 3 + [(DATA, 1)]


def test_results_and_errors_keep_their_fields() -> None:
    item = Item(b"k\xff", b"v", "text/plain", 1, 2, 3)
    results: list[Result] = [Deleted(4, 1, previous=item), IdempotencyExpired(7)]
    for result in results:
        assert result_of(type(result).__name__, encode(result)) == result
    errors: list[RaftkvError] = [
        NotLeader("n2 leads", leader="n2", leader_url="http://n2"),
        ValueTooLarge("too large", limit=1, size=2, flag="--value-bytes-max"),
    ]
    errors[0].settled = True
    for error in errors:
        restored = Failure.of(error).error()
        assert (type(restored), str(restored), vars(restored)) == (type(error), str(error), vars(error))
    assert isinstance(restored, LimitExceeded)
