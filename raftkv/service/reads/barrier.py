"""Freshness requirements, and the read barrier that waits until this node meets them.

Every read is served from the node's own memory, so consistency is only a question of when. A linearizable
read waits until the node has applied all that the leader had committed when the read arrived
(`raft/requests/read_index.py`), unless a read lease proves that it has. A stale read waits only if it
demands a revision that the node has not applied yet. It can also limit the age of the data.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

from raftkv.errors import NotReady, Overloaded, RaftkvError, TooStale
from raftkv.service.consensus import Consensus
from raftkv.system.clock import Deadline
from raftkv.system.futures import callback_for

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


class Reads:
    """Runs the read barriers of one node.

    `in_flight` counts the reads that are waiting for this node's state to be fresh enough.
    """

    def __init__(self, consensus: Consensus, *, in_flight_max: int) -> None:
        self.in_flight = 0
        self._consensus = consensus
        self._in_flight_max = in_flight_max

    async def read_barrier(self, freshness: Freshness, *, deadline: Deadline) -> None:
        """Waits until this node's state is fresh enough. Raises NoLeader, NotReady, TooStale, Draining or
        Overloaded."""
        self._consensus.check_formed()
        if freshness.min_revision is not None:
            await self._wait_for_revision(freshness.min_revision, deadline)
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.read_barrier_soon(freshness, callback_for(future), deadline=deadline)
        await future

    def read_barrier_soon(
        self,
        freshness: Freshness,
        done: Callable[[RaftkvError | None], None],
        *,
        deadline: Deadline,
    ) -> None:
        """Calls `done(None)` once this node's state is fresh enough, which may be before this returns, or
        `done(error)` with NoLeader or NotReady. Does not wait for `min_revision`.

        Raises NoLeader, NotReady, TooStale, Draining or Overloaded, and then `done` is never called.
        """
        if freshness.consistency == "stale":
            self._consensus.check_formed()
            self._check_staleness(freshness)
            done(None)
            return
        if self._consensus.holds_read_lease():
            self._consensus.check_formed()
            done(None)
            return
        if self.in_flight >= self._in_flight_max:
            raise self._overloaded()
        self.in_flight += 1

        def ended(error: RaftkvError | None) -> None:
            self.in_flight -= 1
            done(error)

        try:
            self._consensus.read_soon(ended, deadline=deadline)
        except BaseException:
            self.in_flight -= 1
            raise

    def _overloaded(self) -> Overloaded:
        return Overloaded(
            f"{self.in_flight} reads are already waiting (--reads-in-flight-max {self._in_flight_max}); "
            "try again shortly"
        )

    async def _wait_for_revision(self, revision: int, deadline: Deadline) -> None:
        machine = self._consensus.machine
        if machine.revision >= revision:
            return
        if self.in_flight >= self._in_flight_max:
            raise self._overloaded()
        self.in_flight += 1
        try:
            await self._consensus.wait_revision(revision, deadline=deadline)
        except TimeoutError as error:
            raise NotReady(
                f"this node had applied revision {self._consensus.machine.revision} at the timeout; "
                f"min_revision={revision} was requested"
            ) from error
        finally:
            self.in_flight -= 1

    def _check_staleness(self, freshness: Freshness) -> None:
        if freshness.max_staleness_ms is None:
            return
        staleness_ms = self._consensus.staleness_ms()
        if staleness_ms > freshness.max_staleness_ms:
            raise TooStale(
                f"this node last had all of a leader's writes {staleness_ms:.0f} ms ago; "
                f"max_staleness_ms={freshness.max_staleness_ms} was requested"
            )
