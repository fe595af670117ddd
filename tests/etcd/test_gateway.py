"""The JSON gateway, and many streams, in the cases that need no etcd to compare with."""

import asyncio
import base64
import hashlib
import json
from collections.abc import AsyncIterator

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.api.etcd import messages_pb2 as etcd
from raftkv.api.etcd.api import etcd_api
from raftkv.api.etcd.errors import NO_LEADER, Code
from raftkv.api.etcd.methods import PUT, WATCH
from raftkv.api.etcd.transport import gateway
from raftkv.api.etcd.transport.json_mapping import decode
from raftkv.config.limits import Limits
from raftkv.errors import BadRequest
from tests.contract.conftest import Node, start_node
from tests.etcd.peers import Caller
from tests.etcd.raw_requests import NOT_BASE64


@pytest.fixture
def limits() -> Limits:
    return Limits()


@pytest.fixture
async def node(limits: Limits) -> AsyncIterator[Node]:
    node = await start_node(limits, other=etcd_api())
    yield node
    await node.close()


def results(body: bytes) -> list[dict]:
    return [json.loads(line)["result"] for line in body.splitlines()]


@given(st.binary(min_size=1, max_size=20), st.integers(1, 10))
def test_every_encoders_base64_is_decoded(part: bytes, repeats: int) -> None:
    value = part * repeats
    plain, wrapped = base64.b64encode(value).decode(), base64.encodebytes(value).decode()
    url_safe = base64.urlsafe_b64encode(value).decode()
    unpadded = (plain.rstrip("="), url_safe.rstrip("="))
    for text in (plain, url_safe, *unpadded, wrapped, wrapped.replace("\n", "\r\n")):
        assert decode(json.dumps({"value": text}).encode(), etcd.PutRequest, 1)[0].value == value


@pytest.mark.parametrize(
    "body",
    [
        *(
            json.dumps({"success": [{"request_put": {"value": text}}]})
            for text in (*NOT_BASE64, " ", "\0", '"text"', "let x =", "a + b =")
        ),
        '{"success": [{"request_delete_range": {"range_end": "{}"}}]}',
        '{"success": [{"request_put": {}, "request_delete_range": {}}]}',
        '{"success": [null]}',
        '{"compare": [{"range_end": "YQ==", "range_end": "Yg=="}]}',
        '{"compare": [{"version": 1e999999999999999999999}]}',
        pytest.param('{"success": [{"request_txn":' * 60 + "{}" + "}]}" * 60, id="deep"),
    ],
)
def test_a_request_whose_meaning_is_uncertain_is_rejected(body: str) -> None:
    with pytest.raises(BadRequest):
        decode(body.encode(), etcd.TxnRequest, 1)


@pytest.mark.parametrize(
    ("body", "meant"),
    [
        (b" \n", {}),
        (b"[]", {}),
        (b"null", {}),
        (b'{"keys_only": false, "keysOnly": true}', {"keys_only": True}),
        (b'{"keysOnly": true, "keys_only": false}', {}),
        (b'{"key": "YR=="}', {"key": b"a"}),
        (b'{"key": [97, 255]}', {"key": b"a\xff"}),
        (b'{"limit": "+07", "sort_order": "2"}', {"limit": 7, "sort_order": 2}),
        (b'{"keys_only": true, "keysOnly": true}', {"keys_only": True}),
        (b'{"revision": 7.587883297443211009e18}', {"revision": 7587883297443211009}),
    ],
)
def test_an_unusual_request_whose_meaning_is_certain_is_accepted(body: bytes, meant: dict) -> None:
    assert decode(body, etcd.RangeRequest, 1) == [etcd.RangeRequest(**meant)]


async def test_one_body_renews_several_leases(node: Node) -> None:
    await node.http("POST", "/v3/lease/grant", b'{"ID": 8, "TTL": 100}')
    response = await node.http("POST", "/v3/lease/keepalive", b'{"ID": 7}\n{"ID": 8}')
    assert [(each["ID"], each.get("TTL")) for each in results(response.body)] == [("7", None), ("8", "100")]


@pytest.mark.parametrize(("left_ms", "ttl"), [(100_000, "99"), (99_000, "99"), (98_999, "98")])
async def test_a_lease_has_less_than_its_whole_ttl_left(node: Node, monkeypatch, left_ms, ttl) -> None:
    monkeypatch.setattr(node.consensus, "lease_left_ms", lambda lease: left_ms)
    await node.http("POST", "/v3/lease/grant", b'{"ID": 8, "TTL": 100}')
    assert (await node.http("POST", "/v3/lease/timetolive", b'{"ID": 8}')).json["TTL"] == ttl


@pytest.mark.parametrize("limits", [Limits(connections_max=10)])
async def test_the_watches_of_a_body_count_as_connections(node: Node) -> None:
    response = await node.http("POST", "/v3/watch", b'{"create_request": {}}' * (32 * 10 + 1))
    assert json.loads(response.body)["error"]["code"] == Code.RESOURCE_EXHAUSTED


async def test_a_snapshot_is_a_line_for_each_part(node: Node) -> None:
    response = await node.http("POST", "/v3/maintenance/snapshot", b"{}")
    file = b"".join(base64.b64decode(each["blob"]) for each in results(response.body))
    assert hashlib.sha256(file[:-32]).digest() == file[-32:]


async def test_a_websocket_is_refused_by_name(node: Node) -> None:
    response = await node.http("GET", "/v3/watch", headers={"Upgrade": "websocket"})
    assert (response.status, b"WebSocket" in response.body) == (405, True)


async def test_only_a_call_that_requires_a_leader_fails_without_one(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(type(node.consensus), "expects_leader", property(lambda _: False), raising=False)
    body = b'{"key": "YQ==", "serializable": true}'
    for value, error in (("true", NO_LEADER), ("false", None)):
        response = await node.http("POST", "/v3/kv/range", body, headers={"Grpc-Metadata-Hasleader": value})
        assert json.loads(response.body).get("message") == error


@pytest.mark.slow
@pytest.mark.parametrize("limits", [Limits(connections_max=1051, timeout_seconds=60)])
async def test_one_connection_has_as_many_streams_as_the_node_allows(node: Node) -> None:
    caller, create = Caller(node.api.port), etcd.WatchRequest(create_request={"key": b"a"})
    streams = [caller.stream(WATCH, etcd.WatchRequest, etcd.WatchResponse) for _ in range(1050)]
    async with asyncio.timeout(120):
        await asyncio.gather(*(stream.write(create) for stream in streams))
        assert all(each.created for each in await asyncio.gather(*(stream.read() for stream in streams)))
        code, message = await caller.call(WATCH, create, etcd.WatchResponse)
        assert (code, "--connections-max" in message) == (Code.UNAVAILABLE, True)
        await caller.call(PUT, etcd.PutRequest(key=b"a"), etcd.PutResponse)
        assert all(each.events for each in await asyncio.gather(*(stream.read() for stream in streams)))
    await caller.close()


@pytest.mark.interpreted
async def test_a_body_that_is_parsed_in_a_thread_has_all_its_requests_up_to_the_limit(
    node: Node, monkeypatch
) -> None:
    monkeypatch.setattr(gateway, "INLINE_PARTS_MAX", 1)
    monkeypatch.setattr(gateway, "STREAM_REQUESTS_MAX", 3)
    most, too_many = [
        await node.http("POST", "/v3/lease/keepalive", b'{"ID": 7}' * count) for count in (3, 4)
    ]
    assert (len(results(most.body)), too_many.status) == (3, 400)


@pytest.mark.parametrize(
    "fields", [{"version": 1 << 63}, {"version": 1.5}, {"version": True}, {"key": 7}, {"key": [256]}, "text"]
)
def test_a_value_of_the_wrong_type_is_not_converted(fields: object) -> None:
    with pytest.raises(BadRequest):
        decode(json.dumps({"compare": [fields]}).encode(), etcd.TxnRequest, 1)
