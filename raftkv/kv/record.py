"""A *record* is everything that is stored for one key, as one bytes object.

    record = create_revision u64 | mod_revision u64 | version u64 | content_type_length u32
           | lease u64, if the highest bit of that length is set
           | content_type (UTF-8; empty: application/octet-stream) | value        little endian

If the second highest bit of that length is set, the value is in the backup store, and this takes its place:

    reference = object u64 | offset u64 | length u64 | SHA-256 of the value | large u8

`extras` is `content_type_length` with its two flags. It is 0 without a content type, lease or reference.

Python's garbage collector doesn't track bytes. With an `Item` for each of a million keys, every full
collection would walk through a million objects. So an `Item` is built only for a response.
"""

from __future__ import annotations

import hashlib
import struct
import sys
from array import array
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import cache
from typing import Final, Literal, get_args, overload

from raftkv.model import DEFAULT_CONTENT_TYPE, Item, Reference

Key = bytes
Record = bytes
Value = bytes

HEAD_BYTES = 28
REFERENCE_BYTES = 57
_HEAD = struct.Struct("<QQQI")
_U64 = struct.Struct("<Q")
_REFERENCE = struct.Struct("<QQQ32s?")
_LEASE_END = HEAD_BYTES + _U64.size
_MOD_REVISION_AT, _VERSION_AT = 8, 16
# The flags in `content_type_length`. A length below `_IN_STORE` has neither.
_LEASED = 1 << 31
_IN_STORE = 1 << 30
_LENGTH_MASK = _IN_STORE - 1
# Both flags are in the last byte of the head, where they can be tested without unpacking it.
_FLAGS_AT = HEAD_BYTES - 1
_LEASED_BIT = _LEASED >> 24
_IN_STORE_BIT = _IN_STORE >> 24
_LARGE_AT = -1  # in a record with a reference
_pack_head = _HEAD.pack
unpack_head = _HEAD.unpack_from  # the first four fields, for hot paths
_unpack_u64 = _U64.unpack_from
_unpack_u32 = struct.Struct("<I").unpack_from
assert _HEAD.size == HEAD_BYTES
assert _REFERENCE.size == REFERENCE_BYTES

Field = Literal["create_revision", "mod_revision", "version"]

FIELDS: Final[tuple[Field, ...]] = get_args(Field)  # in the order of a record's head
_ROW_BYTES: Final = 32  # a record's head, padded to a multiple of 8 bytes
_EXTRAS_AT: Final = 24  # the length of the content type, with the flags for a lease and a reference
_EXTRAS: Final = slice(_EXTRAS_AT, HEAD_BYTES)
_ROWS_PER_CALL: Final = 128  # There is a cached `Struct` for each number up to this.


def pack(
    create_revision: int, mod_revision: int, version: int, content_type: str, value: bytes, lease: int = 0
) -> Record:
    """A `lease` of 0 means none."""
    if content_type == DEFAULT_CONTENT_TYPE and not lease:
        return _pack_head(create_revision, mod_revision, version, 0) + value
    encoded = b"" if content_type == DEFAULT_CONTENT_TYPE else content_type.encode()
    if not lease:
        return _pack_head(create_revision, mod_revision, version, len(encoded)) + encoded + value
    head = _pack_head(create_revision, mod_revision, version, len(encoded) | _LEASED)
    return b"".join((head, _U64.pack(lease), encoded, value))


def successor(old: Record | None, revision: int, content_type: str, value: bytes, lease: int) -> Record:
    """Returns the record that a put at `revision` leaves. `old` is None if the key is absent."""
    if old is None:
        return pack(revision, revision, 1, content_type, value, lease)
    created, _, old_version, _ = unpack_head(old)
    return pack(created, revision, old_version + 1, content_type, value, lease)


def fields(record: Record) -> tuple[int, int, int, int, int]:
    """Returns `(create_revision, mod_revision, version, lease, offset of the value)`, in a plain
    tuple because a list calls this for each key. Raises LookupError if the value is in the backup store."""
    create_revision, mod_revision, version, extras = unpack_head(record)
    if extras < _IN_STORE:
        return create_revision, mod_revision, version, 0, HEAD_BYTES + extras
    return create_revision, mod_revision, version, lease(record), _value_at(extras)


def create_revision(record: Record) -> int:
    revision: int = _unpack_u64(record, 0)[0]
    return revision


def mod_revision(record: Record) -> int:
    revision: int = _unpack_u64(record, _MOD_REVISION_AT)[0]
    return revision


def version(record: Record) -> int:
    count: int = _unpack_u64(record, _VERSION_AT)[0]
    return count


def lease(record: Record) -> int:
    """Returns the lease id, or 0 for none."""
    lease_id: int = _unpack_u64(record, HEAD_BYTES)[0] if record[_FLAGS_AT] & _LEASED_BIT else 0
    return lease_id


def revision_and_value(record: Record) -> tuple[int, bytes] | None:
    """A fast path that unpacks the head only once. Returns `(mod_revision, value)`, or None if the record has
    a content type, a lease or a reference.
    """
    _, revision, _, extras = unpack_head(record)
    return None if extras else (revision, record[HEAD_BYTES:])


def _tail_at(extras: int) -> int:
    """Returns the offset of the value or the reference."""
    if extras < _IN_STORE:
        return HEAD_BYTES + extras
    content_type_at = _LEASE_END if extras & _LEASED else HEAD_BYTES
    return content_type_at + (extras & _LENGTH_MASK)


def _value_at(extras: int) -> int:
    if extras & _IN_STORE:
        raise LookupError("the value is in the store, and was not fetched")
    return _tail_at(extras)


def value(record: Record) -> bytes:
    """Raises LookupError if the value is in the backup store."""
    _, _, _, extras = unpack_head(record)
    return record[_value_at(extras) :]


def has_value(record: Record, expected: bytes) -> bool:
    """Compares a value in the backup store by its length and digest."""
    stored_at = reference(record)
    if stored_at is None:
        return value(record) == expected
    return stored_at.length == len(expected) and stored_at.digest == hashlib.sha256(expected).digest()


def value_length(record: Record) -> int:
    """Returns the value's length, wherever it is."""
    extras: int = _unpack_u32(record, _EXTRAS_AT)[0]
    if extras < _IN_STORE:
        return len(record) - HEAD_BYTES - extras
    stored_at = reference(record)
    return len(record) - _tail_at(extras) if stored_at is None else stored_at.length


def value_growth(old: Record, new: Record) -> int:
    """Returns how much longer the new value is. Records with the same extras mostly need no unpacking."""
    if new[_EXTRAS] == old[_EXTRAS] and not new[_FLAGS_AT] & _IN_STORE_BIT:
        return len(new) - len(old)
    return value_length(new) - value_length(old)


def extras_of(record: Record) -> int:
    number: int = _unpack_u32(record, _EXTRAS_AT)[0]
    return number


def total_extras(records: Collection[Record]) -> int:
    return sum(Heads(records).extras())


def may_have_flags(extras_sum: int) -> bool:
    """Whether any of the records with this `total_extras` may have a lease or a reference. If none has, the
    sum is the length of their content types."""
    return extras_sum >= _IN_STORE


def total_value_length(records: Collection[Record]) -> int:
    """Returns the sum of `value_length`. It needs no call for each record unless one has a flag."""
    extras_sum = total_extras(records)
    if may_have_flags(extras_sum):
        return sum(map(value_length, records))
    return sum(map(len, records)) - HEAD_BYTES * len(records) - extras_sum


def without_value(record: Record) -> Record:
    if is_reference(record):
        return with_value(record, b"")
    _, _, _, extras = unpack_head(record)
    return record[: _tail_at(extras)]


def replaced(record: Record, mod_revision: int, value: bytes) -> Record:
    """Returns the record's next version, with the same create revision, content type and lease."""
    create_revision, _, version, extras = unpack_head(record)
    head = _pack_head(create_revision, mod_revision, version + 1, extras & ~_IN_STORE)
    if not extras:  # It has neither a content type nor a lease.
        return head + value
    return head + record[HEAD_BYTES : _tail_at(extras)] + value


def item(key: bytes, record: Record) -> Item:
    """Decodes the record. If its value is in the backup store, the item has a reference and an empty
    value."""
    create_revision, mod_revision, version, extras = unpack_head(record)
    if not extras:
        return Item(key, record[HEAD_BYTES:], DEFAULT_CONTENT_TYPE, create_revision, mod_revision, version)
    end = _tail_at(extras)
    begin = _LEASE_END if extras & _LEASED else HEAD_BYTES
    content_type = str(record[begin:end], "utf-8") or DEFAULT_CONTENT_TYPE
    if extras & _IN_STORE:
        return Item(
            key, b"", content_type, create_revision, mod_revision, version, lease(record), reference(record)
        )
    return Item(key, record[end:], content_type, create_revision, mod_revision, version, lease(record))


def is_reference(record: Record) -> bool:
    return record[_FLAGS_AT] & _IN_STORE_BIT != 0


def reference(record: Record) -> Reference | None:
    """Returns None if the value is in memory."""
    if not record[_FLAGS_AT] & _IN_STORE_BIT:
        return None
    return Reference(*_REFERENCE.unpack_from(record, -REFERENCE_BYTES))


def reference_fields(record: Record) -> tuple[int, int, int, bytes, bool]:
    """A fast path for a record that `is_reference`. Returns the fields of its `Reference`."""
    return _REFERENCE.unpack_from(record, -REFERENCE_BYTES)


def offloaded_bytes(record: Record) -> int:
    """Returns by how much the record grows in a response, once its offloaded value is fetched.

    Page limits count this, so that a page ends at the same key wherever its values are.
    """
    if not record[_FLAGS_AT] & _IN_STORE_BIT or record[_LARGE_AT]:
        return 0
    return value_length(record) - REFERENCE_BYTES


def with_reference(record: Record, to: Reference) -> Record:
    """Returns the same version of the key, with its value in the backup store."""
    return _with_tail(
        record, _IN_STORE, _REFERENCE.pack(to.object, to.offset, to.length, to.digest, to.large)
    )


def with_value(record: Record, value: bytes) -> Record:
    """Returns the same version of the key, with its value in memory."""
    return _with_tail(record, 0, value)


def _with_tail(record: Record, flag: int, tail: bytes) -> Record:
    """Replaces the value or the reference. `flag` is `_IN_STORE` if `tail` is a reference, and else 0."""
    create_revision, mod_revision, version, extras = unpack_head(record)
    head = _pack_head(create_revision, mod_revision, version, extras & ~_IN_STORE | flag)
    if extras == _IN_STORE:  # It has neither a content type nor a lease.
        return head + tail
    return b"".join((head, record[HEAD_BYTES : _tail_at(extras)], tail))


class Heads:
    """Reads one field of many records at once. The loop runs in C, at about a fifth of the cost of calling a
    function for each record. It holds the interpreter's lock, so pass a block or a page, not a whole table.

    The heads are rows of equal length in one buffer. Read as an array of numbers, the buffer has the same
    field at a fixed stride, so one slice extracts it from all records.
    """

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

    def extras(self) -> array[int]:
        """Like `column`, for the length of the content type with its flags."""
        words = array("I", self._rows)
        numbers = words[_EXTRAS_AT // words.itemsize :: _ROW_BYTES // words.itemsize]
        if sys.byteorder == "big":
            numbers.byteswap()
        return numbers

    @property
    def are_plain(self) -> bool:
        """Whether no record has a content type, a lease or a reference."""
        return not any(self.extras())


class LazyColumn(Sequence[bytes]):
    """A column that knows its length, and calls `read` for anything else."""

    __slots__ = ("_count", "_read")

    def __init__(self, count: int, read: Callable[[], Sequence[bytes]]) -> None:
        self._count = count
        self._read = read

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._read())

    @overload
    def __getitem__(self, at: int) -> bytes: ...
    @overload
    def __getitem__(self, at: slice) -> Sequence[bytes]: ...
    def __getitem__(self, at: int | slice) -> bytes | Sequence[bytes]:
        return self._read()[at]


class Items(Sequence[Item]):
    """A sequence of items that are decoded on access. It compares equal to a tuple of the same items.

    Every node applies the reads of a transaction, but only one responds, and that node can encode the records
    directly, without building items. Lazy columns come with a `bytes_bound` on their size, so that the other
    nodes never have to read them.
    """

    __slots__ = ("_bytes_bound", "keys", "keys_only", "records")

    def __init__(
        self,
        keys: Sequence[Key],
        records: Sequence[Record],
        *,
        keys_only: bool = False,
        bytes_bound: int | None = None,
    ) -> None:
        self.keys = keys
        self.records = records
        self.keys_only = keys_only
        self._bytes_bound = bytes_bound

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
        """Returns the size of the values in a response, which has the offloaded ones but not the large
        ones."""
        if self.keys_only:
            return 0
        if Heads(self.records).are_plain:
            return sum(map(len, self.records)) - HEAD_BYTES * len(self)
        return sum(value_length(stored) for stored in self.records if not _is_large(stored))

    def value_bytes_bound(self) -> int:
        """Returns at least `value_bytes`, without reading lazy columns."""
        return self.value_bytes() if self._bytes_bound is None else self._bytes_bound

    def _item(self, key: Key, stored: Record) -> Item:
        return item(key, without_value(stored) if self.keys_only else stored)


def _is_large(stored: Record) -> bool:
    stored_at = reference(stored)
    return stored_at is not None and stored_at.large


@cache
def _cutter(count: int) -> struct.Struct:
    """Returns a `Struct` that packs `count` records into their rows. It cuts off the rest of each record,
    because packing bytes into a field that is too short keeps their beginning."""
    return struct.Struct(f"{HEAD_BYTES}s{_ROW_BYTES - HEAD_BYTES}x" * count)
