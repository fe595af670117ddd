"""Clients repeat writes under long-lived idempotency keys for days, through crashes and a restore.

Each order increments a counter of its own, so within its key's lifetime every response must say 1. That also
holds after a restore, which loses a write and its key together or not at all. In the end, every key must have
expired on every node, although nobody writes any more.

Days of heartbeats would take too long to simulate, so the leader's log clock leaps ahead by hours.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from unittest import mock

from raftkv.client import ClientError
from raftkv.config.limits import Limits
from raftkv.kv.idempotency import IdempotencyTable
from raftkv.kv.long_lived import LongLivedOutcomes
from raftkv.service.writes.long_lived import LongLivedExpiry
from tests.model.history import Violation
from tests.model.workload import Role
from tests.sim.mutants import Edit, read_sources
from tests.sim.program.log import CLOCK_RATE_MAX
from tests.sim.program.recovery_world import Mutant, Unobserved
from tests.sim.program.shape import Shape
from tests.sim.program.world import SETTLE_S, STORE_LAG_S, World, run_program
from tests.sim.world import Result

HOUR_S, DAY_S = 3_600, 86_400
ROUNDS = 10


class Shop(Role):
    cluster: RetryWorld

    async def work(self) -> None:
        world, rng = self.cluster, self.rng
        while not world.stopping:
            if not world.orders or rng.random() < 0.3:
                order = f"order/{rng.randrange(1, 10**12)}"  # It looks like a sequence.
                world.orders[order] = world.elapsed_s, rng.choice((HOUR_S, DAY_S, 3 * DAY_S, 7 * DAY_S))
            else:
                order = rng.choice(list(world.orders))
            with suppress(ClientError):
                await self._send(order, *world.orders[order])
            await asyncio.sleep(0.1)

    async def _send(self, order: str, since_s: float, ttl_s: int) -> None:
        world = self.cluster
        async with world.client(timeout_s=1.0) as client:
            done = await client.incr(order, idempotency_key=order, idempotency_ttl_s=ttl_s)
        age_s = world.elapsed_s - since_s
        if done.value != 1 and age_s < ttl_s:
            raise Violation("applied twice", f"{order} counts {done.value} after {age_s:.0f} of {ttl_s} s")
        world.counts["response"] += 1
        world.counts["replay after a day"] += done.replayed and DAY_S < age_s < ttl_s
        world.counts["replay across the restore"] += (
            done.replayed and done.value == 1 and since_s < world.restored_s
        )


class RetryWorld(World):
    def __init__(
        self, seed: int, nodes: int, directory: Path, transcript: Callable[[str], None] | None
    ) -> None:
        shape = replace(
            Shape.of(seed), scenario="disaster", plot=(), busy=False, values=None, election_timeout_ms=500,
            heartbeat_ms=100, snapshot_entries_max=20, thresholds={"EXPIRED_AT_ONCE": 3}, limits=Limits(),
        )  # fmt: skip
        with mock.patch.object(Shape, "of", return_value=shape):
            super().__init__(seed, nodes, directory, transcript)
        self.orders: dict[str, tuple[float, int]] = {}  # when each was first sent, and its key's lifetime
        self.restored_s = 0.0
        self._leapt_s = 0
        self._rng = self.rng_of("retries")

    @property
    def operations(self) -> int:
        return self.counts["response"]

    @property
    def elapsed_s(self) -> float:
        """No node's log time advances faster than this."""
        return self.scheduler.now * CLOCK_RATE_MAX + self._leapt_s

    def run(self) -> None:
        rng = self._rng
        for _ in range(2):
            self.start_client("shop", Shop)
        disaster = rng.randrange(2, ROUNDS)
        for number in range(ROUNDS):
            self._serve()
            self._leap(rng.randint(1, 24) * HOUR_S)
            self._until(self.scheduler.now + rng.uniform(0.0, 1.5))
            if number == disaster:
                self._restore_all()
            for node in rng.sample(list(self.nodes.values()), rng.choice((0, 1, 1, len(self.nodes)))):
                node.end(power_cut=rng.random() < 0.5)
            self._until(self.scheduler.now + rng.uniform(0.0, 1.0))
        self._serve()
        self.stopping = True
        self._expect("the clients to end", lambda: not self.clients)
        self._until(self.scheduler.now + 5.0)  # Until then, an abandoned write may still commit.
        self._leap(7 * DAY_S)
        self._expect(
            "all keys to expire",
            lambda: (
                not any(node.raft.machine.idempotency.long_lived.holdings for node in self.nodes.values())
            ),
        )

    def _serve(self) -> None:
        for node in self.nodes.values():
            node.start()
        enough = self.operations + 5
        self._expect("responses", lambda: self.operations >= enough)

    def _leaders(self) -> list:
        engines = [node.raft.engine for node in self.nodes.values() if node.formed]
        return [engine for engine in engines if engine.core.leading]

    def _leap(self, seconds: int) -> None:
        self._expect("a leader", lambda: bool(self._leaders()))
        self._leapt_s += seconds
        self.history.clock_jumps_s += seconds
        for engine in self._leaders():
            engine.proposals._log_clock._start_ms += 1000 * seconds

    def _restore_all(self) -> None:
        """The invariants of Raft watch only the first cluster."""
        self._until(self.scheduler.now + self.shape.archive_interval_s + STORE_LAG_S)
        for name, node in self.nodes.items():
            self.lose_disk(node)
            self.nodes[name] = Unobserved(self, node.host, joining=False)
        for node in self.nodes.values():
            self.restore(node)
        self.restored_s = self.elapsed_s

    def _expect(self, what: str, condition: Callable[[], bool]) -> None:
        deadline = self.scheduler.now + SETTLE_S
        while not condition():
            if self.scheduler.now > deadline:
                raise Violation("no progress", f"waited {SETTLE_S:g} s for {what}")
            self._until(self.scheduler.now + 0.1)


def run_retries(seed: int, nodes: int, transcript: Callable[[str], None] | None = None) -> Result:
    return run_program(seed, nodes, transcript, RetryWorld)


MUTANTS = (
    Mutant(
        "key-ends-early",
        "a long-lived key is kept for half of its lifetime",
        (Edit(IdempotencyTable, "keep", "now_ms + ttl_ms", "now_ms + ttl_ms // 2"),),
    ),
    Mutant(
        "holdings-not-loaded",
        "a node that loads a snapshot forgets who holds long-lived keys",
        (Edit(LongLivedOutcomes, "load", 'self.outcomes, b""', 'self.outcomes, b"~"'),),
    ),
    Mutant(
        "idle-keys-stay",
        "long-lived keys expire only while clients write",
        (Edit(LongLivedExpiry, "check", "<= log_time_ms", "<= self._consensus.machine.log_time_ms"),),
    ),
)
read_sources(MUTANTS)
