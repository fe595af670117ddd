"""`raftkv watch`: prints changes as they happen."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any

import click

from cluster.commands.arguments import Number, prefix_option
from cluster.commands.connection import with_client
from cluster.commands.failures import describe
from cluster.commands.output import (
    large_value,
    no_trunc_option,
    output_option,
    print_json,
    print_text,
    row_line,
    value_cell,
    value_fields,
)
from cluster.commands.retrying import Retries, retry_forever_option
from raftkv.client import Change, Compacted, SyncClient
from raftkv.client.encoding import fields_of_key


@click.command(
    epilog="""\b
Examples:
  raftkv watch --prefix app/
  raftkv watch --glob 'services/*/leader'
  raftkv watch config --initial --retry-forever -o json
  raftkv watch --prefix jobs/ --after 57"""
)
@click.argument("key", required=False)
@prefix_option(help="Watch all keys with this prefix. The empty prefix ('') matches all keys.")
@click.option(
    "--glob",
    metavar="PATTERN",
    help="Watch keys that match this pattern. * matches within a path segment, and ** across segments.",
)
@click.option("--after", metavar="REVISION", help="Start after this revision or cursor.")
@click.option(
    "--cursors",
    is_flag=True,
    help="Print the cursor of each event. In table output, the cursor replaces the revision. Pass a cursor "
    "to --after to resume partway through a transaction.",
)
@click.option(
    "--initial",
    is_flag=True,
    help="Print the existing keys, with the current cluster revision, before watching for changes.",
)
@click.option(
    "--progress", is_flag=True, help="Print progress notifications while only unwatched keys are changing."
)
@click.option("--count", type=Number(1), help="Stop after this many changes.")
@retry_forever_option
@no_trunc_option
@output_option
@with_client
def watch(
    key: str | None,
    prefix: str | None,
    glob: str | None,
    after: str | None,
    cursors: bool,
    initial: bool,
    progress: bool,
    count: int | None,
    retry_forever: bool,
    output: str,
    client: SyncClient,
) -> None:
    """Watch a key or a prefix for changes. Each event shows the revision, the operation (put or delete), the
    key and the value. If a node fails, the watch resumes on another node without missing any events.

    If the required history is no longer available, for example after a restore, the watch fails. With both
    --initial and --retry-forever, it prints the current keys again instead, followed by a deletion for each
    previously printed key that no longer exists.
    """
    _check_selection(key, prefix, glob)
    timeout_s = click.get_current_context().params["timeout_s"]
    start = partial(
        client.watch, key, prefix=prefix, glob=glob, initial=initial, progress=True, timeout_s=timeout_s
    )
    retries = Retries(forever=retry_forever)
    try:
        changes = _retrying(start(after=after), retries)
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    if initial and retry_forever:
        changes = _relisting(changes, lambda: _retrying(start(), retries))
    printed = 0
    with suppress(KeyboardInterrupt):
        for change in changes:
            if change.type == "progress" and not progress:
                continue
            _print_change(change, output, cursors=cursors)
            printed += change.type != "progress"
            if printed == count:
                break


def _check_selection(key: str | None, prefix: str | None, glob: str | None) -> None:
    if glob is not None and (key is not None or prefix is not None):
        raise click.UsageError("--glob cannot be combined with a KEY or a --prefix")
    if glob is None and (key is None) == (prefix is None):
        raise click.UsageError("specify either a KEY or a --prefix")
    if key is not None and key.endswith("/") and sys.stderr.isatty():
        advice = f"For the keys under it, pass --prefix {shlex.quote(key)}"
        click.echo(f"raftkv: watching only the key {key!r}. {advice}", err=True)


def _retrying(changes: Iterator[Change], retries: Retries) -> Iterator[Change]:
    """After an error, the iterator of a watch resumes where it stopped."""
    while True:
        with retries.attempt():
            yield from changes
            return


def _relisting(changes: Iterator[Change], restart: Callable[[], Iterator[Change]]) -> Iterator[Change]:
    """Starts over after Compacted, so that a reader who applies every event has the current keys."""
    existing: set[str] = set()
    unconfirmed: set[str] = set()  # These existed before the restart, and have not been listed since.
    while True:
        try:
            for change in changes:
                unconfirmed.discard(change.key)
                if change.type == "put":
                    existing.add(change.key)
                else:
                    existing.discard(change.key)
                if change.cursor == str(change.revision):  # The listing is complete.
                    for key in sorted(unconfirmed):
                        yield Change(change.revision, "delete", key, None, "deleted", cursor=change.cursor)
                    existing -= unconfirmed
                    unconfirmed.clear()
                yield change
            return
        except Compacted as error:
            click.echo(f"raftkv: listing the keys again after {describe(error)}", err=True)
            changes, unconfirmed = restart(), set(existing)


def _print_change(change: Change, output: str, *, cursors: bool) -> None:
    if output == "json":
        print_json(_change_json(change) | ({"cursor": change.cursor} if cursors else {}))
    else:
        position = change.cursor if cursors else change.revision
        print_text(row_line((position, change.type, change.key, _summary(change))))


def _change_json(change: Change) -> dict[str, Any]:
    """A put has the new value. A deletion has no item, and says what caused it instead."""
    if change.type == "progress":
        return {"revision": change.revision, "type": change.type}
    details = {"cause": change.cause} if change.item is None else value_fields(change.item)
    return {"revision": change.revision, "type": change.type, **fields_of_key(change.key), **details}


def _summary(change: Change) -> object:
    if change.item is None:
        return change.cause
    return large_value(change.item) if change.item.is_large else value_cell(change.item.value)
