"""A read that takes several turns of the loop is exact, or fails."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from raftkv.backup.tiered.garbage import GRACE_MS, Holds
from raftkv.errors import Compacted, NotReady
from raftkv.kv.machine import Machine
from raftkv.kv.operations import BeginTerm, Compact, Put
from raftkv.kv.operations.values import HoldObjects
from raftkv.service.reads import past
from raftkv.service.reads.exports import Exports
from tests.unit.holders import BUSY
from tests.unit.service.watches import write


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch) -> Machine:
    monkeypatch.setattr(past, "STEPS_AT_ONCE", 1)
    machine = Machine()
    write(machine, BeginTerm(1_000, 1 << 20, 3_600_000, 0), Put(b"a", b""), Put(b"b", b""))
    return machine


async def test_a_read_of_the_past_fails_if_a_snapshot_replaces_the_state(machine: Machine) -> None:
    states = [machine]
    asyncio.get_running_loop().call_soon(states.append, Machine())
    with pytest.raises(NotReady, match="installed a snapshot"):
        await past.count_at(lambda: states[-1], 2, b"", None)


async def test_a_count_ignores_concurrent_writes_and_fails_if_they_are_compacted(machine: Machine) -> None:
    loop = asyncio.get_running_loop()
    loop.call_soon(write, machine, Put(b"c", b""))
    assert await past.count_at(lambda: machine, 2, b"", None) == 1
    loop.call_soon(write, machine, Put(b"d", b""), Put(b"e", b""), Compact(machine.revision + 2))
    with pytest.raises(Compacted):
        await past.count_at(lambda: machine, 2, b"", None)


def test_only_an_up_to_date_node_knows_that_a_higher_revision_is_from_another_history(
    machine: Machine,
) -> None:
    ahead = machine.revision + 1
    assert past.check_after(machine, ahead, b"", None, linearizable=False) == ahead
    with pytest.raises(Compacted):
        past.check_after(machine, ahead, b"", None, linearizable=True)


async def test_an_export_keeps_the_objects_that_are_retired_while_it_runs() -> None:
    state, proposed = SimpleNamespace(applied_index=5, objects=SimpleNamespace(retired_index=0)), []

    async def propose(command: object) -> None:
        proposed.append(command)

    holds = Holds("n1", lambda: state, propose)
    with Exports(lambda: state, holds, count_max=1).slot("alice", BUSY):
        state.applied_index = state.objects.retired_index = 6
        await holds.renew()
    await holds.renew()
    assert proposed == [HoldObjects("n1", 5, GRACE_MS)]
