"""The scenario "planned work": an operator follows the manual, and makes the usual mistakes.

There are no faults, so no request may fail (`service.py`), unless the operator stops a majority on purpose.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from typing import TYPE_CHECKING

from raftkv.errors import IdentityRefused, JournalDamaged
from raftkv.model import Member
from tests.model.history import Violation
from tests.model.workload import Workload
from tests.sim.program.node import Clone, Node
from tests.sim.program.service import is_ready, start_witnesses

if TYPE_CHECKING:
    from tests.sim.program.world import World

PATIENCE_S = 10.0  # For each step that the manual says to wait for.
POLL_S = 0.05


class Operator:
    def __init__(self, workload: Workload, name: str, rng: random.Random) -> None:
        self._world: World = workload.cluster
        self._rng = rng
        self._nodes = list(self._world.nodes.values())

    async def run(self) -> None:
        world = self._world
        await start_witnesses(world)
        for task in world.shape.plot:
            await asyncio.sleep(self._rng.uniform(0.3, 0.8))
            world.log("operator begins to", task)
            world.counts[task.replace("_", " ")] += 1
            await getattr(self, f"_{task}")()
        await asyncio.sleep(1.0)
        world.finish_early()

    # --- tasks ----------------------------------------------------------------------------------------------

    async def _hand_over(self) -> None:
        async with self._world.client(timeout_s=3.0) as client:
            for _ in range(8):
                await client.transfer_leadership(self._rng.choice((None, *self._world.nodes)))
                await asyncio.sleep(self._rng.uniform(0.0, 0.4))

    async def _restart_in_turn(self) -> None:
        for node in self._rng.sample(self._nodes, len(self._nodes)):
            await self._restart(node, move=False)

    async def _move_one(self) -> None:
        await self._restart(self._rng.choice(self._nodes), move=True)

    async def _move_a_needed_one(self) -> None:
        """Moves a member while so many others are down that no leader can be elected without it."""
        outage = self._world.promises.excuse()
        moved, *absent = self._rng.sample(self._nodes, len(self._nodes) // 2 + 1)
        for node in (*absent, moved):
            await self._stop(node)
        await self._until(lambda: self._world.leader is None, "service", "the leader to step down")
        self._start(moved, move=True)
        await self._await_ready(moved)
        for node in absent:
            self._start(node, move=False)
        await self._await_ready(*self._nodes)
        self._world.promises.end(outage)

    async def _move_all(self) -> None:
        """Restarts all nodes with new addresses, as when TLS is turned on."""
        outage = self._world.promises.excuse()
        for node in sorted(self._nodes, key=lambda node: node.is_leader):
            await self._stop(node)
        for node in self._nodes:
            _move(node)
        for node in self._nodes:
            node.configured = tuple(each.member for each in self._nodes)
            self._start(node, move=False)
        await self._await_ready(*self._nodes)
        self._world.promises.end(outage)

    async def _remove_one(self) -> None:
        """Removes a member while it serves clients, and adds it again with its disk."""
        world, node = self._world, self._rng.choice(self._nodes)
        away = world.promises.excuse(node=node.name, tells_truth=True)
        world.record_fault(0.0)
        async with world.client(timeout_s=3.0) as client:
            await client.remove_member(node.name)
            await self._until(lambda: node.process is None, "membership", f"{node.name} to stop")
            member = node.member
            await client.add_member(
                node.name, peer=member.peer, client_url=member.client_url, auto_promote=True
            )
        self._start(node, move=False)
        await self._await_ready(node)
        await self._until(
            lambda: world.committed is not None and node.name in world.committed.voters,
            "membership",
            f"{node.name} to become a voter",
        )
        world.promises.end(away)

    async def _start_a_clone(self) -> None:
        world = self._world
        clone = Clone(world, self._rng.choice(self._nodes), keeps_addresses=self._rng.random() < 0.5)
        clone.start()
        await self._until(lambda: clone.process is None, "clone", "the clone to stop")
        if not isinstance(clone.failure, IdentityRefused):
            raise Violation("clone", f"the clone stopped with {clone.failure!r}")
        await self._await_addresses()

    async def _start_an_old_copy(self) -> None:
        """The worst case: a bare majority commits writes and stops. One of its members returns with an old
        copy of its disk, and meets only the nodes that lack those writes, which have restarted too."""
        world, leader = self._world, self._world.leader
        assert leader is not None
        followers = [node for node in self._nodes if node is not leader]
        self._rng.shuffle(followers)
        original, behind = followers[0], followers[-(len(self._nodes) // 2) :]
        copy = Clone(world, original, keeps_addresses=False)
        await asyncio.sleep(1.0)
        outage = world.promises.excuse()
        for node in behind:
            await self._stop(node)
        await asyncio.sleep(1.0)
        for node in self._nodes:
            await self._stop(node)
        for node in behind:
            self._start(node, move=False)
        copy.start()
        await self._until(lambda: copy.process is None, "old copy", "the old copy to stop")
        if not isinstance(copy.failure, JournalDamaged):
            raise Violation("old copy", f"the old copy stopped with {copy.failure!r}")
        for node in self._nodes:
            self._start(node, move=False)
        await self._await_ready(*self._nodes)
        world.promises.end(outage)

    # --- steps ----------------------------------------------------------------------------------------------

    async def _restart(self, node: Node, *, move: bool) -> None:
        away = self._world.promises.excuse(node=node.name, tells_truth=True)
        await self._stop(node)
        self._start(node, move=move)
        await self._await_ready(node)
        self._world.promises.end(away)

    async def _stop(self, node: Node) -> None:
        node.is_held = True
        self._world.record_fault(0.0)
        node.stop()
        await self._until(lambda: node.process is None, "service", f"{node.name} to stop")

    def _start(self, node: Node, *, move: bool) -> None:
        if move:
            _move(node)
        node.is_held = False
        self._world.record_fault(0.0)
        node.start()

    async def _await_ready(self, *nodes: Node) -> None:
        deadline = self._world.scheduler.now + PATIENCE_S
        for node in nodes:
            while not await is_ready(node.member.client_url):
                if self._world.scheduler.now > deadline:
                    raise Violation("service", f"{node.name} is not ready {PATIENCE_S:g} s after its start")
                await asyncio.sleep(POLL_S)
        if all(node.process is not None for node in self._nodes):
            await self._await_addresses()

    async def _await_addresses(self) -> None:
        def are_recorded() -> bool:
            committed = self._world.committed
            return committed is not None and committed.members == tuple(node.member for node in self._nodes)

        await self._until(are_recorded, "membership", "the member list to show the right addresses")

    async def _until(self, condition: Callable[[], bool], kind: str, what: str) -> None:
        deadline = self._world.scheduler.now + PATIENCE_S
        while not condition():
            if self._world.scheduler.now > deadline:
                raise Violation(kind, f"the operator has waited {PATIENCE_S:g} s for {what}")
            await asyncio.sleep(POLL_S)


def _move(node: Node) -> None:
    node.raft_port += 1
    node.member = Member(node.name, f"{node.host.address}:{node.raft_port}", node.member.client_url)
