"""Message decoding accepts only terms and indexes that a log can hold."""

from __future__ import annotations

import msgspec
import pytest

from raftkv.raft.messages import NUMBER_MAX, AppendEntries, Entry, ReadIndexReply, decode, encode
from tests.fuzz.targets import message_samples


@pytest.mark.parametrize("number", [-1, -(1 << 63), NUMBER_MAX + 1, (1 << 64) - 1, 1.5, "1", None])
def test_an_out_of_range_term_or_index_is_rejected(number: object) -> None:
    valid = msgspec.to_builtins(AppendEntries(1, 2, 3, 1, 3, (Entry(1, b"\x01"),)))
    for field in range(1, 6):
        with pytest.raises(ValueError, match="not a message"):
            decode(msgspec.msgpack.encode([*valid[:field], number, *valid[field + 1 :]]))
    with pytest.raises(ValueError, match="not a message"):
        decode(msgspec.msgpack.encode([*valid[:6], [[number, b"\x01"]]]))


def test_a_read_index_rejection_round_trips() -> None:
    assert decode(encode(ReadIndexReply(4, 7, -1))).index == -1  # type: ignore[union-attr]


@pytest.mark.parametrize("sample", message_samples(), ids=lambda sample: msgspec.msgpack.decode(sample)[0])
def test_every_message_round_trips(sample: bytes) -> None:
    assert encode(decode(sample)) == sample
