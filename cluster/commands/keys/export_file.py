"""The output of `kv export` and `backup export`. The formats are in `cluster/formats/`.

Both commands supply lines of NDJSON, which are passed on as they arrive. For any other format, all keys are
first collected in memory. A key that the format can't hold is therefore found before any output.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial, wraps
from pathlib import Path
from typing import Any, BinaryIO

import click
import msgspec

from cluster.commands.exit_codes import EXIT_USAGE, exit_with
from cluster.commands.output import STDOUT, escaped, writing_to
from cluster.commands.progress import ProgressCounter
from cluster.formats import format_of_name, ndjson
from cluster.formats.records import Entry, FormatError
from raftkv.client.claims import is_claim, is_delay
from raftkv.client.encoding import item_of, key_bytes, key_of, key_text
from raftkv.client.responses import Item
from raftkv.system.phrases import counted

# Names that promise a format which raftkv doesn't write, and those of a shell's startup files.
_FOREIGN_NAME = re.compile(
    r"(\.(conf|json5|xml|hcl|tfvars|xlsx?|zip|tar|tgz|zst|xz|bz2|fish|ksh|t?csh|ps1)"
    r"|\A\.\w*(rc|profile|env|login|aliases))(\.gz)?\Z"
)

_Command = Callable[..., None]
_CopyLarge = Callable[[Item, BinaryIO], None]


def export_file_options(formats: Sequence[str]) -> Callable[[_Command], _Command]:
    """Adds the options that describe the output, and passes an `ExportFile` as `file`."""

    def decorate(command: _Command) -> _Command:
        @click.option(
            "--format",
            type=click.Choice(formats),
            help="Output format. [default: inferred from the --file name, otherwise ndjson]",
        )
        @click.option(
            "--file", "path", type=click.Path(path_type=Path), help="Write to this file instead of stdout."
        )
        @click.option(
            "--with-end/--no-end",
            default=None,
            help="Write NDJSON with or without the final checksum line, which lets an import detect a "
            "damaged or truncated copy. [default: with it]",
        )
        @click.option(
            "--no-ttl", is_flag=True, help="Export keys that have a TTL or lease as permanent keys."
        )
        @wraps(command)
        def run(
            format: str | None, path: Path | None, with_end: bool | None, no_ttl: bool, **options: Any
        ) -> None:
            path = None if path == STDOUT else path
            chosen = _choose_format(format, path, formats, is_ndjson=with_end is not None)
            file = ExportFile(chosen, path, with_end is not False, no_ttl)
            command(file=file, **options)

        return run

    return decorate


def _choose_format(format: str | None, path: Path | None, formats: Sequence[str], *, is_ndjson: bool) -> str:
    if is_ndjson and format not in (None, "ndjson"):
        raise click.UsageError("--with-end and --no-end need --format ndjson")
    if format == "dir" and path is None:
        raise click.UsageError("--format dir needs --file with the directory to create")
    if format != "dir" and path is not None and path.is_dir():
        advice = "; pass --format dir to write a file for each key" if "dir" in formats else ""
        raise click.UsageError(f"--file {path} is a directory{advice}")
    if format or path is None:
        return format or "ndjson"
    named = format_of_name(path.name)
    if is_ndjson and named == "env":
        raise click.UsageError(
            f"NDJSON is not safe to source, as {path} may be. Pass --format ndjson to write it"
        )
    if is_ndjson or not (named or _FOREIGN_NAME.search(path.name.lower())):
        return "ndjson"
    if named == "json":
        raise click.UsageError(
            f"{path} could be either of two formats. Pass --format ndjson for one record per line with all "
            "metadata, or --format json for one nested document"
        )
    if named is None or named not in formats:
        raise click.UsageError(
            f"raftkv can't write the format that the name {path} suggests. Choose one with --format: "
            f"{', '.join(formats)}"
        )
    return named


@dataclass(frozen=True, slots=True)
class ExportFile:
    format: str
    path: Path | None  # None for stdout
    with_end: bool
    no_ttl: bool

    @property
    def records_expiries(self) -> bool:
        return self.format in ("ndjson", "dir")

    def save(
        self, lines: Iterable[bytes], *, stripped_bytes: int = 0, copy_large: _CopyLarge | None = None
    ) -> None:
        """Writes a file completely or not at all. The last of `lines` is an end line with the revision. Exits
        if the format can't hold a key."""
        lines = map(_as_permanent, lines) if self.no_ttl else lines
        try:
            if self.format == "ndjson":
                count = self._stream(ndjson.strip_prefix(lines, stripped_bytes) if stripped_bytes else lines)
            else:
                entries = self._collect(lines, stripped_bytes, copy_large)
                self._write(entries)
                count = len(entries)
        except FormatError as error:
            result = "the export is incomplete" if self.format == "ndjson" else "nothing was exported"
            exit_with(EXIT_USAGE, escaped(f"{result}: {error}"))
        click.echo(f"{count} exported", err=True)

    def _stream(self, lines: Iterable[bytes]) -> int:
        count = 0
        with ProgressCounter("export") as progress, self._output() as write:
            try:
                for line in ndjson.sealed(lines) if self.with_end else ndjson.unsealed(lines):
                    if not line.startswith(ndjson.END_PREFIX):
                        if ndjson.LARGE_FIELD in line:
                            raise _too_large(item_of(msgspec.json.decode(line)))
                        count += 1
                    write(line)
                    progress.show(count)
            except BaseException:
                # The reader of a pipe can't see the exit code, and would take the lines so far for all keys.
                with suppress(OSError):
                    write(ndjson.FAILURE_LINE)
                raise
        return count

    def _collect(
        self, lines: Iterable[bytes], stripped_bytes: int, copy_large: _CopyLarge | None
    ) -> list[Entry]:
        """Omits the claims on locks and jobs. These formats have no leases, so an import couldn't recognize
        them."""
        entries = []
        claims = 0
        with ProgressCounter("export", "keys") as progress:
            for fields in map(msgspec.json.decode, ndjson.unsealed(lines)):
                item, copy_to = item_of(fields), None
                left_ms = fields.get("expires_in_ms")
                if is_claim(item.key, item.lease) and not is_delay(item.key, item.value):
                    claims += 1
                    continue
                if item.lease and not self.records_expiries:
                    problem = "delays a job" if is_delay(item.key, item.value) else "expires"
                    advice = ", or pass --no-ttl to export such keys as permanent" * (problem == "expires")
                    raise FormatError(
                        f"the key {item.key!r} {problem}, which this format cannot record; use --format "
                        f"ndjson{advice}"
                    )
                if item.is_large:
                    if self.format != "dir" or copy_large is None:
                        raise _too_large(item)
                    copy_to = partial(copy_large, item)
                key = key_text(key_bytes(item.key)[stripped_bytes:])
                entries.append(Entry(key, item.value or b"", item.content_type, copy_to, left_ms))
                progress.show(len(entries))
        if claims:
            click.echo(f"raftkv: skipped {counted(claims, 'claim')} on locks and queue jobs", err=True)
        return entries

    def _write(self, entries: Sequence[Entry]) -> None:
        # Imported here, so that other commands don't pay for loading the parsers.
        from cluster.formats import csv_file, directory, env_file, json_file, properties_file, yaml_file

        if self.format == "dir":
            assert self.path is not None
            try:
                directory.write(entries, self.path)
            except OSError as error:
                raise click.ClickException(f"--file {self.path}: {error.strerror}") from error
            return
        writers: dict[str, Callable[[Sequence[Entry]], str]] = {
            "json": json_file.write,
            "yaml": yaml_file.write,
            "env": env_file.write,
            "sh": env_file.write,
            "properties": properties_file.write,
            "csv": partial(csv_file.write, delimiter="\t" if ".tsv" in self._name else ","),
        }
        text = writers[self.format](entries)
        is_for_shell = self._name.endswith((".sh", ".bash", ".zsh", ".envrc"))
        if self.format == "env" and not is_for_shell and (keys := env_file.keys_with_escapes(entries)):
            raise FormatError(
                f"the value of {keys[0]!r} needs shell escapes or has a carriage return, which Node.js and "
                "other .env readers misread; pass --format sh if a shell loads the file, or use --format "
                "json"
            )
        with self._output() as write:
            write(text.encode())

    @property
    def _name(self) -> str:
        return "" if self.path is None else self.path.name.lower()

    @contextmanager
    def _output(self) -> Iterator[Callable[[bytes], object]]:
        """Yields a function that writes to the file, through gzip if its name says so."""
        with writing_to(self.path) as write:
            if Path(self._name).suffix == ".gz":
                gzip = zlib.compressobj(wbits=16 + zlib.MAX_WBITS)  # Adding 16 selects gzip's framing.
                yield lambda data: write(gzip.compress(data))
                write(gzip.flush())
            else:
                yield write


def _as_permanent(line: bytes) -> bytes:
    """A claim keeps its lease, by which an import recognizes and skips it. A delay keeps its time too."""
    if ndjson.LEASE_FIELD not in line:
        return line
    item = msgspec.json.decode(line)
    if not is_delay(key_of(item), item.get("value")):
        item.pop("expires_in_ms", None)
    if not is_claim(key_of(item), item["lease"]):
        del item["lease"]
    return ndjson.encoded(item)


def _too_large(item: Item) -> FormatError:
    return FormatError(
        f"the key {item.key!r} has a large value of {item.size} bytes, which this format cannot hold; use "
        "`raftkv kv export --format dir`, or a prefix without it"
    )
