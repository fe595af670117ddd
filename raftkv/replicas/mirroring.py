"""Keeps the mirror up to date, in rounds that the leader runs. `backup/mirror.py` has the steps of a round.

Listing the mirror is expensive, so a round passes what it knows to the next one. Any error discards that
knowledge, since the mirror may have been replaced meanwhile.

The rounds also decide whether the cluster lists the mirror as a copy of its store (`wanted_copies`). It is
listed once a round has caught up, stays listed through an outage, and is dropped if it has another history.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from typing import Final

from raftkv.backup.buckets.bucket import is_full
from raftkv.backup.expiry.retention import Retention
from raftkv.backup.layout.catalogue import Catalogue
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.layout.stored_log import OTHER_HISTORY
from raftkv.backup.mirror import Point, has_expired
from raftkv.backup.older.markers import clear_superseded, identify_mirror
from raftkv.backup.status import MirrorStatus
from raftkv.errors import StoreUnavailable
from raftkv.model import StoreIdentity, StoreList
from raftkv.replicas.jobs import Job, Member, take_inventory
from raftkv.replicas.replica import Replica
from raftkv.values.inventory import BackedUp, Inventory
from raftkv.values.store import ValueStore

PRUNE_S: Final = 600.0  # between checks of the retention while the store's catalogue does not change


class _Unusable(Enum):
    """Why this node can't rely on the mirror."""

    UNCONFIRMED = auto()  # No round has caught up yet, or one has failed since. The mirror stays listed.
    OTHER_HISTORY = auto()  # It must not be listed, because members write their uploads to a listed mirror.


@dataclass(slots=True)
class _Known:
    """What the rounds have found out about the mirror. It lasts until an error, a move or `RELIST_S`."""

    stores: StoreList  # the cluster's store, and the mirror as its copy
    replica: Replica
    backed_up: BackedUp
    index: int = 0  # The mirror's backups reach at least this far.
    losses: tuple[str, ...] = ()  # What the last round could not repair.
    # The store's catalogue and the forgotten objects after the last pruning. While both stay the same, only
    # the passing of time can make more of the mirror obsolete.
    pruned_for: tuple[Catalogue, list[int]] | None = None
    pruned_at: float = 0.0  # monotonic


class Mirroring:
    """Runs the rounds for one mirror. Each member with `--mirror` has one, which works only while it leads.

    It runs on the event loop, but the scrub's thread also calls `is_copy_of`, which only reads. A round
    awaits each call to the job's thread, so that thread and the loop never change `_Known` at the same time.
    """

    def __init__(
        self, mirror: BackupStore, scrub_interval_s: float, values: ValueStore, member: Member, job: Job
    ) -> None:
        self._mirror = mirror
        self._scrub_interval_s = scrub_interval_s
        self._values = values
        self._member = member
        self._job = job
        self._state: _Known | _Unusable = _Unusable.UNCONFIRMED  # known once a round has caught up
        self._mirrored_at: float | None = None  # when the last complete round began; monotonic

    def status(self) -> MirrorStatus:
        lag_s = None if self._mirrored_at is None else time.monotonic() - self._mirrored_at
        losses = self._state.losses if isinstance(self._state, _Known) else ()
        return MirrorStatus(
            self._mirror.url, lag_s, self._job.problem(), self._values.mirror.unmirrored_bytes, losses
        )

    def is_copy_of(self, primary: StoreIdentity) -> bool:
        """Whether this leader has found the mirror to work, and to have that store's history."""
        state = self._state
        return isinstance(state, _Known) and self._job.leads and state.stores.primary == primary

    def wanted_copies(self, listed: StoreList) -> tuple[StoreIdentity, ...]:
        """Returns the copies that the cluster's list of stores should have."""
        match self._state:
            case _Unusable.OTHER_HISTORY:
                return ()
            case _Known(stores=found) if self.is_copy_of(listed.primary):
                return found.copies
            case _:
                return listed.copies

    async def round(self) -> bool:
        """Returns True if the next round is due at once."""
        membership, values = self._member.committed_membership(), self._values
        if self._job.term is None or membership is None or membership.stores is None:
            self._state, self._mirrored_at = _Unusable.UNCONFIRMED, None
            values.mirror.on_not_leading()
            return False
        if values.stores.mirror_of(membership.store) is None:
            return False  # The alarm about this node's flags says why.
        try:
            return await self._round(membership.cluster, membership.stores)
        except StoreUnavailable as error:
            self._state = _Unusable.OTHER_HISTORY if error.reason == OTHER_HISTORY else _Unusable.UNCONFIRMED
            values.mirror.on_failure()
            raise
        except Exception:
            if isinstance(self._state, _Known):
                self._state = _Unusable.UNCONFIRMED
            raise

    async def _round(self, cluster: str, listed: StoreList) -> bool:
        """Checks both stores, brings the mirror up to date, and then looks for damage in it."""
        job, values = self._job, self._values
        store = values.stores.of(listed.primary)
        # The round vouches only for what was written before it began.
        began = time.monotonic()
        unmirrored_bytes = values.mirror.unmirrored_bytes

        await job.call(partial(store.ensure_identity, cluster, listed.primary))
        if not values.may_delete():  # A round prunes, which is safe only if the store has this history.
            return False
        known = await self._identify(cluster, listed, store)
        point = await known.replica.point()
        if point.mirrored_index < known.index:  # It was replaced, or went back to an older copy.
            self._state = _Unusable.UNCONFIRMED
            return True

        await self._catch_up(known, point, [store, *await values.reach_all(listed.leaving)])
        if known is not self._state:  # The mirror may be a former store, which a move marked as superseded.
            await job.call(partial(clear_superseded, self._mirror, cluster))
        known.index = max(point.mirrored_index, known.replica.backups.copied_index)
        values.mirror.on_caught_up(unmirrored_bytes)
        self._state, self._mirrored_at = known, began

        healer = known.replica.healer
        healed = await job.call(partial(healer.heal, [store], self._scrub_interval_s, values.level))
        known.losses = healed.losses
        return healed.scrubbed.has_more

    async def _identify(self, cluster: str, listed: StoreList, store: BackupStore) -> _Known:
        """Returns what earlier rounds found out, unless that is stale or was about other stores."""
        found = await self._job.call(partial(identify_mirror, store, listed, self._mirror, cluster))
        known, stores = self._state, StoreList(listed.primary, (found,))
        if isinstance(known, _Known) and known.stores == stores and not known.replica.is_stale:
            return known
        replica = Replica(self._mirror, cluster, self._member, self._job, origin=store)
        return _Known(stores, replica, BackedUp(replica.backups.snapshots))

    async def _catch_up(self, known: _Known, point: Point, sources: list[BackupStore]) -> None:
        """Copies what the mirror lacks at `point`, and prunes it. A full mirror is pruned all the same."""
        inventory = await take_inventory(self._member, point.catalogue)
        keep, now_log_ms = self._values.retention.agreed, self._member.log_time_ms()
        prune = partial(self._prune, known, point, inventory, keep, now_log_ms)
        try:
            self._values.suspects.update(await known.replica.catch_up(sources, inventory, point))
        except StoreUnavailable as error:
            if is_full(error):
                # A full mirror takes no newer snapshot, so its last one would keep deleted values for ever.
                await self._job.call(partial(prune, only_pins=has_expired(point, keep, now_log_ms)))
            raise
        await self._job.call(prune)

    def _prune(
        self,
        known: _Known,
        point: Point,
        inventory: Inventory,
        keep: Retention,
        now_log_ms: int,
        *,
        only_pins: bool = False,
    ) -> None:
        """Runs in the thread. An object goes once the table has forgotten it, and no backup here needs it.
        With `only_pins`, all other backups have expired, and only a pinned snapshot keeps an object."""
        replica = known.replica

        def forgotten() -> list[int]:
            return list(filter(inventory.has_forgotten, replica.parts))

        if only_pins:
            replica.remove(known.backed_up.unpinned(forgotten(), point.mirrored))
        has_changed = known.pruned_for != (point.catalogue, forgotten())
        if has_changed or time.monotonic() > known.pruned_at + PRUNE_S:
            left = replica.backups.prune(point, keep, now_log_ms, has_values=inventory.ever_had_objects)
            replica.remove(known.backed_up.unneeded(forgotten(), left))
            known.pruned_for, known.pruned_at = (point.catalogue, forgotten()), time.monotonic()
