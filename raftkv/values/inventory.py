"""Which objects of values a store must have.

The replicated table (`kv/objects.py`) lists every object from its reservation until it has been deleted, and
then *forgets* it. A job's thread can't read that table, so it gets an inventory (`jobs.take_inventory`).

The table forgets an object once the cluster's store no longer needs it. A mirror may need it for longer: for
a pin of its own, or for moments that the store has lost. The table's record of the object is gone by then,
but every snapshot has the table of its time:

    pinned snapshot        base     floor
          |                  |        |==========  every moment
          needs the objects in its table     needs those in the base's table, and all that were reserved later

A mirror can become the cluster's store, so a store's pins may need forgotten objects too.

A damaged snapshot may be repaired, so it keeps its objects until it is deleted. While its table is
unreadable, any object may be one of them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, replace
from typing import Final

from raftkv.backup.layout.catalogue import Catalogue
from raftkv.backup.layout.snapshots import PublishedSnapshots
from raftkv.backup.layout.uploads import Upload
from raftkv.errors import SnapshotDamaged, StoreUnavailable
from raftkv.values.objects import Objects, parts_in

FIRST_NUMBER: Final = 1  # `ObjectTable.next_number` until an object is reserved


@dataclass(frozen=True, slots=True)
class Inventory:
    """The table at one moment."""

    sizes: dict[int, int]  # of the objects that must exist, by number
    optional: set[int]  # the other objects in the table: those being written, and garbage
    next_number: int  # No object from this one on had been reserved.

    @property
    def ever_had_objects(self) -> bool:
        return self.next_number > FIRST_NUMBER

    def has_forgotten(self, number: int) -> bool:
        return number < self.next_number and number not in self.sizes and number not in self.optional

    def absent_from(self, store: Objects) -> list[int]:
        """Returns the objects that must exist, but have a part that the store does not list. Blocks."""
        listed = store.list_parts()
        return [number for number, size in self.sizes.items() if len(listed.get(number, ())) < parts_in(size)]


@dataclass(frozen=True, slots=True)
class _Table:
    """What matters here of one snapshot's table of objects."""

    in_use: frozenset[int]  # the numbers of the reserved and the live objects
    live_sizes: dict[int, int]  # by number
    next_number: int


class BackedUp:
    """Answers for one store, and keeps the tables of its last answer, since snapshots never change.

    Its methods block, and raise StoreUnavailable.
    """

    def __init__(self, snapshots: PublishedSnapshots) -> None:
        self._snapshots = snapshots
        self._tables: dict[str, _Table | None] = {}  # by the name of the upload; None if it is unreadable

    def unneeded(self, numbers: Collection[int], catalogue: Catalogue) -> list[int]:
        """Returns those of the forgotten objects that no restorable state refers to."""
        if not numbers:
            return []
        tables = self._read(each for each in catalogue.snapshots if each.index <= catalogue.values_floor)
        if not tables:  # Every moment since the start is kept.
            return []
        base = tables[-1]
        if base is None:  # It is damaged, and may refer to any object.
            return []
        return _unused((number for number in numbers if number < base.next_number), tables)

    def unpinned(self, numbers: Collection[int], catalogue: Catalogue) -> list[int]:
        """Returns those of the forgotten objects that no pinned snapshot refers to."""
        return _unused(numbers, self._read(each for each in catalogue.snapshots if each.pinned))

    def with_pinned(self, inventory: Inventory, catalogue: Catalogue) -> Inventory:
        """Adds the objects of the pinned snapshots, which a copy of this store needs too."""
        sizes: dict[int, int] = {}
        if inventory.ever_had_objects:
            for table in filter(None, self._read(each for each in catalogue.snapshots if each.pinned)):
                sizes |= table.live_sizes
        return replace(inventory, sizes=inventory.sizes | sizes)

    def _read(self, uploads: Iterable[Upload]) -> list[_Table | None]:
        """Returns the uploads' tables, and drops all others from the cache."""
        self._tables = {each.name: self._tables.get(each.name) or self._table(each) for each in uploads}
        return list(self._tables.values())

    def _table(self, upload: Upload) -> _Table | None:
        """Returns None if the snapshot is damaged. If it is intact, the store has only failed for a moment,
        and the error is raised."""
        try:
            objects = self._snapshots.object_table(upload.snapshot)
        except (SnapshotDamaged, StoreUnavailable):
            if not (upload.damage or self._snapshots.verify(upload.snapshot)):
                raise
            return None
        in_use = frozenset(each.number for each in objects.scan() if each.state in ("reserved", "live"))
        live_sizes = {each.number: each.size for each in objects.scan() if each.state == "live"}
        return _Table(in_use, live_sizes, objects.next_number)


def _unused(numbers: Iterable[int], tables: list[_Table | None]) -> list[int]:
    """Returns the objects that are in none of the tables. An unreadable table counts as having them all."""
    return [number for number in numbers if all(table and number not in table.in_use for table in tables)]
