"""Tests for the time limits of a graceful shutdown."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from raftkv.server.node import CLIENT_MIGRATION_S, NodeServer


@pytest.mark.parametrize(("migration_s", "spare_s"), [(0, CLIENT_MIGRATION_S), (CLIENT_MIGRATION_S + 1, 0)])
async def test_the_flush_gets_only_the_time_that_the_clients_did_not_need(
    monkeypatch: pytest.MonkeyPatch, migration_s: float, spare_s: float
) -> None:
    """Any more could exceed the 10 seconds that `serve` promises."""
    server = AsyncMock(config=Mock(drain_seconds=0, drain_removed_seconds=0))
    clock = Mock(return_value=0.0)

    async def see_off(timeout_s: float) -> None:
        clock.return_value += migration_s

    with monkeypatch.context() as patch:
        patch.setattr(asyncio.get_running_loop(), "time", clock)
        await NodeServer._leave(server, Mock(), Mock(see_off=see_off, drain=AsyncMock()))

    assert server.raft.leave.call_args.kwargs["spare_s"] == spare_s
