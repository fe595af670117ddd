"""A journal that fails says where and why, and then writes nothing more."""

from __future__ import annotations

import errno
import random
import re
from contextlib import suppress
from itertools import count

import pytest

from raftkv.errors import DiskFull, JournalFailed
from raftkv.node.startup import sync
from raftkv.storage.journal import writer
from raftkv.storage.journal.disk import NoInodes
from raftkv.storage.journal.wal import INLINE_BYTES_MAX, Wal
from raftkv.storage.journal.writer import journal_failure
from tests.sim.disk import Crash, MemoryDisk, MemoryFile, sync_at_once
from tests.support.seeds import sample
from tests.unit.core_bench import Clock

ACTION = r"((making|deleting|rewriting) \d+\.journal|writing a frame|deleting superseded segments)"
EXPLANATION = rf"{ACTION} in memory failed: .*Errno|no space left in memory: {ACTION} needed \d+ bytes"


@pytest.fixture
def disk() -> MemoryDisk:
    return MemoryDisk(random.Random(1))


def commit(wal: Wal) -> None:
    """Writes as the engine does: without a thread where it can."""
    while (batch := wal.cut()) is not None:
        outcome = []
        if not wal.begin_write(batch, outcome.append):
            wal.write(batch)
        elif outcome != [None]:
            raise outcome[0]
        wal.synced(batch)


def use_every_operation(disk: MemoryDisk) -> None:
    wal = Wal.open(disk, 1024)
    for index in (1, 2, 3):
        wal.add(b"x" * 600, index, 1)
        commit(wal)
    wal.compact(3, 1)
    commit(wal)
    wal.close()
    Wal.open(disk, 1024).close()
    disk.capacity_bytes = disk.used_bytes
    Wal.open(disk, 1024).close()


@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC])
@pytest.mark.parametrize("sync_later", [None, sync_at_once], ids=["thread", "kernel"])
def test_every_failure_names_the_directory_the_action_and_the_cause(code: int, sync_later) -> None:
    messages = []
    for operation in count(1):
        disk = MemoryDisk(random.Random(1))
        disk.fail_at, disk.sync_later = {operation: code}, sync_later
        try:
            use_every_operation(disk)
        except JournalFailed as error:
            messages.append(str(error))
        if disk.operations < operation:
            break
    assert [message for message in messages if not re.match(EXPLANATION, message)] == []
    assert len(messages) == operation - 1 if code == errno.EIO else messages


@pytest.mark.parametrize(
    ("error", "kind", "words"),
    [
        (NoInodes(errno.ENOSPC, ""), DiskFull, "no inodes left in /data: writing"),
        (OSError(errno.EDQUOT, "quota"), DiskFull, "needed 7 bytes (quota)"),
        (OSError(errno.ENOENT, ""), JournalFailed, "the journal in /data was deleted"),
    ],
)
def test_each_cause_has_its_own_explanation(error: OSError, kind: type, words: str) -> None:
    failure = journal_failure(error, "/data", "writing", 7)
    assert (type(failure), words in str(failure)) == (kind, True)


def test_a_journal_that_cannot_be_read_is_not_taken_for_empty(disk: MemoryDisk) -> None:
    def unreadable() -> None:
        raise OSError(errno.EIO, "bad sector")

    disk.names = unreadable
    with pytest.raises(JournalFailed, match=r"reading the journal in memory failed: .*bad sector"):
        Wal.open(disk)
    disk.lock()  # It was released.


@pytest.mark.parametrize("cause", ["write", "sync", "new segment", "too large"])
def test_nothing_is_written_after_a_failure(disk: MemoryDisk, monkeypatch, cause: str) -> None:
    wal = Wal.open(disk, 1024)
    wal.add(b"x" * (2000 if cause == "new segment" else 200), 1, 1)
    batch = wal.cut()
    disk.fail_at = {disk.operations + 1 + (cause == "sync"): errno.ENOSPC if cause == "write" else errno.EIO}
    with monkeypatch.context() as patch:
        if cause == "too large":
            patch.setattr(writer, "GROUP_BYTES_MAX", 100)
        with pytest.raises(JournalFailed, match=r"in memory|more than a frame can hold") as failure:
            wal.write(batch)
    operations = disk.operations
    assert not wal.may_retry(failure.value)
    with pytest.raises(JournalFailed, match="failed before"):
        wal.write(batch)
    assert (disk.operations, wal.durable_index) == (operations, 0)


def test_only_a_small_plain_append_is_written_on_the_loop(disk: MemoryDisk) -> None:
    def is_inline(size: int) -> bool:
        wal.add(b"x" * size, next(indexes), 1)
        batch = wal.cut()
        if not (inline := wal.begin_write(batch, lambda _: None)):
            wal.write(batch)
        wal.synced(batch)
        return inline

    disk.sync_later = sync_at_once
    wal, indexes = Wal.open(disk, INLINE_BYTES_MAX + 4096), count(1)
    assert list(map(is_inline, (1, INLINE_BYTES_MAX, 8192, 1))) == [True, False, False, True]
    wal.compact(4, 1)  # The next batch frees entries, and the one after it deletes a segment.
    assert list(map(is_inline, (1, 1, 1))) == [False, False, True]
    disk.power_cut()
    assert [index for _, index, _ in Wal.open(disk, 4096).entries] == [4, 5, 6, 7]


def test_each_group_commit_is_timed(disk: MemoryDisk) -> None:
    def take_two_seconds(sync, done) -> None:
        clock.now += 2
        sync_at_once(sync, done)

    disk.sync_later = take_two_seconds
    wal = Wal.open(disk, 4096, clock=(clock := Clock()))
    wal.add(b"x" * 1000, 1, 1)
    commit(wal)
    assert wal.sync_seconds_last == 2


@pytest.mark.parametrize(("free_kib", "segment_kib"), [(1024, 64), (128, 16), (4, 1)])
def test_a_segment_takes_only_a_share_of_a_low_disk(
    disk: MemoryDisk, free_kib: int, segment_kib: int
) -> None:
    disk.capacity_bytes = free_kib << 10
    assert Wal.open(disk, 64 << 10).disk_bytes == disk.used_bytes == segment_kib << 10


def test_a_journal_that_starts_on_a_full_disk_uses_the_rest_of_its_segment(disk: MemoryDisk) -> None:
    Wal.open(disk, 4096).close()
    disk.capacity_bytes = disk.used_bytes
    wal = Wal.open(disk, 4096)
    wal.add(b"a delete", 1, 1)
    sync(wal)
    assert wal.durable_index == 1


def test_a_probe_of_the_disk_keeps_the_vote(disk: MemoryDisk) -> None:
    wal = Wal.open(disk, 4096)
    wal.set_hard_state(3, "n2")
    sync(wal)
    wal.repeat_term()
    assert wal.dirty
    sync(wal)
    disk.power_cut()
    wal = Wal.open(disk, 4096)
    assert (wal.term, wal.voted_for) == (3, "n2")


@pytest.mark.parametrize("sync_later", [None, sync_at_once], ids=["thread", "kernel"])
@pytest.mark.parametrize(
    ("preallocates", "payload_bytes", "ends"),
    [(True, 300, [2048, 3072, 3584]), (False, 300, []), (True, 700, [])],
    ids=["small", "not preallocated", "large"],
)
def test_only_small_frames_write_zeros_ahead_and_never_beyond_the_segment(
    monkeypatch: pytest.MonkeyPatch, sync_later, preallocates: bool, payload_bytes: int, ends: list[int]
) -> None:
    monkeypatch.setattr(writer, "ZEROED_BYTES", 1024)
    monkeypatch.setattr(writer, "ZEROING_FRAME_BYTES_MAX", 512)
    disk = MemoryDisk(random.Random(1), preallocates=preallocates)
    disk.sync_later = sync_later
    wal, write, zeroed = Wal.open(disk, 3584), MemoryFile.write, []

    def record(file: MemoryFile, offset: int, data: bytes) -> None:
        if data.endswith(bytes(8)):
            zeroed.append(offset + len(data))
        write(file, offset, data)

    monkeypatch.setattr(MemoryFile, "write", record)
    for index in range(1, 2700 // payload_bytes + 1):
        wal.add(b"x" * payload_bytes, index, 1)
        commit(wal)
    assert sorted(set(zeroed)) == ends  # Without the kernel's sync, the thread writes each frame again.


@pytest.mark.parametrize("seed", range(sample(4)))
def test_a_power_cut_while_zeros_are_written_loses_no_synced_entry(
    monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr(writer, "ZEROED_BYTES", 2048)
    for operation in range(1, 40):
        rng = random.Random(seed * 100 + operation)
        disk = MemoryDisk(rng)
        wal, entries = Wal.open(disk, 8192), []
        disk.crash_at = disk.operations + operation
        with suppress(Crash):
            for index in count(1):
                entries.append((rng.randbytes(rng.randrange(1, 1500)), index, 1))
                wal.add(*entries[-1])
                commit(wal)
        disk.power_cut()
        assert Wal.open(disk, 8192)[:] in (entries, entries[:-1])


@pytest.mark.parametrize("code", [errno.EMFILE, errno.ENFILE])
def test_the_journal_outlasts_a_lack_of_file_descriptors(disk: MemoryDisk, code: int) -> None:
    wal = Wal.open(disk, 1024)
    wal.add(b"x" * 2000, 1, 1)
    batch = wal.cut()
    disk.fail_at = {disk.operations + 1: code}
    with pytest.raises(JournalFailed, match="limit on open files") as failure:
        wal.write(batch)
    assert wal.may_retry(failure.value)
    batch = wal.for_retry(batch)
    wal.write(batch)
    wal.synced(batch)
    assert wal.durable_index == 1
