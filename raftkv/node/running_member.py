"""A node whose cluster has formed. It builds the engine, and connects it to the rest of the node.

The engine does no I/O and never waits. This module adds what needs either: the periodic checks of the data
directory and the wall clock, and the calls that wait for a read, a new membership or a new leader.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace

from msgspec import structs

from raftkv.disk.space import DiskSpace
from raftkv.errors import Fatal, Overloaded, RaftkvError, TransferFailed
from raftkv.levels import WITH_HISTORY, WITH_SPACED_FRAMES
from raftkv.model import Applied, Membership
from raftkv.node import startup
from raftkv.node.data_directory import DataDirectory
from raftkv.node.drill_schedule import Drills
from raftkv.node.links import Links
from raftkv.node.ports import LoopPorts
from raftkv.node.settings import NodeSettings
from raftkv.node.snapshots import Snapshots
from raftkv.node.status import leadership_of, with_engine
from raftkv.node.store_duties import StoreDuties
from raftkv.node.threads import Executors
from raftkv.node.waiting import Waiting
from raftkv.raft.engine import Engine
from raftkv.raft.engine_setup import EngineSettings
from raftkv.raft.health.fitness import Condition
from raftkv.raft.membership import Change, Plan, Remove
from raftkv.raft.ports import Hooks
from raftkv.raft.status import Leadership, NodeStatus
from raftkv.system.clock import Deadline, deadline_in, now_s, seconds_until
from raftkv.system.futures import callback_for
from raftkv.system.supervisor import Supervisor

log = logging.getLogger("raftkv.node")

MEMBERS_TICKS = 10  # five times a second
VERIFY_DISK_TICKS = 50  # once a second
CLOCK_STEP_S = 1.0  # A smaller difference between the two clocks may be drift or scheduling.
LEADER_POLL_S = 0.02


class RunningMember:
    """Owns the engine. `service.consensus.Consensus` documents the methods that have no docstring here.

    `hooks` lead to the node, and those for the disk, the links and the stores are added here. `stores` is
    None without a backup store. The node signals `waiting` when entries are applied or leadership changes.
    """

    def __init__(
        self,
        settings: NodeSettings,
        *,
        disk: DataDirectory,
        links: Links,
        stores: StoreDuties | None,
        snapshots: Snapshots,
        executors: Executors,
        supervisor: Supervisor,
        waiting: Waiting,
        hooks: Hooks,
        on_fatal: Callable[[Fatal], None],
    ) -> None:
        self._disk = disk
        self._links = links
        self._stores = stores
        self._executors = executors
        self._supervisor = supervisor
        self._waiting = waiting
        self._on_fatal = on_fatal
        self._loop = asyncio.get_running_loop()
        self._ticks = 0
        self._led_until = -math.inf  # when a majority was last known to follow this node
        self._verifying_disk = False  # Only one check runs at a time, so that none queue up on a hung disk.
        self._wall_clock_offset_s = time.time() - now_s()  # It changes when the system clock is set.
        self._was_ready = False  # It has been ready at some time, which the status calls "started".
        self.engine = self._make_engine(settings, snapshots, hooks)
        self.disk_space = DiskSpace(self.engine, disk.journal, disk.reserve)
        self._drills = None if settings.drill is None else Drills(settings.drill, self.engine)

    def _make_engine(self, settings: NodeSettings, snapshots: Snapshots, hooks: Hooks) -> Engine:
        disk, opened, links = self._disk, self._disk.opened, self._links
        if not opened.configurations:  # The cluster has formed since the disk was opened.
            configurations = startup.configurations_of(opened.wal, opened.snapshot, str(settings.data_dir))
            opened = replace(opened, configurations=configurations)
        return Engine(
            name=settings.name,
            instance=disk.stored.identity.instance,
            state=opened,
            settings=EngineSettings(
                timing=settings.timing,
                compaction=settings.compaction,
                history=settings.history,
                lasting_history=settings.lasting_history,
            ),
            ports=LoopPorts(links, self._executors, self._on_fatal),
            clock=now_s,
            rng=random.Random(),
            backup_store=snapshots.published(),
            hooks=replace(
                hooks,
                on_membership=links.membership_changed,
                on_snapshot=disk.reserve.renew_journal_part,
                archived=hooks.archived if self._stores is None else self._stores.archived,
                condition=lambda: self._observe(hooks.condition()),
                member_of=links.known.member,
                awaiting_move=links.known.awaiting_move,
                round_trip_s=lambda peer: links.transport.round_trip_s(peer) or 0.0,
                unix_time=time.time,
            ),
        )

    def start(self, membership: Membership) -> None:
        """Starts the background jobs, and lets the engine talk to the members of its cluster."""
        supervisor = self._supervisor
        if self._stores is not None:
            self._stores.start(self.engine, self._disk.opened.store, supervisor)
        if self._drills is not None:
            supervisor.repeat("drill", self._drills.step)
        log.info(
            "node_formed node=%s cluster=%s members=%s last_index=%d",
            self.engine.name,
            membership.cluster,
            ",".join(membership.names),
            self.last_index,
        )
        self._links.attach(self.engine)

    def tick(self) -> None:
        engine = self.engine
        self._check_wall_clock()
        engine.wal.allow_spaced_frames(engine.core.committed_membership.level >= WITH_SPACED_FRAMES)
        engine.tick()
        if engine.core.is_leader:  # A leader without a majority steps down within an election timeout.
            self._led_until = now_s() - engine.core.timing.election_timeout_s_max
        self._ticks += 1
        if self._ticks % VERIFY_DISK_TICKS == 0:
            self._verify_disk()
        if self._stores is not None:
            self._stores.advance(engine, self._disk.opened.store)
        if self._ticks % MEMBERS_TICKS == 0:
            self._maintain_members()

    def _maintain_members(self) -> None:
        """Lets a leader record what it has learned about the members, their protocol level and the stores."""
        known = self._links.known
        self.engine.maintain_members(
            known.reconcile,
            level=known.common_protocol(self.engine.name),
            store=None if self._stores is None else self._stores.maintenance.wanted_stores(),
        )

    def _check_wall_clock(self) -> None:
        """Log time is monotonic, so its mapping to wall time goes wrong when the system clock is set."""
        offset_s = time.time() - now_s()
        if abs(offset_s - self._wall_clock_offset_s) > CLOCK_STEP_S:
            self._wall_clock_offset_s = offset_s
            self.engine.wall_clock_stepped()

    def _verify_disk(self) -> None:
        """Stops the node if its files were removed, or writes its snapshot again if only that was."""
        disk, snapshot = self._disk, self.engine.compaction.manifest

        def verified(result: bool | BaseException) -> None:
            self._verifying_disk = False
            if isinstance(result, Fatal):
                self._on_fatal(result)
            elif result is False and snapshot is not None:
                self.engine.compaction.replace(snapshot.id)

        if not self._verifying_disk:
            self._verifying_disk = True
            self._executors.run("snapshot-read", lambda: disk.verify(snapshot), verified)

    def _observe(self, condition: Condition) -> Condition:
        """Adds what the disk, the jobs, the stores and the data contribute to the node's fitness."""
        failing_jobs = sorted(self._supervisor.lasting_failures().items())
        condition = structs.replace(
            condition, space_bytes=self.disk_space.space_bytes, failing_jobs=failing_jobs
        )
        if self._stores is not None:
            condition = self._stores.add_condition(condition)
        elif self.engine.machine.objects.count:
            error = "the cluster has values there, but this node was started without --snapshots"
            condition = structs.replace(condition, store_silent_s=math.inf, store_error=error)
        divergence = self.engine.agreement.divergence
        if divergence is not None:
            detail = f"at index {divergence.index} the state here differed from that of {divergence.leader}"
            condition = structs.replace(condition, divergence=detail)
        return condition

    def note_ready(self) -> None:
        """Records that the node has started, which its status says from now on."""
        self._was_ready = True

    def drain(self) -> None:
        self.engine.drain()

    def halt(self) -> None:
        self.engine.stop()

    @property
    def last_index(self) -> int:
        return self.engine.core.last_index

    @property
    def inherited_index(self) -> int:
        return self.engine.core.noop_index

    @property
    def expects_leader(self) -> bool:
        return self.engine.core.expects_leader

    def log_time_ms(self) -> int:
        """Returns the current log time, or 0 unless this member is leading."""
        return self.engine.proposals.log_time_ms if self.engine.core.leading else 0

    def keep_lease(self, lease: int) -> int | None:
        return self.engine.deadlines.keep(lease)

    def lease_left_ms(self, lease: int) -> int | None:
        return self.engine.deadlines.left_ms(lease)

    def leadership(self) -> Leadership:
        return leadership_of(self.engine, self._links)

    def add_status(self, status: NodeStatus) -> NodeStatus:
        """Returns the status with what only a running member knows."""
        drill = None if self._drills is None else self._drills.status()
        return with_engine(status, self.engine, started=self._was_ready, drill=drill)

    def why_not_ready(self) -> str:
        """Returns "" if the node is ready."""
        if self.engine.core.leader is None:
            refusals = (
                f"; {peer}: {refused.refusal.reason}" for peer, refused in self._links.known.refusals.items()
            )
            return self.engine.core.liveness.why_no_leader() + "".join(refusals)
        for defect in self.engine.fitness.defects:
            if not defect.serves:
                return defect.detail
        if behind := self.engine.why_behind():
            return behind
        # A new cluster can serve reads one entry before it can serve watches and leases.
        expects_history = not self._was_ready and self.engine.core.committed_membership.level >= WITH_HISTORY
        if expects_history and self.engine.machine.history.window is None:
            return "the cluster's first leader has yet to start the history"
        return ""

    def staleness_ms(self) -> float:
        """Returns the time since this node last heard from a leader or was one, or infinity if neither
        happened. A leader returns 0, because it steps down when it loses its majority.
        """
        core = self.engine.core
        if core.is_leader:
            return 0.0
        return (now_s() - max(core.liveness.last_leader_contact, self._led_until)) * 1000

    async def can_read(self, timeout_s: float) -> bool:
        """Tries a linearizable read."""
        confirmed: asyncio.Future[None] = self._loop.create_future()
        try:
            self.engine.read_index(callback_for(confirmed), timeout_s)
            await confirmed
        except RaftkvError:
            return False
        return True

    def plan_membership(self, change: Change) -> Plan:
        engine = self.engine
        return Plan(engine.membership, engine.changes.plan(change), engine.core.replication.reachable)

    async def change_membership(self, change: Change, *, deadline: Deadline) -> Membership:
        """A leader can't remove itself, so it hands over first. The engine then rejects the change as any
        follower's does, and the caller repeats it at the new leader."""
        engine = self.engine
        if change == Remove(engine.name) and engine.core.is_leader:
            engine.changes.plan(change)  # A change that would be refused must not move leadership.
            await self.transfer_leadership(to=None)
        applied: asyncio.Future[Sequence[Applied]] = self._loop.create_future()
        after = engine.change_membership(change, callback_for(applied), time_to_write_s(deadline))
        await applied
        return after

    async def wait_for_leader(self, *, deadline: Deadline) -> None:
        """Waits for an election or a handover. No event reports its timeout, so this also polls."""
        end = self._loop.time() + seconds_until(deadline)
        until = -math.inf
        while self.engine.leadership_moves and until < end:
            until = min(end, self._loop.time() + LEADER_POLL_S)
            await self._waiting.until(lambda: not self.engine.leadership_moves, until)

    async def transfer_leadership(self, to: str | None) -> None:
        """Returns once this node has stepped down. Raises TransferFailed."""
        engine = self.engine
        if not engine.transfer_leadership(to):
            raise TransferFailed(
                f"{to or 'every other voter'} is not connected, or not a voter: leadership was not "
                "transferred"
            )
        # The successor may need this long once to catch up, and once more to be elected.
        await self.wait_for_leader(deadline=deadline_in(2 * engine.core.timing.lag_s_max))
        if engine.core.is_leader:
            raise TransferFailed(engine.transfer.why_failed(to))

    async def hand_over(self) -> None:
        """If this node is the leader, tries to transfer leadership."""
        if self.engine.core.is_leader:
            with suppress(TransferFailed):
                await self.transfer_leadership(to=None)

    async def leave(self, timeout_s: float) -> None:
        """Finishes the accepted writes, then transfers leadership."""
        engine = self.engine
        deadline = self._loop.time() + timeout_s
        await self._waiting.until(lambda: not engine.proposals.outstanding, deadline)
        if engine.core.is_leader and engine.transfer_leadership():
            await self._waiting.until(lambda: not engine.core.is_leader, deadline)


def time_to_write_s(deadline: Deadline) -> float:
    """Converts a deadline for the engine, which has a clock of its own. Raises Overloaded if it has passed:
    a write that began now could only be reported as unknown."""
    seconds = deadline - time.monotonic()
    if seconds <= 0:
        raise Overloaded("the timeout ran out before the write could begin; nothing was written, try again")
    return seconds
