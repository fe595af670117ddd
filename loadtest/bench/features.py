"""Times the features that the published figures leave out, each beside etcd or a baseline of raftkv's own.

Run it with `scripts/bench.py --features`. It builds nothing: the nodes and the command line are interpreted,
and the peer is the installed etcd. The two sides of a row alternate, after one turn each to warm up.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import cached_property, partial
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

from loadtest.bench import cases, programs
from loadtest.bench.clusters import DistantRaftkv, Etcd, EtcdApi, Raftkv
from loadtest.bench.costs import VALUE, Target, consume, keys_of, serving
from loadtest.bench.processes import Failed
from loadtest.bench.results import markdown
from raftkv.api.etcd import messages_pb2 as pb
from raftkv.client import Enqueue, Put

LISTED_KEYS: Final = 100_000
READ_KEYS: Final = 10_000
FILES: Final = 1_000
LEASES: Final = 10_000
ROUND_TRIP_S: Final = 0.02
# With the listed keys, these random values bring a snapshot to about 66 MB.
BLOBS, BLOB_BYTES = 500, 100_000
JOBS: Final = 10_000
TRANSACTION_OPERATIONS: Final = 100
CALLS: Final = 20  # in one turn, of an operation that takes only milliseconds
ROW_S_MAX: Final = 12.0  # A row begins no further round after this time, once it has `ROUNDS_MIN`.
ROUNDS_MIN: Final = 3

# The fields of `Cost`.
DURATION, COMMAND_CPU, NODES_CPU = "duration_s", "command_cpu_s", "nodes_cpu_s"
FIGURES: Final = {DURATION: "duration", COMMAND_CPU: "command's CPU", NODES_CPU: "nodes' CPU"}


class Side(NamedTuple):
    target: Target
    work: Callable[[], object]


Sides = tuple[Side, Side]  # the feature, and what it is compared with


class Row(NamedTuple):
    name: str
    baseline: str
    figure: str
    limit: float | None  # of the ratio
    prepare: Callable[[Setup], Sides]


class Setup(ExitStack):
    """Starts each cluster and writes each set of data when a row first needs it."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self._directory = directory
        self._filled: set[tuple[Target, str]] = set()

    @cached_property
    def ours(self) -> Target:
        return self._start(Raftkv(cases.INTERPRETED))

    @cached_property
    def distant(self) -> Target:
        return self._start(DistantRaftkv("distant", ROUND_TRIP_S))

    @cached_property
    def etcd(self) -> Target:
        return self._start(Etcd(programs.installed_etcd()))

    def _start(self, cluster: EtcdApi) -> Target:
        return self.enter_context(serving(cluster, self._directory))

    def is_new(self, target: Target, data: str) -> bool:
        """Returns True only the first time, when the caller must write the data."""
        is_new = (target, data) not in self._filled
        self._filled.add((target, data))
        return is_new

    def fill(self, target: Target, count: int) -> str:
        """Returns a prefix with this many keys."""
        prefix = f"{count}/"
        if self.is_new(target, prefix):
            target.fill(keys_of(prefix, count))
        return prefix


def command(target: Target, *words: str | Path) -> Side:
    return Side(target, partial(target.raftkv, *words))


def repeated(target: Target, call: Callable[[], object]) -> Side:
    return Side(target, lambda: [call() for _ in range(CALLS)])


def json_file(target: Target, keys: list[str]) -> Path:
    path = target.new_path().with_suffix(".json")
    path.write_text(json.dumps(dict.fromkeys(keys, VALUE)))
    return path


def beside_get(setup: Setup, words: str) -> Sides:
    setup.ours.fill(["key"])
    return command(setup.ours, *words.split()), command(setup.ours, "get", "key")


def directory_import(setup: Setup) -> Sides:
    ours, keys = setup.ours, keys_of("files/", FILES)
    folder = ours.new_path()
    for key in keys:
        (folder / key).parent.mkdir(parents=True, exist_ok=True)
        (folder / key).write_text(VALUE)
    return command(ours, "kv", "import", folder), command(ours, "kv", "import", json_file(ours, keys))


def batch_of_gets(setup: Setup, *, is_distant: bool) -> Sides:
    target = setup.distant if is_distant else setup.ours
    keys = keys_of(setup.fill(target, READ_KEYS), READ_KEYS)
    return (
        Side(target, lambda: target.get_in_batch(keys)),
        Side(target, lambda: consume(target.client.get_many(keys), READ_KEYS)),
    )


def dry_run(setup: Setup, *, is_distant: bool) -> Sides:
    target = setup.distant if is_distant else setup.ours
    file = json_file(target, keys_of(setup.fill(target, READ_KEYS), READ_KEYS))
    return command(target, "kv", "import", file, "--dry-run"), command(target, "kv", "import", file)


def piped_list(setup: Setup, options: tuple[str, ...], etcdctl_options: tuple[str, ...]) -> Sides:
    ours, etcd = setup.ours, setup.etcd
    return (
        command(ours, "kv", "list", setup.fill(ours, LISTED_KEYS), *options),
        Side(etcd, partial(etcd.etcdctl, "get", "--prefix", setup.fill(etcd, LISTED_KEYS), *etcdctl_options)),
    )


def paged_list(setup: Setup) -> Sides:
    ours = setup.ours
    prefix = setup.fill(ours, LISTED_KEYS)
    return (
        Side(ours, lambda: consume(ours.client.list(prefix), LISTED_KEYS)),
        Side(ours, lambda: consume(ours.client.export(prefix), LISTED_KEYS)),
    )


def backup(setup: Setup) -> Sides:
    def side(target: Target, save: Callable[[Path], object]) -> Side:
        setup.fill(target, LISTED_KEYS)
        if setup.is_new(target, "blobs"):
            puts = (pb.PutRequest(key=b"blobs/%d" % n, value=os.urandom(BLOB_BYTES)) for n in range(BLOBS))
            target.call("KV/Put", puts)

        def work() -> None:
            target.fill(["key"])  # After a write, the previous snapshot can't be reused.
            save(target.new_path())

        return Side(target, work)

    return (
        side(setup.ours, partial(setup.ours.raftkv, "backup", "create")),
        side(setup.etcd, partial(setup.etcd.etcdctl, "snapshot", "save")),
    )


def verification(setup: Setup) -> Sides:
    ours, folder = setup.ours, setup.ours.new_path()
    setup.fill(ours, LISTED_KEYS)
    ours.raftkv("backup", "create", folder)
    verify = ("backup", "verify", "--from", folder)
    return command(ours, *verify), command(ours, *verify, "--no-strict")


def lease_list(setup: Setup, *, is_native: bool) -> Sides:
    def side(target: Target) -> Side:
        if setup.is_new(target, "leases"):
            target.call("Lease/LeaseGrant", [pb.LeaseGrantRequest(TTL=3600)] * LEASES)
        return repeated(target, partial(target.call, "Lease/LeaseLeases", [pb.LeaseLeasesRequest()]))

    ours = side(setup.ours)
    native = repeated(ours.target, lambda: consume(ours.target.client.leases(), LEASES))
    return native if is_native else ours, side(setup.etcd)


def enqueuing(setup: Setup) -> Sides:
    ours, keys = setup.ours, keys_of("puts/", TRANSACTION_OPERATIONS)
    return (
        repeated(ours, partial(ours.client.txn, success=[Enqueue("added", VALUE) for _ in keys])),
        repeated(ours, partial(ours.client.txn, success=[Put(key, VALUE) for key in keys])),
    )


def queue_statistics(setup: Setup) -> Sides:
    def side(name: str, transactions: int) -> Side:
        for _ in range(transactions):
            setup.ours.client.txn(success=[Enqueue(name, VALUE)] * TRANSACTION_OPERATIONS)
        return repeated(setup.ours, setup.ours.client.queue(name).stats)

    return side("long", JOBS // TRANSACTION_OPERATIONS), side("short", 1)


def crowded_lock(setup: Setup) -> Sides:
    ours = setup.ours

    def hold(name: str) -> None:
        with ours.client.lock(name):
            pass

    name = setup.fill(ours, LISTED_KEYS).removesuffix("/")
    return repeated(ours, partial(hold, name)), repeated(ours, partial(hold, "alone"))


def rows() -> Iterator[Row]:
    """The leases come late, because their timers would add to the nodes' CPU time in other rows."""
    for words in ("status", "member list", "cluster health"):
        yield Row(words, "get", COMMAND_CPU, 1.15, partial(beside_get, words=words))
    yield Row(f"kv import of {FILES:,} files", "the same as JSON", DURATION, 1.5, directory_import)
    for is_distant, where in ((False, ""), (True, f", {ROUND_TRIP_S * 1000:g} ms between nodes")):
        gets, preview = (partial(each, is_distant=is_distant) for each in (batch_of_gets, dry_run))
        yield Row(f"{READ_KEYS:,} gets in a batch{where}", "get_many", DURATION, 1.5, gets)
        yield Row(f"kv import --dry-run of {READ_KEYS:,} keys{where}", "the import", DURATION, 1.0, preview)
    for options, peer in (((), ()), (("-o", "json"), ("-w", "json")), (("-o", "name"), ("--keys-only",))):
        name = " ".join(("kv list", *options, f"of {LISTED_KEYS:,} keys into a pipe"))
        listing = partial(piped_list, options=options, etcdctl_options=peer)
        yield Row(name, " ".join(("etcdctl get", *peer)), COMMAND_CPU, None if options else 3.0, listing)
    yield Row(f"paged list of {LISTED_KEYS:,} keys", "an export", NODES_CPU, 1.5, paged_list)
    yield Row("backup create DIR, 66 MB", "etcdctl snapshot save", DURATION, 2.0, backup)
    yield Row("backup verify", "--no-strict", DURATION, None, verification)
    times = f"{CALLS} times"
    name = f"transaction of {TRANSACTION_OPERATIONS} jobs, {times}"
    yield Row(name, "as many puts", NODES_CPU, None, enqueuing)
    name = f"statistics of {JOBS:,} jobs, {times}"
    yield Row(name, f"{TRANSACTION_OPERATIONS} jobs", NODES_CPU, None, queue_statistics)
    yield Row(f"lock above {LISTED_KEYS:,} keys, {times}", "above none", NODES_CPU, None, crowded_lock)
    for api, limit in (("gRPC", 1.0), ("Python", None)):
        name = f"list of {LEASES:,} leases, {api}, {times}"
        yield Row(name, "etcd, gRPC", NODES_CPU, limit, partial(lease_list, is_native=api == "Python"))


def run(directory: Path, text: str, rounds: int) -> int:
    """Measures the rows whose name contains `text`. Returns 1 if one fails, or misses its limit."""
    selected = [row for row in rows() if text in row.name]
    if not selected:
        sys.exit(f"no row contains {text!r}")
    print(markdown(("", "beside", "figure", "ms", "beside, ms", "ratio (range)", "at most"), ()))
    with Setup(directory) as setup:
        are_met = [report(row, setup, rounds) for row in selected]
    return int(not all(are_met))


def report(row: Row, setup: Setup, rounds: int) -> bool:
    """Prints the row, and returns whether it is within its limit."""
    try:
        pairs = list(take_rounds(row.prepare(setup), row.figure, rounds))
    except Failed as error:
        print(f"| {row.name} | FAILED: {error} |", flush=True)
        return False
    ratios = [ours / other for ours, other in pairs]
    is_met = row.limit is None or median(ratios) <= row.limit
    cells = (
        *(row.name, row.baseline, FIGURES[row.figure]),
        *(f"{median(side) * 1000:,.0f}" for side in zip(*pairs, strict=True)),
        f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})",
        "" if row.limit is None else f"{row.limit:g}{'' if is_met else ' MISSED'}",
    )
    print(f"| {' | '.join(cells)} |", flush=True)
    return is_met


def take_rounds(sides: Sides, figure: str, rounds: int) -> Iterator[tuple[float, float]]:
    """Yields the figure of both sides, which take turns at going first."""
    deadline = time.monotonic() + ROW_S_MAX
    for side in sides:
        side.work()
    for number in range(rounds):
        if number >= ROUNDS_MIN and time.monotonic() > deadline:
            return
        costs = {side: side.target.measure(side.work) for side in sides[:: -1 if number % 2 else 1]}
        yield getattr(costs[sides[0]], figure), getattr(costs[sides[1]], figure)
