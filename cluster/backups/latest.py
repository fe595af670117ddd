"""Reads the latest state in a backup store as a restore does, for `backup verify` and `backup download`.

Only a replay of the log shows which offloaded values that state needs, so it takes as much memory as a node.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

from raftkv.backup.layout.snapshots import read_object_table
from raftkv.backup.restore.moments import text_of
from raftkv.backup.restore.recovery import Recovered, Target
from raftkv.backup.restore.timeline import Timeline
from raftkv.backup_repair.check import Check
from raftkv.encryption import DiskKeys
from raftkv.errors import SnapshotDamaged, SnapshotMissing, StoreUnavailable
from raftkv.journal.disk import OsDisk
from raftkv.kv.operations.values.uploads import ReserveObject
from raftkv.model import Membership
from raftkv.node.drill import MEMORY_FACTOR
from raftkv.service.resources import memory_available
from raftkv.snapshot.codec import Manifest
from raftkv.snapshot.directory import DirectoryStore
from raftkv.snapshot.store import Reader, write_snapshot


def has_later_log(timeline: Timeline) -> bool:
    """Whether the latest state may differ from the newest intact snapshot."""
    newest = timeline.catalogue.newest_intact
    return timeline.end_is_unknown or timeline.last_index > (0 if newest is None else newest.index)


def fits_in_memory(timeline: Timeline) -> bool:
    """These commands often run in a node's container, where running out of memory could kill the node."""
    newest, available = timeline.catalogue.newest_intact, memory_available()
    if newest is not None and available is not None:
        with suppress(SnapshotDamaged, SnapshotMissing):
            return MEMORY_FACTOR * timeline.snapshots.manifest(newest.snapshot).raw_bytes <= available
    return True


def needs_replay(timeline: Timeline, manifest: Manifest) -> bool:
    """Whether a restore may read more than this snapshot, its values and the log after it."""
    if timeline.last_index <= manifest.index:
        return False
    if any(each.index > manifest.index for each in timeline.catalogue.intact):
        return True
    # Every object of offloaded values is reserved before it is used.
    if any(each.state == "reserved" for each in read_object_table(timeline.snapshots, manifest).scan()):
        return True
    with suppress(ValueError):
        return any(isinstance(each, ReserveObject) for each in timeline.commands_after(manifest.index))
    return True


def verify_latest(check: Check, cluster: str) -> dict[str, Any]:
    """Describes the latest state, or raises the error that would stop its restore. `id` and `bytes` are those
    of the snapshot that the restore starts from."""
    recovered = check.state(Target(cluster=cluster))
    machine, snapshot = recovered.machine, recovered.snapshot
    damaged = {each.snapshot for each in check.store.catalogue(cluster).snapshots if each.damage}
    if snapshot is not None and snapshot.id in damaged:  # It has become readable again.
        check.record_snapshot(cluster, snapshot.id)
    if problem := check.problem_with_values(cluster, machine):
        raise SnapshotDamaged(problem)
    time_ms = recovered.time_ms or (0 if snapshot is None else snapshot.time_ms)
    return {
        "id": None if snapshot is None else snapshot.id,
        "index": machine.applied_index,
        "revision": machine.revision,
        "time": text_of(time_ms) if time_ms else None,
        "keys": machine.keys,
        "bytes": 0 if snapshot is None else snapshot.bytes,
        "log_entries": recovered.entries,
        "bypassed_damage": list(recovered.damage),
    }


@contextmanager
def as_snapshot(
    recovered: Recovered, membership: Membership, directory: Path, keys: Sequence[bytes]
) -> Iterator[tuple[Reader, Manifest]]:
    """Writes a state as a temporary snapshot inside `directory`, dated by its last log entry.

    A download consists of snapshots only. With pieces of the log, a directory that receives regular downloads
    would report the entries between them as lost, and would need the values of every state in each piece.
    """
    try:
        with tempfile.TemporaryDirectory(prefix=".raftkv-download-", dir=directory) as scratch:
            local = DirectoryStore(
                OsDisk(Path(scratch)),
                clock=lambda: (recovered.time_ms + 0.5) / 1000,  # The store rounds down to milliseconds.
                keys=DiskKeys(tuple(keys), encrypts=bool(keys)),
            )
            with closing(local):
                yield local, write_snapshot(local, recovered.machine, recovered.term, membership)
    except OSError as error:
        raise StoreUnavailable(f"can't write to {directory}: {error.strerror}", reason="io") from error
