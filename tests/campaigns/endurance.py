"""Runs a deployed cluster for an hour, under bursts of load with calm periods between them.

After each burst, the cluster must pass the oracle for recovery. No request may fail in the calm period, and
none of the busy neighbour's at any time. No node may ever exceed its memory limit, and memory must be flat
after the first ten minutes. As root, another program also takes the memory of one node's machine for a while.

The run outlasts --minutes if it needs more samples to judge the memory. Only --once omits that check.

Exits 1 on a violation, and then keeps the nodes' logs and data.
"""

from __future__ import annotations

import argparse
import itertools
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from pathlib import Path
from random import Random
from statistics import median

from raftkv.config.limits import MIB
from tests.deployed.bursts import KINDS, Bursts
from tests.deployed.caller import NotServed
from tests.deployed.cluster import DeployedCluster, deployed
from tests.deployed.machines import Machines
from tests.deployed.neighbour import busy_neighbour, repeating
from tests.deployed.recovery import check_recovery, use_once
from tests.model.history import Violation
from tests.support import needs

CROWDING = "crowded_machine"
CALM_S = 25.0
TEAM_PAUSE_S = 5.0
WARM_UP_S = 600.0
SAMPLES_MIN = 18  # Each third then covers about every kind of burst.
GROWTH_MIB_MAX = 10.0  # The log alone varies by this much between two snapshots.


class Endurance:
    def __init__(self, cluster: DeployedCluster, machines: Machines | None, seed: int, scale: float) -> None:
        self._cluster = cluster
        self._machines = machines
        self._scale = scale
        self._rng = Random(seed)
        self._bursts = Bursts(cluster, self._rng, scale)
        self._resident_mib: dict[str, list[float]] = {node: [] for node in cluster.names}  # after the warm-up
        self._began = time.monotonic()
        self.violations = 0

    def run(self, kinds: Sequence[str], minutes: float | None) -> None:
        """Without `minutes`, runs each kind once. It continues after a violation, to show if that lasts."""
        for kind, node, is_alone in self._plan(kinds, minutes):
            with self._recording(f"during {kind} at {node}"):
                self._disturb(kind, node, is_alone)
            assert self._cluster.running() == list(self._cluster.names), "a node has exited"
            with self._recording(f"recovery from {kind} at {node}"):
                check_recovery(self._cluster, [self._bursts.team])
            with self._recording("in the calm period"):
                self._stay_calm(self._cluster.names)
            self._sample_memory()
        if minutes is not None:
            self._check_memory()

    def _is_finished(self, minutes: float | None) -> bool:
        has_verdict = min(map(len, self._resident_mib.values())) >= SAMPLES_MIN
        return minutes is None or (has_verdict and self._elapsed_s() > 60 * minutes)

    def _plan(self, kinds: Sequence[str], minutes: float | None) -> Iterator[tuple[str, str, bool]]:
        """Each kind moves on to the next node in each round. In every other round the team is alone, because
        a node then does not hold it back."""
        names = self._cluster.names
        for number in itertools.count():
            for kind in self._rng.sample(kinds, len(kinds)):
                if number and self._is_finished(minutes):
                    return
                yield kind, names[(number + kinds.index(kind)) % len(names)], number % 2 == 0

    def _disturb(self, kind: str, node: str, is_alone: bool) -> None:
        cluster = self._cluster
        if kind == CROWDING:
            with self._machines.crowding_out(cluster, node):
                self._log(f"{kind} at {node}")
                check_recovery(cluster, [self._bursts.team], sick=[node])
                self._stay_calm([name for name in cluster.names if name != node])
            return
        with nullcontext() if is_alone else busy_neighbour(cluster):
            outcomes = self._bursts.run(kind, node)
        self._log(f"{kind} at {node}: {outcomes['served']} served, {outcomes['refused']} refused")

    def _stay_calm(self, nodes: Sequence[str]) -> None:
        turns = itertools.cycle(nodes)
        with (
            busy_neighbour(self._cluster),
            repeating(lambda: use_once(self._cluster, self._bursts.team, next(turns)), TEAM_PAUSE_S),
        ):
            time.sleep(CALM_S * self._scale)

    def _sample_memory(self) -> None:
        resident = {node: self._cluster.memory_bytes(node) / MIB for node in self._cluster.names}
        self._log("  memory: " + ", ".join(f"{node} {mib:.0f} MiB" for node, mib in resident.items()))
        if self._elapsed_s() > WARM_UP_S:
            for node, mib in resident.items():
                self._resident_mib[node].append(mib)

    def _check_memory(self) -> None:
        for node, samples in self._resident_mib.items():
            self._log(f"{node} had {self._cluster.memory_bytes(node, peak=True) // MIB} MiB at its peak")
            report = self._violate if growth(samples) > GROWTH_MIB_MAX else self._log
            report(f"{node} grew by {growth(samples):.1f} MiB after the warm-up")

    @contextmanager
    def _recording(self, step: str) -> Iterator[None]:
        try:
            yield
        except (Violation, NotServed) as error:
            self._violate(f"{step}: {error}")

    def _violate(self, evidence: str) -> None:
        self.violations += 1
        self._log(f"VIOLATION {evidence}")

    def _log(self, text: str) -> None:
        print(f"{self._elapsed_s():6.0f} s  {text}", flush=True)

    def _elapsed_s(self) -> float:
        return time.monotonic() - self._began


def growth(samples: Sequence[float]) -> float:
    """Compares the last third with the first. Medians ignore the rise and fall that each burst causes."""
    third = len(samples) // 3
    return median(samples[-third:]) - median(samples[:third])


def main() -> int:
    kinds = [*KINDS, CROWDING] if needs.has("mounts") else list(KINDS)
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--minutes", type=float, default=60.0, help="how long to run (60)")
    parser.add_argument("--once", action="store_true", help="run each burst once, and check only recovery")
    parser.add_argument("--seed", type=int, default=0, help="decides the order of the bursts (0)")
    parser.add_argument("--only", action="append", choices=kinds, help="only this kind of burst")
    parser.add_argument("--scale", type=float, default=1.0, help="the size of bursts and calm periods (1)")
    options = parser.parse_args()

    directory = Path(tempfile.mkdtemp(prefix="raftkv-endurance-"))
    print(f"seed {options.seed}, data in {directory}", flush=True)
    machines = Machines(directory) if CROWDING in kinds else None
    with deployed(directory, command_prefix=machines and machines.command_prefix) as cluster:
        endurance = Endurance(cluster, machines, options.seed, options.scale)
        endurance.run(options.only or kinds, None if options.once else options.minutes)
    print(f"violations {endurance.violations}")
    if endurance.violations:
        return 1
    shutil.rmtree(directory)
    return 0


if __name__ == "__main__":
    sys.exit(main())
