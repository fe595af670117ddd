"""What a node reports about its memory, and what the leader does about it."""

from types import SimpleNamespace
from unittest import mock

import pytest

from raftkv.config.limits import Limits
from raftkv.kv.history.bounds import Window
from raftkv.kv.operations import Put
from raftkv.kv.operations.values import TrimHistory
from raftkv.raft.health.assessment import Condition
from raftkv.raft.health.monitor import ASSESS_S
from raftkv.server import capacity_check
from raftkv.server.capacity_check import CapacityCheck
from raftkv.service import resources
from raftkv.service.capacity import Capacity
from raftkv.service.kv_service import KVService
from tests.contract.local import LocalConsensus
from tests.unit.raft.health.bench import NO_ROOM, Cluster, afflict


@pytest.mark.parametrize(("taken_by_others", "allows_growth"), [(1 << 30, True), (0, False)])
async def test_every_report_reflects_the_current_majority(
    monkeypatch, tmp_path, taken_by_others, allows_growth
):
    reading = resources.Reading(memory_available=0, memory_crowded_out=taken_by_others)
    monkeypatch.setattr(resources, "read", lambda *_, **__: reading)
    service = KVService(
        LocalConsensus("n2"), name="n2", capacity=Capacity(memory_available_bytes_min=1 << 20)
    )
    raft = SimpleNamespace(engine=None, disk_space=None, log_time_ms=lambda: 0)
    check = CapacityCheck(service, raft, SimpleNamespace(data_dir=tmp_path, limits=Limits()))
    await check.run()
    assert check.data_bytes_max() is None

    cluster = Cluster()
    raft.engine = cluster.second.engine
    raft.engine.health.records = []  # as at its first report
    assert bool(check.data_bytes_max()) == allows_growth

    for condition, expected in ((NO_ROOM, False), (Condition(), allows_growth)):
        afflict(cluster.leader, condition)
        cluster.wait(2 * ASSESS_S)
        assert bool(check.data_bytes_max()) == expected


def test_a_members_limit_does_not_outlive_its_process():
    cluster = Cluster()
    leader, name = cluster.leader.engine, cluster.second.name
    afflict(cluster.second, Condition(data_bytes_max=0, shortages=["memory"]))
    cluster.wait(2 * ASSESS_S)
    assert leader.health.records_of([name])[0].data_bytes_max == 0
    leader.peer_disconnected(name)
    leader.peer_connected(name)
    assert leader.health.records_of([name])[0].data_bytes_max is None
    cluster.wait(leader.core.timing.election_timeout_s_max + 2 * ASSESS_S)
    assert leader.health.records_of([name])[0].data_bytes_max == 0


@pytest.mark.parametrize("cause", ["", "snapshot", "state"])
async def test_a_follower_with_exhausted_memory_stops_updates_and_may_cost_the_history(
    monkeypatch, tmp_path, cause
):
    monkeypatch.setattr(resources, "read", lambda *_, **__: resources.Reading())
    monkeypatch.setattr(capacity_check, "TRIM_DELAY_S", 0)
    monkeypatch.setattr(capacity_check, "HISTORY_BYTES_KEPT", 0)
    cluster, service = Cluster(), KVService(LocalConsensus("n1"), name="n1")
    machine, update = service.machine, Put(b"a", b"2")
    machine.keep_history(Window(1000, 1 << 20, 1000), 0)
    machine.apply(1, 0, Put(b"a", b"1"))
    machine.seal()
    write_own = mock.Mock()
    service = mock.Mock(wraps=service, machine=machine, capacity=service.capacity, leads=True)
    service.writes = mock.Mock(write_own=write_own)
    service.outcome_expiry = mock.Mock()
    raft = SimpleNamespace(engine=cluster.leader.engine, disk_space=None, log_time_ms=lambda: 0)
    check = CapacityCheck(service, raft, SimpleNamespace(data_dir=tmp_path, limits=Limits()))

    afflict(cluster.second, Condition(exhausted_by=cause))
    cluster.wait(raft.engine.core.timing.election_timeout_s_max + 2 * ASSESS_S)
    await check.run()
    assert service.capacity.fits([update], machine, 0, 1) == (cause == "")
    assert [type(call.args[0]) for call in write_own.mock_calls] == [TrimHistory] * (cause == "state")

    raft.engine.peer_disconnected(cluster.second.name)
    check.read_followers()
    assert service.capacity.fits([update], machine, 0, 1) == 1
