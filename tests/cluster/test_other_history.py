"""Two of three disks are rolled back and continue. The third member stops, and its advice leads out."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftkv.errors import READMIT
from tests.cluster.advice import Operator, operating
from tests.support.waiting import wait_until

MAJORITY = ("n1", "n2")


@pytest.fixture
def operator(tmp_path: Path) -> Iterator[Operator]:
    """n3 is down, and has the longer history, so its watermarks are ahead of the others' logs."""
    with operating(tmp_path, nodes=3) as operator:
        cluster = operator.cluster
        cluster.kill_all()
        for name in MAJORITY:
            shutil.copytree(cluster.node_dir(name), tmp_path / name)
        cluster.start_all()
        with operator.client("n3") as client:
            for _ in range(50):
                client.put("app", b"abandoned")
        cluster.kill_all()
        for name in MAJORITY:
            shutil.rmtree(cluster.node_dir(name))
            shutil.move(tmp_path / name, cluster.node_dir(name))
            cluster.start(name)
        with operator.client(*MAJORITY) as client:
            client.put("app", b"live")
        yield operator


def test_the_member_with_the_abandoned_history_stops_and_is_readmitted(operator: Operator) -> None:
    cluster = operator.cluster
    cluster.stop("n2")
    cluster.start("n3")
    for name in ("n1", "n3"):  # Without n2, neither knows which history the cluster has.
        wait_until(
            lambda name=name: "another history" in (cluster.status(name) or {}).get("ready_reason", "")
        )
    cluster.start("n2")
    operator.sees_exit("n3", "n3 has another history than n1, n2")
    cluster.wait_ready(list(MAJORITY))

    cluster.kill_all()
    operator.start_fails("n3", READMIT)  # It remembers without the others.
    for name in MAJORITY:
        cluster.start(name)
    cluster.wait_ready(list(MAJORITY))
    operator.readmit("n3")
    operator.finds_all_well()
    with operator.client("n3") as client:
        assert client.get("app").value == b"live"


@pytest.mark.pre_release
def test_the_operator_can_keep_the_history_of_the_member_that_stopped(operator: Operator) -> None:
    cluster = operator.cluster
    operator.start_fails("n3", "stop all other members, and run `raftkv cluster recover` with this directory")
    cluster.stop_all()
    old = cluster.data_dir / "old"
    old.mkdir()
    for name in cluster.names:
        cluster.node_dir(name).rename(old / name)
    members = [f"--member={each.name}={each.peer},{each.client_url}" for each in cluster.members()]
    operator.run(
        "cluster", "recover", "--unsafe", "--from", old / "n3", "--data-dir", cluster.data_dir, *members
    )
    cluster.start_all()
    operator.finds_all_well()
    with operator.client() as client:
        assert client.get("app").value == b"abandoned"
