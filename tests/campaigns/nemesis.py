"""Injects faults into real nodes under the workload of `tests/model`, whose checker verifies the history.

Each node is a `raftkv serve` process in its own network namespace. The seed determines the schedule: the
kind, time, duration and target of each fault. Faults may overlap. The nodes' timing depends on the machine,
so a seed reproduces the faults but not the run. The history is therefore saved whenever it violates a
guarantee.

The schedule and the quorum calculation are pure functions, and `Campaign` does the I/O.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import shutil
import signal
import statistics
import sys
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from random import Random
from typing import Literal, TypeVar, assert_never

import click

from cluster.local import NodeFailed, find_base_port
from cluster.local.nodes import NO_RESPONSE
from tests.campaigns import network
from tests.campaigns.network import Link, Network, both_ways
from tests.campaigns.traffic import Traffic
from tests.deployed.cluster import DeployedCluster, Team
from tests.deployed.neighbour import busy_neighbour
from tests.deployed.recovery import check_recovery
from tests.model.checker import check
from tests.model.history import Violation
from tests.support.certificates import reissue
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import wait_settled

Kind = Literal[
    "kill", "pause", "stop", "kill_all", "expire", "tls", "isolate", "deaf", "mute", "split", "link", "lossy"
]
Target = Literal["leader", "follower", "any"]

PROCESS_FAULTS: tuple[Kind, ...] = ("kill", "pause", "stop", "kill_all")
TLS_FAULTS: tuple[Kind, ...] = ("expire",)
NETWORK_FAULTS: tuple[Kind, ...] = ("isolate", "deaf", "mute", "split", "link", "lossy")
WEIGHTS: Mapping[Kind, float] = {
    "kill": 5,
    "pause": 3,
    "stop": 2,
    "kill_all": 0.5,
    "expire": 2,
    "isolate": 3,
    "deaf": 2,
    "mute": 2,
    "split": 2,
    "link": 2,
    "lossy": 1,
}
BETWEEN_SECONDS = (1.0, 5.0)  # from one fault's start to the next one's
LASTING_SECONDS = (0.5, 7.0)  # up to longer than an election and than the interval, so faults overlap
CALM_SECONDS = 4.0  # load after all faults have healed, during which writes must resume
RESUME_SECONDS_MAX = 15.0  # for writes to resume after the last fault; an election takes 1 to 2 s
STOP_SECONDS_MAX = 10.0  # the documented limit for a graceful shutdown
READY_SECONDS_MAX = 60.0
EXPIRY_SECONDS = 4.0  # the life of a certificate that is meant to expire; a node loads it within 2 s
SWITCH_SECONDS = 20.0  # for the earlier faults to end, and for turning on TLS
VIOLATIONS_MAX = 20  # After this many, nodes stay down, so that a crash loop can't flood the report.


# --- schedule and quorum (no I/O) ------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Fault:
    """`roll` in [0, 1) decides choices made at injection time, such as which follower to hit."""

    kind: Kind
    at_s: float
    lasting_s: float
    target: Target
    roll: float


def schedule(seed: int, duration_s: float, kinds: Collection[Kind] = tuple(WEIGHTS)) -> list[Fault]:
    """The faults that start within `duration_s`, in order; the last ones may end after it."""
    roll = Random(seed)
    kinds = sorted(kinds)
    faults = []
    at_s = roll.uniform(*BETWEEN_SECONDS)
    while at_s < duration_s:
        (kind,) = roll.choices(kinds, [WEIGHTS[kind] for kind in kinds])
        target: Target = roll.choice(("leader", "leader", "follower", "any"))
        faults.append(Fault(kind, at_s, roll.uniform(*LASTING_SECONDS), target, roll.random()))
        at_s += roll.uniform(*BETWEEN_SECONDS)
    return faults


def turning_on_tls(seed: int, duration_s: float, kinds: Collection[Kind]) -> list[Fault]:
    """Like `schedule`, but turns on TLS after a third of the time. From then on, certificates expire too."""
    plain_s = duration_s / 3
    later = schedule(seed + 1, duration_s - plain_s, (*kinds, *TLS_FAULTS))
    return [
        *schedule(seed, plain_s, kinds),
        Fault("tls", plain_s, 0.0, "any", 0.0),
        *(replace(fault, at_s=plain_s + SWITCH_SECONDS + fault.at_s) for fault in later),
    ]


def victim(fault: Fault, names: Sequence[str], leader: str | None) -> str:
    """Returns the node that the fault targets, or any node if there is no leader."""
    candidates = list(names)
    if leader is not None and fault.target == "leader":
        candidates = [leader]
    elif leader is not None and fault.target == "follower":
        candidates = [name for name in names if name != leader]
    return candidates[int(fault.roll * len(candidates))]


def links_of(fault: Fault, names: Sequence[str], hit: str) -> frozenset[Link]:
    """Returns the links that a network fault affects."""
    others = [name for name in names if name != hit]
    match fault.kind:
        case "isolate":
            return both_ways([hit], others)
        case "deaf":
            return frozenset((other, hit) for other in others)
        case "mute":
            return frozenset((hit, other) for other in others)
        case "split":  # the largest minority that includes the victim
            together = others[: (len(names) - 1) // 2 - 1]
            return both_ways([hit, *together], [name for name in others if name not in together])
        case "link":
            return both_ways([hit], [others[int(fault.roll * len(others))]])
        case "lossy":  # these links only lose packets
            return frozenset(itertools.permutations(names, 2))
    return frozenset()


def has_quorum(names: Sequence[str], working: Collection[str], cut: Collection[Link]) -> bool:
    """Returns whether a majority of running nodes is fully connected, with no link in `cut`."""
    cut = set(cut)
    size = len(names) // 2 + 1
    return any(
        not any(pair in cut for pair in itertools.permutations(group, 2))
        for group in itertools.combinations(sorted(working), size)
    )


# --- results -------------------------------------------------------------------------------------------


@dataclass(slots=True)
class Report:
    nodes: int
    partitions: str  # "yes", or why not
    seconds: float = 0.0
    operations: int = 0
    outcomes: dict[str, int] = field(default_factory=dict)
    revisions: int = 0
    watches: int = 0
    faults: dict[str, int] = field(default_factory=dict)
    gap_condition: str = "with a majority available"  # describes `write_gap_with_majority`
    violations: list[Violation] = field(default_factory=list)
    write_gap: tuple[float, float] = (0.0, 0.0)  # (duration, start), in seconds into the run
    write_gap_with_majority: tuple[float, float] = (0.0, 0.0)
    elections_s: list[float] = field(default_factory=list)  # after kills of the leader with a majority left
    starts_s: list[float] = field(default_factory=list)  # from spawning a node to its first response
    check_s: float = 0.0
    saved: str = ""

    def lines(self) -> Iterator[str]:
        yield f"nodes {self.nodes}, partitions: {self.partitions}, {self.seconds:.0f} s under load"
        yield (
            f"operations {self.operations}, revisions {self.revisions}, watches {self.watches}, "
            f"checked in {self.check_s:.1f} s"
        )
        yield "  " + ", ".join(f"{name} {count}" for name, count in self.outcomes.items())
        yield f"faults {sum(self.faults.values())}"
        yield "  " + ", ".join(f"{name} {count}" for name, count in sorted(self.faults.items()))
        yield (
            "longest write gap {:.2f} s at {:.2f} s; ".format(*self.write_gap)
            + self.gap_condition
            + " {:.2f} s at {:.2f} s".format(*self.write_gap_with_majority)
        )
        for label, times in (
            ("start-up time of a node", self.starts_s),
            ("writes resumed after kill -9 of the leader", self.elections_s),
        ):
            if times:
                median, longest = statistics.median(times), max(times)
                yield f"{label}: median {median:.2f} s, longest {longest:.2f} s, of {len(times)}"
        yield f"violations {len(self.violations)}"
        for violation in self.violations[:20]:
            yield f"  {violation.kind}: {str(violation)[:2000]}"
        if self.saved:
            yield f"history and logs are in {self.saved}"


@dataclass(slots=True)
class Start:
    """A process that has not responded yet, and so does not count toward a majority."""

    spawned: float
    is_disturbed: bool = False  # Another fault has hit it, so its duration is not reported.


CampaignT = TypeVar("CampaignT", bound="Campaign")


# --- the campaign --------------------------------------------------------------------------------------


class Campaign:
    """One cluster, its load and its history. Use it once, within one event loop."""

    def __init__(
        self,
        cluster: LocalCluster,
        links: Network | None,
        *,
        seed: int,
        echo: Callable[[str], None] = print,
    ) -> None:
        self._cluster = cluster
        self._links = links
        self._echo = echo
        self._random = Random(f"load {seed}")
        self._members = list(cluster.founders)
        self._log_bytes: dict[str, int] = {}  # before each node's latest start
        self._state = dict.fromkeys(self._members, "running")  # or paused, stopping, expired, down
        self._starts: dict[str, Start] = {}
        self._cuts: dict[Fault, frozenset[Link]] = {}
        self._began = time.monotonic()
        self._availability: list[
            tuple[float, bool]
        ] = []  # (time, whether a majority is available from then on)
        self._leader: str | None = None  # as of the last fault
        self._leader_kills: list[float] = []  # those that left a majority
        self._traffic = Traffic(cluster, lambda: self._members, seed)
        self.report = Report(len(self._members), "yes" if links else "no")

    async def run_faults(self, faults: Sequence[Fault]) -> Report:
        """Injects the faults under load, lets the cluster recover, and checks the history."""
        await asyncio.to_thread(self._cluster.wait_ready, None, READY_SECONDS_MAX)
        async with self._under_load():
            async with asyncio.TaskGroup() as group:
                injected: list[asyncio.Task[None]] = []
                for fault in faults:
                    if fault.kind == "tls":  # An operator would not begin in the middle of other faults.
                        await asyncio.gather(*injected)
                        await self._inject(fault)
                    else:
                        injected.append(group.create_task(self._inject(fault)))
            await self._heal_all()
            await asyncio.sleep(CALM_SECONDS)
        return await self._verdict()

    async def elections(self, count: int) -> Report:
        """Kills the leader `count` times under load, and waits for full recovery each time."""
        await asyncio.to_thread(self._cluster.wait_ready, None, READY_SECONDS_MAX)
        async with self._under_load():
            for _ in range(count):
                # Vary the phase relative to heartbeats and batches.
                await asyncio.sleep(self._random.uniform(0.5, 1.5))
                leader = await asyncio.to_thread(self._cluster.wait_leader)
                self._kill(leader, leads=True)
                await self._resumed(time.monotonic())
                self._start(leader)
                await self._ready()
        return await self._verdict()

    # --- faults -------------------------------------------------------------------------------------

    async def _inject(self, fault: Fault) -> None:
        await asyncio.sleep(max(0.0, self._began + fault.at_s - time.monotonic()))
        leader = await asyncio.to_thread(self._cluster.leader)
        hit = victim(fault, self._members, leader)
        running = [name for name in self._members if self._state[name] == "running"]
        if fault.kind not in NETWORK_FAULTS and self._state[hit] not in ("running", "paused") and running:
            hit = victim(fault, running, None)  # Otherwise a slow election would cancel the fault.
        self._leader = leader
        match fault.kind:
            case "kill":
                await self._kill_and_restart(hit, fault, leads=hit == leader)
            case "pause":
                await self._pause_and_resume(hit, fault)
            case "stop":
                await self._stop_and_restart(hit, fault)
            case "kill_all":
                await self._kill_all_and_restart(fault)
            case "expire":
                await self._expire_and_renew(hit, fault)
            case "tls":
                await self._turn_on_tls(fault)
            case "isolate" | "deaf" | "mute" | "split" | "link" | "lossy":
                await self._cut_and_heal(hit, fault)
            case _:
                assert_never(fault.kind)

    async def _kill_and_restart(self, name: str, fault: Fault, *, leads: bool) -> None:
        if self._state[name] not in ("running", "paused"):
            return
        self._kill(name, leads=leads)
        await asyncio.sleep(fault.lasting_s)
        self._start(name)

    async def _pause_and_resume(self, name: str, fault: Fault) -> None:
        if self._state[name] != "running":
            return
        self._cluster.pause(name)
        self._set(name, "paused")
        self._count(fault.kind, name)
        await asyncio.sleep(fault.lasting_s)
        if self._state[name] == "paused":  # it may have been killed meanwhile
            self._cluster.resume(name)
            self._set(name, "running")
            self._log(f"resume {name}")

    async def _stop_and_restart(self, name: str, fault: Fault) -> None:
        if self._state[name] != "running":
            return
        self._set(name, "stopping")
        self._count(fault.kind, name)
        started = time.monotonic()
        code = await asyncio.to_thread(self._cluster.stop, name)
        seconds = time.monotonic() - started
        # A node handles SIGTERM before it writes its first line. Until then the signal ends it like a kill.
        silent = self._log_bytes.get(name) == self._cluster.log_path(name).stat().st_size
        if (code != 0 and not (silent and code == -signal.SIGTERM)) or seconds > STOP_SECONDS_MAX:
            self._violate("stop", f"{name} exited with code {code}, {seconds:.1f} s after SIGTERM")
        self._set(name, "down")
        await asyncio.sleep(fault.lasting_s)
        self._start(name)

    async def _expire_and_renew(self, name: str, fault: Fault) -> None:
        """The node's open connections continue, but it can make no new ones, so it counts as unavailable."""
        if self._state[name] != "running":
            return
        self._set(name, "expired")
        self._count(fault.kind, name)
        reissue(self._cluster, name, seconds=EXPIRY_SECONDS)
        await asyncio.sleep(EXPIRY_SECONDS + fault.lasting_s)
        reissue(self._cluster, name)
        deadline = time.monotonic() + READY_SECONDS_MAX
        while await asyncio.to_thread(self._cluster.status, name) is None:
            if time.monotonic() > deadline:
                self._violate("certificate", f"{name} does not respond after its certificate was renewed")
                break
            await asyncio.sleep(0.2)
        self._set(name, "running")
        self._log(f"renew {name}")

    async def _turn_on_tls(self, fault: Fault) -> None:
        """Follows docs/deploy/tls-and-tokens.md: stops all nodes, and starts them with TLS."""
        cluster = self._cluster
        await self._ready()
        self._count(fault.kind, *self._members)
        for name in self._members:
            self._set(name, "down")
        await asyncio.to_thread(cluster.stop_all)
        cluster.tls = True
        assert cluster.client_tls is not None  # That has created the certificates.
        self._traffic.trust(cluster.tls_dir / "ca.pem")
        for name in self._members:
            self._start(name)
        await self._ready()
        deadline = time.monotonic() + READY_SECONDS_MAX
        while (urls := await asyncio.to_thread(self._recorded_urls)) != cluster.api_urls():
            if time.monotonic() > deadline:
                self._violate("tls", f"the members' client URLs are {urls} after TLS was turned on")
                break
            await asyncio.sleep(0.2)

    def _recorded_urls(self) -> list[str]:
        status = self._cluster.status(self._members[0])
        return [] if status is None else [peer["client_url"] for peer in status["peers"]]

    async def _kill_all_and_restart(self, fault: Fault) -> None:
        names = [name for name, state in self._state.items() if state in ("running", "paused")]
        self._count(fault.kind, *names)
        for name in names:
            self._set(name, "down")
        for name in names:
            self._cluster.kill(name)
        await asyncio.sleep(fault.lasting_s / 4)
        for name in names:
            self._start(name)

    async def _cut_and_heal(self, hit: str, fault: Fault) -> None:
        self._cuts[fault] = links_of(fault, self._members, hit)
        self._count(fault.kind, hit)
        await self._apply_cuts()
        await asyncio.sleep(fault.lasting_s)
        del self._cuts[fault]
        await self._apply_cuts()
        self._log(f"heal {fault.kind} {hit}")

    async def _apply_cuts(self) -> None:
        assert self._links is not None
        self._record_availability()
        self._links.cut(self._cut(), lossy=self._lossy())  # blocks for a few milliseconds
        self._record_availability()

    async def _heal_all(self) -> None:
        """Waits for the cluster to recover. Each fault has already undone itself."""
        assert not self._cuts
        self._log("calm")
        await self._resumed(time.monotonic())
        await self._ready()

    # --- actions and bookkeeping ---------------------------------------------------------------------

    def _kill(self, name: str, *, leads: bool) -> None:
        self._cluster.kill(name)
        self._set(name, "down")
        self._leader = name if leads else None
        self._count("kill", name)
        if leads and self._availability[-1][1]:
            self._leader_kills.append(time.monotonic())

    def _start(self, name: str) -> None:
        self._log_bytes[name] = self._cluster.log_path(name).stat().st_size
        self._starts[name] = Start(time.monotonic())
        self._cluster.start(name)
        self._set(name, "running")
        self._log(f"start {name}")

    async def _probe_start(self, name: str) -> None:
        """Uses liveness. Readiness needs a leader, so it would report a slow election as start-up time."""
        if (start := self._starts.get(name)) is None:
            return
        reply = await asyncio.to_thread(self._cluster.get, name, "/livez")
        if reply.status != NO_RESPONSE and self._starts.get(name) is start:
            self._end_start(name)

    def _end_start(self, name: str) -> None:
        start = self._starts.pop(name)
        self._record_availability()
        if not start.is_disturbed:
            self.report.starts_s.append(time.monotonic() - start.spawned)
        self._log(f"{name} responds")

    def _set(self, name: str, state: str) -> None:
        self._state[name] = state
        if state != "running" and name in self._starts:
            self._starts[name].is_disturbed = True
        self._record_availability()

    def _cut(self) -> frozenset[Link]:
        return frozenset().union(*(links for fault, links in self._cuts.items() if fault.kind != "lossy"))

    def _lossy(self) -> frozenset[Link]:
        return frozenset().union(*(links for fault, links in self._cuts.items() if fault.kind == "lossy"))

    def _record_availability(self) -> None:
        working = {name for name, state in self._state.items() if state == "running"} - self._starts.keys()
        self._availability.append((time.monotonic(), self._is_available(working)))

    def _is_available(self, working: Collection[str]) -> bool:
        return has_quorum(self._members, working, self._cut() | self._lossy())

    def _log(self, text: str) -> None:
        self._echo(f"{time.monotonic() - self._began:7.2f} s  {text}")

    def _count(self, kind: str, *hit: str) -> None:
        self.report.faults[kind] = self.report.faults.get(kind, 0) + 1
        labels = [name + " (leader)" if name == self._leader else name for name in hit]
        self._log(f"{kind} {' '.join(labels)}")

    def _violate(self, rule: str, evidence: str) -> None:
        self.report.violations.append(Violation(rule, evidence))
        self._log(f"VIOLATION {rule}: {evidence}")

    # --- load, waiting, verdict ----------------------------------------------------------------------

    @asynccontextmanager
    async def _under_load(self) -> AsyncIterator[None]:
        """A violation that a client notices ends the block early."""
        watches = [asyncio.create_task(self._watch_starts(name)) for name in self._cluster.names]
        watches.append(asyncio.create_task(self._watch()))
        try:
            async with self._as_team() as token, self._traffic.running(token):
                self._began = time.monotonic()
                self._record_availability()
                yield
                self.report.seconds = time.monotonic() - self._began
        except* Violation as group:
            self._violate("client", repr(group.exceptions))
        finally:
            for watch in watches:
                watch.cancel()

    @asynccontextmanager
    async def _as_team(self) -> AsyncIterator[str | None]:
        """On a deployed cluster, yields the token of a team with quotas, and checks the recovery afterwards.

        The model accounts for every key. So the team's prefix is empty, and the neighbour only reads.
        """
        cluster = self._cluster
        if not isinstance(cluster, DeployedCluster):
            yield None
            return
        team = await asyncio.to_thread(cluster.add_team, "model", "", roles=("read", "write", "admin"))
        await asyncio.to_thread(lambda: cluster.neighbour)  # Adding it would block the loop.
        with busy_neighbour(cluster, under_faults=True, writes=False):
            yield team.token
        await asyncio.to_thread(_check_recovery_within_a_term, cluster, team)
        self._log("recovered")

    async def _watch(self) -> None:
        """Records an unexpected node exit as a violation, and restarts the node so the run can continue."""
        while True:
            await asyncio.sleep(0.2)
            for name, state in self._state.items():
                if state == "running" and not self._cluster.alive(name):
                    lines = "\n".join(self._cluster.last_log_lines(name, 5))
                    code = self._cluster.exit_code(name)
                    self._violate("process", f"{name} exited unexpectedly with code {code}: {lines}")
                    if len(self.report.violations) > VIOLATIONS_MAX:
                        return
                    self._start(name)

    async def _watch_starts(self, name: str) -> None:
        while True:
            await asyncio.sleep(0.05)
            if self._state.get(name) == "running":
                await self._probe_start(name)

    async def _ready(self) -> None:
        try:
            await asyncio.to_thread(self._cluster.wait_ready, self._members, READY_SECONDS_MAX)
        except NodeFailed as error:
            self._violate("ready", str(error))
        else:
            for name in list(self._starts):  # The next fault may come before the next probe.
                self._end_start(name)

    async def _resumed(self, moment: float) -> None:
        """Waits until a write sent after `moment` is acknowledged."""
        deadline = moment + RESUME_SECONDS_MAX
        while self._traffic.resumed_after_s(moment) is None:
            if time.monotonic() > deadline:
                self._violate("progress", f"no write was acknowledged for {RESUME_SECONDS_MAX} s")
                return
            await asyncio.sleep(0.05)

    async def _verdict(self) -> Report:
        end = self._began + self.report.seconds
        report = self.report
        history, started = self._traffic.history, time.monotonic()
        if self._traffic.stopping:  # Otherwise the log of changes is incomplete.
            try:
                check(history)
            except Violation as violation:
                report.violations.append(violation)
        report.check_s = time.monotonic() - started
        report.operations, report.revisions = len(history.calls), len(history.log)
        report.watches = len(history.watches)
        report.outcomes = Counter(
            "ok" if call.response else "unknown" if call.unresolved else "not applied"
            for call in history.calls
        )
        intervals = quorum_intervals(self._availability, end)
        report.write_gap = self._gap([(self._began, end)])
        report.write_gap_with_majority = self._gap(intervals)
        resumed = [(moment, self._traffic.resumed_after_s(moment)) for moment in self._leader_kills]
        report.elections_s = [
            seconds
            for moment, seconds in resumed
            if seconds is not None
            and any(start <= moment and moment + seconds <= stop for start, stop in intervals)
        ]
        return report

    def _gap(self, intervals: list[tuple[float, float]]) -> tuple[float, float]:
        gaps = (self._traffic.write_gap(start, stop) for start, stop in intervals)
        seconds, since = max(gaps, default=(0.0, self._began))
        return seconds, since - self._began

    def save(self, directory: Path) -> None:
        """Saves the history as text. The nodes' logs and data are there already."""
        history = self._traffic.history
        with (directory / "history.txt").open("w") as file:
            print(*self.report.violations, *history.calls, *history.log, sep="\n", file=file)
            for watch in history.watches:
                print(watch, *watch.messages, sep="\n    ", file=file)
        self.report.saved = str(directory)


def _check_recovery_within_a_term(cluster: DeployedCluster, team: Team) -> None:
    """The election timeouts are the defaults here, so a busy machine may depose the leader during the check.
    That is one more fault, and the check begins again after it, once."""

    def settled_term() -> int:
        wait_settled(cluster)
        return max(status["term"] for status in cluster.statuses().values() if status)

    term = settled_term()
    try:
        check_recovery(cluster, [team])
    except Violation:
        if settled_term() == term:
            raise
        check_recovery(cluster, [team])


def quorum_intervals(changes: Sequence[tuple[float, bool]], end: float) -> list[tuple[float, float]]:
    """Returns the intervals, up to `end`, in which a majority was continuously available."""
    intervals = []
    since: float | None = None
    for moment, available in changes:
        if available and since is None:
            since = moment
        elif not available and since is not None:
            intervals.append((since, moment))
            since = None
    if since is not None and since < end:
        intervals.append((since, end))
    return intervals


# --- the run, from directory to report -------------------------------------------------------------------


@contextmanager
def campaign(
    data_dir: Path,
    *,
    nodes: int,
    seed: int,
    spares: int = 0,
    deployed: bool = False,
    kind: Callable[..., CampaignT],
    echo: Callable[[str], None] = print,
) -> Iterator[CampaignT]:
    """Starts a cluster in its own namespaces, or on loopback without partitions if namespaces are
    unavailable. The calling thread enters the network for the duration. A run that violates a guarantee or
    ends early is saved in `data_dir`. `spares` adds nodes beyond the founders, and `deployed` replaces bare
    nodes with the cluster of `tests/deployed`."""
    names = [f"n{number}" for number in range(1, nodes + spares + 1)]
    reason = network.unavailable()
    with ExitStack() as stack:
        links: Network | None = None
        if reason is None:
            links = stack.enter_context(Network(names))
            stack.enter_context(links.entered())
        cluster = stack.enter_context(
            (DeployedCluster if deployed else LocalCluster)(
                data_dir,
                nodes=nodes + spares,
                founders=nodes,
                base_port=8400 if links else find_base_port(nodes + spares),
                hosts=links.addresses if links else None,
                command_prefix={name: links.command_prefix(name) for name in names} if links else None,
            )
        )
        if deployed:
            # These clients compact the history themselves, and the oracles expect that nothing else does.
            del cluster.settings["history_changes_max"], cluster.settings["history_bytes_max"]
        cluster.start_all()
        running = kind(cluster, links, seed=seed, echo=echo)
        running.report.partitions = reason or "yes"
        finished = False
        try:
            yield running
            finished = True
        finally:
            if running.report.violations or not finished:
                running.save(data_dir)
        cluster.stop_all()


def run(
    data_dir: Path,
    *,
    nodes: int,
    seed: int,
    minutes: float,
    elections: int = 0,
    deployed: bool = False,
    turn_on_tls: bool = False,
    echo: Callable[[str], None] = print,
) -> Report:
    """Runs a campaign: only `elections` leader kills if given, otherwise the seed's faults."""
    with campaign(data_dir, nodes=nodes, seed=seed, deployed=deployed, kind=Campaign, echo=echo) as running:
        if elections:
            return asyncio.run(running.elections(elections))
        partitions = running.report.partitions == "yes"
        kinds = PROCESS_FAULTS + (NETWORK_FAULTS if partitions else ()) + (TLS_FAULTS if deployed else ())
        plan = turning_on_tls if turn_on_tls else schedule
        return asyncio.run(running.run_faults(plan(seed, 60 * minutes, kinds)))


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--minutes", default=5.0, show_default=True, type=click.FloatRange(min=0.05))
@click.option("--seed", default=None, type=int, help="Seed of the fault schedule.  [default: random]")
@click.option("--nodes", default="3", show_default=True, type=click.Choice(["3", "5"]))
@click.option("--elections", default=0, help="Only kill the leader, this many times.")
@click.option("--data-dir", type=click.Path(path_type=Path), help="Must be empty. It is kept if given.")
@click.option(
    "--queues", is_flag=True, help="Run a work queue through an upgrade and faults, on three nodes."
)
@click.option("--membership", is_flag=True, help="Run membership changes instead of faults.")
@click.option(
    "--deployed", "--secure", is_flag=True, help="Use the cluster of tests/deployed, and check its recovery."
)
@click.option("--turn-on-tls", is_flag=True, help="Turn on TLS under load, and then let certificates expire.")
def main(
    minutes: float,
    seed: int | None,
    nodes: str,
    elections: int,
    data_dir: Path | None,
    queues: bool,
    membership: bool,
    deployed: bool,
    turn_on_tls: bool,
) -> None:
    """Injects faults into a real cluster under load and checks the history. Exits 1 on a violation."""
    seed = random.SystemRandom().randrange(2**32) if seed is None else seed
    directory = data_dir or Path(tempfile.mkdtemp(prefix="raftkv-nemesis-"))
    if directory.exists() and any(directory.iterdir()):
        raise click.UsageError(f"{directory} is not empty")
    directory.mkdir(parents=True, exist_ok=True)
    click.echo(f"seed {seed}, data in {directory}")
    if queues:
        from tests.campaigns.queues import run as run_queues

        report = run_queues(directory, seed=seed, minutes=minutes, echo=click.echo)
    elif membership:
        from tests.campaigns.churn import run as run_churn

        report = run_churn(directory, seed=seed, minutes=minutes, echo=click.echo)
    else:
        report = run(
            directory,
            nodes=int(nodes),
            seed=seed,
            minutes=minutes,
            elections=elections,
            deployed=deployed,
            turn_on_tls=turn_on_tls,
            echo=click.echo,
        )
    for line in report.lines():
        click.echo(line)
    if report.violations:
        sys.exit(1)
    if data_dir is None:
        shutil.rmtree(directory)
