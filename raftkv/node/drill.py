"""One restore drill, in a process of its own, which `drill_schedule.py` starts.

It reads a request from stdin, restores that state from the store into memory, and compares it with what the
node has on its own disk: the sha256 of all records. An empty line on stdout means that all is well; otherwise
the line says what is wrong.

The node that serves comes first. This process has the lowest priority, a limit on its memory, and is the
first that the kernel ends if memory runs out. It writes nothing to the disk. It ends when stdin does, so with
the node.
"""

from __future__ import annotations

import contextlib
import os
import resource
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec

from raftkv.backup.bucket_url import open_bucket
from raftkv.backup.recovery import Recovered, Target, recover
from raftkv.backup.store import BackupStore
from raftkv.backup.stored_log import ArchivedLog
from raftkv.errors import RaftkvError
from raftkv.snapshot.codec import Manifest
from raftkv.snapshot.store import SnapshotWriter

NICENESS: Final = 19
KILLED_FIRST: Final = "1000"  # /proc/self/oom_score_adj
ARRIVES_S: Final = 60.0  # how long the newest entries may take to the store
LOOK_S: Final = 0.5
PAGE_RECORDS: Final = 1_000
# What a restored state takes: `loadtest/bench/pauses.py` measures up to 2.5 times the data. The rest is
# Python's.
MEMORY_FACTOR: Final = 3
MEMORY_BYTES_BASE: Final = 128 << 20


class Request(msgspec.Struct, frozen=True):
    """`expected`: a snapshot that the node made itself. `keys`: the backup's; a pipe shows them to nobody
    else."""

    url: str
    expected: Manifest
    memory_bytes: int
    keys: tuple[bytes, ...] = ()


class _Nowhere:
    """A store for a snapshot of which only the manifest is wanted."""

    def time_ms(self) -> int:
        return 0

    def begin(self, snapshot: str) -> _Nowhere:
        return self

    def write_chunk(self, number: int, data: bytes) -> None: ...

    def commit(self, manifest: Manifest) -> None: ...

    def abort(self) -> None: ...


def problem_of(store: BackupStore, expected: Manifest, sleep: Callable[[float], None] = time.sleep) -> str:
    """What a restore would get wrong, or "". Raises RaftkvError if there is nothing to restore."""
    _wait_for(store, expected, sleep)
    damage: list[str] = []

    def say(message: str) -> None:
        if message.startswith("DAMAGED"):
            damage.append(message)

    target = Target(cluster=expected.cluster, to_index=expected.index, tokens_index=expected.index)
    restored = _manifest_of(recover(store, target, say), expected)
    same_cutting = restored.cutting == expected.cutting  # else an older release made the node's snapshot
    for what in ("keys", "state_hash", *(["sha256"] if same_cutting else [])):
        wanted, found = getattr(expected, what), getattr(restored, what)
        if wanted != found:
            return f"log entry {expected.index}: a restore gives {what} {found}, and this node has {wanted}"
    return f"a restore still gives the right state, but only without a part: {damage[0]}" if damage else ""


def _wait_for(store: BackupStore, expected: Manifest, sleep: Callable[[float], None]) -> None:
    """Until the store has the log up to there. If it doesn't come, the restore will say so."""
    log = ArchivedLog(store, expected.cluster)
    for _ in range(int(ARRIVES_S / LOOK_S)):
        newest = log.newest()
        if newest is not None and newest.last >= expected.index:
            return
        sleep(LOOK_S)


def _manifest_of(recovered: Recovered, expected: Manifest) -> Manifest:
    image = recovered.machine.image()
    writer = SnapshotWriter(
        _Nowhere(),  # type: ignore[arg-type]
        cluster=expected.cluster,
        index=recovered.machine.applied_index,
        term=recovered.term,
        membership=expected.membership,
        image=image,
    )
    while page := image.next_page(PAGE_RECORDS):
        writer.write(page)
    return writer.commit()


def _end_with_stdin() -> None:
    sys.stdin.buffer.read()
    os._exit(1)


def main() -> None:
    os.nice(NICENESS)
    with contextlib.suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text(KILLED_FIRST)
    request = msgspec.json.decode(sys.stdin.buffer.readline(), type=Request)
    needed = MEMORY_BYTES_BASE + MEMORY_FACTOR * request.expected.raw_bytes
    if needed > request.memory_bytes:
        print(f"a restore needs {needed >> 20} MiB of memory, and may have {request.memory_bytes >> 20} MiB")
        return
    resource.setrlimit(resource.RLIMIT_DATA, (request.memory_bytes, request.memory_bytes))
    threading.Thread(target=_end_with_stdin, daemon=True).start()
    try:
        store = BackupStore(open_bucket(request.url, os.environ, request.keys))
        problem = problem_of(store, request.expected)
    except MemoryError:
        problem = f"a restore needs more than the {request.memory_bytes >> 20} MiB of memory that it may have"
    except RaftkvError as error:
        problem = str(error)
    print(" ".join(problem.split()), flush=True)
    os._exit(0)  # a store that hangs must not hold it


if __name__ == "__main__":
    main()
