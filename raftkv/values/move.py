"""Moves the cluster to another store, once its operator has restarted the nodes with another `--snapshots`.

    1  agree     A majority of the voters names the new store (`NominateStore`), and the leader is among them.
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
import secrets
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import Final

from msgspec.structs import replace

from raftkv.backup.backup import Backup
from raftkv.backup.mirror import BackupMirror, copy_mirror_identity
from raftkv.backup.move_record import Loss, MoveRecord, load_move, save_move
from raftkv.backup.status import MoveStatus
from raftkv.backup.store import BackupStore
from raftkv.errors import StoreUnavailable
from raftkv.kv.operations.values import NominateStore
from raftkv.model import Membership, StoreIdentity, StoreList
from raftkv.values.garbage import scan_objects
from raftkv.values.jobs import Job, Member, find_users, take_inventory
from raftkv.values.objects import Objects, clusters_with_values
from raftkv.values.replica import Replica
from raftkv.values.store import ValueStore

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
        self._replica: Replica | None = None
        self._target: StoreIdentity | None = None  # the new store, as the last round found it
        self._finished: tuple[int | None, StoreIdentity] | None = None  # so that each term checks only once
        self._needed: tuple[StoreIdentity, ...] = ()
        self._reserved_below: dict[StoreIdentity, int] = {}  # Later reservations know about this store.
        self._loss = Loss()
        self._is_alias = False
        self.attempted_term: int | None = None  # the last term in which a round has ended

    def status(self) -> MoveStatus | None:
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
        """Raises StoreUnavailable with what keeps the move from going on."""
        membership = self._member.committed_membership()
        if membership is None or membership.store is None:
            return False
        recorded, stores = membership.store, self._stores
        try:
            old = await self._locate(membership.cluster, recorded)
            if self._job.term is None:
                self._replica, self._needed = None, ()
            elif stores.of(recorded) is not stores.own and (
                self._is_alias or self._is_agreed(membership, recorded)
            ):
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

    def other_agreed_store(self) -> str:
        """Returns the store that a majority of the voters names, if this node names another, or else ""."""
        membership, own = self._member.committed_membership(), self._stores.own.url
        if membership is None or membership.store is None or self._is_alias:
            return ""
        objects, recorded = self._member.machine.objects, membership.store.url
        named = [
            own if name == self._name else objects.nominee(name) or recorded for name in membership.voters
        ]
        return next((url for url in named if url != own and _is_majority(named.count(url), membership)), "")

    def _is_agreed(self, membership: Membership, recorded: StoreIdentity) -> bool:
        if membership.level < NominateStore.since:  # Members can't say which store they want yet.
            return True
        objects, wanted = self._member.machine.objects, self._stores.own.url

        def may_want_it(name: str) -> bool:
            """A member with the recorded URL and no id shows what it means once the store exists."""
            named = StoreIdentity(objects.nominee(name) or recorded.url, objects.found_store(name))
            return name == self._name or (named.url == wanted and named != recorded)

        return _is_majority(sum(map(may_want_it, membership.voters)), membership)

    async def _locate(self, cluster: str, recorded: StoreIdentity) -> BackupStore | None:
        """Finds out what this node's own store is, and returns the cluster's if that can be reached.

        If the node has it under another URL, and only there, that is an alias. Recording it needs no vote."""
        stores, values = self._stores, self._values

        def is_own() -> bool:
            return stores.of(recorded) is stores.own and stores.has_found(recorded)

        def has_its_id() -> bool:
            with suppress(StoreUnavailable):
                values.own_store_id = stores.look_at_own(cluster, recorded)
                return values.own_store_id == recorded.id and not stores.own.successor(cluster)
            return False

        is_same = is_own() or await self._job.call(has_its_id)
        found = stores.own if is_own() else await values.reach(recorded)
        self._is_alias = is_same and found is None
        if is_own():
            values.own_store_id = recorded.id
        return found

    async def _spare(self, cluster: str) -> BackupStore | None:
        """Returns the mirror, if it can be reached and has something of this cluster."""
        mirror = self._stores.mirror
        if mirror is None:
            return None
        try:
            has_backups = await self._values.mirrors.submit(lambda _: mirror.has_backups(cluster))
        except StoreUnavailable:
            return None
        return mirror if has_backups else None

    async def _adopt(self, membership: Membership, recorded: StoreIdentity, old: BackupStore | None) -> None:
        """Steps 2 and 3."""
        job, cluster, target, backup = self._job, membership.cluster, self._stores.own, self._values.backup
        if backup is None or backup.store is not self._stores.of(recorded) or backup.successor is not None:
            return  # The switch is under way.
        spare = await self._spare(cluster)
        if self._member.machine.objects.live_bytes:
            if old is None and spare is None:  # Nothing can be copied, so a mistyped URL creates nothing.
                await job.call(partial(target.check_has_values, cluster, recorded))
            if membership.level < NominateStore.since:  # There was no vote.
                await job.call(partial(_refuse_superseded, target, cluster))
        backups = old if old is backup.store and await self._takes_backups(cluster, backup) else None
        identity = await job.call(partial(target.identify, cluster, None))
        if identity == recorded:  # This node's own route to it was down for a moment.
            return
        if identity != self._target:  # It was emptied while the move waited, so it lacks what was copied.
            self._target, self._replica = identity, None
        await self._wait_until_found(membership, recorded, identity)
        record = await job.call(
            partial(self._begin, membership, identity, recorded, old, backup.divergence is None)
        )
        try:
            if record is None:
                await self._pause(backup, wait=False)
            else:
                earlier = await self._values.reach_all(record.previous[1:])
                sources = [each for each in (old, *earlier, spare) if each is not None]
                await self._catch_up(cluster, record, sources, backups, backup)
        except BaseException:
            backup.resume()
            raise
        copies = tuple(each for each in membership.copies if each.id != identity.id and not backup.divergence)
        backup.switch_to(
            StoreList(identity, copies, membership.leaving if record is None else record.previous)
        )
        log.info("store_adopted store=%s previous=%s", identity.url, recorded.url)

    async def _wait_until_found(
        self, membership: Membership, recorded: StoreIdentity, store: StoreIdentity
    ) -> None:
        """Raises StoreUnavailable unless a majority of the voters finds this store at its URL. Backups alone
        don't need that, since only the leader writes them, unless the two stores have one URL."""
        is_needed = self._member.machine.objects.is_configured or store.url == recorded.url
        if self._is_alias or membership.level < NominateStore.since or not is_needed:
            return
        others = [name for name in membership.voters if name != self._name]
        for _ in range(FIND_POLLS):
            blind = [name for name in others if self._member.machine.objects.found_store(name) != store.id]
            if _is_majority(len(membership.voters) - len(blind), membership):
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
        backups: BackupStore | None,
        backup: Backup,
    ) -> None:
        """Copies twice. The first pass may take long, so the backups are paused only for the second."""
        target = self._stores.own
        await self._check_loss(
            cluster, target, record.previous, await self._copy(cluster, target, sources, backups)
        )
        await self._pause(backup, wait=backups is not None)
        await self._check_loss(
            cluster, target, record.previous, await self._copy(cluster, target, sources, backups)
        )
        next_number = self._member.machine.objects.next_number
        await self._job.call(partial(self._note_switch, cluster, next_number, backups))
        self._needed = record.previous

    def _begin(
        self,
        membership: Membership,
        identity: StoreIdentity,
        recorded: StoreIdentity,
        old: BackupStore | None,
        continues_history: bool,
    ) -> MoveRecord | None:
        """Records the move in the new store. Returns None if both URLs lead to the same place. Blocks."""
        cluster, target = membership.cluster, self._stores.own
        before, version = load_move(target, cluster)
        self._job.step()  # A deposed leader must not reopen a move that its successor has finished.
        inherited = () if old is None else load_move(old, cluster)[0].needed
        previous = tuple(
            each for each in dict.fromkeys((recorded, *inherited, *membership.leaving)) if each != identity
        )
        record = replace(
            before, previous=previous, is_finished=False, continues_history=continues_history, former_url=""
        )
        if old is not None and identity.id == recorded.id:  # The same place, or a copy of its files?
            probe = replace(before, attempt=secrets.token_hex(8))
            save_move(target, cluster, probe, version)
            before, version = load_move(target, cluster)
            if load_move(old, cluster)[0].attempt == probe.attempt:
                save_move(target, cluster, replace(before, former_url=recorded.url), version)
                return None
            record = replace(record, attempt=probe.attempt)
        if old is not None and continues_history:
            copy_mirror_identity(old, target, cluster)
        if record != before:
            save_move(target, cluster, record, version)
        return record

    def _note_switch(self, cluster: str, next_number: int, backups: BackupStore | None) -> None:
        target = self._stores.own
        record, version = load_move(target, cluster)
        unreadable = () if backups is None else BackupMirror(backups, target, cluster).left_out()
        record = replace(record, took_backups=backups is not None and not unreadable, unreadable=unreadable)
        save_move(target, cluster, replace(record, inherited_below=next_number), version)
        target.set_successor(cluster, "")

    async def _pause(self, backup: Backup, *, wait: bool) -> None:
        """Once the last job has ended, journals drop no entry that the new store would not get."""
        assert self._job.term is not None
        backup.pause(self._job.term)
        for _ in range(IDLE_POLLS):
            if backup.is_idle or not wait:
                return
            await asyncio.sleep(POLL_S)
        raise StoreUnavailable(f"a backup to {backup.store.url} is still running", reason="timed_out")

    async def _copy(
        self, cluster: str, target: BackupStore, sources: Sequence[BackupStore], old: BackupStore | None
    ) -> list[int]:
        """Copies the values from `sources`, and the backups of `old`. Returns the objects that none has."""
        job, replica = self._job, self._replica
        if replica is None or replica.store is not target or old not in (None, replica.origin):
            replica = self._replica = Replica(
                target, cluster, self._member, job, origin=old, trusts_listing=False
            )
        point = None if old is None else await replica.point()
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
        table = self._member.machine.objects
        lost = tuple(number for number in missing if (found := table.get(number)) and found.live)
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
        """Step 4."""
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
            sources = [each for each in (*reached, await self._spare(cluster)) if each is not None]
            missing = await self._copy(cluster, store, sources, None)
            await self._check_loss(cluster, store, record.previous, missing if None in reached else ())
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
        record, version = load_move(store, cluster)
        others: set[str] = set()
        for source in filter(None, reached):
            others.update(source.clusters(), clusters_with_values(source.bucket))
        record = replace(record, left_behind=tuple(sorted(others - {cluster})), finished_ms=store.now_ms())
        for old in reached if record.continues_history else ():
            if old is not None and old is not self._stores.mirror:
                with suppress(StoreUnavailable):  # It may be full, which is a good reason to leave it.
                    old.set_successor(cluster, store.url)
        save_move(store, cluster, replace(record, is_finished=True, loss=Loss(), accepted=()), version)

    @property
    def is_finishing(self) -> bool:
        """Whether objects may be missing in the store only because they have not been copied yet."""
        return bool(self._needed) and not self._job.error


def _refuse_superseded(target: BackupStore, cluster: str) -> None:
    if successor := target.successor(cluster):
        raise StoreUnavailable(
            f"the cluster has left {target.url} for {successor}. To go back, use it as the --mirror first",
            reason="other_store",
        )


def _is_majority(count: int, membership: Membership) -> bool:
    return 2 * count > len(membership.voters)
