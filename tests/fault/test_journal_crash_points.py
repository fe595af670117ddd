"""Crashes the journal at every disk operation, and checks what a restart finds.

One workload covers appends, votes, truncations, rotation, compaction, a reset and restarts. Each run stops in
a different operation, with a power loss or a process crash. A restart must find the state at the last group
commit that `synced` reported, or at the one in progress: acknowledged records exist, unstaged ones do not,
terms and votes never go back, and batches are atomic. Recovery also writes, so it is swept in the same way.
"""

from __future__ import annotations

import copy
import errno
import random
from collections.abc import Iterator
from dataclasses import dataclass, field

import pytest

from raftkv.errors import DiskFull, JournalDamaged, JournalFailed
from raftkv.node.startup import sync
from raftkv.storage.journal.wal import Wal
from raftkv.storage.journal.writer import Writer
from tests.fault.journal_workload import NOTHING_YET, SEGMENT_BYTES, State, open_wal, run, state_of
from tests.sim.disk import Crash, MemoryDisk, sync_at_once
from tests.support.seeds import sample, seeds


@dataclass
class Run:
    """One run of the workload. `allowed` lists the states that a restart may find, oldest first."""

    disk: MemoryDisk
    allowed: list[State] = field(default_factory=lambda: [NOTHING_YET])

    def workload(self, seed: int) -> None:
        self.disk.sync_later = sync_at_once
        run(lambda: self.disk, seed, self.allowed.append, self.synced)

    def synced(self, state: State) -> None:
        self.allowed[:] = [state]


def operations(seed: int, **disk: bool) -> list[str]:
    attempt = Run(MemoryDisk(random.Random(0), **disk))
    attempt.disk.trail = []
    attempt.workload(seed)
    return attempt.disk.trail


def crashed_runs(seed: int, *, preallocates: bool = True) -> Iterator[tuple[int, Run]]:
    """Yields a run stopped at each operation, before the fault is injected."""
    for number in range(1, len(operations(seed, preallocates=preallocates)) + 1):
        attempt = Run(MemoryDisk(random.Random(f"{seed} {number}"), preallocates=preallocates))
        attempt.disk.crash_at = number
        with pytest.raises(Crash):
            attempt.workload(seed)
        yield number, attempt


def restarted(disk: MemoryDisk) -> State:
    wal = open_wal(disk)
    state = state_of(wal)
    wal.close()
    return state


def check(number: int, attempt: Run, disk: MemoryDisk) -> None:
    """Checks that a restart finds an allowed state, and makes it durable before reporting it."""
    state = restarted(disk)
    assert state in attempt.allowed, f"operation {number}"
    assert len(disk.names()) == 1, "unfinished and superseded segments are gone"
    disk.power_cut()
    assert restarted(disk) == state, f"operation {number}: the recovered state was not durable"


def test_the_workload_reaches_every_kind_of_operation() -> None:
    kinds = {operation.split()[0] for seed in SEEDS for operation in operations(seed)}
    assert kinds == {"create", "preallocate", "write", "sync", "rename", "unlink", "sync_directory"}
    assert len(operations(SEEDS[0])) > 80


SEEDS = seeds(3)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("preallocates", [True, False])
def test_a_power_cut_at_every_operation_loses_nothing_acknowledged(seed: int, preallocates: bool) -> None:
    for number, attempt in crashed_runs(seed, preallocates=preallocates):
        for _ in range(sample(4)):
            disk = copy.deepcopy(attempt.disk)
            attempt.disk._rng.random()  # another outcome each time
            disk.power_cut()
            check(number, attempt, disk)


@pytest.mark.parametrize("seed", SEEDS)
def test_kill_at_every_operation_loses_nothing_acknowledged(seed: int) -> None:
    for number, attempt in crashed_runs(seed):
        attempt.disk.kill()
        check(number, attempt, attempt.disk)


@pytest.mark.parametrize("power_cut", [True, False])
@pytest.mark.slow
def test_a_crash_at_every_operation_of_recovery_loses_nothing_acknowledged(power_cut: bool) -> None:
    for number, attempt in crashed_runs(4):
        if power_cut:
            attempt.disk.power_cut()
        else:
            attempt.disk.kill()
        for disk in crashed_recoveries(attempt.disk):
            (disk.power_cut if number % 3 else disk.kill)()
            check(number, attempt, disk)


@pytest.mark.parametrize("stop", [MemoryDisk.power_cut, MemoryDisk.kill])
def test_a_crash_during_a_copy_of_several_frames_keeps_the_log_and_the_vote(stop, monkeypatch) -> None:
    monkeypatch.setattr("raftkv.storage.journal.opening.IMAGE_FRAME_BYTES", 3000)
    original, entries = MemoryDisk(random.Random(1)), [(b"x" * 1500, index, 2) for index in range(5, 10)]
    wal = open_wal(original)
    wal.set_hard_state(3, "n2")
    wal.set_commit_hint(7)
    for entry in entries:
        wal.add(*entry)
        sync(wal)
    stop(original)

    for disk in crashed_recoveries(original):
        stop(disk)
        wal = open_wal(disk)
        assert (wal[:], wal.term, wal.voted_for, wal.commit_hint) == (entries, 3, "n2", 7)
        assert len(disk.names()) == 1


def crashed_recoveries(disk: MemoryDisk) -> Iterator[MemoryDisk]:
    at = 0
    while True:
        at += 1
        attempt = copy.deepcopy(disk)
        attempt.crash_at = attempt.operations + at
        try:
            open_wal(attempt)
        except Crash:
            yield attempt
        else:
            assert at > 6, "recovery must create a segment and remove the older ones"
            return


@pytest.mark.parametrize("seed", SEEDS[:2])
@pytest.mark.parametrize(
    ("code", "error"),
    [(errno.EIO, JournalFailed), pytest.param(errno.ENOSPC, DiskFull, marks=pytest.mark.slow)],
)
def test_a_failure_of_every_operation_is_fatal_and_loses_nothing_acknowledged(
    seed: int, code: int, error: type[JournalFailed]
) -> None:
    for number, operation in enumerate(operations(seed), start=1):
        attempt = Run(MemoryDisk(random.Random(f"{seed} {number}")))
        attempt.disk.fail_at[number] = code
        with pytest.raises(JournalFailed if operation.startswith("sync ") else error):
            attempt.workload(seed)
        for end in ("kill", "power_cut"):
            disk = copy.deepcopy(attempt.disk)
            getattr(disk, end)()
            check(number, attempt, disk)


def test_a_journal_rejects_writes_after_a_failure() -> None:
    disk = MemoryDisk(random.Random(5))
    wal = open_wal(disk)
    wal.add(b"a", 1, 1)
    batch = wal.cut()
    assert batch is not None
    disk.fail_next_sync()
    with pytest.raises(JournalFailed, match="not retried"):
        wal.write(batch)
    wal.add(b"b", 2, 1)
    assert wal.cut() is None
    with pytest.raises(JournalFailed, match="failed before"):
        wal.write(batch)
    assert (wal.durable_position, wal.durable_index) == (0, 0)


FRAME = [(b"a" * 1500, 1, 1)]


def disk_after_a_failed_sync(seed: int) -> MemoryDisk:
    disk = MemoryDisk(random.Random(seed))
    wal = open_wal(disk)
    wal.add(*FRAME[0])
    batch = wal.cut()
    assert batch is not None
    disk.fail_next_sync()
    with pytest.raises(JournalFailed):
        wal.write(batch)
    disk.kill()
    return disk


def start_and_lose_power(disks: list[MemoryDisk]) -> None:
    for disk in disks:
        assert restarted(disk)[0] == FRAME, "the frame is in the page cache"
        disk.power_cut()
        assert restarted(disk)[0] == FRAME, "a recovered frame must be durable"


def test_restart_rewrites_pages_left_by_a_failed_sync() -> None:
    """The frame is in the page cache but maybe not on disk, and no later sync of that file would write it."""
    start_and_lose_power([disk_after_a_failed_sync(seed) for seed in range(20)])


def test_a_full_disk_error_names_the_directory_and_size() -> None:
    disk = MemoryDisk(random.Random(6), capacity_bytes=3 * SEGMENT_BYTES)
    wal = open_wal(disk)
    with pytest.raises(DiskFull, match=r"no space left in memory: making .* needed \d+ bytes"):
        fill(wal)
    disk.kill()
    disk.capacity_bytes = None
    assert restarted(disk)[0] == [(b"x" * 500, i, 1) for i in range(1, wal.durable_index + 1)]


def fill(wal: Wal) -> None:
    for index in range(1, 100):
        wal.add(b"x" * 500, index, 1)
        batch = wal.cut()
        assert batch is not None
        wal.write(batch)
        wal.synced(batch)


# --- the sweeps detect each omitted durability step -------------------------------------------------------


class NoDirectorySync(MemoryDisk):
    def sync_directory(self) -> None:
        pass


def power_cuts_after_the_workload(disk_type: type[MemoryDisk] = MemoryDisk) -> None:
    for seed in range(20):
        attempt = Run(disk_type(random.Random(seed)))
        attempt.workload(1)
        attempt.disk.power_cut()
        check(0, attempt, attempt.disk)


def test_the_unmodified_workload_passes() -> None:
    power_cuts_after_the_workload()


def test_a_missing_directory_sync_is_detected() -> None:
    with pytest.raises((AssertionError, JournalDamaged)):
        power_cuts_after_the_workload(NoDirectorySync)


def test_a_missing_file_sync_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Writer, "_sync", lambda writer, file: None)
    with pytest.raises((AssertionError, JournalDamaged)):
        power_cuts_after_the_workload()


def test_a_missing_rewrite_on_start_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    disks = [disk_after_a_failed_sync(seed) for seed in range(20)]
    monkeypatch.setattr(Writer, "begin", lambda writer, groups, last_index: None)
    monkeypatch.setattr(Writer, "remove", lambda writer, names: None)
    with pytest.raises((AssertionError, JournalDamaged)):
        start_and_lose_power(disks)
