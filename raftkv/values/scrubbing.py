"""Runs the rounds of the scrub, which looks for damage in the cluster's store and repairs it.

Every node reports the objects that its reads found damaged, its *suspects*. The leader then reads those and
whatever is due: first the values (`scrub.py`), and then the backups (`healer.py`).

A round works from an inventory of the replicated table, which may be stale by its end. So a finding counts
only if the table still has the object.
"""

from __future__ import annotations

import logging
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from raftkv.backup.mirror import BackupMirror
from raftkv.backup.status import ScrubStatus
from raftkv.backup.store import BackupStore
from raftkv.errors import StoreUnavailable
from raftkv.kv.record import Record
from raftkv.model import Membership, StoreIdentity
from raftkv.values.inventory import Inventory
from raftkv.values.jobs import Job, Member, find_users, take_inventory, used_by_keys
from raftkv.values.mirroring import Mirroring
from raftkv.values.move import Move
from raftkv.values.objects import Objects
from raftkv.values.replica import Replica
from raftkv.values.scrub import Round, Scrub
from raftkv.values.store import ValueStore

log = logging.getLogger("raftkv.values")


@dataclass(frozen=True, slots=True)
class _Target:
    """The cluster's store as of the start of a round, and the scrub of its values."""

    cluster: str
    identity: StoreIdentity
    store: BackupStore
    scrub: Scrub


@dataclass(frozen=True, slots=True)
class _Listing:
    """What the store was found to have, and the circumstances under which that can still be trusted."""

    replica: Replica
    term: int
    identity: StoreIdentity
    setbacks: int  # how often the store had been found to lack entries that it once had


class Scrubbing:
    """Keeps what the rounds have found, for the status and for the next round.

    Call `round` regularly, on every node's event loop. `mirroring` is None without `--mirror`.
    """

    def __init__(
        self,
        interval_s: float,
        values: ValueStore,
        member: Member,
        job: Job,
        *,
        move: Move,
        mirroring: Mirroring | None,
    ) -> None:
        self._interval_s = interval_s
        self._values = values
        self._member = member
        self._job = job
        self._move = move
        self._mirroring = mirroring
        self._listing: _Listing | None = None  # Only a complete round sets it.
        self._damaged: tuple[int, ...] = ()  # the numbers of the objects that are known to be damaged
        self._problems: dict[int, str] = {}  # what is wrong with those of them that this node has read
        self._records: dict[int, list[Record]] = {}  # of the damaged objects, which every round reads again
        self._scrubbed_bytes = 0
        self._repaired = 0

    @property
    def _has_values(self) -> bool:
        table = self._member.machine.objects
        return table.mode != "off" or table.count > 0

    def status(self) -> ScrubStatus | None:
        """Only objects that keys refer to count as lost, so overwriting those keys ends the alarm."""
        if not self._has_values:
            return None
        lost = used_by_keys(self._member, self._damaged)
        damage = next((self._problems[number] for number in lost if number in self._problems), "")
        return ScrubStatus(
            bytes=self._scrubbed_bytes,
            repaired=self._repaired,
            lost=len(lost),
            damage=damage,
            error=self._job.problem(),
        )

    async def round(self) -> bool:
        """Returns True if the next round is due at once."""
        if self._job.is_leader_round:
            return await self._leader_round()
        await self._follower_round()
        return False

    async def _follower_round(self) -> None:
        """A follower only reports its suspects, and leaves the store alone if it has none."""
        self._damaged = ()
        if self._values.suspects and self._values.ready:
            target = self._target()
            self._listing = None
            await self._check_store(target)
            await self._report_suspects(target.scrub)

    async def _leader_round(self) -> bool:
        """Reports this node's suspects, and scrubs what is due. Returns True if more is due already."""
        has_values = self._has_values
        if not has_values:
            self._damaged = ()
        target = self._target()
        listing, self._listing = self._listing, None  # After an error, the store may be another.
        await self._check_store(target)
        await self._report_suspects(target.scrub)
        if not self._may_repair():
            return False

        if listing is not None and self._can_trust(listing, target):
            look_for_absent = False
        else:
            listing, look_for_absent = self._new_listing(target), True
        has_more_values = False
        if has_values:
            has_more_values = await self._scrub_values(target, look_for_absent=look_for_absent)
        has_more_backups = await self._scrub_backups(listing.replica, target.identity)
        self._listing = listing
        return has_more_values or has_more_backups

    def _may_repair(self) -> bool:
        """Whether the table says what the store must have. It doesn't before the store is known to have this
        node's history, or while a move still copies objects there. A stopped job repairs nothing."""
        return self._job.is_leader_round and self._values.may_delete() and not self._move.is_finishing

    def _new_listing(self, target: _Target) -> _Listing:
        assert self._job.term is not None
        replica = Replica(target.store, target.cluster, self._member, self._job)
        return _Listing(replica, self._job.term, target.identity, self._values.setbacks)

    def _can_trust(self, listing: _Listing, target: _Target) -> bool:
        is_same_store = listing.identity == target.identity and listing.replica.store is target.store
        is_undisturbed = listing.term == self._job.term and listing.setbacks == self._values.setbacks
        return is_same_store and is_undisturbed and not listing.replica.is_stale

    def _target(self) -> _Target:
        membership = self._member.committed_membership()
        assert membership is not None
        assert membership.store is not None
        stores, cluster = self._values.stores, membership.cluster
        store, mirror = stores.of(membership.store), stores.mirror_of(membership.store)
        scrub = Scrub(
            Objects(store.bucket, cluster),
            None if mirror is None else Objects(mirror.bucket, cluster),
            self._job.step,
            repairs_mirror=partial(self._has_this_history, mirror, membership),
        )
        return _Target(cluster, membership.store, store, scrub)

    async def _check_store(self, target: _Target) -> None:
        """Raises StoreUnavailable if the store is not the cluster's, or is known to have another history."""
        await self._job.call(partial(target.store.ensure_identity, target.cluster, target.identity))
        self._values.check_history()

    async def _report_suspects(self, scrub: Scrub) -> None:
        suspects = self._values.suspects.copy()  # Reads add more meanwhile.
        if not suspects:
            return
        is_reported = await self._job.call(partial(scrub.report, suspects))
        if is_reported:
            self._values.suspects.difference_update(suspects)

    def _is_mirrored(self, primary: StoreIdentity) -> bool:
        return self._mirroring is not None and self._mirroring.is_copy_of(primary)

    def _has_this_history(self, mirror: BackupStore | None, membership: Membership) -> bool:
        """Whether the mirror may be repaired from the store. Blocks.

        A new leader's scrub may come before its first round of the mirror, and then compares the histories
        itself. Otherwise the damage that it finds there would stay for another interval.
        """
        if mirror is None or membership.store is None:
            return False
        if self._is_mirrored(membership.store):
            return True
        with suppress(StoreUnavailable):
            backups = BackupMirror(self._values.stores.of(membership.store), mirror, membership.cluster)
            backups.check_history(lambda: self._member.machine.applied_index)
            return mirror.id() in {each.id for each in membership.copies}
        return False

    async def _scrub_backups(self, primary: Replica, identity: StoreIdentity) -> bool:
        """Returns True if more is due already."""
        values, mirror = self._values, self._values.stores.mirror
        sources = [mirror] if mirror and self._is_mirrored(identity) else []
        healed = await self._job.call(partial(primary.healer.heal, sources, self._interval_s, values.level))
        if values.backup is not None:
            values.backup.note_losses(healed.losses)
            if healed.scrubbed.numbers:
                values.backup.check_log()
        return healed.scrubbed.has_more

    async def _scrub_values(self, target: _Target, *, look_for_absent: bool) -> bool:
        """Reads and repairs the objects that are due. Returns True if more is due already."""
        job, store, scrub = self._job, target.store, target.scrub
        objects = Objects(store.bucket, target.cluster)
        catalogue = await job.call(partial(store.catalogue, target.cluster))
        inventory = await take_inventory(self._member, catalogue)
        if look_for_absent:
            await self._report_absent(scrub, objects, inventory)
        interval_ms = int(self._interval_s * 1000)
        plan = await job.call(partial(scrub.plan, inventory.sizes, store.now_ms(), interval_ms))
        records = await self._records_of(plan.sizes.keys())
        done = await job.call(partial(scrub.carry_out, plan, records))
        self._records = {number: records[number] for number in done.lost}
        self._account(done)
        for number in done.repaired:
            if not self._is_kept(number):  # The repair may have recreated a part after its deletion.
                await job.call(partial(objects.remove, number, inventory.sizes[number]))
        return done.has_more

    async def _report_absent(self, scrub: Scrub, objects: Objects, inventory: Inventory) -> None:
        """A store that was replaced, or went back to an older copy, lacks many objects at once. A listing
        finds them long before their turn to be read, and while the mirror may still have them."""
        absent = await self._job.call(partial(inventory.absent_from, objects))
        if absent and not await self._job.call(partial(scrub.report, absent)):
            self._values.suspects.update(absent)

    async def _records_of(self, numbers: Collection[int]) -> dict[int, list[Record]]:
        """Returns the records that refer to each object. No key ever starts to refer to an older object, so
        the records of the last round are still complete."""
        if all(number in self._records for number in numbers):
            return self._records
        users = await find_users(self._member, numbers)
        return {number: users[number].records if number in users else [] for number in numbers}

    def _is_kept(self, number: int) -> bool:
        found = self._member.machine.objects.get(number)
        return found is not None and found.state != "condemned"

    def _account(self, done: Round) -> None:
        """Adds a round's findings to the status. Each loss is logged only when it is first found."""
        self._scrubbed_bytes += done.bytes
        for number in filter(self._is_kept, done.repaired):
            self._repaired += 1
            log.warning("object_repaired object=%016x", number)
        for number, problem in done.lost.items():
            if number not in self._problems and self._is_kept(number):
                log.error("object_lost error=%s", problem)
        known = self._problems | done.lost
        self._damaged = done.damaged
        self._problems = {number: known[number] for number in done.damaged if number in known}
