"""Copies, fetches and deletes a backup's offloaded values (`--values-in-store`).

A snapshot has only a reference to such a value, whose bytes are in an object of the cluster that wrote it.
Each cluster deletes the objects that it no longer needs, so a restored cluster must get its own copy.
"""

from __future__ import annotations

import time
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, replace

from raftkv.backup.buckets.urls import check_url
from raftkv.backup.layout.markers import has_copied_values, load_move, mark_copied_values
from raftkv.backup.layout.snapshots import PublishedSnapshots, read_object_table
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.reading.recovery import Recovered
from raftkv.backup.reading.replay import Reporter, StepProgress
from raftkv.backup.reading.timeline import Timeline
from raftkv.backup.repair.check import Check, problem_with
from raftkv.backup.tiered.copying import copy_values, describe_lost, live_objects, read_pieces
from raftkv.backup.tiered.objects import Objects
from raftkv.errors import RaftkvError, SnapshotDamaged, SnapshotMissing
from raftkv.kv.machine import Machine
from raftkv.kv.objects import ObjectTable
from raftkv.kv.operations.values import MoveValues, PutReference
from raftkv.levels import WITH_STORED_VALUES
from raftkv.model import BOOTSTRAP_INDEX, Item
from raftkv.restore.locations import new_store_url
from raftkv.storage.snapshot.codec import Manifest
from raftkv.storage.snapshot.store import Reader
from raftkv.system.units import readable_size


@dataclass(frozen=True, slots=True)
class Destination:
    """The URL of a new cluster's store. With `skip_lost`, damaged values don't stop the restore."""

    url: str
    skip_lost: bool = False

    @classmethod
    def at(cls, location: str, skip_lost: bool = False) -> Destination:
        """Takes a user's path or URL. Raises ConfigError if it is malformed, because a restore need not open
        the store, but the new cluster's nodes must."""
        check_url(url := new_store_url(location))
        return cls(url, skip_lost)


def has_values(machine: Machine) -> bool:
    return any(stored.state == "live" for stored in machine.objects.scan())


def snapshot_has_values(reader: Reader, manifest: Manifest) -> bool:
    """Like `has_values`, without loading the snapshot."""
    return any(stored.state == "live" for stored in _object_table(reader, manifest).scan())


def _object_table(reader: Reader, manifest: Manifest) -> ObjectTable:
    if manifest.membership.level < WITH_STORED_VALUES:  # There are no objects, so no chunk is read.
        return ObjectTable([])
    return read_object_table(reader, manifest)


def value_bytes(backup: Timeline, numbers: Collection[int]) -> int | None:
    """Returns the size of the values in these objects of a cluster, or None if damage hides it. The log is
    read only for objects that are newer than the newest snapshot."""
    sizes: dict[int, int] = {}
    newest = backup.catalogue.newest_intact
    try:
        if numbers and newest is not None:
            table = _object_table(backup.snapshots, backup.snapshots.manifest(newest.snapshot))
            sizes = {each.number: each.size for each in table.scan() if each.state != "reserved"}
        if not sizes.keys() >= set(numbers):
            for command in backup.commands_after(BOOTSTRAP_INDEX if newest is None else newest.index):
                if isinstance(command, PutReference):
                    sizes[command.reference.object] = command.reference.length
                elif isinstance(command, MoveValues):
                    sizes[command.object] = command.size
    except (SnapshotDamaged, SnapshotMissing, ValueError):
        return None
    return sum(sizes.get(number, 0) for number in numbers)


def free_unused_values(snapshots: PublishedSnapshots) -> int:
    """Deletes the objects that no snapshot in a directory of `backup create` needs, and returns their number.

    It does nothing in a store that a cluster writes to, because the leader collects the garbage there.
    Objects that are newer than the newest snapshot are kept, because a concurrent `backup create` copies its
    values before its snapshot.
    """
    store, catalogue = snapshots.store, snapshots.catalogue()
    if catalogue.log or not catalogue.snapshots or load_move(store, snapshots.cluster).version is not None:
        return 0
    needed: set[int] = set()
    for upload in catalogue.snapshots:
        try:
            manifest = snapshots.manifest(upload.snapshot)
            table = _object_table(snapshots, manifest)
        except (SnapshotDamaged, SnapshotMissing):
            return 0  # The snapshot may yet be repaired, and could need any of the objects.
        listed = manifest.membership.stores
        if listed is not None and store.id() in {each.id for each in (listed.primary, *listed.copies)}:
            return 0
        needed.update(each.number for each in table.scan() if each.state in ("reserved", "live"))
    objects = Objects(store.bucket, snapshots.cluster)
    stored = objects.list_parts()
    unused = [number for number in stored if number < table.next_number and number not in needed]
    objects.remove_parts((number, part) for number in unused for part in stored[number])
    return len(unused)


def copy_to_cluster(
    recovered: Recovered,
    cluster: str,
    report: Reporter,
    progress: StepProgress,
    *,
    source: BackupStore,
    target: BackupStore,
    skip_lost: bool,
    shared: bool,
    is_copy: bool = False,
    check: Check | None = None,
) -> None:
    """Gives the new `cluster` its own copy of the values. Raises SnapshotDamaged or StoreUnavailable.

    A failed copy is removed, unless it is `shared` with restores on other machines. Those continue an
    unfinished copy, and never repeat a finished one: the cluster may be running already. A drill passes its
    `check`, which records the result in `source`.
    """
    machine = recovered.machine
    old, new = Objects(source.bucket, recovered.cluster), Objects(target.bucket, cluster)
    target.identify(cluster, recorded=None)
    if has_copied_values(target, cluster):
        report(f"values: {target.url} has them already")
        return
    if is_copy and recovered.cluster in target.clusters():
        report(
            f"WARNING: the copy's values go to {target.url}, which has the original's backups. To keep the "
            "two apart, give the copy a store of its own with --snapshots"
        )
    started_at = time.monotonic()
    sizes = live_objects(machine)
    report(f"values: copying {readable_size(sum(sizes.values()))} to {target.url}, for cluster {cluster}")
    try:
        lost = copy_values(machine, old, new, progress)
        if check is not None:
            check.record_values(recovered.cluster, machine, lost, read=sizes)
        if not skip_lost and (problem := problem_with(machine, old, lost)):
            raise SnapshotDamaged(
                f"{problem}. Restore from a mirror, which `cluster recover` takes as --snapshots, or from "
                "another restore point. To discard those values instead, restore with "
                f"--skip-lost-values{_alternatives(source, recovered)}"
            )
        if lost:
            report(f"WARNING: {describe_lost(machine, old, lost)}")
        mark_copied_values(target, cluster)
    except BaseException:
        if not shared:
            with suppress(RaftkvError):
                parts = (name for number, size in sizes.items() for name in new.part_names(number, size))
                target.remove_cluster(cluster, parts)
        raise
    report(f"values: copied and verified in {time.monotonic() - started_at:.1f} s")


def _alternatives(source: BackupStore, recovered: Recovered) -> str:
    """Names the nearest restore points without lost values, if the store has a record of the loss."""
    timeline, index = Timeline(source, recovered.cluster), recovered.machine.applied_index
    if timeline.lacks_values(index) and (nearest := timeline.around(index)):
        return f". Restorable: {'; '.join(map(str, nearest))}"
    return ""


def with_value(item: Item, objects: Objects) -> Item:
    """Fetches an offloaded value. A large one stays a reference, as in the API. Raises ValueLost."""
    if item.reference is None or item.reference.large:
        return item
    return replace(item, value=b"".join(read_pieces(objects, item.reference)), reference=None)
