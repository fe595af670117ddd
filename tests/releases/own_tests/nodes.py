"""The `tests/contract/conftest.py` of a release's own tests: the same fixtures, but with real nodes."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import asdict
from tempfile import TemporaryDirectory
from urllib.parse import urlsplit

import pytest

from raftkv import embedded
from raftkv.client import SyncClient
from raftkv.config.limits import Limits  # The tests pass these. Each field is a public setting.
from tests.conftest import Internal
from tests.contract.plain import Http


@contextmanager
def _running(limits: Limits) -> Iterator[embedded.Node[SyncClient]]:
    settings = dict(asdict(limits).items() - asdict(Limits()).items())
    with TemporaryDirectory() as directory, embedded.Node(data_dir=directory, **settings) as node:
        yield node


class Node:
    def __init__(self, limits: Limits) -> None:
        self._stack = ExitStack()
        port = urlsplit(self._stack.enter_context(_running(limits)).url).port
        self.http = Http("127.0.0.1", port)
        self.api = Internal("node.api", port=port, close=self.close)
        self.consensus = Internal("node.consensus", keep_history=_keep_history)

    def __getattr__(self, name: str) -> Internal:
        return Internal(f"node.{name}")

    async def close(self) -> None:
        await asyncio.to_thread(self._stack.close)


def _keep_history(*limit: int, level: int | None = None) -> None:
    """A real node keeps its history anyway, but a test can't choose the size of a running one's."""
    if limit:
        Internal("node.consensus").use()


async def start_node(limits: Limits, *parts: object, **named_parts: object) -> Node:
    if parts or named_parts:
        Internal("node.parts").use()
    return Node(limits)


@pytest.fixture
def limits() -> Limits:
    return Limits()


@pytest.fixture
async def node(limits: Limits) -> AsyncIterator[Node]:
    node = Node(limits)
    yield node
    await node.close()


@pytest.fixture
def http(limits: Limits) -> Iterator[Http]:
    with _running(limits) as node:
        yield Http("127.0.0.1", urlsplit(node.url).port)


@pytest.fixture
def name() -> str:
    return f"contract-{secrets.token_hex(6)}"


@contextmanager
def client_of_new_node() -> Iterator[SyncClient]:
    with _running(Limits()) as node:
        yield node.client


@pytest.fixture
def client() -> Iterator[SyncClient]:
    with client_of_new_node() as client:
        yield client
