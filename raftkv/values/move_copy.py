"""Copies values and backups into the store that the cluster moves to, and reports what can't be copied.

A move (`move.py`) copies in several passes, before and after the switch. The new store's listing is not
trusted: each object is read there once, and later passes remember that.

The keys whose values no store has are written to the record of the move. `raftkv backup accept-loss` lists
them from there, and adds their objects to those that the move may go on without.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial
from itertools import chain
from typing import Final

from msgspec.structs import replace

from raftkv.backup.move_record import Loss, load_move, save_move
from raftkv.backup.store import BackupStore
from raftkv.errors import StoreUnavailable
from raftkv.model import StoreIdentity
from raftkv.values.jobs import Job, Member, find_users, take_inventory, used_by_keys
from raftkv.values.objects import Objects
from raftkv.values.replica import Replica
from raftkv.values.store import ValueStore

KEYS_LISTED_MAX: Final = 10_000  # so that the record of the move stays small


class Copier:
    """Runs the passes of a move. What it remembers only saves work, so a new leader can do without it."""

    def __init__(self, values: ValueStore, member: Member, job: Job) -> None:
        self._values = values
        self._member = member
        self._job = job
        self._target: StoreIdentity | None = None  # the new store, as the last round found it
        self._replica: Replica | None = None  # what that store is known to have
        self._loss = Loss()  # kept between rounds, because finding its keys takes a search of all keys

    def forget(self) -> None:
        """Makes the next pass read every object in the new store again."""
        self._replica = None

    def on_target_found(self, identity: StoreIdentity) -> None:
        """A store that was emptied while the move waited has a new identity, and lacks what was copied."""
        if identity != self._target:
            self._target = identity
            self.forget()

    async def copy(
        self,
        cluster: str,
        target: BackupStore,
        sources: Sequence[BackupStore],
        *,
        backups_from: BackupStore | None = None,
    ) -> list[int]:
        """Copies the values that `target` lacks. Returns the numbers of the objects that no source has.

        With `backups_from`, it also copies the backups of that store.
        """
        job, stores = self._job, self._values.stores
        replica = self._replica_of(cluster, target, backups_from)
        point = None if backups_from is None else await replica.point()
        catalogue = point.catalogue if point else await job.call(partial(target.catalogue, cluster))
        inventory = await take_inventory(self._member, catalogue)
        if not sources and target is not stores.of(self._values.recorded):
            # With nothing to repair from, reading every object would only prolong an outage. That is left
            # to the pass after the switch.
            return await job.call(partial(inventory.absent_from, Objects(target.bucket, cluster)))
        # An earlier store may be unencrypted, so only the mirror is trusted with manifests.
        spares = [each for each in sources if each is stores.mirror]
        return await replica.catch_up(sources, inventory, point, spares)

    def _replica_of(self, cluster: str, target: BackupStore, origin: BackupStore | None) -> Replica:
        """Returns the last pass's replica, unless that had another target or copied other backups."""
        known = self._replica
        if known is not None and known.store is target and origin in (None, known.origin):
            return known
        self._replica = Replica(target, cluster, self._member, self._job, origin=origin, trusts_listing=False)
        return self._replica

    async def check_loss(
        self, cluster: str, target: BackupStore, previous: Sequence[StoreIdentity], missing: Iterable[int]
    ) -> None:
        """Raises StoreUnavailable if keys would lose their values, and nobody has accepted that."""
        lost = used_by_keys(self._member, missing)
        record, version = await self._job.call(partial(load_move, target, cluster))
        is_accepted = set(lost) <= set(record.accepted)
        if is_accepted:
            self._loss = Loss()
        elif lost != self._loss.objects:
            users = await find_users(self._member, set(lost))
            keys = sorted(chain.from_iterable(each.keys for each in users.values()))
            self._loss = Loss(lost, tuple(keys[:KEYS_LISTED_MAX]), len(keys))
        if record.loss != self._loss:
            await self._job.call(
                partial(save_move, target, cluster, replace(record, loss=self._loss), version)
            )
        if not is_accepted:
            raise StoreUnavailable(
                f"{target.url} lacks the values of {self._loss.key_count} keys, and they can't be read from "
                f"{previous[0].url}. Bring that store back if it is down. If they are lost for good, list "
                f"the keys and give them up: raftkv backup accept-loss --from {target.url} --cluster "
                f"{cluster}{target.key_option}",
                reason="values_missing",
            )
