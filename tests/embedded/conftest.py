from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from raftkv.client import Client
from raftkv.embedded import Node
from raftkv.objects import replica
from raftkv.testing import raftkv_node, raftkv_settings
from tests.embedded.memory_store import MemoryStore

__all__ = ["raftkv_node", "raftkv_settings"]


@pytest.fixture
async def client(raftkv_node: Node) -> AsyncIterator[Client]:
    async with Client(raftkv_node.url, timeout_s=100) as client:
        yield client


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> MemoryStore:
    """A client for replicas that needs no node."""
    store = MemoryStore()
    monkeypatch.setattr(replica, "follow", store.follow)
    monkeypatch.setattr(replica, "DISPUTE_S", 0)
    monkeypatch.setattr(replica, "RETRY_S", 0)
    return store
