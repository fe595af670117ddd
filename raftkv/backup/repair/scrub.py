"""The scrub verifies and repairs the cluster's backup store (`replica.py`), and reports its damage.

In each round, the leader runs a repair pass, which reads what is due and replaces anything damaged from the
mirror.

Every node notes as suspects the value objects that its reads found damaged. A follower reports them through
the store, and the leader's next pass reads them.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

from raftkv.backup.buckets.bucket import unless_full
from raftkv.backup.buckets.timeouts import describe_blocked
from raftkv.backup.comparison import compare
from raftkv.backup.layout.damage import Damage
from raftkv.backup.layout.markers import ReportedSuspects, report_suspects
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.repair.jobs import Job, Member, used_by_keys
from raftkv.backup.repair.migration import Migration
from raftkv.backup.repair.mirroring import Mirroring
from raftkv.backup.repair.replica import Pass, Replica
from raftkv.backup.status import ScrubStatus
from raftkv.backup.tiered.store import ValueStore
from raftkv.errors import StoreUnavailable
from raftkv.model import Membership, StoreIdentity

# How much one pass verifies. It is large because each pass scans all keys for the expected digests.
DUE_BYTES_MAX: Final = 1 << 30


@dataclass(slots=True)
class _Known:
    """What one leader knows about one store."""

    term: int | None
    identity: StoreIdentity
    replica: Replica
    reported: ReportedSuspects
    rollbacks: int  # how often the store had been found to lack entries that it once had
    is_mirrored: bool = False  # whether the mirror worked at the last pass
    damage: Sequence[Damage] = ()  # The value objects that the store records as damaged.


class Scrub:
    """Call `round` regularly, on every node. `mirroring` is None without `--mirror`."""

    def __init__(
        self,
        interval_s: float,
        values: ValueStore,
        member: Member,
        job: Job,
        *,
        migration: Migration,
        mirroring: Mirroring | None,
    ) -> None:
        self._interval_s = interval_s
        self._values = values
        self._member = member
        self._job = job
        self._migration = migration
        self._mirroring = mirroring
        self._known: _Known | None = None
        self._scrubbed_bytes = 0
        self._repaired = 0

    @property
    def _has_values(self) -> bool:
        table = self._member.machine.objects
        return table.mode != "off" or table.count > 0

    def status(self) -> ScrubStatus | None:
        """Only objects that keys refer to count as lost here, so overwriting those keys ends the alarm. Lost
        objects that only backups need appear in the backup status instead. A cluster without offloaded values
        has a scrub status only while the scrub fails."""
        known, error = self._known, self._job.problem()
        lost: tuple[int, ...] = ()
        damage = ""
        if known is not None:
            replica = known.replica
            by_number = {each.number: each for each in known.damage if each.is_lost}
            if lost := used_by_keys(self._member, by_number):
                damage = replica.describe(by_number[lost[0]])
            if overdue := replica.store.guarded.overdue:  # an object whose requests have timed out before
                error = error or describe_blocked(overdue, replica.store.url)
            error = error or next((replica.describe(each) for each in known.damage if not each.is_lost), "")
        if not (self._has_values or error):
            return None
        repaired = self._repaired + (0 if self._mirroring is None else self._mirroring.repaired)
        return ScrubStatus(
            bytes=self._scrubbed_bytes, repaired=repaired, lost=len(lost), damage=damage, error=error
        )

    async def round(self) -> bool:
        """Returns True if the next round is due at once."""
        membership = self._member.committed_membership()
        if self._job.term is None:
            self._known, self._values.lost = None, frozenset()
        if membership is None or membership.store is None:
            return False
        store = self._values.stores.of(membership.store)
        # A node that deleted a snapshot from a full store may have had no space to record that.
        if store.has_unrecorded(membership.cluster):
            with unless_full():
                await self._job.call(partial(store.flush, membership.cluster))
        if self._job.term is not None:
            known = self._known_about(store, membership.cluster, membership.store)
            try:
                return await self._leader_round(known, membership)
            except StoreUnavailable:
                known.replica.invalidate_listing()  # It may be another store when it is back.
                raise
        if self._values.suspects and self._values.ready:
            await self._job.call(partial(store.ensure_identity, membership.cluster, membership.store))
            if not self._values.may_delete():
                return False
            suspects = self._values.suspects.copy()  # Reads add more meanwhile.
            if await self._job.call(partial(report_suspects, store, membership.cluster, suspects)):
                self._values.suspects.difference_update(suspects)
        return False

    def _known_about(self, store: BackupStore, cluster: str, identity: StoreIdentity) -> _Known:
        known, term = self._known, self._job.term
        if known is None or (known.term, known.identity, known.replica.store) != (term, identity, store):
            replica = Replica(store, cluster, self._member, self._job)
            known = self._known = _Known(
                term, identity, replica, ReportedSuspects(store, cluster), self._values.rollbacks
            )
        return known

    async def _leader_round(self, known: _Known, membership: Membership) -> bool:
        values, call, replica = self._values, self._job.call, known.replica
        await call(partial(replica.store.ensure_identity, membership.cluster, known.identity))
        # The cluster's list of value objects says what the store must have only once the store's log is known
        # to match this node's, and while no migration still copies objects there.
        if not values.may_delete() or self._migration.is_finishing:
            return False
        if known.rollbacks != values.rollbacks:
            replica.invalidate_listing()
        is_mirrored = self._mirroring is not None and self._mirroring.is_copy_of(known.identity)
        if is_mirrored and not known.is_mirrored:
            replica.retry_now()
        known.rollbacks, known.is_mirrored = values.rollbacks, is_mirrored

        has_values, suspects = self._has_values, values.suspects.copy()
        reported = await call(known.reported.take) if has_values else ()
        mirror = values.stores.mirror_of(known.identity)
        settings = Pass(
            is_primary=True,
            sources=() if mirror is None else (mirror,),
            backup_sources=partial(self._with_this_history, replica.store, mirror, membership, is_mirrored),
            suspects=suspects.union(reported),
            interval_ms=int(self._interval_s * 1000),
            due_bytes_max=DUE_BYTES_MAX,
        )
        done = await replica.run(settings)
        values.suspects.difference_update(suspects)
        known.damage = done.catalogue.damaged_values
        values.lost = frozenset(each.number for each in known.damage if each.is_lost)
        self._scrubbed_bytes += done.bytes
        self._repaired += len(done.repaired)
        if values.backup is not None:
            values.backup.note_losses(done.catalogue.losses)
            if done.has_read_due:
                values.backup.check_log()
        if has_values:
            await call(partial(known.reported.replace, done.catalogue))
        return done.has_more

    def _with_this_history(
        self, store: BackupStore, mirror: BackupStore | None, membership: Membership, is_mirrored: bool
    ) -> list[BackupStore]:
        """Returns the mirror if backups may be repaired from it. Blocks.

        A mirror whose own passes fail, as a full one's do, may still be read. Its log is compared with the
        store's first, to rule out that they have diverged."""
        if mirror is None:
            return []
        with suppress(StoreUnavailable):
            if is_mirrored or mirror.id() in {each.id for each in membership.copies}:
                compare(
                    store,
                    mirror,
                    membership.cluster,
                    lambda: self._member.machine.applied_index,
                    self._values.ancestry,
                )
                return [mirror]
        return []
