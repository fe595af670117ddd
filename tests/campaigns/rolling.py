"""Runs a rolling restart under load and reports any effect on clients.

Each node in turn gets SIGTERM and is restarted once it has exited. The leader goes next unless it has been
restarted already, so that leadership moves as often as possible. The clients follow
`docs/deploy/run-manually.md`: they retry requests that were not applied, and retry unknown outcomes under an
idempotency key. A request that still gets no response is the cluster's failure.
"""

from __future__ import annotations

import asyncio
import random
import shutil
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

import click

from cluster.local import NodeFailed, find_base_port
from tests.campaigns.plain_http import Connection, NoResponse, NotSent, Response
from tests.campaigns.traffic import PatientTraffic
from tests.model.history import Call, Violation
from tests.model.protocol import address_of
from tests.support.local_cluster import LocalCluster

CLIENTS = 12
BETWEEN_SECONDS = 1.0  # load with all nodes healthy between two restarts
WRITE_GAP_SECONDS_MAX = 1.0
STOP_SECONDS_MAX = 10.0  # the documented limit for a graceful shutdown
READY_SECONDS_MAX = 30.0
PROBE_SECONDS = 0.01  # interval between readiness probes of a stopping node


@dataclass(slots=True)
class Restart:
    """One node's restart. `ready_after_signal` and `unready` count its 200 and 503 responses to /readyz
    between SIGTERM and exit."""

    name: str
    led: bool
    ready_after_signal: int = 0
    unready: int = 0
    exit_code: int | None = None
    stop_s: float = 0.0
    start_s: float = 0.0  # from the new process to /readyz
    new_leader: str | None = None

    def line(self) -> str:
        role = f"led, then {self.new_leader}" if self.led else "followed"
        return (
            f"{self.name} ({role}): stopped in {self.stop_s:.2f} s with code {self.exit_code}, "
            f"reported not ready {self.unready} times, and was ready again after {self.start_s:.2f} s"
        )


@dataclass(slots=True)
class Report:
    seconds: float = 0.0
    restarts: list[Restart] = field(default_factory=list)
    operations: int = 0
    repeated: int = 0  # operations that took more than one attempt
    failed: list[Call] = field(default_factory=list)
    write_gap: tuple[float, float] = (0.0, 0.0)  # (duration, start), in seconds into the run
    violations: list[Violation] = field(default_factory=list)

    @property
    def passed(self) -> bool:
        return not self.failed and not self.violations and self.write_gap[0] <= WRITE_GAP_SECONDS_MAX

    def lines(self) -> Iterator[str]:
        for restart in self.restarts:
            yield restart.line()
        yield (
            f"operations {self.operations} in {self.seconds:.1f} s, "
            f"{self.repeated} took more than one attempt, failed {len(self.failed)}"
        )
        for call in self.failed[:10]:
            yield f"  {str(call)[:600]}"
        yield "longest write gap {:.3f} s at {:.2f} s".format(*self.write_gap)
        yield f"violations {len(self.violations)}"
        for violation in self.violations[:10]:
            yield f"  {violation.kind}: {str(violation)[:600]}"


class Rolling:
    """Restarts the nodes of a running `cluster` under load. Use it once, within one event loop."""

    def __init__(
        self,
        cluster: LocalCluster,
        *,
        seed: int,
        clients: int = CLIENTS,
        echo: Callable[[str], None] = print,
        before_start: Callable[[str], None] = lambda name: None,
        other_writers: bool = False,
    ) -> None:
        """`before_start` is called while a node is stopped, for example to install a new release. With
        `other_writers`, the caller may write keys of its own meanwhile."""
        self._cluster = cluster
        self._echo = echo
        self._before_start = before_start
        self._traffic = PatientTraffic(cluster.api_urls(), seed, other_writers=other_writers)
        self._clients = [self._traffic.client() for _ in range(clients)]
        for client in self._clients[::3]:
            client.rest.asks_for_redirects = True
        self._began = 0.0
        self.report = Report()

    async def run(self, names: Sequence[str] | None = None) -> Report:
        """Restarts each of `names` (default: every node) once."""
        await asyncio.to_thread(self._cluster.wait_ready, None, READY_SECONDS_MAX)
        async with self.under_load():
            await self.restart_each(self._cluster.names if names is None else names)
        return await self.verdict()

    @asynccontextmanager
    async def under_load(self) -> AsyncIterator[None]:
        await self._traffic.begin()
        self._began = time.monotonic()
        async with self._traffic.running(self._clients):
            yield
            await asyncio.sleep(BETWEEN_SECONDS)
        self.report.seconds = time.monotonic() - self._began

    async def restart_each(self, names: Sequence[str]) -> None:
        left = list(names)
        while left:
            await asyncio.sleep(BETWEEN_SECONDS)
            leader = await asyncio.to_thread(self._cluster.wait_leader)
            name = leader if leader in left else left[0]
            left.remove(name)
            await self.restart(name, led=name == leader)

    async def restart(self, name: str, *, led: bool) -> None:
        """Sends SIGTERM, waits for the exit, starts a new process and waits until it is ready."""
        restart = Restart(name, led)
        self.report.restarts.append(restart)
        async with asyncio.TaskGroup() as group:
            started = time.monotonic()
            self._cluster.terminate(name)
            watch = group.create_task(self._watch_readiness(restart))
            restart.exit_code = await asyncio.to_thread(self._cluster.wait_stopped, name)
            restart.stop_s = time.monotonic() - started
            watch.cancel()
        restart.new_leader = await asyncio.to_thread(self._cluster.wait_leader) if led else None
        self._before_start(name)
        started = time.monotonic()
        self._cluster.start(name)
        await asyncio.to_thread(self._cluster.wait_ready, [name], READY_SECONDS_MAX)
        restart.start_s = time.monotonic() - started
        if restart.exit_code != 0 or restart.stop_s > STOP_SECONDS_MAX:
            self._violate("stop", f"{name} exited with code {restart.exit_code} after {restart.stop_s:.1f} s")
        if restart.ready_after_signal > 1:  # The first probe may have raced with the signal.
            self._violate("ready", f"{name} reported ready {restart.ready_after_signal} times after SIGTERM")
        self._echo(f"{time.monotonic() - self._began:7.2f} s  {restart.line()}")

    async def _watch_readiness(self, restart: Restart) -> None:
        """Uses a new connection for each check, as a probe does."""
        while True:
            response = await self._probe(restart.name)
            if response is not None and response.status == 200:
                restart.ready_after_signal += 1
            elif response is not None:
                restart.unready += 1
            await asyncio.sleep(PROBE_SECONDS)

    async def _probe(self, name: str) -> Response | None:
        connection = Connection(address_of(self._cluster.api_url(name)))
        try:
            return await connection.request("GET", "/readyz", timeout_s=1.0)
        except (NotSent, NoResponse):
            return None
        finally:
            connection.close()

    def _violate(self, rule: str, evidence: str) -> None:
        self.report.violations.append(Violation(rule, evidence))

    async def verdict(self) -> Report:
        report, calls = self.report, self._traffic.history.calls
        report.operations = len(calls)
        report.repeated = sum(len(call.attempts) > 1 for call in calls)
        report.failed = self._traffic.failed
        seconds, since = self._traffic.write_gap(self._began, self._began + report.seconds)
        report.write_gap = (seconds, since - self._began)
        try:
            await self._traffic.check()
        except Violation as violation:
            report.violations.append(violation)
        return report


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--nodes", default=3, show_default=True, type=click.IntRange(3, 9))
@click.option("--rounds", default=1, show_default=True, type=click.IntRange(1), help="Restarts per node.")
@click.option("--clients", default=CLIENTS, show_default=True, type=click.IntRange(1, 500))
@click.option("--drain-seconds", default="0", show_default=True, help="See raftkv serve --help.")
@click.option("--seed", default=None, type=int, help="Of the load.  [default: drawn]")
@click.option("--data-dir", type=click.Path(path_type=Path), help="Must be empty. It is kept if given.")
def main(
    nodes: int, rounds: int, clients: int, drain_seconds: str, seed: int | None, data_dir: Path | None
) -> None:
    """Restarts every node of a local cluster in turn under load. Exits 1 if a client was affected."""
    seed = random.SystemRandom().randrange(2**32) if seed is None else seed
    directory = data_dir or Path(tempfile.mkdtemp(prefix="raftkv-rolling-"))
    if directory.exists() and any(directory.iterdir()):
        raise click.UsageError(f"{directory} is not empty")
    directory.mkdir(parents=True, exist_ok=True)
    click.echo(f"seed {seed}, data in {directory}")
    with LocalCluster(
        directory,
        nodes=nodes,
        base_port=find_base_port(nodes),
        extra_args=("--drain-seconds", drain_seconds),
    ) as cluster:
        cluster.start_all()
        report = asyncio.run(
            _rounds(Rolling(cluster, seed=seed, clients=clients, echo=click.echo), cluster, rounds)
        )
        cluster.stop_all()
    for line in report.lines():
        click.echo(line)
    if not report.passed:
        click.echo(f"logs are in {directory}")
        sys.exit(1)
    if data_dir is None:
        shutil.rmtree(directory)


async def _rounds(rolling: Rolling, cluster: LocalCluster, rounds: int) -> Report:
    try:
        await asyncio.to_thread(cluster.wait_ready, None, READY_SECONDS_MAX)
    except NodeFailed as error:
        raise click.ClickException(str(error)) from None
    async with rolling.under_load():
        for _ in range(rounds):
            await rolling.restart_each(cluster.names)
    return await rolling.verdict()


if __name__ == "__main__":
    main()
