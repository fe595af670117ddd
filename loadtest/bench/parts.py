"""Takes the turns of a run's parts: idle nodes, failover, small requests, Python programs, queues, the
command line, deployed clusters and heavy jobs.

A turn that fails is recorded with its error, and the others go on.
"""

from __future__ import annotations

import asyncio
import os
import random
import subprocess
import time
from base64 import b64encode
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from pathlib import Path
from typing import Final, TypeVar

from loadtest.bench import cases, queues, verdicts
from loadtest.bench.cases import Job, Program, QueueLoad, Requests, Traffic
from loadtest.bench.clusters import Cluster, EtcdApi, Raftkv, Snapshots, running
from loadtest.bench.load import JOB_S_MAX, Generator, Report
from loadtest.bench.processes import POLL_SECONDS, Failed, peak_memory_bytes
from loadtest.bench.results import Results, Turn, append

# A node is busy if it takes more than this share of a core. Heartbeats take much less.
BUSY_CORES: Final = 0.15
QUIET_S: Final = 0.04  # No node may be busy for this long before a turn begins.
SETTLE_S_MAX: Final = 10.0  # A node that stays busy must not use up the run's time.
SETTLE_S_PER_KEY_MAX: Final = 1e-4  # A snapshot of a large store takes longer.
IDLE_TURN_S: Final = 1.0
# A write that went to the dead leader may get no response. A short timeout keeps that out of the result.
WRITE_TIMEOUT_S: Final = 0.1
OUTAGE_S_MAX: Final = 30.0
AFTERMATH_S_PER_KEY: Final = 1e-6  # Small requests go on after a job, since it may leave work behind.
# Clusters are replaced after this many rounds. A process keeps the luck of its memory layout, which more
# rounds would not average out, and its history would grow without end.
ROUNDS_PER_CLUSTER: Final = 6
ROUNDS_ENOUGH: Final = 3 * ROUNDS_PER_CLUSTER  # A case may end after these, if its intervals are narrow.
RESERVE_SHARE: Final = 0.2  # The end of the requests' time is only for cases whose control is off.
# A turn that waits for snapshots sends its load in slices, and asks the nodes once for each.
SLICE_S: Final = 1.0
SUSTAINED_SLICE_S: Final = 2.0
SNAPSHOTS_S_PER_KEY_MAX: Final = 1e-2  # It only guards against a hang, also on a slow machine.
PROBE: Final = Job("probe", "send 200 small requests a second")

Figures = dict[str, float]
T = TypeVar("T")


@dataclass(slots=True)
class Run:
    results: Results
    path: Path  # of the results
    directory: Path  # for the nodes' data
    rounds_min: int
    first_round: int = 0  # Rounds that extend a saved run must not replace its own.
    began: float = field(default_factory=time.monotonic)

    def say(self, text: str) -> None:
        minutes, seconds = divmod(round(time.monotonic() - self.began), 60)
        print(f"{minutes:2}:{seconds:02}  {text}", flush=True)

    def rounds(self, part: str, deadline: float) -> Iterator[int]:
        """Yields the numbers of `rounds_min` rounds, and of as many more as should end by the deadline."""
        began = time.monotonic()
        for number in count():
            now = time.monotonic()
            if number >= self.rounds_min and now + (now - began) / number > deadline:
                return
            self.say(f"{part}, round {number + 1}")
            yield number

    def take_turn(self, case: str, side: str, number: int, measure: Callable[[Figures], None]) -> None:
        """Keeps the figures that `measure` has added, even if it then fails."""
        figures: Figures = {}
        error = ""
        try:
            measure(figures)
        except Failed as failure:
            error = str(failure)
            self.say(f"FAILED {case}, {side}: {error}")
        turn = Turn(case, side, self.first_round + number, figures, error)
        self.results.add(turn)
        append(self.path, turn)


def idle(run: Run, clusters: Sequence[Cluster], deadline: float) -> None:
    """Idle nodes don't compete, so all take their turns at once."""
    with running(clusters, run.directory):
        settle(clusters)
        for number in run.rounds(cases.IDLE, deadline):
            for cluster, cores in zip(clusters, _busiest_cores(clusters, IDLE_TURN_S), strict=True):
                run.take_turn(cases.IDLE, cluster.name, number, partial(_idle_figures, cluster, cores))


def _idle_figures(cluster: Cluster, cores: float, figures: Figures) -> None:
    figures |= {cases.CPU: cores, cases.MEMORY: cluster.memory_bytes()}


def failover(run: Run, clusters: Sequence[EtcdApi], deadline: float) -> None:
    with running(clusters, run.directory):
        for number in run.rounds(cases.FAILOVER, deadline):
            for cluster in _shuffled(clusters):
                settle(clusters)
                run.take_turn(cases.FAILOVER, cluster.name, number, partial(_fail_over, cluster))


def _fail_over(cluster: EtcdApi, figures: Figures) -> None:
    """Measures from the kill of the leader to the next acknowledged write through a follower."""
    leader = cluster.leader()
    _write_until_acknowledged(cluster, leader - 1)
    killed_at = time.monotonic()
    cluster.kill(leader)
    try:
        _write_until_acknowledged(cluster, leader - 1)
        figures[cases.DURATION] = time.monotonic() - killed_at
    finally:
        cluster.restart(leader)
        cluster.wait_until_serving(leader)


def _write_until_acknowledged(cluster: EtcdApi, node: int) -> None:
    deadline = time.monotonic() + OUTAGE_S_MAX
    while time.monotonic() < deadline:
        with suppress(Failed):
            cluster.post(node, "kv/put", WRITE_TIMEOUT_S, key="AA==")
            return
    raise Failed(f"no write was acknowledged for {OUTAGE_S_MAX:.0f} s")


def heavy_jobs(run: Run, clusters: Sequence[EtcdApi], deadline: float, jobs: Sequence[Job] = ()) -> None:
    """Each round has new clusters, which take turns at each of `jobs`, or at all of them."""
    keys = run.results.about.keys
    for number in run.rounds("heavy jobs", deadline):
        with running(clusters, run.directory):
            for job in jobs or cases.jobs(keys):
                for cluster in _shuffled(clusters):
                    run.take_turn(job.name, cluster.name, number, partial(_job, job, keys, cluster, clusters))


def _job(job: Job, keys: int, cluster: EtcdApi, clusters: Sequence[Cluster], figures: Figures) -> None:
    term, leader = cluster.term(), cluster.leader()
    with ExitStack() as stack:

        def start(job: Job) -> Generator:
            return stack.enter_context(closing(Generator.for_job(job, cluster.addresses[leader], keys)))

        prepared = None if job.name == "restart" else start(job)
        settle(clusters, max(SETTLE_S_MAX, keys * SETTLE_S_PER_KEY_MAX))
        probe = start(PROBE)
        try:
            follower = (leader + 1) % len(cluster.addresses)
            figures[cases.DURATION] = prepared.finish().seconds if prepared else _restart(cluster, follower)
        finally:
            time.sleep(keys * AFTERMATH_S_PER_KEY)
            others = probe.finish()
            figures |= {cases.WAIT: others.longest_s, cases.FAILURES: others.failures}
            figures |= {cases.MEMORY: cluster.memory_bytes(), cases.ELECTIONS: cluster.term() - term}


def _restart(cluster: EtcdApi, node: int) -> float:
    began = time.monotonic()
    cluster.restart(node)
    cluster.wait_until_serving(node, JOB_S_MAX)
    return time.monotonic() - began


def requests(run: Run, clusters: Sequence[Cluster], deadline: float, selected: Sequence[Requests]) -> None:
    """A round goes through all cases, so that each of them meets the machine's slow and fast minutes."""
    reserve_begins = deadline - RESERVE_SHARE * (deadline - time.monotonic())
    # Only clusters that need no warm-up are cheap enough to replace.
    lasting = [cluster for cluster in clusters if cluster.warm_up_s]
    replaced = [cluster for cluster in clusters if not cluster.warm_up_s]
    with running(lasting, run.directory), ExitStack() as current:
        for cluster in lasting:
            run.say(f"warming up {cluster.name}")
            _warm_up(cluster)
        for number in run.rounds("requests", deadline):
            if number >= max(ROUNDS_ENOUGH, run.rounds_min):
                selected = [case for case in selected if verdicts.needs_more_rounds(run.results, case)]
            if number >= run.rounds_min and time.monotonic() > reserve_begins:
                selected = [case for case in selected if verdicts.control_is_off(run.results, case)]
            if not selected:
                return
            if number % ROUNDS_PER_CLUSTER == 0:
                current.close()
                current.enter_context(running(replaced, run.directory))
            for case in selected:
                for side, cluster in _shuffled(list(_sides(case, clusters))):
                    run.take_turn(case.name, side, number, partial(_load, case, side, cluster, clusters))


def _sides(case: Requests, clusters: Sequence[Cluster]) -> Iterator[tuple[str, Cluster]]:
    for cluster in clusters:
        for side in cluster.protocols:
            is_build = isinstance(cluster, Raftkv) and side == cluster.name
            if side in case.sides or (is_build and case in cases.HEADLINES):
                yield side, cluster


def _warm_up(cluster: Cluster) -> None:
    for case, share in ((cases.PUT, 0.75), (cases.STALE_GET, 0.25)):
        cluster.generator(case, cluster.name).run(cluster.warm_up_s * share)


def _load(case: Requests, side: str, cluster: Cluster, clusters: Sequence[Cluster], figures: Figures) -> None:
    """The CPU time includes the work that the turn leaves behind, such as a snapshot."""
    generator = cluster.generator(case, side)
    settle(clusters, snapshots_of=[cluster])
    before = cluster.cpu_seconds()
    report = generator.run(case.turn_s).checked()
    if case in cases.CPU_CASES:
        settle([cluster], snapshots_of=[])
    figures |= _figures_of(report, cluster, before)


def _figures_of(report: Report, cluster: Cluster, before: Sequence[float]) -> Figures:
    """`before` has the nodes' CPU times at the start of the turn."""
    cpu_s = max(end - start for start, end in zip(before, cluster.cpu_seconds(), strict=True))
    return {
        cases.RATE: report.requests / report.seconds,
        cases.P99: report.p99_s,
        cases.CPU: cpu_s / report.requests,
    }


def python(run: Run, clusters: Sequence[Cluster], deadline: float) -> None:
    """Each cluster has Python processes of its own, which talk to the leader."""
    sides = _python_sides(clusters)
    generators: dict[tuple[str, bool], Generator] = {}
    with ExitStack() as current:
        for number in run.rounds("python", deadline):
            if number % ROUNDS_PER_CLUSTER == 0:
                current.close()
                current.enter_context(running(clusters, run.directory))
                for side, cluster in sides.items():
                    system = "raftkv" if isinstance(cluster, Raftkv) else "etcd"
                    leader = cluster.addresses[cluster.leader()]
                    for in_tasks in (True, False):
                        generator = Generator.for_python(system, leader, in_tasks=in_tasks)
                        generators[side, in_tasks] = current.enter_context(closing(generator))
                    for case in cases.PYTHON_CASES:  # This writes the keys and opens the connections.
                        if side in case.sides:
                            generators[side, case.in_tasks].run_python(case, seconds=0)
            for case in cases.PYTHON_CASES:
                for side in _shuffled([side for side in case.sides if side in sides]):
                    settle(clusters, snapshots_of=[sides[side]])
                    run.take_turn(
                        case.name, side, number, partial(_program, case, generators[side, case.in_tasks])
                    )


def _python_sides(clusters: Sequence[Cluster]) -> dict[str, Cluster]:
    return {cases.HTTP if cluster.name == cases.GRPC else cluster.name: cluster for cluster in clusters}


def _program(case: Program, generator: Generator, figures: Figures) -> None:
    report = generator.run_python(case, case.turn_s)
    figures[cases.RATE] = report.requests / report.seconds
    figures[cases.CLIENT_CPU] = report.client_cpu_s / report.requests


def work_queues(run: Run, clusters: Sequence[Cluster], deadline: float) -> None:
    with running(clusters, run.directory):
        for number in run.rounds("queues", deadline):
            for case in cases.QUEUE_CASES:
                for side, cluster in _shuffled(list(_python_sides(clusters).items())):
                    settle(clusters, snapshots_of=[cluster])
                    run.take_turn(case.name, side, number, partial(_queue_load, case, cluster))


def _queue_load(case: QueueLoad, cluster: Cluster, figures: Figures) -> None:
    try:
        turn = queues.turn(
            cluster,
            case.step,
            case.clients,
            shares_client=case.shares_client,
            handler_s_max=case.handler_s_max,
        )
        figures[cases.RATE] = asyncio.run(turn).jobs_per_s
    except Exception as error:  # Each client has its own errors.
        raise Failed(repr(error)) from error


def command(run: Run, clusters: Sequence[EtcdApi], deadline: float) -> None:
    """Times each system's command-line tool from start to exit."""
    key, value = b"key", b"v" * cases.VALUE_BYTES
    environment = os.environ | {"PYTHONPATH": "", "PYTHONDONTWRITEBYTECODE": ""}

    def get(cluster: EtcdApi, figures: Figures) -> None:
        words, began = cluster.get_command(key.decode()), time.monotonic()
        result = subprocess.run(words, env=environment, capture_output=True)
        if result.returncode or value not in result.stdout:
            raise Failed(f"{words[0]} did not print the value: {result.stderr[-200:]!r}")
        figures[cases.DURATION] = time.monotonic() - began

    with running(clusters, run.directory):
        for cluster in clusters:
            cluster.post(0, "kv/put", key=b64encode(key).decode(), value=b64encode(value).decode())
            get(cluster, {})  # This fills the page cache, and writes Python's bytecode.
        for number in run.rounds("command", deadline):
            for cluster in _shuffled(clusters):
                settle(clusters)
                run.take_turn(cases.COMMAND, cluster.name, number, partial(get, cluster))


def deployed(run: Run, clusters: Sequence[EtcdApi], deadline: float) -> None:
    """Each round has new clusters, since the snapshots after a bulk load come only once."""
    keys = run.results.about.deployed_keys
    for number in run.rounds("deployed", deadline):
        with running(clusters, run.directory):
            for cluster in _shuffled(clusters):
                run.take_turn(
                    cases.SNAPSHOTTING.name, cluster.name, number, partial(after_bulk_load, cluster, keys)
                )
                with suppress(Failed):  # Its next turn reports that.
                    settle([cluster])
            for case in cases.STEADY_CASES:
                for cluster in _shuffled(clusters):
                    run.take_turn(case.name, cluster.name, number, partial(_steady, case, cluster, clusters))
            for cluster in _shuffled(clusters):
                run.take_turn(cases.SUSTAINED.name, cluster.name, number, partial(sustain, cluster, keys))
                cluster.stop()  # The work that it has left would slow the next one down.


def after_bulk_load(cluster: EtcdApi, keys: int, figures: Figures) -> None:
    """Lasts until each node has taken a snapshot of its own accord. Only the slices in which one was being
    written count, or the wait for them would dilute the p99. etcd has no such work to wait for."""
    case = cases.SNAPSHOTTING
    cluster.fill(keys)
    if not (first := cluster.snapshots()):
        figures |= {cases.P99: cluster.send(case, case.turn_s).p99_s, cases.DURATION: case.turn_s}
        return
    latencies_ns: list[int] = []
    before = first
    for seconds in _slices(SLICE_S, keys):
        # Asking during the load would delay its requests.
        report, after = cluster.send(case, seconds), cluster.snapshots()
        if after != before or any(node.running for node in after):
            latencies_ns += report.latencies_ns
        before = after
        if all(node.finished for node in after):
            break
    if not latencies_ns:
        raise Failed("no snapshot was written after the bulk load")
    figures[cases.P99] = sorted(latencies_ns)[(len(latencies_ns) - 1) * 99 // 100] / 1e9
    figures[cases.SNAPSHOTS] = _finished(before) - _finished(first)
    figures[cases.DURATION] = len(latencies_ns) / case.rate


def _steady(case: Traffic, cluster: EtcdApi, clusters: Sequence[Cluster], figures: Figures) -> None:
    settle(clusters)
    before = cluster.cpu_seconds()
    figures |= _figures_of(cluster.send(case, case.turn_s), cluster, before)


def sustain(cluster: EtcdApi, keys: int, figures: Figures) -> None:
    """Lasts until each node has taken another snapshot, so that the rate pays for a whole cycle of them."""
    case, first = cases.SUSTAINED, cluster.snapshots()
    reports = [cluster.send(case, case.turn_s * keys / cases.DEPLOYED_KEYS)]
    latest, slices = first, _slices(SUSTAINED_SLICE_S, keys)
    with ThreadPoolExecutor(1) as thread:
        while any(now.finished == then.finished for then, now in zip(first, latest, strict=True)):
            # Asking between the slices would give the snapshots time that is not counted.
            asking = thread.submit(cluster.snapshots)
            reports.append(cluster.send(case, next(slices)))
            latest = asking.result()
    figures[cases.DURATION] = seconds = sum(report.seconds for report in reports)
    figures[cases.RATE] = sum(report.requests for report in reports) / seconds
    figures[cases.MEMORY] = max(map(peak_memory_bytes, cluster.pids))
    figures[cases.SNAPSHOTS] = _finished(latest) - _finished(first)


def _slices(seconds: float, keys: int) -> Iterator[float]:
    """Yields the length of each slice, and raises Failed once the snapshots are long overdue."""
    limit_s = keys * SNAPSHOTS_S_PER_KEY_MAX
    yield from [seconds] * round(limit_s / seconds)
    raise Failed(f"a node has finished no snapshot in {limit_s:.0f} s")


def _finished(nodes: Sequence[Snapshots]) -> int:
    return sum(node.finished for node in nodes)


def settle(
    clusters: Sequence[Cluster],
    timeout_s: float = SETTLE_S_MAX,
    snapshots_of: Sequence[Cluster] | None = None,
) -> None:
    """Waits until no node is busy, and none is taking a snapshot, which may be waiting for the disk.

    Asking about snapshots takes CPU time, so `snapshots_of` can limit that to some of the clusters.
    """
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        if any(each.is_taking_snapshot() for each in (clusters if snapshots_of is None else snapshots_of)):
            time.sleep(POLL_SECONDS)
        elif max(_busiest_cores(clusters, QUIET_S)) < BUSY_CORES:
            return
    print(f"a node without load is still busy after {timeout_s:.0f} s", flush=True)


def _busiest_cores(clusters: Sequence[Cluster], seconds: float) -> list[float]:
    """Returns the share of a core that the busiest node of each cluster takes in the next seconds."""
    began, before = time.monotonic(), [cluster.cpu_seconds() for cluster in clusters]
    time.sleep(seconds)
    took_s = time.monotonic() - began
    return [
        max(end - start for start, end in zip(starts, cluster.cpu_seconds(), strict=True)) / took_s
        for cluster, starts in zip(clusters, before, strict=True)
    ]


def _shuffled(items: Sequence[T]) -> list[T]:
    """No side may always follow the same other one, whose aftermath would then be its handicap."""
    return random.sample(items, len(items))
