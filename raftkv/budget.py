"""Shares connection slots and memory fairly among callers. No I/O.

A **caller** is a token, or the address of clients that present none. One caller may use all of a budget
that nobody else needs. Once the budget is full, the largest caller's holders are evicted: idle ones first,
then busy ones if the requesting caller holds less. So a caller can only slow itself down.

| budget | its limit |
|---|---|
| connections, watches of etcd's API; probes and metrics have a budget of their own | `--connections-max` |
| bytes of unfinished requests and unread responses | `--buffered-body-bytes-max` |
| bytes of watches | a quarter of the memory that the process itself does not need |
| bytes of large values in transfer | half of `--buffered-body-bytes-max` |
| exports | `--exports-max` |
| requests and batches that a node relays to the leader | in `api/relay/relay.py` |
| secrets of tokens that wait to be verified | in `access/hasher.py` |
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain, islice
from typing import Final, Protocol

NEARLY_FULL_SHARE: Final = 0.75
EVICTION_CANDIDATES_MAX: Final = 256  # eviction candidates examined per caller; this takes 20 µs

# What a slot is used for, so that the ledger (`api/ledger.py`) can count each kind.
CONNECTION: Final = "connection"
STREAM: Final = "stream"


class Holder(Protocol):
    """The user of a part of a budget, such as a connection or a request."""

    @property
    def is_idle(self) -> bool:
        """Whether it is only waiting for its client."""
        ...

    def evict(self) -> bool:
        """Evicts this holder for another caller. Returns False if that is not possible now."""
        ...


class _Gone:
    """Stands in for the holder of a part that was released."""

    @property
    def is_idle(self) -> bool:
        return True

    def evict(self) -> bool:
        return True


_GONE: Final[Holder] = _Gone()


class Part:
    """One holder's allocation. Call `release` when done, even if it is empty; releasing twice is harmless."""

    __slots__ = ("_budget", "caller", "holder", "is_provisional", "size", "use")

    def __init__(self, budget: Budget, caller: str, holder: Holder, use: str = "") -> None:
        self._budget = budget
        self.caller = caller
        self.holder = holder
        self.use = use
        self.is_provisional = use == CONNECTION  # Until it shows a token, it may be any caller's.
        self.size = 0

    def resize(self, size: int) -> bool:
        """Returns False if there is no room to grow, or if the part was released."""
        growth = size - self.size
        budget = self._budget
        if growth > 0 and budget.taken + growth > budget.capacity and not budget.make_room(self, growth):
            return False
        if self.holder is _GONE:  # Making room may have evicted the connection that this part belongs to.
            return size == 0
        self.size += growth
        budget.account(self, growth)
        return True

    def move(self, caller: str) -> None:
        """Reassigns the allocation to another caller."""
        size = self.size
        self.resize(0)
        self.caller, self.is_provisional = caller, False
        self.size = size
        self._budget.account(self, size)

    def release(self) -> None:
        """Ends the allocation for good, and forgets the holder. The two refer to each other, so a closed
        connection and its buffers would otherwise stay in memory until the cycle collector runs."""
        size, self.size = self.size, 0
        self._budget.account(self, -size)
        self.holder = _GONE


class Budget:
    """A shared resource of `capacity` units, of which `taken` are in use."""

    def __init__(self, capacity: int) -> None:
        self.capacity = capacity
        self.taken = 0
        # Both have exactly the callers that hold something. `_held` is the total size of each one's parts,
        # and adds up to `taken`.
        self._held: dict[str, int] = {}
        self._parts: dict[str, dict[Part, None]] = {}  # ordered sets; eviction begins at the front

    def take(self, caller: str, holder: Holder, size: int = 1, use: str = "") -> Part | None:
        """Allocates `size` units. Returns None if there is no room."""
        part = Part(self, caller, holder, use)
        return part if part.resize(size) else None

    def parts(self) -> Iterator[Part]:
        """Yields the parts that are not empty."""
        return chain.from_iterable(self._parts.values())

    @property
    def is_shared(self) -> bool:
        """Whether several callers hold a part of it."""
        return len(self._held) > 1

    @property
    def is_surely_shared(self) -> bool:
        """Like `is_shared`, without the parts that are provisional."""
        known = (parts for parts in self._parts.values() if not all(part.is_provisional for part in parts))
        return len(list(islice(known, 2))) > 1

    def is_filled_by(self, caller: str) -> bool:
        """Whether the budget is nearly full and this caller holds most of what is in use."""
        return self.taken > NEARLY_FULL_SHARE * self.capacity and self.held_by(caller) > self.taken / 2

    def held_by(self, caller: str) -> int:
        return self._held.get(caller, 0)

    def account(self, part: Part, growth: int) -> None:
        """Updates the totals after `part` has grown, or shrunk if `growth` is negative."""
        if not growth:
            return
        caller = part.caller
        self.taken += growth
        held = self._held[caller] = self._held.get(caller, 0) + growth
        if part.size:
            self._parts.setdefault(caller, {})[part] = None
        else:
            del self._parts[caller][part]
        if not held:
            del self._held[caller], self._parts[caller]

    def make_room(self, part: Part, growth: int) -> bool:
        """Evicts holders until `part` can grow by `growth`. Returns False if that fails."""
        if growth > self.capacity:
            return False
        needed = self.held_by(part.caller) + growth
        while self.taken + growth > self.capacity:
            largest = max(self._held, key=self._held.__getitem__)
            # A caller that would become the largest has to make room among its own holders.
            victim = part.caller if needed > self._held[largest] else largest
            if not self._evict_one(victim, excluded=part, even_if_busy=self.held_by(victim) > needed):
                return False
        return True

    def _evict_one(self, caller: str, *, excluded: Part, even_if_busy: bool) -> bool:
        """Tries to evict one of the caller's parts, preferably an idle one."""
        parts = self._parts.get(caller, {})
        candidates = [part for part in islice(parts, EVICTION_CANDIDATES_MAX) if part is not excluded]
        busy_parts = []
        for part in candidates:
            if not part.holder.is_idle:
                busy_parts.append(part)
            elif _try_evict(part):
                return True
        if even_if_busy and any(map(_try_evict, busy_parts)):
            return True
        for part in candidates:  # rotate, so that the next call examines other parts
            parts[part] = parts.pop(part)
        return False


def _try_evict(part: Part) -> bool:
    if not part.holder.evict():
        return False
    part.resize(0)
    return True
