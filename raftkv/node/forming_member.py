"""A node whose disk belongs to no cluster yet. It has no engine, so it can only say what it waits for."""

from __future__ import annotations

import math
from collections.abc import Callable

from raftkv.errors import NotReady
from raftkv.raft.engine import Engine
from raftkv.raft.status import NodeStatus
from raftkv.system.clock import Deadline


class FormingMember:
    """Has the part of `RunningMember`'s interface that makes sense without an engine."""

    formed = False  # Check this before reading `engine`, unless NotReady is the right response.
    disk_space = None
    leadership_moves = False

    def __init__(self, why_not_formed: Callable[[], str]) -> None:
        self._why_not_formed = why_not_formed

    @property
    def engine(self) -> Engine:
        """Raises NotReady, which rejects every request that needs the engine."""
        raise NotReady(self._why_not_formed())

    def why_not_ready(self) -> str:
        return self._why_not_formed()

    def complete(self, status: NodeStatus) -> NodeStatus:
        return status

    def staleness_ms(self) -> float:
        return math.inf

    def tick(self) -> None:
        """Does nothing, because the links drive the forming."""

    def drain(self) -> None:
        """Does nothing, because this node accepts no writes yet."""

    def halt(self) -> None:
        """Does nothing, because there is no engine to stop."""

    async def wait_for_leader(self, *, deadline: Deadline) -> None:
        """Returns at once, because no election is under way."""

    async def hand_over(self) -> None:
        """Returns at once, because this node does not lead."""

    async def leave(self, timeout_s: float) -> None:
        """Returns at once, because this node has accepted no writes."""
