"""Counts what becomes of the records of an import, and tells the user."""

from __future__ import annotations

import time
from dataclasses import dataclass

import click

from cluster.commands.connection import describe
from cluster.commands.exit_codes import EXIT_UNKNOWN
from cluster.commands.import_plan import Plan
from cluster.commands.output import escaped, print_json
from cluster.commands.progress import Progress
from cluster.formats.records import Doubt, FormatError
from raftkv.client import ClientError

MESSAGES_MAX = 20  # the limit on warnings shown, and on rejected records shown


@dataclass(slots=True)
class Counts:
    """What became of the records so far. The rehearsal, which tries each put without writing it
    (`import_file.py`), adds only to `refused`."""

    sent: int = 0  # In the batch, or in a transaction that is not known to have failed.
    written: int = 0  # The cluster has acknowledged them.
    refused: int = 0
    leased: int = 0  # They had a lease, and are imported without it.
    claims: int = 0  # They were skipped, because a lock without a lease would never be released.
    warnings: int = 0


class ImportReport:
    """Shows warnings and rejected records as they occur, and a summary at the end."""

    def __init__(self, plan: Plan | None, *, strict: bool) -> None:
        self.counts = Counts()
        self.progress = Progress("import")
        self._plan = plan  # None unless this is a dry run.
        self._strict = strict  # Whether a `Doubt` is an error instead of a warning.
        self._started_at = time.monotonic()

    def warn(self, warning: str) -> None:
        """Receives the warnings of the file's reader. With `--strict`, raises FormatError for a `Doubt`."""
        if self._strict and isinstance(warning, Doubt):
            raise FormatError(warning)
        self.counts.warnings += 1
        if self.counts.warnings <= MESSAGES_MAX:
            self.progress.report(escaped(f"raftkv: {warning}"))

    def refuse(self, location: str, error: ClientError) -> None:
        self.counts.refused += 1
        if self.counts.refused <= MESSAGES_MAX:
            self.progress.report(escaped(f"{location}: {describe(error)}"))

    def summarize(self, *, as_json: bool, failed: bool) -> None:
        written, refused = self.counts.written, self.counts.refused
        seconds = time.monotonic() - self._started_at
        if self._plan is not None:
            if not failed:
                self._plan.show(as_json=as_json)
        elif as_json:
            print_json({"written": written, "refused": refused, "seconds": round(seconds, 3)})
        else:
            suffix = f", {refused} refused" if refused else ""
            click.echo(f"{written} written{suffix} in {seconds:.1f} s ({written / seconds:.0f}/s)")
        if leased := self.counts.leased:
            click.echo(f"{leased} keys had a lease where they were exported; they no longer expire", err=True)
        if claims := self.counts.claims:
            click.echo(f"skipped {claims} claims on locks and queue jobs, which are free again", err=True)

    def explain_failure(
        self, name: str, reason: str, code: int, *, streamed: bool, has_unanswered: bool
    ) -> str:
        """Says what may have been written. A pipe is `streamed`, so it is never all or nothing.

        `code` is the exit code. With `has_unanswered`, some lines were sent, but their outcome is not known.
        """
        if self._plan is not None:
            return f"the dry run failed: {reason}"
        counts = self.counts
        may_be_half_done = streamed or counts.written or has_unanswered
        if not may_be_half_done:
            if counts.sent:  # The transaction's outcome is unknown.
                return (
                    f"the import failed: {reason}. Either all keys were written or none; importing again is "
                    "safe"
                )
            if code != EXIT_UNKNOWN:  # Otherwise the upload of a long file may have succeeded.
                return f"cannot import {name}: {reason}. Nothing was written"
        message = f"the import failed after {counts.written} lines were written: {reason}"
        if has_unanswered:
            message += ". Later lines may have been written; importing the same puts again is safe"
        return message
