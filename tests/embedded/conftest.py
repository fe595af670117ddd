from __future__ import annotations

import os
from collections.abc import AsyncIterator, Iterator, Sequence

import pytest

from raftkv.client import Client
from raftkv.embedded import Node
from raftkv.objects import replica
from raftkv.testing import raftkv_node as open_node
from raftkv.testing import raftkv_settings
from tests.embedded.memory_store import MemoryStore
from tests.least_privilege import TeamNode, node_for_team

__all__ = ["open_node", "raftkv_settings"]


@pytest.fixture
def raftkv_node(
    request: pytest.FixtureRequest, raftkv_settings: dict, team_prefixes: Sequence[str]
) -> Iterator[Node | TeamNode]:
    if team_prefixes:
        with node_for_team(team_prefixes, raftkv_settings) as node:
            yield node
    else:
        yield request.getfixturevalue("open_node")


@pytest.fixture
async def client(raftkv_node: Node) -> AsyncIterator[Client]:
    async with Client(raftkv_node.url, token=os.environ.get("RAFTKV_TOKEN"), timeout_s=100) as client:
        yield client


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> MemoryStore:
    """A client for replicas that needs no node."""
    store = MemoryStore()
    monkeypatch.setattr(replica, "follow", store.follow)
    monkeypatch.setattr(replica, "DISPUTE_S", 0)
    monkeypatch.setattr(replica, "RETRY_S", 0)
    return store
