"""Keeps a handover or a restart from ending the watches of etcd's clients.

A client that sends the metadata `hasleader` gives up for good when it is told "no leader", and every client
gives up on a watch that is cancelled. Watches are reopened exactly when a node stops or starts, so they often
arrive in the moment between two leaders, or at a node that has not applied its log yet.
"""

from __future__ import annotations

import asyncio
from typing import Final

from raftkv.errors import NoLeader, NotReady, Overloaded
from raftkv.etcd.errors import STALE_MEMBER, Refused
from raftkv.service.kv_service import KVService
from raftkv.service.reads import LINEARIZABLE
from raftkv.system.clock import deadline_in, seconds_until

WAIT_S: Final = 3.0  # an election takes less, even if its first round fails
RETRY_S: Final = 0.05


def wants_leader(hasleader: str | None) -> bool:
    """Reads the value of the metadata. If it was sent several times, the first counts, as in etcd."""
    return hasleader is not None and hasleader.partition(",")[0] == "true"


async def wait_until_current(service: KVService, *, wants_leader: bool) -> None:
    """Waits up to `WAIT_S` for this node to be up to date, before a stream creates its watches.

    As in etcd, a node without a leader still serves a stream that does not require one. Raises NoLeader, or
    an error after which the client tries another node."""
    deadline = deadline_in(WAIT_S)
    while seconds_until(deadline):
        try:
            await service.read_barrier(LINEARIZABLE, deadline=deadline)
        except (NoLeader, NotReady, Overloaded):
            if not service.consensus.expects_leader:
                break
            await asyncio.sleep(RETRY_S)
        else:
            return
    if wants_leader and not service.consensus.expects_leader:
        raise NoLeader("the stream requires a leader, and this node knows none")
    if service.machine.history.window is None:  # the entry that begins the history is not applied yet
        raise Refused(STALE_MEMBER)
