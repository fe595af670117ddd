"""`raftkv journal`: inspects a stopped node's journal. It is read-only, and never prints values.

`raftkv/storage/journal/inspect.py` reads the journal, and this module only formats its report.
"""

from __future__ import annotations

import dataclasses
import json
import sys
from collections.abc import Iterator
from itertools import groupby
from pathlib import Path

import click

from cluster.commands.backups.store_options import backup_key_option, backup_keys
from cluster.commands.output import output_option
from raftkv.errors import ConfigError
from raftkv.storage.encryption import DiskKeys
from raftkv.storage.journal.inspect import Inspection, RecordReport, SegmentReport, inspect

_DIRECTORY = click.argument("directory", type=click.Path(exists=True, file_okay=False, path_type=Path))


@click.group(
    epilog="""\b
Examples:
  raftkv journal inspect raftkv-data/n1/journal
  raftkv journal verify raftkv-data/n1/journal"""
)
def journal() -> None:
    """Inspect or verify the journal of a stopped node. These commands are read-only.

    DIRECTORY is either the node's data directory or its `journal` subdirectory.
    """


@journal.command("inspect", epilog="Example: raftkv journal inspect raftkv-data/n1/journal")
@_DIRECTORY
@backup_key_option
@output_option
def inspect_command(directory: Path, output: str) -> None:
    """Print the segments, frames and records in a journal.

    The output also shows how a node would handle them at startup.

    If the journal is corrupt, the command prints the readable parts and still exits with code 0. To check its
    integrity, use `raftkv journal verify`.
    """
    inspection = _inspect(directory)
    if output == "json":
        click.echo(json.dumps(dataclasses.asdict(inspection)))
        return
    for line in _lines(inspection):
        click.echo(line)


@journal.command("verify", epilog="Example: raftkv journal verify raftkv-data/n1/journal && echo ok")
@_DIRECTORY
@backup_key_option
@output_option
def verify_command(directory: Path, output: str) -> None:
    """Verify the integrity of a journal. Exits with code 0 if a node can start from the journal, or 1 if it
    is corrupt or missing.

    An incomplete final frame left by a crash is not considered corruption. The node discards that frame at
    startup.
    """
    inspection = _inspect(directory)
    if output == "json":
        summary = dataclasses.asdict(inspection)
        del summary["segments"]
        click.echo(json.dumps(summary))
    else:
        for line in _summary(inspection):
            click.echo(line)
    sys.exit(0 if _node_can_start(inspection) else 1)


def _inspect(directory: Path) -> Inspection:
    inner = directory / "journal"
    try:
        return inspect(inner if inner.is_dir() else directory, DiskKeys(backup_keys()))
    except ConfigError as error:
        raise click.ClickException(str(error)) from error
    except OSError as error:
        raise click.ClickException(
            f"{error.filename}: {error.strerror}. A running node changes its journal: stop it, or try again."
        ) from error


def _node_can_start(inspection: Inspection) -> bool:
    """A journal is torn if a crash interrupted its last write. A node discards that write at startup."""
    return inspection.verdict in ("whole", "torn")


def _lines(inspection: Inspection) -> Iterator[str]:
    for segment in inspection.segments:
        yield _segment_line(segment)
        for frame in segment.frames:
            yield f"  frame {frame.sequence:<10} at {frame.offset:<10} {frame.bytes:>10} bytes"
            for description in _describe_records(frame.records):
                yield f"    {description}"
        yield ""
    yield from _summary(inspection)


def _summary(inspection: Inspection) -> Iterator[str]:
    frames = sum(len(segment.frames) for segment in inspection.segments)
    yield f"directory     {inspection.directory}"
    yield f"segments      {len(inspection.segments)}, frames {frames}"
    if _node_can_start(inspection):
        yield f"term          {inspection.term}, voted for {inspection.voted_for or 'nobody'}"
        if inspection.last_index:
            yield (
                f"log           entries {inspection.first_index} to {inspection.last_index}, "
                f"{inspection.log_bytes} bytes, known committed {inspection.commit_index}"
            )
        else:
            yield "log           empty"
    if inspection.to_be_removed:
        yield f"leftovers     {', '.join(inspection.to_be_removed)}: a start would remove them"
    if inspection.not_ours:
        yield f"not ours      {', '.join(inspection.not_ours)}: left alone"
    yield f"verdict       {inspection.verdict}"
    yield inspection.message


def _segment_line(segment: SegmentReport) -> str:
    start = "starts the journal anew" if segment.anew else "goes on"
    key = f", encrypted with the key {segment.key}" if segment.key else ""
    return f"{segment.name}  {segment.bytes} bytes, first frame {segment.first_sequence}, {start}{key}"


def _describe_records(records: tuple[RecordReport, ...]) -> Iterator[str]:
    """Yields one line per record, merging consecutive entries of the same term."""
    for (kind, term), group in groupby(records, key=lambda record: (record["kind"], record.get("term"))):
        run = list(group)
        if kind == "entry":
            size = sum(int(record["bytes"] or 0) for record in run)
            yield f"entries {run[0]['index']}..{run[-1]['index']} term={term} bytes={size}"
        else:
            for record in run:
                fields = (f"{name}={value}" for name, value in record.items() if name != "kind")
                yield f"{kind} {' '.join(fields)}"
