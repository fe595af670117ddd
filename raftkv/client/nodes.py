"""Chooses the node for the next request. PURE."""

from __future__ import annotations


class Nodes:
    """Writes go to the leader if it is one of the endpoints. Everything else goes to one endpoint until that
    fails, and then to the next.

    Requests carry a token, so they go only to the configured endpoints. If the leader has another address, a
    node forwards the writes.
    """

    def __init__(self, endpoints: tuple[str, ...]) -> None:
        self.endpoints = endpoints
        self.leader: str | None = None
        self._at = 0

    @property
    def current(self) -> str:
        return self.endpoints[self._at % len(self.endpoints)]

    def choose(self, *, to_leader: bool) -> str:
        return (self.leader if to_leader else None) or self.current

    def skip_node(self, origin: str) -> None:
        """Fails over from this node, so that the next attempt goes to another one."""
        if self.leader == origin:
            self.leader = None
        if self.current == origin:
            self._at += 1

    def note_leader(self, origin: str) -> None:
        self.leader = origin if origin in self.endpoints else None
