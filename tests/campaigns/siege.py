"""Runs abusive low-privilege clients against three real nodes, alongside well-behaved clients.

    scripts/campaigns/siege.py                          10 minutes
    scripts/campaigns/siege.py --minutes 1 --only large_transactions wrong_secrets
    scripts/campaigns/siege.py --each                   what each attack costs the nodes

`attacks.py` defines the attacks. The good clients send one request after another, with a short pause. Each
round measures them with and without the attackers, and the means over all rounds are compared.

All processes share one machine, and the CPU that the attackers or other programs use is not the nodes' fault.
With `--undisturbed`, the nodes and the good clients therefore get the highest priority, and the attackers the
next (SCHED_RR, which needs root). The CPU, disk and memory that the nodes spend on the attackers still count
in full. A run in which the attackers get too little CPU is invalid.

Exits 1 unless
- the good clients keep 80% of their rate, and their p99 stays within twice its value,
- none of their requests fails,
- no election is held,
- no node uses more than --memory-bytes-max plus 10%,
- the attackers got enough CPU.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from itertools import cycle
from pathlib import Path
from statistics import fmean, quantiles
from typing import NamedTuple

import uvloop

from cluster.local import find_base_port
from loadtest.bench.processes import die_with_parent
from raftkv.client import SyncClient
from tests.campaigns.attacks import ATTACKS, MIB
from tests.campaigns.flood import resident_bytes
from tests.support.local_cluster import LocalCluster

RATE_KEPT_MIN = 0.8
P99_TIMES_MAX = 2.0
MEMORY_OVER_MAX = 1.1
CLIENTS = 12
PAUSE_S = 0.01
SAMPLE_S = 0.25  # interval between samples of the nodes' memory
SETTLE_S = 1.0  # after the attackers have started or stopped
WAITING_MAX = 0.5  # largest share of time that the attackers may wait for a CPU
EACH_S = 5.0  # duration of each attack when run alone


@dataclass
class Round:
    """One round of the good clients."""

    seconds: float = 0.0
    latencies_s: list[float] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)

    @property
    def rate(self) -> float:
        return len(self.latencies_s) / self.seconds

    @property
    def p99_ms(self) -> float:
        return quantiles(self.latencies_s, n=100)[98] * 1000


@dataclass
class Siege:
    """The measurements. Ratios compare means over all rounds."""

    alone: list[Round] = field(default_factory=list)
    besieged: list[Round] = field(default_factory=list)
    elections: int = 0
    memory_bytes: int = 0  # peak of the node that used the most
    attackers_cpu: float = 0.0  # cores, while they ran
    attackers_waited: float = 0.0  # share of their time spent waiting for a CPU

    @property
    def rate_kept(self) -> float:
        return fmean(measured.rate for measured in self.besieged) / fmean(
            measured.rate for measured in self.alone
        )

    @property
    def p99_times(self) -> float:
        return fmean(measured.p99_ms for measured in self.besieged) / fmean(
            measured.p99_ms for measured in self.alone
        )

    @property
    def failures(self) -> list[str]:
        return [text for measured in (*self.alone, *self.besieged) for text in measured.failures]

    def problems(self, memory_bytes_max: int) -> Iterator[str]:
        if self.rate_kept < RATE_KEPT_MIN:
            yield f"the good clients keep {self.rate_kept:.0%} of their rate"
        if self.p99_times > P99_TIMES_MAX:
            yield f"their p99 is {self.p99_times:.1f} times as long"
        if self.failures:
            yield f"{len(self.failures)} of their requests failed: {self.failures[0]}"
        if self.elections:
            yield f"{self.elections} elections"
        if self.memory_bytes > memory_bytes_max * MEMORY_OVER_MAX:
            yield f"a node used {self.memory_bytes >> 20} MiB"
        if self.attackers_waited > WAITING_MAX:
            yield f"the attackers waited for a CPU for {self.attackers_waited:.0%} of the time"

    def __str__(self) -> str:
        rates = [fmean(measured.rate for measured in rounds) for rounds in (self.alone, self.besieged)]
        p99s = [fmean(measured.p99_ms for measured in rounds) for rounds in (self.alone, self.besieged)]
        return (
            f"rate {rates[0]:.0f} -> {rates[1]:.0f}/s ({self.rate_kept:.0%}), "
            f"p99 {p99s[0]:.1f} -> {p99s[1]:.1f} ms ({self.p99_times:.2f} times), "
            f"memory {self.memory_bytes >> 20} MiB, elections {self.elections}, "
            f"attackers {self.attackers_cpu:.2f} cores, waited {self.attackers_waited:.0%}"
        )


# --- the good clients ------------------------------------------------------------------------------------


async def work(addresses: Sequence[tuple[str, int]], tokens: dict[str, str], seconds: float) -> Round:
    """Runs the good clients. Each has its own token and node, and repeatedly writes and reads a key."""
    measured = Round()
    began = time.monotonic()
    async with asyncio.TaskGroup() as group:
        for (name, token), address in zip(tokens.items(), cycle(addresses), strict=False):
            group.create_task(_client(address, token, f"{name}/key", began + seconds, measured))
    measured.seconds = time.monotonic() - began
    return measured


async def _client(address: tuple[str, int], token: str, key: str, until: float, measured: Round) -> None:
    head = f"/v1/kv/{key} HTTP/1.1\r\nHost: n\r\nAuthorization: Bearer {token}\r\n"
    requests = (f"PUT {head}Content-Length: 128\r\n\r\n{'v' * 128}".encode(), f"GET {head}\r\n".encode())
    reader, writer = await asyncio.open_connection(*address)
    await asyncio.sleep(random.random() * PAUSE_S)
    while (began := time.monotonic()) < until:
        for data in requests:
            began = time.monotonic()
            writer.write(data)
            response = await reader.readuntil(b"\r\n\r\n")
            length = int(response.lower().partition(b"content-length: ")[2].partition(b"\r\n")[0])
            body = await reader.readexactly(length)
            measured.latencies_s.append(time.monotonic() - began)
            if response[9:10] != b"2":
                measured.failures.append((response[:12] + b" " + body[:300]).decode())
            await asyncio.sleep(PAUSE_S)
    writer.close()


# --- the siege -------------------------------------------------------------------------------------------


@contextmanager
def attackers(plan: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Starts the attackers, and yields once all attacks are running."""
    process = subprocess.Popen(
        [sys.executable, "-m", "tests.campaigns.attacks", str(plan)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        preexec_fn=die_with_parent(os.getpid()),
    )
    assert process.stdin is not None
    assert process.stdout is not None
    try:
        if not process.stdout.readline():
            raise RuntimeError("the attackers did not start: see above")
        yield process
        if process.poll() is not None:
            raise RuntimeError("an attacker exited unexpectedly: see above")
    finally:
        process.kill()
        process.wait()
        for pipe in (process.stdin, process.stdout):
            with suppress(OSError):
                pipe.close()


class CpuUsage(NamedTuple):
    """CPU time used, and time spent waiting for a CPU."""

    cpu_s: float
    waited_s: float

    def since(self, before: CpuUsage, seconds: float) -> CpuUsage:
        return CpuUsage((self.cpu_s - before.cpu_s) / seconds, (self.waited_s - before.waited_s) / seconds)


def cpu_usage(pid: int) -> CpuUsage:
    """Returns the usage of all threads of the process."""
    threads = [schedstat.read_text().split() for schedstat in Path(f"/proc/{pid}/task").glob("*/schedstat")]
    return CpuUsage(*(sum(int(args[at]) for args in threads) / 1e9 for at in (0, 1)))


def prioritize(pid: int, rank: int = 2, policy: int = os.SCHED_RR) -> None:
    """Schedules the process ahead of all but those of a higher rank. Its event loop outranks its other
    threads, which would otherwise hold a core for 100 ms at a time."""
    for thread in os.listdir(f"/proc/{pid}/task"):
        priority = 2 * rank + (thread == str(pid))
        with suppress(ProcessLookupError):
            os.sched_setscheduler(int(thread), policy, os.sched_param(priority))


async def watch(pids: Sequence[int], result: Siege, *, undisturbed: bool) -> None:
    while True:
        result.memory_bytes = max(result.memory_bytes, *map(resident_bytes, pids))
        for pid in pids if undisturbed else ():  # Repeat this, because the nodes start new threads.
            prioritize(pid)
        await asyncio.sleep(SAMPLE_S)


def make_tokens(cluster: LocalCluster, kind: str, count: int) -> dict[str, str]:
    """Creates tokens that may read and write the keys under their own name."""
    with SyncClient(cluster.api_urls(), token=cluster.token) as admin:
        names = [f"{kind}-{number}" for number in range(count)]
        return {
            name: admin.create_token(name, [("read", f"{name}/"), ("write", f"{name}/")])["token"]
            for name in names
        }


def plan_of(cluster: LocalCluster, times: int, only: Sequence[str]) -> Path:
    """Builds the attackers' plan, with separate tokens for them."""
    bad = make_tokens(cluster, f"bad-{only[0] if len(only) == 1 else 'all'}", times * len(only or ATTACKS))
    for name, token in bad.items():
        with SyncClient(cluster.api_urls(), token=token) as client:
            client.put(f"{name}/0", MIB)
    nodes = addresses_of(cluster)
    plan = cluster.data_dir / "attacks.json"
    plan.write_text(json.dumps({"nodes": nodes, "tokens": bad, "times": times, "only": list(only)}))
    plan.chmod(0o600)
    return plan


def addresses_of(cluster: LocalCluster) -> list[tuple[str, int]]:
    return [(cluster.host(name), cluster.api_port(name)) for name in cluster.names]


def pids_of(cluster: LocalCluster) -> list[int]:
    return [pid for name in cluster.names if (pid := cluster.pid(name)) is not None]


async def besiege(
    cluster: LocalCluster,
    *,
    rounds: int,
    seconds: float,
    times: int,
    only: Sequence[str] = (),
    undisturbed: bool = False,
) -> Siege:
    """`seconds` is the length of each half of a round. `times` is the number of instances of each attack."""
    pids = pids_of(cluster)
    if undisturbed:
        # Child processes don't inherit this.
        prioritize(os.getpid(), policy=os.SCHED_RR | os.SCHED_RESET_ON_FORK)
        for pid in pids:
            prioritize(pid)
    good = make_tokens(cluster, "good", CLIENTS)
    plan, addresses = plan_of(cluster, times, only), addresses_of(cluster)
    result = Siege()
    term = _term(cluster)
    watching = asyncio.create_task(watch(pids, result, undisturbed=undisturbed))
    await work(addresses, good, SETTLE_S)  # the nodes verify each token once
    cpu_s = waited_s = attacked_s = 0.0
    for number in range(rounds):
        await asyncio.sleep(SETTLE_S)
        result.alone.append(await work(addresses, good, seconds))
        with attackers(plan) as process:
            if undisturbed:
                prioritize(process.pid, rank=1)
            began, before = time.monotonic(), cpu_usage(process.pid)
            await asyncio.sleep(SETTLE_S)
            result.besieged.append(await work(addresses, good, seconds))
            delta = cpu_usage(process.pid).since(before, 1)
            cpu_s, waited_s = cpu_s + delta.cpu_s, waited_s + delta.waited_s
            attacked_s += time.monotonic() - began
        result.attackers_cpu, result.attackers_waited = cpu_s / attacked_s, waited_s / attacked_s
        result.elections = _term(cluster) - term
        print(f"round {number + 1}: {result}", flush=True)
    watching.cancel()
    return result


def cost_of_each(cluster: LocalCluster, times: int, only: Sequence[str]) -> None:
    """Prints what each attack alone costs the nodes, beyond their idle usage."""
    pids = pids_of(cluster)

    def cores() -> float:
        before = [cpu_usage(pid) for pid in pids]
        time.sleep(EACH_S)
        return sum(cpu_usage(pid).since(usage, EACH_S).cpu_s for pid, usage in zip(pids, before, strict=True))

    idle, costs = cores(), {}
    for name in only or [attack.__name__ for attack in ATTACKS]:
        with attackers(plan_of(cluster, times, [name])):
            costs[name] = cores() - idle
    for name, cost in sorted(costs.items(), key=lambda item: -item[1]):
        print(f"{name:20} {cost:5.3f} cores of all nodes")


def cluster_of(directory: Path, memory_bytes_max: int) -> LocalCluster:
    arguments = ("--memory-bytes-max", str(memory_bytes_max))
    return LocalCluster(directory, base_port=find_base_port(), auth=True, extra_args=arguments)


def _term(cluster: LocalCluster) -> int:
    statuses = (cluster.status(name) for name in cluster.names)
    return max(int(status["term"]) for status in statuses if status is not None)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    names = [attack.__name__ for attack in ATTACKS]
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument(
        "--seconds", type=float, default=10.0, help="length of each half of a round; default 10"
    )
    parser.add_argument("--times", type=int, default=2, help="concurrent instances of each attack; default 2")
    parser.add_argument(
        "--memory-bytes-max", type=int, default=512 << 20, help="memory limit per node; default 512 MiB"
    )
    parser.add_argument(
        "--undisturbed", action="store_true", help="prioritize the nodes and the good clients; needs root"
    )
    parser.add_argument("--each", action="store_true", help="only measure what each attack costs the nodes")
    parser.add_argument("--directory", type=Path, help="where the nodes keep their data")
    parser.add_argument(
        "--only", nargs="+", choices=names, default=[], metavar="ATTACK", help=", ".join(names)
    )
    options = parser.parse_args()
    rounds = max(1, round(options.minutes * 60 / (2 * options.seconds + 2 * SETTLE_S)))
    with (
        tempfile.TemporaryDirectory(prefix="raftkv-siege-", dir=options.directory) as directory,
        cluster_of(Path(directory), options.memory_bytes_max) as cluster,
    ):
        cluster.start_all()
        cluster.wait_ready()
        if options.each:
            cost_of_each(cluster, options.times, options.only)
            return
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            result = runner.run(
                besiege(
                    cluster,
                    rounds=rounds,
                    seconds=options.seconds,
                    times=options.times,
                    only=options.only,
                    undisturbed=options.undisturbed,
                )
            )
    problems = list(result.problems(options.memory_bytes_max))
    print("\n".join(problems) or "held")
    sys.exit(bool(problems))


if __name__ == "__main__":
    main()
