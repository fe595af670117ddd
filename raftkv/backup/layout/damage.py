"""The record of what is wrong in a store: one entry for each damaged value object, snapshot or part of
the log. No I/O.

The record is in the catalogue. The status, the alarms and the available restore points all derive from it,
and the leader's periodic repair pass works through it (`raftkv/backup/repair`).

    suspect ---a read fails---> lost ---another store has it---> no entry

Only a failed read marks something as *lost*. What a listing omits, or another node reports as damaged, is a
*suspect* until it has been read. A value object whose requests hang stays a suspect for a while, because the
remedy for a lost value, overwriting or deleting its key, can't be undone. The restore points that need the
object are withdrawn immediately, since a restore would fail in the meantime.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, Literal, NamedTuple

import msgspec
from msgspec.structs import replace

NO_END: Final = 1 << 62  # above every log index, for a part of the log whose end is not known
RETRY_MS_MIN: Final = 1_000
RETRY_MS_MAX: Final = 3_600_000


class Extent(NamedTuple):
    """The log entries from `first` to `last`, or the states after each of them."""

    first: int
    last: int

    def overlaps(self, first: int, last: int) -> bool:
        return self.first <= last and first <= self.last


class Damage(msgspec.Struct, frozen=True, array_like=True):
    """One entry of the record. A repair pass also uses it for something that has yet to be copied to the
    store."""

    kind: Literal["value", "snapshot", "log"]
    name: str  # the object's number, the snapshot's id, or the entries' indexes
    # The log entries, or the states whose keys refer to the object. `last` is NO_END while a key still does.
    first: int = 0
    last: int = NO_END
    problem: str = ""  # what the last read found, or "" before the first one
    is_lost: bool = False
    piece: int = 0  # the first part or chunk that no store had. The next attempt begins there.
    found_ms: int = 0  # the Unix time of the first attempt to repair it, or 0
    retry_ms: int = 0  # the Unix time of the next one

    @classmethod
    def of_log(cls, entries: Extent) -> Damage:
        return cls("log", f"{entries.first}-{entries.last}", *entries, "they can't be read", is_lost=True)

    @property
    def key(self) -> tuple[str, str]:
        return self.kind, self.name

    @property
    def number(self) -> int:
        return int(self.name)

    @property
    def extent(self) -> Extent:
        return Extent(self.first, self.last)

    def postponed(self, now_ms: int, interval_ms: int) -> Damage:
        """Notes a failed attempt. The pause is as long as the damage has lasted, and so doubles each time. It
        is never longer than `interval_ms`, in which the whole store is verified once, unless that is 0."""
        found_ms = self.found_ms or now_ms
        pause_ms = min(max(now_ms - found_ms, RETRY_MS_MIN), interval_ms or RETRY_MS_MAX, RETRY_MS_MAX)
        return replace(self, found_ms=found_ms, retry_ms=now_ms + pause_ms)


# A placeholder for all value objects in a store that replaces a lost one, until a repair pass has checked
# each of them. The leader uploads the log to that store immediately, but copying the values takes longer. No
# real object has the number 0.
VALUES_UNVERIFIED: Final = Damage("value", "0", problem="has not been looked for yet")


def merged(damage: Iterable[Damage]) -> tuple[Extent, ...]:
    """Returns the states that these entries affect, as sorted extents that neither overlap nor touch."""
    extents: list[Extent] = []
    for first, last in sorted(each.extent for each in damage if each.first <= each.last):
        if extents and first <= extents[-1].last + 1:
            extents[-1] = Extent(extents[-1].first, max(extents[-1].last, last))
        else:
            extents.append(Extent(first, last))
    return tuple(extents)
