"""Builds the command that undoes a bulk command. `undo.py` plans what that command does.

Each write or transaction has a revision of its own, so a list of revisions identifies exactly the writes of
one command, even if other clients were writing at the same time.
"""

from __future__ import annotations

import re
import sys
import tempfile
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Final, Self

import click

from cluster.commands.connection import client_settings, given_connection_options
from cluster.commands.keys.interrupts import before_termination
from cluster.commands.keys.selection import Keys, readable_parts, selection_arguments
from cluster.commands.output import escaped, shell_command
from raftkv.client import ClientError, Compacted, SyncClient

INLINE_CHARACTERS_MAX: Final = 500  # A longer list of revisions is hard to paste, so it is saved to a file.
ARGUMENT_CHARACTERS_MAX: Final = 100_000  # Linux limits one argument to 128 KiB.
LOOKUP_TIMEOUT_S: Final = 3.0  # The command may have failed because the cluster is unreachable.

Moves = Sequence[tuple[str, str]]  # Each has a source and a destination, which are two keys or two prefixes.


class Revisions:
    """A set of revisions, written as `57-60,63`. It is built from inclusive ranges, and is never empty."""

    def __init__(self, ranges: Iterable[tuple[int, int]]) -> None:
        self._ranges: list[tuple[int, int]] = []
        for first, last in sorted(ranges):
            if self._ranges and first <= self._ranges[-1][1] + 1:
                first, previous_last = self._ranges.pop()
                last = max(last, previous_last)
            self._ranges.append((first, last))
        self.first, self.last = self._ranges[0][0], self._ranges[-1][1]

    @classmethod
    def parse(cls, text: str) -> Revisions:
        """Raises ValueError."""
        ranges = []
        for part in text.split(","):
            match = re.fullmatch(r"([0-9]{1,18})(?:-([0-9]{1,18}))?", part.strip())
            if match is None or not 0 < int(match[1]) <= int(match[2] or match[1]):
                raise ValueError(f"expected revisions such as 57 or 57-60,63, not {part[:40]!r}")
            ranges.append((int(match[1]), int(match[2] or match[1])))
        return cls(ranges)

    def __contains__(self, revision: int) -> bool:
        after = bisect_right(self._ranges, revision, key=lambda each: each[0])
        return after > 0 and revision <= self._ranges[after - 1][1]

    def __str__(self) -> str:
        return ",".join(str(first) if first == last else f"{first}-{last}" for first, last in self._ranges)


class UndoReport:
    """Call it with the revision of each write to the selected keys. With `quiet`, a script gets no message
    about a single write."""

    def __init__(
        self,
        endpoints: Sequence[str],
        selections: Sequence[Keys],
        *,
        only_deletes: bool = False,
        moves: Moves = (),
        quiet: bool = False,
    ) -> None:
        self._endpoints = endpoints
        self._selections = selections
        self._only_deletes = only_deletes
        self._moves = moves
        self._quiet = quiet and not sys.stderr.isatty()
        self._ranges: list[tuple[int, int]] = []
        self._is_looked_up = self._is_compacted = self._is_in_result = False

    @contextmanager
    def shown_at_end(self) -> Iterator[Self]:
        """Prints the undo command when the block ends, even if it fails or the process is terminated."""
        subject = "the writes that were acknowledged"
        with before_termination(lambda: self._show(subject)):
            try:
                yield self
                subject = "this"
            except BaseException as error:
                if isinstance(error, OSError) or isinstance(error.__context__, OSError):
                    self._is_in_result = False  # The result could not be written.
                raise
            finally:
                self._look_up()
                self._show(subject)

    def __call__(self, revision: int) -> None:
        if self._ranges and revision - self._ranges[-1][1] in (0, 1):
            self._ranges[-1] = self._ranges[-1][0], revision
        else:
            self._ranges.append((revision, revision))

    def fields(self, output: str) -> dict[str, str]:
        """Returns what to add to the command's result, after its last write."""
        if output != "json" or not self._ranges:
            return {}
        self._look_up()
        self._is_in_result = not self._is_compacted
        return {"undo": self._command(may_save=False)} if self._is_in_result else {}

    def _look_up(self) -> None:
        """Narrows the selections to what the token may read, and checks that the history suffices."""
        if self._is_looked_up or not self._ranges:
            return
        self._is_looked_up = True
        try:
            with SyncClient(self._endpoints, timeout_s=LOOKUP_TIMEOUT_S, **client_settings()) as client:
                self._selections = [
                    part for keys in self._selections for part in readable_parts(client, keys) or [keys]
                ]
                for keys in self._selections:
                    list(client.list(**keys.bounds, revision=self._before, limit=1, keys_only=True))
        except ClientError as error:
            # This must not fail the command. Another token, or a later attempt, may be able to read the keys.
            self._is_compacted = isinstance(error, Compacted)

    def _show(self, subject: str) -> None:
        if not self._ranges or self._is_in_result:
            return
        revisions = Revisions(self._ranges)
        if self._quiet and revisions.first == revisions.last:
            return
        if self._is_compacted:
            advice = backup_advice(self._selections, self._before, only_missing=self._only_deletes)
            text = f"the nodes' history is too short for an undo. {advice}"
        else:
            # The files of a CI job are gone by the time that somebody reads its log.
            text = f"to undo {subject}, run:\n  {self._command(may_save=sys.stderr.isatty())}"
        click.echo(escaped(f"raftkv: {text}", keep="\n"), err=True)

    @property
    def _before(self) -> int:
        return min(self._ranges)[0] - 1

    def _command(self, *, may_save: bool) -> str:
        argument, redirection = str(Revisions(self._ranges)), ""
        if may_save and len(argument) > INLINE_CHARACTERS_MAX:
            with (
                suppress(OSError),
                tempfile.NamedTemporaryFile("w", prefix="raftkv-undo-", delete=False) as file,
            ):
                file.write(argument)
                argument = f"@{file.name}"
        if len(argument) > ARGUMENT_CHARACTERS_MAX:
            argument, redirection = "@/dev/stdin", f" <<< {argument}"
        options = ["--undo", argument, "--yes", *(["--only-missing"] if self._only_deletes else [])]
        options += (word for move in self._moves for word in ("--moved", *move))
        return revert_command("kv", options, self._selections) + redirection


def backup_advice(selections: Sequence[Keys], revision: int, *, only_missing: bool) -> str:
    """Returns the closest equivalent of an undo whose revisions have been compacted."""
    options = [
        "--to-revision",
        str(revision),
        *(["--only-missing", "--yes"] if only_missing else ["--dry-run"]),
    ]
    action = "run" if only_missing else "preview a revert, which would also reset later writes"
    commands = (revert_command("backup", options, [keys]) for keys in selections)
    return "\n  ".join([f"With a backup store, {action}:", *commands])


def revert_command(group: str, options: Sequence[str], selections: Sequence[Keys]) -> str:
    return shell_command(
        ["raftkv", group, "revert", *options, *given_connection_options(), *selection_arguments(selections)]
    )
