"""Recovers a cluster of real processes after the permanent loss of a majority of disks."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from cluster.local import find_base_port
from raftkv.client import SyncClient
from raftkv.node.salvage import read_salvaged
from tests.cluster.commands import run_text
from tests.support.local_cluster import LocalCluster


@pytest.fixture
def old(tmp_path: Path) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path / "old", base_port=find_base_port()) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        yield cluster


def recover(*args: str) -> subprocess.CompletedProcess[str]:
    return run_text("cluster", "recover", *args)


@pytest.mark.parametrize("compacted", [pytest.param(False, marks=pytest.mark.soak), True])
def test_cluster_recovers_from_the_newest_surviving_disk(
    old: LocalCluster, tmp_path: Path, compacted: bool
) -> None:
    with SyncClient(old.api_urls()) as client:
        for number in range(50):
            client.put(f"key/{number}", b"%d" % number)
        if compacted:
            client.create_snapshot()
        client.put("after", b"the snapshot")
        revision = client.incr("counter", 7).revision
    leader = old.wait_leader()
    lagging = next(name for name in old.names if name != leader)
    new = LocalCluster(tmp_path / "new", nodes=1, base_port=find_base_port())
    member = f"n1={new.raft_address('n1')},{new.api_url('n1')}"
    args = [
        *("--from", str(old.node_dir(lagging)), "--from", str(old.node_dir(leader))),
        *("--data-dir", str(new.node_dir("n1")), "--member", member),
    ]

    running = recover("--unsafe", *args)
    assert running.returncode == 1
    assert "another process is using the journal" in running.stderr
    old.kill(lagging)
    with SyncClient(old.api_urls()) as client:
        revision = client.put("last", b"one").revision  # on two disks of three
    old.kill_all()
    shutil.rmtree(old.node_dir(next(name for name in old.names if name not in (leader, lagging))))
    assert read_salvaged(old.node_dir(leader)).last > read_salvaged(old.node_dir(lagging)).last

    refused = recover(*args)
    assert refused.returncode == 2
    assert "--unsafe" in refused.stderr
    assert "may be missing" in refused.stderr
    assert not new.node_dir("n1").exists()
    assert "form a quorum" in recover("--unsafe", *args).stderr
    result = recover("--unsafe", "--assume-lost", *args)
    assert result.returncode == 0, result.stderr
    assert f"taken: {old.node_dir(leader)}" in result.stdout
    with new:
        new.start_all()
        new.wait_ready()
        with SyncClient(new.api_urls()) as client:
            values = [client.get(f"key/{number}").value for number in range(50)]
            assert values == [b"%d" % number for number in range(50)]
            assert client.get("last").value == b"one"
            assert client.get("counter").value == b"7"
            assert client.put("on", b"it goes").revision > revision
    second = recover("--unsafe", *args)
    assert second.returncode == 2
    assert "is not empty" in second.stderr
