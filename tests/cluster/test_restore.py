"""Restores clusters of real processes from their store after every disk was lost."""

from __future__ import annotations

import contextlib
import json
import shutil
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from cluster.local import find_base_port, get
from raftkv.backup.buckets.directory import DirectoryBucket
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.reading.recovery import Target, recover
from raftkv.client import ClientError, SyncClient
from raftkv.kv.idempotency import KEEP_MS
from raftkv.kv.machine import Machine
from raftkv.kv.operations import GrantLease, KeepHistory, LeasedPut
from raftkv.storage.snapshot.directory import DirectoryStore
from tests.campaigns import backup_restore, packages
from tests.cluster.commands import run_text
from tests.support.ceph import Ceph
from tests.support.local_cluster import LocalCluster
from tests.support.s3 import S3Server
from tests.unit.backup_samples import open_snapshots
from tests.unit.snapshot_samples import publish, random_machine

RECORDS = 1000


def wait(condition: Callable[[], bool], what: str, timeout_s: float = 120.0) -> None:
    deadline = time.monotonic() + timeout_s
    while not condition():
        assert time.monotonic() < deadline, f"never came: {what}"
        time.sleep(0.05)


def raftkv(*args: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, "-m", "raftkv", *args], capture_output=True, text=True)


def end_to_end(url: str, tmp_path: Path, **environment: str) -> list[packages.Package]:
    output: list[str] = []
    index = packages.read_index(RECORDS)
    backup_restore.run(index, url, tmp_path, environment=environment, echo=output.append)
    assert len([line for line in output if "equal, byte for byte, on each node" in line]) == 2
    return packages.packages_of(index)


@pytest.mark.needs("apt-cache")
@pytest.mark.soak  # the encrypted-store test also covers a directory
def test_restore_from_a_directory_after_losing_all_disks(tmp_path: Path) -> None:
    end_to_end((tmp_path / "store").as_uri(), tmp_path)


@pytest.mark.needs("apt-cache")
def test_restore_from_ceph_after_losing_all_disks(tmp_path: Path, ceph: Ceph) -> None:
    end_to_end(ceph.url(ceph.new_location()), tmp_path)


@pytest.mark.pre_release
@pytest.mark.needs("apt-cache")
def test_restore_from_s3_after_losing_all_disks(tmp_path: Path, s3: S3Server) -> None:
    end_to_end(s3.new_url(), tmp_path)


@pytest.mark.pre_release
@pytest.mark.needs("apt-cache")
def test_restore_from_an_encrypted_store_after_losing_all_disks(tmp_path: Path) -> None:
    keys, url = tmp_path / "backup-keys", (tmp_path / "store").as_uri()
    keys.touch(0o600)
    keys.write_text(run_text("backup", "new-key").stdout)
    records = end_to_end(url, tmp_path, RAFTKV_BACKUP_KEY_FILE=str(keys))
    stored = [path.read_bytes() for path in (tmp_path / "store" / "objects").iterdir()]
    assert all(data.startswith(b"rkv-enc\x01") for data in stored)
    for package in records[:100]:
        assert not any(package.key.encode() in data for data in stored)
    for args in (("restore", "--data-dir", str(tmp_path / "without")), ("backup", "status")):
        refused = run_text(*args, "--from", url)
        assert refused.returncode == 5
        assert "is encrypted: give its key with --backup-key-file FILE or RAFTKV_BACKUP_KEY" in refused.stderr
    assert run_text("backup", "status", "--from", url, "--backup-key-file", str(keys)).returncode == 0
    drill = raftkv("backup", "drill", "--from", url, "--nodes", "1", "--backup-key-file", str(keys))
    assert drill.returncode == 0, drill.stdout + drill.stderr  # its scratch directories are encrypted too


@pytest.fixture
def store(tmp_path: Path) -> str:
    """Returns a store with a published snapshot of a few keys."""
    return published(random_machine(1), tmp_path)


def published(machine: Machine, tmp_path: Path) -> str:
    local = DirectoryStore.open(tmp_path / "local")
    remote = open_snapshots(DirectoryBucket(tmp_path / "store"))
    remote.publish(local, publish(local, machine, page_records=500).id, term=3, publisher="n1")
    return (tmp_path / "store").as_uri()


def test_up_restores_before_starting_when_requested(tmp_path: Path, store: str) -> None:
    base_port = find_base_port()
    args = ("--data-dir", str(tmp_path / "up"), "--base-port", str(base_port), "--restore-from", store)
    output = (tmp_path / "up.out").open("wb")
    with (
        output,
        subprocess.Popen(
            [sys.executable, "-m", "raftkv", "up", *args], stdout=output, stderr=subprocess.STDOUT
        ) as up,
    ):
        try:
            url = f"http://127.0.0.1:{base_port}"
            wait(lambda: get(url + "/readyz")[0] == 200, "a ready node")
            assert json.loads(get(url + "/v1/status")[1])["keys"] == random_machine(1).keys
            with SyncClient(url) as client:
                assert client.put("after", b"it").revision == random_machine(1).revision + 1
        finally:
            up.terminate()
            up.wait(30)
    second = raftkv("up", *args)
    assert second.returncode == 2
    assert "is not empty" in second.stderr


def test_drill_confirms_that_a_backup_is_restorable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The drill passes although the restored nodes' first entry expires old outcomes and a lock expires soon.
    It ignores the settings of a node on the same machine.
    """
    machine = random_machine(1)
    for command in (
        KeepHistory(1000, 1 << 20, 60_000, 0),
        GrantLease(500, 7),
        LeasedPut(b"locks/jobs/7", b"me", "text/plain", lease=7),
    ):
        machine.apply(machine.applied_index + 1, 2 * KEEP_MS, command)
    assert machine.idempotency.records
    with socket.create_server(("127.0.0.1", 0)) as taken:
        monkeypatch.setenv("RAFTKV_OPS_LISTEN", f"127.0.0.1:{taken.getsockname()[1]}")
        monkeypatch.setenv("RAFTKV_AUTH", "tokens")
        result = raftkv("backup", "drill", "--from", published(machine, tmp_path), "--nodes", "1")
    assert result.returncode == 0, result.stdout + result.stderr
    assert "DIFFERS" not in result.stdout
    assert "sha256 of the state" in result.stdout


def test_a_drill_reads_a_backup_that_has_tokens(tmp_path: Path) -> None:
    with LocalCluster(tmp_path / "old", nodes=1, base_port=find_base_port(1), auth=True) as old:
        old.start_all()
        old.wait_ready()
        access = ("--endpoints", old.api_url("n1"), "--token-file", str(old.token_path))
        assert raftkv("backup", "create", str(tmp_path / "saved"), *access).returncode == 0
    result = raftkv("backup", "drill", "--from", str(tmp_path / "saved"), "--nodes", "1")
    assert result.returncode == 0, result.stdout + result.stderr


def test_a_drill_of_a_damaged_backup_fails_before_a_node_starts(store: str, tmp_path: Path) -> None:
    (chunk,) = (tmp_path / "store" / "objects").glob("*.00000.0")
    data = bytearray(chunk.read_bytes())
    data[len(data) // 2] ^= 1
    chunk.write_bytes(data)
    result = raftkv("backup", "drill", "--from", store)
    assert result.returncode == 1
    assert "sha256" in result.stderr


def test_members_for_several_machines_are_restored_one_by_one(tmp_path: Path, store: str) -> None:
    base_port = find_base_port()
    with LocalCluster(tmp_path / "nodes", base_port=base_port) as cluster:
        members = [
            word
            for name in cluster.names
            for word in ("--member", f"{name}={cluster.raft_address(name)},{cluster.api_url(name)}")
        ]
        for name in cluster.names:
            args = ("--from", store, "--only", name, "--new-cluster-id", "ab" * 16)
            result = run_text("restore", *args, "--data-dir", str(cluster.node_dir(name)), *members)
            assert result.returncode == 0, result.stderr
        cluster.start_all()
        cluster.wait_ready()
        statuses = cluster.statuses().values()
        assert {status["cluster_id"] for status in statuses if status} == {"ab" * 16}
        assert {status["keys"] for status in statuses if status} == {random_machine(1).keys}


def test_revoked_token_stays_revoked_after_a_restore(tmp_path: Path) -> None:
    url, base_port = (tmp_path / "store").as_uri(), find_base_port()
    arguments = ("--snapshots", url)
    with LocalCluster(tmp_path / "old", nodes=1, base_port=base_port, auth=True, extra_args=arguments) as old:
        old.start_all()
        old.wait_ready()
        admin_token = old.token
        with SyncClient(old.api_urls(), token=admin_token) as admin:
            created = admin.create_token("reader", [("read", "")])
            revision = admin.put("a", b"1").revision
            admin.put("a", b"2")
            admin.revoke_token(created["id"])
        backup_restore.wait_archived(old)
        old.kill_all()
    args = ("--from", url, "--data-dir", str(tmp_path / "new"), "--base-port", str(base_port))
    result = run_text("restore", *args, "--nodes", "1", "--to-revision", str(revision), "--snapshots=none")
    assert result.returncode == 0, result.stderr
    with LocalCluster(tmp_path / "new", nodes=1, base_port=base_port, auth=True) as new:
        new.start_all()
        new.wait_ready()
        with SyncClient(new.api_urls(), token=admin_token) as admin:
            assert admin.get("a").value == b"1"
        with (
            SyncClient(new.api_urls(), token=created["token"]) as reader,
            pytest.raises(ClientError, match="unauthenticated"),
        ):
            reader.get("a")


def test_a_member_of_the_old_cluster_is_refused_by_the_new_one(tmp_path: Path) -> None:
    url = (tmp_path / "store").as_uri()
    base_port = find_base_port()
    with LocalCluster(tmp_path / "old", base_port=base_port, extra_args=("--snapshots", url)) as old:
        old.start_all()
        old.wait_ready()
        with SyncClient(old.api_urls()) as client:
            client.put("a", b"1")
        backup_restore.wait_archived(old)
        old.kill_all()
    result = run_text(
        "restore", "--from", url, "--data-dir", str(tmp_path / "new"), "--base-port", str(base_port)
    )
    assert result.returncode == 0, result.stderr
    shutil.copy(tmp_path / "old" / "secret", tmp_path / "new" / "secret")
    shutil.rmtree(tmp_path / "new" / "n3")
    shutil.move(tmp_path / "old" / "n3", tmp_path / "new" / "n3")
    with LocalCluster(tmp_path / "new", base_port=base_port, extra_args=("--snapshots", "none")) as new:
        new.start_all()
        new.wait_ready(("n1", "n2"))
        wait(lambda: not new.alive("n3"), "the refusal of the old member")
        assert new.exit_code("n3") == 1
        assert any("cluster" in line for line in new.last_log_lines("n3"))
        with SyncClient((new.api_url("n1"),)) as client:
            assert client.get("a").value == b"1"


def archived_index(cluster: LocalCluster) -> int:
    status = cluster.status(cluster.wait_leader())
    archive = status and status["log_archive"]
    return archive["index"] if archive else 0


def test_losing_all_disks_loses_only_the_last_second(tmp_path: Path) -> None:
    """Writers keep going while two leaders are killed, then all nodes at once. The restore must be a gapless
    prefix of the acknowledged writes, up to the reported archive position. The one-second bound is tested on
    a virtual clock in `test_log_archive.py`."""
    url = (tmp_path / "store").as_uri()
    with LocalCluster(tmp_path / "old", base_port=find_base_port(), extra_args=("--snapshots", url)) as old:
        old.start_all()
        old.wait_ready()
        acknowledged: list[int] = []
        ended = threading.Event()

        def write() -> None:
            with SyncClient(old.api_urls(), timeout_s=8) as client:
                while not ended.is_set():
                    number = len(acknowledged)
                    with contextlib.suppress(ClientError):  # a slow election, or the final kill
                        client.put(f"{number:08d}", b"x")
                        acknowledged.append(number)

        def more_writes(count: int) -> None:
            target = len(acknowledged) + count
            wait(lambda: len(acknowledged) > target, f"{count} more writes")

        writer = threading.Thread(target=write)
        writer.start()
        try:
            for _ in range(2):
                more_writes(200)
                leader = old.wait_leader()
                old.kill(leader)
                old.wait_leader()
                old.start(leader)
                old.wait_ready()
            more_writes(300)
            stored = acknowledged[-1]
            applied = max(status["applied_index"] for status in old.statuses().values() if status)
            wait(lambda: archived_index(old) >= applied, "what was acknowledged is in the store")
            more_writes(100)
        finally:
            ended.set()
            old.kill_all()
            writer.join()
    shutil.rmtree(tmp_path / "old")
    recovered = recover(BackupStore(DirectoryBucket(tmp_path / "store")), Target())
    records = [int(item.key) for item in recovered.machine.scan(b"", None, 1_000_000)]
    assert records == list(range(len(records)))
    assert stored in records
