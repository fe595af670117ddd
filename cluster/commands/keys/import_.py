"""The options of `raftkv kv import`. `import_file.py` and `import_etcd.py` do the work."""

from __future__ import annotations

import contextlib
import os
import re
import sys
from pathlib import Path
from typing import BinaryIO

import click

from cluster.commands.connection import client_settings, connection_options
from cluster.commands.keys import import_etcd
from cluster.commands.keys.import_file import FileImport, ImportOptions
from cluster.commands.output import output_option
from cluster.formats import ENV_DIALECTS, IMPORT_FORMATS
from raftkv.client import Client


def _document(ctx: click.Context, option: click.Parameter, value: str | None) -> str | None:
    if value is not None and not re.fullmatch("all|[1-9][0-9]{0,8}", value):
        raise click.BadParameter(f"{value!r} is neither a number from 1 nor `all`")
    return value


@click.command(
    name="import",
    epilog="""\b
Examples:
  raftkv kv import backup.ndjson.gz
  raftkv kv import config.yaml --prefix app/ --dry-run
  consul kv export | raftkv kv import -
  raftkv kv import --from-etcd 10.0.0.1:2379,10.0.0.2:2379""",
)
@click.argument("file", type=click.Path(exists=True, allow_dash=True), required=False)
@click.option("--format", type=click.Choice(IMPORT_FORMATS), help="The format of FILE. [default: detect it]")
@click.option(
    "--dialect",
    type=click.Choice(ENV_DIALECTS),
    help="Read FILE as .env of python-dotenv, of Node's dotenv, or of `docker run --env-file`.",
)
@click.option(
    "--document",
    callback=_document,
    metavar="N|all",
    help="Which document of a YAML or .properties file that has several. `all` merges them.",
)
@click.option(
    "--partial/--no-partial",
    default=None,
    help="If the cluster rejects some keys, write the others. [default: only for NDJSON]",
)
@click.option("--strict", is_flag=True, help="Reject a file whose meaning is in doubt, instead of warning.")
@click.option("--prefix", help="Prepend this to every key. With --from-etcd: copy only these keys.")
@click.option("--dry-run", is_flag=True, help="Show what would change, and write nothing.")
@click.option("--from-etcd", metavar="URL[,URL…]", help="Copy this running etcd, and follow it until Ctrl+C.")
@click.option("--once", is_flag=True, help="Copy etcd as it is now, and don't follow it.")
@click.option("-y", "--yes", is_flag=True, help="Delete raftkv's keys that etcd lacks, without asking.")
@output_option
@connection_options
def import_(
    file: str | None,
    format: str | None,
    dialect: str | None,
    document: str | None,
    partial: bool | None,
    strict: bool,
    prefix: str | None,
    dry_run: bool,
    from_etcd: str | None,
    once: bool,
    yes: bool,
    output: str,
    endpoints: tuple[str, ...],
    timeout_s: float,
) -> None:
    """Write the keys in FILE (- for stdin), which may be gzipped, or the files of a directory.

    FILE is NDJSON as for POST /v1/batch, nested JSON, YAML or TOML, .env, .properties, CSV, or the output of
    `consul kv export` or `etcdctl get -w json`. A malformed file writes nothing; only NDJSON from a pipe is
    written as it arrives. An ambiguous file gives a warning, or with --strict writes nothing. Each key is
    written exactly once, even while nodes fail. Leases are not imported.

    --from-etcd copies keys and leases, then writes each change as it comes. Ctrl+C compares both stores a
    last time. ETCDCTL_USER, ETCDCTL_CACERT, ETCDCTL_CERT and ETCDCTL_KEY work as for etcdctl.
    """
    as_json = output == "json"
    if file is None and from_etcd is not None:
        if format or dialect or document or strict or dry_run or partial is not None:
            raise click.UsageError(
                "--format, --dialect, --document, --partial, --strict and --dry-run need a FILE"
            )
        import_etcd.copy(
            from_etcd, prefix or "", endpoints, timeout_s=timeout_s, once=once, yes=yes, as_json=as_json
        )
        return
    if file is None or from_etcd is not None:
        raise click.UsageError("give either a FILE or --from-etcd")
    if once or yes:
        raise click.UsageError("--once and --yes need --from-etcd")
    if dialect and format not in (None, "env"):
        raise click.UsageError("--dialect is only for --format env")
    # Imported here, so that other commands don't pay for loading the parsers.
    from cluster.formats.source import read

    settings = client_settings()
    with _opened(file) as source:
        job = FileImport(
            name="stdin" if file == "-" else file,
            read=lambda warn: read(source, file, format, warn, dialect=dialect, document=document),
            connect=lambda: Client(endpoints, timeout_s=timeout_s, **settings),
            options=ImportOptions(prefix=prefix or "", partial=partial, strict=strict, as_json=as_json),
        )
        sys.exit(job.dry_run() if dry_run else job.run())


def _opened(file: str) -> contextlib.AbstractContextManager[Path | BinaryIO]:
    """Opens a file or stdin. A directory stays a path."""
    if file == "-":
        return contextlib.nullcontext(sys.stdin.buffer)
    try:
        return contextlib.nullcontext(Path(file)) if os.path.isdir(file) else open(file, "rb")
    except OSError as error:
        raise click.BadParameter(f"{file}: {error.strerror}", param_hint="FILE") from None
