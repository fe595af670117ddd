"""Whether the clients that are connected to this node should keep using it. This is not readiness: a node
with an expired certificate, for example, is not ready, but still serves its open connections."""

from __future__ import annotations

import asyncio
from typing import Literal

State = Literal["serving", "cut_off", "stopping"]


class Availability:
    """The server sets the state, and gRPC's health watches report it."""

    def __init__(self) -> None:
        self.state: State = "cut_off"  # until the node has reached a leader
        self._changed = asyncio.Event()

    def enter(self, state: State) -> None:
        """Does nothing once the node is stopping."""
        if self.state not in (state, "stopping"):
            self.state = state
            self._changed.set()
            self._changed.clear()

    async def wait_while(self, *states: State) -> None:
        while self.state in states:
            await self._changed.wait()
