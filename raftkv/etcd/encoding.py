"""Encodes stored records as protobuf without building message objects. PURE.

Lists and watches encode many `KeyValue` messages. Going through the protobuf library copies each value three
times and takes several times as long. A tag is `field number << 3 | wire type`, where wire type 0 is a varint
and 2 is a length followed by bytes. `messages.proto` has the field numbers.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from raftkv.kv import record
from raftkv.kv.history import Change, is_gone
from raftkv.kv.record import Key, Record

_KVS: Final = b"\x12"  # RangeResponse.kvs
_EVENTS: Final = b"\x5a"  # WatchResponse.events
_DELETE: Final = b"\x08\x01"  # Event.type
_KV: Final = b"\x12"  # Event.kv
_PREV_KV: Final = b"\x1a"  # Event.prev_kv

# Varints are looked up 14 bits at a time: the last group of a number, and a group that more follow.
_LAST: Final = [bytes((n,)) if n < 0x80 else bytes((n & 0x7F | 0x80, n >> 7)) for n in range(1 << 14)]
_MORE: Final = [bytes((n & 0x7F | 0x80, n >> 7 | 0x80)) for n in range(1 << 14)]


def varint(number: int) -> bytes:
    """`number` must not be negative."""
    if number < 1 << 14:
        return _LAST[number]
    return _MORE[number & 0x3FFF] + (_LAST[number >> 14] if number < 1 << 28 else varint(number >> 14))


def field(tag: bytes, data: bytes) -> bytes:
    """Encodes a field of wire type 2."""
    return b"%b%b%b" % (tag, varint(len(data)), data)


def _key_value(key: Key, stored: Record, *, keys_only: bool = False) -> tuple[bytes, bytes]:
    """Returns a `KeyValue` in two parts, the second of which is the value, so that it is not copied again."""
    created, modified, version, lease, value_at = record.fields(stored)
    size = 0 if keys_only else len(stored) - value_at
    head = b"".join(
        (  # This runs for each key of a list, so short varints are looked up without a call.
            b"\x0a",
            _LAST[len(key)] if len(key) < 1 << 14 else varint(len(key)),
            key,
            b"\x10",
            revision := varint(created),
            b"\x18",
            revision if modified == created else varint(modified),
            b"\x20",
            _LAST[version] if version < 1 << 14 else varint(version),
            b"\x30" + varint(lease) if lease else b"",
            b"\x2a" if size else b"",
            (_LAST[size] if size < 1 << 14 else varint(size)) if size else b"",
        )
    )
    return head, stored[value_at:] if size else b""


def range_kvs(keys: Iterable[Key], records: Iterable[Record], *, keys_only: bool) -> bytes:
    """Returns a `RangeResponse` that has only `kvs`. Concatenated messages merge into one."""
    parts: list[bytes] = []
    for key, stored in zip(keys, records, strict=True):
        head, value = _key_value(key, stored, keys_only=keys_only)
        size = len(head) + len(value)
        parts += (_KVS, _LAST[size] if size < 1 << 14 else varint(size), head, value)
    return b"".join(parts)


def range_stream_response(range_response: bytes) -> bytes:
    return field(b"\x0a", range_response)


def watch_event(change: Change, *, previous: bool) -> bytes:
    """Returns a `WatchResponse` that has only this event."""
    revision, key, old, new = change
    if is_gone(new):
        event = _DELETE + field(_KV, b"%b\x18%b" % (field(b"\x0a", key), varint(revision)))
    else:
        event = field(_KV, b"".join(_key_value(key, new)))
    if previous and old is not None:
        event += field(_PREV_KV, b"".join(_key_value(key, old)))
    return field(_EVENTS, event)


def split_events(events: bytes, bytes_max: int) -> Iterator[bytes]:
    """Cuts concatenated events into runs of at most `bytes_max`. A larger event is a run of its own."""
    begin = at = 0
    while at < len(events):
        end, length, shift = at + len(_EVENTS), 0, 0
        while True:
            byte = events[end]
            end, length, shift = end + 1, length | (byte & 0x7F) << shift, shift + 7
            if byte < 0x80:
                break
        if at > begin and end + length - begin > bytes_max:
            yield events[begin:at]
            begin = at
        at = end + length
    yield events[begin:]
