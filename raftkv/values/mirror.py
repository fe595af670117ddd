"""Keeps a copy of a cluster's objects in the mirror. `backup/mirror.py` describes a whole round.

Objects never change, so only new parts are copied. A listing tells which parts the mirror has. If it omits
one, that part is copied again. A part is removed only if the replicated table has forgotten its object.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from raftkv.errors import ValueLost
from raftkv.values.copying import copy_part
from raftkv.values.objects import Objects, parts_in


@dataclass(frozen=True, slots=True)
class Inventory:
    """The table of objects at one moment. `sizes` has those that must exist, by number. `others` are the rest
    of the table, and no object from `next_number` on had been reserved."""

    sizes: dict[int, int]
    others: set[int]
    next_number: int

    def has_forgotten(self, number: int) -> bool:
        return number < self.next_number and number not in self.sizes and number not in self.others


class ValueMirror:
    """The counterpart of `BackupMirror`, with the same rules."""

    def __init__(self, store: Objects, mirror: Objects, step: Callable[[], None] = lambda: None) -> None:
        self._store = store
        self._mirror = mirror
        self._step = step
        self._present: dict[int, set[int]] | None = None  # the parts of each object

    def copy(self, inventory: Inventory) -> list[int]:
        """Returns the objects that are damaged in the store. They must not hold up the others."""
        present, lost = self._parts(), []
        for number, size in inventory.sizes.items():
            parts = present.setdefault(number, set())
            for part in range(parts_in(size)):
                if part not in parts:
                    self._step()
                    try:
                        copy_part(self._store, self._mirror, number, part, size)
                    except ValueLost:
                        lost.append(number)
                        break
                    parts.add(part)
        return lost

    def prune(self, inventory: Inventory) -> None:
        present = self._parts()
        for number in list(filter(inventory.has_forgotten, present)):
            self._step()
            self._mirror.remove_parts((number, part) for part in present[number])
            del present[number]

    def _parts(self) -> dict[int, set[int]]:
        if self._present is None:
            self._present = self._mirror.list_parts()
        return self._present
