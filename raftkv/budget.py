"""Places and memory that all callers use, with a share for each of them. PURE.

A **caller** is a token, or the address of clients that show none. One caller may take up all of a budget
that nobody else needs. Once the budget is full, the caller that holds most of it gives way: first with what
only waits for its client, then also with what is busy if another caller has less. So callers slow down only
themselves.

| budget | its limit |
|---|---|
| connections, watches of etcd's API; probes and metrics have a budget of their own | `--connections-max` |
| bytes of unfinished requests and unread answers | `--buffered-body-bytes-max` |
| exports | `--exports-max` |
| requests and batches that a node passes on to the leader | in `api/forwarding/pool.py` |
| secrets of tokens that wait to be verified | in `access/guard.py` |
"""

from __future__ import annotations

from itertools import islice
from typing import Final, Protocol

LOOKS_MAX: Final = 256  # at parts of one caller, to find one that gives way; they take 20 µs


class Holder(Protocol):
    """What a part of a budget is used for."""

    @property
    def is_idle(self) -> bool:
        """It only waits for its client."""
        ...

    def give_way(self) -> bool:
        """Ends it soon, for another caller. Returns False if that is impossible now."""
        ...


class Part:
    """What one holder takes up. Call `release` at the end; a second time does nothing."""

    __slots__ = ("_budget", "caller", "holder", "size")

    def __init__(self, budget: Budget, caller: str, holder: Holder) -> None:
        self._budget = budget
        self.caller = caller
        self.holder = holder
        self.size = 0

    def resize(self, size: int) -> bool:
        """Returns False if there is no room for more."""
        more = size - self.size
        budget = self._budget
        if more > 0 and budget.taken + more > budget.most and not budget.make_room(self, more):
            return False
        budget.change(self, more)
        return True

    def move(self, caller: str) -> None:
        """It belongs to another caller, as is known by now."""
        size = self.size
        self.release()
        self.caller = caller
        self._budget.change(self, size)

    def release(self) -> None:
        self._budget.change(self, -self.size)


class Budget:
    """`taken` is what all callers hold of the `most` that there is."""

    def __init__(self, most: int) -> None:
        self.most = most
        self.taken = 0
        self._held: dict[str, int] = {}
        self._parts: dict[str, dict[Part, None]] = {}  # of each caller, the oldest first

    def take(self, caller: str, holder: Holder, size: int = 1) -> Part | None:
        """None: there is no room."""
        part = Part(self, caller, holder)
        return part if part.resize(size) else None

    @property
    def is_shared(self) -> bool:
        """Several callers hold something of it."""
        return len(self._held) > 1

    def is_filled_by(self, caller: str) -> bool:
        """Little is left, and this caller holds most of the rest."""
        return 4 * self.taken > 3 * self.most and 2 * self.held_by(caller) > self.taken

    def held_by(self, caller: str) -> int:
        return self._held.get(caller, 0)

    def change(self, part: Part, more: int) -> None:
        """Only for `Part`."""
        if not more:
            return
        caller = part.caller
        part.size += more
        self.taken += more
        held = self._held[caller] = self._held.get(caller, 0) + more
        if part.size:
            self._parts.setdefault(caller, {})[part] = None
        else:
            del self._parts[caller][part]
        if not held:
            del self._held[caller], self._parts[caller]

    def make_room(self, part: Part, more: int) -> bool:
        """Has others give way until `part` can grow by so much. Returns False if they don't."""
        if more > self.most:
            return False
        wanted = self.held_by(part.caller) + more
        while self.taken + more > self.most:
            largest = max(self._held, key=self._held.__getitem__)
            if wanted > self._held[largest]:
                largest = part.caller
            if not self._gives_way(largest, part, busy=self.held_by(largest) > wanted):
                return False
        return True

    def _gives_way(self, caller: str, but: Part, *, busy: bool) -> bool:
        """Ends one of the caller's parts, if one can be ended. `busy`: even one that is."""
        parts = self._parts.get(caller, {})
        looked_at = [each for each in islice(parts, LOOKS_MAX) if each is not but]
        working = []
        for each in looked_at:
            if not each.holder.is_idle:
                working.append(each)
            elif _ended(each):
                return True
        if busy and any(map(_ended, working)):
            return True
        for each in looked_at:  # the next time, look at others
            parts[each] = parts.pop(each)
        return False


def _ended(part: Part) -> bool:
    if not part.holder.give_way():
        return False
    part.release()
    return True
