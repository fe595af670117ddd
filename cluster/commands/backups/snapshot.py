"""`raftkv snapshot …`: manages snapshots through the nodes, or directly in the store with `--from`.

`snapshot_sources.py` hides that difference from the commands. `verify`, `download` and `drill` are listed
under `raftkv backup`, and still work here under their earlier names.
"""

from __future__ import annotations

import shutil
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import click
from click.core import ParameterSource
from msgspec.structs import replace

from cluster.backups.drill import drill
from cluster.backups.freshness import NODE_S
from cluster.backups.latest import (
    CannotReplay,
    ScratchSnapshot,
    has_later_log,
    value_threads,
    verify_latest,
    within_free_memory,
)
from cluster.backups.progress import ProgressBar
from cluster.backups.source_check import LossPolicy
from cluster.backups.values import snapshot_has_values
from cluster.commands.arguments import Number
from cluster.commands.backups.restore import loss_options
from cluster.commands.backups.snapshot_sources import Snapshots, checking, warn, with_snapshots
from cluster.commands.backups.store_options import (
    LocalDirectory,
    backup_keys,
    cluster_store_option,
    exit_on_raftkv_error,
    opened_store,
    target_options,
)
from cluster.commands.confirmation import confirm, yes_option
from cluster.commands.connection import with_client
from cluster.commands.exit_codes import EXIT_OTHER
from cluster.commands.group import Group
from cluster.commands.keys.interrupts import before_termination
from cluster.commands.output import output_option, print_json, print_table
from cluster.commands.progress import showing_progress
from cluster.commands.wording import report, worded
from cluster.local import NodeFailed
from cluster.local.data_directory import NODES_MAX
from raftkv.backup.expiry import pruning
from raftkv.backup.layout.snapshots import PublishedSnapshots
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.restore.moments import NotRestorable, text_of
from raftkv.backup.restore.recovery import LATEST, Target
from raftkv.backup.restore.timeline import Timeline
from raftkv.backup.restore.tokens import Download, load_download, save_download
from raftkv.backup_repair.check import Check
from raftkv.client import ClientError, SyncClient
from raftkv.errors import SnapshotDamaged
from raftkv.kv.image import Section
from raftkv.rest.schemas.snapshots import describe_snapshot
from raftkv.snapshot.codec import Manifest, time_of
from raftkv.snapshot.loader import read_section
from raftkv.snapshot.store import Reader, write_snapshot
from raftkv.system.phrases import byte_size, counted, phrase
from raftkv.tiered.objects import Objects

_COLUMNS = ("id", "index", "term", "revision", "time", "keys", "bytes")
_VERIFIED = ("id", "index", "revision", "time", "keys", "bytes")
_NO_BACKUP = (
    "there is no backup, because the node has no backup store. This checks only a snapshot on its own disk, "
    "without any later writes. Start the nodes with --snapshots URL, or run `raftkv backup create DIRECTORY` "
    "and verify that with --from"
)
_ID = click.argument("name", metavar="ID")


@click.group(
    cls=Group,
    moved=("verify", "download", "drill"),
    epilog="""\b
Examples:
  raftkv snapshot create
  raftkv snapshot list
  raftkv snapshot inspect latest --from rados://raftkv/prod

Use the ID `latest` for the most recent snapshot. Exit codes: 0 success, 2 invalid usage, 3 snapshot not
found, 5 backup store or nodes unreachable, 1 corrupt snapshot or any other error.""",
)
def snapshot() -> None:
    """Create, list, inspect and delete snapshots. To verify, download or restore a snapshot, use `raftkv
    backup`.
    """


@snapshot.command(
    name="list",
    epilog="""\b
Examples:
  raftkv snapshot list --endpoints http://127.0.0.1:8410 -o json
  raftkv snapshot list --from rados://raftkv/prod""",
)
@output_option
@with_snapshots
def list_(output: str, snapshots: Snapshots) -> None:
    """List snapshots, newest first, including any known corruption. With -o json, prints one snapshot per
    line.
    """
    _print_snapshots(snapshots.list(), output)


@snapshot.command(epilog="Example: raftkv snapshot create --wait --timeout 60")
@click.option(
    "--wait/--no-wait",
    default=True,
    show_default=True,
    help="Wait until the snapshot is on disk and, if a backup store is configured, uploaded.",
)
@output_option
@with_client
def create(wait: bool, output: str, client: SyncClient) -> None:
    """Create a snapshot immediately. The leader uploads it to the backup store, if one is configured. Unless
    you set --timeout, the command waits for as long as the snapshot is making progress.
    """
    if wait:
        with showing_progress("taking the snapshot") as on_progress:
            created = client.create_snapshot(on_progress=on_progress)
        _print_snapshots([created], output)
    else:
        print_json(client.start_snapshot())
    if wait and output != "json":
        _note_if_local(client)


def _note_if_local(client: SyncClient) -> None:
    with suppress(ClientError):  # The snapshot exists, so the command has succeeded.
        if not client.status(client.node, timeout_s=NODE_S).get("archive"):
            click.echo(
                "raftkv: note: there is no backup store, so this snapshot is only on the node's own disk. To "
                "save a backup, run `raftkv backup create DIRECTORY`",
                err=True,
            )


@snapshot.command(
    epilog="""\b
Examples:
  raftkv snapshot inspect latest
  raftkv snapshot inspect latest --from /mnt/raftkv -o json"""
)
@_ID
@output_option
@with_snapshots
def inspect(name: str, output: str, snapshots: Snapshots) -> None:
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
  raftkv backup verify --strict --from rados://raftkv/prod && echo ok"""
)
@click.argument("name", metavar="[ID]", default="latest")
@click.option(
    "--strict",
    is_flag=True,
    help="Fail if the cluster has no backup store, or if the backup is only partly verified. Use this in "
    "scheduled jobs.",
)
@output_option
@with_snapshots
def verify(name: str, strict: bool, output: str, snapshots: Snapshots) -> None:
    """Verify that a backup can be restored.

    By default, the command reads everything that a restore of the latest state needs: a snapshot, the log
    after it, and the offloaded values. With an ID, it verifies only that snapshot and its values. With
    `latest`, it works as by default, but also fails if the restore has to skip a damaged snapshot.

    Any corruption is recorded in the backup store. With --from, the command lists all keys whose values are
    lost.
    """
    ctx, started_at = click.get_current_context(), time.monotonic()
    # This comes first, because `is_backup` asks the node that has responded. The first endpoint may be down.
    named = None if name == LATEST else snapshots.verify(name)
    is_backup = snapshots.is_backup(name)
    if is_backup is False:
        warn(_NO_BACKUP)
    document = named or _verify_latest(snapshots, strict=strict)
    seconds = time.monotonic() - started_at
    _report_findings(document, is_named=ctx.get_parameter_source("name") is not ParameterSource.DEFAULT)
    verdict = "partly verified" if document.get("partial") else "sound"
    # An ID and `snapshot verify` ask only about a snapshot, which can be sound without being a backup.
    if is_backup is False and name == LATEST and ctx.parent is not None and ctx.parent.info_name == "backup":
        verdict, document = "not a backup", {**document, "partial": True}
    _print_verified(document, verdict, seconds, output)
    if not strict:
        return
    expected = snapshots.expected_revision() if name == LATEST and snapshots.is_archive_behind() else 0
    if shortfall := _shortfall(document, expected, is_backup=is_backup):
        click.echo(f"raftkv: {shortfall}", err=True)
        sys.exit(EXIT_OTHER)


def _shortfall(document: Mapping[str, Any], expected_revision: int, *, is_backup: bool | None) -> str:
    """Says why a check that found no damage doesn't prove that there is a backup, or returns ""."""
    if is_backup is None:
        return "the node did not report whether it has a backup store. Try again, or use --from"
    if not is_backup:
        return "no backup was verified"
    if document["revision"] < expected_revision:
        return (
            f"log archiving is behind: revision {document['revision']} was verified, but the cluster had "
            f"reached {expected_revision}. Run `raftkv doctor`"
        )
    return "the backup is only partly verified" if document.get("partial") else ""


def _report_findings(document: Mapping[str, Any], *, is_named: bool) -> None:
    for damage in document.get("bypassed_damage", ()):
        warn(f"a restore succeeds only by skipping a damaged snapshot: {damage}")
    # Whoever names a snapshot asks about that snapshot too, and may alert on the exit code.
    if is_named and document.get("bypassed_damage"):
        click.echo("raftkv: the latest snapshot is damaged. Run `raftkv backup create`", err=True)
        sys.exit(EXIT_OTHER)
    if document.get("partial"):
        warn(
            "the writes after the newest snapshot are not fully verified. Run `raftkv backup create` first, "
            "or use --from on a machine with as much free memory as a node"
        )


def _print_verified(document: Mapping[str, Any], verdict: str, seconds: float, output: str) -> None:
    if output == "json":
        defaults = {"log_entries": 0, "bypassed_damage": [], "partial": False}
        print_json({field: document.get(field, defaults.get(field)) for field in (*_VERIFIED, *defaults)})
        return
    keys = "keys not counted" if document["keys"] is None else counted(document["keys"], "key")
    if document["id"] is None:
        size = counted(document["log_entries"], "entry", "entries")
    else:
        size = byte_size(document["bytes"])
    report(phrase(f"{document['id'] or 'log'}: {verdict}: ", keys, ", ", size, f", in {seconds:.1f} s"))
    if document.get("log_entries"):
        click.echo(f"raftkv: that includes the log up to revision {document['revision']}", err=True)


def _verify_latest(snapshots: Snapshots, *, strict: bool) -> Mapping[str, Any]:
    """If the log can't be replayed here, its checksums are verified. A `strict` check is then partial."""
    skips_log = False
    with exit_on_raftkv_error():
        try:
            with snapshots.replayable() as found:
                if found is not None:
                    store, timeline = found
                    with checking(store) as check:
                        return verify_latest(check, timeline)
        except CannotReplay as reason:
            warn(f"the latest state is not rebuilt, because {reason}")
            skips_log = True
        document = snapshots.verify(LATEST)
        if damage := document.get("log_damage"):
            raise SnapshotDamaged(f"{document['id']} is intact, but the latest state is not: {damage}")
        return {**document, "partial": True} if strict and skips_log else document


@snapshot.command(
    epilog="""\b
Examples:
  raftkv backup download latest /mnt/backup
  raftkv backup download latest /mnt/backup --from rados://raftkv/prod"""
)
@_ID
@click.argument("directory", type=LocalDirectory())
@output_option
@with_snapshots
def download(name: str, directory: Path, output: str, snapshots: Snapshots) -> None:
    """Download a backup to DIRECTORY and verify it. You can then use the directory as a backup store with
    --from DIRECTORY.

    With the ID `latest`, the download includes the writes that were archived after the newest snapshot. Those
    writes and any offloaded values require access to the backup store from this machine.

    If no backup store is configured, each node has its own snapshots. Use --endpoints to select the node. The
    --timeout value applies to each chunk.
    """
    copy_snapshot(snapshots, name, directory, output)


def copy_snapshot(
    snapshots: Snapshots, name: str, directory: Path, output: str, staleness: str | None = None
) -> None:
    """Downloads a snapshot with its offloaded values. `staleness` says why the snapshot may be missing recent
    writes. If it is None, `snapshots` is asked for the reason."""
    target = directory.absolute().as_uri()
    with suppress(OSError):  # The store reports a directory that can't be used.
        for leftover in directory.glob(".raftkv-download-*"):  # from a stopped download of 0.9.0
            shutil.rmtree(leftover, ignore_errors=True)
    with opened_store(target) as store, ExitStack() as stack:
        latest = _Latest()
        try:
            if name == LATEST:
                latest = _find_latest(snapshots, store, directory, stack)
            reader, manifest = latest.replayed or snapshots.reader(name)
            staleness = latest.damage or (snapshots.staleness(manifest) if staleness is None else staleness)
            stale = staleness or latest.omission(manifest)
            problem = _copy(snapshots, reader, manifest, store, stale)
        except SnapshotDamaged:
            if latest.replayed is None:
                snapshots.note_damage(name)
            raise
        try:  # A copy with lost values stays: `restore --skip-lost-values` can use it.
            Check(store, threads=value_threads()).snapshot(manifest.cluster, manifest.id)
        except SnapshotDamaged as error:
            raise SnapshotDamaged(problem or str(error)) from error
    _report_download(manifest, target, output, stale, is_dated=not staleness)


def _report_download(manifest: Manifest, url: str, output: str, stale: str, *, is_dated: bool) -> None:
    """A snapshot `is_dated` if it is known to have every write up to its own time."""
    if output == "json":
        print_json({**describe_snapshot(manifest), "store": url, "stale": stale or None})
    else:
        report(phrase(f"{manifest.id}: ", byte_size(manifest.bytes), f", now in {url}"))
        end = text_of(time_of(manifest.id)) if is_dated else f"revision {manifest.revision}"
        click.echo(f"It has what was written up to {end}")
    if stale:
        warn(f"the backup may be stale: {stale}")


class _Latest(NamedTuple):
    """What a download has found of the latest state. The newest snapshot alone is better than no backup."""

    replayed: tuple[Reader, Manifest] | None = None  # Without it, a stored snapshot is downloaded.
    damage: str = ""  # why no machine can replay the log
    skips_log: bool = False  # whether only this machine can't
    revision: int = 0  # The cluster has reached at least this one.

    def omission(self, manifest: Manifest) -> str:
        """Says which later writes the snapshot is missing, or returns ""."""
        if self.skips_log:
            return f"the writes after revision {manifest.revision} were not downloaded"
        if self.revision > manifest.revision:
            return (
                f"it ends at revision {manifest.revision}, but the cluster had reached {self.revision}. To "
                "include every write, use `raftkv backup create DIRECTORY`"
            )
        return ""


def _find_latest(snapshots: Snapshots, target: BackupStore, directory: Path, stack: ExitStack) -> _Latest:
    """A replayed snapshot lasts as long as `stack`."""
    revision = snapshots.expected_revision()
    try:
        with snapshots.replayable() as found:
            if found is not None:
                source, timeline = found
                replayed = _replay_log(snapshots, source, timeline, target, directory, stack)
                return _Latest(replayed, revision=max(revision, timeline.last_revision))
    except NotRestorable as error:
        return _Latest(damage=f"the writes after this snapshot are missing: {error.reason}")
    except CannotReplay as reason:
        warn(f"the writes after the newest snapshot are not downloaded, because {reason}")
        return _Latest(skips_log=True)
    return _Latest(revision=revision)


def _replay_log(
    snapshots: Snapshots,
    source: BackupStore,
    timeline: Timeline,
    target: BackupStore,
    directory: Path,
    stack: ExitStack,
) -> tuple[Reader, Manifest] | None:
    """Returns the latest state as a snapshot that is dated by its last log entry, or None to use the newest
    stored one. Raises NotRestorable or CannotReplay."""
    if not has_later_log(timeline):
        return None
    with checking(source) as check:
        recovered = within_free_memory(check).state(Target(cluster=timeline.cluster))
    base = recovered.snapshot
    state = recovered.machine.revision, recovered.machine.state_hash.hex()  # A restore raises only the first.
    if base is not None and base.state_hash and (base.revision, base.state_hash) == state:
        return snapshots.reader(base.id)  # The later entries, such as those of an election, changed nothing.
    if not recovered.entries or (membership := timeline.last_membership()) is None:
        return None
    target.bucket.prepare()
    scratch = stack.enter_context(closing(ScratchSnapshot(directory, recovered.time_ms)))
    return scratch, write_snapshot(scratch, recovered.machine, recovered.term, membership)


def _copy(snapshots: Snapshots, reader: Reader, manifest: Manifest, store: BackupStore, stale: str) -> str:
    """Returns a description of the lost values, or "".

    The values and tokens are fetched before the snapshot is copied. Otherwise a failed download would become
    the newest state in `store`, without its values or the record of revoked tokens.
    """
    problem = _download_values(snapshots, reader, manifest, store)
    has_tokens = bool(read_section(reader, manifest, Section.TOKENS))
    tokens = snapshots.tokens(manifest.cluster) if has_tokens else None
    downloaded = PublishedSnapshots(store, manifest.cluster)
    downloaded.copy(reader, manifest.id)
    _describe_download(downloaded, manifest, tokens, stale)
    pruning.prune(downloaded)  # This removes only the chunks of downloads that were stopped.
    return problem


def _download_values(snapshots: Snapshots, reader: Reader, manifest: Manifest, store: BackupStore) -> str:
    """Copies the values that the snapshot refers to. Returns a description of the lost ones, or ""."""
    if not snapshot_has_values(reader, manifest):
        return ""
    with snapshots.store() as source, ProgressBar(click.echo) as bar:
        store.identify(manifest.cluster, recorded=None)
        target = Objects(store.bucket, manifest.cluster)
        check = Check(source, progress=bar.show, threads=value_threads())
        return check.problem_with_snapshot_values(manifest, target, reader)


def _describe_download(
    downloaded: PublishedSnapshots, manifest: Manifest, tokens: Download | None, staleness: str
) -> None:
    """Records in the download directory what a later restore needs to know: which tokens were still valid,
    and whether the newest snapshot there may be stale."""
    newest = downloaded.catalogue().snapshots[-1]
    before = load_download(downloaded.store, manifest.cluster, newest.index)
    if newest.index != manifest.index:
        staleness = "" if before is None else before.warning
    if tokens or before or staleness:
        known = tokens or before or Download(time_ms=time_of(manifest.id))
        save_download(downloaded.store, manifest.cluster, replace(known, warning=staleness))


@snapshot.command(
    epilog="""\b
Examples:
  raftkv snapshot prune --keep 5
  raftkv snapshot prune --keep 5 --from rados://raftkv/prod"""
)
@click.option(
    "--keep",
    type=Number(1),
    required=True,
    metavar="N",
    help="Number of most recent valid snapshots to keep.",
)
@click.option(
    "--age-seconds", type=click.FloatRange(0), hidden=True, help="Deprecated. Also delete older snapshots."
)
@yes_option
@output_option
@with_snapshots
def prune(keep: int, age_seconds: float | None, yes: bool, output: str, snapshots: Snapshots) -> None:
    """Delete old snapshots of a cluster. Prompts for confirmation on a terminal.

    The oldest snapshot to be retained is verified first, including its offloaded values. If there is no valid
    snapshot, nothing is deleted. With --from, the command also deletes incomplete uploads and the archived
    log that precedes that snapshot.

    The leader prunes backups automatically according to --backup-window. If no backup store is configured,
    each node has its own snapshots. Use --endpoints to select the node.
    """
    if age_seconds is not None:
        click.echo(
            "raftkv: warning: --age-seconds is deprecated. Use --backup-window on the nodes.", err=True
        )
        keep = max(1, min(keep, _count_younger(snapshots, age_seconds)))
    confirm(f"Delete all snapshots but the newest {keep}?", yes=yes)
    deleted, unfinished = snapshots.prune(keep)
    if output == "json":
        print_json({"deleted": deleted, "unfinished": unfinished})
        return
    for snapshot_id in deleted:
        click.echo(snapshot_id)
    click.echo(f"{len(deleted)} deleted, {unfinished} unfinished removed", err=True)


def _count_younger(snapshots: Snapshots, age_seconds: float) -> int:
    """Counts the snapshots without known damage that are at most this old."""
    intact = (entry for entry in snapshots.list() if not entry.get("damage"))
    ages = (datetime.now(UTC) - datetime.fromisoformat(entry["time"]) for entry in intact)
    return len([age for age in ages if age.total_seconds() <= age_seconds])


@snapshot.command(
    name="drill",
    epilog="""\b
Examples:
  raftkv backup drill --from rados://raftkv/prod
  raftkv backup drill --from /mnt/backup --nodes 1 --to-revision 4711""",
)
@cluster_store_option
@target_options
@click.option("--nodes", type=Number(1, NODES_MAX), default=3, show_default=True, help="Number of nodes.")
@loss_options
@click.option("--copy", is_flag=True, help="Test a restore with --copy, which accepts a superseded cluster.")
@output_option
def drill_command(url: str, target: Target, nodes: int, loss: LossPolicy, copy: bool, output: str) -> None:
    """Test a backup by restoring it to temporary local nodes and comparing their state with the backup.

    Exits with code 0 if the states match, and with a nonzero code otherwise. Any corruption is recorded in
    the backup store so that the leader can repair it. All temporary data is removed afterward.
    """
    with (
        exit_on_raftkv_error(),
        tempfile.TemporaryDirectory(prefix="raftkv-drill-") as directory,
        before_termination(partial(shutil.rmtree, directory, ignore_errors=True)),
    ):
        try:
            checks = drill(
                url,
                target,
                nodes,
                Path(directory),
                keys=backup_keys(),
                report=partial(report, err=output == "json"),
                loss=None if copy else loss,
            )
        except NodeFailed as error:
            click.echo(f"FAILED: {error}", err=True)
            sys.exit(EXIT_OTHER)
    if output == "json":
        for each in checks:
            print_json({"check": each.name, "expected": each.expected, "found": each.found, "ok": each.ok})
        sys.exit(0 if all(each.ok for each in checks) else EXIT_OTHER)
    rows = [(check.name, check.expected, check.found, "ok" if check.ok else "DIFFERS") for check in checks]
    rows = [
        (name, expected, worded(found) if isinstance(found, str) else found, state)
        for name, expected, found, state in rows
    ]
    print_table(("check", "expected", "found", ""), rows)
    failed = ", ".join(check.name for check in checks if not check.ok)
    click.echo(f"FAILED: {failed}" if failed else "the backup is good: everything is as it was")
    sys.exit(EXIT_OTHER if failed else 0)


def _print_snapshots(snapshots: Sequence[Mapping[str, Any]], output: str) -> None:
    if output == "json":
        for snapshot in snapshots:
            print_json(snapshot)
        return
    any_damaged = any("damage" in snapshot for snapshot in snapshots)
    columns = (*_COLUMNS, "damage") if any_damaged else _COLUMNS
    print_table(columns, ([snapshot.get(name, "-") for name in columns] for snapshot in snapshots))
