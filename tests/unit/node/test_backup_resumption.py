"""Removing a cutoff needs a quorum, so none may remain when a stopping cluster flushes its log."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from raftkv.backup.layout.store import BackupStore
from raftkv.model import Cutoff, StoreIdentity, StoreList
from raftkv.node.store_jobs import wanted_cutoffs
from raftkv.raft.membership import Remember
from tests.sim.bucket import MemoryBucket
from tests.support.waiting import until
from tests.unit.node.test_node import UNREACHABLE, started
from tests.unit.raft.bench import Trio


@pytest.mark.parametrize("has_cutoff", [False, True])
async def test_a_stopping_member_sees_a_cutoff_that_arrived_after_its_last_tick(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_cutoff: bool
) -> None:
    store = BackupStore(MemoryBucket("file:///store"))
    async with started(tmp_path, UNREACHABLE[:1], remote=store) as node:
        await node.wait_ready()
        core, values = node.engine.core, node._stores.values
        await until(lambda: values.recorded and values.cutoffs.admit(values.recorded, 0))
        await until(lambda: core.membership == core.committed_membership)
        monkeypatch.setattr(node._executors, "call_store", AsyncMock(return_value=values.recorded.id))
        cutoffs = (Cutoff(values.recorded, core.last_index + 1),) if has_cutoff else ()
        node.engine.change_membership(Remember(None, cutoffs), lambda _: None, 60)
        index = core.last_index

        await node.await_backups(timeout_s=60)

        assert not core.membership.cutoffs
        assert (core.commit_index > index) == has_cutoff


@pytest.mark.parametrize("stopped", [1, 2])
def test_a_leader_proposes_no_cutoff_once_its_quorum_has_stopped(stopped: int) -> None:
    trio, store = Trio(), StoreIdentity("file:///store", "a" * 32)
    engine = trio.elect().engine
    engine.change_membership(Remember(StoreList(store)), lambda _: None, 60)
    trio.wait(0.1)

    for peer in sorted(engine.core.connected)[:stopped]:
        engine.peer_disconnected(peer)

    assert engine.core.leading
    assert [each.store for each in wanted_cutoffs(engine, None, None)] == ([store] if stopped == 1 else [])
