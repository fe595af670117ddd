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
        job, values, has_values = self._job, self._values, self._has_values
        if job.term is None or not has_values:
            self._damaged = ()
        has_report = bool(values.suspects) and values.ready
        if job.term is None and not has_report:  # A follower has no term here, and only reports.
            return False
        membership = self._member.committed_membership()
        assert membership is not None
        assert membership.store is not None
        cluster, identity = membership.cluster, membership.store
        store, scrub = values.stores.of(identity), self._scrub_for(membership)
        previous, self._listing = self._listing, None  # After an error, the store may be another.

        await job.call(partial(store.ensure_identity, cluster, identity))
        values.check_history()
        await self._report_suspects(scrub)
        if job.term is None or not values.may_delete() or self._move.is_finishing:
            return False

        listing = previous
        if listing is None or not self._can_trust(listing, store, identity):
            listing = _Listing(
                Replica(store, cluster, self._member, job), job.term, identity, values.setbacks
            )
        has_more_values = False
        if has_values:
            inventory = await take_inventory(self._member, await job.call(partial(store.catalogue, cluster)))
            if listing is not previous:
                await self._report_absent(scrub, Objects(store.bucket, cluster), inventory)
            has_more_values = await self._scrub_values(scrub, store, cluster, inventory)
        has_more_backups = await self._scrub_backups(listing.replica, identity)
        self._listing = listing
        return has_more_values or has_more_backups

    def _can_trust(self, listing: _Listing, store: BackupStore, identity: StoreIdentity) -> bool:
        is_same_store = listing.identity == identity and listing.replica.store is store
        is_undisturbed = listing.term == self._job.term and listing.setbacks == self._values.setbacks
        return is_same_store and is_undisturbed and not listing.replica.is_stale

    def _scrub_for(self, membership: Membership) -> Scrub:
        stores, cluster = self._values.stores, membership.cluster
        mirror = stores.mirror_of(membership.store)
        return Scrub(
            Objects(stores.of(membership.store).bucket, cluster),
            None if mirror is None else Objects(mirror.bucket, cluster),
            self._job.step,
            repairs_mirror=partial(self._has_this_history, mirror, membership),
        )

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
            # Reading compares the two logs, and raises if they differ.
            backups.read(lambda: self._member.machine.applied_index)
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

    async def _scrub_values(
        self, scrub: Scrub, store: BackupStore, cluster: str, inventory: Inventory
    ) -> bool:
        """Reads and repairs the objects that are due. Returns True if more is due already."""
        job, objects = self._job, Objects(store.bucket, cluster)
        interval_ms = int(self._interval_s * 1000)
        plan = await job.call(partial(scrub.plan, inventory.sizes, store.now_ms(), interval_ms))
        records = await self._records_of(plan.sizes.keys())
        done = await job.call(partial(scrub.carry_out, plan, records))
        self._records = {number: records[number] for number in done.lost}
        self._account(done)
        for number in done.repaired:
            if not self._is_kept(number):  # The repair may have recreated a part after its deletion.
                await job.call(partial(objects.remove, number, inventory.sizes[number]))
        return done.behind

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
