"""Tells the user what becomes of the records of an import."""

from __future__ import annotations

from dataclasses import dataclass

import click

from cluster.commands.exit_codes import EXIT_UNKNOWN
from cluster.commands.output import escaped, print_json
from cluster.commands.progress import Progress
from cluster.formats.records import Doubt, FormatError

MESSAGES_MAX = 20  # the limit on warnings shown, and on rejected records shown


class ImportFailed(Exception):
    """The import can't go on. One rejected record of a partial import is no such failure."""

    def __init__(self, reason: str, exit_code: int) -> None:
        super().__init__(reason)
        self.exit_code = exit_code


@dataclass(slots=True)
class Counts:
    """What has become of the records so far."""

    written: int = 0  # The cluster has acknowledged them.
    refused: int = 0
    unanswered: int = 0  # Lines of a batch that were sent. Each may or may not be written.
    in_transaction: int = 0  # Puts of a transaction without a known outcome. All or none are written.
    leased: int = 0  # They had a lease, and are imported without it.
    claims: int = 0  # They were skipped, because a lock without a lease would never be released.


class Warnings:
    """Shows the first warnings of a file's reader."""

    def __init__(self, progress: Progress, *, strict: bool) -> None:
        self._progress = progress
        self._strict = strict
        self._count = 0

    def warn(self, warning: str) -> None:
        """With `strict`, raises FormatError if the file's meaning is in doubt."""
        if self._strict and isinstance(warning, Doubt):
            raise FormatError(warning)
        self._count += 1
        if self._count <= MESSAGES_MAX:
            self._progress.report(escaped(f"raftkv: {warning}"))


def print_totals(counts: Counts, seconds: float, *, as_json: bool) -> None:
    if as_json:
        print_json({"written": counts.written, "refused": counts.refused, "seconds": round(seconds, 3)})
    else:
        suffix = f", {counts.refused} refused" if counts.refused else ""
        click.echo(f"{counts.written} written{suffix} in {seconds:.1f} s ({counts.written / seconds:.0f}/s)")


def print_dropped_leases(counts: Counts) -> None:
    if counts.leased:
        click.echo(
            f"{counts.leased} keys had a lease where they were exported; they no longer expire", err=True
        )
    if counts.claims:
        click.echo(f"skipped {counts.claims} claims on locks and queue jobs, which are free again", err=True)


def explain_failure(name: str, failure: ImportFailed, counts: Counts, *, streamed: bool) -> str:
    """Says how much of the file `name` may have been written. A `streamed` one is never all or nothing."""
    if counts.in_transaction:
        return f"the import failed: {failure}. Either all keys were written or none; importing again is safe"
    half_done = f"the import failed after {counts.written} lines were written: {failure}"
    if counts.unanswered:
        return f"{half_done}. Later lines may have been written; importing the same puts again is safe"
    upload_may_be_written = failure.exit_code == EXIT_UNKNOWN
    if streamed or counts.written or upload_may_be_written:
        return half_done
    return f"cannot import {name}: {failure}. Nothing was written"
