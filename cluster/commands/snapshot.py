"""`raftkv snapshot …`: manages snapshots through the nodes, or directly in the store with `--from`."""

from __future__ import annotations

import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from functools import cached_property, partial, wraps
from pathlib import Path
from typing import Any, Protocol

import click

from cluster.backups.drill import drill
from cluster.backups.node_snapshots import NodeReader
from cluster.backups.progress import ProgressBar
from cluster.backups.values import state_with_values
from cluster.commands.connection import EXIT_OTHER, confirm, output_option, with_client, yes_option
from cluster.commands.group import Group
from cluster.commands.long_work import showing_progress
from cluster.commands.output import escaped, print_json, print_table
from cluster.commands.store import (
    backup_key_option,
    backup_keys,
    cluster_option,
    exit_on_refusal,
    opened,
    store_option,
    target_options,
)
from cluster.local import NodeFailed
from cluster.local.data_directory import NODES_MAX
from raftkv.backup.download import Download, records_of, save_download
from raftkv.backup.moments import text_of
from raftkv.backup.recovery import History, Target, choose_cluster
from raftkv.backup.retention import Newest
from raftkv.backup.snapshots import PublishedSnapshots
from raftkv.backup.store import BackupStore
from raftkv.client import BadRequest, ClientError, NotFound, SyncClient
from raftkv.client.responses import key_text
from raftkv.errors import SnapshotDamaged, SnapshotMissing, StoreUnavailable
from raftkv.kv.image import Section
from raftkv.rest.schemas import describe_snapshot, inspect_snapshot
from raftkv.snapshot.codec import Manifest, cluster_of, time_of
from raftkv.snapshot.loader import read_section
from raftkv.snapshot.loader import verify as verify_everything
from raftkv.snapshot.store import Reader
from raftkv.values.copying import copy_values, describe_lost, lost_keys, verify_values
from raftkv.values.objects import Objects

_COLUMNS = ("id", "index", "term", "revision", "time", "keys", "bytes")
_ID = click.argument("name", metavar="ID")


@click.group(
    cls=Group,
    moved=("verify", "download", "drill"),
    epilog="""\b
Examples:
  raftkv snapshot create
  raftkv snapshot list
  raftkv snapshot inspect latest --from rados://raftkv/prod

The ID `latest` is the newest snapshot. Exit codes: 0 done, 2 wrong usage, 3 no such snapshot, 5 the store
or the nodes can't be reached, 1 damaged, or anything else.""",
)
def snapshot() -> None:
    """Take, list, inspect and delete snapshots. `raftkv backup` verifies, copies and restores them."""


# --- snapshot sources --------------------------------------------------------------------------------------


class _Snapshots(Protocol):
    def list(self) -> Sequence[Mapping[str, Any]]:
        """Returns the snapshots, newest first, in the format of `/v1/snapshots`."""

    def inspect(self, name: str) -> Mapping[str, Any]: ...
    def verify(self, name: str) -> Mapping[str, Any]: ...
    def reader(self, name: str) -> tuple[Reader, Manifest]: ...
    def objects(self, cluster: str) -> Objects:
        """Returns the objects that hold the cluster's values."""

    def tokens(self, cluster: str) -> Download | None:
        """Returns what is known about the tokens now, or None if nothing is."""

    def prune(self, keep: int) -> tuple[Sequence[str], int]:
        """Returns the deleted ids, and the number of unfinished snapshots that were removed."""


class _NodeSnapshots:
    """Without a store, each node has its own snapshots, so later requests go to the node that listed them."""

    def __init__(self, client: SyncClient) -> None:
        self._client = client

    def list(self) -> Sequence[Mapping[str, Any]]:
        return list(self._client.snapshots())

    def inspect(self, name: str) -> Mapping[str, Any]:
        return self._client.snapshot(self._resolved(name))

    def verify(self, name: str) -> Mapping[str, Any]:
        return self._verify(self._resolved(name))

    def _verify(self, name: str, node: str | None = None) -> Mapping[str, Any]:
        with showing_progress("verifying the snapshot") as on_progress:
            return self._client.verify_snapshot(name, node, on_progress=on_progress)

    def reader(self, name: str) -> tuple[Reader, Manifest]:
        reader = NodeReader(self._client)
        return reader, reader.manifest(self._resolved(name))

    def objects(self, cluster: str) -> Objects:
        raise click.UsageError("the cluster keeps values in its store: run this again with --from URL")

    def tokens(self, cluster: str) -> Download | None:
        """Whoever may download a snapshot may also list all tokens. A restore warns if this has failed."""
        time_ms = int(time.time() * 1000)
        try:
            return Download(
                time_ms=time_ms, valid_ids=tuple(str(each["id"]) for each in self._client.tokens())
            )
        except ClientError:
            return None

    def prune(self, keep: int) -> tuple[Sequence[str], int]:
        deleted = []
        excess, node = self._excess(keep), self._client.node
        for snapshot_id in excess:
            try:
                with suppress(NotFound):  # a response was lost, or the leader deleted it meanwhile
                    self._client.delete_snapshot(snapshot_id, node)
                deleted.append(snapshot_id)
            except BadRequest as error:
                click.echo(f"kept: {error.problem.detail}", err=True)
        return deleted, 0

    def _resolved(self, name: str) -> str:
        newest_first = self.list()
        return str(newest_first[0]["id"]) if name == "latest" and newest_first else name

    def _excess(self, keep: int) -> Sequence[str]:
        """Returns the ids to delete, after verifying the oldest snapshot kept. Damaged ones don't count."""
        intact = [str(snapshot["id"]) for snapshot in self.list() if not snapshot.get("damage")]
        while len(intact) > keep:
            try:
                self._verify(intact[keep - 1], self._client.node)
                return intact[keep:]
            except ClientError as error:
                if error.problem.code != "snapshot_failed":
                    raise
                click.echo(f"not counted: {error}", err=True)
                del intact[keep - 1]
        return []


class _StoreSnapshots:
    """`cluster` is a prefix of an id. `list` covers all matching clusters; other methods need exactly one."""

    def __init__(self, store: BackupStore, cluster: str) -> None:
        self._store = store
        self._cluster = cluster

    @cached_property
    def _snapshots(self) -> PublishedSnapshots:
        return PublishedSnapshots(self._store, choose_cluster(self._store, self._cluster))

    def list(self) -> Sequence[Mapping[str, Any]]:
        ids = [cluster for cluster in self._store.clusters() if cluster.startswith(self._cluster)]
        clusters = [PublishedSnapshots(self._store, cluster) for cluster in ids] or [self._snapshots]
        listed = [snapshot for cluster in clusters for snapshot in cluster.list()]
        listed.sort(key=lambda entry: entry.manifest.id, reverse=True)
        return [describe_snapshot(snapshot.manifest, snapshot.damage) for snapshot in listed]

    def inspect(self, name: str) -> Mapping[str, Any]:
        return inspect_snapshot(self._find(name))

    def verify(self, name: str) -> Mapping[str, Any]:
        name = self._resolved(name)
        try:
            manifest = verify_everything(self._snapshots, name)
        except SnapshotDamaged:
            self._record_condition(name)
            raise
        if any(each.damage for each in self._snapshots.catalogue().snapshots if each.snapshot == name):
            self._record_condition(name)
        machine, objects = state_with_values(self._snapshots, manifest), self.objects(manifest.cluster)
        if machine is not None:
            with ProgressBar(click.echo) as bar:
                lost = verify_values(machine, objects, bar.show)
            if lost:
                for key in lost_keys(machine, objects, lost):
                    click.echo(f"lost: {escaped(key_text(key))}")
                raise SnapshotDamaged(describe_lost(machine, objects, lost))
        return describe_snapshot(manifest)

    def _record_condition(self, name: str) -> None:
        """Tells the leader and `backup list` that the snapshot is damaged, or no longer is."""
        with suppress(StoreUnavailable):  # This user may only be allowed to read.
            self._snapshots.verify(name)

    def objects(self, cluster: str) -> Objects:
        return Objects(self._store.bucket, cluster)

    def tokens(self, cluster: str) -> Download | None:
        history = History(self._store, cluster, partial(click.echo, err=True))
        time_ms = history.as_of_ms or time_of(history.catalogue.snapshots[-1].snapshot)
        return Download(time_ms=time_ms, records=records_of(history.newest_tokens()))

    def reader(self, name: str) -> tuple[Reader, Manifest]:
        return self._snapshots, self._find(name)

    def prune(self, keep: int) -> tuple[Sequence[str], int]:
        pruned = self._snapshots.prune(Newest(keep))
        return list(pruned.snapshots), len(pruned.unfinished)

    def _find(self, name: str) -> Manifest:
        """Raises SnapshotMissing or SnapshotDamaged."""
        return self._snapshots.manifest(self._resolved(name))

    def _resolved(self, name: str) -> str:
        if name != "latest":
            return name
        stored = self._snapshots.catalogue().snapshots
        if not stored:
            raise SnapshotMissing(f"there is no snapshot in {self._snapshots.url}")
        return stored[-1].snapshot


def _with_snapshots(command: Callable[..., None]) -> Callable[..., None]:
    """Adds `--from`, `--cluster` and the connection options, and passes the command `snapshots`."""

    @wraps(command)
    def run(*args: Any, source: str | None, cluster: str, client: SyncClient, **options: Any) -> None:
        with _opened(source, cluster or cluster_of(options.get("name", "")), client) as snapshots:
            command(*args, snapshots=snapshots, **options)

    return click.option(
        "--from",
        "source",
        metavar="URL",
        help="Read the store itself, without a node: file:///PATH, s3://BUCKET/PREFIX or "
        "rados://POOL/NAMESPACE. RAFTKV_CEPH_CONF, _KEYRING and _USER apply.",
    )(backup_key_option(cluster_option(with_client(run))))


@contextmanager
def _opened(source: str | None, cluster: str, client: SyncClient) -> Iterator[_Snapshots]:
    if source is None:
        yield _NodeSnapshots(client)
    else:
        with opened(source) as store:
            yield _StoreSnapshots(store, cluster)


# --- the commands ------------------------------------------------------------------------------------------


@snapshot.command(
    name="list",
    epilog="""\b
Examples:
  raftkv snapshot list --endpoints http://127.0.0.1:8410 -o json
  raftkv snapshot list --from rados://raftkv/prod""",
)
@output_option
@_with_snapshots
def list_(output: str, snapshots: _Snapshots) -> None:
    """List the snapshots and their damage, newest first. With -o json, one per line."""
    _print_snapshots(snapshots.list(), output)


@snapshot.command(epilog="Example: raftkv snapshot create --wait --timeout 60")
@click.option(
    "--wait/--no-wait",
    default=True,
    show_default=True,
    help="Wait until it is durable, and published if the nodes have a store.",
)
@output_option
@with_client
def create(wait: bool, output: str, client: SyncClient) -> None:
    """Take a snapshot now. The leader publishes it. Without --timeout, wait while the work advances."""
    if wait:
        with showing_progress("taking the snapshot") as on_progress:
            created = client.create_snapshot(on_progress=on_progress)
        _print_snapshots([created], output)
    else:
        print_json(client.start_snapshot())


@snapshot.command(
    epilog="""\b
Examples:
  raftkv snapshot inspect latest
  raftkv snapshot inspect latest --from file:///mnt/raftkv -o json"""
)
@_ID
@output_option
@_with_snapshots
def inspect(name: str, output: str, snapshots: _Snapshots) -> None:
    """Show a snapshot's manifest."""
    document = snapshots.inspect(name)
    if output == "json":
        print_json(document)
    else:
        print_table(("field", "value"), document.items())


@snapshot.command(
    epilog="""\b
Examples:
  raftkv backup verify latest
  raftkv backup verify latest --from rados://raftkv/prod && echo ok"""
)
@click.argument("name", metavar="[ID]", default="latest")
@_with_snapshots
def verify(name: str, snapshots: _Snapshots) -> None:
    """Read a snapshot back, by default the latest, and check every hash.

    With --from, also load every record, read the values in the store, and list the keys whose values are
    lost.
    """
    started_at = time.monotonic()
    document = snapshots.verify(name)
    seconds = time.monotonic() - started_at
    click.echo(
        f"{document['id']}: sound: {document['keys']} keys, {document['bytes']} bytes, in {seconds:.1f} s"
    )


@snapshot.command(
    epilog="""\b
Examples:
  raftkv backup download latest /mnt/backup
  raftkv backup download latest /mnt/backup --from rados://raftkv/prod"""
)
@_ID
@click.argument("directory", type=click.Path(file_okay=False, path_type=Path))
@_with_snapshots
def download(name: str, directory: Path, snapshots: _Snapshots) -> None:
    """Copy a snapshot into DIRECTORY and verify it. DIRECTORY is then a store: --from file:///DIRECTORY.

    The latest snapshot may be old: `raftkv snapshot create` takes a new one. Values in the store are copied
    too, which needs --from.

    Nodes without a store each have their own snapshots: select the node with --endpoints. --timeout applies
    to each chunk.
    """
    target = directory.absolute().as_uri()
    with opened(target) as store:
        reader, manifest = snapshots.reader(name)
        # The snapshot comes last. Otherwise a download that fails would become the newest state in DIRECTORY,
        # without its values or its revocations.
        problem = _download_values(snapshots, reader, manifest, store)
        has_tokens = bool(read_section(reader, manifest, Section.TOKENS))
        known = snapshots.tokens(manifest.cluster) if has_tokens else None
        copy = PublishedSnapshots(store, manifest.cluster)
        copy.copy(reader, manifest.id)
        if known is not None:
            save_download(store, manifest.cluster, known)
        verify_everything(copy, manifest.id)
        if problem:  # The rest is worth having: `restore --skip-lost-values` can use it.
            raise SnapshotDamaged(problem)
    click.echo(f"{manifest.id}: {manifest.bytes} bytes, now in {target}")
    click.echo(f"It has what was written up to {text_of(time_of(manifest.id))}")


def _download_values(snapshots: _Snapshots, reader: Reader, manifest: Manifest, store: BackupStore) -> str:
    """Returns a description of the values that are lost, or ""."""
    if (machine := state_with_values(reader, manifest)) is None:
        return ""
    objects = snapshots.objects(manifest.cluster)
    store.identify(manifest.cluster, None)
    with ProgressBar(click.echo) as bar:
        lost = copy_values(machine, objects, Objects(store.bucket, manifest.cluster), bar.show)
    return describe_lost(machine, objects, lost) if lost else ""


@snapshot.command(
    epilog="""\b
Examples:
  raftkv snapshot prune --keep 5
  raftkv snapshot prune --keep 5 --from rados://raftkv/prod"""
)
@click.option(
    "--keep", type=click.IntRange(1), required=True, metavar="N", help="Keep the newest N intact snapshots."
)
@click.option(
    "--age-seconds", type=click.FloatRange(0), hidden=True, help="Deprecated. Also delete older snapshots."
)
@yes_option
@_with_snapshots
def prune(keep: int, age_seconds: float | None, yes: bool, snapshots: _Snapshots) -> None:
    """Delete old snapshots of one cluster. Asks first on a terminal. The oldest one kept is verified first.

    With --from, also delete the log before it and unfinished uploads. The leader does all this itself,
    according to --backup-window. Nodes without a store each have their own snapshots: select the node with
    --endpoints.
    """
    if age_seconds is not None:
        click.echo(
            "raftkv: warning: --age-seconds is deprecated. Use --backup-window on the nodes.", err=True
        )
        intact = (snapshot for snapshot in snapshots.list() if not snapshot.get("damage"))
        ages = (datetime.now(UTC) - datetime.fromisoformat(snapshot["time"]) for snapshot in intact)
        keep = max(1, min(keep, sum(age.total_seconds() <= age_seconds for age in ages)))
    confirm(f"Delete all snapshots but the newest {keep}?", yes=yes)
    deleted, unfinished = snapshots.prune(keep)
    for snapshot_id in deleted:
        click.echo(snapshot_id)
    click.echo(f"{len(deleted)} deleted, {unfinished} unfinished removed", err=True)


@snapshot.command(
    name="drill",
    epilog="""\b
Examples:
  raftkv backup drill --from rados://raftkv/prod
  raftkv backup drill --from file:///mnt/backup --nodes 1 --to-revision 4711""",
)
@store_option
@target_options
@click.option(
    "--nodes", type=click.IntRange(1, NODES_MAX), default=3, show_default=True, help="Number of nodes."
)
def drill_command(url: str, target: Target, nodes: int) -> None:
    """Test a backup: restore it into temporary nodes on this machine, and compare their state with it.

    Exit code 0 if everything matches, and 1 otherwise. Nothing is left behind.
    """
    with exit_on_refusal(), tempfile.TemporaryDirectory(prefix="raftkv-drill-") as directory:
        try:
            checks = drill(url, target, nodes, Path(directory), keys=backup_keys(), report=click.echo)
        except NodeFailed as error:
            click.echo(f"FAILED: {error}", err=True)
            sys.exit(EXIT_OTHER)
    rows = [(check.name, check.expected, check.found, "ok" if check.ok else "DIFFERS") for check in checks]
    print_table(("check", "expected", "found", ""), rows)
    failed = ", ".join(check.name for check in checks if not check.ok)
    click.echo(f"FAILED: {failed}" if failed else "the backup is good: everything is as it was")
    sys.exit(EXIT_OTHER if failed else 0)


def _print_snapshots(snapshots: Sequence[Mapping[str, Any]], output: str) -> None:
    if output == "json":
        for snapshot in snapshots:
            print_json(snapshot)
        return
    damage = any("damage" in snapshot for snapshot in snapshots)
    columns = (*_COLUMNS, "damage") if damage else _COLUMNS
    print_table(columns, ([snapshot.get(name, "-") for name in columns] for snapshot in snapshots))
