"""Moves the cluster to another store, once its operator has restarted the nodes with another `--snapshots`.

    1  agree     A majority of the voters names the new store (`migration.py`), including the leader.
                 So one node with outdated flags moves nothing. With values, that majority must also find
                 the same store there as the leader, and not a mount point without its file system.
    2  copy      The leader copies what the new store lacks, from the old store or the mirror. The cluster
                 keeps using the old one meanwhile.
    3  switch    It pauses the backups, copies their last part, and records the new store in the membership
                 as the primary, and the old one as leaving.
    4  finish    Uploads that began earlier may still write to the old store. The leader waits for them,
                 copies their objects, and marks the old store as superseded once every object has been read
                 in the new one.

Steps 2 and 3 are in `migration.py`, and step 4 is in `migration.py`. Both copy with `migration.py`.

Between 3 and 4, a read that misses in the new store tries the old one (`store.py`). A new leader continues
from the register `<cluster>.move` (`backup/older/markers.py`), or from the membership if that is lost.

If a key's value is in no store that can be reached, the move stops. It goes on when the old store is back,
when the key is overwritten or deleted, or when an administrator accepts the loss.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Sequence, Sized
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import Final

from msgspec.structs import replace

from raftkv.backup.layout.store import BackupStore
from raftkv.backup.older.markers import (
    Loss,
    MoveRecord,
    check_has_values,
    load_move,
    mark_superseded,
    record_start,
    record_switch,
    save_move,
    successor_of,
)
from raftkv.backup.shipping.backup import Backup
from raftkv.backup.status import MoveStatus
from raftkv.errors import StoreUnavailable
from raftkv.kv.objects import ObjectTable
from raftkv.kv.operations.values import NominateStore
from raftkv.model import Membership, StoreIdentity, StoreList
from raftkv.replicas.jobs import Job, Member, find_users, take_inventory, used_by_keys
from raftkv.replicas.replica import Replica
from raftkv.values.garbage import scan_objects
from raftkv.values.objects import Objects, clusters_with_values
from raftkv.values.store import ValueStore

log = logging.getLogger("raftkv.values")

POLL_S: Final = 0.05  # The three waits below are counted in polls of this length.
COMPARE_POLLS: Final = 100  # A new leader compares its log with the store's within its first few ticks.
FIND_POLLS: Final = 100  # The others look for the new store in each of their rounds.
IDLE_POLLS: Final = 600  # The log waits meanwhile, so a longer upload postpones the switch instead.


KEYS_LISTED_MAX: Final = 10_000  # so that the record of the move stays small


class Move:
    """Decides which step is next for the node called `name`. Call `round` regularly, also on followers: they
    take no steps, but must find the stores. Call its methods on the event loop."""

    def __init__(self, name: str, values: ValueStore, member: Member, job: Job) -> None:
        self._name = name
        self._values = values
        self._stores = values.stores
        self._member = member
        self._job = job
        self._copier = Copier(values, member, job)
        self._finisher = Finisher(values, member, job, self._copier)
        # Whether this node's own store is the cluster's under another URL, and the recorded URL leads
        # nowhere. Recording such an alias needs no vote.
        self._is_alias = False
        self.attempted_term: int | None = None  # the last term in which a round has ended

    def status(self) -> MoveStatus | None:
        """Returns None if this node names the cluster's store, and no move is left to finish."""
        membership = self._member.committed_membership()
        if membership is None or membership.store is None:
            return None
        store, wanted = membership.store.url, self._stores.own.url
        if store == wanted and self._stores.of(membership.store) is not self._stores.own:
            # Two stores have this URL, so only the id tells them apart.
            store = f"{store} (the one with the id {membership.store.id})"
        needed = tuple(each.url for each in self._finisher.needed) if self._job.leads else ()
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
                self._copier.forget()
                self._finisher.on_not_leading()
            elif self._should_switch(membership, recorded):
                await self._switch(membership, recorded, old)
            elif not self.has_finished(recorded):
                await self._finisher.advance(membership, recorded)
        except StoreUnavailable as error:
            if error.reason != "values_missing":  # Nothing is known about the target any more.
                self._copier.forget()
            raise
        finally:
            self.attempted_term = self._job.term
        return False

    def has_finished(self, recorded: StoreIdentity) -> bool:
        """Whether this leader has found that the store needs nothing from any that the cluster has left."""
        return self._finisher.has_finished(recorded)

    @property
    def is_finishing(self) -> bool:
        """Whether objects may be missing in the store only because they have not been copied yet."""
        return bool(self._finisher.needed) and not self._job.error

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

    def _should_switch(self, membership: Membership, recorded: StoreIdentity) -> bool:
        """Step 1: whether the cluster is to move to this node's own store."""
        if self._stores.of(recorded) is self._stores.own:
            return False
        return not self._needs_vote(membership) or self._votes(membership, recorded).agree_on_own_store()

    async def _locate(self, cluster: str, recorded: StoreIdentity) -> BackupStore | None:
        """Finds out what this node's own store is, and returns the cluster's if that can be reached."""
        stores = self._stores

        def own_has_recorded_id() -> bool:
            with suppress(StoreUnavailable):
                own_id = stores.look_at_own(cluster, recorded)
                return own_id == recorded.id and not successor_of(stores.own, cluster)
            return False

        # `is_own` is asked twice, because looking at the store can change the answer.
        has_same_id = stores.is_own(recorded) or await self._job.call(own_has_recorded_id)
        found = stores.own if stores.is_own(recorded) else await self._values.reach(recorded)
        stores.update_own_id(recorded)
        self._is_alias = has_same_id and found is None
        return found

    async def _switch(self, membership: Membership, recorded: StoreIdentity, old: BackupStore | None) -> None:
        """Steps 2 and 3. `old` is None if the recorded store can't be reached."""
        backup = self._values.backup
        if backup is None or backup.store is not self._stores.of(recorded) or backup.successor is not None:
            return  # The switch is under way.
        switch = Switch(
            values=self._values,
            member=self._member,
            job=self._job,
            copier=self._copier,
            backup=backup,
            membership=membership,
            recorded=recorded,
            old=old,
            votes=partial(self._votes, membership, recorded) if self._needs_vote(membership) else None,
        )
        record = await switch.run()
        if record is not None:
            self._finisher.on_switched(record.previous)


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


class Finisher:
    """Call `advance` in each of the leader's rounds, until it `has_finished`."""

    def __init__(self, values: ValueStore, member: Member, job: Job, copier: Copier) -> None:
        self._values = values
        self._member = member
        self._job = job
        self._copier = copier
        # The old stores that may still have the only copy of a value, the latest first.
        self.needed: tuple[StoreIdentity, ...] = ()
        # For each new store, the next object number when this node began to finish the move there. Only
        # objects with lower numbers may still be written to an old store.
        self._reserved_below: dict[StoreIdentity, int] = {}
        # The term and the store for which nothing was left to do, so that each leader checks only once.
        self._finished: tuple[int | None, StoreIdentity] | None = None

    def has_finished(self, recorded: StoreIdentity) -> bool:
        return self._finished == (self._member.leading_term(), recorded)

    def on_switched(self, previous: tuple[StoreIdentity, ...]) -> None:
        self.needed = previous

    def on_not_leading(self) -> None:
        self.needed = ()

    async def advance(self, membership: Membership, recorded: StoreIdentity) -> None:
        """Finishes the move to `recorded`, or returns early if it has to wait. Raises StoreUnavailable."""
        store = self._values.stores.of(recorded)
        await self._job.call(partial(store.ensure_identity, membership.cluster, recorded))
        record = await self._load_record(membership, recorded, store)
        self.needed = record.needed
        if record.needed:
            has_applied_switch = self._member.machine.applied_index >= membership.index
            if not has_applied_switch or self._values.divergence:
                return  # This node's table of objects doesn't say what the store must have.
            # This is asked first, because the pass may miss an upload that ends while it runs.
            is_uploading = await self._has_early_uploads(recorded)
            reached = await self._values.reach_all(record.previous)
            await self._copy_rest(membership.cluster, store, record, reached)
            if is_uploading:
                return
            await self._job.call(partial(self._mark_finished, membership.cluster, store, reached))
            log.info("store_move_finished store=%s previous=%s", store.url, record.previous[0].url)
        self._finished = (self._job.term, recorded)
        self.needed = ()
        self._reserved_below.clear()
        self._copier.forget()

    async def _load_record(
        self, membership: Membership, recorded: StoreIdentity, store: BackupStore
    ) -> MoveRecord:
        """Returns the record of the move. If the store has lost it, it is written again."""
        record, version = await self._job.call(partial(load_move, store, membership.cluster))
        leaving = membership.leaving or self.needed  # At a lower protocol level, the membership lists none.
        has_switched = bool(leaving) and recorded not in leaving
        if has_switched and record.previous != leaving:
            self._copier.forget()  # The store may have lost what was copied, too.
            record = MoveRecord(previous=leaving, inherited_below=self._member.machine.objects.next_number)
            await self._job.call(partial(save_move, store, membership.cluster, record, version))
        return record

    async def _copy_rest(
        self, cluster: str, store: BackupStore, record: MoveRecord, reached: Sequence[BackupStore]
    ) -> None:
        """Copies from the mirror, and from those previous stores that were `reached`."""
        mirror = await self._values.mirror.as_source(cluster)
        missing = await self._copier.copy(cluster, store, reached if mirror is None else [*reached, mirror])
        # Waiting helps only if an old store may come back. Any other loss is the scrub's to report.
        awaited = missing if len(reached) < len(record.previous) else []
        await self._copier.check_loss(cluster, store, record.previous, awaited)
        self._values.suspects.update(missing)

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

    def _mark_finished(self, cluster: str, store: BackupStore, reached: Sequence[BackupStore]) -> None:
        """Marks the old stores as superseded, and then the move as finished. Blocks."""
        record, version = load_move(store, cluster)
        others: set[str] = set()
        for source in reached:
            others.update(source.clusters(), clusters_with_values(source.bucket))
        record = replace(record, left_behind=tuple(sorted(others - {cluster})), finished_ms=store.now_ms())
        for old in reached:
            if record.continues_history and old is not self._values.stores.mirror:
                with suppress(StoreUnavailable):  # It may be full, which is a good reason to leave it.
                    mark_superseded(old, cluster, store.url)
        save_move(store, cluster, replace(record, is_finished=True, loss=Loss(), accepted=()), version)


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


@dataclass(frozen=True, slots=True)
class Votes:
    """The votes as the node `name` sees them. Its own flags count, even if the log doesn't have them yet."""

    name: str
    own_url: str
    recorded: StoreIdentity
    voters: tuple[str, ...]
    table: ObjectTable

    def agree_on_own_store(self) -> bool:
        return self._is_majority([voter for voter in self.voters if self._may_want_own_store(voter)])

    def other_agreed_url(self) -> str:
        """Returns the URL that a majority names, if this node names another, or else ""."""
        for url in map(self._url_of, self.voters):
            supporters = [voter for voter in self.voters if self._url_of(voter) == url]
            if url != self.own_url and self._is_majority(supporters):
                return url
        return ""

    def majority_has_found(self, store: StoreIdentity) -> bool:
        return self._is_majority(set(self.voters) - set(self.still_looking_for(store)))

    def still_looking_for(self, store: StoreIdentity) -> list[str]:
        """Returns the voters that have not found the store which this node has found."""
        others = (voter for voter in self.voters if voter != self.name)
        return [voter for voter in others if self.table.found_store(voter) != store.id]

    def _url_of(self, voter: str) -> str:
        if voter == self.name:
            return self.own_url
        return self.table.nominee(voter) or self.recorded.url

    def _may_want_own_store(self, voter: str) -> bool:
        """Two stores can have one URL, and a voter can't report the new one's id before that exists. So it
        counts as in favour unless it has found the recorded store there."""
        named = StoreIdentity(self._url_of(voter), self.table.found_store(voter))
        return voter == self.name or (named.url == self.own_url and named != self.recorded)

    def _is_majority(self, voters: Sized) -> bool:
        return len(voters) > len(self.voters) // 2
