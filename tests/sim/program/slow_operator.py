"""What happens in a run of `slow_world.py`, and its two oracles.

*Progress*: elections, reads, writes and catch-ups finish within a small multiple of the round trips, syncs
and bytes that they need. *No false alarm*: without a fault, no node exits or is unready, no connection
between members ends, no lock is lost, and the leader stays. `World.node_ended` checks the exits.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import itertools
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import TYPE_CHECKING
from unittest import mock

from tests.campaigns.plain_http import Connection
from tests.model.history import Violation
from tests.model.protocol import address_of
from tests.model.store import Get, KeepAlive, Lock, Operation, Put, Range
from tests.model.workload import Workload, Writer, succeeded
from tests.sim.program.node import Node

if TYPE_CHECKING:
    from tests.sim.program.slow_world import SlowWorld

EPISODES = (
    "hold_lock",
    "stop_leader",
    "kill_leader",
    "hand_over",
    "reboot",
    "partition",
    "catch_up",
    "fill_links",
    "flaky_store",
)
POLL_S = 0.05
TIMEOUT_S = 30.0  # of a request, so long that only the oracle's own limit matters
OUTAGE_S = 20.0
LINK_SHARE_MIN = 0.7  # of the bandwidth, for a snapshot
HEARTBEAT_BYTES_PER_S = 4_000  # with pings, reports and marks


class SlowOperator(Writer):
    def __init__(self, workload: Workload, name: str, rng: random.Random) -> None:
        super().__init__(workload, name, rng)
        self._world: SlowWorld = workload.cluster
        self._conditions = self._world.conditions
        self._nodes = list(self._world.nodes.values())

    async def work(self) -> None:
        await self._await_service("the start", self._start_s + self._election_s)
        await self._probe()
        await getattr(self, f"_{self._conditions.episode}")()
        with self._no_false_alarm():
            await self._probe()

    # --- how long things may take ---------------------------------------------------------------------------

    def _time_s(self, fixed_s: float, *, trips: int, syncs: int = 0, size_bytes: float = 0) -> float:
        given = self._conditions
        return fixed_s + trips * given.round_trip_s + syncs * given.sync_s + size_bytes / given.bytes_per_s

    @property
    def _election_s(self) -> float:
        """Up to two attempts, each with a timeout, a pre-vote, and the syncs of a term and two votes. Then
        the no-op and the leader's first commands."""
        return self._time_s(2.5, trips=8, syncs=10)

    @property
    def _start_s(self) -> float:
        """A lookup, opening the journal, and a handshake in each direction."""
        return self._time_s(2.0 + self._conditions.lookup_s, trips=8, syncs=3)

    # --- episodes -------------------------------------------------------------------------------------------

    async def _hold_lock(self) -> None:
        lease, ttl_s = next(self.workload.numbers), 10
        await self._request(Lock("lock", lease, ttl_s), self._leader, TIMEOUT_S)
        with self._no_false_alarm():
            self._world.slow_down()
            for node in self.rng.choices(self._nodes, k=4):
                await asyncio.sleep(ttl_s / 3)
                await self._request(KeepAlive(lease), node, self._time_s(0.3, trips=6, syncs=4))

    async def _stop_leader(self) -> None:
        await self._replace_leader(Node.stop)

    async def _kill_leader(self) -> None:
        await self._replace_leader(lambda node: node.end(power_cut=self.rng.random() < 0.5))

    async def _replace_leader(self, end: Callable[[Node], None]) -> None:
        await self._settle()
        leader = self._leader
        leader.is_held = True
        end(leader)
        await self._await_service("an election", self._election_s)
        await self._probe()
        await self._until("a shutdown", 10.0, lambda: leader.process is None)
        await self._restart(leader)

    async def _hand_over(self) -> None:
        await self._settle()
        async with self._repeating(lambda: self._write(self._nodes[0], 0, self._election_s), pause_s=0.3):
            await asyncio.sleep(1.0)
            leader = self._leader
            term, status = leader.term, await self._status_of(leader, "POST", "/v1/cluster/leader", b"{}")
            if status != 200 or leader.term == term:
                raise Violation("progress", f"a handover ended with status {status}")
            await self._await_service("a handover", self._election_s)

    async def _reboot(self) -> None:
        await self._settle()
        node = self._follower()
        node.end(power_cut=True)
        await asyncio.sleep(self.rng.choice((0.2, OUTAGE_S, OUTAGE_S)))
        await self._restart(node)

    async def _partition(self) -> None:
        await self._settle()
        paths = list(itertools.permutations(self._world.nodes, 2))
        self._world.network.cut(paths)
        outage = asyncio.sleep(OUTAGE_S + self.rng.uniform(0.0, 5.0))
        await asyncio.gather(outage, *map(self._check_unready, self._nodes))
        self._world.network.heal(paths)
        await self._await_service("the end of a partition", self._election_s + self._time_s(0.5, trips=6))

    async def _check_unready(self, node: Node) -> None:
        """Patience with a slow node must not delay the response of one that is cut off."""
        await asyncio.sleep(0.5)  # A read lease has ended by then.
        began = self._world.scheduler.now
        status = await self._status_of(node, "GET", "/readyz")
        if (seconds := self._world.scheduler.now - began) > 1.3 or status != 503:
            raise Violation("progress", f"{node.name} is cut off, and responds {status} in {seconds:.2f} s")

    async def _catch_up(self) -> None:
        """A member fetches a snapshot, in half of the runs while writes take half of the bandwidth."""
        leader, node, bytes_per_s = self._leader, self._follower(), self._conditions.bytes_per_s
        node.is_held = True
        node.end(power_cut=False)
        await asyncio.sleep(1.5)
        for number in range(60):
            size_bytes = int(min(bytes_per_s, 600_000)) if number < 10 else 0
            await self._request(Put(f"data/{number}", self._value(size_bytes)), leader, TIMEOUT_S)
        await self._settle()
        leader, began = self._leader, self._world.scheduler.now
        load_bytes = self.rng.choice((0, int(min(bytes_per_s / 2, 100_000))))
        node.is_held = False
        node.start()
        async with self._repeating(lambda: self._write(leader, load_bytes, TIMEOUT_S), pause_s=1.0):
            await self._until(
                "a connection", self._start_s, lambda: node.formed and node.core.leader in node.core.connected
            )
            await self._until("an offer", self._start_s, lambda: node.formed and node.engine.catch_up.running)
            if self._should_step_aside(leader):  # It may have waited for this member to return.
                await self._until("stepping aside", self._election_s, lambda: self._world.leader)
            with self._no_false_alarm():
                while not node.engine.catch_up.installed:  # A new leader sends its own snapshot.
                    await self._check_transfer(node)
            backlog_bytes = load_bytes * (self._world.scheduler.now - began)
            limit_s = self._time_s(2.0, trips=12, syncs=6, size_bytes=3 * backlog_bytes)
            # The log resumes once the member has synced the snapshot, even if it lacks only an entry or two.
            position, sync_s = node.engine.wal.position, self._time_s(0.3, trips=0, syncs=2)
            await asyncio.gather(
                self._await_service("the log after a snapshot", limit_s),
                self._until(
                    "a snapshot's sync", sync_s, lambda: node.engine.wal.durable_position >= position
                ),
            )
        last_index, limit_s = leader.core.commit_index, self._time_s(0.3, trips=2, size_bytes=2 * load_bytes)
        await self._until("the last two writes", limit_s, lambda: node.core.last_applied >= last_index)

    async def _check_transfer(self, node: Node) -> None:
        catch_up, fetch = node.engine.catch_up, node.engine.catch_up._fetch
        link, size_bytes = self._world.network.links[fetch.peer, node.name], fetch.manifest.bytes
        before, sent, end = link.carried_bytes, 0, catch_up._end

        def count_and_end(ended: object) -> None:
            """The next poll would also count the log entries that follow the snapshot."""
            nonlocal sent
            sent = link.carried_bytes - before
            end(ended)

        limit_s = self._time_s(1.0, trips=8, size_bytes=size_bytes / LINK_SHARE_MIN)
        with mock.patch.object(catch_up, "_end", count_and_end):
            await self._until(
                f"a snapshot of {size_bytes} bytes", limit_s, lambda: catch_up._fetch is not fetch
            )
        self._world.log(f"{sent} bytes were sent for it")
        if sent > 1.1 * size_bytes + HEARTBEAT_BYTES_PER_S * limit_s:
            raise Violation("progress", f"{sent} bytes were sent for a snapshot of {size_bytes}")
        if not catch_up.installed and self._leader.name == fetch.peer:
            raise Violation("progress", "a transfer was given up")

    async def _fill_links(self) -> None:
        """Four clients write large values through one node, and every node must still serve."""
        await self._settle()
        size_bytes = int(min(self._conditions.bytes_per_s * self.rng.uniform(0.2, 0.4), 500_000))
        node = self.rng.choice((self._leader, self._follower()))
        pause_s = 0.0 if self._conditions.bytes_per_s < 1e7 else 2.0  # A fast link is too costly to fill.
        async with contextlib.AsyncExitStack() as stack:
            stack.enter_context(self._no_false_alarm())
            for _ in range(4):
                writes = self._repeating(lambda: self._write(node, size_bytes, TIMEOUT_S), pause_s=pause_s)
                await stack.enter_async_context(writes)
            await asyncio.sleep(1.0)
            await self._probe(queue_bytes=2 * 4 * size_bytes)

    async def _flaky_store(self) -> None:
        """The store fails for all nodes alike, but for each at other moments."""
        await self._settle()
        with self._no_false_alarm():
            for second in range(40):
                for node in self._nodes:  # At first, chance could make it look like one node's fault.
                    node.host.reaches_store = second > 2 and self.rng.random() < 0.3
                await asyncio.sleep(1.0)

    # --- oracles --------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def _no_false_alarm(self) -> Iterator[None]:
        leader, term = self._leader, self._leader.term
        links = [
            connector.link.transport
            for node in self._running
            for connector in node.raft._links.transport._connectors.values()
            if connector.link is not None and connector.link.transport.peer.process.alive
        ]
        yield
        if ended := [link for link in links if link.closed]:
            raise Violation("false alarm", f"healthy connections were closed: {ended}")
        if not self._should_step_aside(leader) and (leader.term != term or not leader.is_leader):
            raise Violation("false alarm", f"{leader.name} has lost its office without a fault")

    def _should_step_aside(self, leader: Node) -> bool:
        return leader.host.sync_s > 0.45 and any(node.host.sync_s < 0.55 for node in self._nodes)

    async def _probe(self, queue_bytes: int = 0) -> None:
        """Each node must write, read and be ready, at the first attempt."""
        handover_s = self._election_s if self._should_step_aside(self._leader) else 0.0

        async def probe(node: Node) -> None:
            write_s = self._time_s(0.3 + handover_s, trips=4, syncs=4, size_bytes=queue_bytes)
            await self._write(node, 0, write_s)
            read_s = self._time_s(0.4 + handover_s, trips=3, size_bytes=queue_bytes)
            await self._request(Get(Range.key("small")), node, read_s)
            if await self._status_of(node, "GET", "/readyz") != 200 and not handover_s:
                raise Violation("false alarm", f"{node.name} serves, but is not ready")

        await asyncio.gather(*map(probe, self._running))

    async def _request(self, operation: Operation, node: Node, limit_s: float) -> None:
        began, client = self._world.scheduler.now, Writer(self.workload, self.name, self.rng)
        client.abandon_probability = 0.0
        client.grpc.outlasts_goaway = True  # A node sends GOAWAY during an election that takes seconds.
        if isinstance(operation, Put) and operation.key != "small":
            client.protocols = [client.rest]  # The model's gRPC client sends only small messages.
        with contextlib.closing(client):
            call = await client.call(operation, node=node.member.client_url, timeout_s=TIMEOUT_S)
        what, seconds = f"{type(operation).__name__} at {node.name}", self._world.scheduler.now - began
        if not succeeded(call):
            raise Violation("progress", f"{what} failed after {seconds:.2f} s: {str(call)[-200:]}")
        if seconds > limit_s:
            raise Violation("progress", f"{what} took {seconds:.2f} s instead of {limit_s:.2f}")
        if client.grpc.received_goaway:
            self._world.counts["response after GOAWAY"] += 1

    async def _await_service(self, what: str, limit_s: float) -> None:
        """Waits until all running nodes follow one of them, and have applied all but its latest entries."""

        def serves(node: Node) -> bool:
            leader = self._world.leader
            if leader is None or leader.is_held or not node.formed or node.core.leader != leader.name:
                return False
            is_linked = node is leader or leader.name in node.core.connected
            return is_linked and node.core.last_applied > max(
                leader.core.noop_index, leader.core.commit_index - 2
            )

        await self._until(what, limit_s, lambda: all(map(serves, self._running)))

    async def _until(self, what: str, limit_s: float, condition: Callable[[], object]) -> None:
        began = self._world.scheduler.now
        while not condition():
            if self._world.scheduler.now - began > limit_s:
                raise Violation("progress", f"{what} took more than {limit_s:.2f} s")
            await asyncio.sleep(POLL_S)
        self._world.log(f"{what} took {self._world.scheduler.now - began:.2f} s of {limit_s:.2f}")

    # --- steps ----------------------------------------------------------------------------------------------

    async def _settle(self) -> None:
        """Begins the conditions, and lets a leader whose disk is the slow one step aside."""
        with self._no_false_alarm():
            self._world.slow_down()
            await self._probe()
        if self._should_step_aside(self._leader):
            async with self._repeating(lambda: self._write(self._running[0], 0, TIMEOUT_S), pause_s=0.1):
                await asyncio.sleep(8.0)
            await self._await_service("stepping aside", self._election_s)

    async def _restart(self, node: Node) -> None:
        node.is_held = False
        node.start()
        noticed_s = 2.5  # The others may still be waiting for the previous process to respond.
        await self._await_service("a restart", self._start_s + noticed_s)

    @contextlib.asynccontextmanager
    async def _repeating(self, act: Callable[[], Awaitable[None]], *, pause_s: float) -> AsyncIterator[None]:
        ended = asyncio.Event()

        async def repeat() -> None:
            while not ended.is_set():
                await asyncio.gather(act(), asyncio.sleep(pause_s))

        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(repeat())
            yield
            ended.set()

    async def _write(self, node: Node, size_bytes: int, limit_s: float) -> None:
        await self._request(Put("large" if size_bytes else "small", self._value(size_bytes)), node, limit_s)

    def _value(self, size_bytes: int) -> str:
        """It is random, so that a snapshot can hardly compress it."""
        filling = base64.b64encode(self.rng.randbytes(size_bytes * 3 // 4)).decode()
        return f"{next(self.workload.numbers):06};{filling}"

    async def _status_of(self, node: Node, method: str, path: str, body: bytes = b"") -> int:
        headers = {"Content-Type": "application/json"} if body else {}
        with contextlib.closing(Connection(address_of(node.member.client_url))) as connection:
            return (await connection.request(method, path, headers, body, timeout_s=TIMEOUT_S)).status

    @property
    def _running(self) -> list[Node]:
        return [node for node in self._nodes if not node.is_held]

    @property
    def _leader(self) -> Node:
        if self._world.leader is None:
            raise Violation("false alarm", "there is no leader, although nothing has failed")
        return self._world.leader

    def _follower(self) -> Node:
        return self.rng.choice([node for node in self._nodes if node is not self._leader])
