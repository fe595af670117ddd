"""Restores a cluster after the loss of every disk, both to its latest state and to an earlier revision.

The machine's Debian package index is loaded into three nodes that back up to a store, and a snapshot is
taken. Two rounds then overwrite a tenth of the keys and delete some, and an export after each round records
the expected state. Once the log is archived, all nodes are killed and their data directories deleted.

After `raftkv backup restore`, every node must export the same bytes: keys, values, types and revisions. The
new cluster must have a new ID, so that no node of the old one can join it.
"""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click

from cluster.local import NodeFailed, find_base_port
from raftkv.client import LineResult, SyncClient
from tests.campaigns.packages import Package, lines_of, packages_of, read_index
from tests.campaigns.stores import ceph_is_installed, new_store
from tests.support.local_cluster import LocalCluster

COMMAND_SECONDS_MAX = 900.0
CLIENT_SECONDS_MAX = 60.0
ARCHIVE_SECONDS_MAX = 60.0

Reporter = Callable[[str], None]


class RestoreMismatch(Exception):
    """The restored data differs from the original."""


@dataclass(frozen=True, slots=True)
class Export:
    """The lines of an export, without the final summary line."""

    keys: int
    revision: int
    sha256: str


# --- the run ---------------------------------------------------------------------------------------------


def run(index: bytes, url: str, data_dir: Path, *, environment: Mapping[str, str], echo: Reporter) -> None:
    """Raises Differs, NodeFailed, CalledProcessError."""
    packages = packages_of(index)
    echo(f"source: {len(packages)} packages, {len(index)} bytes; store: {url.partition('?')[0]}")
    middle, end, state_hash = _populate(packages, url, data_dir / "source", environment, echo)
    shutil.rmtree(data_dir / "source")
    echo("all nodes killed with -9, all data directories deleted")
    actual = _restore(url, data_dir / "end", [], environment, echo)
    _compare("the end", end, actual, state_hash, echo)
    revision = ["--to-revision", str(middle.revision), "--cluster", _cluster_of(data_dir, "source-cluster")]
    actual = _restore(url, data_dir / "middle", revision, environment, echo)
    _compare(f"revision {middle.revision}", middle, actual, None, echo)


def _populate(
    packages: Sequence[Package],
    url: str,
    data_dir: Path,
    environment: Mapping[str, str],
    echo: Reporter,
) -> tuple[Export, Export, str]:
    """Loads and changes the data, waits for the archive and kills the nodes. Returns the exports and the
    final state hash.
    """
    with _cluster(data_dir, url, environment) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        endpoints = ",".join(cluster.api_urls())
        began = time.monotonic()
        _raftkv("kv", "import", "-", "--endpoints", endpoints, input=lines_of(packages), env=environment)
        echo(f"imported in {time.monotonic() - began:.1f} s")
        began = time.monotonic()
        with SyncClient(cluster.api_urls(), timeout_s=CLIENT_SECONDS_MAX) as client:
            snapshot = client.create_snapshot()
            echo(f"snapshot {snapshot['id']}: {snapshot['bytes']} bytes in {time.monotonic() - began:.1f} s")
            client.batch(_changes(packages, 1), _must_succeed)
            middle = _export(cluster, "n1")
            echo(f"intermediate state: {_describe(middle)}")
            client.batch(_changes(packages, 2), _must_succeed)
            end = _export(cluster, "n1")
            echo(f"the end: {_describe(end)}")
        seconds, status = wait_archived(cluster)
        echo(f"the log is in the store up to index {status['log_archive']['index']}, {seconds:.1f} s after")
        (data_dir.parent / "source-cluster").write_text(status["cluster_id"])
        state_hash = status["agreement"]["hash"]
        cluster.kill_all()
    return middle, end, state_hash


def _changes(packages: Sequence[Package], turn: int) -> Iterator[dict[str, Any]]:
    for number, package in enumerate(packages):
        if number % 10 == turn:
            yield {"op": "put", "key": package.key, "value": f"changed in turn {turn}: {number}"}
        elif number % 40 == turn + 3:
            yield {"op": "delete", "key": package.key}
    for number in range(100):
        yield {"op": "put", "key": f"turn/{turn}/{number}", "value": str(number)}


def _must_succeed(result: LineResult) -> None:
    if result.error is not None:
        raise result.error


def wait_archived(cluster: LocalCluster) -> tuple[float, dict[str, Any]]:
    """Waits until the whole committed log is archived. Returns the time taken and the leader's status."""
    began = time.monotonic()
    while time.monotonic() - began < ARCHIVE_SECONDS_MAX:
        status = cluster.status(cluster.wait_leader())
        if status is not None and status["role"] == "leader":
            archive = status["log_archive"]
            if archive["state"] == "current" and archive["index"] >= status["applied_index"]:
                return time.monotonic() - began, status
        time.sleep(0.05)
    raise NodeFailed(f"the log has not reached the store within {ARCHIVE_SECONDS_MAX} s: {status}")


def _restore(
    url: str, data_dir: Path, args: list[str], environment: Mapping[str, str], echo: Reporter
) -> tuple[dict[str, Export], str]:
    """Restores and starts a cluster. Returns each node's export and the state hash."""
    base_port = find_base_port()
    command = ["restore", "--from", url, "--data-dir", str(data_dir), "--base-port", str(base_port), *args]
    began = time.monotonic()
    for line in _raftkv(*command, env=environment).decode().splitlines():
        echo(f"  {line}")
    restored_s = time.monotonic() - began
    with _cluster(data_dir, None, environment, base_port) as cluster:
        began = time.monotonic()
        cluster.start_all()
        cluster.wait_ready()
        echo(f"restored in {restored_s:.1f} s, ready after {time.monotonic() - began:.1f} s more")
        hashes = {status["agreement"]["hash"] for status in cluster.statuses().values() if status}
        if len(hashes) != 1:
            raise RestoreMismatch(f"the nodes have different state hashes: {hashes}")
        actual = {name: _export(cluster, name) for name in cluster.names}
        cluster.stop_all()
    return actual, hashes.pop()


def _compare(
    what: str,
    expected: Export,
    actual: tuple[dict[str, Export], str],
    state_hash: str | None,
    echo: Reporter,
) -> None:
    exports, actual_hash = actual
    for name, export in exports.items():
        echo(f"{what}, from {name}: {_describe(export)}")
        if (export.keys, export.sha256) != (expected.keys, expected.sha256):
            raise RestoreMismatch(f"{what}, from {name}: {_describe(export)}; expected {_describe(expected)}")
    if state_hash not in (None, actual_hash):
        raise RestoreMismatch(f"{what}: state hash {actual_hash}, expected {state_hash}")
    echo(f"{what}: equal, byte for byte, on each node; state hash {actual_hash}")


def _export(cluster: LocalCluster, name: str) -> Export:
    digest = hashlib.sha256()
    last = b""
    with SyncClient((cluster.api_url(name),), timeout_s=CLIENT_SECONDS_MAX) as client:
        for line in client.export_lines():
            digest.update(last)
            last = line
    summary = json.loads(last)
    return Export(summary["count"], summary["revision"], digest.hexdigest())


def _describe(export: Export) -> str:
    return f"{export.keys} keys, revision {export.revision}, sha256 {export.sha256}"


def _cluster_of(data_dir: Path, name: str) -> str:
    return (data_dir / name).read_text()


def _cluster(
    data_dir: Path, url: str | None, environment: Mapping[str, str], base_port: int | None = None
) -> LocalCluster:
    args = ("--snapshots", url or "none")
    return LocalCluster(data_dir, base_port=base_port or find_base_port(), extra_args=args, env=environment)


def _raftkv(*args: str, env: Mapping[str, str], input: bytes | None = None) -> bytes:
    result = subprocess.run(
        [sys.executable, "-m", "raftkv", *args],
        check=True,
        input=input,
        stdout=subprocess.PIPE,
        timeout=COMMAND_SECONDS_MAX,
        env={**os.environ, **env},
    )
    return result.stdout


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--records", type=click.IntRange(min=100), help="Use only this many records.  [default: all]")
@click.option(
    "--store",
    metavar="URL",
    help="Where to; nothing else may be in it.  [default: a Ceph that this starts, where Debian's packages "
    "are installed, else a directory]",
)
def main(records: int | None, store: str | None) -> None:
    """Restores a cluster that lost every disk, to its latest state and to an earlier revision."""
    directory = Path(tempfile.mkdtemp(prefix="raftkv-backup-"))
    opened = new_store("ceph" if ceph_is_installed() else "directory", directory)
    try:
        index = read_index(records)
        if store is not None:
            run(index, store, directory, environment={}, echo=click.echo)
        else:
            with opened as url:
                run(index, url, directory, environment={}, echo=click.echo)
    except (RestoreMismatch, NodeFailed, subprocess.SubprocessError) as error:
        click.echo(f"FAILED: {error}; logs are in {directory}", err=True)
        sys.exit(1)
    shutil.rmtree(directory)


if __name__ == "__main__":
    main()
