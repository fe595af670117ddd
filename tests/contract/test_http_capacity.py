"""How a node that is out of capacity responds, on the fast and slow paths."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator

import pytest

from raftkv.config.limits import Limits
from raftkv.service.resources import Reading
from tests.contract.conftest import Node, start_node


@pytest.fixture(params=[False, True], ids=["fast path", "slow path"])
async def full_node(request: pytest.FixtureRequest) -> AsyncIterator[Node]:
    """Provides a node that has used its entire quota of 100 bytes."""
    node = await start_node(Limits(), tasks_only=request.param)
    assert (await node.http("PUT", "/v1/kv/a", b"v" * 99)).status == 201
    node.service.capacity.quota.limit_bytes = 100
    node.service.capacity.bounded = True
    yield node
    await node.api.close()


GROWING = [
    ("PUT", "/v1/kv/b", b""),
    ("PUT", "/v1/kv/a", b"v" * 100),
    ("POST", "/v1/kv/a?op=append", b"v"),
    ("POST", "/v1/kv/b?op=incr", b""),
    ("POST", "/v1/txn", b'{"success": [{"put": {"key": "b", "value": ""}}]}'),
    ("POST", "/v1/txn", b'{"failure": [{"append": {"key": "a", "value": "v"}}]}'),
]
NOT_GROWING = [
    ("PUT", "/v1/kv/a", b"w" * 99),
    ("PUT", "/v1/kv/a?if_revision=77", b"w" * 9),
    ("POST", "/v1/txn", b'{"success": [{"delete": {"key": "a"}}, {"put": {"key": "b", "value": "x"}}]}'),
    ("DELETE", "/v1/kv/a", None),
    ("DELETE", "/v1/kv/absent", None),
    ("DELETE", "/v1/kv?prefix=a", None),
    ("GET", "/v1/kv/a", None),
]


@pytest.mark.parametrize(("method", "target", "body"), GROWING)
async def test_writes_that_grow_the_state_are_rejected(
    full_node: Node, method: str, target: str, body: bytes
) -> None:
    reply = await full_node.http(method, target, body)
    assert (reply.status, reply.json["code"], reply.json["outcome"]) == (507, "quota_exceeded", "not_applied")
    assert (reply.json["limit"], reply.json["size"], reply.json["flag"]) == (100, 100, "--quota-bytes")
    assert not reply.json["retryable"]
    assert full_node.consensus.machine.bytes == 100


@pytest.mark.parametrize(("method", "target", "body"), NOT_GROWING)
async def test_writes_that_do_not_grow_the_state_are_accepted(
    full_node: Node, method: str, target: str, body: bytes | None
) -> None:
    assert (await full_node.http(method, target, body)).status != 507


async def test_the_alarm_clears_automatically(full_node: Node) -> None:
    assert (await full_node.http("PUT", "/v1/kv/b", b"v")).status == 507
    status = (await full_node.http("GET", "/v1/status")).json
    assert status["room"]["refusing"] == ["quota"]
    assert [alarm["name"] for alarm in status["alarms"]] == ["no_room"]
    assert b'raftkv_room_refusing{what="quota"} 1.0' in (await full_node.http("GET", "/metrics")).body
    await full_node.http("DELETE", "/v1/kv/a")
    assert (await full_node.http("PUT", "/v1/kv/b", b"v")).status == 201
    assert (await full_node.http("GET", "/v1/status")).json["room"]["refusing"] == []


async def test_rejecting_a_large_write_raises_the_quota_alarm_early(full_node: Node) -> None:
    full_node.service.capacity.quota.limit_bytes = 110
    assert (await full_node.http("PUT", "/v1/kv/b", b"v" * 20)).json["code"] == "quota_exceeded"
    (alarm,) = (await full_node.http("GET", "/v1/status")).json["alarms"]
    assert alarm["name"] == "quota_near"
    assert "100 B of 110 B" in alarm["detail"]


async def test_each_batch_line_is_checked_separately(full_node: Node) -> None:
    lines = [
        {"key": "b", "value": "1"},
        {"op": "delete", "key": "a"},
        {"key": "c", "value": "2"},
        {"key": "d", "value": "v" * 120},
        {"key": "e", "value": "3"},
    ]
    body = "\n".join(map(json.dumps, lines)).encode()
    first = (await full_node.http("POST", "/v1/batch", body)).lines
    # In-flight writes count, but the space that they will free does not yet.
    assert [result["status"] for result in first] == [507, 200, 507, 507, 507]
    second = (await full_node.http("POST", "/v1/batch", body)).lines
    assert [result["status"] for result in second] == [201, 200, 201, 507, 201]


async def test_the_error_names_the_exhausted_resource(full_node: Node) -> None:
    capacity = full_node.service.capacity
    capacity.quota.limit_bytes = 0
    capacity.disks.free_bytes_min = capacity.memory_available_bytes_min = 100
    for reading, code, flag in (
        (Reading(disk_free=9, memory_available=999), "disk_space_low", "--disk-free-bytes-min"),
        (Reading(disk_free=999, memory_available=9), "memory_low", "--memory-available-bytes-min"),
    ):
        capacity.read(reading)
        reply = await full_node.http("PUT", "/v1/kv/b", b"v")
        assert (reply.status, reply.json["code"]) == (507, code)
        assert flag in reply.json["detail"]
        assert (await full_node.http("DELETE", "/v1/kv/nothing")).status == 200
    capacity.read(Reading(disk_free=999, memory_available=999))
    assert (await full_node.http("PUT", "/v1/kv/b", b"v")).status == 201


async def test_limits_lists_the_capacity_settings(node: Node) -> None:
    names = {limit["name"]: limit["flag"] for limit in (await node.http("GET", "/v1/limits")).json["limits"]}
    assert names["quota_bytes"] == "--quota-bytes"
    assert {"disk_free_bytes_min", "memory_available_bytes_min"} <= names.keys()
