"""An operator who follows docs/operate/membership.md and docs/deploy/backup-and-restore.md under load.

Actions run one at a time through the Python client, and each is retried until it completes. Disk loss stays
within the fault model: one disk at a time, and the voters with intact disks form a majority.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

from raftkv.client import ClientError
from raftkv.model import Membership
from tests.model.workload import Workload

if TYPE_CHECKING:
    from tests.sim.program.node import Node
    from tests.sim.program.world import World

REQUEST_TIMEOUT_S = 1.0
ACTIONS = {
    "add": 4,
    "remove": 4,
    "replace": 4,
    "transfer": 4,
    "roll": 1,
    "snapshot": 1,
}
VOTERS_MIN = 3  # A smaller cluster tolerates no failure.


class Administrator:
    def __init__(self, workload: Workload, name: str, rng: random.Random) -> None:
        self.name = name
        self._world: World = workload.cluster
        self._rng = rng

    async def run(self) -> None:
        rng, world = self._rng, self._world
        actions = rng.sample(list(ACTIONS), rng.randint(1, len(ACTIONS)))
        pause_s = rng.choice((0.05, 0.3))
        async with world.client(timeout_s=REQUEST_TIMEOUT_S) as self._client:
            while world.shape.scenario == "handovers" and not world.stopping:
                await asyncio.sleep(rng.uniform(0.6, 1.2))
                await self._transfer()
            await asyncio.sleep(rng.uniform(0.5, 1.5))
            if len(self._committed.voters) >= 5 and not world.stopping and rng.random() < 0.5:
                await self._replace_two_while_one_is_partitioned()
            if world.restored and not world.stopping:
                await self._lose_a_restored_disk()
            while not world.stopping:
                (action,) = rng.choices(actions, [ACTIONS[action] for action in actions])
                await getattr(self, f"_{action}")()
                await asyncio.sleep(rng.expovariate(1 / pause_s))

    # --- helpers --------------------------------------------------------------------------------------------

    async def _until(self, request: Callable[[], Awaitable[Any]], done: Callable[[], bool]) -> bool:
        """Repeats the request until `done()`. Returns False if the run ends first."""
        while not done():
            if self._world.stopping:
                return False
            try:
                await request()
            except ClientError as error:
                self._world.log("administrator gets", repr(error)[:200])
                await asyncio.sleep(0.05)
        return True

    @property
    def _committed(self) -> Membership:
        assert self._world.committed is not None
        return self._world.committed

    def _members(self) -> list[str]:
        return list(self._committed.names)

    # --- actions --------------------------------------------------------------------------------------------

    async def _add(self) -> None:
        outside = [node for name, node in self._world.nodes.items() if name not in self._members()]
        if outside:
            await self._add_node(self._rng.choice(outside))

    async def _add_node(self, node: Node, *, wait: bool = True) -> None:
        """Adds the node with an empty disk, unless it is still a member."""
        world, member = self._world, node.member
        if node.name in self._members():
            return
        world.log("administrator adds", node.name)
        world.counts["add"] += 1
        world.lose_disk(node)

        async def add() -> None:
            await self._client.add_member(
                node.name, peer=member.peer, client_url=member.client_url, auto_promote=True
            )

        if await self._until(add, lambda: node.name in self._members()):
            node.start()
            if wait:
                await self._until(lambda: asyncio.sleep(0.05), lambda: node.name in self._committed.voters)

    async def _remove(self) -> None:
        """Removes a voter. If it was down at the time, it is restarted and must detect its removal."""
        voters = self._committed.voters
        if len(voters) <= VOTERS_MIN:
            return
        node = self._world.nodes[self._rng.choice(voters)]
        absent = self._rng.random() < 0.5
        if absent:
            self._world.record_fault(1.0)
            self._world.record_disruption(node.name)
            node.end(power_cut=False)
        if await self._remove_node(node) and absent:
            node.start()

    async def _remove_node(self, node: Node) -> bool:
        world = self._world
        world.log("administrator removes", node.name)
        world.counts["remove"] += 1
        return await self._until(
            lambda: self._client.remove_member(node.name), lambda: node.name not in self._members()
        )

    async def _replace(self) -> None:
        """Replaces a voter that has lost its disk."""
        world = self._world
        voters = self._committed.voters
        if len(voters) < VOTERS_MIN or set(self._members()) - set(voters):
            return
        node = world.nodes[self._rng.choice(voters)]
        world.log("administrator replaces", node.name)
        world.counts["replace"] += 1
        world.record_fault(1.0)
        world.record_disruption(node.name)
        world.lose_disk(node)
        await self._remove_node(node)
        await self._add_node(node)

    async def _lose_a_restored_disk(self) -> None:
        """Destroys the disk of a restored member while another member lags.

        If the store allows the member to be restored a second time, the leader is then partitioned.
        """
        world, faults = self._world, self._world.faults
        leader = world.leader
        if leader is None:
            return
        lost, behind, *_ = self._rng.sample([node for node in world.nodes.values() if node is not leader], 2)
        world.log("administrator loses the disk of", lost.name, "while", behind.name, "is behind")
        world.record_fault(10.0)
        world.record_disruption(lost.name)
        number = faults.partition([behind.name], 60.0)
        await asyncio.sleep(self._rng.uniform(0.1, 0.5))
        while not world.store.is_healthy:
            await asyncio.sleep(0.05)
        world.lose_disk(lost)
        if world.restore(lost) is None:
            faults.heal_cut(number)
            await self._remove_node(lost)
            await self._add_node(lost)
        else:
            lost.start()
            faults.heal_cut(number)
            faults.partition([leader.name], 2.0)

    def _leader_changes(self) -> None:
        # A full idempotency table may reject the retry, which leaves the outcome unknown.
        if self._world.shape.keeps_few_outcomes:
            self._world.record_fault(0.0)

    async def _transfer(self) -> None:
        self._world.counts["transfer"] += 1
        self._leader_changes()
        try:
            await self._client.transfer_leadership(self._rng.choice((None, *self._members())))
        except ClientError as error:
            self._world.log("administrator gets", repr(error)[:200])

    async def _snapshot(self) -> None:
        self._world.counts["snapshot"] += 1
        try:
            await self._client.create_snapshot()
        except ClientError as error:
            self._world.log("administrator gets", repr(error)[:200])

    async def _roll(self) -> None:
        """Restarts every node gracefully, one at a time."""
        self._world.counts["roll"] += 1
        for name in self._members():
            node = self._world.nodes[name]
            before = node.process
            self._leader_changes()
            node.stop()
            while not self._world.stopping and (node.process in (None, before) or not node.knows_leader):
                await asyncio.sleep(0.05)

    async def _replace_two_while_one_is_partitioned(self) -> None:
        """Replaces two of five voters while a third is partitioned.

        The replacements join and fetch the log over slow links. The partition then moves, so that they can
        reach only the stale third voter.
        """
        world, rng, faults = self._world, self._rng, self._world.faults
        away, *two = rng.sample(list(self._committed.voters), 3)
        world.log("administrator replaces", *two, "without", away)
        world.record_fault(10.0)
        number = faults.partition([away], 60.0)
        for name in two:
            await self._remove_node(world.nodes[name])
        for name in two:
            await self._add_node(world.nodes[name], wait=False)
        if world.stopping:
            return  # The faults have been healed already, so the links would stay slow for good.
        world.network.slow_down(itertools.product(self._members(), two), 1.0, rng.choice((1e3, 1e4, 1e5)))
        while not world.stopping and not all(world.nodes[name].formed for name in two):
            await asyncio.sleep(0.01)
        if not world.stopping:
            faults.heal_cut(number)
            faults.partition([away, *two], 10 * world.shape.election_timeout_ms / 1000)
