"""The Range and If-Range headers (RFC 9110 §14). PURE.

One range of bytes is supported. As the RFC allows, any other Range header is ignored, and the response is the
whole value.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass

from raftkv.wire.problems import RangeNotSatisfiable

_RANGE = re.compile(r"bytes=[ \t]*([0-9]{0,20})-([0-9]{0,20})", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class ByteRange:
    """`first` and `last` are inclusive. Without `first`, the range is the final `last` bytes."""

    first: int | None
    last: int | None
    if_range: str | None

    def resolve(self, size: int, mod_revision: int) -> range | None:
        """Returns the offsets to send, or None for the whole value. Raises RangeNotSatisfiable."""
        if self.if_range not in (None, f'"{mod_revision}"'):
            return None
        if self.first is not None:
            offsets = range(self.first, size if self.last is None else min(size, self.last + 1))
        elif self.last and not size:
            return None  # Content-Range cannot describe the end of an empty value.
        else:
            offsets = range(max(0, size - (self.last or 0)), size)
        if not offsets:
            raise RangeNotSatisfiable(f"the range is outside of the value, which has {size} bytes", size=size)
        return offsets


def parse_range(headers: Mapping[str, str]) -> ByteRange | None:
    match = _RANGE.fullmatch(headers.get("Range", ""))
    if match is None or not any(match.groups()):
        return None
    first, last = (int(bound) if bound else None for bound in match.groups())
    if first is not None and last is not None and last < first:
        return None
    return ByteRange(first, last, headers.get("If-Range"))


def content_range(offsets: range, size: int) -> tuple[str, str]:
    return "Content-Range", f"bytes {offsets.start}-{offsets.stop - 1}/{size}"
