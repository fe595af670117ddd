"""Keeps a copy of a cluster's objects in the mirror. `backup/mirror.py` describes a whole round.

Objects never change, so only new parts are copied. A listing tells which parts the mirror has. If it omits
one, that part is copied again. A part is removed only if the replicated table has forgotten its object, and
the mirror's own backups don't need it (`backed_up.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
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

    def absent_from(self, store: Objects) -> list[int]:
        """Returns the objects that must exist, but have a part that the store does not list. Blocks."""
        listed = store.list_parts()
        return [number for number, size in self.sizes.items() if len(listed.get(number, ())) < parts_in(size)]


class ValueMirror:
    """The counterpart of `BackupMirror`, with the same rules."""

    def __init__(self, store: Objects, mirror: Objects, step: Callable[[], None] = lambda: None) -> None:
        self._store = store
        self._mirror = mirror
        self._step = step
        self._present: dict[int, set[int]] | None = None  # the parts of each object
        self._suspects: list[int] = []
        self._forgotten: list[int] = []

    def copy(self, inventory: Inventory) -> None:
        """An object that is damaged in the store becomes a suspect, and does not hold up the others."""
        present = self._parts()
        for number, size in inventory.sizes.items():
            parts = present.setdefault(number, set())
            for part in range(parts_in(size)):
                if part not in parts:
                    self._step()
                    try:
                        copy_part(self._store, self._mirror, number, part, size)
                    except ValueLost:
                        self._suspects.append(number)
                        break
                    parts.add(part)

    def add(self, sizes: Mapping[int, int]) -> None:
        """Notes the objects that the mover has written to the mirror. Does not block."""
        if self._present is not None:
            self._present.update({number: set(range(parts_in(size))) for number, size in sizes.items()})

    def take_suspects(self) -> list[int]:
        """Returns the objects that the scrub should check in the store."""
        suspects, self._suspects = self._suspects, []
        return suspects

    def forgotten(self, inventory: Inventory) -> list[int]:
        """Returns the mirror's objects that are no longer in the table."""
        self._forgotten = list(filter(inventory.has_forgotten, self._parts()))
        return self._forgotten

    def has_newly_forgotten(self, inventory: Inventory) -> bool:
        """Whether `forgotten` would return an object that it did not return last time."""
        known = set(self._forgotten)
        return any(inventory.has_forgotten(number) and number not in known for number in self._parts())

    def remove(self, numbers: Iterable[int]) -> None:
        present = self._parts()
        for number in numbers:
            self._step()
            self._mirror.remove_parts((number, part) for part in present[number])
            del present[number]

    def _parts(self) -> dict[int, set[int]]:
        if self._present is None:
            self._present = self._mirror.list_parts()
        return self._present
