"""`raftkv kv revert`: restores keys from the nodes' revision history.

The history is bounded, so the revert's own writes may push the requested revision out of it. All values are
therefore saved to a temporary file before the first write.
"""

from __future__ import annotations

import asyncio
import os
import sys
import tempfile
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import BinaryIO

import click

from cluster.backups.comparison import RevertPlan, from_client_item, with_digest
from cluster.commands.arguments import Number, bytes_of
from cluster.commands.confirmation import yes_option
from cluster.commands.connection import connection_options
from cluster.commands.exit_codes import EXIT_NOT_FOUND, exit_with
from cluster.commands.failures import exit_on_error
from cluster.commands.keys.revert_advice import advice, rest_of_revision
from cluster.commands.keys.reverting import BulkChange, revert_options
from cluster.commands.keys.selection import Keys, readable_parts, selection_arguments
from cluster.commands.keys.undo import plan_undo
from cluster.commands.keys.undo_command import Moves, Revisions, backup_advice, revert_command
from cluster.commands.output import output_option, shell_command
from cluster.commands.progress import BLOCK_BYTES, ProgressCounter, copy_value
from cluster.commands.wording import warn
from raftkv.client import ClientError, Compacted, SyncClient
from raftkv.client.encoding import key_text
from raftkv.kv.record import Key
from raftkv.model import Item, Reference


def _revisions(ctx: click.Context, option: click.Parameter, text: str | None) -> Revisions | None:
    data = bytes_of(ctx, option, text)
    try:
        return None if data is None else Revisions.parse(data.decode(errors="replace"))
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


@click.command(
    epilog="""\b
Examples:
  raftkv kv revert --prefix app/
  raftkv kv revert app/config --to-revision 57
  raftkv kv revert --prefix app/ --to-revision 57 --only-missing
  raftkv kv revert --prefix app/ --to-revision 57 --dry-run
  raftkv kv revert --undo 58-60 --moved old/ new/ --prefix old/ --prefix new/

Exits with code 3 if the revision has been compacted, or 4 if any keys were skipped because of concurrent
writes."""
)
@partial(revert_options, has_undo=True)
@click.option("--to-revision", "--revision", "revision", type=Number(1), help="Revision to revert to.")
@click.option(
    "--undo",
    callback=_revisions,
    metavar="REVISIONS",
    help="Undo only the writes in these revisions, such as 58-60,63 or @FILE. Accepts several keys and "
    "prefixes.",
)
@click.option(
    "--moved",
    "moves",
    nargs=2,
    multiple=True,
    metavar="SOURCE DESTINATION",
    help="With --undo, the keys or prefixes that `mv` was given. Nothing is changed if a moved value cannot "
    "return to its source.",
)
@yes_option
@output_option
@connection_options
def revert(request: BulkChange, revision: int | None, undo: Revisions | None, moves: Moves) -> None:
    """Revert keys to an earlier revision to undo a deletion or other changes.

    --undo reverses specific revisions, and skips keys that have been written since. `cp`, `mv`,
    `del --prefix`, `import` and `revert` print the command that undoes them.

    --to-revision resets the keys to their state at that revision, whoever has written them since. Newer keys
    are deleted unless you set --only-missing. Keys that have or had a TTL or a lease are skipped.

    With neither option, the command only lists recent revisions of the keys.

    No backup is required, but the revision must still be in the revision history. The command displays the
    changes and prompts for confirmation. Concurrent writes are never overwritten.
    """
    if undo is not None and revision is not None:
        raise click.UsageError("specify only one of --to-revision and --undo")
    if moves and undo is None:
        raise click.UsageError("--moved needs --undo")
    if undo is None and (request.keys.key or "").endswith(("/", "*")):
        click.echo("raftkv: KEY must match exactly. To revert multiple keys, use --prefix PREFIX", err=True)
    with exit_on_error(), request.client() as client, tempfile.TemporaryFile() as file:
        if undo is not None:
            _undo(request, undo, moves, _History(client, file, undo.first - 1))
        elif revision is not None:
            _revert_to(request, revision, _History(client, file, revision))
        else:
            readable = readable_parts(client, Keys())
            text = asyncio.run(advice(request.connect, request.keys, readable, _flags(request)))
            raise click.UsageError(f"pass --to-revision or --undo. {text}")


def _undo(request: BulkChange, revisions: Revisions, moves: Moves, history: _History) -> None:
    selections, only_missing = request.selections, request.only_missing
    # A possible move is part of the question. With --yes, the keys are reverted as they are selected.
    warns = not (moves or request.force) and (request.dry_run or not request.yes)
    try:
        planning = plan_undo(
            request.connect,
            selections,
            revisions,
            moves,
            history.save,
            only_missing=only_missing,
            force=request.force,
            warns=warns,
        )
        plan = asyncio.run(planning)
        if warns and any(write.revision for write in plan.writes):
            with suppress(ClientError), request.client() as client:  # A warning must not prevent the undo.
                asyncio.run(_warn_if_partial(request, readable_parts(client, Keys()), revisions.first))
        moves_back = [(destination, source) for source, destination in moves]
        request.run_plan(plan, history, moves_back)
    except Compacted:
        before = revisions.first - 1
        _exit_compacted(
            before, backup_advice(selections, before, only_missing=only_missing and not request.dry_run)
        )


async def _warn_if_partial(request: BulkChange, readable: list[Keys], revision: int) -> None:
    async with request.connect() as client:
        others = await rest_of_revision(client, request.selections, readable, revision)
    if others:
        advice = f"also select its other keys, such as {shell_command(selection_arguments(others))}"
        warn(f"this undoes a part of revision {revision}. If it was a move, {advice}")


def _revert_to(request: BulkChange, revision: int, history: _History) -> None:
    try:
        if not history.load(request.keys):
            click.echo(f"raftkv: {_nothing_at(request.keys, revision)}", err=True)
        request.run(history)
    except Compacted:
        command = revert_command("backup", ["--to-revision", str(revision), *_flags(request)], [request.keys])
        _exit_compacted(revision, f"If the cluster has a backup store, run:\n  {command}")


def _exit_compacted(revision: int, alternative: str) -> None:
    problem = f"revision {revision} is no longer in the nodes' history, so nothing was changed"
    exit_with(EXIT_NOT_FOUND, f"{problem}. {alternative}")


def _flags(request: BulkChange) -> list[str]:
    """Returns the flags for a command that is suggested in place of this one. It asks only where it can."""
    yes = not request.dry_run and (request.yes or not sys.stdin.isatty())
    return ["--only-missing"] * request.only_missing + ["--dry-run"] * request.dry_run + ["--yes"] * yes


def _nothing_at(keys: Keys, revision: int) -> str:
    """Explains that the keys did not exist at the revision. Usually the user has passed the revision of the
    deletion instead of the one before it, or a prefix as KEY."""
    what = f"no key began with {keys.prefix!r}" if keys.key is None else f"there was no key {keys.key!r}"
    return f"{what} at revision {revision}. To undo a deletion, pass the revision before it"


class _History:
    """Supplies the items to revert to, from the history at or after `revision`. Their values are saved in
    `file`, and each item's `reference` has the offset and the length."""

    def __init__(self, client: SyncClient, file: BinaryIO, revision: int) -> None:
        self._client = client
        self._revision = revision
        self._file = file
        self._items: dict[Key, Item] = {}
        self._loaded: list[Key] = []  # These are in key order.

    def load(self, keys: Keys) -> int:
        """Saves the items that existed at the revision, and returns their number."""
        with ProgressCounter("read", "keys") as progress:
            for listed in self._client.list(**keys.bounds, revision=self._revision):
                self._loaded.append(self.save(from_client_item(listed)).key)
                progress.show(len(self._loaded))
        return len(self._loaded)

    def save(self, item: Item) -> Item:
        """Moves the value to the file. A large value is downloaded later, and only if it is needed."""
        saved = self._items[item.key] = with_digest(item, self._file.tell())
        self._file.write(item.value)
        return saved

    def items(self, start: Key, end: Key | None) -> Iterable[Item]:
        stop = None if end is None else bisect_left(self._loaded, end)
        return (self._items[key] for key in self._loaded[bisect_left(self._loaded, start) : stop])

    def get(self, key: Key) -> Item | None:
        return self._items.get(key)

    def prepare(self, plan: RevertPlan) -> None:
        """Downloads the large values that the plan needs."""
        for write in plan.writes:
            item = self.get(write.key)
            if item is not None and item.reference is not None and item.reference.large:
                size, digest = item.size, item.reference.digest
                saved = Reference(object=0, offset=self._file.tell(), length=size, digest=digest, large=True)
                revision = max(self._revision, item.mod_revision)
                with self._client.open(key_text(item.key), revision=revision) as value:
                    copy_value(value, self._file.write)
                self._items[item.key] = replace(item, reference=saved)
        self._file.flush()

    def read(self, item: Item) -> Iterator[bytes]:
        assert item.reference is not None
        end = item.reference.offset + item.size
        for offset in range(item.reference.offset, end, BLOCK_BYTES):
            yield os.pread(self._file.fileno(), min(BLOCK_BYTES, end - offset), offset)
