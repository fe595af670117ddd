"""Writes of all protocols share one path, on which a follower forwards them as operations if it can."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any

import pytest

from raftkv.api.etcd import messages_pb2 as etcd
from raftkv.api.etcd.api import etcd_api
from raftkv.api.etcd.methods import PUT
from raftkv.config.limits import Limits
from raftkv.errors import Forbidden, Unauthenticated
from raftkv.kv.operations import Command, EndLease, GrantLease, LeasedPut, Put, Transaction
from raftkv.kv.operations.history import MakeHistoryLast
from raftkv.net.tls.credentials import Security
from raftkv.raft.requests.forwarding import ForwardedWrites
from raftkv.service.writes.dispatch import ENTRY_BYTES_MAX
from raftkv.system.clock import Deadline, deadline_in
from tests.contract.conftest import Node, start_node
from tests.contract.plain import request
from tests.contract.tokens import install_token, make_token, revoke
from tests.etcd.peers import Caller
from tests.support.waiting import until
from tests.unit.fake_node import FakeNode, written

WRITES = {
    "put": ("PUT", "/v1/kv/a", b"v"),
    "large put": ("PUT", "/v1/kv/a", bytes(100_000)),
    "put with a ttl": ("PUT", "/v1/kv/a?ttl=1h", b"v"),
    "increment": ("POST", "/v1/kv/a?op=incr", b""),
    "transaction": ("POST", "/v1/txn", b'{"success": [{"put": {"key": "a", "value": "v"}}]}'),
    "batch": ("POST", "/v1/batch", b'{"key": "a", "value": "v"}\n'),
    "gateway": ("POST", "/v3/kv/put", b'{"key": "YQ=="}'),
}


@pytest.fixture
async def leader() -> AsyncIterator[FakeNode]:
    """Provides a fake leader, which receives the requests that are relayed over HTTP."""
    async with FakeNode(written()) as fake:
        yield fake


@pytest.fixture
async def follower(leader: FakeNode) -> AsyncIterator[Node]:
    """Provides a follower whose forwarded operations are applied immediately."""
    node = await start_node(Limits(), "n2", other=etcd_api())
    consensus = node.consensus
    consensus.follow("n1", leader.url)
    consensus.forwards_writes = True
    consensus.machine.apply(2, 0, MakeHistoryLast())  # Otherwise etcd's first client would cause this write.

    def forward_soon(command: Any, callback: Any, *, deadline: Deadline, owner: str) -> None:
        consensus.proposed.append(command)
        consensus._start(consensus._commit([command], deadline), callback)

    consensus.forward_soon = forward_soon
    yield node
    await node.close()


@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
async def test_a_follower_forwards_a_write_as_an_operation(
    follower: Node, leader: FakeNode, write: Any
) -> None:
    reply = await follower.http(*write)
    assert reply.status in (200, 201)
    assert follower.consensus.machine.get(b"a") is not None
    assert [command.idempotency for command in follower.consensus.proposed] == [None]
    assert leader.requests == []


async def test_a_follower_forwards_a_grpc_write_as_an_operation(follower: Node, leader: FakeNode) -> None:
    caller = Caller(follower.api.port)
    response = await caller.call(PUT, etcd.PutRequest(key=b"a", value=b"v"), etcd.PutResponse)
    await caller.close()
    assert (response.header.revision, follower.consensus.proposed) == (2, [Put(b"a", b"v")])
    assert leader.requests == []


@pytest.mark.parametrize(
    "write", [("DELETE", "/v1/leases/7", b""), ("POST", "/v3/lease/revoke", b'{"ID": 7}')]
)
async def test_without_tokens_a_follower_forwards_a_revoke_as_an_operation(
    follower: Node, leader: FakeNode, write: Any
) -> None:
    assert (await follower.http("POST", "/v1/leases", b'{"ttl": "1h", "id": "7"}')).status == 201
    assert (await follower.http(*write)).status == 200
    assert (follower.consensus.proposed[1:], leader.requests) == ([EndLease(7)], [])


@pytest.mark.parametrize(
    ("header", "status", "relayed"),
    [
        (("Raftkv-Route", "redirect"), 307, 0),
        (("Raftkv-Route", "local"), 503, 0),
        (("Raftkv-Forwarded-By", "n3"), 503, 0),
        (("Authorization", "Bearer for a leader that checks tokens"), 201, 1),
    ],
)
async def test_some_headers_prevent_forwarding_as_an_operation(
    follower: Node, leader: FakeNode, header: tuple[str, str], status: int, relayed: int
) -> None:
    assert (await follower.http("PUT", "/v1/kv/a", b"v", [header])).status == status
    assert (follower.consensus.proposed, len(leader.requests)) == ([], relayed)


async def test_a_forwarded_write_does_not_overtake_a_relayed_one(follower: Node, leader: FakeNode) -> None:
    seen: list[int] = []
    forward = follower.consensus.forward_soon
    follower.consensus.forward_soon = lambda *a, **k: (seen.append(len(leader.requests)), forward(*a, **k))
    async with follower.http.connect() as connection:
        connection.send(
            request("PUT", "/v1/kv/a", [("Authorization", "Bearer t")], b"1")
            + request("PUT", "/v1/kv/a", [], b"2")
        )
        assert [(await connection.reply()).status for _ in range(2)] == [201, 201]
    assert seen == [1]


async def test_transactions_that_arrive_together_fit_into_log_entries() -> None:
    """A follower forwards everything that its clients sent in one loop iteration."""
    node = await start_node(Limits())
    sizes: list[int] = []
    commands = [Transaction((), (Put(b"a", bytes(40_000)),), ())] * 60
    size_bytes = sum(command.size_bytes for command in commands)
    node.service.writes.write_all(
        commands, lambda _, count, __: sizes.append(count), deadline=deadline_in(60), size_bytes=size_bytes
    )
    assert node.service.writes.bytes_in_flight > 60 * 40_000
    await until(lambda: sum(sizes) == 60)
    assert max(sizes) * 40_000 <= ENTRY_BYTES_MAX
    await node.close()


async def test_the_leader_checks_a_forwarded_write_against_its_own_tokens_and_leases() -> None:
    node = await start_node(Limits(), security=Security(auth="tokens"))
    install_token(make_token(("admin", b"")), node)
    token = install_token(make_token(("write", b"mine/")), node)
    machine = node.consensus.machine

    def reject(first: int, count: int, error: Exception) -> None:
        raise error

    def authorize(owner: str, command: Command) -> None:
        node.consensus.accept_forwarded(ForwardedWrites([command], [0], owner, 60.0, 1, 0, reject))

    for command in (GrantLease(60_000, 7), LeasedPut(b"theirs", b"", lease=7)):
        machine.apply(machine.applied_index + 1, 0, command)
    authorize(token.record.id, Put(b"mine/a", b""))
    for command in (Put(b"theirs", b""), LeasedPut(b"mine/a", b"", lease=7), EndLease(7)):
        with pytest.raises(Forbidden):
            authorize(token.record.id, command)
    revoke(token, node)
    for owner in (token.record.id, ""):
        with pytest.raises(Unauthenticated):
            authorize(owner, Put(b"mine/a", b""))
    await node.close()


@pytest.mark.parametrize(("method", "target"), [("PUT", "/v1/kv/a"), ("GET", "/v1/kv/a"), ("GET", "/v1/kv")])
async def test_a_cluster_rejects_only_the_clients_of_its_own_successor(
    node: Node, method: str, target: str
) -> None:
    own, other = "c" * 32, "d" * 32
    node.consensus.leadership = replace(node.consensus.leadership, cluster=own)
    await node.http("PUT", "/v1/kv/a", b"")
    rejected = await node.http(method, target, headers={"Raftkv-Predecessors": f"{other} {own}"})
    assert (rejected.status, rejected.json["code"]) == (503, "not_ready")
    assert len(node.consensus.proposed) == 1
    assert (await node.http(method, target, headers={"Raftkv-Predecessors": other})).status == 200
