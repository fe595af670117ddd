"""Runs the rounds of the mirror on the leader. `backup/mirror.py` describes a round."""

from __future__ import annotations

import time
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from raftkv.backup.catalogue import Catalogue, Retention
from raftkv.backup.failures import is_full
from raftkv.backup.mirror import BackupMirror, Point, has_expired, identify_mirror
from raftkv.backup.status import MirrorStatus
from raftkv.backup.store import BackupStore
from raftkv.errors import RaftkvError, SnapshotDamaged, StoreUnavailable
from raftkv.model import Membership, StoreIdentity
from raftkv.values.backed_up import BackedUp
from raftkv.values.jobs import RELIST_S, Job, Member, take_inventory
from raftkv.values.mirror import Inventory, ValueMirror
from raftkv.values.objects import Objects
from raftkv.values.store import ValueStore

PRUNE_S: Final = 600.0  # between checks of the retention while the store's catalogue does not change


@dataclass(slots=True)
class _Copiers:
    """They remember what the mirror has, so they last only until an error, a move or `RELIST_S`."""

    store: StoreIdentity
    backups: BackupMirror
    values: ValueMirror
    backed_up: BackedUp  # in the mirror
    backed_up_in_store: BackedUp
    is_new: bool = True
    made_at: float = field(default_factory=lambda: time.monotonic())
    copied_index: int = 0  # where the mirror's log ended after the last round
    was_filled: bool = False  # whether the mirror had any backup after the last round
    pruned_for: Catalogue | None = None  # the store's catalogue at the last pruning
    pruned_at: float = 0.0


class Mirroring:
    def __init__(
        self, mirror: BackupStore, keep: Retention, values: ValueStore, member: Member, job: Job
    ) -> None:
        self._mirror = mirror
        self._keep = keep
        self._values = values
        self._member = member
        self._job = job
        self._copiers: _Copiers | None = None
        self._mirrored_at: float | None = None  # when the last complete round began; monotonic

    def status(self) -> MirrorStatus:
        lag_s = None if self._mirrored_at is None else time.monotonic() - self._mirrored_at
        return MirrorStatus(self._mirror.url, lag_s, self._job.problem(), self._values.unmirrored_bytes)

    async def round(self) -> bool:
        """Returns True if the next round is due at once."""
        membership, copiers, self._copiers = self._member.committed_membership(), self._copiers, None
        if self._job.term is None or membership is None or membership.store is None:
            self._mirrored_at, self._values.unmirrored_bytes = None, 0
            self._values.mirror_is_failing = False
            return False
        if self._values.stores.mirror_of(membership.store) is None:
            return False  # The alarm about this node's flags says why.
        if (
            copiers is None
            or copiers.store != membership.store
            or time.monotonic() > copiers.made_at + RELIST_S
        ):
            copiers = self._new_copiers(membership, membership.store)
        try:
            return await self._round(membership.cluster, copiers)
        except StoreUnavailable:
            self._values.mirror_is_failing = True
            raise

    def _new_copiers(self, membership: Membership, recorded: StoreIdentity) -> _Copiers:
        cluster, step = membership.cluster, self._job.step
        backups = BackupMirror(self._values.stores.of(recorded), self._mirror, cluster, step)
        values = ValueMirror(self._values.objects(membership), Objects(self._mirror.bucket, cluster), step)
        return _Copiers(
            recorded, backups, values, BackedUp(backups.snapshots), BackedUp(backups.source_snapshots)
        )

    async def _round(self, cluster: str, copiers: _Copiers) -> bool:
        job, values, began = self._job, self._values, time.monotonic()
        store, unmirrored_bytes = values.stores.of(copiers.store), values.unmirrored_bytes
        await job.call(partial(store.check, cluster, copiers.store))
        if not values.may_delete():
            return False
        await job.call(partial(identify_mirror, store, copiers.store, self._mirror, cluster))
        point = await job.call(partial(copiers.backups.read, lambda: self._member.machine.applied_index))
        if copiers.was_filled and not (point.mirrored.uploads or point.mirrored_newest):
            return True  # The mirror was replaced by an empty one, so it has to be listed again.
        if copiers.copied_index > (0 if point.mirrored_newest is None else point.mirrored_newest.last):
            return True  # The same holds for a mirror that went back to an older copy.
        copiers.values.add(values.take_mirrored_packs())
        inventory = await take_inventory(self._member, point.catalogue)
        now_log_ms = self._member.log_time_ms()
        damage = await job.call(partial(self._work, cluster, copiers, point, inventory, now_log_ms))
        values.suspects.update(inventory.sizes.keys() & copiers.values.take_suspects())
        values.unmirrored_bytes -= unmirrored_bytes
        values.mirror_is_failing = False
        self._copiers, self._mirrored_at = copiers, began
        if damage is not None:
            raise damage
        return False

    def _work(
        self, cluster: str, copiers: _Copiers, point: Point, inventory: Inventory, now_log_ms: int
    ) -> SnapshotDamaged | None:
        """Runs in the thread. Returns the error of a snapshot that can't be copied."""
        damage = None
        try:
            copiers.values.copy(copiers.backed_up_in_store.with_pinned(inventory, point.catalogue))
            copiers.backups.copy(point)
        except SnapshotDamaged as error:
            damage = error
        except RaftkvError as error:
            if is_full(error):
                self._make_room(copiers, point, inventory, now_log_ms)
            raise
        if copiers.is_new:
            self._mirror.set_successor(cluster, "")
        copiers.is_new = False
        copiers.copied_index = 0 if point.newest is None else point.newest.last
        copiers.was_filled = bool(point.mirrored.uploads or point.mirrored_newest)
        has_new_garbage = copiers.values.has_newly_forgotten(inventory)
        if (
            has_new_garbage
            or point.catalogue != copiers.pruned_for
            or time.monotonic() > copiers.pruned_at + PRUNE_S
        ):
            self._prune(copiers, point, inventory, now_log_ms)
        return damage

    def _prune(self, copiers: _Copiers, point: Point, inventory: Inventory, now_log_ms: int) -> None:
        left = copiers.backups.prune(point, self._keep, now_log_ms, has_values=inventory.next_number > 1)
        copiers.values.remove(copiers.backed_up.unneeded(copiers.values.forgotten(inventory), left))
        copiers.pruned_for, copiers.pruned_at = point.catalogue, time.monotonic()

    def _make_room(self, copiers: _Copiers, point: Point, inventory: Inventory, now_log_ms: int) -> None:
        """A full mirror takes no newer snapshot, so its last one would keep deleted values for ever."""
        if has_expired(point, self._keep, now_log_ms):
            copiers.values.remove(
                copiers.backed_up.unpinned(copiers.values.forgotten(inventory), point.mirrored)
            )
        self._prune(copiers, point, inventory, now_log_ms)
