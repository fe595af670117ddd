"""Lets a member that is removed finish its clients' requests. No I/O.

Its writes and reads need the leader. So the leader goes on replicating to it, as to a learner that no
membership names, and tells it once its removal is committed. It then stops as it does on SIGTERM.

Its responses count for nothing, since it is no voter. If leadership changes meanwhile, the new leader knows
nothing of it, and it stops at once like a member that was down during its removal (`peers/known_members.py`).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raftkv.levels import WITH_DEPARTURES
from raftkv.model import Membership
from raftkv.raft.core import Core
from raftkv.raft.durability_gate import AT_ONCE
from raftkv.raft.messages import Removed

DEPARTURE_S_MAX: Final = 70.0  # the longest `--drain-seconds`, and the shutdown after it


class Departures:
    """A leader's removed members. Each stays a peer until it falls silent, or for `DEPARTURE_S_MAX`."""

    def __init__(self, core: Core, clock: Callable[[], float]) -> None:
        self._core = core
        self._clock = clock
        self._deadlines: dict[str, float] = {}

    def before_change(self, after: Membership) -> None:
        """Call it on the leader, right before it appends that membership."""
        core = self._core
        for name in core.members.departing.keys() & set(after.names):  # It may return with another disk.
            core.members.release(name)
        if core.committed_membership.level < WITH_DEPARTURES:
            return
        for name in set(core.membership.names).difference(after.names):
            if self._responds(name):
                core.members.retain(name)
                self._deadlines[name] = self._clock() + DEPARTURE_S_MAX

    def membership_changed(self) -> None:
        core, committed = self._core, self._core.committed_membership
        for name in core.members.departing:
            if core.is_leader and committed.member(name) is None:
                core.send(name, Removed(committed), AT_ONCE)

    def tick(self) -> None:
        for name in list(self._core.members.departing):
            if not self._responds(name) or self._clock() > self._deadlines[name]:
                del self._deadlines[name]
                self._core.members.release(name)

    def _responds(self, name: str) -> bool:
        core = self._core
        return core.is_leader and name in core.connected and name in core.replication.reachable
