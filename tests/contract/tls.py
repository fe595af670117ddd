"""A node that serves its API over TLS, and its certificates."""

from __future__ import annotations

import ssl
from collections.abc import AsyncIterator

import pytest

from raftkv.config.limits import Limits
from raftkv.net.tls.contexts import client_context
from raftkv.net.tls.credentials import Credentials, Security
from tests.contract.conftest import Node, start_node
from tests.contract.plain import Http
from tests.support.certificates import Certificates


@pytest.fixture(scope="module")
def credentials(tmp_path_factory: pytest.TempPathFactory) -> tuple[Credentials, ssl.SSLContext]:
    """Provides the credentials of the node and of its clients."""
    certificates = Certificates(tmp_path_factory.mktemp("tls"))
    return certificates.api(), client_context(certificates.ca)


@pytest.fixture(params=[False, True], ids=["fast path", "slow path"])
def tasks_only(request: pytest.FixtureRequest) -> bool:
    return bool(request.param)


@pytest.fixture
async def node(
    limits: Limits, tasks_only: bool, credentials: tuple[Credentials, ssl.SSLContext]
) -> AsyncIterator[Node]:
    api, tls = credentials
    node = await start_node(limits, tls=tls, security=Security(api), tasks_only=tasks_only)
    yield node
    await node.api.close()


@pytest.fixture
async def http(node: Node) -> Http:
    return node.http
