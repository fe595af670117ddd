"""The object `<cluster>.original`, which marks a cluster in a backup store as a copy. The functions block.

A cluster that was restored with `--copy` is often started with its original's settings, and then backs up to
the same store. Without the mark, the original's restores and drills would find two clusters there, and the
copy might even look newer.

The plan of an automatic restore, `<cluster>.restore`, likewise says where a cluster has come from.
"""

from __future__ import annotations

from contextlib import suppress

import msgspec

from raftkv.backup.layout.store import BackupStore
from raftkv.errors import SnapshotDamaged, SnapshotMissing


class _Original(msgspec.Struct, frozen=True):
    cluster: str


class Fork(msgspec.Struct, frozen=True):
    """The cluster that another was restored from, with its last log entry and heartbeat at that time."""

    cluster: str
    index: int
    as_of_ms: int


class _Target(msgspec.Struct, frozen=True):
    cluster: str
    to_index: int | None


class _Plan(msgspec.Struct, frozen=True):
    """The fields of `restore_plan.RestorePlan` that concern lineage."""

    target: _Target
    is_automatic: bool = False
    source_as_of_ms: int = 0


def automatic_fork(store: BackupStore, cluster: str) -> Fork | None:
    """Returns None unless `--auto-restore` has created the cluster. Raises SnapshotDamaged."""
    name = f"{cluster}.restore"
    try:
        plan = msgspec.json.decode(store.bucket.read(name), type=_Plan)
    except SnapshotMissing:
        return None
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise SnapshotDamaged(f"{name} in {store.url} can't be read: {error}") from error
    if not plan.is_automatic:
        return None
    return Fork(plan.target.cluster, plan.target.to_index or 0, plan.source_as_of_ms)


def copy_fork(origin: BackupStore, copy: BackupStore, cluster: str) -> None:
    """Copies the plans of the automatic restores that led to the cluster. Without them, it would pass for an
    operator's choice, and prevail over a source that kept running. An unreadable plan must not hold up the
    backups."""
    names: list[str] = []
    with suppress(SnapshotMissing, SnapshotDamaged):
        while (name := f"{cluster}.restore") not in names:
            if (fork := automatic_fork(origin.with_object_errors(), cluster)) is None:
                return
            if not copy.guarded.has(name):
                copy.guarded.rewrite(name, origin.guarded.read(name))
            names.append(name)
            cluster = fork.cluster


def mark_copy(store: BackupStore, cluster: str, original: str) -> None:
    """Marks `cluster` unless it has the store to itself. Raises StoreUnavailable."""
    if set(store.clusters()) - {cluster}:
        store.save(f"{cluster}.original", _Original(original), None)


def original_of(store: BackupStore, cluster: str) -> str | None:
    """Returns the cluster that this one is marked as a copy of."""
    mark, _ = store.load(f"{cluster}.original", _Original)
    return None if mark is None else mark.cluster
