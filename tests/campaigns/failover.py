"""PostgreSQL clusters that Patroni keeps alive by raftkv: databases and nodes are killed, paused and cut off,
while clients write.

Each transaction adds 1 to a counter and writes down the number in a row of its own. Replication is
synchronous, so whatever was acknowledged must be there in the end, on every database. Which database is the
primary is determined by what it acknowledged, and on which timeline, not by what Patroni reports: PostgreSQL
begins a new timeline with each promotion.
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

from cluster.local import LocalCluster
from tests.campaigns.network import Network, both_ways
from tests.campaigns.postgres import PORT, Databases, databases_on_raftkv, patroni_release, unavailable

WRITERS = 4
COUNTERS = 2
ATTEMPT_SECONDS = 5.0  # then the client disconnects, and the outcome of its write is unknown
PAUSE_SECONDS = 0.1  # between two transactions, and before another try: the machine is shared
HANG_SECONDS = 300.0  # against hangs alone: a failover takes 25 s on a quiet machine
SHOWN = 20  # violations: one second primary brings hundreds
FAULT_IN_WRITES = 20  # acknowledged writes before each fault

TABLES = """
CREATE TABLE counters (id int PRIMARY KEY, value int NOT NULL);
CREATE TABLE entries (key text PRIMARY KEY, counter int NOT NULL, value int NOT NULL);
"""
# The first 8 digits of a WAL file's name are the timeline.
TIMELINE = "SELECT ('x' || left(pg_walfile_name(pg_current_wal_insert_lsn()), 8))::bit(32)::int"


# --- pure: what may be acknowledged ----------------------------------------------------------------------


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


def judge(commits: Iterable[Commit], entries: Mapping[str, tuple[int, int]]) -> list[str]:
    """Checks the final rows and returns the violations, if any."""
    found: list[str] = []
    primaries: dict[int, str] = {}
    numbers: dict[tuple[int, int], Commit] = {}
    newest: Commit | None = None  # of the highest timeline that had acknowledged anything, the first
    by_end = sorted(commits, key=lambda each: each.ended)
    for commit in by_end:
        if entries.get(commit.key) != (commit.counter, commit.value):
            found.append(f"lost: {commit}, and there is {entries.get(commit.key)}")
        other = numbers.setdefault((commit.counter, commit.value), commit)
        if other is not commit:
            found.append(f"a number was given twice: {commit} and {other}")
        if primaries.setdefault(commit.timeline, commit.database) != commit.database:
            found.append(f"two primaries on one timeline: {commit} and {primaries[commit.timeline]}")
        if newest is None or commit.timeline > newest.timeline:
            newest = commit
        elif commit.timeline < newest.timeline and commit.began > newest.ended:
            found.append(f"two primaries: {commit} after {newest}")
    return found


# --- clients ---------------------------------------------------------------------------------------------


class Writer:
    """Writes at whichever database takes it, one transaction after the other."""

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
            except FAILURES:  # it is a replica, or no longer the primary, or gone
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


# PostgreSQL's refusals, and connections that break or never come about. asyncpg calls it internal when one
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


async def ask(databases: Databases, database: str, query: str) -> list[Any]:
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
    failovers_s: list[float] = field(default_factory=list)  # without an acknowledged write

    def lines(self) -> list[str]:
        waits = ", ".join(f"{each:.0f}" for each in sorted(self.failovers_s)) or "none"
        return [
            *self.violations[:SHOWN],
            f"faults: {', '.join(f'{count} {name}' for name, count in sorted(self.faults.items()))}",
            f"failovers, in seconds: {waits}",
            f"{self.commits} transactions acknowledged, {len(self.violations)} violations",
        ]


class Failovers:
    """Injects faults one at a time, each after the cluster has fully recovered."""

    def __init__(
        self, cluster: LocalCluster, databases: Databases, links: Network, say: Callable[[str], None]
    ) -> None:
        self.report = Report()
        self._cluster = cluster
        self._databases = databases
        self._links = links
        self._say = say
        self._commits: list[Commit] = []

    async def run(self, faults: Iterable[str], random: Random) -> Report:
        await self._until("the databases replicate", self._is_whole)
        await self._make_tables()
        async with asyncio.TaskGroup() as group:
            writers = [
                group.create_task(Writer(f"w{number}", self._databases, random, self._commits).write())
                for number in range(WRITERS)
            ]
            for fault in faults:
                await self._acknowledged(FAULT_IN_WRITES)
                self._say(f"{len(self._commits)} transactions; {fault}")
                await FAULTS[fault](self)
                self.report.faults[fault] += 1
                await self._until("the databases replicate", self._is_whole)
            await self._acknowledged(FAULT_IN_WRITES)
            for writer in writers:
                writer.cancel()
        await self._compare()
        self.report.commits = len(self._commits)
        return self.report

    # --- faults that PostgreSQL must be moved for ------------------------------------------------------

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
        """From raftkv alone: clients and replicas still reach it."""
        primary = self._commits[-1].database
        self._links.cut(both_ways([primary], self._cluster.names))
        await self._failover(primary)
        self._links.heal()

    async def _failover(self, former: str) -> None:
        last = self._commits[-1]

        async def moved() -> bool:
            return self._commits[-1].timeline > last.timeline

        await self._until(f"another database than {former} takes writes", moved)
        first = next(each for each in self._commits if each.timeline > last.timeline)
        last = max(
            (each for each in self._commits if each.timeline == last.timeline), key=lambda each: each.ended
        )
        self.report.failovers_s.append(first.ended - last.ended)

    # --- faults that it must not be moved for ----------------------------------------------------------

    async def kill_store_leader(self) -> None:
        leader = self._cluster.wait_leader()
        await self._stays(self._cluster.kill, leader)

    async def restart_store(self) -> None:
        for name in self._cluster.names:
            await self._stays(self._cluster.stop, name)

    async def _stays(self, end: Callable[[str], object], node: str) -> None:
        """Ends the node, and starts it when Patroni has renewed the primary's lease without it."""
        before = self._commits[-1]
        await asyncio.to_thread(end, node)
        left_ms: list[int] = []

        async def renewed() -> bool:
            left_ms.extend(await asyncio.to_thread(self._primary_lease_left_ms))
            return any(later > earlier for earlier, later in itertools.pairwise(left_ms))

        await self._until("the primary's lease is renewed", renewed)
        self._cluster.start(node)
        await asyncio.to_thread(self._cluster.wait_ready, [node])
        await self._acknowledged(FAULT_IN_WRITES)
        after = self._commits[-1]
        if (after.database, after.timeline) != (before.database, before.timeline):
            self.report.violations.append(f"a failover without need, as {node} ended: {before}, {after}")

    def _primary_lease_left_ms(self) -> list[int]:
        """Nothing while raftkv has no leader. Each Patroni has a lease with its own key, and the
        primary's has the leader's key, too."""
        for name in self._cluster.names:
            code, body = self._cluster.get(name, "/v1/leases")
            if code == 200:
                leases = json.loads(body)["leases"]
                return [lease["expires_in_ms"] for lease in leases if lease["keys_total"] == 2]
        return []

    # --- waiting ---------------------------------------------------------------------------------------

    async def _until(self, what: str, holds: Callable[[], Any]) -> None:
        deadline = time.monotonic() + HANG_SECONDS
        while not await holds():
            if time.monotonic() > deadline:
                raise TimeoutError(f"after {HANG_SECONDS:.0f} s, this does not hold: {what}")
            await asyncio.sleep(PAUSE_SECONDS)

    async def _acknowledged(self, count: int) -> None:
        wanted = len(self._commits) + count

        async def enough() -> bool:
            return len(self._commits) >= wanted

        await self._until(f"{count} more transactions are acknowledged", enough)

    async def _is_whole(self) -> bool:
        """Returns whether all databases but one are replicas and raftkv knows the failover candidate."""
        return await self._primary() is not None and await asyncio.to_thread(self._databases.has_standby)

    async def _primary(self) -> str | None:
        """The database that all others replicate."""
        for database in self._databases.names:
            rows = await ask(self._databases, database, "SELECT state FROM pg_stat_replication")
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
        """Every database must get to have every acknowledged row, and all the same ones."""
        kept: dict[str, dict[str, tuple[int, int]]] = {}

        async def same() -> bool:
            for database in self._databases.names:
                rows = await ask(self._databases, database, "SELECT key, counter, value FROM entries")
                kept[database] = {row["key"]: (row["counter"], row["value"]) for row in rows}
            return all(kept.values()) and len({frozenset(each.items()) for each in kept.values()}) == 1

        await self._until("all databases have the same rows", same)
        self.report.violations += judge(self._commits, kept[self._databases.names[0]])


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
STANDSTILLS = {"pause-primary", "pause-patroni"}
STANDS_STILL_SINCE = (3, 0, 3)


def run(
    faults: Sequence[str], *, seed: int, databases: int = 3, say: Callable[[str], None] = print
) -> Report:
    with databases_on_raftkv(databases) as (cluster, running, links):
        return asyncio.run(Failovers(cluster, running, links, say).run(faults, Random(seed)))


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--rounds", default=1, show_default=True, help="Of all faults, each round in another order.")
@click.option("--seed", default=None, type=int, help="Of the order.  [default: drawn]")
@click.option("--fault", "only", multiple=True, type=click.Choice(list(FAULTS)), help="Only this one.")
def main(rounds: int, seed: int | None, only: tuple[str, ...]) -> None:
    """PostgreSQL with Patroni on raftkv, under faults. Exit code 1: a promise broke."""
    if why_not := unavailable():
        raise click.UsageError(why_not)
    seed = random.SystemRandom().randrange(2**32) if seed is None else seed
    click.echo(f"seed {seed}")
    kinds = only or tuple(FAULTS)
    if not only and patroni_release() < STANDS_STILL_SINCE:
        kinds = tuple(kind for kind in kinds if kind not in STANDSTILLS)
        click.echo(f"left out, since this Patroni fails by itself: {', '.join(sorted(STANDSTILLS))}")
    order = Random(seed)
    faults = [fault for _ in range(rounds) for fault in order.sample(kinds, len(kinds))]
    report = run(faults, seed=seed, say=click.echo)
    for line in report.lines():
        click.echo(line)
    sys.exit(bool(report.violations))


if __name__ == "__main__":
    main()
