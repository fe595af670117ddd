"""Finds the holder of a lock.

A lock is a prefix. Each client that wants it creates a *claim*: a key with that prefix and a lease. The
oldest claim holds the lock, and its create revision is the *fencing token*.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from raftkv.kv import record
from raftkv.kv.prefixes import prefix_end
from raftkv.kv.record import Key
from raftkv.kv.table import Table

NO_HOLDER: Final = 0  # No key has this create revision.


class _Lookup(NamedTuple):
    lock: Key
    revision: int
    token: int


class LockHolders:
    """Looks up holders, and caches the last result until the next write.

    A lookup scans all claims. A rejected write leaves the revision as it is, so a series of writes from a
    client that has lost its lock costs only one scan.
    """

    __slots__ = ("_last",)

    def __init__(self) -> None:
        self._last: _Lookup | None = None

    def token(self, lock: Key, items: Table, *, revision: int, keys_max: int) -> int:
        """Returns the holder's fencing token, or `NO_HOLDER` if the lock is free or has more than `keys_max`
        keys. `revision` is the current one of `items`."""
        last = self._last
        if last is None or last.lock != lock or last.revision != revision:
            last = self._last = _Lookup(lock, revision, _oldest_claim(lock, items, keys_max))
        return last.token


def _oldest_claim(lock: Key, items: Table, keys_max: int) -> int:
    records = items.read(lock, prefix_end(lock), keys_max + 1).values
    if len(records) > keys_max:  # The oldest claim may be among the keys that were not read.
        return NO_HOLDER
    claims = filter(record.lease, records)
    return min(map(record.create_revision, claims), default=NO_HOLDER)
