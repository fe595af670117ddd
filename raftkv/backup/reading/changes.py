"""Collects the revisions that changed given keys while a log is replayed, to find an accidental delete.

No states are compared, because the state machine's revision history (`open_history`) lists the changes of the
last applied entry in `new`.
"""

from __future__ import annotations

from collections import Counter, deque
from dataclasses import dataclass, field
from itertools import groupby
from operator import itemgetter

from raftkv.kv.history.bounds import Window
from raftkv.kv.history.changes import is_gone
from raftkv.kv.history.history import EXPIRED
from raftkv.kv.machine import Machine
from raftkv.kv.record import Key


@dataclass(frozen=True, slots=True)
class Changed:
    """How many keys one revision created, changed, deleted and expired. `key` is the first of them."""

    revision: int
    time_ms: int
    key: Key
    created: int = 0
    changed: int = 0
    deleted: int = 0
    expired: int = 0
    index: int = field(default=0, compare=False)  # The index of the revision's log entry.


class Changes:
    """The last `count` revisions that changed a key in [start, end). With `deletes`, only deletions count.

    An `end` of None means no upper bound.
    """

    def __init__(self, start: Key, end: Key | None, count: int, *, deletes: bool = False) -> None:
        self._start = start
        self._end = end
        self._only_deletes = deletes
        self.found: deque[Changed] = deque(maxlen=count)

    def begin(self, machine: Machine) -> None:
        """Resets the results for a new replay on `machine`."""
        self.found.clear()
        if machine.open_history.window is None:  # the log is from a release without a history
            revision = machine.revision
            # Only the last entry's changes are needed, so the smallest window will do.
            machine.keep_history(Window(changes=1, bytes=1, age_ms=1), time_ms=0)
            machine.revision = revision  # Starting the history can raise a revision of 0, so undo that.

    def add(self, machine: Machine, time_ms: int) -> None:
        """Call this after each entry, with the time at which the entry was written."""
        # A change is (revision, key, old record, new record), and those of one revision are adjacent.
        for revision, changes in groupby(machine.open_history.new, itemgetter(0)):
            found = [(key, _kind_of(old, new)) for _, key, old, new in changes if self._covers(key)]
            counts = Counter(kind for _, kind in found)
            if found and (counts["deleted"] or not self._only_deletes):
                first = min(key for key, _ in found)
                self.found.append(Changed(revision, time_ms, first, index=machine.applied_index, **counts))

    def _covers(self, key: Key) -> bool:
        return self._start <= key and (self._end is None or key < self._end)


def _kind_of(old: bytes | None, new: bytes) -> str:
    """Returns the field of `Changed` that counts this change."""
    if is_gone(new):
        return "expired" if new == EXPIRED else "deleted"
    return "created" if old is None else "changed"
