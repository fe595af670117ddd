"""The scenario "claims": one member can't do its job, and an operator acts on what the cluster says.

A claim is tested by acting on it. These are the oracles:

    health       Members that differ but work are healthy, and with one ailing member no node says so.
    tolerance    If a node says that N more voters may fail, writes go on after any N have failed.
    membership   Writes go on after a removal, unless that was refused.
    memory       No voter runs out of memory, and one that is down stops nobody.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from raftkv.client import ClientError
from tests.model.history import Violation
from tests.model.store import Put
from tests.model.workload import Workload, Writer, succeeded
from tests.sim.program.node import Node
from tests.sim.program.service import is_ready

if TYPE_CHECKING:
    from tests.sim.program.world import World

CALM_S = 2.0  # After a start, the members have connected and exchanged their reports within this time.
NOTICED_S = 10.0  # From a fault until every node knows it, and an unfit leader has handed over.
PATIENCE_S = 8.0  # for an election, and the write after it
VALUE_BYTES = 1_500
PAUSE_S = 0.1  # In proportion to the memory, that is 50 MB/s.
REJECTIONS = 10  # After this many, the memory counts as full.


class Sceptic(Writer):
    def __init__(self, workload: Workload, name: str, rng: random.Random) -> None:
        super().__init__(workload, name, rng)
        self._world: World = workload.cluster
        self._nodes = list(self._world.nodes.values())
        self._keys = (f"claim/{number}" for number in itertools.count())
        self._ailing: list[Node] = []
        self.abandon_probability = 0.0

    async def work(self) -> None:
        world = self._world
        ailment, action = world.shape.plot
        for node in self._nodes:
            while not await is_ready(node.member.client_url):
                await asyncio.sleep(0.05)
        await asyncio.sleep(CALM_S)
        await self._check_health(is_healthy=True)

        world.record_fault(world.shape.duration_s)
        world.counts[f"{ailment} and {action}".replace("_", " ")] += 1
        # A hasty operator acts before any node can have noticed, when every disk has only just worked.
        is_hasty = (ailment, action) == ("hung_disk", "remove") and self.rng.random() < 0.5
        if is_hasty:
            await self._put(self.rng.choice(self._nodes))
            await asyncio.sleep(0.1)
        self._afflict(self.rng.choice(self._nodes), ailment)
        if is_hasty:
            await self._remove_a_voter()
        elif action == "grow":
            await self._fill_memory()
        else:
            await self._put(self.rng.choice(self._nodes))  # A disk that hangs shows only with a write.
            await asyncio.sleep(NOTICED_S)
            await self._check_health(is_healthy=ailment == "no_ailment")
            await (self._stop_spare_voters() if action == "stop" else self._remove_a_voter())
        world.finish_early()

    def _afflict(self, victim: Node, ailment: str) -> None:
        world, lasts_s = self._world, self._world.shape.duration_s
        world.log("afflict", victim.name, "with", ailment)
        world.record_disruption(victim.name, lasts_s)
        self._ailing.append(victim)
        if ailment in ("filled_disk", "small_memory"):
            world.history.lacks_room_since = world.scheduler.now
        match ailment:
            case "hung_disk":
                victim.host.hangs_until = world.scheduler.now + lasts_s
            case "filled_disk":
                victim.host.disk_free = 0
            case "dead":
                victim.end(power_cut=self.rng.random() < 0.5)
            case "cut_link":
                other = self.rng.choice([node for node in self._working if not node.is_leader])
                self._ailing.append(other)
                world.record_disruption(other.name, lasts_s)
                world.faults.cut_link(victim.name, other.name, lasts_s)
            case "small_memory":
                minimum = world.shape.limits.memory_available_bytes_min
                victim.host.cgroup_bytes = victim.data_memory_bytes + self.rng.randint(2, 6) * minimum

    @property
    def _running(self) -> list[Node]:
        return [node for node in self._nodes if self._world.is_member(node)]

    @property
    def _working(self) -> list[Node]:
        """The members whose loss costs the most."""
        return [node for node in self._running if node not in self._ailing]

    async def _verdicts(self) -> dict[str, Mapping[str, Any]]:
        async with self._world.client(timeout_s=3.0) as client:
            return {
                node.name: (await client.status(node.member.client_url))["health"] for node in self._running
            }

    async def _check_health(self, *, is_healthy: bool) -> None:
        verdicts = await self._verdicts()
        expected = "healthy" if is_healthy else "degraded"
        if any(verdict["state"] != expected for verdict in verdicts.values()):
            raise Violation("health", f"the cluster is {expected}, but the nodes say {verdicts}")

    async def _stop_spare_voters(self) -> None:
        """Believes the most hopeful node."""
        tolerated = max(verdict["failures_tolerated"] for verdict in (await self._verdicts()).values())
        stopped = self.rng.sample(self._working, tolerated)
        for node in stopped:
            self._kill(node)
        names = ", ".join(node.name for node in stopped) or "nobody"
        await self._insist_on_a_write("tolerance", f"{tolerated} more may fail, and {names} did")

    async def _remove_a_voter(self) -> None:
        name = self.rng.choice(self._working if self.rng.random() < 0.75 else self._ailing).name
        self._world.record_disruption(name, self._world.shape.duration_s)
        async with self._world.client(timeout_s=5.0) as client:
            try:
                await client.remove_member(name)
                outcome = "accepted"
            except ClientError as error:
                outcome = error.problem.code
        self._world.counts[f"removal {outcome}".replace("_", " ")] += 1
        await self._insist_on_a_write("membership", f"the removal of {name} ended with: {outcome}")

    async def _fill_memory(self) -> None:
        (small,) = self._ailing
        await asyncio.sleep(CALM_S)
        rejections = 0
        while rejections < REJECTIONS:
            rejections += not await self._put(self.rng.choice(self._nodes))
            if small.data_memory_bytes > small.host.cgroup_bytes:
                raise Violation("memory", f"{small.name} has run out of memory")
            await asyncio.sleep(PAUSE_S)
        self._kill(small)
        await self._insist_on_a_write("memory", f"{small.name}, whose memory was full, is down")

    def _kill(self, node: Node) -> None:
        self._world.log("kill", node.name)
        self._world.record_disruption(node.name, self._world.shape.duration_s)
        node.end(power_cut=self.rng.random() < 0.5)

    async def _put(self, node: Node) -> bool:
        """Adds a key, so that a node without room rejects the write."""
        put = Put(next(self._keys), "v" * VALUE_BYTES)
        return succeeded(await self.call(put, node=node.member.client_url, timeout_s=1.0))

    async def _insist_on_a_write(self, oracle: str, claim: str) -> None:
        deadline = self._world.scheduler.now + PATIENCE_S
        while not await self._put(self.rng.choice(self._running)):
            if self._world.scheduler.now > deadline:
                raise Violation(oracle, f"{claim}; then no write has passed for {PATIENCE_S:g} s")
            await asyncio.sleep(PAUSE_S)
