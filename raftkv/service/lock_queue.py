"""The keys of locks and elections. `locks.py` waits for them.

The lock `jobs` consists of the keys that begin with `jobs/`. etcd's clients use the same layout, so theirs
and ours exclude each other:

    jobs/6d2f10000   created at revision 57     holds the lock, and 57 is its fencing token
    jobs/6d3010000   created at revision 61     is next

Each key belongs to a lease and is named after its id. Any other key below `jobs/` counts too if it has a
lease, as in etcd, so the lock `jobs` also waits for the lock `jobs/mail`. The oldest key holds the lock.
Each waiting client watches only its own key and the one before it, so the end of a holder wakes one client.
An election is a lock whose holder announces the value of its key.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from itertools import groupby
from operator import itemgetter
from typing import Final, NamedTuple

from raftkv.errors import BadRequest
from raftkv.kv import record
from raftkv.kv.history.changes import DELETED, is_gone
from raftkv.kv.leases import LOCK_KEYS_MAX
from raftkv.kv.machine import Machine
from raftkv.kv.prefixes import prefix_end
from raftkv.kv.record import Key, Record
from raftkv.model import Item
from raftkv.service.reads.past import STEPS_AT_ONCE

HOLDERS_AT_ONCE: Final = 8  # Finding each takes a pass over the queue.


class QueueEntry(NamedTuple):
    """A claim as it is stored: one key of a lock. `token` is the revision at which it was created."""

    token: int
    item: Item


def lock_prefix(name: bytes) -> bytes:
    return name + b"/"


def claims(machine: Machine, prefix: bytes) -> list[QueueEntry]:
    """Returns the holder's claim, then the waiters' claims in order. Raises BadRequest if there are too many
    keys to scan, since the holder's may be among the rest."""
    queue = [QueueEntry(token, record.item(key, data)) for token, key, data in claim_records(machine, prefix)]
    return sorted(queue, key=lambda claim: claim.token)


def claim_of(machine: Machine, prefix: bytes, token: int | None = None) -> QueueEntry | None:
    """Returns the claim with `token`, by default the holder's, or None if there is no such claim. It is
    cheaper than `claims`, because it builds only one item."""
    queue = claim_records(machine, prefix)
    if token is not None:
        queue = [(created, key, data) for created, key, data in queue if created == token]
    if not queue:
        return None
    token, key, stored = min(queue)
    return QueueEntry(token, record.item(key, stored))


def claim_records(machine: Machine, prefix: bytes) -> list[tuple[int, Key, Record]]:
    """Returns `(token, key, record)` of each claim, in key order. Raises as `claims` does.

    They are plain tuples, because each waiter reads the whole queue."""
    page = machine.scan_page(prefix, prefix_end(prefix), LOCK_KEYS_MAX + 1)
    if len(page) > LOCK_KEYS_MAX:
        name = prefix.decode(errors="backslashreplace")
        raise BadRequest(
            f"more than {LOCK_KEYS_MAX} keys begin with {name!r}; use a lock name with fewer keys below it"
        )
    pairs = zip(page.keys, page.records, strict=True)
    return [(record.create_revision(data), key, data) for key, data in pairs if record.lease(data)]


class Holders:
    """Follows the holder of a lock through the history, so that it misses none that lasted only briefly."""

    def __init__(self, prefix: bytes) -> None:
        self.revision = 0  # The holders up to this revision have been returned. 0 before the first call.
        self._prefix = prefix
        self._claims: dict[Key, Record] = {}  # as of `revision`
        self._holder: Key | None = None
        self._returned: tuple[Key, int] | None = None  # the key and mod_revision of the last holder

    def advance(self, machine: Machine) -> list[tuple[int, Item]]:
        """Returns the next holders and changes of their values, each with its revision. It does a bounded
        amount of work, so `revision` may still be behind afterwards.

        The first call returns the current holder, if any. So does a call after the history has moved on.
        Raises as `claims` does."""
        if not self.revision or not machine.history.has(self.revision):
            self._claims = {key: data for _, key, data in claim_records(machine, self._prefix)}
            self._holder, self.revision = None, machine.revision
            return self._news()
        news: list[tuple[int, Item]] = []
        for revision, changes in groupby(self._changes(machine), itemgetter(0)):
            for _, key, new in changes:
                self._apply(key, new)
            self.revision = revision
            news += self._news()
            if len(news) >= HOLDERS_AT_ONCE:
                return news
        self.revision = machine.revision
        return news

    def _changes(self, machine: Machine) -> Iterator[tuple[int, Key, Record]]:
        for segment in machine.history.after(self.revision):
            for at in segment.within(self._prefix, prefix_end(self._prefix)):
                yield segment.revisions[at], segment.keys[at], segment.news[at]

    def _apply(self, key: Key, new: Record) -> None:
        is_new = key not in self._claims
        if is_gone(new) or not record.lease(new):
            self._claims.pop(key, None)
        else:
            self._claims[key] = new
        if key == self._holder or (is_new and key in self._claims and record.version(new) > 1):
            self._holder = None  # The holder may have left, or an older key has got a lease.

    def _news(self) -> list[tuple[int, Item]]:
        if not self._claims:
            return []
        if self._holder is None:
            _, self._holder = min((record.create_revision(data), key) for key, data in self._claims.items())
        item = record.item(self._holder, self._claims[self._holder])
        if self._returned == (item.key, item.mod_revision):
            return []
        self._returned = item.key, item.mod_revision
        return [(self.revision, item)]


async def was_released(machine: Machine, prefix: bytes, token: int) -> bool:
    """Returns whether the history shows that the claim was released, rather than ending with its lease."""
    history = machine.history
    if token <= history.floor:
        return False
    # The token is the revision that created the claim. That change names the key, and the key's next removal
    # has the cause.
    claim_key: Key | None = None
    for number, segment in enumerate(history.after(token - 1), 1):
        if number % STEPS_AT_ONCE == 0:
            await asyncio.sleep(0)
        if claim_key is not None and not segment.may_have(claim_key, claim_key + b"\0"):
            continue
        for revision, key, new in zip(segment.revisions, segment.keys, segment.news, strict=True):
            if revision == token and key.startswith(prefix) and not is_gone(new) and record.lease(new):
                claim_key = key
            elif key == claim_key and is_gone(new):
                return new == DELETED
        if claim_key is None:
            return False
    return False
