"""Benchmarks realistic requests at the leader and at a follower: `scripts/bench.py --matrix`.

Most cases go through etcd's Go client to raftkv and to etcd, three nodes each. Three more compare our own
API's routes with a plain PUT at the leader, and one compares that PUT with the latest release's. Both
clusters keep running and are loaded alternately, so that each ratio comes from the same few seconds. The last
case, `failover`, kills the leaders of new clusters.

Here all nodes share the cores with the load, so the rates depend on the CPU time of all of them. With a
machine for each node, the busiest node's CPU time sets the limit.
"""

from __future__ import annotations

import json
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final, Literal

from loadtest.bench import failover, load
from loadtest.bench.load import Load
from loadtest.bench.processes import cpu_seconds, with_children
from loadtest.bench.requests import Case, key, put, request, value
from loadtest.bench.systems import EtcdGateway, Raftkv, go_missing
from tests.releases.history import RELEASES, checkout

Node = Literal["leader", "follower", "all nodes"]
Cluster = Raftkv | EtcdGateway

PROGRAM: Final = "etcd-matrix"
TIMES_ETCD: Final = 1.2  # the target in each of etcd's cases
TIMES_PUT: Final = 0.7  # the target for a follower and for a transaction, on our own API
OUTAGE_TIMES_ETCD_MAX: Final = 0.2
OWN_CASE: Final = Case("put", 128, 64)
OWN_KEYS: Final = 1000

# The operation, the bytes of a value, the number of clients, and the node that they are connected to.
ETCD_CASES: Final[Sequence[tuple[str, int, int, Node]]] = (
    ("put", 128, 1, "leader"),
    ("put", 128, 64, "leader"),
    ("put", 128, 64, "follower"),
    ("get", 128, 64, "leader"),
    ("get", 128, 64, "follower"),
    ("update", 2000, 64, "leader"),
    ("update", 2000, 64, "follower"),
    ("put", 20_000, 64, "leader"),
    ("get", 20_000, 64, "leader"),
    ("list", 2000, 8, "leader"),
    # Many clients fill the batches, which shows the least CPU time that a node needs.
    ("put", 128, 192, "leader"),
    ("put", 128, 192, "all nodes"),
    ("update", 2000, 192, "leader"),
    ("get", 128, 192, "leader"),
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
class Comparison:
    """`measure` should reach `target` times `baseline`, if there is a target."""

    name: str
    target: float | None
    measure: Callable[[], Sample]
    baseline: Callable[[], Sample]


class Release(Raftkv):
    """The latest release, from git history."""

    def start(self, directory: Path) -> None:
        self.environment = {"PYTHONPATH": str(checkout(RELEASES[-1]).root)}
        super().start(directory)


def run(rounds: int, seconds: int, directory: Path, only: str = "") -> int:
    """Runs the cases whose name contains `only`. Returns 1 if a request failed or a target was missed."""
    programs = directory / "programs"
    raftkv, etcd = Raftkv(programs), EtcdGateway(programs)
    missing = raftkv.missing() or etcd.missing() or go_missing(PROGRAM, programs)
    if missing is not None:
        print(missing, file=sys.stderr)
        return 2
    print(f"raftkv {raftkv.version()}, {etcd.version()}; medians of {rounds} rounds of {seconds} s")
    print("baseline: etcd, or for our own API a PUT at the leader, or the release that the case names")
    print("CPU: µs per operation, of the busiest node, and of all servers + client\n")
    columns = f"{'p99 ms':>8}{'busiest':>9}{'CPU':>12}"
    print(f"{'':42}{'raftkv/s':>9}{columns}{'baseline/s':>12}{columns}  ratio")
    missed, document = 0, {}
    release = Release(programs)
    for clusters, cases in (
        ((raftkv, etcd), comparisons(raftkv, etcd, seconds)),
        ((raftkv, release), [_against_release(raftkv, release, seconds)]),  # both start without data
    ):
        selected = [each for each in cases if only in each.name]
        with _running(clusters if selected else (), directory):
            for comparison in selected:
                pairs = [(comparison.measure(), comparison.baseline()) for _ in range(rounds)]
                document[comparison.name] = [[asdict(each) for each in pair] for pair in pairs]
                missed += not report(comparison, pairs)
    if only in "failover":
        failovers = [(_fail_over(raftkv, directory), _fail_over(etcd, directory)) for _ in range(rounds)]
        document["failover"] = [[asdict(each) for each in pair] for pair in failovers]
        missed += not report_failover(failovers)
    (directory / "matrix.json").write_text(json.dumps(document, indent=1) + "\n")
    print(f"\n{missed} of {len(document)} cases missed their target or had errors")
    return int(missed > 0)


@contextmanager
def _running(clusters: Sequence[Cluster], directory: Path) -> Iterator[None]:
    with ExitStack() as stack:
        for cluster in clusters:
            data = stack.enter_context(tempfile.TemporaryDirectory(prefix="data-", dir=directory))
            cluster.start(Path(data))
            stack.callback(cluster.stop)
        yield


def _fail_over(cluster: Cluster, directory: Path) -> failover.Failover:
    with _running([cluster], directory):
        return failover.measure(cluster)


def comparisons(raftkv: Raftkv, etcd: EtcdGateway, seconds: int) -> Iterator[Comparison]:
    for operation, size, clients, node in ETCD_CASES:
        arguments = ("-operation", operation, "-value-bytes", str(size), "-clients", str(clients))
        ours, theirs = (
            partial(_through_etcd_client, each, node, arguments, seconds) for each in (raftkv, etcd)
        )
        yield Comparison(f"etcd API: {operation} {size} B x{clients}, {node}", TIMES_ETCD, ours, theirs)
    puts = _puts()
    transactions = list(map(_transaction, range(OWN_KEYS)))
    own = partial(_through_wrk, raftkv, seconds)
    plain = partial(own, "leader", puts)
    yield Comparison("own API: PUT, follower", TIMES_PUT, partial(own, "follower", puts), plain)
    yield Comparison("own API: transaction, leader", TIMES_PUT, partial(own, "leader", transactions), plain)
    yield Comparison("own API: transaction, follower", None, partial(own, "follower", transactions), plain)


def _against_release(raftkv: Raftkv, release: Release, seconds: int) -> Comparison:
    current, released = (
        partial(_through_wrk, each, seconds, "leader", _puts()) for each in (raftkv, release)
    )
    return Comparison(f"own API: PUT, leader, release {RELEASES[-1].commit}", 1.0, current, released)


def _puts() -> list[bytes]:
    return [put("raftkv", number, "m", OWN_CASE.value_bytes) for number in range(OWN_KEYS)]


def _transaction(number: int) -> bytes:
    """Compares one key and writes it. The comparison always holds, since wrk can't follow revisions."""
    compare = {"key": key(number), "target": "mod_revision", "op": "<", "value": 1 << 62}
    write = {"put": {"key": key(number), "value": value(number, "m", OWN_CASE.value_bytes)}}
    return request(
        "POST", "/v1/txn", json.dumps({"compare": [compare], "success": [write]}), "application/json"
    )


def _through_etcd_client(cluster: Cluster, node: Node, arguments: Sequence[str], seconds: int) -> Sample:
    command = [str(cluster.programs / PROGRAM), "-endpoint", _address(cluster, node), *arguments]
    load.output([*command, "-fill"], seconds)
    return _sample(cluster, partial(load.measured, [*command, "-seconds", str(seconds)], seconds))


def _through_wrk(cluster: Cluster, seconds: int, node: Node, requests: Sequence[bytes]) -> Sample:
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


def report(comparison: Comparison, pairs: Sequence[tuple[Sample, Sample]]) -> bool:
    """Prints one row, and returns whether the case has met its target without errors."""
    ratio = median(ours.per_second / max(baseline.per_second, 1) for ours, baseline in pairs)
    errors = sum(each.errors for pair in pairs for each in pair)
    below = comparison.target is not None and ratio < comparison.target
    remarks = f"  below {comparison.target}" * below + f"  {errors} errors" * (errors > 0)
    ours, baselines = zip(*pairs, strict=True)
    print(f"{comparison.name:39}{_columns(ours)}{_columns(baselines)}{ratio:7.2f}{remarks}", flush=True)
    return not remarks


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
