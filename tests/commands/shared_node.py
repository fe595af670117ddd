"""One embedded node for all the tests of a file."""

from __future__ import annotations

import pytest

from raftkv.embedded import Node

KEYS = {"app/a", "app/b", "apple/a", "user:1"}


@pytest.fixture(scope="module")
def shared_node(tmp_path_factory):
    with Node(data_dir=tmp_path_factory.mktemp("node")) as node:
        yield node


@pytest.fixture
def client(shared_node, monkeypatch):
    monkeypatch.setenv("RAFTKV_ENDPOINTS", shared_node.url)
    shared_node.client.delete_prefix("", all=True)
    for key in KEYS:
        shared_node.client.put(key, key)
    return shared_node.client
