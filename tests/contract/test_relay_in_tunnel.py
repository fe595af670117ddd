"""A follower relays over the Raft connection. The leader's client URL leads nowhere."""

from __future__ import annotations

import asyncio
import json

import pytest

from raftkv.config.limits import Limits
from tests.contract.conftest import start_node
from tests.contract.plain import request
from tests.support.waiting import until

JSON = {"Content-Type": "application/json"}


@pytest.fixture
async def nodes():
    leader, follower = await start_node(Limits(), "n1"), await start_node(Limits(), "n2")
    follower.consensus.follow("n1", "http://127.0.0.1:1")
    follower.consensus.connect(leader.consensus)
    yield leader, follower
    await until(lambda: not (leader.consensus.tunnel.streams or follower.consensus.tunnel.streams))
    await follower.close()
    await leader.close()


async def test_a_request_and_its_response_may_exceed_the_window(nodes):
    leader, follower = nodes
    value = "v" * 1_000_000
    assert (await follower.http("PUT", "/v1/kv/a%2Fb", value.encode())).status == 201
    assert (await follower.http("DELETE", "/v1/kv/a%2Fb?prev=true")).json["prev"]["value"] == value
    assert leader.service.machine.get(b"a/b") is None


async def test_a_batch_streams_in_both_directions(nodes):
    leader, follower = nodes
    lines = b"".join(json.dumps({"key": f"k{n}", "value": "v" * 100}).encode() + b"\n" for n in range(3000))
    reply = await follower.http("POST", "/v1/batch", lines)
    assert [line["status"] for line in reply.lines] == [201] * 3000
    assert leader.service.machine.keys == 3000


async def test_a_broken_connection_leaves_a_request_unknown_unless_it_can_be_repeated(nodes):
    leader, follower = nodes
    leader.consensus.hold()
    keyed = asyncio.create_task(follower.http("POST", "/v1/kv/n?op=incr"))
    unkeyed = asyncio.create_task(follower.http("POST", "/v1/batch", b'{"op": "incr", "key": "m"}\n'))
    await until(lambda: len(leader.consensus.proposed) == 2)
    follower.consensus.tunnel.reset("n1")
    leader.consensus.release()
    assert (await keyed).json["value"] == 1
    reply = await unkeyed
    assert reply.json["outcome"] == "unknown" if reply.status != 200 else not reply.ended
    assert [leader.service.machine.get(key).value for key in (b"n", b"m")] == [b"1", b"1"]


async def test_a_leader_that_has_closed_its_api_has_certainly_applied_nothing(nodes):
    leader, follower = nodes
    leader.api.abort()
    reply = await follower.http("DELETE", "/v1/cluster/members/n3?timeout=500ms")
    assert (reply.json["code"], reply.json["outcome"]) == ("no_leader", "not_applied")


async def test_the_claim_of_a_client_that_leaves_is_removed(nodes):
    leader, follower = nodes
    assert (await follower.http("POST", "/v1/locks/jobs", b'{"ttl": "60s"}', JSON)).status == 200
    async with follower.http.connect() as connection:
        body = b'{"ttl": "60s", "wait": "60s"}'
        connection.send(request("POST", "/v1/locks/jobs", list(JSON.items()), body))
        await until(lambda: leader.service.machine.keys == 2)
    await until(lambda: leader.service.machine.keys == 1)
