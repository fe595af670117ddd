"""The pytest fixture in a user's project."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.waiting import HANG_S

TESTS = """
import asyncio, os, time
import pytest
from freezegun import freeze_time
from raftkv import Client, SyncClient

pytest_plugins = ["raftkv.testing"]

@freeze_time("1970-01-02")
def test_keys_expire_while_the_time_of_the_test_is_frozen(raftkv_node):
    with SyncClient(timeout_s=100) as client:
        assert client.endpoints == (raftkv_node.url,)
        written = client.put("a", "b", ttl_s=0.5)
        assert next(client.watch("a", after=written.revision)).cause == "expired"
    assert time.time() == 86_400

@pytest.fixture
def frozen():
    with freeze_time("1970-01-02", real_asyncio=True):
        yield

def test_a_node_starts_in_frozen_time(frozen, raftkv_node):
    async def main():
        async with Client(timeout_s=100) as client, client.lock("a", ttl_s=600):
            assert time.time() == 86_400
    asyncio.run(main())

def test_the_environment_is_restored():
    assert (os.environ["RAFTKV_CONTEXT"], os.environ.get("RAFTKV_ENDPOINTS")) == ("production", None)
"""


@pytest.mark.slow
def test_it_replaces_the_users_cluster_and_works_under_freezegun(tmp_path: Path) -> None:
    (tmp_path / "test_app.py").write_text(TESTS)
    settings = {
        "RAFTKV_CONTEXT": "production",
        "RAFTKV_TOKEN": "other",
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    }
    command = [sys.executable, "-m", "pytest", "-q"]
    assert subprocess.call(command, cwd=tmp_path, env=os.environ | settings, timeout=HANG_S) == 0
