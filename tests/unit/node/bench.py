"""A node for the tests of its administration."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from raftkv.node import raft_node, status
from raftkv.node.peers.known_members import KnownMembers
from raftkv.node.raft_node import RaftNode
from raftkv.node.settings import NodeSettings
from tests.unit.client.virtual import virtual_runner
from tests.unit.raft.bench import Node
from tests.unit.raft.health.bench import Cluster

TIMEOUT_S = 1.0


class Bench(Cluster):
    def __init__(self, runner: asyncio.Runner, directory: Path) -> None:
        super().__init__()
        self.runner, self.directory = runner, directory
        self.promotes = True
        self.node = self.node_of(self.leader)

    def node_of(self, member: Node) -> RaftNode:
        """Returns a node around the engine of `member`, without files or sockets."""
        engine, members = member.engine, member.engine.membership.members
        node = RaftNode(NodeSettings(member.name, self.directory, members, (), ("", 0)), on_fatal=pytest.fail)
        known = KnownMembers(members, None, joining=False, name=member.name)
        known.learn(engine.core.committed_membership)
        node.transport = Mock(
            connected=lambda _: True, round_trip_s=lambda _: 0.002, links=lambda: [("n9", 0.002, 7)]
        )
        node.engine, node._loop = engine, self.runner.get_loop()
        node._links = Mock(known=known, transport=node.transport, other_histories=str)
        node._disk = SimpleNamespace(opened=SimpleNamespace(wal=engine.wal))
        node.disk_space = SimpleNamespace(space_bytes=123)
        node._note_leadership()
        return node

    def run(self, call: Coroutine) -> Any:
        async def tick_until_done() -> Any:
            task = asyncio.create_task(call)
            while not task.done():
                await asyncio.sleep(raft_node.TICK_S)
                if self.promotes:
                    self.leader.engine.maintain_members(lambda _: None)
                self.wait(raft_node.TICK_S)
                self.node._note_leadership()
            return task.result()

        return self.runner.run(tick_until_done())

    def change(self, change: Any) -> set[str]:
        """Returns the voters after the change."""
        return set(self.run(self.node.change_membership(change, deadline=TIMEOUT_S)).voters)


@pytest.fixture
def bench(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Bench]:
    for name in ("deadline_in", "seconds_until", "_time_to_write_s"):  # They would read the real clock.
        monkeypatch.setattr(raft_node, name, lambda seconds: seconds)
    with virtual_runner() as runner:
        bench = Bench(runner, tmp_path)
        monkeypatch.setattr(status, "now_s", bench.clock)
        yield bench
