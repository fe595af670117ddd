"""What makes a real node unfit and can't be simulated."""

from __future__ import annotations

import itertools
import json
import os
import ssl
from pathlib import Path

import pytest

from cluster.local import find_base_port
from cluster.local.nodes import get
from raftkv.client import ClientError, SyncClient
from raftkv.raft.core.election_timer import Timing
from tests.cluster.advice import operating
from tests.support.certificates import reissue
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import wait_until


def test_a_leader_whose_certificate_expires_steps_aside_until_it_is_renewed(tmp_path: Path) -> None:
    with LocalCluster(tmp_path, base_port=find_base_port(), tls=True) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        old = cluster.wait_leader()
        others = [name for name in cluster.names if name != old]
        reissue(cluster, old, seconds=10)
        wait_until(lambda: cluster.leader() in others)
        cluster.wait_ready(others)
        unfit = {old: ["certificate_expired"]} | {name: [] for name in others}
        wait_until(
            lambda: {peer["name"]: peer["unfit"] for peer in cluster.status(others[0])["peers"]} == unfit
        )
        code, body = get(f"{cluster.api_url(old)}/readyz", tls=unverified())
        assert (code, "has expired" in json.loads(body)["detail"]) == (503, True)
        reissue(cluster, old)
        cluster.wait_ready()
        assert cluster.status(old)["unfit"] == []


def unverified() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


@pytest.mark.soak
@pytest.mark.parametrize(
    ("outdated", "defect"),
    [
        ({"--snapshots": None, "--mirror": None}, "store_unreachable"),
        ({"--mirror": None}, "mirror_unreachable"),
        ({"--snapshots": "other"}, "store_mismatch"),
    ],
    ids=["no store", "no mirror", "another store"],
)
def test_a_leader_with_yesterdays_settings_steps_aside(
    tmp_path: Path, outdated: dict[str, str | None], defect: str
) -> None:
    def flags(stores: dict[str, str | None]) -> tuple[str, ...]:
        return tuple(
            f"{flag}={(tmp_path / name).as_uri() if name else 'none'}" for flag, name in stores.items()
        )

    current: dict[str, str | None] = {"--snapshots": "store", "--mirror": "mirror"}
    with operating(tmp_path, *flags(current), nodes=3) as operator:
        cluster = operator.cluster
        operator.run("backup", "create")
        cluster.flags["n1"] = flags(current | outdated)
        operator.restart("n1")
        wait_until(lambda: [each["reason"] for each in cluster.status("n1")["unfit"]] == [defect])
        operator.run("member", "transfer-leader", "--to", "n1")
        operator.sees_logged("n1", f"stepping_aside node=n1 reasons={defect}")
        wait_until(lambda: cluster.leader() in ("n2", "n3"))
        assert operator.alarms("n1")
        cluster.flags["n1"] = flags(current)
        operator.restart("n1")
        operator.finds_all_well()


def is_removed(client: SyncClient, name: str) -> bool:
    """The leader refuses for as long as a busy machine starves one of the members that would remain."""
    try:
        client.remove_member(name)
    except ClientError as error:
        if error.problem.code != "quorum_at_risk":
            raise
        return False
    return True


def test_a_disk_that_hangs_in_a_quiet_cluster_is_found_before_a_removal_depends_on_it(tmp_path: Path) -> None:
    env = {
        "PYTHONPATH": str(Path(__file__).with_name("slow_disk")),
        "SLOW_DISK_MARKER": str(tmp_path / "slow"),
    }
    with operating(tmp_path, nodes=3, env=env) as operator:
        cluster = operator.cluster
        quiet_from = wait_until(lambda: cluster.status("n1"))["time"] + Timing().lag_s_max
        wait_until(lambda: (status := cluster.status("n1")) and status["time"] > quiet_from + 1)
        leader = cluster.wait_leader()
        hung, working = (name for name in cluster.names if name != leader)
        marker = tmp_path / f"slow.hangs.{cluster.pid(hung)}"
        marker.touch()
        with operator.client(leader) as client:
            with pytest.raises(ClientError, match=f"quorum_at_risk.*{hung} "):
                client.remove_member(working)
            wait_until(lambda: is_removed(client, hung), f"{hung} can't be removed")
            client.put("a", b"")
        marker.unlink()


@pytest.mark.soak
def test_memory_is_added_node_by_node_under_a_writer(tmp_path: Path) -> None:
    def write_until_rejected() -> str:
        with operator.client() as client:
            try:
                for key in keys:
                    client.put(f"large/{key}", os.urandom(1_000_000))
            except ClientError as error:
                return str(error)
        raise AssertionError("the keys never end")

    keys = itertools.count()
    with operating(tmp_path, "--memory-bytes-max", "256MiB", nodes=3) as operator:
        cluster = operator.cluster
        assert "quota_exceeded" in write_until_rejected()
        for name in cluster.names[:-1]:
            cluster.flags[name] = ("--memory-bytes-max", "320MiB")
            operator.restart(name)
            wait_until(lambda: "the memory of n" in write_until_rejected())
            assert cluster.status("n3")["room"]["memory_resident_bytes"] < 256 << 20
        assert "add memory to n3" in write_until_rejected()
        cluster.flags["n3"] = cluster.flags["n1"]
        full_bytes = cluster.status("n3")["bytes"]
        operator.restart("n3")
        assert "quota_exceeded" in write_until_rejected()
        assert cluster.status(cluster.wait_leader())["bytes"] > full_bytes + (20 << 20)
