"""Moves the cluster to another store, once its operator has restarted the nodes with another `--snapshots`.

    1  agree     A majority of the voters names the new store (`NominateStore`), and the leader is among them.
                 So one node with outdated flags moves nothing. With values, that majority must also find
                 the same store there as the leader, and not a mount point without its file system.
    2  copy      The leader copies what the new store lacks, from the old store or the mirror. The cluster
                 keeps using the old one meanwhile.
    3  switch    It pauses the backups, copies their last part, and records the new store in the membership.
    4  finish    Uploads that began earlier may still write to the old store. The leader waits for them,
                 copies their objects, and marks the old store as superseded once every object has been read
                 in the new one.

Between 3 and 4, a read that misses in the new store tries the old one (`store.py`). A new leader continues
from the register `<cluster>.move` (`backup/move_record.py`).

If a key's value is in no store that can be reached, the move stops. It goes on when the old store is back,
when the key is overwritten or deleted, or when an administrator accepts the loss.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Callable, Iterable, Mapping, Sequence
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
from raftkv.errors import SnapshotDamaged, StoreUnavailable, ValueLost
from raftkv.kv.operations.values import NominateStore
from raftkv.model import Membership, StoreIdentity
from raftkv.values.backed_up import BackedUp
from raftkv.values.garbage import scan_objects
from raftkv.values.jobs import Job, Member, find_users, take_inventory
from raftkv.values.mirror import Inventory
from raftkv.values.objects import Objects, clusters_with_values, parts_in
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
        self._filler: _Filler | None = None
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
        recorded, differs = membership.store, membership.store.url != self._stores.own.url
        try:
            self._is_alias = differs and await self._is_same_store(membership.cluster, recorded)
            if self._job.term is None:
                self._filler, self._needed = None, ()
            elif differs and (self._is_alias or self._is_agreed(membership)):
                await self._adopt(membership, recorded)
            elif self._finished != (self._job.term, recorded):
                await self._finish(membership, recorded)
        finally:
            self.attempted_term = self._job.term
        return False

    def other_agreed_store(self) -> str:
        """Returns the store that a majority of the voters names, if this node names another, or else ""."""
        membership, own = self._member.committed_membership(), self._stores.own.url
        if membership is None or membership.store is None or self._is_alias:
            return ""
        objects, recorded = self._member.machine.objects, membership.store.url
        named = [
            own if name == self._name else objects.nominee(name) or recorded for name in membership.voters
        ]
        return next((url for url in named if url != own and 2 * named.count(url) > len(named)), "")

    def _is_agreed(self, membership: Membership) -> bool:
        if membership.level < NominateStore.since:  # Members can't say which store they want yet.
            return True
        objects, wanted = self._member.machine.objects, self._stores.own.url
        in_favour = [name == self._name or objects.nominee(name) == wanted for name in membership.voters]
        return 2 * sum(in_favour) > len(in_favour)

    async def _is_same_store(self, cluster: str, recorded: StoreIdentity) -> bool:
        """Whether this node has the cluster's store under another URL, and only there. That needs no vote."""
        own = self._stores.own

        def has_its_id() -> bool:
            with suppress(StoreUnavailable):
                self._values.own_store_id = own.id() or ""
                return self._values.own_store_id == recorded.id and not own.successor(cluster)
            return False

        return await self._job.call(has_its_id) and await self._reach(cluster, recorded) is None

    async def _reach(self, cluster: str, identity: StoreIdentity) -> BackupStore | None:
        """Returns None if the store is lost, down or hung. That must not keep the cluster there."""
        with suppress(StoreUnavailable):
            return await self._values.probes.submit(lambda _: self._stores.source(cluster, identity))
        return None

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

    async def _adopt(self, membership: Membership, recorded: StoreIdentity) -> None:
        """Steps 2 and 3."""
        job, cluster, target, backup = self._job, membership.cluster, self._stores.own, self._values.backup
        if backup is None or backup.store.url != recorded.url or backup.successor is not None:
            return  # The switch is under way.
        old, spare = await self._reach(cluster, recorded), await self._spare(cluster)
        if self._member.machine.objects.live_bytes:
            if old is None and spare is None:  # Nothing can be copied, so a mistyped URL creates nothing.
                await job.call(partial(target.check_has_values, cluster, recorded))
            if membership.level < NominateStore.since:  # There was no vote.
                await job.call(partial(_refuse_superseded, target, cluster))
        backups = old if old is backup.store and await self._takes_backups(cluster, backup) else None
        identity = await job.call(partial(target.identify, cluster, None))
        if identity != self._target:  # It was emptied while the move waited, so it lacks what was copied.
            self._target, self._filler = identity, None
        await self._wait_until_found(membership, identity)
        record = await job.call(partial(self._begin, cluster, recorded, old, backup.divergence is None))
        try:
            if record is None:
                await self._pause(backup, wait=False)
            else:
                earlier = [await self._reach(cluster, each) for each in record.previous[1:]]
                sources = [each for each in (old, *earlier, spare) if each is not None]
                await self._catch_up(cluster, record, sources, backups, backup)
        except BaseException:
            backup.resume()
            raise
        backup.switch_to(identity)
        log.info("store_adopted store=%s previous=%s", identity.url, recorded.url)

    async def _wait_until_found(self, membership: Membership, store: StoreIdentity) -> None:
        """Raises StoreUnavailable unless a majority of the voters finds this store at its URL. Backups alone
        don't need that, since only the leader writes them."""
        objects = self._member.machine.objects
        if self._is_alias or membership.level < NominateStore.since or not objects.is_configured:
            return
        others = [name for name in membership.voters if name != self._name]
        for _ in range(FIND_POLLS):
            blind = [name for name in others if self._member.machine.objects.found_store(name) != store.id]
            if 2 * len(blind) < len(membership.voters):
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
        await self._check_loss(cluster, target, record.previous, await self._copy(cluster, sources, backups))
        await self._pause(backup, wait=backups is not None)
        await self._check_loss(cluster, target, record.previous, await self._copy(cluster, sources, backups))
        next_number = self._member.machine.objects.next_number
        await self._job.call(partial(self._note_switch, cluster, next_number, backups is not None))
        self._needed = record.previous

    def _begin(
        self, cluster: str, recorded: StoreIdentity, old: BackupStore | None, continues_history: bool
    ) -> MoveRecord | None:
        """Records the move in the new store. Returns None if both URLs lead to the same place. Blocks."""
        target = self._stores.own
        before, version = load_move(target, cluster)
        inherited = () if old is None else load_move(old, cluster)[0].needed
        previous = (recorded, *(each for each in inherited if each.url not in (target.url, recorded.url)))
        record = replace(
            before, previous=previous, is_finished=False, continues_history=continues_history, former_url=""
        )
        if old is not None and target.id() == recorded.id:  # The same place, or a copy of its files?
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

    def _note_switch(self, cluster: str, next_number: int, took_backups: bool) -> None:
        target = self._stores.own
        record, version = load_move(target, cluster)
        save_move(
            target, cluster, replace(record, inherited_below=next_number, took_backups=took_backups), version
        )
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

    async def _copy(self, cluster: str, sources: Sequence[BackupStore], old: BackupStore | None) -> list[int]:
        """Copies the values from `sources`, and the backups of `old`. Returns the objects that none has."""
        job, target = self._job, self._stores.own
        if old is None:
            inventory = await take_inventory(self._member, await job.call(partial(target.catalogue, cluster)))
            if sources:
                return await self._fill(cluster, target, sources, inventory)
            # With nothing to repair from, reading every object would only prolong an outage. Step 4 does it.
            return await job.call(partial(inventory.absent_from, Objects(target.bucket, cluster)))
        backups = BackupMirror(old, target, cluster, job.step)
        point = await job.call(partial(backups.read, lambda: self._member.machine.applied_index))
        inventory = await take_inventory(self._member, point.catalogue)
        add_pinned = partial(BackedUp(backups.source_snapshots).with_pinned, inventory, point.catalogue)
        missing = await self._fill(cluster, target, sources, await job.call(add_pinned))
        with suppress(SnapshotDamaged):  # Everything else is copied, and the leader sends another snapshot.
            await job.call(partial(backups.copy, point))
        return missing

    async def _fill(
        self, cluster: str, target: BackupStore, sources: Sequence[BackupStore], inventory: Inventory
    ) -> list[int]:
        filler, self._filler = self._filler, None  # After an error, nothing is known about the target.
        if filler is None or filler.target.bucket is not target.bucket:
            filler = _Filler(Objects(target.bucket, cluster), self._job.step)
        readers = [Objects(each.bucket, cluster) for each in sources]
        missing = await self._job.call(partial(filler.fill, inventory.sizes, readers))
        self._filler = filler
        return missing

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
        if version is None and self._needed:  # The new store was lost, and the old one may have late uploads.
            next_number = self._member.machine.objects.next_number
            record = MoveRecord(previous=self._needed, inherited_below=next_number)
            await job.call(partial(save_move, store, cluster, record, None))
        self._needed = record.needed
        if record.needed:
            if self._member.machine.applied_index < membership.index or self._values.divergence:
                return
            is_uploading = await self._has_early_uploads(recorded)
            reached = [await self._reach(cluster, each) for each in record.previous]
            sources = [each for each in (*reached, await self._spare(cluster)) if each is not None]
            inventory = await take_inventory(self._member, await job.call(partial(store.catalogue, cluster)))
            missing = await self._fill(cluster, store, sources, inventory)
            await self._check_loss(cluster, store, record.previous, missing if None in reached else ())
            self._values.suspects.update(missing)
            if is_uploading:
                return
            await job.call(partial(self._mark_finished, cluster, store, reached))
            log.info("store_move_finished store=%s previous=%s", store.url, record.previous[0].url)
        self._finished, self._needed, self._filler = (job.term, recorded), (), None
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


class _Filler:
    """Copies the parts that `target` lacks. It remembers the objects that are complete."""

    def __init__(self, target: Objects, step: Callable[[], None]) -> None:
        self.target = target
        self._step = step
        self._complete: set[int] = set()

    def fill(self, sizes: Mapping[int, int], sources: Sequence[Objects]) -> list[int]:
        """Reads every part, and returns the objects with one that no source has. Blocks, and raises
        StoreUnavailable."""
        wanted = {number: size for number, size in sizes.items() if number not in self._complete}
        for number, size in wanted.items():
            results = [self._fill_part(number, part, size, sources) for part in range(parts_in(size))]
            if all(results):
                self._complete.add(number)
        return [number for number in wanted if number not in self._complete]

    def _fill_part(self, number: int, part: int, size: int, sources: Sequence[Objects]) -> bool:
        self._step()
        for source in (self.target, *sources):
            try:
                data = source.read_part(number, part, size)
            except ValueLost:
                continue
            if source is not self.target:
                self.target.write_part(number, part, data)
            return True
        return False
