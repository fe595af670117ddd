"""Finds the difference between this process's state and another one's checkpoint. No I/O.

Equal digests settle the comparison of an object. Equal states can still have different digests, so those are
decoded, and compared attribute by attribute through their fingerprints (`fingerprints.py`).

Two kinds of attribute may belong to one process, and cause only a warning if they differ: those that
PySyncObj would not save (`candidates.py`), and those that can't be encoded here.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence

from raftkv.objects.attributes import Attributes
from raftkv.objects.checkpoint_format import Capture, Saved
from raftkv.objects.codec import Codec

log = logging.getLogger("raftkv.objects")

# For each registered type whose fields are stored by position, their names in that order.
Positions = Mapping[str, Sequence[str]]


class Differences:
    """Compares states of the same objects. `initial` stands in for those that a checkpoint leaves out."""

    def __init__(
        self, objects: Mapping[str, Attributes], codec: Codec, initial: Capture, positions: Positions
    ) -> None:
        self._objects = objects
        self._codec = codec
        self._initial = initial
        self._positions = positions
        self._warned: set[tuple[str, str]] = set()  # about these attributes of these objects

    def first(self, own: Capture, theirs: Capture) -> str | None:
        """Describes the first difference, if there is one."""
        if unknown := theirs.keys() - own.keys():
            return f"only one of them has the object {min(unknown)!r}"
        if moved := moved_field(theirs, self._positions):
            return moved
        for name, mine in own.items():
            if reason := self._difference_in(name, mine, theirs.get(name, self._initial[name])):
                return reason
        return None

    def _difference_in(self, name: str, mine: Saved, other: Saved) -> str | None:
        """Compares one object. An attribute that may belong to one process causes only a warning."""
        if mine.digest == other.digest and mine.deleted == other.deleted:
            return None
        try:
            different = sorted(self._different_attributes(name, mine, other))
        except (TypeError, ValueError) as error:
            return f"their copies of {name} can't be compared: {error}"
        for attribute in different:
            if attribute not in (*self._objects[name].candidates, *mine.unsavable):
                return f"they have different values in {name}.{attribute}"
            self._warn_of_difference(name, attribute)
        return None

    def _warn_of_difference(self, name: str, attribute: str) -> None:
        if (name, attribute) not in self._warned:
            self._warned.add((name, attribute))
            advice = "if it belongs to one process, list it in `local_attributes`, so that it is not saved"
            log.warning("attribute_differs attribute=%s.%s advice=%s", name, attribute, advice)

    def _different_attributes(self, name: str, mine: Saved, other: Saved) -> Iterator[str]:
        """An attribute that only one side knows is no difference while it has its initial value. That is how
        a new version of a class looks before its new methods are used."""
        attributes = self._objects[name]
        defaults = {**other.defaults, **attributes.defaults}

        def fingerprints(saved: Saved) -> dict[str, str]:
            present = attributes.fingerprints(self._codec.decode(saved.line))
            return defaults | present | dict.fromkeys(saved.deleted, "deleted")

        here, there = fingerprints(mine), fingerprints(other)
        return (attribute for attribute in here | there if here.get(attribute) != there.get(attribute))


def moved_field(saved: Capture, positions: Positions) -> str | None:
    """Says which field would get another one's value, if any. A field that is renamed in its place, or
    added at the end, moves none."""
    for each in saved.values():
        for kind, stored in each.positions.items():
            for position, name in enumerate(positions.get(kind, ())):
                if name in stored and stored.index(name) != position:
                    return (
                        f"{kind} is stored by position as ({', '.join(stored)}), but its field {name} "
                        "has moved; keep that order, and add new fields at the end"
                    )
    return None
