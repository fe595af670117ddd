"""Shares a limit on requests in flight among tokens, so that one token's flood gets no other refused.

One token may use all of a limit. A request in flight can't be evicted, as a connection can
(`raftkv/budget.py`), so the others get in through a *reserve* above the limit. A token may use the reserve as
long as it then holds no more than is left of it. So a token that has filled the limit gets none of it, the
next one at most half, and a third at most half of the rest.

This is the hot path, and it is compiled.
"""

from __future__ import annotations

from typing import Final

RESERVE_DIVISOR: Final = 4  # Half of such a reserve fits the largest write, under the default limits.


class Shares:
    """What each owner holds of `limit`. An owner is the id of a token, or a name for the node itself.

    The user keeps the total, which includes the requests without an owner. Those can't be told apart, so they
    get no reserve, and need not be added here.
    """

    __slots__ = ("_ceiling", "_held", "limit")

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self._ceiling = limit + limit // RESERVE_DIVISOR
        self._held: dict[str, int] = {}  # only the owners that hold something

    def room(self, owner: str, total: int) -> int:
        """Returns how much more the owner may take while all hold `total`. It is 0 or less if nothing."""
        free = self.limit - total
        if not owner:
            return free
        return max(free, (self._ceiling - total - self._held.get(owner, 0)) // 2)

    def add(self, owner: str, amount: int) -> None:
        """Notes what the owner has taken, or given back if `amount` is negative."""
        held = self._held.get(owner, 0) + amount
        if held:
            self._held[owner] = held
        elif amount:
            del self._held[owner]
