"""A hash chain over every change to a state machine, so that nodes can compare their data.

    hash(0)   = GENESIS, 16 zero bytes
    hash(n+1) = the first 16 bytes of sha256 of
                    hash(n) | index u64 | revision u64 | log_time_ms u64 | lengths u32 × parts | parts
                of the next log entry that changed anything; little endian

`parts` are the keys and new values of every change in the entry, in order: items, outcomes under idempotency
keys, and tokens. An empty value is a deletion. Equal hashes at the same index mean the same changes in the
same order, so the same data. A snapshot has the hash at its index, and a node that loads it continues from
there.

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
from typing import Final

Hash = bytes

HASH_BYTES: Final = 16
GENESIS: Final = bytes(HASH_BYTES)

_HEAD = struct.Struct("<QQQ")
_PARTS_AT_ONCE = 50_000  # one call holds the GIL, so a thread hashes a larger entry in pieces


class HashChain:
    """Tables append their changes to `changes`. An empty `hash` stays empty: earlier changes are unknown."""

    __slots__ = ("changes", "hash")

    def __init__(self, state_hash: bytes) -> None:
        assert len(state_hash) in (0, HASH_BYTES)
        self.hash = state_hash
        self.changes: list[bytes] = []

    def seal(self, index: int, revision: int, log_time_ms: int) -> None:
        """Extends the chain with `changes`, which must be those of exactly one entry."""
        changes = self.changes
        if self.hash:
            head = self.hash + _HEAD.pack(index, revision, log_time_ms)
            if len(changes) <= _PARTS_AT_ONCE:
                digest = hashlib.sha256(b"".join((head, _lengths(changes), *changes)))
            else:
                digest, starts = hashlib.sha256(head), range(0, len(changes), _PARTS_AT_ONCE)
                for at in starts:
                    digest.update(_lengths(changes[at : at + _PARTS_AT_ONCE]))
                for at in starts:
                    digest.update(b"".join(changes[at : at + _PARTS_AT_ONCE]))
            self.hash = digest.digest()[:HASH_BYTES]
        changes.clear()


def _lengths(parts: list[bytes]) -> array[int]:
    lengths = array("I", map(len, parts))
    if sys.byteorder == "big":
        lengths.byteswap()
    return lengths
