"""Runs one drill in a separate process, which `drill_schedule.py` starts.

It reads a request from stdin, restores that state from the backup store into memory, and compares the SHA-256
of its records with that of the node's own snapshot. It also reads every offloaded value that the state refers
to. It prints an empty line on success, or the problem.

The drill must not harm the serving node. It runs at the lowest priority, has a memory limit, is the OOM
killer's first choice, and writes nothing to the data directory. It does record in the backup store what it
finds damaged there. It exits when stdin closes, so it never outlives the node.
"""

from __future__ import annotations

import os
import resource
import sys
import threading
import time
from collections.abc import Callable
from typing import Final

import msgspec

from raftkv.backup.buckets.urls import open_bucket
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.layout.stored_log import StoredLog
from raftkv.backup.reading.recovery import Target
from raftkv.backup.repair.check import Check
from raftkv.errors import RaftkvError
from raftkv.storage.snapshot.codec import Manifest
from raftkv.storage.snapshot.store import manifest_like
from raftkv.system.cgroups import yield_to_oom_killer

MIB: Final = 1 << 20
NICENESS: Final = 19  # the lowest priority
ARCHIVE_TIMEOUT_S: Final = 60.0  # how long the newest entries may take to reach the store
POLL_INTERVAL_S: Final = 0.5
MEMORY_SHARE: Final = 0.5  # A drill may use this share of the memory that is available when it starts.
# A restored state takes up to 2.5 times the size of the data. The base covers the interpreter.
MEMORY_FACTOR: Final = 3
MEMORY_BYTES_BASE: Final = 128 * MIB


class Request(msgspec.Struct, frozen=True):
    """The node sends this through stdin, which unlike the command line keeps the keys private."""

    url: str  # the backup store's URL
    expected: Manifest  # the node's own snapshot
    memory_bytes: int  # the most that the drill may use
    keys: tuple[bytes, ...] = ()  # They decrypt the backup.
    since_ms: int = 0  # the Unix time at which the last drill ended, or 0 for the first since startup


def problem_of(store: BackupStore, expected: Manifest, sleep: Callable[[float], None] = time.sleep) -> str:
    """Restores the state at the index of `expected`, the manifest of the node's own snapshot, and returns
    what is wrong with the result, or "". Raises RaftkvError if there is nothing to restore.
    """
    _wait_for_log(store, expected, sleep)
    target = Target(cluster=expected.cluster, to_index=expected.index, tokens_index=expected.index)
    check = Check(store, threads=1)
    recovered = check.state(target)
    restored = manifest_like(expected, recovered.machine)
    if difference := _difference(expected, restored):
        return difference
    if problem := check.problem_with_values(expected.cluster, recovered.machine):
        return problem
    if recovered.damage:
        return (
            "a restore still produces the correct state, but has to skip a part that is DAMAGED: "
            f"{recovered.damage[0]}"
        )
    return ""


def _difference(expected: Manifest, restored: Manifest) -> str:
    """Describes how the restored state differs from the node's own, or returns an empty string."""
    compared = ["keys", "state_hash"]
    # `cutting` is the rule that splits a snapshot into chunks. It differs if an older release made the node's
    # snapshot, and then the checksums are not comparable.
    if restored.cutting == expected.cutting:
        compared.append("sha256")
    for attribute in compared:
        expected_value, actual_value = getattr(expected, attribute), getattr(restored, attribute)
        if expected_value != actual_value:
            return (
                f"log entry {expected.index}: a restore produces {attribute} {actual_value}, but this node "
                f"has {expected_value}"
            )
    return ""


def new_losses(store: BackupStore, cluster: str, since_ms: int) -> str:
    """Describes what the store has lost permanently since `since_ms`, or returns an empty string.

    The leader replaces a damaged backup within seconds, which would hide from drills that the store loses
    data. So such a loss fails one drill, even if the newest state can be restored.
    """
    catalogue = store.catalogue(cluster)
    if not catalogue.losses or catalogue.damaged_ms <= since_ms:
        return ""
    cause = next((f": {each.damage}" for each in catalogue.snapshots if each.damage), "")
    return f"the newest state can be restored, but {store.url} has lost {', '.join(catalogue.losses)}{cause}"


def _wait_for_log(store: BackupStore, expected: Manifest, sleep: Callable[[float], None]) -> None:
    """Waits until the store has the log up to the snapshot. After a timeout, the restore reports the gap."""
    log = StoredLog(store, expected.cluster)
    for _ in range(int(ARCHIVE_TIMEOUT_S / POLL_INTERVAL_S)):
        newest = log.newest()
        if newest is not None and newest.last >= expected.index:
            return
        sleep(POLL_INTERVAL_S)


def exit_when_stdin_closes() -> None:
    # A buffered read would hold a lock, on which an interpreter that exits with an exception aborts.
    while os.read(sys.stdin.fileno(), 4096):
        pass
    os._exit(1)


def _run(request: Request) -> str:
    """Returns the drill's problem, or "" if it has passed."""
    try:
        store = BackupStore(open_bucket(request.url, os.environ, request.keys))
        if problem := problem_of(store, request.expected):
            return problem
        return new_losses(store, request.expected.cluster, request.since_ms)
    except MemoryError:
        return (
            f"a restore needs more than the {request.memory_bytes // MIB} MiB of memory available to it: run "
            "`raftkv backup drill` on a machine with more memory"
        )
    except RaftkvError as error:
        return str(error)


def main() -> None:
    os.nice(NICENESS)
    yield_to_oom_killer()
    request = msgspec.json.decode(sys.stdin.buffer.readline(), type=Request)
    needed = MEMORY_BYTES_BASE + MEMORY_FACTOR * request.expected.raw_bytes
    allowed = request.memory_bytes
    if needed > allowed:
        print(
            f"a restore needs {needed // MIB} MiB of memory, but only {allowed // MIB} MiB is available: run "
            "`raftkv backup drill` on a machine with more memory"
        )
        return
    resource.setrlimit(resource.RLIMIT_DATA, (allowed, allowed))
    threading.Thread(target=exit_when_stdin_closes, daemon=True).start()
    problem = _run(request)
    print(" ".join(problem.split()), flush=True)  # on one line
    os._exit(0)  # don't wait for threads that are blocked on the backup store


if __name__ == "__main__":
    main()
