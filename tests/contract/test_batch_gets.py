"""The gets of a batch share a read barrier only if it began after they had arrived, and stall nobody."""

import asyncio
import json
from itertools import groupby

import pytest

from raftkv.api.rest.keyspace import batch
from raftkv.errors import NoLeader
from tests.contract.plain import request
from tests.support.waiting import until

GET = b'{"op": "get", "key": "a"}\n'
HEAD = request("POST", "/v1/batch", [("Transfer-Encoding", "chunked")])
END = b"0\r\n\r\n"


def chunk(lines):
    return b"%x\r\n%b\r\n" % (len(lines), lines)


@pytest.fixture
def barriers(node, monkeypatch):
    """Records each read barrier that begins."""
    begun, read_soon = [], node.consensus.read_soon

    def record(done, *, deadline):
        begun.append(done)
        read_soon(done, deadline=deadline)

    monkeypatch.setattr(node.consensus, "read_soon", record)
    return begun


async def test_gets_that_arrive_together_share_one_barrier(node, barriers):
    await node.http("PUT", "/v1/kv/a", b"1")
    reply = await node.http("POST", "/v1/batch", (GET + b'{"op": "get", "key": "b"}\n') * 150)
    assert [line["status"] for line in reply.lines] == [200, 404] * 150
    assert len(barriers) == 1


async def test_a_get_sees_exactly_the_writes_before_it(node, barriers):
    puts = [json.dumps({"key": "a", "value": value}).encode() + b"\n" for value in "12"]
    reply = await node.http("POST", "/v1/batch", (GET * 2).join([b"", *puts, b""]))
    assert [line.get("value") for line in reply.lines] == [None, None, None, "1", "1", None, "2", "2"]
    assert len(barriers) == 3


@pytest.mark.parametrize("arrives", ["during the barrier", "after the barrier"])
async def test_a_later_get_fails_on_a_leader_that_was_deposed_meanwhile(node, monkeypatch, arrives):
    await node.http("PUT", "/v1/kv/a", b"stale")
    waiting = []
    monkeypatch.setattr(node.consensus, "read_soon", lambda done, deadline: waiting.append(done))
    async with node.http.connect() as connection:
        connection.send(HEAD + chunk(GET * 2))
        await until(lambda: waiting)
        monkeypatch.undo()
        node.consensus.read_error = NoLeader("no majority follows this node")
        if arrives == "after the barrier":
            waiting.pop()(None)
            await node.http("GET", "/livez")
        connection.send(chunk(GET * 2) + END)
        if arrives == "during the barrier":
            await node.http("GET", "/livez")
            waiting.pop()(None)
        lines = (await connection.reply()).lines
    assert [line.get("code") for line in lines] == [None, None, "no_leader", "no_leader"]


async def test_no_get_relies_on_a_barrier_that_failed(node):
    await node.http("PUT", "/v1/kv/a", b"stale")
    node.consensus.read_error = TimeoutError()
    reply = await node.http("POST", "/v1/batch", GET * 3)
    assert [line["code"] for line in reply.lines] == ["not_ready"] * 3


@pytest.mark.parametrize("read_lease", [False, True])
@pytest.mark.parametrize(("value_bytes", "in_a_row"), [(100, 64), (100_000, 3)])
async def test_other_work_runs_between_256_gets(node, monkeypatch, read_lease, value_bytes, in_a_row):
    await node.http("PUT", "/v1/kv/a", b"v" * value_bytes)
    node.consensus.read_lease = read_lease
    events, envelope = [], batch.envelope

    def record(item):
        events.append("get")
        asyncio.get_running_loop().call_soon(events.append, "other")
        return envelope(item)

    monkeypatch.setattr(batch, "envelope", record)
    await node.http("POST", "/v1/batch?timeout=60", GET * 256)  # The lines share the timeout.
    runs = [len(list(run)) for event, run in groupby(events) if event == "get"]
    assert (sum(runs), max(runs)) == (256, in_a_row)
