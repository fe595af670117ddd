"""A node with an administrator, and a team that has its own prefix."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest

from tests.contract.audit_log import start, stop_and_read_log
from tests.contract.conftest import Node
from tests.contract.plain import Http
from tests.contract.tokens import install_token, make_token


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    node = await start(tmp_path / "audit")
    yield node
    await stop_and_read_log(node)


def http_with(node: Node, *grants: tuple[str, bytes]) -> Http:
    return replace(node.http, headers=tuple(install_token(make_token(*grants), node).headers.items()))


@pytest.fixture
def admin(node: Node) -> Http:
    return http_with(node, ("admin", b""))


@pytest.fixture
def shop(node: Node) -> Http:
    return http_with(node, ("read", b"shop/"), ("write", b"shop/"))
