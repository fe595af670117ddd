"""A pytest plugin with fixtures that run a fresh node. Enable it in your top-level `conftest.py`:

    pytest_plugins = ["raftkv.testing"]

It has no `pytest11` entry point on purpose. pytest would load it in every project that has raftkv installed,
and rewrite the assertions of every module of the distribution. The node is imported on first use.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from importlib import import_module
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
    """An empty raftkv cluster of one node, with a `SyncClient` as `client`. During the test, it is also the
    default cluster of new clients and of `raftkv` commands."""
    from raftkv.embedded import Node

    with pytest.MonkeyPatch.context() as monkeypatch, TemporaryDirectory(prefix="raftkv-") as directory:
        _exempt_from_freezegun(monkeypatch)
        with Node(**{"data_dir": Path(directory), **raftkv_settings}) as node:
            monkeypatch.delenv("RAFTKV_CONTEXT", raising=False)
            monkeypatch.setenv("RAFTKV_ENDPOINTS", node.url)
            yield node


def _exempt_from_freezegun(monkeypatch: pytest.MonkeyPatch) -> None:
    """Gives raftkv's threads the real time. freezegun also stops the monotonic clock, so no timer would fire.

    Its public `ignore` list is no substitute: decorators have copied it before any fixture runs, and ignoring
    asyncio would also unfreeze the test's own coroutines.
    """
    try:
        api = import_module("freezegun.api")
        is_ignored, depth = api._should_use_real_time, api.call_stack_inspection_limit
    except (ImportError, AttributeError):
        return

    def uses_real_time() -> bool:
        return threading.current_thread().name.startswith("raftkv-") or bool(is_ignored())

    monkeypatch.setattr(api, "_should_use_real_time", uses_real_time)
    monkeypatch.setattr(api, "call_stack_inspection_limit", depth and depth + 1)  # The wrapper adds a frame.
