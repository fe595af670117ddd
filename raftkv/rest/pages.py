"""The pages of a list: the range that a query names, and the cursors that continue it. PURE.

A cursor holds all that the next page needs, so any node can serve that page. Its position can only narrow the
range, so a forged cursor reveals no other keys.
"""

from __future__ import annotations

import base64
import hashlib
from dataclasses import dataclass

import msgspec

from raftkv.errors import BadRequest
from raftkv.kv.prefixes import prefix_end

_CURSOR_VERSION = 1


@dataclass(frozen=True, slots=True)
class Range:
    """The keys that have `prefix` and satisfy `start <= key < end`. An `end` of None is unbounded."""

    prefix: bytes = b""
    start: bytes = b""
    end: bytes | None = None
    delimiter: bytes = b""

    def bounds(self, cursor: str | None = None) -> tuple[bytes, bytes | None]:
        """Returns the rest of the range after the cursor, as `lower <= key < upper`.

        Raises BadRequest if the cursor is malformed or belongs to another range."""
        upper = prefix_end(self.prefix)
        if self.end is not None:
            upper = self.end if upper is None else min(upper, self.end)
        lower = max(self.prefix, self.start)
        if cursor is not None:
            lower = max(lower, self._position(cursor))
        return lower, upper

    def fold(self, key: bytes) -> bytes | None:
        """Returns the key up to and including the first delimiter after the prefix, if it has one."""
        cut = key.find(self.delimiter, len(self.prefix))
        return None if cut < 0 else key[: cut + len(self.delimiter)]

    def cursor(self, position: bytes) -> str:
        """Returns an opaque cursor: the position to resume from, and a hash of this range."""
        raw = msgspec.msgpack.encode((_CURSOR_VERSION, position, self._hash()))
        return base64.urlsafe_b64encode(raw).rstrip(b"=").decode()

    def _position(self, cursor: str) -> bytes:
        try:
            raw = base64.b64decode(cursor + "=" * (-len(cursor) % 4), altchars=b"-_", validate=True)
            version, position, range_hash = msgspec.msgpack.decode(raw, type=tuple[int, bytes, bytes])
        except (ValueError, msgspec.MsgspecError) as error:
            raise BadRequest(
                f"query parameter cursor: {cursor[:80]!r} is not a cursor; "
                "use the next_cursor of the previous page"
            ) from error
        if version != _CURSOR_VERSION or range_hash != self._hash():
            raise BadRequest(
                "query parameter cursor: it belongs to another range; use the next_cursor of a page with "
                "the same prefix, start, end and delimiter"
            )
        return position

    def _hash(self) -> bytes:
        parts = (self.prefix, self.start, self.end, self.delimiter)
        return hashlib.blake2b(msgspec.msgpack.encode(parts), digest_size=8).digest()
