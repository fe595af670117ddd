"""Runs in which slowness never heals: `scripts/campaigns/simulate.py --program --slow`.

A run whose faults heal can't find a livelock, because the healing ends it. Here each seed draws conditions
from the range that docs/reference/cluster.md promises, and keeps them to the end. The nodes have the default
settings. `slow_operator.py` has what happens to them, and the oracles.
"""

from __future__ import annotations

import itertools
import random
import socket
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

from raftkv.config.limits import Limits
from tests.model.checker import check
from tests.model.history import Violation
from tests.sim.program.network import Link
from tests.sim.program.node import RAFT_PORT
from tests.sim.program.shape import Shape
from tests.sim.program.slow_operator import EPISODES, SlowOperator
from tests.sim.program.world import World, run_program
from tests.sim.world import Result

RUN_S_MAX = 600.0
DOMAIN = ".test"


@dataclass(frozen=True, slots=True)
class Conditions:
    """Like a `Shape`, they depend only on the seed."""

    episode: str
    round_trip_s: float
    bytes_per_s: float
    sync_s: float
    lookup_s: float
    has_proxies: bool
    is_uneven: bool  # Some links and disks are faster than the above.
    begin_late: bool  # They begin under open connections and a held lock.

    @classmethod
    def of(cls, seed: int) -> Conditions:
        rng = random.Random(f"{seed} conditions")
        episode = EPISODES[seed % len(EPISODES)]
        return cls(
            episode=episode,
            round_trip_s=rng.choice((0.002, rng.uniform(0.02, 0.3), 0.3)),
            bytes_per_s=rng.choice((1, 1.5, 20, 400)) * 1e6 / 8,
            sync_s=rng.choice((0.0, 0.0, rng.uniform(0.1, 1.0), 1.0)),
            lookup_s=rng.choice((0.0, rng.uniform(0.3, 5.0), 5.0)),
            has_proxies=rng.random() < 0.5,
            is_uneven=rng.random() < 0.3,
            begin_late=rng.random() < 0.5 or episode == "catch_up",
        )


class SlowWorld(World):
    def __init__(
        self,
        seed: int,
        nodes: int,
        directory: Path,
        transcript: Callable[[str], None] | None,
        *,
        read_lease: bool,
    ) -> None:
        self.conditions = conditions = Conditions.of(seed)
        shape = replace(
            Shape.of(seed),
            scenario="calm",
            plot=("no_store",) if conditions.episode == "flaky_store" else (),
            token="",
            route="forward",
            read_lease=read_lease,
            election_timeout_ms=500,
            heartbeat_ms=100,
            snapshot_entries_max=30 if conditions.episode == "catch_up" else 100_000,
            segment_bytes_max=1 << 18,
            limits=Limits(),
            thresholds={},
            values=None,
        )
        with mock.patch.object(Shape, "of", return_value=shape):
            super().__init__(seed, nodes, directory, transcript)
        for node in self.nodes.values():
            node.host.has_proxy = conditions.has_proxies
            node.member = replace(node.member, peer=f"{node.name}{DOMAIN}:{RAFT_PORT}")
        self.founders = tuple(node.member for node in self.nodes.values())

    def run(self) -> None:
        self.log(self.conditions)
        self.counts[self.conditions.episode.replace("_", " ")] += 1
        if not self.conditions.begin_late:
            self.slow_down()
        with mock.patch.object(socket, "getaddrinfo", self._look_up):
            for node in self.nodes.values():
                node.start()
            self.start_client("operator", SlowOperator)
            while self.clients:
                if self.scheduler.now > RUN_S_MAX:
                    raise Violation("progress", f"the run did not end: {self._describe()}")
                self._until(self.scheduler.now + 0.1)
        check(self.history)

    def slow_down(self) -> None:
        """Begins the conditions, unless they hold already."""
        conditions, network, rng = self.conditions, self.network, self.rng_of("unevenness")
        if network.links:
            return
        self.log("the conditions begin")

        def share() -> float:
            return rng.choice((1.0, rng.random())) if conditions.is_uneven else 1.0

        for node in self.nodes.values():
            node.host.sync_s, node.host.lookup_s = conditions.sync_s * share(), conditions.lookup_s
        for pair in itertools.combinations(self.nodes, 2):
            distance_s = conditions.round_trip_s / 2 * share()
            for path in (pair, pair[::-1]):
                network.distance_s[path], network.links[path] = distance_s, Link(conditions.bytes_per_s)

    def _look_up(self, host: str, port: int | None, *_: Any, **__: Any) -> list[tuple[Any, ...]]:
        address = self.nodes[host.removesuffix(DOMAIN)].host.address if host.endswith(DOMAIN) else host
        return [(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (address, port or 0))]


def run_slow(
    seed: int, nodes: int, transcript: Callable[[str], None] | None = None, *, read_lease: bool = False
) -> Result:
    return run_program(seed, nodes, transcript, partial(SlowWorld, read_lease=read_lease))
