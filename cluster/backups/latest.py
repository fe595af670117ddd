"""Reads the latest state in a backup store as a restore does, for `backup verify` and `backup download`.

Only a replay of the log shows which offloaded values that state needs, so it takes as much memory as a node.
"""

from __future__ import annotations

import os
import secrets
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final, Self

from cluster.backups.verification import Coverage, Verified
from raftkv.backup.reading.moments import text_of
from raftkv.backup.reading.recovery import Target
from raftkv.backup.reading.timeline import Timeline
from raftkv.backup.repair.check import Check
from raftkv.backup.tiered.copying import PARTS_PER_THREAD, THREADS
from raftkv.backup.tiered.objects import PART_BYTES
from raftkv.errors import SnapshotDamaged, StoreUnavailable
from raftkv.model import BOOTSTRAP_INDEX
from raftkv.node.drill import MEMORY_SHARE
from raftkv.service.resources import memory_available, memory_limit, memory_resident
from raftkv.storage.encryption import Altered, Cipher, encrypted_bytes, pieces_in
from raftkv.storage.snapshot.codec import Manifest

# A replay leaves as much memory free as a drill, but at most this. A machine that is dedicated to backups
# would otherwise need twice the memory of a node.
RESERVE_BYTES_MAX: Final = 256 << 20
RESERVE_BYTES_MIN: Final = 32 << 20  # for the next chunk or range, and for writing the result


class CannotReplay(Exception):
    """This machine can't rebuild the latest state. That says nothing about the backup."""


def has_later_log(timeline: Timeline) -> bool:
    """Whether the latest state may differ from the newest intact snapshot."""
    newest = timeline.catalogue.newest_intact
    return timeline.end_is_unknown or timeline.last_index > (0 if newest is None else newest.index)


def within_free_memory(check: Check) -> Check:
    """Returns a check that raises CannotReplay before it exhausts the memory. These commands often run in a
    node's container, where that could kill the node.

    Like a scheduled drill, it is limited by what it really uses, which the size of a log doesn't predict. It
    measures that after each chunk and each range. The drill's RLIMIT_DATA needs a process of its own: a
    failed allocation can abort librados, and zstd reports one as it reports damage.
    """
    available, resident = memory_available(), memory_resident() or 0
    if available is None:
        return check
    # The reserve lets other processes grow, and a container of its own has none.
    others = memory_limit() - available - resident
    reserve = min(available * (1 - MEMORY_SHARE), RESERVE_BYTES_MAX, max(others, RESERVE_BYTES_MIN))

    def enforce() -> None:
        used = max(0, (memory_resident() or 0) - resident)
        if min(available - used, memory_available() or 0) <= reserve:  # Other processes may have grown too.
            raise CannotReplay("this machine has too little free memory to replay the log")

    def progress(step: str, done: int, total: int) -> None:
        enforce()
        check.progress(step, done, total)

    enforce()
    return replace(check, progress=progress)


def value_threads() -> int:
    """Returns how many threads may read offloaded values. Several keep many parts in memory, and one only
    the current part."""
    # Reading, checking and writing a part make copies of it, which double the memory.
    available, needed = memory_available(), 2 * THREADS * PARTS_PER_THREAD * PART_BYTES
    return THREADS if available is None or available * MEMORY_SHARE >= needed else 1


def verify_latest(check: Check, timeline: Timeline) -> Verified:
    """Describes the latest state, or raises the error that would stop its restore. Raises CannotReplay if a
    snapshot has to do."""
    try:
        return _verify_state(check, timeline.cluster)
    except CannotReplay:
        if timeline.catalogue.snapshots or not timeline.last_index:
            raise
    if damage := check.log_after(timeline.cluster, BOOTSTRAP_INDEX):
        raise SnapshotDamaged(damage)
    return Verified(
        coverage=Coverage.PARTIAL,
        snapshot=None,
        snapshot_bytes=0,
        index=timeline.last_index,
        revision=timeline.last_revision,
        time=None,
        keys=None,
        log_entries=timeline.last_index - BOOTSTRAP_INDEX,
    )


def _verify_state(check: Check, cluster: str) -> Verified:
    recovered = within_free_memory(check).state(Target(cluster=cluster))
    machine, snapshot = recovered.machine, recovered.snapshot
    damaged = {each.snapshot for each in check.store.catalogue(cluster).snapshots if each.damage}
    if snapshot is not None and snapshot.id in damaged:  # It has become readable again.
        check.record_snapshot(cluster, snapshot.id)
    if problem := replace(check, threads=value_threads()).problem_with_values(cluster, machine):
        raise SnapshotDamaged(problem)
    return Verified(
        coverage=Coverage.FULL,
        snapshot=None if snapshot is None else snapshot.id,
        snapshot_bytes=0 if snapshot is None else snapshot.bytes,
        index=machine.applied_index,
        revision=machine.revision,
        time=text_of(recovered.last_write_ms) if recovered.last_write_ms else None,
        keys=machine.keys,
        log_entries=recovered.entries,
        bypassed_damage=tuple(recovered.damage),
    )


class ScratchSnapshot:
    """A state as a temporary snapshot inside `directory`. It is a snapshot's `Destination` and its `Reader`.

    A download consists of snapshots only. With pieces of the log, a directory that receives regular downloads
    would report the entries between them as lost, and would need the values of every state in each piece.

    The file has no name, so that it disappears even if the process is killed. It is encrypted with a key that
    is never stored, because the backup itself may be encrypted.
    """

    advice = "Check that disk, and download the backup again."

    def __init__(self, directory: Path, time_ms: int) -> None:
        self._directory, self._time_ms = directory, time_ms
        self._cipher = Cipher(secrets.token_bytes(32), context=b"")
        self._extents: dict[int, tuple[int, int]] = {}  # each chunk's offset, and its size before encryption
        with self._translate_errors():
            self._file = tempfile.TemporaryFile(dir=directory)  # noqa: SIM115  # `close` closes it.

    def close(self) -> None:
        with suppress(OSError):  # On a full disk, it fails again to write what nobody needs any more.
            self._file.close()

    def time_ms(self) -> int:
        return self._time_ms

    def begin(self, snapshot: str) -> Self:
        return self

    def write_chunk(self, number: int, data: bytes) -> None:
        with self._translate_errors():
            start = self._file.seek(0, os.SEEK_END)
            self._file.write(self._cipher.encrypt(data, start))
        self._extents[number] = start, len(data)

    def commit(self, manifest: Manifest) -> None:
        self._manifest = manifest

    def abort(self) -> None:
        self._extents.clear()

    def manifest(self, snapshot: str) -> Manifest:
        return self._manifest

    def read_chunk(self, snapshot: str, number: int, offset: int = 0, size: int | None = None) -> bytes:
        start, length = self._extents[number]
        with self._translate_errors():
            self._file.seek(start)
            stored = self._file.read(encrypted_bytes(length))
            return self._cipher.decrypt(stored, 0, pieces_in(length) - 1, start)[offset:][:size]

    def location(self, name: str) -> str:
        return f"the temporary copy of {name} in {self._directory}"

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except (OSError, Altered) as error:
            raise StoreUnavailable(f"can't write to {self._directory}: {error}", reason="io") from error
