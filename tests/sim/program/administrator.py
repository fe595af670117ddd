"""What people do to a cluster while it works, by the book: docs/membership.md and docs/backup-and-restore.md.

One thing after another, through the API and with the project's own client, each until it is done. A disk is
lost only where the promise holds all the same: one at a time, and the voters with theirs are a majority.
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

ASK_S = 1.0
ACTS = {
    "add": 4,
    "remove": 4,
    "replace": 4,
    "transfer": 4,
    "roll": 1,
    "snapshot": 1,
}
VOTERS_MIN = 3  # below, one more failure is too much


class Administrator:
    def __init__(self, workload: Workload, name: str, rng: random.Random) -> None:
        self.name = name
        self._world: World = workload.cluster
        self._rng = rng

    async def run(self) -> None:
        rng, world = self._rng, self._world
        acts = rng.sample(list(ACTS), rng.randint(1, len(ACTS)))
        pause_s = rng.choice((0.05, 0.3))
        async with world.client(timeout_s=ASK_S) as self._client:
            while world.shape.story == "handovers" and not world.stopping:
                await asyncio.sleep(rng.uniform(0.6, 1.2))
                await self._transfer()
            await asyncio.sleep(rng.uniform(0.5, 1.5))
            if len(self._committed.voters) >= 5 and rng.random() < 0.5:
                await self._replace_two_behind_the_back_of_a_third()
            if world.restored and not world.stopping:
                await self._lose_a_restored_disk()
            while not world.stopping:
                (act,) = rng.choices(acts, [ACTS[each] for each in acts])
                await getattr(self, f"_{act}")()
                await asyncio.sleep(rng.expovariate(1 / pause_s))

    # --- how ------------------------------------------------------------------------------------------------

    async def _until(self, ask: Callable[[], Awaitable[Any]], done: Callable[[], bool]) -> bool:
        """Asks again and again until it is so by the newest committed membership."""
        while not done():
            if self._world.stopping:
                return False
            try:
                await ask()
            except ClientError as error:
                self._world.log("administrator is told", repr(error)[:200])
                await asyncio.sleep(0.05)
        return True

    @property
    def _committed(self) -> Membership:
        assert self._world.committed is not None
        return self._world.committed

    def _members(self) -> list[str]:
        return list(self._committed.names)

    # --- acts -----------------------------------------------------------------------------------------------

    async def _add(self) -> None:
        outside = [node for name, node in self._world.nodes.items() if name not in self._members()]
        if outside:
            await self._add_node(self._rng.choice(outside))

    async def _add_node(self, node: Node, *, wait: bool = True) -> None:
        """With an empty disk; unless time was up before it was removed."""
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
        """Perhaps while it is down. Then it is started again, and has to find out."""
        voters = self._committed.voters
        if len(voters) <= VOTERS_MIN:
            return
        node = self._world.nodes[self._rng.choice(voters)]
        absent = self._rng.random() < 0.5
        if absent:
            self._world.trouble(1.0)
            self._world.disturb(node.name)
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
        """A node whose disk is lost."""
        world = self._world
        voters = self._committed.voters
        if len(voters) < VOTERS_MIN or set(self._members()) - set(voters):
            return
        node = world.nodes[self._rng.choice(voters)]
        world.log("administrator replaces", node.name)
        world.counts["replace"] += 1
        world.trouble(1.0)
        world.disturb(node.name)
        world.lose_disk(node)
        await self._remove_node(node)
        await self._add_node(node)

    async def _lose_a_restored_disk(self) -> None:
        """While another member is behind. It was restored by itself once, and is so again, if the store lets
        it be; then the leader is cut off."""
        world, faults = self._world, self._world.faults
        leader = world.leader
        if leader is None:
            return
        lost, behind, *_ = self._rng.sample([node for node in world.nodes.values() if node is not leader], 2)
        world.log("administrator loses the disk of", lost.name, "while", behind.name, "is behind")
        world.trouble(10.0)
        world.disturb(lost.name)
        number = faults.apart([behind.name], 60.0)
        await asyncio.sleep(self._rng.uniform(0.1, 0.5))
        while not world.store.is_well:
            await asyncio.sleep(0.05)
        world.lose_disk(lost)
        if world.restore(lost) is None:
            faults.mend(number)
            await self._remove_node(lost)
            await self._add_node(lost)
        else:
            lost.start()
            faults.mend(number)
            faults.apart([leader.name], 2.0)

    def _leader_changes(self) -> None:
        if self._world.shape.keeps_few_outcomes:  # then who asks may not get an answer anew, or hear of doubt
            self._world.trouble(0.0)

    async def _transfer(self) -> None:
        self._world.counts["transfer"] += 1
        self._leader_changes()
        try:
            await self._client.transfer_leadership(self._rng.choice((None, *self._members())))
        except ClientError as error:
            self._world.log("administrator is told", repr(error)[:200])

    async def _snapshot(self) -> None:
        self._world.counts["snapshot"] += 1
        try:
            await self._client.create_snapshot()
        except ClientError as error:
            self._world.log("administrator is told", repr(error)[:200])

    async def _roll(self) -> None:
        """Restarts every node in order, one after another."""
        self._world.counts["roll"] += 1
        for name in self._members():
            node = self._world.nodes[name]
            before = node.process
            self._leader_changes()
            node.stop()
            while not self._world.stopping and (node.process in (None, before) or not node.follows):
                await asyncio.sleep(0.05)

    async def _replace_two_behind_the_back_of_a_third(self) -> None:
        """Of five, while the third is cut off. The new disks hear of the cluster and get its log over slow
        lines; then the partition moves, and they are alone with the third."""
        world, rng, faults = self._world, self._rng, self._world.faults
        away, *two = rng.sample(list(self._committed.voters), 3)
        world.log("administrator replaces", *two, "without", away)
        world.trouble(10.0)
        number = faults.apart([away], 60.0)
        for name in two:
            await self._remove_node(world.nodes[name])
        for name in two:
            await self._add_node(world.nodes[name], wait=False)
        world.network.slow_down(itertools.product(self._members(), two), 1.0, rng.choice((1e3, 1e4, 1e5)))
        while not world.stopping and not all(world.nodes[name].formed for name in two):
            await asyncio.sleep(0.01)
        if not world.stopping:
            faults.mend(number)
            faults.apart([away, *two], 10 * world.shape.election_timeout_ms / 1000)
