"""Everything that is stored for one key, as one bytes object.

    record = create_revision u64 | mod_revision u64 | version u64 | content_type_length u32
           | lease u64, if the highest bit of that length is set
           | content_type (UTF-8; empty: application/octet-stream) | value        little endian

Python's garbage collector doesn't track bytes. With an `Item` for each of a million keys, every full
collection would walk through a million objects. So an `Item` is built only for a response.
"""

from __future__ import annotations

import struct

from raftkv.model import DEFAULT_CONTENT_TYPE, Item

Key = bytes
Record = bytes

HEAD_BYTES = 28
_HEAD = struct.Struct("<QQQI")
_MOD = struct.Struct("<Q")
_LEASED = 1 << 31
_pack_head = _HEAD.pack
_unpack_head = _HEAD.unpack_from
_unpack_mod = _MOD.unpack_from
assert _HEAD.size == HEAD_BYTES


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
    return b"".join((head, _MOD.pack(lease), encoded, value))


def revisions(record: Record) -> tuple[int, int, int]:
    """Returns `(create_revision, mod_revision, version)`."""
    create_revision, mod_revision, version, _ = _unpack_head(record)
    return create_revision, mod_revision, version


def fields(record: Record) -> tuple[int, int, int, int, int]:
    """Returns `(create_revision, mod_revision, version, lease, offset of the value)`."""
    create_revision, mod_revision, version, length = _unpack_head(record)
    if length < _LEASED:
        return create_revision, mod_revision, version, 0, HEAD_BYTES + length
    return create_revision, mod_revision, version, _unpack_mod(record, HEAD_BYTES)[0], _type_at(length)[1]


def mod_revision(record: Record) -> int:
    revision: int = _unpack_mod(record, 8)[0]
    return revision


def lease(record: Record) -> int:
    """Returns the lease id, or 0 for none."""
    found: int = _unpack_mod(record, HEAD_BYTES)[0] if record[HEAD_BYTES - 1] & 0x80 else 0
    return found


def revision_and_value(record: Record) -> tuple[int, bytes] | None:
    """A fast path that unpacks the head only once. Returns `(mod_revision, value)`, or None if the record has
    a content type or a lease.
    """
    _, revision, _, length = _unpack_head(record)
    return None if length else (revision, record[HEAD_BYTES:])


def _type_at(length: int) -> tuple[int, int]:
    """Returns the offsets of the content type and of the value."""
    if length < _LEASED:
        return HEAD_BYTES, HEAD_BYTES + length
    start = HEAD_BYTES + _MOD.size
    return start, start + length - _LEASED


def value(record: Record) -> bytes:
    return record[_type_at(_unpack_head(record)[3])[1] :]


def value_length(record: Record) -> int:
    return len(record) - _type_at(_unpack_head(record)[3])[1]


def without_value(record: Record) -> Record:
    return record[: _type_at(_unpack_head(record)[3])[1]]


def replaced(record: Record, mod_revision: int, value: bytes) -> Record:
    """Returns the record's next version, with the same create revision, content type and lease."""
    create_revision, _, version, length = _unpack_head(record)
    head = _pack_head(create_revision, mod_revision, version + 1, length)
    return head + record[HEAD_BYTES : _type_at(length)[1]] + value if length else head + value


def item(key: bytes, record: Record) -> Item:
    create_revision, mod_revision, version, length = _unpack_head(record)
    if not length:
        return Item(key, record[HEAD_BYTES:], DEFAULT_CONTENT_TYPE, create_revision, mod_revision, version)
    begin, end = _type_at(length)
    kind = str(record[begin:end], "utf-8") or DEFAULT_CONTENT_TYPE
    return Item(key, record[end:], kind, create_revision, mod_revision, version, lease(record))
