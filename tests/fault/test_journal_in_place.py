"""A journal starts on a disk without any free space, and is as safe against crashes as on any other."""

from __future__ import annotations

import copy
import errno
import random
from collections.abc import Iterator

import pytest

from raftkv.errors import DiskFull, JournalFailed
from raftkv.node.startup import sync
from raftkv.storage.encryption import NOT_ENCRYPTED, DiskKeys
from raftkv.storage.journal.batch import Batch
from raftkv.storage.journal.wal import Wal
from raftkv.storage.journal.writer import Writer
from tests.fault.journal_workload import KEYS, SEGMENT_BYTES, stage_random_record, state_of
from tests.sim.disk import Crash, MemoryDisk
from tests.sim.invariants import Durable, Invariants
from tests.sim.node import ObservedWal
from tests.support.seeds import sample

ENCRYPTED = DiskKeys(KEYS, encrypts=True)


def start(disk: MemoryDisk, keys: DiskKeys = NOT_ENCRYPTED, *, full: bool) -> Wal:
    disk.capacity_bytes = 0 if full else None
    return Wal.open(disk, SEGMENT_BYTES, keys=keys)


def write_some(wal: Wal, rng: random.Random, commits: int) -> None:
    for _ in range(commits):
        stage_random_record(wal, rng)
        sync(wal)


def after_an_interrupted_write(seed: int, keys: DiskKeys = NOT_ENCRYPTED) -> tuple[MemoryDisk, list]:
    """Returns a disk whose last frame is torn, or in the page cache only, and the states that it may hold."""
    rng = random.Random(seed)
    disk = MemoryDisk(rng)
    wal = start(disk, keys, full=False)
    write_some(wal, rng, 15)
    wal.set_hard_state(wal.term + 1, None)
    sync(wal)
    allowed = [state_of(wal)]
    wal.add(rng.randbytes(1500), wal[-1][1] + 1 if len(wal) else 1, wal.term)
    allowed.append(state_of(wal))
    if seed % 2:
        disk.fail_next_sync()
    else:
        disk.crash_at = disk.operations + rng.randint(1, 2)
    with pytest.raises((Crash, JournalFailed)):
        sync(wal)
    rng.choice((disk.kill, disk.power_cut))()
    return disk, allowed


def interrupted_starts(disk: MemoryDisk, keys: DiskKeys) -> Iterator[MemoryDisk]:
    """Yields the disk after a crash or a failure at each operation of a start, and after a complete one."""
    for at in range(1, 100):
        for fails in (False, True):
            attempt = copy.deepcopy(disk)
            if fails:
                attempt.fail_at[attempt.operations + at] = errno.EIO
            else:
                attempt.crash_at = attempt.operations + at
            try:
                start(attempt, keys, full=True)
            except (Crash, JournalFailed):
                yield attempt
            else:
                yield attempt
                return


@pytest.mark.parametrize("keys", [NOT_ENCRYPTED, ENCRYPTED], ids=["plain", "encrypted"])
def test_a_crash_at_every_operation_of_a_start_in_place_loses_nothing(keys: DiskKeys) -> None:
    for seed in range(sample(12)):
        original, allowed = after_an_interrupted_write(seed, keys)
        for number, disk in enumerate(interrupted_starts(original, keys)):
            (disk.kill if (seed + number) % 3 else disk.power_cut)()
            wal = start(disk, keys, full=True)
            assert state_of(wal) in allowed, (seed, number)
            disk.capacity_bytes = None
            write_some(wal, random.Random(number), number % 4)
            written = state_of(wal)[:3]
            disk.power_cut()
            assert state_of(start(disk, keys, full=False))[:3] == written, (seed, number)


def test_a_start_that_does_not_rewrite_the_segment_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    disks = [after_an_interrupted_write(seed)[0] for seed in range(1, 80, 2)]
    monkeypatch.setattr(Writer, "_sync", lambda writer, file: None)
    lost = 0
    for disk in disks:
        found = state_of(start(disk, full=True))
        disk.power_cut()
        lost += state_of(start(disk, full=True)) != found
    assert lost


def test_a_journal_that_started_in_place_deletes_only_the_segments_that_it_no_longer_needs() -> None:
    for seed in range(20):
        rng = random.Random(seed)
        disk = MemoryDisk(rng)
        wal = start(disk, full=False)
        for _ in range(6):
            write_some(wal, rng, 12)
            written = state_of(wal)[:3]
            disk.power_cut()
            wal = start(disk, full=True)
            disk.capacity_bytes = None
            assert state_of(wal)[:3] == written
        wal.reset(1_000, wal.term, b"")
        while wal.dirty:
            sync(wal)
        assert len(disk.names()) == 1


def test_a_write_that_finds_no_space_for_a_segment_can_be_repeated() -> None:
    disk = MemoryDisk(random.Random(0))
    wal = start(disk, full=False)
    wal.add(b"x" * SEGMENT_BYTES, 1, 1)
    batch = wal.cut()
    assert batch is not None
    disk.capacity_bytes = 0
    with pytest.raises(DiskFull) as full:
        wal.write(batch)
    assert (wal.may_retry(full.value), len(disk.names())) == (True, 1)
    disk.capacity_bytes = None
    wal.write(batch)
    disk.power_cut()
    assert start(disk, full=True)[:] == [(b"x" * SEGMENT_BYTES, 1, 1)]


def write_until_full(wal: Wal, batch: Batch | None) -> Batch | None:
    """Returns the batch that found no space, or None once everything is durable."""
    while batch is not None:
        try:
            wal.write(batch)
        except DiskFull:
            return batch
        wal.synced(batch)
        batch = wal.cut()
    return None


@pytest.mark.parametrize("snapshot_index", [10, 12, 20], ids=["written", "unwritten", "beyond the log"])
def test_a_snapshot_frees_a_journal_whose_unwritten_entries_do_not_fit(snapshot_index: int) -> None:
    disk = MemoryDisk(random.Random(0))
    wal = start(disk, full=False)
    wal.add(b"first", 1, 1)
    for index in range(2, 11):
        wal.add(b"x" * SEGMENT_BYTES, index, 1)
        sync(wal)
    disk.capacity_bytes = wal.disk_bytes + 1024
    wal.add(b"x" * SEGMENT_BYTES, 11, 1)
    waiting = write_until_full(wal, wal.cut())
    assert waiting is not None
    for index in (12, 13):
        wal.add(b"x" * SEGMENT_BYTES, index, 1)
    if snapshot_index <= 13:
        wal.compact(snapshot_index, 1)
    else:
        wal.reset(snapshot_index, 1, b"")
    for _ in range(10):  # Each attempt deletes one segment.
        waiting = waiting and write_until_full(wal, wal.for_retry(waiting))
    assert (waiting, wal.durable_position) == (None, wal.position)
    disk.power_cut()
    assert start(disk, full=False)[:] == wal[:]


@pytest.mark.parametrize("seed", range(sample(20)))
def test_what_is_reported_durable_survives_whatever_was_staged_while_the_disk_was_full(
    seed, monkeypatch
) -> None:
    rng = random.Random(seed)
    disk = MemoryDisk(rng)
    wal, waiting = ObservedWal.open(disk, SEGMENT_BYTES), None
    wal.observer, wal.disk_id = Invariants(lambda index, payload: None), "disk"
    monkeypatch.setattr(Invariants, "_check_still_durable", lambda *_: None)  # There is no cluster.
    wal.observer.recovered("disk", wal.state())
    for _ in range(60):
        for _ in range(rng.randint(0, 6)):
            stage_random_record(wal, rng)
        disk.capacity_bytes = rng.choice((0, 0, wal.disk_bytes + 1024, None))
        waiting = write_until_full(wal, wal.for_retry(waiting) if waiting else wal.cut())
        crashed = copy.deepcopy(disk)
        crashed.power_cut()
        recovered = start(crashed, full=False)
        assert {entry for entry in wal[1:] if entry[1] <= wal.durable_index} <= set(recovered[:])
        # The simulator checks acknowledgements against this model of the disk.
        assert wal.observer.durable["disk"] == Durable(recovered.term, recovered.voted_for, recovered[:])
        if waiting is None:
            assert state_of(recovered)[:3] == state_of(wal)[:3]
            assert wal.durable_position == wal.position


def test_a_start_that_must_change_the_key_needs_space() -> None:
    """Otherwise the operator would discard a key that the journal still needs."""
    disk = MemoryDisk(random.Random(0))
    start(disk, ENCRYPTED, full=False).close()
    with pytest.raises(DiskFull, match="Free some space"):
        start(disk, DiskKeys(KEYS[::-1], encrypts=True), full=True)
