"""A node with small limits, and what it charges to each token."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any

import pytest

from raftkv.api.etcd import messages_pb2 as etcd
from raftkv.api.etcd.api import etcd_api
from raftkv.api.etcd.methods import WATCH
from raftkv.api.pipeline.accounting import (
    Usage,
)
from raftkv.config.limits import Limits
from raftkv.net.tls.credentials import Security
from tests.contract.conftest import Node, start_node
from tests.contract.tokens import SampleToken, install_token, make_token
from tests.etcd.peers import Caller


@pytest.fixture
def limits() -> Limits:
    return Limits()


@pytest.fixture
async def node(limits: Limits) -> AsyncIterator[Node]:
    node = await start_node(limits, security=Security(auth="tokens"), other=etcd_api())
    yield node
    await node.close()


@pytest.fixture
async def caller(node: Node) -> AsyncIterator[Caller]:
    caller = Caller(node.api.port)
    async with asyncio.timeout(20):
        yield caller
    await caller.close()


def team(node: Node, prefix: bytes) -> SampleToken:
    return install_token(make_token(("read", prefix), ("write", prefix)), node)


def held(node: Node, owner: str) -> Usage:
    return replace(node.api.accounting.usage().get(owner, Usage()), requests=0)


def watch_stream(caller: Caller, token: SampleToken) -> Any:
    caller.use(token.text)
    return caller.stream(WATCH, etcd.WatchRequest, etcd.WatchResponse)


async def is_accepted(stream: Any, key: bytes) -> bool:
    await stream.write(etcd.WatchRequest(create_request={"key": key}))
    return not (await stream.read()).canceled
