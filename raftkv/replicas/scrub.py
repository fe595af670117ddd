"""Runs the rounds of the scrub, which looks for damage in the cluster's store and repairs it.

Every node reports the objects that its reads found damaged, its *suspects*. The leader then reads those and
whatever is due: first the values (`scrub.py`), and then the backups (`repair.py`).

A round works from an inventory of the replicated table, which may be stale by its end. So a finding counts
only if the table still has the object.

The register `<cluster>.scrub` holds the progress (`replicas/schedule.py`) and the damaged objects, so a new
leader continues the scrub and its alarm. A store without the register is new to this cluster, or has been
replaced. All objects are then due at once.

Parts are repaired one by one, in both directions. A copy is verified before it overwrites anything. Values
are also checked against their keys' digests. Finding those keys takes a search of all keys, so the objects
that are due are read in batches.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache, partial
from typing import Final, NamedTuple

import msgspec

from raftkv.backup.buckets.bucket import Step
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.mirror import BackupMirror
from raftkv.backup.status import ScrubStatus
from raftkv.errors import StoreUnavailable, ValueLost
from raftkv.kv.record import Record
from raftkv.model import Membership, StoreIdentity
from raftkv.replicas.jobs import Job, Member, find_users, take_inventory, used_by_keys
from raftkv.replicas.migration import Move
from raftkv.replicas.mirroring import Mirroring
from raftkv.replicas.replica import Replica
from raftkv.replicas.schedule import next_batch
from raftkv.values.copying import Digests, Lost, supply_part
from raftkv.values.inventory import Inventory
from raftkv.values.objects import Objects, parts_in
from raftkv.values.store import ValueStore

log = logging.getLogger("raftkv.values")

ROUND_BYTES_MAX: Final = 1 << 30  # Progress is saved after this much.
RETRIES_MAX: Final = 100  # damaged objects that one round reads again, the longest waiting first
_PART_FAILURES: Final = ("io", "refused", "full")  # A store that fails so at one part may serve the others.


@dataclass(frozen=True, slots=True)
class _Target:
    """The cluster's store as of the start of a round, and the scrub of its values."""

    cluster: str
    identity: StoreIdentity
    store: BackupStore
    scrub: Scrub


@dataclass(frozen=True, slots=True)
class _Listing:
    """What the store was found to have, and the circumstances under which that can still be trusted."""

    replica: Replica
    term: int
    identity: StoreIdentity
    rollbacks: int  # how often the store had been found to lack entries that it once had


class Scrubbing:
    """Keeps what the rounds have found, for the status and for the next round.

    Call `round` regularly, on every node's event loop. `mirroring` is None without `--mirror`.
    """

    def __init__(
        self,
        interval_s: float,
        values: ValueStore,
        member: Member,
        job: Job,
        *,
        move: Move,
        mirroring: Mirroring | None,
    ) -> None:
        self._interval_s = interval_s
        self._values = values
        self._member = member
        self._job = job
        self._move = move
        self._mirroring = mirroring
        self._listing: _Listing | None = None  # Only a complete round sets it.
        self._damaged: tuple[int, ...] = ()  # the numbers of the objects that are known to be damaged
        self._problems: dict[int, str] = {}  # what is wrong with those of them that this node has read
        self._records: dict[int, list[Record]] = {}  # of the damaged objects, which every round reads again
        self._scrubbed_bytes = 0
        self._repaired = 0

    @property
    def _has_values(self) -> bool:
        table = self._member.machine.objects
        return table.mode != "off" or table.count > 0

    def status(self) -> ScrubStatus | None:
        """Only objects that keys refer to count as lost, so overwriting those keys ends the alarm."""
        if not self._has_values:
            return None
        lost = used_by_keys(self._member, self._damaged)
        damage = next((self._problems[number] for number in lost if number in self._problems), "")
        return ScrubStatus(
            bytes=self._scrubbed_bytes,
            repaired=self._repaired,
            lost=len(lost),
            damage=damage,
            error=self._job.problem(),
        )

    async def round(self) -> bool:
        """Returns True if the next round is due at once."""
        if self._job.is_leader_round:
            return await self._leader_round()
        await self._follower_round()
        return False

    async def _follower_round(self) -> None:
        """A follower only reports its suspects, and leaves the store alone if it has none."""
        self._damaged = ()
        if self._values.suspects and self._values.ready:
            target = self._target()
            self._listing = None
            await self._check_store(target)
            await self._report_suspects(target.scrub)

    async def _leader_round(self) -> bool:
        """Reports this node's suspects, and scrubs what is due. Returns True if more is due already."""
        has_values = self._has_values
        if not has_values:
            self._damaged = ()
        target = self._target()
        listing, self._listing = self._listing, None  # After an error, the store may be another.
        await self._check_store(target)
        await self._report_suspects(target.scrub)
        if not self._may_repair():
            return False

        if listing is not None and self._can_trust(listing, target):
            look_for_absent = False
        else:
            listing, look_for_absent = self._new_listing(target), True
        has_more_values = False
        if has_values:
            has_more_values = await self._scrub_values(target, look_for_absent=look_for_absent)
        has_more_backups = await self._scrub_backups(listing.replica, target.identity)
        self._listing = listing
        return has_more_values or has_more_backups

    def _may_repair(self) -> bool:
        """Whether the table says what the store must have. It doesn't before the store is known to have this
        node's history, or while a move still copies objects there. A stopped job repairs nothing."""
        return self._job.is_leader_round and self._values.may_delete() and not self._move.is_finishing

    def _new_listing(self, target: _Target) -> _Listing:
        assert self._job.term is not None
        replica = Replica(target.store, target.cluster, self._member, self._job)
        return _Listing(replica, self._job.term, target.identity, self._values.rollbacks)

    def _can_trust(self, listing: _Listing, target: _Target) -> bool:
        is_same_store = listing.identity == target.identity and listing.replica.store is target.store
        is_undisturbed = listing.term == self._job.term and listing.rollbacks == self._values.rollbacks
        return is_same_store and is_undisturbed and not listing.replica.is_stale

    def _target(self) -> _Target:
        membership = self._member.committed_membership()
        assert membership is not None
        assert membership.store is not None
        stores, cluster = self._values.stores, membership.cluster
        store, mirror = stores.of(membership.store), stores.mirror_of(membership.store)
        scrub = Scrub(
            Objects(store.bucket, cluster),
            None if mirror is None else Objects(mirror.bucket, cluster),
            self._job.step,
            repairs_mirror=partial(self._has_this_history, mirror, membership),
        )
        return _Target(cluster, membership.store, store, scrub)

    async def _check_store(self, target: _Target) -> None:
        """Raises StoreUnavailable if the store is not the cluster's, or is known to have another history."""
        await self._job.call(partial(target.store.ensure_identity, target.cluster, target.identity))
        self._values.check_history()

    async def _report_suspects(self, scrub: Scrub) -> None:
        suspects = self._values.suspects.copy()  # Reads add more meanwhile.
        if not suspects:
            return
        is_reported = await self._job.call(partial(scrub.report, suspects))
        if is_reported:
            self._values.suspects.difference_update(suspects)

    def _is_mirrored(self, primary: StoreIdentity) -> bool:
        return self._mirroring is not None and self._mirroring.is_copy_of(primary)

    def _has_this_history(self, mirror: BackupStore | None, membership: Membership) -> bool:
        """Whether the mirror may be repaired from the store. Blocks.

        A new leader's scrub may come before its first round of the mirror, and then compares the histories
        itself. Otherwise the damage that it finds there would stay for another interval.
        """
        if mirror is None or membership.store is None:
            return False
        if self._is_mirrored(membership.store):
            return True
        with suppress(StoreUnavailable):
            backups = BackupMirror(self._values.stores.of(membership.store), mirror, membership.cluster)
            backups.check_history(lambda: self._member.machine.applied_index)
            return mirror.id() in {each.id for each in membership.copies}
        return False

    async def _scrub_backups(self, primary: Replica, identity: StoreIdentity) -> bool:
        """Returns True if more is due already."""
        values, mirror = self._values, self._values.stores.mirror
        sources = [mirror] if mirror and self._is_mirrored(identity) else []
        healed = await self._job.call(partial(primary.healer.heal, sources, self._interval_s, values.level))
        if values.backup is not None:
            values.backup.note_losses(healed.losses)
            if healed.scrubbed.numbers:
                values.backup.check_log()
        return healed.scrubbed.has_more

    async def _scrub_values(self, target: _Target, *, look_for_absent: bool) -> bool:
        """Reads and repairs the objects that are due. Returns True if more is due already."""
        job, store, scrub = self._job, target.store, target.scrub
        objects = Objects(store.bucket, target.cluster)
        catalogue = await job.call(partial(store.catalogue, target.cluster))
        inventory = await take_inventory(self._member, catalogue)
        if look_for_absent:
            await self._report_absent(scrub, objects, inventory)
        interval_ms = int(self._interval_s * 1000)
        plan = await job.call(partial(scrub.plan, inventory.sizes, store.now_ms(), interval_ms))
        records = await self._records_of(plan.sizes.keys())
        done = await job.call(partial(scrub.carry_out, plan, records))
        self._records = {number: records[number] for number in done.lost}
        self._account(done)
        for number in done.repaired:
            if not self._is_kept(number):  # The repair may have recreated a part after its deletion.
                await job.call(partial(objects.remove, number, inventory.sizes[number]))
        return done.has_more

    async def _report_absent(self, scrub: Scrub, objects: Objects, inventory: Inventory) -> None:
        """A store that was replaced, or went back to an older copy, lacks many objects at once. A listing
        finds them long before their turn to be read, and while the mirror may still have them."""
        absent = await self._job.call(partial(inventory.absent_from, objects))
        if absent and not await self._job.call(partial(scrub.report, absent)):
            self._values.suspects.update(absent)

    async def _records_of(self, numbers: Collection[int]) -> dict[int, list[Record]]:
        """Returns the records that refer to each object. No key ever starts to refer to an older object, so
        the records of the last round are still complete."""
        if all(number in self._records for number in numbers):
            return self._records
        users = await find_users(self._member, numbers)
        return {number: users[number].records if number in users else [] for number in numbers}

    def _is_kept(self, number: int) -> bool:
        found = self._member.machine.objects.get(number)
        return found is not None and found.state != "condemned"

    def _account(self, done: Round) -> None:
        """Adds a round's findings to the status. Each loss is logged only when it is first found."""
        self._scrubbed_bytes += done.bytes
        for number in filter(self._is_kept, done.repaired):
            self._repaired += 1
            log.warning("object_repaired object=%016x", number)
        for number, problem in done.lost.items():
            if number not in self._problems and self._is_kept(number):
                log.error("object_lost error=%s", problem)
        known = self._problems | done.lost
        self._damaged = done.damaged
        self._problems = {number: known[number] for number in done.damaged if number in known}


class _State(msgspec.Struct, frozen=True):
    """Everything that was due by the Unix time `until_ms` has been read."""

    until_ms: int = 0
    damaged: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class ScrubPlan:
    """What one round reads. `postponed` objects are damaged, and wait for a later round."""

    sizes: dict[int, int]  # by number
    postponed: tuple[int, ...]
    until_ms: int  # the progress once they have been read
    has_more: bool  # whether more is due than fits into this round
    before: _State  # the register that the plan is based on
    version: str | None  # of that register, or None if the store has none


@dataclass(frozen=True, slots=True)
class Round:
    """What one round has found. Objects are given by their numbers."""

    bytes: int  # read in the cluster's store
    repaired: list[int]  # in either store
    lost: Lost  # read in this round, and still damaged
    damaged: tuple[int, ...]  # the lost ones, and those that the plan postponed
    has_more: bool  # whether more is due already


class _Checked(NamedTuple):
    """The result for one object."""

    bytes: int  # read in the cluster's store
    was_repaired: bool  # in either store
    problem: str | None  # what is still wrong in the cluster's store


@dataclass(slots=True)
class _Copy:
    """What the scrub has found out about one store's copy of an object."""

    objects: Objects
    digests: Digests
    bytes: int = 0
    problem: str | None = None  # why a part is still unreadable
    defects: set[str] = field(default_factory=set)  # the reasons for which parts were replaced

    @property
    def is_sound(self) -> bool:
        return self.problem is None and self.digests.match

    @property
    def has_other_bytes(self) -> bool:
        """Whether every part has the right checksums, but the keys' digests don't match."""
        return self.problem is None and not self.digests.match


class Scrub:
    """One round: `plan` chooses objects, the caller finds their keys, and `carry_out` reads them.

    Its methods block, and raise StoreUnavailable if the store fails. A failing mirror only prevents
    repairs. `step` is called before each transfer, and aborts the round by raising.

    `repairs_mirror` is asked once, and only if something is due. If it says no, the mirror is only read. It
    may hold another history of the cluster, whose objects have the same numbers and would look damaged."""

    def __init__(
        self,
        store: Objects,
        mirror: Objects | None,
        step: Step = lambda: None,
        *,
        repairs_mirror: Callable[[], bool] = lambda: True,
    ) -> None:
        self._store = store
        self._mirror = mirror
        self._repairs_mirror = cache(repairs_mirror)
        self._step = step
        self._register = f"{store.cluster}.scrub"

    def plan(self, sizes: Mapping[int, int], now_ms: int, interval_ms: int) -> ScrubPlan:
        """Chooses those of `sizes` that are due or were damaged. With an interval of 0, none is due."""
        state, version = self._load()
        damaged = [number for number in state.damaged if number in sizes]
        costs = {**sizes, **dict.fromkeys(damaged, 0)}  # Damaged objects must not use up the round.
        due = next_batch(costs, state.until_ms, now_ms, interval_ms, ROUND_BYTES_MAX)
        postponed = set(damaged[RETRIES_MAX:])
        chosen = {number: sizes[number] for number in (*damaged, *due.numbers) if number not in postponed}
        # A new store gets its register even if nothing is due. Otherwise its first objects would all be due
        # at once.
        until_ms = now_ms if version is None and not due.has_more else due.until_ms
        return ScrubPlan(
            sizes=chosen,
            postponed=tuple(damaged[RETRIES_MAX:]),
            until_ms=until_ms,
            has_more=due.has_more,
            before=state,
            version=version,
        )

    def carry_out(self, plan: ScrubPlan, records: Mapping[int, Sequence[Record]]) -> Round:
        """Checks the plan's objects, and saves the progress. `records` has, by object, the records of the
        keys that refer to it."""
        checked = {
            number: self._check(number, size, records.get(number, ())) for number, size in plan.sizes.items()
        }
        repaired = [number for number, each in checked.items() if each.was_repaired]
        lost = {number: each.problem for number, each in checked.items() if each.problem is not None}
        done = Round(
            bytes=sum(each.bytes for each in checked.values()),
            repaired=repaired,
            lost=lost,
            damaged=(*plan.postponed, *lost),
            # Postponed objects are worth another round at once only while repairs succeed.
            has_more=plan.has_more or bool(plan.postponed and repaired),
        )
        state = _State(plan.until_ms, done.damaged)
        if state != plan.before:
            # If another node has reported damage meanwhile, this is rejected, and the next round repeats the
            # work.
            self._save(state, plan.version)
        return done

    def report(self, numbers: Iterable[int]) -> bool:
        """Has the next round read these objects, on whichever node it runs. Returns False after a
        conflict."""
        state, version = self._load()
        new = sorted(set(numbers) - set(state.damaged))
        return not new or self._save(_State(state.until_ms, (*new, *state.damaged)), version)

    def _check(self, number: int, size: int, records: Sequence[Record]) -> _Checked:
        """Reads an object in both stores, and repairs each copy from the other."""
        mirrored = self._supply_mirror(number, size, records)
        sources = [] if mirrored is None else [mirrored.objects]
        stored = self._supply(self._store, sources, number, size, records)
        if mirrored is not None:
            mirrored.defects.discard("missing")  # It may just not have been copied yet, which is no damage.
            self._replace_if_wrong(stored, mirrored, number, size)
            if self._repairs_mirror():
                with contextlib.suppress(StoreUnavailable):
                    self._replace_if_wrong(mirrored, stored, number, size)
        was_repaired = any(copy.defects for copy in (stored, mirrored) if copy is not None)
        problem = str(self._store.mismatch(number)) if stored.has_other_bytes else stored.problem
        return _Checked(stored.bytes, was_repaired, problem)

    def _supply_mirror(self, number: int, size: int, records: Sequence[Record]) -> _Copy | None:
        """Returns None without a working mirror. One that fails is left out for the rest of the round."""
        if self._mirror is None:
            return None
        try:
            sources = [self._store] if self._repairs_mirror() else []
            return self._supply(self._mirror, sources, number, size, records)
        except StoreUnavailable:
            self._mirror = None  # Don't wait for it at every object. Mirroring raises the alarm.
            return None

    def _supply(
        self, objects: Objects, sources: Sequence[Objects], number: int, size: int, records: Sequence[Record]
    ) -> _Copy:
        """Reads every part of a copy, and replaces the unreadable ones from `sources`. A part that can't be
        written stays damaged, and does not keep the others from being checked."""
        copy = _Copy(objects, Digests(records))
        for part in range(parts_in(size)):
            self._step()
            try:
                data, defect = supply_part(copy.objects, sources, number, part, size)
            except ValueLost as error:
                copy.problem = copy.problem or str(error)
            except StoreUnavailable as error:
                if error.reason not in _PART_FAILURES or not sources:
                    raise
                copy.problem = f"{copy.objects.part_name(number, part)} can't be repaired: {error}"
            else:
                copy.digests.update(data)
                copy.bytes += len(data)
                if defect is not None:
                    copy.defects.add(defect.reason)
        return copy

    def _replace_if_wrong(self, copy: _Copy, other: _Copy, number: int, size: int) -> None:
        """Overwrites a copy that contradicts the keys' digests, if the other one matches them."""
        if copy.has_other_bytes and other.is_sound:
            for part in range(parts_in(size)):
                self._step()
                copy.objects.write_part(number, part, other.objects.read_part(number, part, size))
            copy.digests = other.digests
            copy.defects.add("damaged")

    def _load(self) -> tuple[_State, str | None]:
        state, version = BackupStore(self._store.bucket).load(self._register, _State)
        return state or _State(), version

    def _save(self, state: _State, version: str | None) -> bool:
        return BackupStore(self._store.bucket).save(self._register, state, version)
