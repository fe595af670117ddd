"""A hash chain over every change to a state machine, so that nodes can compare their data.

    hash(0)   = GENESIS, 16 zero bytes
    hash(n+1) = the first 16 bytes of sha256 of
                    hash(n) | index u64 | revision u64 | log_time_ms u64 | lengths u32 × parts | parts
                of the next log entry that changed anything; little endian

`parts` are the keys and new values of every change in the entry, in order: items, outcomes under idempotency
keys, tokens, leases, objects and quotas. An empty value is a deletion. Of the revision history, only
compactions are hashed. From protocol level 8 (release 0.5.0) on, a deleted range counts as three parts,
however many keys it had:

    start | end, or empty if there is none | the number of keys u64, and their size with their records u64

Equal hashes at the same index mean the same changes in the same order, so the same data. A snapshot has the
hash at its index, and a node that loads it continues from there.

Why a chain over entries, and not a sum over all records? A sum needs two hashes for each write, 2.6 µs. The
chain hashes all changes of an entry in one call: 0.4 µs for a write of 128 bytes if an entry has 16 or more,
0.8 µs with an idempotency key, and 2 µs for an entry with one write, which costs a node about 50 µs anyway.
Neither detects memory corruption; the sha256 of a snapshot's pages does. Hashing only the log
would be cheaper, but it would not show what `apply` did with it.
"""

from __future__ import annotations

import hashlib
import struct
import sys
from array import array
from collections.abc import Iterable, Sequence
from typing import Final

Hash = bytes

HASH_BYTES: Final = 16
GENESIS: Final = bytes(HASH_BYTES)

_HEAD = struct.Struct("<QQQ")
_RANGE_TOTALS = struct.Struct("<QQ")
_PARTS_AT_ONCE = 50_000  # one call holds the GIL, so a thread hashes a larger entry in pieces
_PIECES_AT_ONCE = 16  # Each update of the hash gives up the GIL, and has to wait for it again.


class HashChain:
    """Tables append their changes to `changes`. An empty `hash` means that earlier changes are unknown, so it
    stays empty.
    """

    __slots__ = ("_packed_lengths", "_packed_parts", "changes", "hash")

    def __init__(self, state_hash: bytes) -> None:
        assert len(state_hash) in (0, HASH_BYTES)
        self.hash = state_hash
        self.changes: list[bytes] = []  # empty only if nothing has changed since `seal`
        self._packed_lengths: list[bytes] = []  # these two hold the parts that precede `changes`
        self._packed_parts: list[bytes] = []

    def add_deleted_range(self, start: bytes, end: bytes | None, keys: int, size_bytes: int) -> None:
        self.changes += (start, end or b"", _RANGE_TOTALS.pack(keys, size_bytes))

    def add_deleted_keys(self, keys: Sequence[bytes]) -> None:
        """Adds a part of a deleted range as if each key had been deleted by itself."""
        deletions = [b""] * (2 * len(keys))
        deletions[::2] = keys  # Keys and values alternate.
        self.changes += deletions
        if len(self.changes) > _PARTS_AT_ONCE:
            self._pack()

    def _pack(self) -> None:
        """Joins the changes so far, so that those of a large range never form a list of millions."""
        parts = self.changes[:-1]  # One part stays, to show that the entry has changed something.
        del self.changes[:-1]
        for at in range(0, len(parts), _PARTS_AT_ONCE):
            piece = parts[at : at + _PARTS_AT_ONCE]
            self._packed_lengths.append(lengths_of(piece).tobytes())
            self._packed_parts.append(b"".join(piece))

    def seal(self, index: int, revision: int, log_time_ms: int) -> None:
        """Extends the chain with `changes`, which must be those of exactly one entry."""
        changes = self.changes
        head = self.hash + _HEAD.pack(index, revision, log_time_ms)
        if len(changes) <= _PARTS_AT_ONCE and not self._packed_parts:
            digest = hashlib.sha256(b"".join((head, lengths_of(changes), *changes)))
        else:
            self._pack()
            digest = hashlib.sha256(head)
            pieces = [*self._packed_lengths, lengths_of(changes).tobytes(), *self._packed_parts, *changes]
            for at in range(0, len(pieces), _PIECES_AT_ONCE):
                digest.update(b"".join(pieces[at : at + _PIECES_AT_ONCE]))
            self._packed_lengths, self._packed_parts = [], []
        if self.hash:
            self.hash = digest.digest()[:HASH_BYTES]
        changes.clear()


def lengths_of(parts: Iterable[bytes]) -> array[int]:
    """Returns the length of each part as a u32, little endian on every host."""
    lengths = array("I", map(len, parts))
    if sys.byteorder == "big":
        lengths.byteswap()
    return lengths
