"""Tests for the order of the steps of a graceful shutdown."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

from raftkv.server.node import NodeServer


async def test_clients_move_away_while_the_node_waits_for_backups_to_resume() -> None:
    """One after the other, the waits could exceed the 10 seconds that `serve` promises."""
    steps: list[str] = []

    async def wait(timeout_s: float) -> None:
        steps.append("begin")
        await asyncio.sleep(0)
        steps.append("end")

    raft = AsyncMock(await_backups=wait)
    raft.leave.side_effect = lambda timeout_s: steps.append("leave")
    server = AsyncMock(raft=raft, config=Mock(drain_seconds=0, drain_removed_seconds=0))

    await NodeServer._leave(server, Mock(), Mock(see_off=wait, drain=AsyncMock()))

    assert steps == ["begin", "begin", "end", "end", "leave"]
