"""All steps of a request share one deadline, which excludes only the transfer of a body.

These tests compare the deadlines that the steps are given, so that they don't depend on how fast they run.
The simulation checks that responses arrive by then.
"""

from __future__ import annotations

import json
from time import monotonic

import pytest

from raftkv.api.rest.keyspace import large_values
from raftkv.api.wire import body
from raftkv.backup.tiered.cache import Cache
from raftkv.config.limits import Limits
from tests.contract.cold_values import running_node
from tests.contract.large_values import LARGE, large_node
from tests.contract.plain import request
from tests.contract.uploads import bucket, put_headers
from tests.support.waiting import until

__all__ = ["bucket"]

GET, PUT = {"get": {"key": "k/00"}}, {"put": {"key": "other", "value": "v"}}
ON_COLD_VALUES = {
    "long get": ("GET", "/v1/kv/long?", b""),
    "list": ("GET", "/v1/kv?prefix=k/&", b""),
    "put with prev": ("PUT", "/v1/kv/k/00?prev=true&", b"new"),
    "delete with prev": ("DELETE", "/v1/kv/k/00?prev=true&", b""),
    "append": ("POST", "/v1/kv/k/00?op=append&", b"more"),
    "reading transaction": ("POST", "/v1/txn?", json.dumps({"success": [GET]}).encode()),
    "writing transaction": ("POST", "/v1/txn?", json.dumps({"success": [PUT, GET]}).encode()),
    "get in a batch": ("POST", "/v1/batch?", b'{"op": "get", "key": "k/00"}\n'),
    "holder of a lock": ("GET", "/v1/locks/lock?", b""),
    "etcd's range": ("POST", "/v3/kv/range?", b'{"key": "ay8wMA=="}'),
    "etcd's put with prev_kv": ("POST", "/v3/kv/put?", b'{"key": "ay8wMA==", "prev_kv": true}'),
    "etcd's put that keeps the value": ("POST", "/v3/kv/put?", b'{"key": "ay8wMA==", "ignore_value": true}'),
}


def record_deadlines(monkeypatch, node):
    """Returns a list that gets the deadline of each barrier, proposal and read of the store."""
    deadlines = []

    def recording(step):
        def record(*arguments, deadline, **options):
            deadlines.append(deadline)
            return step(*arguments, deadline=deadline, **options)

        return record

    for owner, name in ((node.consensus, "read_soon"), (node.consensus, "propose_soon"), (Cache, "fetch")):
        monkeypatch.setattr(owner, name, recording(getattr(owner, name)))
    return deadlines


@pytest.mark.parametrize(("method", "target", "data"), ON_COLD_VALUES.values(), ids=ON_COLD_VALUES)
async def test_consensus_and_the_store_get_the_same_deadline(monkeypatch, method, target, data):
    async with running_node(cache_bytes_max=0) as node:
        monkeypatch.setattr(
            node.service, "extend_history_retention", lambda: None
        )  # not a step of the request
        deadlines = record_deadlines(monkeypatch, node)
        before = monotonic()
        response = await node.http.raw(request(method, f"{target}timeout=50", [], data))
        assert response.status == 200
        assert len(deadlines) >= 2
        assert len(set(deadlines)) == 1
        assert before + 50 <= deadlines[0] <= monotonic() + 50


async def test_the_time_that_a_client_takes_to_send_its_body_does_not_count(node, monkeypatch):
    deadlines = record_deadlines(monkeypatch, node)
    async with node.http.connect() as connection:
        connection.send(request("PUT", "/v1/kv/a?timeout=50", [("Expect", "100-continue")], b"value")[:-5])
        assert b" 100 " in await connection.reader.readuntil(b"\r\n\r\n")
        monkeypatch.setattr(body, "monotonic", lambda: monotonic() + 1000)
        connection.send(b"value")
        assert (await connection.reply()).status == 201
    assert monotonic() + 1000 < deadlines[0] <= monotonic() + 1050


async def test_an_upload_commits_in_the_time_that_was_left_before_its_transfer(bucket, monkeypatch):
    """The node finds that the steps before the transfer have left 7 of the 50 seconds."""
    monkeypatch.setattr(large_values, "seconds_until", lambda deadline: 7)
    async with large_node(bucket, Limits()) as node:
        deadlines = record_deadlines(monkeypatch, node)
        before = monotonic()
        assert (await node.http.raw(put_headers("/v1/kv/a?timeout=50", len(LARGE)) + LARGE)).status == 201
    assert before + 7 <= deadlines[-1] <= monotonic() + 7


async def test_a_download_keeps_its_deadline_when_it_moves_to_a_task(bucket, monkeypatch):
    async with large_node(bucket, Limits()) as node:
        await node.http("PUT", "/v1/kv/a", LARGE)
        deadlines = record_deadlines(monkeypatch, node)
        assert (await node.http.raw(request("GET", "/v1/kv/a?timeout=50"))).body == LARGE
    assert len(deadlines) == 2
    assert len(set(deadlines)) == 1


async def test_a_download_fails_at_its_deadline_if_the_store_hangs(bucket, monkeypatch):
    async with large_node(bucket, Limits()) as node:
        await node.http("PUT", "/v1/kv/a", LARGE)
        monkeypatch.setattr(node.service.values.downloads.store, "_run", lambda thread, job, done: None)
        problem = (await node.http("GET", "/v1/kv/a?timeout=500ms")).json
        assert problem["code"] == "store_unavailable"
        assert "has not responded in time" in problem["detail"]
        await until(lambda: not node.api.transfer_memory.taken)
