"""Reads and deletes of large ranges through etcd's API."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from raftkv.api.request import Call
from raftkv.config.limits import Limits
from raftkv.etcd import keys
from raftkv.etcd import messages_pb2 as etcd
from raftkv.etcd.api import etcd_api
from raftkv.etcd.errors import Code
from raftkv.kv.operations import Put, transaction
from raftkv.service import scans
from tests.contract.conftest import Node, start_node
from tests.etcd.peers import Caller

KV = "/etcdserverpb.KV"


@pytest.fixture
async def node() -> AsyncIterator[Node]:
    made = await start_node(Limits(), other=etcd_api())
    made.consensus.keep_history()
    yield made
    await made.close()


@pytest.fixture
async def client(node: Node) -> AsyncIterator[Caller]:
    made = Caller(node.api.port)
    yield made
    await made.close()


async def fill(node: Node, count: int, value: bytes = b"v") -> None:
    puts = [Put(b"p/%05d" % number, value) for number in range(count)]
    await asyncio.gather(*(node.service.write(put, timeout_s=20) for put in puts))


@pytest.mark.parametrize("options", [{}, {"limit": 100}, {"sort_order": "DESCEND"}, {"keys_only": True}])
async def test_a_list_is_the_state_at_the_revision_in_its_header(
    node: Node, client: Caller, monkeypatch: pytest.MonkeyPatch, options: dict
) -> None:
    """Otherwise a watch from that revision on would miss the writes in between."""
    await fill(node, 7)
    revision = node.service.machine.revision

    async def write_between_steps(call: Call) -> None:
        await node.service.write(Put(b"p/new%d" % node.service.machine.revision, b""), timeout_s=20)

    monkeypatch.setattr(scans, "KEYS_PER_STEP", 2)
    monkeypatch.setattr(Call, "next_turn", write_between_steps)
    request = etcd.RangeRequest(key=b"p/", range_end=b"p0", **options)
    response = await client.ask(f"{KV}/Range", request, etcd.RangeResponse)
    assert node.service.machine.revision > revision
    assert (response.header.revision, response.count, len(response.kvs)) == (revision, 7, 7)


@pytest.mark.parametrize("nested", [False, True])
async def test_a_transaction_over_the_key_limit_is_rejected_and_not_truncated(
    node: Node, client: Caller, monkeypatch: pytest.MonkeyPatch, nested: bool
) -> None:
    for module in (keys, transaction):
        monkeypatch.setattr(module, "RANGE_KEYS_MAX", 5)
    await fill(node, 6)
    delete = etcd.RequestOp(request_delete_range=etcd.DeleteRangeRequest(key=b"p/", range_end=b"p0"))
    if nested:
        delete = etcd.RequestOp(request_txn=etcd.TxnRequest(success=[delete]))
    marker = etcd.RequestOp(request_put=etcd.PutRequest(key=b"emptied"))
    code, _ = await client.ask(f"{KV}/Txn", etcd.TxnRequest(success=[delete, marker]), etcd.TxnResponse)
    assert (code, node.service.machine.keys) == (Code.INVALID_ARGUMENT, 6)
