"""Reads the first or the last items of a range as they were at an earlier revision.

Each such item is either unchanged, as its `mod_revision` shows, or is in the history as the old record of the
change that replaced it. The work is done in steps, and writes may happen between them. A write only moves a
record from the table to the history, and the history is read last, so nothing is missed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from itertools import compress

from raftkv.kv import record
from raftkv.kv.history.history import Segment
from raftkv.kv.machine import Machine
from raftkv.kv.record import Heads, Key, Record
from raftkv.kv.table import Table

SCANNED_AT_ONCE = 1_000


class Past:
    """The state at a `revision` in the history. It is in `items` once `steps` is exhausted.

    `rows` is the number of items wanted, at least one: the first ones, or with `descending` the last ones. Of
    the keys that `fold` maps to the same prefix, only one is kept. `fold` returns None for a key that stands
    for itself. Run the steps on the machine's thread, between log entries.
    """

    __slots__ = (
        "_changes",
        "_descending",
        "_end",
        "_first_keys",
        "_fold",
        "_machine",
        "_retained_revision",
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
        fold: Callable[[Key], Key | None] | None = None,
        *,
        descending: bool = False,
    ) -> None:
        self.revision = revision
        self.items = Table(extra_bytes=machine.items.extra_bytes)
        self._machine = machine
        self._start = start  # The range is narrowed once enough rows have been found.
        self._end = end
        self._descending = descending
        self._rows = rows
        self._fold = fold
        self._first_keys: dict[Key, Key] = {}  # the lowest that was found so far, by folded prefix
        self._changes: deque[Segment] = deque()  # after `revision`; the history may drop them meanwhile
        self._retained_revision = revision  # The changes up to this revision have been added to `_changes`.

    def steps(self) -> Iterator[None]:
        """Each step takes less than a millisecond, unless one revision takes longer. Raises Compacted."""
        yield from self._scan_current()
        yield from self._scan_history()

    def _scan_current(self) -> Iterator[None]:
        """Collects the items that have not changed since the revision."""
        for all_keys, all_records in self._current_items():
            unchanged = [revision <= self.revision for revision in Heads(all_records).column("mod_revision")]
            keys, records = list(compress(all_keys, unchanged)), list(compress(all_records, unchanged))
            if self._fold is None and not self._descending:
                missing = self._rows - self.items.count
                self.items.extend(keys[:missing], records[:missing])
            else:
                for key, stored in zip(keys, records, strict=True):
                    self._add(key, stored)
            yield
        self._drop_excess_rows()

    def _current_items(self) -> Iterator[tuple[list[Key], list[Record]]]:
        """Scans the current items of the range, in the requested direction, until enough rows have been
        collected.
        """
        start: Key | None = self._start
        end = self._end
        while start is not None and self.items.count < self._rows:
            self._retain_changes()
            if self._descending:
                keys, records = self._machine.items.read_backward(start, end, SCANNED_AT_ONCE)
                if not keys:
                    return
                end = keys[-1]
            else:
                keys, records, start = self._machine.items.read(start, end, SCANNED_AT_ONCE)
            yield keys, records

    def _scan_history(self) -> Iterator[None]:
        """Collects the records of that revision which have been overwritten or deleted since."""
        self._retain_changes()  # later changes only replace records that were found already
        while self._changes:
            segment = self._changes.popleft()
            for at in segment.within(self._start, self._end):
                old = segment.olds[at]
                if old is not None and record.mod_revision(old) <= self.revision:
                    self._add(segment.keys[at], old)
            if self.items.count > self._rows + SCANNED_AT_ONCE:
                self._drop_excess_rows()
            yield
        self._drop_excess_rows()

    def _add(self, key: Key, stored: Record) -> None:
        """Keys arrive in any order, so this one may displace the key that stood for its prefix so far."""
        prefix = None if self._fold is None else self._fold(key)
        if prefix is not None:
            first = self._first_keys.get(prefix, key)
            if first < key:
                return
            self.items.delete(first)
            self._first_keys[prefix] = key
        self.items.set(key, stored)

    def _retain_changes(self) -> None:
        """Retains the latest changes before they can be compacted. Raises Compacted if it is too late."""
        history = self._machine.history
        self._retained_revision = history.require(self._retained_revision, self._start, self._end)
        for segment in history.after(self._retained_revision):
            self._changes.append(segment)
            self._retained_revision = segment.revisions[-1]

    def _drop_excess_rows(self) -> None:
        """Drops the rows beyond the requested number. Once there are enough, it also narrows the range to
        them, so that the rest of the scan skips keys that could not be in the result."""
        excess = self.items.count - self._rows
        if excess < 0:
            return
        if self._descending:
            self._start = self.items.key_at(excess)
            self.items.delete_first(b"", self._start, excess)
        else:
            self._end = self.items.key_at(self._rows - 1) + b"\0"
            self.items.delete_first(self._end, None, excess)
