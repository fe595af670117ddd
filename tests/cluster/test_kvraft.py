"""Clients append, put and get on real nodes with unlimited retries, under lossy links, partitions and
crashes.

The scenarios are those of the kvraft lab of MIT's course 6.824, reimplemented for this store. Every write
carries an idempotency key and is retried until it gets a response, so in the end each one must have taken
effect exactly once, and each client's appends appear in the order that it sent them. Every history must be
linearizable.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from random import Random

import pytest

from cluster.local import find_base_port
from tests.campaigns.network import HUB_ADDRESS, Network, both_ways
from tests.campaigns.plain_http import Connection
from tests.campaigns.traffic import PatientTraffic
from tests.cluster.unreliable import unreliable_endpoints
from tests.model.patient import PatientClient
from tests.model.protocol import address_of
from tests.model.store import Append, Get, Put, Range
from tests.model.workload import KEYS, succeeded
from tests.support.local_cluster import LocalCluster
from tests.support.needs import has

WORK_SECONDS = 4.0
CALM_SECONDS = 0.5
OPERATIONS_MIN = 50  # the minimum for a meaningful run
SHORT_WAIT_SECONDS = 1.5  # longer than an election, so a majority would have committed by then


class World:
    """A ready cluster, its clients and their recorded history."""

    def __init__(
        self, cluster: LocalCluster, links: Network | None, urls: dict[str, str], random: Random
    ) -> None:
        """Clients reach the nodes at `urls`, which may be those of proxies."""
        self.cluster = cluster
        self.links = links
        self.random = random
        self.traffic = PatientTraffic(list(urls.values()), seed=random.getrandbits(32))
        self._urls = urls

    def client(self, entries: Sequence[str] = ()) -> PatientClient:
        client = self.traffic.client([self._urls[name] for name in entries])
        client.attempt_s = 1.0
        return client

    async def leader(self) -> str:
        return await asyncio.to_thread(self.cluster.wait_leader)

    async def ready(self) -> None:
        await asyncio.to_thread(self.cluster.wait_ready)

    async def check(self) -> None:
        await self.traffic.check(self.cluster.api_urls())


async def append(client: PatientClient) -> bool:
    return succeeded(await client.call(Append(KEYS[0], client.value())))


@asynccontextmanager
async def running_world(
    directory: Path, *, nodes: int = 3, unreliable: bool = False, extra_args: Sequence[str] = ()
) -> AsyncIterator[World]:
    """Runs a cluster in network namespaces if possible, or else on loopback without partitions."""
    random = Random(str(directory.name))
    names = [f"n{number}" for number in range(1, nodes + 1)]
    async with AsyncExitStack() as stack:
        links: Network | None = None
        if has("namespaces"):
            links = stack.enter_context(Network(names))
            stack.enter_context(links.entered())
        cluster = stack.enter_context(
            LocalCluster(
                directory,
                nodes=nodes,
                base_port=8400 if links else find_base_port(nodes),
                hosts=links.addresses if links else None,
                command_prefix={name: links.command_prefix(name) for name in names} if links else None,
                extra_args=extra_args,
            )
        )
        addresses = {name: address_of(cluster.api_url(name)) for name in names}
        if unreliable:
            host = HUB_ADDRESS if links else "127.0.0.1"
            addresses = await stack.enter_async_context(unreliable_endpoints(addresses, host, random))
        urls = {name: f"http://{host}:{port}" for name, (host, port) in addresses.items()}
        world = World(cluster, links, urls, random)
        stack.callback(world.traffic.close)
        cluster.start_all()
        await world.ready()
        await world.traffic.begin()
        yield world


# --- load under each scenario's faults ----------------------------------------------------------------------


@dataclass(frozen=True)
class Scenario:
    name: str
    clients: int
    nodes: int = 3
    unreliable: bool = False
    partitions: bool = False
    restarts: bool = False
    snapshots: bool = False


ALL_FAULTS = Scenario(
    "snapshots-and-all-together", 5, unreliable=True, partitions=True, restarts=True, snapshots=True
)
FEWER_FAULTS = [  # to narrow down a failure
    Scenario("one-client", 1),
    Scenario("many-clients", 5),
    Scenario("unreliable-links-many-clients", 5, unreliable=True),
    Scenario("partitions-one-client", 1, partitions=True),
    Scenario("partitions-many-clients-five-nodes", 5, nodes=5, partitions=True),
    Scenario("restarts-of-all-one-client", 1, restarts=True),
    Scenario("restarts-of-all-many-clients", 5, restarts=True),
    Scenario("unreliable-links-and-restarts", 5, unreliable=True, restarts=True),
    Scenario("partitions-and-restarts", 5, partitions=True, restarts=True),
    Scenario("all-together", 5, unreliable=True, partitions=True, restarts=True),
    Scenario("snapshots-and-restarts", 5, restarts=True, snapshots=True),
]
SNAPSHOT_OFTEN = ("--snapshot-entries-max", "50")


@pytest.mark.needs("namespaces")
@pytest.mark.parametrize(
    "scenario",
    [ALL_FAULTS, *(pytest.param(fault, marks=pytest.mark.soak) for fault in FEWER_FAULTS)],
    ids=lambda scenario: scenario.name,
)
async def test_appends_apply_exactly_once_and_history_is_linearizable(
    scenario: Scenario, tmp_path: Path
) -> None:
    extra_args = SNAPSHOT_OFTEN if scenario.snapshots else ()
    async with running_world(
        tmp_path, nodes=scenario.nodes, unreliable=scenario.unreliable, extra_args=extra_args
    ) as world:
        async with world.traffic.running([world.client() for _ in range(scenario.clients)]):
            await _inject_faults(world, scenario)
            await until(partial(_is_enough, world, compacted=scenario.snapshots))
        await world.check()


async def _is_enough(world: World, *, compacted: bool) -> bool:
    """Returns whether the run has done enough. With `compacted`, every node must have compacted its log."""
    statuses = await asyncio.to_thread(world.cluster.statuses) if compacted else {}
    shortened = (status is not None and status["journal"]["first_index"] > 1 for status in statuses.values())
    return len(world.traffic.history.calls) >= OPERATIONS_MIN and all(shortened)


async def _inject_faults(world: World, scenario: Scenario) -> None:
    """Injects faults for the scenario's duration, then heals everything and runs a little longer."""
    end = time.monotonic() + WORK_SECONDS
    while time.monotonic() < end:
        if scenario.partitions:
            await _partition_for_a_while(world)
        else:
            await asyncio.sleep(1.0)
        if scenario.restarts:
            world.cluster.kill_all()
            await asyncio.sleep(world.random.uniform(0, 0.5))
            world.cluster.start_all()
            await asyncio.sleep(2.0)  # Some rounds recover, and others are killed during the election.
    if world.links is not None:
        world.links.heal()
    await world.ready()
    await asyncio.sleep(CALM_SECONDS)


async def _partition_for_a_while(world: World) -> None:
    assert world.links is not None
    for _ in range(3):
        side = [name for name in world.cluster.names if world.random.random() < 0.5]
        world.links.cut(both_ways(side, [name for name in world.cluster.names if name not in side]))
        await asyncio.sleep(world.random.uniform(0.3, 1.5))


# --- one partition, step by step ----------------------------------------------------------------------------


@pytest.mark.needs("namespaces")
async def test_progress_in_the_majority_and_none_in_the_minority(tmp_path: Path) -> None:
    async with running_world(tmp_path, nodes=5) as world:
        assert world.links is not None
        leader = await world.leader()
        others = [name for name in world.cluster.names if name != leader]
        minority, majority = [leader, others[0]], others[1:]
        anyone = world.client()
        await append(anyone)

        world.links.cut(both_ways(minority, majority))
        lonely = world.client(entries=minority)
        reader = world.client(entries=minority)
        stuck_write = asyncio.create_task(append(lonely))
        stuck_read = asyncio.create_task(reader.call(Get(Range.key(KEYS[0]))))
        happy = world.client(entries=majority)
        for _ in range(5):
            assert await append(happy)
        assert succeeded(await happy.call(Get(Range.key(KEYS[0]))))
        done, _ = await asyncio.wait((stuck_write, stuck_read), timeout=SHORT_WAIT_SECONDS)
        assert done == set(), "the minority responded"

        world.links.heal()
        assert await stuck_write
        assert succeeded(await stuck_read)
        await world.check()


@pytest.mark.needs("namespaces")
async def test_partitioned_leader_steps_down_without_acknowledging_its_tail(tmp_path: Path) -> None:
    """The old leader accepts a write that it cannot commit. The writes of the majority survive."""
    async with running_world(tmp_path) as world:
        assert world.links is not None
        leader = await world.leader()
        others = [name for name in world.cluster.names if name != leader]
        before = world.client()
        await append(before)
        world.links.cut(both_ways([leader], others))
        lonely = world.client(entries=[leader])
        stuck = asyncio.create_task(append(lonely))
        happy = world.client(entries=others)
        for _ in range(3):
            await append(happy)
        await until(lambda: _role_is_not(world, leader, "leader"))
        assert not stuck.done()
        world.links.heal()
        assert await stuck
        await world.check()


@pytest.mark.needs("namespaces")
async def test_an_open_batch_reads_nothing_stale_from_a_deposed_leader(tmp_path: Path) -> None:
    async with running_world(tmp_path) as world:
        assert world.links is not None
        leader = await world.leader()
        others = [name for name in world.cluster.names if name != leader]
        await append(world.client())
        is_replaced = asyncio.Event()

        async def gets() -> AsyncIterator[bytes]:
            line = json.dumps({"op": "get", "key": KEYS[0]}).encode() + b"\n"
            yield line
            await is_replaced.wait()
            yield line * 3

        connection = Connection(address_of(world.cluster.api_url(leader)))
        headers = {"Content-Type": "application/x-ndjson"}
        async with aclosing(connection.stream("POST", "/v1/batch", headers, gets())) as chunks:
            assert json.loads((await anext(chunks))[1])["status"] == 200
            world.links.cut(both_ways([leader], others))
            assert await append(world.client(entries=others))
            is_replaced.set()
            later = b"".join([chunk async for _, chunk in chunks]).splitlines()
        assert {json.loads(line).get("outcome") for line in later} == {"not_applied"}


@pytest.mark.needs("namespaces")
@pytest.mark.parametrize("direction", ["deaf", "mute"])
async def test_one_way_partition_of_the_leader_does_not_stop_the_cluster(
    direction: str, tmp_path: Path
) -> None:
    async with running_world(tmp_path) as world:
        assert world.links is not None
        leader = await world.leader()
        others = [name for name in world.cluster.names if name != leader]
        world.links.cut({(other, leader) if direction == "deaf" else (leader, other) for other in others})
        client = world.client(entries=others)
        for _ in range(5):
            await append(client)
        world.links.heal()
        await world.check()


async def _role_is_not(world: World, name: str, role: str) -> bool:
    status = await asyncio.to_thread(world.cluster.status, name)
    return status is not None and status["role"] != role


async def until(condition: Callable[[], Awaitable[bool]], timeout_s: float = 120.0) -> None:
    deadline = time.monotonic() + timeout_s
    while not await condition():
        assert time.monotonic() < deadline, f"timed out after {timeout_s} s"
        await asyncio.sleep(0.05)


# --- snapshots ----------------------------------------------------------------------------------------------

LOG_BYTES_MAX = 8 << 20  # half a segment of the journal, which is preallocated whole
VALUE_BYTES = 32 << 10
WATCH_EVERY = 8  # values per client between checks, which take longer than a write
SNAPSHOT_BY_SIZE = ("--snapshot-log-bytes-max", str(LOG_BYTES_MAX))


async def _write_bulk(world: World, total_bytes: int, watch: Callable[[], None]) -> None:
    """Overwrites a few keys with large values, so that the journal grows but the state does not."""
    count = total_bytes // VALUE_BYTES

    async def run_client(client: PatientClient, key: str, times: int) -> None:
        for number in range(times):
            await client.call(Put(key, client.value().ljust(VALUE_BYTES, ".")))
            if number % WATCH_EVERY == 0:
                watch()

    async with asyncio.TaskGroup() as group:
        for number in range(8):
            group.create_task(run_client(world.client(), KEYS[number], count // 8))


def _journal_bytes(world: World, name: str) -> int:
    """Returns the journal's size on disk, including preallocated space."""
    journal = world.cluster.node_dir(name) / "journal"
    total = 0
    for path in journal.rglob("*"):
        try:
            total += path.stat().st_blocks * 512
        except FileNotFoundError:
            continue  # a segment that was just dropped
    return total


@pytest.mark.pre_release
async def test_the_journal_stays_under_eight_times_the_snapshot_threshold(tmp_path: Path) -> None:
    async with running_world(tmp_path, extra_args=SNAPSHOT_BY_SIZE) as world:
        most = 0

        def watch() -> None:
            nonlocal most
            most = max(most, *(_journal_bytes(world, name) for name in world.cluster.names))

        await _write_bulk(world, 10 * LOG_BYTES_MAX, watch)
        assert most < 8 * LOG_BYTES_MAX
        world.cluster.kill_all()
        world.cluster.start_all()
        await world.ready()
        await world.check()


@pytest.mark.pre_release
async def test_a_follower_far_behind_catches_up_by_snapshot(tmp_path: Path) -> None:
    async with running_world(tmp_path, extra_args=SNAPSHOT_BY_SIZE) as world:
        leader = await world.leader()
        late = next(name for name in world.cluster.names if name != leader)
        status = await asyncio.to_thread(world.cluster.status, late)
        assert status is not None
        had = status["journal"]["last_index"]
        world.cluster.kill(late)
        await _write_bulk(world, 3 * LOG_BYTES_MAX, lambda: None)

        async def compacted() -> bool:
            status = await asyncio.to_thread(world.cluster.status, leader)
            return status is not None and status["journal"]["first_index"] > had + 1

        await until(compacted)
        world.cluster.start(late)
        await world.ready()
        await world.check()
        # With the leader gone, the majority depends on this follower.
        world.cluster.kill(leader)
        client = world.client()
        await append(client)
        world.cluster.start(leader)
        await world.ready()
        await world.check()


async def test_a_small_state_makes_a_small_snapshot(tmp_path: Path) -> None:
    """A snapshot's size depends on the state, not on the number of writes."""
    async with running_world(tmp_path, nodes=1, extra_args=("--snapshot-entries-max", "50")) as world:
        client = world.client()
        for _ in range(400):
            await client.call(Put(KEYS[0], client.value()))
        leader = await world.leader()
        status = await asyncio.to_thread(world.cluster.status, leader)
        assert status is not None
        assert 0 < status["snapshot"]["bytes"] < 64 << 10
        await world.check()
