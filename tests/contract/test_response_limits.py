"""A response's size is checked before it is built, and no client can exhaust shared resources."""

from __future__ import annotations

import asyncio
import json
import threading
from contextlib import suppress
from dataclasses import replace
from typing import Any

import pytest

from raftkv.api.rest.keyspace.batch import BYTES_IN_FLIGHT_MAX
from raftkv.api.wire.body import Body
from raftkv.api.wire.problems import rejection
from raftkv.config.limits import Limits
from raftkv.errors import Overloaded
from raftkv.kv.operations import GetRange, Put
from raftkv.kv.operations.transaction import TooMuchToRead
from raftkv.raft.messages import ForwardRejected
from raftkv.raft.requests.forwarding import _error_of
from raftkv.service.writes.idempotency import keyed
from raftkv.system.clock import deadline_in
from tests.contract.conftest import Node
from tests.contract.plain import Reply, multi_get_request

MIB = 1 << 20
LARGE = b"x" * MIB
GET = {"get": {"key": "large"}}


async def transact(node: Node, *success: Any, **body: Any) -> Reply:
    document = json.dumps({"success": success, **body}).encode()
    return await node.http("POST", "/v1/txn", document, {"Idempotency-Key": "k"})


async def test_a_read_only_transaction_is_not_logged(node: Node) -> None:
    await node.http("PUT", "/v1/kv/a", b"1")
    logged = len(node.consensus.proposed)
    compare = [{"key": "a", "target": "value", "op": "==", "value": "1"}]
    read = await transact(node, {"get": {"key": "a"}}, {"get": {"prefix": ""}}, compare=compare)
    assert (read.status, read.json["succeeded"], read.json["revision"]) == (200, True, 2)
    assert [response.get("value") for response in read.json["responses"]] == ["1", None]
    assert (await transact(node, compare=compare)).json["succeeded"] is True
    assert len(node.consensus.proposed) == logged

    node.consensus.follow("n2", "http://127.0.0.1:1")
    assert (await transact(node, {"get": {"key": "a"}})).status == 200, "a follower must serve it too"


@pytest.mark.parametrize(
    "steps",
    [
        [GET] * 128,
        [{"put": {"key": "a", "value": "1"}}, *[GET] * 127],
        [{"put": {"key": "large", "value": "1", "prev": True}}, *[GET] * 127],
        [{"get": {"prefix": ""}}] * 128,
        [{"txn": {"success": [GET] * 64}}, {"txn": {"failure": [GET] * 60}}],
    ],
    ids=["gets", "gets and a put", "previous value", "ranges", "nested"],
)
async def test_an_oversized_response_is_never_built(node: Node, steps: list[Any]) -> None:
    await node.http("PUT", "/v1/kv/large", LARGE)
    logged = len(node.consensus.proposed)
    refused = await transact(node, *steps)
    assert (refused.status, refused.json["code"], refused.json["outcome"]) == (
        400,
        "bad_request",
        "not_applied",
    )
    assert "--list-bytes-max" in refused.json["detail"]
    assert len(node.consensus.proposed) == logged
    assert (await transact(node, *[GET] * 8)).status == 200


@pytest.mark.parametrize("is_long", [False, True])
async def test_only_the_branch_that_a_read_takes_counts(node: Node, monkeypatch, is_long: bool) -> None:
    await node.http("PUT", "/v1/kv/large", LARGE)
    if is_long:
        monkeypatch.setattr("raftkv.service.reads.queries.RANGE_KEYS_MAX", -1)

    async def status(*steps: Any, exists: bool) -> int:
        compare = [{"key": "large", "target": "exists", "op": "==", "value": exists}]
        nested = {"txn": {"compare": compare, "success": [GET], "failure": [GET] * 20}}
        return (await transact(node, nested, *steps)).status

    assert (await status(exists=True), await status(exists=False)) == (200, 400)
    put = {"put": {"key": "a", "value": "1"}}
    assert await status(put, exists=True) == 400, "a write's branch is not known until it is applied"


async def test_a_long_sorted_read_is_measured_off_the_event_loop(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    for key in "ab":
        await node.http("PUT", f"/v1/kv/{key}", LARGE)
    threads, matching = set(), GetRange.matching
    monkeypatch.setattr("raftkv.service.reads.queries.RANGE_KEYS_MAX", 1)
    monkeypatch.setattr(
        GetRange,
        "matching",
        lambda *arguments: threads.add(threading.current_thread()) or matching(*arguments),
    )
    newest = {"get": {"prefix": "", "order": "mod_revision", "descending": True, "limit": 1}}
    assert (await transact(node, *[newest] * 8)).status == 200
    assert (await transact(node, *[newest] * 10)).status == 400
    assert threads
    assert threading.current_thread() not in threads


async def test_a_transactions_writes_count_toward_its_response_size(node: Node) -> None:
    body = {"put": {"key": "new", "value": "x" * (MIB // 2)}}
    nested = {"txn": {"success": [body]}}
    for put in (body, nested):
        assert (await transact(node, put, *[{"get": {"key": "new"}}] * 100)).status == 400
        assert (await transact(node, put, *[{"get": {"prefix": "n"}}] * 100)).status == 400
    assert node.service.machine.get(b"new") is None


@pytest.mark.slow
async def test_a_batch_reads_large_values_a_few_at_a_time(node: Node) -> None:
    node.consensus.hold()
    lines = [json.dumps({"op": "put", "key": f"{n}", "value": "1", "prev": True}) for n in range(64)]
    for n in range(64):
        node.consensus.machine.apply(n + 1, 0, Put(b"%d" % n, LARGE))
    request = asyncio.create_task(node.http("POST", "/v1/batch", "\n".join(lines).encode()))
    while not node.service.writes.in_flight:  # noqa: ASYNC110
        await asyncio.sleep(0)
    assert node.service.admission.response_bytes_in_flight <= 64 * MIB
    node.consensus.release()
    statuses = [line["status"] for line in (await request).lines]
    assert set(statuses) <= {200, 429}
    assert statuses.count(200) >= 8


@pytest.mark.slow
async def test_a_batch_stops_reading_values_while_its_responses_wait(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    held, keep = [], Body.keep
    monkeypatch.setattr(Body, "keep", lambda body, size: (held.append(size), keep(body, size)))
    await node.http("PUT", "/v1/kv/large", LARGE)

    reply = await node.http("POST", "/v1/batch", b'{"op": "get", "key": "large"}\n' * 40)

    assert [line["status"] for line in reply.lines] == [200] * 40
    assert max(held) < BYTES_IN_FLIGHT_MAX + 2 * MIB


@pytest.mark.parametrize("limits", [replace(Limits(), idempotency_bytes_max=300_000)])
async def test_one_owner_of_idempotency_keys_leaves_room_for_others(node: Node) -> None:
    async def write(owner: str, number: int) -> None:
        command = keyed(Put(b"a", b"1"), b"%d" % number, owner=owner)
        await node.service.write(command, deadline=deadline_in(60), owner=owner)

    accepted = 0
    with suppress(Overloaded):
        while accepted < 10_000:
            await write("greedy", accepted)
            accepted += 1
    assert 100 < accepted < 10_000
    for number in range(accepted // 4):
        await write("modest", number)
    with pytest.raises(Overloaded):
        await write("greedy", accepted)


async def test_an_oversized_response_has_a_typed_cause(node) -> None:
    await node.http("PUT", "/v1/kv/a", bytes(1 << 20))
    problem = (await node.http.raw(multi_get_request(["a"] * 100))).json
    assert (problem["status"], problem["code"], problem["cause"]) == (
        400,
        "bad_request",
        "response_too_large",
    )
    error = rejection(TooMuchToRead(what="bytes", limit=1))
    on_follower = _error_of(ForwardRejected(1, 0, 1, error.code, str(error), vars(error)))
    assert error.cause == on_follower.cause == "response_too_large"
    assert "cause" not in (await node.http("POST", "/v1/txn", b"{}")).json
