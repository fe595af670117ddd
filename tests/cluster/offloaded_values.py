"""Checks that offloaded values survive a crash and a restore."""

from __future__ import annotations

import io
import random
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from click.testing import CliRunner, Result

from cluster.cli import cli
from cluster.local import find_base_port
from raftkv.client import SyncClient
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import wait_until

LARGE = random.Random(0).randbytes((4 << 20) + 5)
COLD = {f"cold/{number:02}": random.Random(number).randbytes(20_000) for number in range(60)}
# The cold values nearly fill this quota, so they leave memory although they are new.
SMALL_MEMORY = ("--quota-bytes", "1400KiB")


@contextmanager
def running(
    directory: Path, store: str, *arguments: str, base_port: int = 0
) -> Iterator[tuple[LocalCluster, SyncClient]]:
    arguments = ("--snapshots", store, "--values-in-store", *SMALL_MEMORY, *arguments)
    base_port = base_port or find_base_port(1)
    with LocalCluster(directory, nodes=1, base_port=base_port, extra_args=arguments) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        with SyncClient(cluster.api_urls(), timeout_s=60) as client:
            yield cluster, client


def command(*arguments: object, code: int | None = 0) -> Result:
    """With a `code` of None, the command may end in any way."""
    result = CliRunner().invoke(cli, list(map(str, arguments)), catch_exceptions=False)
    assert code in (None, result.exit_code), result.output
    return result


def fill(client: SyncClient) -> None:
    wait_until(lambda: client.status()["scrub"], "the cluster does not keep values in the store")
    for key, value in COLD.items():
        client.put(key, value)
    client.put("large", io.BytesIO(LARGE))
    wait_until(lambda: client.values_in_store()["store_bytes"] > len(LARGE), "no value has left memory")


def check_values(client: SyncClient) -> None:
    assert {item.key: item.value for item in client.list("cold/")} == COLD
    with client.open("large") as file:
        assert file.read() == LARGE


def check_crash_and_restore(directory: Path, store: str) -> None:
    """Shared by the tests of each kind of store."""
    with running(directory / "old", store) as (cluster, client):
        fill(client)
        client.create_snapshot()
        cluster.kill_all()
        cluster.start_all()
        cluster.wait_ready()
        check_values(client)
    port, new = find_base_port(1), directory / "new"
    command(
        "restore", "--from", store, "--snapshots", store, "--data-dir", new, "--nodes", 1, "--base-port", port
    )
    with running(new, store, base_port=port) as (_, client):
        check_values(client)
