"""Compares raftkv's watches with etcd's: `scripts/bench.py --watch`.

Each round runs the same scenarios against each system, on fresh data. Writers and watchers connect to the
leader and speak the wire protocol directly (`go/watch/main.go`), so neither side pays for a client library.
"""

from __future__ import annotations

import json
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import median

from loadtest.bench import load
from loadtest.bench.campaign import FAILURES
from loadtest.bench.probes import probe
from loadtest.bench.processes import cpu_seconds, memory_bytes
from loadtest.bench.results import markdown
from loadtest.bench.systems import EtcdGateway, Raftkv, System, package_missing

WATCHERS = {1: "1 watcher", 100: "100 watchers", 1_000: "1,000 watchers"}  # all on one prefix
IDLE = 10_000  # watches, each on a key that is never written


@dataclass(frozen=True, slots=True)
class Measure:
    name: str
    unit: str
    more_is_better: bool = False


DELIVERED = {n: Measure(f"events delivered to {WATCHERS[n]}", "/s", more_is_better=True) for n in WATCHERS}
# Measured at 1,000 writes per second. The keys are the field in the client's report and the watcher count.
LAGS = {
    ("p50_us", 1): Measure("from acknowledgement to arrival, 1 watcher, p50", "ms"),
    ("p99_us", 1): Measure("from acknowledgement to arrival, 1 watcher, p99", "ms"),
    ("sent_p50_us", 100): Measure("from sending a write to arrival, 100 watchers, p50", "ms"),
    ("sent_p99_us", 100): Measure("from sending a write to arrival, 100 watchers, p99", "ms"),
}
IDLE_MEMORY = Measure(f"memory of an idle watch, of {IDLE:,}", "KiB")
IDLE_PUTS = Measure(f"PUT with {IDLE:,} idle watches", "/s", more_is_better=True)
IDLE_CPU = Measure(f"CPU time of a PUT with {IDLE:,} idle watches", "µs")
PUTS = Measure("PUT without watches", "/s", more_is_better=True)
CPU = Measure("CPU time of a PUT without watches", "µs")
MEASURES = (*DELIVERED.values(), *LAGS.values(), PUTS, CPU, IDLE_MEMORY, IDLE_PUTS, IDLE_CPU)


@dataclass(frozen=True, slots=True)
class Measurement:
    system: str
    round: int
    measure: str
    value: float


class WatchedRaftkv(Raftkv):
    extra_args = ("--connections-max", str(IDLE + 1_000))


SYSTEMS: dict[str, type[System]] = {"raftkv": WatchedRaftkv, "etcd": EtcdGateway}


class Runner:
    """Runs every scenario against one started system."""

    def __init__(self, name: str, system: System, program: Path, number: int, seconds: int) -> None:
        self.samples: list[Measurement] = []
        self._name = name
        self._system = system
        self._program = program
        self._number = number
        self._seconds = seconds

    def run_scenarios(self) -> None:
        self._run(0)  # warm-up
        self._measure_writes(PUTS, CPU)
        for watchers in WATCHERS:
            report = self._run(watchers)
            self._add(DELIVERED[watchers], report["changes"] * 1e6 / report["changes_us"])
        for watchers in (1, 100):
            report = self._run(watchers, "-rate", "1000")
            for (field, count), measure in LAGS.items():
                if count == watchers:
                    self._add(measure, report[field] / 1000)
        before = sum(memory_bytes(self._system.pids))
        with self._idle():
            self._add(IDLE_MEMORY, (sum(memory_bytes(self._system.pids)) - before) / IDLE / 1024)
            self._measure_writes(IDLE_PUTS, IDLE_CPU)

    def _measure_writes(self, puts: Measure, cpu: Measure) -> None:
        """Records the write-only rate and the cost of one write across all nodes."""
        before = cpu_seconds(self._system.pids)
        report = self._run(0)
        self._add(puts, report["writes"] * 1e6 / report["write_us"])
        self._add(cpu, (cpu_seconds(self._system.pids) - before) * 1e6 / report["writes"])

    def _run(self, watchers: int, *arguments: str) -> dict[str, float]:
        command = [*self._command(watchers), "-seconds", str(self._seconds), *arguments]
        report, _ = load.output(command, self._seconds)
        if report["wrong"]:
            raise load.LoadFailed(
                f"{report['wrong']:,} changes were missed, repeated or out of order: {report}"
            )
        return report

    def _command(self, watchers: int) -> list[str]:
        flags = ("-system", self._name, "-endpoint", self._system.address)
        return [str(self._program), *flags, "-watchers", str(watchers)]

    @contextmanager
    def _idle(self) -> Iterator[None]:
        """Opens the idle watches, and yields once all are established."""
        command = [*self._command(IDLE), "-hold"]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
            try:
                assert process.stdout is not None
                if not process.stdout.readline():
                    raise load.LoadFailed(f"{IDLE:,} watches could not be opened")
                yield
            finally:
                process.kill()

    def _add(self, measure: Measure, value: float) -> None:
        self.samples.append(Measurement(self._name, self._number, measure.name, value))
        log(f"{self._number}  {self._name:7} {measure.name:58} {value:>12,.2f} {measure.unit}")


# --- the run ---------------------------------------------------------------------------------------------


def run(rounds: int, seconds: int, directory: Path) -> int:
    """Prints the results, saves `watch.json`, then probes the history's cost without watchers. Returns 1 if
    an event was missed or raftkv did not win."""
    programs = directory / "programs"
    reason = missing(programs)
    if reason:
        print(reason)
        return 2
    samples: list[Measurement] = []
    problems: list[str] = []
    with tempfile.TemporaryDirectory(prefix="data-", dir=directory) as data:
        for number in range(1, rounds + 1):
            for name, kind in SYSTEMS.items():
                data_directory = Path(tempfile.mkdtemp(prefix=f"{name}-", dir=data))
                try:
                    samples += run_scenarios(
                        name, kind(programs), data_directory, programs / "watch", number, seconds
                    )
                except FAILURES as error:
                    problems.append(f"{name}, round {number}: {error}")
                    log(problems[-1])
    document = {
        "rounds": rounds,
        "seconds": seconds,
        "problems": problems,
        "seen": list(map(asdict, samples)),
    }
    (directory / "watch.json").write_text(json.dumps(document, indent=1) + "\n")
    cost = probe("history", rounds, seconds, directory)
    print(f"{table(samples)}\n")
    print("\n".join(["FAILED", *problems]) if problems else "every watcher got every change once, in order")
    return 1 if problems or cost or not all(is_better(samples, each) for each in MEASURES) else 0


def missing(programs: Path) -> str | None:
    """Builds the client and reports what must be installed."""
    reason = package_missing("etcd", "etcd-server") or package_missing("wrk", "wrk")
    if reason is None:
        try:
            load.build("watch", programs)
        except load.LoadFailed as error:
            return str(error)
    return reason


def run_scenarios(
    name: str, system: System, data_directory: Path, program: Path, number: int, seconds: int
) -> list[Measurement]:
    runner = Runner(name, system, program, number, seconds)
    try:
        system.start(data_directory)
        runner.run_scenarios()
    finally:
        system.stop()
    return runner.samples


def log(text: str) -> None:
    print(text, flush=True)


# --- results (pure) ----------------------------------------------------------------------------------------


def median_of(samples: Sequence[Measurement], system: str, measure: Measure) -> float | None:
    """Returns the median over the rounds, or None if it was not measured."""
    values = [each.value for each in samples if (each.system, each.measure) == (system, measure.name)]
    return median(values) if values else None


def is_better(samples: Sequence[Measurement], measure: Measure) -> bool | None:
    ours, theirs = (median_of(samples, system, measure) for system in SYSTEMS)
    if ours is None or theirs is None:
        return None
    return ours > theirs if measure.more_is_better else ours < theirs


def table(samples: Sequence[Measurement]) -> str:
    """Returns a Markdown table of the medians over the rounds."""
    rows = []
    for measure in MEASURES:
        values = [median_of(samples, system, measure) for system in SYSTEMS]
        cells = ["not measured" if each is None else f"{each:,.{0 if each > 100 else 2}f}" for each in values]
        better = {True: "yes", False: "NO", None: ""}[is_better(samples, measure)]
        rows.append((measure.name, measure.unit, *cells, better))
    return markdown(("", "", *SYSTEMS, "raftkv is better"), rows)
