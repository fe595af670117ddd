"""Watches of raftkv beside etcd's: `scripts/bench.py --watch`.

Each round starts each system in turn, on fresh data, and plays the same to both. Load and watchers are on the
leader, and speak the bare protocol (`go/watch/main.go`), so that neither side pays for a client library.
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
from loadtest.bench.probes import memory_bytes, probe
from loadtest.bench.processes import cpu_seconds
from loadtest.bench.results import markdown
from loadtest.bench.systems import EtcdGateway, Raftkv, System, package_missing

WATCHERS = {1: "1 watcher", 100: "100 watchers", 1_000: "1,000 watchers"}  # all on one prefix
IDLE = 10_000  # watches, each on a key that is never written


@dataclass(frozen=True, slots=True)
class Measure:
    name: str
    unit: str
    more_is_better: bool = False


DELIVERED = {n: Measure(f"changes told to {WATCHERS[n]}", "/s", more_is_better=True) for n in WATCHERS}
# At 1,000 writes a second: the field of the client's answer, and how many watch.
LAGS = {
    ("p50_us", 1): Measure("from acknowledgement to arrival, 1 watcher, p50", "ms"),
    ("p99_us", 1): Measure("from acknowledgement to arrival, 1 watcher, p99", "ms"),
    ("sent_p50_us", 100): Measure("from sending a write to arrival, 100 watchers, p50", "ms"),
    ("sent_p99_us", 100): Measure("from sending a write to arrival, 100 watchers, p99", "ms"),
}
IDLE_MEMORY = Measure(f"memory of an idle watch, of {IDLE:,}", "KiB")
IDLE_PUTS = Measure(f"PUT beside {IDLE:,} idle watches", "/s", more_is_better=True)
IDLE_CPU = Measure(f"CPU time of a PUT beside {IDLE:,} idle watches", "µs")
PUTS = Measure("PUT without watches", "/s", more_is_better=True)
CPU = Measure("CPU time of a PUT without watches", "µs")
MEASURES = (*DELIVERED.values(), *LAGS.values(), PUTS, CPU, IDLE_MEMORY, IDLE_PUTS, IDLE_CPU)


@dataclass(frozen=True, slots=True)
class Seen:
    system: str
    round: int
    measure: str
    value: float


class WatchedRaftkv(Raftkv):
    extra_args = ("--connections-max", str(IDLE + 1_000))


SYSTEMS: dict[str, type[System]] = {"raftkv": WatchedRaftkv, "etcd": EtcdGateway}


class Player:
    """Plays every situation to one system that has started."""

    def __init__(self, name: str, system: System, program: Path, number: int, seconds: int) -> None:
        self.seen: list[Seen] = []
        self._name = name
        self._system = system
        self._program = program
        self._number = number
        self._seconds = seconds

    def play(self) -> None:
        self._run(0)  # warm-up
        self._note(PUTS, CPU)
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
            self._note(IDLE_PUTS, IDLE_CPU)

    def _note(self, puts: Measure, cpu: Measure) -> None:
        """Records the write-only rate and the cost of one write across all nodes."""
        before = cpu_seconds(self._system.pids)
        report = self._run(0)
        self._add(puts, report["writes"] * 1e6 / report["write_us"])
        self._add(cpu, (cpu_seconds(self._system.pids) - before) * 1e6 / report["writes"])

    def _run(self, watchers: int, *words: str) -> dict[str, float]:
        command = [*self._command(watchers), "-seconds", str(self._seconds), *words]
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
        """Holds the idle watches, from when all of them stand."""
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
        self.seen.append(Seen(self._name, self._number, measure.name, value))
        say(f"{self._number}  {self._name:7} {measure.name:58} {value:>12,.2f} {measure.unit}")


# --- the run ---------------------------------------------------------------------------------------------


def run(rounds: int, seconds: int, directory: Path) -> int:
    """Prints the results, saves `watch.json`, then probes the history's cost without watchers. Returns 1 if
    an event was missed or raftkv did not win."""
    programs = directory / "programs"
    lacking = missing(programs)
    if lacking:
        print(lacking)
        return 2
    seen: list[Seen] = []
    problems: list[str] = []
    with tempfile.TemporaryDirectory(prefix="data-", dir=directory) as data:
        for number in range(1, rounds + 1):
            for name, kind in SYSTEMS.items():
                home = Path(tempfile.mkdtemp(prefix=f"{name}-", dir=data))
                try:
                    seen += play(name, kind(programs), home, programs / "watch", number, seconds)
                except FAILURES as error:
                    problems.append(f"{name}, round {number}: {error}")
                    say(problems[-1])
    document = {"rounds": rounds, "seconds": seconds, "problems": problems, "seen": list(map(asdict, seen))}
    (directory / "watch.json").write_text(json.dumps(document, indent=1) + "\n")
    cost = probe("history", rounds, seconds, directory)
    print(f"{table(seen)}\n")
    print("\n".join(["FAILED", *problems]) if problems else "every watcher got every change once, in order")
    return 1 if problems or cost or not all(is_better(seen, each) for each in MEASURES) else 0


def missing(programs: Path) -> str | None:
    """Builds the client and reports what must be installed."""
    lacking = package_missing("etcd", "etcd-server") or package_missing("wrk", "wrk")
    if lacking is None:
        try:
            load.build("watch", programs)
        except load.LoadFailed as error:
            return str(error)
    return lacking


def play(name: str, system: System, home: Path, program: Path, number: int, seconds: int) -> list[Seen]:
    player = Player(name, system, program, number, seconds)
    try:
        system.start(home)
        player.play()
    finally:
        system.stop()
    return player.seen


def say(text: str) -> None:
    print(text, flush=True)


# --- what came of it; PURE ---------------------------------------------------------------------------------


def middle(seen: Sequence[Seen], system: str, measure: Measure) -> float | None:
    """Over the rounds; None where it was not measured."""
    values = [each.value for each in seen if (each.system, each.measure) == (system, measure.name)]
    return median(values) if values else None


def is_better(seen: Sequence[Seen], measure: Measure) -> bool | None:
    ours, theirs = (middle(seen, system, measure) for system in SYSTEMS)
    if ours is None or theirs is None:
        return None
    return ours > theirs if measure.more_is_better else ours < theirs


def table(seen: Sequence[Seen]) -> str:
    """Medians over the rounds."""
    rows = []
    for measure in MEASURES:
        values = [middle(seen, system, measure) for system in SYSTEMS]
        cells = ["not measured" if each is None else f"{each:,.{0 if each > 100 else 2}f}" for each in values]
        better = {True: "yes", False: "NO", None: ""}[is_better(seen, measure)]
        rows.append((measure.name, measure.unit, *cells, better))
    return markdown(("", "", *SYSTEMS, "raftkv is better"), rows)
