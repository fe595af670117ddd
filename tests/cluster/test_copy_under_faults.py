"""`kv cp`, `kv mv` and `kv revert` with a team's token, on the deployed cluster.

The oracle replays every change that the cluster has applied, so it also catches a value that was missing or
overwritten only for a moment.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from itertools import groupby, takewhile
from random import Random

import pytest

from raftkv.client import BadRequest, OverQuota, SyncClient
from tests.deployed.cluster import DeployedCluster, deployed
from tests.support.seeds import seeds
from tests.support.waiting import HANG_S, wait_settled

KEYS = 600
WRITES = 60  # of each concurrent writer
ODD_NAMES = ("", " ", "/", "/../", "%2F?#", "\n", "\0", "\udcff\udc80", "é😀", "'\"\\", "x" * 900)
FIRST_SEED, *MORE_SEEDS = seeds(8)

# `raftkv`, but it stops itself after a number of steps, with more in flight. So it can't outrun the test.
PAUSING_COMMAND = """
import itertools, os, signal, sys
from cluster.cli import cli
from cluster.commands.keys.copy import _Report
steps = itertools.count(-int(sys.argv.pop(1)))
_Report.written = lambda *_: next(steps) or os.kill(os.getpid(), signal.SIGSTOP)
cli()
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory) -> Iterator[DeployedCluster]:
    # Small transactions give the kills many steps to land between. The oracle needs the whole history.
    settings = {"values_in_store": True, "transaction_operations_max": 10, "history_changes_max": 100_000}
    with deployed(tmp_path_factory.mktemp("deployed"), settings) as cluster:
        yield cluster


@pytest.fixture
def team(cluster):
    team = cluster.add_team("t")
    yield team
    cluster.remove_team(team)


def contents(client: SyncClient, prefix: str) -> dict[str, tuple]:
    return {item.key.removeprefix(prefix): content(item) for item in client.list(prefix)}


def content(item) -> tuple:
    return item.sha256 or item.value, item.content_type


def interfere(client: SyncClient, keys: list[str], rng: Random, go: threading.Event) -> set[int]:
    """Returns the revisions of its writes."""
    revisions = set()
    go.wait(HANG_S)
    for key in rng.sample(keys, WRITES):
        with suppress(OverQuota):
            if rng.random() < 0.7:
                revisions.add(client.put(key, rng.randbytes(8)).revision)
            elif (done := client.delete(key)).deleted:
                revisions.add(done.revision)
    return revisions


def check_changes(client: SyncClient, verb: str, state: dict, after: int, theirs: set[int]) -> None:
    """Every revision that is not one of `theirs` must be a correct step of the command."""
    end = client.delete("t/end").revision
    ever = set(state.items())
    with closing(client.watch(prefix="t/", after=after)) as changes:
        for revision, group in groupby(takewhile(lambda c: c.revision < end, changes), lambda c: c.revision):
            step = {change.key: content(change.item) if change.type == "put" else None for change in group}
            for key, new in () if revision in theirs else step.items():
                source, destination = "t/a/" + key[4:], "t/b/" + key[4:]
                if new is None:
                    assert (verb, key, step.get(destination)) == ("mv", source, state[source]), "lost"
                else:
                    assert (key, state.get(key)) == (destination, None), "overwritten"
                    assert state.get(source) == new if verb == "mv" else (source, new) in ever
            state |= step
            ever |= step.items()


@pytest.mark.parametrize("verb", ["cp", "mv"])
@pytest.mark.parametrize("seed", [FIRST_SEED, *(pytest.param(n, marks=pytest.mark.soak) for n in MORE_SEEDS)])
def test_no_value_is_lost_and_no_concurrent_write_is_overwritten(cluster, team, verb, seed) -> None:
    rng = Random(seed)
    names = [f"{number:04}{rng.choice(ODD_NAMES)}" for number in range(KEYS)]
    words = ("kv", verb, "--prefix", "t/a/", "t/b/", "--skip-existing", "--timeout", "100s")
    with cluster.client(team) as client, cluster.client() as admin, ThreadPoolExecutor() as pool:
        puts = [{"key": "t/a/" + name, "value": rng.randbytes(20), "content_type": "a/b"} for name in names]
        client.batch(puts, lambda _: None)
        client.put("t/end", "")
        state = {item.key: content(item) for item in client.list("t/a/")}
        assert len(state) == KEYS
        began = admin.set_prefix_quota("t/", keys_max=KEYS + 1)
        assert cluster.run("kv", "cp", *words[2:], team=team).returncode == 2
        assert contents(client, "t/b/") == {}
        if verb == "cp":
            admin.set_prefix_quota("t/", keys_max=2 * KEYS + 1)

        go = threading.Event()
        sides = ([side + name for name in names] for side in ("t/a/", "t/b/"))
        writers = [pool.submit(interfere, client, keys, Random(rng.random()), go) for keys in sides]
        for victim in ("command", "leader"):
            leader = cluster.wait_leader()
            command = [sys.executable, "-c", PAUSING_COMMAND, str(rng.randint(1, 20)), *words]
            with subprocess.Popen(command, env=os.environ | cluster.environment(team)) as process:
                assert os.WIFSTOPPED(os.waitpid(process.pid, os.WUNTRACED)[1])
                if victim == "command":
                    process.kill()
                else:
                    go.set()
                    process.send_signal(signal.SIGCONT)
                    cluster.kill(leader)
            assert process.returncode in ((-signal.SIGKILL,) if victim == "command" else (0, 4))
        cluster.start(leader)
        theirs = set().union(*(writer.result() for writer in writers))
        wait_settled(cluster)

        assert cluster.run(*words, team=team).returncode == 0 or not contents(client, "t/a/")
        assert contents(client, "t/a/").keys() <= contents(client, "t/b/").keys()
        check_changes(client, verb, state, began, theirs)


def test_a_team_copies_moves_and_restores_a_large_value(cluster, team) -> None:
    with cluster.client(team) as client:
        client.put("t/a/large", Random(1).randbytes(3 << 20), content_type="a/b")
        before = client.put("t/a/small", b"\xff").revision
        original = contents(client, "t/a/")
        for line in (
            "mv --prefix t/a/ t/b/",
            "cp --prefix t/b/ t/c/",
            f"revert --prefix t/a/ --revision {before} --yes",
        ):
            done = cluster.run("kv", *line.split(), team=team)
            assert done.returncode == 0, done.stderr
        assert [contents(client, f"t/{name}/") for name in "abc"] == [original] * 3


def test_permissions_are_checked_before_the_first_write(cluster, team) -> None:
    with cluster.client() as admin, cluster.client(team) as client:
        admin.set_role(team.name, [*team.grants, ("read", "shared/"), ("write", "shared/0")])
        lease = admin.grant_lease(1000)
        for prefix in ("t/a/", "shared/"):
            admin.batch(
                [{"key": f"{prefix}{number:02}", "value": ""} for number in range(11)], lambda _: None
            )
            before = admin.put(prefix + "leased", "", lease=lease).revision
        for call, source, destination in [
            (client.copy, "t/a/", "shared/new/"),
            (client.move, "shared/", "t/b/"),
            (client.move, "t/a/", "t/b/"),  # Its lease also has a key that the team may not write.
        ]:
            for dry_run in (True, False):
                with pytest.raises(BadRequest, match="may not write"):
                    call(source, destination, prefix=True, dry_run=dry_run)
        assert admin.revision() == before
        assert client.copy("shared/", "t/b/", prefix=True).keys == 12
