"""Guarantees of etcd's API that the random requests of `test_beside_etcd.py` do not cover."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import AsyncIterator
from typing import Any, Final

import pytest

from raftkv.config.limits import Limits
from raftkv.etcd import messages_pb2 as etcd
from raftkv.etcd.api import etcd_api
from raftkv.etcd.errors import Code
from raftkv.etcd.methods import RANGE, WATCH
from raftkv.etcd.services import keys
from raftkv.kv.operations import operation
from raftkv.levels import (
    WITH_UNLIMITED_KEYS,
)
from tests.contract.conftest import Node, start_node
from tests.etcd.peers import Caller
from tests.waiting import until

LEASE: Final = "/etcdserverpb.Lease"
TXN: Final = "/etcdserverpb.KV/Txn"


@pytest.fixture
async def node(level: int) -> AsyncIterator[Node]:
    node = await start_node(Limits(), other=etcd_api(), level=level)
    yield node
    await node.api.close()


async def test_puts_with_ignore_value_are_each_applied_once(node: Node) -> None:
    """Each put reads the key while others change it, and a node retries what it has forwarded."""
    await node.http("PUT", "/v1/kv/a", b"kept")
    body = b'{"key": "YQ==", "ignore_value": true, "ignore_lease": true}'

    async def put(number: int) -> bytes:
        headers = {"Idempotency-Key": f"put {number}"}
        async with asyncio.timeout(20):
            return (await node.http("POST", "/v3/kv/put", body, headers)).body

    first = await asyncio.gather(*map(put, range(9)))
    assert len(set(first)) == 9
    item = node.consensus.machine.get(b"a")
    assert item is not None
    assert (item.version, item.value) == (10, b"kept")
    await asyncio.gather(*map(put, range(9)))
    assert node.consensus.machine.get(b"a") == item


@pytest.mark.interpreted
@pytest.mark.parametrize("level", [WITH_UNLIMITED_KEYS - 1])
async def test_a_long_range_is_deleted_in_parts(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """Deleting a million keys at once would block every node's loop for longer than an election timeout."""
    monkeypatch.setattr(keys, "RANGE_KEYS_MAX", 3)
    for number in range(8):
        await node.http("PUT", f"/v1/kv/a{number}", b"")
    before = node.consensus.machine.revision
    reply = await node.http("POST", "/v3/kv/deleterange", b'{"key": "YQ==", "range_end": "Yg=="}')
    assert (reply.json["deleted"], reply.json["header"]["revision"]) == ("8", str(before + 3))
    assert node.consensus.machine.keys == 0


async def test_a_cancelled_lock_request_leaves_the_queue_without_an_error(node: Node) -> None:
    errors: list[Any] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
    caller = Caller(node.api.port)
    for lease, expected, timeout_s in ((1, "header", 20), (2, "Deadline Exceeded", 0.5)):
        await caller.call(
            f"{LEASE}/LeaseGrant", etcd.LeaseGrantRequest(ID=lease, TTL=60), etcd.LeaseGrantResponse
        )
        request = etcd.LockRequest(name=b"l", lease=lease)
        response = await caller.call("/v3lockpb.Lock/Lock", request, etcd.LockResponse, timeout_s=timeout_s)
        assert expected in str(response)
    await until(lambda: [item.key for item in node.consensus.machine.scan(b"", None, 9)] == [b"l/1"])
    await caller.close()
    await node.api.close()  # all tasks end
    gc.collect()  # so that their exceptions are reported
    assert errors == []


@pytest.mark.parametrize("fields", [{}, {"serializable": True}, {"range_end": b"b"}, {"keys_only": True}])
async def test_range_gets_a_response_while_the_leader_holds_a_read_lease(node: Node, fields: Any) -> None:
    await node.http("PUT", "/v1/kv/a", b"1")
    node.consensus.read_lease = True
    caller = Caller(node.api.port)
    response = await caller.call(RANGE, etcd.RangeRequest(key=b"a", **fields), etcd.RangeResponse)
    await caller.close()
    assert [kv.key for kv in response.kvs] == [b"a"]
    assert (await node.http("GET", "/v1/kv/a")).body == b"1"


async def test_the_grpc_health_check_reports_serving(node: Node) -> None:
    """Kubernetes uses it for gRPC probes, for example."""
    caller = Caller(node.api.port)
    response = [
        await caller.call("/grpc.health.v1.Health/Check", request, etcd.HealthCheckResponse)
        for request in (etcd.HealthCheckRequest(), etcd.HealthCheckRequest(service="other"))
    ]
    assert response == [etcd.HealthCheckResponse(status="SERVING"), (Code.NOT_FOUND, "unknown service")]
    await caller.close()


async def test_health_checks_the_cluster_or_only_the_node(node: Node) -> None:
    """The requests are those of kubeadm's probes for etcd."""
    node_only = "/health?exclude=NOSPACE&serializable=true"
    assert [(await node.http("GET", path)).status for path in ("/health", node_only)] == [200, 200]
    node.consensus.ready = False
    assert [(await node.http("GET", path)).status for path in ("/health", node_only)] == [503, 200]


async def test_a_watch_continues_after_the_client_half_closes(node: Node) -> None:
    """Simple clients, such as grpcurl, send one request and end their side of the stream."""
    caller = Caller(node.api.port)
    stream = caller.stream(WATCH, etcd.WatchRequest, etcd.WatchResponse)
    async with asyncio.timeout(20):
        await stream.write(etcd.WatchRequest(create_request=etcd.WatchCreateRequest(key=b"a")))
        await stream.done_writing()
        assert (await stream.read()).created
        for value in (b"1", b"2"):
            await node.http("PUT", "/v1/kv/a", value)
            assert (await stream.read()).events[0].kv.value == value
    stream.cancel()
    await caller.close()


async def test_member_list_needs_a_leader_only_if_linearizable(node: Node) -> None:
    caller = Caller(node.api.port)
    node.consensus.follow(None, None)
    for newest in (False, True):
        request = etcd.MemberListRequest(linearizable=newest)
        response = await caller.call("/etcdserverpb.Cluster/MemberList", request, etcd.MemberListResponse)
        assert response == (Code.UNAVAILABLE, "etcdserver: no leader") if newest else response.members
    await caller.close()


@pytest.mark.parametrize("level", [WITH_UNLIMITED_KEYS - 1])
async def test_a_transaction_reads_a_bounded_number_of_bytes_from_the_past(node: Node) -> None:
    """Each range alone is within the limit."""
    node.service.admission.etcd_response_bytes_max = 50
    await node.http("PUT", "/v1/kv/a", b"123")
    caller = Caller(node.api.port)
    read = etcd.RequestOp(request_range=etcd.RangeRequest(key=b"a", revision=2))
    for count in (1, 2):
        response = await caller.call(TXN, etcd.TxnRequest(success=[read] * count), etcd.TxnResponse)
        assert response[0] == Code.INVALID_ARGUMENT if count == 2 else response.succeeded
    await caller.close()


@pytest.mark.parametrize("level", [WITH_UNLIMITED_KEYS - 1])
async def test_a_transaction_reads_a_bounded_number_of_keys(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Below level 5, the read blocks the loop of every node."""
    monkeypatch.setattr(operation, "RANGE_KEYS_MAX", 7)
    for number in range(4):
        await node.http("PUT", f"/v1/kv/a{number}", b"")
    caller = Caller(node.api.port)
    put = etcd.RequestOp(request_put=etcd.PutRequest(key=b"b"))
    read = etcd.RequestOp(request_range=etcd.RangeRequest(key=b"a", range_end=b"b", keys_only=True))
    now = etcd.RequestOp(request_range=etcd.RangeRequest(key=b"a", range_end=b"b", revision=5))
    for steps, allowed in (((read, put), True), ((read, read, put), False), ((now, now), True)):
        response = await caller.call(TXN, etcd.TxnRequest(success=steps), etcd.TxnResponse)
        assert response.succeeded if allowed else response[0] == Code.INVALID_ARGUMENT
    assert node.service.machine.revision == 6  # the revision of the first put
    await caller.close()


async def test_every_part_of_a_transaction_counts_toward_its_limits(node: Node) -> None:
    """A few bytes can encode millions of operations, and the node inspects each of them."""
    limit = 3 * Limits().transaction_operations_max
    caller = Caller(node.api.port)
    read = etcd.RequestOp(request_range=etcd.RangeRequest(key=b"a"))
    within = etcd.RequestOp(request_txn=etcd.TxnRequest(success=[read] * 64, failure=[read] * 64))
    for request in (
        etcd.TxnRequest(success=[within] * 64, failure=[within] * 64),
        etcd.TxnRequest(success=[etcd.RequestOp()] * limit),
    ):
        response = await caller.call(TXN, request, etcd.TxnResponse)
        assert response == (Code.INVALID_ARGUMENT, "etcdserver: too many operations in txn request")
    await caller.close()


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/v3/kv/txn", b'{"success":[' + b"{}," * 100_000 + b"{}]}"),
        ("/v3/auth/authenticate", b'{"name":"' + b"x" * 5_000 + b'"}'),  # needs no token
    ],
    ids=["parts", "bytes"],
)
async def test_an_expensive_body_is_rejected_before_decoding(node: Node, path: str, body: bytes) -> None:
    """The JSON parser would block the loop for 10 s on 4 MiB."""
    response = await node.http("POST", path, body)
    assert (response.status, b"too long" in response.body or b"too many parts" in response.body) == (
        400,
        True,
    )


async def test_meaningless_numbers_are_rejected(node: Node) -> None:
    """A client that is newer than the node may send them."""
    caller = Caller(node.api.port)
    for fields in ({"sort_target": 9}, {"sort_order": 9}):
        response = await caller.call(RANGE, etcd.RangeRequest(key=b"a", **fields), etcd.RangeResponse)
        assert response == (Code.INVALID_ARGUMENT, "etcdserver: invalid sort option")
    for fields in ({"target": 9}, {"result": 9}):
        compare = etcd.Compare(key=b"a", **fields)
        response = await caller.call(TXN, etcd.TxnRequest(compare=[compare]), etcd.TxnResponse)
        assert response[0] == Code.INVALID_ARGUMENT
    await caller.close()


async def test_a_proclamation_has_the_limits_of_a_put(node: Node) -> None:
    """With a `rev` of 0, it creates its key."""
    caller, value_max = Caller(node.api.port), Limits().etcd_value_bytes_max
    for key, size, keys_after in ((b"e/1", value_max + 1, 0), (b"e" * 5_000, 1, 0), (b"e/1", value_max, 1)):
        lease = await caller.call(
            f"{LEASE}/LeaseGrant", etcd.LeaseGrantRequest(TTL=600), etcd.LeaseGrantResponse
        )
        request = etcd.ProclaimRequest(leader={"key": key, "lease": lease.ID}, value=bytes(size))
        response = await caller.call("/v3electionpb.Election/Proclaim", request, etcd.ProclaimResponse)
        assert node.service.machine.keys == keys_after
        assert keys_after or response[0] == Code.INVALID_ARGUMENT
    await caller.close()


@pytest.mark.parametrize("revision", [2, 99], ids=["compacted", "future"])
async def test_a_nested_read_of_a_missing_revision_fails_only_its_branch(node: Node, revision: int) -> None:
    def txn(**fields: Any) -> Any:
        return {"request_txn": fields}

    for _ in range(3):
        await node.http("PUT", "/v1/kv/a", b"")
    caller = Caller(node.api.port)
    await caller.call("/etcdserverpb.KV/Compact", etcd.CompactionRequest(revision=4), etcd.CompactionResponse)
    put, get = {"request_put": {"key": b"b"}}, {"request_range": {"key": b"a"}}
    missing = {"request_range": {"key": b"a", "revision": revision}}
    never = [{"key": b"a", "target": "VERSION", "version": 0}]
    for fields, is_applied in (
        ({"success": [put], "failure": [txn(success=[missing])]}, True),
        ({"success": [put], "failure": [put, txn(success=[missing])]}, True),
        ({"success": [get, txn(success=[put], failure=[missing])]}, True),
        ({"success": [get, txn(compare=never, success=[get], failure=[put, missing])]}, False),
        ({"success": [put, txn(success=[missing])]}, False),
        ({"success": [txn(success=[missing]), txn(success=[put])]}, False),
    ):
        before = node.service.machine.revision
        response = await caller.call(TXN, etcd.TxnRequest(**fields), etcd.TxnResponse)
        assert (node.service.machine.revision > before) == is_applied
        assert response.succeeded if is_applied else response[0] == Code.OUT_OF_RANGE
    await caller.close()
