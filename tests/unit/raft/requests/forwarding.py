"""Three engines that forward writes to their leader."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from raftkv.kv.command import encode
from raftkv.kv.operations import Append, Command
from raftkv.raft.engine import Engine
from raftkv.raft.requests.proposals import Done
from raftkv.raft.status import Leadership
from raftkv.service.capacity import Capacity
from raftkv.service.kv_service import KVService
from raftkv.service.writes.dispatch import ForwardedIntake
from raftkv.system.clock import deadline_in, seconds_until
from tests.unit.raft.bench import Node, Trio


class EngineConsensus:
    """The part of `RaftNode` that writes need."""

    def __init__(self, engine: Engine) -> None:
        self.engine = engine

    machine = property(lambda self: self.engine.machine)
    last_index = property(lambda self: self.engine.core.last_index)
    inherited_index = property(lambda self: self.engine.core.noop_index)
    forwards_writes = property(lambda self: self.engine.forwards_writes)

    @property
    def leadership(self) -> Leadership:
        core = self.engine.core
        return Leadership("leader" if core.is_leader else "follower", core.term, core.leader, "http://leader")

    def propose_soon(self, commands: Sequence[Command], done: Done, *, deadline: float) -> None:
        self.engine.propose(list(map(encode, commands)), done, seconds_until(deadline))

    def forward_soon(self, command: Command, done: Done, *, deadline: float, owner: str) -> None:
        self.engine.forward(encode(command), owner, done, seconds_until(deadline))

    def on_forwarded(self, accept: Any) -> None:
        self.engine.receiver.accept = accept

    def __getattr__(self, name: str) -> Any:
        return lambda *arguments: None  # hooks that the rest of the service registers


def accept_forwarded(service: KVService, authorize: Any = None) -> KVService:
    service.consensus.on_forwarded(
        ForwardedIntake(service.consensus, service.writes, lambda: authorize).accept
    )
    return service


class Cluster(Trio):
    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.capacity = Capacity()
        self.services = {
            node: accept_forwarded(KVService(EngineConsensus(node.engine), name=name, capacity=self.capacity))
            for name, node in self.nodes.items()
        }
        self.leader = self.elect()
        self.follower, self.third = (node for node in self.nodes.values() if node is not self.leader)
        self.wait(0.2)

    def write(
        self, command: Command, node: Node | None = None, *, timeout_s: float = 30, owner: str = ""
    ) -> list[Any]:
        outcome: list[Any] = []
        service = self.services[node or self.follower]
        service.writes.write_soon(
            (command,), outcome.append, deadline=deadline_in(timeout_s), owner=owner, forward=True
        )
        return outcome

    def append(self, value: bytes, **options: Any) -> list[Any]:
        return self.write(Append(b"log", value, 1000), **options)

    def deliver(self, sender: Node, receiver: Node) -> None:
        """Delivers the messages from `sender` to `receiver`, and drops the rest."""
        sender.work()
        while sender.outbox:
            peer, message = sender.outbox.popleft()
            if peer == receiver.name:
                receiver.engine.receive(sender.name, sender.instance, message)

    @property
    def log(self) -> bytes:
        item = self.follower.engine.machine.get(b"log")
        return b"" if item is None else item.value
