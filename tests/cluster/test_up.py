"""Runs `raftkv up` in the foreground as a user would, and tests the cluster with curl."""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random

import pytest

from cluster.local import NodeFailed, find_base_port, get, port_is_free, port_owner, ports_of
from cluster.local.nodes import Reply
from cluster.local.supervisor import Announcer, NodeSupervisor, cause_of
from raftkv.client import SyncClient
from tests.cluster.foreground import Up, alive, pid_of, refused, wait_until
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import HANG_S

NAMES = ("n1", "n2", "n3")


def curl(*arguments: str) -> str:
    result = subprocess.run(
        ["curl", "-sS", "--max-time", "10", *arguments], capture_output=True, text=True, check=True
    )
    return result.stdout


@contextmanager
def taken_port(port: int = 0) -> Iterator[int]:
    with socket.socket() as server:
        server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        server.bind(("127.0.0.1", port))
        server.listen()
        yield server.getsockname()[1]


def test_free_ports_are_not_allocated_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nodes of one test may be down while another test looks for ports."""
    monkeypatch.setattr("cluster.local.ports.random.SystemRandom", lambda: Random(1))
    assert find_base_port() != find_base_port()


def test_cluster_serves_survives_a_kill_and_keeps_its_data(tmp_path: Path) -> None:
    base = find_base_port()
    urls = [f"http://127.0.0.1:{base + 10 * n}" for n in range(3)]
    data_dir = tmp_path / "my data"
    with Up(data_dir, "--base-port", str(base)) as up:
        leader = up.wait_printed(r"kill -9 (\$\(cat .*\))")[1]
        assert (
            subprocess.run(["/bin/sh", "-c", f"echo {leader}"], capture_output=True).stdout.strip().isdigit()
        )
        assert f"curl -X PUT --data-binary world {urls[1]}/v1/kv/hello" in up.printed
        curl("-L", "-X", "PUT", "--data-binary", "world", f"{urls[1]}/v1/kv/hello")
        for url in urls:
            assert curl(f"{url}/v1/kv/hello") == "world"

        victim = pid_of(base)
        before = len(up.printed)
        os.kill(victim, signal.SIGKILL)
        wait_until(
            lambda: '"revision"' in curl_or_nothing("-L", "-X", "PUT", "-d", "again", f"{urls[2]}/v1/kv/k")
        )
        up.wait_printed("n1 was killed by SIGKILL", after=before)
        up.wait_printed("n1 restarted", after=before)
        up.wait_printed("ready: 3 of 3 nodes", after=before)
        assert pid_of(base) != victim
        assert curl(f"{urls[0]}/v1/kv/k") == "again"

        before = len(up.printed)
        assert up.interrupt() == 0
        stopped = re.findall(r"(n\d) stopped\n", up.printed[before:])
        assert sorted(stopped) == list(NAMES), up.printed[before:]
        assert not (data_dir / "leader.pid").exists(), "another process may get that id"
    assert all(port_is_free("127.0.0.1", port) for port in ports_of(base, 3))

    with Up(data_dir) as up:  # it remembers where its nodes listen
        up.wait_printed("ready: 3 of 3 nodes")
        assert [curl(f"{url}/v1/kv/hello") for url in urls] == ["world"] * 3
        assert [curl(f"{url}/v1/kv/k") for url in urls] == ["again"] * 3

        other = subprocess.run(
            [sys.executable, "-m", "raftkv", "up", "--data-dir", str(data_dir)],
            capture_output=True,
            text=True,
        )
        assert other.returncode == 1
        assert f"another `raftkv up` (pid {up.process.pid})" in other.stderr

        children = [pid_of(base + 10 * n) for n in range(3)]
        up.process.kill()
        up.process.wait()
        wait_until(lambda: not any(map(alive, children)), lambda: "a node outlived its parent")


def curl_or_nothing(*arguments: str) -> str:
    with contextlib.suppress(subprocess.CalledProcessError):
        return curl(*arguments)
    return ""


def test_only_a_second_ctrl_c_kills_the_nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """`timeout` sends SIGTERM twice, and a closing terminal sends SIGHUP. Neither may count as Ctrl-C."""
    killed: list[int] = []
    with LocalCluster(tmp_path, nodes=1) as cluster, monkeypatch.context() as patched:
        patched.setattr(cluster, "pid", lambda name: 57)
        patched.setattr(os, "kill", lambda pid, number: killed.append(pid))
        up = NodeSupervisor(cluster)
        for number in (signal.SIGTERM, signal.SIGTERM, signal.SIGHUP, signal.SIGHUP, signal.SIGINT):
            up._on_signal(number, None)
        assert killed == []
        up._on_signal(signal.SIGINT, None)
    assert killed == [57]


def leader_status(snapshot_error="", **log):
    log = {"index": 0, "open_gap": False, "error": ""} | log
    return {"role": "leader", "term": 1, "log_archive": log, "archive": {"error": snapshot_error}}


@pytest.mark.parametrize(
    ("status", "waits"),
    [
        (leader_status(), True),
        (leader_status(index=5, open_gap=True), True),
        (leader_status(index=5), False),
        (leader_status(error="unreachable"), False),
        (leader_status(snapshot_error="unreachable"), False),
        (leader_status() | {"role": "follower"}, False),
        (leader_status() | {"log_archive": None, "archive": None}, False),
        (None, False),
    ],
)
def test_a_shutdown_keeps_the_quorum_until_the_first_backup(tmp_path, monkeypatch, status, waits):
    statuses, unread = [leader_status(index=5), status], []
    with LocalCluster(tmp_path, nodes=1) as cluster, monkeypatch.context() as patched:
        patched.setattr(signal, "signal", lambda number, handler: handler(signal.SIGTERM, None))
        patched.setattr(cluster, "start", lambda name: None)
        patched.setattr(cluster, "status", lambda name: statuses.pop())
        patched.setattr(cluster, "stopping_order", lambda: unread.append(len(statuses)) or [])
        assert NodeSupervisor(cluster).run() == 0
    assert unread == [0 if waits else 1]


@pytest.mark.parametrize("inherited", [signal.SIG_DFL, signal.SIG_IGN])
def test_only_an_ignored_sighup_stays_ignored(tmp_path, monkeypatch, inherited) -> None:
    handlers = dict.fromkeys((signal.SIGHUP, signal.SIGINT, signal.SIGTERM), inherited)
    with LocalCluster(tmp_path, nodes=1) as cluster, monkeypatch.context() as patched:
        patched.setattr(signal, "getsignal", handlers.get)
        patched.setattr(signal, "signal", handlers.__setitem__)
        patched.setattr(cluster, "start", lambda name: handlers[signal.SIGINT](signal.SIGINT, None))
        patched.setattr(cluster, "status", lambda name: None)
        patched.setattr(cluster, "stopping_order", list)
        assert NodeSupervisor(cluster).run() == 0
    assert handlers[signal.SIGHUP] == (inherited if inherited == signal.SIG_IGN else handlers[signal.SIGTERM])


def test_cluster_is_not_ready_until_its_leader_is_known(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Regression test: if all nodes became ready between two polls, the printed kill command failed."""
    with LocalCluster(tmp_path, nodes=1) as cluster, monkeypatch.context() as patched:
        patched.setattr(cluster, "alive", lambda name: True)
        patched.setattr(cluster, "pid", lambda name: 57)
        patched.setattr(cluster, "get", lambda name, path: Reply(200, b""))
        up = Announcer(cluster)
        up.report_changes({"n1": {"role": "follower", "leader": None, "term": 0}})
        assert "ready" not in capsys.readouterr().out
        up.report_changes({"n1": {"role": "leader", "leader": "n1", "term": 1}})
        assert "ready: 1 of 1 nodes" in capsys.readouterr().out
    assert (tmp_path / "leader.pid").read_text() == "57\n"


def test_a_cluster_with_tokens_is_told_which_flags_start_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Without `--auth`, the token file is not read, so filling it would not help."""
    with LocalCluster(tmp_path, nodes=1) as cluster, monkeypatch.context() as patched:
        patched.setattr(cluster, "alive", lambda name: True)
        rejection = Reply(401, b"it is open only if its nodes run with --auth off")
        patched.setattr(
            cluster, "get", lambda name, path: Reply(200, b"") if path == "/readyz" else rejection
        )
        patched.setattr("cluster.local.supervisor.STUCK_SECONDS", 0)
        Announcer(cluster).report_changes({})
    assert re.search("not ready yet.* --auth`.* --no-auth`", capsys.readouterr().out)


def test_an_automatic_restore_is_reported_in_steps_unless_it_is_blocked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    with LocalCluster(tmp_path, nodes=2) as cluster, monkeypatch.context() as patched:
        patched.setattr(cluster, "alive", lambda name: True)
        patched.setattr(cluster, "get", lambda name, path: (503, b"a peer"))
        up = Announcer(cluster)

        def printed_after(name: str, event: str) -> str:
            cluster.node_dir(name).mkdir(exist_ok=True)
            with (cluster.node_dir(name) / "node.log").open("a") as log:
                log.write(f"{event} node={name}: text\n")
            for _ in range(2):
                up.report_changes({})
            return capsys.readouterr().out.partition(" ")[2].strip()  # without the time

        assert printed_after("n1", "auto_restore_checking") == "looking for a backup to restore"
        assert printed_after("n1", "auto_restore_progress") == "restoring the backup on n1, n2"
        assert printed_after("n1", "auto_restored") == "restoring the backup on n2"
        patched.setattr("cluster.local.supervisor.STUCK_SECONDS", 0)
        assert "n2 is not ready yet" in printed_after("n2", "auto_restore_blocked")


def test_missing_admin_token_is_requested(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """This happens after a restore, which brings back the old cluster's tokens. A new one would not work."""
    base, data_dir = find_base_port(1), tmp_path / "data"
    token = data_dir / "admin-token"
    monkeypatch.setenv("RAFTKV_SNAPSHOTS", (tmp_path / "store of another cluster").as_uri())
    with Up(data_dir, "--nodes", "1", "--base-port", str(base), "--auth") as up:
        up.wait_printed("ready: 1 of 1 nodes")
        up.wait_printed("sign in with the token in .*admin-token")
        with SyncClient(f"http://127.0.0.1:{base}", token=token) as client:
            assert client.status()["archive"] is None, "a trial must not publish where others do"
        saved = token.rename(tmp_path / "kept")
        assert up.interrupt() == 0
    assert not token.exists()
    with Up(data_dir) as up:
        up.wait_printed(f"this cluster has other tokens: put yours into {token}")
        saved.replace(token)
        up.wait_printed("ready: 1 of 1 nodes")


def test_node_that_refuses_to_run_is_not_restarted(tmp_path: Path) -> None:
    """The end of its log is printed. Here the node rejects a flag that was passed to every node."""
    base = find_base_port(1)
    with Up(tmp_path / "data", "--nodes", "1", "--base-port", str(base), "--", "--bogus") as up:
        assert up.process.wait(HANG_S) == 1
    assert "n1 FAILED (exit code 2)" in up.printed
    assert "No such option" in up.printed
    assert "all nodes have failed" in up.printed


# --- errors before any node starts ------------------------------------------------------------------------


def test_port_in_use_is_reported_with_its_owner(tmp_path: Path) -> None:
    base = find_base_port()
    with taken_port(base + 10):
        output = refused("--data-dir", str(tmp_path), "--base-port", str(base))
    assert f"port {base + 10} on 127.0.0.1 is in use by pid {os.getpid()}" in output
    assert "--base-port" in output
    with taken_port(base + 20):  # An explicit base port is used as given, since no node has started yet.
        output = refused("--data-dir", str(tmp_path), "--base-port", str(base + 10))
    assert f"port {base + 20} on 127.0.0.1 is in use" in output


def test_a_second_up_on_the_same_data_is_refused_with_the_pid_of_the_first(tmp_path: Path) -> None:
    with (tmp_path / "up.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        lock.write("4711\n")
        lock.flush()
        assert "another `raftkv up` (pid 4711)" in refused("--data-dir", str(tmp_path))


def test_different_topology_for_the_same_data_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "up.json").write_text(json.dumps({"nodes": 3, "base_port": 9400}))
    (tmp_path / "n1").mkdir()
    (tmp_path / "n1" / "identity.json").touch()
    assert "was formed with --nodes 3" in refused("--data-dir", str(tmp_path), "--nodes", "5")
    assert "was formed with --base-port 9400" in refused("--data-dir", str(tmp_path), "--base-port", "9500")
    (tmp_path / "up.json").write_text("{}")
    assert "up.json is unreadable" in refused("--data-dir", str(tmp_path))
    (tmp_path / "up.json").unlink()
    assert "members but no up.json" in refused("--data-dir", str(tmp_path), "--base-port", "9400")


def test_invalid_store_is_rejected(tmp_path: Path) -> None:
    assert "file:///ABSOLUTE/PATH" in refused("--data-dir", str(tmp_path), "--snapshots", "ftp://host")
    assert not (tmp_path / "up.json").exists()


# --- LocalCluster ------------------------------------------------------------------------------------------


def test_the_owner_of_a_port_is_found() -> None:
    with taken_port(find_base_port(1)) as port:
        assert not port_is_free("127.0.0.1", port)
        owner = port_owner(port)
    assert owner is not None
    assert owner[0] == os.getpid()
    assert port_is_free("127.0.0.1", port)
    assert port_owner(port) is None


def test_exit_codes_are_described() -> None:
    assert cause_of(-9) == "killed by SIGKILL"
    assert cause_of(2) == "exit code 2"
    assert cause_of(-99) == "exit code -99"


def test_names_ports_and_command_of_the_nodes(tmp_path: Path) -> None:
    with LocalCluster(
        tmp_path,
        nodes=5,
        base_port=9400,
        hosts={"n2": "10.0.0.2"},
        command_prefix={"n2": ["ip", "netns", "exec", "two"]},
        extra_args=["--heartbeat-ms", "50"],
    ) as cluster:
        assert cluster.names == ("n1", "n2", "n3", "n4", "n5")
        assert cluster.api_url("n3") == "http://127.0.0.1:9420"
        assert cluster.raft_address("n2") == "10.0.0.2:9411"
        command = cluster.command("n2")
        assert command[:4] == ["ip", "netns", "exec", "two"]
        assert command[4:9] == [sys.executable, "-P", "-m", "raftkv", "serve"]
        assert command.count("--member") == 5
        assert "n2=10.0.0.2:9411,http://10.0.0.2:9410" in command
        assert command[-2:] == ["--heartbeat-ms", "50"]
        assert cluster.pid("n1") is None
        assert cluster.leader() is None


def test_node_that_crashes_on_startup_is_reported_with_its_log(tmp_path: Path) -> None:
    with LocalCluster(
        tmp_path, nodes=1, base_port=find_base_port(1), extra_args=["--no-such-flag"]
    ) as cluster:
        cluster.start_all()
        with pytest.raises(NodeFailed, match="No such option"):
            cluster.wait_ready()
        assert cluster.exit_code("n1") == 2
        assert cluster.secret_path.stat().st_mode & 0o777 == 0o600


def test_get_without_a_response_returns_status_0() -> None:
    with taken_port() as port:
        assert get(f"http://127.0.0.1:{port}/x", timeout_s=0.1) == (0, b"")


def test_tls_cluster_keeps_using_tls(tmp_path: Path) -> None:
    base = find_base_port()
    data_dir = tmp_path / "data"
    ca = str(data_dir / "tls" / "ca.pem")
    with Up(data_dir, "--base-port", str(base), "--nodes", "1", "--tls") as up:
        up.wait_printed("ready: 1 of 1 nodes")
        command = up.wait_printed(r"    (curl --cacert .* -X PUT .*)\n")[1]
        assert subprocess.run(command.split(), capture_output=True, check=True).stdout == b'{"revision":2}'
        assert up.interrupt() == 0
    with Up(data_dir, "--no-tls") as up:
        assert up.process.wait(HANG_S) == 2
        assert "was formed with TLS" in up.printed
    with Up(data_dir) as up:
        up.wait_printed("ready: 1 of 1 nodes")
        assert curl("--cacert", ca, f"https://127.0.0.1:{base}/v1/kv/hello") == "world"
        assert up.interrupt() == 0
