"""Tests health, top, doctor and the debug bundle on real nodes, given one node's address."""

from __future__ import annotations

import json
import os
import re
import select
import signal
import subprocess
import sys
import tarfile
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from cluster.local import find_base_port
from raftkv.client import NotFound, SyncClient
from tests.cluster.commands import run_text
from tests.releases.workload.rest import fetch
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import HANG_S, wait_settled, wait_until


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path_factory.mktemp("cluster"), base_port=find_base_port()) as cluster:
        cluster.start_all()
        wait_settled(cluster)
        yield cluster


def raftkv(nodes: LocalCluster, *arguments: str, through: str = "n1") -> subprocess.CompletedProcess[str]:
    """Runs the command with the address of only one node."""
    return run_text(*arguments, "--endpoints", nodes.api_url(through))


def test_top_shows_activity_of_all_nodes_between_two_samples(nodes: LocalCluster) -> None:
    with SyncClient(nodes.api_urls()) as client:
        client.put("seen", b"x")
    process = subprocess.Popen(
        [
            *(sys.executable, "-m", "raftkv", "top", "--once", "--interval", "2", "-o", "json"),
            *("--endpoints", nodes.api_url("n1")),
        ],
        stdout=subprocess.PIPE,
    )
    leader = nodes.wait_leader()
    follower = next(name for name in nodes.names if name != leader)
    with SyncClient(nodes.api_url(follower)) as client:
        while process.poll() is None:
            client.put("seen", b"y")
    assert process.stdout is not None
    result = json.loads(process.stdout.read())
    process.stdout.close()
    assert process.returncode == 0
    assert [node["name"] for node in result["nodes"]] == list(nodes.names)
    assert result["leader"] == leader
    leading = next(node for node in result["nodes"] if node["name"] == result["leader"])
    following = next(node for node in result["nodes"] if node["name"] == follower)
    assert 0 < result["puts"] < 1.5 * following["puts"], "a forwarded write counts twice"
    assert leading["role"] == "leader"
    assert 0 < following["put_p50_s"] <= following["put_p99_s"]
    assert 0 < leading["sync_p50_s"] <= leading["sync_p99_s"]
    assert leading["batch_commands"] >= 1
    assert leading["memory_bytes"] > 10_000_000
    drawn = raftkv(nodes, "top", "--once", "--interval", "0.2")
    assert drawn.returncode == 0
    assert all(name in drawn.stdout for name in (*nodes.names, "PUT/s", "BEHIND", "SYNC/s"))


def test_top_refreshes_on_a_terminal_until_interrupted(nodes: LocalCluster) -> None:
    master, slave = os.openpty()
    process = subprocess.Popen(
        [
            *(sys.executable, "-m", "raftkv", "top", "--interval", "0.2"),
            *("--endpoints", nodes.api_url("n1")),
        ],
        stdin=slave,
        stdout=slave,
        stderr=slave,
        env={**os.environ, "COLUMNS": "130", "LINES": "40", "TERM": "xterm-256color"},
        start_new_session=True,
    )
    os.close(slave)
    try:
        drawn = b""
        deadline = time.monotonic() + 120
        while drawn.count(b"BEHIND") < 3:  # Wait for it to redraw.
            assert time.monotonic() < deadline, drawn[-2000:]
            if select.select([master], [], [], 1.0)[0]:
                drawn += os.read(master, 1 << 16)
        process.send_signal(signal.SIGINT)
        while select.select([master], [], [], HANG_S)[0]:  # Its last writes would block on a full terminal.
            try:
                drawn += os.read(master, 1 << 16)
            except OSError:  # EIO: the other end is closed
                break
        assert process.wait(HANG_S) == 0
    finally:
        process.kill()
        process.wait()
        os.close(master)
    assert b"Traceback" not in drawn
    assert all(name.encode() in drawn for name in nodes.names)


def test_doctor_reports_real_nodes_as_healthy(nodes: LocalCluster) -> None:
    with SyncClient(nodes.api_urls()) as client:
        client.put("seen", b"x")
    result = raftkv(nodes, "doctor", "-o", "json")
    checks = [json.loads(line) for line in result.stdout.splitlines()]
    assert result.returncode == 0, result.stdout
    names = [check["name"] for check in checks]
    of_all = ["node"] * 3 + ["members", "versions", "clocks", "secret", "disk encryption", "backup"]
    assert names[: len(of_all)] == of_all
    per_node = ("room", "fsync", "cpu", "round trip", "memory", "open files")
    assert [f"{name}: {check}" for name in nodes.names for check in per_node] == names[len(of_all) :]
    assert {check["state"] for check in checks[: len(of_all)]} == {"ok"}


def test_a_bundle_has_all_nodes_and_no_secret(nodes: LocalCluster, tmp_path: Path) -> None:
    secret = nodes.secret_path.read_text().strip()
    with SyncClient(nodes.api_urls()) as client:
        client.put("a-key-of-a-customer", b"a-value-of-a-customer")
        with suppress(NotFound):
            client.get("another-key-of-a-customer")
    log = tmp_path / "node.log"
    log.write_text(f"{nodes.log_path('n1').read_text()}\nWARNING token=canary-token {secret}\n")
    config = tmp_path / "n1.toml"
    config.write_text(f'name = "n1"\nsecret_file = "/etc/raftkv/secret"\nsecret = "{secret}"\n')
    path = tmp_path / "bundle.tar.gz"
    created = raftkv(nodes, "debug", "bundle", "-f", str(path), "--log", str(log), "--config", str(config))
    assert created.returncode == 0, created.stderr
    assert path.stat().st_mode & 0o777 == 0o600
    with tarfile.open(path) as archive:
        files = {member.name.partition("/")[2]: archive.extractfile(member).read() for member in archive}  # type: ignore[union-attr]
    for at, name in enumerate(nodes.names):
        status = json.loads(files[f"nodes/{at}-{name}/status.json"])
        assert (status["name"], status["keys"] > 0) == (name, True)
        assert b"raftkv_journal_sync_seconds_bucket" in files[f"nodes/{at}-{name}/metrics.txt"]
        assert json.loads(files[f"nodes/{at}-{name}/limits.json"])["limits"]
        assert json.loads(files[f"nodes/{at}-{name}/cluster.json"])["members"]
    assert b"role_changed" in files["logs/0-node.log"]
    assert json.loads(files["config/0-n1.toml.json"])["secret_file"] == "/etc/raftkv/secret"
    manifest = json.loads(files["manifest.json"])
    assert [node["name"] for node in manifest["nodes"]] == list(nodes.names)
    everything = b"".join(files.values())
    for canary in (secret, "canary-token", "a-key-of-a-customer", "a-value-of", "another-key"):
        assert canary.encode() not in everything, canary
    assert raftkv(nodes, "debug", "bundle", "-f", str(path)).returncode == 1  # It never overwrites a file.


def health(
    nodes: LocalCluster, code: int, *arguments: str, through: str = "n1"
) -> subprocess.CompletedProcess[str]:
    """Returns the first result with that exit code within a minute, since nodes take a while to notice
    changes in their peers."""
    deadline = time.monotonic() + 120
    while (result := raftkv(nodes, "cluster", "health", *arguments, through=through)).returncode != code:
        assert time.monotonic() < deadline, (result.returncode, result.stdout, result.stderr)
        time.sleep(0.1)
    return result


def test_health_is_reported_by_the_exit_code(nodes: LocalCluster) -> None:
    well = health(nodes, 0)
    assert well.stdout.partition(":")[0] == "healthy"
    leader = nodes.wait_leader()
    first, second = (name for name in nodes.names if name != leader)
    nodes.kill(first)
    while (report := json.loads(health(nodes, 1, "--json", through=leader).stdout))["reachable"] == 3:
        pass  # its connection to the leader has not ended yet
    assert (report["state"], report["reachable"], report["failures_tolerated"]) == ("degraded", 2, 0)
    assert any(first in problem for problem in report["problems"])
    for command in ("status", "status -o json", "member list", "top --once", "usage"):
        result = raftkv(nodes, *command.split(), through=leader)
        assert result.returncode == 0, (command, result.stderr)
    nodes.pause(second)
    assert health(nodes, 2, "-q", through=leader).stdout == ""
    nodes.resume(second)
    nodes.start(first)
    nodes.wait_ready()
    health(nodes, 0, "-q")


def test_all_commands_report_quorum_loss_consistently(nodes: LocalCluster) -> None:
    leader = nodes.wait_leader()
    frozen = [name for name in nodes.names if name != leader]
    for name in frozen:
        nodes.pause(name)
    pattern = rf"NO QUORUM: {', '.join(frozen)} silent for \d+ s; 2 of 3 needed"
    try:
        wait_until(lambda: re.search(pattern, health(nodes, 2, through=leader).stdout))
        for command, code in (
            (("cluster", "health"), 2),
            (("status",), 5),
            (("member", "list"), 5),
            (("doctor",), 1),
            (("kv", "get", "seen", "--timeout", "3"), 5),
            (("kv", "put", "seen", "z", "--timeout", "3"), 5),
        ):
            result = raftkv(nodes, *command, through=leader)
            assert result.returncode == code, (command, result)
            assert re.search(pattern, result.stdout + result.stderr), (command, result)
        for request in ("GET /v1/kv/seen", "DELETE /v1/kv/seen", "GET /readyz"):
            _, text = fetch(nodes.api_port(leader), request, None, {})
            assert json.loads(text)["cause"] == "no_quorum", request
        assert "quorum_lost" in nodes.log_path(leader).read_text()
        with SyncClient(nodes.api_url(leader)) as client:  # It has seen no leader since it stepped down.
            assert client.get("nothing", None, stale=True, max_staleness_ms=600_000) is None
    finally:
        for name in frozen:
            nodes.resume(name)
    nodes.wait_ready()
