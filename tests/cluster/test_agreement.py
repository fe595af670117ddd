"""A real member whose state a majority contradicts serves nothing, until the operator replaces it."""

from __future__ import annotations

import json
import urllib.error
import urllib.request
from pathlib import Path

import pytest

from cluster.local import find_base_port
from raftkv.backup.reading.recovery import Recovered, Target
from raftkv.errors import READMIT
from raftkv.kv.machine import Machine
from raftkv.kv.operations import Put
from raftkv.node.restore import restore
from raftkv.node.rollback_detection import load_witness
from tests.cluster.advice import EditableCluster, Operator
from tests.releases.elections import try_to_elect
from tests.support.waiting import HANG_S, wait_until

CLUSTER = "ad" * 16
READS = (
    ("/readyz", None),
    ("/v1/kv/a", None),
    ("/v1/kv/a?consistency=stale", None),
    ("/v1/kv?consistency=stale", None),
    ("/v1/watch?consistency=stale", None),
    ("/v3/kv/range", {"key": "YQ=="}),
    ("/v3/kv/range", {"key": "YQ==", "serializable": True}),
    ("/v3/watch", {"create_request": {"key": "YQ=="}}),
    ("/v3/maintenance/snapshot", {}),
)


def state_with(value: bytes) -> Recovered:
    machine = Machine()
    machine.apply(9, 1, Put(b"a", value))
    return Recovered(machine, 1, "50" * 16, None, 0, 0, 0, Target())


def request(url: str, body: object = None) -> urllib.request.Request:
    data = json.dumps(body).encode() if body is not None else None
    return urllib.request.Request(url, data, {"Content-Type": "application/json"})


def status_of(url: str, body: object = None) -> int:
    try:
        with urllib.request.urlopen(request(url, body), timeout=HANG_S) as response:
            return response.status
    except urllib.error.HTTPError as error:
        with error:
            return error.code


def assert_serves_nothing(url: str, directory: Path) -> None:
    snapshot = max((directory / "snapshots").glob("*.manifest")).stem
    reads = (*READS, ("/v1/snapshots", None), (f"/v1/snapshots/{snapshot}/chunks/0", None))
    assert [(path, code) for path, body in reads if (code := status_of(url + path, body)) != 503] == []


@pytest.mark.advice("state_diverged")
@pytest.mark.parametrize("leads", [True, pytest.param(False, marks=pytest.mark.soak)])
def test_a_contradicted_member_serves_nothing_until_it_is_replaced(tmp_path: Path, leads: bool) -> None:
    with EditableCluster(tmp_path / "nodes", base_port=find_base_port()) as cluster:
        cluster.flags = {}
        for name in cluster.names:
            state = state_with(b"wrong" if name == "n2" else b"right")
            restore(state, {name: cluster.node_dir(name)}, cluster.members(), cluster=CLUSTER)
        url = cluster.api_url("n2")

        # Two members can't tell which of them is wrong, so both serve.
        cluster.start("n1")
        cluster.start("n2")
        cluster.wait_ready(["n1", "n2"])
        operator = Operator(cluster)
        with operator.client("n1", "n2") as client:
            wait_until(lambda: try_to_elect(cluster, "n2" if leads else "n1", client))
        operator.sees("state_diverged", node="n1" if leads else "n2")
        with (
            urllib.request.urlopen(url + "/v1/watch?prefix=a", timeout=HANG_S) as watch,
            urllib.request.urlopen(request(url + "/v3/watch", READS[7][1]), timeout=HANG_S) as etcd_watch,
        ):
            assert b"created" in etcd_watch.readline()
            cluster.start("n3")
            assert b"not_ready" in watch.read()
            assert b"error" in etcd_watch.read()

        wait_until(lambda: READMIT in operator.alarms("n2").get("state_diverged", ""))
        assert_serves_nothing(url, cluster.node_dir("n2"))
        assert b'raftkv_not_ready{reason="state_diverged"} 1' in cluster.get("n2", "/metrics")[1]
        cluster.wait_ready(["n1", "n3"])
        assert cluster.leader() != "n2"
        wait_until(lambda: not any(cluster.status(name)["agreement"]["divergence"] for name in ("n1", "n3")))
        with operator.client() as client:
            assert client.get("a").value == b"right"
        with operator.client("n2") as client:  # The result of a write comes from the leader.
            assert client.append("a", b"!").revision
        with operator.client("n1") as client:
            assert client.get("a").value == b"right!"

        # It remembers the verdict, even without the others.
        wait_until(lambda: load_witness(cluster.node_dir("n2"), CLUSTER).divergence)
        cluster.kill_all()
        cluster.start("n2")
        operator.sees("state_diverged", READMIT, node="n2")
        assert_serves_nothing(url, cluster.node_dir("n2"))

        cluster.stop("n2")
        cluster.start("n1")
        cluster.start("n3")
        cluster.wait_ready(["n1", "n3"])
        operator.readmit("n2")
        operator.finds_all_well()
        with operator.client("n2") as client:
            assert client.get("a").value == b"right!"
