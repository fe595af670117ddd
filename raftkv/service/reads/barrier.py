"""Freshness requirements, and the *read barrier*, which waits until this node meets them.

Every read is served from the node's own memory, so consistency is only a question of when. A linearizable
read waits until the node has applied all that the leader had committed when the read arrived
(`raft/requests/read_index.py`), unless it holds a read lease. A stale read waits only if it demands a
revision that the node has not applied yet. It can also limit the age of the data.

A node *is starting* until it has applied a leader's first commands (`raft/requests/first_commands.py`), which
begin the revision history and the state machine's current rules. That takes a moment in a new cluster, and on
a node that replays its log or opens older data. Meanwhile its keys can be read. Anything else waits, or is
rejected with NotReady.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Literal

from raftkv.errors import NotReady, Overloaded, RaftkvError, TooStale
from raftkv.kv.machine import Machine
from raftkv.service.consensus import Consensus
from raftkv.service.shares import Shares
from raftkv.system.clock import Deadline
from raftkv.system.futures import outcome_of

Consistency = Literal["linearizable", "stale"]


@dataclass(frozen=True, slots=True)
class Freshness:
    """How up to date this node's state must be for a read.

    A `min_revision` or `max_staleness_ms` of None imposes no requirement. `max_staleness_ms` applies only to
    a stale read.
    """

    consistency: Consistency = "linearizable"
    min_revision: int | None = None
    max_staleness_ms: int | None = None


LINEARIZABLE = Freshness()


def is_starting(machine: Machine) -> bool:
    return machine.open_history.has_legacy_rules


def check_started(machine: Machine) -> None:
    """Raises NotReady while the node is starting."""
    if is_starting(machine):
        raise NotReady("this node is still starting; try again shortly")


class Reads:
    """Runs the read barriers of one node.

    `in_flight` counts the reads that are waiting for this node's state to be fresh enough. Its limit is
    shared fairly among owners. An `owner` is the id of the caller's token, empty without one, or `NODE_OWNER`
    for the node's own reads.

    A read without an owner is exempt from the limit while it waits for `min_revision`. Such reads may wait
    for a long time, even after their client has left, and would otherwise cause all other reads to be
    rejected. The connection limit bounds their number.
    """

    def __init__(self, consensus: Consensus, *, in_flight_max: int) -> None:
        self.in_flight = 0
        self._exempt = 0  # how many of the reads in flight are exempt from the limit
        self._consensus = consensus
        self._shares = Shares(in_flight_max)

    async def read_barrier(self, freshness: Freshness, *, deadline: Deadline, owner: str = "") -> None:
        """Waits until this node's state is fresh enough. Raises NoLeader, NotReady, TooStale, Draining or
        Overloaded."""
        self._consensus.check_formed()
        if freshness.min_revision is not None:
            await self._wait_for_revision(freshness.min_revision, deadline, owner)
        await outcome_of(partial(self.read_barrier_soon, freshness, deadline=deadline, owner=owner))

    def read_barrier_soon(
        self,
        freshness: Freshness,
        done: Callable[[RaftkvError | None], None],
        *,
        deadline: Deadline,
        owner: str = "",
    ) -> None:
        """Calls `done(None)` once this node's state is fresh enough, which may be before this returns, or
        `done(error)` with NoLeader or NotReady. Does not wait for `min_revision`.

        Raises NoLeader, NotReady, TooStale, Draining or Overloaded, and then `done` is never called.
        """
        if freshness.consistency == "stale":
            self._consensus.check_readable()
            self._check_staleness(freshness)
            done(None)
            return
        if self._consensus.holds_read_lease():
            self._consensus.check_formed()
            done(None)
            return
        self._admit(owner)

        def ended(error: RaftkvError | None) -> None:
            self._release(owner)
            done(error)

        try:
            self._consensus.read_soon(ended, deadline=deadline)
        except BaseException:
            self._release(owner)
            raise

    def _admit(self, owner: str) -> None:
        """Counts a read that has to wait. Raises Overloaded."""
        shares = self._shares
        if self.in_flight >= shares.limit and shares.available(owner, self.in_flight - self._exempt) <= 0:
            raise Overloaded(
                f"{self.in_flight} reads are already waiting (--reads-in-flight-max {shares.limit}); "
                "try again shortly"
            )
        self.in_flight += 1
        if owner:
            shares.add(owner, 1)

    def _release(self, owner: str) -> None:
        self.in_flight -= 1
        if owner:
            self._shares.add(owner, -1)

    async def _wait_for_revision(self, revision: int, deadline: Deadline, owner: str) -> None:
        machine = self._consensus.machine
        if machine.revision >= revision:
            return
        self._admit(owner)
        exempt = 0 if owner else 1
        self._exempt += exempt
        try:
            await self._consensus.wait_revision(revision, deadline=deadline)
        except TimeoutError as error:
            raise NotReady(
                f"this node did not reach min_revision={revision} in time: it has applied revision "
                f"{self._consensus.machine.revision}. Try again, or try another node"
            ) from error
        finally:
            self._exempt -= exempt
            self._release(owner)

    def _check_staleness(self, freshness: Freshness) -> None:
        if freshness.max_staleness_ms is None:
            return
        staleness_ms = self._consensus.staleness_ms()
        if staleness_ms > freshness.max_staleness_ms:
            raise TooStale(
                f"this node's data may be {staleness_ms:.0f} ms old, which exceeds "
                f"max_staleness_ms={freshness.max_staleness_ms}; try another node"
            )
