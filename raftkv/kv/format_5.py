"""The history in snapshots of formats 3 to 5, which are written below level 7. See `history_pages.py`.

Every item has its record, even if the history has it too. Each change is one pair:

    change   revision u64 | number within the revision u32                                        big endian
             -> time u64 | key length u32 | old length u32 + 1, or 0 | key | old | new         little endian

An old length of 0 stands for the `new` of the key's previous change, or for none.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Sequence

from raftkv.kv import record
from raftkv.kv.history import History
from raftkv.kv.history_pages import NumberedChange
from raftkv.kv.record import Key, Record
from raftkv.kv.table import Table

_KEY = struct.Struct(">QI")
_RECORD = struct.Struct("<QII")


def encode(changes: Iterable[NumberedChange], floor: int) -> Iterator[tuple[bytes, bytes]]:
    for revision, number, time, key, old, new in changes:
        if old is None or record.mod_revision(old) > floor:
            stored = _RECORD.pack(time, len(key), 0) + key + new
        else:
            stored = b"".join((_RECORD.pack(time, len(key), len(old) + 1), key, old, new))
        yield _KEY.pack(revision, number), stored


class Loader:
    """Like `history_pages.Loader`. In memory, the changes share their records with the items."""

    def __init__(self, items: Table, history: History) -> None:
        self._items = items
        self._history = history
        # The records that later changes will replace. With the key, all its changes can share one object.
        self._last: dict[Key, tuple[Key, Record]] = {}

    def add_items(self, keys: Sequence[Key], records: Sequence[Record]) -> None:
        self._items.extend(keys, records)

    def add_changes(self, positions: Sequence[bytes], records: Sequence[bytes]) -> None:
        try:
            revisions = [revision for revision, _ in map(_KEY.unpack, positions)]
            heads = list(map(_RECORD.unpack_from, records))
        except struct.error as error:
            raise ValueError(f"the history contains a record that is not a change: {error}") from error
        key_at, record_bytes_min = _RECORD.size, record.HEAD_BYTES
        copies = [stored[key_at : key_at + size] for stored, (_, size, _) in zip(records, heads, strict=True)]
        keys: list[Key] = []
        olds: list[Record | None] = []
        news: list[Record] = []
        for stored, (_, key_length, old_length), copy, block in zip(
            records, heads, copies, self._items.locate_many(copies), strict=True
        ):
            at = key_at + key_length
            key, old = self._last.pop(copy, None) or (copy, None)
            if old_length:
                old = stored[at : at + old_length - 1] if old_length > record_bytes_min else None
                at += old_length - 1
            new = stored[at:]
            if (held := block.get(key)) == new:  # A record has its revision, so no change follows.
                new = held
            elif len(new) >= record_bytes_min:
                self._last[key] = key, new
            keys.append(key)
            olds.append(old)
            news.append(new)
        self._history.append(revisions, [time for time, _, _ in heads], keys, olds, news)

    def finish(self) -> None:
        """The items were complete from the start."""
