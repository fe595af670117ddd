"""Runs a k6 script against a fresh local cluster: `loadtest/run NAME`.

Each script has its own setup, teardown and thresholds, and k6's exit code reports whether they held. This
module starts the nodes, kills the leader for `failover`, and saves the summaries. It also reports k6's own
CPU use, because k6 is often the bottleneck on few cores.

`rate` instead runs against raftkv and etcd's JSON gateway in turn, and compares their p99 latencies.
"""

from __future__ import annotations

import argparse
import json
import os
import resource
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from statistics import median
from typing import Any

from cluster.local import find_base_port
from loadtest.bench.clusters import Cluster, Etcd, Raftkv, running
from loadtest.bench.processes import CAN_MEASURE, cpu_seconds, die_with_parent, memory_bytes
from loadtest.bench.programs import Unavailable
from tests.support.local_cluster import LocalCluster

ROOT = Path(__file__).resolve().parents[2]
SCRIPTS = ROOT / "loadtest"
DURATIONS = {
    "smoke": "10s",
    "mixed": "30s",
    "spike": "30s",
    "soak": "10m",
    "cas": "20s",
    "redirect": "20s",
    "failover": "30s",
    "rate": "20s",
}
OVERRUN_SECONDS = 120  # for setup, teardown and graceful stop; then k6 is killed
K6_BOTTLENECK_CORES = 0.8  # above this, k6 (one process, many threads) is probably the bottleneck
WARM_UP = "1s"
RATE_RATIO_MAX = 0.8
DROPPED_SHARE_MAX = 0.01  # if more iterations are dropped, the target rate was not reached
TREND = "avg,min,med,max,p(90),p(95),p(99)"


@dataclass(frozen=True, slots=True)
class Run:
    """One run of k6. `passed` means that every threshold held. `dropped` counts iterations never started."""

    passed: bool
    seconds: float
    requests: int
    p50_ms: float
    p99_ms: float
    dropped: int
    k6_cpu_seconds: float
    node_cpu_seconds: float

    @property
    def kept_rate(self) -> bool:
        return self.dropped <= DROPPED_SHARE_MAX * (self.requests + self.dropped)

    def notes(self) -> list[str]:
        """Returns notes on runs in which k6, not the cluster, was the bottleneck."""
        notes = []
        cores = self.k6_cpu_seconds / self.seconds
        if CAN_MEASURE and (cores >= K6_BOTTLENECK_CORES or self.k6_cpu_seconds > self.node_cpu_seconds):
            notes.append(
                f"k6 used {cores:.1f} cores and the servers {self.node_cpu_seconds / self.seconds:.1f}: "
                "k6 is the bottleneck, or competes with them for CPU"
            )
        if self.dropped:
            notes.append(f"k6 dropped {self.dropped} iterations for lack of a free virtual user")
        return notes


def run_k6(
    name: str,
    environment: Mapping[str, str],
    output: Path,
    duration: str,
    pids: list[int],
    *,
    quiet: bool = False,
) -> Run:
    """Writes OUTPUT.txt, OUTPUT.json and, unless `quiet`, OUTPUT.html. k6 makes no internet requests."""
    output.parent.mkdir(parents=True, exist_ok=True)
    command = [
        *(str(k6()), "run", "--no-usage-report", "--no-color", "--quiet", "--summary-trend-stats", TREND),
        *("--summary-export", f"{output}.json", str(SCRIPTS / f"{name}.js")),
    ]
    variables = {
        "DURATION": duration,
        "K6_WEB_DASHBOARD": "false" if quiet else "true",
        "K6_WEB_DASHBOARD_PORT": "-1",
        "K6_WEB_DASHBOARD_PERIOD": "1s",
        "K6_WEB_DASHBOARD_EXPORT": f"{output}.html",
        "RAFTKV_TOKEN": "",  # the user's token is for another cluster
        "NO_PROXY": "127.0.0.1",
        **environment,
    }
    nodes, own = cpu_seconds(pids), children_cpu_seconds()
    started = time.monotonic()
    with Path(f"{output}.txt").open("wb") as text:
        process = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=text,
            stderr=subprocess.STDOUT,
            env={**os.environ, **variables},
            preexec_fn=die_with_parent(os.getpid()),
        )
        try:
            code = process.wait(seconds_of(duration) + OVERRUN_SECONDS)
        except BaseException:
            process.kill()
            process.wait()
            raise
    took = time.monotonic() - started
    if not quiet:
        lines = Path(f"{output}.txt").read_text(errors="replace").splitlines()
        print("\n".join(line for line in lines if "level=warning" not in line))  # one per failed attempt
    return read_summary(
        json.loads(Path(f"{output}.json").read_text()),
        passed=code == 0,
        seconds=took,
        k6_cpu_seconds=children_cpu_seconds() - own,
        node_cpu_seconds=cpu_seconds(pids) - nodes,
    )


def read_summary(
    document: Mapping[str, Any],
    *,
    passed: bool,
    seconds: float,
    k6_cpu_seconds: float,
    node_cpu_seconds: float,
) -> Run:
    metrics = document["metrics"]
    took = metrics["http_req_duration"]
    return Run(
        passed=passed,
        seconds=seconds,
        requests=int(metrics["http_reqs"]["count"]),
        p50_ms=took["med"],
        p99_ms=took["p(99)"],
        dropped=int(metrics.get("dropped_iterations", {}).get("count", 0)),
        k6_cpu_seconds=k6_cpu_seconds,
        node_cpu_seconds=node_cpu_seconds,
    )


def children_cpu_seconds() -> float:
    """Returns the CPU time of exited children, which is only k6 while the nodes are running."""
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime


def k6() -> Path:
    notes = Path(sys.executable).parent / "k6"
    if not notes.exists():
        sys.exit("k6 is not installed; run: scripts/venv --k6")
    return notes


def seconds_of(duration: str) -> int:
    return int(duration[:-1]) * {"s": 1, "m": 60, "h": 3600}[duration[-1]]


def memory_mib(pids: list[int]) -> list[int]:
    return [size >> 20 for size in memory_bytes(pids)]


# --- the scripts -----------------------------------------------------------------------------------------


def run_script(
    name: str, duration: str, environment: Mapping[str, str], output: Path, directory: Path
) -> int:
    with LocalCluster(directory, base_port=find_base_port()) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        pids = [pid for each in cluster.names if (pid := cluster.pid(each)) is not None]
        pids = pids if CAN_MEASURE else []
        before = memory_mib(pids)
        killer = Killer(cluster, seconds_of(duration)) if name == "failover" else None
        if killer:
            killer.start()
        try:
            variables = {**environment, "URLS": ",".join(cluster.api_urls())}
            run = run_k6(name, variables, output / name, duration, pids)
        finally:
            if killer:
                killer.finish()
        if killer is not None:
            print(killer.summary)
            if not killer.killed:
                run = replace(run, passed=False)
        else:
            if CAN_MEASURE:
                print(f"memory of the nodes, MiB: {before} before, {memory_mib(pids)} after")
            print("".join(note + "\n" for note in run.notes()), end="")
        cluster.stop_all()
    print(f"{name}: {'passed' if run.passed else 'FAILED'}; {output / name}.txt, .json and .html")
    return 0 if run.passed else 1


class Killer(threading.Thread):
    """Kills the leader after a third of the run, and restarts it after two thirds."""

    def __init__(self, cluster: LocalCluster, seconds: int) -> None:
        super().__init__(name="killer")
        self._cluster = cluster
        self._third = seconds / 3
        self._done = threading.Event()
        self.killed = False
        self.summary = "the run ended before the leader was killed"

    def run(self) -> None:
        if self._done.wait(self._third):
            return
        victim = self._cluster.wait_leader()
        self._cluster.kill(victim)
        started = time.monotonic()
        self.killed = True
        successor = self._cluster.wait_leader()
        self.summary = f"killed the leader {victim}; {successor} led after {time.monotonic() - started:.1f} s"
        self._done.wait(self._third)
        self._cluster.start(victim)

    def finish(self) -> None:
        self._done.set()
        self.join()


# --- raftkv and etcd at one rate -------------------------------------------------------------------------


def compare(rate: int, rounds: int, duration: str, output: Path, directory: Path) -> int:
    """Compares the p99 of PUT at `rate` per second. Returns 0 if raftkv kept up that rate, and its p99 is at
    most RATE_RATIO_MAX of etcd's.
    """
    try:
        systems = [Raftkv("raftkv"), Etcd()]
    except Unavailable as error:
        print(error, file=sys.stderr)
        return 2
    runs: dict[str, list[Run]] = {system.name: [] for system in systems}
    for number in range(1, rounds + 1):
        for system in systems:
            run = run_at_rate(system, rate, duration, output / f"rate-{system.name}-{number}", directory)
            runs[system.name].append(run)
            print(
                f"{number}  {system.name:10} {run.requests:>7} PUTs  p50 {run.p50_ms:7.2f} ms  "
                f"p99 {run.p99_ms:7.2f} ms  {'' if run.passed else 'FAILED  '}{'; '.join(run.notes())}",
                flush=True,
            )
    (output / "rate.json").write_text(
        json.dumps(
            {"rate": rate, "runs": {name: [asdict(each) for each in own] for name, own in runs.items()}}
        )
    )
    ours, theirs = (median(run.p99_ms for run in runs[system.name]) for system in systems)
    failed = any(not run.passed for own in runs.values() for run in own)
    slow = sorted(name for name, own in runs.items() if not all(run.kept_rate for run in own))
    print(f"p99 of PUT at {rate}/s, medians of {rounds}: raftkv {ours:.2f} ms, etcd {theirs:.2f} ms")
    print(f"ratio {ours / theirs:.2f} (at most {RATE_RATIO_MAX}){', with FAILED runs' if failed else ''}")
    if slow:
        print(f"k6 did not reach {rate}/s against {' and '.join(slow)}: the true p99 is higher")
    return 1 if failed or systems[0].name in slow or ours / theirs > RATE_RATIO_MAX else 0


def run_at_rate(system: Cluster, rate: int, duration: str, output: Path, directory: Path) -> Run:
    with running([system], directory):
        url = f"http://{system.addresses[system.leader()]}"
        variables = {"KIND": system.name, "RATE": str(rate), "URLS": url}
        run_k6("rate", variables, output, WARM_UP, [], quiet=True)
        return run_k6("rate", variables, output, duration, system.pids if CAN_MEASURE else [], quiet=True)


def main() -> int:
    parser = argparse.ArgumentParser(prog="loadtest/run", description=(__doc__ or "").split("\n\n")[0])
    parser.add_argument("name", choices=DURATIONS, help="the k6 script")
    parser.add_argument("--duration", help="such as 30s, 10m or 2h; defaults: " + str(DURATIONS))
    parser.add_argument("--rate", type=int, help="per second, for rate (default: 2000) and soak (300)")
    parser.add_argument("--rounds", type=int, default=5, help="for rate; default: 5")
    parser.add_argument("--output", type=Path, default=ROOT / "build" / "loadtest", help="for the results")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # clean up as after Ctrl-C
    duration = options.duration or DURATIONS[options.name]
    output = options.output.absolute()
    output.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="data-", dir=output) as directory:
        if options.name == "rate":
            return compare(options.rate or 2000, options.rounds, duration, output, Path(directory))
        environment = {"RATE": str(options.rate)} if options.rate else {}
        return run_script(options.name, duration, environment, output, Path(directory))


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
