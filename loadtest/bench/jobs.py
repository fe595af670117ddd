"""Measures heavy jobs on a large store, and what they cost other clients: `scripts/bench.py --jobs`.

Each job runs once at the leader of three nodes, through etcd's Go client. Meanwhile another process sends 200
small requests a second. The compiled build and etcd run one after the other, so that neither's background
work slows the other down.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass
from math import inf
from pathlib import Path
from typing import Any, Final

import msgspec

from loadtest.bench.builds import Cluster, Compiled, running
from loadtest.bench.load import LoadFailed
from loadtest.bench.matrix import PROGRAM
from loadtest.bench.processes import POLL_SECONDS, cpu_seconds, die_with_parent, memory_bytes
from loadtest.bench.requests import encoded
from loadtest.bench.results import markdown
from loadtest.bench.systems import EtcdGateway, Refused, go_missing, http_request

KEYS: Final = 500_000
VALUE_BYTES: Final = 200
AFTERMATH_S: Final = 0.5  # The small requests go on for this long, since a job may leave work behind.
RESTART_S_MAX: Final = 600.0
GROWTH_MAX: Final = 1.2  # With more keys than `KEYS`, a job may take this many times as long for each key.
UNNOTICED_S: Final = 0.1  # A job or a wait that is this short meets its target, whatever etcd's is.


@dataclass(frozen=True, slots=True)
class Job:
    """The targets for its duration and for the others' longest wait are multiples of etcd's."""

    about: str
    duration_max: float = 1
    wait_max: float = 1


# In the order in which they run.
JOBS: Final = {
    "fill": Job("write all keys, 100 in each transaction"),
    "count": Job("count the keys"),
    "keys": Job("list all keys"),
    "range": Job("list all keys with their values"),
    "newest": Job("find the ten newest keys"),
    "changed": Job("find the keys that changed since a revision"),
    "compare": Job("compare all keys in a transaction", wait_max=0.1),
    "write-and-read": Job("write a key and read a quarter of them in a transaction"),
    "pages": Job("list a quarter of the keys at a past revision, in pages of 500"),
    "snapshot": Job("`etcdctl snapshot save`", duration_max=1.5),
    "hash": Job("hash all keys"),
    "fan-out": Job("send 50 changes to each of 2,000 watches"),
    "watches": Job("open 20,000 watches, and send one change to each"),
    "resume": Job("resume 2,000 watches from 20,000 changes ago"),
    "keepalive": Job("renew 10,000 leases, one in each call"),
    "restart": Job("restart a follower after kill -9", duration_max=0.5),
    "delete": Job("delete all keys", wait_max=0.1),
    "compact": Job("compact the history"),
}


@dataclass(frozen=True, slots=True)
class Outcome:
    """CPU time and memory are those of the node that did the job. `seconds` is None if the job failed."""

    seconds: float | None
    cpu_seconds: float
    memory_bytes: int
    longest_wait_s: float
    failed_requests: int
    elections: int


class LargeEtcd(EtcdGateway):
    extra_args = ("--quota-backend-bytes", str(8 << 30))


@dataclass(frozen=True, slots=True)
class Run:
    """The outcomes, by job. `etcd` is empty if raftkv ran alone."""

    keys: int
    raftkv: dict[str, Outcome]
    etcd: dict[str, Outcome]


def run(compiled: Compiled, keys: int, directory: Path, *, with_etcd: bool) -> int:
    """Returns 1 if a target was missed, and 2 if nothing could be measured."""
    etcd = LargeEtcd(compiled.programs)
    missing = (etcd.missing() if with_etcd else None) or go_missing(PROGRAM, compiled.programs)
    if missing is not None:
        print(missing, file=sys.stderr)
        return 2
    other = etcd.version() if with_etcd else "alone"
    print(f"{keys:,} keys of {VALUE_BYTES} B; raftkv {compiled.version()}, {other}")
    ours = measure_all(compiled, keys, directory)
    result = Run(keys, ours, measure_all(etcd, keys, directory) if with_etcd else {})
    save(directory, result)
    smaller = saved(directory, KEYS) if keys > KEYS else None
    missed = {name: misses(job, ours[name], result.etcd.get(name)) for name, job in JOBS.items()}
    for name in JOBS:
        if smaller is not None and grows_too_fast(ours[name], smaller.raftkv[name], keys / KEYS):
            missed[name].append("growth")
    print(table(result, missed))
    return int(any(missed.values()))


def save(directory: Path, result: Run) -> None:
    (directory / f"jobs-{result.keys}.json").write_text(json.dumps(asdict(result), indent=1) + "\n")


def saved(directory: Path, keys: int) -> Run | None:
    """Returns the latest run with this many keys."""
    path = directory / f"jobs-{keys}.json"
    return msgspec.json.decode(path.read_bytes(), type=Run) if path.exists() else None


def measure_all(cluster: Cluster, keys: int, directory: Path) -> dict[str, Outcome]:
    outcomes = {}
    with running([cluster], directory):
        for name in JOBS:
            outcomes[name] = measure(cluster, name, keys)
            print(f"{cluster.name} {name}: {', '.join(_figures(outcomes[name]))}", file=sys.stderr)
    return outcomes


def measure(cluster: Cluster, name: str, keys: int) -> Outcome:
    term = _term(cluster)
    node = cluster.addresses.index(cluster.address)
    with ExitStack() as stack:
        job = None if name == "restart" else stack.enter_context(_started(cluster, name, keys))
        probe = stack.enter_context(_started(cluster, "probe", keys))
        seconds: float | None
        if job is None:
            node -= 1  # a follower
            cpu_before, seconds = 0.0, _restart(cluster, node)
        else:
            cpu_before = cpu_seconds([cluster.pids[node]])
            output, _ = job.communicate()
            seconds = None if job.returncode else json.loads(output)["duration_us"] / 1e6
        cpu = cpu_seconds([cluster.pids[node]]) - cpu_before
        time.sleep(AFTERMATH_S)
        small = json.loads(probe.communicate()[0])
    (memory,) = memory_bytes([cluster.pids[node]])
    return Outcome(seconds, cpu, memory, small["max_us"] / 1e6, small["errors"], _term(cluster) - term)


def misses(job: Job, ours: Outcome, theirs: Outcome | None) -> list[str]:
    """Returns the targets that raftkv has missed. `theirs` is None if it ran alone."""
    duration_s_max = inf if theirs is None or theirs.seconds is None else theirs.seconds * job.duration_max
    wait_s_max = inf if theirs is None else theirs.longest_wait_s * job.wait_max
    missed = {
        "duration": ours.seconds is None or ours.seconds > max(duration_s_max, UNNOTICED_S),
        "wait": ours.longest_wait_s > max(wait_s_max, UNNOTICED_S),
        "failed requests": ours.failed_requests > 0,
        "election": ours.elections > 0,
    }
    return [target for target, is_missed in missed.items() if is_missed]


def grows_too_fast(large: Outcome, small: Outcome, times_the_keys: float) -> bool:
    if large.seconds is None or small.seconds is None:
        return False
    return large.seconds > max(small.seconds * times_the_keys * GROWTH_MAX, UNNOTICED_S)


def table(result: Run, missed: Mapping[str, list[str]]) -> str:
    """Each cell has raftkv's figure, and then etcd's."""
    headings = ["job", "duration", "CPU time", "others' longest wait", "MiB", "failed requests", "elections"]
    rows = []
    for name in JOBS:
        figures = [_figures(system[name]) for system in (result.raftkv, result.etcd) if system]
        rows.append([name, *map(" / ".join, zip(*figures, strict=True)), ", ".join(missed[name])])
    return markdown([*headings, "missed"], rows)


def _figures(outcome: Outcome) -> list[str]:
    times = outcome.seconds, outcome.cpu_seconds, outcome.longest_wait_s
    counts = outcome.memory_bytes >> 20, outcome.failed_requests, outcome.elections
    return [*map(duration, times), *map(str, counts)]


def duration(seconds: float | None) -> str:
    return "failed" if seconds is None else f"{seconds:.{3 if seconds < 0.01 else 2}f} s"


@contextmanager
def _started(cluster: Cluster, name: str, keys: int) -> Iterator[subprocess.Popen[bytes]]:
    """Returns once the program is ready. Closing its input starts a job, and ends the probe."""
    command = [
        *(str(cluster.programs / PROGRAM), "-endpoint", cluster.address, "-job", name),
        *("-keys", str(keys), "-value-bytes", str(VALUE_BYTES)),
    ]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, preexec_fn=die_with_parent(os.getpid())
    ) as process:
        try:
            assert process.stdout is not None
            # A job that could not be prepared counts as failed, and the later ones still run.
            if not process.stdout.readline() and name == "probe":
                raise LoadFailed(f"{cluster.name} serves no small request")
            yield process
        finally:
            process.kill()


def _restart(cluster: Cluster, node: int) -> float:
    """Returns the time from the kill until the node serves a linearizable read."""
    began = time.monotonic()
    cluster.restart(node)
    while True:
        try:
            _post(cluster.addresses[node], "/v3/kv/range", key=encoded("/probe"))
        except Refused:
            if time.monotonic() - began > RESTART_S_MAX:
                raise
            time.sleep(POLL_SECONDS)
        else:
            return time.monotonic() - began


def _term(cluster: Cluster) -> int:
    cluster.find_leader()
    return int(_post(cluster.address, "/v3/maintenance/status")["raftTerm"])


def _post(address: str, target: str, **fields: str) -> Any:
    return json.loads(http_request(address, "POST", target, json.dumps(fields), "application/json"))
