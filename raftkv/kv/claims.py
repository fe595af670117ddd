"""The claims on locks, in the order in which they get their lock. PURE.

A client that wants the lock `jobs` creates a *claim*: the key `jobs/<ID>`, attached to the lease with that
ID (`is_lock_key`). etcd's clients use the same form, so theirs and ours exclude each other.

    jobs/6d2f10000        created at revision 57     holds the lock, and 57 is its *fencing token*
    jobs/6d3010000        created at revision 61     is next
    jobs/mail/6d3110000                              is a claim on another lock, `jobs/mail`
    jobs/last-run                                    is no claim, even if it has a lease

A lock is identified by its *prefix*, such as `jobs/`. An index keeps the cost of finding a holder
independent of the number of waiters and of other keys with that prefix. It is derived from the items, and
is not part of a snapshot:

    prefix, with 0xFF after each zero byte | 0x00 0x00 | token u64 big endian | the key's last part  ->  key

Below `WITH_OWN_CLAIMS`, every key with the prefix and a lease counts as a claim (`Claims.leased_keys`).
"""

from __future__ import annotations

import struct
from typing import Final

from raftkv.kv import record
from raftkv.kv.leases import LeaseTable, is_lock_key
from raftkv.kv.prefixes import prefix_end
from raftkv.kv.record import Key, Record
from raftkv.kv.table import Table

NO_HOLDER: Final = 0  # No key has this create revision.
SCANNED_KEYS_MAX: Final = 10_000  # Below `WITH_OWN_CLAIMS`, a lock with more keys under it has no holder.

_TOKEN: Final = struct.Struct(">Q")


def prefix_of(claim: Key) -> bytes:
    """Returns the prefix of the claim's lock, which is the key up to its last slash."""
    return claim[: claim.rfind(b"/") + 1]


class LockQueue:
    """The claims on one lock, oldest first. It is valid until the next write."""

    __slots__ = ("_end", "_rows", "_start")

    def __init__(self, rows: Table, prefix: bytes) -> None:
        self._rows = rows
        self._start = _head(prefix)
        self._end = prefix_end(self._start)

    def __len__(self) -> int:
        return self._rows.count_within(self._start, self._end)

    def first(self, count: int, token: int = 0) -> list[tuple[int, Key]]:
        """Returns the tokens and keys of the oldest claims that are not older than `token`."""
        rows, keys, _ = self._rows.read(self._start + _TOKEN.pack(token), self._end, count)
        at = len(self._start)
        return [(_TOKEN.unpack_from(row, at)[0], key) for row, key in zip(rows, keys, strict=True)]

    def ahead_of(self, token: int) -> Key | None:
        """Returns the key of the newest claim that is older than `token`."""
        _, keys = self._rows.read_backward(self._start, self._start + _TOKEN.pack(token), 1)
        return keys[0] if keys else None


class Claims:
    """The index of all claims. `Machine` calls `update` for each change of a key that has or had a lease."""

    __slots__ = ("_row_of", "_rows")

    def __init__(self) -> None:
        self._rows = Table()
        self._row_of = Table()  # from a claim's key to its row

    def update(self, key: Key, stored: Record | None) -> None:
        """`stored` is the key's new record, or None if it was deleted."""
        if self._rows.count and (row := self._row_of.delete(key)) is not None:
            self._rows.delete(row)
        if stored is not None and (lease := record.lease(stored)) and is_lock_key(key, lease):
            row = _row(prefix_of(key), key, stored)
            self._rows.set(row, key)
            self._row_of.set(key, row)

    def load(self, items: Table, leases: LeaseTable) -> None:
        for _, key in leases.lock_keys():
            self.update(key, items.get(key))

    def copy_from(self, other: Claims) -> None:
        self._rows.copy_from(other._rows)
        self._row_of.copy_from(other._row_of)

    def queue(self, prefix: bytes) -> LockQueue:
        return LockQueue(self._rows, prefix)

    def within(self, prefix: bytes, start: Key, end: Key | None) -> list[Key]:
        """Returns the keys of the lock's claims in the range, in key order."""
        claims = self.queue(prefix).first(self._rows.count)
        return sorted(key for _, key in claims if start <= key and (end is None or key < end))

    def leased_keys(self, prefix: bytes, items: Table) -> LockQueue:
        """Returns the lock's queue under the rule below `WITH_OWN_CLAIMS`."""
        queue, end, rows = self.queue(prefix), prefix_end(prefix), Table()
        count = items.count_within(prefix, end)
        if count <= SCANNED_KEYS_MAX:
            if count == len(queue):  # Both rules agree, which saves the scan.
                return queue
            keys, records, _ = items.read(prefix, end, count)
            for key, stored in zip(keys, records, strict=True):
                if record.lease(stored):
                    rows.set(_row(prefix, key, stored), key)
        return LockQueue(rows, prefix)

    def first_lock(self, start: bytes) -> bytes | None:
        """Returns the lowest prefix, at or above `start`, of a lock that has a claim."""
        keys = self._rows.read(_head(start), None, 1).values
        return prefix_of(keys[0]) if keys else None


def _head(prefix: bytes) -> bytes:
    """Heads sort like their prefixes, and none begins with another. So nested locks don't interleave."""
    return prefix.replace(b"\0", b"\0\xff") + b"\0\0"


def _row(prefix: bytes, key: Key, stored: Record) -> bytes:
    return _head(prefix) + _TOKEN.pack(record.create_revision(stored)) + key[len(prefix) :]
