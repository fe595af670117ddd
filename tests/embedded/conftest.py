from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from raftkv.client import Client
from raftkv.embedded import Node
from raftkv.testing import raftkv_node, raftkv_settings

__all__ = ["raftkv_node", "raftkv_settings"]


@pytest.fixture
async def client(raftkv_node: Node) -> AsyncIterator[Client]:
    async with Client(raftkv_node.url, timeout_s=100) as client:
        yield client
