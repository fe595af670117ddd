"""`raftkv backup …`: inspects and manages a backup store. The commands for single keys are in `past.py`."""

from __future__ import annotations

import os
import re
import secrets
import sys
from functools import partial
from typing import Any

import click
from msgspec.structs import replace

from cluster.commands import backup_create
from cluster.commands.connection import (
    EXIT_OTHER,
    client_settings,
    confirm,
    connection_options,
    exit_on_error,
    output_option,
    yes_option,
)
from cluster.commands.group import Group
from cluster.commands.output import escaped, print_json, print_table
from cluster.commands.past import changes, diff, export
from cluster.commands.restore import restore
from cluster.commands.revert import revert
from cluster.commands.snapshot import download, drill_command, verify
from cluster.commands.store import cluster_option, opened, published, store_option
from raftkv.backup.bucket import RECORD
from raftkv.backup.encrypted import EncryptedBucket
from raftkv.backup.moments import Moment, NotRestorable, text_of
from raftkv.backup.move_record import load_move, save_move
from raftkv.backup.ranges import object_name
from raftkv.backup.recovery import History, Target, choose_cluster, clusters_in
from raftkv.backup.store import BackupStore
from raftkv.client import SyncClient
from raftkv.client.responses import key_text
from raftkv.errors import BadRequest, SnapshotDamaged, SnapshotMissing, StoreUnavailable
from raftkv.values.objects import Objects

ENDED_MS = 3_600_000  # a cluster idle this long has stopped, or doesn't archive its log every second
ID_DIGITS_MIN = 8

_STORE_ID = re.compile(r"[0-9a-f]{32}")


@click.group(
    cls=Group,
    short_names={"list": "status"},
    sections={
        "Back up and restore a cluster": ("create", "status", "verify", "drill", "download", "restore"),
        "Get single keys back": ("changes", "diff", "revert", "export"),
        "Look after the store": (
            "pin",
            "unpin",
            "new-key",
            "rekey",
            "create-store",
            "accept-loss",
            "remove-cluster",
        ),
    },
    epilog="""\b
Examples:
  raftkv backup create
  raftkv backup list
  raftkv backup restore --from rados://raftkv/prod --data-dir raftkv-data
  raftkv backup changes --prefix app/ --deletes --from rados://raftkv/prod
  raftkv backup revert --prefix app/ --to-revision 57 --from rados://raftkv/prod
  raftkv backup pin ID --reason "before the move" --from rados://raftkv/prod

Exit codes: 0 done, 2 refused or wrong usage, 3 not found, 4 some keys were skipped, 5 the store or the
nodes can't be reached, 6 outcome unknown, 1 damaged, or anything else.""",
)
def backup() -> None:
    """Create, list, verify, drill and restore backups."""


@backup.command(
    epilog="""\b
Examples:
  raftkv backup status
  raftkv backup status --from file:///mnt/backup -o json"""
)
@partial(store_option, required=False)
@connection_options
@output_option
def status(url: str | None, endpoints: tuple[str, ...], timeout_s: float, output: str) -> None:
    """Show the restorable time ranges, damage and size of each cluster in the store.

    Without --from, it uses the running cluster's store.
    """
    with opened(url or _store_of_cluster(endpoints, timeout_s)) as store:
        if not url and store.is_new():
            raise StoreUnavailable(
                f"this machine can't see the cluster's store {store.url}. Run this command on a member, or "
                "mount the store here. `raftkv snapshot list` asks the cluster instead",
                reason="no_store",
            )
        documents = [_describe(store, cluster) for cluster in clusters_in(store)]
    for document in documents:
        if output == "json":
            print_json(document)
        else:
            _print_summary(document, store.url)


def _store_of_cluster(endpoints: tuple[str, ...], timeout_s: float) -> str:
    with exit_on_error(), SyncClient(endpoints, timeout_s=timeout_s, **client_settings()) as client:
        node = client.status()
    if not node.get("archive"):
        raise click.UsageError(
            f"{node['name']} has no backup store: start the nodes with --snapshots URL, or give --from URL"
        )
    url: str = node["archive"]["store"]
    click.echo(f"raftkv: the cluster sends its backups to {url}", err=True)
    return url


def _describe(store: BackupStore, cluster: str) -> dict[str, Any]:
    history = History(store, cluster)
    blocks = list(history.blocks())
    snapshots = history.catalogue.snapshots
    move, _ = load_move(store, cluster)
    return {
        "cluster": cluster,
        "restorable": [
            {"from": _moment(span.begin), "to": _moment(span.end)} for span in history.spans(blocks)
        ],
        "snapshots": len(snapshots),
        "snapshot_bytes": sum(snapshot.sent_bytes for snapshot in snapshots),
        "bytes_of": {snapshot.snapshot: snapshot.sent_bytes for snapshot in snapshots},
        "log_bytes": sum(block.raw_bytes for block in blocks),
        "damaged": {snapshot.snapshot: snapshot.damage for snapshot in snapshots if snapshot.damage},
        "lost_entries": [{"from": first, "to": last} for first, last in history.catalogue.lost],
        "pinned": {snapshot.snapshot: snapshot.pinned for snapshot in snapshots if snapshot.pinned},
        "moved_to": store.successor(cluster) or None,
        "moved_from": [each.url for each in move.previous] if move.inherited_below else [],
        "former_url": move.former_url or None,
        "move_finished": move.is_finished,
        "move_finished_at": text_of(move.finished_ms) if move.is_finished else None,
        "move_took_backups": move.took_backups,
        "move_unreadable": list(move.unreadable),
        "move_left_behind": list(move.left_behind),
    }


def _moment(moment: Moment) -> dict[str, Any]:
    time = text_of(moment.time_ms) if moment.time_ms else None
    return {"index": moment.index, "revision": moment.revision or None, "time": time}


def _location(url: str) -> str:
    """Returns a text that begins with that of any store around this one."""
    path = url.removeprefix("file://")
    return f"{(url if path == url else os.path.realpath(path)).rstrip('/')}/"


def _print_summary(document: dict[str, Any], url: str) -> None:
    click.echo(
        f"cluster {document['cluster']}: {document['snapshots']} snapshots of {document['snapshot_bytes']} "
        f"bytes, the log of {document['log_bytes']} bytes before compression"
    )
    if document["former_url"]:
        click.echo(f"Don't delete {document['former_url']}: it is another path to this same store.")
    if document["moved_to"]:
        click.echo(f"The cluster has moved to {document['moved_to']}, which has its later changes.")
    elif document["moved_from"]:
        _print_move(document, url)
    rows = [
        (
            span["from"]["time"] or "-",
            span["to"]["time"] or "-",
            span["from"]["revision"] or 1,
            span["to"]["revision"] or "-",
        )
        for span in document["restorable"]
    ]
    print_table(("from", "to", "revision", "to revision"), rows)
    for lost in document["lost_entries"]:
        click.echo(f"LOST: log entries {lost['from']} to {lost['to']}")
    if document["bytes_of"]:
        remarks = {name: f"pinned: {reason}" for name, reason in document["pinned"].items()}
        remarks |= {name: f"DAMAGED: {reason}" for name, reason in document["damaged"].items()}
        sizes = document["bytes_of"].items()
        print_table(
            ("snapshot", "bytes", "remark"), [(name, size, remarks.get(name, "")) for name, size in sizes]
        )


def _print_move(document: dict[str, Any], url: str) -> None:
    """Says whether the store that the cluster came from may be deleted."""
    previous = " and ".join(document["moved_from"])
    state = "is finished" if document["move_finished"] else "is NOT finished: keep that store"
    click.echo(f"The move from {previous} {state}.")
    if document["move_finished"]:  # A store that was down when the cluster left it still says so.
        click.echo(f"That was at {document['move_finished_at']}. It says nothing about a later move.")
    if unreadable := ", ".join(document["move_unreadable"]):
        click.echo(f"These backups were not copied, because they can't be read there: {unreadable}.")
    elif not document["move_took_backups"]:
        click.echo("Its backups were not copied, so earlier moments and pins may be only there.")
    if url in document["moved_from"]:
        click.echo("That store has the same URL as this one, but is in another place, such as another Ceph.")
    elif any(_location(url).startswith(_location(old)) for old in document["moved_from"]):
        click.echo("This store lies inside that one, so deleting all of that one would delete this one.")
    for other in document["move_left_behind"]:
        click.echo(f"Don't delete that store while you need cluster {other}, which is still there.")


@backup.command(epilog='Example: raftkv backup pin ID --reason "before the move" --from rados://raftkv/prod')
@click.argument("name", metavar="ID")
@click.option("--reason", default="by hand", show_default=True, help="Shown by `raftkv backup status`.")
@store_option
@cluster_option
def pin(name: str, reason: str, url: str, cluster: str) -> None:
    """Keep a snapshot regardless of its age."""
    if not reason:
        raise click.UsageError("--reason is empty; `raftkv backup unpin` stops keeping a snapshot")
    with published(url, cluster) as snapshots:
        snapshots.pin(name, reason)


@backup.command(epilog="Example: raftkv backup unpin ID --from rados://raftkv/prod")
@click.argument("name", metavar="ID")
@store_option
@cluster_option
def unpin(name: str, url: str, cluster: str) -> None:
    """Unpin a snapshot, so that it expires like any other."""
    with published(url, cluster) as snapshots:
        snapshots.pin(name, "")


@backup.command(
    name="create-store", epilog="Example: raftkv backup create-store --from file:///mnt/backup --store-id ID"
)
@store_option
@click.option(
    "--store-id",
    required=True,
    metavar="HEX",
    help="The old store's identity, as the cluster's alarm shows it.",
)
def create_store(url: str, store_id: str) -> None:
    """Create an empty store to replace one that is permanently lost. The cluster then uploads its state.

    A new cluster doesn't need this: its leader creates the store.
    """
    if not _STORE_ID.fullmatch(store_id):
        raise click.UsageError("--store-id must be 32 hex digits")
    with opened(url) as store:
        identity = store.create(store_id, awaits_leader=True)
    if identity.id != store_id:
        raise click.UsageError(f"{url} is already a store with another identity: {identity.id}")


@backup.command(
    name="accept-loss", epilog="Example: raftkv backup accept-loss --from s3://raftkv-mirror/prod"
)
@store_option
@cluster_option
@yes_option
def accept_loss(url: str, cluster: str, yes: bool) -> None:
    """Let a cluster move to a store that lacks some of its values. Lists their keys, and asks first.

    Run this only if the old store is lost for good. --from is the new store. The keys then fail with
    `value_lost` until they are written again or deleted.
    """
    with opened(url) as store:
        # A store that has just been created has no catalogue yet, so it does not list the cluster.
        cluster = cluster if _STORE_ID.fullmatch(cluster) else choose_cluster(store, cluster)
        move, version = load_move(store, cluster)
        loss = move.loss
        if not loss.objects:
            raise SnapshotMissing(f"no move of cluster {cluster} to {store.url} is waiting for lost values")
        for key in loss.keys:
            click.echo(f"lost: {escaped(key_text(key))}")
        if loss.key_count > len(loss.keys):
            click.echo(f"and {loss.key_count - len(loss.keys)} more")
        if not yes and not sys.stdin.isatty():  # There is no other way to see the list.
            raise click.UsageError("nothing was given up, since there is no terminal to ask on: add --yes")
        confirm(f"Give up the values of these {loss.key_count} keys?", yes=yes)
        accepted = tuple(sorted({*move.accepted, *loss.objects}))
        save_move(store, cluster, replace(move, accepted=accepted), version)


@backup.command(
    name="new-key",
    epilog="""\b
Example: raftkv backup new-key > backup-keys

Run `umask 077` first, so that others can't read the file.""",
)
def new_key() -> None:
    """Print a new key for --backup-key-file. It contacts no node."""
    if sys.stdout.isatty():
        click.echo("raftkv: without this key, the backups are lost: keep it in two safe places", err=True)
    click.echo(secrets.token_hex(32))


@backup.command(
    epilog="Example: raftkv backup rekey --from rados://raftkv/prod --backup-key-file backup-keys"
)
@store_option
def rekey(url: str) -> None:
    """Encrypt everything in the store with the first backup key, so that older keys can be retired.

    Restart all nodes with the new first key before that. A mirror is a store of its own, so run this for it
    too.
    """
    changed, damaged = 0, False
    with opened(url) as store:
        if not isinstance(store.bucket, EncryptedBucket):
            raise click.UsageError("give the new and the old keys with --backup-key-file")
        clusters, names = clusters_in(store), _names(store)
        for cluster in clusters:
            try:
                names |= _value_object_names(store, cluster, names)
            except (NotRestorable, SnapshotDamaged, SnapshotMissing) as error:
                damaged = True
                click.echo(
                    f"DAMAGED only the listed values of cluster {cluster} are rekeyed: {error}", err=True
                )
        for name in sorted(names):
            try:
                changed += store.bucket.rekey(name)
            except SnapshotDamaged as error:
                damaged = True
                click.echo(f"DAMAGED {error}", err=True)
            except StoreUnavailable as error:
                if error.reason != "io" or store.id() is None:
                    raise
                damaged = True
                click.echo(f"DAMAGED {name} may still have an old key: {error}", err=True)
    click.echo(f"{changed} objects had another key, and now have the first one")
    sys.exit(EXIT_OTHER if damaged else 0)


@backup.command(
    name="remove-cluster",
    epilog="Example: raftkv backup remove-cluster 7c0ffee1 --from rados://raftkv/prod",
)
@click.argument("name", metavar="ID")
@click.option(
    "--delete-values",
    is_flag=True,
    help="Also delete the values that the cluster keeps in the store. Its nodes' disks have no copy of them.",
)
@store_option
@yes_option
def remove_cluster(name: str, delete_values: bool, url: str, yes: bool) -> None:
    """Delete all backups of a cluster that no longer exists.

    ID is the cluster's id, or a prefix of it, as `raftkv backup status` shows it.
    """
    if len(name) < ID_DIGITS_MIN:  # an empty script variable would match the only cluster
        raise click.UsageError(f"ID {name!r} is too short; give at least {ID_DIGITS_MIN} digits")
    with opened(url) as store:
        # A restored cluster that never ran has only values, and is not listed.
        unlisted = _STORE_ID.fullmatch(name) and store.bucket.names(Objects(store.bucket, name).prefix)
        history = History(store, name if unlisted else choose_cluster(store, name))
        cluster, snapshots = history.cluster, history.catalogue.snapshots
        newest_ms = max((history.as_of_ms, *(snapshot.time_ms for snapshot in snapshots)))
        _refuse_if_in_use(history, newest_ms, store.now_ms(), yes=yes)
        names = store.bucket.names("")
        values = [name for name in names if name.startswith(Objects(store.bucket, cluster).prefix)]
        if values and not delete_values:
            raise BadRequest(
                f"cluster {cluster} keeps values in this store, and a stopped cluster still needs them. If "
                "it will never start again, add --delete-values"
            )
        newest = text_of(newest_ms) if newest_ms else "an unknown time"
        contents = "values and backups" if values else "backups"
        confirm(f"Delete all {contents} of cluster {cluster}, the newest from {newest}?", yes=yes)
        listed = {name for name in names if name.startswith(f"{cluster}.")}
        store.forget(cluster, [*values, *(listed | _backup_object_names(history))])


def _refuse_if_in_use(history: History, newest_ms: int, now_ms: int, *, yes: bool) -> None:
    """Raises BadRequest if a backup is pinned, or if the cluster may still be running."""
    cluster, snapshots = history.cluster, history.catalogue.snapshots
    pinned = [snapshot.snapshot for snapshot in snapshots if snapshot.pinned]
    if pinned:
        raise BadRequest(f"{pinned[0]} is pinned: run `raftkv backup unpin {pinned[0]}` first")
    if newest_ms > now_ms - ENDED_MS:
        raise BadRequest(
            f"cluster {cluster} sent a backup at {text_of(newest_ms)}. If it is shut down for good, try "
            "again an hour after that time; a running cluster deletes old backups itself "
            "(--backup-window)"
        )
    if snapshots and history.newest is None and not yes:
        raise BadRequest(
            f"the store has no log of cluster {cluster}, so it is unknown whether it still runs: if it "
            "is shut down for good, add --yes"
        )


def _names(store: BackupStore) -> set[str]:
    """Returns all object names. A degraded Ceph silently omits some, so the catalogues are read too."""
    known = (_backup_object_names(History(store, cluster)) for cluster in store.clusters())
    return {RECORD}.union(store.bucket.names(""), *known)


def _value_object_names(store: BackupStore, cluster: str, listed: set[str]) -> set[str]:
    """Returns the names of the values' parts according to the newest state, if the cluster has any."""
    objects = Objects(store.bucket, cluster)
    scrubbed = store.bucket.load(f"{cluster}.scrub") is not None
    if not scrubbed and not any(name.startswith(objects.prefix) for name in listed):
        return set()
    table = History(store, cluster).state(Target()).machine.objects
    return {name for stored in table.scan() for name in objects.part_names(stored.number, stored.size)}


def _backup_object_names(history: History) -> set[str]:
    """Returns the names of the objects in the cluster's catalogue."""
    cluster = history.cluster
    registers = ("catalogue", "log", "copied", "mirror", "scrub", "move", "superseded", "download")
    names = {f"{cluster}.{register}" for register in registers}
    for upload in history.catalogue.snapshots:
        names.update(upload.objects())
    for stretch in history.catalogue.log:
        heads = history.log.heads(replace(stretch, sections=()), history.newest)
        names.update(object_name(cluster, head.first) for head in heads)
    return names


for _command in (
    backup_create.create,
    verify,
    drill_command,
    download,
    restore,
    export,
    diff,
    changes,
    revert,
):
    backup.add_command(_command)
