"""The outcomes of idempotency keys whose request specifies a retention period. See `idempotency.py`.

There may be millions, each with a lifetime of its own, so they have their own two tables:

    outcomes    name                            -> the outcome, as `idempotency.py` encodes it
    deadlines   end_ms u64 big endian | name    -> "."

    name = owner | zero byte | BLAKE2b-128 of the key

The digest makes a long key as cheap as a short one. The owner comes first, so each token's outcomes are
contiguous.

They don't expire as a side effect of other commands, because a million may be due at once, and every write
would pay for that. The leader proposes `ExpireOutcomes` instead. Until then, an outcome is still replayed.
"""

from __future__ import annotations

import hashlib
from typing import Final, NamedTuple

from raftkv.kv.table import Table

TTL_MS_MAX: Final = 7 * 86_400_000
_OVERHEAD_BYTES: Final = 250  # a deadline's row, and the object headers and dict slots of both rows
_DIGEST_BYTES: Final = 16
_END_BYTES: Final = 8
_PRESENT: Final = b"."  # A table holds no empty value.


class Holding(NamedTuple):
    """A number of outcomes, and an estimate of their memory."""

    keys: int = 0
    bytes: int = 0


class LongLivedOutcomes:
    """Each row of `outcomes` has exactly one in `deadlines`."""

    __slots__ = ("deadlines", "holdings", "outcomes")

    def __init__(self, changes: list[bytes] | None = None) -> None:
        self.outcomes = Table(changes)
        self.deadlines = Table(changes)
        self.holdings: dict[str, Holding] = {}  # by owner, derived from `outcomes`; none is empty

    @property
    def memory_bytes(self) -> int:
        return self.outcomes.bytes + _OVERHEAD_BYTES * self.outcomes.count

    @property
    def next_end_ms(self) -> int | None:
        """The log time from which `expire` has work, or None if there is no outcome."""
        return _end_ms(self.deadlines.key_at(0)) if self.deadlines.count else None

    def load(self) -> None:
        """Restores `holdings` after the tables were filled from a snapshot. Raises ValueError."""
        outcomes, end = self.outcomes, b""
        if outcomes.count != self.deadlines.count:
            raise ValueError(f"{outcomes.count} long-lived outcomes have {self.deadlines.count} deadlines")
        while names := outcomes.read(end, None, 1).keys:
            owner = _owner_of(names[0])
            start, end = names[0], owner.encode() + b"\1"
            self._count(
                owner, outcomes.count_within(start, end), outcomes.bytes_within(start, end, outcomes.bytes)
            )

    def get(self, key: bytes) -> bytes | None:
        return self.outcomes.get(_name_of(key))

    def add(self, key: bytes, outcome: bytes, end_ms: int) -> None:
        """Stores the outcome of a key that has none."""
        name = _name_of(key)
        self.outcomes.set(name, outcome)
        self.deadlines.set(end_ms.to_bytes(_END_BYTES, "big") + name, _PRESENT)
        self._count(_owner_of(name), 1, len(name) + len(outcome))

    def expire(self, now_ms: int, limit: int) -> int:
        """Deletes up to `limit` outcomes whose time is over, the earliest first. Returns their number."""
        due = [each for each in self.deadlines.read(b"", None, limit).keys if _end_ms(each) <= now_ms]
        for deadline in due:
            name = deadline[_END_BYTES:]
            self.deadlines.delete(deadline)
            outcome = self.outcomes.delete(name)
            assert outcome is not None
            self._count(_owner_of(name), -1, -len(name) - len(outcome))
        return len(due)

    def _count(self, owner: str, keys: int, row_bytes: int) -> None:
        held = self.holdings.pop(owner, None) or Holding()
        if held.keys + keys:
            self.holdings[owner] = Holding(held.keys + keys, held.bytes + row_bytes + _OVERHEAD_BYTES * keys)


def _name_of(key: bytes) -> bytes:
    owner, _, own_key = key.rpartition(b"\0")
    return b"%b\0%b" % (owner, hashlib.blake2b(own_key, digest_size=_DIGEST_BYTES).digest())


def _owner_of(name: bytes) -> str:
    return name.partition(b"\0")[0].decode()


def _end_ms(deadline: bytes) -> int:
    return int.from_bytes(deadline[:_END_BYTES], "big")
