"""Historical reads: the data at an earlier revision, and the latest changes.

Both walk the history in small steps, since it may hold 100,000 changes and must not block the event loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import NamedTuple

from raftkv.errors import BadRequest, Compacted, NotReady
from raftkv.kv.history.changes import is_gone
from raftkv.kv.history.history import Change
from raftkv.kv.history.past import Past
from raftkv.kv.machine import Machine
from raftkv.kv.record import Key, Record, offloaded_bytes
from raftkv.kv.table import Table
from raftkv.service.reads.barrier import check_started

STEPS_AT_ONCE = 16  # This many history segments, of 1,024 changes each, take about a millisecond.


class ChangeAt(NamedTuple):
    """`unix_ms` comes from the clock of the leader at that time."""

    unix_ms: int
    change: Change


def check_revision(machine: Machine, revision: int, start: Key, end: Key | None) -> int:
    """Returns the revision at which to read [start, end). Raises Compacted, BadRequest for a future revision,
    and NotReady while the node is starting."""
    check_started(machine)
    if revision > machine.revision:
        raise BadRequest(
            f"revision {revision} does not exist yet: the current revision is {machine.revision}"
        )
    return machine.history.require(revision, start, end)


def check_after(machine: Machine, revision: int, start: Key, end: Key | None, *, linearizable: bool) -> int:
    """Checks that the changes in [start, end) after `revision` are available, and returns where they begin.
    Raises Compacted, and NotReady while the node is starting.

    A client that wants every change passes revision 0, although a new cluster begins at revision 1.

    After a linearizable read, this node has every revision that a client can have seen. A higher revision
    must come from another history, such as the one before a restore, so it is reported as Compacted.
    """
    check_started(machine)
    history = machine.history
    if not revision and history.is_whole:
        return history.floor
    revision = history.require(revision, start, end)
    if linearizable and revision > machine.revision:
        raise Compacted(revision, oldest_revision=history.floor, newest_revision=machine.revision)
    return revision


async def record_at(machine: Callable[[], Machine], revision: int, key: Key) -> Record | None:
    """Returns the key's record at `revision`, or None if it did not exist then. `machine()` returns the
    node's current state machine. Raises the same errors as `check_revision`, and NotReady if a snapshot is
    installed meanwhile."""
    return (await table_at(machine, revision, key, key + b"\0", rows=1)).get(key)


async def table_at(
    machine: Callable[[], Machine],
    revision: int,
    start: Key,
    end: Key | None,
    rows: int,
    fold: Callable[[Key], Key | None] | None = None,
    *,
    descending: bool = False,
) -> Table:
    """Returns the first `rows` rows of a range at `revision`, or with `descending` the last. If `fold` maps
    several keys to the same prefix, the result has only one of them. Raises like `record_at`."""
    original = machine()
    revision = check_revision(original, revision, start, end)
    past = Past(original, revision, start, end, rows, fold, descending=descending)
    for _ in past.steps():
        await asyncio.sleep(0)
    _check_not_replaced(machine, original)
    return past.items


async def count_at(machine: Callable[[], Machine], revision: int, start: Key, end: Key | None) -> int:
    """Returns the number of keys in the range at `revision`. Raises like `record_at`."""
    original = machine()
    revision = check_revision(original, revision, start, end)
    # The result is the current count, minus the growth since `revision`. Writes continue meanwhile, so the
    # loop repeats until it has caught up with them.
    counted_to, growth = revision, 0
    while segments := list(original.history.after(counted_to)):
        for number, segment in enumerate(segments, 1):
            if number % STEPS_AT_ONCE == 0:
                await asyncio.sleep(0)
            growth += segment.growth(start, end)
        counted_to = segments[-1].revisions[-1]
        _check_not_replaced(machine, original)
        counted_to = original.history.require(counted_to, start, end)
    return original.items.count_within(start, end) - growth


def _check_not_replaced(machine: Callable[[], Machine], original: Machine) -> None:
    """Raises NotReady if the state machine has been replaced, since the old one may have been cleared."""
    if machine() is not original:
        raise NotReady("this node installed a snapshot during the request; try again")


def size_of(change: Change) -> int:
    """Returns the bytes of both records. An offloaded value counts at the size that it has once it is
    fetched."""
    records = (stored for stored in (change.old, change.new) if stored is not None)
    return sum(len(stored) + (0 if is_gone(stored) else offloaded_bytes(stored)) for stored in records)


async def latest_changes(
    machine: Machine,
    start: bytes,
    end: bytes | None,
    limit: int,
    bytes_max: int,
    before: int | None = None,
    after: int | None = None,
) -> list[ChangeAt]:
    """Returns the latest changes to `start <= key < end`, newest first. Stops after `limit` changes, or after
    the change whose records bring the total to `bytes_max`. `before` and `after` are exclusive bounds on the
    revisions. `after` must not have been compacted."""
    history = machine.history
    changes: list[ChangeAt] = []
    size = 0
    before = machine.revision + 1 if before is None else before
    after = history.floor if after is None else after
    segments = [segment for segment in history.after(after) if segment.revisions[0] < before]
    for number, segment in enumerate(reversed(segments), 1):
        for at in reversed(segment.within(start, end)):
            if segment.revisions[at] >= before:
                continue
            change = Change(segment.revisions[at], segment.keys[at], segment.olds[at], segment.news[at])
            changes.append(ChangeAt(history.unix_ms(segment.times[at]), change))
            size += size_of(change)
            if len(changes) == limit or size >= bytes_max:
                return changes
        if number % STEPS_AT_ONCE == 0:
            await asyncio.sleep(0)
    return changes
