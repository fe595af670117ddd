"""How a snapshot holds the history, and the items that were written within it.

An item whose `mod_revision` is above the history's floor is also the `new` of its key's last change. That
record exists only once in memory, and a snapshot also stores it only once: the item's record is left empty,
and loading the history fills it in. Why not leave it out of the history instead? Overwriting a key would then
alter an old part of the history, which an incremental backup would have to upload again.

Each change is one pair in a page. The numbers are big endian, so the pairs ascend:

    revision u64 | time u64 | number within the revision u32 | old length u32 | key   ->   old | new

    old length   0       the key was absent
                 1       the old record is the `new` of the key's previous change, and is not repeated
                 other   the old record is from the floor or before it, and has this length

Most pairs thus end in a record that loading can use as it is. `format_5.py` has the older layout.
"""

from __future__ import annotations

import struct
import sys
from bisect import bisect_right
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import compress
from typing import Final

from raftkv.kv.collector import release
from raftkv.kv.history.history import History, Segment
from raftkv.kv.record import HEAD_BYTES, Heads, Key, Record, mod_revision
from raftkv.kv.table import Block, Table, TableView, append_sorted, new_block

_POSITION: Final = struct.Struct(">QQII")
_ABSENT: Final = 0
_PREVIOUS: Final = 1
_IN_HISTORY: Final = b""  # in place of an item's record

# Revision, number within the revision, log time, key, old record, new record. The tuple is plain, because a
# snapshot makes one for each change, on the event loop.
NumberedChange = tuple[int, int, int, Key, Record | None, Record]


@dataclass(slots=True)
class Tally:
    """A cheap checksum of a set of records. `ids` is the sum of their `id()`. The items and the history share
    the same objects, so it distinguishes records of equal length without reading them.
    """

    count: int = 0
    bytes: int = 0
    ids: int = 0


class Sharing:
    """Counts the records that the items leave out, and those that the history supplies: each `new` that no
    later change replaces. At the end of an image the two are equal, or else it could not be loaded."""

    def __init__(self) -> None:
        self.left_out = Tally()
        self.supplied = Tally()


class ItemsView:
    """A view of the items that leaves out the records above `floor`."""

    def __init__(self, items: TableView, floor: int, left_out: Tally) -> None:
        self._items = items
        self._floor = floor
        self._left_out = left_out

    def read(self, count: int, bytes_max: int | None = None) -> tuple[list[bytes], list[bytes]]:
        keys, records = self._items.read(count, bytes_max)
        are_shared = [revision > self._floor for revision in Heads(records).column("mod_revision")]
        stored = [_IN_HISTORY if shared else each for each, shared in zip(records, are_shared, strict=True)]
        left_out = list(compress(records, are_shared))
        self._left_out.count += len(left_out)
        self._left_out.bytes += sum(map(len, left_out))
        self._left_out.ids += sum(map(id, left_out))
        return keys, stored

    def close(self) -> None:
        self._items.close()


class HistoryView:
    """Encoded changes, which are read forward like a `TableView`."""

    kept = 0  # the number of overwritten records that the view retains; changes are immutable

    def __init__(self, pairs: Iterator[tuple[bytes, bytes]]) -> None:
        self._pairs = pairs

    def read(self, count: int, bytes_max: int | None = None) -> tuple[list[bytes], list[bytes]]:
        positions: list[bytes] = []
        records: list[bytes] = []
        bytes_left = sys.maxsize if bytes_max is None else bytes_max
        for position, stored in self._pairs:
            positions.append(position)
            records.append(stored)
            bytes_left -= len(position) + len(stored)
            if bytes_left <= 0 or len(positions) >= count:
                break
        return positions, records

    def close(self) -> None:
        self._pairs = iter(())


def numbered_changes(history: History) -> Iterator[NumberedChange]:
    """Returns the changes as of this call. Those that are compacted meanwhile stay in memory until they are
    read.
    """
    return _numbered(deque(history.after(history.floor)))


def _numbered(segments: deque[Segment]) -> Iterator[NumberedChange]:
    previous = number = 0
    while segments:
        segment = segments.popleft()
        for revision, time, key, old, new in zip(
            segment.revisions, segment.times, segment.keys, segment.olds, segment.news, strict=True
        ):
            number = number + 1 if revision == previous else 0
            previous = revision
            yield revision, number, time, key, old, new


def encode(changes: Iterable[NumberedChange], floor: int, supplied: Tally) -> Iterator[tuple[bytes, bytes]]:
    """Yields the pair for each change, and keeps `supplied` up to date: see `Sharing`."""
    pack = _POSITION.pack
    for revision, number, time, key, old, new in changes:
        if len(new) >= HEAD_BYTES:  # `not is_gone(new)`, without the call
            supplied.count += 1
            supplied.bytes += len(new)
            supplied.ids += id(new)
        if old is None:
            yield pack(revision, time, number, _ABSENT) + key, new
        elif mod_revision(old) > floor:
            supplied.count -= 1
            supplied.bytes -= len(old)
            supplied.ids -= id(old)
            yield pack(revision, time, number, _PREVIOUS) + key, new
        else:
            yield pack(revision, time, number, len(old)) + key, old + new


def decode(positions: Sequence[bytes], records: Sequence[bytes]) -> Iterator[NumberedChange]:
    """Reverses `encode`, except that an old record which is not repeated becomes None."""
    for position, stored in zip(positions, records, strict=True):
        revision, time, number, old_length = _POSITION.unpack_from(position)
        key = position[_POSITION.size :]
        if old_length in (_ABSENT, _PREVIOUS):
            yield revision, number, time, key, None, stored
        else:
            yield revision, number, time, key, stored[:old_length], stored[old_length:]


class Loader:
    """Loads the items, and then replays the changes onto them. Every method raises ValueError for pages that
    contradict each other.

    An item whose record was left out gets its own key as a placeholder in the draft. A lookup thus returns
    the table's key object, which a dict has no other way to hand out. The history shares that object, since
    a copy of each key would take a seventh more memory.
    """

    def __init__(self, items: Table, history: History) -> None:
        self._items = items  # empty until `finish`
        self._draft = TableDraft()
        self._history = history
        self._missing = 0  # the records that were left out, less those that were supplied so far
        # The current records of the keys that are not among the items. A later change must delete each.
        self._deleted_later: dict[Key, Record] = {}

    def add_items(self, keys: Sequence[Key], records: Sequence[Record]) -> None:
        if not all(records):
            self._missing += records.count(_IN_HISTORY)
            records = [stored or key for key, stored in zip(keys, records, strict=True)]
        self._draft.extend(keys, records)

    def add_changes(self, positions: Sequence[bytes], records: Sequence[bytes]) -> None:
        try:
            revisions, times, _, old_lengths = zip(*map(_POSITION.unpack_from, positions), strict=True)
        except struct.error as error:
            raise ValueError(f"the history contains a record that is not a change: {error}") from error
        key_at = _POSITION.size
        keys = [position[key_at:] for position in positions]
        self._history.append(revisions, times, *self._replay(keys, old_lengths, records))

    def _replay(
        self, keys: list[Key], old_lengths: Sequence[int], records: Sequence[bytes]
    ) -> tuple[list[Key], list[Record | None], list[Record]]:
        """Gives each key its new record. Returns the keys, old records and new records for the history.

        A load spends more time in this loop than anywhere else, so its steps are not functions of their own.
        """
        olds: list[Record | None] = [None] * len(keys)
        news = list(records)
        deleted_later = self._deleted_later
        count = 0  # the records that these changes supply, less those that they replace
        for at, block in enumerate(self._draft.locate_many(keys)):
            key, old_length, new = keys[at], old_lengths[at], news[at]
            held = block.get(key)  # the record from the key's previous change, or else the placeholder
            if held is None:  # The key is not an item, so `deleted_later` takes the place of its block.
                block, held = deleted_later, deleted_later.pop(key, key)
            if old_length == _PREVIOUS:
                olds[at] = held
                count -= 1
            elif held != key:  # Any other change must find the key without a record.
                raise ValueError("a change in the history does not follow from its key's previous record")
            else:
                key = keys[at] = held  # This is the table's own key object, if the key is an item.
                if old_length != _ABSENT:
                    if not HEAD_BYTES <= old_length <= len(new):
                        raise ValueError(f"a change in the history has an old record of {old_length} bytes")
                    olds[at] = new[:old_length]
                    new = news[at] = new[old_length:]
            if len(new) >= HEAD_BYTES:  # `not is_gone(new)`
                block[key] = new
                count += 1
            elif block is not deleted_later:
                block[key] = key  # The item was deleted, so it waits for its record again.
        self._missing -= count
        return keys, olds, news

    def finish(self) -> None:
        if self._missing or self._deleted_later:
            raise ValueError("the history does not end with the records that the items leave out")
        self._draft.move_to(self._items)


class TableDraft:
    """The blocks of a table that is still being loaded.

    It has the layout of a `Table`, but no views, no copies and no totals. So its owner may replace values
    directly in the blocks, which saves a call for each. Only `extend` may add keys.
    """

    def __init__(self) -> None:
        self._lows: list[bytes] = [b""]
        self._blocks = [new_block()]

    def __del__(self) -> None:
        """A load that was abandoned must not free millions of keys at once."""
        release(self._blocks, sum(map(len, self._blocks)))

    def extend(self, keys: Sequence[bytes], values: Sequence[bytes]) -> None:
        """Adds pairs after the last one. Raises ValueError if the keys don't ascend."""
        append_sorted(self._lows, self._blocks, keys, values)

    def locate_many(self, keys: Sequence[bytes]) -> list[Block]:
        """Returns the block in which each key belongs."""
        blocks, lows = self._blocks, self._lows
        return [blocks[bisect_right(lows, key) - 1] for key in keys]

    def move_to(self, table: Table) -> None:
        """Hands the pairs to an empty table."""
        table.adopt(self._lows, self._blocks)
        self._lows, self._blocks = [b""], [new_block()]
