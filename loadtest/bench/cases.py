"""What the benchmark measures, and which sides it compares. PURE.

A *side* is a cluster and the protocol through which it gets its load.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import product
from typing import Final, Literal

from loadtest.bench.results import Comparison, Results

# The compiled build, through each of its APIs.
HTTP: Final = "raftkv, HTTP"
GRPC: Final = "raftkv, gRPC"
# A second cluster of that build. It and all other builds of raftkv are compared with `GRPC`.
CONTROL: Final = "control"
INTERPRETED: Final = "interpreted"
INTERPRETED_HTTP: Final = "interpreted, HTTP"
ETCD: Final = "etcd"
NATS: Final = "NATS KV"
ZOOKEEPER: Final = "ZooKeeper"
PEERS: Final = (ETCD, NATS, ZOOKEEPER)
AIOHTTP: Final = "aiohttp.web"

# The figures of a turn.
RATE: Final = "rate"  # requests a second
P99: Final = "p99_s"
CPU: Final = "cpu_s"  # of the busiest node: for each request, or in each second if it is idle
CLIENT_CPU: Final = "client_cpu_s"  # of a Python program, for each operation
DURATION: Final = "duration_s"
WAIT: Final = "longest_wait_s"  # of the small requests beside a heavy job
FAILURES: Final = "failures"  # of those requests
ELECTIONS: Final = "elections"
MEMORY: Final = "memory_bytes"  # of the largest node
SNAPSHOTS: Final = "snapshots"  # that the nodes have finished during the turn

IDLE: Final = "idle"
FAILOVER: Final = "failover"
COMMAND: Final = "get one key"
VALUE_BYTES: Final = 128

Operation = Literal["put", "get", "stale", "uncached", "update"]


@dataclass(frozen=True, slots=True)
class Requests:
    """Clients that each keep one small request in flight."""

    operation: Operation
    clients: int
    sides: tuple[str, ...]
    value_bytes: int = VALUE_BYTES
    at_all_nodes: bool = False  # or else at the leader
    turn_s: float = field(default=0.2, compare=False)

    @property
    def name(self) -> str:
        request = {
            "put": "put",
            "get": "linearizable get",
            "stale": "stale get",
            "uncached": "stale get with a unique Request-Id",  # This header bypasses the header cache.
            "update": f"compare-and-put of {self.value_bytes // 1000} KB",
        }[self.operation]
        if self.operation != "update" and self.value_bytes != VALUE_BYTES:
            request += f" of {self.value_bytes} B"
        clients = "1 client" if self.clients == 1 else f"{self.clients} clients"
        return f"{request}, {clients}{' on all nodes' if self.at_all_nodes else ''}"


PUT_ALONE: Final = Requests("put", 1, (HTTP, GRPC, *PEERS, CONTROL, INTERPRETED))
PUT: Final = Requests("put", 64, (HTTP, GRPC, *PEERS, CONTROL, INTERPRETED), turn_s=0.3)
STALE_GET: Final = Requests("stale", 64, (HTTP, GRPC, *PEERS, CONTROL, INTERPRETED))
HEADLINES: Final = (PUT_ALONE, PUT, STALE_GET)  # Only these are measured with other builds too.
GET: Final = Requests("get", 64, (HTTP, GRPC, ETCD))
RATE_CASES: Final = (
    PUT_ALONE,
    PUT,
    Requests("stale", 1, (HTTP, GRPC, *PEERS), turn_s=0.1),
    STALE_GET,
    Requests("get", 1, (HTTP, GRPC, ETCD), turn_s=0.1),
    GET,
)
# This many clients fill the batches, which shows the least CPU time that a request needs.
CPU_CASES: Final = (
    Requests("put", 192, (GRPC, ETCD), turn_s=0.3),
    Requests("put", 192, (GRPC, ETCD), at_all_nodes=True, turn_s=0.3),
    Requests("update", 192, (GRPC, ETCD), value_bytes=2000, turn_s=0.3),
    Requests("get", 192, (GRPC, ETCD)),
)
FRAMEWORK_CASES: Final = (
    Requests("stale", 192, (HTTP, INTERPRETED_HTTP, AIOHTTP)),
    Requests("uncached", 192, (HTTP, INTERPRETED_HTTP, AIOHTTP)),
)
REQUEST_CASES: Final = (*RATE_CASES, *CPU_CASES, *FRAMEWORK_CASES)


def combinations(
    operations: Iterable[Operation], clients: Iterable[int], sizes: Iterable[int]
) -> list[Requests]:
    """Returns a case for each combination, which is the published one if there is one."""
    published = {case.name: case for case in RATE_CASES}
    new = (
        Requests(operation, count, GET.sides if operation == "get" else (HTTP, GRPC, *PEERS), size)
        for operation, size, count in product(operations, sizes, clients)
    )
    return [published.get(case.name, case) for case in new]


@dataclass(frozen=True, slots=True)
class Program:
    """A Python program whose threads or tasks share a client. `target` is a multiple of etcd's rate."""

    about: str
    operation: Literal["put", "get", "busy get", "list", "lock", "watch", "queue"]
    clients: int = 1
    in_tasks: bool = False
    target: float | None = None
    sides: tuple[str, ...] = (HTTP, ETCD)
    turn_s: float = 0.4

    @property
    def name(self) -> str:
        return f"{self.about}, from Python"

    def against(self, other: str) -> Comparison:
        return Comparison(self.name, RATE, HTTP, other)


LISTED_KEYS: Final = 1000
PYTHON_PUT: Final = Program("put, 64 tasks", "put", 64, in_tasks=True, target=2, sides=(HTTP, ETCD, CONTROL))
PYTHON_BLOCKING_PUT: Final = Program("blocking put", "put", target=0.75)
PYTHON_CASES: Final = (
    PYTHON_PUT,
    Program("get, 64 tasks", "get", 64, in_tasks=True, target=2.5),
    Program("put, 16 threads", "put", 16),
    Program("get, 16 threads", "get", 16),
    PYTHON_BLOCKING_PUT,
    Program("blocking get", "get", target=1),
    Program("blocking get, beside a thread that computes", "busy get", turn_s=0.8),
    Program(f"list {LISTED_KEYS:,} keys", "list", target=1),
    Program("lock and unlock", "lock", target=1),
    Program("put and deliver to a watch, 64 tasks", "watch", 64, in_tasks=True),
    Program("add, take and finish a job, 4 threads", "queue", 4, sides=(HTTP,)),
)


QueueStep = Literal["add", "drain", "work", "one at a time"]


@dataclass(frozen=True, slots=True)
class QueueLoad:
    """Producers or workers of one queue. `target` is a multiple of the rate of NATS."""

    name: str
    step: QueueStep
    clients: int
    target: float | None = None
    shares_client: bool = False  # whether they are tasks that use one client
    handler_s_max: float = 0.0  # Each job takes a random time up to this, so workers don't finish together.

    @property
    def against_nats(self) -> Comparison:
        return Comparison(self.name, RATE, HTTP, NATS)


QUEUE_CASES: Final = (
    QueueLoad("add, 1 producer", "add", 1),
    QueueLoad("add, 16 producers", "add", 16, target=0.7),
    QueueLoad("drain with take, 1 worker", "drain", 1),
    QueueLoad("drain with take, 16 workers", "drain", 16, target=0.7),
    QueueLoad("drain with take, 64 workers", "drain", 64, target=0.7),
    QueueLoad("drain with work, 1 worker", "work", 1),
    QueueLoad("drain with work, 16 workers", "work", 16),
    QueueLoad("one job at a time, 1 worker", "one at a time", 1),
    QueueLoad("one job at a time, 64 workers", "one at a time", 64),
    QueueLoad("add, 16 tasks on one client", "add", 16, shares_client=True),
    QueueLoad("drain with take, 16 tasks on one client", "drain", 16, shares_client=True),
    QueueLoad("drain with work, 16 tasks on one client", "work", 16, shares_client=True),
    QueueLoad(
        "drain with work, 16 tasks on one client, jobs of 0 to 20 ms",
        "work",
        16,
        shares_client=True,
        handler_s_max=0.02,
    ),
)


@dataclass(frozen=True, slots=True)
class Traffic:
    """Load on a deployed cluster. It has either a fixed rate or writers."""

    name: str
    figures: tuple[str, ...]  # that are compared with etcd's
    turn_s: float  # A turn that waits for snapshots may take longer.
    rate: int = 0  # requests a second, of which one in four is a put
    writers: int = 0  # that each keep one put in flight
    reconnects: bool = False


DEPLOYED_KEYS: Final = 100_000  # After a smaller bulk load, raftkv takes no snapshot.
DEPLOYED_VALUE_BYTES: Final = 1000
LIGHT: Final = Traffic("100 requests a second", (P99, CPU), 3, rate=100)
MODERATE: Final = Traffic("1,000 requests a second", (P99, CPU), 1.5, rate=1000)
RECONNECTING: Final = Traffic(
    "100 a second, each on a new connection", (P99, CPU), 1.5, rate=100, reconnects=True
)
SNAPSHOTTING: Final = Traffic("100 a second, during the snapshots after a bulk load", (P99,), 3, rate=100)
SUSTAINED: Final = Traffic("64 writers, sustained", (RATE, MEMORY), 10, writers=64)
STEADY_CASES: Final = (LIGHT, MODERATE, RECONNECTING)
DEPLOYED_CASES: Final = (*STEADY_CASES, SNAPSHOTTING, SUSTAINED)


@dataclass(frozen=True, slots=True)
class Job:
    name: str  # in go/load/jobs.go
    about: str
    count: int = 0  # of its watches, leases or requests


KEYS: Final = 500_000
KEYS_STEP: Final = 2500  # Some jobs write one in 25 of the keys again, in transactions of 100.


def jobs(keys: int) -> list[Job]:
    """Returns the heavy jobs in the order in which they run, which begins and ends with an empty store."""
    few, many = min(2000, keys // 50), keys // 25
    return [
        Job("fill", "write all keys, 100 in each transaction"),
        Job("small", "put and get one key, 50 times", 50),
        Job("count", "count the keys"),
        Job("keys", "list all keys"),
        Job("range", "list all keys with their values"),
        Job("newest", "find the ten newest keys"),
        Job("changed", "find the keys that changed since a revision"),
        Job("compare", "compare all keys in a transaction"),
        Job("write-and-read", "write a key and read a quarter of them in a transaction"),
        Job("pages", "list a quarter of the keys at a past revision, in pages of 500"),
        Job("snapshot", "`etcdctl snapshot save`"),
        Job("hash", "hash all keys"),
        Job("fan-out", f"send 50 changes to each of {few:,} watches", few),
        Job("watches", f"open {many:,} watches, and send one change to each", many),
        Job("resume", f"resume {few:,} watches from {keys // 25:,} changes ago", few),
        Job("keepalive", f"renew {keys // 50:,} leases, one in each call", keys // 50),
        Job("restart", "restart a follower after kill -9"),
        Job("delete", "delete all keys"),
        Job("compact", "compact the history"),
    ]


WithRate = Requests | Traffic | Program | QueueLoad


def fastest(results: Results, case: WithRate, sides: tuple[str, ...]) -> str:
    return max(sides, key=lambda side: results.median(case.name, RATE, side) or 0)


def against_fastest_peer(results: Results, case: Requests) -> Comparison:
    """Compares raftkv's own API, even if it is slower than the etcd API."""
    return Comparison(case.name, RATE, HTTP, fastest(results, case, PEERS))


def against_etcd(case: str, figure: str) -> Comparison:
    return Comparison(case, figure, GRPC, ETCD)


def against_compiled(case: Requests, figure: str, build: str) -> Comparison:
    return Comparison(case.name, figure, build, GRPC)


def other_builds(results: Results, case: Requests) -> list[str]:
    """Returns the control, the interpreted build, and those for other versions of Python."""
    return [side for side in results.sides(case.name) if side not in (HTTP, GRPC, *PEERS)]


def comparisons(results: Results, case: Requests) -> list[Comparison]:
    """Returns the ratios that the manual shows for this case."""
    if case in (*CPU_CASES, *FRAMEWORK_CASES):
        *ours, peer = case.sides
        return [Comparison(case.name, CPU, side, peer) for side in ours]
    builds = [against_compiled(case, RATE, build) for build in other_builds(results, case)]
    return [against_fastest_peer(results, case), *builds]


def all_comparisons(results: Results) -> list[Comparison]:
    return [
        *(each for case in REQUEST_CASES for each in comparisons(results, case)),
        *(against_etcd(job.name, DURATION) for job in jobs(results.about.keys)),
        *(against_etcd(case.name, figure) for case in DEPLOYED_CASES for figure in case.figures),
        *(case.against(other) for case in PYTHON_CASES for other in case.sides if other != HTTP),
        *(case.against_nats for case in QUEUE_CASES),
        against_etcd(COMMAND, DURATION),
        against_etcd(FAILOVER, DURATION),
    ]
