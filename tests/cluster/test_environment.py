"""Tests a real node against changes to its files, log, clock, proxy and Python path."""

from __future__ import annotations

import http.client
import json
import os
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path

import pytest

from cluster.local import find_base_port
from raftkv.client import ClientError, SyncClient
from raftkv.errors import JournalFailed
from raftkv.node.data_directory import DataDirectory
from raftkv.storage.encryption import NOT_ENCRYPTED
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import HANG_S, wait_until
from tests.unit.server.pipes import fill

# A stand-in for `date --set`, which a test must not run: time.time() is off by the number in a file.
SETTABLE_CLOCK = """
import os, pathlib, time
real, file = time.time, pathlib.Path(__file__).with_name("offset")
time.time = lambda: real() + float(os.readlink(file))
"""


@pytest.fixture
def node(tmp_path: Path) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path, nodes=1, base_port=find_base_port(2)) as node:
        node.start_all()
        node.wait_ready()
        yield node


def test_no_write_is_acknowledged_after_the_data_directory_was_removed(node: LocalCluster) -> None:
    with SyncClient(node.api_urls(), timeout_s=100) as client:
        client.put("before", b"1")
        with node.log_path("n1").open() as log:
            node.pause("n1")  # Otherwise it could create a file in a directory that is being deleted.
            shutil.rmtree(node.node_dir("n1"))
            node.resume("n1")
            with pytest.raises(ClientError):
                client.put("after", b"1", timeout_s=0.5)
            assert node.wait_stopped("n1", HANG_S) == 1
            assert "was deleted, moved or replaced while the node was running" in log.read()


def test_a_deleted_snapshot_is_written_again_and_an_idle_node_notices_a_move(node: LocalCluster) -> None:
    snapshots = node.node_dir("n1") / "snapshots"
    with SyncClient(node.api_urls(), timeout_s=100) as client:
        client.put("key", b"1")
        deleted = client.create_snapshot()["id"]
        for file in list(snapshots.iterdir()):
            file.unlink()
        wait_until(lambda: client.status()["snapshot"]["id"] != deleted)
        assert list(snapshots.iterdir())
    node.node_dir("n1").rename(node.data_dir / "elsewhere")
    assert node.wait_stopped("n1", HANG_S) == 1


@pytest.mark.parametrize("part", ["", "journal", "identity.json"])
def test_the_loss_of_any_part_of_the_data_directory_is_noticed(part: str, tmp_path: Path) -> None:
    data = tmp_path / "data"
    disk = DataDirectory.open(data, "n1", NOT_ENCRYPTED, None)
    try:
        assert disk.verify(None)
        (data / part).rename(tmp_path / "moved")
        if part != "identity.json":  # a copy has the same names, but the node writes to the original
            shutil.copytree(tmp_path / "moved", data / part)
        with pytest.raises(JournalFailed, match="deleted, moved or replaced"):
            disk.verify(None)
    finally:
        disk.opened.wal.close()
        disk.opened.store.close()


def test_a_node_starts_serves_and_stops_while_nobody_reads_its_log(tmp_path: Path) -> None:
    reading, writing = os.pipe()
    fill(writing)
    os.set_blocking(writing, True)
    with LocalCluster(tmp_path, nodes=1, base_port=find_base_port(1)) as cluster:
        cluster.secret_path.write_text("0123456789abcdef")
        with subprocess.Popen(cluster.command("n1"), stdout=writing, stderr=writing) as process:
            try:
                with SyncClient(cluster.api_urls(), timeout_s=100) as client:
                    assert client.put("key", b"value").revision
                process.terminate()
                assert process.wait(HANG_S) == 0
            finally:
                process.kill()
                os.close(reading)
                os.close(writing)


def test_the_history_shows_the_right_time_after_the_clock_is_corrected(tmp_path: Path) -> None:
    def set_offset(seconds: int) -> None:
        (tmp_path / "next").symlink_to(str(seconds))
        (tmp_path / "next").replace(tmp_path / "offset")

    def error_s() -> float:
        client.put("key", b"value")
        _, body = node.get("n1", "/v1/history")
        return datetime.fromisoformat(json.loads(body)["changes"][0]["time"]).timestamp() - time.time()

    (tmp_path / "sitecustomize.py").write_text(SETTABLE_CLOCK)
    set_offset(-86_400)
    environment = {"PYTHONPATH": str(tmp_path)}
    with LocalCluster(tmp_path / "data", nodes=1, base_port=find_base_port(1), env=environment) as node:
        node.start_all()
        node.wait_ready()
        with SyncClient(node.api_urls(), timeout_s=100) as client:
            for offset_s in (-86_400, 86_400, 0):
                set_offset(offset_s)
                wait_until(lambda offset_s=offset_s: abs(error_s() - offset_s) < 600)


@pytest.mark.needs("nginx")
def test_streams_pass_through_nginx_with_only_proxy_pass(node: LocalCluster, tmp_path: Path) -> None:
    port = node.base_port + 10
    temporary = "".join(
        f"{use}_temp_path {tmp_path}/{use};" for use in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    )
    (tmp_path / "nginx.conf").write_text(
        f"daemon off; master_process off; pid {tmp_path}/pid; events {{}} http {{ access_log off; {temporary}"
        f"server {{ listen 127.0.0.1:{port}; location / {{ proxy_pass {node.api_url('n1')}; }} }} }}"
    )
    watches = [
        ("GET", "/v1/watch?key=k&initial=true", None, {}),
        ("GET", "/v1/watch?key=k&initial=true", None, {"Accept": "application/x-ndjson"}),
        ("POST", "/v3/watch", b'{"create_request":{"key":"aw=="}}', {}),
    ]
    command = ["/usr/sbin/nginx", "-p", tmp_path, "-e", "stderr", "-c", tmp_path / "nginx.conf"]
    with subprocess.Popen(command) as nginx, SyncClient(f"http://127.0.0.1:{port}", timeout_s=100) as client:
        try:
            for method, target, body, headers in watches:
                client.put("k", b"before")
                connection = http.client.HTTPConnection("127.0.0.1", port, timeout=HANG_S)
                connection.request(method, target, body, headers)
                with connection.getresponse() as events:
                    events.readline()  # the watch has started
                    client.put("k", b"hello!")
                    assert any(b"hello!" in line or b"aGVsbG8h" in line for line in events)
                connection.close()
        finally:
            nginx.terminate()


def test_systemd_is_notified_of_waiting_readiness_and_shutdown(tmp_path: Path) -> None:
    address = f"raftkv-test-{os.getpid()}"
    with (
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager,
        LocalCluster(
            tmp_path, nodes=2, base_port=find_base_port(2), env={"NOTIFY_SOCKET": f"@{address}"}
        ) as nodes,
    ):
        manager.bind(f"\0{address}")
        manager.settimeout(HANG_S)
        messages = iter(lambda: manager.recv(4096).decode(), None)
        nodes.start("n1")
        assert "STATUS=the cluster has not formed yet: n1 is waiting for n2" in next(messages)
        nodes.start("n2")
        for _ in nodes.names:
            assert any(message.startswith("READY=1\n") for message in messages)
        nodes.terminate("n1")
        assert next(messages).startswith("STOPPING=1\n")


@pytest.mark.parametrize("file", ["cluster.py", "cluster/__init__.py"])
def test_the_command_ignores_a_users_own_module_named_cluster(file: str, tmp_path: Path) -> None:
    (tmp_path / file).parent.mkdir(exist_ok=True)
    (tmp_path / file).write_text("raise SystemExit('the wrong module')")
    for command in ([Path(sys.executable).with_name("raftkv")], [sys.executable, "-m", "raftkv"]):
        environment = {**os.environ, "PYTHONPATH": str(tmp_path)}
        result = subprocess.run(
            [*command, "probe", "--help"], env=environment, cwd=tmp_path, capture_output=True
        )
        assert (result.returncode, result.stderr) == (0, b"")
