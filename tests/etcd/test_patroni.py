"""Patroni manages PostgreSQL through raftkv. `tests/campaigns/failover.py` runs longer, with more faults."""

from __future__ import annotations

import os
import signal
import tempfile
from pathlib import Path

import aiohttp
import pytest

from raftkv.api.etcd.api import etcd_api
from raftkv.config.limits import Limits
from tests.campaigns import failover
from tests.campaigns.failover import Commit, check_commits
from tests.campaigns.network import Network
from tests.contract.conftest import start_node
from tests.documentation.walk import PATH, START_CLUSTER, Walk

EXAMPLE = f"""```sh
'{Path(__file__).parents[2]}/docs/examples/patroni.sh'
```
```output
…
| db1 … Leader … running …
| db2 … Sync Standby … running …
…
kept
new
```
"""
# PostgreSQL refuses to run as root, and the tests run as root.
PATRONI = """#!/bin/sh
exec setpriv --reuid postgres --regid postgres --clear-groups /usr/bin/patroni "$@"
"""


async def test_version_accepts_a_get_with_a_body() -> None:
    """Patroni sends such a request."""
    node = await start_node(Limits(), other=etcd_api())
    try:
        async with aiohttp.ClientSession() as session:
            for path, name in (("version", "etcdserver"), ("health", "health")):
                url = f"http://127.0.0.1:{node.api.port}/{path}"
                async with session.get(url, data=b"{}") as response:
                    assert name in await response.json()
    finally:
        await node.api.close()


def commit(key: str, value: int, database: str, timeline: int, began: float, ended: float) -> Commit:
    return Commit(key, 0, value, database, timeline, began, ended)


BEFORE = commit("a", 1, "db1", 1, 0, 1)
AFTER = commit("b", 2, "db2", 2, 2, 3)


@pytest.mark.parametrize(
    ("third", "broken"),
    [
        (commit("c", 3, "db2", 2, 4, 5), ""),
        (commit("c", 3, "db1", 1, 2.5, 5), ""),  # It began before the other database accepted a write.
        (commit("c", 3, "db1", 1, 4, 5), "two primaries"),
        (commit("c", 3, "db3", 2, 4, 5), "two primaries on one timeline"),
        (commit("c", 2, "db2", 2, 4, 5), "a counter value was assigned twice"),
    ],
)
def test_a_second_primary_is_detected(third: Commit, broken: str) -> None:
    commits = [BEFORE, AFTER, third]
    violations = check_commits(commits, {commit.key: (commit.counter, commit.value) for commit in commits})
    assert len(violations) == bool(broken)
    assert all(violation.startswith(broken) for violation in violations)


def test_a_lost_transaction_is_detected() -> None:
    (violation,) = check_commits([BEFORE, AFTER], {"a": (0, 1)})
    assert violation.startswith("lost: Commit(key='b'")


@pytest.mark.slow
@pytest.mark.needs("patroni", "pg_lsclusters", "namespaces")
@pytest.mark.soak  # the test of the manual also covers a failover
def test_postgresql_fails_over_on_primary_loss_but_not_on_raftkv_leader_loss() -> None:
    report = failover.run(["kill-store-leader", "kill-primary"], seed=1, databases=2)
    print("\n".join(report.lines()))
    assert report.violations == []
    assert len(report.failovers_s) == 1


@pytest.mark.slow
@pytest.mark.needs("patroni", "pg_lsclusters", "namespaces")
def test_the_documented_setup_reaches_a_failover() -> None:
    """Runs in a network namespace, where the documented ports are free."""
    with tempfile.TemporaryDirectory(prefix="raftkv-patroni-") as name, Network([]) as links, links.entered():
        directory = Path(name)
        directory.chmod(0o777)
        programs = directory / "bin"
        programs.mkdir()
        (programs / "patroni").write_text(PATRONI)
        (programs / "patroni").chmod(0o755)
        path = os.pathsep.join([str(programs), PATH])
        try:
            with Walk(directory, environment={"PATH": path}) as walk:
                assert walk.run_page(START_CLUSTER + EXAMPLE) == 2
        finally:
            for left in directory.glob("db*/postmaster.pid"):  # left by the kill, or by a failure
                pid = int(left.read_text().split()[0])
                if os.path.realpath(f"/proc/{pid}/cwd") == str(left.parent):
                    os.kill(pid, signal.SIGKILL)
