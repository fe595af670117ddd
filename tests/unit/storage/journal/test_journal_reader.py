"""Entries that were evicted from memory are read back from the journal on disk."""

from __future__ import annotations

import random

import pytest

from raftkv.node.startup import sync
from raftkv.storage.encryption import NOT_ENCRYPTED, DiskKeys
from raftkv.storage.journal import reader
from raftkv.storage.journal.record import Unreadable
from raftkv.storage.journal.wal import Wal
from tests.sim.disk import MemoryDisk
from tests.support.seeds import sample


def read_evicted(wal: Wal, bytes_max: int) -> list[tuple[bytes, int, int]]:
    entries, cursor = [], None
    while (index := wal.memory.readable_index + len(entries) + 1) <= wal[0][1]:
        read = wal.evicted_reader(index, bytes_max, cursor)()
        assert len(read.entries) == 1 or sum(len(payload) for payload, _, _ in read.entries) <= bytes_max
        entries += read.entries
        cursor = read.cursor
    return entries


@pytest.mark.parametrize("keys", [NOT_ENCRYPTED, DiskKeys((b"k" * 32,), encrypts=True)], ids=["plain", "key"])
@pytest.mark.parametrize("seed", range(sample(5)))
def test_the_log_is_read_back_without_the_entries_that_were_truncated(
    seed: int, keys: DiskKeys, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = random.Random(seed)
    monkeypatch.setattr(reader, "READ_BYTES", rng.choice((100, 1000, 1 << 20)))
    wal = Wal.open(MemoryDisk(rng), 4096, keys=keys)
    log, term = [], 1
    for _ in range(60):
        if len(wal) > 1 and rng.random() < 0.3:
            position = rng.randrange(1, len(wal))
            del log[wal[position][1] - 1 :]
            wal.truncate(wal[position][1])
            term += 1
        for _ in range(rng.randint(1, 4)):
            log.append((rng.randbytes(20) + bytes(rng.choice((0, 200, 1200))), len(log) + 1, term))
            wal.add(*log[-1])
        sync(wal)
        if rng.random() < 0.3:
            wal.evict(rng.randint(wal[0][1], len(log)))
        if rng.random() < 0.05:
            wal.compact(*log[rng.randint(wal.base_index, wal[0][1]) - 1][1:])
        base, first = wal.base_index, wal[0][1]

        assert read_evicted(wal, rng.choice((1, 500, 1 << 20))) == log[base:first]
        terms = [wal.memory.evicted_term(index) for index in range(base - 1, first + 1)]
        assert terms == [None, *(term for _, _, term in log[base - 1 : first - 1]), None]


def test_a_corrupt_frame_is_never_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = MemoryDisk(random.Random(1))
    wal = Wal.open(disk, 4096)
    for index in range(1, 21):
        wal.add(b"entry %02d" % index + b"." * 500, index, 1)
        sync(wal)
    wal.evict(20)
    read = disk.read
    monkeypatch.setattr(disk, "read", lambda *arguments: read(*arguments).replace(b"entry 03", b"entry 33"))

    with pytest.raises(Unreadable, match="entry 3 is missing or corrupt"):
        read_evicted(wal, 1 << 20)
