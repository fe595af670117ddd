"""raftkv's main job, on three real nodes and through public interfaces only."""

import http.client
import json
import shutil
from contextlib import closing

import pytest

from tests.campaigns.backup_restore import wait_archived
from tests.cluster.advice import STEADY, operating
from tests.support.waiting import HANG_S, wait_settled, wait_until


@pytest.fixture(scope="module")
def operator(tmp_path_factory):
    with operating(tmp_path_factory.mktemp("main"), *STEADY, nodes=3) as operator:
        yield operator


def a_follower(cluster):
    return min(set(cluster.names) - {cluster.wait_leader()})


def test_a_write_through_any_node_is_read_on_every_node(operator):
    cluster = operator.cluster
    for writer in cluster.names:
        with operator.client(writer) as client:
            client.put("writer", writer)
        assert {cluster.get(reader, "/v1/kv/writer") for reader in cluster.names} == {(200, writer.encode())}


def test_a_follower_redirects_to_the_leader_on_request(operator):
    cluster = operator.cluster

    def put(node):
        with closing(http.client.HTTPConnection("127.0.0.1", cluster.api_port(node), HANG_S)) as connection:
            connection.request("PUT", "/v1/kv/redirected", b"value", {"Raftkv-Route": "redirect"})
            response = connection.getresponse()
            return response.status, response.getheader("Location")

    leader = cluster.wait_leader()
    assert put(a_follower(cluster)) == (307, f"{cluster.api_url(leader)}/v1/kv/redirected")
    assert cluster.get(leader, "/v1/kv/redirected")[0] == 404
    assert put(leader)[0] == 201


def test_killing_the_leader_loses_no_write(operator):
    cluster = operator.cluster
    old = cluster.wait_leader()
    with operator.client() as client:
        client.put("failover/before", b"1")
        cluster.kill(old)
        client.put("failover/after", b"2")
    assert cluster.wait_leader() != old

    cluster.start(old)
    operator.finds_all_well()
    with operator.client(old) as client:
        assert [item.value for item in client.list("failover/")] == [b"2", b"1"]


def test_the_admin_commands_show_the_cluster_move_its_leader_and_replace_a_member(operator):
    cluster = operator.cluster
    for command in (["status"], ["member", "list"]):
        output = operator.run(*command)
        assert all(name in output for name in cluster.names), output

    successor = a_follower(cluster)
    operator.run("member", "transfer-leader", "--to", successor)
    wait_until(lambda: cluster.leader() == successor)
    wait_settled(cluster)

    lost = a_follower(cluster)
    cluster.kill(lost)
    operator.readmit(lost)
    operator.finds_all_well()


def test_a_backup_restores_every_key_after_all_disks_are_lost(tmp_path):
    store = (tmp_path / "store").as_uri()
    with operating(tmp_path, "--snapshots", store, *STEADY, nodes=3) as operator:
        cluster = operator.cluster
        operator.run("backup", "create")
        before = json.loads(operator.run("kv", "put", "after the snapshot", "in the log", "-o", "json"))
        wait_archived(cluster)
        operator.run("backup", "verify", "--from", store)

        cluster.kill_all()
        members = []
        for name in cluster.names:
            shutil.rmtree(cluster.node_dir(name))
            members += ["--member", f"{name}={cluster.raft_address(name)},{cluster.api_url(name)}"]
        operator.run("backup", "restore", "--from", store, "--data-dir", tmp_path / "restored", *members)
        for name in cluster.names:
            (tmp_path / "restored" / name).rename(cluster.node_dir(name))
        cluster.flags = dict.fromkeys(cluster.names, ("--snapshots", (tmp_path / "new-store").as_uri()))
        cluster.start_all()

        operator.finds_all_well()
        with operator.client() as client:
            assert client.get("after the snapshot").value == b"in the log"
            assert client.put("new", b"").revision > before["revision"]
