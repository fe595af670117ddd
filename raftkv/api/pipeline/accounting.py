"""What this node holds for each client, on both APIs. No I/O.

Everything is charged to an **owner**: the id of a token, or the address of a client without one. A connection
belongs to its address until a request on it has been authenticated. So teams that share the address of a
proxy are told apart by their tokens.

| what is held | is charged to |
|---|---|
| a connection, or a stream that needs a task | `slots` |
| an unfinished request, or an unread response | `memory` |
| a watch | `watch_memory`; also `slots`, if it shares a stream with many others |
| a request that waits for a lock, a change or a revision | the slot of its connection or stream |

`slots`, `memory` and `watch_memory` are budgets (`raftkv/budget.py`) that all owners share. Nothing is
rejected until a budget is full. Then only the owner that holds the most is rejected, or has a connection or
stream evicted.
"""

from __future__ import annotations

import logging
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final, TypeVar

from raftkv.budget import CONNECTION, STREAM, Allocation, Budget, Holder
from raftkv.config.limits import Limits, watch_bytes_max
from raftkv.errors import Overloaded
from raftkv.kv.quotas import BeyondQuota
from raftkv.net.throttled_log import ThrottledLog
from raftkv.service import locks
from raftkv.service.watch_feeds import Range
from raftkv.system.futures import while_wanted

T = TypeVar("T")

_rejection_log: Final = ThrottledLog(logging.getLogger("raftkv.http"))

WATCH_BYTES: Final = 2 << 10  # what a watch takes besides its keys, if no other has the same range
WATCHES_PER_SLOT: Final = 32  # this many watches take as much memory as a connection
# Four times the token limit; the number of addresses has no limit of its own.
COUNTED_OWNERS_MAX: Final = 4_096


@dataclass(slots=True)
class Usage:
    """What one owner holds on this node now, and how many requests it has sent since the node started."""

    connections: int = 0
    streams: int = 0
    watches: int = 0
    waiters: int = 0
    buffer_bytes: int = 0
    requests: int = 0
    # `usage_by_client` adds the rest from other components. Leases and idempotency keys count cluster-wide.
    leases: int = 0
    busy_seconds: float = 0.0  # how long its expensive requests have blocked this node's event loop
    # The first two count idempotency keys with an `idempotency_ttl`, and the third the memory of all others.
    idempotency_keys: int = 0
    idempotency_bytes: int = 0
    stored_response_bytes: int = 0


class ClientAccounting:
    """The budgets of one node's clients. `machine_bytes` is the memory of the machine or the container."""

    def __init__(self, limits: Limits, machine_bytes: int) -> None:
        self.limits = limits
        self.slots = Budget(limits.connections_max)
        self.memory = Budget(limits.buffered_body_bytes_max)
        self.watch_memory = Budget(watch_bytes_max(limits, machine_bytes))
        # The number of requests by owner. The pipeline increments it directly, since a method would cost each
        # request a call. See `add_owner`.
        self.requests: dict[str, int] = {}
        self._watches: Counter[str] = Counter()  # Both have only the owners whose count is not 0.
        self._waiters: Counter[str] = Counter()
        # Keyed by owner; see `WatchCharge.allow_reclaiming`.
        self.reclaimable: dict[str, set[WatchCharge]] = {}

    def add_owner(self, owner: str) -> None:
        """Counts an owner's first request. If there are too many owners, the half with the fewest requests is
        forgotten."""
        requests = self.requests
        if len(requests) >= COUNTED_OWNERS_MAX:
            for quiet in sorted(requests, key=requests.__getitem__)[: COUNTED_OWNERS_MAX // 2]:
                del requests[quiet]
        requests[owner] = 1

    def watches_of(self, owner: str) -> int:
        return self._watches[owner]

    def count_watches(self, owner: str, change: int) -> None:
        _add(self._watches, owner, change)

    @contextmanager
    def waiting(self, owner: str) -> Iterator[None]:
        """Counts a request as a waiter for the duration of the block."""
        _add(self._waiters, owner, 1)
        try:
            yield
        finally:
            _add(self._waiters, owner, -1)

    async def wait(self, owner: str, event: Awaitable[T], check: Callable[[], None]) -> T:
        """Awaits the event as a waiter. Raises as soon as `check` finds that the request may not continue."""
        with self.waiting(owner):
            return await while_wanted(event, check, locks.RECHECK_S)

    def usage(self) -> dict[str, Usage]:
        """Returns the usage of each owner that has any. It visits every connection and stream."""
        usage: defaultdict[str, Usage] = defaultdict(Usage)
        for slot in self.slots.allocations():
            usage[slot.caller].connections += slot.use == CONNECTION
            usage[slot.caller].streams += slot.use == STREAM
        for buffer in self.memory.allocations():
            usage[buffer.caller].buffer_bytes += buffer.size
        for owner, count in self._watches.items():
            usage[owner].watches = count
        for owner, count in self._waiters.items():
            usage[owner].waiters = count
        for owner, count in self.requests.items():
            usage[owner].requests = count
        return dict(usage)


class WatchCharge:
    """The watches of one connection or stream, which is their `holder`. If another owner needs their
    capacity, the holder is evicted: it is closed, which ends all of them. Call `release` when it ends."""

    __slots__ = ("_accounting", "_bytes", "_count", "_memory", "_owner", "_quota", "_slots")

    def __init__(
        self, accounting: ClientAccounting, owner: str, holder: Holder, quota: Callable[[], int | None]
    ) -> None:
        """`quota` returns how many watches the owner may have on this node now, or None for any number."""
        self._quota = quota
        self._accounting = accounting
        self._owner = owner
        self._count = 0
        self._bytes = 0
        self._memory = Allocation(accounting.watch_memory, owner, holder)
        self._slots = Allocation(accounting.slots, owner, holder)  # in addition to the holder's own slot

    def add(self, ranges: Iterable[Range]) -> None:
        """Charges for one more watch, on these ranges. Raises OverQuota or Overloaded, and has then charged
        nothing."""
        accounting, size = self._accounting, _bytes_of(ranges)
        limit = self._quota()
        while (
            limit is not None
            and accounting.watches_of(self._owner) >= limit
            and self._owner in accounting.reclaimable
        ):
            next(iter(accounting.reclaimable[self._owner]))._reclaim()
        count = accounting.watches_of(self._owner) + 1
        if limit is not None and count > limit:
            raise BeyondQuota(self._owner, "watches", limit, count).error()
        if not self._slots.resize(self._count // WATCHES_PER_SLOT):
            raise self._overload_error(
                f"{accounting.slots.capacity} connections are open, counting {WATCHES_PER_SLOT} watches as "
                f"one connection ({accounting.limits.flag('connections_max')})"
            )
        if not self._memory.resize(self._bytes + size):
            self._shrink()
            raise self._overload_error(
                "watches have exhausted their share of the node's memory, "
                f"{accounting.watch_memory.capacity} bytes ({accounting.limits.flag('memory_bytes_max')})"
            )
        self._count += 1
        self._bytes += size
        accounting.count_watches(self._owner, 1)

    def allow_reclaiming(self) -> None:
        """Call this when the client seems to have left. Its watches then end as soon as their owner needs
        the quota for another one."""
        if self._count:
            self._accounting.reclaimable.setdefault(self._owner, set()).add(self)

    def _reclaim(self) -> None:
        self._memory.holder.evict()
        self.release()

    def remove(self, ranges: Iterable[Range]) -> None:
        """Undoes one `add`."""
        self._count -= 1
        self._bytes -= _bytes_of(ranges)
        self._accounting.count_watches(self._owner, -1)
        self._shrink()

    def release(self) -> None:
        """Undoes every `add`, permanently. Releasing twice is harmless."""
        self._accounting.count_watches(self._owner, -self._count)
        if charges := self._accounting.reclaimable.get(self._owner):
            charges.discard(self)
            if not charges:
                del self._accounting.reclaimable[self._owner]
        self._count = self._bytes = 0
        self._memory.release()
        self._slots.release()

    def _shrink(self) -> None:
        """Reduces the allocations to what the remaining watches need. It never grows one, because an evicted
        allocation must stay empty."""
        self._memory.resize(min(self._memory.size, self._bytes))
        self._slots.resize(min(self._slots.size, max(0, self._count - 1) // WATCHES_PER_SLOT))

    def _overload_error(self, reason: str) -> Overloaded:
        owner, count = self._owner, self._accounting.watches_of(self._owner)
        _rejection_log.note(owner, "watch_refused client=%s watches=%d", owner, count)
        return Overloaded(
            f"{reason}, and client {owner} holds the most, with {count} watches; cancel those that it no "
            "longer needs"
        )


def _bytes_of(ranges: Iterable[Range]) -> int:
    """The start counts twice, because the index that finds a key's watches has a copy of it."""
    return WATCH_BYTES + sum(2 * len(start) + len(end or b"") for start, end in ranges)


def _add(counts: Counter[str], owner: str, change: int) -> None:
    counts[owner] += change
    if not counts[owner]:
        del counts[owner]
