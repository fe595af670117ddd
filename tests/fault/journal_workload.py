"""A deterministic workload that exercises every journal operation.

As a program, it uses a real directory and prints a line after each group commit:

    python -m tests.fault.journal_workload DIRECTORY SEED COMMITS

As in a node, two of three group commits use an asynchronous kernel sync if the disk supports it. The module
imports only the journal, so that a sweep can start it a hundred times.
"""

from __future__ import annotations

import os
import random
import select
import sys
from collections.abc import Callable
from pathlib import Path

from raftkv.errors import JournalFailed
from raftkv.storage.encryption import DiskKeys
from raftkv.storage.journal.batch import Batch
from raftkv.storage.journal.disk import Disk, OsDisk
from raftkv.storage.journal.kernel_sync import KernelSync
from raftkv.storage.journal.wal import Wal

SEGMENT_BYTES = 8192
THREAD_EVERY = 3  # Every third group commit uses a thread, even if the kernel could sync.
LIVES = 3
COMMITS = 10  # per run, by default
KEYS = (b"one key" * 4, b"another" * 4)
State = tuple[list[tuple[bytes, int, int]], int, str | None, int]

NOTHING_YET: State = ([], 0, None, 0)


def state_of(wal: Wal) -> State:
    return wal[:], wal.term, wal.voted_for, wal.commit_hint


def open_wal(disk: Disk, life: int = 0) -> Wal:
    """Each restart uses different encryption: none, the first key, or the second key."""
    keys = DiskKeys(KEYS if life % 3 < 2 else KEYS[::-1], encrypts=life % 3 > 0)
    return Wal.open(disk, SEGMENT_BYTES, clock=lambda: 0.0, draw_id=lambda size: b"j" * size, keys=keys)


def run(
    disk: Callable[[], Disk],
    seed: int,
    cut: Callable[[State], None],
    synced: Callable[[State], None],
    commits: int = COMMITS,
    *,
    encrypts: bool = True,
    wait: Callable[[], None] = lambda: None,
) -> None:
    """`cut` and `synced` are called with the state after the batch. `encrypts` enables encryption after some
    restarts. `wait` waits for a kernel sync, which uses no thread."""
    rng = random.Random(seed)
    last = NOTHING_YET
    for life in range(LIVES):
        wal = open_wal(disk(), seed + life if encrypts else 0)
        assert state_of(wal) == last
        for number in range(commits):
            for _ in range(rng.randint(1, 4)):
                stage_random_record(wal, rng)
            while (batch := wal.cut()) is not None:
                last = state_of(wal)
                cut(last)
                if number % THREAD_EVERY == 0 or not write_without_thread(wal, batch, wait):
                    wal.write(batch)
                wal.synced(batch)
                synced(last)
                assert not len(wal) or wal.durable_index == wal[-1][1]
        wal.close()


def write_without_thread(wal: Wal, batch: Batch, wait: Callable[[], None] = lambda: None) -> bool:
    """Returns False if the caller must use `write` instead. Raises the same errors as `write`."""
    results: list[JournalFailed | None] = []
    if not wal.begin_write(batch, results.append):
        return False
    while not results:
        wait()
    if results[0] is not None:
        raise results[0]
    return True


def stage_random_record(wal: Wal, rng: random.Random) -> None:
    term = wal.term
    match rng.choices(("add", "vote", "truncate", "compact", "reset", "clear"), (24, 4, 3, 3, 1, 0.3))[0]:
        case "add":
            for _ in range(rng.randint(1, 3)):
                wal.add(random_payload(rng), wal[-1][1] + 1 if len(wal) else rng.randint(1, 9), term)
        case "vote":
            wal.set_hard_state(term + 1, rng.choice((None, "n1", "n2")))
        case "truncate" if len(wal) > 1:
            wal.truncate(wal[0][1] + rng.randint(max(1, len(wal) - 5), len(wal) - 1))
        case "compact" if len(wal):
            index = rng.choice(wal[:])[1]
            wal.compact(index, wal[index - wal[0][1]][2])
        case "reset":
            wal.set_hard_state(term + 1, None)
            wal.reset((wal[-1][1] if len(wal) else 0) + rng.randint(1, 50), term + 1, random_payload(rng))
        case "clear" if len(wal):
            wal.truncate(wal[0][1])
    # PySyncObj sets its commit index again with every message.
    wal.set_commit_hint(rng.choice(wal[:])[1] if len(wal) else 1)


def random_payload(rng: random.Random) -> bytes:
    size = rng.choice((0, 1, 30, 200, 700, 1500, 5000))
    return rng.choice((bytes(size), rng.randbytes(size), b"RKVF" * (size // 4)))


class Loop:
    """The minimal event loop that `KernelSync` needs."""

    def add_reader(self, descriptor: int, callback: Callable[[], object]) -> None:
        self._descriptor, self._callback = descriptor, callback

    def remove_reader(self, descriptor: int) -> None:
        del self._callback

    def wait(self) -> None:
        select.select([self._descriptor], [], [])
        self._callback()


def main(directory: str, seed: str, commits: str) -> None:
    loop = Loop()
    kernel_sync = KernelSync.open(loop)
    try:
        run(
            lambda: OsDisk(Path(directory), kernel_sync),
            int(seed),
            lambda _: None,
            lambda _: acknowledge(),
            int(commits),
            encrypts=False,  # the library loads too slowly for a sweep
            wait=loop.wait,
        )
    except JournalFailed as failure:
        sys.exit(f"{type(failure).__name__}: {failure}")


def acknowledge() -> None:
    os.write(1, b"synced\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
