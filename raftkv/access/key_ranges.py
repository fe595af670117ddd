"""The keys that a set of permissions covers. Ranges that touch or overlap count as one, as in etcd. PURE."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from operator import attrgetter
from typing import NamedTuple

from raftkv.kv.operations.operation import KeyRole
from raftkv.kv.tokens import Permission

FIRST_KEY = b"\0"  # no key is empty
_start = attrgetter("start")


class Span(NamedTuple):
    """The keys with `start <= key < end`. An `end` of None is unbounded."""

    start: bytes
    end: bytes | None


class KeyRanges:
    """`spans` has sorted, disjoint ranges for each role."""

    __slots__ = ("permissions", "spans")

    def __init__(self, permissions: tuple[Permission, ...] = ()) -> None:
        self.permissions = permissions
        self.spans: dict[KeyRole, list[Span]] = {
            "read": _merged(permission for permission in permissions if permission.reads),
            "write": _merged(permission for permission in permissions if permission.writes),
        }

    def covers(self, role: KeyRole, start: bytes, end: bytes | None) -> bool:
        """Whether the role permits all of `start <= key < end`. Spans don't touch, so one must contain it."""
        spans, start = self.spans[role], start or FIRST_KEY
        at = bisect_right(spans, start, key=_start)
        if not at:
            return False
        limit = spans[at - 1].end
        return limit is None or (end is not None and start < limit and end <= limit)

    def widen(self, permissions: tuple[Permission, ...]) -> bool:
        """Switches to `permissions` if they cover all of the current ones. Returns whether it did."""
        if permissions == self.permissions:
            return True
        other = KeyRanges(permissions)
        if not all(other.covers(role, *span) for role, spans in self.spans.items() for span in spans):
            return False
        self.permissions, self.spans = other.permissions, other.spans
        return True


def _merged(permissions: Iterable[Permission]) -> list[Span]:
    """Returns sorted, disjoint spans that cover the same keys."""
    spans = sorted((Span(permission.key, permission.end) for permission in permissions), key=_start)
    merged = spans[:1]
    for span in spans[1:]:
        last = merged[-1]
        if last.end is None:
            break  # It covers all later ones.
        if span.start > last.end:
            merged.append(span)
        elif span.end is None or span.end > last.end:
            merged[-1] = Span(last.start, span.end)
    return merged
