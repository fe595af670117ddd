"""Three engines on a virtual clock, whose messages and disk jobs a test can deliver, delay or drop."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable
from typing import Any

from raftkv.errors import (
    Fatal,
    RaftkvError,
)
from raftkv.kv.command import encode
from raftkv.kv.machine import Machine
from raftkv.kv.operations import Put
from raftkv.model import Applied
from raftkv.node.startup import bootstrap
from raftkv.raft.core.election_timer import Timing
from raftkv.raft.engine import Engine
from raftkv.raft.engine_setup import EngineSettings, InitialState
from raftkv.raft.messages import (
    Message,
)
from raftkv.raft.protocol import PROTOCOL
from raftkv.raft.snapshots.retention import CompactionLimits
from raftkv.storage.journal.wal import SEGMENT_BYTES_MAX, Wal
from raftkv.storage.snapshot.directory import DirectoryStore
from tests.sim.disk import MemoryDisk
from tests.unit.core_bench import Clock, instance_of, membership_of

NAMES = ("n1", "n2", "n3")


class Node:
    """An engine with fake ports. Jobs wait in `jobs` until the bench runs them, and messages in `outbox`."""

    def __init__(self, bench: Trio, name: str, instance: str) -> None:
        self.bench = bench
        self.name = name
        self.instance = instance
        self.outbox: deque[tuple[str, Message]] = deque()
        self.jobs: deque[tuple[str, Callable[[], Any], Callable[[Any], None]]] = deque()
        self.later: deque[Callable[[], None]] = deque()
        self.timers: list[tuple[float, Callable[[], None]]] = []
        self.fatals: list[Fatal] = []
        self.held_lanes: set[str] = set()
        self.journal_disk = MemoryDisk(random.Random(1))
        wal = Wal.open(self.journal_disk, bench.segment_bytes)
        founding = membership_of(bench.names, level=bench.level)
        bootstrap(wal, founding)
        self.disk = MemoryDisk(random.Random(2))
        self.store = DirectoryStore(self.disk, clock=bench.clock)
        self.engine = Engine(
            name=name,
            instance=instance,
            state=InitialState(wal, self.store, Machine(), snapshot=None, configurations=((1, founding),)),
            ports=self,
            clock=bench.clock,
            rng=random.Random(name),
            settings=EngineSettings(bench.timing, bench.compaction, waiting_commands_max=10),
            backup_store=bench.shared,
        )

    def send(self, peer: str, message: Message) -> None:
        self.outbox.append((peer, message))

    def run(self, lane: str, job: Callable[[], Any], callback: Callable[[Any], None]) -> None:
        self.jobs.append((lane, job, callback))

    def soon(self, callback: Callable[[], None]) -> None:
        self.later.append(callback)

    def after(self, delay_s: float, callback: Callable[[], None]) -> None:
        self.timers.append((self.bench.clock.now + delay_s, callback))

    def fatal(self, error: Fatal) -> None:
        self.fatals.append(error)

    def work(self) -> bool:
        """Runs everything that is due, except in held lanes. Returns whether there was anything."""
        worked = False
        now = self.bench.clock.now
        self.later += [callback for due, callback in self.timers if due <= now]
        self.timers = [(due, callback) for due, callback in self.timers if due > now]
        while self.later:
            self.later.popleft()()
            worked = True
        for job in [job for job in self.jobs if job[0] not in self.held_lanes]:
            self.jobs.remove(job)
            _, work, callback = job
            try:
                result = work()
            except Exception as error:  # noqa: BLE001 (the error is the job's result)
                result = error
            callback(result)
            worked = True
        return worked

    def put(self, key: bytes) -> list[Any]:
        """Proposes a put and returns a list that receives its outcome."""
        outcome: list[Any] = []
        self.engine.propose([encode(Put(key, b"v"))], outcome.append)
        return outcome

    def read(self) -> list[RaftkvError | None]:
        outcome: list[RaftkvError | None] = []
        self.engine.read_index(outcome.append)
        return outcome


class SharedStore:
    """A fake shared store. `chunks` is keyed by (snapshot, number)."""

    def __init__(self) -> None:
        self.chunks: dict[tuple[str, int], bytes] = {}
        self.requests: list[tuple[str, int]] = []

    def read_chunk(self, snapshot: str, number: int) -> bytes:
        self.requests.append((snapshot, number))
        return self.chunks[snapshot, number]

    def publish(self, node: Node) -> None:
        manifest = node.engine.compaction.manifest
        assert manifest is not None
        for number in range(len(manifest.chunks)):
            self.chunks[manifest.id, number] = node.store.read_chunk(manifest.id, number)


class Trio:
    names: tuple[str, ...] = NAMES
    segment_bytes = SEGMENT_BYTES_MAX

    def __init__(
        self,
        compaction: CompactionLimits | None = None,
        shared: SharedStore | None = None,
        timing: Timing | None = None,
        level: int = PROTOCOL,
    ) -> None:
        self.level = level
        self.clock = Clock()
        self.timing = timing or Timing()
        self.shared = shared
        self.compaction = compaction or CompactionLimits()
        self.seen: list[tuple[str, str, Message]] = []
        self.nodes = {name: Node(self, name, instance_of(name)) for name in self.names}
        self.reconnect()

    def reaches(self, sender: str, receiver: str) -> bool:
        return not {sender, receiver} & self.cut

    def reconnect(self) -> None:
        """Reconnects all nodes. Messages sent over the old connections are lost."""
        self.cut: set[str] = set()
        for node in self.nodes.values():
            for peer in node.engine.core.members.peers:
                node.engine.peer_connected(peer)

    def settle(self) -> None:
        """Delivers messages and runs jobs until none is left."""
        for _ in range(10_000):
            worked = False
            for node in self.nodes.values():
                worked |= node.work()
                while node.outbox:
                    peer, message = node.outbox.popleft()
                    self.seen.append((node.name, peer, message))
                    if self.reaches(node.name, peer):
                        self.nodes[peer].engine.receive(node.name, node.instance, message)
                    worked = True
            if not worked:
                return
        raise AssertionError("the cluster did not settle")

    def wait(self, seconds: float) -> None:
        end = self.clock.now + seconds
        while self.clock.now < end:
            self.clock.now += 0.02
            for node in self.nodes.values():
                node.engine.tick()
            self.settle()

    def elect(self) -> Node:
        for _ in range(200):
            self.wait(0.02)
            leaders = [node for node in self.nodes.values() if node.engine.core.leading]
            if leaders:
                return leaders[0]
        raise AssertionError("no leader was elected in 4 s of virtual time")

    def follower_of(self, leader: Node) -> Node:
        return next(node for node in self.nodes.values() if node is not leader)


def applied(outcome: list[Any]) -> Applied:
    [[result]] = outcome
    assert isinstance(result, Applied), result
    return result


def leader_with_lagging_follower(shared: SharedStore | None = None) -> tuple[Trio, Node, Node]:
    """Sets up a leader whose log is compacted past a partitioned follower's position."""
    trio = Trio(CompactionLimits(log_entries_max=10), shared)
    leader = trio.elect()
    lagging = trio.follower_of(leader)
    trio.cut = {lagging.name}
    for number in range(40):
        leader.put(b"%d" % number)
        trio.wait(0.02)
    trio.wait(2)  # the leader keeps its entries while it may still respond
    assert leader.engine.core.first_index > lagging.engine.core.last_index
    return trio, leader, lagging
