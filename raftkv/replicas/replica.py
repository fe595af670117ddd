"""Gives a store the values and backups that it lacks, from other stores.

The cluster's store, its mirror and the target of a move are all replicas. One that is new, was lost or went
back to an older copy is simply behind. `catch_up` copies the values first, and then the snapshots and the log
that refer to them, so the store does not offer a backup before its values were copied.

Damage to what a store already has is found elsewhere: by `repair.py` in backups, and by `scrub.py` in values.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property, partial

from raftkv.backup.layout.snapshots import PublishedSnapshots
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.mirror import BackupMirror, Point
from raftkv.errors import ValueLost
from raftkv.replicas.jobs import RELIST_S, Job, Member
from raftkv.replicas.repair import Healer
from raftkv.values.copying import supply_part
from raftkv.values.inventory import BackedUp, Inventory
from raftkv.values.objects import Objects, parts_in


class Replica:
    """Fills one store.

    It remembers what `store` has, so replace it once it `is_stale`, and after an error of the store.

    `origin` is the store whose backups it gets, if any. Without `trusts_listing`, a part counts only once it
    was read, as it must before another store is given up. The methods raise StoreUnavailable or StoreFenced.
    """

    def __init__(
        self,
        store: BackupStore,
        cluster: str,
        member: Member,
        job: Job,
        *,
        origin: BackupStore | None = None,
        trusts_listing: bool = True,
    ) -> None:
        self.store = store
        self.origin = origin
        self.backups = BackupMirror(origin or store, store, cluster, job.step)
        self._objects = Objects(store.bucket, cluster)
        self._member = member
        self._job = job
        self._trusts_listing = trusts_listing
        self._pinned = BackedUp(PublishedSnapshots((origin or store).with_object_errors(), cluster))
        self.healer = Healer(store, cluster, job.step)
        self._made_at = time.monotonic()

    @property
    def is_stale(self) -> bool:
        return time.monotonic() > self._made_at + RELIST_S

    @cached_property
    def parts(self) -> dict[int, set[int]]:
        """The parts that the store is known to have, by object. The first use blocks."""
        return self._objects.list_parts() if self._trusts_listing else {}

    async def point(self) -> Point:
        """Notes which backups the origin and this store have now. See `BackupMirror.read`."""
        return await self._job.call(partial(self.backups.read, lambda: self._member.machine.applied_index))

    async def catch_up(
        self,
        sources: Sequence[BackupStore],
        inventory: Inventory,
        point: Point | None,
        spares: Sequence[BackupStore] = (),
    ) -> list[int]:
        """Copies the values, and the origin's backups up to `point`, which must be older than `inventory`.
        Without a point, it copies only values. Returns the objects that no store has.

        Values come from `sources`. `spares` are searched for the missing parts of a damaged snapshot."""

        def copy() -> list[int]:
            needed = inventory if point is None else self._pinned.with_pinned(inventory, point.catalogue)
            missing = self._fill(
                needed.sizes, [Objects(each.bucket, self._objects.cluster) for each in sources]
            )
            if point is not None:
                self.backups.copy(point, spares)
            return [number for number in missing if number in inventory.sizes]

        return await self._job.call(copy)

    def _fill(self, sizes: Mapping[int, int], sources: Sequence[Objects]) -> list[int]:
        """Copies the parts that the store lacks. Returns the objects with a part that no source has."""
        missing = set()
        for number, size in sizes.items():
            present = self.parts.setdefault(number, set())
            for part in range(parts_in(size)):
                if part not in present:
                    self._job.step()
                    try:
                        supply_part(self._objects, sources, number, part, size)
                        present.add(part)
                    except ValueLost:
                        missing.add(number)
        return sorted(missing)

    def remove(self, numbers: Iterable[int]) -> None:
        """Deletes these objects from the store. Blocks."""
        for number in numbers:
            self._job.step()
            self._objects.remove_parts((number, part) for part in self.parts[number])
            del self.parts[number]
