"""Images of the data for exports. Their number is limited, because each one keeps old values in memory.

Callers share the places (`raftkv/budget.py`), so slow exports of one caller don't keep others from theirs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager

from raftkv.budget import Budget, Holder, Part
from raftkv.errors import Overloaded
from raftkv.kv.image import Image
from raftkv.kv.machine import Machine
from raftkv.kv.table import TableView


class Exports:
    """`caller` is whose share an export takes up, and `holder` is what has to give way to another caller."""

    def __init__(self, machine: Callable[[], Machine], *, count_max: int) -> None:
        self._machine = machine
        self._places = Budget(count_max)

    @property
    def count(self) -> int:
        """The exports in progress."""
        return self._places.taken

    def check_count(self, caller: str, holder: Holder) -> None:
        """Raises Overloaded if there is no place for one more."""
        self._place(caller, holder).release()

    def _place(self, caller: str, holder: Holder) -> Part:
        place = self._places.take(caller, holder)
        if place is None:
            raise Overloaded(
                f"{self.count} exports are under way already (--exports-max {self._places.most}); "
                "try again when one has ended"
            )
        return place

    @contextmanager
    def slot(self, caller: str, holder: Holder) -> Iterator[None]:
        """Counts as one export for the duration of the block. Raises Overloaded."""
        place = self._place(caller, holder)
        try:
            yield
        finally:
            place.release()

    @contextmanager
    def image(self, prefix: bytes, caller: str, holder: Holder) -> Iterator[Image]:
        """The items whose keys begin with `prefix`, as they are now. Raises Overloaded."""
        with self.slot(caller, holder), closing(self._machine().image_of_items(prefix)) as image:
            yield image

    @contextmanager
    def view(
        self, start: bytes, end: bytes | None, caller: str, holder: Holder, *, is_long: bool
    ) -> Iterator[TableView]:
        """The items with `start <= key < end`, as they are now. Only a long view takes up a place, since
        others end at once. Raises Overloaded."""
        place = self._place(caller, holder) if is_long else None
        view = self._machine().view(start, end)
        try:
            yield view
        finally:
            view.close()
            if place is not None:
                place.release()
