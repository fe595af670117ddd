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

Steps 2 and 3 are in `move_switch.py`, and step 4 is in `move_finish.py`. Both copy with `move_copy.py`.

Between 3 and 4, a read that misses in the new store tries the old one (`store.py`). A new leader continues
from the register `<cluster>.move` (`backup/move_record.py`), or from the membership if that is lost.

If a key's value is in no store that can be reached, the move stops. It goes on when the old store is back,
when the key is overwritten or deleted, or when an administrator accepts the loss.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial

from raftkv.backup.markers import successor_of
from raftkv.backup.status import MoveStatus
from raftkv.backup.store import BackupStore
from raftkv.errors import StoreUnavailable
from raftkv.kv.operations.values import NominateStore
from raftkv.model import Membership, StoreIdentity
from raftkv.values.jobs import Job, Member
from raftkv.values.move_copy import Copier
from raftkv.values.move_finish import Finisher
from raftkv.values.move_switch import Switch
from raftkv.values.store import ValueStore
from raftkv.values.store_votes import Votes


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
