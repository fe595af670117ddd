"""A small cluster in simulated time that records its events: real engines, journals and state machines.

Each message takes 1 ms and each disk write 2 ms, so a story is deterministic. Election timeouts are fixed
too: 500 ms for n1, 600 ms for n2, and so on.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from typing import Any

from raftkv.errors import Fatal, RaftkvError
from raftkv.kv.command import encode
from raftkv.kv.operations import Put
from raftkv.model import Applied, Identity, Member, Membership
from raftkv.node.peers.admission import AdmissionState, Hello, Rejection, check_admission
from raftkv.node.startup import bootstrap, open_state
from raftkv.raft import protocol
from raftkv.raft.engine import Engine
from raftkv.raft.engine_setup import EngineSettings
from raftkv.raft.membership import Add, Bind, Remove
from raftkv.raft.messages import Message, Removed
from raftkv.raft.ports import Hooks
from raftkv.raft.snapshots.retention import CompactionLimits
from raftkv.storage.journal.wal import Wal
from raftkv.storage.snapshot.directory import DirectoryStore
from tests.sim.disk import MemoryDisk
from tests.sim.scheduler import Owner, Scheduler
from tests.stories.transcript import Transcript

FOUNDERS = ("n1", "n2", "n3")
MESSAGE_S = 0.001
DISK_S = 0.002
TICK_S = 0.01
SNAPSHOT_ENTRIES = 10  # log entries between snapshots


class FixedTimeout(random.Random):
    """A stand-in for the random generator that always returns the same election timeout."""

    seconds = 0.5

    def uniform(self, least: float, most: float) -> float:
        return self.seconds


class Node:
    """A machine with a disk. `owner` is its running process, and `engine` starts once it has joined."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self.name = name
        self.owner: Owner | None = None
        self.engine: Engine | None = None
        self.disk_s = DISK_S
        self.timeout = FixedTimeout(name)
        self.timeout.seconds = 0.4 + int(name[1:]) / 10
        self._cluster = cluster
        self._lives = 0
        self._new_disk()

    def _new_disk(self) -> None:
        self._lives += 1
        self.instance = f"{self.name[1:]}{self._lives:031}"
        self.journal = MemoryDisk(random.Random(self.instance))
        self.snapshots = MemoryDisk(random.Random(self.instance))
        self.is_member = False

    # --- lifecycle ----------------------------------------------------------------------------------------

    def form(self, founding: Membership) -> None:
        """The first entry of every member's log is the membership that founded the cluster."""
        wal = Wal.open(self.journal)
        bootstrap(wal, founding)
        wal.close()
        self.is_member = True

    def start(self) -> None:
        assert self.owner is None, f"{self.name} runs"
        self.owner = Owner(self.name)
        if self.is_member:
            self._run()

    def _run(self) -> None:
        cluster, scheduler = self._cluster, self._cluster.scheduler
        store = DirectoryStore(self.snapshots, clock=lambda: scheduler.now)
        opened = open_state(self.journal, lambda: store)
        self._busy_until: dict[str, float] = {}
        self._log = entries(opened.wal)
        self.engine = Engine(
            name=self.name,
            instance=self.instance,
            state=opened,
            ports=self,
            clock=lambda: scheduler.now,
            rng=self.timeout,
            settings=EngineSettings(compaction=CompactionLimits(log_entries_max=SNAPSHOT_ENTRIES)),
            hooks=Hooks(on_role=lambda: cluster.record(self.name, self.role), on_applied=self._applied),
        )
        scheduler.after(TICK_S, self.owner, self._tick)

    def stop(self) -> None:
        assert self.owner is not None, f"{self.name} is down"
        self.owner.alive = False
        self.owner = self.engine = None
        self.journal.power_cut()
        self.snapshots.power_cut()

    def wipe(self) -> None:
        assert self.owner is None, f"{self.name} is running: crash it first"
        self._new_disk()

    def _tick(self) -> None:
        assert self.engine is not None
        self.engine.tick()
        self._cluster.scheduler.after(TICK_S, self.owner, self._tick)

    # --- observation --------------------------------------------------------------------------------------

    @property
    def role(self) -> str:
        assert self.engine is not None
        core = self.engine.core
        following = f" of {core.leader}" if core.role == "follower" and core.leader else ""
        return f"{core.role}{following}, term {core.term}"

    def _applied(self) -> None:
        assert self.engine is not None
        self.observe_log()
        self._cluster.record(self.name, f"applied entry {self.engine.core.last_applied}")

    def observe_log(self) -> None:
        """Records entries that left the log for any reason other than compaction."""
        if self.engine is None:
            return
        before, self._log = self._log, entries(self.engine.wal)
        first = next(iter(self._log))
        dropped = [
            str(index) for index, term in before.items() if index >= first and self._log.get(index) != term
        ]
        if dropped:
            self._cluster.record(self.name, f"drops from its log: entry {', '.join(dropped)}")

    # --- admission ----------------------------------------------------------------------------------------

    @property
    def identity(self) -> Identity:
        return Identity(self.name, self.instance, self._cluster.founding.cluster if self.is_member else "")

    @property
    def membership(self) -> Membership | None:
        return None if self.engine is None else self.engine.core.committed_membership

    def refuses(self, caller: Node) -> Rejection | None:
        if self.engine is None:
            return None
        hello = Hello(
            protocol=protocol.PROTOCOL,
            release="",
            cluster=caller.identity.cluster,
            name=caller.name,
            instance=caller.instance,
            target=self.name,
            membership=caller.membership,
        )
        departing = frozenset(self.engine.core.members.departing.values())
        state = AdmissionState(
            self.identity, self.membership, (), self.engine.membership, departing=departing
        )
        return check_admission(hello, state)

    # --- Ports --------------------------------------------------------------------------------------------

    def send(self, peer: str, message: Message) -> None:
        self._cluster.send(self, peer, message)

    def run(self, worker: str, job: Callable[[], Any], done: Callable[[Any], None]) -> None:
        now = self._cluster.scheduler.now
        end = self._busy_until[worker] = max(now, self._busy_until.get(worker, 0.0)) + self.disk_s
        self._cluster.scheduler.after(end - now, self.owner, lambda: done(job()))

    def soon(self, callback: Callable[[], None]) -> None:
        self._cluster.scheduler.after(0.0, self.owner, callback)

    def after(self, delay_s: float, callback: Callable[[], None]) -> None:
        self._cluster.scheduler.after(max(delay_s, 0.001), self.owner, callback)

    def fatal(self, error: Fatal) -> None:
        raise error


class Cluster:
    """Three running nodes, before their first election."""

    def __init__(self) -> None:
        self.scheduler = Scheduler(lambda owner: self.nodes[owner.name].observe_log())
        self.transcript = Transcript()
        self.founding = Membership(
            "c" * 32,
            tuple(map(member, FOUNDERS)),
            tuple((name, f"{name[1:]}{1:031}") for name in FOUNDERS),
            level=protocol.PROTOCOL,
        )
        self.nodes = {name: Node(self, name) for name in FOUNDERS}
        self._sides: tuple[Sequence[str], Sequence[str]] = ((), ())
        self._connected: set[tuple[str, str]] = set()
        self._refused: set[tuple[str, str]] = set()
        for node in self.nodes.values():
            node.form(self.founding)
            node.start()
        self._maintain()

    def run(self, seconds: float) -> None:
        self.scheduler.run(self.scheduler.now + seconds)

    def record(self, name: str, text: str) -> None:
        self.transcript.event(self.scheduler.now, name, text)

    # --- the network --------------------------------------------------------------------------------------

    def send(self, source: Node, target: str, message: Message) -> None:
        receiver = self.nodes[target]
        if (source.name, target) in self._connected and receiver.engine is not None:
            self.transcript.message(self.scheduler.now, source.name, target, message)
            arguments = (source.name, source.instance, receiver, message)
            self.scheduler.after(MESSAGE_S, receiver.owner, self._arrive, *arguments)

    def _arrive(self, source: str, instance: str, target: Node, message: Message) -> None:
        if (source, target.name) not in self._connected or target.engine is None:
            return
        if isinstance(message, Removed):
            self.record(target.name, "stops: it was removed")
            target.stop()
        else:
            target.engine.receive(source, instance, message)

    def _connect(self) -> None:
        """Updates the connections to match which nodes are running, reachable and admitted."""
        for one in self.nodes.values():
            for other in self.nodes.values():
                pair = (one.name, other.name)
                if one is other or (pair in self._connected) == self._may_connect(one, other):
                    continue
                self._connected ^= {pair}
                if one.engine is not None:
                    up = pair in self._connected
                    (one.engine.peer_connected if up else one.engine.peer_disconnected)(other.name)

    def _may_connect(self, one: Node, other: Node) -> bool:
        if one.owner is None or other.owner is None or self._is_cut(one.name, other.name):
            return False
        for target, caller in ((one, other), (other, one)):
            refusal = target.refuses(caller)
            if refusal is not None:
                self._refuse(target, caller, refusal.code)
                return False
        return True

    def _refuse(self, target: Node, caller: Node, code: str) -> None:
        if (caller.instance, code) not in self._refused:
            self._refused.add((caller.instance, code))
            self.record(target.name, f"refuses {caller.name}: {code}")

    def _is_cut(self, one: str, other: str) -> bool:
        left, right = self._sides
        return (one in left and other in right) or (one in right and other in left)

    # --- background work ----------------------------------------------------------------------------------

    def _maintain(self) -> None:
        """Maintains connections and joining members several times per second, as `raftkv/node` does."""
        self._connect()
        for node in list(self.nodes.values()):
            if node.owner is not None and not node.is_member and self._is_expected(node):
                node.form(self.founding)
                node._run()
            if node.engine is not None:
                node.engine.maintain_members(self._change_due)
        self.scheduler.after(0.02, None, self._maintain)

    def _is_expected(self, new: Node) -> bool:
        """Returns whether the leader has added this member and bound it to this empty disk."""
        engines = (node.engine for node in self.nodes.values())
        return any(engine and engine.membership.instance(new.name) == new.instance for engine in engines)

    def _change_due(self, name: str) -> Bind | None:
        leader, node = self._leader(), self.nodes.get(name)
        if node is None or leader.membership.instance(name) or (name, leader.name) not in self._connected:
            return None
        return Bind(name, node.instance)

    # --- the commands -------------------------------------------------------------------------------------

    def elect(self, name: str) -> None:
        """Elects a leader. Every story starts this way, but only the first shows the details."""
        self.run(0.6)
        assert self._leader().name == name
        self.transcript.take()

    def put(self, key: str, value: str, name: str) -> None:
        def done(result: Sequence[Applied] | RaftkvError) -> None:
            self._respond(f"put {key}={value}", result if isinstance(result, RaftkvError) else "done")

        try:
            self._engine(name).propose([encode(Put(key.encode(), value.encode()))], done, 2.0)
        except RaftkvError as error:
            done(error)

    def fill(self, count: str, name: str) -> None:
        """Makes the given number of writes without recording them."""
        for number in range(int(count)):
            self.put("n", str(number + 1), name)
            self.run(0.05)
        self.transcript.take()

    def read(self, key: str, name: str) -> None:
        engine = self._engine(name)

        def done(error: RaftkvError | None) -> None:
            item = engine.machine.get(key.encode())
            self._respond(f"read {key}", error or ("nothing" if item is None else item.value.decode()))

        try:
            engine.read_index(done, 2.0)
        except RaftkvError as error:
            done(error)

    def _respond(self, request: str, response: str | RaftkvError) -> None:
        if isinstance(response, RaftkvError):
            response = f"{response.outcome}: {response}"
        self.scheduler.after(0.0, None, self.record, "client", f"{request}: {response}")

    def cut(self, one: Sequence[str], other: Sequence[str]) -> None:
        self._sides = (one, other)
        self._connect()

    def heal(self) -> None:
        self.cut((), ())

    def crash(self, name: str) -> None:
        self.nodes[name].stop()
        self._connect()

    def start(self, name: str) -> None:
        self.nodes.setdefault(name, Node(self, name)).start()
        self._connect()

    def wipe(self, name: str) -> None:
        self.nodes[name].wipe()

    def slow(self, name: str, seconds: float) -> None:
        self.nodes[name].disk_s = seconds

    def timeout(self, name: str, seconds: float) -> None:
        self.nodes[name].timeout.seconds = seconds

    def campaign(self, *names: str) -> None:
        """Starts an election as if the leader had handed over."""
        for engine in map(self._engine, names):
            engine.handle(engine.core.election.campaign)

    def transfer(self, name: str) -> None:
        assert self._leader().transfer_leadership(name)

    def add(self, name: str) -> None:
        self._leader().change_membership(Add(member(name), promote=True), self._changed)

    def remove(self, name: str) -> None:
        self._leader().change_membership(Remove(name), self._changed)

    def _changed(self, result: Sequence[Applied] | RaftkvError) -> None:
        self._respond("change of members", result if isinstance(result, RaftkvError) else "done")

    def logs(self) -> None:
        for node in self.nodes.values():
            if node.engine is None:
                self.transcript.add_text(f"{node.name}  {'waits' if node.owner else 'down'}")
                continue
            log = " ".join(f"{index}:{term}" for index, term in entries(node.engine.wal).items())
            applied = node.engine.core.last_applied
            self.transcript.add_text(f"{node.name}  {node.role:22}  applied {applied}  entry:term  {log}")

    def _engine(self, name: str) -> Engine:
        engine = self.nodes[name].engine
        assert engine is not None, f"{name} is down"
        return engine

    def _leader(self) -> Engine:
        engines = [node.engine for node in self.nodes.values() if node.engine is not None]
        return max(
            (engine for engine in engines if engine.core.is_leader), key=lambda engine: engine.core.term
        )


def member(name: str) -> Member:
    return Member(name, f"{name}:1", f"http://{name}:2")


def entries(wal: Wal) -> dict[int, int]:
    """Returns the term of each entry, by index."""
    return {index: term for _, index, term in wal[:]}
