"""After an automatic restore, no request extends a lock or a job, which stays taken until its lease ends."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator

import pytest

from raftkv.api.etcd.api import etcd_api
from raftkv.config.limits import Limits
from raftkv.kv.operations import Command, Delete, EndLease, LeasedPut, Put, StopRenewals
from tests.contract.conftest import Node, start_node
from tests.contract.lock_waiters import write
from tests.contract.plain import Reply
from tests.support.waiting import until

LEASE = 10
CLAIM = {"ttl": "1h", "lease": "a"}


@pytest.fixture
async def node() -> AsyncIterator[Node]:
    node = await start_node(Limits(), other=etcd_api())
    yield node
    await node.close()


async def post(node: Node, target: str, **body: object) -> Reply:
    return await node.http("POST", target, json.dumps(body).encode() if body else b"")


@pytest.mark.parametrize("kind", ["locks", "elections"])
async def test_a_holder_can_neither_renew_nor_resume_its_claim(node: Node, kind: str) -> None:
    token = (await post(node, f"/v1/{kind}/x", **CLAIM)).json["token"]
    await write(node, StopRenewals(LEASE))
    renewal = await post(node, "/v1/leases/a/keepalive")
    assert (renewal.status, "automatic restore" in renewal.json["detail"]) == (404, True)
    for lease in ("a", "b"):
        held = await post(node, f"/v1/{kind}/x", ttl="1h", lease=lease, wait=0)
        assert (held.json["code"], held.json["token"]) == ("lock_held", token)
    assert (await post(node, f"/v1/{kind}/other", **CLAIM)).status == 404
    assert (await node.http("DELETE", "/v1/leases/a")).status == 200


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ([], [LeasedPut(b"second", b"", lease=LEASE)]),
        ([LeasedPut(b"second", b"", lease=LEASE)], [Delete(b"second")]),
        ([LeasedPut(b"second", b"", lease=LEASE)], [Put(b"second", b"")]),
    ],
    ids=["attached", "deleted", "detached"],
)
async def test_a_second_key_does_not_make_the_lease_renewable_again(
    node: Node, before: list[Command], after: list[Command]
) -> None:
    token = (await post(node, "/v1/locks/x", **CLAIM)).json["token"]
    await write(node, *before, StopRenewals(LEASE), *after)
    assert node.service.machine.leases.get(LEASE).keys == (1 if before else 2)
    renewal = await post(node, "/v1/leases/a/keepalive")
    assert renewal.status == 404
    assert "automatic restore" in renewal.json["detail"]
    held = await post(node, "/v1/locks/x", **CLAIM, wait=0)
    assert (held.json["code"], held.json["token"]) == ("lock_held", token)


async def test_a_client_that_repeats_its_request_gets_a_new_claim_once_the_old_one_has_ended(
    node: Node,
) -> None:
    token = (await post(node, "/v1/locks/x", **CLAIM)).json["token"]
    await write(node, StopRenewals(LEASE))
    waiter = asyncio.create_task(post(node, "/v1/locks/x", **CLAIM, wait="60s"))
    await until(lambda: node.service.watches.count)
    await write(node, EndLease(LEASE))
    assert (await waiter).json["token"] > token
    assert (await post(node, "/v1/leases/a/keepalive")).status == 200


async def test_an_etcd_session_is_told_that_it_has_ended_but_keeps_its_lock(node: Node) -> None:
    await post(node, "/v3/lease/grant", TTL=3600, ID=LEASE)
    assert (await post(node, "/v3/lock/lock", name="eA==", lease=LEASE)).status == 200
    await write(node, StopRenewals(LEASE))
    assert "TTL" not in (await post(node, "/v3/lease/keepalive", ID=LEASE)).json["result"]
    assert "lease not found" in (await post(node, "/v3/lock/lock", name="eA==", lease=LEASE)).json["message"]
    assert node.service.machine.fencing_token(b"x/")


async def test_a_job_is_not_handed_out_again_but_can_be_completed(node: Node) -> None:
    await node.http("POST", "/v1/queues/add?queue=q", b"job")
    token = (await post(node, "/v1/queues/claim?queue=q", **CLAIM)).json["job"]["token"]
    assert node.service.machine.leases.with_locks() == [LEASE]
    await write(node, StopRenewals(LEASE))
    assert (await post(node, "/v1/leases/a/keepalive")).status == 404
    index = node.service.machine.applied_index
    for lease in ("a", "b"):
        reply = await post(node, "/v1/queues/claim?queue=q", ttl="1h", lease=lease, wait="50ms")
        assert reply.json["job"] is None
    assert node.service.machine.applied_index <= index + 2  # The request has paused between its attempts.
    assert (await post(node, f"/v1/queues/complete?queue=q&lease=a&token={token}")).status == 200
