"""Encodes responses and stored records as protobuf, without building message objects. No I/O.

Lists and watches encode many `KeyValue` messages. The protobuf library would copy each value three times,
and takes longer. A tag is `field number << 3 | wire type`, where wire type 0 is a varint and 2 is a length
followed by bytes. `messages.proto` has the field numbers.

Most records have no `extras` (`kv/record.py`), and need no further parsing.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from dataclasses import dataclass
from operator import add
from typing import Final

from raftkv.api.etcd.conversions import header, not_inline
from raftkv.kv import record
from raftkv.kv.history.changes import is_gone
from raftkv.kv.history.history import Change
from raftkv.kv.record import Key, Record
from raftkv.service.kv_service import KVService

_KVS: Final = b"\x12"  # RangeResponse.kvs, and Event.kv
_EVENTS: Final = b"\x5a"  # WatchResponse.events
_DELETE: Final = b"\x08\x01"  # Event.type
_PREV_KV: Final = b"\x1a"  # Event.prev_kv
_CREATE_REVISION: Final = b"\x10"  # this and the next two are fields of a KeyValue
_MOD_REVISION: Final = b"\x18"
_LEASE: Final = b"\x30"
_KEEP_ALIVE_ID: Final = b"\x10"  # LeaseKeepAliveResponse.ID
_KEEP_ALIVE_TTL: Final = b"\x18"  # LeaseKeepAliveResponse.TTL
_RANGE_RESPONSE: Final = b"\x0a"  # RangeStreamResponse.range_response
_COPIED_BYTES_MAX: Final = 3 << 10  # a copy of a longer value costs more than a view

# Compiled code would look up an attribute of another module again for each key.
_HEAD_BYTES: Final = record.HEAD_BYTES
_unpack_head: Final[Callable[[Record], tuple[int, int, int, int]]] = record.unpack_head

Piece = bytes | memoryview

# A varint has 7 bits of its number in each byte, the lowest first, and sets the top bit if more bytes follow.
# These tables encode 14 bits at a time: `_LAST` the highest bits of a number, and `_MORE` any others.
_LAST: Final = [bytes((n,)) if n < 0x80 else bytes((n & 0x7F | 0x80, n >> 7)) for n in range(1 << 14)]
_MORE: Final = [bytes((n & 0x7F | 0x80, n >> 7 | 0x80)) for n in range(1 << 14)]
# The size of a tag and a varint, by the bit length of the number.
_FIELD_SIZES: Final = bytes([1 + max(1, (bits + 6) // 7) for bits in range(256)])

MESSAGE: Final = "application/x-protobuf"

# A cache of the encoded response header without its revision, with the `Leadership` that it was encoded for.
_encoded_ids: list[tuple[object, bytes]] = [(None, b"")]


def varint(number: int) -> bytes:
    """`number` must not be negative."""
    if number < 1 << 14:
        return _LAST[number]
    return _MORE[number & 0x3FFF] + (_LAST[number >> 14] if number < 1 << 28 else varint(number >> 14))


def field(tag: bytes, data: bytes) -> bytes:
    """Encodes a field of wire type 2."""
    return b"%b%b%b" % (tag, varint(len(data)), data)


class _Prefixes(dict[int, bytes]):
    """Maps a number to a tag followed by its varint. Small numbers are cached, which saves a call."""

    def __init__(self, tag: bytes) -> None:
        self._tag = tag

    def __missing__(self, number: int) -> bytes:
        encoded = self._tag + varint(number)
        if number < 1 << 14:
            self[number] = encoded
        return encoded


_KEY: Final = _Prefixes(b"\x0a")  # this and the next two are fields of a KeyValue
_VERSION: Final = _Prefixes(b"\x20")
_VALUE: Final = _Prefixes(b"\x2a")
_VALUE[0] = b""  # an empty value is left out
_KVS_SIZE: Final = _Prefixes(_KVS)
_PREV_KV_SIZE: Final = _Prefixes(_PREV_KV)


@dataclass(frozen=True, slots=True)
class LargeMessage:
    """One message that is encoded while it is sent. `held_bytes` is the memory that it pins meanwhile."""

    size_bytes: int
    chunks: AsyncIterator[bytes]
    held_bytes: int = 0


def header_field(service: KVService, revision: int) -> bytes:
    """Returns `conversions.header`, encoded as the first field of any response. Only the revision changes
    often, so it is appended to the other fields: protobuf allows any order."""
    consensus = service.consensus
    leadership, ids = _encoded_ids[0]
    if leadership is not consensus.leadership:
        ids = header(service, 0).SerializeToString()
        _encoded_ids[0] = consensus.leadership, ids
    number = varint(revision)
    # The header's tag and length, its other fields, and the revision's tag and value.
    return b"\x0a%c%b\x18%b" % (len(ids) + 1 + len(number), ids, number)


def key_values(keys: Sequence[Key], records: Sequence[Record], *, keys_only: bool = False) -> list[Piece]:
    """Returns the pieces of `RangeResponse.kvs`. Concatenated messages merge into one."""
    pieces: list[Piece] = []
    for key, stored in zip(keys, records):  # noqa: B905  # mypyc has a native loop only without `strict`
        add_key_value(pieces, key, stored, keys_only=keys_only)
    return pieces


def messages(keys: Sequence[Key], records: Sequence[Record], *, keys_only: bool = False) -> list[bytes]:
    """Returns each `KeyValue` by itself, without the tag and the length of a field."""
    pieces = key_values(keys, records, keys_only=keys_only)
    # Each has three pieces: the tag with the length, the other fields, and the value.
    return list(map(add, pieces[1::3], pieces[2::3]))


def message_sizes(keys: Sequence[Key], records: Sequence[Record], *, keys_only: bool = False) -> list[int]:
    """Returns the lengths of `messages`. Only records with `extras` have to be encoded for that."""
    sizes: list[int] = []
    for key, stored in zip(keys, records):  # noqa: B905  # as in `key_values`
        created, modified, version, extras = _unpack_head(stored)
        if extras:
            pieces: list[Piece] = []
            add_key_value(pieces, key, stored, keys_only=keys_only)
            _, head, value = pieces
            sizes.append(len(head) + len(value))
            continue
        size = _FIELD_SIZES[len(key).bit_length()] + len(key)
        size += _FIELD_SIZES[created.bit_length()] + _FIELD_SIZES[modified.bit_length()]
        size += _FIELD_SIZES[version.bit_length()]
        value_bytes = 0 if keys_only else len(stored) - _HEAD_BYTES
        if value_bytes:
            size += _FIELD_SIZES[value_bytes.bit_length()] + value_bytes
        sizes.append(size)
    return sizes


def key_values_size(keys: Sequence[Key], records: Sequence[Record], *, keys_only: bool = False) -> int:
    """Returns the total length of `key_values`."""
    sizes = message_sizes(keys, records, keys_only=keys_only)
    return sum(_FIELD_SIZES[size.bit_length()] + size for size in sizes)


def add_key_value(
    pieces: list[Piece], key: Key, stored: Record, *, keys_only: bool = False, prefix: _Prefixes = _KVS_SIZE
) -> None:
    """Appends one `KeyValue` field in three pieces. Its value is the last, so a join copies it once."""
    created, modified, version, extras = _unpack_head(stored)
    lease, value_at = 0, _HEAD_BYTES
    if keys_only:
        lease = record.lease(stored) if extras else 0
        value_at = len(stored)
    elif extras:
        if record.is_reference(stored):
            raise not_inline(record.item(key, stored))
        _, _, _, lease, value_at = record.fields(stored)
    size = len(stored) - value_at
    revision = varint(created)
    head = b"".join(
        (
            _KEY[len(key)],
            key,
            _CREATE_REVISION,
            revision,
            _MOD_REVISION,
            revision if modified == created else varint(modified),
            _VERSION[version] + _LEASE + varint(lease) if lease else _VERSION[version],
            _VALUE[size],
        )
    )
    pieces.append(prefix[len(head) + size])
    pieces.append(head)
    pieces.append(stored[value_at:] if size <= _COPIED_BYTES_MAX else memoryview(stored)[value_at:])


def keep_alive_response(header: bytes, lease: int, ttl_s: int) -> bytes:
    """Returns a `LeaseKeepAliveResponse` with this encoded header. Our unsigned `lease` has the same varint
    as etcd's signed ID. A `ttl_s` of 0 tells the client that the lease does not exist."""
    id_field = _KEEP_ALIVE_ID + varint(lease) if lease else b""
    ttl_field = _KEEP_ALIVE_TTL + varint(ttl_s) if ttl_s else b""
    return header + id_field + ttl_field


def range_stream_response(range_response: bytes) -> bytes:
    return field(_RANGE_RESPONSE, range_response)


def watch_event(change: Change, *, previous: bool) -> bytes:
    """Returns a `WatchResponse` that has only this event."""
    revision, key, old, new = change
    pieces: list[Piece] = []
    if is_gone(new):
        # The KeyValue of a deletion has only the key and mod_revision.
        pieces.append(_DELETE + field(_KVS, _KEY[len(key)] + key + _MOD_REVISION + varint(revision)))
    else:
        add_key_value(pieces, key, new)
    if previous and old is not None:
        add_key_value(pieces, key, old, prefix=_PREV_KV_SIZE)
    return field(_EVENTS, b"".join(pieces))


def split_events(events: Piece, bytes_max: int) -> Iterator[Piece]:
    """Cuts concatenated events into runs of at most `bytes_max`. A larger event is a run of its own."""
    begin = at = 0
    while at < len(events):
        length, body_at = _read_varint(events, at + len(_EVENTS))
        end = body_at + length
        if at > begin and end - begin > bytes_max:
            yield memoryview(events)[begin:at]
            begin = at
        at = end
    yield memoryview(events)[begin:]


def _read_varint(data: Piece, at: int) -> tuple[int, int]:
    """Returns the number that begins at this offset, and the offset after it."""
    number = shift = 0
    while data[at] & 0x80:
        number |= (data[at] & 0x7F) << shift
        at, shift = at + 1, shift + 7
    return number | data[at] << shift, at + 1
