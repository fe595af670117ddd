"""The scenario "unfit": nodes stay alive, but their machines make them unfit.

It strikes the leader, a follower or all nodes. `service.py` judges what clients see. This module checks where
leadership goes, that the nodes' status tells the truth, and that a full disk is no dead end.
"""

from __future__ import annotations

import asyncio
import random
from typing import TYPE_CHECKING

from tests.model.history import Violation
from tests.model.store import Delete, Put, Range
from tests.model.workload import Workload, Writer, succeeded
from tests.sim.program.network import Host
from tests.sim.program.node import API_PORT, RAFT_PORT, Node
from tests.sim.program.service import PROBE_S, TIMEOUT_S, start_witnesses

if TYPE_CHECKING:
    from tests.sim.program.world import World

STEP_ASIDE_S = 8.0  # From the fault until a fitter node leads, with clocks that run 5% slow.
OBSERVED_S = 3.0
RECOVERY_S = 10.0
MIB = 1 << 20

# ailment -> the defect that the node must report
DEFECTS = {
    "low_disk": "no_room",
    "full_disk": "no_room",
    "low_memory": "no_room",
    "slow_disk": "disk_slow",
    "no_store": "store_unreachable",
    "failing_job": "job_failing",
    "blocked_api": "",  # It can't know, and the others don't need that port.
    "blocked_raft": "",  # It can send but not receive, so it loses its leader or its followers.
}
# A leader with one of these fails requests. If all nodes have it, they all stay ready.
# See docs/reference/cluster.md.
HARMFUL = ("low_disk", "full_disk", "slow_disk")


class Affliction(Writer):
    def __init__(self, workload: Workload, name: str, rng: random.Random) -> None:
        super().__init__(workload, name, rng)
        self._world: World = workload.cluster
        self.abandon_probability = 0.0

    async def work(self) -> None:
        world, rng = self._world, self.rng
        ailment, target = world.shape.plot
        await start_witnesses(world)
        await asyncio.sleep(rng.uniform(0.5, 1.0))
        leader = world.leader
        assert leader is not None
        term, nodes = leader.term, list(world.nodes.values())
        follower = rng.choice([node for node in nodes if node is not leader])
        victims = {"leader": [leader], "follower": [follower], "all": nodes}[target]
        self._strike(ailment, victims, strikes_leader=leader in victims)
        await asyncio.sleep(STEP_ASIDE_S + OBSERVED_S)
        if ailment != "blocked_raft":  # Its reports still arrive, but it gets none.
            self._check_status(ailment, victims)
        self._check_leadership(term, leader if target == "leader" and ailment != "blocked_api" else None)
        if ailment == "low_memory" and target == "all":
            await self._check_only_growth_stops()
        if ailment == "full_disk":
            await self._check_recovery(victims)
        world.finish_early()

    async def _check_only_growth_stops(self) -> None:
        put = await self.call(Put("witness/new", "v"))
        delete = await self.call(Delete(Range.prefix("witness/")))
        if succeeded(put) or not succeeded(delete):
            raise Violation("memory", f"all voters are short of memory, and yet: {put}; {delete}")

    async def _check_recovery(self, victims: list[Node]) -> None:
        """Nodes without a free byte must start again and accept a delete. The auditor checks their data."""
        world = self._world
        world.promises.excuse()
        world.record_fault(RECOVERY_S)
        for node in victims:
            node.end(power_cut=self.rng.random() < 0.5)
            node.host.disk_free = 0
            node.start()
        deadline = world.scheduler.now + RECOVERY_S
        for node in victims:
            while not succeeded(
                await self.call(Delete(Range.prefix("witness/")), node=node.member.client_url)
            ):
                if world.scheduler.now > deadline:
                    raise Violation("recoverability", f"no key can be deleted through {node.name}")
                await self.pause(0.1)

    def _strike(self, ailment: str, victims: list[Node], *, strikes_leader: bool) -> None:
        world = self._world
        world.log("afflict", *(node.name for node in victims), "with", ailment)
        world.counts[ailment.replace("_", " ")] += 1
        lasts_s = STEP_ASIDE_S + OBSERVED_S + 1.0
        world.record_fault(lasts_s)
        if DEFECTS[ailment] == "no_room":
            world.history.lacks_room_since = world.scheduler.now
        if ailment == "low_memory" and len(victims) > 1:  # The data stops growing, as documented.
            world.promises.excuse(lasts_s)
        elif ailment in HARMFUL and strikes_leader:
            world.promises.excuse(STEP_ASIDE_S if len(victims) == 1 else lasts_s)
        sync_s = self.rng.uniform(0.7, 4.0)
        for node in victims:
            _afflict(node.host, ailment, sync_s)
            if ailment == "blocked_raft":
                world.promises.excuse(TIMEOUT_S, node="" if strikes_leader else node.name)
                world.promises.excuse(node=node.name, tells_truth=True)
                world.record_disruption(node.name, lasts_s)
            if ailment == "blocked_api":
                world.promises.excuse(PROBE_S, node=node.name)  # for the requests under way
                world.promises.excuse(node=node.name, tells_truth=True)
                world.record_disruption(node.name, lasts_s)

    def _check_status(self, ailment: str, victims: list[Node]) -> None:
        defects = (DEFECTS[ailment],) if DEFECTS[ailment] else ()
        expected = {name: defects if node in victims else () for name, node in self._world.nodes.items()}
        for node in self._world.nodes.values():
            assert node.raft is not None
            assert node.process is not None
            with node.process.as_running():
                reported = {peer.name: peer.unfit for peer in node.raft.status().peers}
            if reported != expected:
                raise Violation("fitness", f"{node.name} reports {reported} instead of {expected}")

    def _check_leadership(self, term: int, unfit_leader: Node | None) -> None:
        leader = self._world.leader
        if leader is None or leader is unfit_leader:
            raise Violation("fitness", "no fit node has taken over")
        elections = leader.term - term
        if elections != (unfit_leader is not None):
            raise Violation("fitness", f"there were {elections} elections")


def _afflict(host: Host, ailment: str, sync_s: float) -> None:
    match ailment:
        case "low_disk":
            host.disk_free = 30 * MIB
        case "full_disk":
            host.disk_free = 0
        case "low_memory":
            host.memory_available = 10 * MIB
        case "slow_disk":
            host.sync_s = sync_s
        case "no_store":
            host.reaches_store = False
        case "failing_job":
            host.reads_memory = False
        case "blocked_api" | "blocked_raft":
            host.blocked_port = API_PORT if ailment == "blocked_api" else RAFT_PORT
            for end in host.network.remote_connections:
                if end.names[1] == (host.address, host.blocked_port):
                    host.network.reset(end)
