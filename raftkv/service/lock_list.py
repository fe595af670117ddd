"""Finds the locks and elections in a range of keys. `lock_queue.py` explains their keys.

Nothing registers a lock. It exists while it has a claim of the form `NAME/LEASE_ID`. A key that merely has a
time to live is not listed as a lock.

Lock names may nest, so claims don't sort in the order of their locks' names: `a/b/7`, a claim of the lock
`a/b`, sorts before `a/c4`, a claim of the lock `a`. Each page of results therefore has to search the whole
rest of the range. Blocks of the key table that contain no leased key are skipped, so other keys cost little.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final, NamedTuple

from raftkv.kv import record
from raftkv.kv.prefixes import prefix_end
from raftkv.kv.record import Key, Record
from raftkv.kv.table import StoredBlock, Table

KEYS_AT_ONCE: Final = 2_000  # how many keys are examined before other requests may run
_SELECTION_KEYS: Final = 40  # Selecting even a few keys from a block costs as much as examining this many.


class Queue(NamedTuple):
    first: list[tuple[Key, Record]]  # the holder's claim, and those of the next waiters
    claims: int  # the number of claims, including the holder's


class LockSearch:
    """Searches a copy of `items`, so all results are from one revision. It awaits `pause` periodically."""

    def __init__(self, items: Table, prefix: bytes, pause: Callable[[], Awaitable[None]]) -> None:
        self._end = prefix_end(prefix)
        self._items = items.excerpt(prefix, self._end)
        self._pause = pause
        self._examined = 0  # keys since the last pause

    async def prefixes(self, start: Key, limit: int) -> list[bytes]:
        """Returns the prefixes of the first `limit` locks from `start` on, in order."""
        found: set[bytes] = set()
        async for pairs in self._leased(start, self._end):
            for key, stored in pairs:
                name, slash, last = key.rpartition(b"/")
                if name and last == b"%x" % record.lease(stored) and name + slash >= start:
                    found.add(name + slash)
            if len(found) > 2 * limit:
                found = set(sorted(found)[:limit])
        return sorted(found)[:limit]

    async def queue(self, prefix: bytes, limit: int) -> Queue:
        """Returns the first `limit` claims of a lock, oldest first, and the number of all its claims."""
        first: list[tuple[Key, Record]] = []
        count = 0
        async for pairs in self._leased(prefix, prefix_end(prefix)):
            count += len(pairs)
            first = sorted(first + pairs, key=lambda pair: (record.create_revision(pair[1]), pair[0]))[:limit]
        return Queue(first, count)

    async def _leased(self, start: Key, end: Key | None) -> AsyncIterator[list[tuple[Key, Record]]]:
        """Yields the keys of the range that have a lease, block by block."""
        for block in self._items.blocks(start, end):
            # A block's `weight` summarizes its records, and shows whether any of them can have a lease.
            if isinstance(block, StoredBlock) and not record.may_have_flags(block.weight):
                self._examined += 1
            else:
                self._examined += max(len(block), _SELECTION_KEYS)
                yield [pair for pair in block.items() if record.lease(pair[1])]
            if self._examined >= KEYS_AT_ONCE:
                self._examined = 0
                await self._pause()
