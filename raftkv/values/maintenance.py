"""Runs the scrub, the mirror and moves to another store on the leader, and reports how they are doing.

Each has a task and a thread of its own, so a mirror that hangs does not delay cold reads or the mover. They
work from an inventory of the replicated table, which is taken on the event loop and may be stale by the end
of a round. An object that was deleted meanwhile is therefore not reported as lost.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from raftkv.backup.failures import CONFLICTS_MAX
from raftkv.backup.mirror import BackupMirror
from raftkv.backup.status import ArchiveStatus, MirrorStatus, MoveStatus, ScrubStatus
from raftkv.backup.store import BackupStore
from raftkv.backup.stores import Addresses, OpenBucket
from raftkv.errors import StoreFenced, StoreUnavailable
from raftkv.kv.record import Record
from raftkv.levels import WITH_STORE_LIST
from raftkv.model import Membership, StoreIdentity, StoreList
from raftkv.system.supervisor import Supervisor
from raftkv.values.jobs import Job, Member, find_users, take_inventory
from raftkv.values.mirroring import Mirroring
from raftkv.values.move import Move
from raftkv.values.objects import Inventory, Objects
from raftkv.values.replica import Replica
from raftkv.values.scrub import Round, Scrub
from raftkv.values.store import Run, ValueStore

log = logging.getLogger("raftkv.values")

PERIOD_S: Final = 5.0  # between rounds, and so about the time by which the mirror lags
POLL_S: Final = 0.5  # until this node leads and has compared its history, and between the rounds of a move
RETRY_S: Final = 1.0  # the shortest pause after a failure


@dataclass(frozen=True, slots=True)
class MaintenanceSettings:
    """With a `scrub_interval_s` of 0, only objects that a read found damaged are checked and repaired."""

    scrub_interval_s: float = 7 * 86_400.0
    mirror: BackupStore | None = None
    open_bucket: OpenBucket | None = None
    addresses: Addresses | None = None


class Maintenance:
    """`name` is this node's."""

    def __init__(
        self,
        settings: MaintenanceSettings,
        values: ValueStore,
        member: Member,
        run: Run,
        *,
        name: str,
    ) -> None:
        self._name = name
        self._settings = settings
        self._values = values
        self._member = member
        self._scrubbing = Job("scrub", run, member)
        self._mirroring = Job("mirror", run, member)
        self._moving = Job("move", run, member)
        self._move = Move(name, values, member, self._moving)
        self._mirror: Mirroring | None = None
        if settings.mirror is not None:
            self._mirror = Mirroring(
                settings.mirror, settings.scrub_interval_s, values, member, self._mirroring
            )
        self._scrubbed_bytes = 0
        self._repaired = 0
        self._damaged: tuple[int, ...] = ()
        self._damage: dict[int, str] = {}
        self._listed_for: object = None  # the circumstances of the last listing
        self._primary: Replica | None = None
        self._records: dict[int, list[Record]] = {}  # of the damaged objects, which every round reads again

    def start(self, supervisor: Supervisor) -> None:
        period_s = min(PERIOD_S, self._settings.scrub_interval_s or PERIOD_S)
        supervisor.repeat("scrub", partial(self._step, self._scrubbing, self._scrub, period_s))
        supervisor.repeat("switch_store", partial(self._step, self._moving, self._move.round, POLL_S))
        if self._mirror is not None:
            supervisor.repeat("mirror", partial(self._step, self._mirroring, self._mirror.round, PERIOD_S))

    def stop(self) -> None:
        """Makes the threads end their rounds. The supervisor ends the tasks."""
        self._scrubbing.term = self._mirroring.term = self._moving.term = None

    def wanted_stores(self) -> StoreList | None:
        """Returns the list of stores that this node wants the cluster to record, if it leads."""
        backup, membership = self._values.backup, self._member.committed_membership()
        if backup is None or membership is None:
            return None
        if (listed := membership.stores) is None:
            return None if backup.identity is None else StoreList(backup.identity)
        leaving = () if self._move.has_finished(listed.primary) else listed.leaving
        wanted = backup.successor or StoreList(listed.primary, self._copies(listed), leaving)
        return wanted if membership.level >= WITH_STORE_LIST else StoreList(wanted.primary)

    def _copies(self, listed: StoreList) -> tuple[StoreIdentity, ...]:
        if (mirror := self._mirror) is not None:
            return () if mirror.has_other_history else mirror.copies_of(listed.primary) or listed.copies
        return listed.copies if self._values.missing_mirrors(self._member.machine.objects) else ()

    async def _step(self, job: Job, one_round: Callable[[], Awaitable[bool]], period_s: float) -> float:
        """Returns the seconds until the next round. `one_round` returns True if that is due at once."""
        may_run = self._values.ready or job is self._moving  # Backups can move at any protocol level.
        job.begin(self._member.leading_term() if may_run else None)
        if job.term is not None and (membership := self._member.committed_membership()) is not None:
            self._values.retention.update(self._name, membership, self._member.machine.objects)
        if self._mirror is None and self._member.leading_term() is None:
            self._values.unmirrored_bytes = 0  # The next leader copies them, or reports that it can't.
        pause_s = period_s if job.term is not None and self._values.is_confirmed else POLL_S
        try:
            is_behind = await one_round()
        except StoreFenced as error:
            job.conflicts += 1
            if job.leads and job.conflicts > CONFLICTS_MAX:
                job.fail(error)
            return pause_s
        except Exception as error:  # noqa: BLE001  # Each of these jobs has an alarm of its own.
            job.fail(error)
            return max(period_s, RETRY_S)
        job.error, job.conflicts = "", 0
        return 0 if is_behind else pause_s

    async def _scrub(self) -> bool:
        job, values, table = self._scrubbing, self._values, self._member.machine.objects
        has_values = table.mode != "off" or table.count
        if job.term is None or not has_values:
            self._damaged = ()
        if job.term is None and not (values.suspects and values.ready):
            return False
        membership = self._member.committed_membership()
        assert membership is not None
        assert membership.store is not None
        cluster, store = membership.cluster, values.stores.of(membership.store)
        objects, mirror = Objects(store.bucket, cluster), values.stores.mirror_of(membership.store)
        scrub = Scrub(
            objects,
            None if mirror is None else Objects(mirror.bucket, cluster),
            job.step,
            repairs_mirror=partial(self._has_this_history, mirror, membership),
        )
        listed_for, self._listed_for = self._listed_for, None  # After an error, the store may be another.
        await job.call(partial(store.check, cluster, membership.store))
        values.check_history()
        if suspects := values.suspects.copy():
            is_reported = await job.call(partial(scrub.report, suspects))
            if is_reported:
                values.suspects -= suspects
        if job.term is None or not values.may_delete() or self._move.is_finishing:
            return False
        circumstances, before = (job.term, membership.store, store, values.setbacks), self._primary
        if self._primary is None or self._primary.is_stale or circumstances != listed_for:
            self._primary = Replica(store, cluster, self._member, job)
        is_behind = bool(has_values) and await self._scrub_values(
            scrub, store, cluster, lists=self._primary is not before
        )
        is_behind |= await self._heal(self._primary, membership.store)
        self._listed_for = circumstances
        return is_behind

    def _is_mirrored(self, primary: StoreIdentity) -> bool:
        return self._mirror is not None and bool(self._mirror.copies_of(primary))

    def _has_this_history(self, mirror: BackupStore | None, membership: Membership) -> bool:
        """Blocks. A new leader's scrub may come before its first round of the mirror, and then compares for
        itself. Otherwise the damage that it finds there would stay for another interval."""
        if mirror is None or membership.store is None:
            return False
        if self._is_mirrored(membership.store):
            return True
        with suppress(StoreUnavailable):
            backups = BackupMirror(self._values.stores.of(membership.store), mirror, membership.cluster)
            backups.read(lambda: self._member.machine.applied_index)
            return mirror.id() in {each.id for each in membership.copies}
        return False

    async def _heal(self, primary: Replica, identity: StoreIdentity) -> bool:
        values, mirror = self._values, self._settings.mirror
        sources = [mirror] if mirror and self._is_mirrored(identity) else []
        healed = await self._scrubbing.call(
            partial(primary.heal, sources, self._settings.scrub_interval_s, values.level)
        )
        if values.backup is not None:
            values.backup.note_losses(healed.losses)
            if healed.scrubbed.numbers:
                values.backup.check_log()
        return healed.scrubbed.has_more

    async def _scrub_values(self, scrub: Scrub, store: BackupStore, cluster: str, *, lists: bool) -> bool:
        job, objects = self._scrubbing, Objects(store.bucket, cluster)
        inventory = await take_inventory(self._member, await job.call(partial(store.catalogue, cluster)))
        if lists:
            await self._report_absent(scrub, objects, inventory)
        interval_ms = int(self._settings.scrub_interval_s * 1000)
        plan = await job.call(partial(scrub.plan, inventory.sizes, store.now_ms(), interval_ms))
        records = await self._records_of(plan.sizes.keys())
        done = await job.call(partial(scrub.carry_out, plan, records))
        self._records = {number: records[number] for number in done.lost}
        self._account(done)
        for number in done.repaired:
            if not self._is_kept(number):  # The repair may have recreated a part after its deletion.
                await job.call(partial(objects.remove, number, inventory.sizes[number]))
        return done.behind

    async def _report_absent(self, scrub: Scrub, objects: Objects, inventory: Inventory) -> None:
        """A store that was replaced, or went back to an older copy, lacks many objects at once. A listing
        finds them long before their turn to be read, and while the mirror may still have them."""
        absent = await self._scrubbing.call(partial(inventory.absent_from, objects))
        if absent and not await self._scrubbing.call(partial(scrub.report, absent)):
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
        self._scrubbed_bytes += done.bytes
        for number in filter(self._is_kept, done.repaired):
            self._repaired += 1
            log.warning("object_repaired object=%016x", number)
        for number, problem in done.lost.items():
            if number not in self._damage and self._is_kept(number):
                log.error("object_lost error=%s", problem)
        known = self._damage | done.lost
        self._damaged = done.damaged
        self._damage = {number: known[number] for number in done.damaged if number in known}

    def scrub_status(self) -> ScrubStatus | None:
        """Only objects that keys refer to count as lost, so overwriting those keys ends the alarm."""
        table = self._member.machine.objects
        if table.mode == "off" and not table.count:
            return None
        lost = [number for number in self._damaged if (found := table.get(number)) and found.live]
        damage = next((self._damage[number] for number in lost if number in self._damage), "")
        return ScrubStatus(self._scrubbed_bytes, self._repaired, len(lost), damage, self._scrubbing.problem())

    def mirror_status(self) -> MirrorStatus | None:
        if self._mirror is not None:
            return self._mirror.status()
        mirrors = self._values.missing_mirrors(self._member.machine.objects)
        mirrors.pop(self._name, None)  # That is from before its restart.
        if not mirrors:
            return None
        url = max(mirrors.values(), key=list(mirrors.values()).count)
        error = (
            f"this node has no --mirror, unlike {' and '.join(mirrors)}, so nothing is mirrored while it "
            f"leads: restart it with --mirror {url}. To give up the mirror, restart every member without it"
        )
        return MirrorStatus(url, None, error, self._values.unmirrored_bytes)

    def move_status(self) -> MoveStatus | None:
        return self._move.status()

    def other_agreed_store(self) -> str:
        return self._move.other_agreed_store()

    def explained(self, archive: ArchiveStatus) -> ArchiveStatus:
        """If the cluster's store fails and this node names another, what matters is why the cluster does not
        move there. Until the move has been tried, advice about the old store would mislead."""
        move = self._move.status()
        if self._member.leading_term() is not None:
            archive = replace(archive, retention_mismatch=self._values.retention.mismatch())
        if archive.state != "failing" or move is None or move.store == move.wanted:
            return archive
        if self._move.attempted_term != self._member.leading_term():
            return replace(archive, state="publishing", error="")
        return replace(archive, error=move.error or archive.error)
