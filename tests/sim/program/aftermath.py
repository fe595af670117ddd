"""The oracle for recovery: no refusal outlasts its cause.

The checker of results accepts every refusal, so it can't see a protection that fires wrongly. These checks
can. Every run ends with them, and in the scenario "bursts" the client that caused a load makes them itself.

    recovery   Soon after a load or a fault has ended, every node serves each kind of request at once.
    alarm      No alarm stays.
    lifetime   A connection that has ended is freed. The cycle collector is off during a run.

`World._check_conservation` adds that no budget holds anything for a client that has gone, and `service.py`
that a sick minority does no harm even while it is sick.
"""

from __future__ import annotations

import asyncio
import gc
import json
import random
from collections import Counter
from contextlib import closing, suppress
from typing import TYPE_CHECKING

from raftkv.api.http.http1 import Http1Connection
from raftkv.api.http.http2 import Http2Connection
from raftkv.api.rest.keyspace.watch import WatchStream
from raftkv.node.peers.inbound import InboundConnection
from raftkv.node.peers.outbound import OutboundConnection
from tests.campaigns.plain_http import Connection, NoResponse, NotSent
from tests.model.history import Violation
from tests.model.protocol import Attempt, address_of
from tests.model.store import Delete, Get, Grant, Put, Range, Revoke
from tests.model.workload import Workload, Writer, succeeded
from tests.sim.program.network import BUSY_S_MAX, End
from tests.sim.program.service import is_ready, start_witnesses

if TYPE_CHECKING:
    from tests.sim.program.world import World

TIMEOUT_S = 2.0
ALARM_S = 65.0  # The longest back-off is that of a failed backup, a minute.
# These report what has happened, and docs/reference/guarantees.md says when they end.
LASTING_ALARMS = {"history_cut", "idempotency_full"}
CONNECTIONS = {Http1Connection, Http2Connection, WatchStream, InboundConnection, OutboundConnection}

REST_S = 1.5  # from the end of a burst until its client must be served
LOADED_S_MAX = 0.03  # One iteration of the loop takes up to this long during a burst.
# load -> its number of workers, and for how many seconds they work
LOADS = {"lists": (8, 8.0), "writes": (12, 1.0), "connections": (60, 1.0)}


class Returner(Writer):
    """A client within its limits, which never retries."""

    def __init__(self, workload: Workload, name: str, rng: random.Random) -> None:
        super().__init__(workload, name, rng)
        self._world: World = workload.cluster
        self.abandon_probability = 0.0

    async def work(self) -> None:
        await self._expect_service()
        deadline = self.history.now() + ALARM_S * self._world.pace
        for url in self._world.endpoints:
            while alarms := await self._alarms(url):
                if self.history.now() > deadline:
                    raise Violation("alarm", f"all is well again, but {url} raises {alarms}")
                if any("start or remove it" in alarm["detail"] for alarm in alarms):
                    await self._remove_lost_members(url)
                await asyncio.sleep(self._world.pace)

    async def _remove_lost_members(self, url: str) -> None:
        """Follows the advice of `retention_mismatch`, since a run can end halfway through a replacement."""
        world = self._world
        for name in world.committed.voters:
            if not world.is_member(world.nodes[name]):
                await self.rest.http(Attempt(url, 0.0, 5.0), "DELETE", f"/v1/cluster/members/{name}", {})
                world.counts["lost voters removed"] += 1

    async def _expect_service(self) -> None:
        for url in self._world.endpoints:
            lease = next(self.workload.numbers)
            for operation in (
                Get(Range.prefix("after/")),
                Put(f"after/{lease}", f"{lease};"),
                Grant(lease, 60),
                Revoke(lease),
                Delete(Range.prefix("after/")),
            ):
                call = await self.call(operation, node=url, timeout_s=TIMEOUT_S)
                if not succeeded(call):
                    raise Violation("recovery", f"all is well again, but {url} fails {call}")
        self._world.counts["recovery"] += 1

    async def _alarms(self, url: str) -> list[dict[str, str]]:
        response = await self.rest.http(Attempt(url, 0.0, 5.0), "GET", "/v1/status", {})
        return [alarm for alarm in json.loads(response.body)["alarms"] if alarm["name"] not in LASTING_ALARMS]


class Burster(Returner):
    """Overloads one node, rests, and returns. Other clients begin before its burst, or only afterwards."""

    async def work(self) -> None:
        world = self._world
        load, company = world.shape.plot
        node = self.rng.choice(list(world.nodes.values()))
        url, (workers, lasts_s) = node.member.client_url, LOADS[load]
        while not await is_ready(url):
            await asyncio.sleep(0.05)
        if company == "among_others":
            await start_witnesses(world)
        world.counts[f"burst of {load}"] += 1
        world.record_fault(lasts_s)
        world.record_disruption(node.name, lasts_s + TIMEOUT_S)
        window = world.promises.excuse()
        node.host.busy, node.host.busy_s_max = True, LOADED_S_MAX
        await asyncio.gather(*(self._load(load, url, self.history.now() + lasts_s) for _ in range(workers)))
        node.host.busy_s_max = BUSY_S_MAX
        await asyncio.sleep(REST_S)
        world.promises.end(window)
        if company == "alone":
            await start_witnesses(world)
        await asyncio.sleep(0.3)
        await super().work()
        world.finish_early()

    async def _load(self, load: str, url: str, ends_at: float) -> None:
        with closing(Connection(address_of(url))) as connection:
            while self.history.now() < ends_at:
                with suppress(NotSent, NoResponse):
                    if load == "writes":
                        await self.call(Put("burst", self.value()), node=url, timeout_s=TIMEOUT_S)
                    elif load == "lists":
                        await connection.request("GET", "/v1/kv?consistency=stale", timeout_s=TIMEOUT_S)
                    else:  # The client loses its patience, and opens another connection.
                        target = self.rng.choice(("/v1/watch?prefix=", "/v1/kv/a?min_revision=99999"))
                        await connection.request("GET", target, timeout_s=self.rng.uniform(0.0, 0.5))
                await self.pause(0.1 if load == "connections" else 0.01)


def ended_connections() -> Counter[str]:
    """Counts the connections of running nodes that have ended, and are still in memory."""
    return Counter(
        type(each).__name__ for each in gc.get_objects(0) if type(each) in CONNECTIONS and _has_ended(each)
    )


def _has_ended(connection: object) -> bool:
    transport = getattr(connection, "_transport", None) or getattr(connection, "transport", None)
    if isinstance(transport, End):
        return transport.closed and transport.process.alive
    return hasattr(transport, "_loop") and transport.is_closing() and transport._loop.alive  # a tunnel
