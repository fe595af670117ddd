"""Builds the command that undoes a bulk command. `undo.py` plans what that command does.

Each write or transaction has a revision of its own, so a list of revisions identifies exactly the writes of
one command, even if other clients were writing at the same time.
"""

from __future__ import annotations

import re
import sys
import tempfile
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Final

from cluster.commands.connection import client_settings, given_connection_options
from cluster.commands.keys.selection import Keys, readable_parts, selection_arguments
from cluster.commands.output import hint, shell_command
from raftkv.client import ClientError, Compacted, SyncClient

INLINE_CHARACTERS_MAX: Final = 500  # A longer list of revisions is hard to paste, so it is saved to a file.
LOOKUP_TIMEOUT_S: Final = 3.0  # The command may have failed because the cluster is unreachable.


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


@contextmanager
def suggesting_undo(
    endpoints: Sequence[str], selections: Sequence[Keys], *, only_deletes: bool = False
) -> Iterator[Callable[[int], None]]:
    """Yields a function to call with the revision of each write to the selected keys. On a terminal, the undo
    command is printed when the block ends, even if it fails halfway."""
    if not sys.stderr.isatty():
        yield lambda revision: None
        return
    written: list[int] = []
    subject = "the writes that were acknowledged"
    try:
        yield written.append
        subject = "this"
    finally:
        if written:
            revisions = Revisions((each, each) for each in written)
            with SyncClient(endpoints, timeout_s=LOOKUP_TIMEOUT_S, **client_settings()) as client:
                hint(_suggestion(client, selections, revisions, subject, only_deletes=only_deletes))


def _suggestion(
    client: SyncClient, selections: Sequence[Keys], revisions: Revisions, subject: str, *, only_deletes: bool
) -> str:
    before = revisions.first - 1
    try:
        selections = [part for keys in selections for part in readable_parts(client, keys) or [keys]]
        for keys in selections:
            list(client.list(**keys.bounds, revision=before, limit=1, keys_only=True))
    except Compacted:
        advice = backup_advice(selections, before, only_missing=only_deletes)
        return f"the nodes' history is too short for an undo. {advice}"
    except ClientError:
        # This must not fail the command. Suggest the undo anyway, since another token may be able to read the
        # keys.
        pass
    options = ["--undo", _argument(revisions), *(["--only-missing"] if only_deletes else [])]
    return f"to undo {subject}, run:\n  {revert_command('kv', options, selections)}"


def _argument(revisions: Revisions) -> str:
    text = str(revisions)
    if len(text) > INLINE_CHARACTERS_MAX:
        with suppress(OSError), tempfile.NamedTemporaryFile("w", prefix="raftkv-undo-", delete=False) as file:
            file.write(text)
            return f"@{file.name}"
    return text


def backup_advice(selections: Sequence[Keys], revision: int, *, only_missing: bool) -> str:
    """Returns the closest equivalent of an undo whose revisions have been compacted."""
    options = ["--to-revision", str(revision), "--only-missing" if only_missing else "--dry-run"]
    action = "run" if only_missing else "preview a revert, which would also reset later writes"
    commands = (revert_command("backup", options, [keys]) for keys in selections)
    return "\n  ".join([f"With a backup store, {action}:", *commands])


def revert_command(group: str, options: Sequence[str], selections: Sequence[Keys]) -> str:
    return shell_command(
        ["raftkv", group, "revert", *options, *given_connection_options(), *selection_arguments(selections)]
    )
