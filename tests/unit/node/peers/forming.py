"""Simulates nodes that form a cluster."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from raftkv.model import Identity, Member, Membership
from raftkv.node.peers.admission import AdmissionState, Hello, admit
from raftkv.node.peers.forming import (
    Action,
    Formed,
    Forming,
    Persist,
    SendControl,
    decode_control,
    encode_control,
)


def members(count: int) -> tuple[Member, ...]:
    return tuple(Member(f"n{i}", f"10.0.0.{i}:8401", f"http://10.0.0.{i}:8400") for i in range(1, count + 1))


@dataclass(eq=False)
class Connection:
    """A one-way connection and its queued messages. `up` means that the dialer finished its handshake."""

    dialer: Process
    acceptor: Process
    dialer_hello: Hello
    acceptor_hello: Hello
    up: bool = False
    queue: deque[bytes] = field(default_factory=deque)


class Process:
    """One run of a node. Unlike the disk, it does not survive a restart."""

    def __init__(self, simulation: Simulation, name: str) -> None:
        self.name = name
        self.alive = True
        self.writing: Membership | None = None
        self.formed: Membership | None = None
        self.accepted: dict[str, Connection] = {}
        self.dialed: dict[str, Connection] = {}
        disk = simulation.disks[name]
        self.forming = Forming(
            disk.identity,
            simulation.members,
            founding=disk.founding,
            generate=lambda: f"{simulation.random.getrandbits(128):032x}",
        )

    def admission_state(self, initial: tuple[Member, ...]) -> AdmissionState:
        return AdmissionState(self.forming.identity, self.forming.membership, initial)


@dataclass
class Disk:
    identity: Identity
    founding: Membership | None = None


class Simulation:
    def __init__(self, seed: int, count: int) -> None:
        self.random = random.Random(seed)
        self.members = members(count)
        self.names = [member.name for member in self.members]
        self.rejections: set[tuple[str, str, str]] = set()
        self.restart_rate = self.random.choice((0.001, 0.005, 0.02))
        self.instances = 0
        self.disks = {name: self.empty_disk(name) for name in self.names}
        self.processes: dict[str, Process] = {}
        self.seen: dict[str, Membership] = {}  # maps a cluster id to a membership that some disk held
        for name in self.names:
            self.start(name)

    def empty_disk(self, name: str) -> Disk:
        self.instances += 1
        return Disk(Identity(name, f"{self.instances:032x}", ""))

    # --- events ---

    def start(self, name: str) -> None:
        process = Process(self, name)
        self.processes[name] = process
        self.execute(process, process.forming.start())

    def kill(self, name: str) -> None:
        """Messages already sent may still be read. A disk write in progress is lost."""
        old = self.processes[name]
        old.alive = False
        for connection in old.dialed.values():
            connection.up = False

    def restart(self, name: str) -> None:
        self.kill(name)
        self.start(name)

    def wipe(self, name: str) -> None:
        self.kill(name)
        self.disks[name] = self.empty_disk(name)
        self.start(name)

    def dial(self, source: str, target: str) -> None:
        """Completes the acceptor's side of the handshake. The dialer's side follows in `finish`."""
        dialer, acceptor = self.processes[source], self.processes[target]
        if source in dialer.dialed or target in dialer.dialed:
            return
        dialer_state, acceptor_state = (
            dialer.admission_state(self.members),
            acceptor.admission_state(self.members),
        )
        hello, response = (
            dialer_state.hello(target=target, release="0"),
            acceptor_state.hello(target=source, release="0"),
        )
        rejection = admit(hello, acceptor_state.identity, acceptor_state.membership, self.members)
        if rejection is not None:
            self.rejections.add((source, rejection.code, hello.instance))
            return
        connection = Connection(dialer, acceptor, hello, response)
        acceptor.accepted[source] = connection  # replaces the older one and its queue
        dialer.dialed[target] = connection

    def finish(self, connection: Connection) -> None:
        dialer = connection.dialer
        if not dialer.alive or connection.up or dialer.dialed.get(connection.acceptor.name) is not connection:
            return
        dialer_state = dialer.admission_state(self.members)
        if (
            admit(connection.acceptor_hello, dialer_state.identity, dialer_state.membership, self.members)
            is not None
        ):
            del dialer.dialed[connection.acceptor.name]
            return
        connection.up = True
        self.execute(dialer, dialer.forming.peer_connected(connection.acceptor_hello))

    def disconnect(self, connection: Connection) -> None:
        """The dialer sees the connection close. What it sent may or may not be read."""
        dialer = connection.dialer
        if dialer.alive and dialer.dialed.get(connection.acceptor.name) is connection:
            del dialer.dialed[connection.acceptor.name]
            if connection.up:
                connection.up = False
                dialer.forming.peer_disconnected(connection.acceptor.name)

    def is_accepted(self, connection: Connection) -> bool:
        acceptor = connection.acceptor
        return acceptor.alive and acceptor.accepted.get(connection.dialer.name) is connection

    def deliver(self, connection: Connection) -> None:
        acceptor = connection.acceptor
        if not self.is_accepted(connection) or not connection.queue:
            return
        control = decode_control(connection.queue.popleft())
        self.execute(acceptor, acceptor.forming.receive(connection.dialer_hello, control))

    def finish_write(self, process: Process) -> None:
        if not process.alive or process.writing is None:
            return
        disk = self.disks[process.name]
        disk.founding = process.writing
        process.writing = None
        self.seen[disk.founding.cluster] = disk.founding
        self.execute(process, process.forming.persisted())

    def execute(self, process: Process, actions: tuple[Action, ...]) -> None:
        for action in actions:
            match action:
                case SendControl():
                    connection = process.dialed.get(action.peer)
                    if connection is not None and connection.up:
                        connection.queue.append(encode_control(action.control))
                case Persist():
                    assert process.writing is None
                    process.writing = action.membership
                case Formed():
                    assert process.formed is None
                    assert self.disks[process.name].founding == action.membership
                    process.formed = action.membership
                    self.recheck_admission(process)

    def recheck_admission(self, process: Process) -> None:
        """A formed node drops peers that it would no longer admit, as `Transport.set_members` does."""
        dialer_state = process.admission_state(self.members)
        for name, connection in list(process.accepted.items()):
            if (
                admit(connection.dialer_hello, dialer_state.identity, dialer_state.membership, self.members)
                is not None
            ):
                del process.accepted[name]

    # --- runs ---

    def connections(self) -> list[Connection]:
        alive = self.processes.values()
        connections = {id(c): c for p in alive for c in (*p.dialed.values(), *p.accepted.values())}
        return list(connections.values())

    def step(self, *, faults: bool) -> None:
        choice = self.random.random()
        name = self.random.choice(self.names)
        connections = self.connections()
        connection = self.random.choice(connections) if connections else None
        if faults and choice < self.restart_rate:
            self.restart(name)
        elif choice < 0.35:
            other = self.random.choice([n for n in self.names if n != name])
            self.dial(name, other)
        elif choice < 0.45:
            self.finish_write(self.processes[name])
        elif connection is not None:
            if (faults and choice < 0.48) or not self.is_accepted(connection):
                self.disconnect(connection)
            elif choice < 0.6:
                self.finish(connection)
            else:
                self.deliver(connection)

    def run(self, steps: int, *, faults: bool) -> None:
        for _ in range(steps):
            self.step(faults=faults)
            self.check()

    def settle(self, done: Callable[[Simulation], bool]) -> None:
        """Runs without faults for a bounded number of steps."""
        for _ in range(1500):
            if done(self):
                return
            self.run(10, faults=False)
        waiting_for = {name: self.processes[name].forming.waiting_for(lambda _: "") for name in self.names}
        raise AssertionError(f"never settled: {waiting_for}")

    def check(self) -> None:
        """Asserts that the existing disks hold at most one cluster, with one membership."""
        clusters = {disk.founding.cluster for disk in self.disks.values() if disk.founding is not None}
        assert len(clusters) <= 1, clusters
        memberships = {disk.founding for disk in self.disks.values() if disk.founding is not None}
        assert len(memberships) <= 1, memberships

    def unformed(self) -> set[str]:
        return {name for name in self.names if self.processes[name].formed is None}

    def excluded(self) -> set[str]:
        """Returns the nodes that still have a disk that was rejected because the cluster knows another
        one."""
        return {
            name
            for name, code, instance in self.rejections
            if code == "empty_disk" and instance == self.disks[name].identity.instance
        }
