"""The last step of a move (`move.py`): makes sure that the cluster no longer needs the stores it has left.

The cluster already writes to the new store. But an upload that began before the switch may still write to an
old one. So the leader copies in every round, until one pass has begun after the last such upload has ended.
Then it marks the move as finished, which tells the operator that the old stores may be deleted.

Every new leader comes here once, even if the cluster has never moved, to look for an unfinished move.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from raftkv.backup.markers import mark_superseded
from raftkv.backup.move_record import Loss, MoveRecord, load_move, save_move
from raftkv.backup.store import BackupStore
from raftkv.errors import StoreUnavailable
from raftkv.model import Membership, StoreIdentity
from raftkv.values.garbage import scan_objects
from raftkv.values.jobs import Job, Member
from raftkv.values.move_copy import Copier
from raftkv.values.objects import clusters_with_values
from raftkv.values.store import ValueStore

log = logging.getLogger("raftkv.values")


class Finisher:
    """Call `advance` in each of the leader's rounds, until it `has_finished`."""

    def __init__(self, values: ValueStore, member: Member, job: Job, copier: Copier) -> None:
        self._values = values
        self._member = member
        self._job = job
        self._copier = copier
        # The old stores that may still have the only copy of a value, the latest first.
        self.needed: tuple[StoreIdentity, ...] = ()
        # For each new store, the next object number when this node began to finish the move there. Only
        # objects with lower numbers may still be written to an old store.
        self._reserved_below: dict[StoreIdentity, int] = {}
        # The term and the store for which nothing was left to do, so that each leader checks only once.
        self._finished: tuple[int | None, StoreIdentity] | None = None

    def has_finished(self, recorded: StoreIdentity) -> bool:
        return self._finished == (self._member.leading_term(), recorded)

    def on_switched(self, previous: tuple[StoreIdentity, ...]) -> None:
        self.needed = previous

    def on_not_leading(self) -> None:
        self.needed = ()

    async def advance(self, membership: Membership, recorded: StoreIdentity) -> None:
        """Finishes the move to `recorded`, or returns early if it has to wait. Raises StoreUnavailable."""
        store = self._values.stores.of(recorded)
        await self._job.call(partial(store.ensure_identity, membership.cluster, recorded))
        record = await self._load_record(membership, recorded, store)
        self.needed = record.needed
        if record.needed:
            has_applied_switch = self._member.machine.applied_index >= membership.index
            if not has_applied_switch or self._values.divergence:
                return  # This node's table of objects doesn't say what the store must have.
            # This is asked first, because the pass may miss an upload that ends while it runs.
            is_uploading = await self._has_early_uploads(recorded)
            reached = await self._values.reach_all(record.previous)
            await self._copy_rest(membership.cluster, store, record, reached)
            if is_uploading:
                return
            await self._job.call(partial(self._mark_finished, membership.cluster, store, reached))
            log.info("store_move_finished store=%s previous=%s", store.url, record.previous[0].url)
        self._finished = (self._job.term, recorded)
        self.needed = ()
        self._reserved_below.clear()
        self._copier.forget()

    async def _load_record(
        self, membership: Membership, recorded: StoreIdentity, store: BackupStore
    ) -> MoveRecord:
        """Returns the record of the move. If the store has lost it, it is written again."""
        record, version = await self._job.call(partial(load_move, store, membership.cluster))
        leaving = membership.leaving or self.needed  # At a lower protocol level, the membership lists none.
        has_switched = bool(leaving) and recorded not in leaving
        if has_switched and record.previous != leaving:
            self._copier.forget()  # The store may have lost what was copied, too.
            record = MoveRecord(previous=leaving, inherited_below=self._member.machine.objects.next_number)
            await self._job.call(partial(save_move, store, membership.cluster, record, version))
        return record

    async def _copy_rest(
        self, cluster: str, store: BackupStore, record: MoveRecord, reached: Sequence[BackupStore]
    ) -> None:
        """Copies from the mirror, and from those previous stores that were `reached`."""
        mirror = await self._values.mirror.as_source(cluster)
        missing = await self._copier.copy(cluster, store, reached if mirror is None else [*reached, mirror])
        # Waiting helps only if an old store may come back. Any other loss is the scrub's to report.
        awaited = missing if len(reached) < len(record.previous) else []
        await self._copier.check_loss(cluster, store, record.previous, awaited)
        self._values.suspects.update(missing)

    async def _has_early_uploads(self, recorded: StoreIdentity) -> bool:
        """Whether an object that was reserved before the switch may still be written."""
        limit = self._reserved_below.setdefault(recorded, self._member.machine.objects.next_number)
        now_ms = self._member.log_time_ms()
        async for found in scan_objects(lambda: self._member.machine):
            if any(
                each.number < limit and each.state == "reserved" and now_ms < each.time_ms for each in found
            ):
                return True
        return False

    def _mark_finished(self, cluster: str, store: BackupStore, reached: Sequence[BackupStore]) -> None:
        """Marks the old stores as superseded, and then the move as finished. Blocks."""
        record, version = load_move(store, cluster)
        others: set[str] = set()
        for source in reached:
            others.update(source.clusters(), clusters_with_values(source.bucket))
        record = replace(record, left_behind=tuple(sorted(others - {cluster})), finished_ms=store.now_ms())
        for old in reached:
            if record.continues_history and old is not self._values.stores.mirror:
                with suppress(StoreUnavailable):  # It may be full, which is a good reason to leave it.
                    mark_superseded(old, cluster, store.url)
        save_move(store, cluster, replace(record, is_finished=True, loss=Loss(), accepted=()), version)
