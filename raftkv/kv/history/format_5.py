"""The history in snapshots of formats 3 to 5. A node writes format 5 only if the history and the items
disagree, so that they cannot share their records as in `format_6.py`.

Every item has its record, even if the history has it too. Each change is one pair:

    change   revision u64 | number within the revision u32                                        big endian
             -> time u64 | key length u32 | old length u32 + 1, or 0 | key | old | new         little endian

An old length of 0 stands for the `new` of the key's previous change, or for none.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Sequence

from raftkv.kv import record
from raftkv.kv.history.changes import is_gone
from raftkv.kv.history.format_6 import NumberedChange, TableDraft
from raftkv.kv.history.history import History
from raftkv.kv.record import Key, Record
from raftkv.kv.table import Table

_KEY = struct.Struct(">QI")
_RECORD = struct.Struct("<QII")


def encode(changes: Iterable[NumberedChange], floor: int) -> Iterator[tuple[bytes, bytes]]:
    """Yields the pair for each change. An old record that was written after `floor` is omitted, because it is
    the `new` of an earlier change.
    """
    for revision, number, time, key, old, new in changes:
        if old is None or record.mod_revision(old) > floor:
            stored = _RECORD.pack(time, len(key), 0) + key + new
        else:
            stored = b"".join((_RECORD.pack(time, len(key), len(old) + 1), key, old, new))
        yield _KEY.pack(revision, number), stored


class Loader:
    """Loads the items and then the history from a snapshot. In memory, the changes share their records with
    the items.
    """

    def __init__(self, items: Table, history: History) -> None:
        self._items = items  # empty until `finish`
        self._draft = TableDraft()
        self._history = history
        # The records that later changes will replace. Each is stored with its key, so that all changes of
        # that key share one bytes object.
        self._last: dict[Key, tuple[Key, Record]] = {}

    def add_items(self, keys: Sequence[Key], records: Sequence[Record]) -> None:
        if not all(records):
            raise ValueError("a value is empty or missing")
        self._draft.extend(keys, records)

    def add_changes(self, positions: Sequence[bytes], records: Sequence[bytes]) -> None:
        try:
            revisions = [revision for revision, _ in map(_KEY.unpack, positions)]
            heads = list(map(_RECORD.unpack_from, records))
        except struct.error as error:
            raise ValueError(f"the history contains a record that is not a change: {error}") from error
        key_at = _RECORD.size
        parsed_keys = [
            stored[key_at : key_at + size] for stored, (_, size, _) in zip(records, heads, strict=True)
        ]
        keys: list[Key] = []
        olds: list[Record | None] = []
        news: list[Record] = []
        blocks = self._draft.locate_many(parsed_keys)
        for stored, head, parsed_key, block in zip(records, heads, parsed_keys, blocks, strict=True):
            _, key_length, old_length_plus_one = head
            at = key_at + key_length
            key, old = self._last.pop(parsed_key, (parsed_key, None))
            if old_length_plus_one:
                old_length = old_length_plus_one - 1
                old = stored[at : at + old_length] if old_length >= record.HEAD_BYTES else None
                at += old_length
            new, current = stored[at:], block.get(key)
            if current == new:  # A record contains its revision, so this is the key's last change.
                new = current
            elif not is_gone(new):
                self._last[key] = key, new
            keys.append(key)
            olds.append(old)
            news.append(new)
        self._history.append(revisions, [time for time, _, _ in heads], keys, olds, news)

    def finish(self) -> None:
        self._draft.move_to(self._items)
