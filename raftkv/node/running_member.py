"""A node whose cluster has formed: its periodic checks, its readiness, and the handover of leadership."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable

from raftkv.errors import Fatal, TransferFailed
from raftkv.levels import WITH_HISTORY, WITH_SPACED_FRAMES
from raftkv.node.data_directory import DataDirectory
from raftkv.node.disk_space import DiskSpace
from raftkv.node.links import Links
from raftkv.node.threads import Executors
from raftkv.node.waiting import Waiting
from raftkv.raft.engine import Engine
from raftkv.system.clock import Deadline, deadline_in, now_s, seconds_until

VERIFY_DISK_TICKS = 50
CLOCK_STEP_S = 1.0
LEADER_POLL_S = 0.02


class RunningMember:
    def __init__(
        self,
        engine: Engine,
        disk: DataDirectory,
        links: Links,
        executors: Executors,
        waiting: Waiting,
        on_fatal: Callable[[Fatal], None],
    ) -> None:
        self.engine = engine
        self.disk_space = DiskSpace(disk, engine)
        self._disk = disk
        self._links = links
        self._executors = executors
        self._waiting = waiting
        self._on_fatal = on_fatal
        self._loop = asyncio.get_running_loop()
        self._ticks = 0
        self._led_until = float("-inf")  # when a majority was last known to follow this node
        self._verifying_disk = False
        self._wall_clock_offset_s = time.time() - now_s()

    def tick(self) -> None:
        engine = self.engine
        self._check_wall_clock()
        engine.wal.allow_spaced_frames(engine.core.committed_membership.level >= WITH_SPACED_FRAMES)
        engine.tick()
        if engine.core.is_leader:
            self._led_until = now_s() - engine.core.timing.election_timeout_s_max
        self._ticks += 1
        if self._ticks % VERIFY_DISK_TICKS == 0:
            self._verify_disk()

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

    def why_not_ready(self, *, was_ready: bool) -> str:
        """Returns "" if the node is ready."""
        if self.engine.core.leader is None:
            refusals = (
                f"; {peer}: {refused.refusal.reason}" for peer, refused in self._links.known.refusals.items()
            )
            return self.engine.core.why_no_leader() + "".join(refusals)
        for defect in self.engine.fitness.defects:
            if not defect.serves:
                return defect.detail
        if behind := self.engine.why_behind():
            return behind
        # A new cluster can serve reads one entry before it can serve watches and leases.
        expects_history = not was_ready and self.engine.core.committed_membership.level >= WITH_HISTORY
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
        return (now_s() - max(core.last_leader_contact, self._led_until)) * 1000

    @property
    def leadership_moves(self) -> bool:
        return not self.engine.stopped and self.engine.leadership_moves

    async def wait_for_leader(self, *, deadline: Deadline) -> None:
        """Waits while `leadership_moves`. No event reports that it has timed out, so this also polls."""
        end = self._loop.time() + seconds_until(deadline)
        until = -math.inf
        while self.leadership_moves and until < end:
            until = min(end, self._loop.time() + LEADER_POLL_S)
            await self._waiting.until(lambda: not self.leadership_moves, until)

    async def transfer_leadership(self, to: str | None) -> None:
        """Returns once this node has stepped down. Raises TransferFailed."""
        engine = self.engine
        if not engine.transfer_leadership(to):
            raise TransferFailed(
                f"{to or 'every other voter'} is not connected, or not a voter: leadership was not "
                "transferred"
            )
        core = engine.core
        # The successor may need this long once to catch up, and once more to be elected.
        await self.wait_for_leader(deadline=deadline_in(2 * core.timing.lag_s_max))
        if core.is_leader:
            later = ". It may still take over when it responds" if core.timeout_now_sent else ""
            defects = ", ".join(sorted(engine.fitness.reasons_of(to or "") or ()))
            cause = f"it is unfit ({defects})" if defects else "it was not caught up or did not respond"
            raise TransferFailed(
                f"{to or 'no other member'} did not take over in time, since {cause}: "
                f"{engine.name} remains the leader{later}"
            )

    async def leave(self, timeout_s: float) -> None:
        """Finishes the accepted writes, then transfers leadership."""
        engine = self.engine
        deadline = self._loop.time() + timeout_s
        await self._waiting.until(lambda: not engine.proposals.outstanding, deadline)
        if engine.core.is_leader and engine.transfer_leadership():
            await self._waiting.until(lambda: not engine.core.is_leader, deadline)
