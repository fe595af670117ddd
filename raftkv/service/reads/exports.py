"""Point-in-time images for exports. Their number is limited, because each one pins old values in memory.

Callers share the slots (`raftkv/budget.py`), so one caller's slow exports can't lock the others out.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager

from raftkv.backup.tiered.garbage import Holds
from raftkv.budget import Allocation, Budget, Holder
from raftkv.errors import Overloaded
from raftkv.kv.image import Image
from raftkv.kv.machine import Machine
from raftkv.kv.table import TableView


class Exports:
    """The exports in progress on one node. Each takes one of `count_max` slots.

    An export counts toward the share of its `caller`. Its `holder`, the connection that serves it, is closed
    if another caller needs the slot. While it runs, `holds` keeps the garbage collector from deleting the
    offloaded values that it refers to.
    """

    def __init__(self, machine: Callable[[], Machine], holds: Holds, *, count_max: int) -> None:
        self._holds = holds
        self._machine = machine
        self._slots = Budget(count_max)

    @property
    def count(self) -> int:
        """The number of exports in progress."""
        return self._slots.taken

    def check_count(self, caller: str, holder: Holder) -> None:
        """Raises Overloaded if no slot is available."""
        self._take_slot(caller, holder).release()

    def _take_slot(self, caller: str, holder: Holder) -> Allocation:
        slot = self._slots.take(caller, holder)
        if slot is None:
            raise Overloaded(
                f"{self.count} exports are already in progress (--exports-max {self._slots.capacity}); try "
                "again when one has finished"
            )
        return slot

    @contextmanager
    def slot(self, caller: str, holder: Holder) -> Iterator[None]:
        """Counts as one export for the duration of the block. Raises Overloaded."""
        slot = self._take_slot(caller, holder)
        try:
            with self._holds.reading():
                yield
        finally:
            slot.release()

    @contextmanager
    def image(self, prefix: bytes, caller: str, holder: Holder) -> Iterator[Image]:
        """Yields an image of the items under `prefix`. Raises Overloaded."""
        with self.slot(caller, holder), closing(self._machine().image_of_items(prefix)) as image:
            yield image

    @contextmanager
    def view(
        self, start: bytes, end: bytes | None, caller: str, holder: Holder, *, is_long: bool
    ) -> Iterator[TableView]:
        """Yields a point-in-time view of `start <= key < end`. It takes a slot only if `is_long`, because a
        short view is closed immediately. Raises Overloaded."""
        reading = self.slot(caller, holder) if is_long else self._holds.reading()
        with reading, closing(self._machine().view(start, end)) as view:
            yield view
