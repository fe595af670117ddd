"""Snapshot formats 1 to 5, which are written below protocol level 7, or without a revision history. No I/O.

Each snapshot has the lowest format that can hold it, so that as many releases as possible can read it. All
formats have the same file structure (`codec.py`). `kv/history/format_5.py` has the layout of the history in
these.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from raftkv.kv.image import Section
from raftkv.levels import WITH_LOGGED_LEASES, WITH_ROLES

FIRST_FORMAT: Final = 1  # has only the keys and the results that are stored under idempotency keys
FORMAT_WITH_TOKENS: Final = 2
FORMAT_WITH_HISTORY: Final = 3  # has leases too
FORMAT_WITH_ROLES: Final = 4
FORMAT_WITH_RENEWALS: Final = 5  # has more fields in its leases and in the history's bounds


def format_of(sections: Collection[Section], level: int) -> int:
    """Returns the lowest format that can hold these sections at the cluster's protocol `level`."""
    if level >= WITH_LOGGED_LEASES:
        return FORMAT_WITH_RENEWALS
    if Section.TOKENS in sections and level >= WITH_ROLES:
        return FORMAT_WITH_ROLES
    last = max(sections, default=Section.ITEMS)
    if last > Section.TOKENS:
        return FORMAT_WITH_HISTORY
    return FORMAT_WITH_TOKENS if last is Section.TOKENS else FIRST_FORMAT
