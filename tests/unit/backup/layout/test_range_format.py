"""A range of the log whose checksum is right, but whose content is not, as a buggy writer would leave it."""

from __future__ import annotations

import hashlib
import struct

import msgspec
import pytest
import zstandard

from raftkv.backup.layout import ranges
from raftkv.backup.layout.ranges import (
    Clock,
    Head,
    decode_range,
    encode_range,
    object_name,
    read_head,
    read_range,
)
from raftkv.backup.reading.moments import Block, NotRestorable, RestorePoint, Span, index_at, spans
from raftkv.errors import SnapshotDamaged, SnapshotMissing
from raftkv.kv.command import encode_entry
from tests.sim.bucket import MemoryBucket
from tests.unit.snapshot_samples import CLUSTER

ENTRIES = struct.pack("<QI", 3, 1) + b"\1" + struct.pack("<QI", 4, 1) + b"\1"
HEAD = Head(
    cluster=CLUSTER,
    first=5,
    last=6,
    base_term=2,
    previous="",
    raw_bytes=len(ENTRIES),
    clocks=(Clock(5, 0, 0),),
)


def stored(raw: bytes = ENTRIES, body: bytes | None = None, **fields: object) -> bytes:
    head = msgspec.json.encode(msgspec.structs.replace(HEAD, **{"raw_bytes": len(raw), **fields}))
    data = struct.pack("<I", len(head)) + head + (zstandard.compress(raw) if body is None else body)
    return data + hashlib.sha256(data).digest()


def test_a_range_knows_the_term_of_each_entry_and_of_the_one_before() -> None:
    decoded = decode_range(stored())

    assert [decoded.term_at(index) for index in (4, 5, 6)] == [2, 3, 4]
    assert (decoded.sha256, decoded.bytes) == (stored()[-32:].hex(), len(stored()))


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (stored(raw_bytes=-1), "unpacks to -1 bytes"),
        (stored(raw_bytes=ranges.RAW_BYTES_MAX + 1), "unpacks to"),
        (stored(raw_bytes=ranges.RAW_BYTES_MAX), "would not unpack to the size"),
        (stored(body=b"not compressed"), "not a range of log entries"),
        (stored(ENTRIES[:-2]), "not a range of log entries"),
        (stored(ENTRIES[:-1]), "truncated at byte 25"),
        (stored(first="five"), "not a range of log entries"),
        (stored(last=7), "holds 2 entries, but its header says 5 to 7"),
        (stored(times=((6, 0), (5, 0), (6, 0))), "times are out of order"),
        (stored(times=((5, 0),)), "times are out of order"),
        (stored(clocks=()), "when its entries were written"),
        (stored(clocks=(Clock(6, 0, 0),)), "when its entries were written"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_an_inconsistent_range_is_rejected(data: bytes, message: str) -> None:
    with pytest.raises(SnapshotDamaged, match=message):
        decode_range(data)


@pytest.mark.parametrize("read", [read_head, read_range])
@pytest.mark.parametrize("data", [stored(first=4, last=5), stored(cluster="0" * 32), b"1", b"1234"], ids=len)
def test_a_misplaced_or_truncated_range_is_rejected_by_name(read, data: bytes) -> None:
    bucket = MemoryBucket()
    bucket.create(object_name(CLUSTER, 5), data)

    with pytest.raises(SnapshotDamaged, match=f"^{object_name(CLUSTER, 5)} in memory://store: "):
        read(bucket, CLUSTER, 5)


def test_a_head_is_read_whatever_its_length() -> None:
    bucket, leaders = MemoryBucket(), ((1, 2),) * ranges.HEAD_BYTES
    bucket.write([(object_name(CLUSTER, 5), stored(last=5, leaders=leaders)), (object_name(CLUSTER, 6), b"")])

    assert read_head(bucket, CLUSTER, 5).leaders == leaders
    with pytest.raises(SnapshotMissing, match="is empty"):
        read_head(bucket, CLUSTER, 6)


def test_the_time_of_an_entry_is_its_log_time_on_the_clock_that_was_in_effect() -> None:
    head = msgspec.structs.replace(HEAD, log_time_ms=10, clocks=(Clock(5, 500, 600), Clock(7, 100, 100)))
    entries = [(3, b"\1"), (3, b"\0" + encode_entry(20, [])), (3, b"\1")]

    encoded, _ = encode_range(head, entries)

    assert list(encoded.times()) == [(510, 610), (520, 620), (120, 120)]
    assert encoded.head.bounds_ms == (120, 620)


# Entry n was written at 100 n ms, and made revision n + 50. Entries 8 to 11 never reached the store.
BLOCKS = [Block(2, 4, 200, 400, 54, 0), Block(5, 7, 500, 700, 57, 4), Block(12, 13, 1200, 1300, 63, 7)]


def times(block: Block) -> list[tuple[int, tuple[int, int]]]:
    return [(index, (100 * index, 100 * index)) for index in range(block.first, block.last + 1)]


@pytest.mark.parametrize(
    ("time_ms", "index"),
    [(200, 2), (399, 3), (400, 4), (499, 4), (500, 5), (1100, 11), (1200, 12), (1400, 13)],
)
def test_a_time_means_the_last_entry_written_by_then(time_ms: int, index: int) -> None:
    assert index_at(time_ms, BLOCKS, 1400, times, {11: 1100}) == index


@pytest.mark.parametrize(
    ("time_ms", "blocks", "snapshots", "reason", "nearest"),
    [
        (199, BLOCKS, {}, "the archived log begins at 1970-01-01T00:00:00.200Z", [RestorePoint(1, 0, 200)]),
        (1099, BLOCKS, {11: 1100}, "entries 8 to 11 are missing", [RestorePoint(7, 57, 700)]),
        (900, BLOCKS[1:], {}, "entries 8 to 11 are missing", [RestorePoint(7, 57, 700)]),
        (700, BLOCKS[2:], {7: 700}, "entries 1 to 11 are missing", []),
        (1401, BLOCKS, {}, "up to 1970-01-01T00:00:01.400Z", [RestorePoint(13, 63, 1300)]),
        (500, [], {}, "no log of this cluster.*Nothing can be restored", []),
    ],
)
def test_a_time_outside_the_log_is_refused_with_the_nearest_state(
    time_ms: int, blocks: list[Block], snapshots: dict[int, int], reason: str, nearest: list[RestorePoint]
) -> None:
    with pytest.raises(NotRestorable, match=reason) as raised:
        index_at(time_ms, blocks, 1400, times, snapshots)

    assert list(raised.value.nearest) == nearest


def test_a_refusal_spells_out_each_restorable_state_as_an_option() -> None:
    error = NotRestorable(
        "No", [RestorePoint(7), RestorePoint(7), RestorePoint(8, 58), RestorePoint(9, 59, 900)]
    )

    assert str(error) == (
        "No. Restorable: --to-index 7; --to-index 8 (revision 58); "
        "--to-index 9 (revision 59, 1970-01-01T00:00:00.900Z)"
    )


def test_a_restorable_span_needs_a_first_state_and_a_log_without_gaps() -> None:
    start, before_gap, end = RestorePoint(1, 0, 200), RestorePoint(7, 57, 700), RestorePoint(13, 63, 1300)
    at_3, at_7, at_10, at_11 = map(RestorePoint, (3, 7, 10, 11))

    assert spans(BLOCKS, [], bootstrap_index=1) == [Span(start, before_gap)]
    assert spans(BLOCKS, [at_3, at_10, at_11], bootstrap_index=1, floor=1) == [
        Span(start, before_gap),
        Span(at_10, at_10),
        Span(at_11, end),
    ]
    assert spans(BLOCKS, [at_3, at_7], bootstrap_index=1, floor=4) == [
        Span(at_3, at_3),
        Span(at_7, before_gap),
    ]
