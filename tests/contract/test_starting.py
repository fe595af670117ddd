"""A node that has not applied its leader's first commands waits, or returns a retryable error."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator

import pytest

from raftkv.api.etcd.api import etcd_api
from raftkv.api.pipeline import pipeline
from raftkv.config.limits import Limits
from raftkv.kv.operations import KeepHistory, Put, transaction
from raftkv.service.reads import queries
from tests.contract.conftest import Node, start_node
from tests.support.waiting import until

WRITES = [
    ("POST", "/v1/leases?", b'{"ttl": 60}'),
    ("POST", "/v1/locks/l?", b"{}"),
    ("PUT", "/v1/kv/k?ttl=1h&", b""),
    ("POST", "/v1/queues/add?queue=q&", b"job"),
    ("POST", "/v1/batch?", b'{"key": "k", "value": "", "ttl": "1h"}'),
]


@pytest.fixture(params=["without history", "with history"])
async def node(request: pytest.FixtureRequest) -> AsyncIterator[Node]:
    """The oldest data directories have no history, and the next ones have it under the legacy rules."""
    node = await start_node(Limits(), other=etcd_api())
    node.consensus.forget_state()
    history = [KeepHistory(1_000, 1 << 20, 3_600_000, 0)] if request.param == "with history" else []
    for index, command in enumerate([*history, Put(b"a", b"1"), Put(b"b", b"2")], 1):
        node.consensus.machine.apply(index, 0, command)
    yield node
    await node.api.close()


async def test_keys_can_be_read_but_not_their_history(node: Node) -> None:
    assert (await node.http("GET", "/v1/kv/a")).body == b"1"
    for target in ("/v1/history", "/v1/kv/a?revision=1", "/v1/kv?revision=1", "/v1/kv?after=1", "/v1/watch"):
        problem = (await node.http("GET", target)).json
        assert (problem["code"], problem["retryable"]) == ("not_ready", True)
    node.consensus.keep_history()
    assert (await node.http("GET", "/v1/history")).status == 200


@pytest.mark.interpreted
@pytest.mark.parametrize(("method", "target", "body"), WRITES)
async def test_a_write_waits(
    node: Node, monkeypatch: pytest.MonkeyPatch, method: str, target: str, body: bytes
) -> None:
    polls = []
    monkeypatch.setattr(pipeline, "seconds_until", lambda deadline: polls.append(1) or 1.0)
    writing = asyncio.create_task(node.http(method, f"{target}timeout=20s", body))
    await until(lambda: polls or writing.done())
    assert not node.consensus.proposed
    node.consensus.keep_history()
    assert (await writing).status in (200, 201)
    assert node.consensus.proposed


@pytest.mark.parametrize(("method", "target", "body"), WRITES)
async def test_a_write_that_cannot_wait_any_longer_may_be_retried(
    node: Node, method: str, target: str, body: bytes
) -> None:
    problem = (await node.http(method, f"{target}timeout=20ms", body)).json
    assert (problem["retryable"], problem["outcome"], node.consensus.proposed) == (True, "not_applied", [])


@pytest.mark.parametrize(("method", "target", "body"), WRITES)
async def test_a_write_does_not_wait_without_a_leader(
    node: Node, method: str, target: str, body: bytes
) -> None:
    node.consensus.follow(None, None)
    assert (await node.http(method, target[:-1], body)).json["code"] == "no_leader"


async def test_a_stale_transaction_may_read_any_number_of_keys(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (queries, transaction):
        monkeypatch.setattr(module, "RANGE_KEYS_MAX", 1)
    node.consensus.follow(None, None)
    read = {"request_range": {"key": "YQ==", "range_end": "eg==", "serializable": True}}
    reply = await node.http("POST", "/v3/kv/txn", json.dumps({"success": [read]}).encode())
    assert reply.json["responses"][0]["response_range"]["count"] == "2"
