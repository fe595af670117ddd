"""What a node reports about its memory when other programs have taken it."""

from types import SimpleNamespace

import pytest

from raftkv.config.limits import Limits
from raftkv.raft.health.assessment import Condition
from raftkv.raft.health.monitor import ASSESS_S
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
