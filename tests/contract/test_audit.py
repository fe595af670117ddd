"""The audit log records each access to a key once, through any API."""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import json
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from raftkv.access.audit import AccessedKeys, Audit
from raftkv.api.etcd import messages_pb2 as etcd
from raftkv.api.etcd.methods import OBSERVE, PUT, RANGE, WATCH
from raftkv.api.wire.pause_detector import reset
from raftkv.config.limits import Limits
from raftkv.errors import CommitTimeout
from raftkv.kv.operations.history import MakeHistoryLast
from raftkv.server.logs import audit_to_file
from tests.cluster.commands import run_bytes
from tests.contract.audit_log import TOKENS_ON, Line, start, stop_and_read_log
from tests.contract.conftest import Node, start_node
from tests.contract.plain import request
from tests.contract.tokens import SampleToken, install_token, make_token
from tests.etcd.peers import Caller
from tests.support.waiting import until, wait_until


@pytest.fixture
async def node(tmp_path: Path) -> Node:
    return await start(tmp_path / "audit.log")


def admin(*nodes: Node) -> SampleToken:
    return install_token(make_token(("admin", b"")), *nodes)


async def test_each_kind_of_key_access_is_recorded_once(node: Node) -> None:
    headers = admin(node).headers
    txn = {
        "compare": [{"key": "c", "target": "exists", "op": "==", "value": False}],
        "success": [{"put": {"key": "t", "value": "1"}}, {"get": {"key": "g"}}],
    }
    batch = b'{"key": "b1", "value": "1"}\n{"op": "get", "key": "b1"}\n{"op": "incr", "key": "b2"}\n'
    expected: list[Line] = []
    for method, target, body, *line in (
        ("PUT", "/v1/kv/a", b"secret value", "PUT /v1/kv/{key}", ["a"], [], 201),
        ("PUT", "/v1/kv/a?prev=true", b"", "PUT /v1/kv/{key}", ["a"], ["a"], 200),
        ("PUT", "/v1/kv?key=a&ttl=60s", b"", "PUT /v1/kv", ["a"], [], 200),
        ("GET", "/v1/kv/a", None, "GET /v1/kv/{key}", [], ["a"], 200),
        ("GET", "/v1/kv/a%0Ab%22%5D%C2%9B?revision=1", None, "GET /v1/kv/{key}", [], ['a\nb"]\x9b'], 404),
        ("GET", "/v1/kv?prefix=a", None, "GET /v1/kv", [], ["a"], 200),
        ("GET", "/v1/export", None, "GET /v1/export", [], [""], 200),
        ("HEAD", "/v1/watch?prefix=w/", None, "HEAD /v1/watch", [], ["w/"], 200),
        ("POST", "/v1/txn", json.dumps(txn).encode(), "POST /v1/txn", ["t"], ["c", "g"], 200),
        ("DELETE", "/v1/kv?prefix=a", None, "DELETE /v1/kv", ["a"], [], 200),
        (
            "POST",
            "/v1/locks/l",
            b'{"ttl": 60, "lease": "beef"}',
            "POST /v1/locks/{name}",
            ["l/beef"],
            ["l/"],
            200,
        ),
        ("POST", "/v1/leases/beef/keepalive", b""),  # no key is used
        ("DELETE", "/v1/leases/beef", None, "DELETE /v1/leases/{id}", ["l/beef"], [], 200),
        ("POST", "/v1/batch", batch, "POST /v1/batch", ["b1"], [], 200),
    ):
        reply = await node.http(method, target, body, headers)
        assert reply.status < 500, reply
        expected += [tuple(line)] if line else []  # type: ignore[list-item]  # mypy sees one type for the whole row
    expected += [("POST /v1/batch", [], ["b1"], 200), ("POST /v1/batch", ["b2"], ["b2"], 200)]
    assert await stop_and_read_log(node) == expected


@pytest.mark.parametrize(("format", "mark"), [("text", " dry_run=true"), ("json", '"dry_run":true')])
async def test_only_writes_that_cannot_succeed_are_marked_as_dry_runs(tmp_path: Path, format, mark) -> None:
    file = audit_to_file(tmp_path / "audit.log", format, "n1")
    node = await start_node(Limits(), security=TOKENS_ON, audit=Audit(file=file, recorded="writes"))
    headers = admin(node).headers
    env = {
        "RAFTKV_ENDPOINTS": f"http://127.0.0.1:{node.api.port}",
        "RAFTKV_TOKEN": headers["Authorization"].split()[1],
    }
    for line in ("import - --prefix p/ --prune --dry-run", "import -", "mv a b --dry-run"):
        done = await asyncio.to_thread(run_bytes, "kv", *line.split(), stdin=b"a: 1", env=env)
        assert done.returncode == 0
    never = {"key": "a", "target": "version", "op": "<", "value": 0}
    txn = {"compare": [never], "failure": [{"delete": {"key": "a"}}]}
    await node.http("POST", "/v1/txn", json.dumps(txn).encode(), headers)
    await node.api.close()
    file.stop()
    assert [mark in line for line in file.path.read_text().splitlines()] == [True, True, False, True, False]


@pytest.mark.parametrize("knows_grants", [False, True])
async def test_a_validated_deletion_is_marked_as_a_dry_run(tmp_path: Path, monkeypatch, knows_grants) -> None:
    """A deletion that the token's grants permit is not validated."""
    if not knows_grants:
        monkeypatch.setattr("raftkv.client.Client.own_token", AsyncMock(return_value={"grants": []}))
    file = audit_to_file(tmp_path / "audit.log", "text", "n1")
    limits = Limits(transaction_operations_max=8)  # A sync validates its writes only if it is not atomic.
    node = await start_node(limits, security=TOKENS_ON, audit=Audit(file=file, recorded="writes"))
    headers = admin(node).headers
    env = {
        "RAFTKV_ENDPOINTS": f"http://127.0.0.1:{node.api.port}",
        "RAFTKV_TOKEN": headers["Authorization"].split()[1],
    }
    await node.http("PUT", "/v1/kv/p/old", b"", headers)
    sync, text = (
        ("kv", "import", "-", "--prefix=p/", "--prune", "--yes", "--force"),
        json.dumps(dict.fromkeys("abcd", "")),
    )
    done = await asyncio.to_thread(run_bytes, *sync, stdin=text.encode(), env=env)
    await node.http("DELETE", "/v1/kv/p/old", b"", headers)
    await node.api.close()
    file.stop()
    marks = ["dry_run=true" in line for line in file.path.read_text().splitlines() if "p/old" in line]
    assert (done.returncode, marks) == (0, [False] * 3 if knows_grants else [False, True, False, False])


async def test_a_replayed_batch_records_each_line_again(node: Node) -> None:
    """Their outcomes are known, so they are replayed one by one."""
    headers = {**admin(node).headers, "Idempotency-Key": "again"}
    for _ in range(2):
        reply = await node.http(
            "POST", "/v1/batch", b'{"key": "a", "value": ""}\n{"key": "b", "value": ""}\n', headers
        )
        assert [line["status"] for line in reply.lines] == [201, 201]
    assert await stop_and_read_log(node) == [("POST /v1/batch", [key], [], 200) for key in "abab"]


async def test_a_write_is_recorded_if_its_client_disconnects_before_the_outcome(node: Node) -> None:
    """The recorded outcome is that the write may yet be applied."""
    headers, consensus = admin(node).headers, node.consensus
    await node.http("GET", "/v1/status", headers=headers)  # from now on, the token is known
    consensus.commit_error = CommitTimeout("the write was not committed in time")
    consensus.hold()
    async with node.http.connect() as connection, asyncio.timeout(20):
        connection.send(request("PUT", "/v1/kv/a", list(headers.items()), b""))
        await until(lambda: consensus.proposed)
        reset(connection.writer.transport)
        await until(lambda: not node.api.connections)
        consensus.release()
        await until(lambda: not node.service.writes.in_flight)
    assert await stop_and_read_log(node) == [("PUT /v1/kv/{key}", ["a"], [], 504)]


async def test_etcd_api_requests_are_recorded(node: Node) -> None:
    caller = Caller(node.api.port, token=admin(node).text)
    watch_request = etcd.WatchRequest(create_request=etcd.WatchCreateRequest(key=b"w/", range_end=b"w0"))
    lock = "/v3lockpb.Lock/Lock"
    await caller.call(PUT, etcd.PutRequest(key=b"a"), etcd.PutResponse)
    await caller.call(RANGE, etcd.RangeRequest(key=b"a"), etcd.RangeResponse)
    await caller.call_json("/v3/kv/put", etcd.PutRequest(key=b"a", prev_kv=True))
    await caller.first(WATCH, watch_request, etcd.WatchResponse)
    await caller.first_json("/v3/watch", watch_request)
    assert (await caller.call(lock, etcd.LockRequest(name=b"l"), etcd.LockResponse)).key
    await caller.first(OBSERVE, etcd.LeaderRequest(name=b"l"), etcd.LeaderResponse)
    await caller.close()
    lines = await stop_and_read_log(node)
    assert lines[:5] == [
        (f"POST {PUT}", ["a"], [], 200),
        (f"POST {RANGE}", [], ["a"], 200),
        ("POST /v3/kv/put", ["a"], ["a"], 200),
        (f"POST {WATCH}", [], ["w/"], 200),
        ("POST /v3/watch", [], ["w/"], 200),
    ]
    assert lines[-1] == (f"POST {OBSERVE}", [], ["l/"], 200)
    steps = [writes[0] for _, writes, _, _ in lines[5:-1] if writes]  # a lock is built from other requests
    assert steps
    assert all(step.startswith("l/") for step in steps)


async def test_the_leader_records_forwarded_requests(tmp_path: Path) -> None:
    """A client that claims to be a forwarding node is recorded too."""
    leader, follower = await start(tmp_path / "leader"), await start(tmp_path / "follower", "n2")
    follower.consensus.follow("n1", f"http://127.0.0.1:{leader.api.port}")
    headers = admin(leader, follower).headers
    assert (await follower.http("PUT", "/v1/kv/a", b"", headers)).status == 201
    assert (await follower.http("POST", "/v1/kv/b?op=append", b"", headers)).status == 200
    assert (await follower.http("POST", "/v1/batch", b'{"key": "c", "value": ""}', headers)).status == 200
    assert (await follower.http("GET", "/v1/kv/a", headers=headers)).status == 404  # as this test has it
    await leader.http("PUT", "/v1/kv/d", b"", headers | {"Raftkv-Forwarded-By": "n2"})
    assert [writes for _, writes, _, _ in await stop_and_read_log(leader)] == [["a"], ["b"], ["c"], ["d"]]
    assert await stop_and_read_log(follower) == [("GET /v1/kv/{key}", [], ["a"], 404)]


async def test_keys_may_be_recorded_as_keyed_hashes(tmp_path: Path) -> None:
    node = await start(tmp_path / "audit.log", recorded="writes", key=b"k" * 32)
    headers = admin(node).headers
    await node.http("PUT", "/v1/kv/a", b"", headers)
    await node.http("GET", "/v1/kv/a", headers=headers)  # reads are not recorded
    digest = hmac.new(b"k" * 32, b"a", hashlib.sha256).hexdigest()
    assert await stop_and_read_log(node) == [("PUT /v1/kv/{key}", [digest], [], 201)]


async def test_a_request_that_cannot_be_audited_is_rejected(tmp_path: Path) -> None:
    """This holds for every kind of write. Reads, which are not audited here, and keepalives continue."""
    node = await start(tmp_path / "audit.log", recorded="writes", required=True)
    node.api.access_control.audit.file._report_failure = lambda failure: (
        None
    )  # its thread would clear the failure below
    token = admin(node)
    assert (await node.http("POST", "/v1/leases", b'{"ttl": 60, "id": "beef"}', token.headers)).status == 201
    file, proposed = node.api.access_control.audit.file, len(node.consensus.proposed)
    assert file is not None
    file.failure = "No space left on device"
    for method, target, body in (
        ("PUT", "/v1/kv/a", b""),
        ("POST", "/v1/kv/a?op=incr", b""),
        ("DELETE", "/v1/kv?prefix=a", None),
        ("POST", "/v1/txn", b'{"success": [{"delete": {"key": "a"}}]}'),
        ("POST", "/v1/tokens", b'{"name": "x", "grants": []}'),
    ):
        reply = await node.http(method, target, body, token.headers)
        assert (reply.status, reply.json["code"], reply.json["outcome"]) == (
            503,
            "not_audited",
            "not_applied",
        )
        assert "No space left on device" in reply.json["detail"]
    batch = await node.http("POST", "/v1/batch", b'{"key": "a", "value": "1"}\n', token.headers)
    assert batch.lines[0]["code"] == "not_audited"
    caller = Caller(node.api.port, token=token.text)
    refused = await caller.call(PUT, etcd.PutRequest(key=b"a"), etcd.PutResponse)
    assert refused[0] == 14
    await caller.close()
    assert node.consensus.proposed[proposed:] == [MakeHistoryLast()]  # the node's own, for etcd's client
    assert (await node.http("GET", "/v1/kv/a", headers=token.headers)).status == 404
    keepalive = await node.http("POST", "/v1/leases/beef/keepalive", b"", token.headers)
    assert keepalive.status == 200
    assert await stop_and_read_log(node) == []


@pytest.mark.parametrize("key", [None, b"k" * 32], ids=["plain", "hashed"])
async def test_the_prefix_of_a_quota_is_escaped_or_hashed(
    tmp_path: Path, key: bytes | None, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "raftkv.audit")
    node = await start(tmp_path / "audit.log", key=key)
    await node.http("PUT", "/v1/quotas/prefix?prefix=a%0A%25s", b'{"keys_max": 1}', admin(node).headers)
    await stop_and_read_log(node)
    target = hmac.digest(key, b"a\n%s", "sha256").hex() if key else r'"a\n%s"'
    (line,) = (tmp_path / "audit.log").read_text().splitlines()
    assert line.endswith(f" target={target}")
    assert any(message.endswith(f" target={target}") for message in caplog.messages)


@pytest.mark.parametrize("log_format", ["text", "json"])
def test_a_user_name_cannot_add_a_field(tmp_path: Path, log_format: str) -> None:
    who, keys = "1:eve status=403", AccessedKeys()
    keys.check_key("write", b"a")
    file = audit_to_file(tmp_path / "audit.log", log_format, "n1")
    audit = Audit(file=file, recorded="all")
    audit.touched(who, "PUT", keys, status=200, revision=1, request_id="r")
    audit.done(who, "PUT", status=200, revision=1, request_id="r")
    file.stop()
    wait_until(lambda: file.path.read_text().count("\n") == 2)
    for line in file.path.read_text().splitlines():
        assert json.loads(line)["who"] == who if log_format == "json" else f' who="{who}" ' in line
