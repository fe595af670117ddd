"""Runs three nodes in small cgroups, with the default memory settings. It needs root.

    python -m tests.campaigns.memory --mib 256

Clients update a few keys while the backup store is unreachable. They then fill the cluster and update every
key, while the store and a follower are paused, and while that follower catches up. The full nodes are killed
and restarted. Finally, half of the data is deleted, and new keys must fit again.

The campaign fails if a node dies, if an acknowledged write is lost, or if a client gets any error but 429 and
507. A 507 is correct only for a new key in a cluster that is full.

Large values fill the memory with the least CPU time. `--value-bytes 200` takes several times longer.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import random
import shutil
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import click

from cluster.local import NodeFailed, find_base_port
from tests.campaigns.backup_restore import wait_archived
from tests.campaigns.plain_http import Connection, NoResponse, NotSent
from tests.support.local_cluster import LocalCluster

MIB = 1 << 20
NAMES = ("n1", "n2", "n3")
REQUEST_BYTES = 500_000  # Smaller values are sent in batches of about this size.
BATCH_LINES_MAX = 1_000
CLIENTS = 6
RETRY_S = 0.5
PATIENCE_S = 120.0  # how long one write may be rejected, and how long it may wait for its response
# A healthy cluster holds at least this share of one node's memory in large values, or in their keys and
# bookkeeping. The sizing guide promises less.
FULL_SHARE_MIN = 0.3
KEY_OVERHEAD_BYTES = 250
# Without these, a busy machine causes elections, and with them errors that have nothing to do with memory.
PATIENT = ("--election-timeout-ms-min=3s", "--election-timeout-ms-max=5s", "--heartbeat-ms=400ms")


class Failed(Exception):
    """A client has seen something that it must not."""


class Cgroup:
    """A new control group with a memory limit and no swap, of version 1 or 2."""

    def __init__(self, name: str, limit_bytes: int) -> None:
        own = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
        if "memory" in own:
            self._path = Path(f"/sys/fs/cgroup/memory{own['memory']}", name)
            settings = {"memory.limit_in_bytes": limit_bytes, "memory.swappiness": 0}
        else:  # In version 2, a group with processes can't have children with limits.
            self._path = Path("/sys/fs/cgroup", name)
            settings = {"memory.max": limit_bytes, "memory.swap.max": 0}
        self._path.mkdir()
        for file, value in settings.items():
            if (self._path / file).exists():
                (self._path / file).write_text(str(value))
        self.command_prefix = ["sh", "-c", 'echo $$ >"$0/cgroup.procs" && exec "$@"', str(self._path)]

    def close(self) -> None:
        self._path.rmdir()


class Clients:
    """They write *groups* of keys, each in one request, and repeat it until all of its keys are written."""

    def __init__(self, cluster: LocalCluster, value_bytes: int) -> None:
        self.keys_per_group = min(max(1, REQUEST_BYTES // value_bytes), BATCH_LINES_MAX)
        self.group_bytes = self.keys_per_group * (value_bytes + KEY_OVERHEAD_BYTES)
        self.versions: dict[int, int] = {}  # the last one that was acknowledged, for each whole group
        self.statuses = Counter[int]()
        self._cluster = cluster
        filler = os.urandom(value_bytes)  # The compressor gives up quickly on it. A batch needs text.
        self._filler = filler if self.keys_per_group == 1 else filler.hex()[:value_bytes].encode()

    def update(self, node: str, groups: Iterable[int]) -> None:
        """Writes groups for which there must be room. Each may appear only once."""
        asyncio.run(self._run(node, iter(groups), may_fill=False))

    def fill(self, node: str) -> None:
        """Adds groups until each client has got a 507."""
        asyncio.run(self._run(node, itertools.count(max(self.versions) + 1), may_fill=True))

    def add_once_there_is_room(self, node: str, group: int) -> None:
        deadline = time.monotonic() + PATIENCE_S
        while group not in self.versions:
            if time.monotonic() > deadline:
                raise Failed(f"new keys are still rejected after {PATIENCE_S:g} s")
            asyncio.run(self._run(node, iter([group]), may_fill=True))
            time.sleep(RETRY_S)

    def delete(self, node: str, groups: Iterable[int]) -> None:
        async def delete_each() -> None:
            with closing(self._connect(node)) as connection:
                for group in groups:
                    target = f"/v1/kv?prefix={group}/&timeout=60s"
                    response = await connection.request("DELETE", target, timeout_s=PATIENCE_S)
                    if response.status != 200:
                        raise Failed(f"a delete got {response.status}: {response.body!r}")
                    del self.versions[group]

        asyncio.run(delete_each())

    def verify(self, node: str) -> None:
        """Reads the first key of each group."""
        for group, version in self.versions.items():
            status, body = self._cluster.get(node, f"/v1/kv/{group}/0")
            if (status, body) != (200, self._value(version)):
                raise Failed(f"{node} has {status} {body[:200]!r} for version {version} of group {group}")

    def _connect(self, node: str) -> Connection:
        return Connection(("127.0.0.1", self._cluster.api_port(node)))

    def _value(self, version: int) -> bytes:
        return b"%08d%b" % (version, self._filler)

    async def _run(self, node: str, groups: Iterator[int], *, may_fill: bool) -> None:
        async def client() -> None:
            with closing(self._connect(node)) as connection:
                for group in groups:
                    if not await self._write(connection, group, may_fill=may_fill):
                        return

        await asyncio.gather(*(client() for _ in range(CLIENTS)))

    async def _write(self, connection: Connection, group: int, *, may_fill: bool) -> bool:
        """Returns False if the cluster is full."""
        version, deadline = self.versions.get(group, 0) + 1, time.monotonic() + PATIENCE_S
        keys = [f"{group}/{number}" for number in range(self.keys_per_group)]
        while keys:
            results = await self._put(connection, keys, self._value(version))
            for status, detail in results:
                self.statuses[status] += 1
                is_patient = status == 429 and time.monotonic() < deadline
                if not (status in (200, 201) or is_patient or (status == 507 and may_fill)):
                    raise Failed(f"a write of group {group} got {status}: {detail}")
            if any(status == 507 for status, _ in results):
                return False
            keys = [key for key, (status, _) in zip(keys, results, strict=True) if status == 429]
            await asyncio.sleep(RETRY_S if keys else 0)
        self.versions[group] = version
        return True

    async def _put(self, connection: Connection, keys: list[str], value: bytes) -> list[tuple[int, str]]:
        """Returns the status of each key, with the explanation of an error."""
        if self.keys_per_group == 1:
            target = f"/v1/kv/{keys[0]}?timeout=60s"
            response = await connection.request("PUT", target, body=value, timeout_s=PATIENCE_S)
        else:
            body = b"".join(b'{"key":"%b","value":"%b"}\n' % (key.encode(), value) for key in keys)
            headers = {"Content-Type": "application/x-ndjson"}
            target = "/v1/batch?timeout=60s"
            response = await connection.request("POST", target, headers, body, timeout_s=PATIENCE_S)
            if response.status == 200:
                lines = map(json.loads, response.body.splitlines())
                return [(line["status"], line.get("detail", "")) for line in lines]
        return [(response.status, response.body.decode())] * len(keys)


def run(cluster: LocalCluster, clients: Clients, store: Path, limit_bytes: int) -> None:
    rng = random.Random(0)

    def update_all(node: str) -> None:
        clients.update(node, rng.sample(list(clients.versions), len(clients.versions)))

    def report(step: str) -> None:
        peaks = "/".join(str(_peak_mib(cluster, name)) for name in NAMES)
        data_mib = len(clients.versions) * clients.group_bytes // MIB
        click.echo(f"{step}: {data_mib} MiB of data, peaks of {peaks} MiB, {dict(clients.statuses)}")
        clients.statuses.clear()

    cluster.start_all()
    cluster.wait_ready()
    wait_archived(cluster)
    with _unreachable(store):
        leader = cluster.wait_leader()
        for _ in range(limit_bytes * 3 // 4 // (CLIENTS * clients.group_bytes)):
            clients.update(leader, range(CLIENTS))
        clients.update(leader, [CLIENTS])
    report("updated a few keys without the store")

    clients.fill(cluster.wait_leader())
    report("filled")
    if len(clients.versions) * clients.group_bytes < FULL_SHARE_MIN * limit_bytes:
        raise Failed("new keys were rejected although there was room")
    update_all(cluster.wait_leader())
    report("updated all")

    leader = cluster.wait_leader()
    follower = next(name for name in NAMES if name != leader)
    with _unreachable(store):
        cluster.pause(follower)
        update_all(leader)
        cluster.resume(follower)
        update_all(leader)
        cluster.wait_ready()
        report("updated all without the store, while a follower was paused and then caught up")
        cluster.kill_all()
        cluster.start_all()
        cluster.wait_ready()
        report("restarted all without the store")
    update_all(cluster.wait_leader())
    wait_archived(cluster)
    report("updated all with the store")

    for name in NAMES:
        if cluster.stop(name) != 0:
            raise NodeFailed(f"{name} has not stopped gracefully")
        cluster.start(name)
        cluster.wait_ready()
        clients.verify(name)
    report("restarted each")

    leader = cluster.wait_leader()
    clients.delete(leader, list(clients.versions)[::2])
    clients.add_once_there_is_room(leader, -1)
    report("deleted half, and added keys")


@contextmanager
def _unreachable(store: Path) -> Iterator[None]:
    unmounted = store.rename(store.with_name("unmounted"))
    yield
    unmounted.rename(store)


def _peak_mib(cluster: LocalCluster, name: str) -> int:
    """Returns the most resident memory since the last call. Raises NodeFailed if the node has died."""
    if (pid := cluster.pid(name)) is None:
        raise NodeFailed(f"{name} has died")
    _, _, rest = Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")
    Path(f"/proc/{pid}/clear_refs").write_text("5")
    return int(rest.split()[0]) >> 10


@click.command(help=__doc__)
@click.option("--mib", type=int, default=256, show_default=True, help="The memory limit of each cgroup.")
@click.option("--value-bytes", type=int, default=REQUEST_BYTES, show_default=True)
def main(mib: int, value_bytes: int) -> None:
    directory = Path(tempfile.mkdtemp(prefix="raftkv-memory-"))
    store = directory / "store"
    with ExitStack() as stack:
        prefixes = {
            name: stack.enter_context(closing(Cgroup(f"{directory.name}-{name}", mib * MIB))).command_prefix
            for name in NAMES
        }
        arguments = (f"--snapshots={store.as_uri()}", *PATIENT)
        cluster = stack.enter_context(
            LocalCluster(directory, base_port=find_base_port(), command_prefix=prefixes, extra_args=arguments)
        )
        try:
            run(cluster, Clients(cluster, value_bytes), store, mib * MIB)
        except (Failed, NodeFailed, NoResponse, NotSent) as error:
            codes = {name: cluster.exit_code(name) for name in NAMES}
            click.echo(f"FAILED: {error}; exit codes {codes}; logs are in {directory}", err=True)
            sys.exit(1)
    shutil.rmtree(directory)
    click.echo(f"no node of {mib} MiB was killed")


if __name__ == "__main__":
    main()
