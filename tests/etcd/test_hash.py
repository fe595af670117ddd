"""The hash of all keys is compared between members, so it must not depend on how a member reads them."""

import json
from zlib import crc32

import pytest

from raftkv.api.etcd.api import etcd_api
from raftkv.api.etcd.services import maintenance
from raftkv.config.limits import Limits
from raftkv.kv.operations import Put, Transaction
from raftkv.system.clock import deadline_in
from tests.contract.conftest import start_node


@pytest.mark.parametrize("batch_bytes", [1, 5000, maintenance.BATCH_BYTES])
async def test_the_hash_covers_each_key_and_record_once_in_key_order(batch_bytes, monkeypatch):
    monkeypatch.setattr(maintenance, "BATCH_BYTES", batch_bytes)
    node = await start_node(Limits(), other=etcd_api())
    try:
        puts = tuple(Put(b"%d" % number, bytes(number % 50)) for number in range(800))  # several blocks
        await node.service.write(Transaction((), puts, ()), deadline=deadline_in(60))
        data = b"".join(key + node.service.machine.lookup(key) for key in sorted(put.key for put in puts))

        response = await node.http("POST", "/v3/maintenance/hash")

        assert json.loads(response.body)["hash"] == crc32(data)
    finally:
        await node.close()
