"""Verifies that one backup can be restored, and records any damage that it finds.

The backup commands that verify, download or prune use this. So do drills, whether a command or a node's
schedule starts them.

A state is *intact* if it can be read, and so can the offloaded value of each of its keys.

Damage is recorded in the catalogue. `raftkv backup status` then no longer lists the affected states as
restorable, and the leader tries to repair them in its next repair pass (`replica.py`). Unlike such a pass, a
check needs no running cluster: it learns from the backups themselves which values they need.

A restore judges values by the same rule (`problem_with`), but only reads its source.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import Final

from msgspec.structs import replace

from raftkv.backup.buckets.timeouts import is_permission_denied
from raftkv.backup.layout.catalogue import LOST_VALUES, Catalogue, with_findings
from raftkv.backup.layout.damage import NO_END, VALUES_UNVERIFIED, Damage, Extent
from raftkv.backup.layout.markers import report_suspects
from raftkv.backup.layout.snapshots import PublishedSnapshots, read_object_table
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.reading.recovery import Recovered, Target, recover
from raftkv.backup.reading.replay import Reporter, StepProgress
from raftkv.backup.reading.timeline import Timeline
from raftkv.backup.repair.backups import StoredBackups
from raftkv.backup.tiered.copying import (
    THREADS,
    Lost,
    copy_values,
    describe_lost,
    live_objects,
    lost_keys,
    referring,
    verify_values,
)
from raftkv.backup.tiered.inventory import BackupReferences
from raftkv.backup.tiered.objects import DIGEST_MISMATCH, UNANSWERED, Objects
from raftkv.errors import RaftkvError, SnapshotDamaged, SnapshotMissing, StoreUnavailable, ValueLost
from raftkv.kv import record
from raftkv.kv.machine import Machine
from raftkv.kv.objects import ObjectTable, StoredObject
from raftkv.kv.record import Key, Record
from raftkv.storage.snapshot import loader
from raftkv.storage.snapshot.codec import Manifest
from raftkv.storage.snapshot.store import Reader

# A serving node checks snapshots too, and has no memory for a second copy of its keys. So a snapshot is read
# once for each batch of its objects that about this many keys refer to.
KEYS_AT_ONCE: Final = 250_000


def problem_with(machine: Machine, objects: Objects, lost: Lost) -> str:
    """Says why a state without the `lost` objects is not intact, or returns "". A loss that affects only the
    revision history is ignored."""
    if not lost or next(lost_keys(machine, objects, lost), None) is None:
        return ""
    return describe_lost(machine, objects, lost)


@dataclass(frozen=True, slots=True)
class Check:
    """Checks backups in `store`. The methods block, and raise StoreUnavailable if the store can't be read.
    That it can't be written is no error, because a user may only be allowed to read."""

    store: BackupStore
    report: Reporter = lambda _: None
    progress: StepProgress = lambda *_: None
    on_lost_key: Callable[[Key], None] | None = None
    threads: int = THREADS

    def snapshot(self, cluster: str, name: str) -> Manifest:
        """Checks a snapshot with its values. Raises SnapshotMissing or SnapshotDamaged."""
        try:
            return self._snapshot(cluster, name)
        except SnapshotDamaged as error:
            if any(each.snapshot == name for each in self.store.catalogue(cluster).snapshots):
                raise
            raise SnapshotMissing(f"{name} was deleted while it was being read: check a newer one") from error

    def _snapshot(self, cluster: str, name: str) -> Manifest:
        snapshots = self._snapshots(cluster)
        was_damaged = snapshots.catalogue().snapshot(name).damage
        try:
            manifest = loader.verify(snapshots, name, partial(self.progress, "reading the snapshot"))
        except SnapshotDamaged:
            self.record_snapshot(cluster, name)
            raise
        if was_damaged:
            self.record_snapshot(cluster, name)
        if problem := self.problem_with_snapshot_values(manifest):
            raise SnapshotDamaged(problem)
        return manifest

    def state(self, target: Target) -> Recovered:
        """Restores the target into memory, and records the snapshots and log entries that were unreadable.
        Pass the resulting machine to `problem_with_values` to check its offloaded values. Raises like
        `recover`."""
        suspects: set[tuple[str, int]] = set()
        try:
            return recover(self.store, target, self.report, self.progress, suspects.add)
        finally:
            for cluster, index in sorted(suspects):
                with _if_possible():
                    StoredBackups(self.store.for_recording_damage(), cluster).verify_state(index)

    def log_after(self, cluster: str, start: int, later: Collection[StoredObject] = ()) -> str:
        """Unless a snapshot is newer, reads the log after `start`, and returns why the latest state can't be
        restored, or "". Unlike `state`, this needs little memory, but it can't tell which offloaded values
        that state needs. A node can, and passes the objects that are newer than the snapshot as `later`."""
        timeline, index = Timeline(self.store, cluster), start
        if any(each.index > index for each in timeline.catalogue.intact):
            return ""
        if index < timeline.last_index and (log := timeline.chain_with(index + 1)) is not None:
            with suppress(SnapshotDamaged):
                for log_range in timeline.log.walk(log, index, timeline.newest):
                    index = log_range.head.last
        if index < timeline.last_index and timeline.is_current():
            with _if_possible():
                StoredBackups(self.store.for_recording_damage(), cluster).verify_state(index + 1)
            return f"entry {index + 1} of the log in {self.store.url} is missing or damaged"
        if timeline.end_is_unknown and timeline.catalogue.written_by_format > 1:
            return f"the newest part of the log in {self.store.url} is missing or damaged"
        objects = Objects(self.store.guarded, cluster)
        archived = timeline.last_revision  # The backup still needs a value that was replaced after this.
        in_use = (each for each in later if each.live or each.revision > archived)
        sizes = {each.number: each.size for each in in_use if each.first_index <= index}
        if sizes and (lost := verify_values(Machine(), objects, self.progress, self.threads, sizes)):
            with _if_possible():
                report_suspects(self.store, cluster, lost)
            return str(lost[min(lost)])
        return LOST_VALUES if index > start and timeline.lacks_values(index) else ""

    def problem_with_values(self, cluster: str, machine: Machine) -> str:
        """Verifies the offloaded values of a state, and records any damage. Returns why the state is not
        intact, or "" if it is."""
        return self._problem_with_objects(cluster, machine, live_objects(machine), copy_to=None)

    def problem_with_snapshot_values(
        self, manifest: Manifest, copy_to: Objects | None = None, reader: Reader | None = None
    ) -> str:
        """Like `problem_with_values`, for a snapshot in the store or in `reader`. With `copy_to`, it also
        copies the values there. Raises SnapshotDamaged if the snapshot itself is unreadable."""
        reader = reader or self._snapshots(manifest.cluster)
        batches = _batches(reader, reader.manifest(manifest.id))
        problems = [
            self._problem_with_objects(manifest.cluster, machine, sizes, copy_to)
            for machine, sizes in batches
        ]
        return next(filter(None, problems), "")

    def _problem_with_objects(
        self, cluster: str, machine: Machine, sizes: dict[int, int], copy_to: Objects | None
    ) -> str:
        objects = Objects(self.store.guarded, cluster)
        if copy_to is None:
            lost = verify_values(machine, objects, self.progress, self.threads, sizes)
        else:
            lost = copy_values(machine, objects, copy_to, self.progress, sizes, self.threads)
        # A copy skips what its target has already, so its success proves nothing about this store.
        self.record_values(cluster, machine, lost, read=sizes if copy_to is None else ())
        if lost and self.on_lost_key is not None:
            for key in lost_keys(machine, objects, lost):
                self.on_lost_key(key)
        return problem_with(machine, objects, lost)

    def record_snapshot(self, cluster: str, name: str) -> None:
        """Records which of the snapshot's chunks are damaged, if any, because other snapshots may share
        them."""
        with _if_possible():
            PublishedSnapshots(self.store.for_recording_damage(), cluster).verify(name)

    def record_values(self, cluster: str, machine: Machine, lost: Lost, read: Collection[int]) -> None:
        """Records the `lost` objects as damaged, and the other ones that were `read` as readable."""
        if lost and self.store.id() is None:  # In a directory that is not mounted, everything seems missing.
            raise StoreUnavailable(
                f"{self.store.url} was not found: is it still mounted?", reason="other_store"
            )
        with _if_possible():
            catalogue, index = self.store.catalogue(cluster), machine.applied_index
            # An expired state has not lost its values: retention has deleted them.
            if not (lost or catalogue.damaged_values) or not catalogue.has_state(Extent(index, index)):
                return
            used = {number for number, _, _ in chain.from_iterable(referring(machine, {*read, *lost}))}
            proven = {number: error for number, error in lost.items() if _is_proven(error)}
            found = list(self._damage_of(catalogue, machine, proven, used))
            unused = {each.number for each in catalogue.damaged_values} - live_objects(machine).keys()
            decide = partial(
                _with_values,
                index=index,
                found=found,
                readable=set(read) - lost.keys(),
                unused=(unused | {*read, *lost}) - used,
            )
            self.store.record_finding(cluster, ("values", index, min(lost, default=0)), decide)
            # A repair pass that is already running may overwrite this record, so the objects are also
            # reported for the leader's next pass to read.
            if lost:
                report_suspects(self.store, cluster, lost)

    def _damage_of(
        self, catalogue: Catalogue, machine: Machine, lost: Lost, used: Collection[int]
    ) -> Iterator[Damage]:
        """A lost object affects every state from its creation until one that is known to do without it."""
        tables = BackupReferences(self._snapshots(catalogue.cluster))
        for number, error in lost.items():
            stored = machine.objects.get(number)
            assert stored is not None
            states = Extent(stored.first_index, NO_END if number in used else machine.applied_index - 1)
            last = tables.last_use(number, states, catalogue)
            is_lost = error.problem != UNANSWERED
            yield Damage("value", str(number), states.first, last, error.problem, is_lost, error.part)

    def _snapshots(self, cluster: str) -> PublishedSnapshots:
        return PublishedSnapshots(self.store.with_object_errors(), cluster)


def _is_proven(error: ValueLost) -> bool:
    """Whether the error proves damage. A denied read or an unknown encryption key does not, because the nodes
    may have a permission or a key that this process lacks."""
    return error.reason != "other_key" and not is_permission_denied(error.__cause__)


def _if_possible() -> AbstractContextManager[None]:
    """Ignores a failure to record damage, which must not hide the result of the check."""
    return suppress(RaftkvError)


def _with_values(
    known: Catalogue, index: int, found: list[Damage], readable: set[int], unused: set[int]
) -> Catalogue:
    """Updates the record after a check of the state at `index`, which has no key in the `unused` objects."""
    entries = {each.key: each for each in known.damage}
    for each in found:  # The leader's own entry is more exact, unless it lacks this state.
        old = entries.get(each.key)
        if old is None or (each.extent.overlaps(index, index) and not old.extent.overlaps(index, index)):
            entries[each.key] = each
    for each in known.damaged_values:
        # A digest mismatch is found per key. It may affect a key that this state doesn't have, so a
        # successful check of this state does not clear it.
        if each.number in readable and each.problem != DIGEST_MISMATCH:
            del entries[each.key]
        elif each.number in unused and each != VALUES_UNVERIFIED and each.first < index <= each.last:
            entries[each.key] = replace(each, last=index - 1)  # Once no key uses an object, none will again.
    return with_findings(known, tuple(entries.values()))


def _batches(snapshots: Reader, manifest: Manifest) -> Iterator[tuple[Machine, dict[int, int]]]:
    """Divides a snapshot's objects into batches. For each, yields a machine with only the keys that use those
    objects, and the objects' sizes by number."""
    table = read_object_table(snapshots, manifest)
    sizes = [(each.number, each.size) for each in table.scan() if each.state == "live"]
    count = max(1, min(len(sizes), manifest.keys // KEYS_AT_ONCE))
    for first in range(count):
        batch = dict(sizes[first::count])
        yield _users_of(batch, table, snapshots, manifest), batch


def _users_of(numbers: Collection[int], table: ObjectTable, snapshots: Reader, manifest: Manifest) -> Machine:
    machine = Machine()
    machine.advance(manifest.index)
    machine.objects = table

    def is_user(found: Record) -> bool:
        return record.is_reference(found) and record.reference_fields(found)[0] in numbers

    if numbers and (users := loader.select_items(snapshots, manifest, is_user)):
        keys = sorted(users)
        machine.items.extend(keys, [users[key] for key in keys])
    return machine
