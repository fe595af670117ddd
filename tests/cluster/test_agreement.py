"""Real members report diverged state in their status, metrics and log."""

from __future__ import annotations

import time
from pathlib import Path

from cluster.local import LocalCluster, find_base_port, get
from raftkv.backup.reading.recovery import Recovered, Target
from raftkv.client import SyncClient
from raftkv.kv.machine import Machine
from raftkv.kv.operations import Put
from raftkv.node.restore import restore
from tests.support.waiting import wait_until

CLUSTER = "ad" * 16


def state_with(value: bytes) -> Recovered:
    machine = Machine()
    machine.apply(9, 1, Put(b"a", value))
    return Recovered(machine, 1, "50" * 16, None, 0, 0, 0, Target())


def test_diverged_member_is_reported_in_status_metrics_and_log(tmp_path: Path) -> None:
    with LocalCluster(tmp_path / "nodes", base_port=find_base_port()) as cluster:
        for name in cluster.names:
            state = state_with(b"2" if name == "n2" else b"1")
            restore(state, {name: cluster.node_dir(name)}, cluster.members(), cluster=CLUSTER)
        cluster.start_all()
        cluster.wait_ready()
        leader = cluster.wait_leader()
        wrong = ["n2"] if leader != "n2" else ["n1", "n3"]
        with SyncClient(cluster.api_urls()) as client:
            deadline = time.monotonic() + 120
            while not all((cluster.status(name) or {})["agreement"]["divergence"] for name in wrong):
                assert time.monotonic() < deadline, "no alarm was raised"
                client.put("b", b"something to compare after")
                time.sleep(0.1)
        wait_until(lambda: all(" state_diverged " in cluster.log_path(name).read_text() for name in wrong))
        for name in cluster.names:
            status = cluster.status(name)
            assert status is not None
            metrics = get(cluster.api_url(name) + "/metrics")[1].decode()
            log = cluster.log_path(name).read_text()
            if name in wrong:
                divergence = status["agreement"]["divergence"]
                assert divergence["leader"] == leader
                assert divergence["hash"] != divergence["leaders_hash"]
                assert "raftkv_state_diverged 1.0" in metrics
                assert log.count(" state_diverged ") == 1
            else:
                assert status["agreement"]["mismatches"] == 0
                assert "raftkv_state_diverged 0.0" in metrics
                assert "state_diverged" not in log
