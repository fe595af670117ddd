"""Fixtures that provide a node with an HTTP API.

`http` is a node with a state machine but no cluster, or the node at `CONTRACT_URL`. In the second case the
same tests run against a real cluster, and those that simulate cluster events are skipped.
"""

from __future__ import annotations

import os
import secrets
import ssl
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlsplit

import pytest

from raftkv.api.http.app import ApiServer
from raftkv.backup.tiered.store import ValueStore
from raftkv.client import SyncClient
from raftkv.config.limits import Limits
from raftkv.kv.machine import Machine
from raftkv.service.kv_service import KVService
from tests.contract.backends import backend
from tests.contract.local import LocalConsensus
from tests.contract.plain import Http, Reply
from tests.deployed.plugin import TeamRun
from tests.unit.kv.rebuilding import assert_rebuilds

__all__ = ["backend"]

EXTERNAL_URL = os.environ.get("CONTRACT_URL")


@dataclass
class Node:
    consensus: LocalConsensus
    service: KVService
    api: ApiServer
    tls: ssl.SSLContext | None = None

    @property
    def http(self) -> Http:
        return Http("127.0.0.1", self.api.port, tls=self.tls)

    async def time_out(
        self, method: str, path: str, body: bytes, headers: dict[str, str] | None = None
    ) -> Reply:
        """Sends a write that is meant to get stuck, with a short timeout. On a busy machine the timeout can
        pass before the write gets that far. Nothing has happened then, so it is repeated with more time."""
        for timeout_ms in (200, 1_000, 5_000, 25_000):
            reply = await self.http(method, f"{path}?timeout={timeout_ms}ms", body, headers or {})
            if reply.json["outcome"] != "not_applied":
                break
        return reply

    async def close(self) -> None:
        await self.api.close()
        assert_rebuilds(self.consensus.machine)


async def start_node(
    limits: Limits,
    name: str = "n1",
    tls: ssl.SSLContext | None = None,
    *,
    ops: tuple[str, int] | None = None,
    values: ValueStore | None = None,
    machine: Machine | None = None,
    **options: Any,
) -> Node:
    consensus = LocalConsensus(name, machine=machine)
    service = KVService(
        consensus,
        name=name,
        writes_in_flight_max=limits.writes_in_flight_max,
        write_bytes_in_flight_max=limits.write_bytes_in_flight_max,
        reads_in_flight_max=limits.reads_in_flight_max,
        idempotency_bytes_max=limits.idempotency_bytes_max,
        list_bytes_max=limits.list_bytes_max,
        exports_max=limits.exports_max,
        values=values,
    )
    api = ApiServer(service, limits=limits, **options)
    await api.open("127.0.0.1", 0, ops=ops)
    return Node(consensus, service, api, tls)


@pytest.fixture
def limits() -> Limits:
    """Provides the default limits. Parametrize a test with `limits` to override them."""
    return Limits()


@pytest.fixture
async def node(limits: Limits) -> AsyncIterator[Node]:
    if EXTERNAL_URL:
        pytest.skip("simulates cluster events, which needs an in-process node")
    node = await start_node(limits)
    yield node
    await node.close()


@pytest.fixture
async def http(limits: Limits) -> AsyncIterator[Http]:
    if EXTERNAL_URL:
        url = urlsplit(EXTERNAL_URL)
        assert url.hostname is not None
        yield Http(url.hostname, url.port or 80)
        return
    node = await start_node(limits)
    yield node.http
    await node.close()


@pytest.fixture
def name() -> str:
    """Provides a unique key, because all tests share an external cluster."""
    return f"contract-{secrets.token_hex(6)}"


@contextmanager
def client_of_new_node() -> Iterator[SyncClient]:
    """Yields a client of an empty node that runs on its own event loop."""
    with SyncClient("http://127.0.0.1:1") as runner:
        node = runner.run(start_node(Limits()))
        with SyncClient(f"http://127.0.0.1:{node.api.port}") as client:
            yield client
        runner.run(node.api.close())


@pytest.fixture
def client(request: pytest.FixtureRequest, team_run: TeamRun | None) -> Iterator[SyncClient]:
    if team_run:
        yield request.getfixturevalue("team_node").client
    else:
        with client_of_new_node() as client:
            yield client
