"""Steps 2 and 3 of a move (`move.py`): fills this node's own store, and has the cluster record it.

The cluster keeps using the old store until the very end. So an attempt may fail anywhere: the backups resume,
and the next round makes another attempt, which finds what this one has copied.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from raftkv.backup.backup import Backup
from raftkv.backup.markers import check_has_values, successor_of
from raftkv.backup.move_record import MoveRecord, record_start, record_switch
from raftkv.backup.store import BackupStore
from raftkv.errors import StoreUnavailable
from raftkv.kv.operations.values import NominateStore
from raftkv.model import Membership, StoreIdentity, StoreList
from raftkv.values.jobs import Job, Member
from raftkv.values.move_copy import Copier
from raftkv.values.store import ValueStore
from raftkv.values.store_votes import Votes

log = logging.getLogger("raftkv.values")

POLL_S: Final = 0.05  # The three waits below are counted in polls of this length.
COMPARE_POLLS: Final = 100  # A new leader compares its log with the store's within its first few ticks.
FIND_POLLS: Final = 100  # The others look for the new store in each of their rounds.
IDLE_POLLS: Final = 600  # The log waits meanwhile, so a longer upload postpones the switch instead.


@dataclass(frozen=True, slots=True, kw_only=True)
class Switch:
    """One attempt by the leader."""

    values: ValueStore
    member: Member
    job: Job
    copier: Copier
    backup: Backup  # to the old store
    membership: Membership  # as it was committed when the round began
    recorded: StoreIdentity  # of the old store
    old: BackupStore | None  # None if it can't be reached
    votes: Callable[[], Votes] | None  # returns the current votes; None if this move needs none

    @property
    def _target(self) -> BackupStore:
        return self.values.stores.own

    @property
    def _cluster(self) -> str:
        return self.membership.cluster

    @property
    def _has_trusted_backups(self) -> bool:
        """False if the old store is down, or if this node has keys and found it unencrypted. Anybody could
        have written such backups."""
        return self.old is self.backup.store

    async def run(self) -> MoveRecord | None:
        """Returns the record of the move, or None if the target has turned out to be the old store itself,
        perhaps under another URL. Raises StoreUnavailable."""
        mirror = await self.values.mirror.as_source(self._cluster)
        await self._check_target(can_copy=self.old is not None or mirror is not None)
        backups_from = self.old if await self._takes_backups() else None
        identity = await self.job.call(partial(self._target.identify, self._cluster, None))
        if identity == self.recorded:  # This node's own route to it was down for a moment.
            return None
        self.copier.on_target_found(identity)
        await self._wait_until_found(identity)
        start = partial(
            record_start,
            self._target,
            identity,
            self.old,
            self.membership,
            continues_history=self.backup.divergence is None,
            check_leads=self.job.step,
        )
        record = await self.job.call(start)
        try:
            if record is None:  # Only the URL changes, so there is nothing to copy.
                self._pause()
            else:
                await self._copy_and_pause(record, mirror, backups_from)
        except BaseException:
            self.backup.resume()
            raise
        self.backup.switch_to(self._next_stores(identity, record))
        log.info("store_adopted store=%s previous=%s", identity.url, self.recorded.url)
        return record

    async def _check_target(self, *, can_copy: bool) -> None:
        """Raises StoreUnavailable if the cluster has values, and this node's store looks like a mistake. This
        comes before the store is created, so that a mistyped URL leaves nothing behind."""
        if not self.member.machine.objects.live_bytes:
            return
        if not can_copy:
            await self.job.call(partial(check_has_values, self._target, self._cluster, self.recorded))
        if self.membership.level < NominateStore.since:  # Nobody voted, so this node's flags may be outdated.
            await self.job.call(partial(_refuse_superseded, self._target, self._cluster))

    async def _takes_backups(self) -> bool:
        """Whether the old store's backups are copied too. They must be of this node's history."""
        if not self._has_trusted_backups:
            return False
        keeps_values = self.member.machine.objects.is_configured
        if not (keeps_values or await self.job.call(partial(self._target.has_backups, self._cluster))):
            return False  # Without `--values-in-store`, an empty location is a fresh start.
        await _poll(lambda: self.backup.is_confirmed or self.backup.divergence is not None, COMPARE_POLLS)
        return self.backup.is_confirmed

    async def _wait_until_found(self, store: StoreIdentity) -> None:
        """Raises StoreUnavailable unless a majority of the voters finds this store at its URL. Backups alone
        don't need that, since only the leader writes them, unless the two stores have one URL."""
        is_needed = self.member.machine.objects.is_configured or store.url == self.recorded.url
        votes = self.votes
        if not is_needed or votes is None:
            return
        if await _poll(lambda: votes().majority_has_found(store), FIND_POLLS):
            return
        still_looking = " and ".join(votes().still_looking_for(store))
        raise StoreUnavailable(
            f"{still_looking} can't find the store that this node has at {store.url}: give every node "
            "access to it, and if it is a directory, mount the same file system there",
            reason="other_store",
        )

    async def _copy_and_pause(
        self, record: MoveRecord, mirror: BackupStore | None, backups_from: BackupStore | None
    ) -> None:
        """Copies twice. The first pass may take long, so the backups are paused only for the second."""
        cluster, target = self._cluster, self._target
        earlier = await self.values.reach_all(record.previous[1:])  # The first is the old store.
        sources = [each for each in (self.old, *earlier, mirror) if each is not None]

        async def copy() -> None:
            missing = await self.copier.copy(cluster, target, sources, backups_from=backups_from)
            await self.copier.check_loss(cluster, target, record.previous, missing)

        await copy()
        self._pause()
        if backups_from is not None:
            await self._wait_until_idle()
        await copy()
        next_number = self.member.machine.objects.next_number
        await self.job.call(partial(record_switch, target, cluster, next_number, backups_from))

    def _pause(self) -> None:
        """Stops the backups to the old store. From then on, journals drop no entry that the new store would
        not get."""
        assert self.job.term is not None
        self.backup.pause(self.job.term)

    async def _wait_until_idle(self) -> None:
        """Waits for the last job of the paused backups. Raises StoreUnavailable if it takes too long."""
        if not await _poll(lambda: self.backup.is_idle, IDLE_POLLS):
            raise StoreUnavailable(
                f"a backup to {self.backup.store.url} is still running", reason="timed_out"
            )

    def _next_stores(self, primary: StoreIdentity, record: MoveRecord | None) -> StoreList:
        # If the old store has another history, so do its copies.
        kept = self.membership.copies if self.backup.divergence is None else ()
        copies = tuple(each for each in kept if each.id != primary.id)
        return StoreList(primary, copies, self.membership.leaving if record is None else record.previous)


async def _poll(condition: Callable[[], bool], polls_max: int) -> bool:
    """Waits for the condition, for up to `polls_max` times `POLL_S`. Returns whether it holds."""
    for _ in range(polls_max):
        if condition():
            return True
        await asyncio.sleep(POLL_S)
    return condition()


def _refuse_superseded(target: BackupStore, cluster: str) -> None:
    if successor := successor_of(target, cluster):
        raise StoreUnavailable(
            f"the cluster has left {target.url} for {successor}. To go back, use it as the --mirror first",
            reason="other_store",
        )
