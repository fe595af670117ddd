"""A node whose disk belongs to no cluster yet. It has no engine, so it can only say what it waits for."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import NoReturn

from raftkv.errors import NotReady
from raftkv.raft.status import Leadership, NodeStatus
from raftkv.system.clock import Deadline


class NoEngine:
    """Takes the place of the `Engine` on the path of a request, and rejects the request with NotReady."""

    forwards_writes = False
    leadership_moves = False

    def __init__(self, why_not_formed: Callable[[], str]) -> None:
        self._why_not_formed = why_not_formed

    def holds_read_lease(self) -> bool:
        return False

    def reject(self, *request: object) -> NoReturn:
        raise NotReady(self._why_not_formed())

    propose = forward = read_index = reject


class FormingMember:
    """Has the part of `RunningMember`'s interface that makes sense without an engine."""

    disk_space = None
    last_index = 0
    inherited_index = 0
    expects_leader = True

    def __init__(self, why_not_formed: Callable[[], str]) -> None:
        self.engine = NoEngine(why_not_formed)
        self.why_not_ready = why_not_formed

    def leadership(self) -> Leadership:
        return Leadership(role="follower", term=0, leader=None, leader_url=None)

    def add_status(self, status: NodeStatus) -> NodeStatus:
        return status

    def log_time_ms(self) -> int:
        return 0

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
