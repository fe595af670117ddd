"""The changes of the log entry or the transaction that is being applied, before they enter the history.

They come in two forms. A *single* is the change of one key. A *run* is a part of a deleted range, held as
the blocks that the table has detached. Its keys are sorted only once somebody reads them, so that the cost of
deleting a range depends on the number of its blocks.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from itertools import repeat
from typing import Final

from raftkv.kv import record
from raftkv.kv.collector import untracked
from raftkv.kv.leases import NO_LEASE
from raftkv.kv.record import Key, Record
from raftkv.kv.table import StoredBlock

DELETED: Final = b""  # in place of a change's new record

# The fields of a `history.Change`. Every write makes one, and a plain tuple costs a tenth of a named one.
Changed = tuple[int, Key, Record | None, Record]


class DeletedRun:
    """Some consecutive blocks of a deleted range. It has `count` keys, at least one, and all lie within
    [start, end). `bytes` counts keys and records. It never changes, so threads may share it."""

    __slots__ = ("_sorted", "blocks", "bytes", "count", "end", "revision", "start")

    def __init__(self, revision: int, start: Key, end: Key | None, blocks: list[StoredBlock]) -> None:
        self.revision = revision
        self.start = start
        self.end = end
        self.blocks = blocks
        self.count = sum(map(len, blocks))
        self.bytes = sum(block.size_bytes for block in blocks)
        self._sorted: tuple[tuple[Key, ...], tuple[Record, ...]] | None = None

    @property
    def keys(self) -> tuple[Key, ...]:
        """The keys, in ascending order."""
        return (self._sorted or self._sort())[0]

    @property
    def olds(self) -> tuple[Record, ...]:
        """The record of each of the `keys`."""
        return (self._sorted or self._sort())[1]

    def _sort(self) -> tuple[tuple[Key, ...], tuple[Record, ...]]:
        keys: list[Key] = []
        olds: list[Record] = []
        for block in self.blocks:
            ordered = sorted(block)
            keys += ordered
            olds += map(block.__getitem__, ordered)
        self._sorted = untracked(tuple(keys)), untracked(tuple(olds))
        return self._sorted

    def overlaps(self, start: Key, end: Key | None) -> bool:
        """Whether it may have a key in [start, end)."""
        return (end is None or self.start < end) and (self.end is None or start < self.end)

    def lies_within(self, start: Key, end: Key | None) -> bool:
        """Returns True only if all of its keys are in [start, end)."""
        return start <= self.start and (end is None or (self.end is not None and self.end <= end))

    def may_have_any(self, sorted_keys: Sequence[Key]) -> bool:
        at = bisect_left(sorted_keys, self.start)
        return at < len(sorted_keys) and self.overlaps(sorted_keys[at], None)

    def changes(self) -> Iterator[Changed]:
        return zip(repeat(self.revision), self.keys, self.olds, repeat(DELETED))

    def flagged(self) -> Iterator[Changed]:
        """Like `changes`, but skips the blocks in which no record has a lease or a reference."""
        for block in self.blocks:
            if record.may_have_flags(block.weight):
                yield from [(self.revision, key, block[key], DELETED) for key in sorted(block)]

    def leased(self) -> list[tuple[Key, int]]:
        """Returns the keys that had a lease, each with that lease."""
        return [(key, lease) for _, key, old, _ in self.flagged() if (lease := lease_of(old))]


def runs_of(
    deleted: Iterable[tuple[Key, StoredBlock]], end: Key | None, revision: int, keys_min: int
) -> Iterator[DeletedRun]:
    """Groups the blocks that `Table.delete_first` has returned for a range up to `end`. Each run but the last
    has at least `keys_min` keys."""
    start = b""
    blocks: list[StoredBlock] = []
    for low, block in deleted:
        if blocks and sum(map(len, blocks)) >= keys_min:
            yield DeletedRun(revision, start, low, blocks)
            blocks = []
        if not blocks:
            start = low
        blocks.append(block)
    if blocks:
        yield DeletedRun(revision, start, end, blocks)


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

    def flagged(self) -> Iterator[Changed]:
        """Yields at least those changes whose old record has a lease or a reference, in order."""
        for piece in self.pieces():
            yield from piece.flagged() if isinstance(piece, DeletedRun) else piece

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
        ordered = sorted(written) if self.runs else []
        for piece in self.pieces():
            if (
                isinstance(piece, DeletedRun)
                and piece.may_have_any(ordered)
                and not written.isdisjoint(piece.keys)
            ):
                yield list(piece.changes())
            else:
                yield piece

    def extend(self, later: Changes) -> None:
        for position, run in later.runs:
            self.runs.append((len(self.singles) + position, run))
        self.singles += later.singles

    def lease_moves(self) -> list[tuple[Key, int, int]]:
        """Returns `(key, lease before, lease after)` for each change, so that keys can be reattached."""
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
