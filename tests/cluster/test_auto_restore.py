"""Real nodes with `--auto-restore` lose their disks."""

import random
import secrets
import shutil
import subprocess
import sys
from functools import partial

import pytest

from cluster.local import find_base_port
from cluster.local.data_directory import resolve_settings
from raftkv.client import SyncClient
from raftkv.node.peers.identity import load_or_create
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import HANG_S, wait_settled, wait_until

LARGE = b"large" * 20_000


@pytest.fixture
def cluster(tmp_path):
    """Three nodes with tokens, encryption, a mirror and an offloaded value."""
    (tmp_path / "key").write_text(secrets.token_hex(32))
    flags = [
        *(f"--snapshots={tmp_path.as_uri()}/store", f"--mirror={tmp_path.as_uri()}/mirror", "--auto-restore"),
        *(f"--backup-key-file={tmp_path}/key", "--encrypt-data-dir"),
        *("--values-in-store", "--value-bytes-max=64KiB"),
    ]
    with LocalCluster(tmp_path / "data", base_port=find_base_port(3), auth=True, extra_args=flags) as nodes:
        nodes.start_all()
        write(nodes, "first")
        yield nodes


def connect(cluster):
    cluster.wait_ready(timeout_s=HANG_S)
    return SyncClient(cluster.api_urls(), token=cluster.token, timeout_s=100)


def write(cluster, key):
    with connect(cluster) as client:
        wait_until(lambda: all(each and each["values"] for each in cluster.statuses().values()))
        client.put(key, LARGE)
        index = client.status()["applied_index"]
    wait_until(
        lambda: any(each and each["log_archive"]["index"] >= index for each in cluster.statuses().values())
    )


def lose_disks(cluster):
    cluster.kill_all()
    for directory in cluster.node_dirs().values():
        shutil.rmtree(directory)


def wait_blocked(cluster, name, cause):
    wait_until(lambda: cause in cluster.log_path(name).read_text(), cause)
    wait_until(lambda: cause.encode() in cluster.get(name, "/readyz").body, cause)
    assert not any(map(cluster.ready, cluster.names))


def test_the_data_returns_after_each_loss_and_an_old_disk_stays_out(cluster, tmp_path):
    cluster.kill_all()
    shutil.copytree(cluster.node_dir("n3"), tmp_path / "old", ignore=shutil.ignore_patterns("reserve"))
    lose_disks(cluster)
    cluster.start_all()
    write(cluster, "second")
    lose_disks(cluster)
    cluster.start_all()
    with connect(cluster) as client:
        assert client.get("first").value == client.get("second").value == LARGE
        assert "at revision" in cluster.log_path("n1").read_text()

        cluster.kill("n3")
        shutil.rmtree(cluster.node_dir("n3"))
        (tmp_path / "old").rename(cluster.node_dir("n3"))
        identity = (cluster.node_dir("n3") / "identity.json").read_bytes()
        cluster.start("n3")
        assert cluster.wait_stopped("n3", HANG_S) == 1
        assert (cluster.node_dir("n3") / "identity.json").read_bytes() == identity
        assert client.get("second").value == LARGE


@pytest.mark.soak
def test_a_majority_of_old_disks_does_not_displace_the_restored_cluster(cluster, tmp_path):
    cluster.kill_all()
    for name, directory in cluster.node_dirs().items():
        directory.rename(tmp_path / name)
    cluster.start_all()
    write(cluster, "second")
    for name in ("n2", "n3"):
        cluster.kill(name)
        shutil.rmtree(cluster.node_dir(name))
        (tmp_path / name).rename(cluster.node_dir(name))
    cluster.start_all()
    for name in ("n2", "n3"):
        assert cluster.wait_stopped(name, HANG_S) == 1
        assert "is untouched" in cluster.log_path(name).read_text()
    assert cluster.alive("n1")


@pytest.mark.soak
def test_nodes_wait_until_each_mistake_is_corrected(cluster, tmp_path):
    lose_disks(cluster)
    key = (tmp_path / "key").read_text()
    (tmp_path / "key").write_text(secrets.token_hex(32))
    cluster.start_all()
    wait_blocked(cluster, "n1", "another backup key")
    cluster.kill_all()
    with (tmp_path / "key").open("a") as file:
        file.write(f"\n{key}\n")

    (tmp_path / "store").rename(tmp_path / "unmounted")
    cluster.start_all()
    wait_blocked(cluster, "n1", "is mounted")
    (tmp_path / "unmounted").rename(tmp_path / "store")
    with connect(cluster) as client:
        assert client.get("first").value == LARGE


@pytest.mark.soak
def test_nodes_that_are_killed_during_the_restore_continue(cluster):
    lose_disks(cluster)
    cluster.start_all()
    for event in ("values: copying", "uploading the first snapshot", "auto_restored", "node_formed"):
        wait_until(lambda event=event: event in cluster.log_path("n1").read_text(), event)
        for name in ("n1", random.Random(event).choice(("n2", "n3"))):
            cluster.kill(name)
        cluster.start_all()
    write(cluster, "second")
    lose_disks(cluster)
    cluster.start_all()
    with connect(cluster) as client:
        assert client.get("first").value == client.get("second").value == LARGE
    wait_settled(cluster)

    cluster.kill("n1")
    shutil.rmtree(cluster.node_dir("n1"))
    cluster.start("n1")
    assert cluster.wait_stopped("n1", HANG_S) == 1
    assert "raftkv member replace n1" in cluster.log_path("n1").read_text()


def run_in(directory, *arguments):
    command = [sys.executable, "-m", "raftkv", *arguments]
    result = subprocess.run(command, cwd=directory, capture_output=True, text=True)
    return result.stdout + result.stderr


def test_up_restores_only_on_request(tmp_path):
    port = find_base_port(1)
    endpoint, up = f"--endpoints=http://127.0.0.1:{port}", ("up", "-d", "--nodes=1", f"--base-port={port}")
    raftkv = partial(run_in, tmp_path)

    def restart_empty(*flags):
        raftkv("down")
        shutil.rmtree(tmp_path / "raftkv-data/n1")
        return raftkv(*up, *flags)

    try:
        assert "set --snapshots" in raftkv(*up, "--auto-restore")
        raftkv(*up, "--snapshots=store")
        raftkv("kv", "put", "hello", "world", endpoint)
        assert "with --auto-restore" in restart_empty("--snapshots=store")
        assert "at revision 2 " in restart_empty("--auto-restore")
        assert raftkv("kv", "get", "hello", endpoint) == "world"

        raftkv("down")
        raftkv(*up, "--auto-restore")
        assert "at revision 2 " in raftkv("status", endpoint)
        assert "ok    restored" in raftkv("doctor", endpoint)
        added = raftkv(
            "member",
            "add",
            "n2",
            f"--peer=127.0.0.1:{port + 5}",
            f"--client-url=http://127.0.0.1:{port + 6}",
            endpoint,
        )
        assert "--auto-restore works only if" in added
        assert "in --member on n1" in raftkv("doctor", endpoint)
    finally:
        raftkv("down")


def test_up_warns_that_a_restore_needs_the_token_and_says_how_to_replace_it(tmp_path):
    port, token = find_base_port(1), tmp_path / "raftkv-data/admin-token"
    client = (f"--endpoints=http://127.0.0.1:{port}", f"--token-file={token}")
    up = ("up", "-d", "--nodes=1", f"--base-port={port}", "--snapshots=store", "--auto-restore", "--auth")
    raftkv = partial(run_in, tmp_path)
    try:
        assert f"keep a copy of {token}" in raftkv(*up)
        raftkv("kv", "put", "hello", "world", *client)
        raftkv("down")
        shutil.rmtree(token.parent)
        failure = raftkv(*up)
        assert "`--auth -- --auth off`" in failure
        assert "--restore-from" not in failure
        raftkv("up", "-d", "--auth", "--", "--auth", "off")
        raftkv("token", "create", "new", "--admin", "", "--yes", "--out=new-token", *client)
        assert "all its nodes are ready" in raftkv("up", "-d", "--auth", "--", "--auth", "off")
        assert "running, but not with --auth." in raftkv("up", "-d", "--auth")
        raftkv("down")
        (tmp_path / "new-token").replace(token)
        assert "ready: 1 of 1" in raftkv("up", "-d", "--auth")
        assert raftkv("kv", "get", "hello", *client) == "world"
    finally:
        raftkv("down")


@pytest.mark.soak
def test_a_learner_that_misses_the_restore_gets_the_data_from_the_leader(cluster):
    wait_settled(cluster)
    with connect(cluster) as client:
        client.demote_member("n3")
    write(cluster, "second")
    lose_disks(cluster)
    cluster.start_all()
    wait_until(lambda: "node_formed" in cluster.log_path("n1").read_text())
    cluster.kill("n3")
    cluster.wait_ready(("n1", "n2"), HANG_S)
    cluster.start("n3")
    with connect(cluster) as client:
        assert client.cluster()["members"][-1]["role"] == "learner"
    with SyncClient(cluster.api_url("n3"), token=cluster.token, timeout_s=100) as client:
        assert client.get("second").value == LARGE


def test_up_accepts_other_settings_while_no_cluster_has_formed(tmp_path):
    resolve_settings(tmp_path, nodes=1, base_port=None)
    load_or_create(tmp_path / "n1", "n1")
    settings = resolve_settings(tmp_path, nodes=3, base_port=None, auth=True)
    assert (settings.nodes, settings.auth) == (3, True)
