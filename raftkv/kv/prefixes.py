"""Converts between the prefixes of keys and ranges of keys."""

from __future__ import annotations

from raftkv.kv.record import Key


def prefix_end(prefix: bytes) -> bytes | None:
    """Returns the smallest key above every key with the prefix, or None if the prefix is empty or all 0xff.

    The range [prefix, prefix_end(prefix)) covers exactly the keys with the prefix.
    """
    stripped = prefix.rstrip(b"\xff")
    return stripped[:-1] + bytes((stripped[-1] + 1,)) if stripped else None


def beginning(start: Key, end: Key | None) -> Key:
    """Returns a prefix that is common to every key in [start, end)."""
    if end is None:
        return b""
    if end == start + b"\0":  # the range of a single key
        return start
    common_length = len(end)
    if prefix_end(start[:common_length]) == end:  # the rest of a prefix's range, such as its next page
        # No byte is above 0xff, so the keys from `start` on share these bytes too.
        while start[common_length : common_length + 1] == b"\xff":
            common_length += 1
        return start[:common_length]
    return shared_prefix(start, end)


def shared_prefix(low: bytes, high: bytes) -> bytes:
    """Returns what both keys begin with. Every key between them begins with it too."""
    for at, (one, other) in enumerate(zip(low, high, strict=False)):
        if one != other:
            return low[:at]
    return min(low, high, key=len)
