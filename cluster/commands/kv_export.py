"""`raftkv kv export`. The formats are in `cluster/formats/`."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import BinaryIO, Self

import click

from cluster.commands.connection import EXIT_USAGE, with_client
from cluster.commands.output import escaped
from cluster.commands.progress import Progress
from cluster.formats import EXPORT_FORMATS, format_of_name, ndjson
from cluster.formats.records import Entry, FormatError, is_claim
from raftkv.client import SyncClient
from raftkv.client.responses import key_bytes, key_text

STDOUT = Path("-")


@click.command(
    epilog="""\b
Examples:
  raftkv kv export --with-end --file backup.ndjson
  raftkv kv export --prefix app/ --format yaml
  raftkv kv export --prefix app/ --strip-prefix --format env > .env
  raftkv kv export --format dir --file ./keys"""
)
@click.option("--prefix", default="", help="Only keys with this prefix.")
@click.option("--strip-prefix", is_flag=True, help="Remove the prefix from the keys.")
@click.option("--format", type=click.Choice(EXPORT_FORMATS), help="The format to write. [default: ndjson]")
@click.option("--file", "path", type=click.Path(path_type=Path), help="Write here, not to stdout.")
@click.option("--with-end", is_flag=True, help="End NDJSON with a checksum, which an import verifies.")
@with_client
def export(
    prefix: str, strip_prefix: bool, format: str | None, path: Path | None, with_end: bool, client: SyncClient
) -> None:
    """Write keys as of one revision, in key order. `raftkv kv import` reads every format.

    NDJSON keeps all metadata and is streamed, so use it for large exports. If the export fails, the exit code
    is not 0 and --file keeps its old content.
    """
    _check_options(format, None if path == STDOUT else path, with_end=with_end)
    stripped_bytes = len(key_bytes(prefix)) if strip_prefix else 0
    if format in (None, "ndjson"):
        lines = client.export_lines(prefix)
        save(ndjson.strip_prefix(lines, stripped_bytes) if stripped_bytes else lines, path, with_end=with_end)
        return
    entries = _entries(client, prefix, stripped_bytes)
    try:
        _write(entries, format, path)
    except FormatError as error:
        click.echo(escaped(f"raftkv: nothing was exported: {error}"), err=True)
        sys.exit(EXIT_USAGE)
    click.echo(f"{len(entries)} exported", err=True)


def _check_options(format: str | None, path: Path | None, *, with_end: bool) -> None:
    if with_end and format not in (None, "ndjson"):
        raise click.UsageError("--with-end needs --format ndjson")
    if format == "dir" and path is None:
        raise click.UsageError("--format dir needs --file with the directory to create")
    if format != "dir" and path is not None and path.is_dir():
        raise click.UsageError(
            f"--file {path} is a directory; pass --format dir to write a file for each key"
        )
    # The name can't choose the format, because scripts rely on `--file x.json` writing NDJSON.
    named = format_of_name(path.name) if path and format is None else None
    if named in EXPORT_FORMATS and named != "ndjson":
        click.echo(f"raftkv: writing NDJSON; pass --format {named} if that is what you meant", err=True)


def _entries(client: SyncClient, prefix: str, stripped_bytes: int) -> list[Entry]:
    """Omits claims, since an import couldn't recognize them in a format that has no leases."""
    entries = []
    claims = 0
    with Progress("export", "keys") as progress:
        for item in client.export(prefix):
            if is_claim(item.key, item.lease):
                claims += 1
                continue
            key = key_text(key_bytes(item.key)[stripped_bytes:])
            entries.append(Entry(key, item.value or b"", item.content_type))
            progress.show(len(entries))
    if claims:
        click.echo(f"raftkv: skipped {claims} claims on locks and queue jobs", err=True)
    return entries


def _write(entries: Sequence[Entry], format: str, path: Path | None) -> None:
    # Imported here, so that other commands don't pay for loading the parsers.
    from cluster.formats import csv_file, directory, env_file, json_file, yaml_file

    if format == "dir":
        assert path is not None
        try:
            directory.write(entries, path)
        except OSError as error:
            raise click.ClickException(f"--file {path}: {error.strerror}") from error
        return
    writers = {"json": json_file.write, "yaml": yaml_file.write, "env": env_file.write, "csv": csv_file.write}
    text = writers[format](entries)
    with _Target(path) as target:
        target.write(text.encode())
        target.commit()


def save(lines: Iterable[bytes], path: Path | None, *, with_end: bool = False) -> None:
    """Writes the lines of an NDJSON export to `path`, completely or not at all, or to stdout."""
    count = 0
    with Progress("export") as progress, _Target(path) as target:
        for line in lines:
            if line.startswith(ndjson.END_PREFIX):
                if with_end:
                    target.write(line)
                break
            target.write(line)
            count += 1
            progress.show(count)
        target.commit()
    click.echo(f"{count} exported", err=True)


class _Target:
    """Writes to stdout, or to a file that gets its name only once it is complete."""

    def __init__(self, path: Path | None) -> None:
        self._path = path = None if path == STDOUT else path
        self._partial = path.with_name(path.name + ".partial") if path else None
        self._file: BinaryIO = sys.stdout.buffer

    def __enter__(self) -> Self:
        if self._partial is not None:
            try:
                self._file = self._partial.open("wb")
            except OSError as error:
                raise click.ClickException(f"--file {self._path}: {error.strerror}") from error
        return self

    def write(self, data: bytes) -> None:
        if self._path is None and sys.stdout.isatty():
            data = escaped(data.decode(), keep="\n\t").replace("\\r\n", "\n").encode()
        self._file.write(data)

    def commit(self) -> None:
        self._file.flush()
        if self._path is not None and self._partial is not None:
            os.fsync(self._file.fileno())
            self._file.close()
            self._partial.replace(self._path)

    def __exit__(self, *_: object) -> None:
        if self._partial is not None:
            with contextlib.suppress(OSError):  # Closing flushes, which fails again on a full disk.
                self._file.close()
            self._partial.unlink(missing_ok=True)
