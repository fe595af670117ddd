"""One member of the simulated cluster: `raftkv serve` as shipped, on a simulated host.

Read-only hooks observe each committed entry, the contents of each sync, outgoing Raft messages and the cause
of an exit. The invariants inspect the `Node` after each of its turns.
"""

from __future__ import annotations

import contextlib
import logging
import random
import shutil
import signal
import sys
from collections.abc import Hashable, Iterator
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any
from unittest import mock

from cluster.diagnosis.old_members import Answers
from raftkv.budget import Budget
from raftkv.config.load import Config
from raftkv.errors import Fatal
from raftkv.model import Member
from raftkv.node import raft_node, startup
from raftkv.node.peers.identity import load_or_create
from raftkv.node.raft_node import LoopPorts, RaftNode
from raftkv.raft.messages import AppendReply, Message, RequestVote, SnapshotInstalled, VoteReply
from raftkv.restore import restore as restoring
from raftkv.server import main as server
from raftkv.server import wiring
from raftkv.storage.encryption import DiskKeys
from raftkv.storage.journal.disk import Disk
from raftkv.storage.journal.replay import Overflow
from raftkv.storage.journal.wal import Wal
from tests.sim.invariants import Entry, RaftState
from tests.sim.node import ObservedWal, fingerprint
from tests.sim.program import system, thresholds
from tests.sim.program.network import Host
from tests.sim.program.process import Process
from tests.sim.program.values import VALUE_BYTES_MAX

if TYPE_CHECKING:
    from tests.sim.program.world import World

SECRET = b"the secret of the simulated cluster"
API_PORT, RAFT_PORT = 8400, 8401
STORE_URL = "memory://store"
DRAIN_S = 0.2  # Longer than from a check of readiness to the end of the requests after it.


class Node:
    def __init__(self, world: World, host: Host, *, joining: bool) -> None:
        """`joining` is true for a node that is not a founding member."""
        self.name = host.name
        self.host = host
        self.member = Member(host.name, f"{host.address}:{RAFT_PORT}", f"http://{host.address}:{API_PORT}")
        self.raft_port = RAFT_PORT
        self.configured: tuple[Member, ...] = ()  # Its `--member` flags, if they are not the founders'.
        self.is_held = False  # An operator has stopped it, and nobody else starts it.
        self.directory = world.directory / host.name
        self.process: Process | None = None
        self.raft: ObservedNode | None = None
        self.joining = joining
        self.disk = ""  # The ID of its current disk.
        self.failure: BaseException | None = None  # Why the last process exited by itself.
        self.expects_disk_failure = False
        values = world.shape.values
        # The limit differs from node to node.
        self._value_bytes_max = (VALUE_BYTES_MAX if values else 1 << 20) + len(world.nodes)
        self._values_in_store = values is not None and len(world.nodes) < values.flagged
        self._memory_limits = {} if values else _draw_memory_limits(world.rng_of(f"limits {host.name}"))
        self._world = world
        host.data_memory_bytes = lambda: self.data_memory_bytes

    # --- process lifecycle ----------------------------------------------------------------------------------

    def start(self) -> None:
        if self.process is not None or self.is_held:
            return
        world = self._world
        world.record_disruption(self.name)
        self.host.network.power_on(self.host)
        self.failure = None
        self.raft = None
        self.process = process = Process(
            self.host, world.scheduler, world.rng_of(self.name), on_end=self._ended, on_error=world.failed
        )
        process.on_turn = self.observe
        world.log("start", self.name)
        process.start(self._serve())

    async def _serve(self) -> int:
        """Mirrors `server.run`, including its exit codes."""
        try:
            return await server.serve(self._config())
        except Fatal as error:
            self.failure = error
            return server.EXIT_FATAL

    def _config(self) -> Config:
        world, shape, address = self._world, self._world.shape, self.host.address
        members = {member.name: member for member in (*(self.configured or world.founders), self.member)}
        return Config(
            name=self.name,
            data_dir=self.directory,
            members=tuple(members.values()),
            secrets=(SECRET,),
            auth="tokens" if shape.token else "off",
            bootstrap_token=shape.token or None,
            api=(address, API_PORT),
            raft=(address, self.raft_port),
            drain_seconds=DRAIN_S if shape.plot else 0.0,
            join=self.joining,
            route=shape.route,  # type: ignore[arg-type]
            election_timeout_ms_min=shape.election_timeout_ms,
            election_timeout_ms_max=2 * shape.election_timeout_ms,
            heartbeat_ms=shape.heartbeat_ms,
            read_lease=shape.read_lease,
            snapshot_entries_max=shape.snapshot_entries_max,
            snapshots=STORE_URL if shape.has_store else None,
            archive_interval=shape.archive_interval_s,
            snapshot_interval_seconds=1,
            snapshot_spacing_seconds=1,
            values_in_store=self._values_in_store,
            backup_window=2.0 if shape.values else 86_400.0,
            limits=replace(shape.limits, value_bytes_max=self._value_bytes_max, **self._memory_limits),
        )

    def stop(self) -> None:
        """Sends SIGTERM, which starts a graceful shutdown."""
        if self.process is not None:
            self.process.signal(signal.SIGTERM)

    def end(self, *, power_cut: bool) -> None:
        process, self.process = self.process, None
        if process is None:
            return
        self.host.up = not power_cut
        process.kill()
        for disk in self.host.disks.values():
            if power_cut:
                disk.power_cut()
            else:
                disk.kill()
        self.host.network.end_process(process, power_cut=power_cut)
        if self.raft is not None:
            if self.raft.engine is not None:
                self.raft.engine.stop()  # Closing its coroutines after the run must not drive the engine.
            # This frees the engine, whose queued work the garbage collector can't see.
            self.raft.engine = self.raft.disk_space = self.raft._drills = self.raft._staleness = None
            self.raft = None

    def lose_disk(self) -> None:
        """Wipes the disk. The next process starts empty and waits to be added."""
        self.end(power_cut=True)
        shutil.rmtree(self.directory, ignore_errors=True)
        self.joining = True

    @contextlib.contextmanager
    def tool(self) -> Iterator[None]:
        """Runs the block as a separate program on this host, instantly and without faults."""
        process = Process(
            self.host,
            self._world.scheduler,
            self._world.rng_of("tools"),
            on_end=lambda *_: None,
            on_error=self._world.failed,
        )
        with process.as_running():
            yield

    def _ended(self, process: Process, code: int) -> None:
        self.end(power_cut=False)
        self._world.node_ended(self, code, self.failure)

    # --- the view for the invariants ------------------------------------------------------------------------

    @property
    def formed(self) -> bool:
        return self.raft is not None and self.raft.engine is not None

    @property
    def knows_leader(self) -> bool:
        """Whether the node knows a leader, which may be itself."""
        return self.formed and self.core.leader is not None

    @property
    def data_memory_bytes(self) -> int:
        """The memory that its data takes, with the copies in the history and the log."""
        return 0 if self.raft is None else 2 * self.raft.machine.bytes

    def observe(self) -> None:
        if self.formed:
            self._world.invariants.observe(self)

    def on_formed(self) -> None:
        assert self.raft is not None
        self.engine: Any = self.raft.engine
        self.core = self.engine.core
        self.wal: Wal = self.engine.wal
        self._world.node_formed(self)

    @property
    def term(self) -> int:
        return self.core.term

    @property
    def is_leader(self) -> bool:
        return self.core.is_leader

    def now(self) -> RaftState:
        core = self.core
        return self.wal.position, core.term, core.is_leader, core.commit_index, core.last_applied

    @property
    def voters(self) -> tuple[str, ...]:
        return tuple(self.core.members.disks[name] for name in self.core.members.voters)

    def log(self) -> list[Entry]:
        return self.wal[:]

    def matches(self) -> list[tuple[str, int]]:
        return [(self.core.members.disks[peer], index) for peer, index in self.core.match_index.items()]

    def fingerprint(self) -> Hashable:
        return fingerprint(self.engine.machine)


def _draw_memory_limits(rng: random.Random) -> dict[str, int]:
    """Members differ in their settings, as while an operator changes them. No run comes near these."""
    return {
        "memory_bytes_max": rng.choice((0, 1 << 29, 1 << 31)),
        "quota_bytes": rng.choice((0, 1 << 27, 1 << 29)),
        "history_bytes_max": rng.choice((1 << 24, 1 << 26)),
    }


class Clone(Node):
    """A copy of a running node's machine. It is no member, so the invariants don't observe it."""

    def __init__(self, world: World, original: Node, *, keeps_addresses: bool) -> None:
        name = f"clone{len(world.clones)}"
        host = world.network.add_host(name, f"10.0.2.{len(world.clones)}", world.rng_of(name))
        super().__init__(world, host, joining=False)
        self.name = original.name
        self.member = original.member if keeps_addresses else replace(self.member, name=self.name)
        shutil.copytree(original.directory, self.directory)
        host.disks = {marker: disk.clone() for marker, disk in original.host.disks.items()}
        world.clones[name] = self

    def observe(self) -> None: ...
    def on_formed(self) -> None: ...

    def _ended(self, process: Process, code: int) -> None:
        self.end(power_cut=False)


class ObservedNode(RaftNode):
    """The real RaftNode, which also reports its forming and its fatal errors to the simulation."""

    world: World

    def __init__(self, settings: Any, *, on_fatal: Any, on_removed: Any, **rest: Any) -> None:
        self.node = self.world.running_node
        self.node.raft = self

        def noting(callback: Any, error: Fatal) -> None:
            self.node.failure = error
            callback(error)

        super().__init__(
            settings, on_fatal=partial(noting, on_fatal), on_removed=partial(noting, on_removed), **rest
        )

    def _start_engine(self, formed: Any) -> None:
        super()._start_engine(formed)
        self.node.on_formed()


class ObservedPorts(LoopPorts):
    """Checks that no message leaves before what it promises is durable."""

    def __init__(self, world: World, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.world, self.node = world, world.running_node

    def send(self, peer: str, message: Message) -> None:
        invariants, disk = self.world.invariants, self.node.disk
        match None if isinstance(self.node, Clone) else message:
            case RequestVote(term):
                invariants.check_term_durable(disk, term, self.node.name)
            case VoteReply(term, True):
                invariants.check_term_durable(disk, term, peer)
            case AppendReply(term, _, True, index) | SnapshotInstalled(term, index):
                invariants.check_term_durable(disk, term, None)
                invariants.check_log_durable(disk, term, index)
        super().send(peer, message)


@contextlib.contextmanager
def observed(world: World) -> Iterator[None]:
    """Attaches the nodes that are started in this context to the world."""

    def open_wal(disk: Disk, keys: DiskKeys, overflow: Overflow | None) -> Wal:
        node = world.running_node
        if isinstance(node, Clone):
            return Wal.open(disk, world.shape.segment_bytes_max, keys=keys, overflow=overflow)
        wal = ObservedWal.open(disk, world.shape.segment_bytes_max, keys=keys, overflow=overflow)
        assert isinstance(wal, ObservedWal)
        node.disk = load_or_create(node.directory, node.name).identity.instance
        wal.observer, wal.disk_id = world.invariants, node.disk
        world.invariants.recovered(node.disk, wal.state())
        return wal

    def track(budget: Budget, *arguments: Any, init: Any = Budget.__init__) -> None:
        init(budget, *arguments)
        world.budgets.append((system.running, budget))

    def log_exception(*_: Any, **__: Any) -> None:
        world.failed(system.running, sys.exception())

    with (
        mock.patch.object(logging.Logger, "exception", log_exception),
        mock.patch.object(Budget, "__init__", track),
        thresholds.shrunk(world.shape.thresholds),
        world.shape.values.applied() if world.shape.values else contextlib.nullcontext(),
        mock.patch.object(ObservedNode, "world", world, create=True),
        mock.patch("raftkv.server.node.RaftNode", ObservedNode),
        mock.patch("raftkv.node.raft_node.LoopPorts", partial(ObservedPorts, world)),
        mock.patch.object(wiring, "open_bucket", lambda *_: world.store),
        mock.patch.object(restoring, "open_bucket", lambda *_: world.store),
        mock.patch("raftkv.restore.values.check_url", lambda _: None),  # It doesn't know memory://.
        # A command runs in an instant, so it can't use the simulated network, and must not use the real one.
        mock.patch("cluster.commands.members.recover._ask", lambda _: Answers()),
        mock.patch.object(server, "print_line", lambda *_: None),
        mock.patch.object(startup.open_state, "__defaults__", (open_wal,)),
        # Ticks also end late requests. With the drift of two clocks, a longer one exceeds a client's slack.
        mock.patch.object(raft_node, "TICK_S", min(raft_node.TICK_S * world.shape.pace, 0.1)),
    ):
        yield
