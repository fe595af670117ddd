"""The options of `raftkv kv import`. `import_file.py`, `import_prune.py` and `import_etcd.py` do the work."""

from __future__ import annotations

import contextlib
import os
import re
import sys
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO

import click

from cluster.commands.arguments import Number, prefix_option
from cluster.commands.connection import connection_options
from cluster.commands.keys.import_checks import ImportOptions
from cluster.commands.keys.import_file import FileImport
from cluster.commands.keys.import_prune import import_and_prune
from cluster.commands.keys.reverting import BulkChange
from cluster.commands.keys.selection import Keys
from cluster.commands.keys.undo_command import UndoReport
from cluster.commands.output import no_trunc_option, output_option
from cluster.formats import CSV_DIALECTS, ENV_DIALECTS, IMPORT_FORMATS


@dataclass(frozen=True, slots=True, kw_only=True)
class _Arguments(ImportOptions):
    file: str | None
    format: str | None
    dialect: str | None
    document: str | None
    prune: bool
    dry_run: bool
    from_etcd: str | None
    once: bool
    yes: bool
    endpoints: tuple[str, ...]
    timeout_s: float


def _document(ctx: click.Context, option: click.Parameter, value: str | None) -> str | None:
    if value is not None and not re.fullmatch("all|[1-9][0-9]{0,8}", value):
        raise click.BadParameter(f"{value!r} is neither a positive integer nor `all`")
    return value


@click.command(
    name="import",
    epilog="""\b
Examples:
  raftkv kv import backup.ndjson.gz
  raftkv kv import config.yaml --prefix app/ --dry-run
  raftkv kv import config.yaml --prefix app/ --prune --max-deletes 10
  consul kv export | raftkv kv import -
  raftkv kv import --from-etcd 10.0.0.1:2379,10.0.0.2:2379""",
)
@click.argument("file", type=click.Path(exists=True, allow_dash=True), required=False)
@click.option(
    "--format", type=click.Choice(IMPORT_FORMATS), help="Format of FILE. [default: detected automatically]"
)
@click.option(
    "--dialect",
    type=click.Choice(ENV_DIALECTS + CSV_DIALECTS),
    help="Parse FILE using the .env syntax of python-dotenv, Node.js dotenv, or `docker run --env-file`. In "
    "CSV, `spreadsheet` removes the apostrophe that marks a cell as text, and `plain` keeps cells unchanged.",
)
@click.option(
    "--document",
    callback=_document,
    metavar="N|all",
    help="Document to import from a multi-document YAML or .properties file. Use `all` to merge them.",
)
@click.option(
    "--partial/--no-partial",
    default=None,
    help="Import the remaining keys if the cluster rejects some. [default: only for NDJSON]",
)
@click.option(
    "--strict", is_flag=True, expose_value=False, help="Reject ambiguous or incomplete input. Always enabled."
)
@click.option(
    "--force", is_flag=True, help="Accept input that looks incomplete or damaged, and suspicious deletions."
)
@click.option("--no-ttl", is_flag=True, help="Import keys that had a TTL or lease as permanent keys.")
@prefix_option(help="Prefix to add to every key. With --from-etcd, copy only the keys with this prefix.")
@click.option(
    "--prune",
    is_flag=True,
    help="Make --prefix match FILE: write only the differences, and delete the keys that FILE does not have.",
)
@click.option(
    "--max-deletes",
    "deletes_max",
    type=Number(0),
    help="With --prune, change nothing if more than N keys would be deleted.",
)
@click.option("--dry-run", is_flag=True, help="Preview the changes without applying them.")
@click.option(
    "--exit-code",
    "reports_drift",
    is_flag=True,
    help="With --dry-run, exit with code 4 if there are changes.",
)
@click.option(
    "--from-etcd",
    metavar="URL[,URL…]",
    help="Copy a running etcd cluster, and replicate its changes until you press Ctrl-C.",
)
@click.option(
    "--once", is_flag=True, help="Copy the current etcd data and exit, without replicating later changes."
)
@click.option(
    "-y",
    "--yes",
    is_flag=True,
    help="With --prune or --from-etcd, delete extra keys without prompting for confirmation.",
)
@no_trunc_option
@output_option
@connection_options
def import_(prefix: str | None, **given: Any) -> None:
    """Import keys from a file, a directory or a running etcd cluster.

    FILE can be NDJSON (as for POST /v1/batch), nested JSON, YAML, TOML, .env, .properties, CSV, or the output
    of `consul kv export` or `etcdctl get -w json`. It can be compressed with gzip. Use - to read from stdin.

    If the input is malformed, ambiguous or incomplete, nothing is written, and the error names any option
    that resolves it. The exception is piped NDJSON, which is written as it arrives. Each key is written
    exactly once, even if nodes fail. For all rules, see docs/reference/import-export.md.

    With --from-etcd, the command copies keys and leases, and then replicates changes continuously. When you
    press Ctrl-C, it performs a final comparison of the two clusters. ETCDCTL_USER, ETCDCTL_CACERT,
    ETCDCTL_CERT and ETCDCTL_KEY have the same meaning as in etcdctl.
    """
    args = _Arguments(prefix=prefix or "", **given)
    _check_modes(args)
    if args.file is None and args.from_etcd is not None:
        _import_etcd(args.from_etcd, args)
    elif args.file is not None and args.from_etcd is None:
        _check_file_options(args)
        _import_file(args.file, args)
    else:
        raise click.UsageError("specify either a FILE or --from-etcd")


def _check_modes(args: _Arguments) -> None:
    if args.reports_drift and not args.dry_run:
        raise click.UsageError("--exit-code needs --dry-run")
    if args.deletes_max is not None and not args.prune:
        raise click.UsageError("--max-deletes needs --prune")
    if args.prune and (args.from_etcd is not None or args.partial or args.no_ttl):
        raise click.UsageError("--prune cannot be combined with --partial, --no-ttl or --from-etcd")
    if args.prune and not args.prefix.endswith("/"):
        raise click.UsageError("--prune needs a --prefix that ends with a slash, such as app/")


def _check_file_options(args: _Arguments) -> None:
    if args.once or (args.yes and not args.prune):
        raise click.UsageError("--once and --yes need --from-etcd. --yes also applies to --prune")
    format = "csv" if args.dialect in CSV_DIALECTS else "env"
    if args.dialect and args.format not in (None, format):
        raise click.UsageError(f"--dialect {args.dialect} is only for --format {format}")


def _import_etcd(urls: str, args: _Arguments) -> None:
    file_options = args.format, args.dialect, args.document, args.no_ttl, args.force, args.dry_run
    if any(file_options) or args.partial is not None:
        raise click.UsageError(
            "--format, --dialect, --document, --partial, --force, --no-ttl and --dry-run need a FILE"
        )
    from cluster.commands.keys import import_etcd  # The import of a file doesn't need to load this.

    prefix, output = args.prefix, args.output
    import_etcd.copy(
        urls, prefix, args.endpoints, timeout_s=args.timeout_s, once=args.once, yes=args.yes, output=output
    )


def _import_file(file: str, args: _Arguments) -> None:
    from cluster.formats.source import read  # Other commands don't need to load the parsers.

    request = BulkChange(
        [Keys(prefix=args.prefix)],
        only_missing=False,
        dry_run=args.dry_run,
        yes=args.yes,
        output=args.output,
        endpoints=args.endpoints,
        timeout_s=args.timeout_s,
    )
    name = "stdin" if file == "-" else file
    with _opened(file) as source, UndoReport(args.endpoints, request.selections).shown_at_end() as undo:
        reader = partial(
            read, source, file, args.format, dialect=args.dialect, document=args.document, once=args.prune
        )
        if args.prune:
            status = import_and_prune(name, reader, request, args, undo)
        else:
            job = FileImport(name, reader, request.connect, args, undo)
            status = job.dry_run() if args.dry_run else job.run()
        if status:
            sys.exit(status)


def _opened(file: str) -> contextlib.AbstractContextManager[Path | BinaryIO]:
    """Opens a file or stdin. A directory stays a path."""
    if file == "-":
        return contextlib.nullcontext(sys.stdin.buffer)
    try:
        return contextlib.nullcontext(Path(file)) if os.path.isdir(file) else open(file, "rb")
    except OSError as error:
        raise click.BadParameter(f"{file}: {error.strerror}", param_hint="FILE") from None
