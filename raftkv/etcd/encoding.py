"""Encodes stored records as protobuf without building message objects. PURE.

Lists and watches encode many `KeyValue` messages. The protobuf library would copy each value three times,
and takes longer. A tag is `field number << 3 | wire type`, where wire type 0 is a varint and 2 is a length
followed by bytes. `messages.proto` has the field numbers.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from operator import add
from typing import Final

from raftkv.etcd.conversions import not_inline
from raftkv.kv import record
from raftkv.kv.columns import FIELDS, Heads
from raftkv.kv.history import Change, is_gone
from raftkv.kv.record import Key, Record

_KVS: Final = b"\x12"  # RangeResponse.kvs, and Event.kv
_EVENTS: Final = b"\x5a"  # WatchResponse.events
_DELETE: Final = b"\x08\x01"  # Event.type
_PREV_KV: Final = b"\x1a"  # Event.prev_kv
_COPIED_BYTES_MAX: Final = 3 << 10  # a copy of a longer value costs more than a view

Piece = bytes | memoryview

# Varints are looked up 14 bits at a time: the last group of a number, and a group that more follow.
_LAST: Final = [bytes((n,)) if n < 0x80 else bytes((n & 0x7F | 0x80, n >> 7)) for n in range(1 << 14)]
_MORE: Final = [bytes((n & 0x7F | 0x80, n >> 7 | 0x80)) for n in range(1 << 14)]
_FIELD_SIZES: Final = bytes([1 + max(1, (bits + 6) // 7) for bits in range(256)])  # by a number's bits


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


def key_values(keys: Iterable[Key], records: Iterable[Record], *, keys_only: bool = False) -> list[Piece]:
    """Returns the pieces of `RangeResponse.kvs`. Concatenated messages merge into one."""
    pieces: list[Piece] = []
    for key, stored in zip(keys, records, strict=True):
        add_key_value(pieces, key, stored, keys_only=keys_only)
    return pieces


def messages(keys: Sequence[Key], records: Sequence[Record], *, keys_only: bool = False) -> list[bytes]:
    """Returns each `KeyValue` by itself, without the tag and the length of a field."""
    pieces = key_values(keys, records, keys_only=keys_only)
    # Each has three pieces: the tag with the length, the other fields, and the value.
    return list(map(b"".join, zip(pieces[1::3], pieces[2::3], strict=True)))


def message_sizes(keys: Sequence[Key], records: Sequence[Record], *, keys_only: bool = False) -> list[int]:
    """Returns the lengths of `messages`. Unless a record has extras, it doesn't encode them."""
    heads = Heads(records)
    if not heads.are_plain:
        return list(map(len, messages(keys, records, keys_only=keys_only)))
    key_lengths = list(map(len, keys))
    sizes: Iterable[int] = map(add, key_lengths, _field_sizes(key_lengths))
    for name in FIELDS:
        sizes = map(add, sizes, _field_sizes(heads.column(name)))
    if not keys_only:
        lengths = [len(stored) - record.HEAD_BYTES for stored in records]
        sizes = map(add, sizes, [len(_VALUE[length]) + length for length in lengths])
    return list(sizes)


def key_values_size(keys: Sequence[Key], records: Sequence[Record], *, keys_only: bool = False) -> int:
    """Returns the total length of `key_values`."""
    sizes = message_sizes(keys, records, keys_only=keys_only)
    return sum(sizes) + sum(_field_sizes(sizes))


def _field_sizes(numbers: Iterable[int]) -> bytes:
    """Returns the size of a tag and a varint for each number."""
    return bytes(map(int.bit_length, numbers)).translate(_FIELD_SIZES)


def add_key_value(
    pieces: list[Piece], key: Key, stored: Record, *, keys_only: bool = False, prefix: _Prefixes = _KVS_SIZE
) -> None:
    """Appends one `KeyValue` field in three pieces. Its value is the last, so a join copies it once."""
    numbers: tuple[int, int, int, int] = record.unpack_head(stored)
    created, modified, version, extras = numbers
    lease, value_at = 0, record.HEAD_BYTES
    if keys_only:
        lease, value_at = record.lease(stored) if extras else 0, len(stored)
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
            b"\x10",  # create_revision
            revision,
            b"\x18",  # mod_revision
            revision if modified == created else varint(modified),
            _VERSION[version] + b"\x30" + varint(lease) if lease else _VERSION[version],  # and lease
            _VALUE[size],
        )
    )
    pieces.append(prefix[len(head) + size])
    pieces.append(head)
    pieces.append(stored[value_at:] if size <= _COPIED_BYTES_MAX else memoryview(stored)[value_at:])


def range_stream_response(range_response: bytes) -> bytes:
    return field(b"\x0a", range_response)


def watch_event(change: Change, *, previous: bool) -> bytes:
    """Returns a `WatchResponse` that has only this event."""
    revision, key, old, new = change
    pieces: list[Piece] = []
    if is_gone(new):
        # The KeyValue of a deletion has only the key and mod_revision.
        pieces.append(_DELETE + field(_KVS, b"%b\x18%b" % (field(b"\x0a", key), varint(revision))))
    else:
        add_key_value(pieces, key, new)
    if previous and old is not None:
        add_key_value(pieces, key, old, prefix=_PREV_KV_SIZE)
    return field(_EVENTS, b"".join(pieces))


def split_events(events: Piece, bytes_max: int) -> Iterator[Piece]:
    """Cuts concatenated events into runs of at most `bytes_max`. A larger event is a run of its own."""
    begin = at = 0
    while at < len(events):
        end, length, shift = at + len(_EVENTS), 0, 0
        while True:  # decodes the event's length, a varint
            byte = events[end]
            end, length, shift = end + 1, length | (byte & 0x7F) << shift, shift + 7
            if byte < 0x80:
                break
        if at > begin and end + length - begin > bytes_max:
            yield memoryview(events)[begin:at]
            begin = at
        at = end + length
    yield memoryview(events)[begin:]
