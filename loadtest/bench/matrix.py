"""Benchmarks realistic requests at the leader and at a follower: `scripts/bench.py --matrix`.

Most cases go through etcd's Go client to the compiled build, the interpreted build and etcd, three nodes
each. Others go through our own API to both builds. The clusters keep running and are loaded in turn, so that
each ratio comes from the same few seconds. The last case, `failover`, kills the leaders of new clusters.

Here all nodes share the cores with the load, so the rates depend on the CPU time of all of them. With a
machine for each node, the busiest node's CPU time sets the limit.
"""

from __future__ import annotations

import json
import platform
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final, Literal

from loadtest.bench import failover, load
from loadtest.bench.builds import Cluster, Compiled, Interpreted, running
from loadtest.bench.load import Load
from loadtest.bench.processes import cpu_seconds, with_children
from loadtest.bench.requests import Case, compare_and_put, get, put, value
from loadtest.bench.systems import EtcdGateway, Raftkv, go_missing

Node = Literal["leader", "follower", "all nodes"]

PROGRAM: Final = "etcd-matrix"
OUTAGE_TIMES_ETCD_MAX: Final = 0.2
RESULTS: Final = "matrix.json"  # of the latest run of all cases
OWN_API: Final = "own API: "  # begins the names of its cases
OWN_CASE: Final = Case("put", 128, 64)
OWN_KEYS: Final = 1000


@dataclass(frozen=True, slots=True)
class Ratios:
    """How many times better than a baseline: more requests a second, and less CPU time for each of them in
    the busiest node and in all servers. As a target, 0 means that there is none."""

    rate: float = 0
    busiest: float = 0
    servers: float = 0


NO_TARGET: Final = Ratios()
FASTER: Final = Ratios(rate=1.3)  # than etcd
COMPILING: Final = Ratios(busiest=1.5)  # against the interpreted build
NEAR_PUT: Final = Ratios(rate=0.7)  # a follower or a transaction on our own API, against a PUT at the leader

# The operation, the bytes of a value, the number of clients, the node that they are connected to, and the
# compiled build's targets against etcd and against the interpreted build.
ETCD_CASES: Final[Sequence[tuple[str, int, int, Node, Ratios, Ratios]]] = (
    ("put", 128, 1, "leader", FASTER, NO_TARGET),
    ("put", 128, 64, "leader", FASTER, NO_TARGET),
    ("put", 128, 64, "follower", FASTER, NO_TARGET),
    ("get", 128, 64, "leader", FASTER, NO_TARGET),
    ("get", 128, 64, "follower", FASTER, NO_TARGET),
    ("update", 2000, 64, "leader", FASTER, NO_TARGET),
    ("update", 2000, 64, "follower", FASTER, NO_TARGET),
    ("put", 20_000, 64, "leader", FASTER, NO_TARGET),
    ("get", 20_000, 64, "leader", FASTER, NO_TARGET),
    ("list", 2000, 8, "leader", Ratios(servers=1.3), NO_TARGET),  # the client limits the rate
    # Many clients fill the batches, which shows the least CPU time that a node needs.
    ("put", 128, 192, "leader", Ratios(busiest=2), COMPILING),
    ("put", 128, 192, "all nodes", Ratios(busiest=2.5), NO_TARGET),
    ("update", 2000, 192, "leader", Ratios(busiest=2), COMPILING),
    ("get", 128, 192, "leader", Ratios(busiest=2), COMPILING),
)


@dataclass(frozen=True, slots=True)
class Sample:
    """CPU times are in microseconds per operation. The servers' is that of all their processes."""

    per_second: float
    p99_ms: float
    busiest_cpu_us: float
    server_cpu_us: float
    client_cpu_us: float
    errors: int


@dataclass(frozen=True, slots=True)
class Side:
    """One row of a case. The first side of the case should beat each of the others by that one's `target`."""

    name: str
    measure: Callable[[], Sample]
    target: Ratios = NO_TARGET


Comparison = tuple[str, Sequence[Side]]


def run(compiled: Compiled, rounds: int, seconds: int, directory: Path, only: str = "") -> int:
    """Runs the cases whose name contains `only`. Returns 1 if a request failed or a target was missed."""
    programs = directory / "programs"
    interpreted, etcd = Interpreted(programs), EtcdGateway(programs)
    missing = compiled.missing() or etcd.missing() or go_missing(PROGRAM, programs)
    if missing is not None:
        print(missing, file=sys.stderr)
        return 2
    print(f"raftkv {compiled.version()} on Python {platform.python_version()}, {etcd.version()}")
    print(f"medians of {rounds} rounds of {seconds} s")
    print("CPU: µs per operation, of the busiest node, and of all servers + client")
    print("ratios: how many times better the first row of the case is than this row\n")
    print(f"{'':20}{'per second':>12}{'p99 ms':>8}{'busiest':>9}{'CPU':>12}   x rate  busiest  servers")
    missed = 0
    document: dict[str, object] = {}
    for clusters, cases in (
        ((compiled, interpreted, etcd), _etcd_api(compiled, interpreted, etcd, seconds)),
        ((compiled, interpreted), _own_api(compiled, interpreted, seconds)),
    ):
        selected = [(name, sides) for name, sides in cases if only in name]
        with running(clusters if selected else (), directory):
            for name, sides in selected:
                samples = list(zip(*([side.measure() for side in sides] for _ in range(rounds)), strict=True))
                document[name] = {
                    side.name: list(map(asdict, each)) for side, each in zip(sides, samples, strict=True)
                }
                missed += not report(name, sides, samples)
    if only in "failover":
        failovers = [(_fail_over(compiled, directory), _fail_over(etcd, directory)) for _ in range(rounds)]
        document["failover"] = [[asdict(each) for each in pair] for pair in failovers]
        missed += not report_failover(failovers)
    (directory / ("matrix-part.json" if only else RESULTS)).write_text(json.dumps(document, indent=1) + "\n")
    print(f"\n{missed} of {len(document)} cases missed their target or had errors")
    return int(missed > 0)


def _fail_over(cluster: Cluster, directory: Path) -> failover.Failover:
    with running([cluster], directory):
        return failover.measure(cluster)


def _etcd_api(compiled: Raftkv, interpreted: Raftkv, etcd: EtcdGateway, seconds: int) -> Iterator[Comparison]:
    for operation, size, clients, node, against_etcd, against_interpreted in ETCD_CASES:
        arguments = ("-operation", operation, "-value-bytes", str(size), "-clients", str(clients))
        measure = partial(_through_etcd_client, node=node, arguments=arguments, seconds=seconds)
        sides = (
            Side("compiled", partial(measure, compiled)),
            Side("interpreted", partial(measure, interpreted), against_interpreted),
            Side("etcd", partial(measure, etcd), against_etcd),
        )
        yield etcd_case_name(operation, size, clients, node), sides


def etcd_case_name(operation: str, value_bytes: int, clients: int, node: Node) -> str:
    return f"etcd API: {operation} {value_bytes} B x{clients}, {node}"


def _own_api(compiled: Raftkv, interpreted: Raftkv, seconds: int) -> Iterator[Comparison]:
    puts = _puts()
    gets = [get("raftkv", number, stale=False) for number in range(OWN_KEYS)]
    transactions = [compare_and_put(number, "m", OWN_CASE.value_bytes) for number in range(OWN_KEYS)]
    cases: Sequence[tuple[str, list[bytes], Node, Ratios, Ratios | None]] = (
        ("PUT", puts, "leader", COMPILING, None),
        ("GET", gets, "leader", COMPILING, None),
        ("transaction", transactions, "leader", COMPILING, NEAR_PUT),
        ("PUT", puts, "follower", NO_TARGET, NEAR_PUT),
        ("transaction", transactions, "follower", NO_TARGET, NO_TARGET),
    )
    for operation, requests, node, against_interpreted, against_put in cases:
        measure = partial(_through_wrk, seconds=seconds, node=node, requests=requests)
        sides = [
            Side("compiled", partial(measure, compiled)),
            Side("interpreted", partial(measure, interpreted), against_interpreted),
        ]
        if against_put is not None:
            plain_put = partial(_through_wrk, compiled, seconds, "leader", puts)
            sides.append(Side("PUT at the leader", plain_put, against_put))
        yield f"{OWN_API}{operation}, {node}", sides


def _puts() -> list[bytes]:
    return [put("raftkv", number, "m", OWN_CASE.value_bytes) for number in range(OWN_KEYS)]


def _through_etcd_client(cluster: Cluster, node: Node, arguments: Sequence[str], seconds: int) -> Sample:
    command = [str(cluster.programs / PROGRAM), "-endpoint", _address(cluster, node), *arguments]
    load.output([*command, "-fill"], seconds)
    return _sample(cluster, partial(load.measured, [*command, "-seconds", str(seconds)], seconds))


def _through_wrk(cluster: Cluster, seconds: int, node: Node, requests: Sequence[bytes]) -> Sample:
    if requests[0].startswith(b"GET"):
        cluster.store_all({number: value(number, "m", OWN_CASE.value_bytes) for number in range(OWN_KEYS)})
    return _sample(
        cluster, partial(load.wrk, f"http://{_address(cluster, node)}", requests, OWN_CASE, seconds)
    )


def _address(cluster: Cluster, node: Node) -> str:
    cluster.find_leader()
    if node == "all nodes":
        return ",".join(cluster.addresses)
    return (
        cluster.address
        if node == "leader"
        else next(each for each in cluster.addresses if each != cluster.address)
    )


def _sample(cluster: Cluster, generate: Callable[[], Load]) -> Sample:
    def cpu_of_each_node() -> list[float]:
        return [cpu_seconds(with_children([pid])) for pid in cluster.pids]

    before = cpu_of_each_node()
    result = generate()
    microseconds = 1e6 / max(result.requests, 1)
    nodes_us = [(end - start) * microseconds for start, end in zip(before, cpu_of_each_node(), strict=True)]
    return Sample(
        per_second=result.requests / result.seconds,
        p99_ms=result.p99_ms,
        busiest_cpu_us=max(nodes_us),
        server_cpu_us=sum(nodes_us),
        client_cpu_us=result.client_cpu_seconds * microseconds,
        errors=result.errors,
    )


def report(name: str, sides: Sequence[Side], samples: Sequence[Sequence[Sample]]) -> bool:
    """Prints a row for each side, and returns whether the case has met its targets without errors."""
    print(name)
    passed = True
    for side, own in zip(sides, samples, strict=True):
        ratios = {} if side is sides[0] else asdict(_ratios(samples[0], own))
        targets = asdict(side.target)
        remarks = [f"{kind} below {targets[kind]}" for kind, ratio in ratios.items() if ratio < targets[kind]]
        if errors := sum(each.errors for each in own):
            remarks.append(f"{errors} errors")
        figures = _columns(own) + "".join(f"{ratio:9.2f}" for ratio in ratios.values())
        print(f"  {side.name:18}{figures}  {', '.join(remarks)}".rstrip(), flush=True)
        passed = passed and not remarks
    return passed


def _ratios(samples: Sequence[Sample], baselines: Sequence[Sample]) -> Ratios:
    pairs = list(zip(samples, baselines, strict=True))
    return Ratios(
        rate=median(ours.per_second / max(theirs.per_second, 1) for ours, theirs in pairs),
        busiest=median(theirs.busiest_cpu_us / max(ours.busiest_cpu_us, 1) for ours, theirs in pairs),
        servers=median(theirs.server_cpu_us / max(ours.server_cpu_us, 1) for ours, theirs in pairs),
    )


def report_failover(pairs: Sequence[tuple[failover.Failover, failover.Failover]]) -> bool:
    """Prints the medians, and returns whether raftkv's outage has met its target."""
    sides = list(zip(*pairs, strict=True))
    ours_s, theirs_s = (median(each.outage_s for each in side) for side in sides)
    ours_mib, theirs_mib = (median(each.idle_bytes for each in side) / (1 << 20) for side in sides)
    ratio = ours_s / theirs_s
    remark = f"  above {OUTAGE_TIMES_ETCD_MAX}" if ratio > OUTAGE_TIMES_ETCD_MAX else ""
    print(f"\nidle memory of a node: {ours_mib:.0f} MiB, etcd {theirs_mib:.0f} MiB")
    print(f"no writes after kill -9 of the leader: {ours_s:.2f} s, etcd {theirs_s:.2f} s{ratio:7.2f}{remark}")
    return not remark


def _columns(samples: Sequence[Sample]) -> str:
    rate, p99_ms = median(each.per_second for each in samples), median(each.p99_ms for each in samples)
    server_us = median(each.server_cpu_us for each in samples)
    cpu = f"{server_us:.0f}+{median(each.client_cpu_us for each in samples):.0f}"
    busiest_us = median(each.busiest_cpu_us for each in samples)
    return f"{rate:12,.0f}{p99_ms:8.1f}{busiest_us:9.0f}{cpu:>12}"
