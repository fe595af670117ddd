"""Paginated range reads and their cursors."""

from __future__ import annotations

import base64
import binascii
import hashlib
from collections.abc import Iterable
from dataclasses import dataclass

import msgspec

from raftkv.errors import BadRequest
from raftkv.kv import record
from raftkv.kv.machine import Machine, prefix_end
from raftkv.kv.past import Past
from raftkv.model import Item

_CURSOR_VERSION = 1


@dataclass(frozen=True, slots=True)
class Range:
    """The keys that have `prefix` and satisfy `start <= key < end`. An `end` of None is unbounded."""

    prefix: bytes = b""
    start: bytes = b""
    end: bytes | None = None
    delimiter: bytes = b""


@dataclass(frozen=True, slots=True)
class Folded:
    """One row for all keys that share this prefix, which ends with the delimiter."""

    prefix: bytes


@dataclass(frozen=True, slots=True)
class RangePage:
    """`rows` are in key order as of `revision`, and can be iterated only once. They pin `size` bytes until
    then. `cursor` is None at the end of the range."""

    revision: int
    rows: Iterable[Item | Folded]
    size: int
    cursor: str | None


def read_page(
    source: Machine | Past, wanted: Range, *, limit: int, cursor: str | None, bytes_max: int
) -> RangePage:
    """Returns one page of the range: at most `limit` rows, and fewer if they reach `bytes_max`.

    Raises BadRequest if the cursor is malformed or belongs to another range."""
    lower, upper = bounds_of(wanted, cursor)
    read = _fold if wanted.delimiter else _rows
    rows, size, following = read(source, lower, upper, limit, bytes_max, wanted)
    return RangePage(source.revision, rows, size, None if following is None else _cursor(following, wanted))


def bounds_of(wanted: Range, cursor: str | None = None) -> tuple[bytes, bytes | None]:
    """Returns the rest of the range after the cursor, as `lower <= key < upper`. An `upper` of None is
    unbounded. Raises BadRequest for an invalid cursor."""
    upper = prefix_end(wanted.prefix)
    if wanted.end is not None:
        upper = wanted.end if upper is None else min(upper, wanted.end)
    lower = max(wanted.prefix, wanted.start)
    return lower if cursor is None else max(lower, _position(cursor, wanted)), upper


def folded_into(wanted: Range, key: bytes) -> bytes | None:
    """Returns the key's prefix up to and including the delimiter, or None if the key has its own row."""
    cut = key.find(wanted.delimiter, len(wanted.prefix)) if wanted.delimiter else -1
    return None if cut < 0 else key[: cut + len(wanted.delimiter)]


# --- rows, and where the next page begins ------------------------------------------------------------------


_Rows = tuple[Iterable[Item | Folded], int, bytes | None]  # rows, their size, and the next page's start


def _rows(
    source: Machine | Past, lower: bytes, upper: bytes | None, limit: int, bytes_max: int, wanted: Range
) -> _Rows:
    page = source.scan_page(lower, upper, limit, bytes_max)
    size = sum(map(len, page.keys)) + sum(map(len, page.records))
    return page.items(), size, _following(source, page.keys[-1] + b"\0", upper) if page else None


def _fold(
    source: Machine | Past, lower: bytes, upper: bytes | None, limit: int, bytes_max: int, wanted: Range
) -> _Rows:
    """Like `_rows`, but keys that are equal up to the first delimiter after the prefix become one row.

    Each such row takes one seek, however many keys it covers."""
    rows: list[Item | Folded] = []
    size = 0
    while len(rows) < limit and size < bytes_max:
        page = source.scan_page(lower, upper, 1)
        if not page:
            return rows, size, None
        key = page.keys[0]
        folded = folded_into(wanted, key)
        if folded is None:
            rows.append(record.item(key, page.records[0]))
            size += len(key) + len(page.records[0])
            lower = key + b"\0"
            continue
        rows.append(Folded(folded))
        size += len(folded)
        following = prefix_end(folded)
        if following is None:
            return rows, size, None
        lower = following
    return rows, size, _following(source, lower, upper)


def _following(source: Machine | Past, lower: bytes, upper: bytes | None) -> bytes | None:
    """Returns `lower` if the range has any key, or else None."""
    return lower if len(source.scan_page(lower, upper, 1)) else None


# --- cursors -----------------------------------------------------------------------------------------------


def _cursor(position: bytes, wanted: Range) -> str:
    """Returns an opaque cursor: the position to resume from, and a hash of its range."""
    raw = msgspec.msgpack.encode((_CURSOR_VERSION, position, _mark(wanted)))
    return base64.urlsafe_b64encode(raw).rstrip(b"=").decode()


def _position(cursor: str, wanted: Range) -> bytes:
    try:
        raw = base64.b64decode(cursor + "=" * (-len(cursor) % 4), altchars=b"-_", validate=True)
        version, position, mark = msgspec.msgpack.decode(raw, type=tuple[int, bytes, bytes])
    except (ValueError, binascii.Error) as error:
        raise BadRequest(
            f"query parameter cursor: {cursor[:80]!r} is not a cursor; "
            "allowed is the next_cursor of the page before"
        ) from error
    if version != _CURSOR_VERSION or mark != _mark(wanted):
        raise BadRequest(
            "query parameter cursor: it belongs to another range; allowed is the next_cursor of a page with "
            "the same prefix, start, end and delimiter"
        )
    return position


def _mark(wanted: Range) -> bytes:
    parts = (wanted.prefix, wanted.start, wanted.end, wanted.delimiter)
    return hashlib.blake2b(msgspec.msgpack.encode(parts), digest_size=8).digest()
