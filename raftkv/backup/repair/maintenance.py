"""Schedules the scrub, the mirror and migrations to another store, and reports how they are doing.

`scrub.py`, `mirroring.py` and `migration.py` implement the rounds of the three jobs. Each job has a task and
a thread of its own, so a mirror that hangs does not delay offloading, or reads of offloaded values. The
rounds run on every node, but do little unless it leads. The jobs never change the membership's list of stores
themselves: the node asks for `wanted_stores`, and proposes that.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from raftkv.backup.layout.store import BackupStore
from raftkv.backup.repair.jobs import Job, Member
from raftkv.backup.repair.migration import Migration
from raftkv.backup.repair.mirroring import Mirroring
from raftkv.backup.repair.scrub import Scrub
from raftkv.backup.shipping.backup import Run
from raftkv.backup.status import ArchiveStatus, MirrorStatus, as_setting
from raftkv.backup.stores import Addresses, OpenBucket
from raftkv.backup.tiered.store import ValueStore
from raftkv.errors import StoreFenced
from raftkv.model import StoreIdentity, StoreList
from raftkv.system.supervisor import Supervisor

PERIOD_S: Final = 5.0  # The pause between rounds, and so about the time by which the mirror lags.
# The shorter pause between the rounds of a migration. The other jobs use it until this node leads and has
# confirmed that the log in the backup store matches its own.
POLL_S: Final = 0.5
RETRY_S: Final = 1.0  # the shortest pause after a failure


@dataclass(frozen=True, slots=True)
class MaintenanceSettings:
    """This node's settings for the three jobs. `addresses` and `open_bucket` locate and open a store that the
    cluster has recorded, but that none of this node's flags names.

    With a `scrub_interval_s` of 0, only objects that a read found damaged are checked and repaired.
    """

    scrub_interval_s: float = 7 * 86_400.0
    mirror: BackupStore | None = None
    open_bucket: OpenBucket | None = None
    addresses: Addresses | None = None


class Maintenance:
    """The three jobs of the node called `name`. Call its methods on the event loop."""

    def __init__(
        self,
        settings: MaintenanceSettings,
        values: ValueStore,
        member: Member,
        run: Run,  # runs a blocking job on a thread
        *,
        name: str,
    ) -> None:
        self._name = name
        self._settings = settings
        self._values = values
        self._member = member
        self._scrub_job = Job("scrub", run, member)
        self._mirror_job = Job("mirror", run, member)
        self._move_job = Job("move", run, member)
        self.migration = Migration(name, values, member, self._move_job)
        self.mirroring: Mirroring | None = None
        if settings.mirror is not None:
            self.mirroring = Mirroring(
                settings.mirror, settings.scrub_interval_s, values, member, self._mirror_job
            )
        self.scrub = Scrub(
            settings.scrub_interval_s,
            values,
            member,
            self._scrub_job,
            migration=self.migration,
            mirroring=self.mirroring,
        )

    def start(self, supervisor: Supervisor) -> None:
        period_s = min(PERIOD_S, self._settings.scrub_interval_s or PERIOD_S)
        supervisor.repeat("scrub", partial(self._step, self._scrub_job, self.scrub.round, period_s))
        supervisor.repeat("switch_store", partial(self._step, self._move_job, self.migration.round, POLL_S))
        if self.mirroring is not None:
            supervisor.repeat("mirror", partial(self._step, self._mirror_job, self.mirroring.round, PERIOD_S))

    def stop(self) -> None:
        """Makes the threads end their rounds. The supervisor ends the tasks."""
        for job in (self._scrub_job, self._mirror_job, self._move_job):
            job.stop()

    def wanted_stores(self) -> StoreList | None:
        """Returns the list of stores that this node wants the cluster to record, if it leads."""
        backup, membership = self._values.backup, self._member.committed_membership()
        if backup is None or membership is None:
            return None
        if (listed := membership.stores) is None:
            return None if backup.identity is None else StoreList(backup.identity)
        # Old stores stay listed until the migration has finished. Once a migration is ready to switch stores,
        # `backup.successor` is the complete new list.
        leaving = () if self.migration.has_finished(listed.primary) else listed.leaving
        return backup.successor or StoreList(listed.primary, self._copies(listed), leaving)

    def _copies(self, listed: StoreList) -> tuple[StoreIdentity, ...]:
        """A leader without `--mirror` leaves the mirror listed for as long as any member names one."""
        if self.mirroring is not None:
            return self.mirroring.wanted_copies(listed)
        return listed.copies if self._values.mirror.named_only_by_others(self._member.machine.objects) else ()

    async def _step(self, job: Job, one_round: Callable[[], Awaitable[bool]], period_s: float) -> float:
        """Returns the seconds until the next round. `one_round` returns True if that is due at once."""
        # The scrub and the mirror wait until a store is recorded. A migration does not.
        may_run = self._values.ready or job is self._move_job
        job.begin(self._member.leading_term() if may_run else None)
        if job.term is not None and (membership := self._member.committed_membership()) is not None:
            self._values.retention.update(self._name, membership, self._member.machine.objects)
        if self.mirroring is None and self._member.leading_term() is None:
            self._values.mirror.on_not_leading()  # With a mirror, its round does this.
        pause_s = period_s if job.term is not None and self._values.is_confirmed else POLL_S
        try:
            has_more = await one_round()
        except StoreFenced as error:
            job.conflict(error)
            return pause_s
        except Exception as error:  # noqa: BLE001  # Each of these jobs has an alarm of its own.
            job.fail(error)
            return max(period_s, RETRY_S)
        job.succeed()
        return 0 if has_more else pause_s

    def mirror_status(self) -> MirrorStatus | None:
        if self.mirroring is not None:
            return self.mirroring.status()
        mirrors = self._values.mirror.named_only_by_others(self._member.machine.objects)
        mirrors.pop(self._name, None)  # This node announced that mirror before it was restarted without one.
        if not mirrors:
            return None
        urls = list(mirrors.values())
        url = max(urls, key=urls.count)  # the one that most of them name
        error = (
            f"this node has no --mirror, unlike {' and '.join(mirrors)}, so nothing is mirrored while it is "
            f"the leader: restart it with --mirror {as_setting(url)}. To remove the mirror, restart every "
            "member with --mirror none"
        )
        return MirrorStatus(url, None, error, self._values.mirror.unmirrored_bytes)

    def explained(self, archive: ArchiveStatus) -> ArchiveStatus:
        """Completes the status of the backups with what these jobs know.

        If backups to the cluster's store fail and this node's `--snapshots` names another store, the operator
        needs to know why the cluster does not migrate there, so that error is reported instead. Until the
        migration has been tried, no error is reported, because advice about the old store would mislead.
        """
        move = self.migration.status()
        if self._member.leading_term() is not None:
            archive = replace(archive, retention_mismatch=self._values.retention.mismatch())
            if self.mirroring is not None and not archive.damage:
                archive = replace(archive, damage=self.mirroring.pinned_snapshot_alarm)
        stores = self._values.stores
        if archive.state != "failing" or move is None or stores.of(self._values.recorded) is stores.own:
            return archive
        if self.migration.attempted_term != self._member.leading_term():
            return replace(archive, state="publishing", error="")
        return replace(archive, error=move.error or archive.error)
