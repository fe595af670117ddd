"""Finds the locks and elections in a range of keys. Nothing registers a lock: it exists while it has a claim
(`kv/claims.py`)."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final, NamedTuple

from raftkv.kv.machine import Machine
from raftkv.model import Item
from raftkv.service.lock_queue import items_of
from raftkv.service.reads.scans import copy_of_items

CLAIMS_AT_ONCE: Final = 500  # how many claims are read before other requests may run


class ListedLock(NamedTuple):
    prefix: bytes
    first: list[Item]  # the holder's claim, and those of the next waiters
    claims: int  # the number of claims, including the holder's


class LockSearch:
    """Searches a copy of the state, so all results are from one revision. It awaits `pause` periodically."""

    def __init__(self, machine: Machine, prefix: bytes, pause: Callable[[], Awaitable[None]]) -> None:
        self._machine = copy_of_items(machine)
        self._prefix = prefix
        self._pause = pause

    async def locks(self, start: bytes, claims_max: int) -> AsyncIterator[ListedLock]:
        """Yields the locks from the prefix `start` on, in order, each with up to `claims_max` claims."""
        machine, read = self._machine, 0
        while (prefix := machine.claims.first_lock(start)) is not None and prefix.startswith(self._prefix):
            start = prefix + b"\0"
            queue = machine.lock_queue(prefix)
            first = items_of(machine, queue.first(claims_max))
            if first and prefix != b"/":  # A name is never empty.
                yield ListedLock(prefix, first, len(queue))
            read += 1 + len(first)
            if read >= CLAIMS_AT_ONCE:
                read = 0
                await self._pause()
