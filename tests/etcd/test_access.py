"""Tests the access rule of each of etcd's methods, over gRPC and JSON, like `tests/contract/test_access.py`.

The paths come from the method table. The permissions that each request needs are listed explicitly.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any

import pytest
from grpc.aio import AioRpcError

from raftkv.api.etcd import messages_pb2 as etcd
from raftkv.api.etcd import probes
from raftkv.api.etcd.api import etcd_api
from raftkv.api.etcd.errors import Code
from raftkv.api.etcd.methods import OBSERVE, RANGE, WATCH, Method, methods
from raftkv.api.etcd.services.watch import QUEUED_RESPONSES_MAX, WatchStream
from raftkv.api.etcd.transport import gateway, grpc
from raftkv.api.etcd.transport.gateway import VERSIONS
from raftkv.api.pipeline.accounting import WATCHES_PER_SLOT
from raftkv.api.pipeline.request import Request
from raftkv.config.limits import Limits
from raftkv.errors import BadRequest
from raftkv.kv.operations.locks import ClaimLock
from raftkv.net.tls.credentials import Security
from tests.contract.conftest import start_node
from tests.contract.http2 import Client, grpc_headers
from tests.contract.permissions import (
    ANY,
    CALLERS,
    CLUSTER,
    OPEN,
    OPERATE,
    SOME_WRITE,
    Need,
    permits,
    reads,
    writes,
)
from tests.contract.tokens import install_token, make_token, revoke
from tests.etcd.peers import Caller
from tests.etcd.watches import any_range, watch_charge

PUT = etcd.RequestOp(request_put=etcd.PutRequest(key=b"app/k"))
GET = etcd.RequestOp(request_range=etcd.RangeRequest(key=b"other/k"))
LEADER = etcd.LeaderKey(name=b"app/l", key=b"app/l/7", rev=1, lease=7)

CASES: list[tuple[str, Any, tuple[Need, ...]]] = [
    ("KV/Range", etcd.RangeRequest(key=b"app/k"), reads(b"app/k")),
    ("KV/Range", etcd.RangeRequest(key=b"app/", range_end=b"app0"), reads(b"app/")),
    ("KV/Range", etcd.RangeRequest(key=b"app/", range_end=b"\0"), reads(b"")),
    ("KV/Range", etcd.RangeRequest(key=b"app/", range_end=b"b", count_only=True), reads(b"")),
    ("KV/RangeStream", etcd.RangeRequest(key=b"app/", range_end=b"app0"), reads(b"app/")),
    ("KV/Put", etcd.PutRequest(key=b"app/k"), writes(b"app/k")),
    ("KV/Put", etcd.PutRequest(key=b"other/k", prev_kv=True), (*writes(b"other/k"), *reads(b"other/k"))),
    ("KV/DeleteRange", etcd.DeleteRangeRequest(key=b"app/k"), writes(b"app/k")),
    ("KV/DeleteRange", etcd.DeleteRangeRequest(key=b"a", range_end=b"b"), writes(b"a")),
    (
        "KV/DeleteRange",
        etcd.DeleteRangeRequest(key=b"app/", range_end=b"app0", prev_kv=True),
        (*writes(b"app/"), *reads(b"app/")),
    ),
    ("KV/Txn", etcd.TxnRequest(success=[PUT], failure=[GET]), (*writes(b"app/k"), *reads(b"other/k"))),
    ("KV/Txn", etcd.TxnRequest(compare=[etcd.Compare(key=b"app/k")]), reads(b"app/k")),
    ("KV/Compact", etcd.CompactionRequest(revision=2), CLUSTER),
    ("Lease/LeaseGrant", etcd.LeaseGrantRequest(TTL=60), SOME_WRITE),
    ("Lease/LeaseRevoke", etcd.LeaseRevokeRequest(ID=1), SOME_WRITE),
    ("Lock/Lock", etcd.LockRequest(name=b"app/l"), (*writes(b"app/l/"), *reads(b"app/l/"))),
    ("Lock/Unlock", etcd.UnlockRequest(key=b"app/l/1"), writes(b"app/l/1")),
    ("Election/Campaign", etcd.CampaignRequest(name=b"other/l"), (*writes(b"other/l/"), *reads(b"other/l/"))),
    ("Election/Leader", etcd.LeaderRequest(name=b"app/l"), reads(b"app/l/")),
    ("Election/Proclaim", etcd.ProclaimRequest(leader=LEADER), (*writes(b"app/l/7"), *reads(b"app/l/7"))),
    ("Election/Resign", etcd.ResignRequest(leader=LEADER), (*writes(b"app/l/7"), *reads(b"app/l/7"))),
    ("Cluster/MemberList", etcd.MemberListRequest(), ANY),
    ("Cluster/MemberRemove", etcd.MemberRemoveRequest(ID=1), OPERATE),
    ("Cluster/MemberUpdate", etcd.MemberUpdateRequest(ID=1), OPERATE),
    ("Cluster/MemberAdd", etcd.MemberAddRequest(), OPERATE),
    ("Cluster/MemberPromote", etcd.MemberPromoteRequest(ID=1), OPERATE),
    ("Maintenance/Status", etcd.StatusRequest(), ANY),
    ("Maintenance/Alarm", etcd.AlarmRequest(), ANY),
    ("Maintenance/Alarm", etcd.AlarmRequest(action=etcd.AlarmRequest.DEACTIVATE), OPERATE),
    ("Maintenance/Defragment", etcd.DefragmentRequest(), OPERATE),
    ("Maintenance/Hash", etcd.HashRequest(), OPERATE),
    ("Maintenance/HashKV", etcd.HashKVRequest(), OPERATE),
    ("Maintenance/Snapshot", etcd.SnapshotRequest(), CLUSTER),
    ("Maintenance/MoveLeader", etcd.MoveLeaderRequest(targetID=1), OPERATE),
    ("Auth/Authenticate", etcd.AuthenticateRequest(name="n", password="p"), OPEN),
    ("Auth/AuthStatus", etcd.AuthStatusRequest(), OPEN),
    ("Auth/AuthEnable", etcd.AuthEnableRequest(), CLUSTER),
    ("Auth/AuthDisable", etcd.AuthDisableRequest(), CLUSTER),
    *(
        (f"Auth/{name}", getattr(etcd, f"Auth{name}Request")(), CLUSTER)
        for kind, cases in (
            ("User", ("ChangePassword", "GrantRole", "RevokeRole")),
            ("Role", ("GrantPermission", "RevokePermission")),
        )
        for name in (kind + verb for verb in ("Add", "Get", "List", "Delete", *cases))
    ),
    ("health.v1.Health/Check", etcd.HealthCheckRequest(), OPEN),
    # These methods report a missing permission in their own way.
    ("Lease/LeaseKeepAlive", etcd.LeaseKeepAliveRequest(ID=1), ANY),
    ("Lease/LeaseTimeToLive", etcd.LeaseTimeToLiveRequest(ID=1, keys=True), ANY),
    ("Lease/LeaseLeases", etcd.LeaseLeasesRequest(), ANY),
]
OPEN_METHODS = ("Auth/Authenticate", "Auth/AuthStatus", "health.v1.Health/Check")
HOLDS = {"Lock/Lock", "Election/Campaign"}  # a second request would block
BY_NAME = {f"{method.service.partition('.')[2]}/{method.name}": method for method in methods()}


def watched(key: bytes, end: bytes = b"") -> etcd.WatchRequest:
    return etcd.WatchRequest(create_request=etcd.WatchCreateRequest(key=key, range_end=end))


STREAMS: list[tuple[str, str, Any, tuple[Need, ...]]] = [
    (WATCH, "/watch", watched(b"app/k"), reads(b"app/k")),
    (WATCH, "/watch", watched(b"app/", b"app0"), reads(b"app/")),
    (WATCH, "/watch", watched(b"app/", b"\0"), reads(b"")),
    (OBSERVE, "/election/observe", etcd.LeaderRequest(name=b"app/e"), reads(b"app/e/")),
    (OBSERVE, "/election/observe", etcd.LeaderRequest(name=b"other/e"), reads(b"other/e/")),
]


def test_every_path_is_in_the_table() -> None:
    """Every method has its own access rule and a test case, under any of its paths."""
    assert {name for name, _, _ in CASES} == BY_NAME.keys()
    cases = {
        path for method in BY_NAME.values() for path in (method.path, *_json_paths(*method.json.split()))
    }
    cases |= {path for called, json, _, _ in STREAMS for path in (called, *_json_paths(json))}
    routes = {route.template: route for route, _ in etcd_api().handlers}
    unprotected = {"/version", *(route.template for route, _ in probes.handlers())}
    assert routes.keys() - cases == unprotected
    assert {route.access for route in routes.values()} <= {
        "open",
        "token",
        "operations",
        "operator",
        "cluster",
    }
    assert {path for path, route in routes.items() if route.access == "open"} == {
        *unprotected,
        *(
            path
            for name in OPEN_METHODS
            for path in (BY_NAME[name].path, *_json_paths(*BY_NAME[name].json.split()))
        ),
    }


def test_each_administrative_method_declares_the_role_of_its_case() -> None:
    checked_by_handler = {"Maintenance/Alarm", "Auth/UserGet", "Auth/RoleGet"}
    for name, _, needs in CASES:
        if needs in (CLUSTER, OPERATE) and name not in checked_by_handler:
            assert ((BY_NAME[name].access, b""),) == needs, name


def _json_paths(*paths: str) -> list[str]:
    return [version + path for version in VERSIONS for path in paths]


@pytest.mark.parametrize(
    "name",
    [
        name if name in ("writes app", "nothing") else pytest.param(name, marks=pytest.mark.slow)
        for name in CALLERS
    ],
)
async def test_every_method_by_every_caller(name: str) -> None:
    """Covers gRPC, with the token sent as etcd's clients send it, and JSON."""
    grants = CALLERS[name]
    node = await start_node(Limits(), security=Security(auth="tokens"), other=etcd_api())
    install_token(make_token(("admin", b"")), node)
    token = install_token(make_token(*grants), node)
    caller = Caller(node.api.port, token=token.text)
    stranger = Caller(node.api.port)
    wrong = []
    for method, request, needs in CASES:
        spec = BY_NAME[method]
        allowed = all(permits(grants, need) for need in needs)
        response_type = getattr(etcd, spec.request.__name__.replace("Request", "Response"))
        call = Caller.call_streamed if spec.responses else Caller.call
        response = await call(caller, spec.path, request, response_type)
        if (isinstance(response, tuple) and response[0] == Code.PERMISSION_DENIED) is allowed:
            wrong.append((method, request, allowed, response))
        if not (allowed and method in HOLDS):
            for path in spec.json.split():
                json_response = await caller.call_json(f"/v3{path}", request)
                denied = json_response.get("code") == Code.PERMISSION_DENIED
                if denied is allowed:
                    wrong.append((method, request, allowed, json_response))
        if needs != OPEN:
            response = await call(stranger, spec.path, request, response_type)
            assert response == (Code.INVALID_ARGUMENT, "etcdserver: user name is empty")
    for key in (b"app/e/e1", b"other/e/e1"):  # the elected candidates
        claim = ClaimLock(key, b"", lease=0xE1, ttl_ms=60_000)
        node.consensus.machine.apply(node.consensus.machine.applied_index + 1, 0, claim)
    for path, json_path, request, needs in STREAMS:
        allowed = all(permits(grants, need) for need in needs)
        response_type = etcd.WatchResponse if path == WATCH else etcd.LeaderResponse
        for response in (
            await caller.first(path, request, response_type),
            await caller.first_json(f"/v3{json_path}", request),
        ):
            if ("permission denied" in str(response)) is allowed:
                wrong.append((path, request, allowed, response))
    assert not wrong
    await caller.close()
    await stranger.close()
    await node.api.close(timeout_s=0)  # The streams that were left would get a second to end.


async def test_a_method_without_an_access_rule_is_denied(monkeypatch: pytest.MonkeyPatch) -> None:
    async def handler(request: Request, message: etcd.RangeRequest) -> etcd.RangeResponse:
        return etcd.RangeResponse()

    new = Method("etcdserverpb.New", "Range", "/kv/new", handler)
    for result in (gateway, grpc):
        monkeypatch.setattr(result, "methods", lambda: (*methods(), new))
    node = await start_node(Limits(), security=Security(auth="tokens"), other=etcd_api())
    caller = Caller(node.api.port, token=install_token(make_token(("admin", b"")), node).text)
    response = await caller.call(new.path, etcd.RangeRequest(), etcd.RangeResponse)
    assert response == (Code.PERMISSION_DENIED, "etcdserver: permission denied")
    assert (await caller.call_json("/v3/kv/new", etcd.RangeRequest()))["code"] == Code.PERMISSION_DENIED
    await caller.close()
    await node.api.close()


async def test_a_user_is_a_token() -> None:
    node = await start_node(Limits(), security=Security(auth="tokens"), other=etcd_api())
    token = install_token(make_token(("admin", b"")), node)
    caller = Caller(node.api.port)
    secret = token.text.rpartition("_")[2]
    path = "/etcdserverpb.Auth/Authenticate"
    request = etcd.AuthenticateRequest(name=token.record.id, password=secret)
    assert (await caller.call(path, request, etcd.AuthenticateResponse)).token == token.text
    request.password = secret[:-1] + ("0" if secret[-1] != "0" else "1")
    refused = await caller.call(path, request, etcd.AuthenticateResponse)
    assert refused == (3, "etcdserver: authentication failed, invalid user ID or password")
    assert node.api.access_control.audit.denials == {"unauthenticated": 1}
    await caller.close()
    await node.api.close()


async def test_a_watch_sends_nothing_to_a_revoked_token() -> None:
    """This includes events that were already queued."""
    node = await start_node(Limits(), security=Security(auth="tokens"), other=etcd_api())
    admin, token = (
        install_token(make_token(("admin", b"")), node),
        install_token(make_token(("read", b"")), node),
    )
    caller = Caller(node.api.port, token=token.text)
    stream = caller.stream(WATCH, etcd.WatchRequest, etcd.WatchResponse)
    async with asyncio.timeout(20):
        await stream.write(watched(b"a"))
        assert (await stream.read()).created
        revoke(token, node)
        assert (await node.http("PUT", "/v1/kv/a", b"1", admin.headers)).status == 201
        with pytest.raises(AioRpcError) as ended:
            await stream.read()
    assert ended.value.code().value[0] == Code.UNAUTHENTICATED
    await caller.close()
    await node.api.close()


async def test_opening_a_watch_with_a_revoked_token_is_unauthenticated() -> None:
    """etcd's Go client signs in again only after this status."""
    node = await start_node(Limits(), security=Security(auth="tokens"), other=etcd_api())
    install_token(make_token(("admin", b"")), node)
    token = install_token(make_token(("read", b"")), node)
    revoke(token, node)
    caller = Caller(node.api.port, token=token.text)
    async with asyncio.timeout(20):
        with pytest.raises(AioRpcError) as ended:
            await caller.stream(WATCH, etcd.WatchRequest, etcd.WatchResponse).read()
    assert ended.value.code().value[0] == Code.UNAUTHENTICATED
    assert ended.value.details() == "etcdserver: invalid auth token"
    await caller.close()
    await node.api.close()


async def test_unread_responses_are_bounded() -> None:
    node = await start_node(Limits(), other=etcd_api())
    watching = WatchStream(node.service, partial(any_range, node), lambda: None, charge=watch_charge(node))
    for _ in range(QUEUED_RESPONSES_MAX):
        await asyncio.wait_for(watching.queue.wait_for_room(), 20)
        watching.handle(watched(b"a"))
    waits = asyncio.create_task(watching.queue.wait_for_room())
    responses = watching.responses()
    for number in range(QUEUED_RESPONSES_MAX):
        assert not waits.done()
        assert etcd.WatchResponse.FromString(await anext(responses)).watch_id == number
    reading = asyncio.ensure_future(anext(responses))
    async with asyncio.timeout(20):
        await waits
        watching.end(BadRequest("the end"))
        with pytest.raises(BadRequest):
            await reading
    await node.api.close()


async def test_watches_use_connection_slots() -> None:
    """Each watch takes memory and slows down writes."""
    node = await start_node(Limits(connections_max=3), other=etcd_api())
    caller = Caller(node.api.port)
    stream = caller.stream(WATCH, etcd.WatchRequest, etcd.WatchResponse)
    refused = []
    async with asyncio.timeout(20):
        for _ in range(2 * WATCHES_PER_SLOT + 1):
            await stream.write(watched(b"a"))
            refused.append((await stream.read()).canceled)
        assert refused == [False] * 2 * WATCHES_PER_SLOT + [True]  # The stream's connection takes one slot.
        stream.cancel()
        while node.api.slots.taken > 1:  # noqa: ASYNC110  # no event to wait for
            await asyncio.sleep(0.001)
    await caller.close()
    await node.api.close()


@pytest.mark.parametrize(
    ("path", "header", "message"),
    [
        (RANGE, ("token", "\x01"), etcd.RangeRequest(key=b"a", limit=1).SerializeToString()),
        (WATCH, ("x", "y"), b"\xff"),
    ],
)
async def test_a_malformed_request_gets_an_error(path: str, header: tuple[str, str], message: bytes) -> None:
    node = await start_node(Limits(), other=etcd_api())
    body = b"\0" + len(message).to_bytes(4, "big") + message
    async with Client("127.0.0.1", node.api.port) as client:
        response = await client.request([*grpc_headers(path), header], body)
    assert response.trailers["grpc-status"] == str(int(Code.INVALID_ARGUMENT))
    await node.api.close()
