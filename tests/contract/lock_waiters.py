"""Writes for the tests of lock waiters."""

from __future__ import annotations

from typing import Any

from raftkv.system.clock import deadline_in
from tests.contract.conftest import Node


async def write(node: Node, *commands: Any) -> None:
    for command in commands:
        await node.service.write(command, deadline=deadline_in(20))
