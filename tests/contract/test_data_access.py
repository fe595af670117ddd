"""Requests are authorized and audited for the keys that they really use. `tests/isolation` searches for
further cases with random requests."""

from __future__ import annotations

import asyncio
import base64
import json

import pytest

from raftkv.api.etcd import messages_pb2 as pb
from raftkv.api.etcd.api import etcd_api
from raftkv.api.etcd.methods import OBSERVE, WATCH
from raftkv.api.wire.parsing import parse_timeout
from raftkv.config.limits import Limits
from tests.contract.audit_log import TOKENS_ON, stop_and_read_log
from tests.contract.conftest import Node, start_node
from tests.contract.large_values import LARGE, FaultyBucket, large_node
from tests.contract.plain import Http, Reply, request
from tests.contract.teams import admin, http_with, node, shop
from tests.contract.tokens import install_token, make_token
from tests.etcd.peers import Caller
from tests.support.waiting import until

__all__ = ["admin", "node", "shop"]


async def post(http: Http, path: str, **body: object) -> Reply:
    return await http(
        "POST", path, json.dumps(body, default=lambda raw: base64.b64encode(raw).decode()).encode()
    )


@pytest.mark.parametrize("kind", ["locks", "elections"])
@pytest.mark.parametrize("name", ["key=hr", "%6Bey=hr", "key%5Fbase64=aHI="])
async def test_a_lock_name_in_the_query_is_authorized_and_audited(node, admin, shop, kind, name) -> None:
    await post(admin, "/v1/locks/hr", ttl=600, value="private")
    assert (await shop("GET", f"/v1/{kind}/shop%2Fx?{name}")).status == 403
    assert (await admin("GET", f"/v1/{kind}/shop%2Fx?{name}")).json["value"] == "private"
    assert (await stop_and_read_log(node))[-1][1:] == ([], ["hr/"], 200)


async def test_an_encoded_parameter_name_means_the_same_everywhere(shop: Http) -> None:
    assert (await shop("PUT", "/v1/kv?%6Bey=shop/a", b"1")).status == 201
    assert (await post(shop, "/v3/kv/range?%74imeout=never", key=b"shop/a")).status == 400
    assert parse_timeout(b"%74imeout=%32", Limits()) == 2


async def test_a_role_for_one_key_cannot_use_the_lock_of_that_name(node: Node, admin: Http) -> None:
    await post(admin, "/v3/auth/role/add", name="one")
    await post(admin, "/v3/auth/role/grant", name="one", perm={"permType": "READWRITE", "key": b"hr/"})
    narrow, writer = http_with(node, ("one", b"")), http_with(node, ("write", b"hr/"))
    reader = http_with(node, ("one", b""), ("read", b"hr/"))
    assert [(await post(http, "/v1/locks/hr")).status for http in (narrow, reader)] == [403, 403]
    assert node.service.machine.keys == 0
    token = (await post(writer, "/v1/locks/hr", ttl=600)).json["token"]
    right, wrong = [await narrow("DELETE", f"/v1/locks/hr?token={each}") for each in (token, token + 1)]
    assert (right.status, wrong.status, right.json["detail"]) == (403, 403, wrong.json["detail"])
    assert (await writer("DELETE", f"/v1/locks/hr?token={token}")).json["released"]


async def test_a_put_that_keeps_a_forbidden_value_does_not_reveal_its_size() -> None:
    async with large_node(FaultyBucket(), Limits(), security=TOKENS_ON, other=etcd_api()) as node:
        assert (await http_with(node, ("write", b"hr/"))("PUT", "/v1/kv/hr/large", LARGE)).status == 201
        shop, put = http_with(node, ("admin", b"shop/")), {"key": b"hr/large", "ignore_value": True}
        assert (await post(shop, "/v3/kv/put", **put)).status == 403
        assert (await post(shop, "/v3/kv/txn", failure=[{"request_put": put}])).status == 403


@pytest.mark.parametrize(
    ("grant", "keys", "shown"),
    [
        (("admin", b"shop/"), ["hr/a", "shop0"], None),
        (("operator", b""), ["hr/a"], None),
        (("read", b"shop/"), ["hr/a", "shop/a"], ["shop/a"]),
        (("write", b"shop/"), ["shop/a"], []),
        (("write", b"shop/"), [], []),
    ],
)
async def test_a_lease_lookup_needs_access_to_one_of_its_keys(node, admin, grant, keys, shown) -> None:
    owner, other = http_with(node, ("write", b"elsewhere/")), http_with(node, grant)
    await post(owner, "/v1/leases", ttl=600, id="7")
    for key in keys:
        await admin("PUT", f"/v1/kv/{key}?lease=7", b"")
    native, etcd = (
        await other("GET", "/v1/leases/7"),
        await post(other, "/v3/lease/timetolive", ID=7, keys=True),
    )
    assert native.status == etcd.status == (403 if shown is None else 200)
    assert native.json.get("keys") == shown
    assert len((await other("GET", "/v1/leases")).json["leases"]) == bool(shown)
    assert (await post(other, "/v3/lease/timetolive", ID=7)).json["grantedTTL"] == "600"
    assert (await owner("GET", "/v1/leases/7")).json["keys_total"] == len(keys)
    assert [key for _, _, reads, _ in await stop_and_read_log(node) for key in reads] == 2 * (shown or [])


async def test_a_fenced_write_is_audited_with_its_lock(node: Node, shop: Http) -> None:
    await shop("PUT", "/v1/kv/shop/a?lock=shop/l&token=1", b"")
    assert await stop_and_read_log(node) == [("PUT /v1/kv/{key}", ["shop/a"], ["shop/l/"], 412)]


async def test_a_handler_that_asks_for_too_much_gets_only_what_it_has_opened(
    admin, shop, monkeypatch
) -> None:
    for key in ("hr/a", "shop/a", "web/a"):
        await admin("PUT", f"/v1/kv/{key}", b"")
    monkeypatch.setattr("raftkv.api.rest.keyspace.ranges.ListedRange.bounds", lambda *_: (b"", None))
    assert [item["key"] for item in (await shop("GET", "/v1/kv?prefix=shop/")).json["items"]] == ["shop/a"]


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"Origin": "https://other.example", "Sec-Fetch-Site": "cross-site"}, 403),
        ({"Host": "other.example", "Origin": "http://other.example"}, 421),
        ({"Idempotency-Key": "used"}, 400),
    ],
)
async def test_the_gateway_does_not_report_a_rejection_as_a_server_error(headers, status) -> None:
    node = await start_node(Limits(), other=etcd_api())
    first = await node.http("POST", "/v3/kv/put", b'{"key": "YQ=="}', {"Idempotency-Key": "used"})
    second = await node.http("POST", "/v3/kv/put", b'{"key": "Yg=="}', headers)
    await node.close()
    assert (first.status, second.status, node.service.machine.keys) == (200, status, 1)


async def test_a_claim_is_audited_if_its_client_disconnects(node: Node, shop: Http) -> None:
    await post(shop, "/v1/locks/shop/l", ttl=600)
    async with shop.connect() as connection:
        connection.send(request("POST", "/v1/locks/shop/l", shop.headers, b'{"lease": "7", "wait": 30}'))
        await until(lambda: node.service.machine.get(b"shop/l/7"))
    await until(lambda: not node.api.requests_in_flight and not node.service.watches.count)
    assert (await stop_and_read_log(node))[-1][1:] == (["shop/l/7"], ["shop/l/"], 499)


async def test_a_denial_within_a_stream_is_audited(node: Node) -> None:
    caller = Caller(node.api.port, install_token(make_token(), node).text)
    watch = pb.WatchRequest(create_request={"key": b"hr/a"})
    await caller.first(WATCH, watch, pb.WatchResponse)
    await caller.first_json("/v3/watch", watch)
    await caller.first(OBSERVE, pb.LeaderRequest(name=b"hr"), pb.LeaderResponse)
    await caller.close()
    assert node.api.access_control.audit.denials == {"forbidden": 3}


async def test_a_revocation_spares_a_lease_that_is_granted_after_its_check(node, admin, shop) -> None:
    node.consensus.hold()
    claim = asyncio.create_task(post(admin, "/v1/locks/hr", ttl=600, lease="7"))
    await until(lambda: node.consensus.proposed)
    revocation = asyncio.create_task(shop("DELETE", "/v1/leases/7"))
    await until(lambda: len(node.consensus.proposed) == 2)
    node.consensus.release()
    assert ((await claim).status, (await revocation).status) == (200, 404)
    assert node.service.machine.get(b"hr/7") is not None


async def test_a_retried_revocation_gets_its_stored_response(shop: Http) -> None:
    await post(shop, "/v1/locks/shop/l", ttl=600, lease="7")
    for _ in range(2):
        assert (await shop("DELETE", "/v1/leases/7", None, {"Idempotency-Key": "k"})).json["deleted"] == 1


@pytest.mark.interpreted
async def test_a_lease_is_checked_again_after_a_write_has_waited(admin, shop, monkeypatch) -> None:
    async def attach_meanwhile(*_: object) -> int:
        monkeypatch.undo()
        await admin("PUT", "/v1/kv/hr/a?lease=7", b"")
        return 0

    await post(admin, "/v1/leases", ttl=600, id="7")
    monkeypatch.setattr("raftkv.api.pipeline.time_slices.take_for_range", attach_meanwhile)
    assert (await shop("DELETE", "/v1/leases/7")).status == 403
