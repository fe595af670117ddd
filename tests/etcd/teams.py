"""A node with an administrator, and a team that has its own prefix."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from raftkv.api.etcd.api import etcd_api
from raftkv.client import Client
from raftkv.config.limits import Limits
from raftkv.net.tls.credentials import Security
from tests.contract.conftest import Node, start_node
from tests.contract.tokens import SampleToken, install_token, make_token
from tests.etcd.ledger import team
from tests.etcd.peers import Caller


@pytest.fixture
async def node() -> AsyncIterator[Node]:
    node = await start_node(Limits(), security=Security(auth="tokens"), other=etcd_api())
    yield node
    await node.close()


def client_of(node: Node, token: SampleToken) -> Client:
    return Client(f"http://127.0.0.1:{node.api.port}", token=token.text)


@pytest.fixture
async def admin(node: Node) -> AsyncIterator[Client]:
    async with client_of(node, install_token(make_token(("admin", b"")), node)) as client:
        yield client


@pytest.fixture
def shop(node: Node) -> SampleToken:
    return team(node, b"shop/")


@pytest.fixture
async def caller(node: Node, shop: SampleToken) -> AsyncIterator[Caller]:
    caller = Caller(node.api.port)
    caller.use(shop.text)
    async with asyncio.timeout(20):
        yield caller
    await caller.close()
