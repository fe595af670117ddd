"""Keeps the mirror up to date with repair passes (`replica.py`), and prunes it.

The leader runs one pass in each round. The rounds also decide whether the cluster lists the mirror as a copy
of its store (`wanted_copies`). It is listed once a round has caught up, stays listed through an outage, and
is dropped if it has another history.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from typing import Final

from raftkv.backup.buckets.bucket import is_full
from raftkv.backup.comparison import Comparison, StoreContents
from raftkv.backup.expiry.retention import Retention, horizon_ms
from raftkv.backup.layout.catalogue import Catalogue, describe_lost_pin
from raftkv.backup.layout.markers import clear_superseded, identify_mirror
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.layout.stored_log import OTHER_HISTORY
from raftkv.backup.repair.jobs import Job, Member
from raftkv.backup.repair.replica import Pass, PassOutcome, Replica
from raftkv.backup.status import MirrorStatus
from raftkv.backup.tiered.store import ValueStore
from raftkv.errors import StoreUnavailable
from raftkv.model import StoreIdentity, StoreList

# The pause between checks of the retention while the store's catalogue does not change.
PRUNE_S: Final = 600.0
DUE_BYTES_MAX: Final = 64 << 20  # Limits how much one round verifies, since that delays copying.


class _State(Enum):
    UNCONFIRMED = auto()  # No round has caught up yet, or one has failed since. The mirror stays listed.
    CAUGHT_UP = auto()
    OTHER_HISTORY = auto()  # It must not be listed, because members write their uploads to a listed mirror.


@dataclass(slots=True)
class _Known:
    """What the rounds have found out about the mirror. It lasts until a migration, or a change of the
    leader."""

    term: int | None
    stores: StoreList  # the cluster's store, and the mirror as its copy
    replica: Replica
    index: int = 0  # The mirror's backups reach at least this far.
    losses: tuple[str, ...] = ()  # What the last round could not repair.
    # The value objects that are damaged in the cluster's store, and whose copies here were verified.
    damaged_in_store: frozenset[int] = frozenset()
    # As of the last pruning: the primary store's catalogue, and the objects in the mirror that the cluster no
    # longer lists. While both stay the same, only the passing of time can make more of the mirror obsolete.
    pruned_for: tuple[Catalogue, list[int]] | None = None
    pruned_at: float = 0.0  # monotonic


class Mirroring:
    """Runs the rounds for one mirror. Each member with `--mirror` has one, which works only while it
    leads."""

    def __init__(
        self, mirror: BackupStore, scrub_interval_s: float, values: ValueStore, member: Member, job: Job
    ) -> None:
        self._mirror = mirror
        self._scrub_interval_s = scrub_interval_s
        self._values = values
        self._member = member
        self._job = job
        self._state = _State.UNCONFIRMED
        self._known: _Known | None = None
        self._mirrored_at: float | None = None  # when the last complete round began; monotonic
        self.repaired = 0  # How many value objects it has repaired.
        # The alarm about a damaged snapshot that is pinned only in the mirror.
        self.pinned_snapshot_alarm = ""

    def status(self) -> MirrorStatus:
        lag_s = None if self._mirrored_at is None else time.monotonic() - self._mirrored_at
        losses = () if self._known is None else self._known.losses
        return MirrorStatus(
            self._mirror.url, lag_s, self._job.problem(), self._values.mirror.unmirrored_bytes, losses
        )

    def is_copy_of(self, primary: StoreIdentity) -> bool:
        """Whether this leader has found the mirror to work, and to have that store's history."""
        is_caught_up = self._state is _State.CAUGHT_UP and self._job.leads
        return is_caught_up and self._known is not None and self._known.stores.primary == primary

    def wanted_copies(self, listed: StoreList) -> tuple[StoreIdentity, ...]:
        """Returns the copies that the cluster's list of stores should have."""
        if self._known is not None and self.is_copy_of(listed.primary):
            return self._known.stores.copies
        return () if self._state is _State.OTHER_HISTORY else listed.copies

    async def round(self) -> bool:
        """Returns True if the next round is due at once."""
        membership, values = self._member.committed_membership(), self._values
        if self._job.term is None or membership is None or membership.stores is None:
            self._forget()
            self._mirrored_at, self.pinned_snapshot_alarm = None, ""
            values.mirror.on_not_leading()
            return False
        if values.stores.mirror_of(membership.store) is None:
            return False  # This node's `--mirror` is the cluster's primary store. An alarm reports that.
        try:
            return await self._round(membership.cluster, membership.stores)
        except StoreUnavailable as error:
            self._on_unavailable(error)
            raise
        except Exception:  # This says nothing about the mirror's history, so OTHER_HISTORY remains.
            if self._state is _State.CAUGHT_UP:
                self._state = _State.UNCONFIRMED
            raise

    def _forget(self) -> None:
        """Call this when the term, a store or the mirror's contents have changed."""
        self._known, self._state = None, _State.UNCONFIRMED

    def _on_unavailable(self, error: StoreUnavailable) -> None:
        known = self._known
        if known is not None and not is_full(error):  # It may be another store when it is back.
            known.index = 0
            known.replica.invalidate_listing()
        elif known is not None and self._state is _State.CAUGHT_UP:
            # While the mirror is full, passes fail before they notice the objects that members have just
            # uploaded there, so pruning could not free those. List it once more to find them.
            known.replica.invalidate_listing()
        differs = error.reason == OTHER_HISTORY
        self._state = _State.OTHER_HISTORY if differs else _State.UNCONFIRMED
        self._values.ancestry.on_trouble(self._mirror.url, "differs" if differs else "fails")
        self._values.mirror.on_failed()

    async def _round(self, cluster: str, listed: StoreList) -> bool:
        """Checks both stores, and brings the mirror up to date."""
        job, values = self._job, self._values
        store = values.stores.of(listed.primary)
        # The round is only certain to copy what was written before it began.
        began = time.monotonic()
        unmirrored_bytes = values.mirror.unmirrored_bytes

        await job.call(partial(store.ensure_identity, cluster, listed.primary))
        if not values.may_delete():  # A round prunes, so the store must have this node's history.
            return False
        known = await self._identify(cluster, listed, store)
        compared = await known.replica.compare(store, known.stores.copies[0], values.ancestry)
        if compared.copy.last_index < known.index:  # The mirror was replaced or rolled back.
            self._forget()
            return True

        done = await self._catch_up(known, compared, [store, *await values.reach_all(listed.leaving)])
        if self._state is not _State.CAUGHT_UP:  # A former primary store is marked as superseded.
            await job.call(partial(clear_superseded, self._mirror, cluster))
        known.index = max(compared.copy.last_index, done.copied_index)
        values.mirror.on_caught_up(unmirrored_bytes)
        self._state = _State.CAUGHT_UP
        self._mirrored_at = began
        return done.has_more

    async def _identify(self, cluster: str, listed: StoreList, store: BackupStore) -> _Known:
        """Returns what earlier rounds found out, unless that was in another term or about other stores."""
        found = await self._job.call(partial(identify_mirror, store, listed, self._mirror, cluster))
        known, stores = self._known, StoreList(listed.primary, (found,))
        if known is None or (known.term, known.stores) != (self._job.term, stores):
            self._forget()
            replica = Replica(self._mirror, cluster, self._member, self._job)
            known = self._known = _Known(self._job.term, stores, replica)
        return known

    async def _catch_up(self, known: _Known, compared: Comparison, sources: list[BackupStore]) -> PassOutcome:
        """Runs a pass, and prunes the mirror. A full mirror is pruned all the same."""
        keep, now_log_ms = self._values.retention.agreed, self._member.log_time_ms()
        prune = partial(self._prune, known, compared, keep, now_log_ms)
        # An object that is damaged in the primary store is verified here too. The primary's repair pass may
        # have found this copy unreadable as well, but it records damage only in its own store.
        damaged_in_store = frozenset(each.number for each in compared.origin.catalogue.damaged_values)
        settings = Pass(
            compared=compared,
            sources=sources,
            backup_sources=lambda: sources[:1],
            suspects=damaged_in_store - known.damaged_in_store,
            interval_ms=int(self._scrub_interval_s * 1000),
            due_bytes_max=DUE_BYTES_MAX,
        )
        try:
            done = await known.replica.run(settings)
        except StoreUnavailable as error:
            if is_full(error):
                # A full mirror takes no newer snapshot, so its last one would keep deleted values for ever.
                await self._job.call(partial(prune, only_pins=has_expired(compared.copy, keep, now_log_ms)))
            raise
        self._values.suspects.update(done.unavailable)
        self.repaired += len(done.repaired)
        known.losses, known.damaged_in_store = done.catalogue.losses, damaged_in_store
        pinned = {each.snapshot for each in compared.origin.catalogue.snapshots if each.pinned}
        only_here = (each for each in done.catalogue.lost_snapshots if each.snapshot not in pinned)
        self.pinned_snapshot_alarm = describe_lost_pin(only_here, self._mirror.options)
        await self._job.call(prune)
        return done

    def _prune(
        self,
        known: _Known,
        compared: Comparison,
        keep: Retention,
        now_log_ms: int,
        *,
        only_pins: bool = False,
    ) -> None:
        """Runs in the thread. An object is removed once the cluster's object table has dropped it, and no
        backup here needs it. With `only_pins`, all other backups have expired, and only a pinned snapshot
        keeps an object."""
        replica, origin = known.replica, compared.origin.catalogue

        def forgotten() -> list[int]:
            return list(filter(replica.inventory.has_forgotten, replica.parts))

        if only_pins:
            replica.remove(replica.backed_up.unpinned(forgotten(), compared.copy.catalogue))
        has_changed = known.pruned_for != (origin, forgotten())
        if has_changed or time.monotonic() > known.pruned_at + PRUNE_S:
            left = replica.backups.prune(
                origin, keep, now_log_ms, has_values=replica.inventory.ever_had_objects
            )
            replica.remove(replica.backed_up.unneeded(forgotten(), left))
            known.pruned_for, known.pruned_at = (origin, forgotten()), time.monotonic()


def has_expired(mirror: StoreContents, keep: Retention, now_log_ms: int) -> bool:
    """Whether even the newest restore point in the mirror is older than what retention has to keep."""
    times_ms = [upload.log_time_ms for upload in mirror.catalogue.snapshots]
    if mirror.newest is not None:
        times_ms.append(mirror.newest.range.log_time_at(mirror.log_end))
    return max(times_ms, default=0) < horizon_ms(keep, now_log_ms)
