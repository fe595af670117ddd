"""Deletes the objects with offloaded values that nothing needs any more from the backup store.

The collector takes each one through the last states in `kv/objects.py`. It retires an object once the
replicated state no longer refers to it, and condemns it once no reader or backup needs it either.

    needed by              is kept by
    a key                  the object's count of referenced bytes (`live`)
    the revision history   the last revision that removed a reference to it
    a stored response      a search of the responses kept for retries, before the object is retired
    a short read           `GRACE_MS`, which outlasts the deadline of a request
    a long read            a hold in the log, which the reader's node renews (`Holds`)
    a restore point        `backup/expiry/restorable.py`

The leader finds the candidates. The state machine checks them again, and only an object that a committed
entry has condemned is deleted. So a deposed leader that continues collecting does no harm.

A writer that was paused can write a part of an object after the object was deleted, and then die without
reporting it. So the leader also lists the store every hour, and deletes the parts of objects that the table
has forgotten. Such an object was condemned before, and its number is never reused, so the cluster can't need
it. But a pinned snapshot may, and so may the backups of a store that used to be the cluster's mirror
(`inventory.py`).

All of this trusts the table. So nothing is collected until the log in the store is known to match this
node's.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from itertools import islice
from typing import Final

from raftkv.backup.buckets.timeouts import ObjectUnreadable
from raftkv.backup.expiry.restorable import Restorable
from raftkv.backup.layout.catalogue import Catalogue, with_findings
from raftkv.backup.layout.damage import Damage, Extent
from raftkv.backup.layout.markers import load_move
from raftkv.backup.layout.snapshots import PublishedSnapshots
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.tiered.inventory import FIRST_NUMBER, BackupReferences
from raftkv.backup.tiered.objects import PART_BYTES, Objects
from raftkv.backup.tiered.pool import CALL_S
from raftkv.backup.tiered.resolver import offloaded_items
from raftkv.backup.tiered.store import ValueStore
from raftkv.errors import RaftkvError
from raftkv.kv.machine import Machine
from raftkv.kv.objects import StoredObject
from raftkv.kv.operations import Command
from raftkv.kv.operations.values import CondemnObjects, ForgetObjects, HoldObjects, RetireObjects, TrimHistory
from raftkv.model import Result

log = logging.getLogger("raftkv.values")

# Commits a command on the node's own authority. The command is proposed even if nobody awaits its result.
Propose = Callable[[Command], asyncio.Future[Result]]

GRACE_MS: Final = 300_000  # how long a retired object stays readable, and how long a hold lasts
RENEWALS: Final = 10  # A hold is renewed this often in each grace period, so most renewals may fail.
OBJECTS_AT_ONCE: Final = 250  # in one command, and in one turn of the event loop
SWEEP_MS: Final = 3_600_000  # The pause between two listings of the store.
LISTING_S: Final = 600.0  # RADOS lists the whole namespace.
REMOVAL_S: Final = 0.5  # This is added to the timeout of a deletion for each part


async def scan_objects(machine: Callable[[], Machine]) -> AsyncIterator[list[StoredObject]]:
    """Yields the table in batches, and lets other tasks run in between. The node may replace its machine
    meanwhile, so each batch comes from the current one."""
    after = 0
    while batch := list(islice(machine().objects.scan(after), OBJECTS_AT_ONCE)):
        after = batch[-1].number
        yield batch
        await asyncio.sleep(0)


class Holds:
    """Keeps the objects that this node's long readers may still use. It belongs to the event loop.

    A *hold* is a log index in the replicated table. Until it expires, no object is condemned that a state
    from that index on may refer to.
    """

    def __init__(self, member: str, machine: Callable[[], Machine], propose: Propose) -> None:
        self._member = member
        self._machine = machine
        self._propose = propose
        self._readers: Counter[int] = Counter()  # by the log index at which they began

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Every reference that the state has now or later stays readable until the block ends, provided that
        this node reaches a leader every few minutes."""
        index = self._machine().applied_index
        self._readers[index] += 1
        try:
            yield
        finally:
            self._readers[index] -= 1
            if not self._readers[index]:
                del self._readers[index]

    async def renew(self) -> float:
        """Renews the hold of this node's oldest reader. Returns the seconds until that is due again."""
        oldest = min(self._readers, default=None)
        # A reader needs no hold until an object is retired after its start.
        if oldest is not None and oldest < self._machine().objects.retired_index:
            with suppress(RaftkvError):
                await self._propose(HoldObjects(self._member, oldest, GRACE_MS))
        return GRACE_MS / 1000 / RENEWALS


class Collector:
    """Takes each unneeded object from live to retired to condemned, and then deletes it. Runs on the leader.

    `log_time_ms` returns the current log time, not that of the last entry. `restorable` returns the restore
    points whose values must be kept.
    """

    def __init__(
        self,
        store: ValueStore,
        machine: Callable[[], Machine],
        propose: Propose,
        *,
        restorable: Callable[[], Restorable],
        log_time_ms: Callable[[], int],
    ) -> None:
        self._store = store
        self._machine = machine
        self._propose = propose
        self._restorable = restorable
        self._log_time_ms = log_time_ms
        self._sweep_at_ms = 0  # the log time at which to list the store again

    async def collect(self) -> None:
        """Retires unused objects, condemns retired ones that nothing needs, and deletes condemned ones.
        Raises the errors of the store or log."""
        if not self._store.may_delete():
            return
        unused: list[int] = []
        async for batch in scan_objects(self._machine):
            await self._age_history(batch)
            floor, now_ms = self._machine().history.floor, self._log_time_ms()
            unused += (each.number for each in batch if each.is_unused(floor, now_ms))
            await self._condemn(batch)
            await self._delete(batch)
        if unused:
            await self._retire(unused)
        ever_had_objects = self._machine().objects.next_number > FIRST_NUMBER
        if ever_had_objects and self._log_time_ms() >= self._sweep_at_ms:
            await self._sweep()
            self._sweep_at_ms = self._log_time_ms() + SWEEP_MS

    async def _age_history(self, batch: list[StoredObject]) -> None:
        """Trims the revision history if its oldest change has expired, and an object may be kept only for the
        history. Otherwise changes expire only when an entry modifies something, which never happens in an
        idle cluster.
        """
        history = self._machine().history
        waits_for_history = any(each.state == "live" and each.live == 0 for each in batch)
        if not waits_for_history or history.window is None:
            return
        oldest = next(history.after(history.floor), None)
        if oldest is not None and oldest.times[0] < self._log_time_ms() - history.window.age_ms:
            await self._propose(TrimHistory(oldest.revisions[0]))

    async def _retire(self, unused: list[int]) -> None:
        """Retires the objects, except those in a response that is stored for an idempotency key. No new
        response can refer to an unused object, so the state machine does not have to repeat this search."""
        needed: set[int] = set()
        with closing(self._machine().idempotency.results_with_references()) as batches:
            for results in batches:
                needed.update(reference.object for reference in offloaded_items(results))
                await asyncio.sleep(0)
        numbers = [number for number in unused if number not in needed]
        for at in range(0, len(numbers), OBJECTS_AT_ONCE):
            await self._propose(RetireObjects(tuple(numbers[at : at + OBJECTS_AT_ONCE])))
        if not numbers and self._machine().idempotency.due_ms <= self._log_time_ms():
            await self._propose(RetireObjects(()))  # Stored responses expire only when a command applies.

    async def _condemn(self, batch: list[StoredObject]) -> None:
        """Condemns the retired objects that no reader and no backup needs."""
        now_ms, restorable = self._log_time_ms(), self._restorable()
        held = self._machine().objects.held_index(now_ms)
        garbage = []
        for each in batch:
            if not each.is_garbage(now_ms - GRACE_MS, held):
                continue
            if not restorable.needs(each.first_index, each.retired_index):
                garbage.append(each.number)
            elif restorable.has_expired(each):
                garbage.append(each.number)
                # The store is full, and its backups lose this value. They must stop offering those restore
                # points.
                if (backup := self._store.backup) is not None:
                    backup.release_before(each.retired_index)
        if garbage:
            await self._propose(CondemnObjects(tuple(garbage), GRACE_MS))

    async def _delete(self, batch: list[StoredObject]) -> None:
        """Removes the condemned objects from the store, and then from the table."""
        # `batch` was read before `_condemn`, so its states are out of date.
        current = (self._machine().objects.get(each.number) for each in batch if each.state != "live")
        condemned = [each for each in current if each is not None and each.state == "condemned"]
        if condemned:
            await self._store.background.submit(self._store.check_before_deleting)
        removed = []
        for each in condemned:
            timeout_s = CALL_S + REMOVAL_S * (each.size // PART_BYTES)
            if await self._store.background.submit(partial(self._remove, each), timeout_s=timeout_s):
                removed.append(each)
        if removed:
            await self._propose(ForgetObjects(tuple((each.number, each.time_ms) for each in removed)))
            size = sum(each.size for each in removed)
            log.info("garbage_collected objects=%d bytes=%d", len(removed), size)

    def _remove(self, garbage: StoredObject, objects: Objects) -> bool:
        """Returns False for an object that a pinned snapshot needs. The pin may be newer than the decision to
        condemn it, or belong to a mirror that has become the cluster's store since."""
        self._store.check_identity(objects)  # Deleting from a directory that is not mounted would succeed.
        store = self._store.stores.with_bucket(objects.bucket)
        catalogue = store.catalogue(objects.cluster)
        if Restorable.of(catalogue).is_pinned(garbage):
            return False
        with suppress(ObjectUnreadable):  # An object whose requests hang must not hold up the others.
            objects.remove(garbage.number, garbage.size)
            _record_expiry(garbage, store, catalogue)
            return True
        return False

    async def _sweep(self) -> None:
        """Deletes the parts that were written after their object had been forgotten."""
        parts = await self._store.background.submit(Objects.list_parts, timeout_s=LISTING_S)
        forgotten: list[int] = []
        for count, number in enumerate(parts, 1):
            if self._machine().objects.has_forgotten(number):
                forgotten.append(number)
            if count % OBJECTS_AT_ONCE == 0:
                await asyncio.sleep(0)
        if forgotten:
            remove = partial(self._remove_orphans, {number: parts[number] for number in forgotten})
            removed = await self._store.background.submit(remove, timeout_s=LISTING_S)
            if removed:
                log.info("garbage_collected orphaned_parts=%d", removed)

    def _remove_orphans(self, parts: dict[int, set[int]], objects: Objects) -> int:
        """Runs in a thread, and returns the number of parts that it has removed."""
        self._store.check_before_deleting(objects)
        store, cluster = BackupStore(objects.bucket), objects.cluster
        # A former mirror may hold older objects for its own backups, which the table knows nothing of.
        inherited_below = load_move(store, cluster).document.inherited_below
        inherited = [number for number in parts if number < inherited_below]
        numbers = [number for number in parts if number >= inherited_below]
        references, catalogue = BackupReferences(PublishedSnapshots(store, cluster)), store.catalogue(cluster)
        numbers += references.unneeded(inherited, catalogue)
        # A snapshot may have been pinned after its objects were deleted. A repair then brings them back.
        numbers = references.unpinned(numbers, catalogue)
        orphans = [(number, part) for number in numbers for part in parts[number]]
        with suppress(ObjectUnreadable):  # The next sweep finds it again.
            objects.remove_parts(orphans)
        return len(orphans)


def _record_expiry(deleted: StoredObject, store: BackupStore, catalogue: Catalogue) -> None:
    """A full store gives up expired values even if a snapshot needs them. That snapshot stays for its other
    keys, but must no longer be listed as restorable. Blocks."""
    states = Extent(deleted.first_index, deleted.retired_index - 1)
    offered = (each.index for each in catalogue.snapshots if not catalogue.problem_of(each))
    oldest = next((index for index in offered if states.overlaps(index, index)), None)
    if oldest is None:
        return
    tables = BackupReferences(PublishedSnapshots(store.with_object_errors(), catalogue.cluster))
    last = tables.last_use(deleted.number, states, catalogue)
    if last >= oldest:
        loss = Damage("value", str(deleted.number), states.first, last, "has expired", is_lost=True)
        store.record_finding(
            catalogue.cluster, loss.key, lambda known: with_findings(known, (*known.findings, loss))
        )
