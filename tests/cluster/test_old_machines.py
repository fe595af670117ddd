"""Real nodes of a cluster that was given up come back, and meet the cluster that has replaced it."""

import pytest

from raftkv.client import OutcomeUnknown, Unavailable
from tests.cluster.advice import operating
from tests.support.waiting import wait_until


@pytest.mark.pre_release
@pytest.mark.advice("cluster_replaced", "predecessor_running")
def test_old_members_stop_and_their_machines_join_the_recovered_cluster(tmp_path):
    with operating(tmp_path, nodes=3) as operator, operator.client() as client:
        cluster = operator.cluster
        old_id = cluster.status("n1")["cluster_id"]
        revision = client.put("key", "old").revision
        wait_until(lambda: cluster.status("n1")["revision"] >= revision)
        cluster.kill_all()
        old = cluster.node_dir("n1").rename(tmp_path / "old")
        member = f"--member=n1={cluster.raft_address('n1')},{cluster.api_url('n1')}"
        operator.run(
            "cluster", "recover", "--unsafe", "--from", old, "--data-dir", cluster.node_dir("n1"), member
        )
        cluster.start("n1")
        assert len(str(client.put("key", "new").revision)) <= 14, "although no snapshot names the level"
        assert cluster.status("n1")["predecessors"] == [old_id]
        wait_until(lambda: not operator.alarms(), "an alarm stays")

        cluster.stop("n1")  # So the old members can't know, and only the client protects itself.
        cluster.start("n2"), cluster.start("n3")
        cluster.wait_ready(["n2", "n3"])
        for request in (
            lambda: client.get("key", timeout_s=1),
            lambda: client.put("key", "lost", timeout_s=1),
        ):
            with pytest.raises((Unavailable, OutcomeUnknown)):  # The timeout may cut off a refusal.
                request()
        assert client.status(cluster.api_url("n2"))["cluster_id"] == old_id, "so that tools can show it"
        with operator.client("n2") as newcomer:
            assert newcomer.get("key").value == b"old"

        cluster.start("n1")
        operator.sees("predecessor_running", "stop the old nodes")
        for name in ("n2", "n3"):
            operator.sees_exit(name, "move the directory away, add a member to the new cluster")
        operator.start_fails("n2", "stop the new one and run: raftkv cluster abandon")
        for name in ("n2", "n3"):
            assert any(cluster.node_dir(name).rename(tmp_path / name).glob("journal/*"))
            client.add_member(
                name, peer=cluster.raft_address(name), client_url=cluster.api_url(name), auto_promote=True
            )
            cluster.joining.add(name)
            cluster.start(name)
            cluster.wait_ready([name])
            wait_until(lambda name=name: cluster.status(name)["role"] == "follower")
            assert cluster.status(name)["predecessors"] == [old_id]
        operator.finds_all_well(apart_from=("predecessor_running",))
        assert client.get("key").value == b"new"
