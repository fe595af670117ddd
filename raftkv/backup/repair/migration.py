"""Moves the cluster to another store, once its operator has restarted the nodes with another `--snapshots`.

    1  agree     A majority of the voters names the new store (`Votes`), including the leader. With values,
                 that majority must also find the same store there as the leader, and not a mount point
                 without its file system.
    2  copy      Passes (`replica.py`) give the new store what it lacks, from the old store or the mirror. The
                 cluster keeps using the old one meanwhile, so an attempt may fail anywhere.
    3  switch    The leader pauses the backups, copies their last part, and records the new store in the
                 membership as the primary, and the old one as leaving.
    4  finish    Uploads that began earlier may still write to the old store. So the passes continue until one
                 has begun after the last such upload has ended. Then the old store is marked as superseded.

The old store is about to be given up, so these passes trust no listing, and read each object once.

Between 3 and 4, a read that misses in the new store tries the old one (`backup/tiered/store.py`). A new
leader continues from the record of the migration (`backup/layout/markers.py`), or from the membership if that
is lost.

If a key's value is in no store that can be reached, the migration stops. It continues when the old store is
back, when the key is overwritten or deleted, or when an administrator accepts the loss.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from raftkv.backup.comparison import StoreContents, check_history
from raftkv.backup.layout import markers
from raftkv.backup.layout.markers import Loss, MoveRecord, successor_of
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.repair.jobs import Job, Member, find_users, used_by_keys
from raftkv.backup.repair.replica import Pass, Replica
from raftkv.backup.shipping.backup import Backup
from raftkv.backup.status import MoveStatus
from raftkv.backup.tiered.copying import has_any_of
from raftkv.backup.tiered.garbage import scan_objects
from raftkv.backup.tiered.objects import clusters_with_values
from raftkv.backup.tiered.store import ValueStore
from raftkv.backup.votes import Votes
from raftkv.errors import StoreUnavailable
from raftkv.model import Membership, StoreIdentity, StoreList

log = logging.getLogger("raftkv.values")

POLL_S: Final = 0.05  # The three waits below are counted in polls of this length.
COMPARE_POLLS: Final = 100  # A new leader compares its log with the store's within its first few ticks.
FIND_POLLS: Final = 100  # The other members look for the new store in each of their rounds.
# The wait for a running upload. No log is archived meanwhile, so a longer upload postpones the switch.
IDLE_POLLS: Final = 600
KEYS_LISTED_MAX: Final = 10_000  # so that the record of the migration stays small


class Migration:
    """Takes the steps for the node called `name`. Call `round` regularly, also on followers: they take no
    steps, but must find the stores."""

    def __init__(self, name: str, values: ValueStore, member: Member, job: Job) -> None:
        self._name = name
        self._values = values
        self._stores = values.stores
        self._member = member
        self._job = job
        # Whether this node's own store is the cluster's under another URL, and the recorded URL leads
        # nowhere. Recording such an alias needs no vote.
        self._is_alias = False
        self.attempted_term: int | None = None  # the last term in which a round has ended

        # The following fields are only a cache, so a new leader can do without them.
        self._target: StoreIdentity | None = None  # the new store, as the last round found it
        self._replica: Replica | None = None  # what that store is known to have
        self._sources: Sequence[BackupStore] = ()  # The stores that the last pass copied from.
        self._loss = Loss()  # The lost values and their keys, cached because finding those scans all keys.

        self._needed: tuple[StoreIdentity, ...] = ()  # the old stores that may have the only copy of a value
        # For each new store, the next object number when this node began to finish the migration there. Only
        # objects with lower numbers may still be written to an old store.
        self._reserved_below: dict[StoreIdentity, int] = {}
        # The term and the store for which nothing was left to do, so that each leader checks only once.
        self._finished: tuple[int | None, StoreIdentity] | None = None

    def status(self) -> MoveStatus | None:
        """Returns None if this node names the cluster's store, and no migration is left to finish."""
        membership = self._member.committed_membership()
        if membership is None or membership.store is None:
            return None
        needed = tuple(each.url for each in self._needed) if self._job.leads else ()
        error = self._job.problem()
        is_settled = self._stores.of(membership.store) is self._stores.own or (self._is_alias and not error)
        if is_settled and not needed:
            return None
        store = self._stores.describe(membership.store)
        return MoveStatus(store=store, wanted=self._stores.own.url, needed=needed, error=error)

    async def round(self) -> bool:
        """Takes the next steps, if any. Returns False, since no round is due at once. Raises StoreUnavailable
        with what keeps the migration from continuing."""
        membership = self._member.committed_membership()
        if membership is None or membership.store is None:
            return False
        recorded = membership.store
        try:
            old = await self._locate(membership.cluster, recorded)
            if self._job.term is None:
                self._replica, self._needed = None, ()
            elif self._should_switch(membership, recorded):
                await self._switch(membership, recorded, old)
            elif not self.has_finished(recorded):
                await self._finish(membership, recorded)
        except StoreUnavailable as error:
            # After most errors, nothing is known about the target any more.
            if error.reason not in ("values_missing", "full"):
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

    def _should_switch(self, membership: Membership, recorded: StoreIdentity) -> bool:
        """Step 1: whether the cluster is to move to this node's own store."""
        if self._stores.of(recorded) is self._stores.own:
            return False
        return self._is_alias or self._votes(membership, recorded).agree_on_own_store()

    async def _locate(self, cluster: str, recorded: StoreIdentity) -> BackupStore | None:
        """Finds out what this node's own store is, and returns the cluster's if that can be reached."""
        stores = self._stores

        def own_has_recorded_id() -> bool:
            with suppress(StoreUnavailable):
                own_id = stores.read_own_id(cluster, recorded)
                return own_id == recorded.id and not successor_of(stores.own, cluster)
            return False

        # `is_own` is asked twice, because looking at the store can change the answer.
        has_same_id = stores.is_own(recorded) or await self._job.call(own_has_recorded_id)
        found = stores.own if stores.is_own(recorded) else await self._values.reach(recorded)
        if stores.is_own(recorded):  # `reach` may have found it where `read_own_id` had not.
            stores.own_id = recorded.id
        self._is_alias = has_same_id and found is None
        return found

    async def _switch(self, membership: Membership, recorded: StoreIdentity, old: BackupStore | None) -> None:
        """Steps 2 and 3. `old` is None if the recorded store can't be reached."""
        backup, target, cluster = self._values.backup, self._stores.own, membership.cluster
        if backup is None or backup.store is not self._stores.of(recorded) or backup.successor is not None:
            return  # The switch is under way.
        mirror = await self._values.mirror.as_source(cluster)
        await self._check_target(membership, can_copy=old is not None or mirror is not None)
        # The old store's backups are not copied if this node has encryption keys but could open that store
        # only without them (`old` is then not `backup.store`). Anybody could have written those backups.
        origin = old if old is backup.store and await self._takes_backups(backup, cluster) else None
        identity = await self._job.call(partial(target.identify, cluster, None))
        if identity == recorded:  # It is the recorded store after all, and was only briefly unreachable.
            return
        # A store that was emptied while the migration waited lacks what was copied.
        if identity != self._target:
            self._target, self._replica = identity, None
        await self._wait_until_found(membership, recorded, identity)
        await self._job.call(partial(self._check_history, target, origin, cluster))
        is_same_history = backup.log_shipper.divergence is None
        start = partial(
            markers.record_start,
            target,
            identity,
            old,
            membership,
            continues_history=is_same_history,
            check_leads=self._job.step,
        )
        record = await self._job.call(start)
        try:
            if record is None:  # Only the URL changes, so there is nothing to copy.
                self._pause(backup)
            else:
                earlier = await self._values.reach_all(record.previous[1:])  # The first is the old store.
                sources = [each for each in (old, *earlier, mirror) if each is not None]
                await self._copy_and_pause(backup, cluster, record, sources, origin)
                self._needed = record.previous
        except BaseException:
            backup.resume()
            raise
        # If the old store has another history, so do its mirrors, and they are dropped from the list.
        kept = membership.copies if backup.log_shipper.divergence is None else ()
        copies = tuple(each for each in kept if each.id != identity.id)
        backup.switch_to(
            StoreList(identity, copies, membership.leaving if record is None else record.previous)
        )
        log.info("store_adopted store=%s previous=%s", identity.url, recorded.url)

    async def _check_target(self, membership: Membership, *, can_copy: bool) -> None:
        """Raises StoreUnavailable if the cluster has values, and this node's store looks like a mistake. This
        comes before the store is created, so that a mistyped URL leaves nothing behind."""
        if not self._member.machine.objects.live_bytes:
            return
        target, cluster = self._stores.own, membership.cluster
        if not (can_copy or await self._job.call(partial(has_any_of, target, cluster))):
            await self._job.call(partial(markers.check_has_values, target, cluster, membership.store))

    def _check_history(self, store: BackupStore, origin: BackupStore | None, cluster: str) -> None:
        """Raises StoreUnavailable if `store` has another history. Runs in the job's thread."""
        theirs = StoreContents.read(store, cluster)
        ours = None if origin is None else StoreContents.read(origin, cluster)
        check_history(theirs, ours, self._member.machine.applied_index, self._values.ancestry)

    async def _takes_backups(self, backup: Backup, cluster: str) -> bool:
        """Whether the old store's backups are copied too. They must be of this node's history."""
        keeps_values = self._member.machine.objects.is_configured
        if not (keeps_values or await self._job.call(partial(self._stores.own.has_backups, cluster))):
            return False  # Without `--values-in-store`, an empty location is a fresh start.
        shipper = backup.log_shipper
        shipper.compare_soon()
        await _poll(lambda: shipper.is_confirmed or shipper.divergence is not None, COMPARE_POLLS)
        if not shipper.is_confirmed and shipper.divergence is None and shipper.was_confirmed:
            # A slow comparison is no reason to leave the backups behind.
            raise StoreUnavailable(f"the log in {backup.store.url} has not been read yet", reason="timed_out")
        return shipper.is_confirmed

    async def _wait_until_found(
        self, membership: Membership, recorded: StoreIdentity, store: StoreIdentity
    ) -> None:
        """Raises StoreUnavailable unless a majority of the voters finds this store at its URL.

        Without offloaded values, only the leader writes to the store, so the check is skipped. It is still
        needed if the old and the new store have the same URL, because the votes then can't tell them
        apart.
        """
        votes = partial(self._votes, membership, recorded)
        is_needed = self._member.machine.objects.is_configured or votes().are_ambiguous
        if self._is_alias or not is_needed:
            return
        if await _poll(lambda: votes().majority_has_found(store), FIND_POLLS):
            return
        still_looking = " and ".join(votes().still_looking_for(store))
        raise StoreUnavailable(
            f"{still_looking} can't find the backup store that this node uses at {store.url}: give every "
            "node access to it, and if it is a directory, mount the same file system there",
            reason="other_store",
        )

    async def _copy_and_pause(
        self,
        backup: Backup,
        cluster: str,
        record: MoveRecord,
        sources: Sequence[BackupStore],
        origin: BackupStore | None,
    ) -> None:
        """Copies twice. The first pass may take long, so the backups are paused only for the second."""
        target = self._stores.own
        replica = self._replica_of(target, cluster)

        async def copy() -> None:
            # With nothing to repair from, reading every object would only prolong an outage. That is left to
            # the pass after the switch.
            missing = await self._copy(replica, sources, origin, reads_all=bool(sources))
            await self._check_loss(cluster, target, record.previous, missing)

        await copy()
        self._pause(backup)
        if origin is not None and not await _poll(lambda: backup.is_idle, IDLE_POLLS):
            raise StoreUnavailable(f"a backup to {backup.store.url} is still running", reason="timed_out")
        await copy()
        unreadable = (
            None if origin is None else await self._job.call(partial(replica.backups.left_out, origin))
        )
        next_number = self._member.machine.objects.next_number
        await self._job.call(partial(markers.record_switch, target, cluster, next_number, unreadable))

    def _pause(self, backup: Backup) -> None:
        """Stops the backups to the old store. The journals keep entries until they are archived, so from then
        on they keep every entry that the new store still needs.
        """
        assert self._job.term is not None
        backup.pause(self._job.term)

    def _replica_of(self, store: BackupStore, cluster: str) -> Replica:
        if self._replica is None or self._replica.store is not store:
            self._replica = Replica(store, cluster, self._member, self._job)
        return self._replica

    async def _copy(
        self, replica: Replica, sources: Sequence[BackupStore], origin: BackupStore | None, *, reads_all: bool
    ) -> list[int]:
        """Returns the numbers of the objects that no source has. With an `origin`, it copies its backups."""
        if not set(sources) <= set(self._sources):
            replica.retry_now()
        self._sources = sources
        # An earlier store may be unencrypted, so anybody could have written to it. Snapshots and log entries
        # are therefore copied only from the origin and the mirror.
        trusted = (
            [] if origin is None else [each for each in sources if each in (origin, self._stores.mirror)]
        )
        while True:
            compared = None
            if origin is not None:
                assert self._target is not None
                compared = await replica.compare(origin, self._target, self._values.ancestry)
            settings = Pass(
                compared=compared,
                sources=sources,
                backup_sources=lambda: trusted,
                reads_all=reads_all,
            )
            done = await replica.run(settings)
            if not done.has_more:
                return [each.number for each in done.catalogue.damaged_values]

    async def _check_loss(
        self, cluster: str, target: BackupStore, previous: Sequence[StoreIdentity], missing: Iterable[int]
    ) -> None:
        """Raises StoreUnavailable if keys would lose their values, and nobody has accepted that."""
        lost = used_by_keys(self._member, sorted(missing))
        record, _ = await self._job.call(partial(markers.load_move, target, cluster))
        is_accepted = set(lost) <= set(record.accepted)
        if is_accepted:
            self._loss = Loss()
        elif lost != self._loss.objects:
            keys = [key async for _, key, _ in find_users(self._member, set(lost))]
            self._loss = Loss(lost, tuple(keys[:KEYS_LISTED_MAX]), len(keys))
        await self._job.call(partial(markers.record_loss, target, cluster, self._loss))
        if not is_accepted:
            raise StoreUnavailable(
                f"{target.url} is missing the values of {self._loss.key_count} keys, and they can't be read "
                f"from {previous[0].url}. Bring that store back if it is down. If they are permanently "
                f"lost, list the keys and accept the loss: raftkv backup accept-loss {target.options} "
                f"--cluster {cluster}",
                reason="values_missing",
            )

    async def _finish(self, membership: Membership, recorded: StoreIdentity) -> None:
        """Step 4, which returns early if it has to wait. Every new leader comes here once, even if the
        cluster has never moved."""
        store, cluster, call = self._stores.of(recorded), membership.cluster, self._job.call
        await call(partial(store.ensure_identity, cluster, recorded))
        leaving = membership.leaving or self._needed  # A move that began below level 7 has only its record.
        if leaving and not self._values.is_confirmed:
            self._needed = leaving
            return
        rewrite = partial(
            markers.rewrite_move, store, cluster, leaving, self._member.machine.objects.next_number
        )
        if leaving and recorded not in leaving and await call(rewrite):
            self._replica = None  # The store may have lost what was copied, too.
        record, _ = await call(partial(markers.load_move, store, cluster))
        self._needed = record.needed
        if record.needed:
            has_applied_switch = self._member.machine.applied_index >= membership.index
            if not has_applied_switch or not self._values.is_confirmed:
                return  # This node's table of objects doesn't say what the store must have.
            # This is asked first, because the pass may miss an upload that ends while it runs.
            is_uploading = await self._has_early_uploads(recorded)
            reached = await self._values.reach_all(record.previous)
            mirror = await self._values.mirror.as_source(cluster)
            sources = reached if mirror is None else [*reached, mirror]
            missing = await self._copy(self._replica_of(store, cluster), sources, None, reads_all=True)
            # Waiting helps only if an old store may come back. Any other loss is reported by the scrub.
            awaited = missing if len(reached) < len(record.previous) else []
            await self._check_loss(cluster, store, record.previous, awaited)
            if is_uploading:
                return
            await call(partial(self._mark_finished, cluster, store, reached))
            log.info("store_move_finished store=%s previous=%s", store.url, record.previous[0].url)
        self._finished, self._needed, self._replica = (self._job.term, recorded), (), None
        self._reserved_below.clear()

    async def _has_early_uploads(self, recorded: StoreIdentity) -> bool:
        """Whether an upload of values that began before the switch may still write to an old store. Each
        upload first reserves an object number, until the deadline `time_ms`.
        """
        limit = self._reserved_below.setdefault(recorded, self._member.machine.objects.next_number)
        now_ms = self._member.log_time_ms()
        async for found in scan_objects(lambda: self._member.machine):
            if any(
                each.number < limit and each.state == "reserved" and now_ms < each.time_ms for each in found
            ):
                return True
        return False

    def _mark_finished(self, cluster: str, store: BackupStore, reached: Sequence[BackupStore]) -> None:
        """Runs in the job's thread."""
        others = {each for old in reached for each in (*old.clusters(), *clusters_with_values(old.bucket))}
        superseded = []
        for old in reached:
            if old is not self._stores.mirror:
                with suppress(StoreUnavailable):  # The cluster may have left it without comparing it.
                    self._check_history(old, store, cluster)
                    superseded.append(old)
        markers.record_finish(store, cluster, superseded, others - {cluster})


async def _poll(condition: Callable[[], bool], polls_max: int) -> bool:
    """Waits for the condition, for up to `polls_max` times `POLL_S`. Returns whether it holds."""
    for _ in range(polls_max):
        if condition():
            return True
        await asyncio.sleep(POLL_S)
    return condition()
