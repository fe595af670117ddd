"""A service on a virtual clock, with a scripted leader or a store in memory."""

from __future__ import annotations

import asyncio
from functools import wraps
from unittest.mock import AsyncMock, Mock, patch

import pytest

from raftkv.kv.operations import Put
from raftkv.kv.operations.values import Move, MoveValues, ReserveObject, SetValueMode, TrimHistory
from raftkv.service import kv_service, locks
from raftkv.service.kv_service import KVService
from raftkv.system import clock
from tests.unit.client.virtual import virtual_runner
from tests.unit.kv.stored_log import digest
from tests.unit.service.services import make_service


def in_virtual_time(test):
    @wraps(test)
    def run(*arguments, **fixtures) -> None:
        with virtual_runner() as runner:
            now = runner.get_loop().time
            with (
                patch.object(clock, "monotonic", now),
                patch.object(locks, "monotonic", now),
                patch.object(kv_service, "now_s", now),
            ):
                runner.run(test(*arguments, **fixtures))

    return pytest.mark.interpreted(run)  # `clock` is compiled.


async def settle() -> None:
    """Runs everything that waits for no timer. The virtual clock moves only after that."""
    await asyncio.sleep(1e-6)


async def write(service: KVService, command, **options):
    return (await service.write(command, deadline=clock.deadline_in(5), **options)).result


def forwarding(service: KVService) -> Mock:
    """Makes the node a follower, and returns its `forward_soon`."""
    consensus = service.consensus
    consensus.follow("n2", "http://127.0.0.1:2")
    consensus.forwards_writes, consensus.forward_soon = True, Mock()
    return consensus.forward_soon


async def cold_service(values: dict[bytes, bytes], **limits) -> KVService:
    """Returns a leader that has moved these keys' values into a store, where each read takes a second."""
    stored = {digest(value): value for value in values.values()}

    async def fetch(references, **_):
        await asyncio.sleep(1)
        return {each.digest: stored[each.digest] for each in references}

    store = Mock(cache=Mock(fetch=AsyncMock(side_effect=fetch)), background=AsyncMock())
    _, service = make_service(values=store, **limits)
    await write(service, SetValueMode("on"))
    moves, size = [], 0
    for key, value in values.items():
        moves.append(
            Move(key, (await write(service, Put(key, value))).revision, size, len(value), digest(value))
        )
        size += len(value)
    await write(service, TrimHistory(service.machine.revision))
    pack = await write(service, ReserveObject(size, 1_000))
    await write(service, MoveValues(pack.object, size, tuple(moves)))
    return service
