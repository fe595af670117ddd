"""`raftkv backup export|diff|changes`: reads past versions of keys from a backup store.

These commands read the store as a restore does. The result is exact, or the error names the nearest points in
time that are available.
"""

from __future__ import annotations

import shlex
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

import click

from cluster.backups.comparison import Difference, differences, items_of
from cluster.commands.arguments import Number
from cluster.commands.backups.cluster_store import StoreOptions, cluster_store_option, locate_store
from cluster.commands.backups.store_options import (
    cluster_option,
    is_newest,
    opened_store,
    parse_restore_point,
    target_options,
)
from cluster.commands.connection import given_connection_options
from cluster.commands.exit_codes import EXIT_NOT_FOUND, EXIT_OTHER, exit_with
from cluster.commands.keys.export_file import ExportFile, export_file_options
from cluster.commands.keys.selection import Keys, keys_options
from cluster.commands.output import (
    escaped,
    no_trunc_option,
    output_option,
    print_json,
    print_table,
    print_text,
    value_cell,
)
from cluster.commands.progress import ProgressBar
from cluster.formats import EXPORT_FORMATS, ndjson
from raftkv.api.wire.responses import envelope
from raftkv.backup.reading.changes import Changed, Changes
from raftkv.backup.reading.moments import NotRestorable, text_of
from raftkv.backup.reading.recovery import BackupHistory, Recovered, Target, choose_cluster, read_history
from raftkv.backup.reading.replay import Reporter
from raftkv.backup.tiered.objects import Objects
from raftkv.client.encoding import key_text
from raftkv.kv.machine import Machine
from raftkv.model import Item, key_fields
from raftkv.restore.values import with_value


def _bar() -> ProgressBar:
    return ProgressBar(lambda text: click.echo(escaped(text), err=True))


def _report_backup_age(history: BackupHistory, target: Target, report: Reporter) -> None:
    """Reports how recent the backup is. It lags behind the cluster if the store was unreachable."""
    if is_newest(target) and history.as_of_ms:
        report(f"the backup store has writes up to {text_of(history.last_time_ms)}")


@contextmanager
def past_state(url: str, target: Target) -> Iterator[tuple[Recovered, Objects]]:
    """Yields the state at the restore point, and access to its offloaded values in the backup store."""
    with opened_store(url) as store:
        with _bar() as bar:
            recovered = read_history(
                store, target.cluster, lambda history: history.state(target), bar.report, bar.show
            )
        yield recovered, Objects(store.bucket, recovered.cluster)


@click.command(
    epilog="""\b
Examples:
  raftkv backup export app/config --to-time 2026-01-02T03:04:05Z --from rados://raftkv/prod
  raftkv backup export --prefix app/ --to-revision 57 --file app.ndjson --from file:///mnt/backup"""
)
@keys_options
@export_file_options([format for format in EXPORT_FORMATS if format != "dir"])
@cluster_store_option
@target_options
def export(keys: Keys, file: ExportFile, store_options: StoreOptions, target: Target) -> None:
    """Export keys from a restore point, for use with `raftkv kv import`.

    The cluster does not need to be running. If you specify neither KEY nor --prefix, all keys are exported.
    A key that expires is exported with the time that it had left at the restore point.
    """
    location = locate_store(store_options)
    url, target = location.url, location.complete(target)
    with past_state(url, target) as (recovered, objects):
        if keys.key is not None and recovered.machine.get(keys.start) is None:
            exit_with(EXIT_NOT_FOUND, f"{escaped(key_text(keys.start))} did not exist at that restore point")
        file.save(_export_lines(recovered.machine, keys, objects))


def _export_lines(machine: Machine, keys: Keys, objects: Objects) -> Iterator[bytes]:
    for item in items_of(machine.view(keys.start, keys.end)):
        fields = envelope(with_value(item, objects))
        if item.lease and (lease := machine.leases.get(item.lease)):
            fields["expires_in_ms"] = max(0, machine.lease_end_ms(lease) - machine.log_time_ms)
        yield ndjson.encoded(fields)
    yield ndjson.encoded({"_end": True, "revision": machine.revision})


@click.command(
    epilog="""\b
Examples:
  raftkv backup diff --from 2026-01-02T03:00:00Z --to 2026-01-02T04:00:00Z --store rados://raftkv/prod
  raftkv backup diff --from revision:57 --prefix app/ -o json --store file:///mnt/backup

--from and --to accept an ISO 8601 time, Unix seconds, revision:N or index:N."""
)
@keys_options
@click.option(
    "--from",
    "begin",
    required=True,
    callback=parse_restore_point,
    metavar="TIME",
    help="Earlier restore point.",
)
@click.option(
    "--to",
    "end",
    callback=parse_restore_point,
    metavar="TIME",
    help="Later restore point. [default: the latest]",
)
@partial(cluster_store_option, flags=("--store",))
@cluster_option
@no_trunc_option
@output_option
def diff(
    keys: Keys, begin: Target, end: Target, store_options: StoreOptions, cluster: str, output: str
) -> None:
    """Show the keys that were created, changed or deleted between two restore points.

    Keys that have the same value at both points are omitted. With -o json, prints one key per line.
    """
    url, running_cluster = locate_store(store_options)

    def read(history: BackupHistory) -> Iterator[Difference]:
        _report_backup_age(history, end, bar.report)
        before = history.state(begin)
        # This view is taken first, because the later state is built on top of `before`.
        old = before.machine.view(keys.start, keys.end)
        new = history.state(end, before).machine.view(keys.start, keys.end)
        objects = Objects(store.bucket, history.cluster)
        return (_with_values(each, objects) for each in differences(items_of(old), items_of(new)))

    with opened_store(url) as store:
        try:
            with _bar() as bar:
                changed = read_history(store, cluster or running_cluster, read, bar.report, bar.show)
        except NotRestorable as error:
            # The error suggests an option of a restore, which this command spells differently.
            exit_with(EXIT_OTHER, str(error).replace("--to-index ", "index:"))
        if output == "json":
            for change in changed:
                print_json(_difference_json(change))
        else:
            print_table(("change", "key", "old", "new"), map(_row, changed))


def _with_values(difference: Difference, objects: Objects) -> Difference:
    old, new = (None if item is None else with_value(item, objects) for item in difference)
    return Difference(old, new)


def _difference_json(difference: Difference) -> dict[str, Any]:
    old, new = (None if item is None else envelope(item) for item in difference)
    return {"change": difference.kind, **key_fields(difference.key), "old": old, "new": new}


def _row(difference: Difference) -> tuple[str, ...]:
    return difference.kind, key_text(difference.key), *map(_preview, difference)


def _preview(item: Item | None) -> str:
    if item is None:
        return ""
    return value_cell(item.value) if item.reference is None else f"<{item.size} bytes>"


@click.command(
    epilog="""\b
Examples:
  raftkv backup changes app/config --from rados://raftkv/prod
  raftkv backup changes --prefix app/ --deletes --count 5 --from rados://raftkv/prod"""
)
@keys_options
@click.option("--deletes", is_flag=True, help="Show only revisions that deleted a key.")
@click.option(
    "--count",
    type=Number(1),
    default=1,
    show_default=True,
    help="Maximum number of revisions to show.",
)
@cluster_store_option
@target_options
@output_option
def changes(
    keys: Keys, deletes: bool, count: int, store_options: StoreOptions, target: Target, output: str
) -> None:
    """Search the backups for recent changes to keys, and print a command to revert them.

    To search backward from an earlier point, use --to-time, --to-revision or --to-index.
    """
    location = locate_store(store_options)
    url, target = location.url, location.complete(target)

    def read(history: BackupHistory) -> _Found:
        _report_backup_age(history, target, bar.report)
        found = _search(history, keys, target, count, deletes=deletes)
        for change in found.revisions:
            if history.lacks_values(change.index - 1) or history.lacks_values(change.index):
                bar.report(
                    f"WARNING: around revision {change.revision}, some values are lost or have expired"
                )
            # This revision's time selects no restorable state, for example because a later log entry has the
            # same time.
            elif not history.accepts(change.time_ms):
                bar.report(f"WARNING: select revision {change.revision} by its number, and not by its time")
        return found

    with opened_store(url) as store, _bar() as bar:
        cluster = target.cluster
        # The revert command that is suggested below must name the same cluster.
        if not cluster and len(store.clusters()) > 1:
            cluster = choose_cluster(store, cluster, only_reads=True)
        found, why_fewer = read_history(store, cluster, read, bar.report, bar.show)
    if why_fewer:
        click.echo(f"no {'older' if found else 'such'} change was found: {why_fewer}", err=True)
    if not found:
        sys.exit(EXIT_NOT_FOUND)
    if output == "json":
        for change in found:
            print_json(_change_fields(change) | key_fields(change.key, "first_key"))
        return
    rows = [(*_change_fields(change).values(), key_text(change.key)) for change in found]
    print_table(("revision", "time", "created", "changed", "deleted", "expired", "first key"), rows)
    _suggest_revert(keys, found[0], url, cluster, is_running=cluster == location.cluster != "")


class _Found(NamedTuple):
    revisions: list[Changed]  # newest first
    why_fewer: str | None  # why there are fewer than were requested, or None if there are enough


def _search(history: BackupHistory, keys: Keys, target: Target, count: int, *, deletes: bool) -> _Found:
    """Searches backwards from `target` for up to `count` revisions that changed the keys."""
    changes = Changes(keys.start, keys.end, count, deletes=deletes)
    # Each step of the search replays an older part of the log, whose matches `changes` collects.
    parts = (list(reversed(changes.found)) for _ in history.search(target, changes))
    matches = next(parts)  # The newest part must be readable. An older one that isn't only ends the search.
    try:
        while len(matches) < count:
            matches += next(parts)
    except StopIteration:
        return _Found(matches, why_fewer="the whole log was searched")
    except NotRestorable as error:
        return _Found(matches, why_fewer=error.reason)
    return _Found(matches[:count], why_fewer=None)


def _change_fields(change: Changed) -> dict[str, Any]:
    return {
        "revision": change.revision,
        "time": text_of(change.time_ms),
        "created": change.created,
        "changed": change.changed,
        "deleted": change.deleted,
        "expired": change.expired,
    }


def _suggest_revert(keys: Keys, last: Changed, url: str, cluster: str, *, is_running: bool) -> None:
    """Prints the command that undoes the `last` change, if a revert can. `is_running` says that the backups
    are known to be those of the selected cluster."""
    only_deleted = not (last.created or last.changed)
    only_expired = only_deleted and not last.deleted  # A revert skips keys that had a lease.
    has_earlier_revision = last.revision > 1
    if only_expired or not has_earlier_revision:
        return
    command = ["raftkv", "backup", "revert", *keys.as_arguments()]
    command += ["--only-missing"] if only_deleted else []  # keep what was written since
    command += ["--to-revision", str(last.revision - 1), "--from", url]
    command += ["--cluster", cluster] if cluster else []
    command += given_connection_options()
    # `--yes` would also consent to writing another cluster's backup.
    command += ["--yes"] if is_running and not sys.stdin.isatty() else []
    purpose = "Bring back what it deleted" if only_deleted else "Go back to what was there before"
    print_text(f"{purpose}:\n  {shlex.join(command)}")
