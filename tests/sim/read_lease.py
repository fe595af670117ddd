"""Simulates lease-based reads. A lease relies on bounded clock drift, so these clocks stay within the
bound."""

from __future__ import annotations

import random
from collections.abc import Callable

from raftkv.raft.core.election_timer import Timing
from tests.sim.node import NodeHost, run_node
from tests.sim.scheduler import Scheduler
from tests.sim.world import Clock, Result, World


class SteadyClock(Clock):
    """A clock that never jumps, and whose rate is within 10% of any other's."""

    def __init__(self, scheduler: Scheduler, rng: random.Random) -> None:
        super().__init__(scheduler, rng)
        self._rate = rng.choice((0.953, 1.0, 1.048))


class LeaseWorld(World):
    """Replaces the two kinds of fault that break a lease's assumptions with one that tests the lease."""

    clock_class = SteadyClock

    def _fault_lease(self, rng: random.Random, lasts_s: float) -> None:
        """Partitions one follower from the leader, and later the others, which may also restart."""
        leader = self._leader()
        if leader is None or len(self.names) == 1:
            return
        first, *others = rng.sample([name for name in self.names if name != leader], len(self.names) - 1)
        self.log("cut", leader, "from", first)
        self._cut([(leader, first), (first, leader)], 2.0)

        def lose_the_others() -> None:
            self._partition([leader], 1.0)
            for name in others:
                if rng.random() < 0.5:
                    self.stop(name, power_cut=False, down_s=rng.uniform(0.0, 0.1), reason="kill")

        self.scheduler.after(rng.uniform(0.2, 0.9), None, lose_the_others)

    _fault_clock_jump = _fault_contest = _fault_lease


class LeaseHost(NodeHost):
    timing = Timing(read_lease=True)


def run_read_lease(seed: int, nodes: int, transcript: Callable[[str], None] | None = None) -> Result:
    return run_node(seed, nodes, transcript, world_class=LeaseWorld, host_of=LeaseHost)
