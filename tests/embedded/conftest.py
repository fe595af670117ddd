from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from raftkv.client import Client
from raftkv.embedded import Node
from raftkv.objects import replica
from raftkv.testing import raftkv_node as open_node
from raftkv.testing import raftkv_settings
from tests.deployed.plugin import TeamNode, TeamRun
from tests.embedded.memory_store import MemoryStore

__all__ = ["open_node", "raftkv_settings"]


@pytest.fixture
def raftkv_node(
    request: pytest.FixtureRequest, raftkv_settings: dict, team_run: TeamRun | None
) -> Node | TeamNode:
    return request.getfixturevalue("team_node" if team_run else "open_node")


@pytest.fixture
async def client(raftkv_node: Node, team_run: TeamRun | None) -> AsyncIterator[Client]:
    """A team's client finds its endpoint and credentials in the environment."""
    async with Client(None if team_run else raftkv_node.url, timeout_s=100) as client:
        yield client


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> MemoryStore:
    """A client for replicas that needs no node."""
    store = MemoryStore()
    monkeypatch.setattr(replica, "follow", store.follow)
    monkeypatch.setattr(replica, "DISPUTE_S", 0)
    monkeypatch.setattr(replica, "RETRY_S", 0)
    return store
