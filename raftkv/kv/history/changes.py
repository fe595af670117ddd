"""The changes of the log entry or the transaction that is being applied, before they enter the history.

They come in two forms. A *single* is the change of one key. A *run* is a part of a deleted range, held as
one tuple of keys and one of records, so that deleting a million keys does not create a million objects.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import repeat
from typing import Final, NamedTuple

from raftkv.kv import record
from raftkv.kv.leases import NO_LEASE
from raftkv.kv.record import Heads, Key, Record

DELETED: Final = b""  # in place of a change's new record

# The fields of a `history.Change`. Every write makes one, and a plain tuple costs a tenth of a named one.
Changed = tuple[int, Key, Record | None, Record]


class DeletedRun(NamedTuple):
    """Some blocks of a deleted range. `keys` ascend and are not empty. `bytes` counts keys and records."""

    revision: int
    keys: tuple[Key, ...]
    olds: tuple[Record, ...]
    bytes: int

    def changes(self) -> Iterator[Changed]:
        return zip(repeat(self.revision), self.keys, self.olds, repeat(DELETED))

    def leased(self) -> list[tuple[Key, int]]:
        """Returns the keys that had a lease, each with that lease."""
        if Heads(self.olds).are_plain:
            return []
        leases = map(record.lease, self.olds)
        return [(key, lease) for key, lease in zip(self.keys, leases, strict=True) if lease]


class Changes:
    """Singles and runs, in the order in which they were made."""

    __slots__ = ("runs", "singles")

    def __init__(self) -> None:
        self.singles: list[Changed] = []  # Writers append to this list directly.
        self.runs: list[tuple[int, DeletedRun]] = []  # each with the number of singles that precede it

    def add_run(self, run: DeletedRun) -> None:
        self.runs.append((len(self.singles), run))

    def pieces(self) -> Iterator[list[Changed] | DeletedRun]:
        """Yields the runs and the singles between them, in order."""
        begin = 0
        for end, run in self.runs:
            yield self.singles[begin:end]
            yield run
            begin = end
        yield self.singles[begin:]

    def __iter__(self) -> Iterator[Changed]:
        for piece in self.pieces():
            yield from piece.changes() if isinstance(piece, DeletedRun) else piece

    def net(self) -> Changes:
        """Returns one change for each key, from its first state to its last, in the place of its first
        change. A key that was created and deleted again has none."""
        written = {key for _, key, _, _ in self.singles}
        if len(written) == len(self.singles) and not self.runs:
            return self
        pieces = list(self._pieces_with_singles_for(written))
        last = {key: new for piece in pieces if isinstance(piece, list) for _, key, _, new in piece}
        net = Changes()
        for piece in pieces:
            if isinstance(piece, DeletedRun):
                net.add_run(piece)
                continue
            for revision, key, old, _ in piece:
                if key not in last:  # This is not the key's first change.
                    continue
                new = last.pop(key)
                if old is not None or new != DELETED:
                    net.singles.append((revision, key, old, new))
        return net

    def _pieces_with_singles_for(self, written: set[Key]) -> Iterator[list[Changed] | DeletedRun]:
        """Like `pieces`, but a run that has one of these keys is broken into singles. The other runs have
        nothing to merge: a key can be in two runs only if it was written in between."""
        for piece in self.pieces():
            if isinstance(piece, DeletedRun) and not written.isdisjoint(piece.keys):
                yield list(piece.changes())
            else:
                yield piece

    def extend(self, later: Changes) -> None:
        for position, run in later.runs:
            self.runs.append((len(self.singles) + position, run))
        self.singles += later.singles

    def lease_moves(self) -> list[tuple[Key, int, int]]:
        """Returns `(key, lease before, lease after)` for `LeaseTable.move_all`."""
        moves: list[tuple[Key, int, int]] = []
        for piece in self.pieces():
            if isinstance(piece, DeletedRun):
                moves += [(key, lease, NO_LEASE) for key, lease in piece.leased()]
            else:
                moves += [(key, lease_of(old), lease_of(new)) for _, key, old, new in piece]
        return moves


def is_gone(new: Record) -> bool:
    """Whether a change's `new` marks a removal. Such a mark is shorter than any record."""
    return len(new) < record.HEAD_BYTES


def lease_of(stored: Record | None) -> int:
    """Returns the record's lease. A key that is absent or `DELETED` has `NO_LEASE`."""
    return record.lease(stored) if stored else NO_LEASE
