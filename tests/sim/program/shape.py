"""The shape of a run: its scenario and the settings of its nodes.

The shape depends only on the seed, not on raftkv's code. A search for a mutant can therefore skip the seeds
that cannot expose it, however the code has changed.
"""

from __future__ import annotations

import itertools
import random
from dataclasses import dataclass, replace

from raftkv.config.limits import Limits
from tests.sim.program import thresholds
from tests.sim.program.values import ValueShape

OUTCOMES_FEW_BYTES = 4_000
TOKEN = f"rkv_administrator_{'0' * 64}"
ABSENCE_PACE = 50.0  # At this pace, a pause that outlasts idempotency keys is cheap to simulate.

# scenario -> relative weight
SCENARIOS = {
    "faults": 9,  # Random faults of all kinds.
    "members": 4,  # Random faults and membership changes.
    "disaster": 1.5,  # Random faults, and a restore from backup halfway through.
    "absence": 0.5,  # A follower is paused for minutes.
    "calm": 1.5,  # No faults, so the checker's strict rules apply.
    "distance": 0.5,  # No faults, high latency between members, and many leases.
    "handovers": 0.5,  # No faults, and leadership transfers more often than a lease's TTL.
    "queue": 0.5,  # The leader fails repeatedly while etcd clients wait for a lock.
    "unheard": 0.5,  # A follower forwards writes and never learns their outcome.
    "partition": 0.5,  # A node with watchers is partitioned from its peers for a long time.
}
# These take a share of the seeds from the others, and run a plot: see `unfit.py`, `planned_work.py`,
# `small_volumes.py`, `claims.py` and `aftermath.py`.
PLOTTED_SCENARIOS = {
    "unfit": 0.05,
    "planned work": 0.05,
    "small volumes": 0.02,
    "claims": 0.08,
    "bursts": 0.03,
}
AILMENTS = ("low_disk", "full_disk", "low_memory", "slow_disk", "no_store", "failing_job", "blocked_api")
TASKS = (
    "hand_over",
    "restart_in_turn",
    "move_one",
    "move_a_needed_one",
    "move_all",
    "remove_one",
    "start_a_clone",
    "start_an_old_copy",
)
CLAIMS = (
    *itertools.product(("hung_disk", "filled_disk", "cut_link"), ("stop", "remove")),
    ("no_ailment", "stop"),
    ("dead", "remove"),
    ("small_memory", "grow"),
)
WITHOUT_FAULTS = ("calm", "distance", "handovers", *PLOTTED_SCENARIOS)
# The share of the runs of each scenario that have `--values-in-store`.
WITH_VALUES = {"faults": 0.2, "members": 0.2, "disaster": 0.5, "calm": 0.3}


@dataclass(frozen=True, slots=True)
class Shape:
    """The limits are small, so that a few requests reach them."""

    scenario: str
    archive_interval_s: float
    token: str  # The administrator's, or "" if the cluster needs none.
    election_timeout_ms: int
    heartbeat_ms: int
    snapshot_entries_max: int
    segment_bytes_max: int
    limits: Limits
    route: str
    read_lease: bool
    busy: bool  # The nodes' event loops take time.
    thresholds: dict[str, float]
    values: ValueShape | None
    plot: tuple[str, ...]

    @property
    def pace(self) -> float:
        """How many times longer than usual everything takes."""
        return ABSENCE_PACE if self.scenario == "absence" else 1.0

    @property
    def duration_s(self) -> float:
        if self.plot:
            return 60.0  # The plot ends the run.
        return {"handovers": 7.0, "partition": 10.0}.get(self.scenario, 4.0) * self.pace

    @property
    def has_store(self) -> bool:
        return self.scenario == "disaster" or "no_store" in self.plot or self.values is not None

    @property
    def keeps_few_outcomes(self) -> bool:
        """If true, most writes with an idempotency key are rejected for the whole run."""
        return self.limits.idempotency_bytes_max == OUTCOMES_FEW_BYTES

    @classmethod
    def of(cls, seed: int) -> Shape:
        rng = random.Random(f"{seed} shape")
        scenario = rng.choices(list(SCENARIOS), list(SCENARIOS.values()))[0]
        scenario, plot = _plot(random.Random(f"{seed} plot")) or (scenario, ())
        pace = ABSENCE_PACE if scenario == "absence" else 1.0
        election_timeout_ms, heartbeat_ms = rng.choice(((200, 40), (200, 40), (500, 100)))
        if scenario == "distance":
            election_timeout_ms, heartbeat_ms = 500, 100
        roomy = scenario in ("distance", "handovers", *PLOTTED_SCENARIOS)
        # Only without faults can the checker tell whether a full table has rejected the right writes.
        few_outcomes = 0.0 if roomy else 0.35 if scenario == "calm" else 0.1
        limits = Limits(
            writes_in_flight_max=10_000 if roomy else rng.choice((2, 5, 10_000, 10_000)),
            batch_in_flight_max=rng.choice((2, 5, 256)),
            timeout_seconds=rng.choice((1, 2, 5)),
            idempotency_bytes_max=OUTCOMES_FEW_BYTES if rng.random() < few_outcomes else 256 << 20,
            history_changes_max=rng.choice((10, 50, 100_000)),
            delete_keys_max=rng.choice((5, 10_000)),
        )
        stream = random.Random(f"{seed} values")
        values = ValueShape.of(stream) if stream.random() < WITH_VALUES.get(scenario, 0) else None
        if values is not None:  # Only values that have left the history can move.
            changes = min(limits.history_changes_max, stream.choice((10, 50, 200)))
            limits = replace(limits, history_changes_max=changes, value_cache_bytes_max=values.cache_bytes)
        small_volumes = thresholds.SMALL_VOLUMES if scenario == "small volumes" else {}
        if small_volumes:
            limits = replace(limits, disk_free_bytes_min=24_000)
        if scenario == "claims":  # A short history would rightly raise an alarm.
            limits = replace(limits, history_changes_max=100_000)
        if "small_memory" in plot:
            limits = replace(limits, memory_available_bytes_min=20_000)
        if scenario == "bursts":
            # Five witnesses must fit, although the first etcd write of each also extends the history.
            limits = replace(limits, connections_max=30, writes_in_flight_max=10, reads_in_flight_max=16)
        return cls(
            scenario=scenario,
            archive_interval_s=rng.choice((0.1, 0.5)),
            # The clients share the token, and after a burst a node must be able to tell them apart.
            token=TOKEN if rng.random() < 0.15 and scenario != "bursts" else "",
            election_timeout_ms=int(election_timeout_ms * pace),
            heartbeat_ms=int(heartbeat_ms * pace),
            snapshot_entries_max=rng.choice((10, 30, 100, 100_000)),
            segment_bytes_max=rng.choice((1024, 4096, 1 << 16)),
            limits=limits,
            # A redirect to a port that is blocked can't work.
            route=rng.choice(("forward", "forward", "forward" if "blocked_api" in plot else "redirect")),
            read_lease=rng.random() < 0.25,
            busy=rng.random() < 0.5,
            thresholds=thresholds.draw(rng) | {"RANGE_KEYS_MAX": limits.delete_keys_max} | small_volumes,
            values=values,
            plot=plot,
        )


def _plot(rng: random.Random) -> tuple[str, tuple[str, ...]] | None:
    """Returns a scenario and its plot: an ailment and whom it strikes, or an operator's tasks."""
    weights = [*PLOTTED_SCENARIOS.values(), 1 - sum(PLOTTED_SCENARIOS.values())]
    match rng.choices([*PLOTTED_SCENARIOS, None], weights)[0]:
        case "unfit":
            ailment = rng.choice(AILMENTS)
            if ailment == "blocked_api" and rng.random() < 0.5:  # The other port, but never of all nodes.
                return "unfit", ("blocked_raft", rng.choice(("leader", "follower")))
            hardest = "all" if ailment == "full_disk" else "leader"
            return "unfit", (ailment, rng.choice((hardest, "leader", "follower", "all")))
        case "planned work":
            return "planned work", tuple(rng.sample(TASKS, 2))
        case "claims":
            return "claims", rng.choice(CLAIMS)
        case "bursts":
            return "bursts", (
                rng.choice(("lists", "writes", "connections")),
                rng.choice(("alone", "among_others")),
            )
        case "small volumes":
            return "small volumes", ("fill", rng.choice(("power cut", "keep running")))
    return None
