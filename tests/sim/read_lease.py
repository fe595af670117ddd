"""Reads under a leader's lease. They trust clocks, so the clocks here are as good as the lease wants them."""

from __future__ import annotations

import random
from collections.abc import Callable

from raftkv.raft.core import Timing
from tests.sim.node import NodeHost, run_node
from tests.sim.scheduler import Scheduler
from tests.sim.world import Clock, Result, World


class SteadyClock(Clock):
    """Two of them differ by a tenth at most, and none jumps."""

    def __init__(self, scheduler: Scheduler, rng: random.Random) -> None:
        super().__init__(scheduler, rng)
        self._rate = rng.choice((0.953, 1.0, 1.048))


class LeaseWorld(World):
    """Replaces the two kinds of fault that break a lease's assumptions with one that tests the lease."""

    clock_of = SteadyClock

    def _fault_lease(self, rng: random.Random, lasts_s: float) -> None:
        """One member loses the leader, and wants to lead. The others lose it later, and may restart."""
        leader = self._leader()
        if leader is None or len(self.names) == 1:
            return
        first, *others = rng.sample([name for name in self.names if name != leader], len(self.names) - 1)
        self.log("cut", leader, "from", first)
        self._cut([(leader, first), (first, leader)], 2.0)

        def lose_the_others() -> None:
            self._apart([leader], 1.0)
            for name in others:
                if rng.random() < 0.5:
                    self.stop(name, power_cut=False, down_s=rng.uniform(0.0, 0.1), why="kill")

        self.scheduler.after(rng.uniform(0.2, 0.9), None, lose_the_others)

    _fault_clock_jump = _fault_contest = _fault_lease


class LeaseHost(NodeHost):
    timing = Timing(read_lease=True)


def run_read_lease(seed: int, nodes: int, transcript: Callable[[str], None] | None = None) -> Result:
    return run_node(seed, nodes, transcript, world_of=LeaseWorld, host_of=LeaseHost)
