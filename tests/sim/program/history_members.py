"""Members that disagree with each other, in the runs of `history_world.py`, and the oracle for them.

A rollback may spare a minority of the disks, whose members return later. Or it hits only a minority, or one
member's state is corrupted in memory. Such a member is a *suspect*, and a client keeps reading from it.

- A suspect leads, is ready and serves linearizable reads only with a state of the live history.
- Once the members have had time to compare a corrupt state, it serves no stale reads either.
- Each suspect either catches up or is taken out of service, and then the advice in its message works.
- No other member stops or is contradicted, and neither is a suspect that only lags.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from functools import partial
from typing import TYPE_CHECKING, Any

from raftkv.client import ClientError
from raftkv.errors import READMIT
from raftkv.kv.operations import Put
from raftkv.node import history_comparison, links, raft_node, rollback_detection
from raftkv.raft import engine
from raftkv.raft.health import agreement
from tests.campaigns.plain_http import NoResponse, NotSent
from tests.model.history import Violation
from tests.model.protocol import Attempt
from tests.model.workload import Role
from tests.sim.mutants import Edit, read_sources
from tests.sim.program.node import Node
from tests.sim.program.recovery_world import Mutant

if TYPE_CHECKING:
    from tests.sim.program.history_world import HistoryWorld

COMPARED_S = 3 * agreement.HASH_INTERVAL_S


class Members:
    def __init__(self, world: HistoryWorld) -> None:
        self._world = world
        self._rng = world.rng_of("members")
        self.suspects: list[Node] = []
        self.corrupt: Node | None = None  # a suspect whose state the members have had time to compare
        self._is_corrupted = False  # from the moment of that fault
        self._spared: list[Node] = []  # They are held down until `bring_back`.
        self._lagging: list[Node] = []  # the spared members that have nothing that the rollback undid
        self._served: dict[tuple[int, bytes], str] = {}  # by index and state hash, what a suspect did with it

    # --- the oracle -----------------------------------------------------------------------------------------

    def observe(self, node: Node) -> None:
        """Call this after each turn of a node that has formed."""
        if node in self.suspects:
            if node.core.leading:
                self.note_service(node, "led")
        elif node.engine.agreement.contradiction:
            self._world.violation = Violation("false alarm", node.engine.agreement.contradiction)

    def may_stop(self, node: Node) -> bool:
        return node in self.suspects and node not in self._lagging and READMIT in str(node.failure)

    def note_service(self, node: Node, what: str) -> None:
        """A state is judged later, because the suspect may be the first to have applied it."""
        is_undetected = self._is_corrupted and node is not self.corrupt
        if node.formed and not is_undetected:
            state = node.core.last_applied, node.engine.machine.state_hash
            self._served.setdefault(state, f"{node.name} {what}")

    def _check_service(self) -> None:
        for (index, state_hash), what in self._served.items():
            if self._world.oracle.hashes.get(index) != state_hash:
                raise Violation("wrong member", f"{what} with a state {index} that the cluster never had")
        self._served.clear()

    def _judge(self) -> None:
        """Waits for a verdict on each suspect, and replaces those that are out of service."""
        world = self._world

        def is_out(node: Node) -> bool:
            return node.is_held or (node.formed and bool(node.engine.agreement.contradiction))

        def is_decided(node: Node) -> bool:
            if node.formed and node.raft.keeps_up:
                self.note_service(node, "was ready")
                return True
            return is_out(node)

        world._end_faults()
        world._pass(COMPARED_S)
        world._wait_for(lambda: all(map(is_decided, self.suspects)), "a verdict on the suspects")
        world._pass(1.0)
        self._check_service()
        for node in filter(is_out, self.suspects.copy()):
            self._readmit(node)
        self.suspects, self._lagging, self.corrupt, self._is_corrupted = [], [], None, False

    def _readmit(self, node: Node) -> None:
        world, disk = self._world, node.disk
        world.counts["readmitted member"] += 1
        node.lose_disk()
        node.is_held = False
        self.suspects.remove(node)
        world.start_client("replacer", partial(Replacer, node=node, disk=disk))

        def votes() -> bool:
            return node.formed and node.core.members.is_voter and node.raft.keeps_up

        world._wait_for(votes, f"{node.name} to be readmitted")
        node.joining = False

    # --- the faults -----------------------------------------------------------------------------------------

    def _suspect(self, nodes: list[Node]) -> None:
        self.suspects = nodes
        for node in nodes:
            self._world.start_client("reader", partial(Reader, node=node))

    def _minority(self) -> list[Node]:
        nodes = list(self._world.nodes.values())
        return self._rng.sample(nodes, self._rng.randint(1, len(nodes) // 2)) if len(nodes) > 2 else []

    def choose_spared(self) -> list[Node]:
        """Returns the members that a rollback will spare. Call it just before the disks are copied."""
        self._spared = self._minority() if self._rng.random() < 0.6 else []
        if self._spared and self._rng.random() < 0.2:
            self._lagging = self._spared[:1]
            self._lagging[0].end(power_cut=True)
            self._lagging[0].is_held = True
        return self._spared

    def hold_spared(self) -> None:
        for node in self._spared:
            node.is_held = True

    def bring_back(self) -> None:
        """The spared members return once the others have continued. Sometimes one of those is down then."""
        world, spared, self._spared = self._world, self._spared, []
        if not spared:
            return
        world.counts["rolled back a majority"] += 1
        world._start_all()
        others = [node for node in world.nodes.values() if node not in spared]
        world._wait_for(lambda: all(node.formed and node.raft.keeps_up for node in others), "the majority")
        if self._rng.random() < 0.4:
            self._rng.choice(others).end(power_cut=True)
        self._suspect(spared)
        for node in spared:
            node.is_held = False
            node.start()
        world._pass(self._rng.choice((0.3, 4.0)))
        self._judge()

    def disturb(self) -> None:
        """Call this while the cluster is healthy."""
        if len(self._world.nodes) > 2 and self._rng.random() < 0.6:
            self._world._take(self._rng.choice((self.roll_back_a_minority, self.corrupt_a_state)))
            self._judge()

    def roll_back_a_minority(self) -> None:
        world, nodes, disks = self._world, self._minority(), {}
        for node in nodes:
            shutil.copytree(node.directory, node.directory.with_suffix(".copy"))
            disks[node] = {marker: disk.clone() for marker, disk in node.host.disks.items()}
        if self._rng.random() < 0.5:
            world._elect()
        world._pass(3.0)
        for node in nodes:
            node.end(power_cut=True)
            shutil.rmtree(node.directory)
            node.directory.with_suffix(".copy").rename(node.directory)
            node.host.disks = disks[node]
        self._suspect(nodes)
        world._start_all()

    def corrupt_a_state(self) -> None:
        """Until the next round, nobody can know, and a leader could pass its state on. So the stores are down
        for that time, and no member needs a snapshot."""
        world = self._world
        world._wait_for(
            lambda: all(each.formed and each.raft.keeps_up for each in world.nodes.values()), "all"
        )
        node = self._rng.choice((world.leader, *world.nodes.values())) or world.nodes["n1"]
        for place in world.in_use:
            place.is_down = True
        self._is_corrupted = True
        self._suspect([node])
        machine = node.engine.machine
        machine.apply(machine.applied_index, machine.log_time_ms, Put(b"planted", b""))
        world._pass(COMPARED_S)
        self.corrupt = node
        world._end_faults()
        for _ in range(2):
            self._rng.choice((world._elect, world._restart, world._request_snapshot))()
            world._pass(2.0)


class Reader(Role):
    cluster: HistoryWorld

    def __init__(self, *arguments: Any, node: Node) -> None:
        super().__init__(*arguments)
        self._node = node

    async def work(self) -> None:
        members, node = self.cluster.members, self._node
        while node in members.suspects:
            await self.pause(0.1)
            paths = ["/readyz", "/v1/kv/0", *["/v1/kv/0?consistency=stale"] * (node is members.corrupt)]
            path = self.rng.choice(paths)
            with contextlib.suppress(NotSent, NoResponse):
                response = await self.rest.http(Attempt(node.member.client_url, 0.5, 1.0), "GET", path, {})
                if response.status in (200, 404) and node in members.suspects:
                    members.note_service(node, f"served {path}")


class Replacer(Role):
    """Acts like `raftkv member replace`, and then starts the node."""

    cluster: HistoryWorld

    def __init__(self, *arguments: Any, node: Node, disk: str) -> None:
        super().__init__(*arguments)
        self._node, self._disk = node, disk

    async def work(self) -> None:
        world, member = self.cluster, self._node.member
        async with world.client(timeout_s=2.0) as client:
            while True:
                leader = world.leader
                disk = (
                    self._disk if leader is None else leader.core.committed_membership.instance(member.name)
                )
                if disk not in (self._disk, None):
                    break
                with contextlib.suppress(ClientError):
                    if disk is None:
                        await client.add_member(
                            member.name, peer=member.peer, client_url=member.client_url, auto_promote=True
                        )
                    elif leader is not None:
                        await client.remove_member(member.name)
                await asyncio.sleep(0.2)
        self._node.start()


MUTANTS = (
    Mutant(
        "members-ignore-epochs",
        "a member with another history takes the leader's log for its own",
        (Edit(history_comparison, "find_difference", "None not in epochs and", "False and"),),
        seed=1,
    ),
    Mutant(
        "one-member-stops-another",
        "a member stops for the first peer with another history",
        (
            Edit(
                history_comparison.HistoryComparison,
                "opposing_majority",
                "is_majority(opposing, voters)",
                "opposing",
            ),
        ),
        seed=1,
    ),
    Mutant(
        "strangers-are-heard",
        "two members with different histories elect a leader together",
        (Edit(links.Links, "_on_message", "peer.name in rollback.histories.strangers", "False"),),
        seed=5,
    ),
    Mutant(
        "abandoned-watermarks-count",
        "a returning member stops the majority that has continued without it",
        (
            Edit(
                rollback_detection.RollbackDetector,
                "on_watermarks",
                "peer.name in histories.strangers",
                "histories.opposing_majority()",
            ),
        ),
        seed=1,
    ),
    Mutant(
        "divergence-is-only-an-alarm",
        "a member whose state a majority contradicts stays in service",
        (Edit(agreement.Agreement, "_compare", "if not self.contradiction:", "if False:"),),
        seed=2,
    ),
    Mutant(
        "contradicted-member-serves-stale-reads",
        "only the read barrier checks for a contradiction",
        (Edit(raft_node.RaftNode, "check_formed", "self.engine.agreement.contradiction", "False"),),
        seed=2,
    ),
    Mutant(
        "contradicted-member-leads",
        "a leader stays in office, or is elected again, although a majority contradicts its state",
        (
            Edit(engine.Engine, "_advance", "self.agreement.is_newly_contradicted", "False"),
            Edit(agreement.Agreement, "contradict", "may_campaign = False", "may_campaign = True"),
        ),
        seed=13,
    ),
)
read_sources(MUTANTS)
