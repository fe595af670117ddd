"""A pytest plugin with fixtures that run a fresh node. Enable it in your top-level `conftest.py`:

    pytest_plugins = ["raftkv.testing"]

It has no `pytest11` entry point on purpose. pytest would load it in every project that has raftkv installed,
and rewrite the assertions of every module of the distribution. The node is imported on first use.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from raftkv.client import SyncClient
    from raftkv.embedded import Node


@pytest.fixture
def raftkv_settings() -> dict[str, Any]:
    """Settings for `raftkv_node`. Override or parametrize this fixture to change them."""
    return {}


@pytest.fixture
def raftkv_node(raftkv_settings: dict[str, Any]) -> Iterator[Node[SyncClient]]:
    """An empty raftkv cluster of one node, with a `SyncClient` as `client`. An asynchronous test connects
    with `Client(raftkv_node.url)`."""
    from raftkv.embedded import Node

    with (
        TemporaryDirectory(prefix="raftkv-") as directory,
        Node(**{"data_dir": Path(directory), **raftkv_settings}) as node,
    ):
        yield node
