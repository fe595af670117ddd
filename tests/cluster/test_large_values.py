"""Large values on real nodes, with a directory as the store."""

import io

import pytest

from cluster.local import find_base_port
from raftkv.client import BadRequest, SyncClient
from tests.contract.large_values import THREE_PARTS
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import wait_settled, wait_until
from tests.unit.cluster.commands.running import run


def test_follower_accepts_a_large_value_and_another_node_resumes_its_download(tmp_path):
    flags = ["--values-in-store", "--snapshots", (tmp_path / "store").as_uri()]
    value = THREE_PARTS * 4  # This is more than the sockets can buffer.
    with LocalCluster(tmp_path / "nodes", base_port=find_base_port(), extra_args=flags) as nodes:
        nodes.start_all()
        wait_settled(nodes)
        leader = nodes.wait_leader()
        follower, other = (name for name in nodes.names if name != leader)
        with SyncClient(nodes.api_url(follower), timeout_s=90) as client:
            wait_until(lambda: client.values_in_store()["mode"] == "on")
            client.put("film", io.BytesIO(value))
        with SyncClient([nodes.api_url(follower), nodes.api_url(other)], timeout_s=90) as client:
            with client.open("film") as file:
                start = file.read(10)
                nodes.kill(follower)
                assert start + file.read() == value

            def cli(*args):
                return run(*args, "--endpoints", nodes.api_url(other), "--timeout", "90")

            assert "in memory\tin store\thit rate\tgarbage" in cli("status").stdout
            assert "\t32 MiB\t-\t0 B" in cli("status").stdout
            assert "mode on" in cli("cluster", "values").stdout
            assert "large" in cli("cluster", "values", "off").stderr
            client.delete("film")
            assert cli("cluster", "values", "off").exit_code == 0
            wait_until(lambda: client.status()["values"]["mode"] != "on")
            with pytest.raises(BadRequest, match="value_too_large"):
                client.put("film", value)
