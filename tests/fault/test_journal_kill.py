"""Kills a real process with SIGKILL at every system call that changes its directory.

strace kills it on entry to the Nth call. Whatever it has written to its pipe was acknowledged, so a restart
must find that state or the state after the batch in progress.
"""

from __future__ import annotations

import re
import shutil
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from random import Random

import pytest

from raftkv.storage.journal.disk import OsDisk
from tests.fault.journal_workload import NOTHING_YET, SEGMENT_BYTES, State, open_wal, run, state_of
from tests.sim.disk import MemoryDisk

ROOT = Path(__file__).parents[2]
SEED, COMMITS = 27, 5
CALLS = ("pwrite64", "fdatasync", "io_submit", "io_getevents", "fsync", "rename", "unlink")


@pytest.fixture(scope="module")
def states() -> list[State]:
    """Returns the empty state, and the state after each group commit of the workload."""
    disk = MemoryDisk(Random(0))
    all_states = [NOTHING_YET]
    run(lambda: disk, SEED, lambda _: None, all_states.append, COMMITS)
    return all_states


def traced(directory: Path, *options: str) -> subprocess.CompletedProcess[str]:
    strace = shutil.which("strace")
    assert strace is not None, "these tests need strace: apt-get install strace"
    tracer = [strace, "-f", "-qq", "-o", str(directory.with_suffix(".trace")), *options]
    # Without site-packages it starts in a third of the time; without -B it may rename bytecode files.
    program = [sys.executable, "-S", "-E", "-B", "-m", "tests.fault.journal_workload"]
    return subprocess.run(
        [*tracer, *program, str(directory), str(SEED), str(COMMITS)],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.fixture(scope="module")
def calls(tmp_path_factory: pytest.TempPathFactory) -> Counter[str]:
    """Counts the system calls of an uninterrupted run."""
    directory = tmp_path_factory.mktemp("whole") / "journal"
    result = traced(directory, "-e", f"trace={','.join(CALLS)}")
    assert result.returncode == 0, result.stderr
    lines = directory.with_suffix(".trace").read_text().splitlines()
    return Counter(match[1] for line in lines if (match := re.match(r"(?:\d+ +)?(\w+)\(", line)))


def check_restart(directory: Path, output: str, states: Sequence[State], where: str) -> None:
    acknowledged = output.count("synced\n")
    wal = open_wal(OsDisk(directory))
    state = state_of(wal)
    wal.close()
    assert state in states[acknowledged : acknowledged + 2], f"{where}: {acknowledged} were acknowledged"
    assert sum(path.suffix == ".journal" for path in directory.iterdir()) == 1


@pytest.mark.needs("strace")
@pytest.mark.parametrize("call", CALLS)
def test_sigkill_at_every_call_loses_nothing_acknowledged(
    call: str, calls: Counter[str], states: list[State], tmp_path: Path
) -> None:
    assert calls[call] > 3
    for number in range(1, calls[call] + 1):
        directory = tmp_path / f"{call}-{number}"
        result = traced(directory, "-e", f"trace={call}", "-e", f"inject={call}:signal=SIGKILL:when={number}")
        assert result.returncode == -signal.SIGKILL, (call, number, result)
        check_restart(directory, result.stdout, states, f"{call} {number}")
        shutil.rmtree(directory)


@pytest.mark.needs("strace")
@pytest.mark.parametrize(
    ("call", "error", "message"),
    [
        ("fdatasync", "EIO", "JournalFailed: .* is not retried"),
        ("pwrite64", "EIO", "JournalFailed: .* is not retried"),
        ("pwrite64", "ENOSPC", "DiskFull: no space left in .* needed [1-9]"),
        ("fallocate", "ENOSPC", f"DiskFull: no space left in .* needed {SEGMENT_BYTES} bytes"),
        ("rename", "ENOSPC", "DiskFull: no space left in"),
        ("unlink", "EIO", "JournalFailed: deleting"),
    ],
)
def test_a_failing_call_stops_the_process_and_loses_nothing_acknowledged(
    call: str, error: str, message: str, states: list[State], tmp_path: Path
) -> None:
    for number in (1, 3):
        directory = tmp_path / f"journal-{number}"
        result = traced(directory, "-e", f"trace={call}", "-e", f"inject={call}:error={error}:when={number}")
        assert result.returncode == 1, result
        assert re.search(message, result.stderr), result.stderr
        check_restart(directory, result.stdout, states, f"{call} {number}")


@pytest.mark.needs("strace")
@pytest.mark.parametrize(("call", "error"), [("io_setup", "EPERM"), ("io_submit", "EINVAL")])
def test_sync_falls_back_to_a_thread_without_kernel_support(
    call: str, error: str, states: list[State], tmp_path: Path
) -> None:
    directory = tmp_path / "journal"
    result = traced(directory, "-e", f"trace={call}", "-e", f"inject={call}:error={error}")
    assert result.returncode == 0, result.stderr
    assert f"{error} " in directory.with_suffix(".trace").read_text()
    check_restart(directory, result.stdout, states, f"{call} refused")


@pytest.mark.needs("strace")
def test_a_journal_grows_on_write_without_preallocation(states: list[State], tmp_path: Path) -> None:
    directory = tmp_path / "journal"
    result = traced(directory, "-e", "trace=fallocate", "-e", "inject=fallocate:error=EOPNOTSUPP")
    assert result.returncode == 0, result.stderr
    check_restart(directory, result.stdout, states, "no preallocation")
