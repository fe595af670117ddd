"""Fits requests to nodes whose limits are lower than usual. PURE.

The client chooses two parameters by itself: the page size, and how long a node may wait in a long poll.
Lowering either only results in more requests. So when a node rejects a request that has such a parameter, the
client reads that node's limits, and retries with a lower value. A cluster that accepts the defaults is never
asked for its limits.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, Final

from raftkv.client.durations import seconds_text

LIMITS_TTL_S: Final = 60.0  # An operator may raise a limit again while the client runs.

_WAITS: Final = ("timeout", "wait")


class PageSize(int):
    """A `limit` that may be lowered, because its caller continues with the next page."""


class NodeLimits:
    """The lowest limits that nodes have reported lately."""

    def __init__(self) -> None:
        self._lowest: dict[str, int] = {}
        self._known_until = -math.inf

    def are_known(self, now: float) -> bool:
        return now < self._known_until

    def note(self, document: Mapping[str, Any], now: float) -> None:
        """Takes a response of `GET /v1/limits`."""
        if not self.are_known(now):
            self._lowest.clear()
        for limit in document.get("limits", ()):
            name, value = limit["name"], limit["value"]
            self._lowest[name] = min(value, self._lowest.get(name, value))
        self._known_until = now + LIMITS_TTL_S

    def fit(self, fields: Mapping[str, Any]) -> dict[str, Any]:
        """Lowers the page size and the wait in a query or a JSON body to the limits. A wait is 0, or ends
        with "s" or "ms"."""
        fitted = dict(fields)
        for name, value in fields.items():
            if isinstance(value, PageSize):
                fitted[name] = min(value, self._lowest.get("list_items_max", value))
            elif name in _WAITS and value:
                wait_s = float(value.rstrip("ms")) / (1000 if value.endswith("ms") else 1)
                fitted[name] = seconds_text(min(wait_s, self._lowest.get("timeout_seconds_max", wait_s)))
        return fitted
