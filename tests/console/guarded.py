"""A cluster that requires tokens, for the console's tests."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from cluster.local import find_base_port
from raftkv.client import SyncClient
from tests.support.local_cluster import LocalCluster


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path_factory.mktemp("console"), base_port=find_base_port(), auth=True) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        yield cluster


@pytest.fixture
def admin(nodes: LocalCluster) -> Iterator[SyncClient]:
    with SyncClient(nodes.api_urls(), token=nodes.token) as client:
        client.put("app/limits", "{}")
        client.put("other/secret", "hidden")
        yield client
