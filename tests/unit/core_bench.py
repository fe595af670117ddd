"""A test bench for Raft cores, with virtual time, an in-memory log and manual message delivery.

`Bench` is our core; `StockNode` is PySyncObj's unmodified class on a recording transport.
`test_core_against_stock.py` runs the same scenarios against both.
"""

from __future__ import annotations

import random
from typing import Any

from pysyncobj import SyncObj, SyncObjConf
from pysyncobj import syncobj as stock_module
from pysyncobj.journal import MemoryJournal
from pysyncobj.node import Node
from pysyncobj.transport import Transport

from raftkv.model import Member, Membership
from raftkv.raft.core.core import Core, Timing
from raftkv.raft.messages import Message
from raftkv.raft.protocol import PROTOCOL


class Clock:
    def __init__(self) -> None:
        self.now = 1000.0

    def __call__(self) -> float:
        return self.now


class MemoryLog(MemoryJournal):  # type: ignore[misc]
    """An in-memory PySyncObj journal, with the positions that the core's durability gate uses.

    `sync()` makes everything staged durable; `automatic` does so immediately.
    """

    def __init__(self, *, automatic: bool = True) -> None:
        super().__init__()
        self.automatic = automatic
        self.position = 0
        self.durable_position = 0
        self._durable_index = 0
        self.term, self.voted_for, self.commit_hint = 0, None, 1
        super().add(b"\x02{}", 1, 0)
        self._durable_index = 1

    def _staged(self) -> None:
        self.position += 1
        if self.automatic:
            self.sync()

    def sync(self) -> None:
        self.durable_position = self.position
        self._durable_index = self[-1][1]

    @property
    def entries(self) -> list[tuple[bytes, int, int]]:
        return self[:]

    @property
    def durable_index(self) -> int:
        return self._durable_index

    def bytes_after(self, index: int) -> int:
        return sum(len(payload) for payload, entry_index, _ in self.entries if entry_index > index)

    def add(self, command: bytes, idx: int, term: int) -> None:
        super().add(command, idx, term)
        self._staged()

    def truncate(self, index: int) -> None:
        self.deleteEntriesFrom(index - self[0][1])
        self._durable_index = min(self._durable_index, self[-1][1])
        self._staged()

    def set_hard_state(self, term: int, voted_for: str | None) -> None:
        self.term, self.voted_for = term, voted_for
        self._staged()

    def set_commit_hint(self, index: int) -> None:
        self.commit_hint = index


def instance_of(name: str) -> str:
    return name.rjust(32, "0")


def membership_of(
    voters: tuple[str, ...], learners: tuple[str, ...] = (), level: int = PROTOCOL
) -> Membership:
    names = tuple(sorted(voters + learners))
    members = tuple(Member(name, f"{name}:1", f"http://{name}:2") for name in names)
    return Membership(
        "c" * 32, members, tuple((name, instance_of(name)) for name in names), learners, level=level
    )


class Bench:
    """A single core named `name`. `sent` holds (peer, message, position) in order."""

    def __init__(
        self,
        name: str = "n1",
        voters: tuple[str, ...] = ("n1", "n2", "n3"),
        *,
        learners: tuple[str, ...] = (),
        log: MemoryLog | None = None,
        clock: Clock | None = None,
        seed: int = 1,
    ) -> None:
        self.clock = clock or Clock()
        self.log = log or MemoryLog()
        self.sent: list[tuple[str, Message, int]] = []
        self.applied: list[tuple[int, int, bytes]] = []
        self.offered: list[str] = []
        self.core = Core(
            name=name,
            instance=instance_of(name),
            configurations=[(1, membership_of(voters, learners))],
            log=self.log,
            clock=self.clock,
            rng=random.Random(seed),
            timing=Timing(),
            send=lambda peer, message, position: self.sent.append((peer, message, position)),
            apply=lambda index, term, payload: self.applied.append((index, term, payload)),
            offer_snapshot=lambda peer, sequence: self.offered.append(peer),
        )
        self.core.start_from(1)
        for peer in self.core.members.peers:
            self.core.peer_connected(peer)

    def wait(self, seconds: float) -> None:
        """Lets virtual time pass, ticking every 20 ms."""
        end = self.clock.now + seconds
        while self.clock.now < end:
            self.clock.now += 0.02
            self.tick()

    def tick(self) -> None:
        self.core.tick()
        self.settle()

    def settle(self) -> None:
        self.core.apply_committed()
        if self.core.replication.broadcast_due:
            self.core.replication.broadcast()
        elif self.core.replication.commit_due:
            self.core.replication.broadcast_commit()

    def receive(self, peer: str, message: Message, *, instance: str = "") -> list[Message]:
        """Returns the replies to `peer`. `instance` simulates a disk other than the one named in the log."""
        before = len(self.sent)
        self.core.receive(peer, instance or instance_of(peer), message)
        self.settle()
        return [m for to, m, _ in self.sent[before:] if to == peer]

    def lead(self, voter: str = "n2") -> None:
        """Makes the core the leader with the vote of one peer."""
        from raftkv.raft.messages import PreVoteReply, VoteReply

        self.wait(1.1)
        term = self.core.term + 1
        self.core.receive(voter, instance_of(voter), PreVoteReply(term, True, self.core.term))
        self.core.receive(voter, instance_of(voter), VoteReply(term, True))
        self.settle()
        assert self.core.is_leader


class RecordingTransport(Transport):  # type: ignore[misc]
    def __init__(self) -> None:
        super().__init__(None, None, ())
        self.sent: list[tuple[str, dict[str, Any]]] = []

    @property
    def ready(self) -> bool:
        return True

    def send(self, node: Node, message: dict[str, Any]) -> None:
        self.sent.append((node.id, message))

    def addNode(self, node: Node) -> None:
        pass

    def dropNode(self, node: Node) -> None:
        pass

    def destroy(self) -> None:
        pass


class StockNode:
    """PySyncObj's unmodified class, driven manually in virtual time. `monkeypatch` restores the clock."""

    def __init__(
        self, monkeypatch: Any, name: str = "n1", peers: tuple[str, ...] = ("n2", "n3"), **conf: Any
    ) -> None:
        self.clock = Clock()
        monkeypatch.setattr(stock_module, "monotonicTime", self.clock)
        self.transport = RecordingTransport()
        conf = {"autoTick": False, "commandsWaitLeader": False, "useFork": False} | conf
        self.node = SyncObj(
            Node(name), [Node(p) for p in peers], SyncObjConf(**conf), transport=self.transport
        )
        for peer in peers:
            self.transport._onNodeConnected(Node(peer))

    def get(self, attribute: str) -> Any:
        return getattr(self.node, "_SyncObj__" + attribute)

    @property
    def log(self) -> list[tuple[bytes, int, int]]:
        return list(self.get("raftLog")[:])

    def receive(self, peer: str, message: dict[str, Any]) -> None:
        self.transport._onMessageReceived(Node(peer), message)

    def tick(self) -> None:
        self.node.doTick(0)

    def lead(self, voters: tuple[str, ...] = ("n2",)) -> None:
        self.clock.now += 2.0
        self.tick()
        for voter in voters:
            self.receive(voter, {"type": "response_vote", "term": self.node.raftCurrentTerm})
        assert self.node._isLeader()
