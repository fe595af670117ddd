"""Shares connection slots and memory fairly among callers. No I/O.

A **budget** is a limit that all callers share. A **caller** is a token, or the address of clients that
present none. One caller may use all of a budget that nobody else needs. Once the budget is full, the largest
caller's holders, such as its connections, are closed or aborted (*evicted*): idle ones first, then busy ones
if the requesting caller holds less. So a caller can only slow itself down.

For example, with 100 connection slots, caller A may open 100 connections. When B connects, one of A's is
closed, preferably an idle one. B can continue to displace A until both have about half.

| budget | its limit |
|---|---|
| connections, watches of the etcd API; probes and metrics have a budget of their own | `--connections-max` |
| bytes of unfinished requests and unread responses | `--buffered-body-bytes-max` |
| bytes of watches | a quarter of the memory that the process itself does not need |
| bytes of large values in transfer | half of `--buffered-body-bytes-max` |
| exports | `--exports-max` |
| requests and batches that a node relays to the leader | in `api/pipeline/relay/relay.py` |
| token secrets that are queued for hashing | in `access/hasher.py` |
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain, islice
from typing import Final, Protocol

NEARLY_FULL_SHARE: Final = 0.75
EVICTION_CANDIDATES_MAX: Final = 256  # eviction candidates examined per caller; this takes 20 µs

# What a slot is used for, so that usage reports can count each kind.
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


class _Released:
    """Replaces the holder of an allocation that was released."""

    @property
    def is_idle(self) -> bool:
        return True

    def evict(self) -> bool:
        return True


_RELEASED: Final[Holder] = _Released()


class Allocation:
    """One holder's allocation. Call `release` when done, even if it is empty; releasing twice is harmless."""

    __slots__ = ("_budget", "caller", "holder", "is_provisional", "size", "use")

    def __init__(self, budget: Budget, caller: str, holder: Holder, use: str = "") -> None:
        self._budget = budget
        self.caller = caller
        self.holder = holder
        self.use = use
        # A connection's caller is uncertain until it presents a token.
        self.is_provisional = use == CONNECTION
        self.size = 0

    def resize(self, size: int) -> bool:
        """Returns False if the budget has no space for the new size, or if the allocation was released."""
        growth = size - self.size
        budget = self._budget
        if growth > 0 and budget.taken + growth > budget.capacity and not budget.free_space(self, growth):
            return False
        # Freeing space may have evicted the connection that this allocation belongs to.
        if self.holder is _RELEASED:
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
        """Ends the allocation permanently, and forgets the holder. The two refer to each other, so a closed
        connection and its buffers would otherwise stay in memory until the cycle collector runs."""
        size, self.size = self.size, 0
        self._budget.account(self, -size)
        self.holder = _RELEASED


class Budget:
    """A shared resource of `capacity` units, of which `taken` are in use."""

    def __init__(self, capacity: int) -> None:
        self.capacity = capacity
        self.taken = 0
        # Both have exactly the callers that hold something. `_held` is the total size of each one's
        # allocations, and adds up to `taken`.
        self._held: dict[str, int] = {}
        # Ordered sets; eviction begins at the front.
        self._allocations: dict[str, dict[Allocation, None]] = {}

    def take(self, caller: str, holder: Holder, size: int = 1, use: str = "") -> Allocation | None:
        """Allocates `size` units. Returns None if there is no space."""
        allocation = Allocation(self, caller, holder, use)
        return allocation if allocation.resize(size) else None

    def allocations(self) -> Iterator[Allocation]:
        """Yields the allocations that are not empty."""
        return chain.from_iterable(self._allocations.values())

    @property
    def is_shared(self) -> bool:
        """Whether several callers hold a part of it."""
        return len(self._held) > 1

    @property
    def is_surely_shared(self) -> bool:
        """Like `is_shared`, but ignores connections that have not authenticated yet."""
        known = (
            allocations
            for allocations in self._allocations.values()
            if not all(allocation.is_provisional for allocation in allocations)
        )
        return len(list(islice(known, 2))) > 1

    def is_filled_by(self, caller: str) -> bool:
        """Whether the budget is nearly full and this caller holds most of what is in use."""
        return self.taken > NEARLY_FULL_SHARE * self.capacity and self.held_by(caller) > self.taken / 2

    def held_by(self, caller: str) -> int:
        return self._held.get(caller, 0)

    def account(self, allocation: Allocation, growth: int) -> None:
        """Updates the totals after `allocation` has grown, or shrunk if `growth` is negative."""
        if not growth:
            return
        caller = allocation.caller
        self.taken += growth
        held = self._held[caller] = self._held.get(caller, 0) + growth
        if allocation.size:
            self._allocations.setdefault(caller, {})[allocation] = None
        else:
            del self._allocations[caller][allocation]
        if not held:
            del self._held[caller], self._allocations[caller]

    def free_space(self, allocation: Allocation, growth: int) -> bool:
        """Evicts holders until `allocation` can grow by `growth`. Returns False if that fails."""
        if growth > self.capacity:
            return False
        needed = self.held_by(allocation.caller) + growth
        while self.taken + growth > self.capacity:
            largest = max(self._held, key=self._held.__getitem__)
            # A caller that would become the largest must evict its own holders.
            victim = allocation.caller if needed > self._held[largest] else largest
            if not self._evict_one(victim, excluded=allocation, even_if_busy=self.held_by(victim) > needed):
                return False
        return True

    def _evict_one(self, caller: str, *, excluded: Allocation, even_if_busy: bool) -> bool:
        """Tries to evict one of the caller's allocations, preferably an idle one."""
        allocations = self._allocations.get(caller, {})
        candidates = [
            allocation
            for allocation in islice(allocations, EVICTION_CANDIDATES_MAX)
            if allocation is not excluded
        ]
        busy = []
        for allocation in candidates:
            if not allocation.holder.is_idle:
                busy.append(allocation)
            elif _try_evict(allocation):
                return True
        if even_if_busy and any(map(_try_evict, busy)):
            return True
        for allocation in candidates:  # rotate, so that the next call examines other allocations
            allocations[allocation] = allocations.pop(allocation)
        return False


def _try_evict(allocation: Allocation) -> bool:
    if not allocation.holder.evict():
        return False
    allocation.resize(0)
    return True
