"""Chooses the node at which a call begins, from what earlier calls have observed. PURE.

A slow response is no reason to leave a node, because the others may be slower still. The client moves on if
the node fails, if another node responds first, or if calls keep timing out or being cancelled while the node
sends no response at all.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from typing import Final

import msgspec

SUSPECT_SECONDS: Final = 0.05  # A shorter silence says nothing about a node.
AVOIDED_S: Final = 30.0  # how long a leader that did not respond gets its writes through a follower
LATENCY_SAMPLES: Final = 4  # A node counts as slow if this many consecutive responses were.


class _Observations(msgspec.Struct):
    latencies_s: deque[float] = msgspec.field(default_factory=lambda: deque([0.0], LATENCY_SAMPLES))
    responded_at: float = -math.inf
    # The start of the current period in which the node has responded to no request.
    silent_since: float = math.inf
    avoided_until: float = -math.inf


class Nodes:
    """Writes go to the leader if it is one of the endpoints. Everything else goes to one endpoint until that
    fails, and then to the next.

    Requests carry a token, so they go only to the configured endpoints. If the leader has another address, a
    node forwards the writes.
    """

    def __init__(self, endpoints: tuple[str, ...]) -> None:
        self.endpoints = endpoints
        self.leader: str | None = None
        # Until this time, rate-limited calls delay their retries, so that a lease renewal gets through first.
        self.reserved_until = -math.inf
        # When an attempt last failed, and why. That explains the timeout of a call that waited behind it.
        self.last_failure = -math.inf, ""
        self._at = 0
        self._observed: defaultdict[str, _Observations] = defaultdict(_Observations)

    @property
    def current(self) -> str:
        return self.endpoints[self._at]

    def choose(self, *, to_leader: bool) -> str:
        return (self.leader if to_leader else None) or self.endpoints[self._at]

    def in_order(self) -> tuple[str, ...]:
        """Returns all endpoints, beginning with the current one."""
        return self.endpoints[self._at :] + self.endpoints[: self._at]

    def normal_silence_s(self, origin: str) -> float:
        """How long the node may be silent before that is unusual for it."""
        return 2 * min(self._observed[origin].latencies_s)

    def skip_node(self, origin: str, successor: str | None = None) -> None:
        """Fails over from this node to `successor`, or by default to the next endpoint."""
        if self.leader == origin:
            self.leader = None
        if self.current == origin:
            self._at = self.endpoints.index(successor) if successor else (self._at + 1) % len(self.endpoints)

    def avoid(self, origin: str, now: float) -> None:
        """Stops sending writes directly to this node for a while. A leader that this client can't reach may
        continue to lead, and every write would otherwise try it first, and wait."""
        self._observed[origin].avoided_until = now + AVOIDED_S

    def note_result(self, origin: str, sent_at: float, now: float) -> None:
        """Records a response that the node could give only with the help of a quorum."""
        observed = self._observed[origin]
        observed.latencies_s.append(now - sent_at)
        observed.responded_at, observed.silent_since, observed.avoided_until = now, math.inf, -math.inf

    def note_unanswered(self, origin: str, sent_at: float, now: float) -> bool:
        """Records an attempt whose call has timed out or was cancelled, and returns whether the node seems
        paused. The silences of consecutive attempts are added up. Otherwise a caller with a very short
        timeout would never leave that node."""
        observed = self._observed[origin]
        observed.silent_since = min(observed.silent_since, max(sent_at, observed.responded_at))
        return now - observed.silent_since >= max(SUSPECT_SECONDS, self.normal_silence_s(origin))

    def note_leader(self, origin: str, now: float) -> None:
        is_usable = origin in self.endpoints and now >= self._observed[origin].avoided_until
        self.leader = origin if is_usable else None
