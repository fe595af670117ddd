"""A cluster is replaced by a recovered one, or gets a copy. Then its machines come and go.

- **A recovery.** The operator recovers from one disk. The other machines come back, and are still a majority
  of the old cluster. A client that has used the new cluster must never be served by the old one. Once the
  old members have met the new cluster, they must stay down, also while that restarts.
- **A copy.** The recovered disk runs on another machine, with the original's members, so it dials them. None
  of them may stop.

The invariants of Raft watch the first cluster only.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from unittest import mock

from click import testing

from cluster.commands.members.recover import recover
from raftkv.api.pipeline.authentication import AccessControl
from raftkv.client import ClientError
from raftkv.config.limits import Limits
from raftkv.errors import ClusterReplaced
from raftkv.node import succession
from tests.model.history import Violation
from tests.model.workload import Role
from tests.sim import mutants
from tests.sim.mutants import Edit, read_sources
from tests.sim.program.node import Node
from tests.sim.program.process import Process
from tests.sim.program.shape import Shape
from tests.sim.program.world import SETTLE_S, World, run_program
from tests.sim.world import Result

RESTARTS = 8


class Unobserved(Node):
    """A node that the invariants don't watch, and that nobody starts again if it exits."""

    def observe(self) -> None: ...
    def on_formed(self) -> None: ...

    def _ended(self, process: Process, code: int) -> None:
        self.end(power_cut=False)


class Application(Role):
    """Writes numbered keys, with one client that keeps the endpoints of all machines. A single key would not
    do, because a write that has timed out may still be applied after the next one."""

    cluster: RecoveryWorld

    async def work(self) -> None:
        world, number = self.cluster, 0
        async with world.client(timeout_s=1.0) as client:
            while not world.stopping:
                with suppress(ClientError):
                    number += 1
                    await client.put(f"count/{number}", "")
                    world.acknowledged = number
                await asyncio.sleep(0.1)
                with suppress(ClientError):
                    key = f"count/{world.acknowledged}"
                    if await client.get(key, None) is None and world.acknowledged:
                        raise Violation("old cluster", f"{key} was written, but is missing")
                    world.counts["read"] += 1


class RecoveryWorld(World):
    def __init__(
        self, seed: int, nodes: int, directory: Path, transcript: Callable[[str], None] | None
    ) -> None:
        shape = replace(
            Shape.of(seed), scenario="faults", plot=(), token="", route="forward", busy=False, values=None,
            election_timeout_ms=500, heartbeat_ms=100, thresholds={}, limits=Limits(),
        )  # fmt: skip
        with mock.patch.object(Shape, "of", return_value=shape):
            super().__init__(seed, nodes, directory, transcript)
        self.acknowledged = 0
        self._rng = self.rng_of("recovery")

    @property
    def operations(self) -> int:
        return self.counts["read"]

    def run(self) -> None:
        for node in self.nodes.values():
            node.start()
        self.start_client("application", Application)
        self._await_a_write()
        self._until(self.scheduler.now + self._rng.uniform(0.5, 2.0))
        if self._rng.random() < 0.7:
            self._replace_the_cluster()
        else:
            self._run_a_copy()
        self._await_a_write()

    def _replace_the_cluster(self) -> None:
        self.counts["recovery"] += 1
        for name, node in self.nodes.items():
            node.end(power_cut=True)
            self.nodes[name] = Unobserved(self, node.host, joining=False)
        survivor, *old = self._rng.sample(list(self.nodes.values()), len(self.nodes))
        self._recover(survivor, (survivor,))
        survivor.configured = (survivor.member,)
        self.acknowledged = 0  # A recovery may lose the newest writes.
        survivor.start()
        self._await_a_write()
        self._await_a_write()  # The first may be the late response to an earlier request.

        self._restart_at_random([survivor, *old])
        for node in (survivor, *old):
            node.start()
        self._until(self.scheduler.now + 5.0)
        survivor.end(power_cut=False)
        for node in old:
            node.start()
        self._until(self.scheduler.now + 3.0)
        if running := [node.name for node in old if not isinstance(node.failure, ClusterReplaced)]:
            raise Violation("old cluster", f"{running} did not stay down after meeting their successor")
        survivor.start()

    def _run_a_copy(self) -> None:
        self.counts["copy"] += 1
        original = self._rng.choice(list(self.nodes.values()))
        host = self.network.add_host("copy", "10.0.2.1", self.rng_of("copy"))
        copy = self.clones[host.name] = Unobserved(self, host, joining=False)
        copy.name, copy.member = original.name, replace(copy.member, name=original.name)
        shutil.copytree(original.directory, copy.directory)
        host.disks = {marker: disk.clone() for marker, disk in original.host.disks.items()}
        copy.end(power_cut=True)
        self._recover(copy, (copy, *(node for node in self.nodes.values() if node is not original)))
        for _ in range(3):  # The originals reject it, so it stops.
            copy.start()
            self._restart_at_random(list(self.nodes.values()), times=2)
        for node in self.nodes.values():  # `node_ended` has reported any that has stopped by itself.
            node.start()

    def _recover(self, node: Node, members: tuple[Node, ...]) -> None:
        """Replaces the node's directory by the result of `raftkv cluster recover`."""
        new = node.directory.with_suffix(".new")
        words = ["--unsafe", "--no-strict", f"--from={node.directory}", f"--data-dir={new}"]
        words += [f"--member={each.name}={each.member.peer},{each.member.client_url}" for each in members]
        with node.tool():
            result = testing.CliRunner().invoke(recover, words, catch_exceptions=False)
        if result.exit_code:
            raise Violation("recoverability", f"cluster recover failed: {result.output}")
        shutil.rmtree(node.directory)
        (new if len(members) == 1 else new / node.name).rename(node.directory)

    def _restart_at_random(self, nodes: list[Node], times: int = RESTARTS) -> None:
        for _ in range(times):
            for node in nodes:
                if self._rng.random() < 0.6:
                    node.start()
                else:
                    node.end(power_cut=self._rng.random() < 0.5)
            self._until(self.scheduler.now + self._rng.uniform(0.1, 3.0))

    def _await_a_write(self) -> None:
        before, deadline = self.acknowledged, self.scheduler.now + SETTLE_S
        while self.acknowledged <= before:
            if self.scheduler.now > deadline:
                raise Violation("no progress", f"no write was acknowledged for {SETTLE_S:g} s")
            self._until(self.scheduler.now + 0.1)


def run_recovery(seed: int, nodes: int, transcript: Callable[[str], None] | None = None) -> Result:
    return run_program(seed, nodes, transcript, RecoveryWorld)


class Mutant(mutants.Mutant):
    def can_show(self, seed: int) -> bool:
        return True


MUTANTS = (
    Mutant(
        "old-members-go-on",
        "the members of a replaced cluster ignore its successor",
        (Edit(succession.Succession, "on_dialed", "predecessor is None", "True"),),
    ),
    Mutant(
        "old-members-forget",
        "a replaced member starts again while its successor is down",
        (Edit(succession.Succession, "_record", "replace_file(self._directory / FILE, content)", "None"),),
    ),
    Mutant(
        "client-goes-back",
        "the old cluster serves a client that has used the new one",
        (Edit(AccessControl, "check_cluster", "cluster in head.predecessors.split()", "False"),),
    ),
)
read_sources(MUTANTS)
