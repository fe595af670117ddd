"""A start keeps the whole log in bounded memory and frames, and explains any damage that stops it."""

from __future__ import annotations

import random
import re
import zlib

import pytest

from raftkv.errors import JournalDamaged
from raftkv.node.startup import sync
from raftkv.storage.encryption import NOT_ENCRYPTED, DiskKeys
from raftkv.storage.journal import record
from raftkv.storage.journal.frame import SECTOR_BYTES, encode_frame, encode_frame_at
from raftkv.storage.journal.record import (
    Carry,
    CommitHint,
    Compact,
    Entry,
    HardState,
    Reset,
    Truncate,
    Unreadable,
)
from raftkv.storage.journal.recovery import recover
from raftkv.storage.journal.replay import Replay
from raftkv.storage.journal.segment_header import Encryption, SegmentHeader, decode_header, encode_header
from raftkv.storage.journal.wal import Wal
from tests.sim.disk import MemoryDisk
from tests.support.journal_records import encode_record

PAYLOAD = b"x" * 872  # With its overhead, an entry takes 1,000 bytes of memory.


class Applier:
    bytes_kept = 8000

    def __init__(self) -> None:
        self.indexes: list[int] = []

    def apply(self, entries) -> None:
        self.indexes += [index for _, index, _ in entries]


def entries(first: int, last: int) -> list[Entry]:
    return [Entry(index, 1, PAYLOAD) for index in range(first, last + 1)]


@pytest.mark.parametrize(
    ("records", "committed", "applied"),
    [
        (entries(1, 9), 9, []),
        (entries(1, 10), 10, [1, 2, 3]),
        (entries(1, 20), 2, [1, 2]),
        (entries(1, 20), 1, []),
        ([*entries(1, 20), Truncate(11)], 20, [1, 2, 3]),
        ([*entries(1, 14), Compact(5, 1, PAYLOAD)], 14, [6, 7]),
        ([*entries(1, 9), Reset(2, 1, PAYLOAD), *entries(3, 11)], 11, [3, 4]),
        ([Carry(1, None, 1, 2, (PAYLOAD, 1, 1)), *entries(2, 11)], 11, [1, 2, 3, 4]),
        ([Carry(1, None, 1, 4, (PAYLOAD, 1, 1)), *entries(4, 13)], 13, [4, 5, 6]),
    ],
)
def test_only_committed_entries_beyond_the_limit_leave_memory(records, committed: int, applied: list) -> None:
    replay, applier = Replay(), Applier()
    for each in (*records, CommitHint(committed)):
        replay.apply(each)
    for _ in range(2):
        replay.evict(applier)
    assert applier.indexes == applied
    if applied:
        replay.apply(Truncate(applied[-1] + 1))
        assert replay.entries == [(PAYLOAD, applied[-1], 1)]
        with pytest.raises(Unreadable, match="which is committed"):
            replay.apply(Truncate(applied[-1]))


def disk_with(count: int, segment_bytes: int, keys: DiskKeys = NOT_ENCRYPTED) -> MemoryDisk:
    wal = Wal.open(disk := MemoryDisk(random.Random(1)), segment_bytes, keys=keys, draw_id=bytes)
    for index in range(1, count + 1):
        wal.add(b"x" * 100, index, 1)
        sync(wal)
    wal.close()
    return disk


def test_a_start_rewrites_the_log_in_frames_of_bounded_size(monkeypatch) -> None:
    monkeypatch.setattr("raftkv.storage.journal.opening.IMAGE_FRAME_BYTES", 300)
    disk, frames = disk_with(7, 4096), []
    log = Wal.open(disk, 4096).entries
    assert recover(disk.names(), disk.read, on_frame=frames.append).entries == log
    assert [sum(isinstance(each, Entry | Reset) for each in frame.records) for frame in frames] == [3, 3, 1]


@pytest.mark.parametrize("written", [10, 60], ids=["in the head", "in the body"])
def test_a_start_reports_exactly_what_it_has_cut(written: int) -> None:
    disk, frames = disk_with(2, 4096), []
    recover(disk.names(), disk.read, on_frame=frames.append)
    last = frames[-1]
    disk.reopen(last.segment).write(last.offset + written, bytes(500))
    size = len(disk.read(last.segment).rstrip(b"\0")) - last.offset
    torn = Wal.open(disk, 4096).recovery.torn
    assert (torn.segment, torn.offset, torn.bytes) == (last.segment, last.offset, size)
    assert "was not written" in torn.reason


@pytest.mark.parametrize("keys", [NOT_ENCRYPTED, DiskKeys((b"k" * 32,), encrypts=True)], ids=["plain", "key"])
def test_any_damage_is_reported_with_its_place_a_reason_and_the_remedy(keys: DiskKeys) -> None:
    def complaint(files: dict[str, bytes]) -> str:
        with pytest.raises(JournalDamaged) as error:
            recover(list(files), lambda name, _size: files[name], keys=keys)
        assert re.search(r"\d\.journal at byte \d+: \w+'?s? \w.* restore a backup", str(error.value))
        assert "None" not in str(error.value)
        return str(error.value)

    disk = disk_with(6, 512, keys)
    files = {name: disk.read(name) for name in disk.names()}
    for name, data in list(files.items())[:2]:
        complaint({other: files[other] for other in files if other != name})
        for at in range(0, len(data.rstrip(b"\0")), 7):
            assert name in complaint({**files, name: data[:at]})
            assert name in complaint({**files, name: data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]})
        frames = []
        recover(disk.names(), disk.read, on_frame=frames.append, keys=keys)
        for frame in (frame for frame in frames if frame.segment == name):
            complaint({**files, name: data[: frame.offset].ljust(len(data), b"\0")})


@pytest.mark.parametrize(
    "original",
    [HardState(1, "n"), Carry(1, "n", 1, 2, (b"x", 1, 1)), Carry(1, None, 0, 0, None), Truncate(1)],
)
def test_a_record_has_only_one_encoding_and_any_other_is_refused_with_a_reason(original) -> None:
    encoded, reasons = encode_record(original), []
    for at in range(len(encoded)):
        for byte in range(4):
            changed = encoded[:at] + bytes([byte]) + encoded[at + 1 :]
            try:
                assert list(map(encode_record, record.decode_body(memoryview(changed), 1))) == [changed]
            except Unreadable as error:
                reasons.append(str(error))
    assert all(" " in reason for reason in reasons)


def test_an_unknown_scheme_of_encryption_is_taken_for_a_newer_release() -> None:
    header = SegmentHeader(bytes(16), 1, 1, 1, True, 0, Encryption(bytes(8), bytes(16)))
    data = encode_header(header)[:-8] + b"\1\0\0\0"
    with pytest.raises(Unreadable, match="scheme") as error:
        decode_header(data + zlib.crc32(data).to_bytes(4, "little"))
    assert error.value.newer


@pytest.mark.parametrize("zeros", [509, 510, 511, 512])
def test_a_frame_is_spaced_at_exactly_the_offsets_where_a_sector_would_look_unwritten(zeros: int) -> None:
    content = (1, 1, 1, [b"x" * 9 + bytes(zeros) + b"x" * 9])
    plain = encode_frame(*content)
    for offset in range(SECTOR_BYTES):
        file = b"x" * offset + plain
        looks_unwritten = file[SECTOR_BYTES : 2 * SECTOR_BYTES].count(0) >= SECTOR_BYTES - 1
        assert (encode_frame_at(offset, *content) != plain) == looks_unwritten


def test_a_reader_continues_at_its_cursor() -> None:
    wal, cursor, offsets = Wal.open(disk := MemoryDisk(random.Random(1)), 4096), None, []
    for index in range(1, 7):
        wal.add(b"x" * 100, index, 1)
        sync(wal)
    wal.evict(6)
    read = disk.read
    disk.read = lambda name, size, offset=0: offsets.append(offset) or read(name, size, offset)
    for index, following in ((2, 4), (4, 6), (6, 7)):
        earlier, cursor = cursor, wal.evicted_reader(index, 200, cursor)().cursor
        assert (cursor.index, cursor.segment) == (following, 1)
        assert earlier is None or offsets[-1] == earlier.offset


@pytest.mark.parametrize("frame_bytes", [1, 20, 30, 40, 41])
def test_a_start_keeps_every_entry_wherever_the_frames_of_its_copy_end(frame_bytes, monkeypatch) -> None:
    monkeypatch.setattr("raftkv.storage.journal.opening.IMAGE_FRAME_BYTES", frame_bytes)
    disk, entries = MemoryDisk(random.Random(1)), [(b"x" * 10, index, index) for index in range(5, 9)]
    wal = Wal.open(disk, 4096)
    for entry in entries:
        wal.add(*entry)
    wal.truncate(9)  # There is nothing to remove, and recovery would reject a record of it.
    sync(wal)

    for _ in range(2):
        disk.power_cut()
        wal = Wal.open(disk, 4096)
        wal.evict(8)
        assert wal.evicted_reader(6, 30, None)().entries == entries[1:]
