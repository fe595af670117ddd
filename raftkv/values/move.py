"""Moves the cluster to another store, once its operator has restarted the nodes with another `--snapshots`.

    1  agree     A majority of the voters names the new store (`store_votes.py`), including the leader.
                 So one node with outdated flags moves nothing. With values, that majority must also find
                 the same store there as the leader, and not a mount point without its file system.
    2  copy      The leader copies what the new store lacks, from the old store or the mirror. The cluster
                 keeps using the old one meanwhile.
    3  switch    It pauses the backups, copies their last part, and records the new store in the membership
                 as the primary, and the old one as leaving.
    4  finish    Uploads that began earlier may still write to the old store. The leader waits for them,
                 copies their objects, and marks the old store as superseded once every object has been read
                 in the new one.

Between 3 and 4, a read that misses in the new store tries the old one (`store.py`). A new leader continues
from the register `<cluster>.move` (`backup/move_record.py`), or from the membership if that is lost.

If a key's value is in no store that can be reached, the move stops. It goes on when the old store is back,
when the key is overwritten or deleted, or when an administrator accepts the loss.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import Final

from msgspec.structs import replace

from raftkv.backup.backup import Backup
from raftkv.backup.move_record import Loss, MoveRecord, load_move, record_start, record_switch, save_move
from raftkv.backup.status import MoveStatus
from raftkv.backup.store import BackupStore
from raftkv.errors import StoreUnavailable
from raftkv.kv.operations.values import NominateStore
from raftkv.model import Membership, StoreIdentity, StoreList
from raftkv.values.garbage import scan_objects
from raftkv.values.jobs import Job, Member, find_users, take_inventory, used_by_keys
from raftkv.values.objects import Objects, clusters_with_values
from raftkv.values.replica import Replica
from raftkv.values.store import ValueStore
from raftkv.values.store_votes import Votes

log = logging.getLogger("raftkv.values")

POLL_S: Final = 0.05
COMPARE_POLLS: Final = 100  # A new leader compares its log with the store's within its first few ticks.
FIND_POLLS: Final = 100  # The others look for the new store in each of their rounds.
IDLE_POLLS: Final = 600  # The log waits meanwhile, so a longer upload postpones the switch instead.
KEYS_LISTED_MAX: Final = 10_000  # so that the register stays small


class Move:
    """`name` is this node's. Call `round` regularly, on every node."""

    def __init__(self, name: str, values: ValueStore, member: Member, job: Job) -> None:
        self._name = name
        self._values = values
        self._stores = values.stores
        self._member = member
        self._job = job
        self._target: StoreIdentity | None = None  # the new store, as the last round found it
        self._replica: Replica | None = None  # what that store is known to have, so that it is read only once
        # Whether this node's own store is the cluster's under another URL, and the recorded URL leads
        # nowhere. Recording such an alias needs no vote.
        self._is_alias = False
        self._needed: tuple[StoreIdentity, ...] = ()  # during step 4, the stores that the cluster has left
        # During step 4, by the new store: objects with lower numbers may still be written to an old store.
        self._reserved_below: dict[StoreIdentity, int] = {}
        self._loss = Loss()  # kept between rounds, because finding its keys takes a search of all keys
        # The term and the store for which step 4 has ended, so that each leader checks only once.
        self._finished: tuple[int | None, StoreIdentity] | None = None
        self.attempted_term: int | None = None  # the last term in which a round has ended

    def status(self) -> MoveStatus | None:
        """Returns None if this node names the cluster's store, and no move is left to finish."""
        membership = self._member.committed_membership()
        if membership is None or membership.store is None:
            return None
        store, wanted = membership.store.url, self._stores.own.url
        if store == wanted and self._stores.of(membership.store) is not self._stores.own:
            store = f"{store} (the one with the id {membership.store.id})"
        needed = tuple(each.url for each in self._needed) if self._job.leads else ()
        error = self._job.problem()
        is_settled = store == wanted or (self._is_alias and not error)
        if is_settled and not needed:
            return None
        return MoveStatus(store=store, wanted=wanted, needed=needed, error=error)

    async def round(self) -> bool:
        """Takes the next steps, if any. Returns False, since no round is due at once. Raises StoreUnavailable
        with what keeps the move from going on."""
        membership = self._member.committed_membership()
        if membership is None or membership.store is None:
            return False
        recorded = membership.store
        try:
            old = await self._locate(membership.cluster, recorded)
            if self._job.term is None:
                self._replica, self._needed = None, ()
            elif self._should_adopt(membership, recorded):
                await self._adopt(membership, recorded, old)
            elif not self.has_finished(recorded):
                await self._finish(membership, recorded)
        except StoreUnavailable as error:
            if error.reason != "values_missing":  # Nothing is known about the target any more.
                self._replica = None
            raise
        finally:
            self.attempted_term = self._job.term
        return False

    def has_finished(self, recorded: StoreIdentity) -> bool:
        """Whether this leader has found that the store needs nothing from any that the cluster has left."""
        return self._finished == (self._member.leading_term(), recorded)

    @property
    def is_finishing(self) -> bool:
        """Whether objects may be missing in the store only because they have not been copied yet."""
        return bool(self._needed) and not self._job.error

    def other_agreed_store(self) -> str:
        """Returns the store that a majority of the voters names, if this node names another, or else ""."""
        membership = self._member.committed_membership()
        if membership is None or membership.store is None or self._is_alias:
            return ""
        return self._votes(membership, membership.store).other_agreed_url()

    def _votes(self, membership: Membership, recorded: StoreIdentity) -> Votes:
        table = self._member.machine.objects
        return Votes(self._name, self._stores.own.url, recorded, membership.voters, table)

    def _needs_vote(self, membership: Membership) -> bool:
        """At a lower protocol level, members can't say which store they want, and the leader decides."""
        return membership.level >= NominateStore.since and not self._is_alias

    def _should_adopt(self, membership: Membership, recorded: StoreIdentity) -> bool:
        """Step 1: whether the cluster is to move to this node's own store."""
        if self._stores.of(recorded) is self._stores.own:
            return False
        return not self._needs_vote(membership) or self._votes(membership, recorded).agree_on_own_store()

    async def _locate(self, cluster: str, recorded: StoreIdentity) -> BackupStore | None:
        """Finds out what this node's own store is, and returns the cluster's if that can be reached."""
        stores = self._stores

        def own_has_recorded_id() -> bool:
            with suppress(StoreUnavailable):
                return stores.look_at_own(cluster, recorded) == recorded.id and not stores.own.successor(
                    cluster
                )
            return False

        # `is_own` is asked twice, because looking at the store can change the answer.
        has_same_id = stores.is_own(recorded) or await self._job.call(own_has_recorded_id)
        found = stores.own if stores.is_own(recorded) else await self._values.reach(recorded)
        stores.update_own_id(recorded)
        self._is_alias = has_same_id and found is None
        return found

    async def _adopt(self, membership: Membership, recorded: StoreIdentity, old: BackupStore | None) -> None:
        """Steps 2 and 3: makes this node's own store the cluster's. `old` is None if the recorded store can't
        be reached."""
        job, cluster = self._job, membership.cluster
        target, backup = self._stores.own, self._values.backup
        if backup is None or backup.store is not self._stores.of(recorded) or backup.successor is not None:
            return  # The switch is under way.
        spare = await self._values.mirror.as_source(cluster)
        await self._check_target(membership, can_copy=old is not None or spare is not None)
        origin = old if old is backup.store and await self._takes_backups(cluster, backup) else None
        identity = await job.call(partial(target.identify, cluster, None))
        if identity == recorded:  # This node's own route to it was down for a moment.
            return
        if identity != self._target:  # A store that was emptied while the move waited lacks what was copied.
            self._target, self._replica = identity, None
        await self._wait_until_found(membership, recorded, identity)
        start = partial(record_start, continues_history=backup.divergence is None, check_leads=job.step)
        record = await job.call(partial(start, target, identity, old, membership))
        try:
            if record is None:  # Only the URL changes, so there is nothing to copy.
                await self._pause(backup, wait=False)
            else:
                earlier = await self._values.reach_all(record.previous[1:])
                sources = [each for each in (old, *earlier, spare) if each is not None]
                await self._catch_up(cluster, record, sources, origin, backup)
        except BaseException:
            backup.resume()
            raise
        # If the old store has another history, so do its copies.
        kept = membership.copies if backup.divergence is None else ()
        copies = tuple(each for each in kept if each.id != identity.id)
        leaving = membership.leaving if record is None else record.previous
        backup.switch_to(StoreList(identity, copies, leaving))
        log.info("store_adopted store=%s previous=%s", identity.url, recorded.url)

    async def _check_target(self, membership: Membership, *, can_copy: bool) -> None:
        """Raises StoreUnavailable if the cluster has values, and this node's store looks like a mistake. This
        comes before the store is created, so that a mistyped URL leaves nothing behind."""
        if not self._member.machine.objects.live_bytes:
            return
        target, cluster = self._stores.own, membership.cluster
        if not can_copy:
            await self._job.call(partial(target.check_has_values, cluster, membership.store))
        if membership.level < NominateStore.since:  # There was no vote, so this node's flags may be outdated.
            await self._job.call(partial(_refuse_superseded, target, cluster))

    async def _wait_until_found(
        self, membership: Membership, recorded: StoreIdentity, store: StoreIdentity
    ) -> None:
        """Raises StoreUnavailable unless a majority of the voters finds this store at its URL. Backups alone
        don't need that, since only the leader writes them, unless the two stores have one URL."""
        is_needed = self._member.machine.objects.is_configured or store.url == recorded.url
        if not (is_needed and self._needs_vote(membership)):
            return
        for _ in range(FIND_POLLS):
            votes = self._votes(membership, recorded)
            blind = votes.still_looking_for(store)
            if votes.majority_has_found(store):
                return
            await asyncio.sleep(POLL_S)
        raise StoreUnavailable(
            f"{' and '.join(blind)} can't find the store that this node has at {store.url}: give every node "
            "access to it, and if it is a directory, mount the same file system there",
            reason="other_store",
        )

    async def _takes_backups(self, cluster: str, backup: Backup) -> bool:
        """Whether to copy the backups of `backup`'s store. They must be of this node's history. Without
        `--values-in-store`, an empty location is a fresh start, and they stay where they are.

        A node with keys never copies those of an unencrypted store, since anybody could have written them."""
        keeps_values = self._member.machine.objects.is_configured
        if not (keeps_values or await self._job.call(partial(self._stores.own.has_backups, cluster))):
            return False
        for _ in range(COMPARE_POLLS):
            if backup.is_confirmed or backup.divergence is not None:
                break
            await asyncio.sleep(POLL_S)
        return backup.is_confirmed

    async def _catch_up(
        self,
        cluster: str,
        record: MoveRecord,
        sources: Sequence[BackupStore],
        origin: BackupStore | None,
        backup: Backup,
    ) -> None:
        """Copies twice. The first pass may take long, so the backups are paused only for the second."""
        target = self._stores.own

        async def copy() -> None:
            missing = await self._copy(cluster, target, sources, origin)
            await self._check_loss(cluster, target, record.previous, missing)

        await copy()
        await self._pause(backup, wait=origin is not None)
        await copy()
        next_number = self._member.machine.objects.next_number
        await self._job.call(partial(record_switch, target, cluster, next_number, origin))
        self._needed = record.previous

    async def _pause(self, backup: Backup, *, wait: bool) -> None:
        """Stops the backups to the old store, and with `wait`, waits for their last job. From then on,
        journals drop no entry that the new store would not get."""
        assert self._job.term is not None
        backup.pause(self._job.term)
        for _ in range(IDLE_POLLS):
            if backup.is_idle or not wait:
                return
            await asyncio.sleep(POLL_S)
        raise StoreUnavailable(f"a backup to {backup.store.url} is still running", reason="timed_out")

    async def _copy(
        self, cluster: str, target: BackupStore, sources: Sequence[BackupStore], origin: BackupStore | None
    ) -> list[int]:
        """Copies the values from `sources`, and the backups of `origin`. Returns the objects that
        none has."""
        job, replica = self._job, self._replica
        if replica is None or replica.store is not target or origin not in (None, replica.origin):
            replica = self._replica = Replica(
                target, cluster, self._member, job, origin=origin, trusts_listing=False
            )
        point = None if origin is None else await replica.point()
        catalogue = point.catalogue if point else await job.call(partial(target.catalogue, cluster))
        inventory = await take_inventory(self._member, catalogue)
        if not sources and target is not self._stores.of(self._values.recorded):
            # With nothing to repair from, reading every object would only prolong an outage. Step 4 does it.
            return await job.call(partial(inventory.absent_from, Objects(target.bucket, cluster)))
        # An earlier store may be unencrypted, so only the mirror is trusted with manifests.
        spares = [each for each in sources if each is self._stores.mirror]
        return await replica.catch_up(sources, inventory, point, spares)

    async def _check_loss(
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

    async def _finish(self, membership: Membership, recorded: StoreIdentity) -> None:
        """Step 4. If it has to wait, it returns, and the next round tries again."""
        job, cluster, store = self._job, membership.cluster, self._stores.of(recorded)
        await job.call(partial(store.check, cluster, recorded))
        record, version = await job.call(partial(load_move, store, cluster))
        leaving = membership.leaving or self._needed
        if leaving and recorded not in leaving and record.previous != leaving:
            # The store has lost the record, and perhaps everything else that was copied.
            record = MoveRecord(previous=leaving, inherited_below=self._member.machine.objects.next_number)
            self._replica = None
            await job.call(partial(save_move, store, cluster, record, version))
        self._needed = record.needed
        if record.needed:
            if self._member.machine.applied_index < membership.index or self._values.divergence:
                return
            is_uploading = await self._has_early_uploads(recorded)
            reached = [await self._values.reach(each) for each in record.previous]
            sources = [
                each for each in (*reached, await self._values.mirror.as_source(cluster)) if each is not None
            ]
            missing = await self._copy(cluster, store, sources, None)
            # Waiting helps only if an old store may come back. Any other loss is the scrub's to report.
            awaited = missing if None in reached else []
            await self._check_loss(cluster, store, record.previous, awaited)
            self._values.suspects.update(missing)
            if is_uploading:
                return
            await job.call(partial(self._mark_finished, cluster, store, reached))
            log.info("store_move_finished store=%s previous=%s", store.url, record.previous[0].url)
        self._finished, self._needed, self._replica = (job.term, recorded), (), None
        self._reserved_below.clear()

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

    def _mark_finished(self, cluster: str, store: BackupStore, reached: Sequence[BackupStore | None]) -> None:
        """Marks the old stores as superseded, and then the move as finished. Blocks."""
        record, version = load_move(store, cluster)
        others: set[str] = set()
        for source in filter(None, reached):
            others.update(source.clusters(), clusters_with_values(source.bucket))
        record = replace(record, left_behind=tuple(sorted(others - {cluster})), finished_ms=store.now_ms())
        for old in filter(None, reached):
            if record.continues_history and old is not self._stores.mirror:
                with suppress(StoreUnavailable):  # It may be full, which is a good reason to leave it.
                    old.set_successor(cluster, store.url)
        save_move(store, cluster, replace(record, is_finished=True, loss=Loss(), accepted=()), version)


def _refuse_superseded(target: BackupStore, cluster: str) -> None:
    if successor := target.successor(cluster):
        raise StoreUnavailable(
            f"the cluster has left {target.url} for {successor}. To go back, use it as the --mirror first",
            reason="other_store",
        )
