"""Makes words agree with a count. PURE."""

from __future__ import annotations


def inflected(count: int, singular: str, plural: str) -> str:
    return singular if count == 1 else plural


def counted(count: int, singular: str, plural: str = "") -> str:
    """Returns text such as "1 key" or "2 keys"."""
    return f"{count} {inflected(count, singular, plural or f'{singular}s')}"
