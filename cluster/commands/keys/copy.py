"""`raftkv kv cp` and `kv mv`. The client does the work (`raftkv/client/copying.py`), and these report it."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any, Final

import click

from cluster.commands.confirmation import confirm, yes_option
from cluster.commands.connection import with_client
from cluster.commands.exit_codes import EXIT_NOT_FOUND, EXIT_PRECONDITION
from cluster.commands.failures import describe
from cluster.commands.keys.key_completion import complete_key
from cluster.commands.output import escaped, output_option, print_done
from cluster.commands.progress import Progress
from cluster.commands.wording import readable
from raftkv.client import ClientError, Copied, NotFound, PreconditionFailed, SyncClient
from raftkv.system.phrases import counted

LISTED_KEYS_MAX: Final = 10

_EXIT_CODES: Final = (
    "Exits with code 3 if the source key does not exist. Exits with code 4 if a destination key exists, a "
    "lock is held, or keys were skipped because of concurrent writes."
)


def _options(command: Callable[..., None]) -> Callable[..., None]:
    decorators: list[Callable[[Any], Any]] = [
        click.argument("source", shell_complete=complete_key),
        click.argument("destination", shell_complete=complete_key),
        click.option(
            "--prefix", is_flag=True, help="Treat SOURCE and DESTINATION as prefixes, such as app/."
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
    _run(client.copy, "copy", "copied", **options)


@click.command(
    epilog=f"""\b
Examples:
  raftkv kv mv app/colour app/color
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
    _run(client.move, "move", "moved", **options)


def _run(
    method: Callable[..., Copied],
    verb: str,
    participle: str,
    *,
    source: str,
    destination: str,
    prefix: bool,
    overwrite: bool,
    skip_existing: bool,
    dry_run: bool,
    yes: bool,
    output: str,
) -> None:
    if overwrite and skip_existing:
        raise click.UsageError("specify only one of --overwrite and --skip-existing")
    if source.endswith("/") != destination.endswith("/") and not dry_run:
        # Users of the shell's cp expect the slash to be implied.
        old, new = (name + ("NAME" if prefix else "") for name in (source, destination))
        confirm(f"Only one name ends with a slash, so {old!r} becomes {new!r}. Continue?", yes=yes)
    existing = "overwrite" if overwrite else "skip" if skip_existing else "fail"
    report = _Report(verb, lists_keys=dry_run)
    try:
        with report:
            done = method(
                source,
                destination,
                prefix=prefix,
                existing=existing,
                dry_run=dry_run,
                on_check=report.checked,
                on_progress=report.written,
            )
    except PreconditionFailed as error:
        advice = ". Pass --overwrite or --skip-existing" if error.current and existing == "fail" else ""
        click.echo(f"raftkv: {describe(error)}{advice}", err=True)
        sys.exit(EXIT_PRECONDITION)
    except NotFound as error:
        advice = "" if prefix else f". To {verb} every key that begins with it, pass --prefix"
        click.echo(f"raftkv: {describe(error)}{advice}", err=True)
        sys.exit(EXIT_NOT_FOUND)
    except OSError as error:
        raise click.ClickException(f"the temporary file for a large value: {error}. Set TMPDIR") from None
    _print_result(done, f"would {verb}" if dry_run else participle, output, dry_run=dry_run)


def _print_result(done: Copied, action: str, output: str, *, dry_run: bool) -> None:
    for key in done.conflicts[:LISTED_KEYS_MAX]:
        click.echo(
            f"{escaped(key)}: skipped, because the key or its destination was modified concurrently", err=True
        )
    others = {"identical already": done.unchanged, "skipped": done.skipped, "left out": len(done.conflicts)}
    sentence = f"{action} {readable(counted(done.keys, 'key'))}"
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
    )
    if done.conflicts:
        sys.exit(EXIT_PRECONDITION)


class _Report:
    """Shows the progress of the check, and then of the writes."""

    def __init__(self, verb: str, *, lists_keys: bool) -> None:
        self._verb = verb
        self._lists_keys = lists_keys
        self._progress = Progress("check", "keys")
        self._checked = self._overwritten = 0
        self._is_writing = False

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        with self._progress as progress:
            if self._is_writing and isinstance(error, ClientError | OSError | KeyboardInterrupt):
                progress.report(f"raftkv: the {self._verb} is incomplete. Run it again to finish")
            if self._lists_keys and error is None:
                if self._checked > LISTED_KEYS_MAX:
                    progress.report(f"… and {self._checked - LISTED_KEYS_MAX} more")
                new = self._checked - self._overwritten
                progress.report(f"dry run: {new} to create, {self._overwritten} to overwrite")

    def checked(self, source: str, destination: str, overwrites: bool) -> None:
        self._checked += 1
        self._overwritten += overwrites
        if self._lists_keys and self._checked <= LISTED_KEYS_MAX:
            self._progress.report(escaped(f"{source} -> {destination}{' (overwrite)' if overwrites else ''}"))
        self._progress.show(self._checked)

    def written(self, done: int, total: int) -> None:
        if not self._is_writing:
            self._is_writing = True
            self._progress.report(
                f"raftkv: this {self._verb} doesn't fit into one transaction, so it is not atomic. If it is "
                "interrupted, run it again to finish"
            )
            self._progress = Progress(self._verb, f"of {total} keys")
        self._progress.show(done)
