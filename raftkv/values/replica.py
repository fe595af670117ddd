"""The one job that gives a store what it should have, from any other store.

The cluster's store, its mirror and the target of a move are all replicas. One that is new, was lost or went
back to an older copy is simply behind:

    catch_up   copies the values, and then the snapshots and the log that refer to them
    heal       reads the backups that are due, and repairs those that are damaged (`backup/repair.py`)

Neither deletes anything. `scrub.py` reads the values, since it compares their copies with the keys' digests.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property, partial
from typing import NamedTuple

from raftkv.backup.catalogue import Catalogue
from raftkv.backup.failures import unless_full
from raftkv.backup.mirror import BackupMirror, Point
from raftkv.backup.repair import Repair
from raftkv.backup.schedule import Batch
from raftkv.backup.snapshots import PublishedSnapshots
from raftkv.backup.store import BackupStore
from raftkv.errors import ValueLost
from raftkv.levels import WITH_STORE_LIST
from raftkv.values.backed_up import BackedUp
from raftkv.values.copying import supply_part
from raftkv.values.inventory import Inventory
from raftkv.values.jobs import RELIST_S, Job, Member
from raftkv.values.objects import Objects, parts_in

log = logging.getLogger("raftkv.values")


class Healed(NamedTuple):
    scrubbed: Batch
    losses: tuple[str, ...]  # what is still lost


class _Attempt(NamedTuple):
    """A repair from `sources` that has left these `losses`."""

    losses: tuple[str, ...]
    sources: Sequence[BackupStore]


class Replica:
    """Fills and repairs one store.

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
        self._repair = Repair(store, cluster, job.step)
        self._made_at = time.monotonic()
        self._listed_for_ms: int | None = None  # `Catalogue.damaged_ms` as of the last listing
        # A repair is not repeated while nothing has changed that could help it.
        self._beyond_repair: _Attempt | None = None
        # The catalogue at the last repair, if the store had no room for that. Once the catalogue differs, the
        # store takes writes again.
        self._catalogue_when_full: Catalogue | None = None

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
        Returns the objects that no store has. See `BackupMirror.copy` for `spares`."""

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

    def heal(self, sources: Sequence[BackupStore], interval_s: float, level: int) -> Healed:
        """Reads the backups that are due, and repairs the damaged ones from `sources`. Blocks.

        The sources must have this cluster's history. `level` is the cluster's protocol level.
        """
        catalogue = self._look_for_missing()
        scrubbed = self._repair.scrub(catalogue, int(interval_s * 1000))
        losses = self._catalogue().losses if scrubbed.numbers else catalogue.losses
        is_futile = _Attempt(losses, sources) == self._beyond_repair or catalogue == self._catalogue_when_full
        if losses and not is_futile:
            self._repair_from(catalogue, sources, level)
            found, losses = ", ".join(losses), self._catalogue().losses
            log.warning("backup_damaged store=%s found=%s left=%d", self.store.url, found, len(losses))
        if not losses:
            self._beyond_repair = None
        return Healed(scrubbed, losses)

    def _look_for_missing(self) -> Catalogue:
        """Lists the store in the first round, and after each new damage. Returns the current catalogue."""
        catalogue = self._catalogue()
        if self._listed_for_ms is None:
            self._repair.verify_unlisted()
            self._listed_for_ms, catalogue = catalogue.damaged_ms, self._catalogue()
        if catalogue.damaged_ms != self._listed_for_ms:  # A store seldom loses only one object.
            self._repair.verify_unlisted(whole_log=True)
            catalogue = self._catalogue()
            self._listed_for_ms = catalogue.damaged_ms
        return catalogue

    def _repair_from(self, catalogue: Catalogue, sources: Sequence[BackupStore], level: int) -> None:
        self._catalogue_when_full = catalogue  # It stays set if the block ends early.
        with unless_full():
            self._repair.restore_snapshots(sources)
            # An older member would take a patched log for a broken chain.
            self._repair.restore_log(sources if level >= WITH_STORE_LIST else ())
            self._beyond_repair = _Attempt(self._catalogue().losses, sources)
            self._catalogue_when_full = None

    def _catalogue(self) -> Catalogue:
        return self.store.catalogue(self._objects.cluster)
