"""Collects the revisions that changed given keys while a log is replayed, to find an accidental delete.

No states are compared, because the state machine's revision history (`open_history`) lists the changes of the
last applied entry in `new`.
"""

from __future__ import annotations

from collections import deque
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
    created: int
    changed: int
    deleted: int
    expired: int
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
            keys: list[Key] = []
            created = changed = deleted = expired = 0
            for _, key, old, new in changes:
                if key < self._start or (self._end is not None and key >= self._end):
                    continue
                keys.append(key)
                if new == EXPIRED:
                    expired += 1
                elif is_gone(new):
                    deleted += 1
                elif old is None:
                    created += 1
                else:
                    changed += 1
            if keys and (deleted or not self._only_deletes):
                self.found.append(
                    Changed(
                        revision,
                        time_ms,
                        key=min(keys),
                        created=created,
                        changed=changed,
                        deleted=deleted,
                        expired=expired,
                        index=machine.applied_index,
                    )
                )
