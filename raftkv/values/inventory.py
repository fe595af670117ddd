"""Which objects of values a store must have.

The replicated table (`kv/objects.py`) lists every object from its reservation until it has been deleted, and
then *forgets* it. A job's thread can't read that table, so it gets an inventory (`jobs.take_inventory`).
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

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
