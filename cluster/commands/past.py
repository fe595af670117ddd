"""`raftkv backup export|diff|changes|revert`: reads past versions of keys from a backup store.

These commands read the store as a restore does. The result is exact, or the error names the nearest points in
time that are available.
"""

from __future__ import annotations

import asyncio
import shlex
import sys
import tempfile
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial, wraps
from pathlib import Path
from typing import Any, Final

import click

from cluster.backups.comparison import (
    PAGE_ITEMS,
    Difference,
    Plan,
    differences,
    items_of,
    operations,
    stored,
)
from cluster.backups.progress import ProgressBar
from cluster.backups.values import with_value
from cluster.commands.connection import (
    EXIT_NOT_FOUND,
    EXIT_OTHER,
    EXIT_PRECONDITION,
    EXIT_USAGE,
    client_settings,
    confirm,
    connection_options,
    describe,
    exit_on_error,
    output_option,
    yes_option,
)
from cluster.commands.kv_export import save
from cluster.commands.output import escaped, preview, print_done, print_json, print_table, print_text
from cluster.commands.progress import Progress
from cluster.commands.store import cluster_option, moment, opened, store_option, target_options
from raftkv.backup.changes import Changed, Changes
from raftkv.backup.moments import NotRestorable, text_of
from raftkv.backup.recovery import History, Recovered, Reporter, Target, read_history
from raftkv.client import BadRequest, Client, ClientError, LineResult, PreconditionFailed
from raftkv.client.responses import key_bytes, key_text
from raftkv.errors import RaftkvError, ValueLost
from raftkv.kv.machine import Machine, prefix_end
from raftkv.kv.record import Key
from raftkv.kv.table import TableView
from raftkv.model import Item, Reference, key_fields
from raftkv.values.copying import read_pieces
from raftkv.values.objects import Objects
from raftkv.wire.responses import encode_json, envelope

REPORTED_KEYS_MAX: Final = 10  # the number of skipped keys that are listed
_LOST: Final = Reference(0, 0, 0, b"")  # No value has this digest, so it differs from every other.


# --- key selection -----------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Keys:
    """The range `start <= key < end`. `arguments` are the command-line arguments that select it."""

    start: Key
    end: Key | None
    arguments: tuple[str, ...]

    def view(self, recovered: Recovered) -> TableView:
        return recovered.machine.view(self.start, self.end)


def _keys_options(command: Callable[..., None]) -> Callable[..., None]:
    """Adds KEY and `--prefix`, passed to the command as `keys`. The default is all keys."""

    @wraps(command)
    def run(*args: Any, key: str | None, prefix: str | None, **options: Any) -> None:
        if key is not None and prefix is not None:
            raise click.UsageError("give either a KEY or a --prefix")
        if key is not None:
            start = key_bytes(key)
            keys = Keys(start, start + b"\0", (key,))
        else:
            start = key_bytes(prefix or "")
            keys = Keys(start, prefix_end(start), ("--prefix", prefix) if prefix else ())
        command(*args, keys=keys, **options)

    option = click.option("--prefix", help="Every key with this prefix.")
    return click.argument("key", required=False)(option(run))


# --- reading the store -------------------------------------------------------------------------------------


def _bar() -> ProgressBar:
    return ProgressBar(lambda text: click.echo(escaped(text), err=True))


def _report_backup_age(history: History, target: Target, report: Reporter) -> None:
    """Reports how recent the backup is. It lags behind the cluster if the store was unreachable."""
    if target == Target(cluster=target.cluster) and history.as_of_ms:
        report(f"the store has the writes up to {text_of(history.as_of_ms)}")


@contextmanager
def _state(url: str, target: Target) -> Iterator[tuple[Recovered, Objects]]:
    """Yields the state, and the objects that hold its values."""
    with opened(url) as store:
        with _bar() as bar:
            recovered = read_history(
                store, target.cluster, lambda history: history.state(target), bar.report, bar.show
            )
        yield recovered, Objects(store.bucket, recovered.cluster)


# --- the commands ------------------------------------------------------------------------------------------


@click.command(
    epilog="""\b
Examples:
  raftkv backup export app/config --to-time 2026-01-02T03:04:05Z --from rados://raftkv/prod
  raftkv backup export --prefix app/ --to-revision 57 --file app.ndjson --from file:///mnt/backup"""
)
@_keys_options
@click.option(
    "--file",
    "path",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Write to this file instead of stdout.",
)
@store_option
@target_options
def export(keys: Keys, path: Path | None, url: str, target: Target) -> None:
    """Export keys as of a past moment, as NDJSON that `raftkv kv import` reads.

    It needs no running cluster. Without KEY and --prefix, it writes all keys.
    """
    with _state(url, target) as (recovered, objects):
        if len(keys.arguments) == 1 and recovered.machine.get(keys.start) is None:
            click.echo(f"raftkv: {escaped(key_text(keys.start))} did not exist at that moment", err=True)
            sys.exit(EXIT_NOT_FOUND)
        items = (with_value(item, objects) for item in items_of(keys.view(recovered)))
        save((encode_json(envelope(item)) + b"\n" for item in items), path)


@click.command(
    epilog="""\b
Examples:
  raftkv backup diff --from 2026-01-02T03:00:00Z --to 2026-01-02T04:00:00Z --store rados://raftkv/prod
  raftkv backup diff --from revision:57 --prefix app/ -o json --store file:///mnt/backup

--from and --to take an ISO 8601 time, Unix seconds, revision:N or index:N."""
)
@_keys_options
@click.option("--from", "begin", required=True, callback=moment, metavar="TIME", help="The earlier moment.")
@click.option("--to", "end", callback=moment, metavar="TIME", help="The later moment. [default: the newest]")
@partial(store_option, flags=("--store",))
@cluster_option
@output_option
def diff(keys: Keys, begin: Target, end: Target, url: str, cluster: str, output: str) -> None:
    """Show which keys were created, changed and deleted between two moments.

    Keys with the same value at both moments are omitted. With -o json, one key per line.
    """

    def read(history: History) -> tuple[TableView, TableView, str]:
        _report_backup_age(history, end, bar.report)
        before = history.state(begin)
        old = keys.view(before)
        return old, keys.view(history.state(end, before)), history.cluster

    with opened(url) as store:
        try:
            with _bar() as bar:
                old, new, cluster = read_history(store, cluster, read, bar.report, bar.show)
        except NotRestorable as error:
            click.echo(f"raftkv: {error}".replace("--to-index ", "index:"), err=True)
            sys.exit(EXIT_OTHER)
        objects = Objects(store.bucket, cluster)
        changed = (
            Difference(*(None if item is None else with_value(item, objects) for item in difference))
            for difference in differences(items_of(old), items_of(new))
        )
        if output == "json":
            for change in changed:
                print_json(_document(change))
        else:
            print_table(("change", "key", "old", "new"), map(_row, changed))


def _document(difference: Difference) -> dict[str, Any]:
    old, new = (None if item is None else envelope(item) for item in difference)
    return {"change": difference.kind, **key_fields(difference.key), "old": old, "new": new}


def _row(difference: Difference) -> tuple[str, ...]:
    return difference.kind, key_text(difference.key), *map(_preview, difference)


def _preview(item: Item | None) -> str:
    if item is None:
        return ""
    return preview(item.value) if item.reference is None else f"<{item.size} bytes>"


@click.command(
    epilog="""\b
Examples:
  raftkv backup changes app/config --from rados://raftkv/prod
  raftkv backup changes --prefix app/ --deletes --count 5 --from rados://raftkv/prod"""
)
@_keys_options
@click.option("--deletes", is_flag=True, help="Only revisions that deleted a key.")
@click.option(
    "--count",
    type=click.IntRange(1),
    default=1,
    show_default=True,
    help="Maximum number of revisions to show.",
)
@store_option
@target_options
@output_option
def changes(keys: Keys, deletes: bool, count: int, url: str, target: Target, output: str) -> None:
    """Find when keys were last changed or deleted, and print the command that reverts that.

    With --to-time, --to-revision or --to-index, search before that moment.
    """

    def read(history: History) -> tuple[list[Changed], str]:
        _report_backup_age(history, target, bar.report)
        return _search(history, keys, target, count, deletes)

    with opened(url) as store, _bar() as bar:
        history_changes, end = read_history(store, target.cluster, read, bar.report, bar.show)
    if end:
        click.echo(f"no {'older' if history_changes else 'such'} change was found: {end}", err=True)
    if not history_changes:
        sys.exit(EXIT_NOT_FOUND)
    if output == "json":
        for change in history_changes:
            print_json(_changed(change) | key_fields(change.key, "first_key"))
        return
    rows = [(*_changed(change).values(), key_text(change.key)) for change in history_changes]
    print_table(("revision", "time", "created", "changed", "deleted", "expired", "first key"), rows)
    _suggest_revert(keys, history_changes[0], url, target.cluster)


def _search(
    history: History, keys: Keys, target: Target, count: int, deletes: bool
) -> tuple[list[Changed], str]:
    """Returns matching revisions, newest first, and the reason if there are fewer than `count`."""
    changes = Changes(keys.start, keys.end, count, deletes=deletes)
    matches: list[Changed] = []
    parts = history.search(target, changes)
    next(parts)
    while True:
        matches += reversed(changes.found)
        if len(matches) >= count:
            return matches[:count], ""
        try:
            if next(parts, None) is None:
                return matches, "the whole log was searched"
        except NotRestorable as error:
            return matches, error.reason


def _changed(change: Changed) -> dict[str, Any]:
    return {
        "revision": change.revision,
        "time": text_of(change.time_ms),
        "created": change.created,
        "changed": change.changed,
        "deleted": change.deleted,
        "expired": change.expired,
    }


def _suggest_revert(keys: Keys, last: Changed, url: str, cluster: str) -> None:
    only_deleted = not (last.created or last.changed)
    if last.revision <= 1 or (only_deleted and not last.deleted):  # leased keys are not restored
        return
    command = ["raftkv", "backup", "revert", *(keys.arguments or ("--all",))]
    command += ["--only-missing"] if only_deleted else []  # keep what was written since
    command += ["--to-revision", str(last.revision - 1), "--from", url]
    command += ["--cluster", cluster] if cluster else []
    purpose = "Bring back what it deleted" if only_deleted else "Go back to what was there before"
    print_text(f"{purpose}:\n  {shlex.join(command)}")


# --- reverting ---------------------------------------------------------------------------------------------


@click.command(
    epilog="""\b
Examples:
  raftkv backup revert app/config --to-time 2026-01-02T03:04:05Z --from rados://raftkv/prod
  raftkv backup revert --prefix app/ --only-missing --to-revision 57 --from rados://raftkv/prod

Exit code 4 if some keys were skipped because they were written concurrently."""
)
@_keys_options
@click.option("--all", "everything", is_flag=True, help="Every key of the cluster.")
@click.option(
    "--only-missing",
    is_flag=True,
    help="Restore only keys that don't exist now. Don't change or delete others.",
)
@store_option
@target_options
@yes_option
@output_option
@connection_options
def revert(
    keys: Keys,
    everything: bool,
    only_missing: bool,
    url: str,
    target: Target,
    yes: bool,
    output: str,
    endpoints: tuple[str, ...],
    timeout_s: float,
) -> None:
    """Revert keys of the running cluster to a past moment. It shows the changes and asks first.

    Keys that were created since are deleted. A key is written only if it is unchanged since the changes were
    shown. Keys with a lease, then or now, are skipped.
    """
    if everything == bool(keys.arguments):
        raise click.UsageError("give one of KEY, --prefix and --all")
    if target == Target(cluster=target.cluster):
        raise click.UsageError("specify the moment: --to-time, --to-revision, --to-index or --id")
    connect = partial(Client, endpoints, timeout_s=timeout_s, **client_settings())
    with _state(url, target) as (recovered, objects), exit_on_error():
        plan, cluster = asyncio.run(_compare(connect, keys, recovered.machine, Plan(only_missing)))
        _print_plan(plan)
        outcome = _Revert(plan)
        if plan.writes:
            if cluster != recovered.cluster:
                _confirm_other_cluster(recovered.cluster, cluster, yes=yes)
            confirm(f"Write this to the cluster at {', '.join(endpoints)}?", yes=yes)
            asyncio.run(_write(connect, recovered.machine, objects, outcome))
    print_done(output, written=outcome.written, left_alone=outcome.left_alone, refused=outcome.refused)
    if outcome.left_alone or outcome.refused:
        sys.exit(EXIT_PRECONDITION if outcome.left_alone else EXIT_USAGE)


def _confirm_other_cluster(backup_cluster: str, live_cluster: str, *, yes: bool) -> None:
    """Stops a script that has the wrong address, since `confirm` prompts only on a terminal."""
    message = f"the backup belongs to another cluster, {backup_cluster}: this is {live_cluster}"
    if not yes and not sys.stdin.isatty():
        raise click.UsageError(f"{message}. Pass --yes to write it anyway")
    click.echo(message, err=True)


async def _compare(
    connect: Callable[[], Client], keys: Keys, restored: Machine, plan: Plan
) -> tuple[Plan, str]:
    """Compares the backup with the cluster, page by page. Returns the plan and the cluster's id."""
    start, page = keys.start, list[Item]()
    with Progress("compare", "keys") as progress:
        async with connect() as client:
            cluster = str((await client.status())["cluster_id"])
            count = 0
            async for item in _current_items(client, keys):
                page.append(item)
                if len(page) == PAGE_ITEMS:
                    page_end = page[-1].key + b"\0"
                    plan.add(page, items_of(restored.view(start, page_end)))
                    start, page, count = page_end, [], count + PAGE_ITEMS
                    progress.show(count)
    plan.add(page, items_of(restored.view(start, keys.end)))
    return plan, cluster


async def _current_items(client: Client, keys: Keys) -> AsyncIterator[Item]:
    """One lost value fails the whole page of a list, so the keys of that page are then read one by one."""
    start, end = key_text(keys.start), None if keys.end is None else key_text(keys.end)
    while True:
        try:
            async for item in client.list(start=start, end=end):
                yield stored(item)
                start = item.key + "\0"
            return
        except ClientError as error:
            if error.problem.code != ValueLost.code:
                raise
        async for item in client.list(start=start, end=end, limit=PAGE_ITEMS, keys_only=True):
            start = item.key + "\0"
            try:
                async for whole in client.list(start=item.key, end=start):
                    yield stored(whole)
            except ClientError as error:
                if error.problem.code != ValueLost.code:
                    raise
                yield replace(stored(item), reference=_LOST)


async def _write(
    connect: Callable[[], Client], restored: Machine, objects: Objects, outcome: _Revert
) -> None:
    small: list[tuple[Key, int]] = []
    large: list[tuple[Item, int]] = []
    for key, revision in outcome.plan.writes:
        item = restored.get(key)
        if item is not None and item.reference is not None and item.reference.large:
            large.append((item, revision))
        else:
            small.append((key, revision))

    sent: list[Key] = []

    def fetched() -> Iterator[tuple[Key, int, Item | None]]:
        for key, revision in small:
            try:
                item = None if (found := restored.get(key)) is None else with_value(found, objects)
            except ValueLost as error:
                outcome.count(key, error)
            else:
                sent.append(key)
                yield key, revision, item

    def on_result(result: LineResult) -> None:
        outcome.count(sent[result.number - 1], result.error)

    with outcome.progress:
        async with connect() as client:
            try:
                await client.batch(operations(fetched()), on_result)
                for item, revision in large:
                    outcome.count(item.key, await _upload(client, item, revision, objects))
            except (ClientError, RaftkvError, asyncio.CancelledError):  # Ctrl-C cancels it
                click.echo(f"{outcome.written} keys were written. Run this again for the others", err=True)
                raise


async def _upload(
    client: Client, item: Item, revision: int, objects: Objects
) -> ClientError | ValueLost | None:
    """Writes a large value through a temporary file, so that the client can retry the upload."""
    assert item.reference is not None
    with tempfile.TemporaryFile() as file:
        try:
            await asyncio.to_thread(file.writelines, read_pieces(objects, item.reference))
            file.seek(0)
            await client.put(key_text(item.key), file, content_type=item.content_type, if_revision=revision)
        except (ClientError, ValueLost) as error:
            return error
    return None


def _print_plan(plan: Plan) -> None:
    for difference in plan.examples:
        click.echo(f"{difference.kind}  {escaped(key_text(difference.key))}", err=True)
    if len(plan.writes) > len(plan.examples):
        click.echo(f"… and {len(plan.writes) - len(plan.examples)} more", err=True)
    counts = ", ".join(f"{count} {kind}" for kind, count in plan.counts.items())
    leased = f"; {plan.leased} with a lease are left alone" if plan.leased else ""
    click.echo(f"{counts}{leased}", err=True)


@dataclass
class _Revert:
    """`left_alone` counts the keys that were skipped because they changed after the plan was made."""

    plan: Plan
    written: int = 0
    left_alone: int = 0
    refused: int = 0
    progress: Progress = field(default_factory=lambda: Progress("revert", "keys"))

    def count(self, key: Key, error: ClientError | ValueLost | None) -> None:
        match error:
            case None:
                self.written += 1
                self.progress.show(self.written)
            case PreconditionFailed():
                self.left_alone += 1
                self._report_skipped(key, self.left_alone, "left alone: it was written meanwhile")
            case BadRequest():
                self.refused += 1
                self._report_skipped(key, self.refused, describe(error))
            case ValueLost():
                self.refused += 1
                self._report_skipped(key, self.refused, f"its value is lost in this store: {error}")
            case _:
                raise error

    def _report_skipped(self, key: Key, count: int, text: str) -> None:
        if count <= REPORTED_KEYS_MAX:
            self.progress.report(f"{escaped(key_text(key))}: {text}")
