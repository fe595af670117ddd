"""The manual's nightly job runs in rounds on a busy cluster, and must succeed every time.

Leaders step down or are killed while the job runs. Between two rounds, all disks are lost, and the nodes
restore themselves. None of that is a cause for the job to fail, because a majority and the store remain. Each
copy must also have the write that preceded its round.

    python -m tests.campaigns.nightly --store ceph --rounds 200
"""

from __future__ import annotations

import json
import multiprocessing
import os
import random
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import click
from click.testing import CliRunner

from cluster.cli import cli
from cluster.local import find_base_port
from raftkv.client import ClientError, SyncClient
from tests.campaigns.stores import new_store, store_option
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import HANG_S, wait_until

KEYS = 500
WRITERS = 2
WRITE_PAUSE_S = 0.02
ELECTION_DELAY_S_MAX = 5.0  # about the duration of a round, so that an election can meet any of its commands
ROUNDS_PER_DRILL = 10
ROUNDS_PER_RESTORE = 80
COMMAND_S_MAX = 600
# On a busy machine, the default timeouts would add elections that no seed can repeat.
STEADY = ("--election-timeout-ms-min=3000", "--election-timeout-ms-max=4000")
# Imports take nine tenths of a command's time, so each is forked from a process that has done them.
PROCESSES = multiprocessing.get_context("forkserver")
PRELOADED = ["cluster.cli", "cluster.commands.backups.backup", "tests.campaigns.stores"]


def run_command(words: list[str], environment: dict[str, str]) -> subprocess.CompletedProcess[str]:
    result = CliRunner().invoke(cli, words, env=environment, catch_exceptions=False)
    return subprocess.CompletedProcess(words, result.exit_code, result.stdout, result.stderr)


class Site:
    def __init__(self, cluster: LocalCluster, store: str, directory: Path) -> None:
        self.cluster, self.store = cluster, store
        self.created, self.downloaded = directory / "created", directory / "downloaded"

    def client(self) -> SyncClient:
        return SyncClient(self.cluster.api_urls(), token=self.cluster.token, timeout_s=60)

    def job(self, *, drills: bool) -> Iterator[tuple[object, ...]]:
        """No command names a cluster, as the manual advises."""
        yield "backup", "verify"
        yield "backup", "verify", "--from", self.store
        yield "backup", "create", self.created
        yield "backup", "download", "latest", self.downloaded
        for copies in (self.created, self.downloaded):
            yield "snapshot", "prune", "--keep=3", "--yes", "--from", copies
            yield "backup", "verify", "--from", copies
        if drills:
            yield "backup", "drill", "--nodes=1", "--from", self.store

    def run(self, *arguments: object) -> subprocess.CompletedProcess[str]:
        access = {"RAFTKV_ENDPOINTS": ",".join(self.cluster.api_urls()), "RAFTKV_TOKEN": self.cluster.token}
        access |= {
            f"RAFTKV_CEPH_{name.upper()}": value for name, value in parse_qsl(urlsplit(self.store).query)
        }
        with PROCESSES.Pool(1) as pool:
            return pool.apply_async(run_command, ([*map(str, arguments)], access)).get(COMMAND_S_MAX)

    def night(self, number: int) -> Iterator[str]:
        """Runs the job once, and yields what went wrong."""
        with self.client() as client:
            client.put("round", str(number))
        index = max(status["applied_index"] for status in wait_until(self._statuses))
        # The store is always a moment behind, and a download promises only what the store has.
        wait_until(
            lambda: any(
                (each.get("log_archive") or {}).get("index", 0) >= index for each in self._statuses()
            ),
            "the log is not archived",
        )
        for command in self.job(drills=number % ROUNDS_PER_DRILL == 1):
            if (result := self.run(*command)).returncode:
                yield f"`{' '.join(map(str, command))}` exits with {result.returncode}: {result.stderr}"
        for copies in (self.created, self.downloaded):
            result = self.run("backup", "export", "--prefix=round", "--from", copies)
            rows = map(json.loads, result.stdout.splitlines())
            if (values := [row["value"] for row in rows if "key" in row]) != [str(number)]:
                yield f"{copies.name} has the rounds {values}: {result.stderr}"

    def _statuses(self) -> list[dict[str, Any]]:
        return list(filter(None, self.cluster.statuses().values()))

    def elect(self, how: str, delay_s: float) -> None:
        time.sleep(delay_s)
        leader = self.cluster.wait_leader(HANG_S)
        if how == "kill":
            self.cluster.kill(leader)
        else:
            self.cluster.stop(leader)
        wait_until(self.cluster.leader, "no other member leads")
        self.cluster.start(leader)
        self.cluster.wait_ready(timeout_s=HANG_S)

    def lose_all_disks(self) -> None:
        self.cluster.kill_all()
        for directory in self.cluster.node_dirs().values():
            shutil.rmtree(directory)
        self.cluster.start_all()
        self.cluster.wait_ready(timeout_s=HANG_S)

    @contextmanager
    def load(self, counts: Counter[str]) -> Iterator[None]:
        is_over = threading.Event()

        def write() -> int:
            written = 0
            with self.client() as client:
                while not is_over.wait(WRITE_PAUSE_S):
                    with suppress(ClientError):  # All nodes are down during a restore.
                        client.put(f"load/{random.randrange(KEYS)}", os.urandom(200))
                        written += 1
            return written

        with ThreadPoolExecutor(WRITERS) as pool:
            writers = [pool.submit(write) for _ in range(WRITERS)]
            try:
                yield
            finally:
                is_over.set()
        counts["writes"] = sum(writer.result() for writer in writers)


def run_rounds(site: Site, rounds: int, rng: random.Random) -> Counter[str]:
    counts = Counter(rounds=rounds, elections=0, restores=0, failures=0)
    restore_after = min(ROUNDS_PER_RESTORE, max(rounds // 2, 1))
    with site.load(counts), ThreadPoolExecutor(1) as pool:
        for number in range(1, rounds + 1):
            event = rng.choice(("quiet", "kill", "stop"))
            delay_s = rng.uniform(0, ELECTION_DELAY_S_MAX)
            election = None if event == "quiet" else pool.submit(site.elect, event, delay_s)
            failures = list(site.night(number))
            if election:
                election.result()
            counts.update(elections=election is not None, failures=len(failures))
            print(
                f"round {number}, {event}: {'FAILED' if failures else 'ok'}", *failures, sep="\n", flush=True
            )
            if number % restore_after == 0 and number < rounds:
                site.lose_all_disks()
                counts["restores"] += 1
    return counts


@click.command(help=__doc__)
@store_option
@click.option("--rounds", type=click.IntRange(1), default=200, show_default=True)
@click.option("--seed", type=int, default=0, show_default=True)
def main(kind: str, rounds: int, seed: int) -> None:
    PROCESSES.set_forkserver_preload(PRELOADED)
    directory = Path(tempfile.mkdtemp(prefix="raftkv-nightly-"))
    print(f"files in {directory}, which is kept after a failure", flush=True)
    with new_store(kind, directory) as store:
        arguments = (f"--snapshots={store}", "--auto-restore", *STEADY)
        port = find_base_port()
        with LocalCluster(directory / "nodes", base_port=port, extra_args=arguments, auth=True) as cluster:
            cluster.start_all()
            cluster.wait_ready(timeout_s=HANG_S)
            counts = run_rounds(Site(cluster, store, directory), rounds, random.Random(seed))
    print(", ".join(f"{count} {name}" for name, count in counts.items()))
    if counts["failures"] or not counts["writes"]:
        sys.exit(1)
    shutil.rmtree(directory)


if __name__ == "__main__":
    main()
