"""Low-privilege clients abuse three real nodes, and the other clients are barely affected.

A client without a token is identified by its address. The attacker uses 127.0.0.66, and the others 127.0.0.1.
"""

from __future__ import annotations

import http.client
import json
import re
import select
import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest

from cluster.local import find_base_port, get
from raftkv.client import SyncClient
from tests.campaigns.flood import resident_bytes
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import HANG_S

ATTACKER = "127.0.0.66"
CONNECTIONS_MAX = 300
EXPORTS_MAX = 2
MEMORY_BYTES_MAX = 16 << 20
LIMITS = {
    "--connections-max": CONNECTIONS_MAX,
    "--exports-max": EXPORTS_MAX,
    "--buffered-body-bytes-max": MEMORY_BYTES_MAX,
}
MIB = b"x" * (1 << 20)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    data_dir = tmp_path_factory.mktemp("shares")
    arguments = ["--audit-file", str(data_dir / "audit.log")]
    arguments += [str(word) for limit in LIMITS.items() for word in limit]
    with LocalCluster(data_dir, base_port=find_base_port(), auth=True, extra_args=arguments) as local:
        local.start_all()
        local.wait_ready()
        with SyncClient(local.api_urls(), token=local.token) as client:
            for number in range(24):  # more than a socket holds
                client.put(f"large/{number}", MIB)
        yield local


@pytest.fixture
def admin(cluster: LocalCluster) -> Iterator[SyncClient]:
    with SyncClient(cluster.api_urls(), token=cluster.token) as client:
        yield client


@pytest.fixture
def follower(cluster: LocalCluster) -> str:
    leader = cluster.wait_leader()
    return next(name for name in cluster.names if name != leader)


@pytest.fixture
def held() -> Iterator[ExitStack]:
    """The attacker's connections, open until the test ends."""
    with ExitStack() as stack:
        yield stack


def connect(cluster: LocalCluster, name: str, source: str = ATTACKER) -> socket.socket:
    sock = socket.socket()
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    sock.settimeout(HANG_S)
    sock.bind((source, 0))
    sock.connect((cluster.host(name), cluster.api_port(name)))
    return sock


def request(line: str, token: str | None = None, *headers: str, body: bytes = b"") -> bytes:
    lines = [f"{line} HTTP/1.1", "Host: n", *(headers or [f"Content-Length: {len(body)}"])]
    lines += [f"Authorization: Bearer {token}"] if token else []
    return "\r\n".join([*lines, "", ""]).encode() + body


def send(
    cluster: LocalCluster, name: str, line: str, token: str | None = None, body: bytes = b""
) -> tuple[int, bytes]:
    """Sends one request as another client, without retries."""
    connection = http.client.HTTPConnection(cluster.host(name), cluster.api_port(name), timeout=HANG_S)
    method, target = line.split()
    connection.request(method, target, body, {"Authorization": f"Bearer {token or cluster.token}"})
    response = connection.getresponse()
    data = response.read()
    connection.close()
    return response.status, data


def test_idle_connections_are_evicted(cluster: LocalCluster, held: ExitStack) -> None:
    for _ in range(CONNECTIONS_MAX + 50):
        held.enter_context(connect(cluster, "n1"))
    assert send(cluster, "n1", "GET /v1/kv/none")[0] == 404
    assert send(cluster, "n1", "GET /livez")[0] == 200


def test_slow_exports_are_evicted(cluster: LocalCluster, admin: SyncClient, held: ExitStack) -> None:
    token = admin.create_token("reader", [("read", "")])["token"]
    for _ in range(EXPORTS_MAX):
        slow = held.enter_context(connect(cluster, "n1"))
        slow.sendall(request("GET /v1/export", token))
        assert slow.recv(12) == b"HTTP/1.1 200"
    status, data = send(cluster, "n1", "GET /v1/export?prefix=large/1")
    assert status == 200
    assert json.loads(data.splitlines()[-1])["count"] == 11


def test_idle_forwarded_batches_are_evicted(
    cluster: LocalCluster, admin: SyncClient, follower: str, held: ExitStack
) -> None:
    token = admin.create_token("writer", [("write", "w/")])["token"]
    line = b'{"key":"w/a","value":"1"}\n'
    for _ in range(100):
        batch = held.enter_context(connect(cluster, follower))
        batch.sendall(request("POST /v1/batch", token, "Transfer-Encoding: chunked"))
        batch.sendall(b"%x\r\n%b\r\n" % (len(line), line))
        assert batch.recv(9) == b"HTTP/1.1 "
    status, data = send(cluster, follower, "POST /v1/batch", body=line)
    assert (status, json.loads(data)["status"]) == (200, 200)


def test_lock_waiters_do_not_block_forwarded_writes(
    cluster: LocalCluster, admin: SyncClient, follower: str, held: ExitStack
) -> None:
    token = admin.create_token("locker", [("read", ""), ("write", "")])["token"]
    body = b'{"ttl":"60s","wait":"50s"}'
    for _ in range(150):
        waiting = held.enter_context(connect(cluster, follower))
        waiting.sendall(request("POST /v1/locks/l?timeout=60s", token, body=body))
    assert held.enter_context(connect(cluster, follower)) is not None
    for _ in range(10):
        assert send(cluster, follower, "POST /v1/kv/n?op=incr&timeout=30s")[0] == 200


def test_invalid_tokens_do_not_lock_out_valid_ones(
    cluster: LocalCluster, admin: SyncClient, held: ExitStack
) -> None:
    """The node has not seen these tokens yet, as after a restart. The first one is slow to hash."""
    assert cluster.token is not None
    first = cluster.token.split("_")[1]
    others = [admin.create_token(f"other-{number}", [("read", "")])["token"] for number in range(3)]
    for number in range(200):
        stranger = held.enter_context(connect(cluster, "n1"))
        stranger.sendall(request("GET /v1/kv/none", f"rkv_{first}_{number:064d}"))
    for token in (*others, cluster.token):
        assert send(cluster, "n1", "GET /v1/kv/none", token)[0] == 404


def test_incomplete_bodies_are_evicted(cluster: LocalCluster, admin: SyncClient, held: ExitStack) -> None:
    token = admin.create_token("drip", [("write", "w/")])["token"]
    slow = []
    for _ in range(2 * MEMORY_BYTES_MAX // len(MIB)):
        sock = held.enter_context(connect(cluster, "n1"))
        with suppress(ConnectionError):  # The node may evict a body that is still being sent.
            sock.sendall(request("PUT /v1/kv/w/a", token, f"Content-Length: {len(MIB)}") + MIB[:-1])
            slow.append(sock)
    refused, _, _ = select.select(slow, [], [], HANG_S)
    assert refused[0].recv(12) == b"HTTP/1.1 429"
    assert send(cluster, "n1", "PUT /v1/kv/whole", body=MIB)[0] in (200, 201)


def test_unread_responses_do_not_exhaust_memory(
    cluster: LocalCluster, admin: SyncClient, held: ExitStack
) -> None:
    token = admin.create_token("lister", [("read", "large/")])["token"]
    pid = cluster.pid("n1")
    assert pid is not None
    before = resident_bytes(pid)
    for _ in range(100):
        unread = held.enter_context(connect(cluster, "n1"))
        unread.sendall(request("GET /v1/kv?prefix=large/", token))
        assert unread.recv(9) == b"HTTP/1.1 "
    assert send(cluster, "n1", "GET /v1/kv?prefix=large/")[0] == 200
    assert resident_bytes(pid) - before < 8 * MEMORY_BYTES_MAX


def test_concurrent_lists_are_serialized(cluster: LocalCluster, admin: SyncClient, held: ExitStack) -> None:
    """Regression test: they filled the leader's memory and delayed its heartbeats until it was deposed."""
    token = admin.create_token("hungry", [("read", "large/")])["token"]
    leader = cluster.wait_leader()
    pid = cluster.pid(leader)
    assert pid is not None
    assert (
        send(cluster, leader, "GET /v1/kv/large/0", token)[0] == 200
    )  # from now on the node knows the token
    connections = [held.enter_context(connect(cluster, leader)) for _ in range(200)]
    Path(f"/proc/{pid}/clear_refs").write_text("5")  # resets the peak RSS
    before = resident_bytes(pid)
    cluster.pause(leader)  # so that it gets all of them at once
    for connection in connections:
        connection.sendall(request("GET /v1/kv?prefix=large/", token))
    cluster.resume(leader)
    assert send(cluster, leader, "GET /v1/kv?prefix=large/&timeout=30s")[0] == 200
    most = re.search(r"VmHWM:\s+(\d+) kB", Path(f"/proc/{pid}/status").read_text())
    assert most is not None
    assert int(most[1]) * 1024 - before < 16 * MEMORY_BYTES_MAX
    deadline = time.monotonic() + HANG_S
    while send(cluster, leader, "GET /v1/kv?prefix=large/", token)[0] != 429:
        assert time.monotonic() < deadline, "a client that reads no responses keeps getting more"


def test_probes_succeed_when_both_ports_are_at_their_connection_limit(
    tmp_path_factory: pytest.TempPathFactory, held: ExitStack
) -> None:
    base_port = find_base_port(2)
    ops_port = base_port + 5
    arguments = ("--connections-max", "20", "--ops-listen", f"127.0.0.1:{ops_port}")
    with LocalCluster(
        tmp_path_factory.mktemp("ops"), nodes=1, base_port=base_port, extra_args=arguments
    ) as single:
        single.start_all()
        single.wait_ready()
        for port in (single.api_port("n1"), ops_port):
            for _ in range(50):
                held.enter_context(socket.create_connection(("127.0.0.1", port)))
        assert get(f"http://127.0.0.1:{ops_port}/livez")[0] == 200
        assert get(single.api_url("n1") + "/livez")[0] == 200


def test_client_cannot_exhaust_idempotency_keys_of_another(cluster: LocalCluster, admin: SyncClient) -> None:
    first, second = (
        admin.create_token(name, [("read", f"{name}/"), ("write", f"{name}/")])["token"]
        for name in ("t1", "t2")
    )
    for key in ("0123456789abcdef/1000000", "a-key"):
        for name, token in (("t1", first), ("t2", second), ("t1", first)):
            with connect(cluster, "n1") as connection:
                line = f"POST /v1/kv/{name}/n?op=incr"
                connection.sendall(request(line, token, "Content-Length: 0", f"Idempotency-Key: {key}"))
                assert connection.recv(12) == b"HTTP/1.1 200"
    with connect(cluster, "n1") as connection:
        line = "POST /v1/kv/t2/n?op=incr"
        connection.sendall(request(line, second, "Content-Length: 0", "Idempotency-Key: 0123456789abcdef/1"))
        assert connection.recv(12) == b"HTTP/1.1 422", "its own number is out of its window"
    assert [admin.get(f"{name}/n").value for name in ("t1", "t2")] == [b"2", b"2"]


def test_unauthenticated_requests_cannot_hide_an_insider_in_the_audit_log(
    cluster: LocalCluster, admin: SyncClient
) -> None:
    insider: dict[str, Any] = admin.create_token("insider", [("read", "mine/")])
    audit, refusals = cluster.data_dir / "audit.log", 5
    expected = f"denied who={insider['id']}:insider"
    with connect(cluster, "n1") as strangers, connect(cluster, "n1") as connection:
        strangers.sendall(request("GET /v1/kv/theirs") * 50)
        for _ in range(refusals):
            strangers.sendall(request("GET /v1/kv/theirs") * 50)
            strangers.recv(1 << 20)
            connection.sendall(request("GET /v1/kv/theirs", insider["token"]))
            assert connection.recv(1 << 16).startswith(b"HTTP/1.1 403")
    deadline = time.monotonic() + HANG_S
    while audit.read_text().count(expected) < refusals:
        assert time.monotonic() < deadline, "a refusal is missing"
        time.sleep(0.05)
