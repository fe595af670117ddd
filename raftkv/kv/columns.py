"""Reads one field of many records at once.

Calling a function of `record.py` for each record costs about five times as much, because here the loop runs
in C. Each call holds the interpreter's lock, so callers pass a block or a page, and not a whole table.
"""

from __future__ import annotations

import struct
import sys
from array import array
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from typing import Final, Literal, get_args, overload

from raftkv.kv import record
from raftkv.kv.record import Key, Record
from raftkv.model import Item

Field = Literal["create_revision", "mod_revision", "version"]

FIELDS: Final[tuple[Field, ...]] = get_args(Field)  # in the order of a record's head
_ROW_BYTES: Final = 32  # a record's head, padded to a multiple of 8 bytes
_EXTRAS_AT: Final = 24  # the length of the content type, with the flags for a lease and a reference
_ROWS_PER_CALL: Final = 128  # There is a cached `Struct` for each number up to this.


class Heads:
    """The heads of some records, as rows of equal length in one buffer. Read as an array of numbers, the
    buffer has the same field at a fixed stride, so one slice extracts it from all records."""

    __slots__ = ("_rows",)

    def __init__(self, records: Iterable[Record]) -> None:
        rows = tuple(records)
        if len(rows) <= _ROWS_PER_CALL:  # as in the short ranges of locks
            self._rows = _cutter(len(rows)).pack(*rows)
            return
        parts = [rows[at : at + _ROWS_PER_CALL] for at in range(0, len(rows), _ROWS_PER_CALL)]
        self._rows = b"".join([_cutter(len(part)).pack(*part) for part in parts])

    def column(self, field: Field) -> array[int]:
        """Returns the field of each record, in the order of the records."""
        words = array("Q", self._rows)
        numbers = words[FIELDS.index(field) :: _ROW_BYTES // words.itemsize]
        if sys.byteorder == "big":
            numbers.byteswap()
        return numbers

    @property
    def are_plain(self) -> bool:
        """Whether no record has a content type, a lease or a reference."""
        words = array("I", self._rows)
        return not any(words[_EXTRAS_AT // words.itemsize :: _ROW_BYTES // words.itemsize])


class Items(Sequence[Item]):
    """Items that are built only when they are read. It equals a tuple of the same items.

    Every node applies the reads of a transaction, but only one responds. It can encode the records directly.
    """

    __slots__ = ("keys", "keys_only", "records")

    def __init__(self, keys: Sequence[Key], records: Sequence[Record], *, keys_only: bool = False) -> None:
        self.keys = keys
        self.records = records
        self.keys_only = keys_only

    def __len__(self) -> int:
        return len(self.keys)

    def __iter__(self) -> Iterator[Item]:
        for key, stored in zip(self.keys, self.records, strict=True):
            yield self._item(key, stored)

    @overload
    def __getitem__(self, at: int) -> Item: ...
    @overload
    def __getitem__(self, at: slice) -> Items: ...
    def __getitem__(self, at: int | slice) -> Item | Items:
        if isinstance(at, slice):
            return Items(self.keys[at], self.records[at], keys_only=self.keys_only)
        return self._item(self.keys[at], self.records[at])

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Items | tuple) and tuple(self) == tuple(other)

    def __hash__(self) -> int:
        return hash(tuple(self))

    def __repr__(self) -> str:
        return repr(tuple(self))

    def value_bytes(self) -> int:
        """Returns the size of the values in a response, which has the cold ones but not the large ones."""
        if self.keys_only:
            return 0
        if Heads(self.records).are_plain:
            return sum(map(len, self.records)) - record.HEAD_BYTES * len(self)
        return sum(record.value_length(stored) for stored in self.records if not _is_large(stored))

    def _item(self, key: Key, stored: Record) -> Item:
        return record.item(key, record.without_value(stored) if self.keys_only else stored)


def _is_large(stored: Record) -> bool:
    reference = record.reference(stored)
    return reference is not None and reference.large


@cache
def _cutter(count: int) -> struct.Struct:
    """Returns a `Struct` that packs `count` records into their rows. It cuts off the rest of each record,
    because packing bytes into a field that is too short keeps their beginning."""
    return struct.Struct(f"{record.HEAD_BYTES}s{_ROW_BYTES - record.HEAD_BYTES}x" * count)
