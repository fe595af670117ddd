"""Probes of raftkv's behavior that a throughput table does not show: `scripts/bench.py --probe NAME`.

    knee          raises the concurrency past saturation, and checks that goodput does not collapse
    follower      the cost to writers of a slow, stopped, recovering or dead follower
    hop           a PUT forwarded by a follower, against one at the leader
    growth        the cost of an operation with 1,000 keys and with 1,000,000
    instruments   the cost of metrics, against nodes without them
    history       the cost of the history to an unwatched PUT, against nodes without one

Each probe alternates its scenarios over several rounds, so that other processes affect all of them alike. It
compares the medians of goodput and of all nodes' CPU time per request, which is the less noisy of the two.
wrk loads the leader, except in `hop`.
"""

from __future__ import annotations

import contextlib
import json
import os
import random
import signal
import sys
import tempfile
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import median

from cluster.local import LocalCluster, find_base_port
from loadtest.bench.load import wrk
from loadtest.bench.processes import cpu_seconds, machine_busy_seconds, memory_bytes
from loadtest.bench.requests import Case, Operation, get, key, put, value
from loadtest.bench.results import markdown
from loadtest.bench.systems import http_request
from raftkv.client import SyncClient

ROOT = Path(__file__).resolve().parents[2]
VALUE_BYTES = 128
FEW, MANY = 1_000, 1_000_000  # number of keys
SAMPLED = 20_000  # a random sample of MANY that exceeds the CPU caches
FILL_LINES = 2_000  # lines per batch
LOADS = (16, 32, 64, 128, 256, 512, 1024, 2048)  # requests in flight
PIPELINE = 64  # pipelined requests per connection that a node accepts before it stops reading
OVERLOAD_CONNECTIONS = 512  # times PIPELINE: three times the writes that a node admits
HOP_CONNECTIONS = (1, 16, 256)
KNEE_GAIN = 1.1  # the knee is where doubling the load gains less than this factor
PUT_LOG_BYTES = 200  # approximate log bytes per PUT
SNAPSHOT_LOG_BYTES = 64 << 20  # the default of --snapshot-log-bytes-max
SETTLE_SECONDS = 90  # a snapshot of a million keys takes 10 s on an idle machine
DUTY_SECONDS = 0.05  # a slow follower is alternately stopped and run for this long

Reporter = Callable[[str], None]


@dataclass(frozen=True, slots=True)
class Bound:
    """A bound on the ratio between two scenarios."""

    title: str
    situation: str
    base: str
    metric: str  # "rate" or "cpu_us"
    at_least: float | None = None
    at_most: float | None = None


@dataclass(frozen=True, slots=True)
class Measurement:
    """One scenario in one round. `cpu_us` is all nodes' CPU time per successful request, and `refused` counts
    the failed requests.
    """

    situation: str
    round: int
    rate: float
    p50_ms: float
    p99_ms: float
    cpu_us: float
    refused: int
    neighbours_cpu_share: float


def median_of(samples: Sequence[Measurement], situation: str, metric: str) -> float:
    return float(median(getattr(each, metric) for each in samples if each.situation == situation))


def situations(samples: Sequence[Measurement]) -> list[str]:
    return list(dict.fromkeys(each.situation for each in samples))


def holds(samples: Sequence[Measurement], bound: Bound) -> tuple[float, bool]:
    value, base = (median_of(samples, each, bound.metric) for each in (bound.situation, bound.base))
    ratio = value / base
    low = bound.at_least is None or ratio >= bound.at_least
    return ratio, low and (bound.at_most is None or ratio <= bound.at_most)


def table(samples: Sequence[Measurement]) -> str:
    rows = []
    for each in situations(samples):
        refused = sum(one.refused for one in samples if one.situation == each)
        rate, p50, p99, cpu = (
            median_of(samples, each, name) for name in ("rate", "p50_ms", "p99_ms", "cpu_us")
        )
        rows.append((each, f"{rate:,.0f}", f"{p50:.2f}", f"{p99:.2f}", f"{cpu:.1f}", f"{refused:,}"))
    return markdown(("scenario", "goodput/s", "p50 ms", "p99 ms", "server CPU µs", "refused"), rows)


def bounds_table(samples: Sequence[Measurement], bounds: Sequence[Bound]) -> str:
    rows = []
    for bound in bounds:
        ratio, met = holds(samples, bound)
        target = f"at least {bound.at_least:g}" if bound.at_least else f"at most {bound.at_most:g}"
        rows.append((bound.title, f"{ratio:.3f}", target, "yes" if met else "NO"))
    return markdown(("", "ratio", "target", "met"), rows)


def knee_of(samples: Sequence[Measurement]) -> int:
    """Returns the lowest load at which doubling it gains little throughput."""
    for load in LOADS[:-1]:
        twice = median_of(samples, in_flight(2 * load), "rate")
        if twice < KNEE_GAIN * median_of(samples, in_flight(load), "rate"):
            return load
    return LOADS[-2]


def in_flight(load: int) -> str:
    return f"{load} in flight"


# --- a cluster under load --------------------------------------------------------------------------------


class LoadedCluster:
    """A running cluster of three nodes that wrk can load."""

    def __init__(self, directory: Path, cluster: LocalCluster | None = None) -> None:
        self.cluster = cluster or LocalCluster(directory, base_port=find_base_port())

    def __enter__(self) -> LoadedCluster:
        self.cluster.start_all()
        self.cluster.wait_ready()
        return self

    def __exit__(self, *_: object) -> None:
        self.cluster.stop_all()
        self.cluster.close()

    @property
    def url(self) -> str:
        return self.cluster.api_url(self.cluster.wait_leader())

    @property
    def pids(self) -> list[int]:
        return [pid for name in self.cluster.names if (pid := self.cluster.pid(name)) is not None]

    def follower(self) -> str:
        leader = self.cluster.wait_leader()
        return next(name for name in self.cluster.names if name != leader)

    def fill(self, count: int) -> None:
        for start in range(0, count, FILL_LINES):
            lines = "".join(
                json.dumps({"key": key(number), "value": value(number, "fill", VALUE_BYTES)}) + "\n"
                for number in range(start, min(start + FILL_LINES, count))
            )
            responses = http_request(
                self.url.removeprefix("http://"), "POST", "/v1/batch", lines, "application/x-ndjson"
            )
            assert responses.count(b'"revision"') == lines.count("\n"), responses[-300:]

    def settle(self) -> None:
        """Waits until no node is taking a snapshot and all have applied the same index."""
        deadline = time.monotonic() + SETTLE_SECONDS
        while True:
            statuses = [status for status in self.cluster.statuses().values() if status is not None]
            idle = all(status["snapshot"]["state"] == "idle" for status in statuses)
            if idle and len({status["applied_index"] for status in statuses}) == 1:
                return
            assert time.monotonic() < deadline, f"not idle after {SETTLE_SECONDS} s: {statuses}"
            time.sleep(0.1)

    def measure(
        self,
        situation: str,
        number: int,
        requests: Sequence[bytes],
        connections: int,
        seconds: int,
        url: str | None = None,
    ) -> Measurement:
        """`url` is the node to load, by default the leader."""
        case = Case("put", VALUE_BYTES, connections)
        url, pids = url or self.url, self.pids
        cpu, busy, started = cpu_seconds(pids), machine_busy_seconds(), time.monotonic()
        load = wrk(url, requests, case, seconds)
        cpu, busy = cpu_seconds(pids) - cpu, machine_busy_seconds() - busy
        capacity = (time.monotonic() - started) * (os.cpu_count() or 1)
        good = max(1, load.requests - load.errors)
        return Measurement(
            situation,
            number,
            good / load.seconds,
            load.p50_ms,
            load.p99_ms,
            cpu * 1e6 / good,
            load.errors,
            max(0.0, busy - cpu - load.client_cpu_seconds) / capacity,
        )


def operations(operation: Operation, numbers: Sequence[int], tag: str) -> list[bytes]:
    """Returns a request for each of these keys."""
    if operation == "put":
        return [put("raftkv", number, tag, VALUE_BYTES) for number in numbers]
    return [get("raftkv", number, stale=operation == "stale") for number in numbers]


# --- the probes ------------------------------------------------------------------------------------------


def knee(directory: Path, rounds: int, seconds: int, log: Reporter) -> tuple[list[Measurement], list[Bound]]:
    overload = f"{OVERLOAD_CONNECTIONS * PIPELINE} in flight, {PIPELINE} pipelined"
    puts = operations("put", range(FEW), "knee")
    pipelines = [b"".join(puts[at : at + PIPELINE]) for at in range(0, len(puts) - PIPELINE, PIPELINE)]
    samples: list[Measurement] = []
    with LoadedCluster(directory) as loaded:
        for number in range(1, rounds + 1):
            for load in LOADS:
                samples.append(loaded.measure(in_flight(load), number, puts, load, seconds))
                log(format_measurement(samples[-1]))
            samples.append(loaded.measure(overload, number, pipelines, OVERLOAD_CONNECTIONS, seconds))
            log(format_measurement(samples[-1]))
    at = knee_of(samples)
    log(f"the knee is at {at} requests in flight")
    base = in_flight(at)
    return samples, [
        Bound(f"goodput at twice the knee's load ({2 * at})", in_flight(2 * at), base, "rate", 0.9),
        Bound(f"goodput at {LOADS[-1]} in flight", in_flight(LOADS[-1]), base, "rate", 0.9),
        Bound("goodput beyond the admission limit, with pipelining", overload, base, "rate", 0.9),
    ]


def follower(
    directory: Path, rounds: int, seconds: int, log: Reporter
) -> tuple[list[Measurement], list[Bound]]:
    puts = operations("put", range(FEW), "follower")
    samples: list[Measurement] = []

    def run_scenario(situation: str) -> None:
        count = sum(each.situation == situation for each in samples)
        samples.append(loaded.measure(situation, count + 1, puts, 256, seconds))
        log(format_measurement(samples[-1]))

    with LoadedCluster(directory) as loaded:
        cluster = loaded.cluster
        for _ in range(rounds):
            victim = loaded.follower()
            run_scenario("all three nodes are up")
            with throttled(cluster.pid(victim)):
                run_scenario("one follower is slow: stopped half of the time")
            cluster.pause(victim)
            run_scenario("one follower is stopped")
            cluster.resume(victim)
            run_scenario("one follower is catching up")
            cluster.wait_ready()
            cluster.kill(victim)
            run_scenario("one follower is dead")
            cluster.start(victim)
            cluster.wait_ready()
    base, *others = situations(samples)
    return samples, [Bound(each, each, base, "rate", 0.8) for each in others]


def hop(directory: Path, rounds: int, seconds: int, log: Reporter) -> tuple[list[Measurement], list[Bound]]:
    puts = operations("put", range(FEW), "hop")
    samples: list[Measurement] = []
    with LoadedCluster(directory) as loaded:
        for number in range(1, rounds + 1):
            for connections in HOP_CONNECTIONS:
                follower = loaded.cluster.api_url(loaded.follower())
                for where, url in (("at the leader", None), ("through a follower", follower)):
                    situation = f"PUT, {connections}, {where}"
                    samples.append(loaded.measure(situation, number, puts, connections, seconds, url))
                    log(format_measurement(samples[-1]))
    return samples, [
        Bound(
            f"CPU of a PUT through a follower, {connections} in flight",
            f"PUT, {connections}, through a follower",
            f"PUT, {connections}, at the leader",
            "cpu_us",
            at_most=2.5,
        )
        for connections in HOP_CONNECTIONS
    ]


@contextlib.contextmanager
def throttled(pid: int | None) -> Iterator[None]:
    """Alternately stops and resumes the process."""
    assert pid is not None
    stop = threading.Event()

    def throttle() -> None:
        while not stop.wait(DUTY_SECONDS):
            os.kill(pid, signal.SIGSTOP)
            stop.wait(DUTY_SECONDS)
            os.kill(pid, signal.SIGCONT)

    thread = threading.Thread(target=throttle, name="limp")
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


CASES: tuple[tuple[Operation, int], ...] = (("put", 256), ("get", 64), ("stale", 64))
NAMES: dict[Operation, str] = {"put": "PUT, 256", "get": "linearizable GET, 64", "stale": "stale GET, 64"}


def growth(
    directory: Path, rounds: int, seconds: int, log: Reporter
) -> tuple[list[Measurement], list[Bound]]:
    """Runs the same requests with few keys and with many. With many, it first requests as many keys as the
    small case has: adjacent ones, which isolates the cost of the key count, then ones spread over separate
    memory pages. Last comes a random sample too large for the CPU caches. The last two would also be slower
    in a plain dict. Each case starts idle, so that none pays for the previous one's snapshot, whose cost is
    reported separately."""
    adjacent = range(MANY // 2, MANY // 2 + FEW)
    spread = range(0, MANY, MANY // FEW)
    sampled = random.Random(1).sample(range(MANY), SAMPLED)
    samples: list[Measurement] = []
    with contextlib.ExitStack() as stack:
        few, many = (stack.enter_context(LoadedCluster(directory / str(keys))) for keys in (FEW, MANY))
        for loaded, keys in ((few, FEW), (many, MANY)):
            log(measure_fill(loaded, keys))
            loaded.settle()
            log(measure_snapshot(loaded, keys))
        key_sets: tuple[tuple[str, LoadedCluster, Sequence[int]], ...] = (
            (f"all of {FEW:,} keys", few, range(FEW)),
            (f"{FEW:,} adjacent of {MANY:,} keys", many, adjacent),
            (f"{FEW:,} of {MANY:,} keys", many, spread),
            (f"{SAMPLED:,} of {MANY:,} keys", many, sampled),
        )
        for number in range(1, rounds + 1):
            for operation, connections in CASES:
                for name, loaded, numbers in key_sets:
                    requests = operations(operation, numbers, f"r{number}")
                    situation = f"{NAMES[operation]}, {name}"
                    loaded.settle()
                    samples.append(loaded.measure(situation, number, requests, connections, seconds))
                    log(format_measurement(samples[-1]))
    base, *others = (name for name, _, _ in key_sets)
    return samples, [
        Bound(
            f"CPU of a {NAMES[operation]}, {other}",
            f"{NAMES[operation]}, {other}",
            f"{NAMES[operation]}, {base}",
            "cpu_us",
            at_most=1.2,
        )
        for operation, _ in CASES
        for other in others
    ]


def measure_fill(loaded: LoadedCluster, keys: int) -> str:
    before, started = memory_bytes(loaded.pids), time.monotonic()
    loaded.fill(keys)
    grown = [now - then for now, then in zip(memory_bytes(loaded.pids), before, strict=True)]
    return (
        f"{keys:,} keys filled in {time.monotonic() - started:.1f} s; the nodes grew by "
        + ", ".join(f"{each / keys:.0f}" for each in grown)
        + f" bytes per key, including the in-memory log; {len(key(0)) + VALUE_BYTES} are key and value"
    )


def measure_snapshot(loaded: LoadedCluster, keys: int) -> str:
    """Measures a snapshot's cost to the node, and its amortized cost per PUT."""
    leader = loaded.cluster.wait_leader()
    pid = loaded.cluster.pid(leader)
    assert pid is not None
    with SyncClient(loaded.cluster.api_url(leader)) as client:
        client.put("one-more", b"")  # otherwise the latest snapshot would be reused
        before = cpu_seconds([pid])
        client.create_snapshot(loaded.cluster.api_url(leader))
    seconds = cpu_seconds([pid]) - before
    per_put_us = seconds * 1e6 * PUT_LOG_BYTES / SNAPSHOT_LOG_BYTES
    return (
        f"a snapshot of {keys:,} keys takes a node {seconds:.2f} s of CPU time; one is due after at least "
        f"{SNAPSHOT_LOG_BYTES >> 20} MiB of log, which is at most {per_put_us:.1f} µs per PUT"
    )


class PatchedCluster(LocalCluster):
    """A cluster whose nodes are started through a module of this package that patches them."""

    def __init__(self, directory: Path, module: str) -> None:
        super().__init__(directory, base_port=find_base_port(), env={"PYTHONPATH": str(ROOT)})
        self._module = module

    def command(self, name: str) -> list[str]:
        command = super().command(name)
        command[command.index("-m") + 1] = f"loadtest.bench.{self._module}"
        return command


def instruments(
    directory: Path, rounds: int, seconds: int, log: Reporter
) -> tuple[list[Measurement], list[Bound]]:
    samples: list[Measurement] = []
    with contextlib.ExitStack() as stack:
        counted = stack.enter_context(LoadedCluster(directory / "counted"))
        other = PatchedCluster(directory / "uncounted", "uncounted")
        uncounted = stack.enter_context(LoadedCluster(directory / "uncounted", other))
        both = (("counted, and scraped every second", counted), ("nothing counted", uncounted))
        for _, loaded in both:
            loaded.fill(FEW)
        for number in range(1, rounds + 1):
            for operation, connections in CASES:
                for name, loaded in both if number % 2 else reversed(both):
                    requests = operations(operation, range(FEW), f"r{number}")
                    with scraped(loaded.cluster.api_urls() if loaded is counted else []):
                        situation = f"{NAMES[operation]}, {name}"
                        samples.append(loaded.measure(situation, number, requests, connections, seconds))
                    log(format_measurement(samples[-1]))
    (on, _), (off, _) = both
    return samples, [
        Bound(
            f"CPU of a {NAMES[operation]} with instruments",
            f"{NAMES[operation]}, {on}",
            f"{NAMES[operation]}, {off}",
            "cpu_us",
            at_most=1.03,
        )
        for operation, _ in CASES
    ]


def history(
    directory: Path, rounds: int, seconds: int, log: Reporter
) -> tuple[list[Measurement], list[Bound]]:
    puts = operations("put", range(FEW), "history")
    samples: list[Measurement] = []
    with contextlib.ExitStack() as stack:
        kept = stack.enter_context(LoadedCluster(directory / "kept"))
        other = PatchedCluster(directory / "unrecorded", "unrecorded")
        both = (
            ("PUT, 256", kept),
            ("PUT, 256, no history", stack.enter_context(LoadedCluster(other.data_dir, other))),
        )
        for number in range(1, rounds + 1):
            for situation, loaded in both if number % 2 else reversed(both):
                samples.append(loaded.measure(situation, number, puts, 256, seconds))
                log(format_measurement(samples[-1]))
    (on, _), (off, _) = both
    return samples, [Bound("CPU of a PUT with a history", on, off, "cpu_us", at_most=1.03)]


@contextlib.contextmanager
def scraped(urls: Sequence[str]) -> Iterator[None]:
    """Scrapes each node's `/metrics` once per second, as Prometheus would."""
    stop = threading.Event()

    def scrape() -> None:
        while not stop.wait(1.0):
            for url in urls:
                with urllib.request.urlopen(f"{url}/metrics", timeout=10) as response:
                    response.read()

    thread = threading.Thread(target=scrape, name="scrape")
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


PROBES: dict[str, Callable[[Path, int, int, Reporter], tuple[list[Measurement], list[Bound]]]] = {
    "knee": knee,
    "follower": follower,
    "hop": hop,
    "growth": growth,
    "instruments": instruments,
    "history": history,
}


def format_measurement(samples: Measurement) -> str:
    refused = f"  refused {samples.refused:,}" if samples.refused else ""
    return (
        f"{samples.round}  {samples.situation:58} {samples.rate:>9,.0f}/s  p99 {samples.p99_ms:7.2f} ms  "
        f"CPU {samples.cpu_us:5.1f} µs  other CPU {samples.neighbours_cpu_share:4.0%}{refused}"
    )


def probe(name: str, rounds: int, seconds: int, directory: Path) -> int:
    """Runs the probe, prints the results and saves `probe-NAME.json`. Returns 1 if a bound failed."""
    with tempfile.TemporaryDirectory(prefix="data-", dir=directory) as data:
        samples, bounds = PROBES[name](
            Path(data), rounds, seconds, lambda text: print(text, file=sys.stdout, flush=True)
        )
    ratios = [{**asdict(bound), "ratio": holds(samples, bound)[0]} for bound in bounds]
    document = {"probe": name, "bounds": ratios, "seen": [asdict(each) for each in samples]}
    (directory / f"probe-{name}.json").write_text(json.dumps(document, indent=1) + "\n")
    print(f"\n{table(samples)}\n\n{bounds_table(samples, bounds)}\n")
    share = median(each.neighbours_cpu_share for each in samples)
    print(
        f"other processes used {share:.0%} of the machine (median); medians of {rounds} rounds of {seconds} s"
    )
    return 0 if all(holds(samples, bound)[1] for bound in bounds) else 1
