"""Simulates commit delays, and faults during them. Ordinary clients are too few and too slow to cause one."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from raftkv.raft.requests.commit_delay import INTERVAL_S_MAX, WRITERS_MIN
from tests.campaigns.linearizability import CompareAndSet
from tests.sim.client import Client, Request
from tests.sim.faults import KINDS, Fault
from tests.sim.invariants import Violation
from tests.sim.node import NodeHost, NodeProcess, run_node
from tests.sim.scheduler import Owner
from tests.sim.world import Result, World


class Writer(Client):
    """Each write expects the previous one. A key of its own keeps the history cheap to check."""

    def _draw(self) -> Request:
        previous = b"%d" % self._number if self._number else None
        self._number += 1
        self._think_s = 0.05 if self._rng.random() < 0.05 else 0.0001  # Sometimes, the leader waits in vain.
        call = CompareAndSet(previous, b"%d" % self._number)
        return Request(self.name.encode(), call, f"{self.name}/{self._number}".encode())


class BusyProcess(NodeProcess):
    _world: BusyWorld
    _timers = 0

    def after(self, delay_s: float, callback: Callable[[], None]) -> None:
        def expired() -> None:
            self._timers -= 1
            callback()

        if delay_s > INTERVAL_S_MAX / 2:
            raise Violation("commit delay", f"{self.name} waits for {delay_s} s")
        self._timers += 1
        super().after(delay_s, expired)
        self._world.delay_started(delay_s)

    def check_queue(self) -> None:
        """A tick would hide a stalled queue from the clients, so this looks at the engine."""
        engine = self.engine
        will_advance = self._timers or engine.syncs.timer.running or engine._advance_is_due
        if engine.core.leading and engine.proposals._waiting and not will_advance:
            raise Violation("commit delay", f"the writes on {self.name} wait for the next tick")


class BusyHost(NodeHost):
    def __init__(self, world: World, name: str) -> None:
        super().__init__(world, name)
        self.job_factor = 1.0  # No delay follows a slow commit.

    def start(self, owner: Owner) -> BusyProcess:
        return BusyProcess(self._world, owner, self)


class BusyWorld(World):
    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, duration_s=2.0, **options)
        self.network.delay_ms = (0.02, 0.2)
        self._fault_rng = self.rng("faults during delays")
        for name in (f"w{number}" for number in range(2 * WRITERS_MIN)):
            wiring = (self.scheduler, self.names, self._leader_or, self.history, self.log)
            self.clients.append(Writer(name, self.rng(name), *wiring, idempotency=True))

    def _leader_or(self, name: str) -> Any:
        return self.processes[self._leader() or name]

    def _inject(self, fault: Fault) -> None:
        """Skips the usual schedule, under which a leader is seldom busy for long."""

    def delay_started(self, delay_s: float) -> None:
        self.counts["commit delays"] += 1
        if self._fault_rng.random() < 0.05:
            self.scheduler.after(self._fault_rng.uniform(0.0, delay_s), None, self._interrupt_delay)

    def _interrupt_delay(self) -> None:
        rng = self._fault_rng
        if not self.settling:
            self.counts["faults during a delay"] += 1
            kind = rng.choice(("transfer", "contest", rng.choice(list(KINDS))))
            super()._inject(Fault(self.scheduler.now, kind, rng.uniform(0.0, 0.3), rng.getrandbits(32)))

    def _after_event(self, owner: Owner) -> None:
        super()._after_event(owner)
        if isinstance(process := self.processes[owner.name], BusyProcess):
            process.check_queue()


def run_busy_writers(seed: int, nodes: int, transcript: Callable[[str], None] | None = None) -> Result:
    return run_node(seed, nodes, transcript, world_class=BusyWorld, host_of=BusyHost)
