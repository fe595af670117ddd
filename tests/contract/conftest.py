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

from raftkv.client import SyncClient
from raftkv.config.limits import Limits
from raftkv.http.app import ApiServer
from raftkv.service.kv_service import KVService
from raftkv.values.store import ValueStore
from tests.contract.backends import backend
from tests.contract.local import LocalConsensus
from tests.contract.plain import Http
from tests.contract.worker_node import InProcessWorker

__all__ = ["backend"]

EXTERNAL_URL = os.environ.get("CONTRACT_URL")
# With `--workers`, a worker process serves HTTP, so these modules also run in that mode.
MODULES_WITH_WORKER = {"test_bad_requests", "test_http", "test_http_watch"}


@dataclass
class Node:
    consensus: LocalConsensus
    service: KVService
    api: ApiServer
    tls: ssl.SSLContext | None = None
    worker: InProcessWorker | None = None

    @property
    def client_server(self) -> ApiServer:
        """Returns the server that owns the client connections."""
        return self.api if self.worker is None else self.worker.server

    @property
    def http(self) -> Http:
        return Http("127.0.0.1", self.api.port, tls=self.tls)

    async def close(self) -> None:
        await self.api.close()
        if self.worker is not None:
            await self.worker.wait_closed()


async def start_node(
    limits: Limits,
    name: str = "n1",
    tls: ssl.SSLContext | None = None,
    *,
    via_worker: bool = False,
    ops: tuple[str, int] | None = None,
    values: ValueStore | None = None,
    **options: Any,
) -> Node:
    consensus = LocalConsensus(name)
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
    worker = InProcessWorker(name, limits=limits, **options) if via_worker else None
    listen = None if worker is None else worker.listen
    api = ApiServer(service, limits=limits, **options)
    await api.open("127.0.0.1", 0, ops=ops, listen=listen)
    return Node(consensus, service, api, tls, worker)


@pytest.fixture
def limits() -> Limits:
    """Provides the default limits. Parametrize a test with `limits` to override them."""
    return Limits()


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if (
        "via_worker" in metafunc.fixturenames
        and metafunc.module.__name__.rpartition(".")[2] in MODULES_WITH_WORKER
    ):
        metafunc.parametrize("via_worker", [False, True], ids=["", "by a worker"])


@pytest.fixture
def via_worker() -> bool:
    """Whether a worker serves the node's clients. `pytest_generate_tests` overrides the default."""
    return False


@pytest.fixture
async def node(limits: Limits, via_worker: bool) -> AsyncIterator[Node]:
    if EXTERNAL_URL:
        pytest.skip("simulates cluster events, which needs an in-process node")
    node = await start_node(limits, via_worker=via_worker)
    yield node
    await node.close()


@pytest.fixture
async def http(limits: Limits, via_worker: bool) -> AsyncIterator[Http]:
    if EXTERNAL_URL:
        url = urlsplit(EXTERNAL_URL)
        assert url.hostname is not None
        yield Http(url.hostname, url.port or 80)
        return
    node = await start_node(limits, via_worker=via_worker)
    node.consensus.keep_history()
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
        node.consensus.keep_history()
        with SyncClient(f"http://127.0.0.1:{node.api.port}") as client:
            yield client
        runner.run(node.api.close())


@pytest.fixture
def client() -> Iterator[SyncClient]:
    with client_of_new_node() as client:
        yield client
