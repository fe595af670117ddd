"""Measures the time and memory that `raftkv restore` needs for many keys.

    python -m tests.campaigns.restore_size --keys 2000000 --store s3

A node is filled and publishes a snapshot. Then 1% of the keys change, so that the log extends past the
snapshot. The node's disk is deleted, and the state is restored for three members and must have the same hash.
On a terminal, the restore shows its progress bar.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import click

from cluster.local import LocalCluster, NodeFailed, find_base_port
from raftkv.client import LineResult, SyncClient
from tests.campaigns.backup_restore import wait_archived
from tests.campaigns.stores import new_store, store_option

CHANGED_SHARE = 100  # one in this many keys changes
CLIENT_SECONDS_MAX = 100.0  # publishing a snapshot takes longest


def fill(cluster: LocalCluster, keys: int, value_bytes: int) -> str:
    """Fills the cluster, waits until everything is archived, and returns the state hash."""
    cluster.start_all()
    cluster.wait_ready()
    with SyncClient(cluster.api_urls(), timeout_s=CLIENT_SECONDS_MAX) as client:
        began = time.monotonic()
        client.batch(_puts(range(keys), value_bytes), _must_succeed)
        click.echo(f"{keys} keys written in {time.monotonic() - began:.1f} s")
        began = time.monotonic()
        snapshot = client.create_snapshot()
        click.echo(f"snapshot published in {time.monotonic() - began:.1f} s: {snapshot['bytes']} bytes")
        client.batch(_puts(range(0, keys, CHANGED_SHARE), value_bytes), _must_succeed)
    _, status = wait_archived(cluster)
    return str(status["agreement"]["hash"])


def _puts(numbers: range, value_bytes: int) -> Iterator[dict[str, str]]:
    for number in numbers:
        value = os.urandom(value_bytes // 2).hex()
        yield {"op": "put", "key": f"key/{number:09d}", "value": value}


def _must_succeed(result: LineResult) -> None:
    if result.error is not None:
        raise result.error


def restore(url: str, data_dir: Path, state_hash: str) -> None:
    """Raises NodeFailed if the restore fails or produces a different state."""
    command = [sys.executable, "-m", "raftkv", "restore", "--from", url, "--data-dir", str(data_dir)]
    began = time.monotonic()
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        output = process.stdout.read()
        _, status, used = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
    seconds = time.monotonic() - began
    click.echo(output, nl=False)
    if process.returncode or state_hash not in output:
        raise NodeFailed(f"the restore did not produce the state {state_hash}")
    click.echo(
        f"restored in {seconds:.1f} s, {used.ru_utime + used.ru_stime:.1f} s of them CPU, with "
        f"{used.ru_maxrss >> 10} MiB of memory at most"
    )


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--keys", type=click.IntRange(min=CHANGED_SHARE), default=2_000_000, show_default=True)
@click.option("--value-bytes", type=click.IntRange(min=2), default=128, show_default=True)
@store_option
def main(kind: str, keys: int, value_bytes: int) -> None:
    """Restores many keys, and measures time and memory."""
    directory = Path(tempfile.mkdtemp(prefix="raftkv-restore-"))
    try:
        with new_store(kind, directory) as url:
            args = ("--snapshots", url)
            with LocalCluster(
                directory / "source", nodes=1, base_port=find_base_port(), extra_args=args
            ) as cluster:
                state_hash = fill(cluster, keys, value_bytes)
            restore(url, directory / "restored", state_hash)
    except NodeFailed as error:
        click.echo(f"FAILED: {error}; logs are in {directory}", err=True)
        sys.exit(1)
    shutil.rmtree(directory)


if __name__ == "__main__":
    main()
