"""Which value objects a store must have.

The replicated table (`kv/objects.py`) lists every object from its reservation until it has been deleted, and
then forgets it. A job's thread can't read that table, so it gets an inventory (`backup/repair/jobs.py`).

The table forgets an object once the cluster's store no longer needs it. A mirror may need it for longer: for
a snapshot that is pinned only there, or for restore points that the cluster's store has lost. The table's
record of the object is gone by then, but every snapshot contains the table as it was at that time:

    pinned snapshot        base     floor
          |                  |        |==========  every restore point
          |                  needs the objects in the base's table, and all that were reserved later
          needs the objects in its own table

The base is the last snapshot up to the floor of the backups (`backup/expiry/restorable.py`).

A mirror can become the cluster's store, so pinned snapshots there may need forgotten objects too.

A damaged snapshot may be repaired, so it keeps its objects until it is deleted. While its table is
unreadable, any object may be one of them.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final

from raftkv.backup.layout.catalogue import Catalogue
from raftkv.backup.layout.damage import Extent
from raftkv.backup.layout.snapshots import PublishedSnapshots
from raftkv.backup.layout.uploads import Upload
from raftkv.errors import SnapshotDamaged, StoreUnavailable
from raftkv.kv.objects import StoredObject

FIRST_NUMBER: Final = 1  # `ObjectTable.next_number` until an object is reserved


@dataclass(frozen=True, slots=True)
class Inventory:
    """A copy of what the object table listed at one time."""

    sizes: dict[int, int]  # The size of each object that must exist, by number.
    optional: set[int]  # the other objects in the table: those being written, and garbage
    next_number: int  # No object from this one on had been reserved.
    remembered: set[int] = field(default_factory=set)  # those of `sizes` that only a snapshot's table has

    @property
    def ever_had_objects(self) -> bool:
        return self.next_number > FIRST_NUMBER

    def has_forgotten(self, number: int) -> bool:
        is_listed = number in self.optional or (number in self.sizes and number not in self.remembered)
        return number < self.next_number and not is_listed


@dataclass(frozen=True, slots=True)
class _Table:
    """What matters here of one snapshot's table of objects."""

    objects: dict[int, StoredObject]  # by number
    next_number: int

    def uses(self, number: int) -> bool:
        return number in self.objects and self.objects[number].state in ("reserved", "live")


class BackupReferences:
    """Finds the objects that one store's snapshots refer to. It keeps each table while its snapshot is
    listed, since those never change.

    Its methods block, and raise StoreUnavailable.
    """

    def __init__(self, snapshots: PublishedSnapshots) -> None:
        self._snapshots = snapshots
        self._tables: dict[tuple[str, str], _Table | None] = {}  # None if it is unreadable

    def unneeded(self, numbers: Collection[int], catalogue: Catalogue) -> list[int]:
        """Returns those of the forgotten objects that no restorable state refers to."""
        if not numbers:
            return []
        tables = self._read(catalogue, lambda each: each.index <= catalogue.values_floor)
        # Without a base, every restore point since the start is kept. A damaged one may refer to any object.
        if not tables or (base := tables[-1][1]) is None:
            return []
        return _unused((number for number in numbers if number < base.next_number), tables)

    def unpinned(self, numbers: Collection[int], catalogue: Catalogue) -> list[int]:
        """Returns those of the forgotten objects that no pinned snapshot refers to."""
        return _unused(numbers, self._read(catalogue, lambda each: each.pinned))

    def objects(
        self, catalogue: Catalogue, of: Callable[[Upload], object]
    ) -> Iterator[tuple[int, StoredObject]]:
        """Yields the objects in the tables of some snapshots, oldest first, with the snapshot's log index."""
        for index, table in self._read(catalogue, of):
            yield from ((index, each) for each in (() if table is None else table.objects.values()))

    def last_use(self, number: int, states: Extent, catalogue: Catalogue) -> int:
        """Returns a log index in the range `states` after which no key refers to the object. An object that
        has become unused stays unused, so a binary search finds the first snapshot that doesn't need it."""

        def is_unused(upload: Upload) -> bool:
            table = self._known(upload)
            return table is not None and not (number in table.objects and table.objects[number].live)

        uploads = [each for each in catalogue.intact if states.overlaps(each.index, each.index)]
        first_unused = bisect_left(uploads, True, key=is_unused)
        return uploads[first_unused].index - 1 if first_unused < len(uploads) else states.last

    def _read(self, catalogue: Catalogue, of: Callable[[Upload], object]) -> list[tuple[int, _Table | None]]:
        """Returns the log index and the table of some snapshots."""
        listed = {(each.name, each.damage) for each in catalogue.snapshots}
        self._tables = {key: table for key, table in self._tables.items() if key in listed}
        return [(each.index, self._known(each)) for each in filter(of, catalogue.snapshots)]

    def _known(self, upload: Upload) -> _Table | None:
        key = upload.name, upload.damage  # An unreadable table gets another try once it has been repaired.
        if key not in self._tables or not (self._tables[key] or upload.damage):
            self._tables[key] = self._table(upload)
        return self._tables[key]

    def _table(self, upload: Upload) -> _Table | None:
        """Returns None if the snapshot is damaged. If it is intact, the store has only failed for a moment,
        and the error is raised."""
        try:
            objects = self._snapshots.object_table(upload.snapshot)
        except (SnapshotDamaged, StoreUnavailable):
            if not (upload.damage or self._snapshots.verify(upload.snapshot)):
                raise
            return None
        return _Table({each.number: each for each in objects.scan()}, objects.next_number)


def _unused(numbers: Iterable[int], tables: list[tuple[int, _Table | None]]) -> list[int]:
    """Returns the objects that are in none of the tables. An unreadable table counts as having them all."""
    return [number for number in numbers if all(table and not table.uses(number) for _, table in tables)]
