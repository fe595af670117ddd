"""Shares a limit on requests in flight among tokens, so that one token's flood can't block another.

One token may use all of a limit. Beyond the limit, **a token is rejected only if it would hold more than its
equal share**: the limit divided by the number of tokens with requests in flight. So only the largest holders
are rejected, and a token with nothing in flight can always send a small request. An administrator can
therefore still revoke the tokens that flood the node. The node's own requests, such as probes, count as one
more token.

Unlike a connection (`raftkv/budget.py`), a request in flight can't be aborted to make space. So a new token's
share is admitted on top of the limit, until the requests of the larger holders end. If none ends, the second
token adds half of the limit, the third a third, and so on. That sum grows only with the logarithm of the
number of tokens. For a limit in bytes, it would still be too much memory, so only a quarter of such a limit
is divided into shares (`BYTES_DIVISOR`).

For example, with a limit of 100 requests, token A alone may hold all 100. Token B then arrives, and may still
take 50. A is rejected until it holds fewer than 50, or until both together hold fewer than 100. This is not a
rate limit, and nothing waits here: a request is admitted or rejected immediately.

This is the hot path, and it is compiled with mypyc.
"""

from __future__ import annotations

from typing import Final

BYTES_DIVISOR: Final = 4


class Shares:
    """How much of `limit` each owner holds. An owner is the id of a token, or a name for the node itself. The
    fair share is `limit // divisor`, divided by the number of owners.

    The calling code tracks the total, which includes the requests without an owner. Those can't be told
    apart, so they get no share, and need not be added here.
    """

    __slots__ = ("_held", "_shared", "limit")

    def __init__(self, limit: int, divisor: int = 1) -> None:
        self.limit = limit
        self._shared = limit // divisor
        self._held: dict[str, int] = {}  # only the owners that hold something

    def available(self, owner: str, total: int) -> int:
        """Returns how much more the owner may take while `total` is in use. The result may be negative."""
        free = self.limit - total
        if not owner:
            return free
        held = self._held.get(owner, 0)
        owners = len(self._held) if held else len(self._held) + 1
        return max(free, max(1, self._shared // owners) - held)

    def add(self, owner: str, amount: int) -> None:
        """Notes what the owner has taken, or given back if `amount` is negative."""
        held = self._held.get(owner, 0) + amount
        if held:
            self._held[owner] = held
        elif amount:
            del self._held[owner]
