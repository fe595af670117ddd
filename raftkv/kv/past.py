"""Reads the first items of a range as they were at an earlier revision.

Each such item is either unchanged, as its `mod_revision` shows, or is in the history as the old record of the
change that replaced it. The work is done in steps, and writes may happen between them. A write only moves a
record from the table to the history, and the history is read last, so nothing is missed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator

from raftkv.errors import Compacted
from raftkv.kv import record
from raftkv.kv.machine import Machine
from raftkv.kv.record import Key, Record
from raftkv.kv.segment import Segment
from raftkv.kv.table import Table

SCANNED_AT_ONCE = 1_000


class Past:
    """The state at a `revision` in the history. It is in `items` once `steps` is exhausted.

    `rows` is the number of rows wanted, and `row_of` maps a key to its row. If several keys share a row, only
    the first is kept.
    """

    __slots__ = (
        "_changes",
        "_end",
        "_machine",
        "_noted",
        "_results",
        "_row_of",
        "_rows",
        "_start",
        "items",
        "revision",
    )

    def __init__(
        self,
        machine: Machine,
        revision: int,
        start: Key,
        end: Key | None,
        rows: int,
        row_of: Callable[[Key], Key] = lambda key: key,
    ) -> None:
        self.revision = revision
        self.items = Table()
        self.items.extra_bytes = machine.items.extra_bytes
        self._machine = machine
        self._start = start
        self._end = end  # lowered once enough rows have been found
        self._rows = rows
        self._row_of = row_of
        self._results: dict[Key, tuple[Key, Record]] = {}  # by row
        self._changes: deque[Segment] = deque()  # after `revision`; the history may drop them meanwhile
        self._noted = revision

    def steps(self) -> Iterator[None]:
        """Each step takes less than a millisecond, unless one revision takes longer. Raises Compacted."""
        yield from self._scan_current()
        yield from self._scan_history()
        self._cut()
        pairs = sorted(self._results.values())
        for at in range(0, len(pairs), SCANNED_AT_ONCE):
            keys, records = zip(*pairs[at : at + SCANNED_AT_ONCE], strict=True)
            self.items.extend(keys, records)
            yield

    def _scan_current(self) -> Iterator[None]:
        following: Key | None = self._start
        while following is not None and len(self._results) < self._rows:
            self._note_changes()
            keys, records, following = self._machine.items.read(following, self._end, SCANNED_AT_ONCE)
            for key, stored in zip(keys, records, strict=True):
                if record.mod_revision(stored) <= self.revision:
                    self._results.setdefault(self._row_of(key), (key, stored))
            yield
        self._cut()

    def _scan_history(self) -> Iterator[None]:
        self._note_changes()  # later changes only replace records that were found already
        while self._changes:
            segment = self._changes.popleft()
            for at in segment.within(self._start, self._end):
                key, old = segment.keys[at], segment.olds[at]
                if old is not None and record.mod_revision(old) <= self.revision:
                    row = self._row_of(key)
                    self._results[row] = min((key, old), self._results.get(row, (key, old)))
            if len(self._results) > 2 * self._rows:
                self._cut()
            yield

    def _note_changes(self) -> None:
        history = self._machine.history
        if self._noted < history.floor:
            raise Compacted(self.revision, oldest_revision=history.floor)
        for segment in history.after(self._noted):
            self._changes.append(segment)
            self._noted = segment.revisions[-1]

    def _cut(self) -> None:
        """Drops the rows beyond the requested number."""
        if len(self._results) > self._rows:
            rows = sorted(self._results)
            for row in rows[self._rows :]:
                del self._results[row]
            self._end = max(key for key, _ in self._results.values()) + b"\0"
