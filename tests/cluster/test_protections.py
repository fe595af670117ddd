"""Real members wait beside a backup, and stop one at a time if they omit a protection."""

import secrets
import shutil
import subprocess
import sys

import pytest

from cluster.local import find_base_port
from raftkv.client import SyncClient
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import HANG_S, wait_until
from tests.unit.cluster.commands.running import run as invoke


def start_with(cluster, name, *flags):
    cluster._extra_args = flags
    cluster.start(name)


def refusal(cluster, name, *flags):
    start_with(cluster, name, *flags)
    assert cluster.wait_stopped(name) != 0
    return "".join(cluster.last_log_lines(name, only_last_run=True))


def test_one_member_with_the_backup_holds_up_the_others(tmp_path):
    store = f"--snapshots={tmp_path.as_uri()}/store"
    with LocalCluster(tmp_path / "data", base_port=find_base_port(3), extra_args=[store]) as cluster:
        cluster.start_all()
        wait_until(lambda: any(tmp_path.glob("store/**/*.catalogue")))
        cluster.kill_all()
        for directory in cluster.node_dirs().values():
            shutil.rmtree(directory)
        start_with(cluster, "n1")
        start_with(cluster, "n2", f"{store}-unmounted")
        start_with(cluster, "n3", store)
        wait_until(lambda: b"has a backup" in cluster.get("n3", "/readyz").body)
        wait_until(lambda: b"n3: its check of the backup store" in cluster.get("n1", "/readyz").body)
        assert not cluster.status("n3")["auto_restore"]["enabled"]
        assert not any(status["cluster_id"] for status in cluster.statuses().values())

        cluster.stop("n3")
        start_with(cluster, "n3", f"{store}-unmounted")
        cluster.wait_ready()


def test_a_new_member_gets_no_data_until_it_has_the_protections(tmp_path):
    (tmp_path / "key").write_text(secrets.token_hex(32))
    flags = [
        f"--snapshots={tmp_path.as_uri()}/store",
        f"--backup-key-file={tmp_path}/key",
        "--encrypt-data-dir",
    ]
    with LocalCluster(tmp_path / "data", base_port=find_base_port(3), extra_args=flags) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        with SyncClient(cluster.api_urls()[:2], timeout_s=100) as client:
            client.put("key", "value")
            wait_until(lambda: any(each["log_archive"]["index"] for each in cluster.statuses().values()))
            cluster.stop("n3")
            assert "--snapshots none" in refusal(cluster, "n3", *flags[1:])
            client.put("key", "the others still serve")

            client.remove_member("n3")
            shutil.rmtree(cluster.node_dir("n3"))
            client.add_member("n3", peer=cluster.raft_address("n3"), client_url=cluster.api_url("n3"))
        reason = refusal(cluster, "n3", "--join", flags[0])
        assert "--backup-key-file none" in reason
        assert "--no-encrypt-data-dir" in reason
        assert not list(cluster.node_dir("n3").glob("snapshots/*.manifest"))
        start_with(cluster, "n3", "--join", *flags)
        cluster.wait_ready()
        cluster.stop("n3")
        start_with(cluster, "n3", *flags[:2], "--no-encrypt-data-dir")
        cluster.wait_ready()
        assert cluster.status("n3")["disk_key"] is None


def test_a_cluster_that_was_restored_without_its_key_makes_no_plaintext_copy(tmp_path):
    (tmp_path / "key").write_text(secrets.token_hex(32))
    store, key = f"{tmp_path.as_uri()}/store", f"--backup-key-file={tmp_path}/key"
    port = find_base_port(1)
    endpoint = f"--endpoints=http://127.0.0.1:{port}"
    with LocalCluster(
        tmp_path / "old", nodes=1, base_port=port, extra_args=[f"--snapshots={store}", key]
    ) as old:
        old.start_all()
        old.wait_ready()
        wait_until(lambda: old.status("n1")["log_archive"]["index"])
        unverified = invoke("backup", "verify", endpoint)
        assert (unverified.exit_code, "--backup-key-file" in unverified.stderr) == (1, True)
    target = (f"--data-dir={tmp_path}/new", "--nodes=1", f"--base-port={port}", "--snapshots=none")
    assert invoke("backup", "restore", f"--from={store}", key, *target).exit_code == 0
    with LocalCluster(tmp_path / "new", nodes=1, base_port=port) as new:
        new.start_all()
        new.wait_ready()
        create = ("backup", "create", str(tmp_path / "copy"), endpoint)
        assert "this copy would not be" in invoke(*create).stderr
        assert invoke(*create, key).exit_code == 0


@pytest.mark.pre_release
def test_up_says_how_to_keep_or_end_a_protection(tmp_path):
    (tmp_path / "key").write_text(secrets.token_hex(32))
    port = find_base_port(1)

    def raftkv(*arguments):
        command = [sys.executable, "-m", "raftkv", *arguments]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=HANG_S)

    def up(*flags, code=0):
        result = raftkv("up", "-d", "--nodes=1", f"--base-port={port}", *flags)
        if not result.returncode:
            raftkv("backup", "create", f"--endpoints=http://127.0.0.1:{port}")
            raftkv("down")
        assert result.returncode == code, result
        return result.stderr

    up("--snapshots=store", "--backup-key-file=key", "--", "--encrypt-data-dir")
    restore = (
        "backup",
        "restore",
        "--from=store",
        "--backup-key-file=key",
        "--data-dir=restored",
        "--nodes=1",
    )
    restored = raftkv(*restore, f"--base-port={port}")
    advice = restored.stdout.partition("its data, run: raftkv up")[2].splitlines()[0]
    assert "--encrypt-data-dir" in advice
    assert raftkv("up", "-d", *advice.split()).returncode == 0
    raftkv("down", "--data-dir=restored")

    reason = up(code=1)
    assert "--no-encrypt-data-dir" in reason
    assert "go after `--`" in reason
    up("--", "--no-encrypt-data-dir")
    assert "--backup-key-file none" in up("--snapshots=plain", code=1)
    up("--snapshots=plain", "--backup-key-file=none")
    up("--snapshots=none")
    up()
    shutil.rmtree(tmp_path / "raftkv-data")
    assert "has a backup of cluster" in up("--snapshots=plain", code=1)
    up("--snapshots=empty")
    shutil.rmtree(tmp_path / "raftkv-data/n1")
    assert "has a backup of cluster" in up(code=1)
    up("--no-snapshots")


def test_up_prints_a_working_command_if_a_restored_cluster_lacks_its_store(tmp_path):
    def raftkv(*arguments):
        command = [sys.executable, "-m", "raftkv", *arguments]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=HANG_S)

    port = find_base_port(1)
    up, endpoints = ("up", "-d", "--nodes=1", f"--base-port={port}"), f"--endpoints=http://127.0.0.1:{port}"
    try:
        assert raftkv(*up, "--snapshots=store").returncode == 0
        raftkv("put", "planet", "earth", endpoints)
        raftkv("down")
        refused = raftkv(*up, "--data-dir=trial", "--restore-from=store")
        assert raftkv(*refused.stderr.partition("trial, run: raftkv ")[2].split(), "-d").returncode == 0
        assert raftkv("put", "planet", "mars", endpoints).returncode == 0
        raftkv("down", "--data-dir=trial")
        refused = raftkv(*up, "--data-dir=restored", "--restore-from=store")
        assert refused.returncode == 1
        advice = refused.stderr.partition("its data, run: raftkv ")[2].splitlines()[0]
        assert raftkv(*advice.split(), "-d").returncode == 0
        assert raftkv("get", "planet", endpoints).stdout.strip() == "earth"
        assert (tmp_path / "store").as_uri() in raftkv("backup", "create", endpoints).stdout
        raftkv("down", "--data-dir=restored")
        shutil.copytree(tmp_path / "store", tmp_path / "replica")
        shutil.rmtree(tmp_path / "restored/n1")
        again = raftkv("backup", "restore", "--from=replica", "--data-dir=restored")
        assert again.stdout.endswith("Start it with: raftkv up --data-dir restored\n"), again
    finally:
        for name in ("raftkv-data", "trial", "restored"):
            raftkv("down", f"--data-dir={name}")
