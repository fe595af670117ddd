"""Whatever retries indefinitely logs each change of the cause, and nothing else."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from raftkv.client import Client, ClientError, Written, mirror
from raftkv.client.responses import Problem, error_of
from raftkv.objects.replication.replicator import _LogWatch
from tests.unit.client.scripted_watch import Watch
from tests.unit.client.virtual import N1, in_virtual_time


def error(status: int, code: str) -> ClientError:
    return error_of(Problem(status, code, "", "not_applied", retryable=status == 0), {})


OUTAGE = [error(0, "unreachable"), error(503, "no_leader"), error(404, "http_404"), error(0, "deadline")]
DENIALS = [error(401, "unauthenticated")] * 2 + [error(403, "forbidden"), error(429, "rate_limited")]
FAILURES = [*OUTAGE, *DENIALS, *OUTAGE]
CHANGES = ["unreachable", "unauthenticated", "forbidden", "rate_limited", "unreachable"]


def logged(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [message.partition("reason=")[2].partition(":")[0] for message in caplog.messages]


@in_virtual_time
async def test_a_mirror_logs_each_change(monkeypatch, caplog) -> None:
    watch = Watch()
    monkeypatch.setattr(mirror, "follow", watch.follow)
    async with watch.mirror(*FAILURES, wait=False):
        await asyncio.sleep(60)
    assert logged(caplog) == CHANGES


@in_virtual_time
async def test_a_replica_logs_each_change(caplog) -> None:
    follow = Mock(side_effect=[*FAILURES, EOFError])
    watch = _LogWatch(
        prefix="", open_updates=follow, player=Mock(), tasks=Mock(), monitor=Mock(), timing=Mock(retry_s=1)
    )
    with pytest.raises(EOFError):
        await watch._follow()
    assert logged(caplog) == CHANGES


@in_virtual_time
async def test_a_registration_logs_each_change_but_the_loss_of_its_key_only_once(caplog) -> None:
    client = Client(N1)
    client.keep_lease = client.end_lease = AsyncMock()
    client.get_item = AsyncMock(side_effect=error(404, "key_not_found"))
    client.put = AsyncMock(side_effect=[Written(1, created=True), *FAILURES, *OUTAGE * 10])
    async with client.register("key", ""):
        await asyncio.sleep(60)
    assert logged(caplog) == ["key_lost", *CHANGES]
