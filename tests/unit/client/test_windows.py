"""The client works without the parts of the standard library that Windows does not have."""

from __future__ import annotations

import asyncio
import sys

import pytest

from tests.unit.fake_node import FakeNode, written

PROGRAM = """
import asyncio, importlib, os, pkgutil, signal, sys, time
import aiohttp  # Like asyncio, it chooses its own implementation by the platform.

sys.modules.update(dict.fromkeys(["fcntl", "grp", "pty", "pwd", "resource", "termios", "uvloop"]))
for module in (os, signal, time):
    for name in "fork register_at_fork getuid killpg SIGHUP SIGKILL clock_gettime CLOCK_BOOTTIME".split():
        vars(module).pop(name, None)

import raftkv.client

for module in pkgutil.walk_packages(raftkv.client.__path__, "raftkv.client."):
    importlib.import_module(module.name)
with raftkv.SyncClient(sys.argv[1]) as client:
    assert client.put("a", "").revision == 7
    assert client.changed("a", after=1, timeout_s=60)  # A long poll checks the limit on open files.
"""


@pytest.mark.slow
async def test_the_client_needs_no_unix_module() -> None:
    async with FakeNode(written(7)) as node:
        process = await asyncio.create_subprocess_exec(sys.executable, "-c", PROGRAM, node.url)
        assert await process.wait() == 0
