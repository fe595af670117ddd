"""Decides whether a backup still needs a value object (`raftkv/backup/tiered`). No I/O.

An object can be referenced from the log entry that makes it live until the entry that retires it. A backup
needs it if the state after any entry in that interval can be restored:

    pinned snapshot            floor
          |                      |==========  every restore point, including those that are not uploaded yet
      [--kept--)  [--garbage--) [--kept--)    objects

The *floor* is the oldest log index from which every state must be restorable.

The log is pruned only in whole ranges, so it may begin before the floor. The values of those restore points
may be gone. The catalogue therefore records the floor, and `raftkv backup status` does not offer earlier
restore points.

The floor rises only after a newer snapshot is uploaded, which is impossible if the store is full. In a full
store, an object therefore also expires by age: if it was retired before the backup window began, it is kept
only for a pinned snapshot.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from msgspec.structs import replace

from raftkv.backup.layout.catalogue import Catalogue
from raftkv.backup.layout.damage import NO_END
from raftkv.kv.objects import StoredObject


@dataclass(frozen=True, slots=True)
class Restorable:
    """The log indexes that can be restored: all from `floor` on, and those of `snapshots`. An object that was
    retired before the log time `expired_ms` is needed only by the snapshots at the `pinned` indexes.

    This set only shrinks, so a stale instance is safe. The default keeps every object.
    """

    floor: int = 0
    snapshots: tuple[int, ...] = ()
    pinned: tuple[int, ...] = ()
    expired_ms: int = 0

    @classmethod
    def of(cls, catalogue: Catalogue, expired_ms: int = 0) -> Restorable:
        floor = catalogue.values_floor
        uploads = [upload for upload in catalogue.uploads if upload.state != "gone"]
        return cls(
            floor=floor,
            snapshots=tuple(upload.index for upload in uploads if upload.index < floor),
            pinned=tuple(upload.index for upload in uploads if upload.pinned),
            expired_ms=expired_ms,
        )

    def needs(self, first_index: int, retired_index: int) -> bool:
        """Whether to keep an object that only the states in [first_index, retired_index) can reference."""
        return retired_index > self.floor or any(
            first_index <= index < retired_index for index in self.snapshots
        )

    def has_expired(self, retired: StoredObject) -> bool:
        """Whether a full store may delete the object, even if it `needs` it."""
        return retired.time_ms < self.expired_ms and not self.is_pinned(retired)

    def is_pinned(self, retired: StoredObject) -> bool:
        return any(retired.first_index <= index < retired.retired_index for index in self.pinned)


def raise_floor(catalogue: Catalogue, index: int) -> Catalogue:
    return replace(catalogue, values_floor=max(catalogue.values_floor, index))


def needed_by(catalogue: Catalogue, first_index: int = NO_END) -> Callable[[StoredObject], bool]:
    """Returns a predicate that is true for live objects, and for those that a backup in the catalogue refers
    to. The states from `first_index` on count as backups even if they have not been uploaded yet.
    """
    starts = [*(chain.first - 1 for chain in catalogue.log), *(each.index for each in catalogue.snapshots)]
    restorable, oldest = Restorable.of(catalogue), min([first_index, *starts])
    return lambda each: (
        each.state == "live"
        or (each.retired_index > oldest and restorable.needs(each.first_index, each.retired_index))
    )
