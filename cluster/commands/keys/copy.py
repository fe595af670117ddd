"""`raftkv kv cp` and `kv mv`. The client does the work (`raftkv/client/copying.py`), and these report it."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final, Literal

import click

from cluster.commands.confirmation import yes_option
from cluster.commands.connection import with_client
from cluster.commands.exit_codes import EXIT_NOT_FOUND, EXIT_PRECONDITION, exit_with
from cluster.commands.failures import describe
from cluster.commands.keys.copy_names import confirmed_destination, into_folder
from cluster.commands.keys.interrupts import check_interrupt, deferring_interrupt
from cluster.commands.keys.key_completion import complete_key
from cluster.commands.keys.selection import Keys
from cluster.commands.keys.undo_command import UndoReport
from cluster.commands.output import escaped, output_option, print_done
from cluster.commands.progress import ProgressCounter
from raftkv.client import ClientError, Copied, NotFound, PreconditionFailed, SyncClient
from raftkv.client.copying import Existing
from raftkv.system.phrases import counted

LISTED_KEYS_MAX: Final = 10

_EXIT_CODES: Final = (
    "Exits with code 3 if the source key does not exist. Exits with code 4 if a destination key exists, a "
    "lock is held, or keys were skipped because of concurrent writes."
)


def _options(command: Callable[..., None]) -> Callable[..., None]:
    decorators: list[Callable[[Any], Any]] = [
        click.argument("source", shell_complete=complete_key),
        click.argument("destination", nargs=-1, metavar="[DESTINATION]", shell_complete=complete_key),
        click.option(
            "--into",
            metavar="FOLDER",
            shell_complete=complete_key,
            help="Treat all arguments as sources, and place them in this folder under their own names.",
        ),
        click.option(
            "--prefix",
            is_flag=True,
            help="Treat SOURCE and DESTINATION as prefixes, such as app/. Without the slash, app also "
            "matches apple.",
        ),
        click.option("--overwrite", is_flag=True, help="Overwrite existing destination keys."),
        click.option("--skip-existing", is_flag=True, help="Skip keys whose destination already exists."),
        click.option(
            "--dry-run", is_flag=True, help="Validate and preview the changes without applying them."
        ),
        yes_option,
        output_option,
        with_client,
    ]
    for decorator in reversed(decorators):
        command = decorator(command)
    return command


@click.command(
    epilog=f"""\b
Examples:
  raftkv kv cp app/config app/config.old
  raftkv kv cp --into production/ staging/host staging/port
  raftkv kv cp --prefix staging/ production/
  raftkv kv cp --prefix staging/ production/ --overwrite --dry-run

{_EXIT_CODES}"""
)
@_options
def cp(client: SyncClient, **options: Any) -> None:
    """Copy a key, or all keys with a prefix.

    Permissions, quotas and existing destination keys are checked before anything is written. The copy is
    atomic if it fits in a single transaction. Otherwise, the command prints a warning, and you can resume an
    interrupted copy by running it again.

    If a source key expires, its remaining lifetime becomes the TTL of the copy. Locks are not copied.
    """
    _run(client, "copy", **options)


@click.command(
    epilog=f"""\b
Examples:
  raftkv kv mv app/colour app/color
  raftkv kv mv --into archive/ inbox/a inbox/b
  raftkv kv mv --prefix app/ shop/
  raftkv kv mv --prefix app/ shop/ --overwrite --dry-run

{_EXIT_CODES}"""
)
@_options
def mv(client: SyncClient, **options: Any) -> None:
    """Rename a key, or all keys with a prefix.

    Permissions, quotas and existing destination keys are checked before anything is written. The move is
    atomic if it fits in a single transaction. Otherwise, the command prints a warning, and you can resume an
    interrupted move by running it again.

    TTLs and leases are preserved. A lock cannot be moved while it is held.
    """
    _run(client, "move", **options)


def _run(
    client: SyncClient,
    verb: Literal["copy", "move"],
    *,
    source: str,
    destination: tuple[str, ...],
    into: str | None,
    prefix: bool,
    overwrite: bool,
    skip_existing: bool,
    dry_run: bool,
    yes: bool,
    output: str,
) -> None:
    if overwrite and skip_existing:
        raise click.UsageError("specify only one of --overwrite and --skip-existing")
    if into is not None:
        pairs = into_folder([source, *destination], into, prefix=prefix)
    elif len(destination) == 1:
        target = destination[0]
        if not yes:
            target = confirmed_destination(client, source, target, prefix=prefix, dry_run=dry_run)
        pairs = [(source, target)]
    else:
        raise click.UsageError("specify a SOURCE and a DESTINATION, or --into FOLDER and one or more sources")
    existing: Existing = "overwrite" if overwrite else "skip" if skip_existing else "fail"
    method = partial(client.move if verb == "move" else client.copy, prefix=prefix, existing=existing)
    names = [name for pair in pairs for name in (pair if verb == "move" else pair[1:])]
    selections = [Keys(prefix=name) if prefix else Keys(name) for name in names]
    report, results = _Report(verb, lists_keys=dry_run), list[Copied]()
    moves = pairs if verb == "move" else []
    with (
        UndoReport(client.endpoints, selections, moves=moves, quiet=not prefix).shown_at_end() as undo,
        deferring_interrupt(),
    ):
        with _explaining_errors(verb, existing, prefix=prefix), report:
            if len(pairs) > 1 and not dry_run:
                for old, new in pairs:
                    method(old, new, dry_run=True, on_check=lambda *_: check_interrupt())
            for old, new in pairs:
                results.append(
                    method(
                        old,
                        new,
                        dry_run=dry_run,
                        on_check=report.checked,
                        on_progress=report.written,
                        on_commit=undo,
                    )
                )
                report.completed.append(old)
        action = f"would {verb}" if dry_run else "moved" if verb == "move" else "copied"
        _print_result(_total(results), action, output, undo, dry_run=dry_run)


def _total(results: list[Copied]) -> Copied:
    return Copied(
        keys=sum(each.keys for each in results),
        unchanged=sum(each.unchanged for each in results),
        skipped=sum(each.skipped for each in results),
        conflicts=tuple(key for each in results for key in each.conflicts),
        atomic=all(each.atomic for each in results) and sum(each.keys > 0 for each in results) <= 1,
        revision=results[-1].revision,
    )


@contextmanager
def _explaining_errors(verb: str, existing: Existing, *, prefix: bool) -> Iterator[None]:
    try:
        yield
    except PreconditionFailed as error:
        advice = ". Pass --overwrite or --skip-existing" if error.current and existing == "fail" else ""
        exit_with(EXIT_PRECONDITION, f"{describe(error)}{advice}")
    except NotFound as error:
        advice = "" if prefix else f". To {verb} every key that begins with it, pass --prefix"
        exit_with(EXIT_NOT_FOUND, f"{describe(error)}{advice}")
    except OSError as error:
        raise click.ClickException(f"the temporary file for a large value: {error}. Set TMPDIR") from None


def _print_result(done: Copied, action: str, output: str, undo: UndoReport, *, dry_run: bool) -> None:
    for key in done.conflicts[:LISTED_KEYS_MAX]:
        click.echo(
            f"{escaped(key)}: skipped, because the key or its destination was modified concurrently", err=True
        )
    others = {"identical already": done.unchanged, "skipped": done.skipped, "left out": len(done.conflicts)}
    sentence = f"{action} {counted(done.keys, 'key')}"
    if done.keys > 1 or not done.atomic:
        sentence += " atomically" if done.atomic else " in several transactions"
    sentence += "".join(f", {count} {what}" for what, count in others.items() if count)
    print_done(
        output,
        sentence if dry_run else f"{sentence} (revision {done.revision})",
        keys=done.keys,
        unchanged=done.unchanged,
        skipped=done.skipped,
        conflicts=len(done.conflicts),
        atomic=done.atomic,
        revision=done.revision,
        **undo.fields(output),
    )
    if done.conflicts:
        sys.exit(EXIT_PRECONDITION)


class _Report:
    """Shows the progress of the check, and then of the writes."""

    def __init__(self, verb: str, *, lists_keys: bool) -> None:
        self._verb = verb
        self._lists_keys = lists_keys
        self._progress = ProgressCounter("check", "keys")
        self._checked = self._overwritten = 0
        self._is_writing = False
        self.completed: list[str] = []  # With --into, each source is a separate operation.

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        with self._progress as progress:
            if error is not None and self.completed and not self._lists_keys:
                progress.report(
                    f"raftkv: the sources up to {self.completed[-1]!r} are done. Run it again with the others"
                )
            elif self._is_writing and isinstance(
                error, ClientError | OSError | KeyboardInterrupt | click.Abort
            ):
                progress.report(f"raftkv: the {self._verb} is incomplete. Run it again to finish")
            if self._lists_keys and error is None:
                if self._checked > LISTED_KEYS_MAX:
                    progress.report(f"… and {self._checked - LISTED_KEYS_MAX} more")
                new = self._checked - self._overwritten
                progress.report(f"dry run: {new} to create, {self._overwritten} to overwrite")

    def checked(self, source: str, destination: str, overwrites: bool) -> None:
        check_interrupt()
        self._checked += 1
        self._overwritten += overwrites
        if self._lists_keys and self._checked <= LISTED_KEYS_MAX:
            self._progress.report(escaped(f"{source} -> {destination}{' (overwrite)' if overwrites else ''}"))
        self._progress.show(self._checked)

    def written(self, done: int, total: int) -> None:
        check_interrupt()
        if not self._is_writing:
            self._is_writing = True
            self._progress.report(
                f"raftkv: this {self._verb} doesn't fit into one transaction, so it is not atomic. If it is "
                "interrupted, run it again to finish"
            )
            self._progress = ProgressCounter(self._verb, f"of {counted(total, 'key')}")
        self._progress.show(done)
