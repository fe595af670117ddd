"""Tests Patroni failover on raftkv: databases and nodes are killed, paused and partitioned under write load.

Each transaction increments a counter and records the new value in a row of its own. Replication is
synchronous, so every acknowledged row must end up in every database. The check does not trust Patroni's view
of the primary. It uses the timeline of each acknowledged commit, since PostgreSQL starts a new timeline at
each promotion.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import random
import sys
import time
from collections import Counter as Tally
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Any

import asyncpg
import click

from tests.campaigns.network import Network, both_ways
from tests.campaigns.postgres import PORT, Databases, databases_on_raftkv, patroni_release, unavailable
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import HANG_S

WRITERS = 4
COUNTERS = 2
ATTEMPT_SECONDS = 5.0  # then the client disconnects, and the outcome of its write is unknown
PAUSE_SECONDS = 0.1  # between transactions and retries, to leave CPU for the servers
VIOLATIONS_SHOWN = 20  # A split brain causes hundreds of violations.
WRITES_BEFORE_FAULT = 20  # acknowledged writes before each fault

TABLES = """
CREATE TABLE counters (id int PRIMARY KEY, value int NOT NULL);
CREATE TABLE entries (key text PRIMARY KEY, counter int NOT NULL, value int NOT NULL);
"""
# The first 8 digits of a WAL file's name are the timeline.
TIMELINE = "SELECT ('x' || left(pg_walfile_name(pg_current_wal_insert_lsn()), 8))::bit(32)::int"


# --- history checks (no I/O) -----------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Commit:
    """An acknowledged transaction. Times are seconds of one monotonic clock."""

    key: str
    counter: int
    value: int
    database: str
    timeline: int
    began: float
    ended: float


def check_commits(commits: Iterable[Commit], entries: Mapping[str, tuple[int, int]]) -> list[str]:
    """Checks the final rows and returns the violations, if any."""
    violations: list[str] = []
    primaries: dict[int, str] = {}
    numbers: dict[tuple[int, int], Commit] = {}
    newest: Commit | None = None  # the first commit on the highest timeline so far
    by_end = sorted(commits, key=lambda commit: commit.ended)
    for commit in by_end:
        if entries.get(commit.key) != (commit.counter, commit.value):
            violations.append(f"lost: {commit}, but the database has {entries.get(commit.key)}")
        other = numbers.setdefault((commit.counter, commit.value), commit)
        if other is not commit:
            violations.append(f"a counter value was assigned twice: {commit} and {other}")
        if primaries.setdefault(commit.timeline, commit.database) != commit.database:
            violations.append(f"two primaries on one timeline: {commit} and {primaries[commit.timeline]}")
        if newest is None or commit.timeline > newest.timeline:
            newest = commit
        elif commit.timeline < newest.timeline and commit.began > newest.ended:
            violations.append(f"two primaries: {commit} after {newest}")
    return violations


# --- clients ---------------------------------------------------------------------------------------------


class Writer:
    """Runs one transaction after another on whichever database accepts writes."""

    def __init__(self, name: str, databases: Databases, random: Random, commits: list[Commit]) -> None:
        self._name = name
        self._databases = databases
        self._random = random
        self._commits = commits
        self._count = 0

    async def write(self) -> None:
        while True:
            database = self._random.choice(self._databases.names)
            try:
                connection = await connect(self._databases, database)
            except FAILURES:
                await asyncio.sleep(PAUSE_SECONDS)
                continue
            try:
                while True:
                    self._commits.append(await self._transaction(connection, database))
                    await asyncio.sleep(PAUSE_SECONDS)
            except FAILURES:  # It is a replica, was demoted, or is down.
                await asyncio.sleep(PAUSE_SECONDS)
            finally:
                connection.terminate()

    async def _transaction(self, connection: Any, database: str) -> Commit:
        self._count += 1
        key, counter = f"{self._name}-{self._count}", self._random.randrange(COUNTERS)
        began = time.monotonic()
        # An asyncpg timeout would cancel the wait for the replica, and PostgreSQL would then report a commit.
        end = asyncio.get_running_loop().call_later(ATTEMPT_SECONDS, connection.terminate)
        try:
            await connection.execute("BEGIN")
            value = await connection.fetchval(
                "UPDATE counters SET value = value + 1 WHERE id = $1 RETURNING value", counter
            )
            await connection.execute("INSERT INTO entries VALUES ($1, $2, $3)", key, counter, value)
            timeline = await connection.fetchval(TIMELINE)
            await connection.execute("COMMIT")
        finally:
            end.cancel()
        return Commit(key, counter, value, database, timeline, began, time.monotonic())


# PostgreSQL's errors, and failed or broken connections. asyncpg raises an internal error if a connection
# breaks between two queries.
FAILURES = (
    asyncpg.PostgresError,
    asyncpg.InterfaceError,
    asyncpg.InternalClientError,
    OSError,
    TimeoutError,
)


async def connect(databases: Databases, database: str) -> Any:
    return await asyncpg.connect(
        host=databases.host(database),
        port=PORT,
        user="postgres",
        database="postgres",
        ssl=False,
        timeout=ATTEMPT_SECONDS,
    )


async def fetch_rows(databases: Databases, database: str, query: str) -> list[Any]:
    """Returns the rows, or none if the database does not respond."""
    try:
        connection = await connect(databases, database)
    except FAILURES:
        return []
    try:
        return list(await connection.fetch(query, timeout=ATTEMPT_SECONDS))
    except FAILURES:
        return []
    finally:
        connection.terminate()


# --- the run ---------------------------------------------------------------------------------------------


@dataclass(slots=True)
class Report:
    violations: list[str] = field(default_factory=list)
    faults: Tally[str] = field(default_factory=Tally)
    commits: int = 0
    failovers_s: list[float] = field(default_factory=list)  # time without an acknowledged write

    def lines(self) -> list[str]:
        waits = ", ".join(f"{seconds:.0f}" for seconds in sorted(self.failovers_s)) or "none"
        return [
            *self.violations[:VIOLATIONS_SHOWN],
            f"faults: {', '.join(f'{count} {name}' for name, count in sorted(self.faults.items()))}",
            f"failovers, in seconds: {waits}",
            f"{self.commits} transactions acknowledged, {len(self.violations)} violations",
        ]


class Failovers:
    """Injects faults one at a time, each after the cluster has fully recovered."""

    def __init__(
        self, cluster: LocalCluster, databases: Databases, links: Network, echo: Callable[[str], None]
    ) -> None:
        self.report = Report()
        self._cluster = cluster
        self._databases = databases
        self._links = links
        self._echo = echo
        self._commits: list[Commit] = []

    async def run(self, faults: Iterable[str], random: Random) -> Report:
        await self._until("the databases replicate", self._is_healthy)
        await self._make_tables()
        async with asyncio.TaskGroup() as group:
            writers = [
                group.create_task(Writer(f"w{number}", self._databases, random, self._commits).write())
                for number in range(WRITERS)
            ]
            for fault in faults:
                await self._acknowledged(WRITES_BEFORE_FAULT)
                self._echo(f"{len(self._commits)} transactions; {fault}")
                await FAULTS[fault](self)
                self.report.faults[fault] += 1
                await self._until("the databases replicate", self._is_healthy)
            await self._acknowledged(WRITES_BEFORE_FAULT)
            for writer in writers:
                writer.cancel()
        await self._compare()
        self.report.commits = len(self._commits)
        return self.report

    # --- faults that must cause a failover -------------------------------------------------------------

    async def kill_primary(self) -> None:
        primary = self._commits[-1].database
        self._databases.kill(primary)
        await self._failover(primary)
        self._databases.start(primary)

    async def pause_primary(self) -> None:
        primary = self._commits[-1].database
        self._databases.pause(primary)
        await self._failover(primary)
        self._databases.resume(primary)

    async def pause_patroni(self) -> None:
        primary = self._commits[-1].database
        self._databases.pause_patroni(primary)
        await self._failover(primary)
        self._databases.resume(primary)

    async def cut_primary_off(self) -> None:
        """Partitions the primary from raftkv only. Clients and replicas still reach it."""
        primary = self._commits[-1].database
        self._links.cut(both_ways([primary], self._cluster.names))
        await self._failover(primary)
        self._links.heal()

    async def _failover(self, former: str) -> None:
        last = self._commits[-1]

        async def moved() -> bool:
            return self._commits[-1].timeline > last.timeline

        await self._until(f"a database other than {former} accepts writes", moved)
        first = next(commit for commit in self._commits if commit.timeline > last.timeline)
        last = max(
            (commit for commit in self._commits if commit.timeline == last.timeline),
            key=lambda commit: commit.ended,
        )
        self.report.failovers_s.append(first.ended - last.ended)

    # --- faults that must not cause a failover ----------------------------------------------------------

    async def kill_store_leader(self) -> None:
        leader = self._cluster.wait_leader()
        await self._expect_no_failover(self._cluster.kill, leader)

    async def restart_store(self) -> None:
        for name in self._cluster.names:
            await self._expect_no_failover(self._cluster.stop, name)

    async def _expect_no_failover(self, end: Callable[[str], object], node: str) -> None:
        """Stops the node, and restarts it once Patroni has renewed the primary's lease without it."""
        before = self._commits[-1]
        await asyncio.to_thread(end, node)
        left_ms: list[int] = []

        async def renewed() -> bool:
            left_ms.extend(await asyncio.to_thread(self._primary_lease_left_ms))
            return any(later > earlier for earlier, later in itertools.pairwise(left_ms))

        await self._until("the primary's lease is renewed", renewed)
        self._cluster.start(node)
        await asyncio.to_thread(self._cluster.wait_ready, [node])
        await self._acknowledged(WRITES_BEFORE_FAULT)
        after = self._commits[-1]
        if (after.database, after.timeline) != (before.database, before.timeline):
            self.report.violations.append(f"unnecessary failover after {node} stopped: {before}, {after}")

    def _primary_lease_left_ms(self) -> list[int]:
        """Returns the remaining TTL of the primary's lease, or an empty list while raftkv has no leader.

        Each Patroni has a lease with its member key. The primary's lease also holds the leader key.
        """
        for name in self._cluster.names:
            code, body = self._cluster.get(name, "/v1/leases")
            if code == 200:
                leases = json.loads(body)["leases"]
                return [lease["expires_in_ms"] for lease in leases if lease["keys_total"] == 2]
        return []

    # --- waiting ---------------------------------------------------------------------------------------

    async def _until(self, what: str, holds: Callable[[], Any]) -> None:
        deadline = time.monotonic() + HANG_S
        while not await holds():
            if time.monotonic() > deadline:
                raise TimeoutError(f"timed out after {HANG_S:.0f} s waiting until {what}")
            await asyncio.sleep(PAUSE_SECONDS)

    async def _acknowledged(self, count: int) -> None:
        target = len(self._commits) + count

        async def enough() -> bool:
            return len(self._commits) >= target

        await self._until(f"{count} more transactions are acknowledged", enough)

    async def _is_healthy(self) -> bool:
        """Returns whether all databases but one are replicas and raftkv knows the failover candidate."""
        return await self._primary() is not None and await asyncio.to_thread(self._databases.has_standby)

    async def _primary(self) -> str | None:
        """Returns the database that all others replicate from."""
        for database in self._databases.names:
            rows = await fetch_rows(self._databases, database, "SELECT state FROM pg_stat_replication")
            if [row["state"] for row in rows] == ["streaming"] * (len(self._databases.names) - 1):
                return database
        return None

    async def _make_tables(self) -> None:
        primary = await self._primary()
        assert primary is not None
        connection = await connect(self._databases, primary)
        await connection.execute(TABLES)
        await connection.executemany(
            "INSERT INTO counters VALUES ($1, 0)", [(number,) for number in range(COUNTERS)]
        )
        await connection.close()

    async def _compare(self) -> None:
        """Waits until all databases have the same rows, and checks that no acknowledged row is missing."""
        rows_by_database: dict[str, dict[str, tuple[int, int]]] = {}

        async def same() -> bool:
            for database in self._databases.names:
                rows = await fetch_rows(self._databases, database, "SELECT key, counter, value FROM entries")
                rows_by_database[database] = {row["key"]: (row["counter"], row["value"]) for row in rows}
            return (
                all(rows_by_database.values())
                and len({frozenset(rows.items()) for rows in rows_by_database.values()}) == 1
            )

        await self._until("all databases have the same rows", same)
        self.report.violations += check_commits(self._commits, rows_by_database[self._databases.names[0]])


FAULTS = {
    "kill-primary": Failovers.kill_primary,
    "pause-primary": Failovers.pause_primary,
    "pause-patroni": Failovers.pause_patroni,
    "cut-primary-off": Failovers.cut_primary_off,
    "kill-store-leader": Failovers.kill_store_leader,
    "restart-store": Failovers.restart_store,
}

# After a pause, Patroni 3.0.2 (Debian 12) overwrites the leader key without checking its current holder. That
# leaves two primaries and loses writes that one of them acknowledged. No store can prevent this.
PAUSE_FAULTS = {"pause-primary", "pause-patroni"}
PAUSE_FIXED_IN = (3, 0, 3)


def run(
    faults: Sequence[str], *, seed: int, databases: int = 3, echo: Callable[[str], None] = print
) -> Report:
    with databases_on_raftkv(databases) as (cluster, running, links):
        return asyncio.run(Failovers(cluster, running, links, echo).run(faults, Random(seed)))


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--rounds", default=1, show_default=True, help="Each round runs all faults in a new order.")
@click.option("--seed", default=None, type=int, help="Of the order.  [default: drawn]")
@click.option("--fault", "only", multiple=True, type=click.Choice(list(FAULTS)), help="Run only this fault.")
def main(rounds: int, seed: int | None, only: tuple[str, ...]) -> None:
    """Runs PostgreSQL with Patroni on raftkv under faults. Exits 1 on a violation."""
    if reason := unavailable():
        raise click.UsageError(reason)
    seed = random.SystemRandom().randrange(2**32) if seed is None else seed
    click.echo(f"seed {seed}")
    kinds = only or tuple(FAULTS)
    if not only and patroni_release() < PAUSE_FIXED_IN:
        kinds = tuple(kind for kind in kinds if kind not in PAUSE_FAULTS)
        click.echo(f"skipped because of a bug in this Patroni release: {', '.join(sorted(PAUSE_FAULTS))}")
    order = Random(seed)
    faults = [fault for _ in range(rounds) for fault in order.sample(kinds, len(kinds))]
    report = run(faults, seed=seed, echo=click.echo)
    for line in report.lines():
        click.echo(line)
    sys.exit(bool(report.violations))


if __name__ == "__main__":
    main()
